"""Carry placements and their deletions from the losing side of a partition over to the winning side.

A node installs the master's snapshot only once `diff_placements` finds nothing missing from it. Until then its own log
still has the changes, so a crash cannot lose them.
"""

from collections import Counter

from exo_cli.engine.core.desired_state import desired_instances
from exo_cli.engine.core.events import DeleteReason, Event, PlacementDeleted, PlacementRestored
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.protocol.commands import MergePlacements
from exo_cli.engine.core.scheduler.instances import placement_deletion_events
from exo_cli.engine.core.state import MAX_ENDED_PLACEMENTS, State


def diff_placements(local: State, snapshot: State) -> MergePlacements | None:
    """Return the user changes in `local` that a snapshot of the same cluster lacks, if any.

    Evictions and expiry are not carried over: the other side may have been using the model.
    """
    ours, theirs = _active_placements(local), _active_placements(snapshot)
    # Once the master has dropped tombstones, a placement unknown to it may be an old one that it has forgotten.
    oldest = next(iter(snapshot.ended_placements)) if len(snapshot.ended_placements) >= MAX_ENDED_PLACEMENTS else None
    deleted = tuple(
        placement_id
        for placement_id, reason in local.ended_placements.items()
        if reason is DeleteReason.REQUESTED
        and (placement_id in theirs or (oldest is None and placement_id not in snapshot.ended_placements))
    )
    # A strict cluster acknowledges nothing on the losing side.
    may_restore = not snapshot.is_strict and (oldest is None or oldest in local.ended_placements)
    unmatched = Counter(instance.served_card.model_id for key, instance in theirs.items() if _is_unknown(local, key))
    restored, duplicates = list[Instance](), list[str]()
    for placement_id, instance in ours.items():
        if may_restore and instance.placement and instance.placement.reschedule and _is_unknown(snapshot, placement_id):
            if unmatched[instance.served_card.model_id]:
                unmatched[instance.served_card.model_id] -= 1
                duplicates.append(placement_id)
            else:
                restored.append(instance)
    if not (deleted or restored or duplicates):
        return None
    return MergePlacements(deleted=deleted, restored=tuple(restored), duplicates=tuple(duplicates))


def decide_merge(state: State, command: MergePlacements) -> tuple[Event, ...]:
    """Return the events for the changes that the state still lacks."""
    events = [
        event
        for placement_id in command.deleted
        if placement_id not in state.ended_placements
        for event in placement_deletion_events(state, placement_id)
    ]
    events += [PlacementRestored(instance=lost) for lost in command.restored if _is_unknown(state, lost.placement_id)]
    events += [
        PlacementDeleted(placement_id=placement_id, reason=DeleteReason.MOVED)
        for placement_id in command.duplicates
        if _is_unknown(state, placement_id)
    ]
    return tuple(events)


def _active_placements(state: State) -> dict[str, Instance]:
    return {instance.placement_id: instance for instance in desired_instances(state)}


def _is_unknown(state: State, placement_id: str) -> bool:
    if placement_id in state.ended_placements or placement_id in _active_placements(state):
        return False
    # During a rolling upgrade, a protocol 1 master deletes the instances of the nodes that were upgraded first.
    tombstone = state.endings.get(placement_id)
    return tombstone.reason is DeleteReason.NODE_LOST if tombstone else placement_id not in state.past_instances
