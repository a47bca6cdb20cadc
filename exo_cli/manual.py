"""Everything that is written from the program: man pages, the table that completion walks, and the schemas.

`python -m exo_cli.manual write` puts the files there, `check` compares them with what it would write and names the
command that mends it; the two differ in their last lines alone. The tree has the commands of this distribution that
come as plugins too. The pages of sections 5 and 7 are written by hand, but for the examples of `docs/scripting.md`; the
table of exit codes in one of them is checked against the enum.

Guides: a document in Markdown as a page of man(7), so that whoever has only the program can read it too. Pure.

Of Markdown it knows what our documents have: headings, paragraphs, code, links and tables of two columns.
"""

import enum
import os
import re
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import typer
from typer.core import TyperArgument, TyperGroup, TyperOption

from exo_cli import __version__
from exo_cli.app import LazyGroup, app, load
from exo_cli.commands import TABLE
from exo_cli.commands.config import options as settings_in
from exo_cli.commands.events import event_types
from exo_cli.engine.core.errors import ExitCode
from exo_cli.engine.options import CPU_DTYPES
from exo_cli.plugins.loader import own_plugins
from exo_cli.schemas import fields_of, generate
from exo_cli.ui.console import Format
from exo_cli.ui.roff import escaped, paragraphs

_INLINE = re.compile(r"`([^`]+)`|\[([^]]+)\]\([^)]+\)")


def guide_page(markdown: str, name: str, head: str) -> str:
    """The page of a document; its first line is what it is about, `head` the line with `.TH`."""
    title, _, rest = markdown.partition("\n")
    about = title.removeprefix("# ")
    named = f"{escaped(name)} \\- {escaped(about[:1].lower() + about[1:])}"
    return "\n".join([head, ".SH NAME", named, ".SH DESCRIPTION", *_lines(rest.strip())]) + "\n"


def _lines(text: str) -> Iterator[str]:
    """Every block of the text. What is code is known by the fences around it, whatever it looks like."""
    is_first = True
    for number, piece in enumerate(re.split(r"^```.*\n", text, flags=re.MULTILINE)):
        if number % 2:
            yield from (".PP", ".nf", *map(escaped, piece.rstrip().split("\n")), ".fi")
            continue
        for block in filter(None, piece.strip().split("\n\n")):
            if block.startswith("## "):
                yield f".SH {escaped(block[3:].upper())}"
            elif block.startswith("|"):
                yield from _table(block)
            else:
                yield from (() if is_first else (".PP",))
                yield from map(_said, block.split("\n"))
            is_first = block.startswith("## ")


def _table(block: str) -> Iterator[str]:
    """A tag and a text for each row, under what the first column is."""
    rows = [re.split(r"(?<!\\) \| ", line.strip("| ")) for line in block.split("\n")]
    yield f".SS {escaped(rows[0][0])}"
    for left, right in rows[2:]:
        yield from (".TP", _said(left), _said(right))


def _said(line: str) -> str:
    """A line of running text, with its code in bold."""
    found, end = "", 0
    for match in _INLINE.finditer(line):
        found += escaped(line[end : match.start()]) + (
            f"\\fB{escaped(match[1])}\\fR" if match[1] else escaped(match[2])
        )
        end = match.end()
    return found + escaped(line[end:])


CHECKOUT = Path(__file__).parents[1]
COMMAND_TABLE = "exo_cli/_command_table.py"
EXIT_CODES_PAGE = "man/man7/exo-exit-codes.7"
MENDS = "python -m exo_cli.manual write"
EXAMPLES = CHECKOUT / "docs/scripting.md"
GENERAL = sorted(CHECKOUT.glob("man/man[57]/*"))
TOPICS = sorted(page.stem.removeprefix("exo-") for page in GENERAL)
Kind = str | tuple[str, ...] | list[str] | None
# What completion offers for a value or an argument, by its name in usage lines.
KINDS: dict[str, Kind] = {
    "INSTANCE": "instance", "NODE": "node", "RUNNER": "runner", "MODEL": "model", "LOG": "file", "FILE": "file",
    "FORMAT": tuple(f"{each}=" if each is Format.VALUE else each.value for each in Format),
    "DTYPE": CPU_DTYPES, "KIND": generate.KINDS, "KEY": "setting", "TARGET": "instance", "ID": "runner",
    "WHAT": ("ready", "running", "created", "deleted"),
    "TYPE": tuple(event_types()),
    "TOPIC|COMMAND": (*(row.name for row in TABLE), *TOPICS),
}  # fmt: skip


def tree() -> tuple[Any, Any]:
    """The root command with every command in it, and its context."""
    root: Any = typer.main.get_command(app)
    assert isinstance(root, LazyGroup), "the root is our own"
    context = typer.Context(root, info_name="exo", help_option_names=["-h", "--help"])
    return root, context


