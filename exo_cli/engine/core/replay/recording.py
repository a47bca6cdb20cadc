"""The `exo-record` format, and deterministic replay of a recording through a fresh replica.

The first line holds the replica's constructor arguments. Each later line holds one step: its input and its effects, or
the exception it raised. Reply handles are stored as integers. Input maps keep their order, which the replica depends
on; effect keys are sorted. The contents of misrouted data plane and control messages are redacted.
"""

import json
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime
from functools import cache
from typing import Any, Literal, NamedTuple, cast, get_args
from weakref import WeakKeyDictionary

from pydantic import BaseModel, ConfigDict, Field, TypeAdapter, ValidationError

from exo_cli.engine.core.consensus.effects import (
    Appended,
    AppendFailed,
    ClientResponse,
    CommandSubmitted,
    DownloadChanged,
    Effects,
    EndTask,
    FactsChanged,
    Input,
    JournalEntry,
    MessageReceived,
    Now,
    PeersDiscovered,
    PeersRestored,
    Publish,
    RequestReceived,
    ResponseReceived,
    RunnerChanged,
    SendRequest,
    SendResponse,
    StopNode,
    Subscribe,
    TaskAdmitted,
    TaskCancelled,
    TaskEnded,
    Tick,
)
from exo_cli.engine.core.consensus.replica import Replica
from exo_cli.engine.core.errors import first_problem
from exo_cli.engine.core.ids import AnId
from exo_cli.engine.core.lib.json_values import Change
from exo_cli.engine.core.protocol.log_format import LINE_LIMIT_BYTES, BadLineError, NewerFormatError
from exo_cli.engine.core.protocol.messages import Control, ControlReply, Envelope, Frames, Message, OpenChat, Vote
from exo_cli.engine.core.replay.effect_diff import diff_decisions
from exo_cli.engine.core.runners import Value
from exo_cli.engine.core.state import State, load
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.topology import NodeFacts

RECORD_FORMAT = 1
LIMIT_BYTES = LINE_LIMIT_BYTES
Plain = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Start:
    """The input that stands for the initial `Replica.start` call."""


Given = Start | Input


class Encoding(NamedTuple):
    """The serialized form of a dataclass: its `type` tag, and the JSON key of each attribute."""

    tag: str
    keys: dict[str, str]


# Tags and JSON keys are the stored format and must not change. Class and attribute names (left of a colon) may.
ENCODINGS: dict[type, Encoding] = {
    Start: Encoding("Start", {}),
    Tick: Encoding("Tick", {}),
    Appended: Encoding("Appended", {"last_index": "upto"}),
    AppendFailed: Encoding("AppendFailed", {"error": "error"}),
    CommandSubmitted: Encoding(
        "Submitted", {"submission": "submission", "reply_to": "reply_to", "timeout_seconds": "timeout_seconds"}
    ),
    MessageReceived: Encoding("Heard", {"envelope": "envelope"}),
    RequestReceived: Encoding("Asked", {"envelope": "envelope", "reply_to": "reply_to"}),
    ResponseReceived: Encoding("Replied", {"request_id": "ask_id", "envelope": "envelope", "error": "why"}),
    RunnerChanged: Encoding("RunnerChanged", {"runner_id": "runner_id", "attempt": "attempt", "status": "status"}),
    DownloadChanged: Encoding("DownloadChanged", {"progress": "progress"}),
    FactsChanged: Encoding("FactsChanged", {"facts": "facts"}),
    TaskAdmitted: Encoding("ChatAdmitted", {"task": "task", "is_owner": "is_mine"}),
    TaskCancelled: Encoding("ChatCancelled", {"task_id": "task_id"}),
    TaskEnded: Encoding("ChatEnded", {"task": "task"}),
    PeersDiscovered: Encoding("Found", {"addresses": "addresses"}),
    PeersRestored: Encoding("Remembered", {"addresses": "addresses"}),
    Publish: Encoding("Publish", {"topic": "topic", "message": "message"}),
    SendRequest: Encoding(
        "Ask",
        {"request_id": "ask_id", "address": "address", "message": "message", "timeout_seconds": "timeout_seconds"},
    ),
    SendResponse: Encoding("Reply", {"reply_to": "reply_to", "message": "message"}),
    Subscribe: Encoding("Follow", {"address": "address", "topic": "topic", "enabled": "on"}),
    EndTask: Encoding("EndTask", {"task_id": "task_id", "code": "code", "error": "error"}),
    ClientResponse: Encoding("Answered", {"reply_to": "reply_to", "result": "answer"}),
    JournalEntry: Encoding("Note", {"kind": "kind", "fields": "fields"}),
    StopNode: Encoding("Leave", {"reason": "reason", "hint": "hint"}),
}
EFFECT_KEYS = {
    "journal": "note",
    "vote": "vote",
    "reset_log": "restart",
    "records": "append",
    "messages": "send",
    "actions": "act",
    "responses": "answer",
    "stop": "leave",
}


