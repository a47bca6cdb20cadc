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
    MAX_LOG_LINE_BYTES,
    BadLineError,
    NewerFormatError,
    SegmentFooter,
    SegmentHeader,
    SegmentLine,
    UnknownEventError,
    decode_line,
    decode_lines,
)
from exo_cli.engine.log.sources import ZSTD_SUFFIX, open_source, translate_read_errors
from exo_cli.engine.system.filesystem.files import quote_path, write_error
from exo_cli.engine.system.software.installation import upgrade_command

_LINE_PREFIXES = (b'{"index":', b'{"kind":"')
_HEADER_PREFIX = b'{"kind":"exo-log"'
# String values cannot match this pattern, because JSON escapes their quotes.
_CRC_SUFFIX = re.compile(rb',"crc":"[0-9a-f]{8}"\}')
_SEGMENT_NAME = re.compile(r"[0-9]{20}\.log(\.zst)?")
_NEWLINE = 10
_ZERO_RUN = b"\0" * 8
_CHUNK_BYTES = 1 << 20
_BATCH_LINES = 32
# Give up if no valid line appears within these limits: the input is not a log and may be an endless device.
_MAX_SKIPPED_LINES, _MAX_SKIPPED_BYTES = 100_000, MAX_LOG_LINE_BYTES


class ScannedLine(NamedTuple):
    """A decoded log line with its 1-based line number, byte offset, file and size in bytes."""

    line: SegmentLine
    number: int
    offset: int
    path: str
    size: int


class SkippedLine(NamedTuple):
    """A line skipped at the caller's request. `unknown` means it is intact but has an unknown event type."""

    path: str
    number: int
    offset: int
    reason: str
    unknown: bool


class TornTail(NamedTuple):
    """An incomplete write at the end of a log: `bytes` bytes from `offset` (0 if only the newline is missing)."""

    path: str
    offset: int
    bytes: int

    def __str__(self) -> str:
        if self.bytes:
            return f"{self.path} has a torn tail: incomplete record of {self.bytes} bytes at byte {self.offset}"
        return f"{self.path} has a torn tail: unexpected end of file at byte {self.offset}"


ScanItem = ScannedLine | SkippedLine | TornTail


class ScanPosition(NamedTuple):
    """The position at which a scan resumes, with the line number and record index of the preceding line."""

    path: str
    offset: int
    number: int
    record: int


def list_segments(directory: Path) -> list[Path]:
    """List the segments in a directory, oldest first, preferring `.log` to `.log.zst` when both exist."""
    paths = (path for path in directory.iterdir() if _SEGMENT_NAME.fullmatch(path.name))
    by_first_index: dict[int, Path] = {}
    for path in sorted(paths):  # `.log` sorts before `.log.zst`
        by_first_index.setdefault(segment_first_index(path), path)
    return list(by_first_index.values())


def segment_first_index(segment: Path) -> int:
    """Return the index of a segment's first record, which is its file name without the suffixes."""
    return int(segment.name.partition(".")[0])


def log_size_bytes(directory: Path) -> int:
    """Return the total size of a log's segments, ignoring any that are deleted concurrently or cannot be read."""
    total = 0
    with suppress(OSError):  # `exo status` has to work, so that it can report the failed disk.
        for path in list_segments(directory):
            with suppress(FileNotFoundError):
                total += path.stat().st_size
    return total


def check_outside_log_dir(target: Path) -> None:
    """Raise UsageError if `target` is in an event log directory, or FailedError if its directory is unreadable."""
    directory = target.absolute().parent
    try:
        is_log = directory.is_dir() and bool(list_segments(directory))
    except OSError as error:
        raise write_error(target, error.strerror or str(error)) from None
    if is_log:
        raise UsageError(
            f"{quote_path(directory)} is an event log directory and must not contain other files", "exo replay --help"
        )


def scan_log(
    source: Path | BinaryIO,
    name: str = "<stdin>",
    *,
    skip_bad: bool = False,
    skip_unknown: bool = False,
    start: ScanPosition | None = None,
) -> Iterator[ScanItem]:
    """Yield a log's lines in order, with `SkippedLine` for skipped ones and `TornTail` if the tail is torn.

    `source` is a file (optionally zstd), a directory of segments, or a binary stream that errors refer to as `name`.
    For files, data before `start` is not decoded.

    Raises:
        NotFoundError: the file does not exist, or the directory has no segments.
        BadDataError: the input is corrupt, has an unknown event, uses a newer format or is not a log. All earlier
            lines have been yielded.
    """
    if not isinstance(source, Path):
        with translate_read_errors(name):
            yield from _SegmentScanner(source, name, skip_bad=skip_bad, skip_unknown=skip_unknown).scan()
        return
    paths = list_segments(source) if source.is_dir() else [source]
    if not paths:
        raise NotFoundError(f"no event log found in {source}", f"ls {quote_path(source)}")
    if start is not None:
        paths = paths[paths.index(Path(start.path)) :]
    for path in paths:
        with _open_segment(path) as file:
            newest = path == paths[-1]
            scanner = _SegmentScanner(file, str(path), newest=newest, skip_bad=skip_bad, skip_unknown=skip_unknown)
            scanner.is_file = True
            if start is not None and start.path == str(path):
                scanner.seek(start)
            with translate_read_errors(str(path)):
                yield from scanner.scan()


