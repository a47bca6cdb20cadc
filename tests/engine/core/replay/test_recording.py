"""Steps as lines: all inputs and effects come back, in their order, without what chats say; the rest is refused."""

import json
from dataclasses import fields, is_dataclass
from inspect import signature
from typing import Any, get_args, get_origin, get_type_hints

import pytest
from hypothesis import given, settings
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
    JUNK,
    MESSAGES,
    PLAIN,
    TIMES,
    models_of,
    values_of,
    without_none,
)
from tests.support.builders import a_node, at

CANARY = "xylophone-canary-4711"
NOW = Now(1.5, at(2.0))


class Waits:
    """Somebody who waits for an answer."""


def dataclasses_of(kind: type) -> st.SearchStrategy[Any]:
    """Values of a dataclass of the core. A new input or effect is covered without a word here."""
    if not is_dataclass(kind):
        return models_of(kind)
    hints = get_type_hints(kind)
    return st.builds(kind, **{each.name: _field(hints[each.name]) for each in fields(kind)})


def _field(hint: Any) -> st.SearchStrategy[Any]:
    if hint is object:
        return st.builds(Waits)
    if get_origin(hint) is dict:
        return st.dictionaries(st.text(max_size=5), PLAIN, max_size=3)
    return values_of(hint)


def effect_types() -> list[type]:
    """Every class that stands in a field of Effects, by itself, in a list or in a union."""
    found: dict[type, None] = {}

    def visit(hint: Any) -> None:
        for each in get_args(hint):
            visit(each)
        if isinstance(hint, type) and not get_args(hint) and hint is not type(None):
            found[hint] = None

    for hint in get_type_hints(Effects).values():
        visit(hint)
    return list(found)


def alike(one: object, other: object) -> bool:
    """Equal, but for a None in a map, for which nothing is written."""
    if isinstance(one, BaseModel) and isinstance(other, BaseModel):
        return type(one) is type(other) and without_none(one.model_dump()) == without_none(other.model_dump())
    return one == other


@pytest.mark.parametrize("kind", [Start, *get_args(Input)], ids=lambda kind: kind.__name__)
def test_an_input_comes_back(kind):
    @settings(max_examples=40, deadline=None, database=None)
    @given(dataclasses_of(kind), TIMES, st.floats(0, 1e9), st.none() | st.integers(0, 99))
    def law(told, when, seconds, streams):
        line = encode_step(told, Now(seconds, when), streams, {}, ReplyHandleIds())
        assert line.endswith(b"}\n")
        assert line.count(b"\n") == 1
        step, back = decode_step(line)
        assert (step.now, step.open_streams, step.effects) == (Now(seconds, when), streams, {})
        assert type(back) is kind
        assert encode_step(back, step.now, streams, {}, ReplyHandleIds()) == line
        for each in fields(kind):
            before, after = getattr(told, each.name), getattr(back, each.name)
            if each.name == "reply_to":
                assert after == 0
            elif not isinstance(before, Envelope) or type(before.body) not in {
                ControlRequest,
                ControlResponse,
                StartGeneration,
                PollResponse,
            }:
                assert alike(before, after)

    law()


@pytest.mark.parametrize("kind", effect_types(), ids=lambda kind: kind.__name__)
def test_an_effect_is_plain_and_another_one_is_another(kind):
    @settings(max_examples=25, deadline=None, database=None)
    @given(dataclasses_of(kind), dataclasses_of(kind))
    def law(one, other):
        tokens = ReplyHandleIds()
        texts = [to_json_value(each, tokens) for each in (one, other)]
        assert json.loads(json.dumps(texts)) == texts
        assert not is_dataclass(kind) or texts[0]["type"] == ENCODINGS[kind].tag
        is_same = list(diff_json(*texts)) == []
        assert is_same == (without_none(_shown(one)) == without_none(_shown(other)))

    law()


def _shown(value: Any) -> object:
    if isinstance(value, BaseModel):
        return value.model_dump()
    return {each.name: _shown(getattr(value, each.name)) for each in fields(value)} if is_dataclass(value) else value


def test_effects_come_back_from_a_line():
    @settings(max_examples=25, deadline=None, database=None)
    @given(st.builds(Effects, **{name: _part(hint) for name, hint in get_type_hints(Effects).items()}))
    def law(effects):
        tokens = ReplyHandleIds()
        written = serialize_effects(effects, tokens)
        step, _ = decode_step(encode_step(Tick(), NOW, None, written, tokens))
        assert list(diff_json(step.effects, written)) == []

    law()


def _part(hint: Any) -> st.SearchStrategy[Any]:
    if get_origin(hint) is list:
        inner = get_args(get_args(hint)[0]) or get_args(hint)
        return st.lists(st.one_of([dataclasses_of(each) for each in inner]), max_size=2)
    return st.none() | dataclasses_of(next(each for each in get_args(hint) if each is not type(None)))


