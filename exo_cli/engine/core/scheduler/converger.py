"""Plan the next step of the rollouts.

A step marks a revision that does not work, creates the replicas that fit, drains the obsolete ones whose memory the
next one needs, or drains them all once every wanted replica serves.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from exo_cli.engine.core.declaration import Declaration, PendingReason, Replica
from exo_cli.engine.core.desired_state import count_unready, describe_pending_reason, instances_of, serving_instances
from exo_cli.engine.core.events import Event, RolloutUpdated
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.model_spec import ModelSpec
from exo_cli.engine.core.placement import without_instances
from exo_cli.engine.core.placement.context_length import default_context_plan
from exo_cli.engine.core.placement.evictions import find_minimal_evictions
from exo_cli.engine.core.placement.ledger import has_failed_permanently
from exo_cli.engine.core.scheduler.declarations import new_replica_id
from exo_cli.engine.core.scheduler.hosts import name_absent_hosts
from exo_cli.engine.core.scheduler.instances import (
    termination_events,
)
from exo_cli.engine.core.scheduler.marks import FirstInstance, Mark, Need, Step
from exo_cli.engine.core.scheduler.model_specs import spec_command
from exo_cli.engine.core.scheduler.placement_request import PlacementRequest, plan_request, plan_variants
from exo_cli.engine.core.scheduler.reverts import list_awaited, plan_revert, will_revert
from exo_cli.engine.core.scheduler.rollout import RolloutFailure, RolloutStep, matches_baseline, plan_rollout
from exo_cli.engine.core.scheduler.tuning import apply_tuning
from exo_cli.engine.core.state import State, is_serving

MAX_PLANNED_REPLICAS = 8
"""How many replicas one step looks ahead. Planning holds up the master."""


class _Need(NamedTuple):
    """A replica that needs memory: it is unplaced, or pending for lack of it."""

    declaration: Declaration
    placement_id: str
    spec: ModelSpec
    request: PlacementRequest


def mark_rollouts(state: State) -> list[Mark]:
    """Return one mark for all rollouts, because they compete for the same memory."""
    is_due = any(each.is_rolling or will_revert(state, each) for each in state.declarations.values())
    return [Mark(Need.ROLLOUT)] if is_due else []


def plan_rollouts(state: State, _mark: Mark) -> Step:
    """Return the next step of all rollouts; none if they have to wait."""
    running = [declaration for declaration in state.declarations.values() if declaration.is_rolling]
    retirements = [event for declaration in running for event in _retire_obsolete(state, declaration)]
    return plan_revert(state) or retirements or _place_replicas(state, running)


def update_rollout(declaration: Declaration, **updates: object) -> RolloutUpdated:
    """Return the event that changes some fields of a model's rollout."""
    keys = ("model_id", "wanted_ids", "obsolete_ids", "bridge_id", "obstacle")
    return RolloutUpdated.model_validate({key: getattr(declaration, key) for key in keys} | updates)


def _drain(state: State, placement_ids: Sequence[str]) -> list[Event]:
    return [event for key in dict.fromkeys(placement_ids) for event in termination_events(state, key)]


def _retire_obsolete(state: State, declaration: Declaration) -> list[Event]:
    """Drain the obsolete replicas once the wanted ones serve. Until then, drain only those that are of no use."""
    if not any(count_unready(state, each) for each in list_awaited(state, declaration)):
        return _drain(state, declaration.obsolete_ids)
    serving_ids = {each.placement_id for each in serving_instances(state, declaration.obsolete_ids)}
    useless_ids = list[str]()
    for instance in instances_of(state, declaration.obsolete_ids):
        if instance.placement_id in {*serving_ids, declaration.bridge_id}:
            continue
        is_restarting = instance.instance_id in state.failures
        if has_failed_permanently(state, instance) or (serving_ids and not is_restarting):
            useless_ids.append(instance.placement_id)
    return _drain(state, useless_ids)


