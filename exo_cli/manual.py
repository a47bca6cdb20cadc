"""Generate the man pages, the completion table, the JSON schemas and the generated pages of docs/reference/.

`python -m exo_cli.manual write` updates the files, and `check` reports stale ones. Bundled plugins are included. Pages
in sections 5 and 7 are handwritten, except the one converted from the scripting guide. The exit code page is checked
against `ExitCode`. `table` prints the completion table for `completion.table`, and must work outside a checkout.
"""

import os
import re
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import typer
from typer.core import TyperArgument, TyperCommand, TyperGroup, TyperOption

from exo_cli import __version__
from exo_cli.app import LazyGroup, app, load_builtin_command
from exo_cli.commands import ALIASES, COMMANDS
from exo_cli.commands.events import event_types
from exo_cli.commands.help import MAN_DIRS
from exo_cli.config.settings import iter_config_options as config_options
from exo_cli.engine.core.errors import ExitCode
from exo_cli.engine.system.node_options import CPU_DTYPES
from exo_cli.plugins.loader import load_bundled_plugins
from exo_cli.schemas import get_command_fields, list_kinds
from exo_cli.support_table import render_architecture_table
from exo_cli.ui.console import Format
from exo_cli.ui.help import describe_values, find_examples, format_placeholder, parameter_choices
from exo_cli.ui.roff import escape_roff, format_paragraphs

_INLINE = re.compile(r"`([^`]+)`|\[([^]]+)\]\([^)]+\)")


def markdown_to_man(markdown: str, name: str, header: str) -> str:
    """Convert Markdown to a man page. The first line is the title; `header` is the `.TH` line.

    Supports headings, paragraphs, code, links and two-column tables.
    """
    title, _, rest = markdown.partition("\n")
    description = title.removeprefix("# ")
    name_line = f"{escape_roff(name)} \\- {escape_roff(description[:1].lower() + description[1:])}"
    return "\n".join([header, ".SH NAME", name_line, ".SH DESCRIPTION", *_render_blocks(rest.strip())]) + "\n"


def _render_blocks(text: str) -> Iterator[str]:
    """Yield the roff lines for each Markdown block, leaving fenced code unformatted."""
    follows_heading = True  # A heading starts a paragraph by itself, so no .PP is needed.
    for index, piece in enumerate(re.split(r"^```.*\n", text, flags=re.MULTILINE)):
        is_code = index % 2 == 1  # Splitting at the fences alternates prose and code.
        if is_code:
            yield from (".PP", ".nf", *map(escape_roff, piece.rstrip().split("\n")), ".fi")
            follows_heading = False
            continue
        for block in filter(None, piece.strip().split("\n\n")):
            is_heading = block.startswith("## ")
            if is_heading:
                yield f".SH {escape_roff(block.removeprefix('## ').upper())}"
            elif block.startswith("|"):
                yield from _render_table(block)
            else:
                if not follows_heading:
                    yield ".PP"
                yield from map(_render_inline, block.split("\n"))
            follows_heading = is_heading


def _render_table(block: str) -> Iterator[str]:
    """Render a two-column table as tagged paragraphs under the first column's header."""
    rows = [re.split(r"(?<!\\) \| ", line.strip("| ")) for line in block.split("\n")]  # `\|` is not a separator.
    header = rows[0]
    body = rows[2:]  # after the row of dashes
    yield f".SS {escape_roff(header[0])}"
    for left, right in body:
        yield from (".TP", _render_inline(left), _render_inline(right))


def _render_inline(line: str) -> str:
    """Render a line of Markdown as roff: inline code becomes bold, and a link becomes its text."""
    roff = ""
    previous_end = 0
    for match in _INLINE.finditer(line):
        code, link_text = match.groups()
        roff += escape_roff(line[previous_end : match.start()])
        roff += f"\\fB{escape_roff(code)}\\fR" if code else escape_roff(link_text)
        previous_end = match.end()
    return roff + escape_roff(line[previous_end:])