def test_who_waits_is_the_same_number_in_input_and_effects():
    tokens, first, second = ReplyHandleIds(), Waits(), Waits()
    envelope = Envelope(source="n", body=GetSnapshot())
    for who, number in ((first, 0), (second, 1), (first, 0)):
        effects = serialize_effects(Effects(messages=[SendResponse(who, ErrorResponse(code="c", reason="r"))]), tokens)
        step, told = decode_step(encode_step(RequestReceived(envelope, who), NOW, None, effects, tokens))
        assert told == RequestReceived(envelope, number)
        assert step.effects["send"][0]["reply_to"] == number


def test_maps_of_an_input_keep_their_order():
    state = {"nodes": {"b": 1, "a": 2}}
    snapshot = Envelope(source="n", body=Snapshot(index=1, term=1, state=state, state_hash=""))
    _, told = decode_step(encode_step(ResponseReceived(1, snapshot), NOW, None, {}, ReplyHandleIds()))
    assert list(told.envelope.body.state["nodes"]) == ["b", "a"]


def test_the_beginning_is_what_a_replica_is_made_of():
    assert RecordingHeader.model_fields.keys() - {"kind", "format"} == signature(Replica).parameters.keys()
    beginning = RecordingHeader(
        version="1", node_id="n", incarnation=3, address="n:1", facts=a_node("n"), seeds=("m:1",), state=State().dump()
    )
    assert decode_recording_header(encode_recording_header(beginning)) == (beginning, State())


def test_what_chats_say_is_left_out_even_where_it_does_not_belong():
    params = ChatParams(messages=(ChatMessage(role="user", content=CANARY),), stop=(CANARY,))
    chunk = TokenChunk(task_id="t", sequence=0, text=CANARY)
    call = CallChunk(task_id="t", sequence=2, call=ToolCall(id=CANARY, name=CANARY, arguments=f'{{"a": "{CANARY}"}}'))
    image = ImageChunk(task_id="t", sequence=1, image=Image(number=0, data=CANARY))
    strays = (
        StartGeneration(task_id="t", instance_id="i", params=params),
        StartGeneration(task_id="t", instance_id="i", params=ImageParams(prompt=CANARY, image=CANARY)),
        PollResponse(frames={"t": (chunk, image, call)}, control={"s": ({"text": CANARY},)}),
        ControlRequest(method="chat", params={"text": CANARY}),
        ControlResponse(result={"text": CANARY}),
    )
    for stray in strays:
        envelope = Envelope(source="n", body=stray)
        for told in (MessageReceived(envelope), RequestReceived(envelope, Waits()), ResponseReceived(1, envelope)):
            line = encode_step(told, NOW, None, {}, ReplyHandleIds())
            assert CANARY.encode() not in line
            _, back = decode_step(line)
            assert type(back.envelope.body) is type(stray)
    # The messages in which such a thing can stand are these.
    said = {ChatParams, ImageParams, TokenChunk, CallChunk, ImageChunk, Finish}
    assert {kind for kind in MESSAGES if reaches(kind, said)} == {StartGeneration, PollResponse}


def reaches(hint: Any, wanted: set[type]) -> bool:
    if isinstance(hint, type) and issubclass(hint, BaseModel):
        return hint in wanted or any(reaches(each.annotation, wanted) for each in hint.model_fields.values())
    return any(reaches(each, wanted) for each in get_args(hint))


@pytest.mark.parametrize(
    ("line", "says"),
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
def test_what_is_no_step_is_refused(line, says):
    with pytest.raises(BadLineError, match=says):
        decode_step(line)


def test_a_newer_format_is_told_from_damage():
    with pytest.raises(NewerFormatError, match=f"reads up to {RECORD_FORMAT}"):
        decode_recording_header(b'{"kind":"exo-record","format":2,"more":1}')
    with pytest.raises(BadLineError, match="no recording"):
        decode_recording_header(b'{"kind":"exo-log","format":1}')


@settings(max_examples=200, deadline=None, database=None)
@given(JUNK)
def test_junk_gives_one_error(line):
    for decode in (decode_step, decode_recording_header):
        with pytest.raises(BadLineError):
            decode(line)


def test_every_input_has_its_name():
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
        "ChatAdmitted": "task is_mine",
        "ChatCancelled": "task_id",
        "ChatEnded": "task",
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
    assert list(EFFECT_KEYS.values()) == ["note", "vote", "restart", "append", "send", "act", "answer", "leave"]


def test_changes_have_their_paths():
    before = {"act": [{"type": "A", "n": 1}, {"type": "B"}], "same": [1], "gone": {"x": 1}}
    now = {"act": [{"type": "A", "n": 2}], "same": [1], "new": True}
    assert list(diff_json(before, now)) == [
        ("act[0].n", 1, 2),
        ("act[1]", {"type": "B"}, None),
        ("gone", {"x": 1}, None),
        ("new", None, True),
    ]
