"""Edit, shrink and bisect an in-memory event log.

Each experiment replays the events from the log's base state. Edits change everything after them, so recorded state
hashes and command outcomes are ignored. Throughout, `placed` means events with their log indexes, not model placement.
"""

import math
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain

from exo_cli.engine.core.events import Event
from exo_cli.engine.core.invariants.checker import InvariantChecker
from exo_cli.engine.core.invariants.deadlock import check_deadlocks
from exo_cli.engine.core.invariants.findings import Finding, Findings, Key, get_finding_key
from exo_cli.engine.core.reducer import fold_event
from exo_cli.engine.core.replay.history import IndexedEvent, iter_related_entities
from exo_cli.engine.core.state import State

MAX_SHRINK_ROUNDS = 20_000


@dataclass(slots=True)
class InMemoryLog:
    """A log's base state, its events (`placed`), and the snapshots that its node installed in mid-log (`adopted`).

    Each snapshot is keyed by the index of the following event. `timed` is whether the events have timestamps.
    A window lacks the events before its first, and `base` may lack their entities.
    """

    timed: bool = True
    is_window: bool = False
    base: State = field(default_factory=State)
    placed: list[IndexedEvent] = field(default_factory=list[IndexedEvent])
    adopted: dict[int, State] = field(default_factory=dict[int, State])
    _last_state: State | None = None

    def observe(self, state: State, placed: IndexedEvent, _size: int) -> None:
        """Append the event `placed`. `state` is the state before the event, and is saved if a replay will need it.

        The log reader calls this for each event, and also passes the event's size in bytes, which is not needed here.
        """
        is_first_event = not self.placed
        if is_first_event:
            self.base = state.copy()
        elif state is not self._last_state:
            # The reader updates one state object in place, so a different object is a newly installed snapshot.
            self.adopted[placed.index] = state.copy()
        self._last_state = state
        self.placed.append(placed)

    def apply_event(self, state: State, placed: IndexedEvent) -> State:
        """Apply an event and return the result: `state` mutated in place, or a copy of an intervening snapshot."""
        if (snapshot := self._find_snapshot_before(state, placed.index)) is not None:
            state = snapshot.copy()
        fold_event(state, placed.event, placed.index, placed.at if self.timed else None)
        state.index = placed.index
        return state

    def _find_snapshot_before(self, state: State, index: int) -> State | None:
        """Return the snapshot to install before the event at `index`, if any. Inserted events repeat an index."""
        return self.adopted.get(index) if state.index < index else None

    def check_invariants(self, placed: Sequence[IndexedEvent]) -> Findings:
        """Replay the events in `placed`, such as an edited copy of this log's, and return the invariant violations.

        Where the node installed a snapshot, the log may skip events, so the replay continues from that snapshot.
        """
        state = self.base.copy()
        findings = Findings()
        checker = InvariantChecker(state, findings, timed=self.timed)
        if self.is_window:
            checker.limit_view(state, 0)
        for entry in placed:
            if (snapshot := self._find_snapshot_before(state, entry.index)) is not None:
                state = snapshot.copy()
                checker.install_snapshot(state)
            # An inserted event repeats an existing index, so shift later events to keep the indexes increasing.
            index = max(state.index + 1, entry.index)
            at = entry.at if self.timed else None
            affected_entities = checker.before_apply(state, entry.event, index=index, at=at)
            fold_event(state, entry.event, index, at)
            checker.after_apply(state, affected_entities, entry.event, index=index, at=at)
            state.index = index
        checker.finish(state)
        last_at = placed[-1].at if placed and self.timed else None
        check_deadlocks(checker, state, last_at, timed=self.timed)
        return findings

    def apply_edits(self, without: Sequence[int], added: Sequence[tuple[int, Event]]) -> list[IndexedEvent]:
        """Return the events with the `without` indexes removed and each `added` event inserted before its index.

        An index one past the last record appends the event.
        """
        removed_indexes = set(without)
        insertions: dict[int, list[Event]] = {}
        for index, event in added:
            insertions.setdefault(index, []).append(event)
        result: list[IndexedEvent] = []
        for entry in self.placed:
            result += [IndexedEvent(entry.index, event, entry.at) for event in insertions.get(entry.index, ())]
            if entry.index not in removed_indexes:
                result.append(entry)
        end_index = (self.placed[-1].index if self.placed else self.base.index) + 1
        last_at = self.placed[-1].at if self.placed else None
        return result + [IndexedEvent(end_index, event, last_at) for event in insertions.get(end_index, ())]


