"""The part of the reducer that maintains the declarations, and the instances that implement their replicas.

Only `ModelsDeclared` changes what the owner has declared. Any other event keeps the size of the owner's groups.
"""

from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from typing import Any

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.declaration import (
    MAX_FAULTS,
    MAX_REVISIONS,
    Declaration,
    Group,
    PendingPlacement,
    PendingReason,
    Replica,
    Revision,
    Source,
    has_same_specs,
    to_timestamp,
)
from exo_cli.engine.core.desired_state import (
    ReplicaView,
    find_replica,
    iter_replicas,
    placement_instances,
    replica_of,
    serving_instances,
    spec_of,
)
from exo_cli.engine.core.events import (
    DeleteReason,
    InstanceCreated,
    InstanceDeleted,
    KeepAliveChanged,
    ModelsDeclared,
    PlacementAdopted,
    PlacementBlocked,
    PlacementDeleted,
    PlacementRestored,
    Record,
    RevisionFailed,
    RolloutUpdated,
)
from exo_cli.engine.core.ids import derive_id
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.model_spec import CARD_KEYS, ModelSpec
from exo_cli.engine.core.state import (
    MAX_DELETED_DECLARATIONS,
    MAX_ENDED_PLACEMENTS,
    MAX_OUTCOMES,
    MAX_TOMBSTONES,
    Ending,
    State,
)


def evict_oldest(entries: dict[str, Any], max_entries: int) -> None:
    """Drop the first entry of a table that has grown past `max_entries`."""
    if len(entries) > max_entries:
        del entries[next(iter(entries))]


# Revisions


def get_declaration(state: State, model_id: str) -> Declaration:
    """Return a model's declaration, or an empty one."""
    return state.declarations.get(model_id) or Declaration(model_id=model_id)


def store_declaration(state: State, declaration: Declaration) -> None:
    """Replace a declaration, or drop it if it has neither replicas nor revisions."""
    model_id = declaration.model_id
    kept_ids = {replica.placement_id for _, replica in declaration.iter_replicas()}
    for placement_id in get_declaration(state, model_id).unplaced_ids:
        if placement_id not in kept_ids:  # A rival master may have placed it.
            state.ended_placements.setdefault(placement_id, DeleteReason.MOVED)
            evict_oldest(state.ended_placements, MAX_ENDED_PLACEMENTS)
    if declaration.obstacle and not declaration.unplaced_ids:
        declaration = copy_with(declaration, {"obstacle": None})
    if declaration.groups or declaration.revisions or declaration.declaration_id:
        state.declarations[model_id] = declaration
    else:
        state.declarations.pop(model_id, None)


def _store_revision(state: State, declaration: Declaration) -> None:
    """Store a declaration with the history of the one that it replaces, and with its revision unless that is no change.

    The same specs again only clear a failure. A command that comes in several parts makes one revision.
    """
    previous = get_declaration(state, declaration.model_id)
    revision, current, history = declaration.revision, previous.revision, list(previous.revisions)
    if has_same_specs(current.specs, revision.specs):
        retry = {"error_message": None, "n_faults": 0} if current.error_message else {}
        current = copy_with(current, {"specs": revision.specs, **retry})
        store_declaration(state, copy_with(declaration, {"revision": current, "history": previous.history}))
        return
    if history and current.declaration_id and current.declaration_id == revision.declaration_id:
        history.pop()
    elif history and not current.error_message:
        history[-1] = copy_with(current, {"n_unloaded": tuple(each.n_unloaded for each in previous.declared_groups)})
    has_answered = bool(revision.specs) and all(map(previous.has_answered, revision.specs))
    number = history[-1].number + 1 if history else 1
    revision = copy_with(revision, {"number": number, "has_answered": has_answered})
    store_declaration(state, copy_with(declaration, {"revision": revision, "history": trim_history(history, revision)}))
    state.declarations[declaration.model_id] = state.declarations.pop(declaration.model_id)


def trim_history(history: Sequence[Revision], current: Revision) -> tuple[Revision, ...]:
    """Return the newest revisions. The latest that has answered is always among them, so that it can run again."""
    kept = list(history[1 - MAX_REVISIONS :])
    if not any(each.has_answered for each in (*kept, current)):
        kept[:1] = [each for each in history if each.has_answered][-1:] or kept[:1]
    return tuple(kept)