def _open_segment(path: Path) -> io.BufferedReader:
    """Open a segment, or its compressed copy if it was compressed since the directory was listed."""
    compressed = path.with_name(path.name + ZSTD_SUFFIX)
    try:
        return open_source(path)
    except NotFoundError:
        if not compressed.exists():
            raise
        return open_source(compressed)


class _SegmentScanner:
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
        # An editor or shell may have added whitespace to an export. In a node's own segment, that is corruption.
        self.is_export = not _SEGMENT_NAME.fullmatch(Path(path).name)
        self.may_be_log = True
        self.at_eof = False
        self.deferred_error: Exception | None = None
        self.line_number = 0
        self.offset = 0
        self.last_line: SegmentLine | None = None

    def seek(self, start: ScanPosition) -> None:
        """Advance to `start`, discarding input if the stream is not seekable."""
        position = self.stream.seek(start.offset) if self.stream.seekable() else 0
        while position < start.offset:
            chunk = self.stream.read(min(_CHUNK_BYTES, start.offset - position))
            if not chunk:
                break
            position += len(chunk)
        self.offset = start.offset
        self.line_number = start.number
        # A stand-in for the preceding line, so that the scan expects no header and errors name the right record.
        self.last_line = SegmentFooter(index=start.record, term=0, state_hash="")

    def scan(self) -> Iterator[ScanItem]:
        """Yield the remaining lines of the segment.

        A `TornTail` follows if the segment is empty, or if it is the newest and lacks its final newline.
        """
        # Hot loop: the position lives in locals and is stored on `self` only for the slow path.
        path = self.path
        new_tuple = tuple.__new__  # faster than the NamedTuple's constructor
        number = self.line_number
        offset = self.offset
        last_line = self.last_line
        batch = self._read_batch()
        is_empty = not batch and last_line is None
        lacks_newline = False
        # An arbitrary file is taken for a log only if its first batch has something like a log line.
        is_arbitrary_file = self.is_file and self.is_export
        self.may_be_log = not is_arbitrary_file or any(map(_has_line_prefix, batch))
        while batch:
            read_ahead: list[bytes] | None = None
            batch_end_number = number + len(batch)
            for raw, line in zip(batch, decode_lines(batch), strict=True):
                number += 1
                if last_line is None or isinstance(line, BadLineError):  # Slow path: the first line, or a bad one.
                    self.line_number = number
                    self.offset = offset
                    is_last = False
                    if number == batch_end_number and isinstance(line, BadLineError):
                        read_ahead = self._read_batch()  # Only the segment's last line can be torn.
                        is_last = not read_ahead
                    yield from self._check_line(raw, line, is_last=is_last)
                    last_line = self.last_line
                else:
                    last_line = self.last_line = line
                    yield new_tuple(ScannedLine, (line, number, offset, path, len(raw)))
                # If a bad line is torn, `_check_line` has reported that.
                lacks_newline = raw[-1] != _NEWLINE and not isinstance(line, BadLineError)
                offset += len(raw)
            batch = self._read_batch() if read_ahead is None else read_ahead
        if is_empty or (self.newest and lacks_newline):
            yield TornTail(path, offset, bytes=0)

    def _read_batch(self) -> list[bytes]:
        """Read a size-bounded batch of lines from a file, or a single line from a stream, which may block."""
        if self.deferred_error is not None:
            raise self.deferred_error
        lines = list[bytes]()
        budget_bytes = _CHUNK_BYTES if self.is_file else 1  # Any line uses up a budget of one byte.
        try:
            while budget_bytes > 0 and len(lines) < _BATCH_LINES and not self.at_eof:
                if not (raw := self.stream.readline(MAX_LOG_LINE_BYTES)):
                    break
                lines.append(raw)
                budget_bytes -= len(raw)
                # An unterminated line ends the scan, even if the writer completes it a moment later.
                is_cut_at_limit = len(raw) >= MAX_LOG_LINE_BYTES
                self.at_eof = raw[-1] != _NEWLINE and not is_cut_at_limit
        except (OSError, BadDataError) as error:
            if not lines:
                raise
            self.deferred_error = error  # return the lines read so far first
        return lines

    def _check_line(self, raw: bytes, line: SegmentLine | BadLineError, *, is_last: bool) -> Iterator[ScanItem]:
        """Yield the items for a segment's first line, which must be a header, or for a line that failed to decode.

        In an exported log, a line is decoded again without surrounding whitespace, and blank lines are ignored.
        """
        if isinstance(line, BadLineError) and self.is_export:
            content = raw.strip()
            if content.startswith(_LINE_PREFIXES):
                [line] = decode_lines([content + b"\n"])
            elif not content and not self._exceeds_skip_limit():  # The limit ends an endless run of blank lines.
                return
        if isinstance(line, BadLineError):
            yield from self._handle_bad_line(raw, line, is_last=is_last)
            return
        lacks_header = not self.last_line and not isinstance(line, SegmentHeader)
        if lacks_header and not self.skip_bad:
            error = BadLineError("segment does not start with a header")
            yield from self._handle_bad_line(raw, error, is_last=is_last)
            return
        self.last_line = line
        yield ScannedLine(line, self.line_number, self.offset, self.path, len(raw))

    def _handle_bad_line(self, raw: bytes, error: BadLineError, *, is_last: bool) -> Iterator[ScanItem]:
        """Report an undecodable line as a torn tail, or as skipped if that is allowed. Otherwise raise BadDataError."""
        if isinstance(error, UnknownEventError):
            if not self.skip_unknown:
                raise self._bad_data_error(
                    f"is not supported: {error}", f"exo replay --skip-unknown {quote_path(self.path)}"
                ) from None
            yield SkippedLine(self.path, self.line_number, self.offset, str(error), unknown=True)
            return
        if isinstance(error, NewerFormatError):
            raise self._bad_data_error(f"is not supported: {error}", upgrade_command()) from None

        may_be_torn = is_last and self.newest
        if may_be_torn and (tail_items := self._read_torn_tail(raw)):
            yield from tail_items
            return
        if self._exceeds_skip_limit():
            raise BadDataError(
                f"{self.path} is not an event log: no valid record in {self.line_number} lines", "exo replay --help"
            )
        if self.skip_bad:
            yield SkippedLine(self.path, self.line_number, self.offset, str(error), unknown=False)
            return
        looks_like_log = self.may_be_log or bool(self.last_line)
        if not looks_like_log:
            raise BadDataError(f"{self.path} is not an event log", "exo replay --help")
        raise self._bad_data_error(f"is corrupt: {error}", f"exo replay --skip-bad {quote_path(self.path)}") from None

    def _read_torn_tail(self, raw: bytes) -> list[ScanItem]:
        """Return the items for a bad last line that an interrupted write left, or none if it is corrupt."""
        unpadded = raw.rstrip(b"\0")
        n_zeros = len(raw) - len(unpadded)
        if n_zeros and (recovered := self._recover_line(unpadded)):  # Only the zeros after the line are torn.
            self.last_line = recovered
            return [
                ScannedLine(recovered, self.line_number, self.offset, self.path, len(unpadded)),
                TornTail(self.path, self.offset + len(unpadded), n_zeros),
            ]
        return [TornTail(self.path, self.offset, len(raw))] if self._is_torn(raw, unpadded) else []

    def _exceeds_skip_limit(self) -> bool:
        return self.last_line is None and (self.line_number > _MAX_SKIPPED_LINES or self.offset > _MAX_SKIPPED_BYTES)

    def _recover_line(self, unpadded: bytes) -> SegmentLine | None:
        """Decode a line whose newline was replaced by trailing zeros. Return None if the line is incomplete."""
        try:
            line = decode_line(unpadded)
        except BadLineError:
            return None
        return line if self.last_line or isinstance(line, SegmentHeader) else None

    def _is_torn(self, raw: bytes, unpadded: bytes) -> bool:
        """Return whether a bad last line is an interrupted write. `unpadded` is `raw` without trailing zeros.

        Torn, cut short:       {"index":7,"te
        Torn, with a hole:     {"index":7,<zeros>,"crc":"0123abcd"}<newline>
        Corrupt, so not torn:  {"index":7,<wrong bytes>,"crc":"0123abcd"}<newline>
        """
        # A torn line starts like a valid one, as far as it was written. Unwritten blocks read as zeros.
        prefixes = _LINE_PREFIXES if self.last_line else (_HEADER_PREFIX,)
        written, _, _ = unpadded.partition(b"\0")
        expected_starts = tuple(prefix[: len(written)] for prefix in prefixes)
        if not written.startswith(expected_starts):
            return False
        crc_match = _CRC_SUFFIX.search(unpadded)
        if not raw.endswith(b"\n"):  # An unterminated line is torn if it stops before its CRC.
            return crc_match is None
        # A terminated line is torn if a block inside it is unwritten, and only the newline follows any CRC.
        has_data_after_crc = crc_match is not None and raw[crc_match.end() :] != b"\n"
        return _ZERO_RUN in raw and not has_data_after_crc

    def _bad_data_error(self, problem: str, *hints: str) -> BadDataError:
        """Build an error that locates the current line, and names the record that should follow the last good one."""
        details: dict[str, object] = {"path": self.path, "line": self.line_number, "byte": self.offset}
        match self.last_line:
            case None:
                subject = "the header"
            case SegmentHeader(base_index=index) | Record(index=index) | SegmentFooter(index=index):
                subject = f"record {index + 1}"
                details["record"] = index + 1
        location = f"{self.path}: {subject} (line {self.line_number}, byte {self.offset})"
        return BadDataError(f"{location} {problem}", *hints, details=details)


