"""Open a log file or stream and detect its compression and format (native or upstream exo).

Detection uses the first bytes rather than the file name, so renamed and piped logs work.
"""

import errno
import io
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, Literal

import zstandard

from exo_cli.engine.core.errors import BadDataError, NotFoundError
from exo_cli.engine.system.files import shown

Format = Literal["ours", "frames", "array"]
PACKED = ".zst"
_MAGIC = b"\x28\xb5\x2f\xfd"
# Compression ratios can exceed 30,000:1, and the output of one chunk must fit in memory.
_PIECE_BYTES = 256
_WINDOW_BYTES = 128 << 20
_PEEK_BYTES = 64
_MAP_OF_ONE = 0x81


@contextmanager
def reading(name: str) -> Iterator[None]:
    """Convert an OSError raised while locating or reading the log `name` to BadDataError."""
    try:
        yield
    except OSError as error:
        raise unreadable(name, error) from None


def unreadable(name: str, error: OSError) -> BadDataError:
    """Build the error for a log that cannot be read."""
    if error.errno == errno.ENAMETOOLONG:
        return BadDataError(f"cannot read the log {name[:64]}...: {error.strerror}", "exo replay --help")
    hint = "ls -lL /dev/stdin" if name == "<stdin>" else f"ls -l {shown(name)}"
    return BadDataError(f"cannot read the log {name}: {error.strerror}", hint)


class Unpacked(io.RawIOBase):
    """A streaming decompressor for concatenated zstd frames."""

    def __init__(self, packed: BinaryIO, name: str) -> None:
        self._packed, self._name = packed, name
        self._frame = self._new_frame()
        self._rest, self._ready = b"", memoryview(b"")
        self._is_inside = False

    def _new_frame(self) -> "zstandard.ZstdDecompressionObj":
        return zstandard.ZstdDecompressor(max_window_size=_WINDOW_BYTES).decompressobj()

    def readable(self) -> bool:
        return True

    def close(self) -> None:
        if not self.closed:
            self._packed.close()
        super().close()

    def readinto(self, buffer: "bytearray | memoryview") -> int:  # type: ignore[override]
        while not self._ready:
            if not self._fill():
                return 0
        n = min(len(buffer), len(self._ready))
        buffer[:n] = self._ready[:n]
        self._ready = self._ready[n:]
        return n

    def _fill(self) -> bool:
        chunk = self._rest or self._packed.read(_PIECE_BYTES)
        if not chunk:
            if self._is_inside:
                raise self._damaged("truncated zstd frame")
            return False
        try:
            self._ready = memoryview(self._frame.decompress(chunk))
        except zstandard.ZstdError as error:
            raise self._damaged(f"corrupt zstd frame ({error})") from None
        self._is_inside, self._rest = not self._frame.eof, b""
        if self._frame.eof:
            self._rest, self._frame = self._frame.unused_data, self._new_frame()
        return True

    def _damaged(self, what: str) -> BadDataError:
        return BadDataError(f"cannot read {self._name}: {what}", f"zstd --test {shown(self._name)}")


class _Piped(io.RawIOBase):
    """A stream whose first read returns enough bytes for format detection."""

    def __init__(self, stream: BinaryIO) -> None:
        # Peeking at a pipe may return a single byte, so read the full head up front.
        self._stream, self._head = stream, stream.read(_PEEK_BYTES)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: "bytearray | memoryview") -> int:  # type: ignore[override]
        chunk = self._head[: len(buffer)] or self._stream.read(len(buffer))
        self._head = self._head[len(chunk) :]
        buffer[: len(chunk)] = chunk
        return len(chunk)


def open_source(path: Path) -> io.BufferedReader:
    """Open a log file, decompressing it if needed. Raises NotFoundError or BadDataError."""
    try:
        return _unpacked(path.open("rb"), str(path))
    except FileNotFoundError:
        raise NotFoundError(f"log not found: {path}", f"ls {shown(path.parent)}") from None
    except OSError as error:
        raise unreadable(str(path), error) from None


def piped_source(stream: BinaryIO, name: str) -> io.BufferedReader:
    """Wrap an open stream, decompressing it if needed. The caller still owns `stream`. Raises BadDataError."""
    with reading(name):
        return _unpacked(io.BufferedReader(_Piped(stream), 1 << 16), name)


def _unpacked(stream: io.BufferedReader, name: str) -> io.BufferedReader:
    try:
        is_compressed = peeked(stream).startswith(_MAGIC)
    except OSError:
        stream.close()
        raise
    if is_compressed:
        return io.BufferedReader(Unpacked(stream, name), 1 << 16)
    return stream


def peeked(stream: io.BufferedReader) -> bytes:
    """Return the first bytes of a stream without consuming them."""
    return stream.peek(_PEEK_BYTES)[:_PEEK_BYTES]


def format_of(stream: io.BufferedReader) -> Format:
    """Return "array" (JSON array), "frames" (length-prefixed msgpack) or "ours" (native or unrecognized)."""
    head = peeked(stream)
    if head.lstrip()[:1] == b"[":
        return "array"
    if len(head) > 5 and head[4] == _MAP_OF_ONE and head[:1] != b"{":
        return "frames"
    return "ours"
