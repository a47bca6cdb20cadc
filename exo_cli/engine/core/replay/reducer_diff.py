"""Find the first record at which a custom reducer diverges from the built-in one.

The custom reducer gets a mutable copy of the built-in state for each record. After the first difference it continues
from its own state, so that the final states can be compared too.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from exo_cli.engine.core.events import Record
from exo_cli.engine.core.history import Placed, row
from exo_cli.engine.core.lib.json_values import changes_between
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.state import State, without_times

PATHS_KEPT = 20

Reducer = Callable[[State, Record], object]
Item = dict[str, object]


@dataclass(slots=True)
class Parting:
    """A replay observer that runs a custom reducer, which may mutate its state or return a new one.

    `event` is the first diverging record, and `paths` lists the state differences after it.
    """

    reducer: Reducer
    event: Item | None = None
    paths: list[Item] = field(default_factory=list[Item])
    records: int = 0
    _theirs: State | None = None

    def see(self, state: State, placed: Placed, _size: int) -> None:
        """Apply an event with both reducers and record the first divergence. `state` is the state before it.

        Raises:
            TypeError: the custom reducer returned neither a State nor None.
            Exception: anything the custom reducer raises.
        """
        record = placed.record()
        self.records += 1
        if self._theirs is not None:
            self._theirs = self._reduced(self._theirs, record)
            return
        custom_state, builtin_state = self._reduced(_to_change(state), record), state.copy()
        apply(builtin_state, record)
        if custom_state != builtin_state and (paths := different(builtin_state, custom_state)):
            self._theirs, self.event, self.paths = custom_state, row(state, placed), paths

    def item(self, state: State) -> Item:
        """Serialize the first divergence and the differences from the final built-in state."""
        at_end: list[Item] = []
        if self._theirs is not None:
            self._theirs.index = state.index  # count-only upstream events advance just the index
            at_end = different(state, self._theirs)
        return {"records": self.records, "parts_at": self.event, "there": self.paths, "at_end": at_end}

    def _reduced(self, state: State, record: Record) -> State:
        result = self.reducer(state, record)
        if result is None:
            return state
        if not isinstance(result, State):
            raise TypeError(f"expected a State or None, got {type(result).__name__}")
        return result


def _to_change(state: State) -> State:
    """Copy a state and its runners, which are frozen only for type checkers and so can be mutated by a reducer."""
    state_copy = state.copy()
    state_copy.runners = {runner_id: replace(runner) for runner_id, runner in state.runners.items()}
    return state_copy


def different(ours: State, theirs: State) -> list[Item]:
    """Return up to MAX_DIFF_PATHS differing paths with both values (None if absent), ignoring timestamps."""
    diffs: list[Item] = []
    for path, builtin_value, custom_value in changes_between(without_times(ours.dump()), without_times(theirs.dump())):
        diffs.append({"path": path, "ours": builtin_value, "theirs": custom_value})
        if len(diffs) == PATHS_KEPT:
            break
    return diffs