REPAIR_MARKER = "repair.tmp"  # exists while the writer replaces a divergent suffix
_TAIL_CHUNK_BYTES = 1 << 16


def tail_log(path: Path, directory: Path | None, wait: Callable[[], None]) -> Iterator[tuple[SegmentLine, int]]:
    """Yield (line, size in bytes) from the segment at `path` onward, across rotations and log resets.

    `wait` is called between polls. Without `directory`, only `path` is tailed, until it is removed.

    Raises:
        BadDataError: a complete line is invalid.
        OSError: the log cannot be read.
    """
    is_export = directory is None
    current: Path | None = path
    while current is not None:
        is_compressed = current.suffix == ZSTD_SUFFIX
        lines = _read_compressed_lines(current) if is_compressed else _tail_segment(current, directory, wait)
        for number, raw in enumerate(lines, 1):
            content = raw.strip() if is_export else raw  # An editor may have added whitespace to an export.
            if not content:
                continue
            try:
                yield decode_line(content), len(raw)
            except BadLineError as error:
                location = f"{current}: line {number}"
                raise BadDataError(
                    f"{location} is corrupt: {error}", f"exo replay --skip-bad {quote_path(current)}"
                ) from None
        current = None if directory is None else _next_segment(current, directory, wait)


def _next_segment(current: Path, directory: Path, wait: Callable[[], None]) -> Path:
    """Return the segment after `current`, or the newest one if the log was reset."""
    while True:
        is_repairing = (directory / REPAIR_MARKER).exists()
        segments = [] if is_repairing else list_segments(directory)
        if segments:
            break
        wait()
    return next((segment for segment in segments if _is_newer(segment, current)), segments[-1])