class Beginning(Value):
    """The replica's constructor arguments. `version` is the exo version, and `voted` the persisted vote."""

    kind: Literal["exo-record"] = "exo-record"
    format: int = RECORD_FORMAT
    version: str
    node_id: AnId
    incarnation: int = Field(ge=0)
    address: str
    facts: NodeFacts
    seeds: tuple[str, ...] = ()
    state: dict[str, object]
    voted: Vote = Vote()


class Step(Value):
    """One step's serialized input, time and effects. `open_streams` is set if it changed since the last step."""

    input: dict[str, object]
    seconds: float
    at: datetime
    open_streams: int | None = None
    effects: dict[str, object]

    @property
    def now(self) -> Now:
        """The time at which the step ran."""
        return Now(self.seconds, self.at)


# Placeholders for messages that may contain user data. The replica only inspects their type.
_CONTENTS_LEFT_OUT: dict[type[Message], Message] = {
    Control: Control(method="-"),
    ControlReply: ControlReply(),
    Frames: Frames(),
    OpenChat: OpenChat(
        task_id="t", instance_id="i", params=ChatParams(messages=(ChatMessage(role="user", content=""),))
    ),
}


class Tokens:
    """Numbers reply handles from 0 in order of first appearance, holding only weak references."""

    def __init__(self) -> None:
        """Start with no handles."""
        self._numbers: WeakKeyDictionary[object, int] = WeakKeyDictionary()
        self._next = 0

    def number(self, token: object) -> int:
        """Return a handle's ID, assigning the next one on first use."""
        if token not in self._numbers:
            self._numbers[token] = self._next
            self._next += 1
        return self._numbers[token]


def plain(value: object, tokens: Tokens) -> object:
    """Convert an input or effect to JSON types. Objects of unknown type are treated as reply handles."""
    match value:
        case None | bool() | int() | float():
            return value
        case str():
            return value.encode(errors="backslashreplace").decode()  # file names may contain invalid UTF-8
        case datetime():
            return value.isoformat()
        case Envelope():
            body = _CONTENTS_LEFT_OUT.get(type(value.body), value.body)
            return value.model_copy(update={"body": body}).model_dump(mode="json", exclude_none=True)
        case BaseModel():
            return value.model_dump(mode="json", exclude_none=True)
        case dict():
            return {str(key): plain(item, tokens) for key, item in cast("dict[object, object]", value).items()}
        case list() | tuple():
            return [plain(item, tokens) for item in cast("Iterable[object]", value)]
        case _ if type(value) in ENCODINGS:
            tag, keys = ENCODINGS[type(value)]
            return {"type": tag} | {key: plain(getattr(value, name), tokens) for name, key in keys.items()}
        case _:
            return tokens.number(value)


def answered(effects: Effects, tokens: Tokens) -> Plain:
    """Serialize the non-empty fields of `effects`."""
    return {key: plain(part, tokens) for name, key in EFFECT_KEYS.items() if (part := getattr(effects, name))}


def raised(error: Exception) -> Plain:
    """Serialize an exception, which is recorded in place of the step's effects."""
    return {"raised": f"{type(error).__name__}: {error}".encode(errors="backslashreplace").decode()[:500]}


def encode_beginning(beginning: Beginning) -> bytes:
    """Encode the first line of a recording."""
    return beginning.model_dump_json(exclude_none=True).encode() + b"\n"


