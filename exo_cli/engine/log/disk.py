"""The durable event log writer, for use by one process and one thread at a time.

A new segment is staged in a temporary file and renamed into place. A leftover `restart.tmp` means a crash interrupted
the move of old segments to `abandoned/`; the next open completes it.

A repair stages the rewritten segment as `<segment>.repaired`, then the next segment as `repair.tmp`, which commits it.
The next open completes a committed repair and discards any other.
"""

import time
from collections.abc import Callable, Sequence
from pathlib import Path

from exo_cli.engine.core.errors import BadDataError, NotFoundError
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.protocol.log_format import (
    MAX_LOG_LINE_BYTES,
    BadLineError,
    SegmentFooter,
    SegmentHeader,
    SegmentLine,
    decode_line,
    encode_footer,
    encode_header,
    encode_record,
)
from exo_cli.engine.log.reader import REPAIR_MARKER, ScannedLine, TornTail, list_segments, scan_log
from exo_cli.engine.log.segment import (
    LogLimits,
    Segment,
    SegmentWriter,
    clean_up_compression,
    compact_segments,
    uncompressed_bytes,
    write_durably,
)
from exo_cli.engine.log.sources import ZSTD_SUFFIX
from exo_cli.engine.log.times import Stamp
from exo_cli.engine.system.filesystem.files import sync_path
from exo_cli.engine.system.home.paths import PidLock, is_missing

_NEW_SEGMENT_TMP = "new.tmp"
_RESET_TMP = "restart.tmp"
_REPAIRED_SUFFIX = ".repaired"


