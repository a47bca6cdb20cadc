"""Node constraints by host name, so that `--nodes` and `--layers` follow a host that rejoins with a new node ID.

A placement is pending while it has lost its instance. A member is a node that is in the cluster now.
"""

from collections.abc import Sequence
from itertools import zip_longest

from exo_cli.engine.core.declaration import Declaration, Group, PendingPlacement, Replica, Revision
from exo_cli.engine.core.desired_state import iter_replicas, placement_status, spec_of
from exo_cli.engine.core.instance import Instance, Shard
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.model_spec import ModelSpec
from exo_cli.engine.core.state import State


def _members_by_name(state: State) -> dict[str, str]:
    """Map each name that only one member has to that member's ID."""
    names = [node.facts.name for node in state.nodes.values()]
    return {name: node_id for name, node_id in zip(names, state.nodes, strict=True) if names.count(name) == 1}


def host_names(state: State, node_ids: Sequence[str]) -> tuple[str, ...]:
    """Return each node's name, or "" if it is unknown or another member has it too."""
    names = {node_id: name for name, node_id in _members_by_name(state).items()}
    if not state.nodes.keys() >= set(node_ids):
        names |= name_absent_nodes(state)
    return tuple(names.get(node_id, "") for node_id in node_ids)


def name_absent_nodes(state: State) -> dict[str, str]:
    """Return the absent nodes that a spec is limited to, each with its recorded name or ""."""
    names = dict[str, str]()
    for spec in (group.spec for declaration in state.declarations.values() for group in declaration.groups):
        for node_id, name in zip_longest(spec.nodes, spec.node_names):  # An old log has no names.
            if node_id not in state.nodes:
                names[node_id] = name or names.get(node_id, "")
    for pending in state.pending_placements.values():
        lost = zip(pending.instance.node_ids, pending.node_names, strict=False)
        names |= {node_id: name for node_id, name in lost if names.get(node_id) == ""}
    return names


def follow_declared_hosts(state: State, node_ids: Sequence[str], names: Sequence[str]) -> tuple[str, ...]:
    """Return `node_ids` with each absent node replaced by the member that has its name."""
    ids_by_name = _members_by_name(state)
    new_ids = {old: ids_by_name[name] for old, name in zip(node_ids, names, strict=False) if name in ids_by_name}
    current_ids = [node_id if node_id in state.nodes else new_ids.get(node_id, node_id) for node_id in node_ids]
    return tuple(current_ids) if len({*current_ids}) == len(node_ids) else tuple(node_ids)


def name_absent_hosts(state: State, spec: ModelSpec) -> list[str]:
    """Return the names of a spec's nodes that are not members."""
    nodes = zip_longest(follow_declared_hosts(state, spec.nodes, spec.node_names), spec.node_names)
    return [name or node_id for node_id, name in nodes if node_id not in state.nodes]


def _find_new_ids(state: State, pending: PendingPlacement, constraints: ModelSpec) -> dict[str, str]:
    """Return `{old ID: new ID}` for each host that a pending placement needs and that has rejoined with a new ID."""
    ids_by_name = _members_by_name(state)
    new_ids = _match_lost_ranks(state, pending, ids_by_name)  # These are the hosts that ran the lost instance.
    # Add the hosts that the user listed in `--nodes`. The zip is not strict, because an old log has no `node_names`.
    for old_id, name in zip(constraints.nodes, constraints.node_names, strict=False):
        if name in ids_by_name:
            new_ids[old_id] = ids_by_name[name]
    used_ids = {*constraints.nodes, *pending.instance.node_ids}  # A member that is already used cannot replace another.
    return {old: new for old, new in new_ids.items() if old not in state.nodes and new not in used_ids}


def _match_lost_ranks(state: State, pending: PendingPlacement, ids_by_name: dict[str, str]) -> dict[str, str]:
    """Map each node ID of the lost instance to the member with the same name, if that member joined after the loss.

    A member that joined before the loss may be a different host that happens to have the same name.
    """
    # `past_instances` has the log index of each deletion. Without an entry, assume that the loss has just happened.
    lost_at_index = state.past_instances.get(pending.instance.instance_id, state.index)
    joined_names = {name for name, node_id in ids_by_name.items() if state.nodes[node_id].since_index > lost_at_index}
    old_ids_and_names = zip(pending.instance.node_ids, pending.node_names, strict=False)
    return {old_id: ids_by_name[name] for old_id, name in old_ids_and_names if name in joined_names}


def follow_hosts(state: State, pending: PendingPlacement) -> Instance:
    """Return a pending placement's lost instance, with each absent node replaced by the member that has its name."""
    lost = pending.instance
    placement = lost.placement
    new_ids = _find_new_ids(state, pending, spec_of(state, lost))
    is_ambiguous = len(set(new_ids.values())) < len(new_ids)  # Two absent nodes would get the same member.
    if is_ambiguous or not new_ids:
        return lost  # The same object tells the rescheduler that no node ID has changed.

    def remap_nodes(shards: Sequence[Shard]) -> tuple[Shard, ...]:
        return tuple(copy_with(shard, {"node_id": new_ids.get(shard.node_id, shard.node_id)}) for shard in shards)

    original_shards = remap_nodes(placement.original_shards) if placement.original_shards else None
    placement = copy_with(placement, {"original_shards": original_shards})
    return copy_with(lost, {"placement": placement, "shards": remap_nodes(lost.shards)})


def select_local_models(state: State, node_id: str) -> dict[str, Declaration]:
    """Return a declaration with one unloaded replica for each of the owner's models that needs no other node."""
    declarations = dict[str, Declaration]()
    for view in iter_replicas(state):
        instance = placement_status(state, view.placement_id).latest_instance or view.replica.last_instance
        node_ids = instance.node_ids if instance else view.spec.nodes
        if view.is_declared and {*node_ids, *(card.origin for card in view.spec.cards)} <= {None, node_id}:
            spec = copy_with(view.spec, {"pin": None})  # A pin would keep the memory from the next command.
            replica = Replica(placement_id=view.placement_id, status="unloaded", last_instance=instance)
            group = Group(spec=spec).with_replicas([replica])
            revision = Revision(number=1, specs=(group.spec,), node_id=node_id)
            declarations[spec.model_id] = Declaration(model_id=spec.model_id, groups=(group,), revision=revision)
    return declarations


def without_retired_nodes(state: State, spec: ModelSpec) -> ModelSpec:
    """Return a spec whose constraints follow any reinstalled host, and omit the retired nodes."""
    followed_ids = follow_declared_hosts(state, spec.nodes, spec.node_names)
    nodes = tuple(node_id for node_id in followed_ids if not state.is_retired(node_id))
    updates = {
        "nodes": nodes,
        "node_names": host_names(state, nodes),
        "layers": spec.layers if len(nodes) == len(spec.nodes) else None,
        "min_nodes": min(spec.min_nodes, len(nodes or state.roster) or spec.min_nodes),
    }
    return copy_with(spec, updates)
