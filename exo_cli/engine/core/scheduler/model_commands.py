"""Decide `place` and `delete`: each edits the declaration, and then takes the first step that follows from it.

That step makes the command's reply and exit code immediate. The reconciler takes the rest.
"""

from collections.abc import Collection, Sequence

from exo_cli.engine.core.declaration import Declaration, Replica, Source
from exo_cli.engine.core.desired_state import (
    ReplicaView,
    find_replica,
    placement_id_of,
    placement_instances,
    serving_instances,
)
from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.events import DeleteReason, Event, InstanceCreated
from exo_cli.engine.core.ids import derive_instance_id, instance_id_from_runner_id
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.model_spec import SCHEDULING_KEYS
from exo_cli.engine.core.placement import without_instances
from exo_cli.engine.core.protocol.commands import DeleteInstance, PlaceInstance
from exo_cli.engine.core.reducer import state_after
from exo_cli.engine.core.scheduler.converger import MAX_PLANNED_REPLICAS, build_request, update_rollout
from exo_cli.engine.core.scheduler.declarations import Change, amend_replicas, build_declaration, declaration_event
from exo_cli.engine.core.scheduler.edits import Edit, edit_declaration, list_replaced
from exo_cli.engine.core.scheduler.instances import (
    Decision,
    decide_load,
    deletion_events,
    find_retried_placement,
    placement_deletion_events,
    plan_with_evictions,
    reject_unknown_instance,
    select_context,
    termination_events,
)
from exo_cli.engine.core.scheduler.model_specs import describe_command
from exo_cli.engine.core.scheduler.rollout import RolloutFailure, plan_rollout
from exo_cli.engine.core.scheduler.rollout_status import suggest_accepting_revert
from exo_cli.engine.core.state import State

_CALL_KEYS = ("evict", "force", "overcommit", "planned_at")


def decide_place(state: State, command: PlaceInstance, command_id: str, busy: Collection[str] = ()) -> Decision:
    """Return the events of an owner's `place`, or of a request's, which only loads. A refusal changes nothing."""
    if not command.is_declaring:
        return _load(state, command, command_id, busy)
    if find_retried_placement(state, command, command_id):
        return ()
    if find_replica(state, derive_instance_id(command_id)):  # A crash has cut the command's records short.
        command = copy_with(command, {"new": False})
    edit = _name_replica(state, edit_declaration(state, command, command_id), command_id)
    declared = [declaration_event(edit.changes)] if edit.is_change else []
    amendments = amend_replicas(state, edit.changes[0].declaration)
    events: list[Event] = [*declared, *amendments]
    after = state_after(state, events)
    if edit.existing:
        return *events, *_wake_replicas(after, edit.group.spec.model_id)
    if edit.replica.status == "unplaced":
        replaced = list_replaced(state, edit)
        rejection = _check_room(without_instances(after, replaced), edit.group.spec.model_id)
        if rejection is None:
            return tuple(events)
        if not (command.evict or command.force or command.overcommit):
            return rejection
        # Only a load at once can evict or overcommit, so the instances in its way cannot wait for a rollout.
        deletions = [event for old in replaced for event in deletion_events(state, old.instance_id, DeleteReason.MOVED)]
        events, after = [*events, *deletions], state_after(after, deletions)
    loads = _load(after, _build_load(after, command, edit), command_id, busy)
    return loads if isinstance(loads, Rejection) else (*events, *loads)


def _name_replica(state: State, edit: Edit, command_id: str) -> Edit:
    """Give a replica that the edit adds the ID of the command's instance, by which a retry finds it."""
    if find_replica(state, edit.replica.placement_id):
        return edit
    named = copy_with(edit.replica, {"placement_id": derive_instance_id(command_id)})
    own, *others = edit.changes
    declaration = own.declaration.map_replicas(lambda each: named if each is edit.replica else each)
    return edit._replace(changes=(own._replace(declaration=declaration), *others), replica=named)


def _build_load(state: State, command: PlaceInstance, edit: Edit) -> PlaceInstance:
    """Return the request that loads an edit's replica. The command has its context and tuning, if it has its spec."""
    spec = edit.group.spec
    load = {"source": Source.REQUEST, "new": True, "replica_id": edit.replica.placement_id}
    if describe_command(state, command).is_same_version(spec):
        return copy_with(command, load | {key: getattr(spec, key) for key in SCHEDULING_KEYS})
    load |= {key: getattr(command, key) for key in _CALL_KEYS}
    return select_context(state, copy_with(build_request(state, spec).command, load))


def _load(state: State, command: PlaceInstance, command_id: str, busy: Collection[str]) -> Decision:
    """Load one replica. If its model was unloaded, the others return with it."""
    events = decide_load(state, command, command_id, busy)
    view = find_replica(state, command.replica_id or "")
    if isinstance(events, Rejection) or view is None or not view.declaration.is_unloaded or view.replica.is_parked:
        return events
    if len(view.declaration.unloaded_ids) < 2 or not any(isinstance(event, InstanceCreated) for event in events):
        return events
    # A command's last event names its instance, so this one goes first.
    return *_wake_replicas(state_after(state, events), view.spec.model_id), *events