class DiskLog:
    """An `EventLog` backed by a directory of segments."""

    header: SegmentHeader
    last_index: int
    last_term: int

    def __init__(self, directory: Path, *, sync: bool = True, limits: LogLimits | None = None) -> None:
        """Lock the directory without reading it. Use `open_or_create` instead."""
        self.directory = directory
        self.limits = limits or LogLimits()
        self.warnings: list[str] = []
        self.was_closed = False  # whether it ended with a closing line when it was opened
        self._sync = sync
        self._segments: list[Segment] = []
        self._writer: SegmentWriter | None = None
        self._lock = PidLock(directory / "lock", f"the log {directory}", "exo node stop")

    @classmethod
    def open_or_create(
        cls,
        directory: Path,
        header_factory: Callable[[], SegmentHeader],
        *,
        visit: Callable[[SegmentLine], None] | None = None,
        sync: bool = True,
        limits: LogLimits | None = None,
    ) -> DiskLog:
        """Open the log in `directory`, or create one with a header from `header_factory`.

        A torn tail is truncated and reported in `warnings`. `visit` receives every line of the newest segment, header
        first, so the caller can rebuild the state in the same pass.

        Raises:
            BadDataError: the log is corrupt, has an unknown event or uses a newer format.
            ConflictError: another process has the log open.
            OSError: the log is not writable.
        """
        log = cls(directory, sync=sync, limits=limits)
        try:
            log._load(header_factory, visit or (lambda _line: None))
        except BaseException:
            log.close()
            raise
        return log

    @property
    def first_index(self) -> int:
        return self._segments[0].first_index

    def append(self, records: Sequence[Record]) -> None:
        """Append a batch atomically and durably. On OSError, nothing is written."""
        if not records:
            return
        lines = [encode_record(record) for record in records]
        for index, (record, line) in enumerate(zip(records, lines, strict=True), self.last_index + 1):
            assert record.index == index, f"record {record.index} is out of order, expected {index}"
            assert len(line) <= MAX_LOG_LINE_BYTES, f"record {index} exceeds the line limit: {len(line)} bytes"
        assert self._writer is not None, "the log is closed"
        offset = self._writer.end_offset
        self._writer.write(b"".join(lines))
        for record, line in zip(records, lines, strict=True):
            self._segments[-1].index_record(record.index, offset, record.at)
            offset += len(line)
            self.last_index, self.last_term = record.index, record.term

    def read(self, first_index: int, *, limit_bytes: int = 1 << 20) -> list[Record]:
        """Return about `limit_bytes` of records from `first_index` on, across segments. See `EventLog.read`."""
        if first_index < self.first_index:
            raise NotFoundError(f"the log {self.directory} begins at record {self.first_index}, not at {first_index}")
        records: list[Record] = []
        next_index = first_index
        remaining_bytes = limit_bytes
        last_indexes = [following.first_index - 1 for following in self._segments[1:]] + [self.last_index]
        for segment, last_index in zip(self._segments, last_indexes, strict=True):
            if segment.first_index <= next_index <= last_index and remaining_bytes > 0:
                batch, bytes_read = segment.read(next_index, last_index, remaining_bytes)
                records += batch
                remaining_bytes -= bytes_read
                next_index += len(batch)
        return records

    def term_at(self, index: int) -> int | None:
        """Return the term at `index`, or None outside [first_index - 1, last_index]. Raises BadDataError."""
        if index == self.last_index:
            return self.last_term
        if index == self.first_index - 1:  # This is the position of the oldest segment's snapshot.
            header = self._segments[0].read_header()
            return header.base_term if header else None
        if index < self.first_index:
            return None
        records = self.read(index, limit_bytes=1)  # The smallest limit still returns one record.
        return records[0].term if records else None

    def list_stamps(self) -> list[Stamp]:
        return [stamp for segment in self._segments for stamp in segment.list_stamps()]

    @property
    def is_full(self) -> bool:
        """Whether the newest segment has reached its size limit and holds at least one record."""
        at_limit = self._writer is not None and self._writer.end_offset >= self.limits.segment_bytes
        return at_limit and self.last_index > self.header.base_index

    def rotate(self, header: SegmentHeader) -> None:
        """Start a new segment from a snapshot taken at the last record, then compress and prune old segments.

        Raises:
            OSError: rotation failed; the current segment stays in use.
        """
        assert header.base_index == self.last_index, "segments must be contiguous"
        assert self._writer is not None, "the log is closed"
        self._writer.remove_failed_tail()
        self._stage_segment(_NEW_SEGMENT_TMP, header)
        self._activate_segment(_NEW_SEGMENT_TMP, header)
        self._compact()

    def _compact(self) -> None:
        self.warnings += compact_segments(self.directory, self.limits)
        self._segments = [segment for segment in self._segments if not is_missing(segment.path)]

    def restart(self, header: SegmentHeader) -> None:
        """Reset the log to a snapshot, moving existing segments to `abandoned/<time>-<term>-<index>/`.

        Raises:
            OSError: the reset failed. If the move had not started, nothing changed. Otherwise the log is unusable
                until it is reopened, which completes the move.
        """
        assert self._writer is not None, "the log is closed"
        self._stage_segment(_RESET_TMP, header)
        try:
            self._discard_repair()
            self._archive_segments(f"{self.last_term}-{self.last_index}")
            self._activate_segment(_RESET_TMP, header)
        except OSError:
            self._writer.is_broken = True
            raise
        del self._segments[:-1]

    def repair(self, common_index: int, records: Sequence[Record], header: SegmentHeader) -> None:
        """Atomically replace the records after `common_index` with `records`, and start a segment with `header`.

        The originals of the changed segments move to `abandoned/`.

        `header` holds a state snapshot, and `records` normally lead up to that snapshot. If they stop short, the log
        has a gap. The segments before the gap stay on disk for replay, but `read` no longer serves them.

        Raises:
            OSError: the repair failed. A failure before the commit leaves the log unchanged. A failure after the commit
                leaves the log unusable until it is reopened or restarted.
        """
        assert self._writer is not None, "the log is closed"
        assert self.first_index - 1 <= common_index <= self.last_index, "the shared position must be in the log"
        self._discard_repair()
        changes_records = bool(records) or common_index < self.last_index
        if changes_records:
            self._stage_rewritten_segment(common_index, records)
        self._stage_segment(REPAIR_MARKER, header)  # This commits the repair.
        try:
            self._complete_repair(header, archive_suffix=f"{self.last_term}-{self.last_index}")
        except OSError:
            self._writer.is_broken = True
            raise
        # Frequent repairs could keep every segment below the size that triggers rotation and compaction.
        max_uncompressed_bytes = 2 * self.limits.segment_bytes  # Compaction leaves two segments uncompressed.
        if uncompressed_bytes(self.directory) > max_uncompressed_bytes:
            self._compact()

    def _stage_rewritten_segment(self, common_index: int, records: Sequence[Record]) -> None:
        """Stage a copy of the segment in which the logs diverge, with `records` in place of its divergent tail."""
        divergence_index = common_index + 1
        segment = next(segment for segment in reversed(self._segments) if segment.first_index <= divergence_index)
        data = segment.read_prefix(common_index) + b"".join(map(encode_record, records))
        write_durably(segment.path.with_name(segment.path.name + _REPAIRED_SUFFIX), data)
        sync_path(self.directory)

    def _complete_repair(self, header: SegmentHeader, archive_suffix: str) -> None:
        """Apply a committed repair: archive the replaced segments, then move the staged ones into place."""
        sync_path(self.directory)
        for repaired in list(self.directory.glob(f"*{_REPAIRED_SUFFIX}")):
            original = repaired.with_suffix("")
            self._archive_segments(archive_suffix, first_name=original.name)
            repaired.rename(original)
            sync_path(self.directory)
        self._activate_segment(REPAIR_MARKER, header)
        self._find_readable_segments()

    def _discard_repair(self) -> None:
        for path in (self.directory / REPAIR_MARKER, *self.directory.glob(f"*{_REPAIRED_SUFFIX}")):
            path.unlink(missing_ok=True)

    def _find_readable_segments(self) -> None:
        """Set `_segments` to the uncompressed segments on disk that follow the last gap in the record indexes."""
        segments = [Segment(path) for path in list_segments(self.directory) if path.suffix != ZSTD_SUFFIX]
        for position in reversed(range(1, len(segments))):
            if segments[position].follows_gap(segments[position - 1]):
                segments = segments[position:]
                break
        self._segments = segments

    def close(self, closing: SegmentFooter | None = None) -> None:
        """Write the closing line (best effort) and release the file and lock. Idempotent."""
        if self._writer is not None:
            if closing is not None:
                assert closing.index == self.last_index, "the closing line must refer to the last record"
                try:
                    self._writer.write(encode_footer(closing))
                except OSError as error:
                    self.warnings.append(f"cannot write the closing line to {self._writer.path}: {error.strerror}")
            self._writer.close()
            self._writer = None
        self._lock.release()

    def _load(self, header_factory: Callable[[], SegmentHeader], visit: Callable[[SegmentLine], None]) -> None:
        """Recover from any interrupted operation, then open the newest segment or create the first one."""
        (self.directory / _NEW_SEGMENT_TMP).unlink(missing_ok=True)
        clean_up_compression(self.directory)
        self._resume_repair()
        self._resume_reset()
        self._find_readable_segments()
        while self._segments:
            if self._load_newest_segment(visit):
                return
            # The header is incomplete, so no record in this segment was acknowledged.
            self._segments.pop().path.unlink()
        header = header_factory()
        self._stage_segment(_NEW_SEGMENT_TMP, header)
        self._activate_segment(_NEW_SEGMENT_TMP, header)
        visit(header)

    def _load_newest_segment(self, visit: Callable[[SegmentLine], None]) -> bool:
        """Scan the newest segment, cut any torn tail and open it for appending. Return False if it has no header."""
        segment = self._segments[-1]
        torn: TornTail | None = None
        has_header = False
        for entry in scan_log(segment.path):
            if isinstance(entry, TornTail):
                torn = entry
                self.warnings.append(str(entry))
            elif isinstance(entry, ScannedLine):
                self._index_entry(entry, segment, is_first=not has_header)
                has_header = True  # A segment's first line is its header.
                visit(entry.line)
        if not has_header:
            return False
        if self._writer is not None:
            self._writer.close()
        self._writer = SegmentWriter(segment.path, sync=self._sync)
        if torn:
            self._writer.truncate(torn.offset)
        return True

    def _index_entry(self, entry: ScannedLine, segment: Segment, *, is_first: bool) -> None:
        """Advance the log's position past a scanned line. Raises BadDataError if the line is out of order."""
        self.was_closed = isinstance(entry.line, SegmentFooter)
        match entry.line:
            case SegmentHeader(base_index=index) as header:
                if not is_first or index + 1 != segment.first_index:
                    raise _out_of_order_error(entry, "header belongs to another segment")
                self.header = header
                self.last_index, self.last_term = index, header.base_term
            case Record(index=index) as record:
                if index != self.last_index + 1:
                    raise _out_of_order_error(entry, f"expected record {self.last_index + 1}, got {index}")
                segment.index_record(index, entry.offset, record.at)
                self.last_index, self.last_term = index, record.term
            case SegmentFooter():
                pass

    def _read_staged_header(self, name: str) -> SegmentHeader | None:
        """Return the header in the staging file `name`, or None if the file is missing or incomplete."""
        try:
            data = (self.directory / name).read_bytes()
            line = decode_line(data)
        except FileNotFoundError, BadLineError:
            return None
        return line if isinstance(line, SegmentHeader) and data.endswith(b"\n") else None

    def _resume_repair(self) -> None:
        """Complete a repair that a crash interrupted after its commit, and discard any other."""
        if (header := self._read_staged_header(REPAIR_MARKER)) is not None:
            self.warnings.append(f"completed an interrupted repair of the log in {self.directory}")
            self._complete_repair(header, "interrupted")
        self._discard_repair()

    def _resume_reset(self) -> None:
        """Complete a log reset that a crash interrupted, or cancel the reset if its new segment is incomplete."""
        if (header := self._read_staged_header(_RESET_TMP)) is not None:
            self.warnings.append(f"completed an interrupted reset of the log in {self.directory}")
            self._archive_segments(suffix="interrupted")  # The old segments move to `abandoned/<time>-interrupted/`.
            self._activate_segment(_RESET_TMP, header)
        (self.directory / _RESET_TMP).unlink(missing_ok=True)

    def _archive_segments(self, suffix: str, first_name: str = "") -> None:
        """Move the segments from `first_name` onward to a new directory under `abandoned/`."""
        # Wall-clock time is used only to name the directory.
        name = f"{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{suffix}"
        target = self.directory / "abandoned" / name
        attempt = 1
        while target.exists():
            attempt += 1
            target = self.directory / "abandoned" / f"{name}.{attempt}"
        target.mkdir(parents=True)
        for path in list_segments(self.directory):
            if path.name >= first_name:
                path.rename(target / path.name)
        sync_path(target)
        sync_path(self.directory)

    def _stage_segment(self, name: str, header: SegmentHeader) -> None:
        line = encode_header(header)
        assert len(line) <= MAX_LOG_LINE_BYTES, f"the snapshot exceeds the line limit: {len(line)} bytes"
        write_durably(self.directory / name, line)

    def _activate_segment(self, staged_name: str, header: SegmentHeader) -> None:
        """Rename a staged segment into place and make it the one that is appended to."""
        path = self.directory / f"{header.base_index + 1:020}.log"
        (self.directory / staged_name).rename(path)
        sync_path(self.directory)
        if self._writer is not None:
            self._writer.close()
        self._writer = SegmentWriter(path, sync=self._sync)
        # The new segment replaces a previous one that has no records.
        older_segments = [segment for segment in self._segments if segment.path != path]
        self._segments = [*older_segments, Segment(path)]
        self.header = header
        self.last_index, self.last_term = header.base_index, header.base_term


def _out_of_order_error(entry: ScannedLine, reason: str) -> BadDataError:
    details: dict[str, object] = {"path": entry.path, "line": entry.number, "byte": entry.offset}
    location = f"{entry.path}: line {entry.number}, byte {entry.offset}"
    return BadDataError(f"{location}: {reason}", f"exo replay --check {quote(entry.path)}", details=details)
