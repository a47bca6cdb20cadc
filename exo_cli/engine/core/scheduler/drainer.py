"""Node draining: plan a replacement for each instance on a cordoned node, and report what a drain waits for.

Cordons are in the log, so a drain survives master failover and client disconnects.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from exo_cli.engine.core.desired_state import placement_instances
from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.events import DeleteReason, Event, NodeCordoned, NodeUncordoned
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.lib.units import format_count
from exo_cli.engine.core.placement import Plan, choose_plan, explain_plan
from exo_cli.engine.core.placement.eligibility import find_replacement
from exo_cli.engine.core.placement.ledger import has_failed_permanently
from exo_cli.engine.core.protocol.commands import CordonNode, UncordonNode
from exo_cli.engine.core.protocol.instance_json import instance_status
from exo_cli.engine.core.scheduler.instances import Decision, deletion_events
from exo_cli.engine.core.scheduler.marks import Mark, Need, Replacement, Step
from exo_cli.engine.core.scheduler.model_specs import replacement_command
from exo_cli.engine.core.state import State, is_serving
from exo_cli.engine.core.strategies import AUTO_STRATEGY
from exo_cli.engine.core.tasks import ACTIVE_TASK_STATUSES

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


def mark_replicas(state: State) -> Iterator[Mark]:
    """Mark the replicas on cordoned nodes."""
    for placement_id in dict.fromkeys(
        each.placement_id for node in state.cordons for each in instances_on_node(state, node)
    ):
        yield Mark(Need.DRAIN, placement_id)


def plan_drain(state: State, mark: Mark) -> Step:
    """Replace a replica's newest instance if it is on a cordoned node."""
    instance = placement_instances(state, mark.placement_id)[-1]
    is_leaving = instance.is_terminating or find_replacement(state, instance.instance_id)
    if is_leaving or has_failed_permanently(state, instance) or state.cordons.keys().isdisjoint(instance.node_ids):
        return ()
    if isinstance(plan := plan_replacement(state, instance), Rejection):
        return ()
    # The node may never return, so what was learned or allowed there no longer applies.
    reset = {"force": False, "original_shards": None, "failed_plans": (), "is_trial": False}
    return (Replacement(copy_with(instance, {"placement": copy_with(instance.placement, reset)}), plan),)


def plan_replacement(state: State, instance: Instance) -> Plan | Rejection:
    """Plan a replacement, preferring the original's strategy and node count. Return a rejection if nothing fits."""
    command = copy_with(replacement_command(state, instance), {"is_default_context": instance.has_default_context})
    plan = choose_plan(state, command)
    if not _is_feasible(plan) and command.min_nodes > 1:  # Retry with any number of nodes and any strategy.
        keeps_strategy = command.strategy == AUTO_STRATEGY or command.transport == "rdma"  # RDMA needs a tensor split.
        strategy = command.strategy if keeps_strategy else None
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
            if any(each.is_rolling and not each.obstacle for each in state.declarations.values()):
                return DrainBlocker(instance, "waiting for a rollout to free memory")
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
