"""Log and wire formats: round trips, and a single error type for invalid input."""

import json
import re
import types
import zlib
from datetime import UTC, datetime
from enum import StrEnum
from functools import cache
from typing import Annotated, Any, Literal, Union, get_args, get_origin

import annotated_types
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import AfterValidator, BaseModel, StringConstraints
from pydantic.fields import FieldInfo

from exo_cli.engine.core.events import By, Event, InstanceCreated, NodeDownloadProgress, Record, TaskDeleted
from exo_cli.engine.core.images import ImageSize
from exo_cli.engine.core.instance import RequestedStrategy, validate_strategy
from exo_cli.engine.core.protocol.commands import Submission
from exo_cli.engine.core.protocol.log_format import (
    LOG_FORMAT_VERSION,
    BadLineError,
    NewerFormatError,
    SegmentFooter,
    SegmentHeader,
    UnknownEventError,
    append_crc,
    decode_line,
    encode_footer,
    encode_header,
    encode_record,
)
from exo_cli.engine.core.protocol.messages import (
    Envelope,
    FileChunk,
    InvalidMessageError,
    Message,
    SubmitRequest,
    decode_envelope,
    decode_peer_envelope,
    encode_envelope,
)
from exo_cli.engine.core.strategies import STRATEGIES
from tests.support.builders import INVALID_MODEL_NAMES, make_card, make_download, make_instance, make_place_command

