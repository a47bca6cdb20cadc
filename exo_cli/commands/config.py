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
from exo_cli.engine.system.files import open_atomic, quote_path
from exo_cli.engine.system.paths import ensure_dir
from exo_cli.settings import (
    UNCONFIGURABLE_OPTIONS,
    Settings,
    SettingValue,
    config_files,
    get_settings,
    lookup_key,
    read_config,
)
from exo_cli.ui import views
from exo_cli.ui.console import format_json, sanitize

_TABLE_HEADER = re.compile(r"\s*\[")


def update_config_file(file: Path, key: str, values: Sequence[str]) -> None:
    """Set a key in a config file, or remove it if `values` is empty. Other lines are preserved.

    Raises:
        BadDataError: the file's layout cannot be edited automatically.
        FailedError, AuthError: the file cannot be written.
    """
    real_path = Path(os.path.realpath(file))  # config files are often symlinks
    read_config(real_path)
    original = real_path.read_bytes().decode() if real_path.exists() else ""
    value = _format_toml_value(values)
    text = edit_toml(original, key, value)
    try:
        is_valid = lookup_key(tomllib.loads(text), key) == (tomllib.loads(f"x = {value}")["x"] if value else None)
    except tomllib.TOMLDecodeError:
        is_valid = False
    if not is_valid:
        raise BadDataError(f"cannot update {file}: unsupported layout; edit it by hand", f"cat {quote_path(file)}")
    ensure_dir(real_path.parent)
    with open_atomic(real_path, replace=True) as stream:
        stream.write(text.encode())


def _format_toml_value(values: Sequence[str]) -> str | None:
    """Format the values as a TOML scalar or array, or return None if there are none."""
    literals = [
        value if re.fullmatch(r"true|false|0|[1-9][0-9]{0,17}", value) else _quote_toml(value) for value in values
    ]
    return f"[{', '.join(literals)}]" if len(literals) > 1 else next(iter(literals), None)


def _quote_toml(text: str) -> str:
    return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007f")


def edit_toml(text: str, key: str, value: str | None) -> str:
    """Return the TOML text with the key's line added or replaced, or removed if `value` is None."""
    section, _, name = key.rpartition(".")
    lines = text.removesuffix("\n").split("\n") if text else []  # splitlines() accepts non-TOML line breaks
    start = 0 if not section else next((n + 1 for n, line in enumerate(lines) if line.strip() == f"[{section}]"), None)
    new_lines = [] if value is None else [f"{name} = {value}"]
    if start is None:
        return "\n".join([*lines, *([""] if lines else []), f"[{section}]", *new_lines, ""]) if new_lines else text
    end = next((n for n in range(start, len(lines)) if _TABLE_HEADER.match(lines[n])), len(lines))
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
        views.Column("KEY", views.field_formatter("key")),
        views.Column("VALUE", views.field_formatter("value"), elastic=True),
        views.Column("FROM", views.field_formatter("source"), elastic=True, label="SOURCE"),
    ),
)
_VALUE_PATTERNS = {"number": re.compile(r"-?[0-9]+(\.[0-9]+)?"), "time": re.compile(r"[0-9]+(\.[0-9]+|[smhd])?")}
KeyArgument = Annotated[
    str, typer.Argument(metavar="KEY", help="Option name prefixed by its command, e.g. output, place.timeout.")
]


