"""Track the faults of nodes, of the links between them, and changes of master.

Each `on_*` function handles a signal at the log position `now`. An `Incident` is one fault, which lasts from `start`
until it is `cleared`. An instantaneous fault has both set to `now`. An incident's `root_cause` is a category, and its
`cause` is a message. It has an outage for each model instance that it kept from serving.

An absence is an incident that lasts until a node is back. A loss is the absence of a silent or impaired node. The
master deletes a lost node's instances just before it logs the loss, so `history.lost_instance_ids` saves their IDs.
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
    InstanceInfo,
    Position,
    RootCause,
)
from exo_cli.engine.core.replay.incidents.history import CORRELATION_SECONDS, FaultHistory, put_bounded
from exo_cli.engine.core.replay.signals import Signal

MAX_HOSTS = 1000
_LEFT_FOR_GOOD_REASONS = frozenset({"left", "retired"})
_LEFT_CLUSTER_MESSAGE = "it left the cluster"
_LOSS_MESSAGES = {
    "silent": "its heartbeats stopped",
    "impaired": "the master removed it until it works again",
    "unlogged": "it stopped responding, and no master could log that",
}
# By whether the machine rebooted, and whether the node had logged its stop.
_RESTART_MESSAGES = {
    (False, False): "the node process restarted",
    (False, True): "the node was stopped cleanly, as by a command or a logout, and started again",
    (True, False): "the machine went down without a clean stop, as in a power cut",
    (True, True): "the machine rebooted after a clean shutdown",
}
_UNLOGGED_STOP_MESSAGE = "it was shut down cleanly; history is missing here, and is in its own log"
_IMPAIRED_REMEDY = Hint("exo status --check", "run this on {host}, whose node rejoins once it works")


def on_node_reported(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Record a node that joined or changed, and end its absence. Add an incident for a restart or a new address."""
    node_id = signal.node_id
    old_host = history.hosts.get(node_id)
    address_change = _describe_address_change(old_host, signal)
    reported_name = signal.detail  # If the report lacks the node's name, this is the node's ID.
    name = reported_name if reported_name != node_id else history.host_names.get(node_id, node_id)
    put_bounded(history.host_names, node_id, name, MAX_HOSTS)
    put_bounded(history.hosts, node_id, _update_host(old_host, signal, now), MAX_HOSTS)
    confirm_recovery(history, node_id, now)

    absences = [absence for absence in history.iter_uncleared(*ABSENCE_KINDS) if absence.node_id == node_id]
    for absence in absences:
        absence.cleared = now
        if old_host is not None and absence.kind != "version_mismatch":
            _explain_absence(history, absence, signal, old_host)
    if now.at is None and not signal.addresses:  # In a log of upstream exo, a node has a new ID after each start.
        for absence in history.iter_uncleared(*ABSENCE_KINDS):
            if history.host_names.get(absence.node_id) == name:
                absence.cleared = now

    if old_host is not None and old_host.is_expected and old_host.incarnation != signal.incarnation:
        _report_restart(history, signal, old_host, now)
    if signal.is_client:
        return  # A client node runs no models, so its address does not matter.
    is_address_change_reported = any(absence.root_cause == "address" for absence in absences)
    if address_change and not is_address_change_reported:
        incident = Incident("address_changed", root_cause="address", start=now, node_id=node_id, cause=address_change)
        incident.cleared = now
        history.add_incident(incident)
        _open_node_outages(history, incident)


def _has_rebooted(old: HostInfo, signal: Signal) -> bool:
    return bool(old.boot_id and signal.boot_id and old.boot_id != signal.boot_id)


