"""Move replicas apart, and back to their declared nodes, once the cluster's membership has settled.

A move is the drainer's: the replacement loads beside the original, which goes once it is idle. Nothing is evicted.
"""

from collections import Counter
from collections.abc import Iterator

from exo_cli.engine.core.desired_state import DOWNLOAD_GRACE_SECONDS, find_declaration, placement_instances
from exo_cli.engine.core.events import DeleteReason, Event
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.placement import Plan, without_instances
from exo_cli.engine.core.placement.eligibility import is_closed, is_draining
from exo_cli.engine.core.placement.ledger import has_failed_permanently
from exo_cli.engine.core.protocol.commands import RebalancePlacement
from exo_cli.engine.core.scheduler.instances import creation_events, deletion_events, read_constraints
from exo_cli.engine.core.scheduler.model_specs import is_misplaced, spec_command
from exo_cli.engine.core.scheduler.rescheduler import build_replacement, plan_rescheduling
from exo_cli.engine.core.state import State, is_serving

SETTLE_SECONDS = 30.0
"""How long no node may have joined, left or been cordoned before a replica moves."""
_MAX_SETTLE_SECONDS = 3600.0


def decide_rebalance(state: State, command: RebalancePlacement, command_id: str) -> tuple[Event, ...]:
    """Return the events that begin a placement's move to a better place, or that give up a move that has failed."""
    instances = placement_instances(state, command.placement_id)
    if not instances or not is_serving(state, instances[0]) or is_draining(state, instances[0]):
        return ()
    original, *replacements = instances
    for replacement in replacements:
        if has_failed_permanently(state, replacement):
            return deletion_events(state, replacement.instance_id, DeleteReason.EVICTED)
    if not _is_movable(original) or not _is_settled(state, original.served_card.model_id):
        return ()
    moved = _with_declared_constraints(state, original)
    plan = plan_rescheduling(state, moved or original, allow_download=command.allow_download)
    if not isinstance(plan, Plan) or plan.shards_without_disk:
        return ()
    if moved is None and not _spreads(state, original, plan):
        return ()
    replacement = build_replacement(moved or original, plan, command_id)
    return creation_events(state, copy_with(replacement, {"replaces": original.instance_id}))


def _is_movable(instance: Instance) -> bool:
    """Return whether an instance is an owner's, and may run elsewhere."""
    placement = instance.placement
    if not placement.is_saved or not placement.reschedule or instance.is_adopted:
        return False
    return not (placement.force or placement.layers or placement.is_trial or placement.failed_plans)


def _is_settled(state: State, model_id: str) -> bool:
    """Return whether nothing is changing a model's instances."""
    declaration = state.declarations.get(model_id)
    if declaration and (declaration.rollout.is_running or declaration.rollout.error_message):
        return False
    replicas = [each for each in state.instances.values() if each.served_card.model_id == model_id]
    return all(
        is_serving(state, each) and not is_draining(state, each) and not is_closed(state, each) for each in replicas
    )


def _with_declared_constraints(state: State, instance: Instance) -> Instance | None:
    """Return a replica with its declaration's node constraints if a drain has moved it outside them, else None."""
    declaration = find_declaration(state, instance.placement_id)
    if declaration is None or not is_misplaced(state, instance, declaration.spec):
        return None
    command = spec_command(state, declaration.spec)
    return copy_with(instance, {"placement": copy_with(instance.placement, read_constraints(state, command))})


def _spreads(state: State, instance: Instance, plan: Plan) -> bool:
    """Return whether a plan shares fewer hosts with the other replicas. Such moves cannot go on for ever."""
    # `plan` may avoid the instance's host only for lack of memory, so the plan without the instance must agree.
    vacated = plan_rescheduling(without_instances(state, [instance]), instance, allow_download=True)
    if not isinstance(vacated, Plan):
        return False
    measure = vacated.problem.measure_sharing
    return max(measure(plan.node_ids), measure(vacated.node_ids)) < measure(instance.node_ids)


class RebalanceTracker:
    """Schedules moves on the master. Its timers are not replicated, so a failover restarts them.

    A placement moves at most once for each membership. The wait doubles with every return of a node within an hour of
    the last, so a laptop that keeps dozing off stops attracting replicas.
    """

    def __init__(self) -> None:
        self._members = dict[str, tuple[int, bool]]()  # The index of each node's join, and whether it is cordoned.
        self._returns = dict[str, tuple[float, float]]()  # When each node last returned, and how long it had to settle.
        self._changed_at = 0.0
        self._moved_ids = set[str]()
        self._tried_inputs: object = None

    def due_commands(self, state: State, now: float) -> Iterator[RebalancePlacement]:
        """Yield the commands that would produce events. The caller may apply each one to `state`."""
        self._track_members(state, now)
        candidates = self._list_candidates(state, now)
        allow_download = now - self._changed_at >= DOWNLOAD_GRACE_SECONDS
        statuses = [(key, is_serving(state, each)) for key, each in state.instances.items()] if candidates else []
        capacity = [*state.nodes.values()], [*state.edges.values()], state.conditions, state.memory_limits
        inputs = candidates, statuses, capacity, allow_download, state.yielding, [*state.declarations.values()]
        if inputs == self._tried_inputs:
            return
        self._tried_inputs = inputs
        for placement_id in candidates:
            command = RebalancePlacement(placement_id=placement_id, allow_download=allow_download)
            if decide_rebalance(state, command, "dry-run"):
                self._moved_ids.add(placement_id)
                yield command

    def _track_members(self, state: State, now: float) -> None:
        members = {key: (node.since_index, key in state.cordons) for key, node in state.nodes.items()}
        if members == self._members:
            return
        for node_id in members.keys() - self._members.keys():
            if node_id not in self._returns:  # Its first join is no return.
                self._returns[node_id] = (float("-inf"), 0.0)
                continue
            joined_at, settle_seconds = self._returns[node_id]
            is_flapping = now - joined_at < _MAX_SETTLE_SECONDS
            self._returns[node_id] = (
                now,
                min(2 * settle_seconds, _MAX_SETTLE_SECONDS) if is_flapping else SETTLE_SECONDS,
            )
        self._members = members
        self._changed_at = now
        self._moved_ids.clear()

    def _list_candidates(self, state: State, now: float) -> list[str]:
        """Return the placements with a failed move, and those that may gain from one, newest first."""
        instances = list(reversed(state.instances.values()))
        failed_ids = [each.placement_id for each in instances if each.replaces and has_failed_permanently(state, each)]
        deadlines = [sum(self._returns[node_id]) for node_id in state.nodes]
        if len(state.nodes) < 2 or now < max(self._changed_at + SETTLE_SECONDS, *deadlines):
            return failed_ids
        n_replicas = Counter(instance.served_card.model_id for instance in instances)
        movable_ids = dict[object, str]()  # Of the replicas that are alike and on the same nodes, one stands for all.
        for instance in instances:
            model_id = instance.served_card.model_id
            declaration = state.declarations.get(model_id)
            may_gain = n_replicas[model_id] > 1 or (declaration and is_misplaced(state, instance, declaration.spec))
            if may_gain and _is_movable(instance) and instance.placement_id not in self._moved_ids:
                allowed_ids = instance.placement.nodes
                movable_ids.setdefault((model_id, instance.node_ids, allowed_ids), instance.placement_id)
        return [*failed_ids, *movable_ids.values()]
