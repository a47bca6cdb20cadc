"""Recording format: round trips of inputs and effects, removal of chat content, and invalid input."""

import json
from dataclasses import fields, is_dataclass
from inspect import signature
from typing import Any, get_args, get_origin, get_type_hints

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic import BaseModel

from exo_cli.engine.core.chunks import CallChunk, Finish, ImageChunk, TokenChunk
from exo_cli.engine.core.consensus.effects import (
    Effects,
    Input,
    MessageReceived,
    Now,
    RequestReceived,
    ResponseReceived,
    SendResponse,
    Tick,
)
from exo_cli.engine.core.consensus.replica import Replica
from exo_cli.engine.core.images import Image
from exo_cli.engine.core.lib.json_values import diff_json
from exo_cli.engine.core.protocol.log_format import BadLineError, NewerFormatError
from exo_cli.engine.core.protocol.messages import (
    ControlRequest,
    ControlResponse,
    Envelope,
    ErrorResponse,
    GetSnapshot,
    PollResponse,
    Snapshot,
    StartGeneration,
    TransferRequest,
)
from exo_cli.engine.core.replay.recording import (
    EFFECT_KEYS,
    ENCODINGS,
    INPUT_TYPES,
    RECORD_FORMAT,
    RecordingHeader,
    ReplyHandleIds,
    Start,
    decode_recording_header,
    decode_step,
    encode_recording_header,
    encode_step,
    serialize_effects,
    to_json_value,
)
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import ChatMessage, ChatParams, ImageParams
from exo_cli.engine.core.tools import ToolCall
from tests.engine.core.protocol.test_serialization import (
    JSON_VALUES,
    JUNK,
    MESSAGES,
    TIMES,
    build_model_strategy,
    build_type_strategy,
    drop_none,
)
from tests.support.builders import make_node_facts, wall_time
from tests.support.tiers import sample

CANARY = "xylophone-canary-4711"
NOW = Now(1.5, wall_time(2.0))


class ReplyHandle:
    """An opaque stand-in for a caller awaiting a response."""


def build_dataclass_strategy(kind: type) -> st.SearchStrategy[Any]:
    """Build a Hypothesis strategy for a dataclass, so new inputs and effects are covered automatically."""
    if not is_dataclass(kind):
        return build_model_strategy(kind)
    hints = get_type_hints(kind)
    return st.builds(kind, **{field.name: _build_field_strategy(hints[field.name]) for field in fields(kind)})


def _build_field_strategy(hint: Any) -> st.SearchStrategy[Any]:
    if hint is object:
        return st.builds(ReplyHandle)
    if get_origin(hint) is dict:
        return st.dictionaries(st.text(max_size=5), JSON_VALUES, max_size=3)
    return build_type_strategy(hint)


def list_effect_types() -> list[type]:
    """Return every class used by a field of Effects, directly or inside a list or union."""
    types: dict[type, None] = {}

    def visit(hint: Any) -> None:
        for arg in get_args(hint):
            visit(arg)
        if isinstance(hint, type) and not get_args(hint) and hint is not type(None):
            types[hint] = None

    for hint in get_type_hints(Effects).values():
        visit(hint)
    return list(types)


def is_equivalent(left: object, right: object) -> bool:
    """Compare two values, ignoring None entries in mappings, which the encoder omits."""
    if isinstance(left, BaseModel) and isinstance(right, BaseModel):
        return type(left) is type(right) and drop_none(left.model_dump()) == drop_none(right.model_dump())
    return left == right


@pytest.mark.long
@pytest.mark.parametrize("kind", [Start, *get_args(Input)], ids=lambda kind: kind.__name__)
@pytest.mark.parametrize("examples", sample([15, 40], 15, rest=pytest.mark.explore))
def test_input_round_trips(kind, examples):
    @settings(max_examples=examples, deadline=None, database=None)
    @given(build_dataclass_strategy(kind), TIMES, st.floats(0, 1e9), st.none() | st.integers(0, 99))
    def check(step_input, timestamp, seconds, streams):
        line = encode_step(step_input, Now(seconds, timestamp), streams, {}, ReplyHandleIds())
        assert line.endswith(b"}\n")
        assert line.count(b"\n") == 1
        step, decoded = decode_step(line)
        assert (step.now, step.open_streams, step.effects) == (Now(seconds, timestamp), streams, {})
        assert type(decoded) is kind
        assert encode_step(decoded, step.now, streams, {}, ReplyHandleIds()) == line
        for field in fields(kind):
            before, after = getattr(step_input, field.name), getattr(decoded, field.name)
            if field.name == "reply_to":
                assert after == 0
            elif not isinstance(before, Envelope) or type(before.body) not in {
                ControlRequest,
                ControlResponse,
                StartGeneration,
                PollResponse,
                TransferRequest,
            }:
                assert is_equivalent(before, after)

    check()


