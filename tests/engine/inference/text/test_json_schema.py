"""The schemas of common pydantic and zod field types, as response formats and as tool parameters.

tests/data/zod_schemas.json has `z.object({value: TYPE})` from zod 4.6 (`toJSONSchema`) and zod-to-json-schema 3.25.
"""

import datetime
import decimal
import enum
import ipaddress
import json
import random
import uuid
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple

import jsonschema_rs
import pydantic
import pytest
from pydantic import BaseModel, Field

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import Tool
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.text.json_schema import build_argument_schema, build_response_schema
from exo_cli.engine.inference.text.structured_output import GrammarCompiler, to_llamacpp_grammar
from tests.support.tiers import sample


class Pet(BaseModel):
    name: str
    age: int


class Cat(BaseModel):
    kind: Literal["cat"]
    lives: int = 9


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"


class Tree(BaseModel):
    children: list[Tree]


class Open(BaseModel, extra="allow"):
    name: str


class Point(NamedTuple):
    x: int
    y: float


Color = enum.Enum("Color", {"RED": "red", "GREEN": "green"})
PYDANTIC_TYPES = {
    "str": str, "int": int, "float": float, "bool": bool, "none": None, "any": Any, "bytes": bytes, "path": Path,
    "optional": int | None, "union": int | str | Pet, "literal": Literal["a", 1], "enum": Color, "list": list[Pet],
    "tuple": tuple[int, str], "variadic": tuple[int, ...], "named_tuple": Point, "set": set[int], "nested": Pet,
    "frozenset": frozenset[str], "dict": dict[str, Pet], "int_dict": dict[int, bool], "enum_dict": dict[Color, int],
    "literal_dict": dict[Literal["a", "b"], int], "uuid_dict": dict[uuid.UUID, bool], "recursive": Tree, "open": Open,
    "pattern_dict": dict[Annotated[str, Field(pattern="^k[0-9]$")], bool], "decimal": decimal.Decimal,
    "money": Annotated[decimal.Decimal, Field(max_digits=5, decimal_places=2)], "date": datetime.date,
    "datetime": datetime.datetime, "time": datetime.time, "timedelta": datetime.timedelta, "uuid": uuid.UUID,
    "uuid4": pydantic.UUID4, "url": pydantic.HttpUrl, "ipv4": ipaddress.IPv4Address, "ip": pydantic.IPvAnyAddress,
    "secret": pydantic.SecretStr, "base64": pydantic.Base64Str, "json": pydantic.JsonValue,
    "range": Annotated[int, Field(gt=0, le=100, multiple_of=5)], "probability": Annotated[float, Field(ge=0, le=1)],
    "pattern": Annotated[str, Field(pattern=r"^[A-Z]{2}\d+$", max_length=6)],
    "bounded_list": Annotated[list[bool], Field(min_length=1, max_length=3)],
    "discriminated": Annotated[Cat | Dog, Field(discriminator="kind")],
}  # fmt: skip
EARLIER_RELEASES = {
    "zod.email": r"^(?!\.)(?!.*\.\.)([A-Za-z0-9_'+\-\.]*)[A-Za-z0-9_+-]@([A-Za-z0-9][A-Za-z0-9\-]*\.)+[A-Za-z]{2,}$",
    "pydantic.decimal_string": r"^(?!^[-+.]*$)[+-]?0*\d*\.?\d*$",
}
SCHEMAS = {
    **json.loads((Path(__file__).parents[3] / "data" / "zod_schemas.json").read_text()),
    **{
        f"pydantic.{name}": pydantic.create_model("Answer", value=(annotation, ...)).model_json_schema()
        for name, annotation in PYDANTIC_TYPES.items()
    },
    **{
        name: {"type": "object", "properties": {"value": {"type": "string", "pattern": pattern}}, "required": ["value"]}
        for name, pattern in EARLIER_RELEASES.items()
    },
}
SETS = {"pydantic.set", "pydantic.frozenset", "zod3.set"}
"""No context-free grammar keeps the items of an array distinct."""
COMPILER = GrammarCompiler(lambda: "byte", ())


def response_schema(schema, *, strict=False):
    messages, relax = (ChatMessage(role="user", content="hi"),), None if strict else True
    return build_response_schema(ChatParams(messages=messages, json_schema=json.dumps(schema), relax_schema=relax))


def argument_schema(schema, *, strict=False):
    return build_argument_schema(Tool(name="f", parameters=schema, strict=strict or None))


def accepts(schema, value):
    matcher = COMPILER.compile(schema).deep_copy()
    return matcher.consume_tokens(list(json.dumps(value).encode())) and matcher.is_accepting()


