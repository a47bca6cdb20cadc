"""The event log interface. The disk and in-memory logs pass the same contract tests."""

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Sequence

    from exo_cli.engine.core.events import Record
    from exo_cli.engine.core.protocol.log_format import SegmentFooter, SegmentHeader
    from exo_cli.engine.log.times import Stamp


class EventLog(Protocol):
    """A node's ordered, single-writer event log, on disk or in memory."""

    header: SegmentHeader
    """The header of the newest segment, with the snapshot that its records apply to."""

    @property
    def last_index(self) -> int:
        """Index of the last record, or the header's base index if there are no records (-1 in a new log)."""

    @property
    def first_index(self) -> int:
        """Index of the oldest readable record, or of the next record if the log is empty."""

    def append(self, records: Sequence[Record]) -> None:
        """Append a batch atomically and durably, with one fdatasync.

        Raises:
            OSError: the write failed and was rolled back.
        """

    def read(self, first_index: int, *, limit_bytes: int = 1 << 20) -> list[Record]:
        """Return about `limit_bytes` of records starting at `first_index`, at least one if any exist.

        Raises:
            NotFoundError: the log starts after `first_index`.
            BadDataError: the log was corrupted after it was opened.
        """

    def term_at(self, index: int) -> int | None:
        """Return the term at `index`, or None outside [first_index - 1, last_index]. Raises BadDataError."""

    def list_stamps(self) -> list[Stamp]:
        """Return the index and time of the readable records, or of a `StampSample` of them, in order."""

    @property
    def is_full(self) -> bool:
        """Whether the newest segment is due for rotation."""

    def rotate(self, header: SegmentHeader) -> None:
        """Start a new segment from a snapshot taken at the last record. The oldest segments may be deleted.

        Raises:
            OSError: rotation failed; the current segment stays in use.
        """

    def restart(self, header: SegmentHeader) -> None:
        """Reset the log to a snapshot that shares no history with it. Existing segments move to `abandoned/`."""

    def repair(self, common_index: int, records: Sequence[Record], header: SegmentHeader) -> None:
        """Atomically replace the records after `common_index` with `records`, and start a segment at `header`.

        If the records end before the snapshot, `read` serves only what follows the gap.
        """

    def close(self, closing: SegmentFooter | None = None) -> None:
        """Write the closing line (the final state hash), if any, and release the file and its lock."""
