"""Peer messages and their wire encoding.

Every `Message` travels in an `Envelope`. A message that is malformed, belongs to another cluster or uses another
protocol version is rejected whole. The `type` tags are part of the wire format and may differ from the class names.
"""

from typing import Annotated, Literal

from pydantic import Field, ValidationError

from exo_cli.engine.core.cache_misses import PreviousTurn
from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.chunks import MAX_STREAMS_PER_POLL, Frame
from exo_cli.engine.core.errors import format_validation_error
from exo_cli.engine.core.health import MAX_CONDITIONS, Condition
from exo_cli.engine.core.ids import Identifier, ModelName
from exo_cli.engine.core.lib.frozen import FrozenModel, copy_with, is_none, stored_as
from exo_cli.engine.core.lib.json_values import parse_untrusted_json
from exo_cli.engine.core.protocol.commands import Submission
from exo_cli.engine.core.protocol.model_sharing import FetchStatus
from exo_cli.engine.core.tasks import (
    MAX_PREDICTED_SECONDS,
    ChatParams,
    GenerationKind,
    GenerationParams,
    Migration,
    Routing,
    TransferResult,
)
from exo_cli.engine.core.topology import NodeFacts

PROTOCOL_VERSION = 12
RELEASES_BY_PROTOCOL = {
    1: "0.1.0",
    3: "0.2.0",
    4: "0.3.0",
    5: "0.4.0",
    6: "0.5.0",
    7: "0.6.0",
    8: "0.7.0",
    9: "0.8.0",
    10: "0.9.0",
    11: "0.10.0",
}
"""The release behind each older protocol. The first two report their version as 0.1.0."""
CLIENT_PROTOCOL_VERSION = 1
"""The version that remote RPC clients send, so that they can tell, stop and restart a node of any version."""
MAX_HINT_CHARS = 8000  # fits a command with a path or a hundred node names
MAX_REPORTED_BUSY = MAX_REPORTED_UNREACHABLE = 1024
MAX_TERM_ENDS = 64
MAX_THROTTLE_SECONDS = 5.0  # the longest delay that a sender may request between file chunks
_PAYLOAD_SEPARATOR = b"\0"  # separates JSON from a binary payload; NUL never occurs in JSON


class Hello(FrozenModel):
    """A request to join or rejoin a cluster.

    `term` is the latest term that the sender participates in. See `PeerHeartbeat` for `follower_count` and `since`.
    """

    type: Literal["Hello"] = "Hello"
    address: str = Field(max_length=256)
    facts: NodeFacts
    term: int = -1
    follower_count: Annotated[int, stored_as("leads")] = 0
    since: int = -1


class Welcome(FrozenModel):
    """The response to `Hello`: the current master, its address and the known peers (node ID -> address).

    `endpoints` has all addresses of the members that have several, starting with the advertised one.
    """

    type: Literal["Welcome"] = "Welcome"
    cluster_id: Identifier
    master: Identifier
    master_address: str = Field(max_length=256)
    term: int
    head: int
    peers: dict[str, str] = Field(default_factory=dict)
    stays: bool | None = None  # tells another cluster's master that this cluster will not merge into it
    endpoints: dict[str, tuple[str, ...]] | None = None


class AddressUpdate(FrozenModel):
    """A notification that the sender, without restarting, is now reachable at `address`."""

    type: Literal["AddressUpdate"] = "AddressUpdate"
    address: str = Field(max_length=256)


class ErrorResponse(FrozenModel):
    """A rejection sent to a peer: a stable code, a one-line reason and a hint."""

    type: Literal["Refusal"] = "Refusal"
    code: str = Field(max_length=64)
    reason: str = Field(max_length=2000)
    hint: str | None = Field(default=None, max_length=MAX_HINT_CHARS)
    exit_code: int = 1
    details: dict[str, object] = Field(default_factory=dict)


class GetSnapshot(FrozenModel):
    """A request for the state at the head of the log. `term_ends` lists the sender's (term, last index) pairs."""

    type: Literal["GetSnapshot"] = "GetSnapshot"
    term_ends: tuple[tuple[int, int], ...] | None = Field(default=None, max_length=MAX_TERM_ENDS)


