"""Split the arguments of an alias into Ollama's own options, those of the built-in command, and positional ones."""

from collections.abc import Container, Sequence
from dataclasses import dataclass, field

from exo_cli.api import UsageError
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
    options = load_command_table()["aliases"][alias]["options"]
    takes_value = {flag: value_kind is not None for flag, (_, value_kind) in options.items()}
    arguments = Arguments()
    remaining = iter(words)
    for word in remaining:
        flag, equals_sign, inline_value = word.partition("=")
        if word == "--":  # All the rest is positional.
            arguments.positional += remaining
        elif word == "-" or not word.startswith("-"):
            arguments.positional.append(word)
        elif equals_sign or not takes_value.get(flag):  # one word: `--option=value` or a bare flag
            if flag in own_options:
                arguments.own[flag] = inline_value if equals_sign else "true"
            else:
                arguments.options.append(word)
        else:  # two words: `--option value`
            next_word = next(remaining, None)
            if next_word is None:
                raise UsageError(f"option {flag!a} requires an argument", f"exo {alias} --help")
            if flag in own_options:
                arguments.own[flag] = next_word
            else:
                arguments.options += [flag, next_word]
    return arguments
