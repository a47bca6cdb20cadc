"""Which repetition is a loop, and what the output parser does about it."""

import json
import re

import pytest

from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference.text.loop_detector import LoopDetector
from exo_cli.engine.inference.text.output_parser import HARMONY_MARKERS, HarmonyParser, OutputParser, ReasoningMarkers
from exo_cli.engine.inference.text.tool_formats import GENERIC_FORMAT, TOOL_FORMATS
from exo_cli.engine.inference.text.tool_parser import ToolCallParser
from tests.support.monotonous_traces import TRACES, make_trace
from tests.support.tiers import sample

DOUBT = "Wait, the user wants a short answer, so I should check the file once more before I reply to them.\n"
CODE = "    if (count[0] > 10) {\n        total += count[0] * 2;\n    }\n"
CHINESE = "\u7b49\u4e00\u4e0b\uff0c\u6211\u9700\u8981\u518d\u68c0\u67e5\u8fd9\u4e2a\u6587\u4ef6\u3002"
ESSAY = "".join(f"In {year}, nothing of note happened in the village.\n" for year in range(1800, 2000))
WRITE = Tool(name="write", parameters={"type": "object", "properties": {"text": {"type": "string"}}})
REASONING_LIMIT, ANSWER_LIMIT = 16_384, 32_768


def make_reasoner(tolerance=1):
    parser = OutputParser((), ReasoningMarkers(), initial_state="reasoning")
    parser.limit_reasoning(None, "</think>")
    parser.end_loops(tolerance)
    return parser


def make_agent(tolerance=1, *, tool_format=TOOL_FORMATS["hermes"], is_constrained=False, **options):
    calls = ToolCallParser("t", tool_format, (WRITE,), is_constrained=is_constrained)
    parser = OutputParser((), tool_parser=calls, **options)
    parser.end_loops(tolerance)
    return parser


def feed_until_loop(parser, text, token_pattern=r" ?[A-Za-z]+|\s+|."):
    """Return the outputs up to the token that completes a loop."""
    outputs, previous = [], parser.loop
    for token in re.findall(token_pattern, text, re.DOTALL):
        outputs += parser.feed_token(token)
        if parser.loop != previous:
            break
    return outputs


def feed_in_chunks(parser, text):
    """Return how many characters pass before a loop is found. Chunks are quicker than tokens."""
    return sum(len(output.text) for output in feed_until_loop(parser, text, ".{1,256}"))


@pytest.mark.parametrize("trace", sample(TRACES, *TRACES[:2]), ids=lambda trace: trace.__name__)
def test_correct_monotonous_text_is_no_loop(trace):
    for seed in range(30):
        text = make_trace(trace, seed)
        for parser in (make_reasoner(), make_agent()):
            feed_in_chunks(parser, text)
            assert parser.loop is None, seed


@pytest.mark.parametrize("cycle", [DOUBT, CODE, CHINESE, "Wait, no.\n", "\n", "0, "], ids=ascii)
@pytest.mark.parametrize(
    ("make_parser", "section", "limit"),
    [(make_reasoner, "reasoning", REASONING_LIMIT), (make_agent, "answer", ANSWER_LIMIT)],
    ids=["reasoning", "answer"],
)
def test_exact_cycle_ends_at_the_limit(cycle, make_parser, section, limit):
    parser = make_parser()
    n_characters = feed_in_chunks(parser, ESSAY + cycle * (2 * limit // len(cycle)))
    assert parser.loop == section
    assert 0.99 * limit < n_characters - len(ESSAY) < 1.03 * limit


@pytest.mark.parametrize(
    ("n_characters", "is_complete", "loop"), [(8300, False, "answer"), (8000, False, None), (8300, True, None)]
)
def test_shorter_cycle_is_a_loop_if_the_token_limit_cuts_it(n_characters, is_complete, loop):
    parser = make_agent()
    feed_in_chunks(parser, ESSAY + (DOUBT * 400)[:n_characters])
    list(parser.close(is_complete=is_complete))
    assert parser.loop == loop


@pytest.mark.parametrize(
    ("text", "replacement"),
    [("", "</think>"), ("Hm.\n", "</think>"), ("Hm.</thi", ""), ("Hm.</think>", ""), ("Hm.</think><think>So", "")],
)
def test_eos_closes_only_the_first_reasoning(text, replacement):
    parser = make_reasoner()
    feed_until_loop(parser, text)
    assert parser.eos_replacement == replacement


def test_long_cycle_ends_after_four_to_eight_repeats():
    assert 4 * len(ESSAY) <= feed_in_chunks(make_reasoner(), ESSAY * 20) <= 8 * len(ESSAY)


def test_tolerance_scales_the_limit():
    assert feed_in_chunks(make_reasoner(0.25), "x" * REASONING_LIMIT) == REASONING_LIMIT / 4


def test_smallest_limit_still_needs_a_cycle():
    detector, verdicts = LoopDetector(1e-9), []
    for character in "abcxxxx":
        detector.feed(character)
        verdicts.append(detector.check())
    assert verdicts == [False] * 6 + [True]


def test_reasoning_is_closed_and_an_answer_without_tools_is_never_cut():
    parser = make_reasoner(0.02)
    parser.reserve_answer(30_000, None)
    feed_until_loop(parser, DOUBT * 50)
    [conclusion] = parser.constraint.literals
    assert conclusion.endswith("final answer.\n</think>")
    outputs = feed_until_loop(parser, conclusion + DOUBT * 50)
    assert "".join(output.text for output in outputs if output.kind == "text") == DOUBT * 50
    assert (parser.loop, parser.must_truncate, parser.constraint) == ("reasoning", False, None)
    assert parser.warning == "the reasoning was ended because it kept repeating itself"


def test_harmony_reasoning_is_closed():
    parser = HarmonyParser((), None)
    parser.limit_reasoning(None, HARMONY_MARKERS.end)
    parser.end_loops(0.02)
    feed_until_loop(parser, HARMONY_MARKERS.start + DOUBT * 50)
    [conclusion] = parser.constraint.literals
    outputs = feed_until_loop(parser, f"{conclusion}<|start|>assistant{HARMONY_MARKERS.content_start}Yes.")
    assert "".join(output.text for output in outputs if output.kind == "text") == "Yes."


def test_reasoning_that_no_grammar_can_close_ends_the_response():
    parser = OutputParser((), ReasoningMarkers(), initial_state="reasoning")
    parser.end_loops(1)
    assert feed_in_chunks(parser, DOUBT * 400) == ANSWER_LIMIT
    assert parser.must_truncate


@pytest.mark.parametrize("is_constrained", [False, True])
@pytest.mark.parametrize(
    ("tool_format", "template"),
    [(TOOL_FORMATS["hermes"], "<tool_call>\n{}\n</tool_call>\nDone."), (GENERIC_FORMAT, "{}")],
    ids=["marked", "held"],
)
def test_call_is_never_cut(tool_format, template, is_constrained):
    parser = make_agent(0.005, tool_format=tool_format, is_constrained=is_constrained)
    arguments = {"text": DOUBT * 10}
    outputs = feed_until_loop(parser, template.format(json.dumps({"name": "write", "arguments": arguments})))
    assert parser.loop is None
    outputs += parser.close(is_complete=True)
    assert [json.loads(output.arguments) for output in outputs if isinstance(output, ToolCall)] == [arguments]


def test_json_of_a_schema_is_never_cut():
    parser, text = make_agent(0.005, json_schema='{"type": "array"}'), json.dumps(["positive"] * 700)
    assert feed_in_chunks(parser, text) == len(text)
    assert parser.loop is None
