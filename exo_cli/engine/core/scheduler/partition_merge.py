"""Carry placements, their deletions and serving instances from the losing side of a partition to the winning side.

A node installs the master's snapshot only once `diff_placements` finds nothing missing from it. Until then its own log
still has the changes, so a crash cannot lose them.
"""

from collections import Counter

from exo_cli.engine.core.desired_state import desired_instances, placement_instances
from exo_cli.engine.core.events import DeleteReason, Event, PlacementDeleted, PlacementRestored
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.placement.eligibility import is_in_use
from exo_cli.engine.core.protocol.commands import MergePlacements
from exo_cli.engine.core.scheduler.instances import placement_deletion_events
from exo_cli.engine.core.scheduler.pause import find_pause, pause_events
from exo_cli.engine.core.state import MAX_ENDED_PLACEMENTS, State, is_serving


def diff_placements(local: State, snapshot: State, *, is_running: bool = False) -> MergePlacements | None:
    """Return the user changes in `local` that a snapshot of the same cluster lacks, if any.

    Evictions and expiry are not carried over: the other side may have been using the model. `is_running`
    means that `local` is from this run of the node, so that its runners still exist.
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
    # A `--no-reschedule` placement is never restored, but its instance is kept unless the model was placed again.
    pinned = [item for item in ours.values() if _is_pinned(item) and not unmatched[item.served_card.model_id]]
    kept = [
        instance
        for placement_id, instance in ours.items()
        if is_running
        and (placement_id in theirs or instance in restored or (may_restore and instance in pinned))
        and _should_keep(local, snapshot, instance)
    ]
    if not (deleted or restored or duplicates or kept):
        return None
    return MergePlacements(
        deleted=deleted,
        restored=tuple(instance for instance in restored if instance not in kept),
        duplicates=tuple(duplicates),
        serving=tuple(PlacementRestored(instance=item, incarnations=local.incarnations_of(item)) for item in kept),
    )


def _should_keep(local: State, snapshot: State, instance: Instance) -> bool:
    """Return whether an instance served through the partition, and should replace what the winning side has.

    A rival that is serving stays if it is the original, if its side was larger, or if only it has a running request.
    """
    is_cut_off = snapshot.master not in local.nodes and not snapshot.nodes.keys() >= {*instance.node_ids}
    if not (is_cut_off and is_serving(local, instance) and _can_take_over(snapshot, instance)):
        return False
    return not any(
        rival.instance_id in local.past_instances
        or len(snapshot.nodes) > len(local.nodes)
        or is_in_use(snapshot, rival, ()) > is_in_use(local, instance, ())
        for rival in placement_instances(snapshot, instance.placement_id)
        if is_serving(snapshot, rival)
    )


def _is_pinned(instance: Instance) -> bool:
    return instance.placement is not None and not instance.placement.reschedule


def _can_take_over(state: State, instance: Instance) -> bool:
    return (
        instance.placement is not None
        and state.ended_placements.get(instance.placement_id) in {None, DeleteReason.NODE_LOST}
        and instance.instance_id not in state.instances
        and find_pause(state, instance) is None
        and state.cordons.keys().isdisjoint(instance.node_ids)
    )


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
    for restored in command.serving:
        if _can_take_over(state, restored.instance):
            for rival in placement_instances(state, restored.instance.placement_id):
                events += pause_events(state, rival, DeleteReason.MOVED)
            events.append(restored)
    return tuple(events)


def _active_placements(state: State) -> dict[str, Instance]:
    return {instance.placement_id: instance for instance in desired_instances(state)}


def _is_unknown(state: State, placement_id: str) -> bool:
    if placement_id in state.ended_placements or placement_id in _active_placements(state):
        return False
    # During a rolling upgrade, a protocol 1 master deletes the instances of the nodes that were upgraded first.
    tombstone = state.endings.get(placement_id)
    return tombstone.reason is DeleteReason.NODE_LOST if tombstone else placement_id not in state.past_instances