class LogRepair(FrozenModel):
    """The last position that a follower's log shares with the master's, and the log lines from there to a snapshot.

    `lines` is empty if the master no longer has them all, or if they are too large to send.
    """

    index: int
    term: int
    lines: tuple[str, ...] = ()


class Snapshot(FrozenModel):
    """The state at (term, index), and its hash."""

    type: Literal["Snapshot"] = "Snapshot"
    index: int
    term: int
    state: dict[str, object]
    state_hash: str
    repair: LogRepair | None = None


class GetLogTail(FrozenModel):
    """A request for the records from `first_index` on. `previous_term` is the term of the sender's preceding record."""

    type: Literal["GetTail"] = "GetTail"
    first_index: int = Field(ge=0)
    previous_term: int


class LogTail(FrozenModel):
    """The requested log lines (empty if the follower is up to date), with the master's head index and term.

    `snapshot_needed` means that the follower cannot catch up from the master's log.
    """

    type: Literal["Tail"] = "Tail"
    lines: tuple[str, ...] = ()
    head: int
    term: int = -1
    snapshot_needed: bool = False


class SubmitRequest(FrozenModel):
    """An ordered batch of commands for the master of `term`."""

    type: Literal["Submit"] = "Submit"
    term: int
    submissions: tuple[Submission, ...] = Field(max_length=256)


class Vote(FrozenModel):
    """A node's most recent vote. It is persisted before it is sent."""

    term: int = -1
    candidate: str = Field(default="", max_length=128)


class VoteRequest(FrozenModel):
    """A candidate's request for a vote in `term`, with its last log position."""

    type: Literal["AskVote"] = "AskVote"
    term: int
    last_term: int
    last_index: int
    is_pre_vote: Annotated[bool, stored_as("trial")]


class VoteResponse(FrozenModel):
    """The response to a `VoteRequest`. `voter_term` is the latest term that the voter participates in."""

    type: Literal["Voted"] = "Voted"
    term: int
    is_pre_vote: Annotated[bool, stored_as("trial")]
    granted: bool
    voter_term: Annotated[int, stored_as("taken")] = -1


class CommandResult(FrozenModel):
    """The result of a submission: committed at `index`, rejected, or unknown (retry with the same ID).

    `replicated` means that the result survives the loss of any one node. It is false if there are no followers or they
    did not acknowledge in time.
    """

    type: Literal["Answer"] = "Answer"
    command_id: Identifier
    status: Literal["committed", "refused", "unknown"]
    index: int | None = None
    subject: str | None = None
    changed: str = "unchanged"
    replicated: bool = True
    refusal: ErrorResponse | None = None


class SubmitResponse(FrozenModel):
    """The results of a `SubmitRequest`, in submission order."""

    type: Literal["Answers"] = "Answers"
    answers: tuple[CommandResult, ...]


class LogBatch(FrozenModel):
    """Consecutive committed log lines, published by the master to its followers."""

    type: Literal["Batch"] = "Batch"
    term: int
    lines: tuple[str, ...]


class Heartbeat(FrozenModel):
    """The master's heartbeat: its head index and, periodically, the state hash at `hash_index`.

    `fully_replicated_index` is the highest index replicated to every live node.
    """

    type: Literal["Heartbeat"] = "Heartbeat"
    term: int
    master: Identifier
    head: int
    fully_replicated_index: Annotated[int, stored_as("held")] = -1
    hash_index: int | None = None
    state_hash: str | None = None


class PeerHeartbeat(FrozenModel):
    """The heartbeat that every node publishes: its address, log position and load.

    Attributes:
        follower_count: If the sender is master, the number of nodes that follow it, including itself; otherwise 0.
        since: The term in which the sender became master.
        busy: The instances with running requests for which the sender is rank 0, or None if there are none.
        misses: The nodes that the sender receives no heartbeats from, or that have lost contact with the master.
        conditions: The impairments that the sender observes.
        is_client: Whether the sender never takes over. Without a master, the log may not say so yet.
    """

    type: Literal["Pulse"] = "Pulse"
    address: str = Field(max_length=256)
    term: int
    head: int
    memory_available_bytes: int = 0
    open_streams: int = 0
    follower_count: Annotated[int, stored_as("leads")] = 0
    since: int = -1
    busy: tuple[Identifier, ...] | None = Field(default=None, max_length=MAX_REPORTED_BUSY)
    misses: tuple[Identifier, ...] = Field(default=(), max_length=MAX_REPORTED_UNREACHABLE)
    conditions: tuple[Condition, ...] = Field(default=(), max_length=MAX_CONDITIONS, exclude_if=lambda value: not value)
    is_client: bool = Field(default=False, exclude_if=lambda value: not value)


