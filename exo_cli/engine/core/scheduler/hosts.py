"""Node constraints by host name, so that `--nodes` and `--layers` follow a host that rejoins with a new node ID."""

from collections.abc import Sequence

from exo_cli.engine.core.instance import Instance, Placement, Shard
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.state import PendingPlacement, State


def _members_by_name(state: State) -> dict[str, str]:
    """Map each name that only one member has to that member's ID."""
    names = [node.facts.name for node in state.nodes.values()]
    return {name: node_id for name, node_id in zip(names, state.nodes, strict=True) if names.count(name) == 1}


def host_names(state: State, node_ids: Sequence[str]) -> tuple[str, ...]:
    """Return each node's name, or "" for a node that is absent or shares its name with another."""
    names = {node_id: name for name, node_id in _members_by_name(state).items()}
    return tuple(names.get(node_id, "") for node_id in node_ids)


def _find_new_ids(state: State, pending: PendingPlacement, placement: Placement) -> dict[str, str]:
    """Map the ID of each absent node of a pending placement to that of the member that now has its name."""
    lost = pending.instance
    ids_by_name = _members_by_name(state)
    # A rank's host name may have been ambiguous all along, so only a node that joined after the loss can inherit it.
    lost_at_index = state.past_instances.get(lost.instance_id, state.index)
    joined_names = {name for name, node_id in ids_by_name.items() if state.nodes[node_id].since_index > lost_at_index}
    rank_names = zip(lost.node_ids, pending.node_names, strict=False)
    successors: dict[str, str] = {old_id: ids_by_name[name] for old_id, name in rank_names if name in joined_names}
    # Any member can inherit the name of a node that the placement is constrained to.
    constraint_names = zip(placement.nodes, placement.node_names, strict=False)
    successors |= {old_id: ids_by_name[name] for old_id, name in constraint_names if name in ids_by_name}

    used_ids = {*placement.nodes, *lost.node_ids}  # A node that already has a part cannot take over another.
    return {old: new for old, new in successors.items() if old not in state.nodes and new not in used_ids}


def follow_hosts(state: State, pending: PendingPlacement) -> Instance:
    """Return a pending placement's lost instance, with each absent node replaced by the member that has its name."""
    lost = pending.instance
    if (placement := lost.placement) is None:
        return lost
    new_ids = _find_new_ids(state, pending, placement)
    is_ambiguous = len(set(new_ids.values())) < len(new_ids)  # Two absent nodes would get the same member.
    if is_ambiguous or not new_ids:
        return lost  # The same object tells the rescheduler that no node ID has changed.

    def remap_nodes(shards: Sequence[Shard]) -> tuple[Shard, ...]:
        return tuple(copy_with(shard, {"node_id": new_ids.get(shard.node_id, shard.node_id)}) for shard in shards)

    nodes = tuple(new_ids.get(node_id, node_id) for node_id in placement.nodes)
    original_shards = remap_nodes(placement.original_shards) if placement.original_shards else None
    placement = copy_with(placement, {"nodes": nodes, "original_shards": original_shards})
    return copy_with(lost, {"placement": placement, "shards": remap_nodes(lost.shards)})
