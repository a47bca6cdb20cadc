"""Correlate availability signals into incidents, in bounded memory.

The tracker has an incident for each fault, with an outage for each instance that it affected. An outage lasts until
that instance or its replacement is ready, or until the model is deleted. `root_cause` groups related incidents.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cache
from typing import Final, Literal, TypeVar

from pydantic import TypeAdapter

from exo_cli.engine.core.events import DeleteReason
from exo_cli.engine.core.replay.signals import Signal, SignalKind

MAX_INCIDENTS = 200
MAX_HOSTS = 1000
MAX_DELETED_INSTANCES = 500
MAX_REQUESTS = 256
# Failures of an instance that are this close in time have a common cause.
CORRELATION_SECONDS = 60.0
# A connection that held for this long has recovered, so its next loss is another outage.
STABLE_CONNECTION_SECONDS = 10.0
# A request fails just before the record that explains why.
REQUEST_LEAD_SECONDS = 2.0
# Runners restart this soon after their node's address changes.
ADDRESS_CHANGE_SECONDS = 10.0

IncidentKind = Literal[
    "node_lost",
    "node_left",
    "node_stopped",
    "node_restarted",
    "version_mismatch",
    "address_changed",
    "link_lost",
    "port_blocked",
    "master_changed",
    "runner_crashed",
    "connection_lost",
    "placement_failed",
    "placement_pending",
    "placement_rejected",
    "download_failed",
    "request_migrated",
    "log_gap",
]
RootCause = Literal[
    "host", "stop", "partition", "version", "address", "link", "firewall", "memory", "disk", "runner", "other"
]
ABSENCE_KINDS: Final = frozenset({"node_lost", "node_stopped", "version_mismatch"})
HOST_KINDS: Final = ABSENCE_KINDS | {"node_left", "node_restarted"}
RUNNER_KINDS: Final = frozenset({"runner_crashed", "connection_lost", "placement_failed"})
_V = TypeVar("_V")


@dataclass(frozen=True, slots=True)
class Position:
    """A record's index and time. The time is None in upstream exo logs and snapshots."""

    index: int
    at: datetime | None

    def seconds_since(self, start: "Position") -> float | None:
        """Return the elapsed time if it is known. It is never negative, although masters' clocks differ."""
        if self.at is None or start.at is None:
            return None
        return max(0.0, (self.at - start.at).total_seconds())

    def is_within(self, seconds: float, start: "Position") -> bool:
        """Return whether at most `seconds` passed since `start`, assuming so if the time is unknown."""
        return (self.seconds_since(start) or 0.0) <= seconds


@dataclass(slots=True)
class HostInfo:
    """The last report of a node, which may since have left."""

    incarnation: int
    addresses: tuple[str, ...]
    endpoints: tuple[str, ...]
    is_member: bool = True


@dataclass(slots=True)
class InstanceInfo:
    """An instance's identity and availability. `interrupted` holds requests not yet attributed to an incident."""

    model_id: str
    path: str
    placement_id: str
    node_ids: tuple[str, ...]
    runner_ids: tuple[str, ...]
    was_ready: bool = False
    down_since: Position | None = None
    interrupted: dict[str, Position] = field(default_factory=dict[str, Position])
    deleted: Position | None = None
    delete_reason: str = ""
    is_rescheduled: bool = False

    @classmethod
    def from_signal(cls, signal: Signal) -> "InstanceInfo":
        """Describe the instance that a signal introduces."""
        return cls(signal.model_id, signal.path, signal.placement_id, signal.node_ids, signal.runner_ids)


