"""Reducers for `exo replay --reducer`: one returns the state, the other mutates it."""

from exo_cli.engine.core.events import Record, RunnerStatusUpdated
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.runners import RunnerReady
from exo_cli.engine.core.state import State


def unchanged(state: State, record: Record) -> State:
    apply(state, record)
    return state


def ignore_ready(state: State, record: Record) -> None:
    if isinstance(record.event, RunnerStatusUpdated) and isinstance(record.event.runner_status, RunnerReady):
        state.index = record.index
    else:
        apply(state, record)
