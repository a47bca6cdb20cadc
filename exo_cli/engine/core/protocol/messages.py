"""Peer messages and their wire encoding.

Every `Message` travels in an `Envelope`. A message that is malformed, belongs to another cluster or uses another
protocol version is rejected whole. The `type` tags are part of the wire format and may differ from the class names.
"""

import json
from typing import Annotated, Literal, cast

from pydantic import Field, ValidationError

from exo_cli.engine.core.chunks import STREAMS_AT_ONCE, Frame
from exo_cli.engine.core.errors import first_problem
from exo_cli.engine.core.ids import AModelName, AnId
from exo_cli.engine.core.protocol.commands import Submission
from exo_cli.engine.core.protocol.model_sharing import Doing
from exo_cli.engine.core.runners import Value, changed
from exo_cli.engine.core.tasks import GenerationKind, GenerationParams
from exo_cli.engine.core.topology import NodeFacts

PROTOCOL = 1
HINT_CHARACTERS = 8000  # fits a command with a path or a hundred node names
BUSY_TOLD = MISSES_TOLD = 1024
WAIT_SECONDS = 5.0  # the longest delay that a sender may request between file chunks
_END = b"\0"  # separates JSON from a binary payload; NUL never occurs in JSON


class Hello(Value):
    """A request to join or rejoin a cluster.

    `term` is the latest term that the sender participates in. See `PeerHeartbeat` for `leads` and `since`.
    """

    type: Literal["Hello"] = "Hello"
    address: str = Field(max_length=256)
    facts: NodeFacts
    term: int = -1
    leads: int = 0
    since: int = -1


class Welcome(Value):
    """The response to `Hello`: the current master, its address and the known peers (node ID -> address)."""

    type: Literal["Welcome"] = "Welcome"
    cluster_id: AnId
    master: AnId
    master_address: str = Field(max_length=256)
    term: int
    head: int
    peers: dict[str, str] = Field(default_factory=dict)
    stays: bool | None = None  # tells another cluster's master that this cluster will not merge into it


class Refusal(Value):
    """A rejection sent to a peer: a stable code, a one-line reason and a hint."""

    type: Literal["Refusal"] = "Refusal"
    code: str = Field(max_length=64)
    reason: str = Field(max_length=2000)
    hint: str | None = Field(default=None, max_length=HINT_CHARACTERS)
    exit_code: int = 1
    details: dict[str, object] = Field(default_factory=dict)


class GetSnapshot(Value):
    """A request for the state at the head of the log."""

    type: Literal["GetSnapshot"] = "GetSnapshot"


class Snapshot(Value):
    """The state at (term, index), and its hash."""

    type: Literal["Snapshot"] = "Snapshot"
    index: int
    term: int
    state: dict[str, object]
    state_hash: str


class GetTail(Value):
    """A request for the records from `first_index` on. `previous_term` is the term of the sender's preceding record."""

    type: Literal["GetTail"] = "GetTail"
    first_index: int = Field(ge=0)
    previous_term: int


class Tail(Value):
    """The requested log lines (empty if the follower is up to date), with the master's head index and term.

    `snapshot_needed` means that the follower cannot catch up from the master's log.
    """

    type: Literal["Tail"] = "Tail"
    lines: tuple[str, ...] = ()
    head: int
    term: int = -1
    snapshot_needed: bool = False


class Submit(Value):
    """An ordered batch of commands for the master of `term`."""

    type: Literal["Submit"] = "Submit"
    term: int
    submissions: tuple[Submission, ...] = Field(max_length=256)


class Vote(Value):
    """A node's most recent vote. It is persisted before it is sent."""

    term: int = -1
    candidate: str = Field(default="", max_length=128)


class AskVote(Value):
    """A candidate's request for a vote in `term`, with its last log position. `trial` marks a pre-vote."""

    type: Literal["AskVote"] = "AskVote"
    term: int
    last_term: int
    last_index: int
    trial: bool


class Voted(Value):
    """The response to a `VoteRequest`. `taken` is the latest term that the voter participates in."""

    type: Literal["Voted"] = "Voted"
    term: int
    trial: bool
    granted: bool
    taken: int = -1