IDS = st.from_regex(r"[A-Za-z0-9][A-Za-z0-9_.:-]{0,20}", fullmatch=True)
MODEL_NAMES = st.sampled_from(["smollm2", "org/name", "org/name@main"])
STRATEGY_NAMES = st.sampled_from([*STRATEGIES])
JSON_VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**53), 2**53)
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(max_size=9),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=5,
)
TIMES = st.datetimes(datetime(1970, 1, 1), datetime(2200, 1, 1)).map(
    lambda at: at.replace(microsecond=at.microsecond // 1000 * 1000, tzinfo=UTC)
)


def build_type_strategy(kind: Any, metadata: tuple[Any, ...] = ()) -> st.SearchStrategy[Any]:
    """Build a Hypothesis strategy from a type annotation, so new events and messages are covered automatically."""
    origin, args = get_origin(kind), get_args(kind)
    if origin is Annotated:
        return build_type_strategy(args[0], (*args[1:], *metadata))
    if origin in {Union, types.UnionType}:
        return st.one_of([build_type_strategy(member, metadata) for member in args])
    if origin is Literal:
        return st.sampled_from(args)
    if origin is tuple and args[-1] is not Ellipsis:
        return st.tuples(*map(build_type_strategy, args))
    if origin is tuple:
        return st.lists(
            build_type_strategy(args[0]), min_size=extract_constraints(metadata)["min_length"], max_size=3
        ).map(tuple)
    if origin is dict:
        values = JSON_VALUES if args[1] is object else build_type_strategy(args[1])
        return st.dictionaries(build_type_strategy(args[0]), values, max_size=3)
    if isinstance(kind, type) and issubclass(kind, BaseModel):
        return build_model_strategy(kind)
    if isinstance(kind, type) and issubclass(kind, tuple):
        return st.builds(kind, *map(build_type_strategy, kind.__annotations__.values()))
    if isinstance(kind, type) and issubclass(kind, StrEnum):
        return st.sampled_from(list(kind))
    return build_scalar_strategy(kind, metadata)


def build_scalar_strategy(kind: Any, metadata: tuple[Any, ...]) -> st.SearchStrategy[Any]:
    bounds = extract_constraints(metadata)
    if get_args(ImageSize)[1] in metadata:
        return st.sampled_from(["auto", "64x2048", "1792x1024"])
    if get_args(RequestedStrategy)[1] in metadata:
        return STRATEGY_NAMES | st.just("auto")
    if validators := [annotation.func for annotation in metadata if isinstance(annotation, AfterValidator)]:
        return STRATEGY_NAMES if validate_strategy in validators else MODEL_NAMES
    if kind is str and bounds["pattern"] == r"^[0-9a-f]{64}$":
        return st.binary(min_size=32, max_size=32).map(bytes.hex)
    if kind is str and bounds["pattern"]:
        return IDS.filter(re.compile(bounds["pattern"]).search)
    if kind is str:
        return st.text(min_size=bounds["min_length"], max_size=min(bounds["max_length"], 40))
    if kind is bool:
        return st.booleans()
    if kind is int:
        return st.integers(bounds["ge"], bounds["le"])
    if kind is float:
        return st.floats(
            bounds["ge"], bounds["le"], exclude_min=bounds["exclusive"], allow_nan=False, allow_infinity=False
        )
    if kind is datetime:
        return TIMES
    if kind is bytes:
        return st.binary(max_size=9)
    if kind is type(None):
        return st.none()
    raise AssertionError(f"no values for {kind}")


def extract_constraints(metadata: tuple[Any, ...]) -> dict[str, Any]:
    """Collect the bounds from pydantic and annotated_types metadata."""
    constraints: dict[str, Any] = {
        "ge": -(2**53), "le": 2**53, "exclusive": False, "min_length": 0, "max_length": 40, "pattern": None,
    }  # fmt: skip
    for annotation in metadata:
        for constraint in annotation.metadata if isinstance(annotation, FieldInfo) else [annotation]:
            match constraint:
                case annotated_types.Ge(ge=bound):
                    constraints["ge"] = bound
                case annotated_types.Gt(gt=bound):
                    constraints |= {"ge": bound, "exclusive": True}
                case annotated_types.Le(le=bound):
                    constraints["le"] = bound
                case annotated_types.Lt(lt=bound):
                    constraints["le"] = bound - 1
                case annotated_types.MinLen(min_length=bound):
                    constraints["min_length"] = bound
                case annotated_types.MaxLen(max_length=bound):
                    constraints["max_length"] = bound
                case StringConstraints(pattern=pattern):
                    constraints["pattern"] = pattern
                case _ if getattr(constraint, "pattern", None):
                    constraints["pattern"] = constraint.pattern
    return constraints


@cache
def build_model_strategy(model: type[BaseModel]) -> st.SearchStrategy[Any]:
    fields = {
        name: build_type_strategy(field.annotation, tuple(field.metadata)) for name, field in model.model_fields.items()
    }
    if model.__name__ == "ModelCard":
        fields["n_layers"] = st.just(1)  # It must match the length of the layout.
        fields["cuts"] = st.sampled_from([None, ()])  # They must lie between layers.
        fields["native_bytes"] = st.sampled_from([None, (1, 2)])  # The layer's size, and the rest.
    if model.__name__ in ("ModelLayout", "GgufLayout"):
        fields["pattern"] = st.just((0,))  # It must index the layer types.
    if model.__name__ == "SpeedBasis":  # There is one rate per processor.
        fields["processors"] = fields["processors"].map(lambda processors: processors[:1])
        fields["bytes_per_second"] = st.tuples(st.integers(1, 2**53))
        fields["prefill_weights_per_second"] = fields["prefill_weights_per_second"].map(lambda rates: rates[:1])
    if model.__name__ == "ModelSpec":  # Beside an instance's cards, drawn ones would make an example too large.
        fields["model_card"] = st.just(make_card())
        fields["adapter"] = st.sampled_from([None, make_card()])
        fields["draft"] = st.sampled_from([None, "lookup", make_card()])
    return st.fixed_dictionaries(fields).map(lambda data: model(**data))


EVENTS = get_args(get_args(Event)[0])
MESSAGES = get_args(get_args(Message)[0])
JUNK = st.binary(max_size=80) | JSON_VALUES.map(lambda data: json.dumps(data).encode())


def make_record() -> Record:
    event = TaskDeleted(task_id="t-1")
    return Record(index=3, term=1, at=datetime(2026, 1, 2, tzinfo=UTC), by=By(node="n-1"), event=event)


@pytest.mark.long
@pytest.mark.parametrize("event", EVENTS, ids=lambda event: event.__name__)
def test_record_round_trips(event):
    @settings(max_examples=25, deadline=None, database=None)
    @given(
        build_model_strategy(event),
        build_model_strategy(By),
        TIMES,
        st.integers(0, 2**53),
        st.none() | st.integers(0, 9),
    )
    def check(event, by, at, index, cause):
        record = Record(index=index, term=7, at=at, by=by, cause=cause, event=event)
        line = encode_record(record)
        assert line.endswith(b"\n")
        assert line.count(b"\n") == 1
        assert b"\0" not in line, "NUL bytes mark unwritten space"
        assert decode_line(line) == record
        assert decode_line(line.rstrip(b"\n")) == record

    check()


@pytest.mark.long
@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: message.__name__)
def test_message_round_trips(message):
    @settings(max_examples=15, deadline=None, database=None)
    @given(build_model_strategy(message), IDS, st.text(max_size=9))
    def check(body, source, cluster):
        envelope = Envelope(cluster=cluster, source=source, body=body)
        assert drop_none(decode_envelope(encode_envelope(envelope)).model_dump()) == drop_none(envelope.model_dump())

    check()


