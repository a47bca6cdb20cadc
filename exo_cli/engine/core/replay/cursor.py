"""Step forward and backward through a log, with the state after each record.

The state is checkpointed every CHECKPOINT_INTERVAL records, so a step costs the same in either direction.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from exo_cli.engine.core.experiments import Recorded
from exo_cli.engine.core.history import about, row
from exo_cli.engine.core.invariants.findings import Finding
from exo_cli.engine.core.state import State

STRIDE = 512
Item = dict[str, object]


@dataclass(frozen=True, slots=True)
class Stand:
    """The selected record with its surrounding rows, resulting state, related entities and active findings."""

    rows: list[Item]
    here: int
    state: State
    touched: frozenset[str]
    findings: list[Finding]


@dataclass(slots=True)
class Walk:
    """Random access to an in-memory log. A position is a zero-based list offset; an index is a log index."""

    recorded: Recorded
    findings: Sequence[Finding] = ()
    _kept: list[State] = field(default_factory=list[State])

    def __post_init__(self) -> None:
        """Replay the log once to build the checkpoints."""
        state = self.recorded.base.copy()
        for position, entry in enumerate(self.recorded.placed):
            if position % STRIDE == 0:
                self._kept.append(state.copy())
            state = self.recorded.fold(state, entry)

    def __len__(self) -> int:
        """Return the number of records."""
        return len(self.recorded.placed)

    def stand(self, place: int, around: int) -> Stand:
        """Return the view at a position, with up to `context_rows` rows on each side."""
        first, last = max(0, place - around), min(len(self) - 1, place + around)
        state, state_after, rows = self._before(first), State(), list[Item]()
        related_ids: frozenset[str] = frozenset()
        for row_position in range(first, last + 1):
            entry = self.recorded.placed[row_position]
            rows.append(row(state, entry))
            if row_position == place:
                related_ids = frozenset(entity_id for _, entity_id in about(state, entry.event))
            state = self.recorded.fold(state, entry)
            if row_position == place:
                state_after = state.copy()
        return Stand(rows, place - first, state_after, related_ids, self._holding(state_after.index))

    def place_of(self, index: int) -> int | None:
        """Return the position of the first record at or after a log index, or None past the end."""
        return next((position for position, entry in enumerate(self.recorded.placed) if entry.index >= index), None)

    def find(self, text: str, place: int, step: int) -> int | None:
        """Find the next (direction 1) or previous (-1) position whose event contains `text`, wrapping around."""
        state, matches = self.recorded.base.copy(), list[int]()
        for candidate, entry in enumerate(self.recorded.placed):
            if text in entry.event.model_dump_json() or text in str(row(state, entry)["what"]):
                matches.append(candidate)
            state = self.recorded.fold(state, entry)
        before, after = (
            [candidate for candidate in matches if candidate < place],
            [candidate for candidate in matches if candidate > place],
        )
        return next(iter([*after, *matches] if step > 0 else [*reversed(before), *reversed(matches)]), None)

    def _holding(self, index: int) -> list[Finding]:
        return [finding for finding in self.findings if finding.holds_at(index)]

    def _before(self, place: int) -> State:
        state = self._kept[place // STRIDE].copy()
        for entry in self.recorded.placed[place - place % STRIDE : place]:
            state = self.recorded.fold(state, entry)
        return state