@dataclass(frozen=True, slots=True)
class EditResult:
    """An edited log's findings, and those the edit removed or introduced (compared by kind and ID)."""

    findings: Findings
    vanished: list[Finding]
    new: list[Finding]


def evaluate_edit(log: InMemoryLog, edited: Sequence[IndexedEvent]) -> EditResult:
    """Check the original and edited logs and compare their findings."""
    before = log.check_invariants(log.placed)
    after = log.check_invariants(edited)
    original_keys = set(map(get_finding_key, before.sorted_by_index()))
    edited_keys = set(map(get_finding_key, after.sorted_by_index()))
    vanished = [finding for finding in before.sorted_by_index() if get_finding_key(finding) not in edited_keys]
    new = [finding for finding in after.sorted_by_index() if get_finding_key(finding) not in original_keys]
    return EditResult(after, vanished, new)


def get_finding_signature(finding: Finding) -> tuple[Key, str]:
    """Return a finding's key and explanation with record indexes masked, so it is stable under shrinking."""
    return get_finding_key(finding), re.sub(r"\brecord [0-9]+", "record N", finding.why)


def minimize_events(log: InMemoryLog, finding: Finding) -> list[IndexedEvent]:
    """Return a 1-minimal list of events that reproduces a finding's signature (its kind, ID and explanation).

    Narrow the log to related events first, so the search cost is independent of its length, then apply delta debugging
    (Zeller and Hildebrandt 2002).

    Raises:
        KeyError: the log does not reproduce the finding.
    """
    signature = get_finding_signature(finding)

    def reproduces(entries: Sequence[IndexedEvent]) -> bool:
        return signature in map(get_finding_signature, log.check_invariants(entries).sorted_by_index())

    all_events = log.placed
    for events in chain(_iter_candidate_subsets(log, finding.id), [all_events]):
        if reproduces(events):
            return _delta_debug(events, reproduces)
    raise KeyError(signature)


def _iter_candidate_subsets(log: InMemoryLog, target_id: str) -> Iterator[list[IndexedEvent]]:
    """Yield three growing subsets of the log's events around the entity `target_id`.

    Each event mentions some entities, and is mainly about the first. The target's neighborhood is the target itself,
    plus the instances and nodes that any event mentions together with the target.
    """
    state = log.base.copy()
    neighborhood = {target_id, *target_id.split("/", 1)}  # A download's ID is NODE/MODEL.
    mentions: list[tuple[IndexedEvent, list[str]]] = []  # Each event, with the IDs of the entities that it mentions.
    for entry in log.placed:  # All of the log's events.
        entities = list(iter_related_entities(state, entry.event))
        ids = [entity_id for _, entity_id in entities]
        mentions.append((entry, ids))
        if target_id in ids:
            neighborhood.update(entity_id for entity_type, entity_id in entities if entity_type in {"instance", "node"})
        fold_event(state, entry.event, entry.index, entry.at)
    yield [entry for entry, ids in mentions if target_id in ids]
    # Add the events that are mainly about the neighborhood, and finally all events that mention the neighborhood.
    yield [entry for entry, ids in mentions if target_id in ids or (ids and ids[0] in neighborhood)]
    yield [entry for entry, ids in mentions if neighborhood.intersection(ids)]


def _delta_debug(
    entries: Sequence[IndexedEvent], reproduces: Callable[[Sequence[IndexedEvent]], bool]
) -> list[IndexedEvent]:
    """Remove chunks of entries while the rest still reproduces, halving the chunks whenever none can be removed."""
    remaining = list(entries)
    n_chunks = 2
    for _ in range(MAX_SHRINK_ROUNDS):
        chunk_size = max(1, math.ceil(len(remaining) / n_chunks))
        starts = range(0, len(remaining), chunk_size)
        complements = (remaining[:start] + remaining[start + chunk_size :] for start in starts)
        reduced = next(filter(reproduces, complements), None)
        if reduced is not None:
            remaining = reduced
            n_chunks = max(2, n_chunks - 1)  # One chunk is gone, and the others keep their size.
        elif chunk_size > 1:
            n_chunks = min(len(remaining), n_chunks * 2)
        else:
            break  # No single entry can be removed.
    return remaining


def find_first_index(log: InMemoryLog, predicate: Callable[[State], bool]) -> int | None:
    """Return the index of the first record after which the state satisfies `predicate`, if any."""
    state = log.base.copy()
    for entry in log.placed:
        state = log.apply_event(state, entry)
        if predicate(state):
            return entry.index
    return None
