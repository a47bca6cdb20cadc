"""A non-durable event log for simulation and tests.

It stores encoded lines, so records take the same round trip as on disk (which truncates times to milliseconds).
"""

from collections.abc import Sequence

from exo_cli.engine.core.errors import NotFoundError
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.protocol.log_format import (
    MAX_LOG_LINE_BYTES,
    SegmentFooter,
    SegmentHeader,
    decode_line,
    encode_record,
)
from exo_cli.engine.log.segment import LogLimits
from exo_cli.engine.log.times import Stamp, read_stamps


class MemoryLog:
    """An in-memory `EventLog`."""

    header: SegmentHeader
    last_term: int
    first_index: int
    _base_term: int
    _segment_bytes: int

    def __init__(self, header: SegmentHeader, *, limits: LogLimits | None = None) -> None:
        self.limits = limits or LogLimits()
        self.warnings: list[str] = []
        self.abandoned: list[list[bytes]] = []  # The encoded records that each `restart` or `repair` discarded.
        self.closing: SegmentFooter | None = None  # The footer line that was passed to `close`, if any.
        self._is_closed = False
        self._reset(header)

    @property
    def last_index(self) -> int:
        return self.first_index + len(self._lines) - 1

    def append(self, records: Sequence[Record]) -> None:
        lines = [encode_record(record) for record in records]
        for index, (record, line) in enumerate(zip(records, lines, strict=True), self.last_index + 1):
            assert record.index == index, f"record {record.index} is out of order, expected {index}"
            assert len(line) <= MAX_LOG_LINE_BYTES, f"record {index} exceeds the line limit: {len(line)} bytes"
        assert not self._is_closed, "the log is closed"
        self._lines += lines
        self._segment_bytes += sum(map(len, lines))
        if records:
            self.last_term = records[-1].term

    def read(self, first_index: int, *, limit_bytes: int = 1 << 20) -> list[Record]:
        """Return about `limit_bytes` of records from `first_index` on. See `EventLog.read`."""
        if first_index < self.first_index:
            raise NotFoundError(f"the in-memory log begins at record {self.first_index}, not at {first_index}")
        records: list[Record] = []
        for position in range(first_index - self.first_index, len(self._lines)):
            if limit_bytes <= 0:
                break
            line = self._lines[position]
            record = decode_line(line)
            assert isinstance(record, Record), "only records are stored"
            records.append(record)
            limit_bytes -= len(line)
        return records

    def term_at(self, index: int) -> int | None:
        if not self.first_index - 1 <= index <= self.last_index:
            return None
        return self._base_term if index < self.first_index else self.read(index, limit_bytes=1)[0].term

    def list_stamps(self) -> list[Stamp]:
        return [stamp for line in self._lines for stamp in read_stamps(line)]

    @property
    def is_full(self) -> bool:
        return self._segment_bytes >= self.limits.segment_bytes

    def rotate(self, header: SegmentHeader) -> None:
        """Start a new segment from a snapshot taken at the last record, retaining one previous segment."""
        assert header.base_index == self.last_index, "segments must be contiguous"
        # Drop the records before the segment that now ends. A segment's first record follows its `base_index`.
        retained = self.header
        new_first_index = retained.base_index + 1
        del self._lines[: new_first_index - self.first_index]
        self.first_index = new_first_index
        self._base_term = retained.base_term
        self.header = header
        self._segment_bytes = 0

    def restart(self, header: SegmentHeader) -> None:
        """Reset the log to a snapshot, moving existing lines to `abandoned`."""
        assert not self._is_closed, "the log is closed"
        self.abandoned.append(self._lines)
        self._reset(header)

    def repair(self, common_index: int, records: Sequence[Record], header: SegmentHeader) -> None:
        """Replace the records after `common_index` with `records`, and start a segment at `header`."""
        n_kept = common_index + 1 - self.first_index
        self.abandoned.append(self._lines[n_kept:])
        del self._lines[n_kept:]
        self.append(records)
        has_gap = self.last_index != header.base_index
        if has_gap:  # The records end before the snapshot, so the log starts again there.
            self._reset(header)
        else:
            self.header = header
            self.last_term = header.base_term
            self._segment_bytes = 0

    def close(self, closing: SegmentFooter | None = None) -> None:
        """Store the closing line and reject further writes."""
        if self._is_closed:
            return
        assert closing is None or closing.index == self.last_index, "the closing line must refer to the last record"
        self.closing = closing
        self._is_closed = True

    def _reset(self, header: SegmentHeader) -> None:
        self.header = header
        self.last_term = self._base_term = header.base_term
        self._lines: list[bytes] = []
        self.first_index = header.base_index + 1
        self._segment_bytes = 0
