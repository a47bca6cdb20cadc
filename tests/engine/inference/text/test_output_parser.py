"""Answers, reasoning and calls told apart, for every way to cut the text."""

import itertools
import json

import pytest

from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference import TextDelta
from exo_cli.engine.inference.text.output_parser import (
    HARMONY_MARKERS,
    HarmonyParser,
    OutputParser,
    ReasoningMarkers,
    detect_reasoning_markers,
)
from exo_cli.engine.inference.text.tool_parser import ToolCallParser, detect_tool_format, load_tool_format

WEATHER = Tool(
    name="weather",
    parameters={"type": "object", "properties": {"city": {"type": "string"}, "days": {"type": "integer"}}},
)
CALL = '<tool_call>\n{"name": "weather", "arguments": {"city": "Rome", "days": "3"}}\n</tool_call>'
USUAL = ReasoningMarkers()
ROME = ("weather", {"city": "Rome", "days": 3})


def heard(pieces, *, form="json_tools", stops=(), is_whole=True, thinking=USUAL, **how):
    """What comes out, with what belongs together joined."""
    form = load_tool_format(form) if isinstance(form, str) else form
    reader = form and ToolCallParser("t-1", form, [WEATHER])
    speech = (
        HarmonyParser(stops, reader, **how)
        if thinking == HARMONY_MARKERS
        else OutputParser(stops, thinking, reader, **how)
    )
    said = [each for piece in pieces for each in speech.feed_token(piece)]
    assert sum(each.tokens for each in said if isinstance(each, TextDelta)) == len(pieces)
    said += speech.close(is_complete=is_whole)
    whole = []
    for each in said:
        if isinstance(each, ToolCall):
            whole.append((each.name, json.loads(each.arguments)))
        elif whole and whole[-1][0] == each.kind:
            whole[-1] = each.kind, whole[-1][1] + each.text
        elif each.text:
            whole.append((each.kind, each.text))
    return whole, speech.is_finished


def everywhere(text, **how):
    """The same whether the text comes letter by letter, at once, or cut at any place."""
    result = heard([text], **how)
    assert heard(list(text), **how) == result
    for cut in range(len(text)):
        assert heard([text[:cut], text[cut:]], **how) == result, text[:cut]
    return result


@pytest.mark.parametrize(
    ("text", "how", "said"),
    [
        ("plain, 1 < 2", {}, [("text", "plain, 1 < 2")]),
        ("<think>\nhm\n</think>\n\n4.", {}, [("reasoning", "hm\n"), ("text", "4.")]),
        ("hm\n</think>\n\n4.", {"begins": "reasoning"}, [("reasoning", "hm\n"), ("text", "4.")]),
        ("<think>\n\n</think>\n\n4.", {}, [("text", "4.")]),
        ("<think>cut o", {"is_whole": False}, [("reasoning", "cut o")]),
        (f"Hi {CALL}", {}, [("text", "Hi "), ROME]),
        (f"<think>so</think>{CALL}\n{CALL}\n", {}, [("reasoning", "so"), ROME, ROME]),
        (f"<think>so{CALL}", {}, [("reasoning", "so"), ROME]),
        (CALL.removeprefix("<tool_call>"), {"begins": "call"}, [ROME]),
        # Without tools nobody waits for calls.
        (f"Hi {CALL}", {"form": None}, [("text", f"Hi {CALL}")]),
        # The model forgot the last mark, or was cut off before it.
        (CALL.removesuffix("</tool_call>"), {}, [ROME]),
        (CALL[:-12], {"is_whole": False}, [("text", CALL[:-12])]),
        (CALL[:40], {}, [("text", CALL[:40])]),
        # No JSON; no tool of that name; arguments that are none.
        ("<tool_call> {oops} </tool_call> so", {}, [("text", "<tool_call> {oops} </tool_call> so")]),
        (CALL.replace("weather", "rm"), {}, [("text", CALL.replace("weather", "rm"))]),
        ('<tool_call>{"name":"weather","arguments":[1]}</tool_call>', {}, None),
        ('<tool_call>{"name":"weather","arguments":{"city":"\\ud800"}}</tool_call>', {}, None),
        ("<tool_call>" + "[" * 5000 + "</tool_call>", {}, None),
    ],
)
def test_what_is_said(text, how, said):
    cut = everywhere if len(text) < 200 else lambda text, **how: heard([text], **how)
    assert cut(text, **how) == (said or [("text", text)], False)