def sort_declarations(state: State) -> None:
    """Order the declarations by the time of their current revisions."""
    by_time = sorted(state.declarations.values(), key=lambda each: to_timestamp(each.revision.since))
    state.declarations = {each.model_id: each for each in by_time}


def forget_deleted_models(state: State) -> None:
    """Drop the oldest declarations without replicas. Those of the last command stay, for an undo."""
    deleted = [each for each in state.declarations.values() if not each.groups]
    for declaration in deleted[:-MAX_DELETED_DECLARATIONS]:
        if declaration.declaration_id != deleted[-1].declaration_id:
            del state.declarations[declaration.model_id]


def sign_revisions(state: State, record: Record) -> None:
    """Name the author and time of the revisions that a record has begun."""
    for model_id, declaration in state.declarations.items():
        if declaration.revision.number and declaration.revision.node_id is None:
            author = {"node_id": record.by.node, "client": record.by.client, "user": record.by.user, "since": record.at}
            revision = copy_with(declaration.revision, author)
            state.declarations[model_id] = copy_with(declaration, {"revision": revision})


def record_answer(state: State, instance: Instance) -> None:
    """Note that the running revision has answered, if the instance is one of its replicas."""
    declaration = state.declarations.get(instance.served_card.model_id)
    if declaration and not declaration.running.has_answered and instance.placement_id in declaration.placed_ids:
        answered = declaration.update_revisions([declaration.running.number], has_answered=True, n_faults=0)
        state.declarations[declaration.model_id] = answered


def record_fault(state: State, instance: Instance, *, is_in_request: bool) -> None:
    """Count an instance's own fault toward the running revision, until that has answered.

    Without a request, a replica that works on other nodes shows that the fault is the machine's.
    """
    declaration = state.declarations.get(instance.served_card.model_id)
    if declaration is None or declaration.running.has_answered or instance.placement_id not in declaration.placed_ids:
        return
    if instance.placement.is_resized or instance.placement.is_trial:
        return  # It does not run the owner's options.
    peers = serving_instances(state, declaration.placed_ids)
    if not is_in_request and any({*instance.node_ids}.isdisjoint(each.node_ids) for each in peers):
        return
    running = declaration.running
    state.declarations[declaration.model_id] = declaration.update_revisions(
        [running.number], n_faults=running.n_faults + 1
    )


# Declarations


def on_models_declared(state: State, event: ModelsDeclared, index: int, at: datetime | None) -> None:
    """Store each declaration. One from a partition merge has numbered its revisions already."""
    obsolete_ids = {*event.obsolete_ids}
    for declaration in event.declarations:
        groups = regroup(get_declaration(state, declaration.model_id), declaration.groups, obsolete_ids)
        declaration = copy_with(declaration, {"groups": groups, "since": declaration.since or at})
        if declaration.revision.number:
            store_declaration(state, declaration)
        else:
            _store_revision(state, declaration)
    if any(declaration.revision.number for declaration in event.declarations):
        sort_declarations(state)
    forget_deleted_models(state)


def on_revision_failed(state: State, event: RevisionFailed, index: int, at: datetime | None) -> None:
    """Mark the revisions, and give the next one its groups.

    If that is untried too, it inherits all faults but one, so that each bad version does not cost as many requests.
    """
    previous = get_declaration(state, event.model_id)
    declaration = previous.update_revisions(event.numbers, error_message=event.error_message)
    if not declaration.running.has_answered:
        n_faults = min(previous.running.n_faults, MAX_FAULTS - 1)
        declaration = declaration.update_revisions([declaration.running.number], n_faults=n_faults)
    groups = regroup(previous, event.groups, event.obsolete_ids)
    updates: dict[str, object] = {"groups": groups, "term": state.term, "bridge_id": None, "obstacle": None}
    updates["error_message"] = declaration.revision.error_message
    store_declaration(state, copy_with(declaration, updates))