class ControlRequest(FrozenModel):
    """A control RPC from the CLI to a remote node."""

    type: Literal["Control"] = "Control"
    method: str = Field(max_length=64)
    params: dict[str, object] = Field(default_factory=dict)


class ControlResponse(FrozenModel):
    """The response to a `ControlRequest`: a result, or a stream to read with `PollRequest`."""

    type: Literal["ControlReply"] = "ControlReply"
    result: dict[str, object] | None = None
    stream_id: str | None = None


class StartGeneration(FrozenModel):
    """A request for rank 0's node to admit a chat or image task. The output is read with `PollRequest`."""

    type: Literal["OpenChat"] = "OpenChat"
    task_id: Identifier
    instance_id: Identifier
    params: GenerationParams
    client: str | None = Field(default=None, max_length=64)
    migration: Migration | None = Field(default=None, exclude_if=is_none)
    load_seconds: float = Field(default=0.0, ge=0, allow_inf_nan=False, exclude_if=lambda value: not value)
    previous_turn: PreviousTurn | None = Field(default=None, exclude_if=is_none)
    routing: Routing | None = Field(default=None, exclude_if=is_none)


class AdmitTask(FrozenModel):
    """A notification from rank 0's node to another rank's node that a task was queued.

    Each task ID admits one more task on the receiver. Rank 0 determines the execution order for all ranks.
    """

    type: Literal["Admit"] = "Admit"
    task_id: Identifier
    instance_id: Identifier
    kind: GenerationKind = "TextGeneration"


class CancelGeneration(FrozenModel):
    """A request to cancel a task. Unknown IDs are ignored."""

    type: Literal["CancelChat"] = "CancelChat"
    task_id: Identifier


class PollRequest(FrozenModel):
    """A long poll, of up to `wait_seconds`, for the frames after a given sequence number in each stream.

    Polling after n acknowledges all frames up to n, which provides both backpressure and retransmission.
    """

    type: Literal["Next"] = "Next"
    after: dict[str, int] = Field(max_length=MAX_STREAMS_PER_POLL)
    wait_seconds: float = Field(default=1.0, ge=0, le=30)


class PollResponse(FrozenModel):
    """New frames by stream ID. `unknown` lists the streams that do not exist or have expired."""

    type: Literal["Frames"] = "Frames"
    frames: dict[str, tuple[Frame, ...]] = Field(default_factory=dict)
    control: dict[str, tuple[dict[str, object], ...]] = Field(default_factory=dict)
    unknown: tuple[str, ...] = ()


class GetModelCard(FrozenModel):
    """A request for the card of a model that a peer stores under this name."""

    type: Literal["GetModelCard"] = "GetModelCard"
    model_id: ModelName


class ModelCardResponse(FrozenModel):
    """A card, if the peer has the model. While it computes the digest, `hashing` describes the progress instead."""

    type: Literal["ModelCardResponse"] = "ModelCardResponse"
    card: ModelCard | None = None
    hashing: str | None = Field(default=None, max_length=500)


class GetChecksums(FrozenModel):
    """A request for the checksums of the files that a peer's rank of an instance uses."""

    type: Literal["GetChecksums"] = "GetChecksums"
    instance_id: Identifier


class Checksums(FrozenModel):
    """The SHA-256 of model files, by name."""

    type: Literal["Checksums"] = "Checksums"
    files: dict[str, str]


class GetModelInventory(FrozenModel):
    """A request for the files that a peer has of a model commit, or of a local model with that digest.

    `waits` means that the sender could download them from the hub itself.
    """

    type: Literal["GetModel"] = "GetModel"
    model_id: ModelName
    commit: Identifier
    waits: bool = True


