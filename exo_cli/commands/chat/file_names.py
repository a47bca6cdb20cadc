"""Tell the names of files from the words of a prompt."""

import os
import re
from collections.abc import Sequence
from glob import glob, iglob
from itertools import takewhile
from typing import Any

from typer.core import TyperCommand

from exo_cli.api import Host, JsonObject, quote
from exo_cli.config.file_lists import format_names
from exo_cli.config.input_files import is_image_name

# ruff: noqa: PTH110, PTH207 - pathlib normalizes what the user typed
NAME_SEPARATOR = "\0"
"""Joins the names that follow one option. No argument can contain it."""
_MAX_SCANNED_CHARACTERS = 1000
_FILE_NAME = re.compile(r"[^\s:]+\.[A-Za-z]\w*")


class FileListCommand(TyperCommand):
    """A command whose --file and --image also take the files that follow their value, as from a shell's wildcard."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        values, _, _ = self.make_parser(ctx).parse_args(list(args))
        return super().parse_args(ctx, join_file_names(args, values.get("prompt") or ()))


def join_file_names(args: Sequence[str], prompt_words: Sequence[str]) -> list[str]:
    """Return `args` with the files that follow --file or --image joined to that option's value."""
    joined = list[str]()
    position = 0
    while position < len(args) and args[position] != "--":
        word = args[position]
        option = args[position - 1] if position else ""
        if word.startswith(("--file=", "--image=")):
            option = word.partition("=")[0]
        position += 1
        names = []
        if option in ("--file", "--image") and word != "-":
            names = _take_names(option, word, args[position:], prompt_words)
        joined.append(NAME_SEPARATOR.join([word, *names]))
        position += len(names)
    return [*joined, *args[position:]]


def _take_names(option: str, value: str, words: Sequence[str], prompt_words: Sequence[str]) -> list[str]:
    """Return the leading `words` that are further files for an option."""
    names = list(takewhile(_names_files, words))
    if option == "--image":
        return list(takewhile(is_image_name, names))
    has_quoted_prompt = any(" " in word and not os.path.lexists(word) for word in prompt_words)
    if has_quoted_prompt or {value, *names} == set(glob("*")):
        return names
    # In `--file a.py test this`, a folder named test is a coincidence.
    while names and not _looks_like_path(names[-1]):
        names.pop()
    return names


def _names_files(word: str) -> bool:
    """Return whether an argument is a file, even a mistyped one, or a quoted pattern that has a match."""
    is_pattern = "*" in word and " " not in word
    is_file = os.path.lexists(word) or bool(_FILE_NAME.fullmatch(word))
    return not word.startswith("-") and (is_file or (is_pattern and any(iglob(word))))


def _looks_like_path(word: str) -> bool:
    return "." in word or "/" in word


def warn_of_file_names(host: Host, arguments: Sequence[str], messages: Sequence[JsonObject], option: str) -> None:
    """Warn if a typed prompt names files that are in none of the `messages`. A named image is attached instead."""
    text = " ".join(arguments)
    if "\n" in text.strip():  # Pasted code and logs are full of file names.
        return
    words = [word.rstrip(".") for word in re.split(r"[\s\"'`(),:;?!]+", text[:_MAX_SCANNED_CHARACTERS])]
    names = [word for word in words if _looks_like_path(word) and word.strip("./") and os.path.exists(word)]
    names += [word for word in arguments[:_MAX_SCANNED_CHARACTERS] if word.strip("./") and os.path.exists(word)]
    contents = "\n".join(message["content"] for message in messages) if names else ""
    unsent = []
    for name in dict.fromkeys(names):
        header = rf"^File (.*/)?{re.escape(os.path.normpath(name))}(/.*)?:$"
        if not is_image_name(name) and not re.search(header, contents, re.MULTILINE):
            unsent.append(name)
    if unsent:
        advice = f"to attach a file, use {option} {quote(unsent[0])}"
        host.console.note(f"warning: only the name of {format_names(unsent)} is sent; {advice}")
