"""Track the faults of nodes, of the links between them, and changes of master.

Each `on_*` function handles a signal at the log position `now`. An incident is one fault, which lasts until it is
`cleared`, and has an outage for each instance that it kept from serving.
"""

from exo_cli.engine.core.diagnostics import NODE_LOST
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.replay.incidents.conditions import confirm_recovery
from exo_cli.engine.core.replay.incidents.faults import (
    ABSENCE_KINDS,
    DETECTION_SECONDS,
    TIMEOUT_SECONDS,
    HostInfo,
    Incident,
    IncidentKind,
    Position,
)
from exo_cli.engine.core.replay.incidents.history import CORRELATION_SECONDS, FaultHistory, put_bounded
from exo_cli.engine.core.replay.signals import Signal

MAX_HOSTS = 1000
_DEPARTURE = "it left the cluster"
_LOSS_CAUSES = {"silent": "its heartbeats stopped", "impaired": "the master removed it until it works again"}
_IMPAIRED_REMEDY = Hint("exo status --check", "run this on {host}, whose node rejoins once it works")


def on_node_reported(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Handle a node's join or new facts: end its absence, and open an incident for a restart or a new address."""
    node_id = signal.node_id
    old_host = history.hosts.get(signal.node_id)
    has_restarted = old_host is not None and old_host.incarnation != signal.incarnation
    is_upstream = now.at is None and not signal.addresses  # The logs of upstream exo have neither.
    address_change = _describe_address_change(old_host, signal)
    # Upstream exo reports a node before its name, for which the ID stands in.
    reported_name = signal.detail
    name = history.host_names.get(node_id, node_id) if reported_name == node_id else reported_name
    put_bounded(history.host_names, node_id, name, MAX_HOSTS)
    put_bounded(history.hosts, node_id, _update_host(old_host, signal, now), MAX_HOSTS)
    confirm_recovery(history, node_id, now)

    for incident in history.iter_uncleared(*ABSENCE_KINDS):
        if incident.node_id == node_id:
            incident.cleared = now
            is_unexplained_loss = incident.kind == "node_lost" and incident.reason != "impaired"
            if is_unexplained_loss:
                _explain_loss(incident, address_change, has_restarted=has_restarted)
                if not has_restarted:
                    address_change = None  # The loss now reports any change, so no incident is opened for it below.
        elif is_upstream and history.host_names.get(incident.node_id) == name:
            incident.cleared = now  # an upstream node gets a new ID at each start

    if old_host is not None and old_host.is_expected and has_restarted:  # It was never reported as lost.
        _report_restart(history, node_id, now)
    if address_change and not signal.is_client:
        incident = Incident("address_changed", "address", now, node_id, address_change, cleared=now)
        history.add_incident(incident)
        _open_node_outages(history, incident, now)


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
    """Open the incident of a member that restarted before the master noticed its absence."""
    restart = Incident("node_restarted", "host", now, node_id, "the node process restarted", cleared=now)
    restart.member_ids = history.list_expected()
    if restart.member_ids == [node_id]:
        restart.reason = "alone"
    history.add_incident(restart)
    _open_node_outages(history, restart, now)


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
    """Open an incident for a node that timed out, stopped or left, with an outage for each instance on it."""
    node_id = signal.node_id
    reason = signal.detail
    has_left = reason in {"left", "retired"}
    members_before_loss = history.list_expected()
    if has_left:
        _retire(history, node_id, now)
    if (host := history.hosts.get(node_id)) is not None:
        if not host.is_member:  # Its absence has already been reported.
            history.lost_instance_ids.clear()  # Instances deleted for this loss must not be blamed on the next one.
            return
        host.is_member = False

    if has_left:
        incident = Incident("node_left", "stop", now, node_id, _DEPARTURE, cleared=now, is_retired=True)
    elif reason == "stopped":
        incident = Incident("node_stopped", "stop", now, node_id, "it was shut down cleanly")
    else:
        incident = _build_loss_incident(history, signal, now)
        incident.member_ids = members_before_loss
    template = NODE_LOST._replace(remedy=_IMPAIRED_REMEDY) if reason == "impaired" else NODE_LOST
    incident.remedy = template.fill(host=node_id).remedy
    _open_node_outages(history, incident, now)
    if incident.kind != "node_left" or incident.outages:  # Leaving is an incident only if a model went down.
        history.add_incident(incident)


def _build_loss_incident(history: FaultHistory, signal: Signal, now: Position) -> Incident:
    reason = signal.detail
    cause = _LOSS_CAUSES.get(reason, reason)
    incident = Incident("node_lost", "host", now, signal.node_id, cause, peer_id=signal.peer_id, reason=reason)
    follows_election = history.master_since is not None and now.is_within(DETECTION_SECONDS, history.master_since)
    if reason == "silent" and not follows_election:
        incident.latency_seconds = TIMEOUT_SECONDS  # With no election to wait for, detection took just the timeout.
    return incident


def _retire(history: FaultHistory, node_id: str, now: Position) -> None:
    """End every fault that involves, or waits for, a node that has permanently left the cluster."""
    uncleared = [incident for incident in history.incidents if incident.cleared is None]
    for incident in uncleared:
        involved_ids = {incident.node_id, *incident.awaited_ids}
        if incident.kind not in ABSENCE_KINDS:  # The peer of an absence is only the master that observed it.
            involved_ids.add(incident.peer_id)
        if node_id not in involved_ids:
            continue
        incident.cleared = now
        incident.is_retired = True
        incident.awaited_ids = []
        if incident.kind == "node_stopped" and now.is_within(CORRELATION_SECONDS, incident.start):
            # `exo cluster leave` stops the node first, so this stop was the departure.
            incident.kind = "node_left"
            incident.cause = _DEPARTURE
            if not incident.outages:
                history.incidents.remove(incident)


def _open_node_outages(history: FaultHistory, incident: Incident, now: Position) -> None:
    """Open an outage in `incident` for each instance on its node.

    An instance can go down before the node's fault is detected. If only lost connections explain that, they are
    symptoms of this fault, and the incident is backdated.
    """
    for instance_id in _list_candidate_instances(history, incident):
        instance = history.instances.get(instance_id) or history.deleted_instances.get(instance_id)
        if instance is None or incident.node_id not in instance.node_ids:
            continue
        down_since = instance.down_since
        symptoms = [symptom for symptom, _ in history.list_open_outages(instance_id)]
        has_other_cause = any(symptom.kind != "connection_lost" for symptom in symptoms)
        if down_since is not None and not has_other_cause:
            _backdate(history, incident, down_since, symptoms)
        elif incident.kind == "address_changed":
            continue  # A new address is blamed only for an instance that is down for no other reason.
        history.open_outage(incident, instance_id, instance)
    history.lost_instance_ids.clear()  # The instances that were deleted with the node are now accounted for.


def _backdate(history: FaultHistory, incident: Incident, down_since: Position, symptoms: list[Incident]) -> None:
    """Move an incident's start back to when an instance went down, and absorb the symptoms that began since."""
    if not incident.may_precede(down_since):
        return  # The instance went down too early for this fault to be the cause.
    incident.start = incident.start.earliest(down_since)
    for symptom in symptoms:
        if symptom.start.index >= down_since.index:
            incident.absorb(symptom)
            history.incidents.remove(symptom)


def _list_candidate_instances(history: FaultHistory, incident: Incident) -> list[str]:
    """Return the IDs of the instances, live or deleted, that a node's incident can affect if they use that node."""
    instance_ids = [*history.instances, *history.lost_instance_ids]
    for _, outage in history.list_open_outages():
        # A model that is paused for another node needs this one too.
        if outage.status == "pending" and incident.kind in ABSENCE_KINDS:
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
    """Open an incident for an election or a transfer from the master `signal.node_id` to `signal.peer_id`."""
    history.master_since = now
    # If the old master restarted or stayed away, that fault becomes the root cause.
    cause = f"the master {signal.node_id} stopped or was unreachable"
    incident = Incident("master_changed", "partition", now, signal.node_id, cause, cleared=now, peer_id=signal.peer_id)
    if signal.detail == "transfer":
        incident.root_cause = "other"
        incident.cause = "a transfer was requested"
    incident.note = f"{signal.peer_id} became master"
    history.add_incident(incident)
