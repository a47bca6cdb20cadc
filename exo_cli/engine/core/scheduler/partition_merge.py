"""Carry placements, deletions, serving instances and cordons from the losing side of a partition to the winning side.

A node installs the master's snapshot only once `diff_placements` finds nothing missing from it. Until then its own log
still has the changes, so a crash cannot lose them. Throughout, `local` is the losing side's state, and `snapshot` the
winning side's.

A placement is the desired state that successive instances implement. It is active while it has an instance or waits for
one. When it ends, it leaves a tombstone in `ended_placements`, which discards the oldest tombstones once it is full.
If both sides newly placed the same model, the losing side's placement is a duplicate, and the merge drops it.
The later of the two sides' declarations then decides which options the model gets.
"""

from exo_cli.engine.core.declaration import Declaration, PendingReason
from exo_cli.engine.core.desired_state import (
    desired_instances,
    find_replica,
    is_obsolete,
    placement_instances,
    replica_of,
    spec_of,
)
from exo_cli.engine.core.events import (
    DeleteReason,
    Event,
    NodeCordoned,
    NodeUncordoned,
    PlacementDeleted,
    PlacementRestored,
)
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.placement.eligibility import is_in_use
from exo_cli.engine.core.protocol.commands import MergePlacements
from exo_cli.engine.core.reducer import state_after
from exo_cli.engine.core.scheduler.declarations import amend_replicas, declaration_event, is_known, merge_declaration
from exo_cli.engine.core.scheduler.instances import placement_deletion_events, termination_events
from exo_cli.engine.core.scheduler.pause import find_pause, pause_events
from exo_cli.engine.core.state import MAX_ENDED_PLACEMENTS, State, is_serving


def diff_placements(
    local: State, snapshot: State, *, is_running: bool = False, lacked_quorum: bool = False
) -> MergePlacements | None:
    """Return the command that merges the user changes in `local` into the snapshot's side, or None if it has them all.

    Evictions, expiry and a drain's deadline are not carried over: the other side may have been using the model.

    Args:
        is_running: Whether the instances in `local` are still running. Only then can they keep serving after the merge.
        lacked_quorum: Whether a strict cluster never acknowledged these changes. It then takes only the deletions.
    """
    deleted_ids = _find_missing_deletions(local, snapshot, DeleteReason.REQUESTED)
    drained_ids = _find_missing_deletions(local, snapshot, DeleteReason.DRAINED)
    missing_instances, duplicate_ids = ([], []) if lacked_quorum else _find_missing_instances(local, snapshot)
    serving = _find_instances_to_keep_serving(local, snapshot, missing_instances) if is_running else []
    # Of several losing sides, only the first keeps its instance, or they would displace each other's forever.
    serving = [instance for instance in serving if not _is_rejoining(snapshot, instance.placement_id)]
    to_reschedule = [each for each in missing_instances if each not in serving and _outlasts_nodes(local, each)]
    cordons = list[NodeCordoned | NodeUncordoned]()
    for node_id, generation in local.cordon_generations.items():
        if generation > snapshot.cordon_generation(node_id) and not lacked_quorum:
            event_type = NodeCordoned if node_id in local.cordons else NodeUncordoned
            cordons.append(event_type(node_id=node_id, generation=generation))
    declarations = _find_missing_declarations(local, snapshot, only_deleted=lacked_quorum)
    if not any((deleted_ids, drained_ids, to_reschedule, duplicate_ids, serving, cordons, declarations)):
        return None
    return MergePlacements(
        deleted=tuple(deleted_ids),
        drained=tuple(drained_ids),
        restored=tuple(_restore(local, each) for each in to_reschedule),
        duplicates=tuple(duplicate_ids),
        # The incarnations let the master detect whether an instance's nodes have restarted since.
        serving=tuple(_restore(local, each, local.incarnations_of(each)) for each in serving),
        cordons=tuple(cordons),
        declarations=tuple(declarations),
    )


def _find_missing_declarations(local: State, snapshot: State, *, only_deleted: bool) -> list[Declaration]:
    missing = [each for each in local.declarations.values() if not is_known(snapshot, each)]
    return [each for each in missing if not only_deleted or (each.revision.action == "delete" and not each.specs)]


def _restore(local: State, instance: Instance, incarnations: tuple[int, ...] = ()) -> PlacementRestored:
    """Return the event that adds a local replica to the winning side. The merged declaration makes it the owner's."""
    return PlacementRestored(instance=instance, spec=spec_of(local, instance), incarnations=incarnations)


