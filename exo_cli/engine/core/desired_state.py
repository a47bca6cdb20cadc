"""State queries that relate the declared replicas to their instances. A replica has two instances while it moves."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.declaration import Declaration, Group, PendingPlacement, PendingReason, Replica
from exo_cli.engine.core.events import DeleteReason
from exo_cli.engine.core.health import ConditionKind, Impact, describe_condition, impact_of
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.model_spec import ModelSpec
from exo_cli.engine.core.state import State, is_serving

DOWNLOAD_GRACE_SECONDS = 600.0
"""How long a placement waits for its lost nodes before it may start a large download."""
PAUSE_SECONDS = 120.0
"""How long a pause lasts. With detection, it is shorter than the decode timeout of a rank that waits for the ring."""


class ReplicaView(NamedTuple):
    """A replica with its group and declaration."""

    declaration: Declaration
    group: Group
    replica: Replica

    @property
    def placement_id(self) -> str:
        return self.replica.placement_id

    @property
    def spec(self) -> ModelSpec:
        return self.group.spec

    @property
    def served_card(self) -> ModelCard:
        return self.spec.served_card

    @property
    def is_declared(self) -> bool:
        """Whether the owner's current revision counts it."""
        return self.group.is_declared and not self.replica.is_obsolete


def iter_replicas(state: State) -> Iterator[ReplicaView]:
    """Yield the replicas of every model."""
    for declaration in state.declarations.values():
        yield from (ReplicaView(declaration, group, replica) for group, replica in declaration.iter_replicas())


def find_replica(state: State, placement_id: str) -> ReplicaView | None:
    """Return the replica with a placement ID, or None if it has ended."""
    return next((view for view in iter_replicas(state) if view.placement_id == placement_id), None)


def replica_of(state: State, instance: Instance) -> ReplicaView | None:
    """Return an instance's replica, or None if the instance is only planned or its replica has ended."""
    if declaration := state.declarations.get(instance.served_card.model_id):
        for group, replica in declaration.iter_replicas():
            if replica.placement_id == instance.placement_id:
                return ReplicaView(declaration, group, replica)
    return None


def spec_of(state: State, instance: Instance) -> ModelSpec:
    """Return the spec of an instance's replica, or its own options if it has none."""
    view = replica_of(state, instance)
    return view.spec if view else ModelSpec.of(instance)


def absent_replicas(state: State) -> list[ReplicaView]:
    """Return the replicas that are unloaded, or that a rollout has yet to place."""
    return [view for view in iter_replicas(state) if view.replica.status != "placed"]


@dataclass(frozen=True, slots=True)
class PlacementStatus:
    """What became of an instance's placement. Exactly one field is set."""

    instance: Instance | None = None
    pending: PendingPlacement | None = None
    ended: DeleteReason | None = None

    @property
    def latest_instance(self) -> Instance | None:
        """The current instance, or the lost one while pending. None if the placement has ended."""
        return self.pending.instance if self.pending else self.instance


def placement_id_of(state: State, instance_id: str) -> str:
    """Return the placement ID of a current or recent instance. Return any other ID unchanged."""
    if (instance := state.instances.get(instance_id)) is not None:
        return instance.placement_id
    if (tombstone := state.endings.get(instance_id)) is not None:
        return tombstone.placement_id
    for placement_id, pending in state.pending_placements.items():
        if pending.instance.instance_id == instance_id:
            return placement_id
    return instance_id


def placement_instances(state: State, placement_id: str) -> list[Instance]:
    """Return the instances of a placement, oldest first."""
    return [instance for instance in state.instances.values() if instance.placement_id == placement_id]


def placement_status(state: State, instance_id: str) -> PlacementStatus:
    """Return what became of an instance: it runs or has a replacement, awaits rescheduling, or has ended."""
    if (instance := state.instances.get(instance_id)) is not None:
        return PlacementStatus(instance=instance)
    placement_id = placement_id_of(state, instance_id)
    if instances := placement_instances(state, placement_id):
        return PlacementStatus(instance=instances[0])
    if (pending := state.pending_placements.get(placement_id)) is not None:
        return PlacementStatus(pending=pending)
    tombstone = state.endings.get(instance_id)
    instance_delete_reason = tombstone.reason if tombstone else DeleteReason.UNKNOWN
    return PlacementStatus(ended=state.ended_placements.get(placement_id, instance_delete_reason))


def desired_instances(state: State) -> list[Instance]:
    """Return all instances, followed by the lost instance of each pending placement."""
    return [*state.instances.values(), *(pending.instance for pending in state.pending_placements.values())]