def children(command: Any, context: Any) -> Iterator[tuple[str, Any, Any]]:
    """The commands below one, each with its own context."""
    found: dict[str, Any] = {}
    if isinstance(command, LazyGroup):
        found = {row.name: load(row.name) for row in TABLE} | own_plugins()
    elif isinstance(command, TyperGroup):
        found = {name: command.get_command(context, name) for name in command.list_commands(context)}
    for name, child in found.items():
        if not child.hidden:
            yield name, child, typer.Context(child, info_name=name, parent=context)


def summary(command: Any) -> str:
    """The first line of its help, without the full stop."""
    return str(command.help or "").strip().split("\n")[0].rstrip(".")


def choices(parameter: Any) -> tuple[str, ...]:
    """The words that a parameter takes, when they are fixed."""
    fixed = parameter.type_descriptor.choices or ()
    return tuple(str(each.value if isinstance(each, enum.Enum) else each) for each in fixed)


def options(command: Any, context: Any) -> list[Any]:
    """The options that are shown."""
    shown = [each for each in command.get_params(context) if isinstance(each, TyperOption) and not each.hidden]
    return sorted(shown, key=lambda each: each.name == "help")


def arguments(command: Any, context: Any) -> list[Any]:
    """The arguments that are shown."""
    return [each for each in command.get_params(context) if isinstance(each, TyperArgument) and not each.hidden]


# -- the table that completion walks ----------------------------------------------------------------------------------


def completion_table() -> str:
    """The module `_command_table`."""
    table = _node(*tree())
    return f'''"""The tree of commands as completion walks it. Written by `{MENDS}`; do not edit."""

# fmt: off
# ruff: noqa: E501
# An option's second part: None for a flag, its words (in a list: several, with commas), or the kind of its value.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

TABLE: "dict[str, Any]" = {_literal(table, "")}
# Of these, what comes as a plugin: it is there where plugins are.
PLUGINS = {tuple(own_plugins())}
# What exo config sets.
SETTINGS = {tuple(key for key, _ in settings_in(table))}
'''


def _literal(value: object, indent: str) -> str:
    """A value as Python text, a key a line, so that a change of one option is a change of one line."""
    if not isinstance(value, dict) or not value:
        return repr(value)
    inner = indent + " "
    rows = [f"{inner}{key!r}: {_literal(each, inner)},\n" for key, each in value.items()]
    return "{\n" + "".join(rows) + indent + "}"


def _node(command: Any, context: Any) -> dict[str, Any]:
    found, fields = dict[str, tuple[str, Kind]](), [*fields_of(context.command_path.partition(" ")[2]), "help"]
    for option in options(command, context):
        kind = fields if option.name == "fields" else _value_kind(option)
        for name in _names(option, long_last=False):
            found[name] = ((option.help or "").rstrip("."), kind)
    return {
        "help": summary(command),
        "commands": {name: _node(child, below) for name, child, below in children(command, context)},
        "options": found,
        "arguments": [(_value_kind(each) or "", each.nargs == -1) for each in arguments(command, context)],
    }


def _names(option: Any, *, long_last: bool) -> list[str]:
    """How an option is written. Sorted, since those of --help come in the order of a set."""
    return sorted((*option.opts, *option.secondary_opts), key=lambda each: each.startswith("--") is long_last)


def _value_kind(parameter: Any) -> Kind:
    is_number = parameter.type_descriptor.annotation in {int, float}
    plain = "" if not is_number else "time" if parameter.metavar == "TIME" else "number"
    taken = choices(parameter) or KINDS.get(parameter.metavar or "", plain)
    return None if getattr(parameter, "is_flag", False) else taken


# -- man pages --------------------------------------------------------------------------------------------------------


def page(command: Any, context: Any, path: tuple[str, ...]) -> str:
    """The man page of one command."""
    name = "-".join(path)
    below = [(each, child) for each, child, _ in children(command, context)]
    lines = [
        f'.\\" Written by {escaped(MENDS)}; do not edit.',
        f'.TH {name.upper()} 1 {_date()} "exo {__version__}" "exo Manual"',
        ".SH NAME",
        f"{escaped(name)} \\- {escaped(summary(command))}",
        ".SH SYNOPSIS",
        f".B {escaped(' '.join(path))}",
        *(escaped(piece) for piece in command.collect_usage_pieces(context)),
        ".SH DESCRIPTION",
        *paragraphs(command.help or summary(command)),
        *_section("ARGUMENTS", [_argument_lines(each) for each in arguments(command, context)]),
        *_section("OPTIONS", [_option_lines(each, context) for each in options(command, context)]),
        *_section("COMMANDS", [_command_lines(name, each, summary(child)) for each, child in below]),
        ".SH EXIT STATUS",
        "0 when it is done; the others are in",
        ".BR exo\\-exit\\-codes (7).",
        ".SH SEE ALSO",
        *_see_also(path, [each for each, _ in below]),
    ]
    return "\n".join(lines) + "\n"


def _date() -> str:
    """Pages are committed: their date is fixed, or given by whoever builds a release."""
    seconds = int(os.environ.get("SOURCE_DATE_EPOCH", "0"))
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d")


