"""Simulated handoffs of prefixes, which hold a drain until they end or lose a replica."""

from typing import TYPE_CHECKING

from exo_cli.engine.core.consensus.effects import TransfersChanged
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.scheduler.transfers import HandoffTracker, find_successor_ids
from exo_cli.engine.core.state import is_serving

if TYPE_CHECKING:
    from tests.sim.node import SimNode

COPY_SECONDS = 6.0


class Handoffs:
    """The handoffs of one incarnation of a node. `outcomes` has "done" or "lost" for each that has ended."""

    def __init__(self, node: SimNode) -> None:
        self._node = node
        self._tracker = HandoffTracker(node.name)
        self.sending: dict[str, tuple[Instance, Instance, float]] = {}
        self.outcomes: list[str] = []

    def tick(self) -> None:
        node = self._node
        state, reconciler, now = node.replica.state, node.replica.reconciler, node.world.now
        running_ids = {admitted.task.instance_id for admitted in reconciler.admitted_tasks.values()}
        successor_ids = find_successor_ids(state)
        node.routing_table.add_successors(successor_ids)
        for source, target in self._tracker.take_due(state, running_ids, successor_ids):
            node.world.log_trace(node.name, f"hands the prefixes of {source.instance_id} to {target.instance_id}")
            self.sending[source.instance_id] = source, target, now + COPY_SECONDS
        for source, target, ends_at in list(self.sending.values()):
            is_lost = not (is_serving(state, source) and is_serving(state, target))
            if is_lost or now >= ends_at:
                del self.sending[source.instance_id]
                self.outcomes.append("lost" if is_lost else "done")
        if (sending_ids := tuple(sorted(self.sending))) != reconciler.sending_instances:
            node.deliver(TransfersChanged(sending_ids))
