"""Parsing of model output into text, reasoning and tool calls, at every possible token boundary."""

import itertools
import json

import pytest

from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference import TextDelta
from exo_cli.engine.inference.text.chat_template import ChatTemplate
from exo_cli.engine.inference.text.output_parser import (
    HARMONY_MARKERS,
    HarmonyParser,
    OutputParser,
    ReasoningMarkers,
    detect_reasoning_markers,
)
from exo_cli.engine.inference.text.tool_detection import detect_tool_format
from exo_cli.engine.inference.text.tool_formats import TOOL_FORMATS
from exo_cli.engine.inference.text.tool_parser import ToolCallParser
from tests.support.tiers import sample_first

WEATHER = Tool(
    name="weather",
    parameters={"type": "object", "properties": {"city": {"type": "string"}, "days": {"type": "integer"}}},
)
CALL = '<tool_call>\n{"name": "weather", "arguments": {"city": "Rome", "days": "3"}}\n</tool_call>'
DEFAULT_MARKERS = ReasoningMarkers()
ARGUMENTS = '{"city": "Rome", "days": 3}'
JSON_CALL = f'{{"name": "weather", "arguments": {ARGUMENTS}}}'
ELEMENTS = '@<invoke name="weather">@<city>Rome@</city>@<days>3@</days>@</invoke>'
INVOKE = (
    '<@invoke name="weather"><@parameter name="city">Rome</@parameter><@parameter name="days">3</@parameter></@invoke>'
)
PARSED_CALL = ("weather", {"city": "Rome", "days": 3})
UNKNOWN_CALL = ("rm", {"city": "Rome", "days": "3"})


def parse_pieces(pieces, *, tool_format="hermes", stops=(), is_complete=True, markers=DEFAULT_MARKERS, **options):
    """Return the parsed output, with adjacent deltas of the same kind merged, and whether the parser finished."""
    tool_format = TOOL_FORMATS[tool_format] if isinstance(tool_format, str) else tool_format
    tool_parser = tool_format and ToolCallParser("t-1", tool_format, [WEATHER])
    parser = (
        HarmonyParser(stops, tool_parser, **options)
        if markers == HARMONY_MARKERS
        else OutputParser(stops, markers, tool_parser, **options)
    )
    outputs = [output for piece in pieces for output in parser.feed_token(piece)]
    assert sum(output.tokens for output in outputs if isinstance(output, TextDelta)) == len(pieces)
    outputs += parser.close(is_complete=is_complete)
    merged = []
    for output in outputs:
        if isinstance(output, ToolCall):
            merged.append((output.name, json.loads(output.arguments)))
        elif merged and merged[-1][0] == output.kind:
            merged[-1] = output.kind, merged[-1][1] + output.text
        elif output.text:
            merged.append((output.kind, output.text))
    return merged, parser.is_finished


def parse_all_splits(text, **options):
    """Parse `text` whole, by character and split at each offset. Assert that the results agree."""
    result = parse_pieces([text], **options)
    assert parse_pieces(list(text), **options) == result
    for cut in range(len(text)):
        assert parse_pieces([text[:cut], text[cut:]], **options) == result, text[:cut]
    return result


@pytest.mark.parametrize(
    ("text", "options", "expected"),
    sample_first(
        [
            ("plain, 1 < 2", {}, [("text", "plain, 1 < 2")]),
            ("<think>\nhm\n</think>\n\n4.", {}, [("reasoning", "hm\n"), ("text", "4.")]),
            ("hm\n</think>\n\n4.", {"initial_state": "reasoning"}, [("reasoning", "hm\n"), ("text", "4.")]),
            ("<think>\n\n</think>\n\n4.", {}, [("text", "4.")]),
            ("<think>cut o", {"is_complete": False}, [("reasoning", "cut o")]),
            (f"Hi {CALL}", {}, [("text", "Hi "), PARSED_CALL]),
            (f"<think>so</think>{CALL}\n{CALL}\n", {}, [("reasoning", "so"), PARSED_CALL, PARSED_CALL]),
            (f"<think>so{CALL}", {}, [("reasoning", f"so{CALL}")]),
            (CALL.removeprefix("<tool_call>"), {"initial_state": "call"}, [PARSED_CALL]),
            # Tool calls are not parsed when the request has no tools.
            (f"Hi {CALL}", {"tool_format": None}, [("text", f"Hi {CALL}")]),
            # The closing tag is omitted or truncated.
            (CALL.removesuffix("</tool_call>"), {}, [PARSED_CALL]),
            (CALL[:-12], {"is_complete": False}, [("text", CALL[:-12])]),
            (CALL[:40], {}, [("text", CALL[:40])]),
            # Invalid JSON, an unknown tool, and invalid arguments.
            ("<tool_call> {oops} </tool_call> so", {}, [("text", "<tool_call> {oops} </tool_call> so")]),
            (CALL.replace("weather", "rm"), {}, [UNKNOWN_CALL]),
            ('<tool_call>{"name":"weather","arguments":[1]}</tool_call>', {}, None),
            ('<tool_call>{"name":"weather","arguments":{"city":"\\ud800"}}</tool_call>', {}, None),
            ("<tool_call>" + "[" * 5000 + "</tool_call>", {}, None),
        ]
    ),
)
def test_output_is_split_into_text_reasoning_and_calls(text, options, expected):
    parse = parse_all_splits if len(text) < 200 else lambda text, **options: parse_pieces([text], **options)
    assert parse(text, **options) == (expected or [("text", text)], False)


