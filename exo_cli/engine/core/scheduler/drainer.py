"""Node draining: start a replacement for each instance on a cordoned node, then delete the original once it is idle.

A terminating instance is drained in the same way, but gets no replacement.

Cordons are in the log, so a drain survives master failover and client disconnects. The master submits each step as a
`MoveInstance` command, which is validated like any other.
"""

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from datetime import datetime

from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.events import DeleteReason, Event, NodeCordoned, NodeUncordoned
from exo_cli.engine.core.instance import Instance, Placement
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.lib.units import format_count
from exo_cli.engine.core.placement import Plan, choose_plan, explain_plan
from exo_cli.engine.core.placement.eligibility import find_replacement, is_drain_overdue, is_draining, is_in_use
from exo_cli.engine.core.placement.ledger import has_failed_permanently
from exo_cli.engine.core.protocol.commands import CordonNode, MoveInstance, UncordonNode
from exo_cli.engine.core.protocol.instance_json import instance_status
from exo_cli.engine.core.scheduler.instances import Decision, creation_events, deletion_events, replacement_command
from exo_cli.engine.core.state import State, is_serving
from exo_cli.engine.core.tasks import ACTIVE_TASK_STATUSES

DRAIN_GRACE_SECONDS = 2.0
"""How long a replaced instance must be idle before deletion, so that every node learns of its replacement."""
_NEVER_PLANNED = -1


# Command handlers


def decide_cordon(state: State, command: CordonNode) -> Decision:
    """Cordon a node, or update the drain deadline of an existing cordon."""
    cordon = state.cordons.get(command.node_id)
    if cordon is None and command.node_id not in state.nodes:
        return _reject_unknown_node(command.node_id)
    deadline = command.ends_after_seconds
    if cordon is not None and deadline in (None, cordon.ends_after_seconds):
        return ()  # The node is already cordoned, and the command gives no deadline or the same one.
    generation = state.cordon_generation(command.node_id) + (cordon is None)
    return (NodeCordoned(node_id=command.node_id, ends_after_seconds=deadline, generation=generation),)


def decide_uncordon(state: State, command: UncordonNode) -> Decision:
    """Uncordon a node and stop its drain. The command may also clear the memory limits learned from its failures."""
    resets_limits = command.resets_limits and any(limit.node_id == command.node_id for limit in state.memory_limits)
    generation = state.cordon_generation(command.node_id) + (command.node_id in state.cordons)
    uncordon_event = NodeUncordoned(node_id=command.node_id, resets_limits=resets_limits, generation=generation)
    if command.node_id in state.cordons:
        return (*_delete_unneeded_replacements(state, command.node_id), uncordon_event)
    if resets_limits:
        return (uncordon_event,)
    return () if command.node_id in state.nodes else _reject_unknown_node(command.node_id)


def _delete_unneeded_replacements(state: State, uncordoned_id: str) -> list[Event]:
    """Return the events that delete the replacements of a node's instances, except those that already serve."""
    other_cordons = state.cordons.keys() - {uncordoned_id}
    events: list[Event] = []
    for instance in instances_on_node(state, uncordoned_id):
        if other_cordons.intersection(instance.node_ids):
            continue  # Another of its nodes is cordoned, so it still has to move.
        replacement = find_replacement(state, instance.instance_id)
        if replacement and not is_serving(state, replacement):
            events += deletion_events(state, replacement.instance_id, DeleteReason.EVICTED)
    return events


def _reject_unknown_node(node_id: str) -> Rejection:
    return Rejection("not_found", f"node {node_id!a} not found", "exo node list", ExitCode.NOT_FOUND)


def decide_migration_step(state: State, command: MoveInstance, command_id: str, busy: Collection[str]) -> Decision:
    """Advance a migration: place a replacement, delete the original instance, or return no events to wait."""
    instance = state.instances.get(command.instance_id)
    if instance is None or not is_draining(state, instance):
        return ()
    if is_drain_overdue(state, instance, command.at):
        return deletion_events(state, command.instance_id, DeleteReason.EVICTED)
    if instance.is_terminating:
        is_busy = is_in_use(state, instance, busy)
        return () if is_busy else deletion_events(state, command.instance_id, DeleteReason.DRAINED)
    replacement = find_replacement(state, command.instance_id)
    if replacement is None:
        plan = plan_replacement(state, instance)
        if isinstance(plan, Rejection):
            return plan
        updates = {"replaces": command.instance_id, "placement": _relax_constraints(instance.placement, plan)}
        new_instance = copy_with(plan.to_instance(command_id, instance), updates)
        return creation_events(state, new_instance)
    if is_serving(state, replacement) and not is_in_use(state, instance, busy):
        return deletion_events(state, command.instance_id, DeleteReason.MOVED)
    return ()  # Wait until the replacement serves and the original is idle.


def _relax_constraints(placement: Placement, plan: Plan) -> Placement:
    """Widen a placement's node constraints to allow the plan, since the drained node may never return."""
    node_ids = [shard.node_id for shard in plan.shards]
    nodes = tuple(dict.fromkeys([*placement.nodes, *node_ids])) if placement.nodes else ()
    reset = {"layers": None, "force": False, "original_shards": None, "failed_plans": (), "is_trial": False}
    return copy_with(placement, {"min_nodes": min(placement.min_nodes, len(node_ids)), "nodes": nodes, **reset})


