"""Carry placements, their deletions and serving instances from the losing side of a partition to the winning side.

A node installs the master's snapshot only once `diff_placements` finds nothing missing from it. Until then its own log
still has the changes, so a crash cannot lose them. Throughout, `local` is the losing side's state, and `snapshot` the
winning side's. A tombstone is an entry of `ended_placements`, which keeps only the latest.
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
        is_running: `local` is from this run of the node, so its runners still exist and may be kept.
        yields_to_rejoining: Give way to an instance that another losing side kept. False only before protocol 6.
    """
    deleted = _find_missing_deletions(local, snapshot)
    missing, duplicates = _find_missing_placements(local, snapshot)
    kept = _find_kept_instances(local, snapshot, missing) if is_running else []
    if yields_to_rejoining:
        kept = [instance for instance in kept if not _is_rejoining(snapshot, instance.placement_id)]
    # The other missing placements are restored to be placed again, except for `--no-reschedule` ones.
    restored = tuple(instance for instance in missing if instance not in kept and not _is_no_reschedule(instance))
    if not (deleted or restored or duplicates or kept):
        return None
    serving = tuple(PlacementRestored(instance=item, incarnations=local.incarnations_of(item)) for item in kept)
    return MergePlacements(deleted=tuple(deleted), restored=restored, duplicates=tuple(duplicates), serving=serving)


def _find_missing_deletions(local: State, snapshot: State) -> list[str]:
    """Return the IDs of the placements that a user deleted in `local` and that have not ended in the snapshot."""
    active = _active_placements(snapshot)
    # Once the snapshot may have dropped tombstones, a missing one no longer shows that a deletion is new to it.
    has_all_tombstones = len(snapshot.ended_placements) < MAX_ENDED_PLACEMENTS
    missing = list[str]()
    for placement_id, reason in local.ended_placements.items():
        lacks_tombstone = has_all_tombstones and placement_id not in snapshot.ended_placements
        is_new_to_snapshot = placement_id in active or lacks_tombstone
        if reason is DeleteReason.REQUESTED and is_new_to_snapshot:
            missing.append(placement_id)
    return missing


def _find_missing_placements(local: State, snapshot: State) -> tuple[list[Instance], list[str]]:
    """Return the instances of the local placements to carry over, and the IDs of those to drop as duplicates."""
    if not _may_restore(local, snapshot):
        return [], []
    winning = _active_placements(snapshot)
    losing = _active_placements(local)
    # Each placement that is new on the winning side makes one new local placement of the same model a duplicate.
    new_winners = (instance for placement_id, instance in winning.items() if _is_unknown(local, placement_id))
    unmatched_winners = Counter(instance.served_card.model_id for instance in new_winners)
    missing = list[Instance]()
    duplicates = list[str]()
    for placement_id, instance in losing.items():
        is_reschedulable = instance.placement is not None and instance.placement.reschedule
        if is_reschedulable and _is_unknown(snapshot, placement_id):
            model_id = instance.served_card.model_id
            if unmatched_winners[model_id] > 0:
                unmatched_winners[model_id] -= 1
                duplicates.append(placement_id)
            else:
                missing.append(instance)
    # A `--no-reschedule` placement is carried over too, unless a new winner of its model is left to stand in for it.
    no_reschedule = (instance for instance in losing.values() if _is_no_reschedule(instance))
    missing += [instance for instance in no_reschedule if unmatched_winners[instance.served_card.model_id] == 0]
    return missing, duplicates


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


def _find_kept_instances(local: State, snapshot: State, missing: list[Instance]) -> list[Instance]:
    """Return the local instances that should keep serving, of placements that the snapshot has or is `missing`."""
    active = _active_placements(snapshot)
    return [
        instance
        for placement_id, instance in _active_placements(local).items()
        if (placement_id in active or instance in missing) and _should_keep(local, snapshot, instance)
    ]


def _should_keep(local: State, snapshot: State, instance: Instance) -> bool:
    """Return whether a local instance served through the partition, and should replace the winning side's."""
    winner_has_all_nodes = set(instance.node_ids).issubset(snapshot.nodes)
    if snapshot.master in local.nodes or winner_has_all_nodes:
        return False  # No partition cut the instance off from the winning side.
    if not is_serving(local, instance) or not _can_take_over(snapshot, instance):
        return False
    for rival in placement_instances(snapshot, instance.placement_id):  # The winning side's instance, if any.
        if not is_serving(snapshot, rival):
            continue
        rival_is_original = rival.instance_id in local.past_instances
        rival_side_is_larger = len(snapshot.nodes) > len(local.nodes)
        if rival_is_original or rival_side_is_larger:
            return False
        if is_in_use(snapshot, rival, busy=()) and not is_in_use(local, instance, busy=()):
            return False  # Only the rival has a running request.
    return True


def _is_rejoining(state: State, placement_id: str) -> bool:
    """Return whether the state waits for an instance that a losing side kept.

    The first such side wins. Otherwise, several would displace each other forever, and none would install a snapshot.
    """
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
    """Return the events for those of a losing side's deletions, placements and instances that the state still lacks."""
    events = [
        event
        for placement_id in command.deleted
        if placement_id not in state.ended_placements
        for event in placement_deletion_events(state, placement_id)
    ]
    events += [PlacementRestored(instance=lost) for lost in command.restored if _is_unknown(state, lost.placement_id)]
    # Give each duplicate a tombstone, so that it is not offered again.
    events += [
        PlacementDeleted(placement_id=placement_id, reason=DeleteReason.MOVED)
        for placement_id in command.duplicates
        if _is_unknown(state, placement_id)
    ]
    # An instance that served through the partition displaces the winning side's, which is paused.
    for restore_event in command.serving:
        if _can_take_over(state, restore_event.instance):
            for rival in placement_instances(state, restore_event.instance.placement_id):
                events += pause_events(state, rival, DeleteReason.MOVED)
            events.append(restore_event)
    return tuple(events)


def _active_placements(state: State) -> dict[str, Instance]:
    return {instance.placement_id: instance for instance in desired_instances(state)}


def _is_unknown(state: State, placement_id: str) -> bool:
    """Return whether the state has no trace of a placement, other than an instance that was lost with its node."""
    if placement_id in state.ended_placements or placement_id in _active_placements(state):
        return False
    deletion = state.endings.get(placement_id)  # A placement has the ID of its first instance.
    if deletion:
        # During a rolling upgrade, a protocol 1 master deletes the instances of upgraded nodes as lost.
        return deletion.reason is DeleteReason.NODE_LOST
    return placement_id not in state.past_instances