def regroup(previous: Declaration, groups: Sequence[Group], obsolete_ids: Collection[str]) -> tuple[Group, ...]:
    """Return `groups` with what is known of their replicas, followed by the other placed replicas in their old ones."""
    known = {replica.placement_id: (group, replica) for group, replica in previous.iter_replicas()}

    def complete(replica: Replica, spec: ModelSpec) -> Replica:
        if replica.placement_id not in known:
            return replica
        old_group, old = known[replica.placement_id]
        last_instance = old.last_instance if old_group.spec.is_same_version(spec) else None
        return copy_with(replica, {"pending": old.pending, "is_parked": old.is_parked, "last_instance": last_instance})

    groups = [group.with_replicas(complete(each, group.spec) for each in group.replicas) for group in groups]
    listed_ids = {replica.placement_id for group in groups for replica in group.replicas}
    others = previous.without(listed_ids).map_replicas(lambda each: each if each.status == "placed" else None)
    return *groups, *others.update_replicas(obsolete_ids, is_obsolete=True).groups


def on_rollout_updated(state: State, event: RolloutUpdated, index: int, at: datetime | None) -> None:
    """Store a rollout's plan."""
    if (declaration := state.declarations.get(event.model_id)) is None:
        return
    declaration = follow_rollout(declaration, event)
    for placement_id in {*declaration.unloaded_ids}.intersection(event.wanted_ids):
        successor = dict(Replica(placement_id=_name_successor(state, placement_id), status="unplaced"))
        declaration = declaration.update_replicas([placement_id], **successor)
    store_declaration(state, declaration)


def follow_rollout(declaration: Declaration, event: RolloutUpdated) -> Declaration:
    """Return a declaration with a rollout's plan. An unplaced replica that it no longer wants is dropped."""
    declaration = declaration.without({*declaration.unplaced_ids} - {*event.wanted_ids})
    declaration = declaration.update_replicas(event.wanted_ids, is_obsolete=False)
    declaration = declaration.update_replicas(event.obsolete_ids, is_obsolete=True)
    return copy_with(declaration, {"bridge_id": event.bridge_id, "obstacle": event.obstacle})


def join_group(declaration: Declaration, replica: Replica, spec: ModelSpec, source: Source) -> Declaration:
    """Add a replica to the group with this source and spec, or to a new one."""
    groups = list(declaration.groups)
    for position, group in enumerate(groups):
        if group.source is source and group.spec.replicas and group.spec.has_same_options(spec):
            groups[position] = group.with_replicas((*group.replicas, replica))
            break
    else:
        groups.append(Group(spec=spec, source=source).with_replicas([replica]))
    return copy_with(declaration, {"groups": tuple(groups)})


def without_stale_requests(declaration: Declaration) -> Declaration:
    """Drop the unloaded replica of a request, which only keeps a model's path while it has no other."""
    requested = (each for group, each in declaration.iter_replicas() if group.source is Source.REQUEST)
    return declaration.without([each.placement_id for each in requested if each.status == "unloaded"])


def place_replica(
    state: State, instance: Instance, spec: ModelSpec | None, pending: PendingPlacement | None = None
) -> None:
    """Mark an instance's replica as placed. A new one is a request's, unless it is the bridge of a rollout."""
    declaration, placement_id = get_declaration(state, instance.served_card.model_id), instance.placement_id
    if replica_of(state, instance):
        updates = {"status": "placed", "is_parked": False, "pending": pending, "last_instance": None}
        store_declaration(state, declaration.update_replicas([placement_id], **updates))
        return
    is_bridge = placement_id == declaration.bridge_id
    replica = Replica(placement_id=placement_id, is_obsolete=is_bridge, pending=pending)
    source = Source.OWNER if is_bridge else Source.REQUEST
    declaration = without_stale_requests(declaration)
    store_declaration(state, join_group(declaration, replica, spec or ModelSpec.of(instance), source))


def _follow_files(state: State, instance: Instance) -> None:
    """Give a spec the cards of its newest instance, whose files may have been changed, hashed or measured."""
    if (view := replica_of(state, instance)) is None:
        return
    cards = dict[str, object]()
    for key in CARD_KEYS:
        old, new = getattr(view.spec, key), getattr(instance, key)
        if isinstance(old, ModelCard) and isinstance(new, ModelCard) and old.model_id == new.model_id:
            cards[key] = new
    group = copy_with(view.group, {"spec": copy_with(view.spec, cards)})
    groups = tuple(group if each is view.group else each for each in view.declaration.groups)
    declaration = copy_with(view.declaration, {"groups": groups})
    if view.group.is_declared:
        running = declaration.running
        specs = tuple(copy_with(each, cards) if each.is_same_version(view.spec) else each for each in running.specs)
        declaration = declaration.update_revisions([running.number], specs=specs)
    store_declaration(state, declaration)