def _place_replicas(state: State, running: Sequence[Declaration]) -> Step:
    """Create the next replicas that fit, or else make room for the first. Log any change in what blocks the others."""
    steps, obstacles, obsolete = _plan_needs(state, running)
    updates: list[Event] = [
        update_rollout(declaration, obstacle=obstacles.get(declaration.model_id))
        for declaration in running
        if declaration.unplaced_ids and declaration.obstacle != obstacles.get(declaration.model_id)
    ]
    if updates:
        return updates
    # Replicas that already fit go first, even if the rescheduler has yet to place them. A bridge would take their room.
    if steps and (evicted := steps[0][1].evicted):
        return _make_room(state, evicted, obsolete, steps)
    instances = list[FirstInstance]()
    for need, step in steps:
        if step.evicted:
            break
        if need.placement_id in need.declaration.unplaced_ids:  # The rescheduler plans for the pending ones.
            instances.append(FirstInstance(need.placement_id, need.spec, step.plan))
    return instances


def build_request(state: State, spec: ModelSpec) -> PlacementRequest:
    """Return the request for a new replica on those of its nodes that are members, with any tuned options."""
    command = spec_command(state, spec)
    member_ids = tuple(node_id for node_id in command.nodes if node_id in state.nodes)
    if member_ids and command.layers is None:
        command = copy_with(command, {"nodes": member_ids})
    command, _ = apply_tuning(state, command)
    return PlacementRequest.for_command(command)


def _list_needs(state: State, running: Sequence[Declaration]) -> Iterator[_Need]:
    for declaration in running:
        for group in declaration.groups:
            replicas = [each for each in group.replicas if _needs_memory(each)] if group.is_declared else []
            if replicas:
                request = build_request(state, group.spec)
                yield from (_Need(declaration, each.placement_id, group.spec, request) for each in replicas)


def _needs_memory(replica: Replica) -> bool:
    pending = replica.pending
    lacks_memory = pending is not None and not pending.is_paused and pending.reason is PendingReason.INSUFFICIENT_MEMORY
    return replica.status == "unplaced" or (lacks_memory and not replica.is_obsolete)


def _plan_needs(
    state: State, running: Sequence[Declaration]
) -> tuple[list[tuple[_Need, RolloutStep]], dict[str, str], list[Instance]]:
    """Return the next steps, what blocks each model that does not fit, and the instances that may make room."""
    needs = list(_list_needs(state, running))
    obsolete_ids = {key for declaration in running for key in declaration.obsolete_ids}
    obsolete = [each for each in state.instances.values() if each.is_terminating or each.placement_id in obsolete_ids]
    obstacles = dict[str, str]()
    while True:
        planned = needs[:MAX_PLANNED_REPLICAS]
        outcome = plan_rollout(state, [need.request for need in planned], obsolete)
        if not isinstance(outcome, RolloutFailure):
            return list(zip(planned, outcome, strict=True)), obstacles, obsolete
        blocked = planned[outcome.position]
        obstacles[blocked.declaration.model_id] = _describe_obstacle(outcome.state, blocked)
        later = (need for need in needs[outcome.position :] if need.declaration is not blocked.declaration)
        needs = [*needs[: outcome.position], *later]
        # A rollout that cannot finish is not worth an outage.
        last = _find_last_replica(state, blocked.declaration)
        obsolete = [instance for instance in obsolete if instance is not last]


def _describe_obstacle(state: State, need: _Need) -> str:
    reason = describe_pending_reason(PendingReason.INSUFFICIENT_NODES, 0)
    if candidate := plan_variants(state, need.request)[0].candidate:
        reason = describe_pending_reason(PendingReason.INSUFFICIENT_MEMORY, candidate.plan.missing_bytes)
    absent_names = ", ".join(name_absent_hosts(state, need.spec))
    return f"waiting for {absent_names}; {reason}" if absent_names else reason


def _find_last_replica(state: State, declaration: Declaration) -> Instance | None:
    """Return the obsolete instance that must stay for a wanted model to keep answering, if it depends on one."""
    if not declaration.specs or serving_instances(state, declaration.placed_ids):
        return None
    return next(reversed(serving_instances(state, declaration.obsolete_ids)), None)


