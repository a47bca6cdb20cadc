"""A marker counts only where the format allows it. Elsewhere it is text, at any chunk boundary."""

import random
import re

import pytest

from exo_cli.engine.core.tools import Tool
from exo_cli.engine.inference.text import output_parser
from exo_cli.engine.inference.text.output_parser import HARMONY_MARKERS, OutputParser, ReasoningMarkers
from exo_cli.engine.inference.text.tool_formats import TOOL_FORMATS
from tests.support.tiers import sample_first
from tests.support.tool_calls import EVERY_FORMAT, create_parser, render_call, run_parser

WRITE = Tool(name="write", parameters={"properties": {"text": {"type": "string"}, "n": {"type": "integer"}}})
THINK = ReasoningMarkers()
ALL_MARKERS = list(
    dict.fromkeys([*output_parser._MARKERS_BY_TOKEN.values(), *output_parser._MARKERS_BY_TEMPLATE_TEXT.values()])
)
PROSE = [*"ab \n\t\\\"'`<>{}[](),:=é😀", "\n\n", "    ", "```", "null", "12", "write", "\r\n", "> "]
CALL, PARSED = render_call("hermes", "write", {"text": "a"}), ("write", {"text": "a"})
ROUNDS = [pytest.param(3, id="sample"), pytest.param(150, id="sweep", marks=pytest.mark.explore)]


def list_markers(markers, format_name):
    tool_format = TOOL_FORMATS[format_name]
    syntax = tool_format.arguments
    tags = (tool_format.start, tool_format.end, tool_format.call_end, syntax.closing, syntax.value_end.strip())
    return [
        text for text in (markers.start, markers.end, *markers.wrappers, *tags, *syntax.quotes, "<|start|>") if text
    ]


def draw_text(rng, markers, is_representable):
    while True:
        pieces = [rng.choice(markers if rng.random() < 0.4 else PROSE) for _ in range(rng.randint(1, 9))]
        text = "".join(piece[: rng.randint(1, len(piece))] if rng.random() < 0.1 else piece for piece in pieces)
        if is_representable(text):
            return text


