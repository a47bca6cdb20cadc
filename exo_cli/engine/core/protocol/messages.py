"""The messages between nodes, and how they are written.

A message is an `Envelope` around one of `Message`. It is judged here, at the edge: what does not validate, comes from
another cluster or speaks another protocol is refused with a reason, and nothing of it is used.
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
HINT_CHARACTERS = 8000  # a command with a path in it, or with the names of a hundred nodes
BUSY_TOLD = MISSES_TOLD = 1024
WAIT_SECONDS = 5.0  # so long who gives pieces may have an asker rest
_END = b"\0"  # between a message and the bytes behind it; JSON has no such byte


class Hello(Value):
    """A node asks to join, or says that it is back.

    `term`: the last of its cluster that it takes part in. `leads`, `since`: as in its pulse.
    """

    type: Literal["Hello"] = "Hello"
    address: str = Field(max_length=256)
    facts: NodeFacts
    term: int = -1
    leads: int = 0
    since: int = -1


class Welcome(Value):
    """The answer to a Hello: who is master and where, and who else is known (node id -> address)."""

    type: Literal["Welcome"] = "Welcome"
    cluster_id: AnId
    master: AnId
    master_address: str = Field(max_length=256)
    term: int
    head: int
    peers: dict[str, str] = Field(default_factory=dict)
    stays: bool | None = None  # told to the master of another cluster: this one is not given up for it


class Refusal(Value):
    """A no between nodes: a stable code, a sentence, a hint."""

    type: Literal["Refusal"] = "Refusal"
    code: str = Field(max_length=64)
    reason: str = Field(max_length=2000)
    hint: str | None = Field(default=None, max_length=HINT_CHARACTERS)
    exit_code: int = 1
    details: dict[str, object] = Field(default_factory=dict)


class GetSnapshot(Value):
    """Ask for the state at the head."""

    type: Literal["GetSnapshot"] = "GetSnapshot"


class Snapshot(Value):
    """The state at (term, index), and its hash."""

    type: Literal["Snapshot"] = "Snapshot"
    index: int
    term: int
    state: dict[str, object]
    state_hash: str


class GetTail(Value):
    """Ask for records from `first_index` on; the asker's record before it has `previous_term`."""

    type: Literal["GetTail"] = "GetTail"
    first_index: int = Field(ge=0)
    previous_term: int


class Tail(Value):
    """Log lines in order (or none when up to date), head and term of the master. `snapshot_needed`: not so far back."""

    type: Literal["Tail"] = "Tail"
    lines: tuple[str, ...] = ()
    head: int
    term: int = -1
    snapshot_needed: bool = False


class Submit(Value):
    """Commands and reports for the master of a term, in order; each is answered."""

    type: Literal["Submit"] = "Submit"
    term: int
    submissions: tuple[Submission, ...] = Field(max_length=256)


class Vote(Value):
    """The last vote that a node gave: for whom, and in which term. It is on disk before anybody hears of it."""

    term: int = -1
    candidate: str = Field(default="", max_length=128)


class AskVote(Value):
    """A node whose log ends at (last_term, last_index) wants to be master of a term; in a `trial` no vote is given."""

    type: Literal["AskVote"] = "AskVote"
    term: int
    last_term: int
    last_index: int
    trial: bool


class Voted(Value):
    """The answer to an AskVote of that term. `taken`: the last term that the voter takes part in."""

    type: Literal["Voted"] = "Voted"
    term: int
    trial: bool
    granted: bool
    taken: int = -1


class Answer(Value):
    """How one submission ended: committed at `index`, refused, or unknown (ask again with the same id).

    `replicated`: the cluster has it, whichever node is lost. Else other nodes were slow to say so, or there are none.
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
    """The answers to a Submit, in order."""

    type: Literal["Answers"] = "Answers"
    answers: tuple[Answer, ...]


class Batch(Value):
    """Committed log lines of consecutive indexes, from the master to whoever follows."""

    type: Literal["Batch"] = "Batch"
    term: int
    lines: tuple[str, ...]


class Heartbeat(Value):
    """The master's pulse: the head of the log, and now and then the state hash at an index.

    `held`: up to this index every node that lives has the log.
    """

    type: Literal["Heartbeat"] = "Heartbeat"
    term: int
    master: AnId
    head: int
    held: int = -1
    hash_index: int | None = None
    state_hash: str | None = None


class Pulse(Value):
    """Any node's pulse: it lives, where it can be reached, how far it has followed, and live figures.

    `leads`: it is master, `since` that term, and so many nodes follow it, itself included. `busy`: the instances whose
    chats it answers as rank 0; None: of none. `misses`: the nodes that it does not hear, or that miss the master.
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
    """A command line's request to a node that is not on its machine: a method of the control surface."""

    type: Literal["Control"] = "Control"
    method: str = Field(max_length=64)
    params: dict[str, object] = Field(default_factory=dict)


class ControlReply(Value):
    """Its answer: a result, or a stream to follow with `Next`."""

    type: Literal["ControlReply"] = "ControlReply"
    result: dict[str, object] | None = None
    stream_id: str | None = None


