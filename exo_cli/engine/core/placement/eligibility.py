"""State queries for idle instances, cordoned nodes and draining instances.

Times use the master's clock and come from the log, so a new master reaches the same conclusions. Requests shorter than
a second are logged only when they finish; `busy` has the instances for which nodes report running requests.
"""

from collections.abc import Collection, Iterable
from datetime import UTC, datetime

from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.state import State, is_serving
from exo_cli.engine.core.tasks import ACTIVE_TASK_STATUSES


def is_idle(state: State, instance: Instance, busy: Collection[str]) -> bool:
    """Return whether an instance is serving and has no requests. A starting instance is never idle."""
    return is_serving(state, instance) and not is_in_use(state, instance, busy)


def is_in_use(state: State, instance: Instance, busy: Collection[str]) -> bool:
    """Return whether an instance has an unfinished request."""
    return instance.instance_id in busy or any(
        task.instance_id == instance.instance_id and task.task_status in ACTIVE_TASK_STATUSES
        for task in state.tasks.values()
    )


def idle_since(state: State, instance: Instance) -> datetime | None:
    """Return when an instance was last placed, used or became ready; None for old logs without these times."""
    runners = [state.runners.get(runner_id) for runner_id in instance.runner_ids]
    times = [state.used_at.get(instance.instance_id), *(runner.since for runner in runners if runner is not None)]
    return max((time for time in times if time is not None), default=None)


def is_expired(state: State, instance: Instance, now: datetime, busy: Collection[str]) -> bool:
    """Return whether an instance has been idle for its keep-alive period."""
    if instance.keep_alive_seconds is None or not is_idle(state, instance, busy):
        return False
    if instance.instance_id in state.yielding:  # Its memory is promised to a queued model.
        return False
    since = idle_since(state, instance)
    return since is not None and (now - since).total_seconds() >= instance.keep_alive_seconds


def least_recently_used(state: State, busy: Collection[str]) -> list[Instance]:
    """Return the idle instances that may be evicted, least recently used first."""
    idle = (each for each in state.instances.values() if is_idle(state, each, busy) and each.is_evictable)
    return sorted(idle, key=lambda instance: idle_since(state, instance) or datetime.min.replace(tzinfo=UTC))


def cordoned_nodes(state: State, node_ids: Iterable[str] = ()) -> list[str]:
    """Return the cordoned cluster members among `node_ids` (default: all nodes)."""
    requested = set(node_ids)
    return [node_id for node_id in state.cordons if node_id in state.nodes and (not requested or node_id in requested)]


def format_cordoned(node_ids: list[str]) -> str:
    """Format node IDs as a clause such as `node a is cordoned`."""
    names = ", ".join(node_ids)
    return f"node {names} is cordoned" if len(node_ids) == 1 else f"nodes {names} are cordoned"


def find_replacement(state: State, instance_id: str) -> Instance | None:
    """Return the instance placed to replace `instance_id`, if any.

    If B replaced A, and C then replaced B, B may already be deleted. In that case, C is the replacement of A.
    """
    original: Instance | None = None
    for instance in state.instances.values():  # In order of creation.
        if instance.replaces == instance_id:
            return instance
        if instance.instance_id == instance_id:
            original = instance
        elif original is not None and instance.replaces and instance.placement_id == original.placement_id:
            return instance  # All instances in a chain of replacements have the same `placement_id`.
    return None


def is_draining(state: State, instance: Instance) -> bool:
    """Return whether an instance is terminating, is on a cordoned node or has a serving replacement."""
    return any(node_id in state.cordons for node_id in instance.node_ids) or is_unneeded(state, instance)


def is_unneeded(state: State, instance: Instance) -> bool:
    """Return whether an instance is terminating or has a serving replacement, and so ends once it is idle."""
    if instance.is_terminating:
        return True
    replacement = find_replacement(state, instance.instance_id)
    return replacement is not None and is_serving(state, replacement)


def is_rebalancing(state: State, replacement: Instance) -> bool:
    """Return whether an instance replaces one that serves, and that could stay where it is."""
    original = state.instances.get(replacement.replaces or "")
    return original is not None and is_serving(state, original) and not is_draining(state, original)


def prefer_not_draining(state: State, instances: Iterable[Instance]) -> list[Instance]:
    """Filter out draining instances, preserving order, unless all of them are draining."""
    candidates = list(instances)
    return [instance for instance in candidates if not is_draining(state, instance)] or candidates


def is_closed(state: State, instance: Instance) -> bool:
    """Return whether an instance takes no new requests, so that the master can delete it once it is idle."""
    return instance.is_terminating or instance.instance_id in state.yielding


def is_drain_overdue(state: State, instance: Instance, now: datetime) -> bool:
    """Return whether the drain deadline of any of an instance's nodes has passed."""
    for node_id in instance.node_ids:
        cordon = state.cordons.get(node_id)
        if cordon is None or cordon.ends_after_seconds is None or cordon.since is None:
            continue
        if (now - cordon.since).total_seconds() >= cordon.ends_after_seconds:
            return True
    return False
