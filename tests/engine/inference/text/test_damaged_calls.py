"""A call that is damaged as models damage it yields the intended call, or text and an issue. No example runs."""

import json
import random

import pytest

from exo_cli.engine.core.tools import Tool
from exo_cli.engine.inference.text.output_parser import OutputParser, ReasoningMarkers
from exo_cli.engine.inference.text.tool_formats import TOOL_FORMATS
from tests.engine.inference.text.test_marker_placement import split_randomly
from tests.support.tool_calls import EVERY_FORMAT, create_parser, render_call, run_parser

PROPERTIES = {"lines": {"type": "array", "items": {"type": "integer"}}, "text": {"type": "string"}}
WRITE = Tool(name="write", parameters={"type": "object", "properties": PROPERTIES, "required": ["text"]})
THINK = ReasoningMarkers()
PROSE = ["I'll write it.\n\n", "First `ls`, then:\n", "```sh\nls\n```\n", "write it\n"]
VALUES = ["a", "two\nlines", 'say "hi"', "x < y", "{b}", "\xe9"]
ROUNDS = [pytest.param(1, id="sample"), pytest.param(12, id="sweep", marks=pytest.mark.explore)]


def parse(rng, name, text):
    """Return the content, calls and issues, which must not depend on the chunks."""
    is_constrained, results = rng.random() < 0.5, []
    for pieces in ([text], text, split_randomly(rng, text)):
        parser = create_parser(name, [WRITE], THINK, is_constrained=is_constrained)
        _, content, calls = run_parser(parser, pieces)
        results.append((content, calls, parser.call_issues.keys() - {"unconstrained"}))
    assert results[0] == results[1] == results[2], text
    return results[0]


def remove_last(text, part):
    return "".join(text.rsplit(part, 1)) if part else text


@pytest.mark.parametrize("rounds", ROUNDS)
@pytest.mark.parametrize("name", EVERY_FORMAT)
def test_damaged_call_is_recovered_or_counted(name, rounds):
    rng, syntax = random.Random(name), TOOL_FORMATS[name]
    value_end = syntax.arguments.value_end.strip().replace("$key", "text") + syntax.arguments.padding
    for _ in range(rounds):
        arguments, prose = {"lines": [1, 2], "text": rng.choice(VALUES)}, rng.choice(PROSE)
        call, intended = render_call(name, "write", arguments), [("write", arguments)]
        unmarked = call.removeprefix(syntax.start).lstrip()
        as_json = json.dumps({"name": "write", "arguments": arguments})
        for text in (unmarked, as_json):
            assert parse(rng, name, prose + text) == (prose, intended, {"repaired"}), prose + text
        damaged = {
            "no start marker": unmarked,
            "no markers": prose + unmarked.removesuffix(syntax.end),
            "prose after": f"{prose}{unmarked}\nDone.",
            "bare JSON": as_json,
            "JSON fence": f"```json\n{as_json}\n```",
            "unclosed value": remove_last(call, value_end),
            "unclosed tag": call.replace("text>", "text", 1).replace('text">', 'text"', 1),
            "broken array": call.replace("[1, 2]", "[1, 2"),
            "stray bracket": call.removesuffix(syntax.end) + "]" + syntax.end,
        }
        if name != "harmony":  # Its reasoning and each call are messages of their own.
            damaged["merged calls"] = call + call
            damaged["unclosed reasoning"] = f"<think>{prose}{rng.choice([call, unmarked])}"
            damaged["unopened reasoning"] = f"So.\n</think>\n\n{call}"
        for damage, text in damaged.items():
            content, calls, issues = parse(rng, name, text)
            assert "think>" not in content
            if calls:
                assert calls == intended * (2 if damage == "merged calls" else 1), (damage, text)
            else:
                assert issues, (damage, text)
                assert content == text or damage == "unclosed reasoning", (damage, text)


@pytest.mark.parametrize("rounds", ROUNDS)
@pytest.mark.parametrize("name", EVERY_FORMAT)
def test_quoted_example_never_runs(name, rounds):
    rng = random.Random(name)
    for _ in range(rounds):
        call = render_call(name, "write", {"text": rng.choice(VALUES)})
        unmarked = call.removeprefix(TOOL_FORMATS[name].start).lstrip()
        texts = ["Example:\n\n    " + unmarked.replace("\n", "\n    "), f"```\ncode\n{unmarked}"]
        for example in (call, unmarked):
            texts += [f"```xml\n{example}\n```", f"~~~\n{example}", f"Use `{example}`", f'Say "{example}"']
            texts += [f"> {example}", "> " + example.replace("\n", "\n> ")]
        for quoted in texts:
            text = rng.choice(["", *PROSE]) + quoted
            assert parse(rng, name, text)[:2] == (text, [])


@pytest.mark.parametrize("name", EVERY_FORMAT)
def test_grammar_constrains_an_unmarked_call(name):
    unmarked = render_call(name, "write", {"text": "a"}).removeprefix(TOOL_FORMATS[name].start).lstrip()
    parser = create_parser(name, [WRITE], THINK, is_constrained=True)
    text = "Now:\n" + unmarked
    for index, character in enumerate(text):
        assert parser.allows(character)
        if text.startswith("text", index) and "text" not in text[:index]:
            assert not parser.allows("other")
        list(parser.feed(character))
    assert run_parser(parser, "")[2] == [("write", {"text": "a"})]


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("pythonic", "So:\nwrite(x) saves it."),
        ("qwen3_coder", "The <function=write> tag.\nYes."),
        ("qwen3_coder", "Tags:\n<function=write> opens a call."),
        ("qwen3_coder", "- <function=write>\n- <function=read>\nPick one."),
        ("qwen3_coder", "Use:\n<function=write>\n...\n</function>\n"),
        ("qwen3_coder", "1. Example:\n   <function=write>\n   <parameter=text>\n   a\n   </parameter>\n   </function>"),
        ("hermes", 'Use:\n{"name": "write", "arguments": {...}}'),
        ("functionary", "So:\nwrite> is its prompt."),
    ],
)
def test_grammar_leaves_prose_alone(name, text):
    parser = create_parser(name, [WRITE], THINK, is_constrained=True)
    for character in text:
        list(parser.feed(character))
        assert parser.constraint is None
    assert parser.buffered_characters == 0


@pytest.mark.parametrize(
    ("output", "has_reasoned", "reasoning", "content", "issue"),
    [
        ("<think>Easy.</think>\n</think>\nFour.", False, "Easy.", "Four.", "stray_marker"),
        ("</think>\n\nFour.", True, "", "Four.", "stray_marker"),
        ("<think>\n\n</think>\n\nFour.", True, "", "Four.", "stray_marker"),
        ("Easy.</think>\nFour.", False, "", "Easy.\nFour.", "stray_marker"),
        ("<think>Easy.", False, "Easy.", "", "unfinished_reasoning"),
        ("End it with </think> or `a</think>`.", False, "", "End it with </think> or `a</think>`.", None),
        ("As in <think>a</think>.", False, "", "As in <think>a</think>.", None),
    ],
)
def test_faults_of_reasoning_are_counted(output, has_reasoned, reasoning, content, issue):
    for pieces in ([output], output):
        parser = OutputParser((), THINK, has_reasoned=has_reasoned)
        assert run_parser(parser, pieces) == (reasoning, content, [])
        assert parser.call_issues == ({issue: 1} if issue else {})
        assert bool(parser.warning) == (issue == "unfinished_reasoning")
