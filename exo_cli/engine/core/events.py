"""Cluster events and the log records that contain them. The decider emits events; the reducer applies them."""

from datetime import datetime
from enum import StrEnum
from typing import Annotated, Literal

from pydantic import Field

from exo_cli.engine.core.declaration import Declaration, Group, PendingReason, Source
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.fallbacks import Fallback
from exo_cli.engine.core.health import Condition
from exo_cli.engine.core.ids import Identifier, ModelName
from exo_cli.engine.core.instance import Instance, Placement, Tuning
from exo_cli.engine.core.lib.frozen import FrozenModel, SparseModel, stored_as
from exo_cli.engine.core.memory_limits import MemoryLimit
from exo_cli.engine.core.model_spec import Constraints, ModelSpec
from exo_cli.engine.core.models.weight_files import LayerRanges, is_covered_by
from exo_cli.engine.core.runners import RunnerStatus
from exo_cli.engine.core.tasks import RequestTiming, Task, TaskStatus
from exo_cli.engine.core.topology import Edge, NodeFacts


class DeleteReason(StrEnum):
    """The reason an instance was deleted."""

    REQUESTED = "requested"
    NODE_LOST = "node_lost"
    IDLE = "idle"
    STOPPED = "stopped"  # unloaded by a user
    EVICTED = "evicted"
    PARKED = "parked"  # its node runs on demand, and has started or stopped
    MOVED = "moved"  # replaced by another instance
    DRAINED = "drained"  # requested, and carried out once its requests had finished
    FAILED = "failed"  # it could not start with the context of a request, or upstream exo gave up starting it
    UNKNOWN = "unknown"  # older upstream exo logs record no reason

    @property
    def is_requested(self) -> bool:
        """Whether a user ended the placement, which must therefore never return."""
        return self in {DeleteReason.REQUESTED, DeleteReason.DRAINED}

    @property
    def cancels_requests(self) -> bool:
        """Whether a user wants the instance gone now, so that its requests do not continue elsewhere."""
        return self in {DeleteReason.REQUESTED, DeleteReason.STOPPED}


class ReplicaEvent(FrozenModel):
    """An event about replicas. One that `is_implicit` is from format 10 or older, where it could change a declaration.

    Its fields `source`, `constraints` and `is_declared` belong to those formats too. See `protocol.implicit_revisions`.
    """

    type: str  # This keeps the type first in JSON, where readers look for it.
    is_implicit: bool = False


class InstanceCreated(ReplicaEvent):
    """A replica got an instance.

    A new replica takes the place of the absent one `absent_id`, or else joins the group of `spec`, by default its own.
    """

    type: Literal["InstanceCreated"] = "InstanceCreated"
    instance: Instance
    absent_id: Identifier | None = None
    spec: ModelSpec | None = None
    source: Source = Source.REQUEST


class ModelsDeclared(ReplicaEvent):
    """The owner declared these models, all at once, and the replicas of `obsolete_ids` are to end.

    Each declaration has a revision and the groups for it. After a partition merge, it also has the merged history.
    """

    type: Literal["ModelsDeclared"] = "ModelsDeclared"
    declarations: tuple[Declaration, ...]
    obsolete_ids: tuple[Identifier, ...] = ()


class RevisionFailed(FrozenModel):
    """The master marked these revisions of a model. `groups` implement the newest one that is left."""

    type: Literal["RevisionFailed"] = "RevisionFailed"
    model_id: ModelName
    numbers: tuple[int, ...]
    error_message: str
    groups: tuple[Group, ...]
    obsolete_ids: tuple[Identifier, ...] = ()


class RolloutUpdated(ReplicaEvent):
    """A model's rollout was blocked, or changed its plan. The fields are those of its `Declaration`.

    An unloaded replica among `wanted_ids` is to be loaded. Only format 9 has an `error_message`.
    """

    type: Literal["RolloutUpdated"] = "RolloutUpdated"
    model_id: ModelName
    wanted_ids: tuple[Identifier, ...] = ()
    obsolete_ids: tuple[Identifier, ...] = ()
    bridge_id: Identifier | None = None
    obstacle: str | None = None
    error_message: str | None = None


