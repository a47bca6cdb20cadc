"""Node draining: start a replacement for each instance on a cordoned node, then delete the original once it is idle.

Cordons are in the log, so a drain survives master failover and client disconnects. The master submits each step as a
`MigrateInstance` command, which is validated like any other.
"""

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from datetime import datetime

from exo_cli.engine.core.errors import ExitCode, Refused
from exo_cli.engine.core.events import DeleteReason, InstanceCreated, NodeCordoned, NodeUncordoned
from exo_cli.engine.core.placement import Plan, choose, fit_of
from exo_cli.engine.core.placement.eligibility import is_leaving, is_overdue, is_used, replacement_of, serves
from exo_cli.engine.core.placement.memory import has_given_up
from exo_cli.engine.core.protocol.commands import CordonNode, MoveInstance, PlaceInstance, UncordonNode
from exo_cli.engine.core.protocol.views import instance_status
from exo_cli.engine.core.runners import changed
from exo_cli.engine.core.scheduler.instances import Decision, ended
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import OPEN

QUIET_SECONDS = 2.0
"""How long a replaced instance must be idle before deletion, so that every node learns of its replacement."""


# Command handlers


def cordoned(state: State, wish: CordonNode) -> Decision:
    """Cordon a node, or update the drain deadline of an existing cordon."""
    cordon = state.cordons.get(wish.node_id)
    if cordon is None and wish.node_id not in state.nodes:
        return _no_node(wish.node_id)
    if cordon is not None and wish.ends_after_seconds in (None, cordon.ends_after_seconds):
        return ()
    return (NodeCordoned(node_id=wish.node_id, ends_after_seconds=wish.ends_after_seconds),)


def uncordoned(state: State, wish: UncordonNode) -> Decision:
    """Uncordon a node, and delete the replacements for its instances that are not ready yet."""
    if wish.node_id not in state.cordons:
        return () if wish.node_id in state.nodes else _no_node(wish.node_id)
    other_cordons = state.cordons.keys() - {wish.node_id}
    retained = [instance for instance in on_node(state, wish.node_id) if not other_cordons & set(instance.node_ids)]
    replacements = [
        replacement for instance in retained if (replacement := replacement_of(state, instance.instance_id))
    ]
    deletion_events = [
        event
        for instance in replacements
        if not serves(state, instance)
        for event in ended(state, instance.instance_id, DeleteReason.EVICTED)
    ]
    return (*deletion_events, NodeUncordoned(node_id=wish.node_id))


def _no_node(node_id: str) -> Refused:
    return Refused("not_found", f"node {node_id!a} not found", "exo node list", ExitCode.NOT_FOUND)


def moved(state: State, wish: MoveInstance, command_id: str, busy: Collection[str]) -> Decision:
    """Advance a migration: place a replacement, delete the original instance, or return no events to wait."""
    instance = state.instances.get(wish.instance_id)
    if instance is None or not is_leaving(state, instance):
        return ()
    if is_overdue(state, instance, wish.at):
        return ended(state, wish.instance_id, DeleteReason.EVICTED)
    replacement = replacement_of(state, wish.instance_id)
    if replacement is None:
        plan = elsewhere(state, instance)
        if isinstance(plan, Refused):
            return plan
        new_instance = changed(plan.instance(command_id), {"replaces": wish.instance_id})
        return (InstanceCreated(instance=new_instance),)
    if not serves(state, replacement) or is_used(state, instance, busy):
        return ()
    return ended(state, wish.instance_id, DeleteReason.MOVED)


def elsewhere(state: State, instance: Instance) -> Plan | Refused:
    """Plan a replacement instance, preferring the original's strategy and node count and falling back to any."""
    command = PlaceInstance(
        model_card=instance.model_card,
        strategy=instance.strategy,
        engine=instance.engine,
        min_nodes=len(instance.shards),
        context_tokens=instance.context_tokens,
        keep_alive_seconds=instance.keep_alive_seconds,
        new=True,
    )
    plan = choose(state, command)
    if not _fits(plan) and command.min_nodes > 1:
        fallback = choose(state, changed(command, {"strategy": None, "min_nodes": 1}))
        plan = fallback if _fits(fallback) else plan
    if isinstance(plan, Refused) or not plan.missing_bytes:
        return plan
    return Refused("infeasible", fit_of(plan).lines[0], "exo node list", ExitCode.INFEASIBLE)