def generate(schema, rng):
    """Return a random document of the grammar, favoring the characters that end a value."""
    matcher, output = COMPILER.compile(schema).deep_copy(), bytearray()
    while not matcher.is_stopped():
        mask = matcher.compute_logit_bias()
        allowed = [byte for byte in range(32, 127) if mask[byte] and byte != ord("\\")]
        closing = [byte for byte in b'"]},@.:' if mask[byte]]
        output.append(rng.choice(closing if closing and rng.random() < 0.3 else allowed))
        assert matcher.consume_token(output[-1])
    return json.loads(output, parse_float=lambda text: max(-1e300, min(1e300, float(text))))


@pytest.mark.parametrize(
    "name", sample(sorted(SCHEMAS), "zod4.record", "zod4.email", "pydantic.set", "pydantic.enum_dict")
)
@pytest.mark.parametrize("build", [response_schema, argument_schema])
@pytest.mark.sweep(122)
def test_common_field_types_are_accepted_and_strict_ones_validate(name, build):
    schema, rng = SCHEMAS[name], random.Random(name)
    to_llamacpp_grammar(build(schema), {})
    if name in SETS:
        assert isinstance(generate(build(schema), rng)["value"], list)
        with pytest.raises(EngineError, match="uniqueItems"):
            build(schema, strict=True)
        return
    assert build(schema) == build(schema, strict=True), "nothing needs to be relaxed"
    validator_type = jsonschema_rs.Draft7Validator if name.startswith("zod") else jsonschema_rs.Draft202012Validator
    for _ in range(10):
        document = generate(build(schema, strict=True), rng)
        validator_type(schema, validate_formats=True).validate(document)
        assert document.keys() <= {"value"}


A, B = ({"type": "object", "properties": {key: {"type": "integer"}}, "required": [key]} for key in "ab")


@pytest.mark.parametrize(
    ("schema", "allowed", "forbidden"),
    [
        (Pet.model_json_schema(), {"name": "x", "age": 1}, {"name": "x", "age": 1, "color": "red"}),
        (SCHEMAS["pydantic.recursive"], {"value": {"children": []}}, {"value": {"children": [], "x": 1}}),
        (SCHEMAS["pydantic.open"], {"value": {"name": "x", "more": 1}}, {"value": {"name": "x"}, "more": 1}),
        ({"anyOf": [A, B]}, {"b": 1}, {"b": 1, "c": 1}),
        ({"allOf": [A, B]}, {"a": 1, "b": 1}, {"a": 1, "b": 1, "c": 1}),
        ({**B, "$ref": "#/$defs/a", "$defs": {"a": A}}, {"b": 1, "a": 1}, {"b": 1, "a": 1, "c": 1}),
        ({**A, "anyOf": [B, {"required": ["c"]}]}, {"a": 1, "c": 1}, {"a": 1, "c": 1, "d": 1}),
        ({**A, "required": ["a", "b"]}, {"a": 1, "b": 1}, {"a": 1, "b": 1, "c": 1}),
        ({"properties": {"a": {"type": "object", "properties": {}}}}, {"a": {"any": 1}}, {"b": 1}),
        ({"properties": {"a": {"const": {"properties": {"x": 1}}}}}, {"a": {"properties": {"x": 1}}}, {"a": {}}),
    ],
)
def test_objects_have_only_declared_keys_unless_the_schema_asks_for_more(schema, allowed, forbidden):
    for enforced in (response_schema(schema, strict=True), argument_schema(schema)):
        assert (accepts(enforced, allowed), accepts(enforced, forbidden)) == (True, False)


@pytest.mark.parametrize("build", [response_schema, argument_schema])
def test_relaxing_keeps_the_constraints_that_can_be_enforced(build):
    code = {"type": "string", "pattern": "x(?<!y)", "maxLength": 2}
    schema = build({"properties": {"code": code, "n": {"type": "integer", "maximum": 5}}})
    assert [accepts(schema, value) for value in ({"code": "ab"}, {"code": "abc"}, {"n": 6})] == [True, False, False]


def test_closing_does_not_make_overlapping_branches_strict():
    with pytest.raises(EngineError, match="oneOf"):
        response_schema({"oneOf": [A, B]}, strict=True)


@pytest.mark.parametrize("schema", [{"type": "thing"}, {"type": "integer", "minimum": 5, "maximum": 3}, [1]])
def test_invalid_response_schema_is_rejected_even_if_not_strict(schema):
    with pytest.raises(EngineError, match="invalid or unsupported JSON schema"):
        response_schema(schema)