class InstanceDeleted(ReplicaEvent):
    """An instance was deleted. Its streams end and its runners leave the state.

    With `is_paused`, the processes stay loaded; see `core.scheduler.pause`. With `awaits_nodes`, a replica that may not
    be rescheduled waits for its own nodes.
    """

    type: Literal["InstanceDeleted"] = "InstanceDeleted"
    instance_id: Identifier
    reason: DeleteReason = DeleteReason.REQUESTED
    is_paused: bool = False
    awaits_nodes: bool = False

    def leaves_pending(self, spec: ModelSpec) -> bool:
        """Return whether the instance's replica, which has `spec`, waits for another instance."""
        return self.is_paused or self.awaits_nodes or (self.reason is DeleteReason.NODE_LOST and spec.reschedule)


class InstanceTerminating(FrozenModel):
    """An instance takes no new requests. Once it is idle, it is deleted and its placement ends."""

    type: Literal["InstanceTerminating"] = "InstanceTerminating"
    instance_id: Identifier


class PlacementAdopted(ReplicaEvent):
    """An instance was amended without a reload, as with a pin. Only an implicit event has a `spec`."""

    type: Literal["PlacementAdopted"] = "PlacementAdopted"
    instance_id: Identifier
    placement: Placement
    constraints: Constraints | None = None
    spec: ModelSpec | None = None
    source: Source | None = None


class PlacementBlocked(FrozenModel):
    """A pending placement could not be rescheduled. `missing_bytes` is the memory shortfall or the download size."""

    type: Literal["PlacementBlocked"] = "PlacementBlocked"
    placement_id: Identifier
    reason: PendingReason
    missing_bytes: int = Field(default=0, ge=0)
    ends_pause: bool = False


class PlacementRestored(ReplicaEvent):
    """A replica from the losing side of a partition became pending. `spec` is as in `InstanceCreated`.

    If its last `instance` is still serving, `incarnations` has those of its nodes, and the placement is paused.
    """

    type: Literal["PlacementRestored"] = "PlacementRestored"
    instance: Instance
    spec: ModelSpec | None = None
    source: Source = Source.REQUEST
    incarnations: tuple[int, ...] = ()


class PlacementDeleted(ReplicaEvent):
    """A placement without an instance ended. Any other placement ends with the `InstanceDeleted` of its instance."""

    type: Literal["PlacementDeleted"] = "PlacementDeleted"
    placement_id: Identifier
    reason: DeleteReason = DeleteReason.REQUESTED


class RecoveryAction(StrEnum):
    """What becomes of a failed instance."""

    RESTART = "restart"
    REPLACE = "replace"  # the records that follow create another instance and delete this one
    STOP = "stop"


class RecoveryDecided(FrozenModel):
    """The master decided about an instance that failed on `node_id`, and learned `limits`; see `scheduler.recovery`.

    With `dropped_drafts`, the replacement lacks those default drafts. `cause` is null if they were only slow.
    """

    type: Literal["RecoveryDecided"] = "RecoveryDecided"
    instance_id: Identifier
    node_id: Identifier
    cause: FailureCause | None = None
    action: RecoveryAction
    limits: tuple[MemoryLimit, ...] = ()
    dropped_drafts: Annotated[Fallback | None, stored_as("dropped_head")] = None


class KeepAliveChanged(ReplicaEvent):
    """An instance's idle timeout changed; null disables it."""

    type: Literal["KeepAliveChanged"] = "KeepAliveChanged"
    instance_id: Identifier
    keep_alive_seconds: int | None = Field(default=None, ge=1)
    is_declared: bool = False


class InstancesYielding(FrozenModel):
    """Exactly these instances now take no new requests, so that a queued model can evict them."""

    type: Literal["InstancesYielding"] = "InstancesYielding"
    instance_ids: tuple[Identifier, ...]


class TuningSaved(FrozenModel):
    """Later placements of a model on these nodes get these options by default."""

    type: Literal["TuningSaved"] = "TuningSaved"
    tuning: Tuning


class RunnerStatusUpdated(FrozenModel):
    """A runner's status changed. `RunnerShutdown` removes the runner from the state.

    `attempt` identifies the process incarnation; it is null in upstream exo logs.
    """

    type: Literal["RunnerStatusUpdated"] = "RunnerStatusUpdated"
    runner_id: Identifier
    runner_status: RunnerStatus
    attempt: int | None = None


