"""Calls that no grammar constrained are repaired only if they can have one meaning, and every issue is counted."""

import pytest

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference.text.output_parser import ReasoningMarkers, create_output_parser
from exo_cli.engine.inference.text.tool_formats import TOOL_FORMATS
from exo_cli.engine.inference.text.tool_parser import ToolCallParser
from tests.support.tool_calls import EVERY_FORMAT, create_parser, render_call, run_parser

WRITE = Tool(name="write", parameters={"properties": {"text": {"type": "string"}, "n": {"type": "integer"}}})
BODY = '{"name": "write", "arguments": {"text": "a"}}'
FUNCTION = "<function=write>\n<parameter=text>\na\n</parameter>\n</function>"


def parse(text, name="hermes", tools=(WRITE,), *, is_complete=True, **options):
    results = []
    for pieces in ([text], text):
        parser = create_parser(name, tools, ReasoningMarkers(), **options)
        _, content, calls = run_parser(parser, pieces, is_complete=is_complete)
        results.append((content, calls, set(parser.call_issues) - {"unconstrained"}))
    assert results[0] == results[1]
    return results[0]


def wrap(body):
    return f"<tool_call>\n{body}\n</tool_call>"


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("hermes", wrap(BODY.replace('"a"', r'"\d+\n\\"')), "\\d+\n\\"),
        ("hermes", wrap(BODY.replace('"a"}', '"a,}",},')), "a,}"),
        ("hermes", wrap(BODY.replace('"', "'")), "a"),
        ("hermes", wrap(BODY[:-1]), "a"),
        ("hermes", wrap(BODY + "}"), "a"),
        ("hermes", f"<tool_call>{BODY}", "a"),
        ("generic", BODY, "a"),
        ("generic", f"<think>So.</think>\n\n[{BODY}]\n", "a"),
        ("generic", f"{BODY}\n</tool_call>", "a"),
        ("generic", f'{{"type": "function", "function": {BODY}}}', "a"),
        ("mistral", '[TOOL_CALLS]write[ARGS]{"text": "a",}', "a"),
        ("harmony", render_call("harmony", "write", {"text": "d"}).replace('"d', r'"\d'), r"\d"),
        ("qwen3_coder", wrap(BODY), "a"),
        ("qwen3_coder", f"{FUNCTION}\n</tool_call>", "a"),
        ("qwen3_coder", wrap(FUNCTION.replace("</function>", "")), "a"),
        ("qwen3_coder", wrap(FUNCTION.replace("</parameter>\n", "")), "a"),
        ("qwen3_coder", wrap(FUNCTION.replace("text>", "text")), "a"),
        ("glm", '<tool_call>write\n{"text": "a"}</tool_call>', "a"),
        ("pythonic", '[write(text="a")]', "a"),
    ],
)
def test_call_with_one_meaning_is_repaired(name, text, value):
    assert parse(text, name) == ("", [("write", {"text": value})], {"repaired"})


NUMBERS = ["3.10", "1e3", "-0", "12e4567", "0.1234567890123456789012", "9007199254740993.0"]


@pytest.mark.parametrize("name", EVERY_FORMAT)
def test_number_for_a_string_parameter_keeps_its_text(name):
    for number in NUMBERS:
        text = render_call(name, "write", {"text": 987654}).replace("987654", number)
        assert parse(text, name)[1] == [("write", {"text": number})]