def _fits(plan: Plan | Refused) -> bool:
    return isinstance(plan, Plan) and not plan.missing_bytes


# Drain progress


def on_node(state: State, node_id: str) -> list[Instance]:
    """Return the instances with a runner on a node, except terminally failed ones, which do not block a drain."""
    return [
        instance
        for instance in state.instances.values()
        if instance.shard_on(node_id) is not None and not has_given_up(state, instance)
    ]


@dataclass(frozen=True, slots=True)
class Hindrance:
    """The reason an instance is still on a cordoned node. `is_permanent` means that waiting will not resolve it."""

    instance: Instance
    why: str
    lasts: bool = False


def hindrances(state: State, node_id: str) -> list[Hindrance]:
    """Return a blocker for each instance that remains on a node."""
    return [_hindrance(state, instance) for instance in on_node(state, node_id)]


def _hindrance(state: State, instance: Instance) -> Hindrance:
    replacement = replacement_of(state, instance.instance_id)
    if replacement is None:
        plan = elsewhere(state, instance)
        if isinstance(plan, Refused):
            return Hindrance(instance, f"no capacity on other nodes: {plan.reason}", lasts=True)
        return Hindrance(instance, "waiting for a replacement to be placed")
    status, progress = instance_status(state, replacement)
    target = f"{replacement.instance_id} on {', '.join(replacement.node_ids)}"
    if status != "ready":
        return Hindrance(instance, f"waiting for {target}: {progress}", lasts=status == "failed")
    instance_id = instance.instance_id
    count = sum(task.instance_id == instance_id and task.task_status in OPEN for task in state.tasks.values())
    requests = f"{count} running {'request' if count == 1 else 'requests'}" if count else "its last requests"
    return Hindrance(instance, f"waiting for {requests}; new requests go to {target}")


class Moves:
    """Schedules migration steps on the master. Its state is not replicated; failover only restarts the grace period."""

    def __init__(self) -> None:
        """Track, per instance, when it became idle and the log index of the last placement attempt."""
        self._quiet: dict[str, float] = {}
        self._tried: dict[str, int] = {}

    def due(
        self, state: State, busy: Callable[[], Collection[str]], seconds: float, at: datetime
    ) -> Iterator[MoveInstance]:
        """Yield the migration steps that are due. `now` is monotonic seconds; `at` is the master's wall-clock time."""
        draining = (
            [instance for instance in state.instances.values() if is_leaving(state, instance)]
            if self._may_be(state)
            else []
        )
        busy_ids, idle_since = busy() if draining else (), dict[str, float]()
        self._tried = {instance.instance_id: self._tried.get(instance.instance_id, -1) for instance in draining}
        for instance in draining:
            instance_id, replacement = instance.instance_id, replacement_of(state, instance.instance_id)
            is_due = is_overdue(state, instance, at)
            if replacement is None and not has_given_up(state, instance) and self._tried[instance_id] != state.index:
                self._tried[instance_id] = state.index
                is_due |= isinstance(elsewhere(state, instance), Plan)
            elif replacement is not None and serves(state, replacement) and not is_used(state, instance, busy_ids):
                idle_since[instance_id] = self._quiet.get(instance_id, seconds)
                is_due |= seconds - idle_since[instance_id] >= QUIET_SECONDS
            if is_due:
                yield MoveInstance(instance_id=instance_id, at=at)
        self._quiet = idle_since

    def _may_be(self, state: State) -> bool:
        return bool(state.cordons) or any(instance.replaces in state.instances for instance in state.instances.values())
