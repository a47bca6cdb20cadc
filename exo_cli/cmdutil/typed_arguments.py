"""Complete an error's hints with the arguments that the user typed, which the code that raised it does not know.

A hint is a suggested command with an optional explanation. Below, `typed` is the command line that failed, and
`suggested` is the one in a hint.
"""

import re
import shlex
from collections.abc import Sequence

from exo_cli.completion.command_line import CommandLine
from exo_cli.completion.table import load_command_table
from exo_cli.engine.core.errors import AuthError, ExoError, NotFoundError, UnavailableError
from exo_cli.engine.core.hints import Hint, quote, split_hint

_COMMANDS_WITH_COMPLETE_HINTS = {"place", "apply", "launch", "replay", "node restart", "cluster join"}
_CONSENT_OPTIONS = ("--yes", "--force", "--overcommit")
"""Never copied to a hint: the user approved the typed command, not the suggested one."""
_PLACEHOLDER = re.compile("[A-Z]+")


def complete_hints(error: ExoError, argv: Sequence[str]) -> tuple[str, ...]:
    """Return the error's hints, with the typed arguments that still apply."""
    typed = CommandLine(argv)
    return tuple(_complete_hint(hint, typed, error) for hint in error.hints)


def _complete_hint(hint: str, typed: CommandLine, error: ExoError) -> str:
    """Add the typed arguments and options that still apply to an `exo ...` hint. Return any other hint unchanged."""
    command, explanation = split_hint(hint)
    hint_words = _split_simple_command(command)
    is_completable = hint_words[:1] == ["exo"] and "--help" not in hint_words and "--" not in hint_words
    if not is_completable:
        return hint
    suggested = CommandLine(hint_words[1:])
    arguments = _choose_arguments(suggested, typed) if suggested.path == typed.path else suggested.arguments
    copied_options = _copy_typed_options(suggested, typed, error, explanation)
    options = [*suggested.option_words, *copied_options]
    if "--" in arguments:  # Everything after `--` is positional, so the options must come first.
        completed_words = [*suggested.path, *options, *arguments]
    else:
        completed_words = [*suggested.path, *arguments, *options]

    if not copied_options and arguments == suggested.arguments:
        return hint  # There is nothing to add.
    if not all(word.isprintable() for word in completed_words):
        return hint  # A word has a character that cannot be shown.
    if sorted(completed_words) == sorted(typed.words):
        return hint  # Completing it would only repeat the command that just failed.
    return Hint(" ".join(map(quote, ["exo", *completed_words])), explanation)


def _split_simple_command(command: str) -> list[str]:
    """Split a shell command into words. Return [] if it has syntax, such as a pipe, that re-quoting would break."""
    unquoted_text = re.sub("'[^']*'", "", command)
    if re.search(r"[&|<>;$]|(^| )~", unquoted_text):
        return []
    try:
        return shlex.split(command)
    except ValueError:
        return []


def _choose_arguments(suggested: CommandLine, typed: CommandLine) -> list[str]:
    """Choose the positional arguments for a hint that suggests the same subcommand as the one that failed.

    A hint that suggests options and has room for the typed arguments gets them. For example, after
    `exo replay a.log --step`, the hint `exo replay LOG --events` gets `a.log`. Any other hint keeps its arguments.
    """
    known_options = {*typed.command["options"], *load_command_table()["options"]}
    if any(name not in known_options for name, _ in typed.options):
        return suggested.arguments  # `typed.arguments` is unreliable: it may include the unknown option's value.
    if (
        suggested.options
        and suggested.command["arguments"]
        and _has_room_for_arguments(suggested, n_typed=len(typed.arguments))
    ):
        return typed.arguments
    return suggested.arguments


