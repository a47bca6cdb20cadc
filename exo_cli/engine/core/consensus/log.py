"""The sequencer: records that arrive in any order, twice or not at all, come out once and in order of index.

Consensus: who gives events their places, and in which term.

A term has one master, and begins with a TermStarted record. Terms only grow. Within an epoch the voters see to that,
one vote a term (see `election`); who begins without them begins an epoch of its own, with terms above all before. So
records with the same index and term are the same everywhere, and so is everything before them.

What a master's own disk holds counts: it is applied and published. Who else has it is known a moment later; a record
that nobody else had when its master was lost may be undone, and then whoever had it takes the new master's state.
Records that are proposed but not durable yet are the tentative tail, on top of which the master decides.
"""

from collections.abc import Iterable
from datetime import datetime

from exo_cli.engine.core.events import By, Event, Record


class Consensus:
    """The order of the log of one node: its term, its role, and the tail that is not durable yet."""

    def __init__(self, node_id: str, term: int, last_index: int) -> None:
        """Begin as a follower behind (term, last_index)."""
        self.node_id = node_id
        self.term = term
        self.is_master = False
        self.last_index = last_index
        self.tail: list[Record] = []

    def take_over(self, term: int) -> None:
        """Begin a term as its master."""
        assert term > self.term, f"term {term} does not follow {self.term}"
        self.term, self.is_master = term, True

    def step_down(self) -> None:
        """Somebody else is master."""
        assert not self.tail, "nothing is under way between two steps"
        self.is_master = False

    def propose(self, events: Iterable[Event], by: By, at: datetime, cause: int | None = None) -> list[Record]:
        """Give events their places at the end of the tail."""
        assert self.is_master, "only the master gives places to events"
        # As fine as it is written, so that who applies it now and who reads it later have the same state.
        at = at.replace(microsecond=at.microsecond // 1000 * 1000)
        records: list[Record] = []
        for event in events:
            self.last_index += 1
            records.append(Record(index=self.last_index, term=self.term, at=at, by=by, cause=cause, event=event))
        self.tail += records
        return records

    def accept(self, records: list[Record]) -> None:
        """Put records of the master at the end of the tail."""
        for record in records:
            assert record.index == self.last_index + 1, f"record {record.index} does not follow {self.last_index}"
            self.last_index = record.index
            self.term = max(self.term, record.term)
        self.tail += records

    def appended(self, upto: int) -> list[Record]:
        """The records that became durable."""
        done = [record for record in self.tail if record.index <= upto]
        self.tail = self.tail[len(done) :]
        return done

    def drop_tail(self) -> list[Record]:
        """The tail could not be written: take its places back."""
        lost, self.tail = self.tail, []
        self.last_index -= len(lost)
        return lost

    def adopt(self, term: int, last_index: int) -> None:
        """Follow another history from a snapshot on."""
        self.is_master = False
        self.term, self.last_index, self.tail = term, last_index, []


WAITING_MAX = 4096


class Sequencer:
    """Buffers what came too early, ignores what is known, and knows what is missing."""

    def __init__(self, next_index: int) -> None:
        """`next_index` is the first one that has not come out yet."""
        self.next_index = next_index
        self._early: dict[int, Record] = {}

    def offer(self, records: Iterable[Record]) -> list[Record]:
        """Take records and give out all that now follow without a gap."""
        for record in records:
            is_new = record.index >= self.next_index and record.index not in self._early
            if is_new and (len(self._early) < WAITING_MAX or record.index == self.next_index):
                self._early[record.index] = record
        ready: list[Record] = []
        while self.next_index in self._early:
            ready.append(self._early.pop(self.next_index))
            self.next_index += 1
        return ready

    def missing(self, head: int) -> int | None:
        """The first index to ask for, given the head of the master's log; None when nothing is missing."""
        return self.next_index if head >= self.next_index else None

    def reset(self, next_index: int) -> None:
        """Begin again behind a snapshot."""
        self.next_index = next_index
        self._early = {index: record for index, record in self._early.items() if index >= next_index}