REPO_ROOT = Path(__file__).parents[1]
EXIT_CODES_PAGE = "man/man7/exo-exit-codes.7"
REGENERATE_COMMAND = "python -m exo_cli.manual write"
SCRIPTING_GUIDE = REPO_ROOT / "docs/guides/scripting.md"
TOPIC_PAGES = sorted(REPO_ROOT.glob("man/man[57]/*"))
TOPICS = sorted({page.stem.removeprefix("exo-") for directory in MAN_DIRS for page in directory.glob("man[57]/exo-*")})
# How to complete a value: a named source of candidates ("" for none), a tuple of choices, a list of choices that
# can be joined with commas, or None for a flag that takes no value.
CompletionKind = str | tuple[str, ...] | list[str] | None
# Completion candidates by metavar.
COMPLETION_KINDS: dict[str, CompletionKind] = {
    "INSTANCE": "instance", "NODE": "node", "RUNNER": "runner", "MODEL": "model", "LOG": "file", "FILE": "file",
    "FORMAT": tuple(f"{fmt}=" if fmt is Format.VALUE else fmt.value for fmt in Format),
    "DTYPE": CPU_DTYPES, "KIND": tuple(list_kinds()),
    "KEY": "setting", "TARGET": "instance", "ID": "runner",
    "TASK": "task",
    "WHAT": ("ready", "running", "created", "deleted"),
    "AGENT": ("claude", "codex", "opencode", "aider"),
    "NODE,NODE": "nodes", "NODE=N,...": "layers",
    "TYPE": tuple(event_types()),
    "TOPIC|COMMAND": (*(row.name for row in COMMANDS), *TOPICS),
}  # fmt: skip
_KINDS_BY_OPTION_NAME: dict[str, CompletionKind] = {
    "--engine": "engine",
    "--draft": "draft",
    "--keep-alive": "keep-alive",
    "--bits": ("4", "8"),
    "--llama-server": "file",
    "--adapter": "file",
}
# For each command that accepts only some models or nodes, the narrower kind that replaces the general one.
_NARROWER_KINDS = {
    "chat": {"model": "completion-model"},
    "launch": {"model": "completion-model"},
    "embed": {"model": "embedding-model"},
    "image": {"model": "image-model"},
    "models pull": {"model": "catalog"},
    **{f"models {name}": {"model": "stored"} for name in ("show", "path", "verify", "rm")},
    "node uncordon": {"node": "cordoned"},
}
# The (completion kind, is variadic) of each argument of the Ollama-compatible commands.
_ALIAS_ARGUMENTS = {
    "run": [("completion-model", False)],
    "pull": [("catalog", True)],
    "stop": [("instance", True)],
    "rm": [("stored", True)],
    "cp": [("model", False)],
    "create": [],
    **{name: [("stored", False)] for name in ("ls", "list", "show")},
}


def build_root_command() -> tuple[Any, Any]:
    """Return the root command and its context."""
    root: Any = typer.main.get_command(app)
    assert isinstance(root, LazyGroup), "the app is built with LazyGroup"
    context = typer.Context(root, info_name="exo", help_option_names=["-h", "--help"])
    return root, context


def iter_subcommands(command: Any, context: Any) -> Iterator[tuple[str, Any, Any]]:
    """Yield the name, command and context of each visible subcommand."""
    subcommands: dict[str, Any] = {}
    if isinstance(command, LazyGroup):
        subcommands = {row.name: load_builtin_command(row.name) for row in COMMANDS} | load_bundled_plugins()
    elif isinstance(command, TyperGroup):
        subcommands = {name: command.get_command(context, name) for name in command.list_commands(context)}
    for name, child in subcommands.items():
        if not child.hidden:
            yield name, child, typer.Context(child, info_name=name, parent=context)


def command_summary(command: Any) -> str:
    """Return the first line of a command's help, without the final period."""
    return str(command.help or "").strip().split("\n")[0].rstrip(".")


def visible_options(command: Any, context: Any) -> list[Any]:
    """Return a command's non-hidden options, with --help last."""
    params = [param for param in command.get_params(context) if isinstance(param, TyperOption) and not param.hidden]
    return sorted(params, key=lambda param: param.name == "help")


def visible_arguments(command: Any, context: Any) -> list[Any]:
    """Return a command's non-hidden arguments."""
    return [param for param in command.get_params(context) if isinstance(param, TyperArgument) and not param.hidden]


# -- completion table --------------------------------------------------------------------------------------------------