@pytest.mark.parametrize(
    ("name", "schema", "written", "expected", "is_repaired"),
    [
        ("hermes", {"type": "string"}, "3.10", '"3.10"', True),
        ("hermes", {"type": "string"}, "[3.10]", '"[3.10]"', True),
        ("hermes", {"type": "array", "items": {"type": "string"}}, '"[3.10]"', '["3.10"]', True),
        ("hermes", {"type": "number"}, "0.1234567890123456789012", "0.1234567890123456789012", False),
        ("hermes", {"type": "integer"}, '"9007199254740993.0"', "9007199254740993", True),
        ("hermes", {"type": "integer"}, "1.00000000000000000001", "1.00000000000000000001", False),
        ("qwen3_coder", {}, "3.10", "3.10", False),
        ("qwen3_coder", {}, "12e4567", '"12e4567"', False),
        ("qwen3_coder", {"type": "array", "items": {"type": "string"}}, "['a', 3.10]", '["a", "3.10"]', True),
    ],
)
def test_number_is_never_rounded(name, schema, written, expected, is_repaired):
    parser = ToolCallParser("t", TOOL_FORMATS[name], [Tool(name="f", parameters={"properties": {"x": schema}})])
    [call] = parser.parse(render_call(name, "f", {"x": 987654}).replace("987654", written))
    assert (call.arguments, parser.issues["repaired"]) == (f'{{"x": {expected}}}', is_repaired)


@pytest.mark.parametrize(
    "body",
    [
        BODY.replace('"a"', r'"\bword\d"'),
        BODY.replace('"a"', r'"C:\dir\new"'),
        BODY.replace('"a"', '"say "hi""'),
        BODY.replace('"a"}}', '"a'),
        BODY.replace('"a"}}', '"a", "n": 1'),
        '{"name": "write", "text": "a"}',
        '{"name": "two words", "arguments": {}}',
    ],
)
def test_ambiguous_call_stays_text(body):
    assert parse(wrap(body)) == (wrap(body), [], {"malformed"})


@pytest.mark.parametrize("is_constrained", [False, True])
@pytest.mark.parametrize(
    ("text", "issues"),
    [
        (f"{BODY} is what I would send.", {"malformed"}),
        (f"I would send {BODY}", set()),
        (f"```json\n{BODY}\n```", set()),
        (BODY.replace("write", "other"), set()),
        (BODY[:-1], {"malformed"}),
        ('{"name": "write"}', set()),
        ('{"name": "write", "description": "A tool", "parameters": {}}', set()),
    ],
)
def test_answer_that_is_more_or_less_than_a_call_stays_text(text, issues, is_constrained):
    assert parse(text, "generic", is_constrained=is_constrained) == (text, [], issues)


@pytest.mark.parametrize("name", EVERY_FORMAT)
def test_unknown_tool_is_passed_on(name):
    text = render_call(name, "Write", {"text": "a"})
    assert parse(text, name) == ("", [("Write", {"text": "a"})], {"unknown_tool"})
    assert parse(text, name, requires_grammar=True)[1] == []


@pytest.mark.parametrize("name", ["glm", "mistral", "llama"])
def test_excluded_tool_is_neither_called_nor_streamed(name):
    messages, text = (ChatMessage(role="user", content="a"),), render_call(name, "delete", {"text": "a" * 99})
    params = ChatParams(messages=messages, tools=(WRITE,), only_offered_tools=True, stream_calls=True)
    _, parser = create_output_parser("t", params, "", None, lambda: TOOL_FORMATS[name])
    outputs = [*(output for character in text for output in parser.feed(character)), *parser.close(is_complete=True)]
    assert not any(isinstance(output, ToolCall) for output in outputs)
    assert "".join(output.text for output in outputs) == text


@pytest.mark.parametrize("is_constrained", [False, True])
@pytest.mark.parametrize("name", EVERY_FORMAT)
def test_truncated_call_is_text(name, is_constrained):
    text = render_call(name, "write", {"text": "long story"}).partition(" story")[0]
    assert parse(text, name, is_complete=False, is_constrained=is_constrained) == (text, [], {"truncated"})
    assert parse(text, name, is_constrained=is_constrained) == (text, [], {"malformed"})


def test_bare_call_must_be_complete_and_satisfy_a_strict_tool():
    assert parse(BODY, "generic", is_complete=False)[:2] == (BODY, [])
    strict = (WRITE.model_copy(update={"strict": True}),)
    assert parse(BODY.replace('{"text', '{"n": 1, "text'), "generic", strict)[1] == [("write", {"n": 1, "text": "a"})]
    assert parse(BODY.replace("text", "n"), "generic", strict)[1] == []