class OpenChat(Value):
    """Rank 0's node is asked to admit a chat, or an image request; the stream is followed with `Next`."""

    type: Literal["OpenChat"] = "OpenChat"
    task_id: AnId
    instance_id: AnId
    params: GenerationParams
    client: str | None = Field(default=None, max_length=64)


class Admit(Value):
    """Rank 0's node tells another rank's node that a task has its place in the line.

    Each lets one more task in there. The order of work is rank 0's: the others serve tasks in the order in which it
    works on them.
    """

    type: Literal["Admit"] = "Admit"
    task_id: AnId
    instance_id: AnId
    kind: GenerationKind = "TextGeneration"


class CancelChat(Value):
    """Stop a task. Unknown ids are ignored."""

    type: Literal["CancelChat"] = "CancelChat"
    task_id: AnId


class Next(Value):
    """Frames after the given sequence numbers, of several streams at once; waits up to `wait_seconds` for news.

    Asking for what follows n lets go of everything up to n: this is the back-pressure and the repair of losses.
    """

    type: Literal["Next"] = "Next"
    after: dict[str, int] = Field(max_length=STREAMS_AT_ONCE)
    wait_seconds: float = Field(default=1.0, ge=0, le=30)


class Frames(Value):
    """What came since, by stream; a stream that is not known (any more) is listed under `unknown`."""

    type: Literal["Frames"] = "Frames"
    frames: dict[str, tuple[Frame, ...]] = Field(default_factory=dict)
    control: dict[str, tuple[dict[str, object], ...]] = Field(default_factory=dict)
    unknown: tuple[str, ...] = ()


class GetModel(Value):
    """Ask what another node has of a model at a commit, which the asker lacks. `waits`: it could ask the hub itself."""

    type: Literal["GetModel"] = "GetModel"
    model_id: AModelName
    commit: AnId
    waits: bool = True


class ModelParts(Value):
    """What is here: the manifest of the commit, and how many bytes of each file can be had.

    `layers`: for which of them, [start, end), the rest is brought; None: for all.
    """

    type: Literal["ModelParts"] = "ModelParts"
    doing: Doing = "nothing"
    layers: tuple[int, int] | None = None
    manifest: dict[str, object] = Field(default_factory=dict)
    here: dict[str, int] = Field(default_factory=dict)


class GetPiece(Value):
    """Ask for bytes of a file from `start` on."""

    type: Literal["GetPiece"] = "GetPiece"
    model_id: AModelName
    commit: AnId
    file: str = Field(max_length=256)
    start: int = Field(ge=0)


class Piece(Value):
    """Those bytes; none when there are no more. The asker rests for `wait_seconds` before it asks for the next.

    The bytes stand behind the JSON: inside, writing and reading them would take ten times as long.
    """

    type: Literal["Piece"] = "Piece"
    wait_seconds: float = Field(default=0.0, ge=0, le=WAIT_SECONDS)
    content: bytes = Field(default=b"", exclude=True)


class Fine(Value):
    """Done; nothing to say."""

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
    """Every message between nodes. `cluster` is empty only in a Hello of a newcomer and in the answers to it."""

    v: int = PROTOCOL
    cluster: str = Field(default="", max_length=64)
    source: AnId
    incarnation: int = 0
    version: str = Field(default="", max_length=64)
    body: Message


class ForeignMessageError(ValueError):
    """A message that is not ours to use; `reason` is the key under which it is counted."""

    def __init__(self, reason: str, detail: str = "") -> None:
        """Keep the key and the detail."""
        super().__init__(f"{reason}: {detail}" if detail else reason)
        self.reason = reason


def pack(envelope: Envelope) -> bytes:
    """The bytes of a message."""
    written = envelope.model_dump_json(exclude_none=True).encode()
    return written + _END + envelope.body.content if isinstance(envelope.body, Piece) else written


def unpack(payload: bytes) -> Envelope:
    """The message in these bytes.

    Raises:
        ForeignMessageError: `protocol` (another version, named), or `malformed`.
    """
    written, end, content = payload.partition(_END)
    try:
        envelope = Envelope.model_validate_json(written)
    except ValidationError as error:
        raise _foreign(written, error) from None
    except (ValueError, RecursionError) as error:
        raise ForeignMessageError("malformed", str(error)[:200]) from None
    if envelope.v != PROTOCOL:
        raise _other_protocol(envelope.v)
    if isinstance(envelope.body, Piece) != bool(end):
        raise ForeignMessageError("malformed", "bytes behind a message that has none, or none behind one that has")
    return changed(envelope, {"body": changed(envelope.body, {"content": content})}) if end else envelope


def _other_protocol(spoken: object) -> ForeignMessageError:
    return ForeignMessageError("protocol", f"it speaks protocol {spoken!a:.40}, this node {PROTOCOL}")


def _foreign(payload: bytes, error: ValidationError) -> ForeignMessageError:
    try:
        plain = json.loads(payload)
    except (ValueError, RecursionError):
        return ForeignMessageError("malformed", "not JSON")
    if isinstance(plain, dict) and (spoken := cast("dict[str, object]", plain).get("v", PROTOCOL)) != PROTOCOL:
        return _other_protocol(spoken)
    return ForeignMessageError("malformed", first_problem(error))
