"""Node constraints by host name, so that `--nodes` and `--layers` follow a host that rejoins with a new node ID."""

from collections.abc import Sequence

from exo_cli.engine.core.instance import Instance, Shard
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.state import PendingPlacement, State


def _members_by_name(state: State) -> dict[str, str]:
    """Map each name that only one member has to that member's ID."""
    names = [node.facts.name for node in state.nodes.values()]
    return {name: node_id for name, node_id in zip(names, state.nodes, strict=True) if names.count(name) == 1}


def host_names(state: State, node_ids: Sequence[str]) -> tuple[str, ...]:
    """Return the names of nodes, with "" for one that is absent or shares its name with another."""
    names = {node_id: name for name, node_id in _members_by_name(state).items()}
    return tuple(names.get(node_id, "") for node_id in node_ids)


def follow_hosts(state: State, pending: PendingPlacement) -> Instance:
    """Return the lost instance with each absent node replaced by the member that now has its name."""
    lost = pending.instance
    members = _members_by_name(state)
    if (placement := lost.placement) is None:
        return lost
    # These names may have been ambiguous all along, so only a node that joined after the loss can inherit one.
    lost_at = state.past_instances.get(lost.instance_id, state.index)
    new_members = {name for name, node_id in members.items() if state.nodes[node_id].since_index > lost_at}
    rank_names = zip(lost.node_ids, pending.node_names, strict=False)
    constraint_names = zip(placement.nodes, placement.node_names, strict=False)
    names: dict[str, str] = {node_id: name for node_id, name in rank_names if name in new_members}
    names |= {node_id: name for node_id, name in constraint_names if name in members}
    old_ids = {*placement.nodes, *lost.node_ids}
    new_ids = {
        node_id: members[name]
        for node_id, name in names.items()
        if node_id not in state.nodes and members[name] not in old_ids
    }
    is_ambiguous = len(set(new_ids.values())) < len(new_ids)
    if is_ambiguous or not new_ids:
        return lost

    def move(shards: Sequence[Shard]) -> tuple[Shard, ...]:
        return tuple(copy_with(shard, {"node_id": new_ids.get(shard.node_id, shard.node_id)}) for shard in shards)

    nodes = tuple(new_ids.get(node_id, node_id) for node_id in placement.nodes)
    original_shards = move(placement.original_shards) if placement.original_shards else None
    placement = copy_with(placement, {"nodes": nodes, "original_shards": original_shards})
    return copy_with(lost, {"placement": placement, "shards": move(lost.shards)})
