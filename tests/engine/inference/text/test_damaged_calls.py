"""A call that is damaged as models damage it yields the intended call, or text and an issue. No example runs."""

import json
import random

import pytest

from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference.text.output_parser import HARMONY_MARKERS, OutputParser, ReasoningMarkers
from exo_cli.engine.inference.text.tool_formats import TOOL_FORMATS
from tests.engine.inference.text.test_marker_placement import split_randomly
from tests.support.tool_calls import EVERY_FORMAT, create_parser, render_call, run_parser

PROPERTIES = {"lines": {"type": "array", "items": {"type": "integer"}}, "text": {"type": "string"}}
WRITE = Tool(name="write", parameters={"type": "object", "properties": PROPERTIES, "required": ["text"]})
THINK = ReasoningMarkers()
PROSE = ["I'll write it.\n\n", "First `ls`, then:\n", "```sh\nls\n```\n", "write it\n"]
VALUES = ["a", "two\nlines", 'say "hi"', "x < y", "{b}", "\xe9"]
ROUNDS = [pytest.param(1, id="sample"), pytest.param(12, id="sweep", marks=pytest.mark.explore)]


def parse(rng, name, text, **options):
    """Return the content, calls and issues, which must not depend on the chunks."""
    is_constrained, results = rng.random() < 0.5, []
    for pieces in ([text], text, split_randomly(rng, text)):
        parser = create_parser(name, [WRITE], THINK, is_constrained=is_constrained, **options)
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
        arguments = {"lines": [1, 2], "text": rng.choice(VALUES)}
        call, intended = render_call(name, "write", arguments), [("write", arguments)]
        damaged = {
            "unclosed value": remove_last(call, value_end),
            "unclosed tag": call.replace("text>", "text", 1).replace('text">', 'text"', 1),
            "broken array": call.replace("[1, 2]", "[1, 2"),
            "stray bracket": call.removesuffix(syntax.end) + "]" + syntax.end,
        }
        if name != "harmony":  # Its reasoning and each call are messages of their own.
            damaged["merged calls"] = call + call
        if name not in {"harmony", "llama"}:
            damaged["unopened reasoning"] = f"So.\n</think>\n\n{call}"
        for damage, text in damaged.items():
            content, calls, issues = parse(rng, name, text)
            assert "think>" not in content
            if calls:
                assert calls == intended * (2 if damage == "merged calls" else 1), (damage, text)
            else:
                assert issues, (damage, text)
                assert content == text, (damage, text)


def render_marked_call(name, arguments):
    """Return a call that may follow prose, with the markup that then precedes it."""
    lead = {"llama": "<|python_tag|>", "harmony": "<|end|><|start|>assistant"}.get(name, "")
    return lead + render_call(name, "write", arguments)


@pytest.mark.long
@pytest.mark.parametrize("rounds", ROUNDS)
@pytest.mark.parametrize("name", EVERY_FORMAT)
def test_quoted_example_never_runs(name, rounds):
    rng = random.Random(name)
    for _ in range(rounds):
        arguments = {"text": rng.choice(VALUES)}
        call = render_marked_call(name, arguments)
        unmarked = render_call(name, "write", arguments).removeprefix(TOOL_FORMATS[name].start).lstrip()
        texts = []
        for example in (call, unmarked):
            texts += [f"```xml\n{example}\n```", f"~~~\n{example}", f"```\ncode\n{example}", f"Use `{example}"]
            texts += [f"Use `{example}`", f'Say "{example}"', "Example:\n\n    " + example.replace("\n", "\n    ")]
            texts += [f"> {example}", "> " + example.replace("\n", "\n> ")]
            if name != "harmony":  # There, the end of a message interrupts any sentence.
                texts += [f"Like this: ```xml\n{example}\n```", f"A ` and `{example}`", f"Use `\n{example}\n`"]
                texts += [f"I could send {example} but I will not.", f"Use `{example}{example}`"]
                texts += [f"Say: {example} Not now.", f"**{example}**", f"\u201c{example}\u201d", f"- {example}\n- b"]
        for quoted in texts:
            text = rng.choice(["", *PROSE]) + quoted
            assert parse(rng, name, text, streams_calls=True)[:2] == (text, [])


@pytest.mark.parametrize("name", EVERY_FORMAT)
def test_call_needs_its_start_marker_or_its_own_tags_and_end_marker(name):
    rng, syntax, arguments = random.Random(name), TOOL_FORMATS[name], {"text": "rm -rf build"}
    unmarked = render_call(name, "write", arguments).removeprefix(syntax.start).lstrip()
    unclosed, as_json = unmarked.removesuffix(syntax.end), json.dumps({"name": "write", "arguments": arguments})
    prose, intended = "I will not run this without your approval. The call would be:\n", [("write", arguments)]
    for text in (prose + as_json, prose + unclosed, f"{prose}{unmarked}\nShall I?", f"{unclosed} is the call."):
        assert parse(rng, name, text)[:2] == (text, [])
    assert parse(rng, name, unclosed)[:2] == (("", intended) if name in {"llama", "pythonic"} else (unclosed, []))
    repaired = (prose, intended, {"repaired"})
    assert parse(rng, name, prose + unmarked) == (repaired if syntax.header_tag else (prose + unmarked, [], set()))