# Instances


def on_instance_created(state: State, event: InstanceCreated, index: int, at: datetime | None) -> None:
    """Add an instance, so that its replica is placed. A resumed one no longer counts as deleted."""
    instance = event.instance
    state.instances[instance.instance_id] = instance
    if instance.is_resumed:
        state.endings.pop(instance.instance_id, None)
        state.past_instances.pop(instance.instance_id, None)
    if at is not None:
        state.used_at[instance.instance_id] = at
    if event.absent_id:
        declaration = get_declaration(state, instance.served_card.model_id)
        store_declaration(state, declaration.update_replicas([event.absent_id], placement_id=instance.placement_id))
    place_replica(state, instance, event.spec)
    _follow_files(state, instance)


def find_latest_instance(state: State, instance_id: str) -> Instance | None:
    """Return an instance that is live, or that a pending replica has lost."""
    lost = (pending.instance for pending in state.pending_placements.values())
    return state.instances.get(instance_id) or next((each for each in lost if each.instance_id == instance_id), None)


def update_instance(state: State, instance_id: str, updates: Mapping[str, object]) -> None:
    """Set fields of an instance, whether it is live or is the lost instance of a pending replica."""
    if (instance := state.instances.get(instance_id)) is not None:
        state.instances[instance_id] = copy_with(instance, updates)
    elif (lost := find_latest_instance(state, instance_id)) is not None:
        _update_pending(state, lost.placement_id, {"instance": copy_with(lost, updates)})


def _update_pending(state: State, placement_id: str, updates: Mapping[str, object]) -> None:
    view = find_replica(state, placement_id)
    if view and view.replica.pending:
        pending = copy_with(view.replica.pending, updates)
        store_declaration(state, view.declaration.update_replicas([placement_id], pending=pending))


def on_keep_alive_changed(state: State, event: KeepAliveChanged, index: int, at: datetime | None) -> None:
    """Set an instance's idle timeout."""
    update_instance(state, event.instance_id, {"keep_alive_seconds": event.keep_alive_seconds})


def on_placement_adopted(state: State, event: PlacementAdopted, index: int, at: datetime | None) -> None:
    """Amend an instance."""
    update_instance(state, event.instance_id, {"placement": event.placement})


def on_instance_deleted(state: State, event: InstanceDeleted, index: int, at: datetime | None) -> None:
    """Remove an instance, and leave its tombstone."""
    if (instance := state.instances.pop(event.instance_id, None)) is not None:
        _record_tombstone(state, instance, event.reason)
        _update_replica_of_deleted(state, instance, event, at)
    state.failures.pop(event.instance_id, None)
    state.used_at.pop(event.instance_id, None)
    state.past_instances[event.instance_id] = index
    evict_oldest(state.past_instances, MAX_OUTCOMES)


def _update_replica_of_deleted(state: State, instance: Instance, event: InstanceDeleted, at: datetime | None) -> None:
    """Pause, reschedule or end the replica of a deleted instance, unless it has another instance."""
    if placement_instances(state, instance.placement_id):
        return
    if instance.is_terminating and not event.reason.is_requested:  # An eviction or a lost node came first.
        _end_replica(state, instance.placement_id, DeleteReason.DRAINED, instance)
    elif event.leaves_pending(spec_of(state, instance)):
        incarnations = state.incarnations_of(instance) if event.is_paused else ()  # Only the same processes can resume.
        pending = _describe_loss(state, instance, at, PendingReason.RESCHEDULING, incarnations)
        place_replica(state, instance, None, pending)
    else:
        _end_replica(state, instance.placement_id, event.reason, instance)


def _record_tombstone(state: State, instance: Instance, reason: DeleteReason) -> None:
    state.endings[instance.instance_id] = Ending(
        reason=reason,
        model_id=instance.served_card.model_id,
        node_ids=instance.node_ids,
        placement_id=instance.placement_id,
    )
    evict_oldest(state.endings, MAX_TOMBSTONES)


