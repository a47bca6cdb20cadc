"""Complete an error's hints with the arguments that the user typed, which the code that raised it does not know."""

import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from exo_cli.completion.command_table import TABLE
from exo_cli.engine.core.errors import AuthError, ExoError, NotFoundError, UnavailableError
from exo_cli.engine.core.hints import Hint, quote, split_hint

_SELF_CONTAINED_COMMANDS = {"place", "launch", "replay", "node restart", "cluster join"}
"""Their hints list every option, and omit some on purpose."""
_CONSENT_OPTIONS = ("--yes", "--force")
"""These approve one action, not the one that a hint suggests instead."""
_PLACEHOLDER = re.compile("[A-Z]+")


@dataclass
class CommandLine:
    """An exo command line. `options` holds each option's name and the words that set it."""

    path: list[str] = field(default_factory=list[str])
    arguments: list[str] = field(default_factory=list[str])
    options: list[tuple[str, list[str]]] = field(default_factory=list[tuple[str, list[str]]])
    command: dict[str, Any] = field(default_factory=lambda: TABLE)

    @classmethod
    def parse(cls, argv: Sequence[str]) -> "CommandLine":
        """Parse the words after `exo`, without validating them."""
        line = cls()
        words = iter(argv)
        for word in words:
            if word == "--":
                line.arguments += [word, *words]
            elif re.match("--?[a-zA-Z]", word):
                name = word.partition("=")[0] if word.startswith("--") else word[:2]
                _, value_kind = line.command["options"].get(name, ("", None))
                has_separate_value = value_kind is not None and word == name
                value = next(words, None) if has_separate_value else None
                option_words = [word] if value is None else [word, value]
                line.options.append((name, option_words))
            elif not line.arguments and word in line.command["commands"]:
                line.path.append(word)
                line.command = line.command["commands"][word]
            else:
                line.arguments.append(word)
        return line

    @property
    def option_words(self) -> list[str]:
        return [word for _, option in self.options for word in option]

    @property
    def words(self) -> list[str]:
        return [*self.path, *self.arguments, *self.option_words]

    def spellings(self, name: str) -> set[str]:
        """Return an option's short, long and negated names, which share a row. An unknown option has none."""
        options = self.command["options"]
        return {other for other, row in options.items() if row == options.get(name)}


def complete_hints(error: ExoError, argv: Sequence[str]) -> tuple[str, ...]:
    """Return the error's hints, with the typed arguments that still apply."""
    typed = CommandLine.parse(argv)
    return tuple(_complete_hint(hint, typed, error) for hint in error.hints)


def _complete_hint(hint: str, typed: CommandLine, error: ExoError) -> str:
    """Add the typed arguments and options that still apply to an `exo ...` hint. Return any other hint unchanged."""
    command, explanation = split_hint(hint)
    words = _split_simple_command(command)
    if words[:1] != ["exo"] or {"--help", "--"} & set(words):
        return hint
    line = CommandLine.parse(words[1:])
    arguments = _merge_arguments(line, typed) if line.path == typed.path else line.arguments
    kept: list[str] = []
    for name, option in _list_inherited_options(line, typed, error, explanation):
        if _still_applies(name, line, error) or _is_blameless_repeat(name, option, typed, error):
            kept += option
    if "--" in arguments:  # Options cannot follow it.
        result = [*line.path, *line.option_words, *kept, *arguments]
    else:
        result = [*line.path, *arguments, *line.option_words, *kept]
    is_unchanged = not kept and arguments == line.arguments
    if is_unchanged or not all(word.isprintable() for word in result):
        return hint
    if sorted(result) == sorted(typed.words):
        return hint  # The command that just failed: the hint omits something on purpose.
    return Hint(" ".join(map(quote, ["exo", *result])), explanation)


def _split_simple_command(command: str) -> list[str]:
    """Return a command's words, or none if it uses shell syntax that joining them again would lose."""
    unquoted_text = re.sub("'[^']*'", "", command)
    if re.search(r"[&|<>;$]|(^| )~", unquoted_text):
        return []
    try:
        return shlex.split(command)
    except ValueError:
        return []


def _merge_arguments(line: CommandLine, typed: CommandLine) -> list[str]:
    """Use the typed arguments for a hint that only changes an option, or that has one placeholder such as LOG."""
    are_options_known = all(typed.spellings(name) or name in TABLE["options"] for name, _ in typed.options)
    if not are_options_known:
        return line.arguments  # The value of an unknown option looks like an argument.
    if not line.options:
        return line.arguments
    has_one_placeholder = len(line.arguments) == 1 and _PLACEHOLDER.fullmatch(line.arguments[0])
    if has_one_placeholder and len(typed.arguments) == 1:
        return typed.arguments
    if not line.arguments and " ".join(line.path) not in _SELF_CONTAINED_COMMANDS:
        return typed.arguments
    return line.arguments


def _list_inherited_options(
    line: CommandLine, typed: CommandLine, error: ExoError, explanation: str
) -> list[tuple[str, list[str]]]:
    """Return the typed options that a hint may repeat. Only `--endpoint` carries over to another command."""
    options = []
    if line.path == typed.path:
        needs_options = line.arguments == ["MODEL"] or _is_misspelled_model(line, error)
        if needs_options or " ".join(line.path) not in _SELF_CONTAINED_COMMANDS:
            options = [(name, words) for name, words in typed.options if name != "--endpoint"]
    is_for_another_machine = explanation.startswith("on ")
    if not isinstance(error, UnavailableError | AuthError) and not is_for_another_machine:
        options += [(name, words) for name, words in typed.options if name == "--endpoint"]
    return options


def _is_misspelled_model(line: CommandLine, error: ExoError) -> bool:
    return isinstance(error, NotFoundError) and line.path == ["place"] and not line.options


def _still_applies(name: str, line: CommandLine, error: ExoError) -> bool:
    """Return whether to keep a typed option: not if the hint sets it, or if the error is about it."""
    spellings = line.spellings(name)
    set_by_hint = [option_name for option_name, _ in line.options]
    named_in_error = re.findall(r"--[a-z][\w-]*", error.message)
    replaced = {*set_by_hint, *named_in_error, *_CONSENT_OPTIONS}
    return bool(spellings) and spellings.isdisjoint(replaced)


def _is_blameless_repeat(name: str, option: list[str], typed: CommandLine, error: ExoError) -> bool:
    """Return whether the error is about another value of a repeated option."""
    message_words = re.split(r"[\s:,']+", error.message)
    blamed = []
    for other_name, words in typed.options:
        has_value = words[-1] != name
        value = words[-1].removeprefix(f"{name}=")
        if other_name == name and has_value and value in message_words:
            blamed.append(words)
    return bool(blamed) and option not in blamed
