"""Read-only access to event logs: scan one in constant memory, or tail one without locking while a node writes it.

The package docstring explains how torn tails differ from corruption. Index gaps are not checked here, because callers
may want to display such logs.
"""

import io
import os
import re
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, NamedTuple

from exo_cli.engine.core.errors import BadDataError, NotFoundError, UsageError
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.protocol.log_format import (
    MAX_LOG_LINE_BYTES,
    OLDEST_LOG_FORMAT,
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
    """The position at which a scan resumes, with the line number and record index of the preceding line.

    `log_format` is that of the preceding header. The oldest one is safe, because an upgrade keeps newer data as it is.
    """

    path: str
    offset: int
    number: int
    record: int
    log_format: int = OLDEST_LOG_FORMAT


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
    create_scanner = partial(_SegmentScanner, skip_bad=skip_bad, skip_unknown=skip_unknown)
    if not isinstance(source, Path):
        with translate_read_errors(name):
            yield from create_scanner(source, name, is_file=False, newest=True).scan()
        return
    paths = list_segments(source) if source.is_dir() else [source]
    if not paths:
        raise NotFoundError(f"no event log found in {source}", f"ls {quote_path(source)}")
    if start is not None:
        paths = paths[paths.index(Path(start.path)) :]
    for path in paths:
        with _open_segment(path) as file:
            scanner = create_scanner(file, str(path), is_file=True, newest=path == paths[-1])
            if start is not None and start.path == str(path):
                scanner.seek(start)
            with translate_read_errors(str(path)):
                yield from scanner.scan()


def read_blocks(path: Path, block_bytes: int) -> Iterator[bytes]:
    """Yield a log file's content, as `scan_log` sees it, in blocks of whole lines. Raises the errors of `scan_log`."""
    with _open_segment(path) as file, translate_read_errors(str(path)):
        while block := file.read(block_bytes):
            yield block + file.readline(MAX_LOG_LINE_BYTES)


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
    """A single-pass decoder of one log segment: a header line, followed by one line per record.

    The input is either a node's own segment, which has a numbered file name, or an *export*: any other file or stream
    that the user supplies. An export may have stray whitespace from an editor or shell, or may not be a log at all.

    A crash can leave a *torn tail*: an incomplete last line in the log's newest segment, possibly padded with zeros.
    """

    def __init__(
        self, stream: BinaryIO, path: str, *, is_file: bool, newest: bool, skip_bad: bool, skip_unknown: bool
    ) -> None:
        """Prepare to scan `stream`. `is_file` is False for input such as stdin, where `path` is only a label.

        `newest` says whether this is the log's last segment. `skip_bad` and `skip_unknown` skip corrupt lines and
        unknown event types instead of raising an error.
        """
        self.stream = stream
        self.path = path
        self.is_file = is_file
        self.newest = newest
        self.skip_bad = skip_bad
        self.skip_unknown = skip_unknown
        self.is_export = not _SEGMENT_NAME.fullmatch(Path(path).name)
        self.starts_like_log = True  # `scan` clears this if a file's first lines look nothing like log lines.
        self.at_eof = False
        self.deferred_error: Exception | None = None  # A read error to raise after the lines before it are yielded.
        self.peeked_batch: list[bytes] | None = None  # Lines that were read ahead to detect the end of the input.
        self.line_number = 0
        self.offset = 0
        self.expects_header = True
        self.log_format = OLDEST_LOG_FORMAT
        self.last_valid_line: SegmentLine | None = None
        self.resume_position: ScanPosition | None = None

    def seek(self, start: ScanPosition) -> None:
        """Advance to `start`, discarding input if the stream is not seekable."""
        position = self.stream.seek(start.offset) if self.stream.seekable() else 0
        while position < start.offset:
            chunk = self.stream.read(min(_CHUNK_BYTES, start.offset - position))
            if not chunk:
                break
            position += len(chunk)
        self.offset = start.offset
        self.line_number = start.number  # The number of the line before `start`.
        self.expects_header = False
        self.log_format = start.log_format
        self.resume_position = start  # Error messages count records from here.

    def scan(self) -> Iterator[ScanItem]:
        """Yield the remaining lines of the segment.

        If the segment is empty, or is the newest and lacks only its final newline, yield a `TornTail` of zero bytes.
        """
        batch = self._next_batch()
        if not batch and self.expects_header:  # The segment is empty.
            yield TornTail(self.path, self.offset, bytes=0)
            return
        if self.is_file and self.is_export:  # The user may have named a file that is not a log. Errors will say so.
            self.starts_like_log = any(map(_has_line_prefix, batch))

        handle_error = self._retry_without_whitespace if self.is_export else self._handle_bad_line
        new_tuple = tuple.__new__  # faster than the NamedTuple's constructor
        lacks_only_newline = False
        while batch:
            batch_last_line_number = self.line_number + len(batch)
            lines_or_errors = decode_lines(batch, self.log_format)
            for raw, line_or_error in zip(batch, lines_or_errors, strict=True):
                self.line_number += 1
                size = len(raw)
                if isinstance(line_or_error, BadLineError):
                    is_last = self.line_number == batch_last_line_number and not self._peek_batch()
                    yield from handle_error(raw, line_or_error, is_last=is_last)
                elif self.expects_header or type(line_or_error) is SegmentHeader:
                    # `is_last` serves to detect a torn line, and this line is intact.
                    yield from self._accept_line(raw, line_or_error, is_last=False)
                else:
                    self.last_valid_line = line_or_error
                    yield new_tuple(ScannedLine, (line_or_error, self.line_number, self.offset, self.path, size))
                self.offset += size
            ends_with_valid_line = not isinstance(lines_or_errors[-1], BadLineError)
            lacks_only_newline = ends_with_valid_line and not batch[-1].endswith(b"\n")
            batch = self._next_batch()
        if self.newest and lacks_only_newline:
            yield TornTail(self.path, self.offset, bytes=0)

    def _peek_batch(self) -> list[bytes]:
        """Read the next batch of lines, and keep it for `_next_batch` to return."""
        self.peeked_batch = self._read_batch()
        return self.peeked_batch

    def _next_batch(self) -> list[bytes]:
        """Return the next batch of lines, which is empty at the end of the input."""
        batch = self._read_batch() if self.peeked_batch is None else self.peeked_batch
        self.peeked_batch = None
        return batch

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

    def _retry_without_whitespace(self, raw: bytes, error: BadLineError, *, is_last: bool) -> Iterator[ScanItem]:
        """Handle a line of an export that failed to decode with `error`, possibly just because of added whitespace."""
        content = raw.strip()
        if not content and not self._has_long_invalid_prefix():
            return  # Ignore a blank line, unless the input seems to be an endless run of blank lines.
        if not content.startswith(_LINE_PREFIXES):  # This is not a log line, so decoding it again cannot help.
            yield from self._handle_bad_line(raw, error, is_last=is_last)
            return
        [line] = decode_lines([content + b"\n"], self.log_format)
        if isinstance(line, BadLineError):
            yield from self._handle_bad_line(raw, line, is_last=is_last)
        else:
            yield from self._accept_line(raw, line, is_last=is_last)

    def _accept_line(self, raw: bytes, line: SegmentLine, *, is_last: bool) -> Iterator[ScanItem]:
        """Yield a decoded line. Unless `skip_bad` is set, a first line that is not a header counts as a bad line."""
        lacks_header = self.expects_header and not isinstance(line, SegmentHeader)
        if lacks_header and not self.skip_bad:
            error = BadLineError("segment does not start with a header")
            yield from self._handle_bad_line(raw, error, is_last=is_last)
            return
        self.expects_header = False
        self.last_valid_line = line
        if isinstance(line, SegmentHeader):
            self.log_format = line.format
        yield ScannedLine(line, self.line_number, self.offset, self.path, len(raw))

    def _handle_bad_line(self, raw: bytes, error: BadLineError, *, is_last: bool) -> Iterator[ScanItem]:
        """Handle an invalid line: an unknown event, a newer log format, a torn tail or corruption.

        A torn tail, or a line that the caller asked to skip, is yielded as such. Anything else raises BadDataError.
        """
        if isinstance(error, UnknownEventError):
            if not self.skip_unknown:
                raise self._bad_data_error(
                    f"is not supported: {error}", f"exo replay --skip-unknown {quote_path(self.path)}"
                ) from None
            yield SkippedLine(self.path, self.line_number, self.offset, str(error), unknown=True)
            return
        if isinstance(error, NewerFormatError):
            raise self._bad_data_error(f"is not supported: {error}", upgrade_command()) from None

        may_be_torn = is_last and self.newest  # A crash can tear only the last line of the newest segment.
        if may_be_torn and (tail_items := self._read_torn_tail(raw)):
            yield from tail_items
        else:
            yield self._skip_corrupt_line_or_raise(error)

    def _skip_corrupt_line_or_raise(self, error: BadLineError) -> SkippedLine:
        """Return the report that a corrupt line is skipped, or raise BadDataError if the scan must stop."""
        if self._has_long_invalid_prefix():  # Give up even with `skip_bad`, because the input may be endless.
            raise BadDataError(
                f"{self.path} is not an event log: no valid record in {self.line_number} lines", "exo replay --help"
            )
        if self.skip_bad:
            return SkippedLine(self.path, self.line_number, self.offset, str(error), unknown=False)
        if not self.starts_like_log and self.expects_header:  # No valid line has been seen either.
            raise BadDataError(f"{self.path} is not an event log", "exo replay --help")
        raise self._bad_data_error(f"is corrupt: {error}", f"exo replay --skip-bad {quote_path(self.path)}") from None

    def _read_torn_tail(self, raw: bytes) -> list[ScanItem]:
        """Return the items for a bad last line that an interrupted write left, or none if it is corrupt."""
        unpadded = raw.rstrip(b"\0")
        n_zeros = len(raw) - len(unpadded)
        if n_zeros and (recovered := self._recover_line(unpadded)):  # Only the zeros after the line are torn.
            self.expects_header = False
            self.last_valid_line = recovered
            return [
                ScannedLine(recovered, self.line_number, self.offset, self.path, len(unpadded)),
                TornTail(self.path, self.offset + len(unpadded), n_zeros),
            ]
        return [TornTail(self.path, self.offset, len(raw))] if self._is_torn(raw) else []

    def _has_long_invalid_prefix(self) -> bool:
        return self.expects_header and (self.line_number > _MAX_SKIPPED_LINES or self.offset > _MAX_SKIPPED_BYTES)

    def _recover_line(self, unpadded: bytes) -> SegmentLine | None:
        """Decode a last line that a crash cut off just before its newline.

        Unwritten disk blocks read as zeros, and `unpadded` is the line without those trailing zeros. Return None if
        the line is incomplete, or if it is the segment's first line but not a header.
        """
        try:
            line = decode_line(unpadded, self.log_format)
        except BadLineError:
            return None
        lacks_header = self.expects_header and not isinstance(line, SegmentHeader)
        return None if lacks_header else line

    def _is_torn(self, raw: bytes) -> bool:
        """Return whether `raw`, the segment's invalid last line, is an interrupted write rather than corruption.

        Torn, cut short:       {"index":7,"te
        Torn, with a hole:     {"index":7,<zeros>,"crc":"0123abcd"}<newline>
        Corrupt, so not torn:  {"index":7,<wrong bytes>,"crc":"0123abcd"}<newline>
        """
        # A torn line starts like a valid one, as far as it was written. Unwritten blocks read as zeros.
        prefixes = (_HEADER_PREFIX,) if self.expects_header else _LINE_PREFIXES
        before_zeros, _, _ = raw.partition(b"\0")
        expected_starts = tuple(prefix[: len(before_zeros)] for prefix in prefixes)
        if not before_zeros.startswith(expected_starts):
            return False
        crc_match = _CRC_SUFFIX.search(raw)
        if not raw.endswith(b"\n"):  # An unterminated line is torn if it stops before its CRC.
            return crc_match is None
        has_hole = _ZERO_RUN in raw
        has_data_after_crc = crc_match is not None and raw[crc_match.end() :] != b"\n"  # The CRC should end the line.
        return has_hole and not has_data_after_crc

    def _bad_data_error(self, problem: str, *hints: str) -> BadDataError:
        """Build an error that locates the current line, and names the record that should follow the last good one."""
        details: dict[str, object] = {"path": self.path, "line": self.line_number, "byte": self.offset}
        match self.last_valid_line or self.resume_position:
            case None:
                subject = "the header"
            case SegmentHeader(base_index=n) | Record(index=n) | SegmentFooter(index=n) | ScanPosition(record=n):
                subject = f"record {n + 1}"
                details["record"] = n + 1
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
    log_format = OLDEST_LOG_FORMAT
    current: Path | None = path
    while current is not None:
        is_compressed = current.suffix == ZSTD_SUFFIX
        lines = _read_compressed_lines(current) if is_compressed else _tail_segment(current, directory, wait)
        for number, raw in enumerate(lines, 1):
            content = raw.strip() if is_export else raw  # An editor may have added whitespace to an export.
            if not content:
                continue
            try:
                line = decode_line(content, log_format)
            except BadLineError as error:
                location = f"{current}: line {number}"
                raise BadDataError(
                    f"{location} is corrupt: {error}", f"exo replay --skip-bad {quote_path(current)}"
                ) from None
            if isinstance(line, SegmentHeader):
                log_format = line.format
            yield line, len(raw)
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
    """Yield complete lines as they are appended to a segment, until the segment can no longer grow.

    `directory` is watched for a newer segment, and is None for a standalone file. `wait` is called between polls.
    """
    with path.open("rb", buffering=0) as file:
        fd = file.fileno()
        offset = yield from _read_complete_lines(fd, offset=0)
        while not _is_segment_finished(path, directory, os.fstat(fd).st_ino):
            wait()
            offset = yield from _read_complete_lines(fd, offset)
        # Read once more, for lines that were written just before the segment finished.
        yield from _read_complete_lines(fd, offset)


def _read_complete_lines(fd: int, offset: int) -> Generator[bytes, None, int]:
    """Yield the complete lines from `offset` to the end of a file, and return the offset at which to resume.

    An unterminated last line is left to be read again, because a restarting node may truncate that line.
    """
    unterminated = b""
    while True:
        chunk = os.pread(fd, _TAIL_CHUNK_BYTES, offset)
        offset += len(chunk)
        *complete_lines, unterminated = (unterminated + chunk).split(b"\n")
        for line in complete_lines:
            yield line + b"\n"
        if len(unterminated) > MAX_LOG_LINE_BYTES:
            yield unterminated  # The consumer rejects this oversized line as corrupt, and stops iterating.
        if not chunk:
            return offset - len(unterminated)


def _is_segment_finished(path: Path, directory: Path | None, inode: int) -> bool:
    """Return whether a segment was removed, replaced or superseded, and so will not grow."""
    with suppress(OSError):
        newer = directory is not None and any(_is_newer(segment, path) for segment in list_segments(directory))
        return newer or path.stat().st_ino != inode
    return True


def _has_line_prefix(raw: bytes) -> bool:
    return any(prefix in raw for prefix in _LINE_PREFIXES)