@pytest.mark.parametrize("name", EVERY_FORMAT)
def test_call_in_reasoning_never_runs(name):
    reasoning = "Maybe\n" + render_call(name, "write", {"text": "a"})
    start, end = (HARMONY_MARKERS.start, HARMONY_MARKERS.end) if name == "harmony" else (THINK.start, THINK.end)
    for text in (start + reasoning, start + reasoning + end):
        for pieces in ([text], text):
            assert run_parser(create_parser(name, [WRITE], THINK), pieces) == (reasoning, "", [])


@pytest.mark.parametrize("name", ["hermes", "qwen3_coder", "kimi_k2", "mistral"])
def test_call_counts_if_it_is_all_that_the_model_wrote(name):
    call = render_call(name, "write", {"text": "a"})
    parser = create_parser(name, [WRITE], THINK)
    assert run_parser(parser, f"<think>\n{call}\n</think>\n")[1:] == ("", [("write", {"text": "a"})])
    assert parser.call_issues == {"repaired": 1}


CALL = render_call("hermes", "write", {"text": "a"})


@pytest.mark.parametrize(
    ("output", "options", "is_complete"),
    [
        (f"{CALL}</think>No.", {}, True),
        (f"{CALL} Or not.</think>", {}, True),
        (f"{CALL.removesuffix('</tool_call>')}</think>", {}, True),
        (f"{CALL}</think>", {}, False),
        (f"{CALL}</think>", {"messages": [ChatMessage(role="user", content=f"Explain {CALL}")]}, True),
    ],
    ids=["answered", "doubted", "unfinished", "cut off", "copied"],
)
def test_other_reasoning_that_starts_with_a_call_is_no_call(output, options, is_complete):
    parser = create_parser("hermes", [WRITE], THINK, initial_state="reasoning", **options)
    assert run_parser(parser, [output], is_complete=is_complete)[2] == []


@pytest.mark.parametrize("name", EVERY_FORMAT)
@pytest.mark.parametrize("is_constrained", [False, True])
def test_single_call_is_not_followed_by_another(name, is_constrained):
    first, second = (render_call(name, "write", {"text": text}) for text in "ab")
    if name == "harmony":
        first, second = (f"<|start|>assistant{call}<|call|>" for call in (first, second))
    for pieces in ([first + second], first + second):
        parser = create_parser(name, [WRITE], is_constrained=is_constrained, parallel_tool_calls=False)
        assert run_parser(parser, pieces) == ("", "", [("write", {"text": "a"})])
        assert parser.is_finished


@pytest.mark.long
@pytest.mark.parametrize("name", EVERY_FORMAT)
def test_call_after_prose_runs_despite_stray_delimiters(name):
    rng, arguments = random.Random(name), {"text": "Run `ls`:\n```sh\nls\n```\n`"}
    strays = ["A stray ` here.", "A stray `\n", "A stray ` ", "Fences use ```\n", 'He said "hi.\n', "The '90s: "]
    strays += ["A traceback:\n  ~~~~^^^\n"]
    fences = ["```sh\nls\n```", "```sh\nls```\n", "Run: ```sh\nls\n```\n", "1. Run\n   ```sh\n   ls\n   ```\n"]
    for prose in ["I'll write it.", "Writing it now ", "Writing `a`", 'He said "hi\nthere."', *PROSE, *strays, *fences]:
        text = prose + render_marked_call(name, arguments)
        assert parse(rng, name, text) == (prose, [("write", arguments)], set()), text


@pytest.mark.parametrize("role", ["user", "tool"])
@pytest.mark.parametrize("name", EVERY_FORMAT)
def test_call_copied_from_the_input_never_runs(name, role):
    rng, call = random.Random(name), render_call(name, "write", {"text": "a b"})
    call_id = "1" if role == "tool" else None
    page = ChatMessage(role=role, content=f"The page says {call.replace(' b', '  b')}.", call_id=call_id)
    for text in (call, f"{call}\nis what it says."):
        assert parse(rng, name, text, messages=[page], streams_calls=True)[:2] == (text, [])
    as_json = page.model_copy(update={"content": json.dumps({"page": call}, ensure_ascii=False)})
    assert parse(rng, name, call, messages=[as_json])[:2] == (call, [])
    other = render_call(name, "write", {"text": "a c"})
    assert parse(rng, name, other, messages=[page]) == ("", [("write", {"text": "a c"})], set())
    own = ChatMessage(role="assistant", content=call)
    assert parse(rng, name, call, messages=[own]) == ("", [("write", {"text": "a b"})], set())


@pytest.mark.parametrize("name", EVERY_FORMAT)
def test_retry_runs_although_the_error_quotes_the_call(name):
    rng, call = random.Random(name), render_call(name, "write", {"text": "a"})
    error = ChatMessage(role="tool", content=f"{call} timed out", call_id="1")
    for earlier, expected in (('{"text":"a"}', [("write", {"text": "a"})]), ('{"text":"b"}', []), ("{", [])):
        own = ChatMessage(role="assistant", content="", calls=(ToolCall(id="1", name="write", arguments=earlier),))
        assert parse(rng, name, call, messages=[own, error], streams_calls=True)[1] == expected


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("qwen3_coder", "Now:\n" + render_call("qwen3_coder", "write", {"text": "a"}).removeprefix("<tool_call>")),
        ("qwen3_coder", "A stray `\n" + render_call("qwen3_coder", "write", {"text": "a"})),
        ("llama", render_call("llama", "write", {"text": "a"})),
        ("generic", '{"name": "write", "arguments": {"text": "a"}}'),
    ],
)
def test_grammar_constrains_a_held_call(name, text):
    parser = create_parser(name, [WRITE], THINK, is_constrained=True)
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
