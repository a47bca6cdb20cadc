"""Find the first record at which a custom reducer diverges from the built-in one.

The custom reducer gets a mutable copy of the built-in state for each record. After the first difference it continues
from its own state, so that the final states can be compared too.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from itertools import islice

from exo_cli.engine.core.events import Record
from exo_cli.engine.core.lib.json_values import diff_json
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.replay.history import IndexedEvent, build_event_row
from exo_cli.engine.core.replay.reports import EventRow, ReducerDivergence, StateDifference
from exo_cli.engine.core.state import State, strip_unhashed_fields

MAX_DIFF_PATHS = 20

Reducer = Callable[[State, Record], object]


@dataclass(slots=True)
class ReducerDiff:
    """A replay observer that runs a custom reducer, which may mutate its state or return a new one.

    `event` is the first diverging record, and `paths` lists the state differences after it.
    """

    reducer: Reducer
    event: EventRow | None = None
    paths: list[StateDifference] = field(default_factory=list[StateDifference])
    n_records: int = 0
    _custom_state: State | None = None

    def observe(self, state: State, entry: IndexedEvent, _size: int) -> None:
        """Apply an event with both reducers and record the first divergence. `state` is the state before it.

        Raises:
            TypeError: the custom reducer returned neither a State nor None.
            Exception: anything the custom reducer raises.
        """
        record = entry.to_record()
        self.n_records += 1
        if self._custom_state is not None:  # Once diverged, the custom reducer continues from its own state.
            self._custom_state = self._apply_custom_reducer(self._custom_state, record)
            return
        custom_state = self._apply_custom_reducer(_copy_for_mutation(state), record)
        builtin_state = state.copy()
        apply(builtin_state, record)
        if custom_state == builtin_state:
            return
        if paths := diff_states(builtin_state, custom_state):
            self.event = build_event_row(state, entry)
            self.paths = paths
            self._custom_state = custom_state

    def to_dict(self, state: State) -> ReducerDivergence:
        """Serialize the first divergence and the differences from the final built-in state."""
        final_differences: list[StateDifference] = []
        if self._custom_state is not None:
            self._custom_state.index = state.index  # Ignored upstream events advance the index but reach no reducer.
            final_differences = diff_states(state, self._custom_state)
        return {
            "records": self.n_records,
            "diverging_record": self.event,
            "first_differences": self.paths,
            "final_differences": final_differences,
        }

    def _apply_custom_reducer(self, state: State, record: Record) -> State:
        result = self.reducer(state, record)
        if result is None:
            return state
        if not isinstance(result, State):
            raise TypeError(f"expected a State or None, got {type(result).__name__}")
        return result


def _copy_for_mutation(state: State) -> State:
    """Copy a state and its runners, which are frozen only for type checkers and so can be mutated by a reducer."""
    state_copy = state.copy()
    state_copy.runners = {runner_id: replace(runner) for runner_id, runner in state.runners.items()}
    return state_copy


def diff_states(builtin_state: State, custom_state: State) -> list[StateDifference]:
    """Return up to MAX_DIFF_PATHS differing paths with both values (None if absent), ignoring timestamps."""
    changes = diff_json(strip_unhashed_fields(builtin_state.dump()), strip_unhashed_fields(custom_state.dump()))
    return [{"path": path, "ours": ours, "theirs": theirs} for path, ours, theirs in islice(changes, MAX_DIFF_PATHS)]
