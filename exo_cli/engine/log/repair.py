"""Log repair: the history that accompanies a snapshot, so that a follower drops only its divergent suffix.

Two logs that share a record's index and term are identical up to that record (Raft, section 5.3). The follower sends
the last index of each of its terms. The master returns the last shared position and its own records from there to the
snapshot. The state always comes from the snapshot; the records only keep the history complete.
"""

from bisect import bisect_left
from collections.abc import Iterator, Mapping
from itertools import islice

from exo_cli.engine.core.events import Record
from exo_cli.engine.core.protocol.log_format import SegmentHeader, decode_lines, encode_record
from exo_cli.engine.core.protocol.messages import MAX_TERM_ENDS, GetSnapshot, LogRepair, Snapshot
from exo_cli.engine.log.contract import EventLog

MAX_REPAIR_BYTES = 2 << 20
"""Larger repairs are omitted, leaving a gap, because the snapshot must arrive within the request timeout."""


def build_snapshot_request(log: EventLog) -> GetSnapshot:
    """Build a snapshot request that describes the follower's log."""
    return GetSnapshot(term_ends=tuple(islice(iter_term_ends(log, log.last_index), MAX_TERM_ENDS)) or None)


def attach_repair(log: EventLog, request: GetSnapshot, snapshot: Snapshot) -> Snapshot:
    """Add to `snapshot` the last position that both logs share, if any, and the master's records after it."""
    shared = find_shared_position(log, dict(request.term_ends or ()))
    if shared is None:
        return snapshot
    index, term = shared
    index = min(index, snapshot.index)
    lines = _encode_records_between(log, index, snapshot.index)
    return snapshot.model_copy(update={"repair": LogRepair(index=index, term=term, lines=lines)})


def find_shared_position(log: EventLog, other_term_ends: Mapping[int, int]) -> tuple[int, int] | None:
    """Return the last (index, term) that `log` shares with another log, given the last index of each of its terms."""
    for term, end in islice(iter_term_ends(log, log.last_index), MAX_TERM_ENDS):
        if term in other_term_ends:
            return min(end, other_term_ends[term]), term
    return None


def _encode_records_between(log: EventLog, after_index: int, last_index: int) -> tuple[str, ...]:
    """Encode the records in (after_index, last_index]. Return () if some are gone or they exceed MAX_REPAIR_BYTES."""
    if after_index + 1 < log.first_index:
        return ()
    count = last_index - after_index
    records = log.read(after_index + 1, limit_bytes=MAX_REPAIR_BYTES)[:count]
    if len(records) != count:
        return ()
    return tuple(encode_record(record).decode() for record in records)


def verify_repair(log: EventLog, repair: LogRepair, header: SegmentHeader) -> list[Record] | None:
    """Return the records to append after the shared position, or None if the follower's log lacks that position.

    The list is empty unless the records are intact and lead exactly to the snapshot in `header`.
    """
    if repair.index > header.base_index or log.term_at(repair.index) != repair.term:
        return None
    decoded = decode_lines([line.encode() for line in repair.lines])
    records = [line for line in decoded if isinstance(line, Record)]
    has_expected_count = len(records) == header.base_index - repair.index
    is_consecutive = all(record.index == index for index, record in enumerate(records, repair.index + 1))
    return records if has_expected_count and is_consecutive else []


def iter_term_ends(log: EventLog, index: int) -> Iterator[tuple[int, int]]:
    """Yield (term, last index) from `index` back. Terms never decrease, so each boundary takes a binary search."""
    first = max(0, log.first_index - 1)  # The log also knows the term of the snapshot that it starts from.
    while index >= first:
        term = log.term_at(index)
        if term is None:
            return
        yield term, index
        # Find this term's first index. The one before it ends the previous term.
        term_start = bisect_left(range(index), term, lo=first, key=lambda probe: log.term_at(probe) or 0)
        index = term_start - 1
