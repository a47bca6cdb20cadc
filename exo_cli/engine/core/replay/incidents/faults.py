"""The values of incident tracking: faults, the outages that they cause, and their positions in the log."""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Final, Literal

from exo_cli.engine.core.consensus.failure_detector import LOST_SECONDS
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.health import Condition
from exo_cli.engine.core.replay.signals import Signal

MAX_REQUESTS = 256
# Smaller backward steps are the usual difference between the clocks of two masters.
CLOCK_STEP_SECONDS = 2.0
# A larger step is an incident of its own.
CLOCK_JUMP = timedelta(seconds=10)
# Faults of one kind are a pattern if they are at most this far apart.
RECURRENCE_SECONDS = 6 * 3600.0
# A fault is logged up to this long after it began, because it is detected by a timeout.
DETECTION_SECONDS = 30.0
# The same for a condition, whose observer waits to be sure and may then need a new master.
CONDITION_DETECTION_SECONDS = 60.0
# The same for a silent node, unless a master has to be elected first.
TIMEOUT_SECONDS = 1.5 * LOST_SECONDS

IncidentKind = Literal[
    "cluster_down",
    "no_quorum",
    "no_master",
    "node_lost",
    "node_left",
    "node_stopped",
    "node_restarted",
    "version_mismatch",
    "address_changed",
    "link_lost",
    "port_blocked",
    "master_changed",
    "cluster_recovered",
    "runner_crashed",
    "connection_lost",
    "placement_failed",
    "placement_pending",
    "placement_rejected",
    "placement_dropped",
    "placement_lost",
    "download_failed",
    "rollout_reverted",
    "rollout_blocked",
    "request_migrated",
    "log_gap",
    "clock_jumped",
    "files_damaged",
    "condition",
]
RootCause = Literal[
    "host", "stop", "partition", "version", "address", "link", "firewall", "memory", "disk", "files", "runner",
    "change", "other",
]  # fmt: skip
ABSENCE_KINDS: Final = frozenset({"node_lost", "node_stopped", "version_mismatch"})
HOST_KINDS: Final = ABSENCE_KINDS | {"node_left", "node_restarted"}
RUNNER_KINDS: Final = frozenset({"runner_crashed", "connection_lost", "placement_failed"})


@dataclass(frozen=True, slots=True)
class Position:
    """A record's index and time. The time is None in upstream exo logs and snapshots.

    `setback_seconds` is the sum of the backward steps of the log's clock so far.
    """

    index: int
    at: datetime | None
    setback_seconds: float = 0.0

    def seconds_since(self, start: Position) -> float | None:
        """Return the elapsed time, or 0 if `start` is later. Across a backward clock step, this is a lower bound."""
        if self.at is None or start.at is None:
            return None
        return max(0.0, (self.at - start.at).total_seconds() + self.setback_seconds - start.setback_seconds)

    def has_clock_step_since(self, start: Position) -> bool:
        """Return whether the clock was set back since `start`, so that the elapsed time is unknown."""
        return self.setback_seconds - start.setback_seconds > CLOCK_STEP_SECONDS

    def earliest(self, other: Position) -> Position:
        """Return the lower of the two indexes with the earlier of the two times. A condition can be logged late."""
        first, second = (self, other) if self.index <= other.index else (other, self)
        has_second_earlier_time = (first.seconds_since(second) or 0.0) > 0
        return replace(second, index=first.index) if has_second_earlier_time else first

    def is_within(self, seconds: float, start: Position) -> bool:
        """Return whether at most `seconds` passed since `start`, assuming so if the time is unknown."""
        return (self.seconds_since(start) or 0.0) <= seconds


@dataclass(slots=True)
class HostInfo:
    """The last report of a node, which may since have left. A client's departures are not tracked."""

    incarnation: int
    addresses: tuple[str, ...]
    endpoints: tuple[str, ...]
    is_member: bool = True
    joined: Position | None = None
    is_client: bool = False
    boot_id: str = ""
    is_stopping: bool = False
    was_on_demand: bool = False

    @property
    def is_expected(self) -> bool:
        """Whether its absence would be a fault."""
        return self.is_member and not self.is_client