def _find_missing_deletions(local: State, snapshot: State, reason: DeleteReason) -> list[str]:
    """Return the IDs of the placements that ended for `reason` in `local` and that have not ended in the snapshot."""
    active_in_snapshot = {*_active_placements(snapshot), *_list_unloaded_ids(snapshot)}
    # If `ended_placements` is full, the snapshot may have ended a placement and then discarded the record.
    remembers_all_endings = len(snapshot.ended_placements) < MAX_ENDED_PLACEMENTS
    missing_ids = list[str]()
    ended_in_snapshot = _list_endings(snapshot)
    for placement_id, local_reason in _list_endings(local).items():
        if local_reason is not reason:
            continue
        never_ended_in_snapshot = remembers_all_endings and placement_id not in ended_in_snapshot
        if placement_id in active_in_snapshot or never_ended_in_snapshot:
            missing_ids.append(placement_id)
    return missing_ids


def _find_missing_instances(local: State, snapshot: State) -> tuple[list[Instance], list[str]]:
    """Return the instance of each local placement that the winning side lacks, and the IDs of the duplicates to drop.

    New placements of the same model on the two sides are paired one to one. A paired local placement is a duplicate.
    A temporary replica can be missing without being new, since the winning side ends it on losing a node.
    """
    if not _may_restore_placements(local, snapshot):
        return [], []
    unpaired_snapshot_models = [new.served_card.model_id for new in _list_new_instances(snapshot, new_to=local)]
    missing = list[Instance]()
    duplicate_ids = list[str]()
    for instance in _list_new_instances(local, new_to=snapshot):
        if not _outlasts_nodes(local, instance):
            continue
        view = replica_of(local, instance)
        is_listed = view and (view.is_declared or view.replica.is_obsolete) and view.declaration.declaration_id
        if replica_of(snapshot, instance):  # The winning side has yet to place this replica.
            missing.append(instance)
        elif view and is_listed and is_known(snapshot, view.declaration):  # The winning side does it in its own way.
            duplicate_ids.append(instance.placement_id)
        elif instance.served_card.model_id in unpaired_snapshot_models:
            unpaired_snapshot_models.remove(instance.served_card.model_id)
            duplicate_ids.append(instance.placement_id)
        else:
            missing.append(instance)
    for instance in _active_placements(local).values():
        has_substitute_in_snapshot = instance.served_card.model_id in unpaired_snapshot_models
        if not _outlasts_nodes(local, instance) and not has_substitute_in_snapshot:
            missing.append(instance)
    return missing, duplicate_ids


def _outlasts_nodes(state: State, instance: Instance) -> bool:
    """Return whether an instance's replica stays when it loses a node."""
    view = replica_of(state, instance)
    return view is None or view.is_declared or view.spec.reschedule


def _list_unloaded_ids(state: State) -> set[str]:
    return {key for declaration in state.declarations.values() for key in declaration.unloaded_ids}


def _list_new_instances(state: State, *, new_to: State) -> list[Instance]:
    """Return the instance of each placement that is active in `state` and new to the other state, `new_to`."""
    return [instance for instance in _active_placements(state).values() if _is_new_to(new_to, instance.placement_id)]


def _may_restore_placements(local: State, snapshot: State) -> bool:
    """Return whether the merge may add local placements to the winning side."""
    if len(snapshot.ended_placements) < MAX_ENDED_PLACEMENTS:
        return True  # The snapshot remembers every placement that has ended, so the merge cannot revive one.
    # The snapshot has discarded old tombstones. Restoring is safe only if `local` has applied those old deletions.
    # `local` has done so if it has applied a later deletion, such as the oldest one that the snapshot remembers.
    oldest_remembered_id = next(iter(snapshot.ended_placements))
    return oldest_remembered_id in local.ended_placements


def _find_instances_to_keep_serving(local: State, snapshot: State, carried_over: list[Instance]) -> list[Instance]:
    """Return the losing side's instances that should keep serving after the merge.

    `carried_over` has the instances of the local placements that the merge may add to the winning side.
    """
    active_in_snapshot = _active_placements(snapshot)
    kept = list[Instance]()
    for placement_id, instance in _active_placements(local).items():
        placement_survives_merge = placement_id in active_in_snapshot or instance in carried_over
        if placement_survives_merge and _should_keep_serving(local, snapshot, instance):
            kept.append(instance)
    return kept


def _should_keep_serving(local: State, snapshot: State, instance: Instance) -> bool:
    """Return whether a local instance served through the partition, and should replace the winning side's instance."""
    local_side_has_winning_master = snapshot.master in local.nodes  # `nodes` has only the members of that side.
    winning_side_has_all_ranks = set(instance.node_ids).issubset(snapshot.nodes)
    if local_side_has_winning_master or winning_side_has_all_ranks:
        return False  # No partition cut the instance off from the winning side.
    if not is_serving(local, instance) or not _is_instance_admissible(snapshot, instance):
        return False
    rivals = [rival for rival in placement_instances(snapshot, instance.placement_id) if is_serving(snapshot, rival)]
    return not any(_loses_to_rival(local, instance, snapshot, rival) for rival in rivals)


