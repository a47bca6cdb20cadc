"""What goes into a replica, and what comes out.

Inputs are everything that a node hears: time, disk, peers, clients, its own runners. Effects are carried out in the
order `journal`, `vote`, `reset_log`, `records`, `messages`, `actions`, `responses`; nothing of an append is applied,
sent or answered before `Appended` (or `AppendFailed`) comes back.
"""

from dataclasses import dataclass, field
from datetime import datetime
from typing import Literal

from exo_cli.engine.core.events import DownloadProgress, Record
from exo_cli.engine.core.protocol.commands import Submission
from exo_cli.engine.core.protocol.log_format import Header
from exo_cli.engine.core.protocol.messages import Answer, Envelope, Message, Vote
from exo_cli.engine.core.runners import RunnerStatus
from exo_cli.engine.core.scheduler.planner import Action, CancelDownload
from exo_cli.engine.core.tasks import GenerationTask
from exo_cli.engine.core.topology import NodeFacts


@dataclass(frozen=True, slots=True)
class Now:
    """The time: `seconds` of a clock that never steps back, and the wall clock for what people read."""

    seconds: float
    at: datetime


@dataclass(frozen=True, slots=True)
class Tick:
    """Time has passed."""


@dataclass(frozen=True, slots=True)
class Appended:
    """Records up to this index are durable."""

    last_index: int


@dataclass(frozen=True, slots=True)
class AppendFailed:
    """They are not, and the file is as it was."""

    error: str


@dataclass(frozen=True, slots=True)
class CommandSubmitted:
    """A client of this node asks for something; `reply_to` is answered exactly once."""

    submission: Submission
    reply_to: object
    timeout_seconds: float = 10.0


@dataclass(frozen=True, slots=True)
class MessageReceived:
    """A published message."""

    envelope: Envelope


@dataclass(frozen=True, slots=True)
class RequestReceived:
    """A request of another node; `reply_to` gets exactly one SendResponse."""

    envelope: Envelope
    reply_to: object


@dataclass(frozen=True, slots=True)
class ResponseReceived:
    """The answer to a SendRequest (None: none came)."""

    request_id: int
    envelope: Envelope | None
    error: str = ""


@dataclass(frozen=True, slots=True)
class RunnerChanged:
    """A runner process of this node reports."""

    runner_id: str
    attempt: int
    status: RunnerStatus


@dataclass(frozen=True, slots=True)
class DownloadChanged:
    """A download of this node moved."""

    progress: DownloadProgress


@dataclass(frozen=True, slots=True)
class FactsChanged:
    """This machine looks different now."""

    facts: NodeFacts


@dataclass(frozen=True, slots=True)
class TaskAdmitted:
    """A task for a runner of this node. `is_owner`: this node is rank 0's, it owns the history."""

    task: GenerationTask
    is_owner: bool


@dataclass(frozen=True, slots=True)
class TaskCancelled:
    """Somebody no longer wants it."""

    task_id: str


@dataclass(frozen=True, slots=True)
class TaskEnded:
    """The task reached its terminal status, with its counts."""

    task: GenerationTask


@dataclass(frozen=True, slots=True)
class PeersDiscovered:
    """Where nodes with this one's secret say that they are, all that were heard of late. The first one may be empty:
    then it says no more than that they are listened for.
    """

    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class PeersRestored:
    """Where other nodes of this cluster were before this start."""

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
    | TaskAdmitted
    | TaskCancelled
    | TaskEnded
    | PeersDiscovered
    | PeersRestored
)


@dataclass(frozen=True, slots=True)
class Publish:
    """To whoever follows."""

    topic: Literal["events", "gossip"]
    message: Message


@dataclass(frozen=True, slots=True)
class SendRequest:
    """To one node; its answer comes back as ResponseReceived."""

    request_id: int
    address: str
    message: Message
    timeout_seconds: float


@dataclass(frozen=True, slots=True)
class SendResponse:
    """To the node that asked."""

    reply_to: object
    message: Message


@dataclass(frozen=True, slots=True)
class Subscribe:
    """Begin (or stop) to hear a topic of a node."""

    address: str
    topic: Literal["events", "gossip"]
    enabled: bool = True


@dataclass(frozen=True, slots=True)
class EndTask:
    """A task cannot go on: its stream gets its terminal frame now."""

    task_id: str
    code: str
    error: str


@dataclass(frozen=True, slots=True)
class ClientResponse:
    """To a client of this node."""

    reply_to: object
    result: Answer


@dataclass(frozen=True, slots=True)
class JournalEntry:
    """For the journal: what never reaches the log (refusals, changes of master), and counts."""

    kind: str
    fields: dict[str, object] = field(default_factory=dict[str, object])


@dataclass(frozen=True, slots=True)
class StopNode:
    """This node must not go on: what is wrong, and what to run instead."""

    reason: str
    hint: str


@dataclass(slots=True)
class Effects:
    """What a step asks for. When the disk does not take the vote, nothing that rests on it is done.

    `stop` comes last: the node ends its streams and runners, and goes.
    """

    journal: list[JournalEntry] = field(default_factory=list[JournalEntry])
    vote: Vote | None = None
    reset_log: Header | None = None
    records: list[Record] = field(default_factory=list[Record])
    messages: list[Publish | SendRequest | SendResponse | Subscribe] = field(
        default_factory=list[Publish | SendRequest | SendResponse | Subscribe]
    )
    actions: list[Action | CancelDownload | EndTask] = field(default_factory=list[Action | CancelDownload | EndTask])
    responses: list[ClientResponse] = field(default_factory=list[ClientResponse])
    stop: StopNode | None = None