@pytest.mark.parametrize(
    ("text", "options", "expected", "is_finished"),
    [
        ("<think>a. b</think>c. d", {"stops": [". "]}, [("reasoning", "a. b"), ("text", "c")], True),
        (f"{CALL}END of it", {"stops": ["END"]}, [PARSED_CALL], True),
        (f"E{CALL}ND", {"stops": ["END"]}, [("text", "E"), PARSED_CALL, ("text", "ND")], False),
        ("<tool_call>oops END</tool_call>", {"stops": ["END"]}, [("text", "<tool_call>oops ")], True),
        (f"{CALL}{CALL} more", {"parallel_tool_calls": False}, [PARSED_CALL], True),
        ("a<thinEND", {"stops": ["<thinE"]}, [("text", "a")], True),
    ],
)
def test_stop_string_or_call_limit_finishes_parsing(text, options, expected, is_finished):
    assert parse_all_splits(text, **options) == (expected, is_finished)


@pytest.mark.parametrize(
    ("name", "text"),
    sample_first(
        [
            ("hermes", CALL),
            (
                "qwen3_coder",
                "<tool_call>\n<function=weather>\n<parameter=city>\nRome\n</parameter>\n"
                "<parameter=days>\n3\n</parameter>\n</function>\n</tool_call>",
            ),
            (
                "glm",
                "<tool_call>weather<arg_key>city</arg_key><arg_value>Rome</arg_value>"
                "<arg_key>days</arg_key><arg_value>3</arg_value></tool_call>",
            ),
            ("mistral_nemo", '[TOOL_CALLS][{"name": "weather", "arguments": {"city": "Rome", "days": 3}}]'),
            ("mistral", '[TOOL_CALLS]weather[ARGS]{"city": "Rome", "days": 3}'),
            (
                "function_gemma",
                "<start_function_call>call:weather{city:<escape>Rome<escape>,days:3}<end_function_call>",
            ),
            ("pythonic", '<|tool_call_start|>[weather(city="Rome", days=3)]<|tool_call_end|>'),
            (
                "minicpm5",
                '<function name="weather"><param name="city">Rome</param><param name="days">3</param></function>',
            ),
            (
                "kimi_k2",
                "<|tool_calls_section_begin|><|tool_call_begin|>functions.weather:0<|tool_call_argument_begin|>"
                '{"city": "Rome", "days": 3}<|tool_call_end|><|tool_calls_section_end|>',
            ),
            ("mistral", f"[TOOL_CALLS]weather[CALL_ID]abc123XYZ[ARGS]{ARGUMENTS}"),
            ("nemotron", f"<TOOLCALL>[{JSON_CALL}]</TOOLCALL>"),
            ("apriel", f"<tool_calls>\n{JSON_CALL}\n</tool_calls>"),
            ("apertus", f'<|tools_prefix|>[{{"weather": {ARGUMENTS}}}]<|tools_suffix|>'),
            ("cohere", f'<|START_ACTION|>[{{"tool_name": "weather", "parameters": {ARGUMENTS}}}]<|END_ACTION|>'),
            ("functionary", f"<function=weather>{ARGUMENTS}</function>"),
            ("solar", f"<|tool_calls|><|tool_call:name|>weather<|tool_call:args|>{ARGUMENTS}<|tool_call:end|>"),
            ("inkling", f'weather<|content_invoke_tool_json|>{{"name":"weather","args":{ARGUMENTS}}}<|end_message|>'),
            ("deepseek_v4", f"<@tool_calls>{INVOKE}</@tool_calls>".replace("@", "\uff5cDSML\uff5c")),
            ("minimax_m2", f"<minimax:tool_call>{INVOKE}</minimax:tool_call>".replace("@", "")),
            ("minimax_m3", f"@<tool_call>\n{ELEMENTS}\n@</tool_call>".replace("@", "]<]minimax[>[")),
            ("muse", f" to=weather<|message|><@function_calls>{INVOKE}</@function_calls>".replace("@", "atem:")),
            (
                "seed",
                "<seed:tool_call><function=weather><parameter=city>Rome</parameter><parameter=days>3</parameter>"
                "</function></seed:tool_call>",
            ),
            ("llama", f"\n{JSON_CALL}"),
            ("llama", f"<|python_tag|>{JSON_CALL}"),
            # Llama has no tool-call marker.
            ("llama", '{"name": "weather", "parameters": {"city": "Rome", "days": "3"}}'),
        ]
    ),
)
def test_known_tool_formats_are_detected_and_parsed(name, text):
    source = (
        "{{ tools }}{% for message in messages %}{{ message.content }}{% for call in message.tool_calls or () %}"
        "{{ text.replace('weather', call.function.name).replace('Rome', call.function.arguments.city) }}"
        "{% endfor %}{% endfor %}"
    )
    tool_format = detect_tool_format(ChatTemplate(source, {"text": text}))
    assert tool_format is TOOL_FORMATS[name]
    assert parse_all_splits(text, tool_format=tool_format) == ([PARSED_CALL], False)
    truncated, _ = parse_pieces([text], tool_format=tool_format, is_complete=False)
    assert truncated in ([PARSED_CALL], [("text", text)])


