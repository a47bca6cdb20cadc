"""Split the arguments of an alias into Ollama's own options, those of the built-in command, and positional ones."""

from collections.abc import Container, Sequence
from dataclasses import dataclass, field

from exo_cli.api import UsageError
from exo_cli.completion.command_line import CommandLine
from exo_cli.completion.table import load_command_table


@dataclass(slots=True)
class Arguments:
    """`own` maps Ollama's options to their values (`true` for a bare flag). `options` are passed on as typed."""

    positional: list[str] = field(default_factory=list[str])
    own: dict[str, str] = field(default_factory=dict[str, str])
    options: list[str] = field(default_factory=list[str])

    def is_on(self, flag: str) -> bool:
        return self.own.get(flag, "false") != "false"


def split_arguments(alias: str, words: Sequence[str], own_options: Container[str]) -> Arguments:
    """Sort `words` into positional arguments, Ollama's `own_options` and the built-in command's options."""
    line = CommandLine(words, load_command_table()["aliases"][alias])
    if line.incomplete_option is not None:
        raise UsageError(f"option {line.incomplete_option!a} requires an argument", f"exo {alias} --help")
    arguments = Arguments(line.positional)
    for name, option_words in line.options:
        if name not in own_options:
            arguments.options += option_words
        elif len(option_words) == 2:  # --option value
            arguments.own[name] = option_words[1]
        elif option_words == [name]:
            arguments.own[name] = "true"
        else:  # --option=value or -oVALUE
            arguments.own[name] = option_words[0].removeprefix(name).removeprefix("=")
    return arguments
