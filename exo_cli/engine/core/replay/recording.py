"""The `exo-record` format, and deterministic replay of a recording through a fresh replica.

The first line holds the replica's constructor arguments. Each later line holds one step: its input and its effects, or
the exception it raised. Reply handles are stored as integers. Input maps keep their order, which the replica depends
on; effect keys are sorted. The contents of misrouted data plane and control messages are redacted.
"""

import json
from collections.abc import Iterable
from dataclasses import dataclass, fields
from datetime import datetime
from functools import cache
from typing import Any, Literal, cast, get_args
from weakref import WeakKeyDictionary

from pydantic import BaseModel, Field, TypeAdapter, ValidationError

from exo_cli.engine.core.consensus.effects import (
    ClientResponse,
    Effects,
    Input,
    JournalEntry,
    Now,
    Publish,
    SendRequest,
    SendResponse,
    StopNode,
    Subscribe,
)
from exo_cli.engine.core.consensus.replica import Replica
from exo_cli.engine.core.errors import format_validation_error
from exo_cli.engine.core.ids import Identifier
from exo_cli.engine.core.lib.frozen import FrozenModel
from exo_cli.engine.core.lib.json_values import JsonChange, JsonObject
from exo_cli.engine.core.protocol.log_format import MAX_LOG_LINE_BYTES, BadLineError, NewerFormatError
from exo_cli.engine.core.protocol.messages import (
    ControlRequest,
    ControlResponse,
    Envelope,
    Message,
    PollResponse,
    StartGeneration,
    Vote,
)
from exo_cli.engine.core.replay.effect_diff import diff_decisions
from exo_cli.engine.core.scheduler.reconciler import EndTask
from exo_cli.engine.core.state import State, load
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.topology import NodeFacts

RECORD_FORMAT = 2
MAX_RECORDING_LINE_BYTES = MAX_LOG_LINE_BYTES


@dataclass(frozen=True, slots=True)
class Start:
    """The input that stands for the initial `Replica.start` call."""


StepInput = Start | Input


# The names of these classes and of their fields are stored, as are those of the fields of `Effects`.
INPUT_TYPES: dict[str, type[StepInput]] = {cls.__name__: cls for cls in get_args(StepInput)}
STORED_TYPES = frozenset(
    {
        *INPUT_TYPES.values(),
        ClientResponse,
        EndTask,
        JournalEntry,
        Publish,
        SendRequest,
        SendResponse,
        StopNode,
        Subscribe,
    }
)
# Format 1 names that have changed. A type has its new name and its renamed fields.
FORMAT_1_TYPES: dict[str, tuple[str, dict[str, str]]] = {
    "Answered": ("ClientResponse", {"answer": "result"}),
    "Appended": ("Appended", {"upto": "last_index"}),
    "Ask": ("SendRequest", {"ask_id": "request_id"}),
    "Asked": ("RequestReceived", {}),
    "ChatAdmitted": ("TaskAdmitted", {"is_mine": "is_owner"}),
    "ChatCancelled": ("TaskCancelled", {}),
    "ChatEnded": ("TaskEnded", {}),
    "Follow": ("Subscribe", {"on": "enabled"}),
    "Found": ("PeersDiscovered", {}),
    "Heard": ("MessageReceived", {}),
    "Leave": ("StopNode", {}),
    "Note": ("JournalEntry", {}),
    "Remembered": ("PeersRestored", {}),
    "Replied": ("ResponseReceived", {"ask_id": "request_id", "why": "error"}),
    "Reply": ("SendResponse", {}),
    "Submitted": ("CommandSubmitted", {}),
}
FORMAT_1_EFFECTS = {
    "act": "actions", "answer": "responses", "append": "records", "leave": "stop", "note": "journal",
    "repair": "log_repair", "restart": "reset_log", "send": "messages",
}  # fmt: skip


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


class RecordedStep(FrozenModel):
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
_REDACTED_BODIES: dict[type[Message], Message] = {
    ControlRequest: ControlRequest(method="-"),
    ControlResponse: ControlResponse(),
    PollResponse: PollResponse(),
    StartGeneration: StartGeneration(
        task_id="t", instance_id="i", params=ChatParams(messages=(ChatMessage(role="user", content=""),))
    ),
}


class ReplyHandleIds:
    """Numbers reply handles from 0 in order of first appearance, holding only weak references."""

    def __init__(self) -> None:
        """Start with no handles."""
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
        case _ if type(value) in STORED_TYPES:
            return {"type": type(value).__name__} | _serialize_fields(value, handle_ids)
        case _:
            return handle_ids.get_id(value)


def _serialize_fields(value: Any, handle_ids: ReplyHandleIds) -> JsonObject:
    return {field.name: to_json_value(getattr(value, field.name), handle_ids) for field in fields(value)}