def _describe_loss(
    state: State, instance: Instance, at: datetime | None, reason: PendingReason, incarnations: tuple[int, ...]
) -> PendingPlacement:
    names = tuple(state.name_of(node_id) for node_id in instance.node_ids)
    return PendingPlacement(instance=instance, node_names=names, since=at, reason=reason, incarnations=incarnations)


def _end_replica(state: State, placement_id: str, reason: DeleteReason, last: Instance | None = None) -> None:
    """Unload or remove a replica that has no instance left. `last` is the one that it had.

    A replica that is still declared gets a successor, as when a deletion has lost a partition merge.
    """
    view = find_replica(state, placement_id)
    is_dropped = view is not None and not view.declaration.specs and reason is not DeleteReason.REQUESTED
    if view and view.replica.is_obsolete and (reason is DeleteReason.DRAINED or is_dropped):
        reason = DeleteReason.MOVED  # The declaration says what became of the model, also across a partition.
    state.ended_placements[placement_id] = reason
    evict_oldest(state.ended_placements, MAX_ENDED_PLACEMENTS)
    if view is None:
        return
    remainder = None
    if _is_only_unloaded(view, reason):
        last = last or (view.replica.pending.instance if view.replica.pending else view.replica.last_instance)
        is_parked = reason is DeleteReason.PARKED and not view.spec.keep_alive_seconds  # Otherwise it would idle out.
        remainder = Replica(placement_id=placement_id, status="unloaded", last_instance=last, is_parked=is_parked)
    elif view.is_declared:
        status = "unloaded" if view.replica.status == "unloaded" else "unplaced"
        remainder = Replica.model_validate({"placement_id": _name_successor(state, placement_id), "status": status})
    store_declaration(state, view.declaration.map_replicas(lambda each: remainder if each is view.replica else each))


def _name_successor(state: State, placement_id: str) -> str:
    """Return the ID of the replica that follows one which has ended, since an ID never returns."""
    return derive_id("i", placement_id, "successor", str(state.term))


def _is_only_unloaded(view: ReplicaView, reason: DeleteReason) -> bool:
    """Return whether a replica stays, to return on demand: it is the owner's, or it alone knows its model's path."""
    if reason not in {DeleteReason.IDLE, DeleteReason.EVICTED, DeleteReason.STOPPED}:
        return view.is_declared and reason is DeleteReason.PARKED
    is_only_replica = len([*view.declaration.iter_replicas()]) == 1 and not view.replica.is_obsolete
    return view.is_declared or bool(is_only_replica and view.served_card.path and view.spec.reschedule)


def wake_parked_replicas(state: State, at: datetime | None) -> None:
    """Have the reconciler place each parked replica, like its last instance unless a request shaped that."""
    for view in list(iter_replicas(state)):
        if not view.replica.is_parked:
            continue
        updates: dict[str, object] = {"status": "unplaced", "is_parked": False, "last_instance": None}
        if (last := view.replica.last_instance) and not last.placement.is_resized:
            last = copy_with(last, {"keep_alive_seconds": None})
            updates |= {"status": "placed", "pending": _describe_loss(state, last, at, PendingReason.RESCHEDULING, ())}
        state.ended_placements.pop(view.placement_id, None)
        store_declaration(state, state.declarations[view.spec.model_id].update_replicas([view.placement_id], **updates))


def on_placement_blocked(state: State, event: PlacementBlocked, index: int, at: datetime | None) -> None:
    """Store why a pending replica has to wait."""
    updates: dict[str, object] = {"reason": event.reason, "missing_bytes": event.missing_bytes}
    if event.ends_pause:
        updates["incarnations"] = ()
    _update_pending(state, event.placement_id, updates)


def on_placement_restored(state: State, event: PlacementRestored, index: int, at: datetime | None) -> None:
    """Add a pending replica, or make a known one pending."""
    _record_tombstone(state, event.instance, DeleteReason.NODE_LOST)
    state.ended_placements.pop(event.instance.placement_id, None)
    reason = PendingReason.REJOINING if event.incarnations else PendingReason.RESCHEDULING
    pending = _describe_loss(state, event.instance, at, reason, event.incarnations)
    place_replica(state, event.instance, event.spec, pending)


def on_placement_deleted(state: State, event: PlacementDeleted, index: int, at: datetime | None) -> None:
    """End or unload a replica that has no instance."""
    _end_replica(state, event.placement_id, event.reason)
