"""The reconciler: creates and ends the instances that make the cluster match its declarations.

Policies only mark replicas, and plan for them. All progress is in the log, so any master can take the next step.
"""

from collections.abc import Callable, Collection, Iterator
from typing import Final, NamedTuple

from exo_cli.engine.core.declaration import PendingPlacement
from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.events import DeleteReason, Event, PlacementDeleted
from exo_cli.engine.core.ids import derive_id, make_runner_id
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.model_spec import ModelSpec
from exo_cli.engine.core.placement import Plan
from exo_cli.engine.core.placement.eligibility import (
    is_drain_overdue,
    is_expired,
    is_in_use,
    is_rebalancing,
    is_unneeded,
)
from exo_cli.engine.core.placement.ledger import has_failed_permanently
from exo_cli.engine.core.protocol.commands import ReconfigureInstance, ReloadInstance
from exo_cli.engine.core.scheduler import converger, drainer, rebalancer, rescheduler, resizing, tuning
from exo_cli.engine.core.scheduler.hosts import follow_hosts
from exo_cli.engine.core.scheduler.instances import (
    Decision,
    build_placement,
    check_reservations,
    creation_events,
    deletion_events,
)
from exo_cli.engine.core.scheduler.marks import FirstInstance, Mark, Need, Replacement, Resumption, Step
from exo_cli.engine.core.scheduler.model_specs import spec_command
from exo_cli.engine.core.scheduler.reverts import has_failed_resize, is_condemned
from exo_cli.engine.core.scheduler.timers import Timers
from exo_cli.engine.core.state import State, with_reachable_nodes

DRAIN_GRACE_SECONDS = 2.0
"""How long an unneeded instance must be idle before deletion, so that every node learns of its replacement."""


class _Rule(NamedTuple):
    """A policy, and whether the old instance serves until its replacement does."""

    plan: Callable[[State, Mark], Step]
    loads_first: bool = False


_RULES: Final = {
    Need.TRIAL: _Rule(tuning.plan_return),
    Need.INSTANCE: _Rule(rescheduler.plan_pending),
    Need.RECOVERY: _Rule(rescheduler.plan_recovery),
    Need.RELOCATION: _Rule(rescheduler.plan_relocation),
    Need.SPEC: _Rule(resizing.plan_return),
    Need.DRAIN: _Rule(drainer.plan_drain, loads_first=True),
    Need.SPREAD: _Rule(rebalancer.plan_spread, loads_first=True),
    Need.ROLLOUT: _Rule(converger.plan_rollouts),
}


def run_pass(state: State, timers: Timers, is_reachable: Callable[[str], bool]) -> Iterator[tuple[Event, ...]]:
    """Yield the events of each step that is due. The caller must apply them to `state` before it takes the next."""
    yield from _end_instances(state, timers)  # This comes first, so that a replica gets the memory freed for it.
    is_stable = all(map(is_reachable, state.nodes))  # An unreachable node is about to time out, and gets no instance.
    for mark in _list_marks(state, timers, is_stable=is_stable):
        reachable_state = state if is_stable else with_reachable_nodes(state, is_reachable)
        if not timers.is_due(reachable_state, mark):
            continue
        # The term keeps rival masters from deriving the same instance IDs.
        events = reconcile(reachable_state, mark, f"reconcile-{mark.placement_id}-{state.term}-{state.index}")
        timers.record(reachable_state, mark, has_acted=bool(events))
        if events:
            yield events


def _list_marks(state: State, timers: Timers, *, is_stable: bool) -> Iterator[Mark]:
    """Yield every mark, most urgent first. Each policy sees what the marks of the earlier ones have led to."""
    yield from list(tuning.mark_replicas(state, timers))
    yield from list(rescheduler.mark_replicas(state, timers))
    yield from list(resizing.mark_replicas(state, timers))
    yield from list(drainer.mark_replicas(state))
    if is_stable:  # Otherwise a node's replicas only seem to serve, and its memory to be free.
        yield from converger.mark_rollouts(state)
        yield from rebalancer.mark_replicas(state, timers)


def reconcile(state: State, mark: Mark, step_id: str) -> tuple[Event, ...]:
    """Return the events of a mark's next step; none if it has to wait. New IDs derive from `step_id`."""
    rule = _RULES[mark.need]
    events = _carry_out(state, rule.plan(state, mark), step_id, loads_first=rule.loads_first)
    return () if check_reservations(state, events) else events


