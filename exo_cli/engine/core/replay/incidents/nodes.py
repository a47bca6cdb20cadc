"""Track the faults of nodes, of the links between them, and changes of master.
Each `on_*` function handles a signal at the log position `now`. An `Incident` is one fault, which lasts from `start`
until it is `cleared`. An instantaneous fault has both set to `now`. An incident's `root_cause` is a category, and its
`cause` is a message. It has an outage for each model instance that it kept from serving.
"""

from exo_cli.engine.core.diagnostics import NODE_LOST
from exo_cli.engine.core.hints import Hint, fill_hint
from exo_cli.engine.core.replay.incidents.conditions import confirm_recovery
from exo_cli.engine.core.replay.incidents.faults import (
    ABSENCE_KINDS,
    DETECTION_SECONDS,
    TIMEOUT_SECONDS,
    HostInfo,
    Incident,
    IncidentKind,
    Position,
    RootCause,
)
from exo_cli.engine.core.replay.incidents.history import CORRELATION_SECONDS, FaultHistory, put_bounded
from exo_cli.engine.core.replay.signals import Signal

MAX_HOSTS = 1000
_LEFT_CLUSTER_MESSAGE = "it left the cluster"
_LOSS_MESSAGES = {"silent": "its heartbeats stopped", "impaired": "the master removed it until it works again"}
_IMPAIRED_REMEDY = Hint("exo status --check", "run this on {host}, whose node rejoins once it works")