@pytest.mark.long
@pytest.mark.parametrize("kind", list_effect_types(), ids=lambda kind: kind.__name__)
@pytest.mark.parametrize("examples", sample([10, 25], 10, rest=pytest.mark.explore))
def test_effects_serialize_to_equal_json_only_if_equal(kind, examples):
    unchecked = [HealthCheck.too_slow, HealthCheck.large_base_example]  # The simplest record holds an instance.

    @settings(max_examples=examples, deadline=None, database=None, suppress_health_check=unchecked)
    @given(build_dataclass_strategy(kind), build_dataclass_strategy(kind))
    def check(left, right):
        handle_ids = ReplyHandleIds()
        serialized = [to_json_value(effect, handle_ids) for effect in (left, right)]
        assert json.loads(json.dumps(serialized)) == serialized
        assert not is_dataclass(kind) or serialized[0]["type"] == ENCODINGS[kind].tag
        is_same = list(diff_json(*serialized)) == []
        assert is_same == (drop_none(_dump(left)) == drop_none(_dump(right)))

    check()


def _dump(value: Any) -> object:
    if isinstance(value, BaseModel):
        return value.model_dump()
    return {field.name: _dump(getattr(value, field.name)) for field in fields(value)} if is_dataclass(value) else value


@pytest.mark.long
def test_effects_round_trip():
    @settings(max_examples=25, deadline=None, database=None)
    @given(
        st.builds(
            Effects, **{name: _build_effect_field_strategy(hint) for name, hint in get_type_hints(Effects).items()}
        )
    )
    def check(effects):
        handle_ids = ReplyHandleIds()
        serialized = serialize_effects(effects, handle_ids)
        step, _ = decode_step(encode_step(Tick(), NOW, None, serialized, handle_ids))
        assert list(diff_json(step.effects, serialized)) == []

    check()


def _build_effect_field_strategy(hint: Any) -> st.SearchStrategy[Any]:
    if get_origin(hint) is list:
        inner = get_args(get_args(hint)[0]) or get_args(hint)
        return st.lists(st.one_of([build_dataclass_strategy(member) for member in inner]), max_size=2)
    return st.none() | build_dataclass_strategy(next(member for member in get_args(hint) if member is not type(None)))


def test_reply_handle_has_same_id_in_input_and_effects():
    handle_ids, first, second = ReplyHandleIds(), ReplyHandle(), ReplyHandle()
    envelope = Envelope(source="n", body=GetSnapshot())
    for handle, handle_id in ((first, 0), (second, 1), (first, 0)):
        effects = serialize_effects(
            Effects(messages=[SendResponse(handle, ErrorResponse(code="c", reason="r"))]), handle_ids
        )
        step, step_input = decode_step(encode_step(RequestReceived(envelope, handle), NOW, None, effects, handle_ids))
        assert step_input == RequestReceived(envelope, handle_id)
        assert step.effects["send"][0]["reply_to"] == handle_id


def test_input_mappings_keep_key_order():
    state = {"nodes": {"b": 1, "a": 2}}
    snapshot = Envelope(source="n", body=Snapshot(index=1, term=1, state=state, state_hash=""))
    _, step_input = decode_step(encode_step(ResponseReceived(1, snapshot), NOW, None, {}, ReplyHandleIds()))
    assert list(step_input.envelope.body.state["nodes"]) == ["b", "a"]


def test_header_holds_all_replica_arguments():
    arguments = {"last_vote" if name == "voted" else name for name in RecordingHeader.model_fields}
    assert arguments - {"kind", "format"} == signature(Replica).parameters.keys() - {"scheduler"}
    header = RecordingHeader(
        version="1",
        node_id="n",
        incarnation=3,
        address="n:1",
        facts=make_node_facts("n"),
        seeds=("m:1",),
        state=State().dump(),
    )
    assert decode_recording_header(encode_recording_header(header)) == (header, State())


def test_chat_content_is_stripped_from_misrouted_messages():
    params = ChatParams(messages=(ChatMessage(role="user", content=CANARY),), stop=(CANARY,))
    chunk = TokenChunk(task_id="t", sequence=0, text=CANARY)
    call = CallChunk(task_id="t", sequence=2, call=ToolCall(id=CANARY, name=CANARY, arguments=f'{{"a": "{CANARY}"}}'))
    image = ImageChunk(task_id="t", sequence=1, image=Image(number=0, data=CANARY))
    messages = (
        StartGeneration(task_id="t", instance_id="i", params=params),
        StartGeneration(task_id="t", instance_id="i", params=ImageParams(prompt=CANARY, image=CANARY)),
        PollResponse(frames={"t": (chunk, image, call)}, control={"s": ({"text": CANARY},)}),
        TransferRequest(transfer_id="x", instance_id="i", key=CANARY, timeout_seconds=1, host="h", params=params),
        ControlRequest(method="chat", params={"text": CANARY}),
        ControlResponse(result={"text": CANARY}),
    )
    for message in messages:
        envelope = Envelope(source="n", body=message)
        for step_input in (
            MessageReceived(envelope),
            RequestReceived(envelope, ReplyHandle()),
            ResponseReceived(1, envelope),
        ):
            line = encode_step(step_input, NOW, None, {}, ReplyHandleIds())
            assert CANARY.encode() not in line
            _, decoded = decode_step(line)
            assert type(decoded.envelope.body) is type(message)
    # No other message type can carry chat content.
    content_types = {ChatParams, ImageParams, TokenChunk, CallChunk, ImageChunk, Finish}
    assert {kind for kind in MESSAGES if contains_type(kind, content_types)} == {
        StartGeneration,
        PollResponse,
        TransferRequest,
    }


