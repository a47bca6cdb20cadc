"""Hints: a command that can be pasted into bash, zsh or fish, and an explanation."""

import re
import shlex
from typing import Self

_SEPARATOR = "  # "
_ADVICE_PREFIX = "# "
_MAX_PART_COLUMNS = 90  # A label such as "  remedy: " fills the line to 100.


class Hint(str):
    """A suggested command and its explanation. A plain string is a command that needs none.

    As a string, a hint is `COMMAND  # explanation`, its form in JSON and between nodes. People are shown the parts on
    separate lines, because interactive zsh has no comments. Quote every path or name in a command with `quote`.
    The CLI adds the options that the user typed (see `cmdutil/typed_arguments.py`).
    """

    __slots__ = ()

    def __new__(cls, command: str, explanation: str = "") -> Self:
        """Join a command and an explanation. If `command` is itself a hint, its explanation comes first."""
        command, existing_explanation = split_hint(command)
        explanation = "; ".join(filter(None, [existing_explanation, explanation]))
        if not explanation:
            return super().__new__(cls, command)
        separator = _SEPARATOR if command else _ADVICE_PREFIX
        return super().__new__(cls, command + separator + explanation)

    @classmethod
    def advice(cls, explanation: str) -> Self:
        """Create a hint for a step that no command can take."""
        return cls("", explanation)


def quote(value: object) -> str:
    """Quote a value as one word for bash, zsh and fish.

    Unlike `shlex.quote`, keep backslashes out of quotes, where fish would interpret them, and protect a leading `=`,
    which zsh would expand.
    """
    word = "\\\\".join(shlex.quote(part) for part in str(value).split("\\"))
    return f"\\{word}" if word.startswith("=") else word


def split_hint(hint: str) -> tuple[str, str]:
    """Return a hint's command and explanation. Either may be empty. A quoted `#` belongs to the command."""
    if hint.startswith(_ADVICE_PREFIX):
        return "", hint.removeprefix(_ADVICE_PREFIX)
    for match in re.finditer(_SEPARATOR, hint):
        try:
            shlex.split(hint[: match.start()])
        except ValueError:  # A quote is still open, so this separator is part of the command.
            continue
        return hint[: match.start()], hint[match.end() :]
    return str(hint), ""


def fill_hint(template: str, **values: object) -> Hint:
    """Replace the `{name}` fields of a hint. Values in the command are quoted."""
    command, explanation = split_hint(template)
    quoted = {name: quote(value) for name, value in values.items()}
    return Hint(command.format_map(quoted), explanation.format_map(values))


def fits_two_lines(hint: str) -> bool:
    """Return whether a hint's command and its explanation each fit on one labeled line of 100 columns."""
    return all(len(part) <= _MAX_PART_COLUMNS for part in split_hint(hint))


def format_hint(hint: str) -> list[str]:
    """Return the lines that show a hint: the command, then the explanation in parentheses."""
    command, explanation = split_hint(hint)
    if command and explanation:
        return [f"hint: {command}", f"      ({explanation})"]
    return [f"hint: {command or explanation}"]


def format_hint_inline(hint: str) -> str:
    """Format a hint for the end of a sentence. The command comes last, so that it can be copied."""
    command, explanation = split_hint(hint)
    return ": ".join(filter(None, [explanation, command]))
