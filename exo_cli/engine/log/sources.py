"""Open a log file or stream and detect its compression and format (native or upstream exo).

Detection uses the first bytes rather than the file name, so renamed and piped logs work.
"""

import codecs
import errno
import io
import json
import re
from collections.abc import Callable, Iterator
from compression import zstd
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import BinaryIO, Literal, cast

from exo_cli.engine.core.errors import BadDataError, NotFoundError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.log.recordings import extract_log
from exo_cli.engine.system.filesystem.files import quote_path
from exo_cli.engine.system.filesystem.text import find_declared_encoding

SourceFormat = Literal["ours", "frames", "array"]
ZSTD_SUFFIX = ".zst"
_ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"
_PEEK_BYTES = 64
_MSGPACK_FIXMAPS = (0x81, 0x82)  # Maps with one or two keys.
_UNMARKED_UTF16 = re.compile(rb'\0?[\s{\[]\0[\s"{]\0')
_BUG_REPORT = re.compile(rb'\s*\{\s*"kind":\s*"Report"')
_RECORDING_PREFIX = b'{"kind":"exo-record"'


@contextmanager
def translate_read_errors(name: str) -> Iterator[None]:
    """Convert an OSError raised while locating or reading the log `name` to BadDataError."""
    try:
        yield
    except OSError as error:
        raise log_read_error(name, error) from None


def log_read_error(name: str, error: OSError) -> BadDataError:
    """Build the error for a log that cannot be read."""
    if error.errno == errno.ENAMETOOLONG:
        return BadDataError(f"cannot read the log {name[:64]}...: {error.strerror}", "exo replay --help")
    hint = "ls -lL /dev/stdin" if name == "<stdin>" else f"ls -l {quote_path(name)}"
    return BadDataError(f"cannot read the log {name}: {error.strerror}", hint)


class ZstdReader(io.RawIOBase):
    """A decompressing stream that owns its input, and raises BadDataError if that is damaged."""

    def __init__(self, compressed: BinaryIO, name: str) -> None:
        self._compressed = compressed
        self._name = name
        self._file = zstd.ZstdFile(compressed)

    def readable(self) -> bool:
        return True

    def close(self) -> None:
        self._file.close()
        self._compressed.close()
        super().close()

    def readinto(self, buffer: bytearray | memoryview) -> int:  # type: ignore[override]
        try:
            return self._file.readinto1(buffer)
        except EOFError:
            raise self._corruption_error("truncated zstd frame") from None
        except zstd.ZstdError as error:
            raise self._corruption_error(f"corrupt zstd frame ({error})") from None

    def _corruption_error(self, reason: str) -> BadDataError:
        return BadDataError(f"cannot read {self._name}: {reason}", f"zstd --test {quote_path(self._name)}")


class _PrefetchedStream(io.RawIOBase):
    """A stream whose first read returns enough bytes for format detection."""

    def __init__(self, stream: BinaryIO) -> None:
        # Peeking at a pipe may return a single byte, so read the full head up front.
        self._stream = stream
        self._head = stream.read(_PEEK_BYTES)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: bytearray | memoryview) -> int:  # type: ignore[override]
        """Fill `buffer` from the prefetched head while that lasts, and then from the stream."""
        chunk = self._head or self._stream.read(len(buffer))
        n = min(len(buffer), len(chunk))
        buffer[:n] = chunk[:n]
        self._head = chunk[n:]  # A recoder can return more than was asked for.
        return n


class RecodedStream(_PrefetchedStream):
    """A stream that has a byte order mark, as plain UTF-8. An invalid byte becomes an escape, which is invalid JSON."""

    def __init__(self, stream: BinaryIO, encoding: str) -> None:
        super().__init__(cast("BinaryIO", codecs.EncodedFile(stream, "utf-8", encoding, "backslashreplace")))

    def close(self) -> None:
        self._stream.close()
        super().close()


def open_source(path: Path) -> io.BufferedReader:
    """Open a log file, or the log within a bug report or recording. Raises NotFoundError or BadDataError."""
    return _extract_log(open_file(path), str(path))


def open_stream_source(stream: BinaryIO, name: str) -> io.BufferedReader:
    """Like `open_source`, for an open stream that the caller still owns. Raises BadDataError."""
    return _extract_log(open_stream(stream, name), name)


def open_file(path: Path) -> io.BufferedReader:
    """Open a file, decompressing or transcoding it. Raises NotFoundError or BadDataError."""
    try:
        return _decode_stream(path.open("rb"), str(path))
    except FileNotFoundError:
        raise NotFoundError(f"log not found: {path}", f"ls {quote_path(path.parent)}") from None
    except OSError as error:
        raise log_read_error(str(path), error) from None


def open_stream(stream: BinaryIO, name: str) -> io.BufferedReader:
    """Wrap an open stream, decompressing or transcoding it. The caller still owns `stream`. Raises BadDataError."""
    with translate_read_errors(name):
        return _decode_stream(io.BufferedReader(_PrefetchedStream(stream), 1 << 16), name)


def _decode_stream(stream: io.BufferedReader, name: str) -> io.BufferedReader:
    """Decompress a stream or transcode it to UTF-8, as its first bytes call for."""
    try:
        head = peek_head(stream)
    except OSError:
        stream.close()
        raise
    if head.startswith(_ZSTD_MAGIC):
        return io.BufferedReader(ZstdReader(stream, name), 1 << 16)
    if _UNMARKED_UTF16.match(head):
        stream.close()
        raise BadDataError(f"{name}:1: not UTF-8 text: NUL character", Hint.advice("save it as UTF-8"))
    if encoding := find_declared_encoding(head):
        return io.BufferedReader(RecodedStream(stream, encoding), 1 << 16)
    return stream


def _extract_log(stream: io.BufferedReader, name: str) -> io.BufferedReader:
    """Return the log within a bug report or a recording, and close that stream. Return any other stream as it is."""
    with ExitStack() as cleanup, translate_read_errors(name):
        cleanup.enter_context(stream)
        head = peek_head(stream)
        read_log: Callable[[BinaryIO], Iterator[bytes]]
        if _BUG_REPORT.match(head):
            kind, hint, read_log = "bug report", "exo doctor --report FILE", _read_report_log
        elif head.startswith(_RECORDING_PREFIX):
            kind, hint, read_log = "recording", "exo node start --record FILE", extract_log
        else:
            cleanup.pop_all()
            return stream
        try:
            return io.BufferedReader(io.BytesIO(b"".join(read_log(stream))))
        except (ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
            raise BadDataError(f"{name} is a damaged {kind}: {error}", hint) from None


def _read_report_log(report: BinaryIO) -> Iterator[bytes]:
    return (f"{line}\n".encode() for line in json.load(report).get("events", ()))


def peek_head(stream: io.BufferedReader) -> bytes:
    """Return the first bytes of a stream without consuming them."""
    return stream.peek(_PEEK_BYTES)[:_PEEK_BYTES]


def detect_format(stream: io.BufferedReader) -> SourceFormat:
    """Return "array" (JSON array), "frames" (length-prefixed msgpack) or "ours" (native or unrecognized)."""
    head = peek_head(stream)
    if head.lstrip().startswith(b"["):
        return "array"
    if head.startswith(b"{"):  # A native log is JSON lines.
        return "ours"
    # A frame is a 4-byte length followed by a map whose key is the event's name, or whose keys are `idx` and `event`.
    if len(head) > 5 and head[4] in _MSGPACK_FIXMAPS:
        return "frames"
    return "ours"
