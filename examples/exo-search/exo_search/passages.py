"""Read the text files of a folder, and cut them into passages."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from exo_cli.api import BadDataError, Console, FileLister, decode_text_file

_MAX_FILE_BYTES = 4 << 20
_MAX_PASSAGE_BYTES = 800
"""About the 256 tokens of a small embedding model. Bytes predict tokens across scripts better than characters do."""
_SEPARATORS = ("\n\n", "\n", ". ", " ")


class Passage(NamedTuple):
    """Part of a file. `path` is relative to the indexed folder, and lines count from 1."""

    path: str
    first_line: int
    last_line: int
    text: str

    @property
    def titled_text(self) -> str:
        """The text as the models read it. Often only a file's name says what it is about."""
        name = os.fsencode(self.path).decode(errors="replace")
        return f"{name}:\n{self.text}"


def read_folder(folder: Path, console: Console) -> Iterator[tuple[str, str]]:
    """Yield the relative path and text of each file that `exo chat --file` would read, and report the others."""
    lister = FileLister()
    for path in map(Path, lister.walk(str(folder))):
        try:
            with path.open("rb") as file:
                text = decode_text_file(file.read(_MAX_FILE_BYTES + 1), path, _MAX_FILE_BYTES)
        except OSError as error:
            console.warning(f"not indexed: cannot read {path}: {error.strerror}")
        except BadDataError as error:
            console.warning(f"not indexed: {error.message}")
        else:
            yield str(path.relative_to(folder)), text
    for line in lister.format_skipped():
        console.info(line)


def split_passages(path: str, text: str) -> Iterator[Passage]:
    """Cut a file's text into passages. Only the whitespace between them is lost."""
    start = 0
    line = 1
    while start < len(text):
        piece = _take_piece(text, start)
        if content := piece.strip():
            first_line = line + piece.count("\n", 0, piece.index(content))
            yield Passage(path, first_line, first_line + content.count("\n"), content)
        start += len(piece)
        line += piece.count("\n")


def _take_piece(text: str, start: int) -> str:
    """Return as much text from `start` as fits a passage, up to the strongest separator in its second half."""
    window = text[start : start + _MAX_PASSAGE_BYTES].encode()[:_MAX_PASSAGE_BYTES].decode(errors="ignore")
    if start + len(window) == len(text):
        return window
    for separator in _SEPARATORS:
        position = window.rfind(separator, len(window) // 2)
        if position != -1:
            return window[: position + len(separator)]
    return window