def _explain_absence(history: FaultHistory, absence: Incident, signal: Signal, old: HostInfo) -> None:
    """Correct the cause of a node's absence by how it came back: restarted, at a new address, or unchanged."""
    n_starts = signal.incarnation - old.incarnation
    is_unexplained = absence.kind == "node_lost" and absence.reason != "impaired"
    absence.has_crashed = is_unexplained and n_starts != 0 and not signal.had_clean_stop
    absence.has_rebooted = _has_rebooted(old, signal)
    witness = history.hosts.get(absence.witness_id)
    witness_joined = witness.joined if witness else None
    was_witness_away = (
        witness_joined is not None
        and absence.detected.is_within(DETECTION_SECONDS, witness_joined)
        and (old.joined is None or old.joined.index < witness_joined.index)
    )
    n_logged_stops = int(absence.kind == "node_stopped")
    if signal.had_clean_stop and n_starts > n_logged_stops and absence.reason != "impaired":
        if n_logged_stops or was_witness_away:
            absence.kind, absence.root_cause, absence.cause = "node_stopped", "stop", _UNLOGGED_STOP_MESSAGE
        else:
            absence.root_cause, absence.cause = "partition", f"while out of contact, {_UNLOGGED_STOP_MESSAGE}"
    elif absence.has_rebooted:
        absence.cause += ", and its machine rebooted"
    elif is_unexplained and n_starts:
        absence.cause += ", and it restarted"
    elif is_unexplained and (address_change := _describe_address_change(old, signal)):
        absence.root_cause, absence.cause = "address", address_change
    elif is_unexplained:
        observer = absence.peer_id or "the cluster"
        absence.root_cause = "partition"
        absence.cause = (
            f"{observer} could not reach {signal.node_id}, which did not restart (a network outage or sleep)"
        )


def _report_restart(history: FaultHistory, signal: Signal, old: HostInfo, now: Position) -> None:
    """Add an instantaneous incident for a member that restarted before the master noticed its absence."""
    is_clean = old.is_stopping or signal.had_clean_stop
    if is_clean and (old.was_on_demand or signal.is_on_demand):
        return  # Such a node comes and goes with the commands.
    cause = _RESTART_MESSAGES[_has_rebooted(old, signal), is_clean]
    restart = Incident("node_restarted", "host", now, signal.node_id, cause, cleared=now, witness_id=signal.peer_id)
    restart.has_crashed = not is_clean
    restart.has_rebooted = _has_rebooted(old, signal)
    restart.member_ids = history.list_expected()
    if restart.member_ids == [signal.node_id]:
        restart.reason = "alone"  # This marks a one-node cluster, whose restarts do not count as a recurring fault.
    elif signal.had_clean_stop:
        restart.kind, restart.root_cause = "node_stopped", "stop"
        if signal.peer_id != signal.node_id and not old.is_stopping:
            restart.cause = _UNLOGGED_STOP_MESSAGE
    history.add_incident(restart)
    _open_node_outages(history, restart)


def _update_host(old: HostInfo | None, signal: Signal, now: Position) -> HostInfo:
    """Return a host's updated record. A member that did not restart keeps its join time."""
    endpoints = signal.endpoints
    joined: Position | None = now
    was_on_demand = signal.is_on_demand
    if old is not None:
        was_on_demand |= old.was_on_demand and old.incarnation == signal.incarnation
        endpoints = endpoints or old.endpoints
        if old.is_member and old.incarnation == signal.incarnation:
            joined = old.joined
    return HostInfo(
        signal.incarnation,
        signal.addresses,
        endpoints,
        joined=joined,
        is_client=signal.is_client,
        boot_id=signal.boot_id,
        is_stopping=signal.is_stopping,
        was_on_demand=was_on_demand,
    )


def _describe_address_change(old: HostInfo | None, signal: Signal) -> str | None:
    """Describe a node's change of address, or return None if it has no new address."""
    if old is None or not old.addresses:
        return None
    if set(signal.addresses) <= {*old.addresses, *old.endpoints}:
        return None  # A node that advertises another of its known addresses has only changed links.
    return f"{signal.node_id} moved from {', '.join(old.addresses)} to {', '.join(signal.addresses)}"


