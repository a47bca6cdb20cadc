"""Coercion of tool call arguments to their schema types."""

import pytest

from exo_cli.engine.inference.text.tool_values import coerce_to_schema

PERSON = {"type": "object", "properties": {"age": {"type": "integer"}, "name": {"type": "string"}}}


@pytest.mark.parametrize(
    ("value", "schema", "expected"),
    [
        ("5", {"type": "integer"}, 5),
        (5.0, {"type": "integer"}, 5),
        ("5.5", {"type": "integer"}, "5.5"),
        ("5.5", {"type": "number"}, 5.5),
        (5, {"type": "string"}, "5"),
        (True, {"type": "integer"}, True),
        ("True", {"type": "boolean"}, True),
        ("[1]", {"type": "array", "items": {"type": "string"}}, ["1"]),
        ("5", {"type": ["string", "null"]}, "5"),
        (None, {"type": "string"}, None),
        ("5", {"anyOf": [{"type": "null"}, {"type": "integer"}]}, 5),
        ({"age": "5", "name": 7, "more": "1"}, PERSON, {"age": 5, "name": "7", "more": "1"}),
        ('{"age": "5"}', {"$ref": "#/$defs/P", "$defs": {"P": PERSON}}, {"age": 5}),
        ("5", {"enum": [5]}, 5),
        ("5", {"type": {"no": "schema"}, "anyOf": 3, "$ref": "#/a/b"}, "5"),
        ("5", None, "5"),
        ("[" * 5000, {"type": "array"}, "[" * 5000),
    ],
)
def test_values_are_coerced_to_schema_type(value, schema, expected):
    result = coerce_to_schema(value, schema, schema)
    assert repr(result) == repr(expected)


def test_coercion_terminates_on_cyclic_schema():
    branching = {"$ref": "#/0"}
    root = {str(index): {"anyOf": [{"$ref": f"#/{(index + 1) % 50}"}] * 9} for index in range(50)}
    assert coerce_to_schema("5", branching, root) == "5"
