"""Turn the files, folders and patterns of `--file` and /file into text and images for a prompt."""

import os
import re
from collections.abc import Sequence
from glob import has_magic, iglob
from itertools import islice

from exo_cli.api import BadDataError, Hint, Host, JsonObject, NotFoundError, UsageError
from exo_cli.commands.chat.request import MAX_PROMPT_BYTES, PROMPT_TOO_LONG, read_prompt_file, read_stdin_text
from exo_cli.config.file_lists import FileLister, SkipReason, format_names
from exo_cli.config.input_files import IMAGE_SUFFIXES, is_image_name, read_image
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.limits import MAX_INPUT_IMAGES, MAX_REQUEST_BYTES

# ruff: noqa: PTH112, PTH114, PTH207 - pathlib normalizes what the user typed, and has no absolute patterns
MAX_FILES = 1000
MAX_ENTRIES = 20_000
"""How many files and folders to look through in one folder, including the skipped ones."""


class Attachments:
    """The texts and images for one prompt. `option` names the flag or slash command in messages."""

    def __init__(self, host: Host, option: str) -> None:
        self.texts = list[str]()
        self.images = list[JsonObject]()
        self._host = host
        self._option = option
        self._hint = Hint.advice(f"to attach such a file, name it alone: {option} FILE")
        self._lister = FileLister(MAX_ENTRIES)
        self._names_by_path = dict[str, str]()
        self._empty_names = list[str]()
        self._text_bytes = 0
        self._image_bytes = 0

    def read(self, groups: Sequence[Sequence[str]]) -> None:
        """Read each group of names, and print what was skipped or empty.

        Only files in folders are skipped. Raises ExoError if a named file cannot be attached, if one of several may be
        secret, or if a group yields nothing or exceeds a limit.
        """
        try:
            for names in groups:
                self._read_group(names)
        finally:
            for name in list(self._lister.skipped):
                if not os.path.islink(name) and os.path.realpath(name) in self._names_by_path:  # It was also named.
                    del self._lister.skipped[name]
            for line in self._lister.format_skipped():
                self._host.console.note(line)
        if self._empty_names:
            self._host.console.warning(f"empty, so only the name is sent: {format_names(self._empty_names)}")

    def list_skipped(self) -> list[JsonObject]:
        return self._lister.list_skipped()

    def describe(self) -> str:
        names = list(self._names_by_path.values())
        return f"attached {format_names(names)} ({format_bytes(self._text_bytes + self._image_bytes)})"

    def _read_group(self, names: Sequence[str]) -> None:
        n_attached = 0
        for name in self._lister.check_names(names, self._hint) if len(names) > 1 else names:
            if _is_pattern(name) and (recursion := re.search(r"(?<![^/])\*\*(?![^/])", name)):
                for folder in filter(os.path.isdir, self._find_matches(name[: recursion.start()] or ".")):
                    files = self._lister.walk(folder, name[recursion.start() :], binary_suffixes=IMAGE_SUFFIXES)
                    n_attached += sum(map(self._add_if_readable, files))
                continue
            for path in self._find_matches(name):
                if os.path.isdir(path):  # Its images are skipped, because one logo should not require a vision model.
                    n_attached += sum(map(self._add_if_readable, self._lister.walk(path)))
                else:
                    self._add(path)
                    n_attached += 1
        if not n_attached:
            raise BadDataError(f"{self._option}: nothing to attach in {format_names(names)}", self._hint)

    def _find_matches(self, name: str) -> list[str]:
        if not _is_pattern(name):
            return [name]
        matches = sorted(islice(iglob(name), MAX_ENTRIES + 1))
        if not matches:
            raise NotFoundError(f"{self._option}: no such file: {name}", "ls")
        if len(matches) > MAX_ENTRIES:
            raise self._limit_error(name, f"more than {MAX_ENTRIES:,} matches")
        return self._lister.check_names(["./-" if match == "-" else match for match in matches], self._hint)

    def _add_if_readable(self, file: str) -> bool:
        try:
            self._add("./-" if file == "-" else file)
        except BadDataError, NotFoundError:
            self._lister.skipped[file] = SkipReason.NOT_TEXT
            return False
        return True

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