def on_node_lost(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Open an incident for a node that is gone, with an outage for each instance on it."""
    host = history.hosts.get(signal.node_id)
    if signal.detail == "retired" and host is not None and host.is_expected:
        # Only an unreachable node is retired, which can happen before a new master has timed it out.
        on_node_lost(history, signal._replace(detail="silent"), now)
    if signal.detail in _LEFT_FOR_GOOD_REASONS:
        _clear_incidents_of_departed_node(history, signal.node_id, now)
    if host is not None and not host.is_member:  # An earlier signal has already reported that this node is gone.
        history.lost_instance_ids.clear()  # These are this node's instances, so no later incident may claim them.
        return
    incident = _build_gone_node_incident(history, signal, now)
    if host is not None:
        host.is_member = False
    _open_node_outages(history, incident)
    has_left_without_outage = incident.kind == "node_left" and not incident.outages
    if not has_left_without_outage:
        history.add_incident(incident)


def _build_gone_node_incident(history: FaultHistory, signal: Signal, now: Position) -> Incident:
    """Return the incident of a node that left the cluster permanently, was stopped, or was lost."""
    node_id = signal.node_id
    reason = signal.detail
    if reason in _LEFT_FOR_GOOD_REASONS:
        incident = Incident("node_left", root_cause="stop", start=now, node_id=node_id, cause=_LEFT_CLUSTER_MESSAGE)
        incident.is_retired = True  # The node will not return, so the fault is over at once.
        incident.cleared = now
    elif reason == "stopped":
        cause = "it was shut down cleanly"
        incident = Incident("node_stopped", root_cause="stop", start=now, node_id=node_id, cause=cause)
    else:  # The node's heartbeats stopped ("silent"), or the master removed the node as unhealthy ("impaired").
        message = _LOSS_MESSAGES.get(reason, reason)
        incident = Incident("node_lost", root_cause="host", start=now, node_id=node_id, cause=message, reason=reason)
        incident.peer_id = incident.witness_id = signal.peer_id
        incident.member_ids = history.list_expected()  # The nodes that were believed to be running until now.
        is_master_new = history.master_since is not None and now.is_within(DETECTION_SECONDS, history.master_since)
        if reason == "silent" and not is_master_new:  # The default leaves time for an election.
            incident.latency_seconds = TIMEOUT_SECONDS
    remedy_template = _IMPAIRED_REMEDY if reason == "impaired" else NODE_LOST.remedy
    incident.remedy = fill_hint(remedy_template, host=node_id)
    return incident


def _clear_incidents_of_departed_node(history: FaultHistory, node_id: str, now: Position) -> None:
    """Clear every incident that involves a node that has left the cluster permanently, or waits for it to rejoin.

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

    Ranks often lose their connections before the node's fault is detected. `incident` is then backdated to when the
    instance went down, and absorbs the incidents of those lost connections.
    """
    instances = _find_instances_on_node(history, incident)
    history.lost_instance_ids.clear()  # Only one incident may be blamed for these instances.
    for instance_id, instance in instances.items():
        earlier_incidents = [earlier for earlier, _outage in history.list_open_outages(instance_id)]
        only_connections_failed = all(earlier.kind == "connection_lost" for earlier in earlier_incidents)
        if instance.down_since is not None and only_connections_failed:
            if incident.may_precede(instance.down_since):
                incident.start = incident.start.earliest(instance.down_since)
                for symptom in earlier_incidents:
                    if symptom.start.index >= instance.down_since.index:
                        incident.absorb(symptom)
                        history.incidents.remove(symptom)
            history.open_outage(incident, instance_id, instance)
        elif incident.kind != "address_changed":  # Unlike other node faults, a new address need not stop an instance.
            history.open_outage(incident, instance_id, instance)


def _find_instances_on_node(history: FaultHistory, incident: Incident) -> dict[str, InstanceInfo]:
    """Return by ID the instances that use an incident's node, including those that were just deleted with the node."""
    instance_ids = [*history.instances, *history.lost_instance_ids]
    open_outages = history.list_open_outages()
    if incident.kind in ABSENCE_KINDS:  # A model that awaits rescheduling may need the absent node to come back.
        instance_ids += [outage.latest_instance_id for _, outage in open_outages if outage.status == "pending"]
    instances = dict[str, InstanceInfo]()
    for instance_id in instance_ids:
        instance = history.instances.get(instance_id) or history.deleted_instances.get(instance_id)
        if instance is not None and incident.node_id in instance.node_ids:
            instances[instance_id] = instance
    return instances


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
    """Clear the faults of a link that works again, and end the outages of the instances that never noticed them.

    A link fault opens an outage for each instance that uses the link, but an idle instance may not fail at all.
    """
    link_address = signal.addresses[0]  # A link signal has one address, at which the link reaches `signal.node_id`.
    for incident in history.iter_uncleared("link_lost", "port_blocked"):
        if incident.node_id == signal.node_id and incident.address == link_address:
            incident.cleared = now
            for outage in incident.outages:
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


def on_cluster_recovered(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Add an instantaneous incident for `exo cluster recover`, which deposed the voters in `signal.node_ids`."""
    history.master_since = now
    others = ", ".join(signal.node_ids)
    cause = f"the cluster had no quorum (other voters: {others}), and exo cluster recover was run on {signal.node_id}"
    note = f"{signal.node_id} became the only voter; changes that only {others} stored are lost"
    history.add_incident(Incident("cluster_recovered", "other", now, signal.node_id, cause, cleared=now, note=note))
