"""Turn the files, folders and patterns of `--file` and /file into text and images for a prompt."""

import os
import re
from collections.abc import Iterator, Sequence
from glob import has_magic, iglob
from itertools import islice

from exo_cli.api import BadDataError, Hint, Host, JsonObject, NotFoundError, UsageError
from exo_cli.commands.chat.request import MAX_PROMPT_BYTES, PROMPT_TOO_LONG, read_prompt_file, read_stdin_text
from exo_cli.config.file_lists import FileLister, SkipReason, format_names, is_binary
from exo_cli.config.input_files import is_image_name, read_image
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.limits import MAX_INPUT_IMAGES, MAX_REQUEST_BYTES

# ruff: noqa: PTH112, PTH113, PTH207 - pathlib raises for inaccessible paths, and has no absolute patterns
MAX_FILES = 1000
MAX_ENTRIES = 20_000
"""How many files and folders to look through, including the skipped ones."""


class Attachments:
    """The texts and images for one prompt. `option` names the flag or slash command in messages."""

    def __init__(self, host: Host, option: str) -> None:
        self.texts = list[str]()
        self.images = list[JsonObject]()
        self._host = host
        self._option = option
        self._lister = FileLister(MAX_ENTRIES)
        self._names_by_path = dict[str, str]()
        self._empty_names = list[str]()
        self._text_bytes = 0
        self._image_bytes = 0

    def read(self, groups: Sequence[Sequence[str]]) -> None:
        """Read each group of names, and print what was skipped or empty.

        A file that is a group by itself is attached whatever it holds. The others may come from a wildcard, so what is
        hidden, ignored, secret or binary is skipped. Raises ExoError if a group yields nothing or exceeds a limit.
        """
        try:
            for names in groups:
                self._read_group(names)
        finally:
            for line in self._lister.format_skipped():
                self._host.console.note(line)
        if self._empty_names:
            self._host.console.warning(f"empty, so only the name is sent: {format_names(self._empty_names)}")

    def describe(self) -> str:
        names = list(self._names_by_path.values())
        return f"attached {format_names(names)} ({format_bytes(self._text_bytes + self._image_bytes)})"

    def _read_group(self, names: Sequence[str]) -> None:
        if len(names) == 1 and not os.path.isdir(names[0]) and not _is_pattern(names[0]):
            self._add(names[0])
            return
        n_attached = 0
        for name in names:
            files = self._walk(name) if len(names) == 1 and os.path.isdir(name) else self._expand(name)
            n_attached += sum(map(self._add_if_readable, files))
        if not n_attached:
            hint = Hint.advice(f"to attach a skipped file, name it alone: {self._option} FILE")
            raise BadDataError(f"{self._option}: nothing to attach in {format_names(names)}", hint)

    def _expand(self, name: str) -> Iterator[str]:
        """Yield the files of a name or pattern. `**` enters only the folders that attaching a folder would."""
        if _is_pattern(name) and (recursion := re.search(r"(?<![^/])\*\*(?![^/])", name)):
            folders = self._find_matches(name[: recursion.start()] or ".")
            for folder in filter(os.path.isdir, folders):
                if not has_magic(name[: recursion.start()]) or self._lister.accepts_match(folder):
                    yield from self._lister.walk(folder, name[recursion.start() :])
            return
        for match in filter(self._lister.accepts_match, self._find_matches(name)):
            yield from self._walk(match) if os.path.isdir(match) else [match]

    def _find_matches(self, name: str) -> list[str]:
        if os.path.lexists(name):
            return [name]
        matches = sorted(islice(iglob(name), MAX_ENTRIES + 1))
        if not matches:
            raise NotFoundError(f"{self._option}: no such file: {name}", "ls")
        if len(matches) > MAX_ENTRIES:
            raise self._limit_error(name, f"more than {MAX_ENTRIES:,} matches")
        return matches

    def _walk(self, folder: str) -> Iterator[str]:
        for file in self._lister.walk(folder):
            if is_image_name(file):  # One logo should not require a vision model.
                self._lister.skip(file, SkipReason.IMAGE)
            else:
                yield file

    def _add_if_readable(self, file: str) -> bool:
        try:
            if not os.path.isfile(file):
                self._lister.skip(file, SkipReason.NOT_TEXT if os.path.isdir(file) else SkipReason.LINK)
                return False
            if is_image_name(file) or not is_binary(file):
                self._add("./-" if file == "-" else file)
                return True
        except (OSError, BadDataError, NotFoundError):
            pass
        self._lister.skip(file, SkipReason.NOT_TEXT)
        return False

    def _add(self, file: str) -> None:
        path = file if file == "-" else os.path.realpath(file)
        if path in self._names_by_path:
            return
        name = "stdin" if file == "-" else file
        if is_image_name(file):
            self.images.append(read_image(file, self._option))
            self._image_bytes += len(self.images[-1]["data"]) * 3 // 4
        else:
            text = self._read_stdin() if file == "-" else read_prompt_file(self._host, file, self._option)
            if not text.strip():
                self._empty_names.append(name)
            self.texts.append(f"File {name}:\n{text}".rstrip("\n"))
            self._text_bytes += len(text.encode())
        self._names_by_path[path] = name
        if self._text_bytes > MAX_PROMPT_BYTES:
            raise self._limit_error(file, PROMPT_TOO_LONG)
        if len(self._names_by_path) > MAX_FILES:
            raise self._limit_error(file, f"more than {MAX_FILES:,} files")
        if len(self.images) > MAX_INPUT_IMAGES or self._image_bytes > MAX_REQUEST_BYTES:
            raise self._limit_error(file, "more images than a request can hold")

    def _read_stdin(self) -> str:
        if (text := read_stdin_text(self._host, beside_argument=False)) is None:
            raise UsageError("--file -: no input on stdin", "echo hello | exo chat --file -")
        return text

    def _limit_error(self, file: str, reason: str) -> UsageError:
        hint = Hint("exo batch FOLDER --preview 3", "asks about each file in turn")
        return UsageError(f"{self._option}: {file}: {reason}", Hint.advice("attach fewer files"), hint)


def _is_pattern(name: str) -> bool:
    return has_magic(name) and not os.path.lexists(name)
