"""Carry placements, their deletions and serving instances from the losing side of a partition to the winning side.

A node installs the master's snapshot only once `diff_placements` finds nothing missing from it. Until then its own log
still has the changes, so a crash cannot lose them. Throughout, `local` is the losing side's state, and `snapshot` the
winning side's.

A placement is the desired state that successive instances implement. It is active while it has an instance or waits for
one. When it ends, it leaves a tombstone in `ended_placements`, which discards the oldest tombstones once it is full.
If both sides newly placed the same model, the losing side's placement is a duplicate, and the merge drops it.
"""

from collections import Counter

from exo_cli.engine.core.desired_state import desired_instances, placement_instances
from exo_cli.engine.core.events import DeleteReason, Event, PendingReason, PlacementDeleted, PlacementRestored
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.placement.eligibility import is_in_use
from exo_cli.engine.core.protocol.commands import MergePlacements
from exo_cli.engine.core.scheduler.instances import placement_deletion_events
from exo_cli.engine.core.scheduler.pause import find_pause, pause_events
from exo_cli.engine.core.state import MAX_ENDED_PLACEMENTS, State, is_serving


def diff_placements(
    local: State, snapshot: State, *, is_running: bool = False, yields_to_rejoining: bool = True
) -> MergePlacements | None:
    """Return the command that merges the user changes in `local` into the snapshot's side, or None if it has them all.

    Evictions and expiry are not carried over: the other side may have been using the model.

    Args:
        is_running: `local` is from this run of the node, so its instances are still running and may keep serving.
        yields_to_rejoining: Do not keep an instance if another losing side has already kept its own instance of the
            placement. Without this rule, added in protocol 6, the two sides would displace each other forever.
    """
    deleted_ids = _find_missing_deletions(local, snapshot)
    missing, duplicate_ids = _find_missing_placements(local, snapshot)
    to_keep = _find_kept_instances(local, snapshot, missing) if is_running else []
    if yields_to_rejoining:
        to_keep = [instance for instance in to_keep if not _is_rejoining(snapshot, instance.placement_id)]
    to_reschedule = [instance for instance in missing if instance not in to_keep and not _is_no_reschedule(instance)]
    if not (deleted_ids or to_reschedule or duplicate_ids or to_keep):
        return None
    # An instance that keeps serving is sent with its nodes' incarnations, because only the same processes may resume.
    keep_events = tuple(PlacementRestored(instance=kept, incarnations=local.incarnations_of(kept)) for kept in to_keep)
    return MergePlacements(
        deleted=tuple(deleted_ids), restored=tuple(to_reschedule), duplicates=tuple(duplicate_ids), serving=keep_events
    )


def _find_missing_deletions(local: State, snapshot: State) -> list[str]:
    """Return the IDs of the placements that a user deleted in `local` and that have not ended in the snapshot."""
    active_in_snapshot = _active_placements(snapshot)
    # If `ended_placements` is full, the snapshot may have ended a placement and then discarded the record.
    remembers_all_endings = len(snapshot.ended_placements) < MAX_ENDED_PLACEMENTS
    missing_ids = list[str]()
    for placement_id, reason in local.ended_placements.items():
        if reason is not DeleteReason.REQUESTED:
            continue
        never_ended_in_snapshot = remembers_all_endings and placement_id not in snapshot.ended_placements
        if placement_id in active_in_snapshot or never_ended_in_snapshot:
            missing_ids.append(placement_id)
    return missing_ids


def _find_missing_placements(local: State, snapshot: State) -> tuple[list[Instance], list[str]]:
    """Return the instances of the local placements to carry over, and the IDs of the duplicates to drop.

    Each placement that is new in the snapshot is matched with one new local placement of the same model, if there is
    one. That local placement is a duplicate.
    """
    if not _may_restore(local, snapshot):
        return [], []
    new_in_snapshot = (instance for key, instance in _active_placements(snapshot).items() if _is_unknown(local, key))
    n_unmatched_by_model = Counter(instance.served_card.model_id for instance in new_in_snapshot)
    missing = list[Instance]()
    duplicate_ids = list[str]()
    no_reschedule = list[Instance]()
    for placement_id, instance in _active_placements(local).items():
        if _is_no_reschedule(instance):
            no_reschedule.append(instance)
        elif instance.placement is not None and _is_unknown(snapshot, placement_id):
            model_id = instance.served_card.model_id
            if n_unmatched_by_model[model_id] > 0:
                n_unmatched_by_model[model_id] -= 1
                duplicate_ids.append(placement_id)
            else:
                missing.append(instance)
    # The winning side ends a `--no-reschedule` placement when it loses a node, so carry it over even if it is not new.
    # Leave it out only if the snapshot still has an unmatched new placement that serves the same model.
    missing += [instance for instance in no_reschedule if n_unmatched_by_model[instance.served_card.model_id] == 0]
    return missing, duplicate_ids