@pytest.mark.parametrize("content", [b"", b"\0", b"{}\0\xff" * 3])
def test_binary_payload_round_trips(content):
    encoded = encode_envelope(Envelope(source="n-1", body=FileChunk(content=content, wait_seconds=0.5)))
    assert decode_envelope(encoded).body == FileChunk(content=content, wait_seconds=0.5)
    for invalid in (
        encoded.partition(b"\0")[0],
        encode_envelope(Envelope(source="n-1", body=MESSAGES[-1]())) + b"\0" + content,
    ):
        with pytest.raises(InvalidMessageError, match="unexpected or missing binary payload"):
            decode_envelope(invalid)


def drop_none(value: Any) -> Any:
    """Recursively drop None values from mappings, as the encoder does."""
    if isinstance(value, dict):
        return {key: drop_none(inner) for key, inner in value.items() if inner is not None}
    return [drop_none(inner) for inner in value] if isinstance(value, list | tuple) else value


@pytest.mark.long
@settings(max_examples=50, deadline=None, database=None)
@given(build_model_strategy(SegmentHeader), build_model_strategy(SegmentFooter))
def test_header_and_footer_round_trip(header, footer):
    header = header.model_copy(update={"format": LOG_FORMAT_VERSION})
    assert decode_line(encode_header(header)) == header
    assert decode_line(encode_footer(footer)) == footer


def test_checksum_is_crc32_of_preceding_bytes():
    line = encode_record(make_record())
    head, _, tail = line.partition(b',"crc":"')
    assert tail == b'%08x"}\n' % zlib.crc32(head)
    assert list(json.loads(line))[:3] == ["index", "term", "at"]


@pytest.mark.parametrize("bit", [0, 5, 7])
def test_bit_flip_is_detected_at_any_offset(bit):
    line = encode_record(make_record()).rstrip(b"\n")
    for offset in range(len(line)):
        corrupt = line[:offset] + bytes([line[offset] ^ 1 << bit]) + line[offset + 1 :]
        with pytest.raises(BadLineError):
            decode_line(corrupt)


def test_truncation_is_detected_at_any_offset():
    line = encode_record(make_record()).rstrip(b"\n")
    for end in range(len(line)):
        with pytest.raises(BadLineError):
            decode_line(line[:end])


def test_unknown_event_is_distinguished_from_corruption():
    body = json.loads(encode_record(make_record()))
    del body["crc"]
    body["event"] = {"type": "CoffeeMade", "cups": 2}
    with pytest.raises(UnknownEventError, match="CoffeeMade"):
        decode_line(append_crc(json.dumps(body, separators=(",", ":")).encode()))
    body["event"] = {"type": "TaskDeleted", "task_id": "t-1", "extra": 1}
    with pytest.raises(BadLineError) as caught:
        decode_line(append_crc(json.dumps(body, separators=(",", ":")).encode()))
    assert not isinstance(caught.value, UnknownEventError)


@pytest.mark.parametrize("name", INVALID_MODEL_NAMES)
def test_invalid_model_name_is_rejected_in_logs_and_messages(name):
    invalid_name = json.dumps(name).encode()
    for event in (
        InstanceCreated(instance=make_instance()),
        NodeDownloadProgress(download_progress=make_download("a")),
    ):
        line = encode_record(make_record().model_copy(update={"event": event}))
        body = line.partition(b',"crc":')[0] + b"}"
        assert decode_line(append_crc(body)) == decode_line(line)
        with pytest.raises(BadLineError, match="model name"):
            decode_line(append_crc(body.replace(b'"tiny"', invalid_name)))
    submission = Submission(command_id="c", by=By(node="n-1"), command=make_place_command())
    encoded = encode_envelope(Envelope(source="n-1", body=SubmitRequest(term=1, submissions=(submission,))))
    assert b'"tiny"' in encoded
    with pytest.raises(InvalidMessageError, match="model name"):
        decode_envelope(encoded.replace(b'"tiny"', invalid_name))