class ModelInventory(FrozenModel):
    """A peer's manifest for a model commit, with the bytes available per file (`here`) and its status (`doing`).

    `layers` is the half-open range that the peer is downloading, or None for all layers. `hashed_bytes` is its
    progress in computing the checksums that it needs for a manifest.
    """

    type: Literal["ModelParts"] = "ModelParts"
    doing: FetchStatus = "nothing"
    layers: tuple[int, int] | None = None
    manifest: dict[str, object] = Field(default_factory=dict)
    here: dict[str, int] = Field(default_factory=dict)
    hashed_bytes: int | None = None


class GetFileChunk(FrozenModel):
    """A request for a chunk of a model file at byte offset `start`."""

    type: Literal["GetPiece"] = "GetPiece"
    model_id: ModelName
    commit: Identifier
    file: str = Field(max_length=256)
    start: int = Field(ge=0)


class FileChunk(FrozenModel):
    """A chunk of a file, empty if no more is available. The receiver waits `wait_seconds` before its next request.

    `content` follows the JSON as raw bytes; embedding it would make encoding and decoding ten times slower.
    """

    type: Literal["Piece"] = "Piece"
    wait_seconds: float = Field(default=0.0, ge=0, le=MAX_THROTTLE_SECONDS)
    content: bytes = Field(default=b"", exclude=True)


class LinkProbe(FrozenModel):
    """A ping, answered with `Ack`. With `bandwidth_host`, a peer that is not busy offers a test at that host.

    A node whose heartbeats do not reach the peer adds its `address` and `name`, and sets `is_black_hole` if its
    full-size packets do not either.
    """

    type: Literal["LinkProbe"] = "LinkProbe"
    bandwidth_host: str | None = Field(default=None, max_length=256)
    address: str | None = Field(default=None, max_length=256, exclude_if=lambda value: not value)
    name: str | None = Field(default=None, max_length=128, exclude_if=lambda value: not value)
    is_black_hole: bool = Field(default=False, exclude_if=lambda value: not value)


class BandwidthTestOffer(FrozenModel):
    """The TCP port and one-time token for a bandwidth test."""

    type: Literal["BandwidthTestOffer"] = "BandwidthTestOffer"
    port: int = Field(ge=1, le=65535)
    token: str = Field(max_length=64)


class TransferRequest(FrozenModel):
    """A request for an instance to take one end of a prefix transfer. The receiver is asked first, and picks the port.

    Attributes:
        key: A secret for this transfer alone.
        host: Where the receiver listens.
        port: None makes this instance the receiver.
        params: The request whose prefix to send. None sends all prefixes.
    """

    type: Literal["TransferRequest"] = "TransferRequest"
    transfer_id: Identifier
    instance_id: Identifier
    key: str = Field(max_length=64, repr=False)
    timeout_seconds: float = Field(gt=0, le=MAX_PREDICTED_SECONDS)
    host: str = Field(max_length=256)
    port: int | None = Field(default=None, ge=1, le=65535)
    params: ChatParams | None = None


class TransferResponse(FrozenModel):
    """The receiver's `port`, or the `result` of a transfer that has ended."""

    type: Literal["TransferResponse"] = "TransferResponse"
    port: int | None = Field(default=None, ge=1, le=65535)
    result: TransferResult = TransferResult()


class Ack(FrozenModel):
    """An empty success response."""

    type: Literal["Fine"] = "Fine"


ModelRequest = GetModelCard | GetChecksums | GetModelInventory | GetFileChunk

Message = Annotated[
    Hello
    | Welcome
    | AddressUpdate
    | ErrorResponse
    | GetSnapshot
    | Snapshot
    | GetLogTail
    | LogTail
    | VoteRequest
    | VoteResponse
    | SubmitRequest
    | SubmitResponse
    | LogBatch
    | Heartbeat
    | PeerHeartbeat
    | ControlRequest
    | ControlResponse
    | StartGeneration
    | AdmitTask
    | CancelGeneration
    | PollRequest
    | PollResponse
    | GetModelCard
    | ModelCardResponse
    | GetChecksums
    | Checksums
    | GetModelInventory
    | ModelInventory
    | GetFileChunk
    | FileChunk
    | LinkProbe
    | BandwidthTestOffer
    | TransferRequest
    | TransferResponse
    | Ack,
    Field(discriminator="type"),
]


