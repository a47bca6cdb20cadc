"""Track instances, their outages and requests, and the faults of runners and downloads.

Each `on_*` function handles the signal of that name at the log position `now`. An incident is one fault, and has an
outage for each instance that it kept from serving. A placement is the desired model that successive instances serve.

`incident.cleared` is when the fault itself ended. The incident stays open (`incident.end` is None) for as long as one
of its outages lasts. An incident's `cause` is a message, its `failure_cause` is an error code, and its `root_cause` is
a broad category, such as "disk".
"""

from collections.abc import Mapping
from typing import Final

from exo_cli.engine.core.diagnostics import SOURCE_LOST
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
    """Record that a model is down because its placement is waiting for a new instance, unless that is already known."""
    if any(outage.placement_id == signal.placement_id for _, outage in history.list_open_outages()):
        return
    # The signal describes the lost instance. Mark it as rescheduled, so that its outage waits for a replacement.
    instance = InstanceInfo.from_signal(signal)
    instance.deleted = now
    instance.delete_reason = DeleteReason.NODE_LOST.value
    instance.is_rescheduled = True
    put_bounded(history.deleted_instances, signal.instance_id, instance, MAX_DELETED_INSTANCES)
    incident = Incident("placement_pending", root_cause="other", start=now, node_id="", cause=signal.detail)
    incident.cleared = now  # No ongoing fault is known, so only the outage keeps the incident open.
    history.add_incident(incident)
    history.open_outage(incident, signal.instance_id, instance)


def on_placement_blocked(history: FaultHistory, signal: Signal, _now: Position) -> None:
    """Note why a model cannot be rescheduled."""
    for _, outage in history.list_open_outages():
        if outage.placement_id == signal.placement_id:
            outage.blocker = signal.detail


def on_placement_deleted(history: FaultHistory, signal: Signal, now: Position) -> None:
    """End the outages of a deleted placement, unless it ended for a lost node."""
    for _, outage in history.list_open_outages():
        if outage.placement_id != signal.placement_id:
            continue
        lost = history.deleted_instances.get(outage.latest_instance_id)
        if signal.detail == DeleteReason.NODE_LOST and lost and lost.place_commands:
            outage.status = "unplaced"
        else:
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
    """Record when an instance stopped serving, and which requests it dropped. Blame any recent address change."""
    if (instance := history.instances.get(signal.instance_id)) is not None:
        instance.down_since = instance.down_since or now
        _open_outage_if_address_changed(history, signal.instance_id, instance, now)
    _record_interrupted_requests(history, signal, now)


def _open_outage_if_address_changed(
    history: FaultHistory, instance_id: str, instance: InstanceInfo, now: Position
) -> None:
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
    """Record a failed request, so that an incident of its instance can be blamed for it."""
    [task_id] = signal.task_ids
    deleted = history.deleted_instances.get(signal.instance_id)
    if deleted is None or history.list_open_outages(signal.instance_id):
        _record_interrupted_requests(history, signal, now)
    elif task_id not in deleted.interrupted:  # Its node had not yet learned of the deletion when the request began.
        if incident := _find_request_incident(history, task_id, signal.instance_id, now):
            incident.add_requests([task_id])
        else:
            put_bounded(deleted.interrupted, task_id, now, MAX_REQUESTS)


def _find_request_incident(history: FaultHistory, task_id: str, instance_id: str, now: Position) -> Incident | None:
    """Return the incident that has interrupted a request, or else a recent one that had its instance down."""
    if known := next((each for each in reversed(history.incidents) if task_id in each.task_ids), None):
        return known
    for incident in reversed(history.incidents):
        is_recent = incident.end is None or now.is_within(CORRELATION_SECONDS, incident.end)
        if is_recent and any(instance_id in outage.instance_ids for outage in incident.outages):
            return incident
    return None