def decide_replace(
    state: State, command: ReloadInstance | ReconfigureInstance, command_id: str, busy: Collection[str]
) -> Decision:
    """Return the events that load an instance again at once, from new files or with other options."""
    if isinstance(command, ReloadInstance):
        step = rescheduler.plan_reload(state, command, busy)
    else:
        step = tuning.plan_reconfiguration(state, command)
    return step if isinstance(step, Rejection) else _carry_out(state, step, command_id, loads_first=False)


def decide_reschedule_now(state: State, pending: PendingPlacement, command_id: str) -> Decision:
    """Replace a pending replica's instance at a user's request, or return a rejection if no plan fits."""
    step = rescheduler.require_replacement(state, follow_hosts(state, pending))
    return step if isinstance(step, Rejection) else _carry_out(state, step, command_id, loads_first=False)


def _carry_out(state: State, step: Step, step_id: str, *, loads_first: bool) -> tuple[Event, ...]:
    events = list[Event]()
    for action in step:
        match action:
            case Replacement(predecessor, plan):
                successor = copy_with(plan.to_instance(step_id, predecessor), {"placement": predecessor.placement})
                events += _replace(state, predecessor.instance_id, successor, loads_first=loads_first)
            case FirstInstance(placement_id, spec, plan):
                events += creation_events(state, _build_first(state, placement_id, spec, plan), spec)
            case Resumption(instance):
                events += creation_events(state, copy_with(instance, {"is_resumed": True}))
            case _:
                events.append(action)
    return tuple(events)


def _replace(state: State, instance_id: str, successor: Instance, *, loads_first: bool) -> tuple[Event, ...]:
    """Create first, so that the replica never ends. After a torn write, `_end_instances` deletes the old instance."""
    if (old := state.instances.get(instance_id)) is None:
        return creation_events(state, successor)
    created = creation_events(state, copy_with(successor, {"replaces": instance_id}))
    if loads_first:
        return created
    reason = DeleteReason.FAILED if has_failed_resize(state, old) else DeleteReason.MOVED
    return *created, *deletion_events(state, instance_id, reason)


def _build_first(state: State, placement_id: str, spec: ModelSpec, plan: Plan) -> Instance:
    """Return a replica's first instance. After a change of master, a rival may be using the replica's own ID."""
    is_own_term = state.term == state.declarations[spec.model_id].term
    instance_id = placement_id if is_own_term else derive_id("i", placement_id, str(state.term))
    instance = plan.to_instance(placement_id)
    shards = tuple(copy_with(each, {"runner_id": make_runner_id(instance_id, each.rank)}) for each in instance.shards)
    placement = build_placement(spec_command(state, spec), instance, placement_id)
    return copy_with(instance, {"instance_id": instance_id, "shards": shards, "placement": placement})


def _end_instances(state: State, timers: Timers) -> Iterator[tuple[Event, ...]]:
    """Yield the events that end each unneeded instance or pending replica."""
    for instance in list(state.instances.values()):
        if reason := _find_end_reason(state, instance, timers):
            yield deletion_events(state, instance.instance_id, reason)
    for placement_id, pending in state.pending_placements.items():
        keep_alive_seconds = pending.instance.keep_alive_seconds
        if keep_alive_seconds and timers.count_pending_seconds(pending) >= keep_alive_seconds:
            yield (PlacementDeleted(placement_id=placement_id, reason=DeleteReason.IDLE),)


def _find_end_reason(state: State, instance: Instance, timers: Timers) -> DeleteReason | None:
    if instance.keep_alive_seconds and is_expired(state, instance, timers.at, timers.busy):
        return DeleteReason.IDLE
    if is_drain_overdue(state, instance, timers.at):
        return DeleteReason.EVICTED
    if instance.replaces and has_failed_permanently(state, instance) and is_rebalancing(state, instance):
        return DeleteReason.FAILED if instance.placement.is_resized else DeleteReason.EVICTED  # The move is given up.
    if is_condemned(state, instance) and not is_in_use(state, instance, timers.busy):
        return DeleteReason.DRAINED
    is_unused = is_unneeded(state, instance) and not is_in_use(state, instance, timers.busy)
    if is_unused and timers.count_seconds("unused", instance.instance_id) >= DRAIN_GRACE_SECONDS:
        return DeleteReason.DRAINED if instance.is_terminating else DeleteReason.MOVED
    return None
