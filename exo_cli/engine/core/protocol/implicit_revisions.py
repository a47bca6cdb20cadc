"""The revisions that formats 1 to 10 left implicit.

Their `place` and `delete` logged only what became of an instance, and the declaration was whatever its groups added up
to. That depends on the state, so `upgrade` only marks such events, and the reducer leaves them to these handlers.
"""

from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from typing import Any, Final

from exo_cli.engine.core import declaration_reducer as current
from exo_cli.engine.core.declaration import Declaration, Group, Replica, Revision, Source, has_same_specs, has_version
from exo_cli.engine.core.desired_state import ReplicaView, find_replica, iter_replicas, placement_instances, replica_of
from exo_cli.engine.core.events import (
    DeleteReason,
    InstanceCreated,
    InstanceDeleted,
    KeepAliveChanged,
    ModelsDeclared,
    PlacementAdopted,
    PlacementDeleted,
    PlacementRestored,
    RolloutUpdated,
)
from exo_cli.engine.core.ids import derive_id
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.model_spec import ModelSpec
from exo_cli.engine.core.state import State


def _store(state: State, declaration: Declaration, revision: Revision | None = None) -> None:
    """Store a declaration whose groups say what the owner wants. If that changes, `revision` begins."""
    previous = current.get_declaration(state, declaration.model_id)
    history, latest = list(previous.history), previous.revision
    if revision is not None and not has_same_specs(previous.specs, declaration.specs):
        if latest.number and not revision.action == latest.action == "delete":  # Deletions in a row share one.
            history.append(copy_with(latest, {"error_message": revision.error_message}))  # A revert says why.
        has_same_versions = all(has_version(previous.specs, spec) for spec in declaration.specs)
        has_answered = revision.has_answered or (latest.has_answered and has_same_versions)
        number = history[-1].number + 1 if history else 1
        latest = copy_with(revision, {"number": number, "has_answered": has_answered, "error_message": None})
        message = declaration.error_message if revision.action == "revert" else None
        declaration = copy_with(declaration, {"error_message": message})
    latest = copy_with(latest, {"specs": declaration.specs})
    updates = {"revision": latest, "history": current.trim_history(history, latest)}
    current.store_declaration(state, copy_with(declaration, updates))


def _store_placed(state: State, declaration: Declaration, index: int, at: datetime | None) -> None:
    """Store a declaration that `exo place` may have changed. If so, it gets a new ID."""
    if not has_same_specs(current.get_declaration(state, declaration.model_id).specs, declaration.specs):
        declaration_id = derive_id("d", declaration.model_id, str(state.term), str(index))
        updates = {"declaration_id": declaration_id, "ancestor_ids": declaration.lineage, "since": at}
        declaration = copy_with(declaration, updates | {"is_exclusive": False, "overruled": ()})
    _store(state, declaration, Revision(action="place"))


def _on_models_declared(state: State, event: ModelsDeclared, index: int, at: datetime | None) -> None:
    """Store each declaration. Format 9 gave a model that a file dropped none."""
    listed_model_ids = {declaration.model_id for declaration in event.declarations}
    for view in list(iter_replicas(state)):
        if view.placement_id in event.obsolete_ids and view.spec.model_id not in listed_model_ids:
            _store(state, state.declarations[view.spec.model_id].update_replicas([view.placement_id], is_obsolete=True))
    for declaration in event.declarations:
        previous = current.get_declaration(state, declaration.model_id)
        groups = current.regroup(previous, list(_add_unloaded(declaration, previous)), event.obsolete_ids)
        _store(
            state, copy_with(declaration, {"groups": groups, "since": declaration.since or at}), declaration.revision
        )
    current.forget_deleted_models(state)


def _add_unloaded(declaration: Declaration, previous: Declaration) -> Iterator[Group]:
    """Yield a declaration's groups with their unloaded replicas, which it only counts."""
    unloaded = [replica for _, replica in previous.iter_replicas() if replica.status == "unloaded"]
    for position, group in enumerate(declaration.groups):
        replicas = list(group.replicas)
        for number in range(len(replicas), group.spec.replicas):
            parts = declaration.declaration_id, declaration.model_id, str(position), str(number)
            new = Replica(placement_id=derive_id("i", *parts), status="unloaded")
            replicas.append(unloaded.pop(0) if unloaded else new)
        if replicas:
            yield group.with_replicas(replicas)


def _on_rollout_updated(state: State, event: RolloutUpdated, index: int, at: datetime | None) -> None:
    """Store a rollout's plan. Format 9 stopped a failed rollout by dropping its replicas."""
    if (declaration := state.declarations.get(event.model_id)) is not None:
        _store(state, copy_with(current.follow_rollout(declaration, event), {"error_message": event.error_message}))


def _add_replica(declaration: Declaration, replica: Replica, spec: ModelSpec, source: Source) -> Declaration:
    """Add a placed replica. The owner's takes the place of an absent one, or with a new spec, of all absent ones."""
    declaration = current.without_stale_requests(declaration)
    absent_ids = list[str]()
    if source is Source.OWNER and not spec.is_adopted and not replica.is_obsolete:
        absent_ids = [*declaration.unplaced_ids, *declaration.unloaded_ids]
        for group in declaration.declared_groups:
            if group.spec.has_same_options(spec):
                own_ids = {each.placement_id for each in group.replicas}
                absent_ids = [key for key in absent_ids if key in own_ids][:1]
                break
    return current.join_group(declaration, replica, spec, source).without(absent_ids)


