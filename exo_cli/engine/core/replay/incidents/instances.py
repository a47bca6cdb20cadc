"""Track instances, their outages and requests, and the faults of runners and downloads.

Each `on_*` function handles the signal of that name at the log position `now`. An incident is one fault, and has an
outage for each instance that it kept from serving. A placement is the desired model that successive instances serve.
"""

from collections.abc import Mapping
from typing import Final

from exo_cli.engine.core.events import DeleteReason
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.replay.incidents.faults import (
    ABSENCE_KINDS,
    MAX_REQUESTS,
    RUNNER_KINDS,
    Incident,
    IncidentKind,
    InstanceInfo,
    Position,
    RootCause,
)
from exo_cli.engine.core.replay.incidents.history import (
    CORRELATION_SECONDS,
    MAX_DELETED_INSTANCES,
    FaultHistory,
    put_bounded,
)
from exo_cli.engine.core.replay.signals import Signal

# A connection that held for this long has recovered, so its next loss is another outage.
STABLE_CONNECTION_SECONDS = 10.0
# Runners restart this soon after their node's address changes.
ADDRESS_CHANGE_SECONDS = 10.0
_ROOT_CAUSES: Final[Mapping[FailureCause | None, RootCause]] = {
    FailureCause.HOST_MEMORY: "memory",
    FailureCause.DEVICE_MEMORY: "memory",
    FailureCause.FILE_MISSING: "files",
    FailureCause.FILE_CHANGED: "files",
    FailureCause.FILE_UNREADABLE: "files",
    FailureCause.DISK_FULL: "disk",
}


def on_instance_created(history: FaultHistory, signal: Signal, _now: Position) -> None:
    """Track a new instance, and make the open outages that it will end wait for it to become ready."""
    known = history.instances.get(signal.instance_id)
    if known is not None and known.runner_ids == signal.runner_ids:
        return  # A snapshot repeats the instances that are already tracked.
    instance = InstanceInfo.from_signal(signal)
    history.instances[signal.instance_id] = instance
    history.deleted_instances.pop(signal.instance_id, None)
    # It replaces the lost instance of its own placement, or else a lost one of its model that was not rescheduled.
    outages = [outage for _, outage in history.list_open_outages() if outage.model_id == signal.model_id]
    awaiting_reschedule = [
        outage for outage in outages if outage.status == "pending" and outage.placement_id == signal.placement_id
    ]
    not_rescheduled = [outage for outage in outages if outage.status == "unplaced"]
    for outage in awaiting_reschedule or not_rescheduled:
        outage.move_to(signal.instance_id, instance)