def test_newer_log_format_error_includes_version():
    data = {"kind": "exo-log", "format": LOG_FORMAT_VERSION + 1, "anything": "else"}
    with pytest.raises(NewerFormatError, match=str(LOG_FORMAT_VERSION + 1)):
        decode_line(append_crc(json.dumps(data).encode()))


@pytest.mark.long
@settings(max_examples=300, deadline=None, database=None)
@given(JUNK)
def test_junk_line_raises_only_bad_line_error(junk):
    for line in (
        junk,
        append_crc(junk + b"}"),
        append_crc(b'{"index"' + junk + b"}"),
        append_crc(b'{"kind":"exo-log",' + junk + b"}"),
    ):
        with pytest.raises(BadLineError):
            decode_line(line)


@pytest.mark.long
@settings(max_examples=300, deadline=None, database=None)
@given(JUNK)
def test_junk_message_raises_only_invalid_message_error(junk):
    for payload in (junk, b'{"v":1,"source":"n-1","body":' + junk + b"}"):
        with pytest.raises(InvalidMessageError) as caught:
            decode_envelope(payload)
        assert caught.value.reason in {"malformed", "protocol"}


@pytest.mark.parametrize("bomb", [b"[" * 200_000, b'{"a":' * 200_000, b'{"v":12,"a":' + b"[" * 200_000])
def test_deeply_nested_json_is_rejected(bomb):
    with pytest.raises(InvalidMessageError):
        decode_envelope(bomb)
    with pytest.raises(BadLineError):
        decode_line(append_crc(bomb + b"}"))
    with pytest.raises(BadLineError):
        decode_line(append_crc(b'{"index":' + bomb + b"}"))
    with pytest.raises(BadLineError):
        decode_line(append_crc(b'{"kind":"exo-log","state":' + bomb + b"}"))


def test_protocol_mismatch_error_includes_version():
    envelope = json.loads(encode_envelope(Envelope(source="n-1", body=MESSAGES[-1]())))
    envelope |= {"v": 13, "more": True}
    with pytest.raises(InvalidMessageError, match=r"protocol 13.*upgrade exo on this machine") as caught:
        decode_envelope(json.dumps(envelope).encode())
    assert caught.value.reason == "protocol"


def test_protocol_mismatch_is_rejected_despite_valid_fields():
    envelope = json.loads(encode_envelope(Envelope(source="n-1", body=MESSAGES[-1]())))
    with pytest.raises(InvalidMessageError) as caught:
        decode_envelope(json.dumps(envelope | {"v": 13}).encode())
    assert caught.value.reason == "protocol"


@pytest.mark.parametrize(
    ("version", "release"),
    [
        (1, r" \(exo 0.1.0\)"),
        (2, ""),
        (3, r" \(exo 0.2.0\)"),
        (4, r" \(exo 0.3.0\)"),
        (5, r" \(exo 0.4.0\)"),
        (6, r" \(exo 0.5.0\)"),
        (7, r" \(exo 0.6.0\)"),
        (8, r" \(exo 0.7.0\)"),
        (9, r" \(exo 0.8.0\)"),
        (10, r" \(exo 0.9.0\)"),
        (11, r" \(exo 0.10.0\)"),
    ],
)
def test_older_peer_is_readable_but_must_upgrade(version, release):
    payload = encode_envelope(Envelope(v=version, source="n-1", body=MESSAGES[-1]()))
    assert decode_envelope(payload).v == version
    with pytest.raises(InvalidMessageError, match=f"protocol {version}{release},.*upgrade exo on the peer"):
        decode_peer_envelope(payload)


def test_oversized_integer_is_a_bad_line():
    with pytest.raises(BadLineError):
        decode_line(append_crc(b'{"kind":"exo-log","format":' + b"9" * 5000 + b"}"))


def test_envelope_source_id_is_validated():
    with pytest.raises(InvalidMessageError):
        decode_envelope(encode_envelope(Envelope(source="n-1", body=MESSAGES[-1]())).replace(b'"n-1"', b'"../../etc"'))
