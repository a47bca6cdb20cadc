"""Pauses: an instance that loses a node is deleted, but its processes stay loaded in case the node returns.

While the placement is pending and paused, requests wait and its memory is not reserved. If all nodes return in time,
the master creates the same instance again, and each surviving process reports its status again. The pause also ends
with a replacement on other nodes, with the placement, or after `PAUSE_SECONDS`.
"""

from exo_cli.engine.core.declaration import PendingPlacement
from exo_cli.engine.core.events import DeleteReason, Event
from exo_cli.engine.core.instance import Instance, Shard
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.placement.ledger import Ledger, find_overcommitments
from exo_cli.engine.core.runners import PRE_LOAD_STATUSES
from exo_cli.engine.core.scheduler.instances import deletion_events, runner_shutdown_event
from exo_cli.engine.core.state import State


def pause_events(state: State, instance: Instance, reason: DeleteReason) -> list[Event]:
    """Return the events that pause an instance. Its runners are removed first, as they will not report an exit."""
    *task_events, deletion = deletion_events(state, instance.instance_id, reason)
    logged_runner_ids = [runner_id for runner_id in instance.runner_ids if runner_id in state.runners]
    shutdowns = [runner_shutdown_event(runner_id, state.runners[runner_id].attempt) for runner_id in logged_runner_ids]
    pause = copy_with(deletion, {"is_paused": True})  # A pause is logged as a deletion with this flag.
    return [*task_events, *shutdowns, pause]


def find_pause(state: State, instance: Instance) -> PendingPlacement | None:
    """Return the pending placement that waits to resume this instance, if any."""
    pending = state.pending_placements.get(instance.placement_id)
    return pending if pending and pending.is_paused and pending.instance.shards == instance.shards else None


def is_memory_needed(state: State, node_id: str) -> bool:
    """Return whether an instance that is starting on a node's host needs the memory of the node's paused shards."""
    paused_shards: list[tuple[Instance, Shard]] = []
    for pending in state.pending_placements.values():
        shard = pending.instance.shard_on_node(node_id) if pending.is_paused else None
        if shard:
            paused_shards.append((pending.instance, shard))
    if not paused_shards or node_id not in state.nodes:
        return False

    ledger = Ledger(state)
    if not _is_host_about_to_load(state, ledger, node_id):
        return False
    # The ledger does not count paused shards, so check whether they would still fit beside what it does count.
    paused_claims = [ledger.read_claim(instance, shard) for instance, shard in paused_shards]
    overcommitments_by_claim = ledger.check(paused_claims)
    return any(overcommitments_by_claim)


def _is_host_about_to_load(state: State, ledger: Ledger, node_id: str) -> bool:
    """Return whether a node's host is about to load a shard: one is placed there, but has not begun to load."""
    host_node_ids = ledger.neighbors(node_id)  # These are all the nodes on the same host, including this node.
    shards = (shard for instance in state.instances.values() for shard in instance.shards)
    runners = (state.runners.get(shard.runner_id) for shard in shards if shard.node_id in host_node_ids)
    return any(runner is None or runner.status.type in PRE_LOAD_STATUSES for runner in runners)


def fits_again(state: State, pending: PendingPlacement) -> bool:
    """Return whether the nodes of a paused instance, which must all be members, have the memory to resume it."""
    instance = pending.instance
    if instance.placement.force:
        return True
    incarnations = zip(instance.node_ids, pending.incarnations, state.incarnations_of(instance), strict=False)
    restarted_node_ids = {node_id for node_id, at_pause, current in incarnations if at_pause != current}
    for shortage in find_overcommitments(state, instance):
        must_reload_shard = shortage.node_id in restarted_node_ids
        other_instances_use_pool = shortage.reserved_bytes > 0
        if must_reload_shard or other_instances_use_pool:
            return False
    return True  # A shortage is harmless if the shard is still loaded and has the memory pool to itself.
