"""Read-only access to event logs: scan one in constant memory, or tail one without locking while a node writes it.

The package docstring explains how torn tails differ from corruption. Index gaps are not checked here, because callers
may want to display such logs.
"""

import io
import os
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from exo_cli.engine.core.errors import BadDataError, NotFoundError, UsageError
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.protocol.log_format import (
    LINE_LIMIT_BYTES,
    BadLineError,
    Closing,
    Header,
    Line,
    NewerFormatError,
    UnknownEventError,
    decode_line,
    decode_lines,
)
from exo_cli.engine.log.sources import PACKED, open_source, reading
from exo_cli.engine.system.files import shown, unwritable
from exo_cli.engine.system.installation import upgrade_command

_BEGINNINGS = (b'{"index":', b'{"kind":"')
_HEADER_BEGINNING = b'{"kind":"exo-log"'
# String values cannot match this pattern, because JSON escapes their quotes.
_SEAL = re.compile(rb',"crc":"[0-9a-f]{8}"\}')
_NEWLINE = 10
_HOLE = b"\0" * 8
_PIECE_BYTES = 1 << 20
_LINES_AT_ONCE = 32
# Give up if no valid line appears within these limits: the input is not a log and may be an endless device.
_SKIPPED_LINES, _SKIPPED_BYTES = 100_000, LINE_LIMIT_BYTES


class Entry(NamedTuple):
    """A decoded log line with its 1-based line number, byte offset, file and size in bytes."""

    line: Line
    number: int
    offset: int
    path: str
    size: int


class Skipped(NamedTuple):
    """A line skipped at the caller's request. `unknown` means it is intact but has an unknown event type."""

    path: str
    number: int
    offset: int
    reason: str
    unknown: bool


class Torn(NamedTuple):
    """An incomplete write at the end of a log: `bytes` bytes from `offset` (0 if only the newline is missing)."""

    path: str
    offset: int
    bytes: int

    def __str__(self) -> str:
        """Format a one-line warning."""
        if self.bytes:
            return f"{self.path} has a torn tail: incomplete record of {self.bytes} bytes at byte {self.offset}"
        return f"{self.path} has a torn tail: unexpected end of file at byte {self.offset}"


Seen = Entry | Skipped | Torn


class Start(NamedTuple):
    """The position at which a scan resumes, with the line number and record index of the preceding line."""

    path: str
    offset: int
    number: int
    record: int


def segments_of(folder: Path) -> list[Path]:
    """List the segments in a directory, oldest first, preferring `.log` to `.log.zst` when both exist."""
    segments = (path for path in folder.iterdir() if re.fullmatch(r"[0-9]{20}\.log(\.zst)?", path.name))
    return list({path.name[:20]: path for path in sorted(segments, reverse=True)}.values())[::-1]


def size_bytes(folder: Path) -> int:
    """Return the total size of a log's segments, ignoring any that are deleted concurrently."""
    total = 0
    for path in segments_of(folder):
        with suppress(FileNotFoundError):
            total += path.stat().st_size
    return total


def refuse_beside_segments(target: Path) -> None:
    """Raise UsageError if `target` is in an event log directory, or FailedError if its directory is unreadable."""
    directory = target.absolute().parent
    try:
        is_log = directory.is_dir() and bool(segments_of(directory))
    except OSError as error:
        raise unwritable(target, error.strerror or str(error)) from None
    if is_log:
        raise UsageError(
            f"{shown(directory)} is an event log directory and must not contain other files", "exo replay --help"
        )


def scan(
    source: Path | BinaryIO,
    name: str = "<stdin>",
    *,
    skip_bad: bool = False,
    skip_unknown: bool = False,
    start: Start | None = None,
) -> Iterator[Seen]:
    """Yield a log's lines in order, with `SkippedLine` for skipped ones and `TornTail` if the tail is torn.

    `source` is a file (optionally zstd), a directory of segments, or a binary stream that errors refer to as `name`.
    For files, data before `start` is not decoded.

    Raises:
        NotFoundError: the file does not exist, or the directory has no segments.
        BadDataError: the input is corrupt, has an unknown event, uses a newer format or is not a log. All earlier
            lines have been yielded.
    """
    if not isinstance(source, Path):
        with reading(name):
            yield from _Scan(source, name, skip_bad=skip_bad, skip_unknown=skip_unknown).run()
        return
    paths = segments_of(source) if source.is_dir() else [source]
    if not paths:
        raise NotFoundError(f"no event log found in {source}", f"ls {shown(source)}")
    for path in paths if start is None else paths[paths.index(Path(start.path)) :]:
        with _opened(path) as file:
            newest = path == paths[-1]
            scanner = _Scan(file, str(path), newest=newest, skip_bad=skip_bad, skip_unknown=skip_unknown)
            scanner.is_file = True
            if start is not None and start.path == str(path):
                scanner.begin_at(start)
            with reading(str(path)):
                yield from scanner.run()