def list_model_instances(state: State, model_id: str) -> list[Instance]:
    """Return those of `desired_instances` that serve a model."""
    declaration = state.declarations.get(model_id)
    lost = [each.pending.instance for _, each in declaration.iter_replicas() if each.pending] if declaration else []
    return [*(each for each in state.instances.values() if each.served_card.model_id == model_id), *lost]


def model_placements(state: State, model_id: str, *, with_adopted: bool = False) -> dict[str, Instance]:
    """Return the newest instance of each placement of a model, by placement ID."""
    instances = list_model_instances(state, model_id)
    return {instance.placement_id: instance for instance in instances if with_adopted or not instance.is_adopted}


def instances_of(state: State, placement_ids: Collection[str]) -> list[Instance]:
    """Return the instances of some placements, oldest first."""
    return [instance for instance in state.instances.values() if instance.placement_id in placement_ids]


def serving_instances(state: State, placement_ids: Collection[str]) -> list[Instance]:
    """Return the instances of some placements that can answer, and are not being deleted."""
    return [each for each in instances_of(state, placement_ids) if is_serving(state, each) and not each.is_terminating]


def count_unready(state: State, declaration: Declaration) -> int:
    """Return how many of the owner's replicas should serve and do not. An unloaded one is not counted."""
    serving_ids = {instance.placement_id for instance in serving_instances(state, declaration.placed_ids)}
    return len(declaration.wanted_ids) - len(serving_ids)


def is_obsolete(state: State, instance: Instance) -> bool:
    """Return whether a rollout is to end an instance's replica."""
    view = replica_of(state, instance)
    return view is not None and view.replica.is_obsolete


def describe_pending(state: State, pending: PendingPlacement) -> str:
    """Explain in one line why a placement has no instance: its absent nodes, what blocks it, and any pause."""
    reason = describe_pending_reason(pending.reason, pending.missing_bytes) + _describe_needed_context(pending)
    nodes = zip(pending.instance.node_ids, pending.node_names, strict=False)
    absent_names: dict[str, str] = {node_id: name for node_id, name in nodes if node_id not in state.nodes}
    if not absent_names or pending.reason is PendingReason.REJOINING:
        return reason
    pause = f"; paused for up to {PAUSE_SECONDS:g} s in case it returns" if pending.is_paused else ""
    return f"{_describe_absence(state, absent_names)}; {reason}{pause}"


def _describe_needed_context(pending: PendingPlacement) -> str:
    """Return the clause that says which context length a lack of memory refers to, or "" if none applies."""
    placement = pending.instance.placement
    if pending.reason is not PendingReason.INSUFFICIENT_MEMORY:
        return ""
    has_user_chosen_context = not placement.default_context_tokens  # The field is set only if exo chose the length.
    if has_user_chosen_context:
        return f" for {pending.instance.context_tokens} tokens of context"
    if pending.is_paused:
        return ""  # A paused placement is waiting for its lost nodes to return, so exo has not tried a shorter context.
    return ", even with a shorter context"


def _describe_absence(state: State, names_by_id: Mapping[str, str]) -> str:
    """Explain each absent node by a logged condition that keeps it out of the cluster. List the others as lost."""
    kinds_that_prevent_joining = {ConditionKind.VERSION_MISMATCH, ConditionKind.LINK_REFUSED}
    causes: dict[str, str] = {}
    for condition in state.conditions:
        explains_absence = impact_of(condition) is Impact.DISABLE or condition.kind in kinds_that_prevent_joining
        if explains_absence and condition.node_id in names_by_id:
            causes[condition.node_id] = describe_condition(condition)
    lost_names = ", ".join(name for node_id, name in names_by_id.items() if node_id not in causes)
    clauses = list(causes.values())
    if lost_names:
        clauses.insert(0, f"lost {lost_names}")
    return "; ".join(clauses)


def describe_pending_reason(reason: PendingReason, missing_bytes: int) -> str:
    """Describe what blocks rescheduling."""
    match reason:
        case PendingReason.RESCHEDULING:
            return "rescheduling"
        case PendingReason.REJOINING:
            return "its nodes are rejoining after a partition"
        case PendingReason.INSUFFICIENT_NODES:
            return "too few available nodes match the placement's options"
        case PendingReason.HELD:
            return "held until a user resumes it"
        case PendingReason.INSUFFICIENT_MEMORY if not missing_bytes:
            return "needs more memory"
        case PendingReason.INSUFFICIENT_MEMORY:
            return f"needs {format_bytes(missing_bytes)} more memory"
        case PendingReason.DOWNLOAD_DEFERRED:
            minutes = DOWNLOAD_GRACE_SECONDS / 60
            return f"waiting up to {minutes:g} minutes before downloading {format_bytes(missing_bytes)} to other nodes"
