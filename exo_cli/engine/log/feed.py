"""Reads the log for one client, and fails instead of continuing on a history that the client has not seen."""

from datetime import datetime
from itertools import islice

from exo_cli.engine.core.errors import ConflictError, NotFoundError
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.protocol.event_cursor import CURSOR_EXPIRED, EventCursor
from exo_cli.engine.core.state import State
from exo_cli.engine.log.contract import EventLog
from exo_cli.engine.log.repair import find_shared_position, iter_term_ends
from exo_cli.engine.log.times import TimeBoundary, find_start

READ_BATCH_BYTES = 1 << 17
"""Batches are small, because reads block appends."""
_SEARCH_BATCH_BYTES = 1 << 14
_MAX_EARLIER_TERMS = 8


def get_head(state: State) -> EventCursor:
    """Return the cursor of the last record that `state` reflects."""
    return EventCursor(state.index, state.term, state.cluster_id)


def locate_time(log: EventLog, since: datetime, now: datetime) -> TimeBoundary:
    """Return where the records from a time onward begin. Read only those between two of the log's sampled stamps."""
    stamps = dict(log.list_stamps())
    sampled_index = find_start(stamps.items(), since, now).last_index
    index = log.first_index if sampled_index is None else sampled_index + 1
    while index not in stamps and (records := log.read(index, limit_bytes=_SEARCH_BATCH_BYTES)):
        next_sampled = [record.index for record in records if record.index in stamps]
        stamps.update((record.index, record.at) for record in records)
        index = next_sampled[0] if next_sampled else records[-1].index + 1
    return find_start(sorted(stamps.items()), since, now)


class EventFeed:
    """The records after `cursor`. The log must not change during a call, and `head` is the node's applied position."""

    def __init__(self, cursor: EventCursor, log: EventLog, head: EventCursor) -> None:
        """Raise ConflictError if the log has another history than `cursor`, or NotFoundError if it starts later."""
        self.cursor = cursor
        self._term_ends = {cursor.term: cursor.last_index}
        self._check(log, head)
        if log.term_at(cursor.last_index) == cursor.term:  # The log can lag behind a snapshot.
            self._term_ends.update(islice(iter_term_ends(log, cursor.last_index), _MAX_EARLIER_TERMS))

    def read(self, log: EventLog, head: EventCursor) -> list[Record]:
        """Return the next batch and move past it. Raises the same errors as the constructor."""
        self._check(log, head)
        if self.cursor.last_index >= head.last_index:
            return []
        batch = log.read(self.cursor.last_index + 1, limit_bytes=READ_BATCH_BYTES)
        records = [record for record in batch if record.index <= head.last_index]
        for record in records:
            self._term_ends[record.term] = record.index
            self.cursor = EventCursor(record.index, record.term, head.cluster_id)
        return records

    def _check(self, log: EventLog, head: EventCursor) -> None:
        index, term, cluster_id = self.cursor
        hints = [Hint("exo state", "list again, and continue from that state")]
        details: dict[str, object] = {}
        if index >= 0 and cluster_id != head.cluster_id:
            reason = "this node is in another cluster"
        elif self.cursor == head or log.term_at(index) == term:
            return
        elif index + 1 < log.first_index:
            message = f"record {index + 1} is no longer retained: this node's log starts at {log.first_index}"
            raise NotFoundError(message, *hints, Hint("exo events", "prints all retained records"))
        elif shared := find_shared_position(log, self._term_ends):
            shared_cursor = EventCursor(*shared, cluster_id)
            reason = f"this node's log shares its history only up to {shared_cursor}"
            details["shared_cursor"] = str(shared_cursor)
            hints.append(Hint(f"exo events --after {shared_cursor}", "the events since the last shared record"))
        else:
            reason = "its record is not in this node's log, as after a partition"
        raise ConflictError(f"cursor {self.cursor} has expired: {reason}", *hints, code=CURSOR_EXPIRED, details=details)