def _opened(path: Path) -> io.BufferedReader:
    compressed = path.with_name(path.name + PACKED)
    try:
        return open_source(path)
    except NotFoundError:
        if not compressed.exists():
            raise
        return open_source(compressed)  # compressed since the directory was listed


class _Scan:
    """A single-pass decoder of one segment."""

    def __init__(
        self, stream: BinaryIO, path: str, *, newest: bool = True, skip_bad: bool = False, skip_unknown: bool = False
    ) -> None:
        self.stream = stream
        self.path = path
        self.newest = newest
        self.skip_bad = skip_bad
        self.skip_unknown = skip_unknown
        self.is_file = False
        self.is_over = False
        self.fault: Exception | None = None
        self.number = 0
        self.offset = 0
        self.last: Line | None = None

    def begin_at(self, start: Start) -> None:
        """Advance to `start`, discarding input if the stream is not seekable."""
        position = self.stream.seek(start.offset) if self.stream.seekable() else 0
        while position < start.offset and (chunk := self.stream.read(min(_PIECE_BYTES, start.offset - position))):
            position += len(chunk)
        self.offset, self.number = start.offset, start.number
        self.last = Closing(index=start.record, term=0, state_hash="")

    def run(self) -> Iterator[Seen]:
        """Yield the segment's lines and its torn tail, if any."""
        # Hot loop: the position lives in locals and is stored on `self` only for the slow path.
        path, new, number, offset, last = self.path, tuple.__new__, self.number, self.offset, self.last
        batch, tail = self._read(), b"" if last is None else b"\n"
        while batch:
            next_batch: list[bytes] | None = None
            for remaining, raw, line in zip(range(len(batch) - 1, -1, -1), batch, decode_lines(batch), strict=True):
                number += 1
                if last is None or isinstance(line, BadLineError):
                    self.number, self.offset = number, offset
                    next_batch = self._read() if not remaining and isinstance(line, BadLineError) else None
                    yield from self._look_at(raw, line, is_last=next_batch == [])
                    last = self.last
                else:
                    last = self.last = line
                    yield new(Entry, (line, number, offset, path, len(raw)))
                tail = b"\n" if isinstance(line, BadLineError) else raw
                offset += len(raw)
            batch = self._read() if next_batch is None else next_batch
        if not tail.endswith(b"\n") and (self.newest or not tail):
            yield Torn(path, offset, 0)

    def _read(self) -> list[bytes]:
        """Read a size-bounded batch of lines from a file, or a single line from a stream, which may block."""
        if self.fault is not None:
            raise self.fault
        lines, budget_bytes = list[bytes](), _PIECE_BYTES if self.is_file else 1
        try:
            while budget_bytes > 0 and len(lines) < _LINES_AT_ONCE and not self.is_over:
                if not (raw := self.stream.readline(LINE_LIMIT_BYTES)):
                    break
                lines.append(raw)
                budget_bytes -= len(raw)
                # An unterminated line ends the scan, even if the writer completes it a moment later.
                self.is_over = raw[-1] != _NEWLINE and len(raw) < LINE_LIMIT_BYTES
        except (OSError, BadDataError) as error:
            if not lines:
                raise
            self.fault = error  # return the lines read so far first
        return lines

    def _look_at(self, raw: bytes, line: Line | BadLineError, *, is_last: bool) -> Iterator[Seen]:
        """Handle the slow path: the first line of a segment, or a line that failed to decode."""
        if not isinstance(line, BadLineError) and (isinstance(line, Header) or self.skip_bad):
            self.last = line
            yield Entry(line, self.number, self.offset, self.path, len(raw))
            return
        missing_header = BadLineError("segment does not start with a header")
        yield from self._bad(raw, line if isinstance(line, BadLineError) else missing_header, is_last=is_last)

    def _bad(self, raw: bytes, error: BadLineError, *, is_last: bool) -> Iterator[Seen]:
        if isinstance(error, UnknownEventError):
            if not self.skip_unknown:
                raise self._refusal(
                    f"is not supported: {error}", f"exo replay --skip-unknown {shown(self.path)}"
                ) from None
            yield Skipped(self.path, self.number, self.offset, str(error), unknown=True)
            return
        if isinstance(error, NewerFormatError):
            raise self._refusal(f"is not supported: {error}", upgrade_command()) from None
        unpadded = raw.rstrip(b"\0")
        if is_last and self.newest:
            if len(unpadded) < len(raw) and (recovered := self._whole(unpadded)):
                self.last = recovered
                yield Entry(recovered, self.number, self.offset, self.path, len(unpadded))
                yield self._torn(len(unpadded), len(raw) - len(unpadded))
                return
            if self._is_torn(raw, unpadded):
                yield self._torn(0, len(raw))
                return
        if self.last is None and (self.number > _SKIPPED_LINES or self.offset > _SKIPPED_BYTES):
            raise BadDataError(
                f"{self.path} is not an event log: no valid record in {self.number} lines", "exo replay --help"
            )
        if not self.skip_bad:
            raise self._refusal(f"is corrupt: {error}", f"exo replay --skip-bad {shown(self.path)}") from None
        yield Skipped(self.path, self.number, self.offset, str(error), unknown=False)

    def _whole(self, written: bytes) -> Line | None:
        """Decode a line whose newline was replaced by trailing zeros. Return None if the line is incomplete."""
        try:
            line = decode_line(written)
        except BadLineError:
            return None
        return line if self.last or isinstance(line, Header) else None

    def _is_torn(self, raw: bytes, written: bytes) -> bool:
        prefixes = _BEGINNINGS if self.last else (_HEADER_BEGINNING,)
        start = written[: len(_HEADER_BEGINNING)].split(b"\0", 1)[0]
        if not any(start.startswith(prefix[: len(start)]) for prefix in prefixes):
            return False
        crc_match = _SEAL.search(written)
        if raw[-1] != _NEWLINE:
            return crc_match is None
        return _HOLE in raw and (crc_match is None or crc_match.end() == len(raw) - 1)

    def _torn(self, kept: int, lost: int = 0) -> Torn:
        return Torn(self.path, self.offset + kept, lost)

    def _refusal(self, verdict: str, *hints: str) -> BadDataError:
        details: dict[str, object] = {"path": self.path, "line": self.number, "byte": self.offset}
        match self.last:
            case None:
                subject = "the header"
            case Header(base_index=index) | Record(index=index) | Closing(index=index):
                subject = f"record {index + 1}"
                details["record"] = index + 1
        location = f"{self.path}: {subject} (line {self.number}, byte {self.offset})"
        return BadDataError(f"{location} {verdict}", *hints, details=details)


