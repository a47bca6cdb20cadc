"""Inputs and effects of the replica state machine.

Inputs come from the clock, disk, peers, clients and local runners. Effects are executed in the order `journal`, `vote`,
`reset_log`, `records`, `messages`, `actions`, `responses`. A record is not applied, published or acknowledged until
`Appended` confirms that it is durable.
"""

from dataclasses import dataclass, field
from datetime import datetime
from typing import Literal

from exo_cli.engine.core.events import DownloadProgress, Record
from exo_cli.engine.core.health import Condition
from exo_cli.engine.core.protocol.commands import Submission
from exo_cli.engine.core.protocol.log_format import SegmentHeader
from exo_cli.engine.core.protocol.messages import CommandResult, Envelope, LogRepair, Message, Vote
from exo_cli.engine.core.runners import RunnerStatus
from exo_cli.engine.core.scheduler.planner import Action, CancelDownload
from exo_cli.engine.core.scheduler.runner_reconciler import EndTask
from exo_cli.engine.core.tasks import GenerationTask
from exo_cli.engine.core.topology import NodeFacts


@dataclass(frozen=True, slots=True)
class Now:
    """The current time: monotonic `seconds` for timeouts, and wall-clock `at` for timestamps."""

    seconds: float
    at: datetime


@dataclass(frozen=True, slots=True)
class Tick:
    """A periodic timer input that drives timeouts, retries and heartbeats."""


@dataclass(frozen=True, slots=True)
class Appended:
    """Records up to this index are durable."""

    last_index: int


@dataclass(frozen=True, slots=True)
class AppendFailed:
    """The pending records could not be written. The log file is unchanged."""

    error: str


@dataclass(frozen=True, slots=True)
class CommandSubmitted:
    """A local client submitted a command. `reply_to` gets exactly one `ClientResponse`."""

    submission: Submission
    reply_to: object
    timeout_seconds: float = 10.0


@dataclass(frozen=True, slots=True)
class MessageReceived:
    """A message arrived on a subscribed topic."""

    envelope: Envelope


@dataclass(frozen=True, slots=True)
class RequestReceived:
    """A peer sent a request. `reply_to` gets exactly one `SendResponse`."""

    envelope: Envelope
    reply_to: object


@dataclass(frozen=True, slots=True)
class ResponseReceived:
    """A `SendRequest` completed. `envelope` is None if it failed or timed out."""

    request_id: int
    envelope: Envelope | None
    error: str = ""


@dataclass(frozen=True, slots=True)
class RunnerChanged:
    """A local runner process reported its status."""

    runner_id: str
    attempt: int
    status: RunnerStatus


@dataclass(frozen=True, slots=True)
class DownloadChanged:
    """A local download progressed or ended."""

    progress: DownloadProgress


@dataclass(frozen=True, slots=True)
class FactsChanged:
    """This node's hardware or address facts changed."""

    facts: NodeFacts


@dataclass(frozen=True, slots=True)
class ConditionsChanged:
    """These are all the conditions that this node's monitors now report."""

    conditions: tuple[Condition, ...]


@dataclass(frozen=True, slots=True)
class AddressChanged:
    """This node is now reachable at another address."""

    address: str


@dataclass(frozen=True, slots=True)
class TaskAdmitted:
    """A task was admitted for a local runner. `is_owner` is true on rank 0's node, which reports it to the log."""

    task: GenerationTask
    is_owner: bool


@dataclass(frozen=True, slots=True)
class TransfersChanged:
    """These local instances are sending prefixes to others, and count as busy until they are done."""

    instance_ids: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class TaskCancelled:
    """Cancellation of a task was requested."""

    task_id: str


@dataclass(frozen=True, slots=True)
class TaskEnded:
    """A task reached a terminal status. `task` includes its token counts."""

    task: GenerationTask


@dataclass(frozen=True, slots=True)
class PeersDiscovered:
    """The addresses of all recently discovered nodes that share the cluster secret.

    The first such input may be empty, which signals only that discovery is enabled.
    """

    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class PeersRestored:
    """The peer addresses saved by this node's previous run."""

    addresses: tuple[str, ...]


Input = (
    Tick
    | Appended
    | AppendFailed
    | CommandSubmitted
    | MessageReceived
    | RequestReceived
    | ResponseReceived
    | RunnerChanged
    | DownloadChanged
    | FactsChanged
    | ConditionsChanged
    | AddressChanged
    | TaskAdmitted
    | TaskCancelled
    | TransfersChanged
    | TaskEnded
    | PeersDiscovered
    | PeersRestored
)


@dataclass(frozen=True, slots=True)
class Publish:
    """Publish a message to the subscribers of a topic."""

    topic: Literal["events", "gossip"]
    message: Message


@dataclass(frozen=True, slots=True)
class SendRequest:
    """Send a request to one peer. The result arrives as `ResponseReceived`."""

    request_id: int
    address: str
    message: Message
    timeout_seconds: float


@dataclass(frozen=True, slots=True)
class SendResponse:
    """Respond to a peer's request."""

    reply_to: object
    message: Message


@dataclass(frozen=True, slots=True)
class Subscribe:
    """Subscribe to a peer's topic, or unsubscribe if `enabled` is false."""

    address: str
    topic: Literal["events", "gossip"]
    enabled: bool = True


@dataclass(frozen=True, slots=True)
class ClientResponse:
    """Return the result of a command to a local client."""

    reply_to: object
    result: CommandResult


@dataclass(frozen=True, slots=True)
class JournalEntry:
    """A diagnostic that is not in the event log, such as a rejection, a role change or a dropped message."""

    kind: str
    fields: dict[str, object] = field(default_factory=dict[str, object])


@dataclass(frozen=True, slots=True)
class StopNode:
    """Shut the node down with a fatal error and a hint."""

    reason: str
    hint: str


@dataclass(slots=True)
class Effects:
    """The I/O requested by one step. If the vote cannot be persisted, effects that depend on it are skipped.

    `log_repair` accompanies `reset_log` if a prefix of the log can be kept.
    `stop` is executed last: the node ends its streams and runners, then exits.
    """

    journal: list[JournalEntry] = field(default_factory=list[JournalEntry])
    vote: Vote | None = None
    reset_log: SegmentHeader | None = None
    log_repair: LogRepair | None = None
    records: list[Record] = field(default_factory=list[Record])
    messages: list[Publish | SendRequest | SendResponse | Subscribe] = field(default_factory=list)
    actions: list[Action | CancelDownload | EndTask] = field(default_factory=list[Action | CancelDownload | EndTask])
    responses: list[ClientResponse] = field(default_factory=list[ClientResponse])
    stop: StopNode | None = None
