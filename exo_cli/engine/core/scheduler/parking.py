"""Keep a node that starts on demand from loading anything that nobody has asked for, and from leaving anything behind.

It is the only node of its log. The reducer wakes the parked replicas once the node is no longer on demand.
"""

from collections.abc import Iterator

from exo_cli.engine.core.desired_state import iter_replicas
from exo_cli.engine.core.events import DeleteReason, Event
from exo_cli.engine.core.scheduler.instances import placement_deletion_events
from exo_cli.engine.core.state import State


def park_replicas(state: State) -> Iterator[Event]:
    """Yield the events that unload the owner's replicas, and end those of requests."""
    for view in iter_replicas(state):
        is_at_rest = view.is_declared and view.replica.status == "unloaded"
        if not is_at_rest and not view.spec.is_adopted:
            yield from placement_deletion_events(state, view.placement_id, DeleteReason.PARKED)
