"""The durable event log writer, for use by one process and one thread at a time.

A new segment is staged in a temporary file and renamed into place. A leftover `restart.tmp` means a crash interrupted
the move of old segments to `abandoned/`; the next open completes it.
"""

import time
from collections.abc import Callable, Sequence
from itertools import count
from pathlib import Path

from exo_cli.engine.core.errors import BadDataError, NotFoundError
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.protocol.log_format import (
    LINE_LIMIT_BYTES,
    BadLineError,
    Closing,
    Header,
    Line,
    decode_line,
    encode_closing,
    encode_header,
    encode_record,
)
from exo_cli.engine.log.reader import Entry, Torn, scan, segments_of
from exo_cli.engine.log.segment import Limits, Pen, Segment, make_folder_durable, sweep, tidy, write_file
from exo_cli.engine.log.sources import PACKED
from exo_cli.engine.system.paths import Lock

_NEW = "new.tmp"
_RESTART = "restart.tmp"


class DiskLog:
    """An `EventLog` backed by a directory of segments."""

    header: Header
    last_index: int
    last_term: int

    def __init__(self, folder: Path, *, sync: bool = True, limits: Limits | None = None) -> None:
        """Lock the directory without reading it. Use `open_or_create` instead."""
        self.folder = folder
        self.limits = limits or Limits()
        self.warnings: list[str] = []
        self._sync = sync
        self._segments: list[Segment] = []
        self._pen: Pen | None = None
        self._lock = Lock(folder / "lock", f"the log {folder}", "exo node stop")

    @classmethod
    def open_or_create(
        cls,
        folder: Path,
        header_factory: Callable[[], Header],
        *,
        visit: Callable[[Line], None] | None = None,
        sync: bool = True,
        limits: Limits | None = None,
    ) -> "DiskLog":
        """Open the log in `directory`, or create one with a header from `header_factory`.

        A torn tail is truncated and reported in `warnings`. `visit` receives every line of the newest segment, header
        first, so the caller can rebuild the state in the same pass.

        Raises:
            BadDataError: the log is corrupt, has an unknown event or uses a newer format.
            ConflictError: another process has the log open.
            OSError: the log is not writable.
        """
        log = cls(folder, sync=sync, limits=limits)
        try:
            log._load(header_factory, visit or (lambda _line: None))
        except BaseException:
            log.close()
            raise
        return log

    @property
    def first_index(self) -> int:
        """Index of the oldest readable record, or of the next record if the log is empty."""
        return self._segments[0].first_index

    def append(self, records: Sequence[Record]) -> None:
        """Append a batch atomically and durably. On OSError, nothing is written."""
        if not records:
            return
        lines = [encode_record(record) for record in records]
        for index, (record, line) in enumerate(zip(records, lines, strict=True), self.last_index + 1):
            assert record.index == index, f"record {record.index} is out of order, expected {index}"
            assert len(line) <= LINE_LIMIT_BYTES, f"record {index} exceeds the line limit: {len(line)} bytes"
        assert self._pen is not None, "the log is closed"
        offset = self._pen.end
        self._pen.write(b"".join(lines))
        for record, line in zip(records, lines, strict=True):
            self._segments[-1].mark(record.index, offset)
            offset += len(line)
            self.last_index, self.last_term = record.index, record.term

    def read(self, first_index: int, *, limit_bytes: int = 1 << 20) -> list[Record]:
        """Return about `limit_bytes` of records starting at `first_index`, at least one if any exist.

        Raises:
            NotFoundError: the log starts after `first_index`.
            BadDataError: the log was corrupted after it was opened.
        """
        if first_index < self.first_index:
            raise NotFoundError(f"the log {self.folder} begins at record {self.first_index}, not at {first_index}")
        records: list[Record] = []
        last_index = self.last_index
        for segment, newer in zip(self._segments, [*self._segments[1:], None], strict=True):
            end = last_index if newer is None else newer.first_index - 1
            if segment.first_index <= first_index <= end and limit_bytes > 0:
                batch, bytes_read = segment.read(first_index, end, limit_bytes)
                records += batch
                limit_bytes -= bytes_read
                first_index += len(batch)
        return records

    @property
    def is_full(self) -> bool:
        """Whether the newest segment has reached its size limit and holds at least one record."""
        at_limit = self._pen is not None and self._pen.end >= self.limits.segment_bytes
        return at_limit and self.last_index > self.header.base_index

    def rotate(self, header: Header) -> None:
        """Start a new segment from a snapshot taken at the last record, then compress and prune old segments.

        Raises:
            OSError: rotation failed; the current segment stays in use.
        """
        assert header.base_index == self.last_index, "segments must be contiguous"
        self._write_aside(_NEW, header)
        self._begin(_NEW, header)
        self.warnings += tidy(self.folder, self.limits)
        self._segments = [segment for segment in self._segments if segment.path.exists()]

    def restart(self, header: Header) -> None:
        """Reset the log to a snapshot, moving existing segments to `abandoned/<time>-<term>-<index>/`.

        Raises:
            OSError: the reset failed. If the move had not started, nothing changed. Otherwise the log is unusable
                until it is reopened, which completes the move.
        """
        assert self._pen is not None, "the log is closed"
        self._write_aside(_RESTART, header)
        try:
            self._abandon(f"{self.last_term}-{self.last_index}")
            self._begin(_RESTART, header)
        except OSError:
            self._pen.is_broken = True
            raise

    def close(self, closing: Closing | None = None) -> None:
        """Write the closing line (best effort) and release the file and lock. Idempotent."""
        if self._pen is not None:
            if closing is not None:
                assert closing.index == self.last_index, "the closing line must refer to the last record"
                try:
                    self._pen.write(encode_closing(closing))
                except OSError as error:
                    self.warnings.append(f"cannot write the closing line to {self._pen.path}: {error.strerror}")
            self._pen.close()
            self._pen = None
        self._lock.release()

    def _load(self, header_factory: Callable[[], Header], visit: Callable[[Line], None]) -> None:
        (self.folder / _NEW).unlink(missing_ok=True)
        sweep(self.folder)
        self._segments = [Segment(path) for path in segments_of(self.folder) if path.suffix != PACKED]
        self._resume_restart()
        while self._segments:
            if self._load_newest(visit):
                return
            # The header is incomplete, so no record in this segment was acknowledged.
            self._segments.pop().path.unlink()
        header = header_factory()
        self._write_aside(_NEW, header)
        self._begin(_NEW, header)
        visit(header)

    def _load_newest(self, visit: Callable[[Line], None]) -> bool:
        segment = self._segments[-1]
        torn: Torn | None = None
        has_header = False
        for entry in scan(segment.path):
            if isinstance(entry, Torn):
                torn = entry
                self.warnings.append(str(entry))
            elif isinstance(entry, Entry):
                self._take(entry, segment, is_first=not has_header)
                has_header = True
                visit(entry.line)
        if has_header:
            self._pen = Pen(segment.path, sync=self._sync)
            if torn:
                self._pen.cut(torn.offset)
        return has_header

    def _take(self, seen: Entry, segment: Segment, *, is_first: bool) -> None:
        match seen.line:
            case Header(base_index=index) as header:
                if not is_first or index + 1 != segment.first_index:
                    raise _misplaced(seen, "header belongs to another segment")
                self.header, self.last_index, self.last_term = header, index, header.base_term
            case Record(index=index) as record:
                if index != self.last_index + 1:
                    raise _misplaced(seen, f"expected record {self.last_index + 1}, got {index}")
                segment.mark(index, seen.offset)
                self.last_index, self.last_term = index, record.term
            case Closing():
                pass

    def _resume_restart(self) -> None:
        staged_path = self.folder / _RESTART
        try:
            line = decode_line(staged_path.read_bytes())
        except FileNotFoundError:
            return
        except BadLineError:
            line = None
        if isinstance(line, Header):
            self.warnings.append(f"completed an interrupted reset of the log in {self.folder}")
            self._abandon("interrupted")
            self._begin(_RESTART, line)
        else:
            staged_path.unlink()

    def _abandon(self, what: str) -> None:
        # Wall-clock time is used only to name the directory.
        name = f"{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{what}"
        names = (name if n == 1 else f"{name}.{n}" for n in count(1))
        target = next(path for name in names if not (path := self.folder / "abandoned" / name).exists())
        target.mkdir(parents=True)
        for path in segments_of(self.folder):
            path.rename(target / path.name)
        make_folder_durable(target)
        self._segments.clear()

    def _write_aside(self, name: str, header: Header) -> None:
        line = encode_header(header)
        assert len(line) <= LINE_LIMIT_BYTES, f"the snapshot exceeds the line limit: {len(line)} bytes"
        write_file(self.folder / name, line)

    def _begin(self, aside: str, header: Header) -> None:
        path = self.folder / f"{header.base_index + 1:020}.log"
        (self.folder / aside).rename(path)
        make_folder_durable(self.folder)
        if self._pen is not None:
            self._pen.close()
        self._pen = Pen(path, sync=self._sync)
        self._segments.append(Segment(path))
        self.header, self.last_index, self.last_term = header, header.base_index, header.base_term


def _misplaced(seen: Entry, what: str) -> BadDataError:
    details: dict[str, object] = {"path": seen.path, "line": seen.number, "byte": seen.offset}
    location = f"{seen.path}: line {seen.number}, byte {seen.offset}"
    return BadDataError(f"{location}: {what}", f"exo replay --check {seen.path}", details=details)
