"""Which repetition is a loop, and what the output parser does about it."""

import json
import re

import pytest

from bench.loop_lookalikes import make_requested, make_working
from exo_cli.engine.core.tools import Tool
from exo_cli.engine.inference.text.loop_detector import QUICK_RULE, STRICT_RULE, LoopDetector
from exo_cli.engine.inference.text.output_parser import HARMONY_MARKERS, HarmonyParser, OutputParser, ReasoningMarkers
from exo_cli.engine.inference.text.tool_formats import TOOL_FORMATS
from exo_cli.engine.inference.text.tool_parser import ToolCallParser

DOUBT = "Wait, the user wants a short answer, so I should check the file once more before I reply to them.\n"
CODE = "    if (count[0] > 10) {\n        total += count[0] * 2;\n    }\n"
CHINESE = "\u7b49\u4e00\u4e0b\uff0c\u6211\u9700\u8981\u518d\u68c0\u67e5\u8fd9\u4e2a\u6587\u4ef6\u3002"
NAMES = [first + second for first in "bcdfghjklmnpqrstvwxz" for second in ("an", "el", "im", "or", "ut")]
SENTENCES = [
    f"Then the {name} asked a {name}er about {name}ing and {name}s, but got no {name}ish reply." for name in NAMES
]


def split(text):
    return re.findall(r" ?[A-Za-z]+|\s+|.", text)


def find_loop(rule, text, prompt="", tolerance=1):
    """Return the number of tokens after which the detector finds a loop, or None."""
    detector = LoopDetector(rule, prompt, tolerance)
    return next((n_tokens for n_tokens, token in enumerate(split(text), 1) if detector.feed(token)), None)


def feed_until_loop(parser, text):
    """Return the outputs up to the token that completes a loop."""
    outputs, previous = [], parser.loop
    for token in split(text):
        outputs += parser.feed_token(token)
        if parser.loop != previous:
            break
    return outputs


@pytest.mark.parametrize(
    "text",
    [
        DOUBT * 50,
        CODE * 50,
        CHINESE * 50,
        "Wait, no.\n" * 200,
        "".join(f"{number}. The dog is small.\n" for number in range(150)),
        "".join(f"Maybe it is {name}. {DOUBT}" for name in NAMES),
    ],
    ids=["sentence", "code", "chinese", "word", "numbered", "varied"],
)
def test_quick_rule_finds_a_loop_within_800_tokens(text):
    assert 150 < find_loop(QUICK_RULE, text) <= 800


def test_strict_rule_needs_far_more_and_finds_longer_cycles():
    assert 4096 < find_loop(STRICT_RULE, DOUBT * 300) < 4400
    essay = " ".join(SENTENCES[:40])
    assert find_loop(QUICK_RULE, essay * 20) is None
    assert find_loop(STRICT_RULE, essay * 20)


@pytest.mark.parametrize(
    ("cycle", "prompt", "limit"),
    [(DOUBT, f"Keep saying: {DOUBT.upper()}", 16_384), (" yes", "", 16_384), ("0, ", "", 32_768)],
    ids=["copy", "word", "data"],
)
def test_what_may_have_been_asked_for_ends_later(cycle, prompt, limit):
    assert limit / 100 < find_loop(STRICT_RULE, cycle * 1000, prompt, tolerance=0.01) < limit / 100 + 200


def test_other_numbers_at_the_start_of_a_line_are_progress():
    assert find_loop(QUICK_RULE, "".join(f"{number} is not a divisor of it.\n" for number in range(900))) is None


@pytest.mark.parametrize(
    ("rule", "formula"), [(QUICK_RULE, DOUBT), (STRICT_RULE, " ".join(SENTENCES[:15]))], ids=["checklist", "letters"]
)
def test_working_through_the_prompts_list_is_progress_until_it_starts_over(rule, formula):
    guests = [f"{first.title()} {last.title()}" for first in NAMES[:8] for last in NAMES[-10:]]
    text = "".join(f"Next, {guest}. {formula}\n" for guest in guests)
    assert find_loop(rule, text)
    assert find_loop(rule, text, "\n".join(guests)) is None
    assert find_loop(rule, text * 2, "\n".join(guests))


def test_endless_whitespace_is_not_data():
    detector = LoopDetector(STRICT_RULE)
    assert any(detector.feed("\n") for _ in range(4300))


@pytest.mark.parametrize("case", make_working(SENTENCES), ids=lambda case: case.prompt[:24])
def test_progress_is_no_loop(case):
    assert find_loop(QUICK_RULE, case.text, case.prompt) is None
    assert find_loop(STRICT_RULE, case.text, case.prompt) is None


@pytest.mark.parametrize("case", make_requested(), ids=lambda case: case.prompt[:24])
def test_requested_repetition_is_no_loop(case):
    assert find_loop(STRICT_RULE, case.text, case.prompt) is None


def test_reasoning_is_closed_and_the_answer_starts_without_evidence():
    parser = OutputParser((), ReasoningMarkers(), initial_state="reasoning")
    parser.limit_reasoning(None, "</think>")
    parser.reserve_answer(30_000, None)
    parser.end_loops("", 1)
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
    parser.end_loops("", 1)
    feed_until_loop(parser, HARMONY_MARKERS.start + DOUBT * 50)
    [conclusion] = parser.constraint.literals
    outputs = feed_until_loop(parser, f"{conclusion}<|start|>assistant{HARMONY_MARKERS.content_start}Yes.")
    assert "".join(output.text for output in outputs if output.kind == "text") == "Yes."


def test_reasoning_that_no_grammar_can_close_ends_like_an_answer():
    parser = OutputParser((), ReasoningMarkers(), initial_state="reasoning")
    parser.end_loops("", 1)
    feed_until_loop(parser, DOUBT * 300)
    assert parser.must_truncate
    assert parser.reasoning_tokens > 4096


@pytest.mark.parametrize("is_constrained", [False, True])
def test_call_that_loops_is_truncated_and_not_made(is_constrained):
    tool = Tool(name="write", parameters={"type": "object", "properties": {"text": {"type": "string"}}})
    calls = ToolCallParser("t", TOOL_FORMATS["hermes"], (tool,), is_constrained=is_constrained)
    parser = OutputParser((), tool_parser=calls)
    parser.end_loops("", 0.05)
    call = json.dumps({"name": "write", "arguments": {"text": DOUBT * 50}})
    feed_until_loop(parser, f"<tool_call>\n{call}\n</tool_call>")
    assert parser.must_truncate
    list(parser.close(is_complete=False))
    assert (calls.n_calls, parser.call_issues["truncated"]) == (0, 1)