@pytest.mark.parametrize(
    ("text", "how", "said", "is_over"),
    [
        ("<think>a. b</think>c. d", {"stops": [". "]}, [("reasoning", "a. b"), ("text", "c")], True),
        (f"{CALL}END of it", {"stops": ["END"]}, [ROME], True),
        (f"E{CALL}ND", {"stops": ["END"]}, [("text", "E"), ROME, ("text", "ND")], False),
        ("<tool_call>oops END</tool_call>", {"stops": ["END"]}, [("text", "<tool_call>oops ")], True),
        (f"{CALL}{CALL} more", {"several_calls": False}, [ROME], True),
        ("a<thinEND", {"stops": ["<thinE"]}, [("text", "a")], True),
    ],
)
def test_what_ends_it(text, how, said, is_over):
    assert everywhere(text, **how) == (said, is_over)


@pytest.mark.parametrize(
    ("template", "text"),
    [
        ("{% if tools %}<tool_call>", CALL),
        (
            "{% if tools %}<tool_call>\n<function=",
            "<tool_call>\n<function=weather>\n<parameter=city>\nRome\n</parameter>\n"
            "<parameter=days>\n3\n</parameter>\n</function>\n</tool_call>",
        ),
        (
            "{% if tools %}<tool_call> <arg_key>",
            "<tool_call>weather<arg_key>city</arg_key><arg_value>Rome</arg_value>"
            "<arg_key>days</arg_key><arg_value>3</arg_value></tool_call>",
        ),
        ("{% if tools %}[TOOL_CALLS]", '[TOOL_CALLS][{"name": "weather", "arguments": {"city": "Rome", "days": 3}}]'),
        ("{% if tools %}[TOOL_CALLS]", '[TOOL_CALLS]weather[ARGS]{"city": "Rome", "days": 3}'),
        (
            "{% if tools %}<start_function_call>",
            "<start_function_call>call:weather{city:<escape>Rome<escape>,days:3}<end_function_call>",
        ),
        ("{% if tools %}<|tool_call_start|>", '<|tool_call_start|>[weather(city="Rome", days=3)]<|tool_call_end|>'),
        (
            '{% if tools %}<function name="',
            '<function name="weather"><param name="city">Rome</param><param name="days">3</param></function>',
        ),
        (
            "{% if tools %}<|tool_calls_section_begin|>",
            "<|tool_calls_section_begin|><|tool_call_begin|>functions.weather:0<|tool_call_argument_begin|>"
            '{"city": "Rome", "days": 3}<|tool_call_end|><|tool_calls_section_end|>',
        ),
        # Llama's: no mark at all.
        ("{% if tools %}", '{"name": "weather", "parameters": {"city": "Rome", "days": "3"}}'),
    ],
)
def test_calls_of_known_families(template, text):
    form = detect_tool_format(template)
    assert everywhere(text, form=form) == ([ROME], False)
    assert heard([text], form=form, is_whole=False)[0] in ([ROME], [("text", text)])


def test_without_a_mark_only_a_beginning_is_a_call():
    form = detect_tool_format("tools")
    assert everywhere('As {"name": "weather"}', form=form)[0] == [("text", 'As {"name": "weather"}')]
    assert everywhere('{"a": "<think>", "b": 1}', form=form)[0] == [("text", '{"a": "<think>", "b": 1}')]
    assert everywhere("<think>a</think>\n{}", form=form)[0] == [("reasoning", "a"), ("text", "{}")]


def test_a_template_without_tools():
    assert detect_tool_format("{% for message in messages %}") is None


def test_calls_have_names_that_every_template_takes():
    reader = ToolCallParser("t-1", load_tool_format("json_tools"), [WEATHER])
    ids = [reader.parse(CALL)[0].id for _ in range(3)]
    assert len(set(ids)) == 3
    assert all(len(each) == 9 and each.isalnum() for each in ids)
    given = '{"name": "weather", "arguments": "{}", "id": "functions.weather:0"}'
    assert reader.parse(given)[0].id == "functions.weather:0"


