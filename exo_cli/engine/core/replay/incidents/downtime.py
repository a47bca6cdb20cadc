"""Derive each model's downtime from the state: a model is down exactly while it is wanted and no replica can answer.

The rule knows nothing of faults, so a first load is downtime too, and a failed replica beside a serving one is not.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from exo_cli.engine.core.desired_state import placement_status
from exo_cli.engine.core.events import DeleteReason
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.placement.eligibility import is_closed
from exo_cli.engine.core.replay.incidents.faults import Outage, Position
from exo_cli.engine.core.state import State, is_serving
from exo_cli.engine.core.topology import address_host

MAX_DOWNTIMES = 500


@dataclass(slots=True)
class Downtime:
    """A period in which a model could not answer. Unless it `has_recovered`, it ended by a deletion or an unload.

    `is_first_load` means that it began because the model became wanted.
    """

    model_id: str
    start: Position
    is_first_load: bool
    end: Position | None = None
    has_recovered: bool = False

    def overlaps(self, outage: Outage) -> bool:
        """Return whether the model of a replica's outage was down during any part of that outage."""
        if self.model_id != outage.served_id:
            return False
        begins_in_time = outage.end is None or self.start.index <= outage.end.index
        return begins_in_time and (self.end is None or self.end.index > outage.start.index)


@dataclass(slots=True)
class DowntimeHistory:
    """The models that are down, and the periods that have ended, oldest end first.

    `wanted_ids` has the models that were wanted in the last state, and is None before the first.
    """

    ongoing: dict[str, Downtime] = field(default_factory=dict[str, Downtime])
    ended: list[Downtime] = field(default_factory=list[Downtime])
    wanted_ids: list[str] | None = None

    def list_all(self) -> list[Downtime]:
        """Return the periods in the order in which they began."""
        return sorted([*self.ended, *self.ongoing.values()], key=lambda downtime: downtime.start.index)

    def observe(self, state: State, now: Position) -> None:
        """Begin and end periods, so that they agree with the state after the record at `now`."""
        availability = measure_availability(state)
        for model_id in list(self.ongoing):
            if availability.get(model_id, True):
                downtime = self.ongoing.pop(model_id)
                downtime.end = now
                downtime.has_recovered = model_id in availability
                self.ended.append(downtime)
        for model_id, is_up in availability.items():
            if not is_up and model_id not in self.ongoing:
                is_first_load = self.wanted_ids is not None and model_id not in self.wanted_ids
                self.ongoing[model_id] = Downtime(model_id, now, is_first_load)
        self.wanted_ids = list(availability)

    def trim(self, outages: Iterable[Outage]) -> None:
        """Bound the ended periods to the latest MAX_DOWNTIMES, and for each of `outages` its first and last."""
        if len(self.ended) < 2 * MAX_DOWNTIMES:
            return
        kept_indexes = set(range(len(self.ended) - MAX_DOWNTIMES, len(self.ended)))
        for outage in outages:
            indexes = [index for index, downtime in enumerate(self.ended) if downtime.overlaps(outage)]
            kept_indexes.update(indexes[:1], indexes[-1:])
        self.ended = [self.ended[index] for index in sorted(kept_indexes)]


def measure_availability(state: State) -> dict[str, bool]:
    """Return for each wanted model whether any of its replicas can answer."""
    availability = dict.fromkeys(_list_lost_models(state), False)
    for pending in state.pending_placements.values():
        availability[pending.instance.served_card.model_id] = False
    for model_id, declaration in state.declarations.items():
        if declaration.unplaced_ids and not declaration.error_message:
            availability[model_id] = False
    closed: list[Instance] = []
    for instance in state.instances.values():
        model_id = instance.served_card.model_id
        if is_closed(state, instance):
            closed.append(instance)
        elif not availability.get(model_id):
            availability[model_id] = can_answer(state, instance)
    # A model that has only closed instances is being deleted or unloaded, and is wanted only for its last requests.
    leaving_ids = {instance.served_card.model_id for instance in closed} - availability.keys()
    for instance in closed:
        model_id = instance.served_card.model_id
        if model_id in leaving_ids and not availability.get(model_id):
            availability[model_id] = can_answer(state, instance)
    return availability


def can_answer(state: State, instance: Instance) -> bool:
    """Return whether all of an instance's runners are serving, on running members and over working links."""
    if not is_serving(state, instance):
        return False
    for node_id in instance.node_ids:
        node = state.nodes.get(node_id)
        if node is None or node.facts.is_stopping:
            return False
    return not _has_lost_ring_link(state, instance)


def _has_lost_ring_link(state: State, instance: Instance) -> bool:
    """Return whether a link that once worked, and on which one rank dials another, is broken."""
    for shard in instance.shards:
        dialer = instance.shards[0 if instance.uses_rpc else shard.rank - 1]
        host = address_host(state.runners[shard.runner_id].ring_endpoint or "")
        for edge in state.edges.values():
            is_lost = edge.is_broken and edge.rtt_seconds is not None
            is_hop = (edge.source, edge.sink) == (dialer.node_id, shard.node_id)
            if is_lost and is_hop and address_host(edge.address) == host:
                return True
    return False


def _list_lost_models(state: State) -> list[str]:
    """Return the models whose last instance went with its node and is not rescheduled. Nobody asked for that."""
    last_instance_ids = {ending.model_id: instance_id for instance_id, ending in state.endings.items()}
    return [
        model_id
        for model_id, instance_id in last_instance_ids.items()
        if placement_status(state, instance_id).ended is DeleteReason.NODE_LOST
    ]