class Answer(Value):
    """The result of a submission: committed at `index`, rejected, or unknown (retry with the same ID).

    `replicated` means that the result survives the loss of any one node. It is false if there are no followers or they
    did not acknowledge in time.
    """

    type: Literal["Answer"] = "Answer"
    command_id: AnId
    status: Literal["committed", "refused", "unknown"]
    index: int | None = None
    subject: str | None = None
    changed: str = "unchanged"
    replicated: bool = True
    refusal: Refusal | None = None


class Answers(Value):
    """The results of a `SubmitRequest`, in submission order."""

    type: Literal["Answers"] = "Answers"
    answers: tuple[Answer, ...]


class Batch(Value):
    """Consecutive committed log lines, published by the master to its followers."""

    type: Literal["Batch"] = "Batch"
    term: int
    lines: tuple[str, ...]


class Heartbeat(Value):
    """The master's heartbeat: its head index and, periodically, the state hash at `hash_index`.

    `held` is the highest index replicated to every live node.
    """

    type: Literal["Heartbeat"] = "Heartbeat"
    term: int
    master: AnId
    head: int
    held: int = -1
    hash_index: int | None = None
    state_hash: str | None = None


class Pulse(Value):
    """The heartbeat that every node publishes: its address, log position and load.

    Attributes:
        leads: If the sender is master, the number of nodes that follow it, including itself; otherwise 0.
        since: The term in which the sender became master.
        busy: The instances with running requests for which the sender is rank 0, or None if there are none.
        misses: The nodes that the sender receives no heartbeats from, or that have lost contact with the master.
    """

    type: Literal["Pulse"] = "Pulse"
    address: str = Field(max_length=256)
    term: int
    head: int
    memory_available_bytes: int = 0
    open_streams: int = 0
    leads: int = 0
    since: int = -1
    busy: tuple[AnId, ...] | None = Field(default=None, max_length=BUSY_TOLD)
    misses: tuple[AnId, ...] = Field(default=(), max_length=MISSES_TOLD)


class Control(Value):
    """A control RPC from the CLI to a remote node."""

    type: Literal["Control"] = "Control"
    method: str = Field(max_length=64)
    params: dict[str, object] = Field(default_factory=dict)


class ControlReply(Value):
    """The response to a `ControlRequest`: a result, or a stream to read with `PollRequest`."""

    type: Literal["ControlReply"] = "ControlReply"
    result: dict[str, object] | None = None
    stream_id: str | None = None


class OpenChat(Value):
    """A request for rank 0's node to admit a chat or image task. The output is read with `PollRequest`."""

    type: Literal["OpenChat"] = "OpenChat"
    task_id: AnId
    instance_id: AnId
    params: GenerationParams
    client: str | None = Field(default=None, max_length=64)


class Admit(Value):
    """A notification from rank 0's node to another rank's node that a task was queued.

    Each message admits one more task on the receiver. Rank 0 determines the execution order for all ranks.
    """

    type: Literal["Admit"] = "Admit"
    task_id: AnId
    instance_id: AnId
    kind: GenerationKind = "TextGeneration"


class CancelChat(Value):
    """A request to cancel a task. Unknown IDs are ignored."""

    type: Literal["CancelChat"] = "CancelChat"
    task_id: AnId


class Next(Value):
    """A long poll, of up to `wait_seconds`, for the frames after a given sequence number in each stream.

    Polling after n acknowledges all frames up to n, which provides both backpressure and retransmission.
    """

    type: Literal["Next"] = "Next"
    after: dict[str, int] = Field(max_length=STREAMS_AT_ONCE)
    wait_seconds: float = Field(default=1.0, ge=0, le=30)


class Frames(Value):
    """New frames by stream ID. `unknown` lists the streams that do not exist or have expired."""

    type: Literal["Frames"] = "Frames"
    frames: dict[str, tuple[Frame, ...]] = Field(default_factory=dict)
    control: dict[str, tuple[dict[str, object], ...]] = Field(default_factory=dict)
    unknown: tuple[str, ...] = ()


class GetModel(Value):
    """A request for the files that a peer has of a model commit.

    `waits` means that the sender could download them from the hub itself.
    """

    type: Literal["GetModel"] = "GetModel"
    model_id: AModelName
    commit: AnId
    waits: bool = True


