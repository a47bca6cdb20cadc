"""Carry out the rollouts that declarations list, one step at a time.

A step creates the replicas that fit, drains the obsolete placements whose memory the next one needs, or drains them
all once every replica serves. All progress is in the log, so any master can take the next step.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from exo_cli.engine.core.declaration import Declaration, Rollout
from exo_cli.engine.core.desired_state import (
    count_unready,
    describe_pending_reason,
    find_declaration,
    instances_of,
    model_placements,
    serving_instances,
)
from exo_cli.engine.core.events import (
    DeleteReason,
    Event,
    InstanceCreated,
    InstanceDeleted,
    InstanceTerminating,
    PendingReason,
    PlacementRestored,
    RolloutUpdated,
    RunnerStatusUpdated,
)
from exo_cli.engine.core.ids import derive_id, make_runner_id
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.placement import Plan, without_instances
from exo_cli.engine.core.placement.context_length import default_context_plan
from exo_cli.engine.core.placement.evictions import find_minimal_evictions
from exo_cli.engine.core.placement.ledger import has_failed_permanently
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.protocol.instance_json import instance_status
from exo_cli.engine.core.reducer import fold_event
from exo_cli.engine.core.runners import RunnerReady
from exo_cli.engine.core.scheduler.declarations import is_broken, new_replica_ids
from exo_cli.engine.core.scheduler.instances import (
    build_placement,
    creation_events,
    select_context,
    termination_events,
)
from exo_cli.engine.core.scheduler.model_specs import spec_command
from exo_cli.engine.core.scheduler.placement_request import PlacementRequest, plan_request, plan_variants
from exo_cli.engine.core.scheduler.rollout import RolloutFailure, RolloutStep, matches_baseline, plan_rollout
from exo_cli.engine.core.scheduler.tuning import apply_tuning
from exo_cli.engine.core.state import Runner, State, is_serving

_MAX_PLANNED_REPLICAS = 8
"""How many replicas one step looks ahead. Planning holds up the master."""
_REPLAN_SECONDS = 0.5


class _Need(NamedTuple):
    """A replica that needs memory: it is unplaced, or pending for lack of it."""

    declaration: Declaration
    placement_id: str
    request: PlacementRequest


def decide_rollout_step(state: State, command_id: str) -> tuple[Event, ...]:
    """Return the events of the next step of all running rollouts; none if they have to wait."""
    running = [declaration for declaration in state.declarations.values() if declaration.rollout.is_running]
    events = list[Event]()
    for declaration in running:
        events += _stop_if_failed(state, declaration, command_id) or _retire_obsolete(state, declaration)
    return tuple(events or _place_replicas(state, running, command_id))


def _update(declaration: Declaration, **updates: object) -> RolloutUpdated:
    return RolloutUpdated(model_id=declaration.model_id, rollout=copy_with(declaration.rollout, updates))


def _drain(state: State, placement_ids: Sequence[str]) -> list[Event]:
    return [event for key in dict.fromkeys(placement_ids) for event in termination_events(state, key)]


def _list_new_instances(state: State, rollout: Rollout) -> list[Instance]:
    instances = instances_of(state, (*rollout.replica_ids, rollout.bridge_id or ""))
    return [instance for instance in instances if not instance.is_terminating]


def _stop_if_failed(state: State, declaration: Declaration, command_id: str) -> list[Event]:
    """Stop a rollout whose new version has failed: drain what does not serve of it, and bring back what it displaced.

    Without an old version, the failed instance stays, as it does after `exo place`.
    """
    rollout = declaration.rollout
    new_instances = _list_new_instances(state, rollout)
    serving_ids = {each.placement_id for each in new_instances if is_serving(state, each)}
    unready = [each for each in new_instances if each.placement_id not in serving_ids]
    failed = next((each for each in unready if has_failed_permanently(state, each)), None)
    old_instances = [each for each in instances_of(state, rollout.obsolete_ids) if not each.is_terminating]
    has_old_version = rollout.displaced or any(not is_broken(state, each) for each in old_instances)
    if failed is None or not has_old_version:
        return []
    unready_ids = [each.placement_id for each in unready]
    replica_ids = tuple(key for key in rollout.replica_ids if key not in unready_ids)
    n_missing = len(rollout.wanted_ids) - len(replica_ids)
    displaced = rollout.displaced[:n_missing]
    new_ids = new_replica_ids(state, declaration.spec, command_id, n_missing + len(displaced))
    restored_ids = new_ids[n_missing:]
    stopped = Rollout(
        replica_ids=replica_ids,
        unplaced_ids=new_ids[:n_missing],
        obsolete_ids=tuple(dict.fromkeys((*rollout.obsolete_ids, *unready_ids, *restored_ids))),
        error_message=f"{failed.instance_id} {instance_status(state, failed)[1]}",
    )
    events: list[Event] = [RolloutUpdated(model_id=declaration.model_id, rollout=stopped), *_drain(state, unready_ids)]
    for instance, placement_id in zip(displaced, restored_ids, strict=True):
        placement = copy_with(instance.placement, {"reschedule": True})  # Else it would end.
        restored = _rename(copy_with(instance, {"placement": placement}), placement_id, placement_id)
        events.append(PlacementRestored(instance=restored))
    return events


def _retire_obsolete(state: State, declaration: Declaration) -> list[Event]:
    """Drain the obsolete placements once the replicas serve. Until then, drain only those that are of no use."""
    rollout = declaration.rollout
    if not any(count_unready(state, each.rollout) for each in _list_awaited(state, declaration)):
        finished = [_update(declaration, displaced=())] if rollout.displaced else []
        return [*finished, *_drain(state, rollout.obsolete_ids)]
    obsolete = instances_of(state, rollout.obsolete_ids)
    serving_ids = {each.placement_id for each in serving_instances(state, rollout.obsolete_ids)}
    useless_ids = list[str]()
    for instance in obsolete:
        is_spared = instance.placement_id in {*serving_ids, rollout.bridge_id}
        if not is_spared and (serving_ids or has_failed_permanently(state, instance)):
            useless_ids.append(instance.placement_id)
    return _drain(state, useless_ids)


def _list_awaited(state: State, declaration: Declaration) -> list[Declaration]:
    """Return the declarations whose replicas succeed the obsolete ones: for a dropped model, all of its file."""
    if declaration.spec.replicas:
        return [declaration]
    return [each for each in state.declarations.values() if each.declaration_id == declaration.declaration_id]


def _place_replicas(state: State, running: Sequence[Declaration], command_id: str) -> list[Event]:
    """Create the next replicas that fit, or else make room for the first. Log any change in what blocks the others."""
    steps, obstacles, obsolete = _plan_needs(state, running)
    updates: list[Event] = [
        _update(declaration, obstacle=obstacles.get(declaration.model_id))
        for declaration in running
        if declaration.rollout.unplaced_ids and declaration.rollout.obstacle != obstacles.get(declaration.model_id)
    ]
    if updates:
        return updates
    # Replicas that already fit go first, even if the rescheduler has yet to place them. A bridge would take their room.
    if steps and (evicted := steps[0][1].evicted):
        return _make_room(state, evicted, obsolete, steps, command_id)
    events = list[Event]()
    for need, step in steps:
        if step.evicted:
            break
        if need.placement_id not in state.pending_placements:  # The rescheduler places those.
            events += _create(state, need.declaration, need.placement_id, step.plan)
    return events


def build_request(state: State, declaration: Declaration) -> PlacementRequest:
    """Return the request for a new replica on those of its nodes that are members, with any tuned options."""
    command = spec_command(state, declaration.spec)
    member_ids = tuple(node_id for node_id in command.nodes if node_id in state.nodes)
    if member_ids and command.layers is None:
        command = copy_with(command, {"nodes": member_ids})
    command, _ = apply_tuning(state, command)
    return PlacementRequest.for_command(command)


def prefer_declared(state: State, command: PlaceInstance) -> PlaceInstance:
    """Make a request's command place a replica that a blocked rollout lacks, since only a request may evict for it."""
    declaration = state.declarations.get((command.adapter or command.model_card).model_id)
    if not command.takes_turns or declaration is None or model_placements(state, declaration.model_id):
        return command
    if not declaration.rollout.unplaced_ids or declaration.rollout.error_message:
        return command
    declared = build_request(state, declaration).command
    needed_tokens = None if command.is_default_context else command.context_tokens
    if needed_tokens and needed_tokens > (declared.context_tokens or 0):
        return command
    return select_context(state, copy_with(declared, {"evict": command.evict, "takes_turns": True}))