class Envelope(FrozenModel):
    """A peer message with its sender's identity. `cluster` is empty only in a new node's `Hello` and its responses.

    `sequence` numbers the published messages of an incarnation, which arrive once per link.
    """

    v: int = PROTOCOL_VERSION
    cluster: str = Field(default="", max_length=64)
    source: Identifier
    incarnation: int = 0
    version: str = Field(default="", max_length=64)
    sequence: int | None = None
    body: Message


class InvalidMessageError(ValueError):
    """A received message must be dropped. `reason` is the name of the drop counter.

    `sender` is the node ID and protocol version of a node that uses another protocol.
    """

    def __init__(self, reason: str, detail: str = "", sender: tuple[str, int] | None = None) -> None:
        super().__init__(f"{reason}: {detail}" if detail else reason)
        self.reason = reason
        self.sender = sender


def encode_envelope(envelope: Envelope) -> bytes:
    """Serialize an envelope as JSON, followed by the binary payload for a `FileChunk`."""
    json_bytes = envelope.model_dump_json(exclude_none=True).encode()
    if isinstance(envelope.body, FileChunk):
        return json_bytes + _PAYLOAD_SEPARATOR + envelope.body.content
    return json_bytes


def decode_envelope(payload: bytes) -> Envelope:
    """Parse and validate a serialized envelope.

    This accepts a lower version, which is a client's or a peer's that is then refused by name.

    Raises:
        InvalidMessageError: `protocol` (version mismatch) or `malformed`.
    """
    json_bytes, separator, content = payload.partition(_PAYLOAD_SEPARATOR)
    try:
        envelope = Envelope.model_validate_json(json_bytes)
    except ValidationError as error:
        raise _classify_decode_error(json_bytes, error) from None
    except (ValueError, RecursionError) as error:
        raise InvalidMessageError("malformed", str(error)[:200]) from None
    if not CLIENT_PROTOCOL_VERSION <= envelope.v <= PROTOCOL_VERSION:
        raise _protocol_mismatch_error(envelope.v, envelope.source, envelope.incarnation)
    has_binary_payload = bool(separator)
    needs_binary_payload = isinstance(envelope.body, FileChunk)
    if has_binary_payload != needs_binary_payload:
        raise InvalidMessageError("malformed", "unexpected or missing binary payload")
    if not has_binary_payload:
        return envelope
    body = copy_with(envelope.body, {"content": content})
    return copy_with(envelope, {"body": body})


def decode_peer_envelope(payload: bytes) -> Envelope:
    """Like `decode_envelope`, for a message from another node, which must use the current protocol."""
    envelope = decode_envelope(payload)
    if envelope.v != PROTOCOL_VERSION:
        raise _protocol_mismatch_error(envelope.v, envelope.source, envelope.incarnation)
    return envelope


def describe_protocol(version: object) -> str:
    """Name a peer's protocol version, with its release if there is one."""
    release = RELEASES_BY_PROTOCOL.get(version) if isinstance(version, int) else None
    return f"protocol {version!a:.40}" + (f" (exo {release})" if release else "")


def _protocol_mismatch_error(peer_version: object, source: object, incarnation: object) -> InvalidMessageError:
    """Build the error that says which side must upgrade. The arguments come unvalidated from the peer's message."""
    is_older = isinstance(peer_version, int) and peer_version < PROTOCOL_VERSION
    remedy = f"upgrade exo on {'the peer' if is_older else 'this machine'} and restart its node"
    detail = f"peer uses {describe_protocol(peer_version)}, this node uses {PROTOCOL_VERSION}; {remedy}"
    # Identify the sender only if it is a node. An RPC client has no incarnation.
    sender = None
    if incarnation and isinstance(source, str) and isinstance(peer_version, int):
        sender = (source, peer_version)
    return InvalidMessageError("protocol", detail, sender)


def _classify_decode_error(payload: bytes, error: ValidationError) -> InvalidMessageError:
    """Return the error for an envelope that failed validation: a protocol mismatch if its `v` differs, or malformed."""
    try:
        document = parse_untrusted_json(payload)
    except ValueError, RecursionError:
        return InvalidMessageError("malformed", "invalid JSON")
    if isinstance(document, dict) and document.get("v", PROTOCOL_VERSION) != PROTOCOL_VERSION:
        return _protocol_mismatch_error(document["v"], document.get("source"), document.get("incarnation"))
    return InvalidMessageError("malformed", format_validation_error(error))