def split_randomly(rng, text):
    cuts = sorted(rng.sample(range(len(text) + 1), rng.randint(0, len(text) // 2)))
    return [text[start:end] for start, end in zip([0, *cuts], [*cuts, None], strict=True)]


def can_be_argument(format_name, text):
    """A format without escapes cannot hold its own closing delimiter, followed by what follows that in a call."""
    syntax = TOOL_FORMATS[format_name].arguments
    if syntax.escape:
        return True
    if syntax.value_end.endswith("\n"):
        return all(rest.lstrip(" \t\r")[:1] not in "\n<" for rest in text.split(syntax.value_end.strip())[1:])
    closer = "]<]minimax[>[" if format_name == "minimax_m3" else syntax.value_end
    return all(each not in text + each[:-1] for each in (closer, *syntax.quotes) if len(each) > 1)


@pytest.mark.parametrize("rounds", ROUNDS)
@pytest.mark.parametrize("name", EVERY_FORMAT)
def test_any_text_survives_as_a_string_argument(name, rounds):
    rng, markers = random.Random(name), list_markers(THINK, name)
    for index in range(rounds):
        text = draw_text(rng, markers, lambda text: can_be_argument(name, text))
        arguments = dict(rng.sample([("text", text), ("n", 3)], 2))
        output = render_call(name, "write", arguments)
        for is_constrained in (False, True):
            parser = create_parser(name, [WRITE], THINK, is_constrained=is_constrained, streams_calls=bool(index % 2))
            assert run_parser(parser, split_randomly(rng, output)) == ("", "", [("write", arguments)]), output
            assert not (is_constrained and parser.call_issues), output


def is_content(markers, name, text):
    """Content cannot begin with a blank line, a marker or a bare call, nor open a call or end with a closer.

    Its first reasoning marker can be an end marker only as a mention, after a space or punctuation.
    """
    tool_format, bare = TOOL_FORMATS[name], text.lstrip()
    return bool(
        text.partition("\n")[0].strip()
        and not bare.startswith(
            ("write", *(marker.lstrip() for marker in (markers.start, markers.end, *markers.wrappers)))
        )
        and not re.search(rf"(?m)(^|\w){re.escape(markers.end)}", text.partition(markers.start)[0])
        and not any(rest.lstrip()[:1] in "<] " for closer in markers.closers for rest in text.split(closer)[1:])
        and all(rest[:1] in tuple("`\\,)é😀") for rest in text.split(tool_format.start or "<|python_tag|>")[1:])
        and not (markers == HARMONY_MARKERS and any(rest[:1] in ("", "<") for rest in text.split(markers.end)[1:]))
    )


@pytest.mark.parametrize("rounds", ROUNDS)
@pytest.mark.parametrize("markers", sample_first(ALL_MARKERS), ids=lambda markers: markers.start)
def test_any_text_survives_as_reasoning_and_content(markers, rounds):
    rng = random.Random(markers.start)
    names = [name for name in TOOL_FORMATS if (name == "harmony") == (markers == HARMONY_MARKERS)]
    for _ in range(3 * rounds):
        name = rng.choice(names)
        texts = [*list_markers(markers, name), render_call(name, "write", {"text": "rejected"})]
        reasoning = draw_text(rng, texts, lambda text: text.partition("\n")[0].strip() and markers.end not in text)
        content = draw_text(rng, texts[:-1], lambda text, name=name: is_content(markers, name, text))
        between = "<|start|>assistant" if name == "harmony" else markers.message_start + "\n\n"
        output = (
            markers.start
            + reasoning
            + markers.end
            + between
            + "".join(markers.openers[:1] or markers.content_start)
            + content
        )
        for is_constrained in (False, True):
            parser = create_parser(name, [WRITE], markers, is_constrained=is_constrained)
            assert run_parser(parser, split_randomly(rng, output)) == (reasoning, content, []), (name, output)


NESTED = "```markdown\n```sh\nls\n```\n"
RENAME = 'text = re.sub(r"<think>.*?</think>\\s*", "", text)'


@pytest.mark.parametrize("is_constrained", [False, True])
@pytest.mark.parametrize(
    ("output", "expected"),
    [
        (RENAME, None),
        ("Open it with <think> and go on.", None),
        ("<think>a</think><think>b</think>c", ("ab", "c", [])),
        ("\n<think>a\n</think>\n\n    indented", ("a\n", "    indented", [])),
        (f"<think>Write {RENAME}\nor `</think>`.</think>So", (f"Write {RENAME}\nor `</think>`.", "So", [])),
        ('<think>It is 5" or "five.</think>He said "hi"', ('It is 5" or "five.', 'He said "hi"', [])),
        ("<think>Read `f`'s callers.</think>I'll do it", ("Read `f`'s callers.", "I'll do it", [])),
        ("<think>The '90s.</think>Here's why", ("The '90s.", "Here's why", [])),
        ("<think>See f()'s doc.</think>A' is B", ("See f()'s doc.", "A' is B", [])),
        (f"{NESTED}```\n{CALL}", ("", f"{NESTED}```\n", [PARSED])),
        (f"{NESTED}{CALL}\n```", None),
        (f"<think>Use <tool_call> now.</think>{CALL}", ("Use <tool_call> now.", "", [PARSED])),
        (f"<think>{CALL}? No.</think>Hi", (f"{CALL}? No.", "Hi", [])),
        (f"<think>{CALL}</think>", (CALL, "", [PARSED])),
        (f"<think>Not {CALL}</think>", (f"Not {CALL}", "", [])),
        (f"<think>{CALL} is wrong", (f"{CALL} is wrong", "", [])),
        (f"<think>So\n{CALL}\n{CALL}\n", (f"So\n{CALL}\n{CALL}\n", "", [])),
        (f"I use the <tool_call> tag.\n{CALL}", ("", "I use the <tool_call> tag.\n", [PARSED])),
        (f"Like this:\n```xml\n{CALL}\n```", None),
        (f"Like this:\n```\n{CALL}", None),
        ("Write `" + CALL.replace("\n", "") + "`", None),
        ("> " + CALL.replace("\n", ""), None),
        (f"```\n{CALL}\n```\n{CALL}", ("", f"```\n{CALL}\n```\n", [PARSED])),
        (f"```\nunclosed\n{CALL}", None),
        (f"Sure.\n<think>\nMaybe\n{CALL}", None),
        (f"Sure. <think>Maybe\n{CALL}\nNo.</think>", None),
        (f"Sure.\n<think>Hm.</think>\n{CALL}", ("", "Sure.\n<think>Hm.</think>\n", [PARSED])),
        (f"<think>As in\n```\n</think>\n{CALL}\n```", ("As in\n```\n", f"{CALL}\n```", [])),
        (f"The '90s: {CALL}", ("", "The '90s: ", [PARSED])),
    ],
)
def test_marker_counts_only_in_its_place(output, expected, is_constrained):
    for pieces in ([output], output):
        parser = create_parser("hermes", [WRITE], THINK, is_constrained=is_constrained)
        assert run_parser(parser, pieces) == (expected or ("", output, []))


@pytest.mark.parametrize("options", [{"has_reasoned": True}, {"prefill": "The tag is "}])
def test_reasoning_cannot_start_after_the_prompt_has_passed_it(options):
    assert run_parser(OutputParser((), THINK, **options), "<think> opens it") == ("", "<think> opens it", [])