def _loses_to_rival(local: State, instance: Instance, snapshot: State, rival: Instance) -> bool:
    """Return whether a local instance must yield to `rival`, the winning side's serving instance of its placement."""
    if rival.instance_id in local.past_instances:
        return True  # The local instance is only a stand-in, which the losing side created when it lost the rival.
    if len(snapshot.nodes) > len(local.nodes):
        return True
    # The rival wins if only the rival has a running request. With `busy=()`, only the requests in each state count.
    return is_in_use(snapshot, rival, busy=()) and not is_in_use(local, instance, busy=())


def _is_rejoining(state: State, placement_id: str) -> bool:
    """Return whether a placement is waiting for the nodes of its instance to rejoin after a partition."""
    pending = state.pending_placements.get(placement_id)
    return pending is not None and pending.reason is PendingReason.REJOINING


def _is_instance_admissible(state: State, instance: Instance) -> bool:
    """Return whether the winning side's `state` can take in an instance that is serving on the losing side."""
    end_reason = _list_endings(state).get(instance.placement_id)
    if end_reason is not None and end_reason != DeleteReason.NODE_LOST:
        return False  # The winning side ended the placement for a reason other than the partition.
    if instance.instance_id in state.instances or find_pause(state, instance) is not None:
        return False  # The winning side already has the instance, or is already waiting for its nodes to return.
    return not any(node_id in state.cordons for node_id in instance.node_ids)


def decide_merge(state: State, command: MergePlacements, command_id: str) -> tuple[Event, ...]:
    """Return the events that apply a losing side's changes to the winning side's `state`, unless already applied."""
    events = _merge_placements(state, command)
    unknown = [declaration for declaration in command.declarations if not is_known(state, declaration)]
    restored_ids = [event.instance.placement_id for event in events if isinstance(event, PlacementRestored)]
    if not unknown and not restored_ids:
        return tuple(events)
    merged_state = state_after(state, events)
    changes = [merge_declaration(merged_state, each, command_id) for each in unknown]
    # A restored instance has missed what the winning side declared meanwhile, such as a pin.
    views = filter(None, (find_replica(merged_state, placement_id) for placement_id in restored_ids))
    owners = [view.declaration for view in views if view.is_declared] + [change.declaration for change in changes]
    if changes:
        events.append(declaration_event(changes))
    for declaration in {each.model_id: each for each in owners}.values():
        events += amend_replicas(merged_state, declaration)
    return tuple(events)


def _merge_placements(state: State, command: MergePlacements) -> list[Event]:
    events: list[Event] = [each for each in command.cordons if each.generation > state.cordon_generation(each.node_id)]
    unloaded_ids = _list_unloaded_ids(state)
    for placement_id in command.deleted:
        if placement_id not in state.ended_placements or placement_id in unloaded_ids:
            events += placement_deletion_events(state, placement_id)
    for placement_id in command.drained:
        if placement_id not in state.ended_placements or placement_id in unloaded_ids:
            events += termination_events(state, placement_id)
    events += [event for event in command.restored if _is_new_to(state, event.instance.placement_id)]
    for duplicate_id in command.duplicates:  # Log each duplicate as ended, so that the losing side stops sending it.
        if _is_new_to(state, duplicate_id):
            events.append(PlacementDeleted(placement_id=duplicate_id, reason=DeleteReason.MOVED))
    for keep_serving_event in command.serving:  # Each event restores a placement whose instance is still serving.
        if _is_instance_admissible(state, keep_serving_event.instance):
            # Make way by pausing the winning side's instance of the same placement.
            for rival in placement_instances(state, keep_serving_event.instance.placement_id):
                events += pause_events(state, rival, DeleteReason.MOVED)
            events.append(keep_serving_event)
    return events


def _active_placements(state: State) -> dict[str, Instance]:
    return {instance.placement_id: instance for instance in desired_instances(state) if not instance.is_terminating}


def _list_endings(state: State) -> dict[str, DeleteReason]:
    """Return why each placement has ended, counting those that only finish their requests."""
    terminating = (each for each in state.instances.values() if each.is_terminating)
    return state.ended_placements | {
        each.placement_id: DeleteReason.MOVED if is_obsolete(state, each) else DeleteReason.DRAINED
        for each in terminating
    }


def _is_new_to(state: State, placement_id: str) -> bool:
    """Return whether a placement is new to a state: neither active there, nor known to have ended there."""
    if placement_id in _list_endings(state) or placement_id in _active_placements(state):
        return False
    # Old masters log only the deletion of instances, so also check the placement's first instance, which shares its ID.
    if recent_deletion := state.endings.get(placement_id):
        return recent_deletion.reason is DeleteReason.NODE_LOST  # Losing a node does not count as ending the placement.
    was_deleted_long_ago = placement_id in state.past_instances
    return not was_deleted_long_ago
