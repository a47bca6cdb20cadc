"""Say what the reconciler would do next in a replayed state. It is pure, so that takes no recording."""

from datetime import datetime

from exo_cli.engine.core.reducer import fold_event
from exo_cli.engine.core.replay.history import describe_event, iter_related_entities
from exo_cli.engine.core.scheduler.reconciler import run_pass
from exo_cli.engine.core.scheduler.timers import Timers
from exo_cli.engine.core.state import State


def list_next_steps(state: State, at: datetime) -> dict[str, list[str]]:
    """Describe the events of one pass, by model ID. It is that of a new master, whose timers have just started."""
    state, timers = state.copy(), Timers()
    timers.begin_pass(state, 0.0, at, busy=())
    steps = dict[str, list[str]]()
    for events in run_pass(state, timers, lambda _node_id: True):
        for event in events:
            for entity_type, model_id in dict.fromkeys(iter_related_entities(state, event)):
                if entity_type == "model":
                    steps.setdefault(model_id, []).append(describe_event(state, event))
            fold_event(state, event, state.index, at)
    return steps