@dataclass(slots=True)
class Outage:
    """A period in which a model did not serve.

    `instance_ids` holds the instance and its latest replacement, if any. A "pending" model will be rescheduled, and an
    "unplaced" one will not. `blocker` is the last reason that rescheduling had to wait.
    """

    model_id: str
    placement_id: str
    instance_ids: list[str]
    node_ids: tuple[str, ...]
    status: Literal["down", "pending", "unplaced", "recovered", "deleted"] = "down"
    blocker: str = ""
    is_resumed: bool = False
    end: Position | None = None

    def move_to(self, instance_id: str, instance: InstanceInfo) -> None:
        """Wait for a replacement instance instead."""
        self.is_resumed = instance_id == self.instance_ids[0]
        self.instance_ids[1:] = [] if self.is_resumed else [instance_id]
        self.status, self.placement_id, self.node_ids = "down", instance.placement_id, instance.node_ids


@dataclass(slots=True)
class Incident:
    """A fault and its consequences.

    Attributes:
        cleared: When the fault itself ended, e.g. when the node rejoined. Outages may end earlier or later.
        count: How often the fault occurred.
        note: An effect other than an outage.
        peer_id: The node at the other end of a connection, or the new master.
        address: The address of `node_id` on a faulty link.
        task_ids: The interrupted requests, of which `n_migrated` resumed after at most `pause_seconds`.
    """

    kind: IncidentKind
    root_cause: RootCause
    start: Position
    node_id: str
    cause: str
    cleared: Position | None = None
    count: int = 1
    note: str = ""
    peer_id: str = ""
    address: str = ""
    model_id: str = ""
    runner_id: str = ""
    outages: list[Outage] = field(default_factory=list[Outage])
    task_ids: list[str] = field(default_factory=list[str])
    n_migrated: int = 0
    pause_seconds: float = 0.0
    consequences: list["Incident"] = field(default_factory=list["Incident"])

    @property
    def end(self) -> Position | None:
        """The end of the last outage, or of the faults if they caused none. None while the incident is ongoing."""
        ends = [outage.end for outage in self.outages] or [
            fault.start if fault.kind == "node_stopped" else fault.cleared for fault in (self, *self.consequences)
        ]
        return None if None in ends else max(filter(None, ends), key=lambda end: end.index)

    def add_requests(self, task_ids: Iterable[str]) -> None:
        """Record interrupted requests, up to MAX_REQUESTS."""
        self.task_ids = list(dict.fromkeys([*self.task_ids, *task_ids]))[:MAX_REQUESTS]

    def absorb(self, symptom: "Incident") -> None:
        """Take over the start time and requests of an incident that turned out to be a symptom of this one."""
        self.start = min(self.start, symptom.start, key=lambda position: position.index)
        self.add_requests(symptom.task_ids)
        self.n_migrated += symptom.n_migrated
        self.pause_seconds = max(self.pause_seconds, symptom.pause_seconds)