def render_completion_table() -> str:
    """Return the root command's completion entry as a Python literal.

    Only this entry has the bundled `plugins`, Ollama's `aliases`, the kind of each of the `settings`, and the `sources`
    whose change outdates the table.
    """
    root = _build_completion_node(*build_root_command())
    root["plugins"] = list(load_bundled_plugins())
    root["aliases"] = _build_alias_table(root)
    root["settings"] = dict(config_options(root))
    modules = [module for name, module in sys.modules.items() if name.partition(".")[0] in {"exo_cli", "exo_serve"}]
    sources = {__file__, *(str(module.__file__) for module in modules)}
    data_sources = [*REPO_ROOT.glob("exo_cli/schemas/*.json"), *REPO_ROOT.glob("man/man[57]")]
    root["sources"] = [os.path.relpath(path, REPO_ROOT) for path in (*sources, *map(str, data_sources))]
    return ascii(root)


def _build_alias_table(root: dict[str, Any]) -> dict[str, object]:
    """Build the completion entries of the Ollama-compatible commands, keyed by name."""
    from exo_cli.commands.ollama import ALIAS_SPECS

    table = dict[str, object]()
    for name, alias in ALIAS_SPECS.items():
        target = root
        for word in ALIASES[name].split():
            target = target["commands"][word]
        options = dict(target["options"])
        for flag, takes_value in alias.options.items():
            value_kind = "file" if flag in {"--file", "-f"} else ""
            options[flag] = ("As in Ollama", value_kind if takes_value else None)
        first_sentence = alias.summary.partition(".")[0]
        table[name] = {"help": first_sentence, "commands": {}, "options": options, "arguments": _ALIAS_ARGUMENTS[name]}

    # Unlike the aliases, `ps` is a typer command of its own.
    ps = load_builtin_command("ps", "exo_cli.commands.ollama.ps:app")
    _, root_context = build_root_command()
    context = typer.Context(ps, info_name="ps", parent=root_context)
    table["ps"] = _build_completion_node(ps, context) | {"help": "List the placed models"}
    return table


def _build_completion_node(command: Any, context: Any) -> dict[str, Any]:
    """Build the completion entry of a command: its help, subcommands, options and arguments."""
    option_entries = dict[str, tuple[str, CompletionKind]]()
    field_choices = [*get_command_fields(_command_name(context)), "help"]  # `--fields help` lists the fields.
    for option in visible_options(command, context):
        kind = field_choices if option.name == "fields" else _completion_kind(option, context)
        for flag in _option_flags(option, long_last=False):
            option_entries[flag] = ((option.help or "").rstrip("."), kind)
    subcommands = {
        name: _build_completion_node(child, child_context)
        for name, child, child_context in iter_subcommands(command, context)
    }
    arguments = []
    for argument in visible_arguments(command, context):
        is_variadic = argument.nargs == -1
        arguments.append((_completion_kind(argument, context) or "", is_variadic))
    return {
        "help": command_summary(command),
        "commands": subcommands,
        "options": option_entries,
        "arguments": arguments,
    }


def _command_name(context: Any) -> str:
    """Return a command's path without the leading `exo`, such as `models pull`."""
    return str(context.command_path.partition(" ")[2])


def _option_flags(option: Any, *, long_last: bool) -> list[str]:
    """Return an option's flags with the long ones last or first. typer's own order for --help is not stable."""
    return sorted((*option.opts, *option.secondary_opts), key=lambda flag: flag.startswith("--") is long_last)


def _completion_kind(parameter: Any, context: Any) -> CompletionKind:
    """Return how the shell should complete the value of an option or argument of the command in `context`.

    The result is the fixed choices, or the name of a source of candidates (such as "model"), or "" if there are no
    candidates. It is None for a boolean option, which takes no value.
    """
    if getattr(parameter, "is_flag", False):
        return None
    kind = _infer_general_kind(parameter)
    if isinstance(kind, str):
        # A command may need a narrower source. For example, `exo embed` replaces "model" with "embedding-model".
        narrower_kinds = _NARROWER_KINDS.get(_command_name(context), {})
        return narrower_kinds.get(kind, kind)
    return kind


def _infer_general_kind(parameter: Any) -> CompletionKind:
    """Return how to complete a parameter's value in any command, or "" if nothing suggests candidates."""
    if choices := parameter_choices(parameter):
        return choices
    option_name = parameter.opts[0]
    if option_name in _KINDS_BY_OPTION_NAME:
        return _KINDS_BY_OPTION_NAME[option_name]
    if parameter.metavar in COMPLETION_KINDS:
        return COMPLETION_KINDS[parameter.metavar]
    if parameter.type_descriptor.annotation in {int, float}:
        return "time" if parameter.metavar == "TIME" else "number"
    return ""


# -- man pages --------------------------------------------------------------------------------------------------------