def on_placement_pending(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Open an incident for a placement that waits for an instance, unless it already has an open outage."""
    if any(outage.placement_id == signal.placement_id for _, outage in history.list_open_outages()):
        return
    # Record its last instance as lost with a node, so that the outage waits for a replacement.
    instance = InstanceInfo.from_signal(signal)
    instance.deleted = now
    instance.delete_reason = DeleteReason.NODE_LOST.value
    instance.is_rescheduled = True
    put_bounded(history.deleted_instances, signal.instance_id, instance, MAX_DELETED_INSTANCES)
    incident = Incident("placement_pending", "other", now, node_id="", cause=signal.detail, cleared=now)
    history.add_incident(incident)
    history.open_outage(incident, signal.instance_id, instance)


def on_placement_blocked(history: FaultHistory, signal: Signal, _now: Position) -> None:
    """Note why a model cannot be rescheduled."""
    for _, outage in history.list_open_outages():
        if outage.placement_id == signal.placement_id:
            outage.blocker = signal.detail


def on_placement_deleted(history: FaultHistory, signal: Signal, now: Position) -> None:
    """End the outages of a deleted placement."""
    for _, outage in history.list_open_outages():
        if outage.placement_id == signal.placement_id:
            outage.status = "deleted"
            outage.end = now


def on_instance_ready(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Mark an instance as serving and end its outages, except those caused by a node that is still absent."""
    if (instance := history.instances.get(signal.instance_id)) is not None:
        instance.was_ready = True
        instance.down_since = None
        instance.interrupted.clear()
    for incident, outage in history.list_open_outages(signal.instance_id):
        is_ongoing_absence = incident.kind in ABSENCE_KINDS and incident.cleared is None
        if is_ongoing_absence and incident.node_id in outage.node_ids:
            continue
        outage.status = "recovered"
        outage.end = now


def on_instance_down(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Record when an instance stopped serving, and the requests that this interrupted."""
    if (instance := history.instances.get(signal.instance_id)) is not None:
        instance.down_since = instance.down_since or now
        _blame_address_change(history, signal.instance_id, instance, now)
    on_task_failed(history, signal, now)  # The signal also lists the interrupted requests.


def _blame_address_change(history: FaultHistory, instance_id: str, instance: InstanceInfo, now: Position) -> None:
    """Open an outage in the latest incident, if that is a recent address change of one of the instance's nodes."""
    if not history.incidents:
        return
    incident = history.incidents[-1]
    is_own_address_change = incident.kind == "address_changed" and incident.node_id in instance.node_ids
    if is_own_address_change and now.is_within(ADDRESS_CHANGE_SECONDS, incident.start):
        has_outage = any(instance_id in outage.instance_ids for outage in incident.outages)
        if not has_outage:
            history.open_outage(incident, instance_id, instance)


def on_task_failed(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Add failed requests to the incident of their instance's open outage, or else save them for a later incident."""
    if outages := history.list_open_outages(signal.instance_id):
        latest_incident, _ = outages[-1]
        latest_incident.add_requests(signal.task_ids)
    elif (instance := history.instances.get(signal.instance_id)) is not None:
        for task_id in signal.task_ids:
            put_bounded(instance.interrupted, task_id, now, MAX_REQUESTS)


def on_task_migrated(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Count a resumed request in the incident that interrupted it, or in a new incident if there is none."""
    incident = _find_recent_incident(history, signal.instance_id, now)
    if incident is None:
        incident = Incident("request_migrated", "other", now, node_id="", cause=signal.detail, cleared=now)
        history.add_incident(incident)
        instance = history.instances.get(signal.instance_id) or history.deleted_instances.get(signal.instance_id)
        if instance is not None:
            incident.node_id = instance.node_ids[0]
            incident.model_id = instance.model_id
            incident.runner_id = instance.runner_ids[0]
            incident.exposed = {signal.instance_id: instance.model_id}
            instance.interrupted.pop(signal.task_ids[0], None)  # So that no later incident counts it again.
    incident.add_requests(signal.task_ids)
    incident.n_migrated += 1
    incident.pause_seconds = max(incident.pause_seconds, signal.pause_seconds)


def _find_recent_incident(history: FaultHistory, instance_id: str, now: Position) -> Incident | None:
    """Return the latest incident with an outage of an instance, among those that are open or have just ended."""
    for incident in reversed(history.incidents):
        is_recent = incident.end is None or now.is_within(CORRELATION_SECONDS, incident.end)
        if is_recent and any(instance_id in outage.instance_ids for outage in incident.outages):
            return incident
    return None


def on_instance_deleted(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Record an instance's interrupted requests, move it to the deleted instances, and update its open outages."""
    on_task_failed(history, signal, now)
    instance = history.instances.pop(signal.instance_id, None)
    if instance is None:
        return
    reason = signal.detail
    instance.deleted = now
    instance.delete_reason = reason
    instance.is_rescheduled = instance.placement_id in signal.placement_ids
    put_bounded(history.deleted_instances, signal.instance_id, instance, MAX_DELETED_INSTANCES)
    outages = history.list_open_outages(signal.instance_id)
    if reason == DeleteReason.NODE_LOST:  # The node's loss is logged next, and will look for this instance.
        history.lost_instance_ids = [*history.lost_instance_ids[-MAX_DELETED_INSTANCES:], signal.instance_id]
    elif reason == DeleteReason.UNKNOWN and any(incident.kind == "node_lost" for incident, _ in outages):
        instance.delete_reason = DeleteReason.NODE_LOST.value  # Upstream logs and snapshots give no reason.
    for _, outage in outages:
        history.apply_deletion(outage, instance)


def on_runner_failed(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Record a runner's failure in a new incident or in the one that it continues, and reopen the instance's outage."""
    if (instance := history.instances.get(signal.instance_id)) is None:
        return
    on_instance_down(history, signal, now)
    kind = _classify_failure(signal, instance)
    incident = _find_runner_incident(history, signal, kind, now)
    if _is_symptom_of_other_fault(history, signal, incident):
        return

    is_new_failure = not signal.is_repeat  # A repeat was already reported, by another rank or before a snapshot.
    if incident is None:
        incident = history.add_incident(Incident(kind, "runner", now, signal.node_id, signal.detail, cleared=now))
    elif is_new_failure:
        incident.count += 1
    elif incident.kind == "connection_lost" and not signal.is_network:
        # Another rank first reported the lost connection. This is the crash that broke it, so it takes over.
        if incident.count == 1:  # A connection that was lost several times remains a separate incident.
            incident = _merge_into_earlier_crash(history, incident, signal, kind, now)
    else:
        return  # Any other repeat adds nothing.
    _record_failure(incident, signal, kind, now)
    incident.outages.clear()  # A runner's incident has exactly one outage.
    history.open_outage(incident, signal.instance_id, instance)


def _is_symptom_of_other_fault(history: FaultHistory, failure: Signal, continued: Incident | None) -> bool:
    """Return whether a failure is a lost connection of an instance that another kind of fault has taken down."""
    is_already_down = bool(history.list_open_outages(failure.instance_id))
    if continued is not None and continued.end is None and continued.kind == "connection_lost":
        return False  # The instance is down because of a lost connection, which this failure continues.
    return failure.is_network and is_already_down


def _merge_into_earlier_crash(
    history: FaultHistory, connection_loss: Incident, crash: Signal, kind: IncidentKind, now: Position
) -> Incident:
    """If `crash` repeats an earlier incident, merge `connection_loss` into that. Return the incident that remains."""
    earlier = _find_runner_incident(history, crash, kind, now, excluded=connection_loss)
    if earlier is None:
        return connection_loss
    earlier.absorb(connection_loss)
    earlier.count += 1
    history.incidents.remove(connection_loss)
    return earlier


def _classify_failure(signal: Signal, instance: InstanceInfo) -> IncidentKind:
    if signal.is_network:
        return "connection_lost"
    if instance.was_ready or signal.is_repeat:
        return "runner_crashed"
    return "placement_failed"  # The instance has never been ready.


def _record_failure(incident: Incident, signal: Signal, kind: IncidentKind, now: Position) -> None:
    """Overwrite an incident's details with those of its latest runner failure."""
    incident.kind = kind
    incident.node_id = signal.node_id
    incident.cause = signal.detail
    incident.root_cause = "link" if signal.is_network else _ROOT_CAUSES.get(signal.failure_cause, "runner")
    incident.failure_cause = signal.failure_cause
    incident.runner_id = signal.runner_ids[0]
    incident.peer_id = signal.peer_id
    incident.logged = now
    incident.is_timeout = signal.is_timeout


def _find_runner_incident(
    history: FaultHistory, signal: Signal, kind: IncidentKind, now: Position, excluded: Incident | None = None
) -> Incident | None:
    """Return the incident that a runner failure continues: an open one, or a recent one of its kind and cause."""
    window_seconds = STABLE_CONNECTION_SECONDS if kind == "connection_lost" else CORRELATION_SECONDS
    for incident in reversed(history.incidents):
        if incident is excluded or incident.kind not in RUNNER_KINDS:
            continue
        if signal.instance_id not in incident.outages[0].instance_ids:  # A runner's incident has exactly one outage.
            continue
        end = incident.end
        if end is None:
            return incident
        is_same_failure = (incident.kind, incident.failure_cause) == (kind, signal.failure_cause)
        if is_same_failure and now.is_within(window_seconds, end):
            return incident
    return None


def on_files_damaged(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Open an incident for the damaged files that a download replaces, if the signal names any."""
    if not signal.files:
        return
    if any(_is_same_download(incident, signal) for incident in history.iter_uncleared("files_damaged")):
        return  # Every report of the download names the files again.
    verb = "was" if len(signal.files) == 1 else "were"
    cause = f"{', '.join(signal.files)} {verb} deleted or corrupt"
    incident = Incident("files_damaged", "files", now, signal.node_id, cause, model_id=signal.model_id)
    history.add_incident(incident)
    _open_download_outages(history, incident)


def _is_same_download(incident: Incident, signal: Signal) -> bool:
    return incident.node_id == signal.node_id and incident.model_id == signal.model_id


def _open_download_outages(history: FaultHistory, incident: Incident) -> None:
    """Open an outage in `incident` for each instance that is waiting for its model on its node."""
    for instance_id, instance in history.instances.items():
        needs_download = instance.model_id == incident.model_id and incident.node_id in instance.node_ids
        if needs_download and not instance.is_serving:
            history.open_outage(incident, instance_id, instance)


def on_download_failed(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Record any damaged files that a failed download was replacing, then open or update the failure's incident."""
    on_files_damaged(history, signal, now)
    root_cause = _ROOT_CAUSES.get(signal.failure_cause, "other")
    for incident in history.iter_uncleared("download_failed"):
        if _is_same_download(incident, signal) and incident.end is None:  # It failed again. Keep the latest details.
            incident.cause = signal.detail
            incident.root_cause = root_cause
            incident.failure_cause = signal.failure_cause
            if not signal.is_repeat:
                incident.count += 1
            return
    incident = Incident("download_failed", root_cause, now, signal.node_id, signal.detail, model_id=signal.model_id)
    incident.failure_cause = signal.failure_cause
    incident.is_timeout = signal.is_timeout
    _open_download_outages(history, incident)
    if incident.outages or not signal.is_repeat:  # An old failure in a snapshot matters only if it blocks an instance.
        history.add_incident(incident)


def on_download_completed(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Record any damaged files that a completed download replaced, then end all faults of that download."""
    on_files_damaged(history, signal, now)
    for incident in history.iter_uncleared("download_failed", "files_damaged"):
        if _is_same_download(incident, signal):
            incident.cleared = now