def _add_new_replica(
    state: State, instance: Instance, spec: ModelSpec | None, source: Source, index: int, at: datetime | None
) -> None:
    if replica_of(state, instance):
        return
    declaration = current.get_declaration(state, instance.served_card.model_id)
    replica = Replica(placement_id=instance.placement_id, is_obsolete=instance.placement_id == declaration.bridge_id)
    declaration = _add_replica(declaration, replica, spec or ModelSpec.of(instance), source)
    _store_placed(state, declaration, index, at)


def _on_instance_created(state: State, event: InstanceCreated, index: int, at: datetime | None) -> None:
    _add_new_replica(state, event.instance, event.spec, event.source, index, at)
    current.on_instance_created(state, event, index, at)


def _on_placement_restored(state: State, event: PlacementRestored, index: int, at: datetime | None) -> None:
    _add_new_replica(state, event.instance, event.spec, event.source, index, at)
    current.on_placement_restored(state, event, index, at)


def _move_replica(view: ReplicaView, source: Source, spec: ModelSpec) -> Declaration:
    """Return the declaration in which a replica has moved to the group with this source and spec."""
    if view.replica.is_obsolete or (source is view.group.source and spec.has_same_options(view.spec)):
        return view.declaration
    add = current.join_group if source is view.group.source else _add_replica
    return add(view.declaration.without([view.placement_id]), view.replica, spec, source)


def _on_keep_alive_changed(state: State, event: KeepAliveChanged, index: int, at: datetime | None) -> None:
    current.on_keep_alive_changed(state, event, index, at)
    instance = current.find_latest_instance(state, event.instance_id)
    if event.is_declared and instance and (view := replica_of(state, instance)):
        spec = view.spec.amend(keep_alive_seconds=event.keep_alive_seconds)
        _store_placed(state, _move_replica(view, view.group.source, spec), index, at)


def _on_placement_adopted(state: State, event: PlacementAdopted, index: int, at: datetime | None) -> None:
    """Amend an instance, and move its replica to the group with the amended spec."""
    if (old := current.find_latest_instance(state, event.instance_id)) is None:
        return
    current.on_placement_adopted(state, event, index, at)
    values = dict(event.constraints or ())
    if event.placement.pin != old.is_pinned:
        values["pin"] = event.placement.pin
    if (view := replica_of(state, old)) is None:
        return
    spec = (event.spec or view.spec).amend(**values)
    if event.placement.placement_id == old.placement_id:
        _store_placed(state, _move_replica(view, event.source or view.group.source, spec), index, at)
        return
    # Upstream exo names a deployment after its instance.
    current.store_declaration(state, view.declaration.without([old.placement_id]))
    current.place_replica(state, copy_with(old, {"placement": event.placement}), spec)


def _on_instance_deleted(state: State, event: InstanceDeleted, index: int, at: datetime | None) -> None:
    instance = state.instances.get(event.instance_id)
    view = replica_of(state, instance) if instance else None
    current.on_instance_deleted(state, event, index, at)
    if view and not placement_instances(state, view.placement_id):
        _remove_replica(state, view)


def _on_placement_deleted(state: State, event: PlacementDeleted, index: int, at: datetime | None) -> None:
    view = find_replica(state, event.placement_id)
    current.on_placement_deleted(state, event, index, at)
    if view:
        _remove_replica(state, view)


def _remove_replica(state: State, view: ReplicaView) -> None:
    """If a replica has ended, want one fewer. Deleting the owner's last placed one also deletes the absent ones."""
    declaration = current.get_declaration(state, view.spec.model_id)
    if any(replica.placement_id == view.placement_id for _, replica in declaration.iter_replicas()):
        return
    reason = state.ended_placements[view.placement_id]
    state.declarations[declaration.model_id] = view.declaration  # This takes back any successor.
    declaration = view.declaration.without([view.placement_id])
    has_others = any(
        each.status == "placed" and not group.spec.is_adopted for group, each in declaration.iter_replicas()
    )
    is_replaced_anyway = reason is DeleteReason.DRAINED and declaration.unplaced_ids
    is_owners = view.group.source is Source.OWNER and not view.spec.is_adopted
    if reason.is_requested and is_owners and not (has_others or is_replaced_anyway):
        declaration = declaration.without([*declaration.unplaced_ids, *declaration.unloaded_ids])
    if view.declaration.specs and not declaration.specs:  # This also cancelled a rollout, so the old version stayed.
        leaving_ids = {each.placement_id for each in state.instances.values() if each.is_terminating}
        declaration = declaration.update_replicas({*declaration.obsolete_ids} - leaving_ids, is_obsolete=False)
        declaration = copy_with(declaration, {"is_exclusive": False, "overruled": (), "bridge_id": None})
    _store(state, declaration, Revision(action="delete"))
    current.forget_deleted_models(state)


IMPLICIT_HANDLERS: Final[Mapping[type, Callable[[State, Any, int, datetime | None], None]]] = {
    InstanceCreated: _on_instance_created,
    InstanceDeleted: _on_instance_deleted,
    KeepAliveChanged: _on_keep_alive_changed,
    ModelsDeclared: _on_models_declared,
    PlacementAdopted: _on_placement_adopted,
    PlacementDeleted: _on_placement_deleted,
    PlacementRestored: _on_placement_restored,
    RolloutUpdated: _on_rollout_updated,
}
