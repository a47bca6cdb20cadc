"""MiniMax M3's tool calls, whose nested arguments get their types from the tool's schema."""

import json

import pytest

from exo_cli.engine.core.tools import Tool
from exo_cli.engine.inference.text.tool_formats import TOOL_FORMATS
from exo_cli.engine.inference.text.tool_parser import ToolCallParser

EDIT = {"type": "object", "properties": {"old": {"type": "string"}, "line": {"type": "integer"}}}
PROPERTIES = {
    "text": {"type": "string"},
    "edits": {"type": "array", "items": {"$ref": "#/$defs/Edit"}},
    "order": {"type": "object", "properties": {"item": {"type": "string"}}},
    "env": {"anyOf": [{"type": "object", "additionalProperties": {"type": "string"}}, {"type": "null"}]},
    "any": {},
}
TOOL = Tool(name="edit", parameters={"type": "object", "properties": PROPERTIES, "$defs": {"Edit": EDIT}})


def parse(body):
    text = f"@<tool_call>\n{body}\n@</tool_call>".replace("@", "]<]minimax[>[")
    return [json.loads(call.arguments) for call in ToolCallParser("t", TOOL_FORMATS["minimax_m3"], [TOOL]).parse(text)]


@pytest.mark.parametrize(
    ("elements", "arguments"),
    [
        ("", {}),
        ("@<text> <b>1</b>\n</text> @</text>", {"text": " <b>1</b>\n</text> "}),
        ("@<text>@</text>@<edits>@</edits>@<order>@</order>", {"text": "", "edits": [], "order": {}}),
        (
            "@<edits>\n@<item>@<old>1.50@</old>@<line>7@</line>@</item>\n@<item>@<old>true@</old>@</item>@</edits>",
            {"edits": [{"old": "1.50", "line": 7}, {"old": "true"}]},
        ),
        ("@<order>@<item>12@</item>@</order>", {"order": {"item": "12"}}),
        ("@<env>@<PORT>080@</PORT>@<N>1e3@</N>@</env>", {"env": {"PORT": "080", "N": "1e3"}}),
        ("@<any>@<item>1@</item>@<item>a@</item>@</any>", {"any": [1, "a"]}),
    ],
)
def test_arguments_follow_the_schema(elements, arguments):
    assert parse(f'@<invoke name="edit">{elements}@</invoke>') == [arguments]


def test_section_holds_several_calls():
    call = '@<invoke name="edit">@<text>{}@</text>@</invoke>\n'
    assert parse(call.format("a") + call.format("b")) == [{"text": "a"}, {"text": "b"}]


@pytest.mark.parametrize(
    "body",
    [
        '@<invoke name="edit">@<text>cut off',
        '@<invoke name="edit">@<text>a@</text>',
        '@<invoke name="edit">@<text>a@</edits>@</invoke>',
        '@<invoke name="edit">@<text>a@</text>lost@</invoke>',
        '@<invoke name="edit">@<order>lost@<item>a@</item>@</order>@</invoke>',
        "@<text>a@</text>",
    ],
)
def test_malformed_call_is_not_a_call(body):
    assert parse(body) == []