def _make_room(
    state: State, evicted: Sequence[Instance], obsolete: Sequence[Instance], steps: Sequence[tuple[_Need, RolloutStep]]
) -> Step:
    """Drain the `evicted` instances. If that would leave a model down, first give it a replica wherever one fits."""
    evicted_ids = {instance.placement_id for instance in evicted}
    for model_id in sorted({instance.served_card.model_id for instance in evicted}):
        declaration = state.declarations[model_id]
        serving = serving_instances(state, (*declaration.placed_ids, *declaration.obsolete_ids))
        serving_ids = {each.placement_id for each in serving}
        if not declaration.specs or not serving_ids or serving_ids - evicted_ids:
            continue
        if _is_loading(state, declaration):
            return []
        if declaration.bridge_id in serving_ids:
            return _keep_bridge(declaration)
        spec = next((need.spec for need, _ in steps if need.declaration is declaration), declaration.specs[0])
        request = build_request(state, spec)
        if (in_the_way := _find_room(state, request, obsolete)) is None:
            continue
        if in_the_way:
            return _displace(state, in_the_way)
        return _plan_stand_in(state, declaration, spec, request, steps)
    return _displace(state, evicted)


def _find_room(state: State, request: PlacementRequest, obsolete: Sequence[Instance]) -> tuple[Instance, ...] | None:
    """Return the instances to drain so that a request fits and every model keeps answering, or None if it cannot."""
    last_replicas = [_find_last_replica(state, declaration) for declaration in state.declarations.values()]
    last_ids = {instance.placement_id for instance in last_replicas if instance}
    spare = [instance for instance in obsolete if instance.placement_id not in last_ids]
    spare.sort(key=lambda instance: (not instance.is_terminating, is_serving(state, instance)))
    return find_minimal_evictions(spare, lambda gone: plan_request(without_instances(state, gone), request) is not None)


def _is_loading(state: State, declaration: Declaration) -> bool:
    instances = instances_of(state, (*declaration.placed_ids, declaration.bridge_id or ""))
    return any(
        not (is_serving(state, each) or each.is_terminating or has_failed_permanently(state, each))
        for each in instances
    )


def _displace(state: State, evicted: Sequence[Instance]) -> Step:
    """Drain instances for their memory. One that serves waits until the replicas that are loading are ready."""
    for instance in evicted:
        awaited = list_awaited(state, state.declarations[instance.served_card.model_id])
        is_useful = is_serving(state, instance) and not instance.is_terminating and not instance.is_adopted
        if is_useful and any(_is_loading(state, each) for each in awaited):
            return []
    return _drain(state, [instance.placement_id for instance in evicted])


def _plan_stand_in(
    state: State,
    declaration: Declaration,
    spec: ModelSpec,
    request: PlacementRequest,
    steps: Sequence[tuple[_Need, RolloutStep]],
) -> Step:
    """Plan an instance beside the last old one: a replica if it gets the place planned for one, else a bridge."""
    plan = plan_request(state, request)
    assert plan is not None, "the caller has found room"
    plan = default_context_plan(plan)
    for need, step in steps:
        is_as_planned = plan.node_ids == step.plan.node_ids and matches_baseline(plan, step.plan)
        if need.spec is spec and need.placement_id in declaration.unplaced_ids and is_as_planned:
            return [FirstInstance(need.placement_id, spec, plan)]
    bridge_id = new_replica_id(state, "bridge", declaration.model_id, str(state.index))
    return [update_rollout(declaration, bridge_id=bridge_id), FirstInstance(bridge_id, spec, plan)]


def _keep_bridge(declaration: Declaration) -> Step:
    """Make the bridge a replica in place of an unplaced one, because a better one would need its memory."""
    [group] = [group for group, replica in declaration.iter_replicas() if replica.placement_id == declaration.bridge_id]
    unplaced = next((each for each in group.replicas if each.status == "unplaced"), None)
    if unplaced is None:
        return []
    wanted_ids = [key for key in declaration.wanted_ids if key != unplaced.placement_id]
    obsolete_ids = [key for key in declaration.obsolete_ids if key != declaration.bridge_id]
    return [
        update_rollout(
            declaration, wanted_ids=(*wanted_ids, declaration.bridge_id), obsolete_ids=obsolete_ids, bridge_id=None
        )
    ]