def on_node_reported(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Record a node that joined or changed, and end its absence. Add an incident for a restart or a new address."""
    node_id = signal.node_id
    old_host = history.hosts.get(node_id)
    has_restarted = old_host is not None and old_host.incarnation != signal.incarnation
    address_change = _describe_address_change(old_host, signal)
    name = signal.detail
    if name == node_id:  # A report that lacks the node's name has the ID instead, so keep any name that is known.
        name = history.host_names.get(node_id, node_id)
    put_bounded(history.host_names, node_id, name, MAX_HOSTS)
    put_bounded(history.hosts, node_id, _update_host(old_host, signal, now), MAX_HOSTS)
    confirm_recovery(history, node_id, now)

    unexplained_losses = _end_absences(history, signal, name, now)
    for loss in unexplained_losses:
        _explain_loss(loss, address_change, has_restarted=has_restarted)
    is_loss_blamed_on_address = bool(unexplained_losses and address_change) and not has_restarted

    was_believed_running = old_host is not None and old_host.is_expected
    if was_believed_running and has_restarted:
        _report_restart(history, node_id, now)
    if address_change and not is_loss_blamed_on_address and not signal.is_client:
        incident = Incident("address_changed", root_cause="address", start=now, node_id=node_id, cause=address_change)
        incident.cleared = now
        history.add_incident(incident)
        _open_node_outages(history, incident)


def _end_absences(history: FaultHistory, signal: Signal, node_name: str, now: Position) -> list[Incident]:
    """Clear the incidents that list the signal's node as absent. Return those that are losses of unknown cause."""
    is_upstream_log = now.at is None and not signal.addresses  # The upstream exo project logs no times or addresses.
    unexplained_losses: list[Incident] = []
    for incident in history.iter_uncleared(*ABSENCE_KINDS):
        if incident.node_id == signal.node_id:
            incident.cleared = now
            was_removed_as_unhealthy = incident.reason == "impaired"
            if incident.kind == "node_lost" and not was_removed_as_unhealthy:
                unexplained_losses.append(incident)
        elif is_upstream_log and history.host_names.get(incident.node_id) == node_name:
            incident.cleared = now  # Upstream exo gives a node a new ID at each start, so only the name matches.
    return unexplained_losses


def _explain_loss(loss: Incident, address_change: str | None, *, has_restarted: bool) -> None:
    """Set the cause of a node's loss from how it came back: restarted, at a new address, or unchanged."""
    if has_restarted:
        loss.cause += ", and it restarted"
    elif address_change:
        loss.root_cause = "address"
        loss.cause = address_change
    else:
        observer = loss.peer_id or "the cluster"
        loss.root_cause = "partition"
        loss.cause = f"{observer} could not reach {loss.node_id}, which did not restart (a network outage or sleep)"


def _report_restart(history: FaultHistory, node_id: str, now: Position) -> None:
    """Add an instantaneous incident for a member that restarted before the master noticed its absence."""
    cause = "the node process restarted"
    restart = Incident("node_restarted", root_cause="host", start=now, cleared=now, node_id=node_id, cause=cause)
    restart.member_ids = history.list_expected()  # The nodes that are expected to be running.
    if restart.member_ids == [node_id]:
        restart.reason = "alone"  # This marks a one-node cluster, whose restarts do not count as a recurring fault.
    history.add_incident(restart)
    _open_node_outages(history, restart)


def _update_host(old: HostInfo | None, signal: Signal, now: Position) -> HostInfo:
    """Return a host's updated record. A member that did not restart keeps its join time."""
    endpoints = signal.endpoints
    joined: Position | None = now
    if old is not None:
        endpoints = endpoints or old.endpoints
        if old.is_member and old.incarnation == signal.incarnation:
            joined = old.joined
    return HostInfo(signal.incarnation, signal.addresses, endpoints, joined=joined, is_client=signal.is_client)


def _describe_address_change(old: HostInfo | None, signal: Signal) -> str | None:
    """Describe a node's change of address, or return None if it has no new address."""
    if old is None or not old.addresses:
        return None
    if set(signal.addresses) <= {*old.addresses, *old.endpoints}:
        return None  # A node that advertises another of its known addresses has only changed links.
    return f"{signal.node_id} moved from {', '.join(old.addresses)} to {', '.join(signal.addresses)}"


def on_node_lost(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Open an incident for a node that is gone, with an outage for each instance on it.

    The node may have timed out, been removed as unhealthy ("impaired"), been stopped, or left the cluster for good.
    """
    node_id = signal.node_id
    reason = signal.detail
    has_left = reason in {"left", "retired"}
    members_before_loss = history.list_expected()  # The nodes that were expected to be running until now.
    if has_left:
        _retire(history, node_id, now)
    if (host := history.hosts.get(node_id)) is not None:
        if not host.is_member:  # An earlier signal has already reported that this node is gone.
            # Forget the instances that were just deleted with this node, so that no later incident is blamed for them.
            history.lost_instance_ids.clear()
            return
        host.is_member = False

    if has_left:
        incident = Incident("node_left", root_cause="stop", start=now, node_id=node_id, cause=_LEFT_CLUSTER_MESSAGE)
        incident.cleared = now  # Nothing waits for the node to return.
        incident.is_retired = True
    elif reason == "stopped":
        cause = "it was shut down cleanly"
        incident = Incident("node_stopped", root_cause="stop", start=now, node_id=node_id, cause=cause)
    else:
        incident = _build_loss_incident(history, signal, now)
        incident.member_ids = members_before_loss
    remedy_template = _IMPAIRED_REMEDY if reason == "impaired" else NODE_LOST.remedy
    incident.remedy = fill_hint(remedy_template, host=node_id)
    _open_node_outages(history, incident)
    if not has_left or incident.outages:  # Leaving is an incident only if a model went down.
        history.add_incident(incident)


def _build_loss_incident(history: FaultHistory, signal: Signal, now: Position) -> Incident:
    """Return the incident of a node that was lost without a clean stop."""
    reason_code = signal.detail  # For example "silent", which means that the node's heartbeats stopped.
    message = _LOSS_MESSAGES.get(reason_code, reason_code)
    incident = Incident("node_lost", root_cause="host", start=now, node_id=signal.node_id, cause=message)
    incident.peer_id = signal.peer_id  # The master that noticed the loss.
    incident.reason = reason_code
    follows_election = history.master_since is not None and now.is_within(DETECTION_SECONDS, history.master_since)
    if reason_code == "silent" and not follows_election:
        # `latency_seconds` is how long the fault may have gone undetected. Its longer default allows for an election.
        incident.latency_seconds = TIMEOUT_SECONDS
    return incident


def _retire(history: FaultHistory, node_id: str, now: Position) -> None:
    """Clear every incident that involves a node that has left the cluster for good, or waits for it to rejoin.

    A recent stop of the node is reclassified as its departure, and is deleted if no model went down.
    """
    uncleared = [incident for incident in history.incidents if incident.cleared is None]
    for incident in uncleared:
        involved_ids = {incident.node_id, *incident.awaited_ids}
        peer_is_bystander = incident.kind in ABSENCE_KINDS  # A missing node's peer is just the master that noticed.
        if not peer_is_bystander:
            involved_ids.add(incident.peer_id)
        if node_id not in involved_ids:
            continue
        incident.cleared = now
        incident.is_retired = True
        incident.awaited_ids = []
        if incident.kind == "node_stopped" and now.is_within(CORRELATION_SECONDS, incident.start):
            # `exo cluster leave` stops the node first, so this stop was the departure.
            incident.kind = "node_left"
            incident.cause = _LEFT_CLUSTER_MESSAGE
            if not incident.outages:
                history.incidents.remove(incident)


def _open_node_outages(history: FaultHistory, incident: Incident) -> None:
    """Open an outage in `incident` for each instance that the node's fault took down.

    An instance can go down before the node's fault is detected. If only lost connections were blamed so far, those
    lost connections are symptoms of the node's fault, and `incident` is backdated to when the instance went down.
    """
    for instance_id in _claim_candidate_instances(history, incident):
        instance = history.instances.get(instance_id) or history.deleted_instances.get(instance_id)
        if instance is None or incident.node_id not in instance.node_ids:
            continue
        down_since = instance.down_since
        earlier_incidents = [earlier for earlier, _outage in history.list_open_outages(instance_id)]
        has_other_cause = any(earlier.kind != "connection_lost" for earlier in earlier_incidents)
        if down_since is not None and not has_other_cause:
            _backdate(history, incident, down_since, symptoms=earlier_incidents)
        elif incident.kind == "address_changed":
            continue  # The instance is still up, or is down for another reason, so the new address is not to blame.
        history.open_outage(incident, instance_id, instance)


def _backdate(history: FaultHistory, incident: Incident, down_since: Position, symptoms: list[Incident]) -> None:
    """Move an incident's start back to when an instance went down, and absorb the symptoms that began since."""
    if not incident.may_precede(down_since):
        return  # The instance went down too early for this fault to be the cause.
    incident.start = incident.start.earliest(down_since)
    for symptom in symptoms:
        if symptom.start.index >= down_since.index:
            incident.absorb(symptom)
            history.incidents.remove(symptom)


def _claim_candidate_instances(history: FaultHistory, incident: Incident) -> list[str]:
    """Return the IDs of the instances that a node's incident might affect. The caller checks which use the node.

    The master deletes a lost node's instances just before it logs the loss, and `lost_instance_ids` collects them.
    That list is emptied here, so that only one incident is blamed for them.
    """
    instance_ids = [*history.instances, *history.lost_instance_ids]
    history.lost_instance_ids.clear()
    is_node_missing = incident.kind in ABSENCE_KINDS
    for _, outage in history.list_open_outages():
        awaits_rescheduling = outage.status == "pending"
        if awaits_rescheduling and is_node_missing:  # The model is already down, but may need this node to come back.
            instance_ids.append(outage.latest_instance_id)
    return list(dict.fromkeys(instance_ids))


def on_node_refused(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Open one incident for a node that runs another version."""
    if all(incident.node_id != signal.node_id for incident in history.iter_uncleared("version_mismatch")):
        incident = Incident("version_mismatch", "version", now, signal.node_id, signal.detail, remedy=signal.remedy)
        history.add_incident(incident)


def on_link_fault(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Open an outage for each instance whose ring needs a link that is lost or blocked."""
    is_blocked = signal.kind == "port_blocked"
    kind: IncidentKind = "port_blocked" if is_blocked else "link_lost"
    already_down = {outage.latest_instance_id for other, outage in history.list_open_outages() if other.kind == kind}
    incident = Incident(kind, "firewall" if is_blocked else "link", now, signal.node_id, cause=signal.detail)
    incident.peer_id = signal.peer_id
    incident.address = signal.addresses[0]
    incident.remedy = signal.remedy
    for instance_id in signal.instance_ids:
        instance = history.instances.get(instance_id)
        if instance is not None and instance_id not in already_down:
            history.open_outage(incident, instance_id, instance)
    if incident.outages:
        history.add_incident(incident)


def on_link_restored(history: FaultHistory, signal: Signal, now: Position) -> None:
    """End the faults of a link that works again, and their outages of instances that are still serving."""
    for incident in history.iter_uncleared("link_lost", "port_blocked"):
        if (incident.node_id, incident.address) == (signal.node_id, signal.addresses[0]):
            incident.cleared = now
            for outage in incident.outages:  # an idle ring may have outlasted the fault
                instance = history.instances.get(outage.latest_instance_id)
                if outage.end is None and instance and instance.is_serving:
                    outage.status = "recovered"
                    outage.end = now


def on_master_changed(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Add an instantaneous incident for a change of master, from `signal.node_id` to `signal.peer_id`."""
    history.master_since = now
    root_cause: RootCause
    if signal.detail == "transfer":
        root_cause = "other"
        cause = "a transfer was requested"
    else:  # An election does not show why the old master went missing, so assume a network partition.
        root_cause = "partition"
        cause = f"the master {signal.node_id} stopped or was unreachable"
    incident = Incident("master_changed", root_cause, start=now, cleared=now, node_id=signal.node_id, cause=cause)
    incident.peer_id = signal.peer_id
    incident.note = f"{signal.peer_id} became master"
    history.add_incident(incident)
