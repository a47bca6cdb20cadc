"""The in-memory log position of a replica, and reordering of received records.

Each term has one master and starts with a `TermStarted` record. Terms only increase: within an epoch by one vote per
term (see `election`), and without a quorum by starting a higher epoch. This gives Raft's log matching property: two
logs that have a record with the same index and term are identical up to it.

Unlike in Raft, a record is applied and published as soon as it is durable on the master. If the master is lost before
replicating it, the record may be rolled back, and nodes that have it install the new master's snapshot.
"""

from collections.abc import Iterable
from datetime import datetime

from exo_cli.engine.core.events import By, Event, Record


class ReplicaLog:
    """A node's term, role and last index, and the `unstable` records that are not yet durable."""

    def __init__(self, node_id: str, term: int, last_index: int) -> None:
        self.node_id = node_id
        self.term = term
        self.is_master = False
        self.last_index = last_index
        self.unstable: list[Record] = []

    def become_master(self, term: int) -> None:
        assert term > self.term, f"term {term} does not follow {self.term}"
        self.term = term
        self.is_master = True

    def step_down(self) -> None:
        assert not self.unstable, "cannot step down with unstable records"
        self.is_master = False

    def propose(self, events: Iterable[Event], by: By, at: datetime, cause: int | None = None) -> list[Record]:
        """Assign the next indexes to events and append them as unstable records."""
        assert self.is_master, "only the master can propose events"
        # Truncate to the stored precision (milliseconds), so that replay reproduces the live state.
        at = at.replace(microsecond=at.microsecond // 1000 * 1000)
        records: list[Record] = []
        for event in events:
            self.last_index += 1
            records.append(Record(index=self.last_index, term=self.term, at=at, by=by, cause=cause, event=event))
        self.unstable += records
        return records

    def append(self, records: list[Record]) -> None:
        """Append the master's records as unstable records, and adopt their term if it is higher."""
        for record in records:
            assert record.index == self.last_index + 1, f"record {record.index} does not follow {self.last_index}"
            self.last_index = record.index
            self.term = max(self.term, record.term)
        self.unstable += records

    def mark_durable(self, last_index: int) -> list[Record]:
        """Remove and return the unstable records up to `last_index`."""
        durable = [record for record in self.unstable if record.index <= last_index]
        self.unstable = self.unstable[len(durable) :]
        return durable

    def drop_unstable(self) -> list[Record]:
        """Roll back and return the unstable records after a failed append."""
        dropped = self.unstable
        self.unstable = []
        self.last_index -= len(dropped)
        return dropped

    def restore(self, term: int, last_index: int) -> None:
        self.is_master = False
        self.term = term
        self.last_index = last_index
        self.unstable = []


MAX_BUFFERED_RECORDS = 4096


class ReorderBuffer:
    """Delivers out-of-order and duplicated records exactly once, in index order."""

    def __init__(self, next_index: int) -> None:
        self.next_index = next_index
        self._buffered: dict[int, Record] = {}

    def offer(self, records: Iterable[Record]) -> list[Record]:
        """Buffer records, and return those that can now be delivered without a gap."""
        for record in records:
            is_new = record.index >= self.next_index and record.index not in self._buffered
            # A full buffer still takes the next record, or it could never drain.
            if is_new and (len(self._buffered) < MAX_BUFFERED_RECORDS or record.index == self.next_index):
                self._buffered[record.index] = record
        ready: list[Record] = []
        while self.next_index in self._buffered:
            ready.append(self._buffered.pop(self.next_index))
            self.next_index += 1
        return ready

    def first_missing_index(self, head: int) -> int | None:
        """Return the first index to request given the master's `head`, or None if caught up."""
        return self.next_index if head >= self.next_index else None

    def reset(self, next_index: int) -> None:
        """Restart delivery at `next_index` and discard buffered records before it."""
        self.next_index = next_index
        self._buffered = {index: record for index, record in self._buffered.items() if index >= next_index}