@dataclass(slots=True)
class IncidentTracker:
    """The last MAX_INCIDENTS incidents of a log, with the hosts and instances that they refer to."""

    incidents: list[Incident] = field(default_factory=list[Incident])
    n_omitted: int = 0
    hosts: dict[str, HostInfo] = field(default_factory=dict[str, HostInfo])
    host_names: dict[str, str] = field(default_factory=dict[str, str])
    instances: dict[str, InstanceInfo] = field(default_factory=dict[str, InstanceInfo])
    deleted_instances: dict[str, InstanceInfo] = field(default_factory=dict[str, InstanceInfo])
    # The master logs these deletions before the node loss that caused them.
    lost_instance_ids: list[str] = field(default_factory=list[str])
    # Lets a healthy stretch of the log skip the search for open outages.
    may_have_outages: bool = False

    def observe(self, signal: Signal, index: int, at: datetime | None) -> None:
        """Process the next signal."""
        at = at.replace(tzinfo=UTC) if at is not None and at.tzinfo is None else at
        _HANDLERS[signal.kind](self, signal, Position(index, at))

    def dump(self) -> bytes:
        """Serialize the tracker for `load`."""
        return _get_adapter().dump_json(self)

    @staticmethod
    def load(data: bytes) -> "IncidentTracker":
        """Restore a tracker. Raises ValueError if the data is invalid."""
        return _get_adapter().validate_json(data)

    def _add_incident(self, incident: Incident) -> Incident:
        if len(self.incidents) >= MAX_INCIDENTS:
            del self.incidents[next((number for number, old in enumerate(self.incidents) if old.end is not None), 0)]
            self.n_omitted += 1
        self.incidents.append(incident)
        return incident

    def _list_open_outages(self, instance_id: str | None = None) -> list[tuple[Incident, Outage]]:
        if not self.may_have_outages:
            return []
        outages = [(incident, outage) for incident in self.incidents for outage in incident.outages if not outage.end]
        self.may_have_outages = bool(outages)
        return [(incident, outage) for incident, outage in outages if instance_id in {None, outage.instance_ids[-1]}]

    def _iter_uncleared(self, *kinds: str) -> Iterator[Incident]:
        return (incident for incident in self.incidents if incident.kind in kinds and incident.cleared is None)

    def _open_outage(self, incident: Incident, instance_id: str, instance: InstanceInfo) -> None:
        outage = Outage(instance.model_id, instance.placement_id, [instance_id], instance.node_ids)
        incident.outages.append(outage)
        if instance.deleted is not None:
            self._apply_deletion(outage, instance)
        incident.add_requests(
            task_id
            for task_id, position in instance.interrupted.items()
            if incident.start.is_within(REQUEST_LEAD_SECONDS, position)
        )
        # A request can resume on a replica before the fault is logged.
        for other in [other for other in self.incidents if other.kind == "request_migrated"]:
            if other.runner_id in instance.runner_ids and incident.start.is_within(CORRELATION_SECONDS, other.start):
                incident.absorb(other)
                self.incidents.remove(other)
        instance.interrupted.clear()
        self.may_have_outages = True

    def _apply_deletion(self, outage: Outage, instance: InstanceInfo) -> None:
        """Update an outage whose instance was deleted. During a drain, the replacement already exists."""
        if instance.is_rescheduled:
            outage.status = "pending"
            for instance_id, other in self.instances.items():
                if other.placement_id == instance.placement_id:
                    outage.move_to(instance_id, other)
                    if other.was_ready and other.down_since is None:
                        outage.status, outage.end = "recovered", instance.deleted
        elif instance.delete_reason == DeleteReason.NODE_LOST:
            outage.status = "unplaced"
        else:
            outage.status, outage.end = "deleted", instance.deleted

    def _open_node_outages(self, incident: Incident, now: Position) -> None:
        """Attribute the instances on a node to its incident, with the symptoms that preceded its detection."""
        for instance_id in [*self.instances, *self.lost_instance_ids]:
            instance = self.instances.get(instance_id) or self.deleted_instances.get(instance_id)
            if instance is None or incident.node_id not in instance.node_ids:
                continue
            down_since = instance.down_since
            symptoms = [symptom for symptom, _ in self._list_open_outages(instance_id)]
            is_explained = any(symptom.kind != "connection_lost" for symptom in symptoms)
            if incident.kind == "address_changed" and (down_since is None or is_explained):
                continue
            if down_since is not None and not is_explained and now.is_within(CORRELATION_SECONDS, down_since):
                incident.start = min(incident.start, down_since, key=lambda position: position.index)
                for symptom in symptoms:
                    if symptom.start.index >= down_since.index:
                        incident.absorb(symptom)
                        self.incidents.remove(symptom)
            self._open_outage(incident, instance_id, instance)
        self.lost_instance_ids.clear()

    def _on_snapshot(self, signal: Signal, now: Position) -> None:
        if self.hosts:
            cause = "the log continues from a snapshot"
            note = "incidents in the gap may be missing"
            self._add_incident(Incident("log_gap", "other", now, "", cause, now, note=note))
        for node_id, host in self.hosts.items():
            if host.is_member and node_id not in signal.node_ids:
                self._on_node_lost(Signal("node_lost", node_id, detail="absent from the snapshot"), now)
        for instance_id in sorted(self.instances.keys() - set(signal.instance_ids)):
            deletion = Signal("instance_deleted", instance_id=instance_id, detail=DeleteReason.UNKNOWN.value)
            self._on_instance_deleted(deletion._replace(placement_ids=signal.placement_ids), now)
        for _, outage in self._list_open_outages():
            if outage.status == "pending" and outage.placement_id not in signal.placement_ids:
                outage.status, outage.end = "deleted", now

    def _on_node_reported(self, signal: Signal, now: Position) -> None:
        node_id, old = signal.node_id, self.hosts.get(signal.node_id)
        # Upstream exo reports a node before its name, for which the ID stands in.
        name = self.host_names.get(node_id, node_id) if signal.detail == node_id else signal.detail
        _put_bounded(self.host_names, node_id, name, MAX_HOSTS)
        endpoints = signal.endpoints or (old.endpoints if old else ())
        _put_bounded(self.hosts, node_id, HostInfo(signal.incarnation, signal.addresses, endpoints), MAX_HOSTS)
        has_restarted = old is not None and old.incarnation != signal.incarnation
        # A node that advertises another of its known addresses has only changed links.
        has_moved = bool(old and old.addresses and set(signal.addresses) - {*old.addresses, *old.endpoints})
        move = f"{node_id} moved from {', '.join(old.addresses if old else ())} to {', '.join(signal.addresses)}"
        for incident in self._iter_uncleared(*ABSENCE_KINDS):
            if incident.node_id == node_id:
                incident.cleared = now
                if incident.kind != "node_lost":
                    continue
                if has_restarted:
                    incident.cause += ", and it restarted"
                elif has_moved:
                    incident.root_cause, incident.cause, has_moved = "address", move, False
                else:
                    incident.root_cause = "partition"
                    incident.cause = f"{incident.peer_id or 'the cluster'} could not reach {node_id}, which "
                    incident.cause += "did not restart (a network outage or sleep)"
            elif now.at is None and not signal.addresses and self.host_names.get(incident.node_id) == name:
                incident.cleared = now  # an upstream node gets a new ID at each start
        if old is not None and old.is_member and has_restarted:
            restart = Incident("node_restarted", "host", now, node_id, "the node process restarted", now)
            self._open_node_outages(self._add_incident(restart), now)
        if has_moved:
            incident = Incident("address_changed", "address", now, node_id, move, now)
            self._open_node_outages(self._add_incident(incident), now)

    def _on_node_lost(self, signal: Signal, now: Position) -> None:
        node_id = signal.node_id
        if (host := self.hosts.get(node_id)) is not None:
            if not host.is_member:
                self.lost_instance_ids.clear()
                return
            host.is_member = False
        if signal.detail == "left":
            incident = Incident("node_left", "stop", now, node_id, "it left the cluster", now)
        elif signal.detail == "stopped":
            incident = Incident("node_stopped", "stop", now, node_id, "it was shut down cleanly")
        else:
            cause = "its heartbeats stopped" if signal.detail == "silent" else signal.detail
            incident = Incident("node_lost", "host", now, node_id, cause, peer_id=signal.peer_id)
        self._open_node_outages(incident, now)
        if incident.kind != "node_left" or incident.outages:
            self._add_incident(incident)

    def _on_node_refused(self, signal: Signal, now: Position) -> None:
        if all(incident.node_id != signal.node_id for incident in self._iter_uncleared("version_mismatch")):
            self._add_incident(Incident("version_mismatch", "version", now, signal.node_id, signal.detail))

    def _on_link_fault(self, signal: Signal, now: Position) -> None:
        """Open an outage for each instance whose ring needs a link that is lost or blocked."""
        is_blocked = signal.kind == "port_blocked"
        kind: IncidentKind = "port_blocked" if is_blocked else "link_lost"
        known = {outage.instance_ids[-1] for incident, outage in self._list_open_outages() if incident.kind == kind}
        incident = Incident(kind, "firewall" if is_blocked else "link", now, signal.node_id, signal.detail)
        incident.peer_id, incident.address = signal.peer_id, signal.addresses[0]
        for instance_id in signal.instance_ids:
            if instance_id not in known and (instance := self.instances.get(instance_id)) is not None:
                self._open_outage(incident, instance_id, instance)
        if incident.outages:
            self._add_incident(incident)

    def _on_link_restored(self, signal: Signal, now: Position) -> None:
        for incident in self._iter_uncleared("link_lost", "port_blocked"):
            if (incident.node_id, incident.address) == (signal.node_id, signal.addresses[0]):
                incident.cleared = now
                for outage in incident.outages:  # an idle ring may have outlasted the fault
                    instance = self.instances.get(outage.instance_ids[-1])
                    if outage.end is None and instance and instance.was_ready and instance.down_since is None:
                        outage.status, outage.end = "recovered", now

    def _on_master_changed(self, signal: Signal, now: Position) -> None:
        # If the old master restarted or stayed away, that fault becomes the root cause.
        cause = f"the master {signal.node_id} stopped or was unreachable"
        incident = Incident("master_changed", "partition", now, signal.node_id, cause, now, peer_id=signal.peer_id)
        if signal.detail == "transfer":
            incident.root_cause, incident.cause = "other", "a transfer was requested"
        incident.note = f"{signal.peer_id} became master"
        self._add_incident(incident)

    def _on_instance_created(self, signal: Signal, _now: Position) -> None:
        known = self.instances.get(signal.instance_id)
        if known is not None and known.runner_ids == signal.runner_ids:
            return
        instance = self.instances[signal.instance_id] = InstanceInfo.from_signal(signal)
        self.deleted_instances.pop(signal.instance_id, None)
        outages = [outage for _, outage in self._list_open_outages() if outage.model_id == signal.model_id]
        pending = [item for item in outages if item.status == "pending" and item.placement_id == signal.placement_id]
        for outage in pending or [item for item in outages if item.status == "unplaced"]:
            outage.move_to(signal.instance_id, instance)

    def _on_placement_pending(self, signal: Signal, now: Position) -> None:
        if any(outage.placement_id == signal.placement_id for _, outage in self._list_open_outages()):
            return
        instance = InstanceInfo.from_signal(signal)
        instance.deleted, instance.delete_reason, instance.is_rescheduled = now, DeleteReason.NODE_LOST.value, True
        _put_bounded(self.deleted_instances, signal.instance_id, instance, MAX_DELETED_INSTANCES)
        incident = self._add_incident(Incident("placement_pending", "other", now, "", signal.detail, now))
        self._open_outage(incident, signal.instance_id, instance)

    def _on_placement_blocked(self, signal: Signal, _now: Position) -> None:
        for _, outage in self._list_open_outages():
            if outage.placement_id == signal.placement_id:
                outage.blocker = signal.detail

    def _on_placement_deleted(self, signal: Signal, now: Position) -> None:
        for _, outage in self._list_open_outages():
            if outage.placement_id == signal.placement_id:
                outage.status, outage.end = "deleted", now

    def _on_instance_ready(self, signal: Signal, now: Position) -> None:
        if (instance := self.instances.get(signal.instance_id)) is not None:
            instance.was_ready, instance.down_since = True, None
            instance.interrupted.clear()
        for incident, outage in self._list_open_outages(signal.instance_id):
            if incident.kind not in ABSENCE_KINDS or incident.cleared or incident.node_id not in outage.node_ids:
                outage.status, outage.end = "recovered", now

    def _on_instance_down(self, signal: Signal, now: Position) -> None:
        if (instance := self.instances.get(signal.instance_id)) is not None:
            instance.down_since = instance.down_since or now
            last = self.incidents[-1] if self.incidents else None
            if (
                last is not None
                and last.kind == "address_changed"
                and last.node_id in instance.node_ids
                and now.is_within(ADDRESS_CHANGE_SECONDS, last.start)
                and all(signal.instance_id not in outage.instance_ids for outage in last.outages)
            ):
                self._open_outage(last, signal.instance_id, instance)
        self._on_task_failed(signal, now)

    def _on_task_failed(self, signal: Signal, now: Position) -> None:
        if outages := self._list_open_outages(signal.instance_id):
            outages[-1][0].add_requests(signal.task_ids)
        elif (instance := self.instances.get(signal.instance_id)) is not None:
            for task_id in signal.task_ids:
                _put_bounded(instance.interrupted, task_id, now, MAX_REQUESTS)

    def _on_task_migrated(self, signal: Signal, now: Position) -> None:
        """Attribute a resumed request to the outage that interrupted it, or else report it on its own."""
        for incident in reversed(self.incidents):
            is_recent = incident.end is None or now.is_within(CORRELATION_SECONDS, incident.end)
            if is_recent and any(signal.instance_id in outage.instance_ids for outage in incident.outages):
                break
        else:
            instance = self.instances.get(signal.instance_id) or self.deleted_instances.get(signal.instance_id)
            incident = self._add_incident(Incident("request_migrated", "other", now, "", signal.detail, now))
            if instance is not None:
                incident.node_id, incident.model_id = instance.node_ids[0], instance.model_id
                incident.runner_id = instance.runner_ids[0]
                instance.interrupted.pop(signal.task_ids[0], None)
        incident.add_requests(signal.task_ids)
        incident.n_migrated += 1
        incident.pause_seconds = max(incident.pause_seconds, signal.pause_seconds)

    def _on_instance_deleted(self, signal: Signal, now: Position) -> None:
        self._on_task_failed(signal, now)
        if (instance := self.instances.pop(signal.instance_id, None)) is None:
            return
        instance.deleted, instance.delete_reason = now, signal.detail
        instance.is_rescheduled = instance.placement_id in signal.placement_ids
        _put_bounded(self.deleted_instances, signal.instance_id, instance, MAX_DELETED_INSTANCES)
        outages = self._list_open_outages(signal.instance_id)
        if signal.detail == DeleteReason.NODE_LOST:
            self.lost_instance_ids = [*self.lost_instance_ids[-MAX_DELETED_INSTANCES:], signal.instance_id]
        elif signal.detail == DeleteReason.UNKNOWN and any(incident.kind == "node_lost" for incident, _ in outages):
            instance.delete_reason = DeleteReason.NODE_LOST.value
        for _, outage in outages:
            self._apply_deletion(outage, instance)

    def _on_runner_failed(self, signal: Signal, now: Position) -> None:
        if (instance := self.instances.get(signal.instance_id)) is None:
            return
        self._on_instance_down(signal, now)
        is_down = bool(self._list_open_outages(signal.instance_id))
        kind: IncidentKind = "runner_crashed" if instance.was_ready or signal.is_repeat else "placement_failed"
        kind = "connection_lost" if signal.is_network else kind
        incident = self._find_runner_incident(signal.instance_id, kind, now)
        if signal.is_network and is_down and (incident is None or incident.end or incident.kind != kind):
            return  # a symptom of an open incident
        if incident is None:
            incident = self._add_incident(Incident(kind, "runner", now, signal.node_id, signal.detail, now))
        elif not signal.is_repeat:
            incident.count += 1
        elif signal.is_network or incident.kind != "connection_lost":
            return  # a second rank adds nothing, unless its crash is what broke the connection
        elif incident.count == 1 and (earlier := self._find_runner_incident(signal.instance_id, kind, now, incident)):
            earlier.absorb(incident)
            earlier.count += 1
            self.incidents.remove(incident)
            incident = earlier
        incident.kind, incident.node_id, incident.cause = kind, signal.node_id, signal.detail
        incident.root_cause = "link" if signal.is_network else "memory" if signal.is_exhausted else "runner"
        incident.runner_id, incident.peer_id = signal.runner_ids[0], signal.peer_id
        incident.outages.clear()
        self._open_outage(incident, signal.instance_id, instance)

    def _find_runner_incident(
        self, instance_id: str, kind: IncidentKind, now: Position, excluded: Incident | None = None
    ) -> Incident | None:
        """Return the incident that a runner failure continues: an open one, or a recent one of the same kind."""
        for incident in reversed(self.incidents):
            if (
                incident is not excluded
                and incident.kind in RUNNER_KINDS
                and incident.outages[0].instance_ids[0] == instance_id
            ):
                end = incident.end
                seconds = STABLE_CONNECTION_SECONDS if kind == "connection_lost" else CORRELATION_SECONDS
                if end is None or (incident.kind == kind and now.is_within(seconds, end)):
                    return incident
        return None

    def _on_download_failed(self, signal: Signal, now: Position) -> None:
        for incident in self._iter_uncleared("download_failed"):
            if (incident.node_id, incident.model_id) == (signal.node_id, signal.model_id) and incident.end is None:
                incident.cause, incident.count = signal.detail, incident.count + (not signal.is_repeat)
                return
        root_cause: RootCause = "disk" if signal.is_exhausted else "other"
        incident = Incident("download_failed", root_cause, now, signal.node_id, signal.detail, model_id=signal.model_id)
        for instance_id, instance in self.instances.items():
            is_waiting = not instance.was_ready or instance.down_since is not None
            if is_waiting and instance.model_id == signal.model_id and signal.node_id in instance.node_ids:
                self._open_outage(incident, instance_id, instance)
        if incident.outages or not signal.is_repeat:
            self._add_incident(incident)

    def _on_download_completed(self, signal: Signal, now: Position) -> None:
        for incident in self._iter_uncleared("download_failed"):
            if (incident.node_id, incident.model_id) == (signal.node_id, signal.model_id):
                incident.cleared = now