def serialize_effects(effects: Effects, handle_ids: ReplyHandleIds) -> JsonObject:
    """Serialize the non-empty fields of `effects`."""
    return {key: part for key, part in _serialize_fields(effects, handle_ids).items() if getattr(effects, key)}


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
    head: JsonObject = {
        "input": to_json_value(step_input, handle_ids),
        "seconds": now.seconds,
        "at": now.at.isoformat(),
    }
    if open_streams is not None:
        head["open_streams"] = open_streams
    return f'{_dump_json(head)[:-1]},"effects":{_dump_json(effects, sort_keys=True)}}}\n'.encode()


def _dump_json(value: JsonObject, *, sort_keys: bool = False) -> str:
    return json.dumps(value, sort_keys=sort_keys, separators=(",", ":"), ensure_ascii=False)


def decode_recording_header(line: bytes) -> tuple[RecordingHeader, State]:
    """Decode the first line of a recording into its header and initial state.

    Raises:
        NewerFormatError: The format version is not supported.
        BadLineError: The line is not a valid header.
    """
    try:
        values = _JSON_OBJECT_ADAPTER.validate_json(line)
        if values.get("kind") != "exo-record":
            raise BadLineError("not a recording from exo node start --record")
        if isinstance(format_version := values.get("format"), int) and format_version > RECORD_FORMAT:
            raise NewerFormatError(f"unsupported format {format_version} (this version reads up to {RECORD_FORMAT})")
        header = RecordingHeader.model_validate_json(line)
        return header, load(header.state)
    except ValidationError as error:
        raise BadLineError(format_validation_error(error)) from None


def decode_step(line: bytes) -> tuple[RecordedStep, StepInput]:
    """Decode a line of any format into a step, with the current names, and its typed input.

    Raises:
        NewerFormatError: The input type is unknown.
        BadLineError: The line is not a valid step.
    """
    try:
        step = RecordedStep.model_validate_json(line)
        effects = {FORMAT_1_EFFECTS.get(key, key): _upgrade_names(part) for key, part in step.effects.items()}
        step = step.model_copy(update={"input": _upgrade_names(step.input), "effects": effects})
        return step, _decode_input(step.input)
    except ValidationError as error:
        raise BadLineError(format_validation_error(error)) from None


def _upgrade_names(value: Any) -> Any:
    """Give an input, an effect or a list of effects the current names."""
    match value:
        case list():
            return [_upgrade_names(item) if isinstance(item, dict) else item for item in value]
        case {"type": str(tag)} if tag in FORMAT_1_TYPES:
            name, keys = FORMAT_1_TYPES[tag]
            return {keys.get(key, key): item for key, item in value.items()} | {"type": name}
        case _:
            return value


def _decode_input(serialized: JsonObject) -> StepInput:
    tag, values = serialized.get("type"), {key: item for key, item in serialized.items() if key != "type"}
    if not isinstance(tag, str):
        raise BadLineError("input has no type")
    if tag not in INPUT_TYPES:
        raise NewerFormatError(f"unknown input {tag!a:.60}, possibly from a newer version")
    if unknown := values.keys() - {field.name for field in fields(INPUT_TYPES[tag])}:
        raise BadLineError(f"unknown field {min(unknown)!a:.60} of {tag}")
    return _input_adapter(tag).validate_python(values)


_JSON_OBJECT_ADAPTER: TypeAdapter[JsonObject] = TypeAdapter(dict[str, Any])


@cache
def _input_adapter(tag: str) -> TypeAdapter[StepInput]:
    return TypeAdapter(INPUT_TYPES[tag])


@dataclass(frozen=True, slots=True)
class StepDifference:
    """A step whose effects differ from the recording: its 1-based number and (path, recorded, actual) changes."""

    number: int
    step: RecordedStep
    changes: tuple[JsonChange, ...]


class RecordingReplayer:
    """Feeds recorded inputs to a fresh replica and compares the effects. `steps` counts the steps replayed."""

    def __init__(self, header: RecordingHeader, state: State) -> None:
        """Construct a replica with the recorded arguments."""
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
        )

    def replay_step(self, step: RecordedStep, step_input: StepInput) -> StepDifference | None:
        """Run one step and return its difference, if any. Results after the first difference are meaningless."""
        self.steps += 1
        if step.open_streams is not None:
            self.replica.context.open_streams = step.open_streams
        changes = diff_decisions(step.effects, self._compute_effects(step, step_input))
        return StepDifference(self.steps, step, changes) if changes else None

    def _compute_effects(self, step: RecordedStep, step_input: StepInput) -> JsonObject:
        try:
            if isinstance(step_input, Start):
                return serialize_effects(self.replica.start(step.now), self._handle_ids)
            return serialize_effects(self.replica.step(step_input, step.now), self._handle_ids)
        except Exception as error:
            return serialize_exception(error)
