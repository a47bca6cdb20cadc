"""The part of the reducer that maintains the declarations, and the instances that implement their replicas."""

from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import Any

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.declaration import (
    MAX_REVISIONS,
    Declaration,
    Group,
    PendingPlacement,
    PendingReason,
    Replica,
    Revision,
    Source,
    has_same_specs,
    has_version,
)
from exo_cli.engine.core.desired_state import (
    ReplicaView,
    find_replica,
    iter_replicas,
    placement_instances,
    replica_of,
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


def _store(state: State, declaration: Declaration, revision: Revision | None = None) -> None:
    """Replace a declaration. If the owner's specs change and there is a `revision`, it becomes the current one."""
    model_id = declaration.model_id
    previous = state.declarations.get(model_id) or Declaration(model_id=model_id)
    kept_ids = {replica.placement_id for _, replica in declaration.iter_replicas()}
    for placement_id in previous.unplaced_ids:
        if placement_id not in kept_ids:  # A rival master may have placed it.
            state.ended_placements.setdefault(placement_id, DeleteReason.MOVED)
            evict_oldest(state.ended_placements, MAX_ENDED_PLACEMENTS)
    updates: dict[str, object] = {"revision": previous.revision, "history": previous.history}
    if revision is not None and not has_same_specs(previous.specs, declaration.specs):
        updates = _revise(previous, declaration, revision)
    if not declaration.unplaced_ids:
        updates["obstacle"] = None
    declaration = copy_with(declaration, updates)
    if declaration.groups:
        state.declarations[model_id] = declaration
        return
    state.declarations.pop(model_id, None)
    if declaration.revisions or declaration.declaration_id:
        state.declarations[model_id] = declaration  # Reinserting makes it the newest of the deleted ones.
    deleted_ids = [key for key, each in state.declarations.items() if not each.groups]
    for key in deleted_ids[:-MAX_DELETED_DECLARATIONS]:
        del state.declarations[key]


def _revise(previous: Declaration, declaration: Declaration, revision: Revision) -> dict[str, object]:
    """Return the fields of a declaration that `revision` begins. Deletions in a row share one revision."""
    history = list(previous.revisions)
    if history and revision.action == history[-1].action == "delete":
        history.pop()
    elif history:
        outcome = {"error_message": revision.error_message, "is_abandoned": bool(previous.obsolete_ids)}
        history[-1] = copy_with(history[-1], outcome)
    has_same_versions = all(has_version(previous.specs, spec) for spec in declaration.specs)
    has_answered = revision.has_answered or (previous.revision.has_answered and has_same_versions)
    number = history[-1].number + 1 if history else 1
    if len(history) >= MAX_REVISIONS:  # The latest one that has answered stays, so that a revert can reach it.
        is_only_answer = history[0].has_answered and not any(each.has_answered for each in (*history[1:], revision))
        del history[1 if is_only_answer else 0]
    current = copy_with(revision, {"number": number, "has_answered": has_answered, "error_message": None})
    error_message = declaration.error_message if revision.action == "revert" else None
    return {"revision": current, "history": tuple(history), "error_message": error_message}


def _store_placed(state: State, declaration: Declaration, index: int, at: datetime | None) -> None:
    """Store a declaration that `exo place` may have changed. If so, it gets a new ID for partition merges."""
    previous = state.declarations.get(declaration.model_id)
    if not has_same_specs(previous.specs if previous else (), declaration.specs):
        declaration_id = derive_id("d", declaration.model_id, str(state.term), str(index))
        updates = {"declaration_id": declaration_id, "ancestor_ids": declaration.lineage, "since": at}
        declaration = copy_with(declaration, updates | {"is_exclusive": False, "overruled": ()})
    _store(state, declaration, Revision(action="place"))


def sign_revisions(state: State, record: Record) -> None:
    """Name the author and time of the revisions that a record has begun."""
    for model_id, declaration in state.declarations.items():
        if declaration.revision.number and declaration.revision.node_id is None:
            author = {"node_id": record.by.node, "client": record.by.client, "user": record.by.user, "since": record.at}
            revision = copy_with(declaration.revision, author)
            state.declarations[model_id] = copy_with(declaration, {"revision": revision})


def record_trial(state: State, instance: Instance, *, has_answered: bool) -> None:
    """Count an instance's answer or crash toward its revision, until that has answered."""
    declaration = state.declarations.get(instance.served_card.model_id)
    if declaration is None or declaration.revision.has_answered or instance.placement_id not in declaration.placed_ids:
        return
    if not has_answered and (instance.placement.is_resized or instance.placement.is_trial):
        return  # It does not run the owner's options.
    n_crashes = 0 if has_answered else declaration.revision.n_crashes + 1
    revision = copy_with(declaration.revision, {"has_answered": has_answered, "n_crashes": n_crashes})
    state.declarations[declaration.model_id] = copy_with(declaration, {"revision": revision})


# Declarations


def on_models_declared(state: State, event: ModelsDeclared, index: int, at: datetime | None) -> None:
    """Store each declaration. A placed replica that it does not list stays in its old group."""
    listed_model_ids = {declaration.model_id for declaration in event.declarations}
    for view in list(iter_replicas(state)):
        if view.placement_id in event.obsolete_ids and view.spec.model_id not in listed_model_ids:
            _store(state, state.declarations[view.spec.model_id].update_replicas([view.placement_id], is_obsolete=True))
    for declaration in event.declarations:
        previous = state.declarations.get(declaration.model_id) or Declaration(model_id=declaration.model_id)
        groups = tuple(_complete_groups(declaration, previous))
        listed_ids = {replica.placement_id for group in groups for replica in group.replicas}
        others = previous.without(listed_ids).map_replicas(lambda each: each if each.status == "placed" else None)
        others = others.update_replicas(event.obsolete_ids, is_obsolete=True)
        updates = {"groups": (*groups, *others.groups), "since": declaration.since or at}
        _store(state, copy_with(declaration, updates), declaration.revision)


def _complete_groups(declaration: Declaration, previous: Declaration) -> Iterator[Group]:
    """Yield a declaration's groups with what the state knows of their replicas, and with those that stay unloaded."""
    pending_by_id = {replica.placement_id: replica.pending for _, replica in previous.iter_replicas()}
    unloaded = [(group, replica) for group, replica in previous.iter_replicas() if replica.status == "unloaded"]
    for position, group in enumerate(declaration.groups):
        replicas = [copy_with(each, {"pending": pending_by_id.get(each.placement_id)}) for each in group.replicas]
        for number in range(len(replicas), group.spec.replicas):
            if unloaded:
                old_group, replica = unloaded.pop(0)
                is_same = old_group.spec.is_same_version(group.spec)
                replicas.append(replica if is_same else copy_with(replica, {"last_instance": None}))
            else:
                parts = declaration.declaration_id, declaration.model_id, str(position), str(number)
                replicas.append(Replica(placement_id=derive_id("i", *parts), status="unloaded"))
        if replicas:
            yield group.with_replicas(replicas)


def on_rollout_updated(state: State, event: RolloutUpdated, index: int, at: datetime | None) -> None:
    """Store a rollout's plan. An unplaced replica that it no longer wants is dropped."""
    if (declaration := state.declarations.get(event.model_id)) is None:
        return
    declaration = declaration.without({*declaration.unplaced_ids} - {*event.wanted_ids})
    declaration = declaration.update_replicas(event.wanted_ids, is_obsolete=False)
    declaration = declaration.update_replicas(event.obsolete_ids, is_obsolete=True)
    updates = {"bridge_id": event.bridge_id, "obstacle": event.obstacle, "error_message": event.error_message}
    _store(state, copy_with(declaration, updates))


def _join(declaration: Declaration, replica: Replica, spec: ModelSpec, source: Source) -> Declaration:
    """Add a replica to the group with its spec, or to a new group."""
    groups = list(declaration.groups)
    for position, group in enumerate(groups):
        if group.source is source and group.spec.replicas and group.spec.has_same_options(spec):
            groups[position] = group.with_replicas((*group.replicas, replica))
            break
    else:
        groups.append(Group(spec=spec, source=source).with_replicas([replica]))
    return copy_with(declaration, {"groups": tuple(groups)})


def _add_replica(declaration: Declaration, replica: Replica, spec: ModelSpec, source: Source) -> Declaration:
    """Add a placed replica. The owner's takes the place of an absent one, or with a new spec, of all absent ones."""
    requested = (each for group, each in declaration.iter_replicas() if group.source is Source.REQUEST)
    stale_ids = [each.placement_id for each in requested if each.status == "unloaded"]
    declaration = declaration.without(stale_ids)
    absent_ids = list[str]()
    if source is Source.OWNER and not spec.is_adopted and not replica.is_obsolete:
        absent_ids = [*declaration.unplaced_ids, *declaration.unloaded_ids]
        for group in declaration.groups:
            if group.is_declared and group.spec.has_same_options(spec):
                own_ids = {each.placement_id for each in group.replicas}
                absent_ids = [key for key in absent_ids if key in own_ids][:1]
                break
    return _join(declaration, replica, spec, source).without(absent_ids)


def _place_replica(
    state: State, instance: Instance, spec: ModelSpec | None, source: Source, pending: PendingPlacement | None = None
) -> Declaration:
    """Return a model's declaration once an instance's replica is placed. It joins `spec`'s group if it is new."""
    model_id, placement_id = instance.served_card.model_id, instance.placement_id
    declaration = state.declarations.get(model_id) or Declaration(model_id=model_id)
    if replica_of(state, instance):
        return declaration.update_replicas(
            [placement_id], status="placed", is_parked=False, pending=pending, last_instance=None
        )
    replica = Replica(placement_id=placement_id, is_obsolete=placement_id == declaration.bridge_id, pending=pending)
    return _add_replica(declaration, replica, spec or ModelSpec.of(instance), source)


def _follow_files(state: State, instance: Instance) -> None:
    """Give a group the cards of its newest instance, whose files may have been changed, hashed or measured."""
    if (view := replica_of(state, instance)) is None:
        return
    cards = dict[str, object]()
    for key in CARD_KEYS:
        old, new = getattr(view.spec, key), getattr(instance, key)
        if isinstance(old, ModelCard) and isinstance(new, ModelCard) and old.model_id == new.model_id:
            cards[key] = new
    group = copy_with(view.group, {"spec": copy_with(view.spec, cards)})
    groups = tuple(group if each is view.group else each for each in view.declaration.groups)
    _store(state, copy_with(view.declaration, {"groups": groups}))


def _move_replica(view: ReplicaView, source: Source, spec: ModelSpec) -> Declaration:
    """Return the declaration in which a replica has moved to the group with this source and spec."""
    if view.replica.is_obsolete or (source is view.group.source and spec.has_same_options(view.spec)):
        return view.declaration
    add = _join if source is view.group.source else _add_replica
    return add(view.declaration.without([view.placement_id]), view.replica, spec, source)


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
    _store_placed(state, _place_replica(state, instance, event.spec, event.source), index, at)
    _follow_files(state, instance)


def _find_latest_instance(state: State, instance_id: str) -> Instance | None:
    lost = (pending.instance for pending in state.pending_placements.values())
    return state.instances.get(instance_id) or next((each for each in lost if each.instance_id == instance_id), None)


def update_instance(state: State, instance_id: str, updates: Mapping[str, object]) -> None:
    """Set fields of an instance, whether it is live or is the lost instance of a pending replica."""
    if (instance := state.instances.get(instance_id)) is not None:
        state.instances[instance_id] = copy_with(instance, updates)
    elif (lost := _find_latest_instance(state, instance_id)) is not None:
        _update_pending(state, lost.placement_id, {"instance": copy_with(lost, updates)})


def _update_pending(state: State, placement_id: str, updates: Mapping[str, object]) -> None:
    view = find_replica(state, placement_id)
    if view and view.replica.pending:
        pending = copy_with(view.replica.pending, updates)
        _store(state, view.declaration.update_replicas([placement_id], pending=pending))


def on_keep_alive_changed(state: State, event: KeepAliveChanged, index: int, at: datetime | None) -> None:
    """Set an instance's idle timeout, and its spec's if the owner asks."""
    updates = {"keep_alive_seconds": event.keep_alive_seconds}
    update_instance(state, event.instance_id, updates)
    instance = _find_latest_instance(state, event.instance_id)
    if event.is_declared and instance and (view := replica_of(state, instance)):
        _store_placed(state, _move_replica(view, view.group.source, view.spec.amend(**updates)), index, at)


def on_placement_adopted(state: State, event: PlacementAdopted, index: int, at: datetime | None) -> None:
    """Amend an instance, and move its replica to the group with the amended spec."""
    if (old := _find_latest_instance(state, event.instance_id)) is None:
        return
    update_instance(state, event.instance_id, {"placement": event.placement})
    values = dict(event.constraints or ())
    if event.placement.pin != old.is_pinned:
        values["pin"] = event.placement.pin
    if (view := replica_of(state, old)) is None:
        return
    spec = (event.spec or view.spec).amend(**values)
    if event.placement.placement_id == old.placement_id:
        _store_placed(state, _move_replica(view, event.source or view.group.source, spec), index, at)
        return
    _store(state, view.declaration.without([old.placement_id]))  # Upstream exo names a deployment after its instance.
    adopted = copy_with(old, {"placement": event.placement})
    _store(state, _place_replica(state, adopted, spec, view.group.source))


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
        _store(state, _place_replica(state, instance, None, Source.REQUEST, pending))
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
    """Unload or remove a replica that has no instance left. `last` is the one that it had."""
    view = find_replica(state, placement_id)
    if view and view.replica.is_obsolete and (reason is DeleteReason.DRAINED or not view.declaration.specs):
        reason = DeleteReason.MOVED  # The declaration says what became of the model, also across a partition.
    state.ended_placements[placement_id] = reason
    evict_oldest(state.ended_placements, MAX_ENDED_PLACEMENTS)
    if view is None:
        return
    if not _is_only_unloaded(view, reason):
        _remove_replica(state, view, reason)
        return
    last = last or (view.replica.pending.instance if view.replica.pending else view.replica.last_instance)
    is_parked = reason is DeleteReason.PARKED and not view.spec.keep_alive_seconds  # Otherwise it would idle out.
    updates = {"status": "unloaded", "pending": None, "last_instance": last, "is_parked": is_parked}
    _store(state, view.declaration.update_replicas([placement_id], **updates))


def _is_only_unloaded(view: ReplicaView, reason: DeleteReason) -> bool:
    """Return whether a replica stays, to return on demand: it is the owner's, or it alone knows its model's path."""
    if reason not in {DeleteReason.IDLE, DeleteReason.EVICTED}:
        return view.is_declared and reason is DeleteReason.PARKED
    is_only_replica = len([*view.declaration.iter_replicas()]) == 1 and not view.replica.is_obsolete
    return view.is_declared or bool(is_only_replica and view.served_card.path and view.spec.reschedule)


def _remove_replica(state: State, view: ReplicaView, reason: DeleteReason) -> None:
    """Want one replica fewer. Deleting the owner's last placed one also deletes those without an instance."""
    declaration = view.declaration.without([view.placement_id])
    has_others = any(
        each.status == "placed" and not group.spec.is_adopted for group, each in declaration.iter_replicas()
    )
    is_replaced_anyway = reason is DeleteReason.DRAINED and declaration.unplaced_ids
    is_owners = view.group.source is Source.OWNER and not view.spec.is_adopted
    if reason.is_requested and is_owners and not (has_others or is_replaced_anyway):
        declaration = declaration.without([*declaration.unplaced_ids, *declaration.unloaded_ids])
    if view.declaration.specs and not declaration.specs:  # This also cancels a rollout, so the old version stays.
        leaving_ids = {each.placement_id for each in state.instances.values() if each.is_terminating}
        declaration = declaration.update_replicas({*declaration.obsolete_ids} - leaving_ids, is_obsolete=False)
        declaration = copy_with(declaration, {"is_exclusive": False, "overruled": (), "bridge_id": None})
    _store(state, declaration, Revision(action="delete"))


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
        _store(state, state.declarations[view.spec.model_id].update_replicas([view.placement_id], **updates))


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
    _store(state, _place_replica(state, event.instance, event.spec, event.source, pending), Revision(action="place"))


def on_placement_deleted(state: State, event: PlacementDeleted, index: int, at: datetime | None) -> None:
    """End or unload a replica that has no instance."""
    _end_replica(state, event.placement_id, event.reason)