def test_markerless_format_leaves_other_json_as_text():
    tool_format = "llama"
    assert parse_all_splits('As {"name": "weather"}', tool_format=tool_format)[0] == [
        ("text", 'As {"name": "weather"}')
    ]
    assert parse_all_splits('{"a": "<think>", "b": 1}', tool_format=tool_format)[0] == [
        ("text", '{"a": "<think>", "b": 1}')
    ]
    assert parse_all_splits("<think>a</think>\n{}", tool_format=tool_format)[0] == [("reasoning", "a"), ("text", "{}")]


@pytest.mark.parametrize(
    "source",
    [
        "{{ messages }}",
        "{{ tools }}{{ messages }}",
        "{{ tools }}{{ raise_exception('no') }}",
        "{{ tools }}<tool_call>{% for message in messages %}{{ message.content }}{% endfor %}",
    ],
)
def test_template_that_does_not_round_trip_a_call_uses_generic_format(source):
    assert detect_tool_format(ChatTemplate(source, {})).is_generic


@pytest.mark.parametrize("value", ["    if a < b:\n", "1.10", "null", '"quoted"'])
def test_unquoted_string_arguments_are_kept_exactly(value):
    text = f"<tool_call>weather<arg_key>city</arg_key><arg_value>{value}</arg_value></tool_call>"
    assert parse_pieces([text], tool_format="glm")[0] == [("weather", {"city": value})]


@pytest.mark.parametrize(
    "text",
    [
        "[THINK]hm[/THINK]Yes",
        "<seed:think>hm</seed:think>Yes",
        "<|START_THINKING|>hm<|END_THINKING|><|START_RESPONSE|>Yes<|END_RESPONSE|>",
        "Here are my reasoning steps:\nhm[BEGIN FINAL RESPONSE]\nYes[END FINAL RESPONSE]",
        "<|begin|>assistant<|think|>hm<|end|><|begin|>assistant<|content|>Yes<|end|>",
        "<|content_thinking|>hm<|end_message|><|message_model|><|content_text|>Yes<|end_message|>",
        " to=self<|message|>hm<|eom|><|start|>assistant to=user<|message|>Yes",
    ],
)
def test_reasoning_formats_are_detected_and_parsed(text):
    markers = detect_reasoning_markers({"<think>"}.__contains__, text)
    assert parse_all_splits(text, markers=markers)[0] == [("reasoning", "hm"), ("text", "Yes")]


def test_call_ids_are_unique_and_template_compatible():
    tool_parser = ToolCallParser("t-1", TOOL_FORMATS["hermes"], [WEATHER])
    ids = [tool_parser.parse(CALL)[0].id for _ in range(3)]
    assert len(set(ids)) == 3
    assert all(len(call_id) == 9 and call_id.isalnum() for call_id in ids)
    call_with_id = '{"name": "weather", "arguments": "{}", "id": "functions.weather:0"}'
    assert tool_parser.parse(call_with_id)[0].id == "functions.weather:0"


