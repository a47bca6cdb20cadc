"""Script parsing for the scripted engine."""

import pytest

from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.scripted import Directive, parse_script
from tests.support.conversations import TOOL, make_conversation


def test_sections_scope_directives_by_request_and_rank():
    text = """
        # all ranks
        token a
        on load sleep 0.5
        request 2:
        raise boom
        rank 1:
        on load abort
        always:
        token b
    """
    first, second = (parse_script(text.splitlines(), rank) for rank in (0, 1))
    assert [directive.text for directive in first.request_directives(1)] == ["a", "b"]
    assert [directive.verb for directive in first.request_directives(2)] == ["raise"]
    assert [directive.verb for directive in first.phases["load"]] == ["sleep"]
    assert [directive.verb for directive in second.phases["load"]] == ["sleep", "abort"]


def test_nested_repeats_and_quoted_text_are_parsed():
    script = parse_script(['repeat forever repeat 2 token " a\\n"', "block hard"], 0)
    inner = Directive("repeat", count=2, inner=Directive("token", text=" a\n"))
    assert script.request_directives(1) == [
        Directive("repeat", count=None, inner=inner),
        Directive("block", text="hard"),
    ]


@pytest.mark.parametrize(
    "line",
    [
        "tokens a", "sleep", "sleep x", "sleep -1", "rate nan", "block soft", "finish error", "abort now", "repeat 3",
        "repeat x token a", "once /tmp/x", 'token "a', 'token "a" b', "on fire token a", "request:", "always 3:",
        "on load", "image", "image a cat", "partial YQ",
    ],
)  # fmt: skip
def test_syntax_error_reports_line_number(line):
    with pytest.raises(EngineError, match="script line 2: "):
        parse_script(["token fine", line], 0)


def test_latest_cue_selects_the_section():
    script = parse_script(["token none", "after Text0Z:", "token a", "after Text2Z:", "token b"], 0)
    requests = [("uau", ()), ("ua", (TOOL,)), ("uau", (TOOL,))]
    chats = (ChatParams(messages=make_conversation(shape), tools=tools) for shape, tools in requests)
    assert [script.request_directives(1, chat)[0].text for chat in chats] == ["none", "a", "b"]