class ModelParts(Value):
    """A peer's manifest for a model commit, with the bytes available per file (`here`) and its status (`doing`).

    `layers` is the half-open range that the peer is downloading, or None for all layers.
    """

    type: Literal["ModelParts"] = "ModelParts"
    doing: Doing = "nothing"
    layers: tuple[int, int] | None = None
    manifest: dict[str, object] = Field(default_factory=dict)
    here: dict[str, int] = Field(default_factory=dict)


class GetPiece(Value):
    """A request for a chunk of a model file at byte offset `start`."""

    type: Literal["GetPiece"] = "GetPiece"
    model_id: AModelName
    commit: AnId
    file: str = Field(max_length=256)
    start: int = Field(ge=0)


class Piece(Value):
    """A chunk of a file, empty if no more is available. The receiver waits `wait_seconds` before its next request.

    `content` follows the JSON as raw bytes; embedding it would make encoding and decoding ten times slower.
    """

    type: Literal["Piece"] = "Piece"
    wait_seconds: float = Field(default=0.0, ge=0, le=WAIT_SECONDS)
    content: bytes = Field(default=b"", exclude=True)


class Fine(Value):
    """An empty success response."""

    type: Literal["Fine"] = "Fine"


Message = Annotated[
    Hello
    | Welcome
    | Refusal
    | GetSnapshot
    | Snapshot
    | GetTail
    | Tail
    | AskVote
    | Voted
    | Submit
    | Answers
    | Batch
    | Heartbeat
    | Pulse
    | Control
    | ControlReply
    | OpenChat
    | Admit
    | CancelChat
    | Next
    | Frames
    | GetModel
    | ModelParts
    | GetPiece
    | Piece
    | Fine,
    Field(discriminator="type"),
]


class Envelope(Value):
    """A peer message with its sender's identity. `cluster` is empty only in a new node's `Hello` and its responses."""

    v: int = PROTOCOL
    cluster: str = Field(default="", max_length=64)
    source: AnId
    incarnation: int = 0
    version: str = Field(default="", max_length=64)
    body: Message


class ForeignMessageError(ValueError):
    """A received message must be dropped. `reason` is the name of the drop counter."""

    def __init__(self, reason: str, detail: str = "") -> None:
        """Create an error from a counter name and an optional description."""
        super().__init__(f"{reason}: {detail}" if detail else reason)
        self.reason = reason


def pack(envelope: Envelope) -> bytes:
    """Serialize an envelope as JSON, followed by the binary payload for a `FileChunk`."""
    json_bytes = envelope.model_dump_json(exclude_none=True).encode()
    return json_bytes + _END + envelope.body.content if isinstance(envelope.body, Piece) else json_bytes


def unpack(payload: bytes) -> Envelope:
    """Parse and validate a serialized envelope.

    Raises:
        InvalidMessageError: `protocol` (version mismatch) or `malformed`.
    """
    json_bytes, separator, content = payload.partition(_END)
    try:
        envelope = Envelope.model_validate_json(json_bytes)
    except ValidationError as error:
        raise _foreign(json_bytes, error) from None
    except (ValueError, RecursionError) as error:
        raise ForeignMessageError("malformed", str(error)[:200]) from None
    if envelope.v != PROTOCOL:
        raise _other_protocol(envelope.v)
    if isinstance(envelope.body, Piece) != bool(separator):
        raise ForeignMessageError("malformed", "unexpected or missing binary payload")
    return changed(envelope, {"body": changed(envelope.body, {"content": content})}) if separator else envelope


def _other_protocol(spoken: object) -> ForeignMessageError:
    return ForeignMessageError("protocol", f"peer uses protocol {spoken!a:.40}, this node uses {PROTOCOL}")


def _foreign(payload: bytes, error: ValidationError) -> ForeignMessageError:
    try:
        document = json.loads(payload)
    except (ValueError, RecursionError):
        return ForeignMessageError("malformed", "invalid JSON")
    if (
        isinstance(document, dict)
        and (peer_version := cast("dict[str, object]", document).get("v", PROTOCOL)) != PROTOCOL
    ):
        return _other_protocol(peer_version)
    return ForeignMessageError("malformed", first_problem(error))