def plan_replacement(state: State, instance: Instance) -> Plan | Rejection:
    """Plan a replacement, preferring the original's strategy and node count. Return a rejection if nothing fits."""
    command = copy_with(replacement_command(instance), {"is_default_context": instance.has_default_context})
    plan = choose_plan(state, command)
    if not _is_feasible(plan) and command.min_nodes > 1:  # Retry with any number of nodes and any strategy.
        strategy = "tensor" if command.transport == "rdma" else None  # RDMA requires tensor parallelism.
        fallback = choose_plan(state, copy_with(command, {"strategy": strategy, "min_nodes": 1}))
        if _is_feasible(fallback):
            return fallback
    if isinstance(plan, Plan) and plan.missing_bytes:  # Even the best plan lacks memory.
        summary = explain_plan(plan).lines[0]
        return Rejection("infeasible", summary, "exo node list", ExitCode.INFEASIBLE)
    return plan


def _is_feasible(plan: Plan | Rejection) -> bool:
    return isinstance(plan, Plan) and not plan.missing_bytes


# Drain progress


def instances_on_node(state: State, node_id: str) -> list[Instance]:
    """Return the instances with a runner on a node, except terminally failed ones, which do not block a drain."""
    return [
        instance
        for instance in state.instances.values()
        if instance.shard_on_node(node_id) is not None and not has_failed_permanently(state, instance)
    ]


@dataclass(frozen=True, slots=True)
class DrainBlocker:
    """The reason an instance is still on a cordoned node. `is_permanent` means that waiting will not resolve it."""

    instance: Instance
    reason: str
    is_permanent: bool = False


def find_drain_blockers(state: State, node_id: str) -> list[DrainBlocker]:
    """Return a blocker for each instance that remains on a node."""
    return [_find_blocker(state, instance) for instance in instances_on_node(state, node_id)]


def _find_blocker(state: State, instance: Instance) -> DrainBlocker:
    """Return what an instance's drain waits for: room elsewhere, its replacement's start, or its own requests."""
    if instance.is_terminating:
        return DrainBlocker(instance, "waiting for its last requests")
    replacement = find_replacement(state, instance.instance_id)
    if replacement is None:
        plan = plan_replacement(state, instance)
        if isinstance(plan, Rejection):
            return DrainBlocker(instance, f"no capacity on other nodes: {plan.reason}", is_permanent=True)
        return DrainBlocker(instance, "waiting for a replacement to be placed")
    status, progress = instance_status(state, replacement)
    target = f"{replacement.instance_id} on {', '.join(replacement.node_ids)}"
    if status != "ready":
        return DrainBlocker(instance, f"waiting for {target}: {progress}", is_permanent=status == "failed")
    instance_id = instance.instance_id
    n_running = sum(
        task.instance_id == instance_id and task.task_status in ACTIVE_TASK_STATUSES for task in state.tasks.values()
    )
    requests = format_count(n_running, "running request") if n_running else "its last requests"
    return DrainBlocker(instance, f"waiting for {requests}; new requests go to {target}")


class DrainTracker:
    """Schedules migration steps on the master. Its state is not replicated; failover only restarts the grace period."""

    def __init__(self) -> None:
        """Track, per instance, when it became idle and the log index of the last placement attempt."""
        self._idle_since: dict[str, float] = {}
        self._planned_at_log_index: dict[str, int] = {}

    def due_commands(
        self, state: State, get_busy: Callable[[], Collection[str]], now: float, at: datetime
    ) -> Iterator[MoveInstance]:
        """Yield a migration step for each draining instance that is due for one.

        A step is due if the drain is overdue, a replacement can be placed, or an instance that is no longer needed
        has been idle for the grace period. `now` (monotonic seconds) times the grace period, and `at` (the master's
        wall clock) times the drain deadline. Exhaust the iterator, because the idle times are saved at the end.
        """
        if not state.cordons and not any(each.replaces or each.is_terminating for each in state.instances.values()):
            self._idle_since = {}
            self._planned_at_log_index = {}
            return
        draining = [instance for instance in state.instances.values() if is_draining(state, instance)]
        busy_ids = get_busy() if draining else ()
        self._track_planning_of(draining)
        new_idle_since = dict[str, float]()  # A busy instance gets no entry, which restarts its grace period.
        for instance in draining:
            instance_id = instance.instance_id
            replacement = find_replacement(state, instance_id)
            is_overdue = is_drain_overdue(state, instance, at)
            can_advance = False
            is_needed = not instance.is_terminating and not (replacement and is_serving(state, replacement))
            if is_needed and replacement is None:
                can_advance = self._should_request_replacement(state, instance)
            elif not is_needed and not is_in_use(state, instance, busy_ids):
                new_idle_since[instance_id] = self._idle_since.get(instance_id, now)
                can_advance = now - new_idle_since[instance_id] >= DRAIN_GRACE_SECONDS
            if is_overdue or can_advance:
                yield MoveInstance(instance_id=instance_id, at=at)
        self._idle_since = new_idle_since

    def _track_planning_of(self, draining: list[Instance]) -> None:
        """Keep track of when a replacement was last planned for each draining instance, and forget other instances."""
        self._planned_at_log_index = {
            instance.instance_id: self._planned_at_log_index.get(instance.instance_id, _NEVER_PLANNED)
            for instance in draining
        }

    def _should_request_replacement(self, state: State, instance: Instance) -> bool:
        """Return whether to request a replacement now, judging by a trial plan. The request's handler plans again."""
        if has_failed_permanently(state, instance):
            return False
        if self._planned_at_log_index[instance.instance_id] == state.index:
            return False  # The state has not changed since the last trial, whose result has already been acted on.
        self._planned_at_log_index[instance.instance_id] = state.index
        return isinstance(plan_replacement(state, instance), Plan)
