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
    AddressChanged,
    Appended,
    AppendFailed,
    ClientResponse,
    CommandSubmitted,
    ConditionsChanged,
    DownloadChanged,
    Effects,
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
    TransfersChanged,
)
from exo_cli.engine.core.consensus.replica import Replica
from exo_cli.engine.core.consensus.terms import N_NONCES
from exo_cli.engine.core.errors import format_validation_error
from exo_cli.engine.core.ids import Identifier
from exo_cli.engine.core.lib.frozen import FrozenModel
from exo_cli.engine.core.lib.json_values import JsonChange, JsonObject
from exo_cli.engine.core.protocol.log_format import MAX_LOG_LINE_BYTES, BadLineError, NewerFormatError
from exo_cli.engine.core.protocol.messages import (
    PROTOCOL_VERSION,
    ControlRequest,
    ControlResponse,
    Envelope,
    Message,
    PollResponse,
    StartGeneration,
    TransferRequest,
    Vote,
)
from exo_cli.engine.core.replay.effect_diff import diff_decisions
from exo_cli.engine.core.scheduler.runner_reconciler import EndTask
from exo_cli.engine.core.state import State, load
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.topology import NodeFacts

RECORD_FORMAT = 1
MAX_RECORDING_LINE_BYTES = MAX_LOG_LINE_BYTES


class OlderRecordingError(BadLineError):
    """A recording has the messages of an older peer protocol. Only its log can be replayed."""


@dataclass(frozen=True, slots=True)
class Start:
    """The input that stands for the initial `Replica.start` call."""


StepInput = Start | Input


class Encoding(NamedTuple):
    """The serialized form of a dataclass: its `type` tag, and the JSON key of each attribute."""

    tag: str
    keys: dict[str, str]


# Tags and JSON keys are the stored format, from which `log.recordings` reads the log of any release.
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
    ConditionsChanged: Encoding("ConditionsChanged", {"conditions": "conditions"}),
    AddressChanged: Encoding("AddressChanged", {"address": "address"}),
    TaskAdmitted: Encoding("ChatAdmitted", {"task": "task", "is_owner": "is_mine"}),
    TransfersChanged: Encoding("TransfersChanged", {"instance_ids": "instance_ids"}),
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
    "log_repair": "repair",
    "records": "append",
    "messages": "send",
    "actions": "act",
    "responses": "answer",
    "stop": "leave",
}


class RecordingHeader(FrozenModel):
    """The replica's constructor arguments. `version` is the exo version, and `voted` the persisted vote."""

    kind: Literal["exo-record"] = "exo-record"
    format: int = RECORD_FORMAT
    version: str
    node_id: Identifier
    incarnation: int = Field(ge=0)
    address: str
    facts: NodeFacts
    seeds: tuple[str, ...] = ()
    state: dict[str, object]
    voted: Vote = Vote()
    nonce: int = Field(default=0, ge=0, lt=N_NONCES)


class RecordedStep(FrozenModel):
    """One step's serialized input, time and effects. `open_streams` is set if it changed since the last step."""

    input: dict[str, object]
    seconds: float
    at: datetime
    open_streams: int | None = None
    effects: dict[str, object]

    @property
    def now(self) -> Now:
        return Now(self.seconds, self.at)


# Placeholders for messages that may contain user data. The replica only inspects their type.
_REDACTED_BODIES: dict[type[Message], Message] = {
    ControlRequest: ControlRequest(method="-"),
    ControlResponse: ControlResponse(),
    PollResponse: PollResponse(),
    TransferRequest: TransferRequest(transfer_id="x", instance_id="i", key="", timeout_seconds=1, host=""),
    StartGeneration: StartGeneration(
        task_id="t", instance_id="i", params=ChatParams(messages=(ChatMessage(role="user", content=""),))
    ),
}