@app.command()
def get(ctx: typer.Context, key: KeyArgument) -> None:
    """Print the configured value of an option. Exits with 3 if it is not set."""
    _lookup_option_kind(ctx, key)
    if (setting := get_settings(ctx).find(key)) is None:
        raise NotFoundError(f"{key} is not set", f"exo config set {key} VALUE")
    for value in map(_to_json_value, setting.value if isinstance(setting.value, list) else [setting.value]):
        Host.of(ctx).console.data(sanitize(value if isinstance(value, str) else format_json(value)))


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
    file = config_files()[0]
    update_config_file(file, key, _validate_values(ctx, key, values or []))
    host = Host.of(ctx)
    host.console.data(sanitize(str(file)))
    effective = Settings().find(key)
    if effective is not None and effective.source != str(file):
        host.console.info(f"the effective value comes from {effective.source}")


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
    host, settings = Host.of(ctx), get_settings(ctx)
    option_kinds = dict(iter_config_options(TABLE))
    if key is not None:
        _lookup_option_kind(ctx, key)
    values = {name: settings.find(name) for name in ([key] if key else option_kinds)}
    default = SettingValue(None, "default")
    items = [_setting_item(name, value or default) for name, value in values.items() if value or key]
    host.show_list(SETTING, {"items": items}, "nothing is set")
    for name in settings.file_keys():
        if name not in option_kinds and not _is_plugin_key(host, name):
            host.console.info(f"warning: ignoring unknown option {name} in the config file")


@app.command()
def path(ctx: typer.Context) -> None:
    """Print the path of the user's config file, even if it does not exist."""
    Host.of(ctx).console.data(sanitize(str(config_files()[0])))


def _setting_item(key: str, setting: SettingValue) -> dict[str, Any]:
    return {"key": key, "value": _to_json_value(setting.value), "source": setting.source}


def _to_json_value(value: object) -> object:
    """Convert a TOML value for JSON output. Dates, times and non-finite numbers become strings."""
    if isinstance(value, list):
        return [_to_json_value(item) for item in cast("list[object]", value)]
    is_plain = value is None or isinstance(value, str | int) or (isinstance(value, float) and math.isfinite(value))
    return value if is_plain else str(value)


def _validate_values(ctx: typer.Context, key: str, values: list[str]) -> list[str]:
    """Check the values against the option's type or choices, and return them. Raises UsageError."""
    kind = _lookup_option_kind(ctx, key)
    for value in values:
        try:
            value.encode()
        except UnicodeEncodeError:
            raise UsageError(f"{value!a} is not UTF-8 text", f"exo config explain {key}") from None
        if isinstance(kind, str) and (pattern := _VALUE_PATTERNS.get(kind)) and not pattern.fullmatch(value):
            raise UsageError(f"{key} must be a {kind}, not {value!a}", f"exo config explain {key}")
    choices = ("true", "false") if kind is None else kind
    for value in values if isinstance(choices, tuple) else ():
        if value not in choices and f"{value.partition('=')[0]}=" not in choices:
            raise UsageError(
                f"{key} must be one of {', '.join(choices)}, not {value!a}", f"exo config set {key} {choices[0]}"
            )
    return values


def _is_plugin_key(host: Host, key: str) -> bool:
    """Return whether the key is under an active plugin's name. A plugin's options are unknown until it runs."""
    return any(key.startswith(f"{plugin.name}.") for plugin in host.plugins() if plugin.standing == "runs")


def _lookup_option_kind(ctx: typer.Context, key: str) -> str | tuple[str, ...] | None:
    """Return an option's value kind from the completion table. Raises UsageError if the key is unknown."""
    option_kinds = dict(iter_config_options(TABLE))
    if key not in option_kinds and _is_plugin_key(Host.of(ctx), key):
        return ""
    if key not in option_kinds:
        similar = get_close_matches(key, option_kinds, n=2)
        raise UsageError(
            f"unknown option {key!a}", *([f"exo config explain {name}" for name in similar] or ["exo config --help"])
        )
    return option_kinds[key]


def iter_config_options(node: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, str | tuple[str, ...] | None]]:
    """Yield the dotted key and value kind of every configurable option in a command tree."""
    for option, (_, kind) in node["options"].items():
        name = option.removeprefix("--")
        is_negation = name.startswith("no-") and f"--{name.removeprefix('no-')}" in node["options"]
        if option.startswith("--") and name not in UNCONFIGURABLE_OPTIONS and not is_negation:
            yield f"{prefix}{name}", kind
    for name, child in node["commands"].items():
        yield from iter_config_options(child, f"{prefix}{name}.")