def render_command_page(command: Any, context: Any, path: tuple[str, ...]) -> str:
    """Render the man page of the command at `path`, such as `("exo", "node", "list")`, as roff."""
    name = "-".join(path)
    subcommands = {word: child for word, child, _ in iter_subcommands(command, context)}
    arguments = [_render_parameter(argument) for argument in visible_arguments(command, context)]
    options = [_render_parameter(option) for option in visible_options(command, context)]
    commands = [_render_subcommand(name, word, command_summary(child)) for word, child in subcommands.items()]
    examples = [
        [".TP", f"{escape_roff(purpose)}:", f"\\fB{escape_roff(line)}\\fR"]
        for purpose, line in find_examples(" ".join(path[1:]))
    ]
    lines = [
        f'.\\" Generated by {escape_roff(REGENERATE_COMMAND)}; do not edit.',
        f'.TH {name.upper()} 1 {_page_date()} "exo {__version__}" "exo Manual"',
        ".SH NAME",
        f"{escape_roff(name)} \\- {escape_roff(command_summary(command))}",
        ".SH SYNOPSIS",
        f".B {escape_roff(' '.join(path))}",
        *(escape_roff(piece) for piece in command.collect_usage_pieces(context)),
        ".SH DESCRIPTION",
        *format_paragraphs(command.help or command_summary(command)),
        *_render_section("ARGUMENTS", arguments),
        *_render_section("OPTIONS", options),
        *_render_section("COMMANDS", commands),
        *_render_section("EXAMPLES", examples),
        ".SH EXIT STATUS",
        "0 on success. For other codes, see",
        ".BR exo\\-exit\\-codes (7).",
        ".SH SEE ALSO",
        *_render_see_also(path, list(subcommands)),
    ]
    return "\n".join(lines) + "\n"


def _render_alias_page(name: str) -> str:
    """Render the page of one of Ollama's commands, which refers to the command that it stands for."""
    from exo_cli.commands.ollama import ALIAS_SPECS

    command: Any
    if alias := ALIAS_SPECS.get(name):
        description = f"{alias.summary}\n\nAlso accepts the options in: exo help {ALIASES[name]}"
        command = TyperCommand(name, help=description, options_metavar=alias.usage, add_help_option=False)
    else:
        command = load_builtin_command(name, "exo_cli.commands.ollama.ps:app")
    return render_command_page(command, typer.Context(command, info_name=name), ("exo", name))


def _page_date() -> str:
    """Return a reproducible page date: SOURCE_DATE_EPOCH if set, otherwise the Unix epoch."""
    seconds = int(os.environ.get("SOURCE_DATE_EPOCH", "0"))
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d")


def _render_section(title: str, entries: list[list[str]]) -> list[str]:
    return [f".SH {title}", *(line for entry in entries for line in entry)] if entries else []


def _render_parameter(parameter: Any) -> list[str]:
    """Render the man page entry of an argument or option."""
    usage = f"\\fI{escape_roff(format_placeholder(parameter))}\\fR"
    if isinstance(parameter, TyperOption):
        flags = ", ".join(f"\\fB{escape_roff(flag)}\\fR" for flag in _option_flags(parameter, long_last=True))
        usage = flags if parameter.is_flag else f"{flags} {usage}"
    values = [re.sub(r"EXO_\w+", r"\\fB\g<0>\\fR", escape_roff(line)) for line in describe_values(parameter)]
    return [".TP", usage, *format_paragraphs(parameter.help or ""), *values]


def _render_subcommand(parent_page: str, subcommand: str, summary: str) -> list[str]:
    return [".TP", f".BR {escape_roff(parent_page)}\\-{escape_roff(subcommand)} (1)", escape_roff(summary)]


def _render_see_also(path: tuple[str, ...], subcommands: list[str]) -> list[str]:
    """Render references to the parent command and the subcommands. The root page lists the help topics too."""
    pages_and_sections = [("-".join((*path, name)), 1) for name in subcommands]
    if len(path) > 1:
        parent = "-".join(path[:-1])
        pages_and_sections.insert(0, (parent, 1))
    else:
        pages_and_sections += [(topic.stem, int(topic.suffix.removeprefix("."))) for topic in TOPIC_PAGES]
    references = [f".BR {escape_roff(name)} ({section})" for name, section in pages_and_sections]
    return [f"{reference}," for reference in references[:-1]] + references[-1:]  # no comma after the last


