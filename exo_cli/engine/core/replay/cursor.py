"""Step forward and backward through a log, with the state after each record.

The state is checkpointed every CHECKPOINT_INTERVAL records, so a step costs the same in either direction.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from exo_cli.engine.core.invariants.findings import Finding
from exo_cli.engine.core.replay.history import build_event_row, iter_related_entities
from exo_cli.engine.core.replay.log_editing import InMemoryLog
from exo_cli.engine.core.replay.reports import EventRow
from exo_cli.engine.core.state import State

CHECKPOINT_INTERVAL = 512


@dataclass(frozen=True, slots=True)
class CursorView:
    """The selected record with its surrounding rows, resulting state, related entities and active findings."""

    rows: list[EventRow]
    selected_row: int
    state: State
    related_ids: frozenset[str]
    findings: list[Finding]


@dataclass(slots=True)
class LogCursor:
    """Random access to the events in `log.placed`. A position is an offset in that list; an index is a log index."""

    log: InMemoryLog
    findings: Sequence[Finding] = ()
    _checkpoints: list[State] = field(default_factory=list[State])

    def __post_init__(self) -> None:
        state = self.log.base.copy()
        for position, entry in enumerate(self.log.placed):
            if position % CHECKPOINT_INTERVAL == 0:
                self._checkpoints.append(state.copy())
            state = self.log.apply_event(state, entry)

    def __len__(self) -> int:
        return len(self.log.placed)

    def view_at(self, position: int, context_rows: int) -> CursorView:
        """Return the view at a position, with up to `context_rows` rows on each side."""
        first = max(0, position - context_rows)
        last = min(len(self) - 1, position + context_rows)
        state = self._restore_state_before(first)
        state_after = State()
        rows = list[EventRow]()
        related_ids: frozenset[str] = frozenset()
        for row_position in range(first, last + 1):
            entry = self.log.placed[row_position]
            rows.append(build_event_row(state, entry))
            is_selected = row_position == position
            if is_selected:
                related_ids = frozenset(entity_id for _, entity_id in iter_related_entities(state, entry.event))
            state = self.log.apply_event(state, entry)
            if is_selected:
                state_after = state.copy()  # The following rows change `state` in place.
        findings = self._get_active_findings(state_after.index)
        return CursorView(rows, position - first, state_after, related_ids, findings)

    def find_position(self, index: int) -> int | None:
        """Return the position of the first record at or after a log index, or None past the end."""
        return next((position for position, entry in enumerate(self.log.placed) if entry.index >= index), None)

    def search(self, text: str, position: int, direction: int, display: Callable[[str], str] = str) -> int | None:
        """Find the next (direction 1) or previous (-1) position whose event contains `text`, wrapping around.

        An event's description is searched both as it is and as `display` shows it.
        """
        state = self.log.base.copy()
        matches = list[int]()
        for candidate, entry in enumerate(self.log.placed):
            description = build_event_row(state, entry)["what"]
            if text in entry.event.model_dump_json() or text in description or text in display(description):
                matches.append(candidate)
            state = self.log.apply_event(state, entry)
        if not matches:
            return None
        if direction > 0:
            return next((match for match in matches if match > position), matches[0])
        return next((match for match in reversed(matches) if match < position), matches[-1])

    def _get_active_findings(self, index: int) -> list[Finding]:
        return [finding for finding in self.findings if finding.is_active_at(index)]

    def _restore_state_before(self, position: int) -> State:
        state = self._checkpoints[position // CHECKPOINT_INTERVAL].copy()
        for entry in self.log.placed[position - position % CHECKPOINT_INTERVAL : position]:
            state = self.log.apply_event(state, entry)
        return state
