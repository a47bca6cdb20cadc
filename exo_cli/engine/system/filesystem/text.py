"""Decode text as editors and shells save it: UTF-8, UTF-16 or UTF-32, with any byte order mark and line ending."""

import codecs
import io
import re

_HEAD_BYTES = 4
_CHUNK_BYTES = 1 << 16
# The UTF-32 marks come first, because one starts with a UTF-16 mark. Unmarked UTF-16 must start with ASCII.
_SIGNATURES = (
    (rb"\xef\xbb\xbf", "utf-8-sig"),
    (rb"\xff\xfe\0\0|\0\0\xfe\xff", "utf-32"),
    (rb"\xff\xfe|\xfe\xff", "utf-16"),
    (rb"([\s!-~]\0){2}", "utf-16-le"),
    (rb"(\0[\s!-~]){2}", "utf-16-be"),
)


class TextError(ValueError):
    """An encoding or syntax error at a 1-based line and column."""

    def __init__(self, reason: str, preceding_text: str) -> None:
        super().__init__(reason)
        self.line = preceding_text.count("\n") + 1
        self.column = len(preceding_text) - preceding_text.rfind("\n")


def detect_encoding(head: bytes) -> str:
    """Return the codec for text that starts with `head`. The codec removes any byte order mark."""
    return next((encoding for signature, encoding in _SIGNATURES if re.match(signature, head)), "utf-8")


def _normalize_newlines(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n")


def decode_text(data: bytes, encoding: str | None = None) -> str:
    """Decode text and convert its line endings to LF. Raises TextError for binary data or a legacy encoding."""
    encoding = encoding or detect_encoding(data)
    n_bits = encoding.split("-")[1]
    problem = f"not UTF-{n_bits} text"
    try:
        text = _normalize_newlines(data.decode(encoding))
    except UnicodeDecodeError as error:
        preceding_text = _normalize_newlines(error.object[: error.start].decode(encoding, "replace"))
        raise TextError(f"{problem}: invalid byte 0x{error.object[error.start]:02x}", preceding_text) from None
    if "\0" in text:
        raise TextError(f"{problem}: NUL character", text.partition("\0")[0])
    return text.lstrip("\ufeff")


def replace_invalid_utf8(text: str) -> str:
    """Replace invalid UTF-8 bytes in command-line or terminal input with U+FFFD."""
    return text.encode("utf-8", "surrogateescape").decode("utf-8", "replace")


def _read_head(stream: io.BufferedReader) -> bytes:
    """Read enough bytes to detect the encoding. Stop at a newline, since a pipe may pause after a short first line."""
    head = stream.readline(_HEAD_BYTES)
    # In UTF-16 and UTF-32, a newline is b"\n" plus NUL bytes, so `readline` may have stopped inside a character.
    looks_like_utf16_or_32 = b"\0" in head or head.startswith(codecs.BOM_UTF16_LE)
    may_be_half_a_newline = head == b"\n"  # UTF-16-LE text without a byte order mark may start with b"\n\0".
    if looks_like_utf16_or_32 or may_be_half_a_newline:
        head += stream.read(_HEAD_BYTES - len(head))
    return head


class Utf8Reader(io.RawIOBase):
    """Transcodes a stream to UTF-8 without a byte order mark, as its data arrives.

    Invalid input becomes invalid UTF-8, which the consumer reports with its line number.
    """

    def __init__(self, stream: io.BufferedReader) -> None:
        """Take ownership of `stream` and read enough of it to detect the encoding."""
        self._stream = stream
        head = _read_head(stream)
        codec = detect_encoding(head)
        is_already_utf8 = codec in {"utf-8", "utf-8-sig"}
        self._decoder = None if is_already_utf8 else codecs.getincrementaldecoder(codec)(errors="surrogatepass")
        if codec != "utf-8":  # The head may be only a byte order mark, but a caller that peeks needs some text.
            head += stream.read1(_CHUNK_BYTES)
        self._output = memoryview(self._transcode(head.removeprefix(codecs.BOM_UTF8)))

    def readable(self) -> bool:
        return True

    def close(self) -> None:
        self._stream.close()
        super().close()

    def readinto(self, buffer: "bytearray | memoryview") -> int:  # type: ignore[override]
        """Move transcoded bytes into `buffer` and return their count, which is 0 only at the end of the stream."""
        while not self._output:
            chunk = self._stream.read1(_CHUNK_BYTES)
            self._output = memoryview(self._transcode(chunk))
            if not chunk:
                break
        n = min(len(buffer), len(self._output))
        buffer[:n] = self._output[:n]
        self._output = self._output[n:]
        return n

    def _transcode(self, chunk: bytes) -> bytes:
        """Convert a chunk to UTF-8. An empty chunk marks the end of the input.

        A chunk that cannot be decoded becomes one invalid byte, and all later chunks pass through unchanged.
        """
        if self._decoder is None:
            return chunk
        try:
            return self._decoder.decode(chunk, final=not chunk).encode("utf-8", "surrogatepass")
        except UnicodeDecodeError:
            self._decoder = None
            return b"\xff"  # Never valid in UTF-8.