@dataclass(slots=True)
class InstanceInfo:
    """An instance's identity and availability. `interrupted` holds requests not yet attributed to an incident."""

    model_id: str
    served_id: str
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
    drained_node_id: str = ""
    place_commands: tuple[str, ...] = ()

    @classmethod
    def from_signal(cls, signal: Signal) -> InstanceInfo:
        """Describe the instance that a signal introduces."""
        return cls(
            signal.model_id, signal.served_id, signal.path, signal.placement_id, signal.node_ids, signal.runner_ids
        )

    @property
    def is_serving(self) -> bool:
        """Whether the instance became ready and has not gone down since."""
        return self.was_ready and self.down_since is None


@dataclass(slots=True)
class Outage:
    """A period in which one replica did not serve. Whether its model, `served_id`, was down is up to `downtime`.

    `instance_ids` holds the instance and its latest replacement, if any. A "pending" model will be rescheduled, and an
    "unplaced" one will not. A "superseded" outage outlasted its fault and continues in another incident. `blocker` is
    the last reason that rescheduling had to wait. With `move_target_ids`, the replica served, but not its
    next instance on those nodes.
    """

    model_id: str
    served_id: str
    placement_id: str
    instance_ids: list[str]
    node_ids: tuple[str, ...]
    start: Position
    status: Literal["down", "pending", "unplaced", "recovered", "deleted", "superseded"] = "down"
    blocker: str = ""
    is_resumed: bool = False
    move_target_ids: tuple[str, ...] = ()
    end: Position | None = None

    @property
    def latest_instance_id(self) -> str:
        """The latest replacement, or else the instance that went down."""
        return self.instance_ids[-1]

    def move_to(self, instance_id: str, instance: InstanceInfo) -> None:
        """Make the outage last until an instance is ready: a replacement, or the original resumed after a pause."""
        original_id = self.instance_ids[0]
        self.is_resumed = instance_id == original_id
        self.instance_ids[:] = [original_id] if self.is_resumed else [original_id, instance_id]
        self.status = "down"  # The model has an instance again, but stays down until that instance is ready.
        self.placement_id = instance.placement_id
        self.node_ids = instance.node_ids


