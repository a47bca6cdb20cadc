"""Decode users' text: UTF-8, or the encoding that a byte order mark or an option declares. Nothing is guessed."""

import codecs
import io
import json
import re
from collections.abc import Callable

# Like `surrogateescape`, but also for the bytes below 0x80 that are invalid in UTF-16 and UTF-32.
_KEEP_INVALID_BYTES = "exo.keep_invalid_bytes"
_SURROGATE_OFFSET = 0xDC00
NOT_TEXT = re.compile("[\0\udc00-\udcff]")
"""An invalid byte from `open_text`, or a NUL. Binary data has NULs, as has UTF-16 without a byte order mark."""
_MAX_STRAY_BYTES = 8
"""In a short text. A longer one may have 1% more, which is less than the accented letters of a European language."""


def _keep_invalid_bytes(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeDecodeError), "only decoders use this handler"
    return "".join(chr(_SURROGATE_OFFSET + byte) for byte in error.object[error.start : error.end]), error.end


codecs.register_error(_KEEP_INVALID_BYTES, _keep_invalid_bytes)


class TextError(ValueError):
    """An encoding or syntax error at a 1-based line and column."""

    def __init__(self, reason: str, preceding_text: str) -> None:
        super().__init__(reason)
        self.line = preceding_text.count("\n") + 1
        self.column = len(preceding_text) - preceding_text.rfind("\n")


def find_declared_encoding(head: bytes) -> str | None:
    """Return the codec of the byte order mark that `head` starts with, if any. The codec removes the mark."""
    encoding = json.detect_encoding(head)
    return encoding if encoding in {"utf-8-sig", "utf-16", "utf-32"} else None


def open_text(stream: io.BufferedReader, encoding: str | None = None, *, keeps_ends: bool = False) -> io.TextIOWrapper:
    """Decode a stream as it arrives. A byte order mark overrides `encoding`. Pass the text to `check_text`."""
    encoding = find_declared_encoding(stream.peek(4)) or encoding or "utf-8"
    return io.TextIOWrapper(stream, encoding, _KEEP_INVALID_BYTES, newline="" if keeps_ends else None)


def check_text(text: str, encoding: str) -> None:
    """Raise TextError if `open_text` decoded `text` from binary data or from another encoding."""
    if match := NOT_TEXT.search(text):
        cause = "NUL character" if match[0] == "\0" else f"invalid byte 0x{ord(match[0]) - _SURROGATE_OFFSET:02x}"
        name = encoding.removesuffix("-sig").replace("utf", "UTF")
        raise TextError(f"not {name} text: {cause}", text[: match.start()])


def decode_text(data: bytes, escaper: StrayByteEscaper | None = None) -> str:
    """Decode text and convert its line endings to LF. Raises TextError for binary data or another encoding."""
    with open_text(io.BufferedReader(io.BytesIO(data))) as stream:
        text = stream.read().lstrip("\ufeff")
    if escaper:
        text = escaper.escape(text, stream.encoding)
    check_text(text, stream.encoding)
    return text


class StrayByteEscaper:
    """Makes the few invalid bytes of piped UTF-8 visible, as in `caf\\xe9`, because a pipe cannot be saved again."""

    def __init__(self, on_first_escape: Callable[[], None]) -> None:
        self._on_first_escape = on_first_escape
        self._n_characters = 0
        self._n_stray_bytes = 0

    def escape(self, text: str, encoding: str) -> str:
        """Escape the pipe's next text. Binary data and text in another encoding are left for `check_text` to refuse."""
        self._n_characters += len(text)
        if "\0" in text or not encoding.startswith("utf-8"):
            return text
        n_new = NOT_TEXT.subn("", text)[1]
        n_allowed = min(_MAX_STRAY_BYTES + self._n_characters // 100, self._n_characters // 4)
        if not n_new or self._n_stray_bytes + n_new > n_allowed:
            return text
        if not self._n_stray_bytes:
            self._on_first_escape()
        self._n_stray_bytes += n_new
        return text.encode("utf-8", "surrogateescape").decode("utf-8", "backslashreplace")


def replace_invalid_utf8(text: str) -> str:
    """Replace invalid UTF-8 bytes in command-line or terminal input with U+FFFD."""
    return text.encode("utf-8", "surrogateescape").decode("utf-8", "replace")
