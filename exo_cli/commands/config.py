"""`exo config`: get and set default options."""

import json
import math
import os
import re
import tomllib
from collections.abc import Iterator, Sequence
from difflib import get_close_matches
from pathlib import Path
from typing import Annotated, Any, cast

import typer

from exo_cli._command_table import TABLE
from exo_cli.api import HeadersOption, Host, NotFoundError, OutputOption, UsageError
from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.system.files import shown, whole_file
from exo_cli.engine.system.paths import made_folder
from exo_cli.settings import NEVER, Found, Settings, files, inside, read, settings_of
from exo_cli.ui import views
from exo_cli.ui.console import json_text, visible

_HEADER = re.compile(r"\s*\[")


def change(file: Path, key: str, words: Sequence[str]) -> None:
    """Set a key in a config file, or remove it if `values` is empty. Other lines are preserved.

    Raises:
        BadDataError: the file's layout cannot be edited automatically.
        FailedError, AuthError: the file cannot be written.
    """
    real_path = Path(os.path.realpath(file))  # config files are often symlinks
    read(real_path)
    original = real_path.read_bytes().decode() if real_path.exists() else ""
    value = _value(words)
    text = edited(original, key, value)
    try:
        is_valid = inside(tomllib.loads(text), key) == (tomllib.loads(f"x = {value}")["x"] if value else None)
    except tomllib.TOMLDecodeError:
        is_valid = False
    if not is_valid:
        raise BadDataError(f"cannot update {file}: unsupported layout; edit it by hand", f"cat {shown(file)}")
    made_folder(real_path.parent)
    with whole_file(real_path, replace=True) as stream:
        stream.write(text.encode())


def _value(words: Sequence[str]) -> str | None:
    """Format the values as a TOML scalar or array, or return None if there are none."""
    literals = [value if re.fullmatch(r"true|false|0|[1-9][0-9]{0,17}", value) else _quoted(value) for value in words]
    return f"[{', '.join(literals)}]" if len(literals) > 1 else next(iter(literals), None)


def _quoted(text: str) -> str:
    return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007f")


def edited(text: str, key: str, value: str | None) -> str:
    """Return the TOML text with the key's line added or replaced, or removed if `value` is None."""
    section, _, name = key.rpartition(".")
    lines = text.removesuffix("\n").split("\n") if text else []  # splitlines() accepts non-TOML line breaks
    start = 0 if not section else next((n + 1 for n, line in enumerate(lines) if line.strip() == f"[{section}]"), None)
    new_lines = [] if value is None else [f"{name} = {value}"]
    if start is None:
        return "\n".join([*lines, *([""] if lines else []), f"[{section}]", *new_lines, ""]) if new_lines else text
    end = next((n for n in range(start, len(lines)) if _HEADER.match(lines[n])), len(lines))
    key_line = next((n for n in range(start, end) if lines[n].partition("=")[0].strip() == name), None)
    if key_line is not None:
        lines[key_line : key_line + 1] = new_lines
    else:
        while end > start and not lines[end - 1].strip():
            end -= 1
        lines[end:end] = new_lines if end or not lines else [*new_lines, ""]
    return "\n".join([*lines, ""]) if lines else ""


app = typer.Typer(
    help="Get and set default options.",
    rich_markup_mode=None,
    add_completion=False,
    no_args_is_help=True,
)
SETTING = views.Kind(
    "Setting",
    "setting",
    "key",
    (
        views.Column("KEY", views.shown("key")),
        views.Column("VALUE", views.shown("value"), elastic=True),
        views.Column("FROM", views.shown("source"), elastic=True),
    ),
)
_FORMS = {"number": re.compile(r"-?[0-9]+(\.[0-9]+)?"), "time": re.compile(r"[0-9]+(\.[0-9]+|[smhd])?")}
KeyArgument = Annotated[
    str, typer.Argument(metavar="KEY", help="Option name prefixed by its command, e.g. output, place.timeout.")
]


@app.command()
def get(ctx: typer.Context, key: KeyArgument) -> None:
    """Print the configured value of an option. Exits with 3 if it is not set."""
    _kind_of(ctx, key)
    if (setting := settings_of(ctx).find(key)) is None:
        raise NotFoundError(f"{key} is not set", f"exo config set {key} VALUE")
    for value in map(_plain, setting.value if isinstance(setting.value, list) else [setting.value]):
        Host.of(ctx).console.data(visible(value if isinstance(value, str) else json_text(value)))