def _list_needs(state: State, running: Sequence[Declaration]) -> Iterator[_Need]:
    for declaration in running:
        placement_ids = list[str]()
        for placement_id in declaration.rollout.replica_ids:
            pending = state.pending_placements.get(placement_id)
            if pending and not pending.is_paused and pending.reason is PendingReason.INSUFFICIENT_MEMORY:
                placement_ids.append(placement_id)
        placement_ids += declaration.rollout.unplaced_ids
        if placement_ids:
            request = build_request(state, declaration)
            yield from (_Need(declaration, placement_id, request) for placement_id in placement_ids)


def _plan_needs(
    state: State, running: Sequence[Declaration]
) -> tuple[list[tuple[_Need, RolloutStep]], dict[str, str], list[Instance]]:
    """Return the next steps, what blocks each model that does not fit, and the instances that may make room."""
    needs = list(_list_needs(state, running))
    obsolete_ids = {key for declaration in running for key in declaration.rollout.obsolete_ids}
    obsolete = [each for each in state.instances.values() if each.is_terminating or each.placement_id in obsolete_ids]
    obstacles = dict[str, str]()
    while True:
        planned = needs[:_MAX_PLANNED_REPLICAS]
        outcome = plan_rollout(state, [need.request for need in planned], obsolete)
        if not isinstance(outcome, RolloutFailure):
            return list(zip(planned, outcome, strict=True)), obstacles, obsolete
        blocked = planned[outcome.position]
        obstacles[blocked.declaration.model_id] = _describe_obstacle(outcome.state, blocked.request)
        later = (need for need in needs[outcome.position :] if need.declaration is not blocked.declaration)
        needs = [*needs[: outcome.position], *later]
        # A rollout that cannot finish is not worth an outage.
        last = _find_last_replica(state, blocked.declaration)
        obsolete = [instance for instance in obsolete if instance is not last]