class TaskCreated(FrozenModel):
    """A task was admitted."""

    type: Literal["TaskCreated"] = "TaskCreated"
    task_id: Identifier
    task: Task


class TaskStatusUpdated(SparseModel):
    """A task's status changed. The optional fields are set when the task finishes.

    `is_runner_fault` marks a failure that was the runner's and not the request's, so the runner must stop serving.
    Requests that were in flight together fail together, and may be logged before the runner's status.
    """

    type: Literal["TaskStatusUpdated"] = "TaskStatusUpdated"
    task_id: Identifier
    task_status: TaskStatus
    tokens: int | None = None
    seconds: float | None = None
    finish_reason: str | None = None
    error_message: str | None = None
    timing: RequestTiming | None = None
    is_runner_fault: bool = False


class TaskDeleted(FrozenModel):
    """A task was removed from the state. Its events remain in the log."""

    type: Literal["TaskDeleted"] = "TaskDeleted"
    task_id: Identifier


class DownloadKind(StrEnum):
    """The status of a download."""

    PENDING = "DownloadPending"
    ONGOING = "DownloadOngoing"
    COMPLETED = "DownloadCompleted"
    FAILED = "DownloadFailed"


class DownloadProgress(FrozenModel):
    """The progress of a model download on one node.

    `permanent` marks a failure as not retryable. `layers` lists the available layer ranges of a partial model; it is
    null for a complete model and in older logs. `missing_disk_bytes` is set if the files do not fit on the disk.
    `damaged_files` names the first files that are fetched again because they were deleted or corrupt.
    A failure has a `cause` and its `path` if a model that cannot be downloaded is missing, unreadable or has changed.
    """

    node_id: Identifier
    model_id: ModelName
    kind: DownloadKind
    downloaded_bytes: int = Field(default=0, ge=0)
    total_bytes: int = Field(default=0, ge=0)
    error_message: str | None = None
    permanent: bool = False
    layers: LayerRanges | None = None
    missing_disk_bytes: int = 0
    damaged_files: tuple[str, ...] = ()
    cause: FailureCause | None = None
    path: str | None = None

    def has_layers(self, layers: range | None) -> bool:
        """Return whether the node has the files for `layers`, or for the whole model if `layers` is None."""
        if self.layers is None or layers is None:
            return self.layers is None and self.kind == DownloadKind.COMPLETED
        return is_covered_by(layers, self.layers)

    @property
    def name(self) -> str:
        """The download's identifier in event traces and findings: `node/org/model`."""
        return f"{self.node_id}/{self.model_id}"


class NodeDownloadProgress(FrozenModel):
    """A download started, progressed, completed or failed. Emitted on change, at most once per second."""

    type: Literal["NodeDownloadProgress"] = "NodeDownloadProgress"
    download_progress: DownloadProgress


class NodeJoined(FrozenModel):
    """A node joined the cluster, or rejoined with a new incarnation. `roster` is added to the state's."""

    type: Literal["NodeJoined"] = "NodeJoined"
    node_id: Identifier
    facts: NodeFacts
    incarnation: int = Field(ge=0)
    roster: dict[Identifier, int] = Field(default_factory=dict[str, int])


class NodeGatheredInfo(FrozenModel):
    """A node's resources or capabilities changed."""

    type: Literal["NodeGatheredInfo"] = "NodeGatheredInfo"
    node_id: Identifier
    facts: NodeFacts


class NodeTimedOut(FrozenModel):
    """A node missed its heartbeat deadline or left. Its node entry, downloads and edges are removed.

    `reason` is `silent`, `stopped` (it had announced its shutdown), `left`, `impaired` (by a logged condition), or
    `retired` (it was lost earlier, and will not return).
    """

    type: Literal["NodeTimedOut"] = "NodeTimedOut"
    node_id: Identifier
    reason: str = Field(default="silent", max_length=64)


class NodeRefused(FrozenModel):
    """The record's author, which uses `own_protocol`, ignores a node of another `protocol`. The state is unchanged."""

    type: Literal["NodeRefused"] = "NodeRefused"
    node_id: Identifier
    protocol: int
    own_protocol: int