def _record_interrupted_requests(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Add a signal's requests to the incident that has their instance down, or else save them for a later incident."""
    if outages := history.list_open_outages(signal.instance_id):
        latest_incident, _ = outages[-1]
        latest_incident.add_requests(signal.task_ids)
    elif (instance := history.instances.get(signal.instance_id)) is not None:
        for task_id in signal.task_ids:
            put_bounded(instance.interrupted, task_id, now, MAX_REQUESTS)


def on_task_migrated(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Count a resumed request in the incident that interrupted it, or in a new incident if there is none."""
    task_id, successor_id = signal.task_ids
    incident = _find_request_incident(history, task_id, signal.instance_id, now)
    if incident is None:
        incident = Incident("request_migrated", root_cause="other", start=now, node_id="", cause=signal.detail)
        incident.cleared = now  # The request has resumed, so the fault is already over.
        history.add_incident(incident)
        instance = history.instances.get(signal.instance_id) or history.deleted_instances.get(signal.instance_id)
        if instance is not None:
            incident.node_id = instance.node_ids[0]
            incident.model_id = instance.model_id
            incident.runner_id = instance.runner_ids[0]
            incident.exposed = {signal.instance_id: instance.model_id}  # The affected instances, with their models.
            # `interrupted` holds the requests that no incident explains yet. The new incident explains this request.
            instance.interrupted.pop(task_id, None)
    incident.add_requests([task_id])
    incident.successor_ids = [*incident.successor_ids, successor_id][:MAX_REQUESTS]
    incident.n_migrated += 1
    incident.pause_seconds = max(incident.pause_seconds, signal.pause_seconds)


def on_instance_lost(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Add an incident for an instance that upstream exo deletes for a lost node, unless that loss has an incident."""
    instance = history.instances.get(signal.instance_id)
    for absence in history.iter_uncleared(*ABSENCE_KINDS):
        if instance is None or absence.node_id in instance.node_ids:
            return
    cause = f"instance {signal.instance_id} was deleted because one of its nodes was lost"
    incident = history.add_incident(Incident("placement_lost", "other", now, node_id="", cause=cause, cleared=now))
    if instance is not None:
        history.open_outage(incident, signal.instance_id, instance)


def on_instance_deleted(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Record an instance's interrupted requests, move it to the deleted instances, and update its open outages."""
    _record_interrupted_requests(history, signal, now)
    instance = history.instances.pop(signal.instance_id, None)
    if instance is None:
        return
    outages = history.list_open_outages(signal.instance_id)
    reason = signal.detail  # The string value of a `DeleteReason`.
    if reason == DeleteReason.NODE_LOST:  # The node's loss is logged next, and its handler will look for this instance.
        history.lost_instance_ids = [*history.lost_instance_ids[-MAX_DELETED_INSTANCES:], signal.instance_id]
    elif reason == DeleteReason.UNKNOWN and any(incident.kind == "node_lost" for incident, _ in outages):
        reason = DeleteReason.NODE_LOST.value  # Some logs give no reason, so infer it from the instance's outage.

    instance.deleted = now
    instance.delete_reason = reason
    instance.drained_node_id = signal.node_id
    instance.place_commands = signal.place_commands
    surviving_placement_ids = signal.placement_ids  # A placement that survives the deletion gets another instance.
    instance.is_rescheduled = instance.placement_id in surviving_placement_ids
    put_bounded(history.deleted_instances, signal.instance_id, instance, MAX_DELETED_INSTANCES)
    for _, outage in outages:
        history.apply_deletion(outage, instance)


def on_runner_failed(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Mark a failed runner's instance as down. If the failure is news, also record it in an incident with an outage."""
    if (instance := history.instances.get(signal.instance_id)) is None:
        return
    on_instance_down(history, signal, now)  # Notes when the instance stopped serving, and which requests it dropped.
    kind = _classify_failure(signal, instance)
    continued_incident = _find_runner_incident(history, signal, kind, now)
    if _is_symptom_of_other_fault(history, signal, continued_incident) or _is_duplicate(signal, continued_incident):
        return
    incident = _open_or_continue_incident(history, signal, kind, continued_incident, now)
    _copy_failure_details(incident, signal, kind, now)
    incident.outages.clear()  # A runner's incident has exactly one outage, so the new outage replaces any earlier one.
    history.open_outage(incident, signal.instance_id, instance)


def on_instance_retried(history: FaultHistory, signal: Signal, _now: Position) -> None:
    """Note how often an instance had failed when it was first restarted after the cluster had given up on it."""
    for incident, _ in history.list_open_outages(signal.instance_id):
        if incident.kind in RUNNER_KINDS and incident.count_at_retry is None:
            incident.count_at_retry = incident.count


def _is_duplicate(failure: Signal, continued_incident: Incident | None) -> bool:
    """Return whether `continued_incident` already covers a runner's failure, so that the report adds nothing."""
    was_already_reported = failure.is_repeat  # By another rank, or before a snapshot.
    if continued_incident is None or not was_already_reported:
        return False
    # When one rank crashes, another rank may first report a lost connection. The report of the crash is then news.
    reveals_crash = continued_incident.kind == "connection_lost" and not failure.is_network
    return not reveals_crash


def _open_or_continue_incident(
    history: FaultHistory, failure: Signal, kind: IncidentKind, continued_incident: Incident | None, now: Position
) -> Incident:
    """Return the incident that a runner's failure belongs to, which may be new, with the failure counted in it."""
    if continued_incident is None:
        incident = Incident(kind, root_cause="runner", start=now, node_id=failure.node_id, cause=failure.detail)
        incident.cleared = now  # The failure itself is over at once. The outage will keep the incident open.
        return history.add_incident(incident)
    if failure.is_repeat:  # The caller drops duplicates, so this is a crash first reported as a lost connection.
        return _merge_into_earlier_crash(history, connection_loss=continued_incident, crash=failure, now=now)
    is_same_server_outage = failure.failure_cause is FailureCause.SERVER and continued_incident.end is None
    if not is_same_server_outage:
        continued_incident.count += 1
    return continued_incident


def _is_symptom_of_other_fault(history: FaultHistory, failure: Signal, continued_incident: Incident | None) -> bool:
    """Return whether a runner only lost its connection because some other fault had already taken its instance down.

    `continued_incident` is the instance's earlier runner incident that `failure` would be added to, if there is one.
    """
    is_already_down = bool(history.list_open_outages(failure.instance_id))
    if continued_incident and continued_incident.end is None and continued_incident.kind == "connection_lost":
        return False  # The instance is still down from an earlier lost connection, which is the same fault.
    return failure.is_network and is_already_down


def _merge_into_earlier_crash(
    history: FaultHistory, connection_loss: Incident, crash: Signal, now: Position
) -> Incident:
    """Return the incident for a `crash` that another rank first reported as the incident `connection_loss`.

    If the instance crashed in the same way shortly before, `connection_loss` is merged into that earlier incident.
    """
    if connection_loss.count > 1:
        return connection_loss  # It stands for several lost connections, and one crash explains only the last.
    # `connection_loss` is still open, so the search would find it first unless it is excluded.
    earlier_crash = _find_runner_incident(history, crash, "runner_crashed", now, excluded=connection_loss)
    if earlier_crash is None:
        return connection_loss
    earlier_crash.absorb(connection_loss)  # This takes over the interrupted requests, but not the count.
    earlier_crash.count += 1
    history.incidents.remove(connection_loss)
    return earlier_crash


def _classify_failure(signal: Signal, instance: InstanceInfo) -> IncidentKind:
    """Classify a runner's failure as a lost connection, a crash, or a failure to start the instance at all."""
    if signal.is_network:
        return "connection_lost"
    # A repeat is a failure that was already reported, by another rank or before a snapshot. A snapshot does not say
    # whether the instance was ever ready, so a repeat is assumed to be a crash.
    if instance.was_ready or signal.is_repeat:
        return "runner_crashed"
    return "placement_failed"


def _copy_failure_details(incident: Incident, signal: Signal, kind: IncidentKind, now: Position) -> None:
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
    """Add to a download's `incident` an outage for each instance that is waiting for that download."""
    for instance_id, instance in history.instances.items():
        uses_downloaded_files = instance.model_id == incident.model_id and incident.node_id in instance.node_ids
        if uses_downloaded_files and not instance.is_serving:  # An instance that is serving has already loaded them.
            history.open_outage(incident, instance_id, instance)


def on_download_failed(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Open an incident for a failed download, or update the open incident of the download's previous failure."""
    if signal.files:  # The download was replacing damaged files, which get a separate incident.
        on_files_damaged(history, signal, now)
    is_new_failure = not signal.is_repeat  # A snapshot of the state also lists the failures from before the snapshot.
    root_cause = _ROOT_CAUSES.get(signal.failure_cause, "other")
    if (open_incident := _find_open_download_incident(history, signal)) is not None:
        open_incident.cause = signal.detail
        open_incident.failure_cause = signal.failure_cause
        open_incident.root_cause = root_cause
        if is_new_failure:
            open_incident.count += 1
        return
    incident = Incident("download_failed", root_cause, start=now, node_id=signal.node_id, cause=signal.detail)
    incident.model_id = signal.model_id
    incident.failure_cause = signal.failure_cause
    incident.is_timeout = signal.is_timeout
    for node_id, name in history.host_names.items():
        if signal.detail.startswith(SOURCE_LOST.format(host=name)):
            incident.peer_id = node_id
    _open_download_outages(history, incident)
    if is_new_failure or incident.outages:  # An old failure matters only if it keeps an instance from serving.
        history.add_incident(incident)


def _find_open_download_incident(history: FaultHistory, signal: Signal) -> Incident | None:
    """Return the incident of an earlier failure of the signal's download, if that incident is still open."""
    incidents = history.iter_uncleared("download_failed")
    return next((each for each in incidents if _is_same_download(each, signal) and each.end is None), None)


def on_download_completed(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Record any damaged files that a completed download replaced, then end all faults of that download."""
    on_files_damaged(history, signal, now)
    for incident in history.iter_uncleared("download_failed", "files_damaged"):
        if _is_same_download(incident, signal):
            incident.cleared = now