class ReplyHandleIds:
    """Numbers reply handles from 0 in order of first appearance, holding only weak references."""

    def __init__(self) -> None:
        self._ids: WeakKeyDictionary[object, int] = WeakKeyDictionary()
        self._next_id = 0

    def get_id(self, handle: object) -> int:
        """Return a handle's ID, assigning the next one on first use."""
        if handle not in self._ids:
            self._ids[handle] = self._next_id
            self._next_id += 1
        return self._ids[handle]


def to_json_value(value: object, handle_ids: ReplyHandleIds) -> object:
    """Convert an input or effect to JSON types. Objects of unknown type are treated as reply handles."""
    match value:
        case None | bool() | int() | float():
            return value
        case str():
            return value.encode(errors="backslashreplace").decode()  # file names may contain invalid UTF-8
        case datetime():
            return value.isoformat()
        case Envelope():
            body = _REDACTED_BODIES.get(type(value.body), value.body)
            return value.model_copy(update={"body": body}).model_dump(mode="json", exclude_none=True)
        case BaseModel():
            return value.model_dump(mode="json", exclude_none=True)
        case dict():
            return {
                str(key): to_json_value(item, handle_ids) for key, item in cast("dict[object, object]", value).items()
            }
        case list() | tuple():
            return [to_json_value(item, handle_ids) for item in cast("Iterable[object]", value)]
        case _ if type(value) in ENCODINGS:
            tag, keys = ENCODINGS[type(value)]
            return {"type": tag} | {key: to_json_value(getattr(value, name), handle_ids) for name, key in keys.items()}
        case _:
            return handle_ids.get_id(value)


def serialize_effects(effects: Effects, handle_ids: ReplyHandleIds) -> JsonObject:
    """Serialize the non-empty fields of `effects`."""
    serialized: JsonObject = {}
    for name, key in EFFECT_KEYS.items():
        if part := getattr(effects, name):
            serialized[key] = to_json_value(part, handle_ids)
    return serialized


def serialize_exception(error: Exception) -> JsonObject:
    """Serialize an exception, which is recorded in place of the step's effects."""
    return {"raised": f"{type(error).__name__}: {error}".encode(errors="backslashreplace").decode()[:500]}


def encode_recording_header(header: RecordingHeader) -> bytes:
    """Encode the first line of a recording."""
    return header.model_dump_json(exclude_none=True).encode() + b"\n"


def encode_step(
    step_input: StepInput, now: Now, open_streams: int | None, effects: JsonObject, handle_ids: ReplyHandleIds
) -> bytes:
    """Encode one step as a JSON line."""
    fields: JsonObject = {
        "input": to_json_value(step_input, handle_ids),
        "seconds": now.seconds,
        "at": now.at.isoformat(),
    }
    if open_streams is not None:
        fields["open_streams"] = open_streams
    # Only the effects have sorted keys, so they are serialized separately and spliced in.
    unclosed_object = _dump_json(fields).removesuffix("}")
    effects_json = _dump_json(effects, sort_keys=True)
    return (unclosed_object + ',"effects":' + effects_json + "}\n").encode()


def _dump_json(value: JsonObject, *, sort_keys: bool = False) -> str:
    return json.dumps(value, sort_keys=sort_keys, separators=(",", ":"), ensure_ascii=False)


def decode_recording_header(line: bytes) -> tuple[RecordingHeader, State]:
    """Decode the first line of a recording into its header and initial state.

    Raises:
        NewerFormatError: The format version is not supported.
        OlderRecordingError: The recording has an older peer protocol.
        BadLineError: The line is not a valid header.
    """
    try:
        fields = _JSON_OBJECT_ADAPTER.validate_json(line)
        if fields.get("kind") != "exo-record":
            raise BadLineError("not a recording from exo node start --record")
        format_version = fields.get("format")
        if isinstance(format_version, int) and format_version > RECORD_FORMAT:
            raise NewerFormatError(f"unsupported format {format_version} (this version reads up to {RECORD_FORMAT})")
        facts = fields.get("facts")
        if isinstance(facts, dict) and facts.get("protocol") in (None, *range(PROTOCOL_VERSION)):
            raise OlderRecordingError("its peer protocol is older than that of this version")
        header = RecordingHeader.model_validate_json(line)
        return header, load(header.state)
    except ValidationError as error:
        raise BadLineError(format_validation_error(error)) from None