_HANDLERS: Final[Mapping[SignalKind, Callable[[IncidentTracker, Signal, Position], None]]] = {
    "snapshot": IncidentTracker._on_snapshot,
    "node_reported": IncidentTracker._on_node_reported,
    "node_lost": IncidentTracker._on_node_lost,
    "node_refused": IncidentTracker._on_node_refused,
    "link_lost": IncidentTracker._on_link_fault,
    "port_blocked": IncidentTracker._on_link_fault,
    "link_restored": IncidentTracker._on_link_restored,
    "master_changed": IncidentTracker._on_master_changed,
    "instance_created": IncidentTracker._on_instance_created,
    "instance_ready": IncidentTracker._on_instance_ready,
    "instance_down": IncidentTracker._on_instance_down,
    "instance_deleted": IncidentTracker._on_instance_deleted,
    "placement_pending": IncidentTracker._on_placement_pending,
    "placement_blocked": IncidentTracker._on_placement_blocked,
    "placement_deleted": IncidentTracker._on_placement_deleted,
    "task_migrated": IncidentTracker._on_task_migrated,
    "runner_failed": IncidentTracker._on_runner_failed,
    "download_failed": IncidentTracker._on_download_failed,
    "download_completed": IncidentTracker._on_download_completed,
    "task_failed": IncidentTracker._on_task_failed,
}


@cache
def _get_adapter() -> TypeAdapter[IncidentTracker]:
    return TypeAdapter(IncidentTracker)


def _put_bounded(mapping: dict[str, _V], key: str, value: _V, limit: int) -> None:
    mapping[key] = value
    if len(mapping) > limit:
        del mapping[next(iter(mapping))]