@dataclass(slots=True)
class Incident:
    """A fault (the root cause) and the further faults that it caused (`consequences`). `faults` lists all of them.

    Attributes:
        cause: With `remedy`, the fault's `Diagnostic`. Both name nodes by ID.
        cleared: When the fault itself ended, e.g. when the node rejoined. Outages may end earlier or later.
        logged: The latest record that reported the fault. `start` may be that of an earlier symptom.
        latency_seconds: How long before `logged` the fault may have begun.
        count: How often the fault occurred, first at `first_start` if that is before `start`.
        count_at_retry: The `count` when an instance was first restarted after a terminal failure.
        note: An effect other than an outage.
        peer_id: The node at the other end of a connection, or the new master.
        witness_id: The master that logged a node's loss or restart, and so was running then.
        address: The address of `node_id` on a faulty link.
        task_ids: The interrupted attempts at requests. `successor_ids` continued them after at most `pause_seconds`.
        reason: How a node was lost, as in `NodeTimedOut`, or "alone" if it restarted without peers.
        failure_cause: Why a runner or download failed, if its node could tell.
        has_crashed: Whether the node has started again without a clean stop. Silence alone does not show that.
        has_rebooted: Whether the node's machine has booted again.
        is_timeout: Whether a runner or download failed because it made no progress.
        condition: The logged impairment, if `kind` is "condition". `exposed` has the model of each affected instance.
        awaited_ids: The absent nodes that must rejoin before the condition counts as ended.
        is_retired: Whether the fault ended because its machine left the cluster permanently.
        member_ids: The nodes that were expected to run when a node went down.
        occurrences: The incidents that a recurring one consists of.
    """

    kind: IncidentKind
    root_cause: RootCause
    start: Position
    node_id: str
    cause: str
    cleared: Position | None = None
    remedy: str = ""
    count: int = 1
    count_at_retry: int | None = None
    note: str = ""
    peer_id: str = ""
    witness_id: str = ""
    address: str = ""
    model_id: str = ""
    runner_id: str = ""
    outages: list[Outage] = field(default_factory=list[Outage])
    task_ids: list[str] = field(default_factory=list[str])
    successor_ids: list[str] = field(default_factory=list[str])
    n_migrated: int = 0
    pause_seconds: float = 0.0
    consequences: list[Incident] = field(default_factory=list["Incident"])
    logged: Position | None = None
    latency_seconds: float = DETECTION_SECONDS
    first_start: Position | None = None
    reason: str = ""
    failure_cause: FailureCause | None = None
    has_crashed: bool = False
    has_rebooted: bool = False
    is_timeout: bool = False
    condition: Condition | None = None
    exposed: dict[str, str] = field(default_factory=dict[str, str])
    awaited_ids: list[str] = field(default_factory=list[str])
    is_retired: bool = False
    member_ids: list[str] = field(default_factory=list[str])
    occurrences: list[Incident] = field(default_factory=list["Incident"])

    def __post_init__(self) -> None:
        self.logged = self.logged or self.start

    @property
    def detected(self) -> Position:
        """The latest record that reported the fault."""
        return self.logged or self.start

    @property
    def faults(self) -> tuple[Incident, ...]:
        """The root cause and its consequences."""
        return self, *self.consequences

    @property
    def is_deliberate(self) -> bool:
        """Whether a user caused the fault, by stopping a node or choosing a master."""
        chose_master = self.kind in {"master_changed", "cluster_recovered"} and self.root_cause == "other"
        return self.root_cause == "stop" or chose_master

    @property
    def can_recur(self) -> bool:
        """Whether repeats form a pattern. The restarts of a node without peers, which include clean ones, do not."""
        if self.failure_cause is FailureCause.SERVER:  # One node may have adopted a model from several servers.
            return False
        return not self.is_deliberate and self.reason != "alone" and self.kind != "log_gap" and bool(self.node_id)

    @property
    def signature(self) -> tuple[str, ...]:
        """The fields that are the same each time that a fault occurs."""
        if self.condition is not None:
            return self.condition.key
        return self.kind, self.root_cause, self.node_id, self.reason, self.model_id

    @property
    def end(self) -> Position | None:
        """When the incident was over, or None while it is ongoing."""
        ends = self._list_required_ends()
        if None in ends:
            return None
        return max(filter(None, ends), key=lambda end: end.index)

    def _list_required_ends(self) -> list[Position | None]:
        """Return the ends of the outages or faults that must be over before the incident is. None means ongoing."""
        if self.occurrences:  # A recurring incident is over when all of its occurrences are.
            return [occurrence.end for occurrence in self.occurrences]
        outage_ends = [outage.end for outage in self.outages]
        if self.condition:  # If the root cause is a condition, such as packet loss, all conditions must clear too.
            return outage_ends + [fault.cleared for fault in self.faults if fault.condition]
        if self.kind == "rollout_reverted":  # It lasts until the owner has applied another file, or accepted it.
            return [*outage_ends, self.cleared]
        if outage_ends:  # Any other incident is over once its outages are, even if the fault itself persists.
            return outage_ends
        return self._list_fault_ends()  # No replica went down, so the faults themselves decide.

    def _list_fault_ends(self) -> list[Position | None]:
        """Return when the root cause and each of its consequences ended, leaving out conditions. None means ongoing."""
        faults = (fault for fault in self.faults if fault.condition is None)
        # A node's clean stop is over as soon as it starts.
        return [fault.start if fault.kind == "node_stopped" else fault.cleared for fault in faults]

    @property
    def downed_ids(self) -> set[str]:
        """The nodes that went down without a clean stop, or are still silent."""
        faults = (fault for fault in self.faults if fault.kind in HOST_KINDS and fault.reason != "impaired")
        return {fault.node_id for fault in faults if fault.root_cause == "host"}

    @property
    def n_failed_requests(self) -> int:
        """How many requests it ended: each interrupted attempt either was the last of its request, or was resumed."""
        return max(0, len(self.task_ids) - self.n_migrated)

    def may_precede(self, symptom: Position) -> bool:
        """Return whether the fault may have begun by the time of a symptom. If not, it cannot be the cause."""
        return symptom.index >= self.start.index or self.detected.is_within(self.latency_seconds, symptom)

    def add_requests(self, task_ids: Iterable[str]) -> None:
        """Record interrupted requests, up to MAX_REQUESTS."""
        self.task_ids = list(dict.fromkeys([*self.task_ids, *task_ids]))[:MAX_REQUESTS]

    def absorb(self, symptom: Incident) -> None:
        """Take over the start time and requests of an incident that turned out to be a symptom of this one."""
        self.start = self.start.earliest(symptom.start)
        self.add_requests(symptom.task_ids)
        self.successor_ids = [*self.successor_ids, *symptom.successor_ids][:MAX_REQUESTS]
        self.n_migrated += symptom.n_migrated
        self.pause_seconds = max(self.pause_seconds, symptom.pause_seconds)
