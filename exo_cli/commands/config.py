"""`exo config`: what options are where nobody gives them, and who says so.

Editing: one value in a TOML file changed, and every other line of it left as somebody wrote it.
"""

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
    """Have a file say this of a key; nothing of it when there are no words.

    Raises:
        BadDataError: it is written in a way that is not understood here.
        FailedError, AuthError: it cannot be written.
    """
    real = Path(os.path.realpath(file))  # people keep such files elsewhere, and link to them
    read(real)
    before = real.read_bytes().decode() if real.exists() else ""
    value = _value(words)
    text = edited(before, key, value)
    try:
        is_right = inside(tomllib.loads(text), key) == (tomllib.loads(f"x = {value}")["x"] if value else None)
    except tomllib.TOMLDecodeError:
        is_right = False
    if not is_right:
        raise BadDataError(f"{file} is written in a way that has to be changed by hand", f"cat {shown(file)}")
    made_folder(real.parent)
    with whole_file(real, replace=True) as stream:
        stream.write(text.encode())


def _value(words: Sequence[str]) -> str | None:
    """As TOML has it."""
    written = [each if re.fullmatch(r"true|false|0|[1-9][0-9]{0,17}", each) else _quoted(each) for each in words]
    return f"[{', '.join(written)}]" if len(written) > 1 else next(iter(written), None)


def _quoted(text: str) -> str:
    return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007f")


def edited(text: str, key: str, value: str | None) -> str:
    """The text with the line of a key put in, replaced, or (None) taken out."""
    section, _, name = key.rpartition(".")
    lines = text.removesuffix("\n").split("\n") if text else []  # TOML knows no other line ends
    begin = 0 if not section else next((n + 1 for n, line in enumerate(lines) if line.strip() == f"[{section}]"), None)
    fresh = [] if value is None else [f"{name} = {value}"]
    if begin is None:
        return "\n".join([*lines, *([""] if lines else []), f"[{section}]", *fresh, ""]) if fresh else text
    end = next((n for n in range(begin, len(lines)) if _HEADER.match(lines[n])), len(lines))
    there = next((n for n in range(begin, end) if lines[n].partition("=")[0].strip() == name), None)
    if there is not None:
        lines[there : there + 1] = fresh
    else:
        while end > begin and not lines[end - 1].strip():
            end -= 1
        lines[end:end] = fresh if end or not lines else [*fresh, ""]
    return "\n".join([*lines, ""]) if lines else ""


app = typer.Typer(
    help="Say what options are when they are not given.",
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
    str, typer.Argument(metavar="KEY", help="An option, with its command before it: output, place.timeout.")
]


@app.command()
def get(ctx: typer.Context, key: KeyArgument) -> None:
    """Print what an option is when it is not given; end with 3 where nobody has said."""
    _kind_of(ctx, key)
    if (found := settings_of(ctx).find(key)) is None:
        raise NotFoundError(f"{key} is not set", f"exo config set {key} VALUE")
    for each in map(_plain, found.value if isinstance(found.value, list) else [found.value]):
        Host.of(ctx).console.data(visible(each if isinstance(each, str) else json_text(each)))


@app.command("set")
def set_value(
    ctx: typer.Context,
    key: KeyArgument,
    values: Annotated[
        list[str] | None, typer.Argument(metavar="VALUE", help="Several make a list.", show_default="as if never set")
    ] = None,
) -> None:
    """Keep a value in this user's file, and print where that is. An option that is given counts before it."""
    file = files()[0]
    change(file, key, _checked(ctx, key, values or []))
    host = Host.of(ctx)
    host.console.data(visible(str(file)))
    now = Settings().find(key)
    if now is not None and now.source != str(file):
        host.console.say(f"{now.source} says something else, and counts before it")


@app.command()
def unset(ctx: typer.Context, key: KeyArgument) -> None:
    """Keep nothing of an option any more; the same as set without a value."""
    set_value(ctx, key, None)


@app.command()
def explain(
    ctx: typer.Context,
    key: Annotated[
        str | None, typer.Argument(metavar="KEY", help="An option, as of get.", show_default="all that are set")
    ] = None,
    output: OutputOption = None,
    headers: HeadersOption = True,
) -> None:
    """Say what is set, and by which variable or file."""
    host, settings = Host.of(ctx), settings_of(ctx)
    known = dict(options(TABLE))
    if key is not None:
        _kind_of(ctx, key)
    found = {each: settings.find(each) for each in ([key] if key else known)}
    default = Found(None, "default")
    items = [_item(each, value or default) for each, value in found.items() if value or key]
    host.show_list(SETTING, {"items": items}, "nothing is set")
    for each in settings.written():
        if each not in known and not _is_of_plugin(host, each):
            host.console.say(f"warning: {each} in the file is no option, and says nothing")


@app.command()
def path(ctx: typer.Context) -> None:
    """Print where this user's file is, or would be."""
    Host.of(ctx).console.data(visible(str(files()[0])))


def _item(key: str, found: Found) -> dict[str, Any]:
    return {"key": key, "value": _plain(found.value), "source": found.source}


def _plain(value: object) -> object:
    """A value of TOML as JSON can have it: times and what is no number are text."""
    if isinstance(value, list):
        return [_plain(each) for each in cast("list[object]", value)]
    is_plain = value is None or isinstance(value, str | int) or (isinstance(value, float) and math.isfinite(value))
    return value if is_plain else str(value)


def _checked(ctx: typer.Context, key: str, words: list[str]) -> list[str]:
    """The words, which an option takes as far as that is known here. Raises UsageError."""
    kind = _kind_of(ctx, key)
    for each in words:
        try:
            each.encode()
        except UnicodeEncodeError:
            raise UsageError(f"{each!a} is not UTF-8 text", f"exo config explain {key}") from None
        if isinstance(kind, str) and (form := _FORMS.get(kind)) and not form.fullmatch(each):
            raise UsageError(f"{key} is a {kind}, not {each!a}", f"exo config explain {key}")
    fixed = ("true", "false") if kind is None else kind
    for each in words if isinstance(fixed, tuple) else ():
        if each not in fixed and f"{each.partition('=')[0]}=" not in fixed:
            raise UsageError(f"{key} is one of {', '.join(fixed)}, not {each!a}", f"exo config set {key} {fixed[0]}")
    return words


def _is_of_plugin(host: Host, key: str) -> bool:
    """Whether another package's command has it, maybe: what options that has is known when it runs."""
    return any(key.startswith(f"{each.name}.") for each in host.plugins() if each.standing == "runs")


def _kind_of(ctx: typer.Context, key: str) -> str | tuple[str, ...] | None:
    """What an option takes, as completion knows it. Raises UsageError: there is none."""
    known = dict(options(TABLE))
    if key not in known and _is_of_plugin(Host.of(ctx), key):
        return ""
    if key not in known:
        near = get_close_matches(key, known, n=2)
        raise UsageError(
            f"there is no option {key!a}", *([f"exo config explain {each}" for each in near] or ["exo config --help"])
        )
    return known[key]


def options(node: dict[str, Any], before: str = "") -> Iterator[tuple[str, str | tuple[str, ...] | None]]:
    """The keys of all options, and what each takes."""
    for option, (_, kind) in node["options"].items():
        name = option.removeprefix("--")
        is_opposite = name.startswith("no-") and f"--{name.removeprefix('no-')}" in node["options"]
        if option.startswith("--") and name not in NEVER and not is_opposite:
            yield f"{before}{name}", kind
    for name, child in node["commands"].items():
        yield from options(child, f"{before}{name}.")