def test_unbalanced_markers_parse_consistently():
    for text in map("".join, itertools.product(["<think>", "</think>", "<tool_call>", "</tool_call>", "x"], repeat=2)):
        parse_all_splits(text)


ANALYSIS, FINAL = "<|channel|>analysis<|message|>", "<|channel|>final<|message|>"
HARMONY_CALL = '<|channel|>commentary to=functions.weather <|constrain|>json<|message|>{"city": "Rome", "days": "3"}'


@pytest.mark.parametrize(
    ("text", "options", "expected"),
    sample_first(
        [
            (f"{ANALYSIS}hm<|end|><|start|>assistant{FINAL}4 < 5", {}, [("reasoning", "hm"), ("text", "4 < 5")]),
            (f"{ANALYSIS}hm<|end|><|start|>assistant{HARMONY_CALL}", {}, [("reasoning", "hm"), PARSED_CALL]),
            # The recipient may precede the channel, and more calls may follow.
            (f" to=functions.weather{HARMONY_CALL.replace(' to=functions.weather', '')}<|call|>", {}, [PARSED_CALL]),
            (f"{HARMONY_CALL}<|call|><|start|>assistant{HARMONY_CALL}", {}, [PARSED_CALL, PARSED_CALL]),
            (
                f"<|channel|>commentary<|message|>Checking.<|end|><|start|>assistant{HARMONY_CALL}",
                {},
                [("text", "Checking."), PARSED_CALL],
            ),
            (HARMONY_CALL.partition("functions.")[2], {"header": HARMONY_CALL.partition("weather")[0]}, [PARSED_CALL]),
            # Truncated in the arguments, in a call header, and in a channel marker.
            (HARMONY_CALL[:-9], {"is_complete": False}, [("text", HARMONY_CALL[:-9])]),
            (HARMONY_CALL[:40], {"is_complete": False}, [("text", HARMONY_CALL[:40])]),
            (f"{ANALYSIS}hm<|end|><|start|>assistant<|chan", {"is_complete": False}, [("reasoning", "hm")]),
            # An unknown tool, a request without tools, and output without channels.
            (HARMONY_CALL.replace("weather", "rm"), {}, [UNKNOWN_CALL]),
            (HARMONY_CALL, {"tool_format": None}, [("text", '{"city": "Rome", "days": "3"}')]),
            ("to be or not", {}, [("text", "to be or not")]),
            ("4.", {"header": None}, [("text", "4.")]),
        ]
    ),
)
def test_harmony_output_is_split_by_channel(text, options, expected):
    assert parse_all_splits(text, **{"tool_format": "harmony", "markers": HARMONY_MARKERS, **options}) == (
        expected,
        False,
    )


def test_stop_string_or_call_limit_finishes_harmony_parsing():
    options = {"tool_format": "harmony", "markers": HARMONY_MARKERS}
    text = f"{ANALYSIS}a. b<|end|><|start|>assistant{FINAL}c. d"
    assert parse_all_splits(text, stops=[". "], **options) == ([("reasoning", "a. b"), ("text", "c")], True)
    assert parse_all_splits(f"{HARMONY_CALL}<|call|>{HARMONY_CALL}", parallel_tool_calls=False, **options) == (
        [PARSED_CALL],
        True,
    )


@pytest.mark.long
def test_kimi_k3_response_markers_are_stripped():
    """Kimi K3's prompt opens the reasoning block."""
    markers = detect_reasoning_markers({"<|open|>", "<|end_of_msg|>"}.__contains__, "")
    text = "hm<|close|>think<|sep|><|open|>response<|sep|>Look.<|close|>response<|sep|>"
    call = (
        '<|open|>tools<|sep|><|open|>call tool="weather" index="1"<|sep|>'
        '<|open|>json type="object"<|sep|>{"city": "Rome", "days": 3}<|close|>json<|sep|>'
        "<|close|>call<|sep|><|close|>tools<|sep|><|close|>message<|sep|>"
    )
    options = {"tool_format": "kimi_k3", "markers": markers, "initial_state": "reasoning"}
    assert parse_all_splits(text + call, **options) == ([("reasoning", "hm"), ("text", "Look."), PARSED_CALL], False)


def test_reasoning_markers_are_detected_from_tokens_or_template():
    assert detect_reasoning_markers({"<|channel|>"}.__contains__, "") == HARMONY_MARKERS
    assert detect_reasoning_markers(set().__contains__, "{{ x }}</think>") == ReasoningMarkers()
    assert detect_reasoning_markers(set().__contains__, "") is None