@app.command("set")
def set_value(
    ctx: typer.Context,
    key: KeyArgument,
    values: Annotated[
        list[str] | None,
        typer.Argument(metavar="VALUE", help="Value, or several for a list.", show_default="unset the key"),
    ] = None,
) -> None:
    """Save a default in the user's config file and print the file's path. Command-line options take precedence."""
    file = files()[0]
    change(file, key, _checked(ctx, key, values or []))
    host = Host.of(ctx)
    host.console.data(visible(str(file)))
    effective = Settings().find(key)
    if effective is not None and effective.source != str(file):
        host.console.say(f"the effective value comes from {effective.source}")


@app.command()
def unset(ctx: typer.Context, key: KeyArgument) -> None:
    """Remove a default from the user's config file (same as set without a value)."""
    set_value(ctx, key, None)


@app.command()
def explain(
    ctx: typer.Context,
    key: Annotated[
        str | None, typer.Argument(metavar="KEY", help="Option to explain.", show_default="all that are set")
    ] = None,
    output: OutputOption = None,
    headers: HeadersOption = True,
) -> None:
    """Show configured values and the variable or file that sets each."""
    host, settings = Host.of(ctx), settings_of(ctx)
    option_kinds = dict(options(TABLE))
    if key is not None:
        _kind_of(ctx, key)
    values = {name: settings.find(name) for name in ([key] if key else option_kinds)}
    default = Found(None, "default")
    items = [_item(name, value or default) for name, value in values.items() if value or key]
    host.show_list(SETTING, {"items": items}, "nothing is set")
    for name in settings.written():
        if name not in option_kinds and not _is_of_plugin(host, name):
            host.console.say(f"warning: ignoring unknown option {name} in the config file")


@app.command()
def path(ctx: typer.Context) -> None:
    """Print the path of the user's config file, even if it does not exist."""
    Host.of(ctx).console.data(visible(str(files()[0])))


def _item(key: str, found: Found) -> dict[str, Any]:
    return {"key": key, "value": _plain(found.value), "source": found.source}


def _plain(value: object) -> object:
    """Convert a TOML value for JSON output. Dates, times and non-finite numbers become strings."""
    if isinstance(value, list):
        return [_plain(item) for item in cast("list[object]", value)]
    is_plain = value is None or isinstance(value, str | int) or (isinstance(value, float) and math.isfinite(value))
    return value if is_plain else str(value)


def _checked(ctx: typer.Context, key: str, words: list[str]) -> list[str]:
    """Check the values against the option's type or choices, and return them. Raises UsageError."""
    kind = _kind_of(ctx, key)
    for value in words:
        try:
            value.encode()
        except UnicodeEncodeError:
            raise UsageError(f"{value!a} is not UTF-8 text", f"exo config explain {key}") from None
        if isinstance(kind, str) and (pattern := _FORMS.get(kind)) and not pattern.fullmatch(value):
            raise UsageError(f"{key} must be a {kind}, not {value!a}", f"exo config explain {key}")
    choices = ("true", "false") if kind is None else kind
    for value in words if isinstance(choices, tuple) else ():
        if value not in choices and f"{value.partition('=')[0]}=" not in choices:
            raise UsageError(
                f"{key} must be one of {', '.join(choices)}, not {value!a}", f"exo config set {key} {choices[0]}"
            )
    return words


def _is_of_plugin(host: Host, key: str) -> bool:
    """Return whether the key is under an active plugin's name. A plugin's options are unknown until it runs."""
    return any(key.startswith(f"{plugin.name}.") for plugin in host.plugins() if plugin.standing == "runs")


def _kind_of(ctx: typer.Context, key: str) -> str | tuple[str, ...] | None:
    """Return an option's value kind from the completion table. Raises UsageError if the key is unknown."""
    option_kinds = dict(options(TABLE))
    if key not in option_kinds and _is_of_plugin(Host.of(ctx), key):
        return ""
    if key not in option_kinds:
        similar = get_close_matches(key, option_kinds, n=2)
        raise UsageError(
            f"unknown option {key!a}", *([f"exo config explain {name}" for name in similar] or ["exo config --help"])
        )
    return option_kinds[key]


def options(node: dict[str, Any], before: str = "") -> Iterator[tuple[str, str | tuple[str, ...] | None]]:
    """Yield the dotted key and value kind of every configurable option in a command tree."""
    for option, (_, kind) in node["options"].items():
        name = option.removeprefix("--")
        is_negation = name.startswith("no-") and f"--{name.removeprefix('no-')}" in node["options"]
        if option.startswith("--") and name not in NEVER and not is_negation:
            yield f"{before}{name}", kind
    for name, child in node["commands"].items():
        yield from options(child, f"{before}{name}.")