def test_marks_may_be_inside_one_another_by_chance():
    for text in map("".join, itertools.product(["<think>", "</think>", "<tool_call>", "</tool_call>", "x"], repeat=2)):
        everywhere(text)


ANALYSIS, FINAL = "<|channel|>analysis<|message|>", "<|channel|>final<|message|>"
TO_WEATHER = '<|channel|>commentary to=functions.weather <|constrain|>json<|message|>{"city": "Rome", "days": "3"}'


@pytest.mark.parametrize(
    ("text", "how", "said"),
    [
        (f"{ANALYSIS}hm<|end|><|start|>assistant{FINAL}4 < 5", {}, [("reasoning", "hm"), ("text", "4 < 5")]),
        (f"{ANALYSIS}hm<|end|><|start|>assistant{TO_WEATHER}", {}, [("reasoning", "hm"), ROME]),
        # The one to whom it goes may stand before the channel, and more may follow.
        (f" to=functions.weather{TO_WEATHER.replace(' to=functions.weather', '')}<|call|>", {}, [ROME]),
        (f"{TO_WEATHER}<|call|><|start|>assistant{TO_WEATHER}", {}, [ROME, ROME]),
        (
            f"<|channel|>commentary<|message|>I look.<|end|><|start|>assistant{TO_WEATHER}",
            {},
            [("text", "I look."), ROME],
        ),
        (TO_WEATHER.partition("functions.")[2], {"header": TO_WEATHER.partition("weather")[0]}, [ROME]),
        # Cut off: in a call, in its header, in one that says nothing yet.
        (TO_WEATHER[:-9], {"is_whole": False}, [("text", TO_WEATHER[:-9])]),
        (TO_WEATHER[:40], {"is_whole": False}, [("text", TO_WEATHER[:40])]),
        (f"{ANALYSIS}hm<|end|><|start|>assistant<|chan", {"is_whole": False}, [("reasoning", "hm")]),
        # No such tool; nobody offered any; a model that forgets its channels.
        (TO_WEATHER.replace("weather", "rm"), {}, [("text", TO_WEATHER.replace("weather", "rm"))]),
        (TO_WEATHER, {"form": None}, [("text", '{"city": "Rome", "days": "3"}')]),
        ("to be or not", {}, [("text", "to be or not")]),
        ("4.", {"header": None}, [("text", "4.")]),
    ],
)
def test_what_is_said_on_channels(text, how, said):
    assert everywhere(text, **{"form": "channels", "thinking": HARMONY_MARKERS, **how}) == (said, False)


def test_what_ends_an_answer_on_a_channel():
    how = {"form": "channels", "thinking": HARMONY_MARKERS}
    text = f"{ANALYSIS}a. b<|end|><|start|>assistant{FINAL}c. d"
    assert everywhere(text, stops=[". "], **how) == ([("reasoning", "a. b"), ("text", "c")], True)
    assert everywhere(f"{TO_WEATHER}<|call|>{TO_WEATHER}", several_calls=False, **how) == ([ROME], True)


def test_an_answer_may_have_marks_of_its_own():
    """As Kimi K3 writes it; its prompt opens the thoughts."""
    thinking = detect_reasoning_markers({"<|open|>", "<|end_of_msg|>"}.__contains__, "")
    said = "hm<|close|>think<|sep|><|open|>response<|sep|>Look.<|close|>response<|sep|>"
    call = (
        '<|open|>tools<|sep|><|open|>call tool="weather" index="1"<|sep|>'
        '<|open|>json type="object"<|sep|>{"city": "Rome", "days": 3}<|close|>json<|sep|>'
        "<|close|>call<|sep|><|close|>tools<|sep|><|close|>message<|sep|>"
    )
    how = {"form": "kimi_k3", "thinking": thinking, "begins": "reasoning"}
    assert everywhere(said + call, **how) == ([("reasoning", "hm"), ("text", "Look."), ROME], False)


def test_marks_are_known_by_their_tokens():
    assert detect_reasoning_markers({"<|channel|>"}.__contains__, "") == HARMONY_MARKERS
    assert detect_reasoning_markers(set().__contains__, "{{ x }}</think>") == ReasoningMarkers()
    assert detect_reasoning_markers(set().__contains__, "") is None