def _describe_obstacle(state: State, request: PlacementRequest) -> str:
    candidate = plan_variants(state, request)[0].candidate
    if candidate is None:
        return describe_pending_reason(PendingReason.INSUFFICIENT_NODES, 0)
    return describe_pending_reason(PendingReason.INSUFFICIENT_MEMORY, candidate.plan.missing_bytes)


def _find_last_replica(state: State, declaration: Declaration) -> Instance | None:
    """Return the obsolete instance that must stay for a wanted model to keep answering, if it depends on one."""
    rollout = declaration.rollout
    if not declaration.spec.replicas or serving_instances(state, rollout.replica_ids):
        return None
    return next(reversed(serving_instances(state, rollout.obsolete_ids)), None)


def _make_room(
    state: State,
    evicted: Sequence[Instance],
    obsolete: Sequence[Instance],
    steps: Sequence[tuple[_Need, RolloutStep]],
    command_id: str,
) -> list[Event]:
    """Drain the `evicted` instances. If that would leave a model down, first give it a replica wherever one fits."""
    evicted_ids = {instance.placement_id for instance in evicted}
    owners = {each.model_id: each for key in sorted(evicted_ids) if (each := find_declaration(state, key))}
    for declaration in owners.values():
        serving_ids = {each.placement_id for each in serving_instances(state, declaration.rollout.placement_ids)}
        if not declaration.spec.replicas or not serving_ids or serving_ids - evicted_ids:
            continue
        if _is_loading(state, declaration):
            return []
        if declaration.rollout.bridge_id in serving_ids:
            return _keep_bridge(declaration)
        request = build_request(state, declaration)
        if (in_the_way := _find_room(state, request, obsolete)) is None:
            continue
        if in_the_way:
            return _displace(state, in_the_way)
        return _create_stand_in(state, declaration, request, steps, command_id)
    return _displace(state, evicted)


def _find_room(state: State, request: PlacementRequest, obsolete: Sequence[Instance]) -> tuple[Instance, ...] | None:
    """Return the instances to drain so that a request fits and every model keeps answering, or None if it cannot."""
    last_replicas = [_find_last_replica(state, declaration) for declaration in state.declarations.values()]
    last_ids = {instance.placement_id for instance in last_replicas if instance}
    spare = [instance for instance in obsolete if instance.placement_id not in last_ids]
    spare.sort(key=lambda instance: (not instance.is_terminating, is_serving(state, instance)))
    return find_minimal_evictions(spare, lambda gone: plan_request(without_instances(state, gone), request) is not None)


def _is_loading(state: State, declaration: Declaration) -> bool:
    instances = _list_new_instances(state, declaration.rollout)
    return any(not is_serving(state, each) and not has_failed_permanently(state, each) for each in instances)


def _displace(state: State, evicted: Sequence[Instance]) -> list[Event]:
    """Drain instances for their memory. One that serves waits until the replicas that are loading are ready."""
    events = list[Event]()
    for declaration in state.declarations.values():
        own = serving_instances(state, declaration.rollout.obsolete_ids)
        displaced = {each.placement_id: each for each in own if each in evicted and not each.is_adopted}
        if displaced and any(_is_loading(state, each) for each in _list_awaited(state, declaration)):
            return []
        if displaced and declaration.spec.replicas:
            kept = (*declaration.rollout.displaced, *displaced.values())[: declaration.spec.replicas]
            events += [_update(declaration, displaced=kept)]
    return [*events, *_drain(state, [instance.placement_id for instance in evicted])]