def _is_newer(segment: Path, other: Path) -> bool:
    """Compare segments by first index, ignoring the suffix, which compression changes."""
    return segment.name[:20] > other.name[:20]


def _read_compressed_lines(path: Path) -> Iterator[bytes]:
    with open_source(path) as file:
        while line := file.readline(MAX_LOG_LINE_BYTES + 1):
            yield line


def _tail_segment(path: Path, directory: Path | None, wait: Callable[[], None]) -> Iterator[bytes]:
    """Yield complete lines as they are appended, until the segment is finished."""
    with path.open("rb", buffering=0) as file:
        line_offset = 0
        partial = b""  # The unterminated line that starts at `line_offset`.
        is_final_read = False
        while True:
            chunk = os.pread(file.fileno(), _TAIL_CHUNK_BYTES, line_offset + len(partial))
            partial += chunk
            *complete_lines, partial = partial.split(b"\n")
            for line in complete_lines:
                line_offset += len(line) + 1
                yield line + b"\n"
            if len(partial) > MAX_LOG_LINE_BYTES:
                yield partial  # Stop waiting for its newline, so that the caller reports it as corrupt.
            if chunk:  # Read on to the end of the file.
                continue
            if is_final_read:
                return
            # Reread the partial line next time, because a restarting node truncates it.
            partial = b""
            # A finished segment is read once more, for lines that were written just before it finished.
            is_final_read = _is_segment_finished(path, directory, os.fstat(file.fileno()).st_ino)
            if not is_final_read:
                wait()


def _is_segment_finished(path: Path, directory: Path | None, inode: int) -> bool:
    """Return whether a segment was removed, replaced or superseded, and so will not grow."""
    with suppress(OSError):
        newer = directory is not None and any(_is_newer(segment, path) for segment in list_segments(directory))
        return newer or path.stat().st_ino != inode
    return True


def _has_line_prefix(raw: bytes) -> bool:
    return any(prefix in raw for prefix in _LINE_PREFIXES)