def _has_room_for_arguments(suggested: CommandLine, n_typed: int) -> bool:
    """Return whether a hint lacks its arguments, or has a placeholder such as LOG for the only typed argument."""
    if not suggested.arguments:
        return not _command_has_complete_hints(suggested.path)
    has_one_placeholder = len(suggested.arguments) == 1 and bool(_PLACEHOLDER.fullmatch(suggested.arguments[0]))
    return has_one_placeholder and n_typed == 1


def _command_has_complete_hints(command_path: list[str]) -> bool:
    """Return whether a command writes its hints in full, so that whatever a hint omits should stay omitted."""
    return " ".join(command_path) in _COMMANDS_WITH_COMPLETE_HINTS


def _copy_typed_options(suggested: CommandLine, typed: CommandLine, error: ExoError, explanation: str) -> list[str]:
    """Return the words of the typed options to add to a hint, which consists of `suggested` and `explanation`."""
    copied_words: list[str] = []
    for name, words in _list_candidate_options(suggested, typed, error, explanation):
        # If the error rejects one value of a repeated option, the option's other values are still copied.
        if _still_applies(name, suggested, error) or _is_error_about_other_occurrence(name, words, typed, error):
            copied_words += words
    return copied_words


def _list_candidate_options(
    suggested: CommandLine, typed: CommandLine, error: ExoError, explanation: str
) -> list[tuple[str, list[str]]]:
    """Return the typed options that may be copied to a hint, as entries like `("-o", ["-o", "json"])`."""
    options = []
    if _inherits_typed_options(suggested, typed, error):
        options = [(name, words) for name, words in typed.options if name != "--endpoint"]
    # Even a hint for another command should reach the same node, so `--endpoint` has its own rule.
    is_for_another_machine = explanation.startswith("on ")  # The hint's explanation reads "on HOST".
    may_be_wrong_endpoint = isinstance(error, UnavailableError | AuthError)
    if not may_be_wrong_endpoint and not is_for_another_machine:
        options += [(name, words) for name, words in typed.options if name == "--endpoint"]
    return options


def _inherits_typed_options(suggested: CommandLine, typed: CommandLine, error: ExoError) -> bool:
    """Return whether a hint repeats the failed command, and needs that command's options to be complete."""
    if suggested.path != typed.path:
        return False
    if suggested.arguments == ["MODEL"] or _is_misspelled_model(suggested, error):
        return True  # The user should try another model with the same options.
    return not _command_has_complete_hints(suggested.path)


def _is_misspelled_model(suggested: CommandLine, error: ExoError) -> bool:
    return isinstance(error, NotFoundError) and suggested.path == ["place"] and not suggested.options


def _still_applies(name: str, suggested: CommandLine, error: ExoError) -> bool:
    """Return whether to copy the typed option `name` to the suggested command.

    It is dropped if that command lacks it or already sets it, if the error names it, or if it gives consent (`--yes`).
    """
    spellings = suggested.spellings(name)
    set_by_hint = [option_name for option_name, _ in suggested.options]
    named_in_error = re.findall(r"--[a-z][\w-]*", error.message)
    excluded = {*set_by_hint, *named_in_error, *_CONSENT_OPTIONS}
    return bool(spellings) and spellings.isdisjoint(excluded)


def _is_error_about_other_occurrence(name: str, occurrence: list[str], typed: CommandLine, error: ExoError) -> bool:
    """Return whether the error quotes a value of the repeated option `name`, but not the value in `occurrence`.

    For example, if `--peer a --peer b` fails with an error that quotes only `b`, this is true for `["--peer", "a"]`.
    """
    message_words = re.split(r"[\s:,']+", error.message)
    all_occurrences = [words for typed_name, words in typed.options if typed_name == name]
    quoted_occurrences = []
    for words in all_occurrences:
        last_word = words[-1]  # "--name", "--name=value" or "value"
        has_value = last_word != name
        if has_value and last_word.removeprefix(f"{name}=") in message_words:
            quoted_occurrences.append(words)
    return bool(quoted_occurrences) and occurrence not in quoted_occurrences