def render_command_pages() -> dict[str, str]:
    """Render the man page of every command, keyed by path."""
    pages: dict[str, str] = {}

    def render_subtree(command: Any, context: Any, path: tuple[str, ...]) -> None:
        file = f"man/man1/{'-'.join(path)}.1"
        assert file not in pages, f"two commands would share {file}: command names must not contain hyphens"
        pages[file] = render_command_page(command, context, path)
        for name, child, child_context in iter_subcommands(command, context):
            render_subtree(child, child_context, (*path, name))

    render_subtree(*build_root_command(), ("exo",))
    return pages


# -- write and check --------------------------------------------------------------------------------------------------


def render_generated_files() -> dict[str, str]:
    """Render every generated file, keyed by its path in the repository."""
    from exo_cli.reference_pages import render_reference_pages  # Unlike the table, this needs the serve extra.
    from exo_cli.schemas import generate

    schemas = {f"exo_cli/schemas/{name}": text for name, text in generate.render_schema_files().items()}
    scripting_header = f'.TH EXO\\-SCRIPTING 7 {_page_date()} "exo {__version__}" "exo Manual"'
    scripting_page = markdown_to_man(SCRIPTING_GUIDE.read_text(encoding="utf-8"), "exo-scripting", scripting_header)
    command_tree = _build_completion_node(*build_root_command())
    setting_keys = [key for key, _ in config_options(command_tree)]
    command_pages = render_command_pages()
    topic_pages = {f"man/{page.parent.name}/{page.name}": page.read_text(encoding="utf-8") for page in TOPIC_PAGES}
    alias_pages = {f"man/man1/exo-{name}.1": _render_alias_page(name) for name in ALIASES}
    return {
        **schemas,
        **alias_pages,
        **command_pages,
        **render_reference_pages(command_pages | topic_pages, setting_keys),
        "man/man7/exo-scripting.7": scripting_page,
        "docs/reference/architectures.md": render_architecture_table(),
    }


def validate_exit_code_page() -> list[str]:
    """Return one error per mismatch between the exit code man page and `ExitCode`."""
    text = (REPO_ROOT / EXIT_CODES_PAGE).read_text()
    documented = {int(value): name for value, name in re.findall(r"^\.B (\d+) ([a-z_]+)$", text, re.MULTILINE)}
    expected = {code.value: code.name.lower() for code in ExitCode}
    return [
        f"{EXIT_CODES_PAGE}: {value} is {documented.get(value, 'missing')}, expected {expected.get(value, 'missing')}"
        for value in sorted(documented.keys() | expected.keys())
        if documented.get(value) != expected.get(value)
    ]


def _find_outdated_files(expected: dict[str, str]) -> tuple[list[str], list[str]]:
    """Return the paths that are missing or differ from their `expected` text, and those no longer generated."""
    generated_globs = ("man/man1/*.1", "exo_cli/schemas/*.json", "docs/reference/commands/*.md")
    present = {str(path.relative_to(REPO_ROOT)) for pattern in generated_globs for path in REPO_ROOT.glob(pattern)}
    stale = []
    for path, text in expected.items():
        file = REPO_ROOT / path
        if not file.is_file() or file.read_text(encoding="utf-8") != text:
            stale.append(path)
    return stale, sorted(present - expected.keys())


def main(argv: list[str]) -> int:
    """Update the generated files (`write`) or report the outdated ones (`check`), and return the exit code."""
    if argv == ["table"]:
        sys.stdout.write(f"\n{render_completion_table()}\n")
        return 0
    if argv not in (["write"], ["check"]):
        sys.stderr.write("usage: python -m exo_cli.manual write|check|table\n")
        return 2
    expected = render_generated_files()
    stale, obsolete = _find_outdated_files(expected)
    exit_code_errors = validate_exit_code_page()
    sys.stderr.writelines(f"{error}\n" for error in exit_code_errors)
    if argv == ["check"]:
        sys.stderr.writelines(f"{path} is out of date; run: {REGENERATE_COMMAND}\n" for path in stale + obsolete)
        return 1 if stale or obsolete or exit_code_errors else 0
    for path in stale:
        (REPO_ROOT / path).parent.mkdir(parents=True, exist_ok=True)
        (REPO_ROOT / path).write_text(expected[path], encoding="utf-8")
    for path in obsolete:
        (REPO_ROOT / path).unlink()
    return 1 if exit_code_errors else 0


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
