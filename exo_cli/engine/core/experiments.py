"""Edit, shrink and bisect an in-memory event log.

Each experiment replays the events from the log's base state. Edits change everything after them, so recorded state
hashes and command outcomes are ignored.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain

from exo_cli.engine.core.events import Event
from exo_cli.engine.core.history import Placed, about
from exo_cli.engine.core.invariants.checker import Checks
from exo_cli.engine.core.invariants.deadlock import judge_standstill
from exo_cli.engine.core.invariants.findings import Finding, Findings, Key, key_of
from exo_cli.engine.core.reducer import fold_event
from exo_cli.engine.core.state import State

ROUNDS_MAX = 20_000


@dataclass(slots=True)
class Recorded:
    """A log's base state and events (`placed`). `timed` is whether the events have timestamps.

    `adopted` holds the snapshots installed by mid-log headers, keyed by the index of the following event.
    """

    timed: bool = True
    base: State = field(default_factory=State)
    placed: list[Placed] = field(default_factory=list[Placed])
    adopted: dict[int, State] = field(default_factory=dict[int, State])
    _folded: State | None = None

    def see(self, state: State, placed: Placed, _size: int) -> None:
        """Append an event. `state` is the state before it, and is copied if it is the base or a new snapshot."""
        if not self.placed:
            self.base = state.copy()
        elif state is not self._folded:
            self.adopted[placed.index] = state.copy()
        self._folded = state
        self.placed.append(placed)

    def fold(self, state: State, placed: Placed) -> State:
        """Apply an event and return the result: `state` mutated in place, or a copy of an intervening snapshot."""
        if (snapshot := self.adopted.get(placed.index)) is not None and state.index < placed.index:
            state = snapshot.copy()
        fold_event(state, placed.event, placed.index, placed.at if self.timed else None)
        state.index = placed.index
        return state

    def judge(self, placed: Sequence[Placed]) -> Findings:
        """Replay the given events from the base state and return the invariant violations."""
        state, findings = self.base.copy(), Findings()
        checker = Checks(state, findings, timed=self.timed)
        for entry in placed:
            if (snapshot := self.adopted.get(entry.index)) is not None and state.index < entry.index:
                state = snapshot.copy()
                checker.adopt(state)
            # An event keeps its index unless an insertion has shifted it.
            index = max(state.index + 1, entry.index)
            at = entry.at if self.timed else None
            affected = checker.before(state, entry.event, index, at)
            fold_event(state, entry.event, index, at)
            checker.after(state, affected, entry.event, index, at)
            state.index = index
        checker.end(state)
        last_at = placed[-1].at if placed and self.timed else None
        judge_standstill(findings, state, last_at, timed=self.timed)
        return findings

    def edited(self, without: Sequence[int], added: Sequence[tuple[int, Event]]) -> list[Placed]:
        """Return the events with the `without` indexes removed and each `added` event inserted before its index.

        An index one past the last record appends the event.
        """
        removed_indexes = set(without)
        insertions: dict[int, list[Event]] = {}
        for index, event in added:
            insertions.setdefault(index, []).append(event)
        result: list[Placed] = []
        for entry in self.placed:
            result += [Placed(entry.index, event, entry.at) for event in insertions.get(entry.index, ())]
            if entry.index not in removed_indexes:
                result.append(entry)
        end, at = (self.placed[-1].index + 1, self.placed[-1].at) if self.placed else (self.base.index + 1, None)
        return result + [Placed(end, event, at) for event in insertions.get(end, ())]


@dataclass(frozen=True, slots=True)
class Trial:
    """An edited log's findings, and those the edit removed or introduced (compared by kind and ID)."""

    findings: Findings
    vanished: list[Finding]
    new: list[Finding]


def tried(recorded: Recorded, edited: Sequence[Placed]) -> Trial:
    """Check the original and edited logs and compare their findings."""
    before, after = recorded.judge(recorded.placed), recorded.judge(edited)
    original_keys, edited_keys = set(map(key_of, before.in_order())), set(map(key_of, after.in_order()))
    return Trial(
        after,
        [finding for finding in before.in_order() if key_of(finding) not in edited_keys],
        [finding for finding in after.in_order() if key_of(finding) not in original_keys],
    )


def reason_of(finding: Finding) -> tuple[Key, str]:
    """Return a finding's key and explanation with record indexes masked, so it is stable under shrinking."""
    return key_of(finding), re.sub(r"\brecord [0-9]+", "record N", finding.why)


def shrunk(recorded: Recorded, finding: Finding) -> list[Placed]:
    """Return a 1-minimal list of events that reproduces a finding with the same explanation.

    Narrow the log to related events first, so the search cost is independent of its length, then apply delta debugging
    (Zeller and Hildebrandt 2002).

    Raises:
        KeyError: the log does not reproduce the finding.
    """
    signature = reason_of(finding)

    def shows(placed: Sequence[Placed]) -> bool:
        return signature in map(reason_of, recorded.judge(placed).in_order())

    for candidates in chain(_related(recorded, finding.id), [recorded.placed]):
        if shows(candidates):
            return _least(candidates, shows)
    raise KeyError(signature)


def _related(recorded: Recorded, name: str) -> Iterator[list[Placed]]:
    """Yield growing subsets of the events around an entity.

    Start with events that relate to it, add those whose subject is its instance or node, then all that relate to those.
    """
    state = recorded.base.copy()
    related_ids = {name, *name.split("/", 1)}
    ids_by_entry: list[tuple[Placed, list[str]]] = []
    for entry in recorded.placed:
        entities = list(about(state, entry.event))
        ids_by_entry.append((entry, [entity_id for _, entity_id in entities]))
        if name in ids_by_entry[-1][1]:
            related_ids.update(entity_id for entity_type, entity_id in entities if entity_type in {"instance", "node"})
        fold_event(state, entry.event, entry.index, entry.at)
    yield [entry for entry, ids in ids_by_entry if name in ids]
    yield [entry for entry, ids in ids_by_entry if name in ids or (ids[:1] and ids[0] in related_ids)]
    yield [entry for entry, ids in ids_by_entry if not related_ids.isdisjoint(ids)]


def _least(placed: Sequence[Placed], shows: Callable[[Sequence[Placed]], bool]) -> list[Placed]:
    remaining, n_chunks = list(placed), 2
    for _ in range(ROUNDS_MAX):
        chunk_size = max(1, -(-len(remaining) // n_chunks))
        for start in range(0, len(remaining), chunk_size):
            candidate = remaining[:start] + remaining[start + chunk_size :]
            if shows(candidate):
                remaining, n_chunks = candidate, max(2, n_chunks - 1)
                break
        else:
            if chunk_size == 1:
                return remaining
            n_chunks = min(len(remaining), n_chunks * 2)
    return remaining


def first_index(recorded: Recorded, holds: Callable[[State], bool]) -> int | None:
    """Return the index of the first record after which the state satisfies `predicate`, if any."""
    state = recorded.base.copy()
    for entry in recorded.placed:
        state = recorded.fold(state, entry)
        if holds(state):
            return entry.index
    return None