def contains_type(hint: Any, targets: set[type]) -> bool:
    if isinstance(hint, type) and issubclass(hint, BaseModel):
        return hint in targets or any(contains_type(child.annotation, targets) for child in hint.model_fields.values())
    return any(contains_type(child, targets) for child in get_args(hint))


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (b"", "Invalid JSON"),
        (b"[]", "an object"),
        (b'{"input":{"type":"Tick"},"seconds":1,"at":"2026-01-01T00:00:00Z"}', "effects"),
        (b'{"input":{"type":"Tock"},"seconds":1,"at":"2026-01-01T00:00:00Z","effects":{}}', "unknown input 'Tock'"),
        (b'{"input":{"type":["Tick"]},"seconds":1,"at":"2026-01-01T00:00:00Z","effects":{}}', "has no type"),
        (b'{"input":{"type":"Tick","x":1},"seconds":1,"at":"2026-01-01T00:00:00Z","effects":{}}', "unknown field 'x'"),
        (b'{"input":{"type":"Appended"},"seconds":1,"at":"2026-01-01T00:00:00Z","effects":{}}', "upto"),
        (b'{"input":{"type":"Tick"},"seconds":1,"at":"2026-01-01T00:00:00Z","effects":{},"x":1}', "x: "),
        (b"[" * 100_000, "recursion"),
    ],
)
def test_malformed_step_is_rejected(line, message):
    with pytest.raises(BadLineError, match=message):
        decode_step(line)


def test_newer_format_is_distinguished_from_corruption():
    with pytest.raises(NewerFormatError, match=f"reads up to {RECORD_FORMAT}"):
        decode_recording_header(b'{"kind":"exo-record","format":2,"more":1}')
    with pytest.raises(BadLineError, match="not a recording"):
        decode_recording_header(b'{"kind":"exo-log","format":1}')


@pytest.mark.long
@settings(max_examples=200, deadline=None, database=None)
@given(JUNK)
def test_junk_raises_only_bad_line_error(line):
    for decode in (decode_step, decode_recording_header):
        with pytest.raises(BadLineError):
            decode(line)


def test_every_input_type_has_a_tag():
    assert list(INPUT_TYPES.values()) == [Start, *get_args(Input)]
    assert all(name == ENCODINGS[kind].tag for name, kind in INPUT_TYPES.items())


def reachable_dataclasses(hint):
    if is_dataclass(hint):
        yield hint
    for inner in get_type_hints(hint).values() if is_dataclass(hint) else get_args(hint):
        yield from reachable_dataclasses(inner)


def test_encodings_cover_every_dataclass_and_field():
    keys_by_class = {kind: encoding.keys for kind, encoding in ENCODINGS.items()} | {Effects: EFFECT_KEYS}
    assert keys_by_class.keys() == set(reachable_dataclasses(Start | Input | Effects))
    for kind, keys in keys_by_class.items():
        assert keys.keys() == {field.name for field in fields(kind)}
        assert len(set(keys.values()) - {"type"}) == len(keys)
    assert len({encoding.tag for encoding in ENCODINGS.values()}) == len(ENCODINGS)


def test_released_tags_and_keys_are_unchanged():
    assert {tag: " ".join(keys.values()) for tag, keys in ENCODINGS.values()} == {
        "Start": "",
        "Tick": "",
        "Appended": "upto",
        "AppendFailed": "error",
        "Submitted": "submission reply_to timeout_seconds",
        "Heard": "envelope",
        "Asked": "envelope reply_to",
        "Replied": "ask_id envelope why",
        "RunnerChanged": "runner_id attempt status",
        "DownloadChanged": "progress",
        "FactsChanged": "facts",
        "ConditionsChanged": "conditions",
        "AddressChanged": "address",
        "ChatAdmitted": "task is_mine",
        "ChatCancelled": "task_id",
        "ChatEnded": "task",
        "TransfersChanged": "instance_ids",
        "Found": "addresses",
        "Remembered": "addresses",
        "Publish": "topic message",
        "Ask": "ask_id address message timeout_seconds",
        "Reply": "reply_to message",
        "Follow": "address topic on",
        "EndTask": "task_id code error",
        "Answered": "reply_to answer",
        "Note": "kind fields",
        "Leave": "reason hint",
    }
    assert list(EFFECT_KEYS.values()) == [
        "note",
        "vote",
        "restart",
        "repair",
        "append",
        "send",
        "act",
        "answer",
        "leave",
    ]


def test_diff_json_reports_changed_paths():
    before = {"act": [{"type": "A", "n": 1}, {"type": "B"}], "same": [1], "gone": {"x": 1}}
    after = {"act": [{"type": "A", "n": 2}], "same": [1], "new": True}
    assert list(diff_json(before, after)) == [
        ("act[0].n", 1, 2),
        ("act[1]", {"type": "B"}, None),
        ("gone", {"x": 1}, None),
        ("new", None, True),
    ]
