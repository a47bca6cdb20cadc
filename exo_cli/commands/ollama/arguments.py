"""Split the arguments of an alias into Ollama's own options, those of the built-in command, and positional ones."""

from collections.abc import Container, Sequence
from dataclasses import dataclass, field

from exo_cli.api import UsageError
from exo_cli.cmdutil.repeated_options import check_single_value
from exo_cli.completion.command_line import CommandLine
from exo_cli.completion.table import load_command_table

_LONG_FLAGS = {"-f": "--file", "-q": "--quantize"}


@dataclass(slots=True)
class Arguments:
    """`own` maps Ollama's long flags to their values (`true` if bare). `options` are passed on as typed."""

    positional: list[str] = field(default_factory=list[str])
    own: dict[str, str] = field(default_factory=dict[str, str])
    options: list[str] = field(default_factory=list[str])
    endpoints: list[str] = field(default_factory=list[str])

    def is_on(self, flag: str) -> bool:
        return self.own.get(flag, "false") != "false"


def split_arguments(alias: str, words: Sequence[str], own_options: Container[str]) -> Arguments:
    """Sort `words` into positional arguments, Ollama's `own_options` and the built-in command's options."""
    line = CommandLine(words, load_command_table()["aliases"][alias])
    if line.incomplete_option is not None:
        raise UsageError(f"option {line.incomplete_option!a} requires an argument", f"exo {alias} --help")
    arguments = Arguments(line.positional)
    for name, option_words in line.options:
        value = _read_value(name, option_words)
        if name in own_options:
            flag = _LONG_FLAGS.get(name, name)
            check_single_value(flag, [arguments.own.setdefault(flag, value), value])
        else:
            arguments.options += option_words
        if name == "--endpoint":
            arguments.endpoints.append(value)
    return arguments


def _read_value(name: str, option_words: list[str]) -> str:
    if len(option_words) == 2:  # --option value
        return option_words[1]
    if option_words == [name]:
        return "true"
    return option_words[0].removeprefix(name).removeprefix("=")  # --option=value or -oVALUE
