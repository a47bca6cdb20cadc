"""Say what the reconciler would do next in a replayed state. It is pure, so that takes no recording."""

from collections.abc import Iterator
from datetime import datetime
from typing import Final

from exo_cli.engine.core.events import (
    Event,
    InstanceCreated,
    InstanceDeleted,
    InstanceTerminating,
    PlacementDeleted,
    PlacementRestored,
    RecoveryDecided,
    RevisionFailed,
)
from exo_cli.engine.core.reducer import fold_event
from exo_cli.engine.core.replay.history import describe_event
from exo_cli.engine.core.scheduler.reconciler import run_pass
from exo_cli.engine.core.scheduler.timers import Timers
from exo_cli.engine.core.state import State

_PASSES: Final = ((0.0, ""), (1.0, ""), (3600.0, "after a wait, "))
"""The seconds at which a pass runs, and the prefix of its steps. A rollout may spend the first on its obstacle.
The log lacks the master's timers, so they start at the first pass, and have run out at the last."""


def list_next_steps(state: State, at: datetime) -> dict[str, list[str]]:
    """Describe, by model ID, the steps of the first pass that does something for that model."""
    state, timers = state.copy(), Timers()
    steps = dict[str, list[str]]()
    for seconds, prefix in _PASSES:
        timers.begin_pass(state, seconds, at, busy=())
        decided_ids = set(steps)
        for model_id, description in _iter_steps(state, timers):
            if model_id not in decided_ids:
                steps.setdefault(model_id, []).append(prefix + description)
    return steps


def _iter_steps(state: State, timers: Timers) -> Iterator[tuple[str, str]]:
    """Apply one pass to `state`, and yield the model and description of each step."""
    for events in run_pass(state, timers, lambda _node_id: True):
        for event in events:
            for model_id in _list_changed_models(state, event):
                yield model_id, describe_event(state, event)
            state.index += 1  # New IDs derive from it.
            fold_event(state, event, state.index, timers.at)


def _list_changed_models(state: State, event: Event) -> list[str]:
    """Return the models that an event acts on. One that only notes an obstacle acts on none."""
    match event:
        case RevisionFailed():
            return [event.model_id]
        case InstanceCreated() | PlacementRestored():
            return [event.instance.served_card.model_id]
        case InstanceTerminating() | InstanceDeleted() | RecoveryDecided() if event.instance_id in state.instances:
            return [state.instances[event.instance_id].served_card.model_id]
        case PlacementDeleted() if pending := state.pending_placements.get(event.placement_id):
            return [pending.instance.served_card.model_id]
        case _:
            return []
