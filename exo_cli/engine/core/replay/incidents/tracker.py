"""Dispatch availability signals to the code that tracks each kind of fault."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cache
from typing import Final

from pydantic import TypeAdapter

from exo_cli.engine.core.events import DeleteReason
from exo_cli.engine.core.replay.incidents import conditions, instances, nodes
from exo_cli.engine.core.replay.incidents.changes import ChangeHistory
from exo_cli.engine.core.replay.incidents.downtime import DowntimeHistory
from exo_cli.engine.core.replay.incidents.faults import Incident, Position
from exo_cli.engine.core.replay.incidents.history import FaultHistory
from exo_cli.engine.core.replay.signals import Signal, SignalKind
from exo_cli.engine.core.state import State


@dataclass(slots=True)
class IncidentTracker(FaultHistory):
    """A fault history that follows a log's signals and its models' downtime, and can be saved."""

    downtime: DowntimeHistory = field(default_factory=DowntimeHistory)
    changes: ChangeHistory = field(default_factory=ChangeHistory)
    last_at: datetime | None = None
    setback_seconds: float = 0.0

    def observe(self, signal: Signal, index: int, at: datetime | None) -> None:
        """Pass the next signal to its handler."""
        _HANDLERS[signal.kind](self, signal, self._advance_to(index, at))

    def observe_state(self, state: State, at: datetime | None) -> None:
        """Update the models' downtime from the state after a record or snapshot."""
        self.downtime.observe(state, self._advance_to(state.index, at))
        self.downtime.trim(outage for incident in self.incidents for outage in incident.outages)

    def observe_changes(self, state: State, at: datetime | None) -> None:
        """Note the owner's changes in the state after a record or snapshot."""
        self.changes.observe(state, self._advance_to(state.index, at))

    def _advance_to(self, index: int, at: datetime | None) -> Position:
        """Return a record's position, and add up the backward steps of the log's clock."""
        if at is not None:
            at = at.replace(tzinfo=UTC) if at.tzinfo is None else at
            if self.last_at is not None and at < self.last_at:
                self.setback_seconds += (self.last_at - at).total_seconds()
            self.last_at = at
        return Position(index, at, self.setback_seconds)

    def dump(self) -> bytes:
        """Serialize the tracker for `load`."""
        return _get_adapter().dump_json(self)

    @staticmethod
    def load(data: bytes) -> IncidentTracker:
        """Restore a tracker. Raises ValueError if the data is invalid."""
        return _get_adapter().validate_json(data)


def _on_snapshot(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Report a gap in the log, and treat whatever the snapshot after it lacks as lost, deleted or cleared."""
    if history.hosts:  # Otherwise the log starts with this snapshot, and there is no gap.
        cause = "the log continues from a snapshot"
        note = "incidents in the gap may be missing"
        history.add_incident(Incident("log_gap", "other", now, node_id="", cause=cause, cleared=now, note=note))
    for node_id, host in history.hosts.items():
        if host.is_expected and node_id not in signal.node_ids:  # It was a member, and not just a client.
            nodes.on_node_lost(history, Signal("node_lost", node_id, detail="absent from the snapshot"), now)
    absent_instance_ids = history.instances.keys() - set(signal.instance_ids)
    for instance_id in sorted(absent_instance_ids):
        deletion = Signal("instance_deleted", instance_id=instance_id, detail=DeleteReason.UNKNOWN.value)
        instances.on_instance_deleted(history, deletion._replace(placement_ids=signal.placement_ids), now)
    for _, outage in history.list_open_outages():
        if outage.status == "pending" and outage.placement_id not in signal.placement_ids:
            outage.status = "deleted"
            outage.end = now
    conditions.on_snapshot(history, signal, now)


def _on_clock_set_back(history: FaultHistory, signal: Signal, now: Position) -> None:
    note = "the times of the records before or after the jump are wrong"
    history.add_incident(Incident("clock_jumped", "other", now, signal.node_id, signal.detail, cleared=now, note=note))


_HANDLERS: Final[Mapping[SignalKind, Callable[[FaultHistory, Signal, Position], None]]] = {
    "snapshot": _on_snapshot,
    "clock_set_back": _on_clock_set_back,
    "node_reported": nodes.on_node_reported,
    "node_lost": nodes.on_node_lost,
    "node_refused": nodes.on_node_refused,
    "link_lost": nodes.on_link_fault,
    "port_blocked": nodes.on_link_fault,
    "link_restored": nodes.on_link_restored,
    "master_changed": nodes.on_master_changed,
    "cluster_recovered": nodes.on_cluster_recovered,
    "instance_created": instances.on_instance_created,
    "instance_ready": instances.on_instance_ready,
    "instance_down": instances.on_instance_down,
    "instance_retried": instances.on_instance_retried,
    "instance_deleted": instances.on_instance_deleted,
    "instance_lost": instances.on_instance_lost,
    "placement_pending": instances.on_placement_pending,
    "placement_blocked": instances.on_placement_blocked,
    "placement_deleted": instances.on_placement_deleted,
    "task_migrated": instances.on_task_migrated,
    "runner_failed": instances.on_runner_failed,
    "files_damaged": instances.on_files_damaged,
    "download_failed": instances.on_download_failed,
    "download_completed": instances.on_download_completed,
    "condition_raised": conditions.on_raised,
    "condition_cleared": conditions.on_cleared,
    "task_failed": instances.on_task_failed,
}


@cache
def _get_adapter() -> TypeAdapter[IncidentTracker]:
    return TypeAdapter(IncidentTracker)