def _create_stand_in(
    state: State,
    declaration: Declaration,
    request: PlacementRequest,
    steps: Sequence[tuple[_Need, RolloutStep]],
    command_id: str,
) -> list[Event]:
    """Create an instance beside the last old one: a replica if it gets the place planned for one, else a bridge."""
    plan = plan_request(state, request)
    assert plan is not None, "the caller has found room"
    plan = default_context_plan(plan)
    rollout = declaration.rollout
    for need, step in steps:
        is_as_planned = plan.node_ids == step.plan.node_ids and matches_baseline(plan, step.plan)
        if need.placement_id in rollout.unplaced_ids and is_as_planned:
            return _create(state, declaration, need.placement_id, plan)
    [bridge_id] = new_replica_ids(state, declaration.spec, command_id, 1)
    update = _update(declaration, bridge_id=bridge_id, obsolete_ids=(*rollout.obsolete_ids, bridge_id))
    return [update, *_create(state, declaration, bridge_id, plan)]


def _keep_bridge(declaration: Declaration) -> list[Event]:
    """Make the bridge a replica, because a better one would need its memory."""
    rollout = declaration.rollout
    if not rollout.unplaced_ids or rollout.bridge_id is None:
        return []
    promoted = rollout.without(rollout.unplaced_ids[0]).with_replica(rollout.bridge_id)
    return [RolloutUpdated(model_id=declaration.model_id, rollout=copy_with(promoted, {"bridge_id": None}))]


def _create(state: State, declaration: Declaration, placement_id: str, plan: Plan) -> list[Event]:
    """Create a placement's first instance. After a change of master, a rival may be using the placement's own ID."""
    instance = plan.to_instance(placement_id)
    placement = build_placement(state, spec_command(state, declaration.spec), instance)
    instance_id = placement_id if state.term == declaration.term else derive_id("i", placement_id, str(state.term))
    instance = _rename(copy_with(instance, {"placement": placement}), instance_id, placement_id)
    return list(creation_events(state, instance))


def _rename(instance: Instance, instance_id: str, placement_id: str) -> Instance:
    shards = tuple(copy_with(each, {"runner_id": make_runner_id(instance_id, each.rank)}) for each in instance.shards)
    placement = copy_with(instance.placement, {"placement_id": placement_id})
    fields = {"instance_id": instance_id, "shards": shards, "placement": placement}
    return copy_with(instance, fields | {"replaces": None, "is_resumed": False})


class EarlyDeletion(NamedTuple):
    """A placement that must make room for `model_id`. With `is_last`, its own model cannot answer meanwhile."""

    placement_id: str
    model_id: str
    is_last: bool


def predict_early_deletions(state: State) -> list[EarlyDeletion]:
    """Run the rollouts on a copy of the state in which every load succeeds, and return what had to make room."""
    state = state.copy()
    deletions = list[EarlyDeletion]()
    drained = dict[str, bool]()
    while events := decide_rollout_step(state, f"preview-{state.index}") or _finish_waits(state):
        for event in events:
            state.index += 1
            if isinstance(event, InstanceTerminating):
                instance = state.instances[event.instance_id]
                owner = find_declaration(state, instance.placement_id)
                is_last = owner is not None and serving_instances(state, owner.rollout.placement_ids) == [instance]
                drained[instance.placement_id] = is_last and owner is not None and owner.spec.replicas > 0
            elif isinstance(event, InstanceCreated):
                model_id = event.instance.served_card.model_id
                deletions += [EarlyDeletion(key, model_id, is_last) for key, is_last in drained.items()]
                drained.clear()
                state.runners |= dict.fromkeys(event.instance.runner_ids, Runner(RunnerReady()))
            fold_event(state, event, state.index, None)
    return deletions


def _finish_waits(state: State) -> tuple[Event, ...]:
    """Return the events with which the draining instances go, and those that are loading become ready."""
    events = list[Event]()
    for instance in state.instances.values():
        if instance.is_terminating:
            events.append(InstanceDeleted(instance_id=instance.instance_id, reason=DeleteReason.DRAINED))
        elif not is_serving(state, instance) and not has_failed_permanently(state, instance):
            events += [RunnerStatusUpdated(runner_id=key, runner_status=RunnerReady()) for key in instance.runner_ids]
    return tuple(events)


class RolloutTracker:
    """Tells the master when a rollout may have a next step, so that a waiting one is not planned on every tick."""

    def __init__(self) -> None:
        self._tried_index = -1
        self._next_try_at = float("-inf")

    def is_due(self, state: State, is_reachable: Callable[[str], bool], now: float) -> bool:
        if state.index == self._tried_index or now < self._next_try_at:
            return False
        if not any(declaration.rollout.is_running for declaration in state.declarations.values()):
            return False
        if not all(map(is_reachable, state.nodes)):  # Its replicas only seem to serve, and its memory to be free.
            return False
        self._tried_index = state.index
        self._next_try_at = now + _REPLAN_SECONDS
        return True