def _may_restore(local: State, snapshot: State) -> bool:
    """Return whether a local placement that the snapshot does not know is surely new, so that it may be restored."""
    if snapshot.is_strict:
        return False  # A strict cluster acknowledges nothing on the losing side.
    if len(snapshot.ended_placements) < MAX_ENDED_PLACEMENTS:
        return True
    # Once the master has dropped tombstones, a placement unknown to it may be an old one that it has forgotten. That is
    # ruled out if `local` has the oldest remaining tombstone, since it has then seen all earlier deletions too.
    oldest_tombstone = next(iter(snapshot.ended_placements))
    return oldest_tombstone in local.ended_placements


def _find_kept_instances(local: State, snapshot: State, carried_over: list[Instance]) -> list[Instance]:
    """Return the losing side's instances that should keep serving after the merge.

    `carried_over` has the instances of the local placements that the merge may add to the winning side.
    """
    active_in_snapshot = _active_placements(snapshot)
    kept = list[Instance]()
    for placement_id, instance in _active_placements(local).items():
        placement_survives_merge = placement_id in active_in_snapshot or instance in carried_over
        if placement_survives_merge and _should_keep(local, snapshot, instance):
            kept.append(instance)
    return kept


def _should_keep(local: State, snapshot: State, instance: Instance) -> bool:
    """Return whether a local instance served through the partition, and should replace the winning side's instance."""
    local_side_has_winning_master = snapshot.master in local.nodes  # `nodes` has only the members of that side.
    winning_side_has_all_ranks = set(instance.node_ids).issubset(snapshot.nodes)
    if local_side_has_winning_master or winning_side_has_all_ranks:
        return False  # No partition cut the instance off from the winning side.
    if not is_serving(local, instance) or not _can_take_over(snapshot, instance):
        return False
    for rival in placement_instances(snapshot, instance.placement_id):  # The winning side's instance, if any.
        if not is_serving(snapshot, rival):
            continue
        # If the local side has deleted the rival, the rival is the original and the local instance is its replacement.
        rival_is_original = rival.instance_id in local.past_instances
        rival_side_is_larger = len(snapshot.nodes) > len(local.nodes)
        if rival_is_original or rival_side_is_larger:
            return False
        # With `busy=()`, only the requests that each side has logged count.
        if is_in_use(snapshot, rival, busy=()) and not is_in_use(local, instance, busy=()):
            return False  # Only the rival has a running request.
    return True


def _is_rejoining(state: State, placement_id: str) -> bool:
    """Return whether a placement is waiting for the nodes of its instance to rejoin after a partition."""
    pending = state.pending_placements.get(placement_id)
    return pending is not None and pending.reason is PendingReason.REJOINING


def _is_no_reschedule(instance: Instance) -> bool:
    return instance.placement is not None and not instance.placement.reschedule


def _can_take_over(state: State, instance: Instance) -> bool:
    """Return whether a losing side's instance may become its placement's instance in the winning side's `state`.

    The placement must not have ended, except by node loss. The instance must be neither placed nor paused there
    already, and none of its nodes may be cordoned.
    """
    return (
        instance.placement is not None
        and state.ended_placements.get(instance.placement_id) in {None, DeleteReason.NODE_LOST}
        and instance.instance_id not in state.instances
        and find_pause(state, instance) is None
        and state.cordons.keys().isdisjoint(instance.node_ids)
    )


def decide_merge(state: State, command: MergePlacements) -> tuple[Event, ...]:
    """Return the events that apply a losing side's changes to the winning side's `state`, unless already applied."""
    events = list[Event]()
    for placement_id in command.deleted:
        if placement_id not in state.ended_placements:
            events += placement_deletion_events(state, placement_id)
    events += [PlacementRestored(instance=lost) for lost in command.restored if _is_unknown(state, lost.placement_id)]
    # Both sides placed the model of a duplicate. Log the duplicate as ended, so that the losing side stops sending it.
    events += [
        PlacementDeleted(placement_id=placement_id, reason=DeleteReason.MOVED)
        for placement_id in command.duplicates
        if _is_unknown(state, placement_id)
    ]
    # `serving` has a ready-made event for each instance that kept serving on the losing side.
    for restore_event in command.serving:
        if _can_take_over(state, restore_event.instance):
            # Make way by pausing the winning side's instance of the same placement.
            for rival in placement_instances(state, restore_event.instance.placement_id):
                events += pause_events(state, rival, DeleteReason.MOVED)
            events.append(restore_event)
    return tuple(events)


def _active_placements(state: State) -> dict[str, Instance]:
    return {instance.placement_id: instance for instance in desired_instances(state)}


def _is_unknown(state: State, placement_id: str) -> bool:
    """Return whether a placement is new to a state, so that a merge may add the placement to that state."""
    if placement_id in state.ended_placements or placement_id in _active_placements(state):
        return False
    # The state may still remember the deletion of the placement's first instance, which has the same ID.
    if recent_deletion := state.endings.get(placement_id):
        # An old (protocol 1) master has no placements, and deletes an instance as lost when one of its nodes is
        # upgraded. No user asked for that deletion, so the placement counts as new and can be restored.
        return recent_deletion.reason is DeleteReason.NODE_LOST
    was_deleted_long_ago = placement_id in state.past_instances  # This list is longer, but it keeps no reasons.
    return not was_deleted_long_ago