def decode_step(line: bytes) -> tuple[RecordedStep, StepInput]:
    """Decode a line into a step and its typed input.

    Raises:
        NewerFormatError: The input type is unknown.
        BadLineError: The line is not a valid step.
    """
    try:
        step = RecordedStep.model_validate_json(line)
        return step, _decode_input(step.input)
    except ValidationError as error:
        raise BadLineError(format_validation_error(error)) from None


def _decode_input(serialized: JsonObject) -> StepInput:
    tag = serialized.get("type")
    fields = {key: item for key, item in serialized.items() if key != "type"}
    if not isinstance(tag, str):
        raise BadLineError("input has no type")
    if tag not in INPUT_TYPES:
        raise NewerFormatError(f"unknown input {tag!a:.60}, possibly from a newer version")
    json_key_by_attribute = ENCODINGS[INPUT_TYPES[tag]].keys
    if unknown := fields.keys() - json_key_by_attribute.values():
        raise BadLineError(f"unknown field {min(unknown)!a:.60} of {tag}")
    return _input_adapter(tag).validate_python(fields)


_JSON_OBJECT_ADAPTER: TypeAdapter[JsonObject] = TypeAdapter(dict[str, Any])
INPUT_TYPES: dict[str, type[StepInput]] = {ENCODINGS[cls].tag: cls for cls in get_args(StepInput)}


@cache
def _input_adapter(tag: str) -> TypeAdapter[StepInput]:
    """Build a validator that reads an input's serialized keys, and names those keys in its errors."""
    json_key_by_attribute = ENCODINGS[INPUT_TYPES[tag]].keys
    config = ConfigDict(alias_generator=lambda attribute: json_key_by_attribute[attribute])
    # TypeAdapter rejects a config for a bare dataclass, but passes it down through an optional one.
    optional_type: Any = INPUT_TYPES[tag] | None
    return TypeAdapter(optional_type, config=config)


@dataclass(frozen=True, slots=True)
class StepDifference:
    """A step that fails a rerun: its 1-based number, and its (path, recorded, actual) changes."""

    number: int
    step: RecordedStep
    changes: tuple[JsonChange, ...]


class RecordingReplayer:
    """Feeds recorded inputs to a fresh replica and compares the effects. `steps` counts the steps replayed."""

    def __init__(self, header: RecordingHeader, state: State) -> None:
        self.steps = 0
        self._handle_ids = ReplyHandleIds()
        self.replica = Replica(
            node_id=header.node_id,
            incarnation=header.incarnation,
            address=header.address,
            facts=header.facts,
            state=state,
            version=header.version,
            seeds=header.seeds,
            last_vote=header.voted,
            nonce=header.nonce,
        )

    def replay_step(self, step: RecordedStep, step_input: StepInput) -> StepDifference | None:
        """Run one step and return how its effects differ, or None. Steps after the first difference are meaningless."""
        self.steps += 1
        if step.open_streams is not None:  # A live node sets this count directly, so no input carries it.
            self.replica.context.open_streams = step.open_streams
        changes = diff_decisions(step.effects, self._compute_effects(step, step_input))
        return StepDifference(self.steps, step, changes) if changes else None

    def _compute_effects(self, step: RecordedStep, step_input: StepInput) -> JsonObject:
        """Run an input through the replica, and serialize its effects or the exception that it raised."""
        try:
            if isinstance(step_input, Start):
                return serialize_effects(self.replica.start(step.now), self._handle_ids)
            return serialize_effects(self.replica.step(step_input, step.now), self._handle_ids)
        except Exception as error:
            return serialize_exception(error)