_TAIL_CHUNK_BYTES = 1 << 16


def growing(path: Path, folder: Path | None, idle: Callable[[], None]) -> Iterator[tuple[Line, int]]:
    """Yield (line, size in bytes) from the segment at `path` onward, across rotations and log resets.

    `wait` is called between polls. Without `directory`, only `path` is tailed, until it is removed.

    Raises:
        BadDataError: a complete line is invalid.
        OSError: the log cannot be read.
    """
    current: Path | None = path
    while current is not None:
        batch = _packed(current) if current.suffix == PACKED else _lines(current, folder, idle)
        for number, raw in enumerate(batch, 1):
            try:
                yield decode_line(raw), len(raw)
            except BadLineError as error:
                location = f"{current}: line {number}"
                raise BadDataError(
                    f"{location} is corrupt: {error}", f"exo replay --skip-bad {shown(current)}"
                ) from None
        current = None if folder is None else _next(current, folder, idle)


def _next(current: Path, folder: Path, idle: Callable[[], None]) -> Path:
    """Return the segment after `current`, or the newest one if the log was reset."""
    while not (segments := segments_of(folder)):
        idle()
    return next((segment for segment in segments if _is_newer(segment, current)), segments[-1])


def _is_newer(segment: Path, than: Path) -> bool:
    """Compare segments by first index, ignoring the suffix, which compression changes."""
    return segment.name[:20] > than.name[:20]


def _packed(path: Path) -> Iterator[bytes]:
    with open_source(path) as file:
        while line := file.readline(LINE_LIMIT_BYTES + 1):
            yield line


def _lines(path: Path, folder: Path | None, idle: Callable[[], None]) -> Iterator[bytes]:
    """Yield complete lines as they are appended. An oversized line is yielded unterminated."""
    with path.open("rb", buffering=0) as file:
        offset, partial, is_final_read = 0, b"", False
        while True:
            chunk = os.pread(file.fileno(), _TAIL_CHUNK_BYTES, offset + len(partial))
            partial += chunk
            *complete_lines, partial = partial.split(b"\n")
            for line in complete_lines:
                offset += len(line) + 1
                yield line + b"\n"
            if len(partial) > LINE_LIMIT_BYTES:
                yield partial
            if chunk:
                continue
            if is_final_read:
                return
            # Reread the partial line next time, because a restarting node truncates it.
            partial, is_final_read = b"", _is_over(path, folder, os.fstat(file.fileno()).st_ino)
            if not is_final_read:
                idle()


def _is_over(path: Path, folder: Path | None, inode: int) -> bool:
    """Return whether a segment was removed, replaced or superseded, and so will not grow."""
    with suppress(OSError):
        newer = folder is not None and any(_is_newer(segment, path) for segment in segments_of(folder))
        return newer or path.stat().st_ino != inode
    return True