def _section(title: str, entries: list[list[str]]) -> list[str]:
    return [f".SH {title}", *(line for entry in entries for line in entry)] if entries else []


def _argument_lines(argument: Any) -> list[str]:
    return [".TP", f".I {escaped(argument.metavar or argument.name.upper())}", *paragraphs(argument.help or "")]


def _option_lines(option: Any, context: Any) -> list[str]:
    names = _names(option, long_last=True)
    words = "|".join(choices(option))
    value = "" if option.is_flag else f" \\fI{escaped(option.metavar or words or option.name.upper())}\\fR"
    lines = [".TP", ", ".join(f"\\fB{escaped(each)}\\fR" for each in names) + value, *paragraphs(option.help or "")]
    if word := _default(option, context):
        lines.append(f"Default: {escaped(word)}.")
    if option.envvar:
        lines.append(f"Environment: \\fB{escaped(str(option.envvar))}\\fR.")
    return lines


def _default(option: Any, context: Any) -> str:
    """What an option is when it is left out; empty where that goes without saying."""
    if isinstance(option.show_default, str):
        return option.show_default
    default = option.get_default(context)
    if option.is_flag:
        return str((option.opts if default else option.secondary_opts)[0]) if option.secondary_opts else ""
    if isinstance(default, float) and default.is_integer():
        return str(int(default))
    return "" if default is None else str(getattr(default, "value", default))


def _command_lines(name: str, command: str, text: str) -> list[str]:
    return [".TP", f".BR {escaped(name)}\\-{escaped(command)} (1)", escaped(text)]


def _see_also(path: tuple[str, ...], below: list[str]) -> list[str]:
    pages = [("-".join(path[:-1]), 1)] if len(path) > 1 else []
    pages += [("-".join((*path, name)), 1) for name in below]
    if len(path) == 1:
        pages += [(each.stem, int(each.suffix[1:])) for each in GENERAL]
    return [
        f".BR {escaped(name)} ({section}){',' if number < len(pages) else ''}"
        for number, (name, section) in enumerate(pages, 1)
    ]


def pages() -> dict[str, str]:
    """The path and text of the page of every command."""
    found: dict[str, str] = {}

    def visit(command: Any, context: Any, path: tuple[str, ...]) -> None:
        file = f"man/man1/{'-'.join(path)}.1"
        assert file not in found, f"two commands would share {file}: no hyphens in the names of commands"
        found[file] = page(command, context, path)
        for name, child, below in children(command, context):
            visit(child, below, (*path, name))

    visit(*tree(), ("exo",))
    return found


# -- write and check --------------------------------------------------------------------------------------------------


def texts() -> dict[str, str]:
    """Every file that is written from the tree, by its path in the checkout."""
    schemas = {f"exo_cli/schemas/{name}": text for name, text in generate.texts().items()}
    head = f'.TH EXO\\-SCRIPTING 7 {_date()} "exo {__version__}" "exo Manual"'
    scripting = guide_page(EXAMPLES.read_text(encoding="utf-8"), "exo-scripting", head)
    return {COMMAND_TABLE: completion_table(), **schemas, **pages(), "man/man7/exo-scripting.7": scripting}


def exit_code_faults() -> list[str]:
    """Where the hand-written table of exit codes differs from the enum."""
    written = (CHECKOUT / EXIT_CODES_PAGE).read_text()
    listed = {int(number): name for number, name in re.findall(r"^\.B (\d+) ([a-z_]+)$", written, re.MULTILINE)}
    meant = {code.value: code.name.lower() for code in ExitCode}
    return [
        f"{EXIT_CODES_PAGE}: {number} is {listed.get(number, 'missing')}, in the program {meant.get(number, 'missing')}"
        for number in sorted(listed.keys() | meant.keys())
        if listed.get(number) != meant.get(number)
    ]


def main(argv: list[str]) -> int:
    """`write` or `check`; the exit code."""
    if argv not in (["write"], ["check"]):
        sys.stderr.write("usage: python -m exo_cli.manual write|check\n")
        return 2
    meant = texts()
    written = ("man/man1/*.1", "exo_cli/schemas/*.json")
    present = {str(path.relative_to(CHECKOUT)) for each in written for path in CHECKOUT.glob(each)}
    stale = [
        path
        for path, text in meant.items()
        if not (CHECKOUT / path).is_file() or (CHECKOUT / path).read_text(encoding="utf-8") != text
    ]
    extra = sorted(present - meant.keys())
    faults = exit_code_faults()
    sys.stderr.writelines(f"{fault}\n" for fault in faults)
    if argv == ["check"]:
        sys.stderr.writelines(f"{path} is not what the program says now; mend it: {MENDS}\n" for path in stale + extra)
        return int(bool(stale or extra or faults))
    for path in stale:
        (CHECKOUT / path).parent.mkdir(parents=True, exist_ok=True)
        (CHECKOUT / path).write_text(meant[path], encoding="utf-8")
    for path in extra:
        (CHECKOUT / path).unlink()
    return int(bool(faults))


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
