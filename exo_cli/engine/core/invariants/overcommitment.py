"""Whether a logged instance exceeded a memory pool, as far as its log proves it."""

from dataclasses import replace

from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.placement.ledger import NODE_LIMIT, RAM, Overcommitment, find_overcommitments
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import shorten_node_name

_POOL_NAMES = {RAM: "RAM", NODE_LIMIT: "memory under --max-memory"}


def explain_overcommitment(state: State, instance: Instance) -> str | None:
    """Describe the memory pools that a new instance overcommits, or return None if the log proves no such fault.

    `state` is the state before its creation. Only recorded reservations and reported budgets count. A forced instance
    is exempt.
    """
    if instance.placement.force or not _has_recorded_reservations(instance):
        return None
    coexisting = {
        instance_id: other
        for instance_id, other in state.instances.items()
        if _has_recorded_reservations(other) and not _is_replaced_in_same_batch(other, instance)
    }
    faults = [
        _describe(state, excess)
        for excess in find_overcommitments(
            replace(state, instances=coexisting), instance, is_requested=not instance.is_resumed
        )
        if _is_master_at_fault(state, instance, excess)
    ]
    return f"instance {instance.instance_id} was placed without --force, but {'; '.join(faults)}" if faults else None


def _has_recorded_reservations(instance: Instance) -> bool:
    return all(shard.memory_bytes is not None for shard in instance.shards)


def _is_replaced_in_same_batch(old: Instance, new: Instance) -> bool:
    """Return whether the batch that creates `new` also deletes `old`.

    The rescheduler does that, and it sets `original_shards`. A drain, which keeps both instances for a while, clears
    that field. Looking for the deletion in the next record would be unreliable, because a torn write can lose it.
    """
    return new.replaces == old.instance_id and new.placement.original_shards is not None


def _is_master_at_fault(state: State, instance: Instance, excess: Overcommitment) -> bool:
    """Return whether the log has enough facts to blame an overcommitment on the master."""
    facts = state.nodes[excess.node_id].facts
    is_old_release = facts.host is None  # Newer releases always report their host, with its memory use and GPUs.
    if is_old_release and facts.protocol is None:
        return False  # The log does not say whether the instance was forced.
    if is_old_release and "mlx_cuda" in facts.backends:
        return False  # The log does not say which instances were on the GPU, and which in RAM.
    if instance.is_resumed:
        # The instance stayed loaded while it was paused, so something else has taken the memory since. The master is
        # at fault only if it reserved memory in this pool for other instances.
        return excess.reserved_bytes > 0
    return True


def _describe(state: State, excess: Overcommitment) -> str:
    name = shorten_node_name(state.nodes[excess.node_id].facts.name) or excess.node_id
    pool = _POOL_NAMES.get(excess.pool, excess.pool)
    needed = format_bytes(excess.needed_bytes)
    missing = format_bytes(excess.missing_bytes)
    return f"it needs {needed} of {pool} on {name}, {missing} more than was available"
