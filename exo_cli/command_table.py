"""Build the table of commands, options and completions that `completion.table` caches. Bundled plugins are included.

`python -m exo_cli.command_table` prints it, and must work without any extra.
"""

import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import typer
from typer.core import TyperArgument, TyperGroup, TyperOption

from exo_cli.app import LazyGroup, app, load_builtin_command
from exo_cli.commands import ALIASES, COMMANDS
from exo_cli.commands.events import event_types
from exo_cli.commands.help import MAN_DIRS
from exo_cli.config.settings import iter_config_options as config_options
from exo_cli.engine.system.node_options import CPU_DTYPES
from exo_cli.plugins.loader import load_bundled_plugins
from exo_cli.schemas import get_command_fields, list_kinds
from exo_cli.ui.console import Format
from exo_cli.ui.help import parameter_choices

_IMPORT_ROOT = Path(__file__).parents[1]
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
    "TASK": "task", "CONVERSATION": "conversation",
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


def render_completion_table() -> str:
    """Return the root command's completion entry as a Python literal.

    Only this entry has the bundled `plugins`, Ollama's `aliases`, the kind of each of the `settings`, and the `sources`
    whose change outdates the table.
    """
    root = build_completion_node(*build_root_command())
    root["plugins"] = list(load_bundled_plugins())
    root["aliases"] = _build_alias_table(root)
    root["settings"] = dict(config_options(root))
    modules = [module for name, module in sys.modules.items() if name.partition(".")[0] in {"exo_cli", "exo_serve"}]
    sources = {__file__, *(str(module.__file__) for module in modules)}
    data_sources = [*_IMPORT_ROOT.glob("exo_cli/schemas/*.json"), *_IMPORT_ROOT.glob("man/man[57]")]
    root["sources"] = [os.path.relpath(path, _IMPORT_ROOT) for path in (*sources, *map(str, data_sources))]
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
    table["ps"] = build_completion_node(ps, context) | {"help": "List the placed models"}
    return table


def build_completion_node(command: Any, context: Any) -> dict[str, Any]:
    """Build the completion entry of a command: its help, subcommands, options and arguments."""
    option_entries = dict[str, tuple[str, CompletionKind]]()
    field_choices = [*get_command_fields(_command_name(context)), "help"]  # `--fields help` lists the fields.
    for option in visible_options(command, context):
        kind = field_choices if option.name == "fields" else _completion_kind(option, context)
        for flag in option_flags(option, long_last=False):
            option_entries[flag] = ((option.help or "").rstrip("."), kind)
    subcommands = {
        name: build_completion_node(child, child_context)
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


def option_flags(option: Any, *, long_last: bool) -> list[str]:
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


if __name__ == "__main__":
    sys.stdout.write(f"\n{render_completion_table()}\n")
