"""Keep a node that starts on demand from loading anything that nobody has asked for, and from leaving anything behind.

It is the only node of its log. The reducer wakes the parked replicas once the node is no longer on demand.
"""

from collections.abc import Iterator

from exo_cli.engine.core.desired_state import find_replica, iter_replicas, placement_id_of
from exo_cli.engine.core.events import DeleteReason, Event
from exo_cli.engine.core.protocol.commands import (
    Command,
    CordonNode,
    DeclareModels,
    DeleteInstance,
    PlaceInstance,
    SaveTuning,
)
from exo_cli.engine.core.scheduler.instances import placement_deletion_events
from exo_cli.engine.core.state import State


def park_replicas(state: State) -> Iterator[Event]:
    """Yield the events that unload the owner's replicas, and end those of requests."""
    for view in iter_replicas(state):
        is_at_rest = view.is_declared and view.replica.status == "unloaded"
        if not is_at_rest and not view.spec.is_adopted:
            yield from placement_deletion_events(state, view.placement_id, DeleteReason.PARKED)


def is_lasting(state: State, command: Command) -> bool:
    """Return whether the owner expects a command's effect to outlast the node."""
    if isinstance(command, DeleteInstance):
        view = find_replica(state, placement_id_of(state, command.instance_id))
        return (
            view is not None
            and not command.unload
            and (view.is_declared or (command.all_replicas and bool(view.declaration.specs)))
        )
    is_declared = isinstance(command, PlaceInstance) and command.is_declaring
    return is_declared or isinstance(command, DeclareModels | CordonNode | SaveTuning)