def encode_step(given: Given, now: Now, open_streams: int | None, effects: Plain, tokens: Tokens) -> bytes:
    """Encode one step as a JSON line."""
    fields: Plain = {"input": plain(given, tokens), "seconds": now.seconds, "at": now.at.isoformat()}
    if open_streams is not None:
        fields["open_streams"] = open_streams
    return f'{_json(fields)[:-1]},"effects":{_json(effects, is_sorted=True)}}}\n'.encode()


def _json(value: Plain, *, is_sorted: bool = False) -> str:
    return json.dumps(value, sort_keys=is_sorted, separators=(",", ":"), ensure_ascii=False)


def decode_beginning(line: bytes) -> tuple[Beginning, State]:
    """Decode the first line of a recording into its header and initial state.

    Raises:
        NewerFormatError: The format version is not supported.
        BadLineError: The line is not a valid header.
    """
    try:
        fields = _KIND.validate_json(line)
        if fields.get("kind") != "exo-record":
            raise BadLineError("not a recording from exo node start --record")
        if isinstance(format_version := fields.get("format"), int) and format_version > RECORD_FORMAT:
            raise NewerFormatError(f"unsupported format {format_version} (this version reads up to {RECORD_FORMAT})")
        header = Beginning.model_validate_json(line)
        return header, load(header.state)
    except ValidationError as error:
        raise BadLineError(first_problem(error)) from None


def decode_step(line: bytes) -> tuple[Step, Given]:
    """Decode a line into a step and its typed input.

    Raises:
        NewerFormatError: The input type is unknown.
        BadLineError: The line is not a valid step.
    """
    try:
        step = Step.model_validate_json(line)
        return step, _given(step.input)
    except ValidationError as error:
        raise BadLineError(first_problem(error)) from None


def _given(written: Plain) -> Given:
    tag, fields = written.get("type"), {key: item for key, item in written.items() if key != "type"}
    if not isinstance(tag, str):
        raise BadLineError("input has no type")
    if tag not in INPUTS:
        raise NewerFormatError(f"unknown input {tag!a:.60}, possibly from a newer version")
    if unknown := fields.keys() - ENCODINGS[INPUTS[tag]].keys.values():
        raise BadLineError(f"unknown field {min(unknown)!a:.60} of {tag}")
    return _adapter(tag).validate_python(fields)


_KIND: TypeAdapter[Plain] = TypeAdapter(dict[str, Any])
INPUTS: dict[str, type[Given]] = {ENCODINGS[cls].tag: cls for cls in get_args(Given)}


@cache
def _adapter(name: str) -> TypeAdapter[Given]:
    """Build a validator that reads an input's serialized keys, and names those keys in its errors."""
    config = ConfigDict(alias_generator=ENCODINGS[INPUTS[name]].keys.__getitem__)
    # TypeAdapter rejects a config for a bare dataclass, but passes it down through an optional one.
    return TypeAdapter(INPUTS[name] | None, config=config)


@dataclass(frozen=True, slots=True)
class Difference:
    """A step whose effects differ from the recording: its 1-based number and (path, recorded, actual) changes."""

    number: int
    step: Step
    changes: tuple[Change, ...]


class Rerun:
    """Feeds recorded inputs to a fresh replica and compares the effects. `steps` counts the steps replayed."""

    def __init__(self, beginning: Beginning, state: State) -> None:
        """Construct a replica with the recorded arguments."""
        self.steps = 0
        self._tokens = Tokens()
        self.replica = Replica(
            node_id=beginning.node_id,
            incarnation=beginning.incarnation,
            address=beginning.address,
            facts=beginning.facts,
            state=state,
            version=beginning.version,
            seeds=beginning.seeds,
            voted=beginning.voted,
        )

    def take(self, step: Step, given: Given) -> Difference | None:
        """Run one step and return its difference, if any. Results after the first difference are meaningless."""
        self.steps += 1
        if step.open_streams is not None:
            self.replica.context.open_streams = step.open_streams
        changes = diff_decisions(step.effects, self._answer(step, given))
        return Difference(self.steps, step, changes) if changes else None

    def _answer(self, step: Step, given: Given) -> Plain:
        try:
            if isinstance(given, Start):
                return answered(self.replica.start(step.now), self._tokens)
            return answered(self.replica.step(given, step.now), self._tokens)
        except Exception as error:
            return raised(error)