def _wake_replicas(state: State, model_id: str) -> list[Event]:
    """Return the event that has the reconciler load as many of a model's unloaded replicas as fit."""
    declaration = state.declarations[model_id]
    unloaded = _list_absent(declaration, "unloaded")
    if declaration.is_rolling or not unloaded:
        return []
    outcome = plan_rollout(state, [build_request(state, view.spec) for view in unloaded], ())
    woken_ids = [view.placement_id for view in unloaded]
    if isinstance(outcome, RolloutFailure):
        del woken_ids[outcome.position :]
    return [update_rollout(declaration, wanted_ids=(*declaration.wanted_ids, *woken_ids))] if woken_ids else []


def _list_absent(declaration: Declaration, status: str) -> list[ReplicaView]:
    views = (ReplicaView(declaration, group, replica) for group, replica in declaration.iter_replicas())
    return [view for view in views if view.is_declared and view.replica.status == status][:MAX_PLANNED_REPLICAS]


def _check_room(state: State, model_id: str) -> Rejection | None:
    """Return why a model's unplaced replicas do not all fit, or None if they do."""
    requests = [build_request(state, view.spec) for view in _list_absent(state.declarations[model_id], "unplaced")]
    outcome = plan_rollout(state, requests, ())
    if not isinstance(outcome, RolloutFailure):
        return None
    _, plan = plan_with_evictions(outcome.state, requests[outcome.position].command)
    return plan if isinstance(plan, Rejection) else None


def decide_delete(state: State, command: DeleteInstance, command_id: str) -> Decision:
    """Return the events that take replicas out of their declaration and end them, or that only unload them.

    Return no events if the instance is already deleted and still shutting down, and a rejection if it is not found.
    """
    named = find_replica(state, placement_id_of(state, command.instance_id))
    if named is None:  # The runners of a deleted instance stay in the state until they have shut down.
        is_shutting_down = any(instance_id_from_runner_id(key) == command.instance_id for key in state.runners)
        return () if is_shutting_down else reject_unknown_instance(command.instance_id)
    if command.unload and named.spec.is_adopted:  # No request could bring it back.
        message = f"cannot unload {named.spec.model_id}: another server runs it"
        return Rejection("conflict", message, f"exo delete {command.instance_id}", ExitCode.CONFLICT)
    replicas = _list_model_replicas(named) if command.all_replicas else [named.replica]
    if command.unload:
        reason = DeleteReason.STOPPED if command.cancel else DeleteReason.IDLE
        loaded_ids = [each.placement_id for each in replicas if each.status != "unloaded"]
        return tuple(event for key in loaded_ids for event in placement_deletion_events(state, key, reason))
    if named.declaration.revision.error_message and named.is_declared and len(replicas) < named.declaration.n_replicas:
        message = f"cannot delete one replica of {named.spec.model_id}: an earlier revision runs in place of yours"
        return Rejection("conflict", message, suggest_accepting_revert(named.declaration), ExitCode.CONFLICT)
    events = _undeclare(state, named.declaration, replicas, command.batch_id or command_id)
    for replica in replicas:
        if command.drain and placement_instances(state, replica.placement_id):
            events += termination_events(state, replica.placement_id)
        else:
            events += placement_deletion_events(state, replica.placement_id)
    return tuple(events)


def _list_model_replicas(named: ReplicaView) -> list[Replica]:
    """Return a replica's siblings that are not adopted, and then itself, since a command's last event names it."""
    own = (replica for group, replica in named.declaration.iter_replicas() if not group.spec.is_adopted)
    siblings = [each for each in own if each is not named.replica and not named.spec.is_adopted]
    return [*siblings, named.replica]


def _undeclare(state: State, declaration: Declaration, replicas: Sequence[Replica], command_id: str) -> list[Event]:
    """Return the event that declares a model without some replicas; none if the owner has declared none of them.

    Deleting only the new replicas of a rollout cancels it, so the old ones that still serve stay.
    """
    ended_ids = tuple(replica.placement_id for replica in replicas)
    remainder = declaration.without([*ended_ids, *declaration.obsolete_ids])
    if remainder.n_replicas == declaration.n_replicas:
        return []
    if not remainder.specs:
        serving_ids = {each.placement_id for each in serving_instances(state, declaration.obsolete_ids)}
        remainder = declaration.without(ended_ids).update_replicas(serving_ids, is_obsolete=False)
        remainder = remainder.without(remainder.obsolete_ids)
    remainder = remainder.map_replicas(lambda each: Replica(placement_id=each.placement_id, status=each.status))
    successor = build_declaration(state, declaration.model_id, remainder.declared_groups, command_id)
    return [declaration_event([Change(successor, ended_ids).as_revision("delete")])]
