"""Cluster events and the log records that contain them. The decider emits events; the reducer applies them."""

from datetime import datetime
from enum import StrEnum
from typing import Annotated, Literal

from pydantic import Field

from exo_cli.engine.core.ids import AModelName, AnId
from exo_cli.engine.core.models.weight_files import Runs, is_among
from exo_cli.engine.core.runners import RunnerStatus, Value
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.core.tasks import Task, TaskStatus
from exo_cli.engine.core.topology import Edge, NodeFacts


class DeleteReason(StrEnum):
    """The reason an instance was deleted."""

    REQUESTED = "requested"
    NODE_LOST = "node_lost"
    IDLE = "idle"
    EVICTED = "evicted"
    MOVED = "moved"  # replaced by another instance
    UNKNOWN = "unknown"  # upstream exo logs record no reason


class InstanceCreated(Value):
    """A model was placed."""

    type: Literal["InstanceCreated"] = "InstanceCreated"
    instance: Instance


class InstanceDeleted(Value):
    """An instance was deleted. Its runners shut down and its streams end."""

    type: Literal["InstanceDeleted"] = "InstanceDeleted"
    instance_id: AnId
    reason: DeleteReason = DeleteReason.REQUESTED


class KeepAliveChanged(Value):
    """An instance's idle timeout changed. A null `keep_alive_seconds` disables it."""

    type: Literal["KeepAliveChanged"] = "KeepAliveChanged"
    instance_id: AnId
    keep_alive_seconds: int | None = Field(default=None, ge=1)


class RunnerStatusUpdated(Value):
    """A runner's status changed. `RunnerShutdown` removes the runner from the state.

    `attempt` identifies the process incarnation; it is null in upstream exo logs.
    """

    type: Literal["RunnerStatusUpdated"] = "RunnerStatusUpdated"
    runner_id: AnId
    runner_status: RunnerStatus
    attempt: int | None = None


class TaskCreated(Value):
    """A task was admitted."""

    type: Literal["TaskCreated"] = "TaskCreated"
    task_id: AnId
    task: Task


class TaskStatusUpdated(Value):
    """A task's status changed. The optional fields are set when the task finishes."""

    type: Literal["TaskStatusUpdated"] = "TaskStatusUpdated"
    task_id: AnId
    task_status: TaskStatus
    tokens: int | None = None
    seconds: float | None = None
    finish_reason: str | None = None
    error_message: str | None = None


class TaskDeleted(Value):
    """A task was removed from the state. Its events remain in the log."""

    type: Literal["TaskDeleted"] = "TaskDeleted"
    task_id: AnId


class DownloadKind(StrEnum):
    """The status of a download."""

    PENDING = "DownloadPending"
    ONGOING = "DownloadOngoing"
    COMPLETED = "DownloadCompleted"
    FAILED = "DownloadFailed"


class DownloadProgress(Value):
    """The progress of a model download on one node.

    `permanent` marks a failure as not retryable. `layers` lists the available layer ranges of a partial model; it is
    null for a complete model and in older logs.
    """

    node_id: AnId
    model_id: AModelName
    kind: DownloadKind
    downloaded_bytes: int = Field(default=0, ge=0)
    total_bytes: int = Field(default=0, ge=0)
    error_message: str | None = None
    permanent: bool = False
    layers: Runs | None = None

    def serves(self, layers: range | None) -> bool:
        """Return whether the node has the files for `layers`, or for the whole model if `layers` is None."""
        if self.layers is None or layers is None:
            return self.layers is None and self.kind == DownloadKind.COMPLETED
        return is_among(layers, self.layers)

    @property
    def name(self) -> str:
        """The download's identifier in event traces and findings: `node/org/model`."""
        return f"{self.node_id}/{self.model_id}"


class NodeDownloadProgress(Value):
    """A download started, progressed, completed or failed. Emitted on change, at most once per second."""

    type: Literal["NodeDownloadProgress"] = "NodeDownloadProgress"
    download_progress: DownloadProgress


class NodeJoined(Value):
    """A node joined the cluster, or rejoined with a new incarnation."""

    type: Literal["NodeJoined"] = "NodeJoined"
    node_id: AnId
    facts: NodeFacts
    incarnation: int = Field(ge=0)


class NodeGatheredInfo(Value):
    """A node's resources or capabilities changed."""

    type: Literal["NodeGatheredInfo"] = "NodeGatheredInfo"
    node_id: AnId
    facts: NodeFacts


class NodeTimedOut(Value):
    """A node missed its heartbeat deadline or left. Its node entry, downloads and edges are removed."""

    type: Literal["NodeTimedOut"] = "NodeTimedOut"
    node_id: AnId
    reason: str = Field(default="silent", max_length=64)


class NodeCordoned(Value):
    """A node was cordoned: it receives no new instances, and existing ones migrate to other nodes.

    `ends_after_seconds` is the drain deadline, after which remaining instances are evicted; null means no deadline.
    """

    type: Literal["NodeCordoned"] = "NodeCordoned"
    node_id: AnId
    ends_after_seconds: float | None = Field(default=None, ge=0, allow_inf_nan=False)


class NodeUncordoned(Value):
    """A node became schedulable again."""

    type: Literal["NodeUncordoned"] = "NodeUncordoned"
    node_id: AnId


class TopologyEdgeCreated(Value):
    """One node became reachable from another."""

    type: Literal["TopologyEdgeCreated"] = "TopologyEdgeCreated"
    edge: Edge


class TopologyEdgeDeleted(Value):
    """One node is no longer reachable from another."""

    type: Literal["TopologyEdgeDeleted"] = "TopologyEdgeDeleted"
    edge: Edge


class TermStarted(Value):
    """A master started its term. This is the first record of every term."""

    type: Literal["TermStarted"] = "TermStarted"
    master: AnId
    cluster_id: AnId


class VotersChanged(Value):
    """The set of voting nodes changed."""

    type: Literal["VotersChanged"] = "VotersChanged"
    voters: tuple[AnId, ...]


class MajorityRequired(Value):
    """The cluster entered strict mode: it makes progress only with a quorum of voters."""

    type: Literal["MajorityRequired"] = "MajorityRequired"


class SuccessorNamed(Value):
    """A leadership transfer to a node was requested. The next term clears the request."""

    type: Literal["SuccessorNamed"] = "SuccessorNamed"
    node_id: AnId


Event = Annotated[
    InstanceCreated
    | InstanceDeleted
    | KeepAliveChanged
    | RunnerStatusUpdated
    | TaskCreated
    | TaskStatusUpdated
    | TaskDeleted
    | NodeDownloadProgress
    | NodeJoined
    | NodeGatheredInfo
    | NodeTimedOut
    | NodeCordoned
    | NodeUncordoned
    | TopologyEdgeCreated
    | TopologyEdgeDeleted
    | TermStarted
    | VotersChanged
    | SuccessorNamed
    | MajorityRequired,
    Field(discriminator="type"),
]


class By(Value):
    """The origin of an event: the submitting node and, for a command, its client, user and ID."""

    node: AnId
    client: str | None = Field(default=None, max_length=64)
    user: str | None = Field(default=None, max_length=64)
    command_id: AnId | None = None


class Record(Value):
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