class NodeCordoned(FrozenModel):
    """A node was cordoned: it receives no new instances, and existing ones migrate to other nodes.

    `ends_after_seconds` is the drain deadline, after which remaining instances are evicted; null means no deadline.
    `generation` goes into the state's `cordon_generations`.
    """

    type: Literal["NodeCordoned"] = "NodeCordoned"
    node_id: Identifier
    ends_after_seconds: float | None = Field(default=None, ge=0, allow_inf_nan=False)
    generation: int = 0


class NodeUncordoned(FrozenModel):
    """A node became schedulable again. `resets_limits` also drops its learned memory limits."""

    type: Literal["NodeUncordoned"] = "NodeUncordoned"
    node_id: Identifier
    resets_limits: bool = False
    generation: int = 0


class ConditionRaised(FrozenModel):
    """A node observed an impairment; see `core.health`."""

    type: Literal["ConditionRaised"] = "ConditionRaised"
    condition: Condition

    @property
    def node_id(self) -> str:
        return self.condition.node_id


class ConditionCleared(FrozenModel):
    """An impairment ended, or the node that observed it was lost."""

    type: Literal["ConditionCleared"] = "ConditionCleared"
    condition: Condition

    @property
    def node_id(self) -> str:
        return self.condition.node_id


class TopologyEdgeCreated(FrozenModel):
    """A link was probed for the first time or changed materially. This replaces any edge with the same address."""

    type: Literal["TopologyEdgeCreated"] = "TopologyEdgeCreated"
    edge: Edge


class TopologyEdgeDeleted(FrozenModel):
    """A link no longer exists."""

    type: Literal["TopologyEdgeDeleted"] = "TopologyEdgeDeleted"
    edge: Edge


class TermStarted(FrozenModel):
    """A master started its term. This is the first record of every term.

    A takeover makes the master the only voter at once, because a crash may cut off the `VotersChanged` that follows.
    """

    type: Literal["TermStarted"] = "TermStarted"
    master: Identifier
    cluster_id: Identifier
    is_takeover: bool = False


class VotersChanged(FrozenModel):
    """The set of voting nodes changed."""

    type: Literal["VotersChanged"] = "VotersChanged"
    voters: tuple[Identifier, ...]


class MajorityRequired(FrozenModel):
    """The cluster entered strict mode: it makes progress only with a quorum of voters."""

    type: Literal["MajorityRequired"] = "MajorityRequired"


class SuccessorNamed(FrozenModel):
    """A leadership transfer to a node was requested. The next term clears the request."""

    type: Literal["SuccessorNamed"] = "SuccessorNamed"
    node_id: Identifier


Event = Annotated[
    InstanceCreated
    | InstanceDeleted
    | InstanceTerminating
    | KeepAliveChanged
    | InstancesYielding
    | ModelsDeclared
    | RevisionFailed
    | RolloutUpdated
    | TuningSaved
    | PlacementAdopted
    | PlacementBlocked
    | PlacementRestored
    | PlacementDeleted
    | RecoveryDecided
    | RunnerStatusUpdated
    | TaskCreated
    | TaskStatusUpdated
    | TaskDeleted
    | NodeDownloadProgress
    | NodeJoined
    | NodeGatheredInfo
    | NodeTimedOut
    | NodeRefused
    | NodeCordoned
    | NodeUncordoned
    | ConditionRaised
    | ConditionCleared
    | TopologyEdgeCreated
    | TopologyEdgeDeleted
    | TermStarted
    | VotersChanged
    | SuccessorNamed
    | MajorityRequired,
    Field(discriminator="type"),
]


class By(FrozenModel):
    """The origin of an event: the submitting node and, for a command, its client, user and ID."""

    node: Identifier
    client: str | None = Field(default=None, max_length=64)
    user: str | None = Field(default=None, max_length=64)
    command_id: Identifier | None = None


class Record(FrozenModel):
    """A log entry: an event with its `index` (contiguous from 0) and the `term` of the master that appended it.

    `cause` is the index of the record that led to this one. `at` is the master's wall-clock time; it can go backward
    when the master changes, so it is never used for ordering.
    """

    index: int = Field(ge=0)
    term: int = Field(ge=0)
    at: datetime
    by: By
    cause: int | None = None
    event: Event
