"""Tests for the token limit of `exo chat` and its truncation notice."""

import pytest

from exo_cli.commands.chat import DEFAULT_MAX_TOKENS
from tests.support.fake_rpc_server import ANSWER, STARTED, answers, chunks, script


def test_max_tokens_has_an_overridable_default(exo, node):
    requests = node(chat=answers("x")).asked
    exo("chat", "hi")
    exo("chat", "hi", "--max-tokens", "4000")
    assert [request["params"]["sampling"] for request in requests if request.get("method") == "chat"] == [
        {"max_tokens": DEFAULT_MAX_TOKENS},
        {"max_tokens": 4000},
    ]
    assert f"[default: ({DEFAULT_MAX_TOKENS}, up to the context limit" in " ".join(exo("chat", "--help").out.split())


@pytest.mark.parametrize(
    ("tokens", "args", "reason"),
    [
        (DEFAULT_MAX_TOKENS, [], "--max-tokens"),
        (3, ["--max-tokens", "3"], "--max-tokens"),
        (3, [], "the context is full"),
    ],
)
def test_truncated_response_prints_stop_reason(exo, node, tokens, args, reason):
    item = {**ANSWER, "finish_reason": "length", "usage": {**ANSWER["usage"], "tokens": tokens}}
    node(chat=script(STARTED, *chunks("and so"), ends={"item": item}))
    outcome = exo("chat", "hi", *args)
    assert (outcome.code, outcome.out, outcome.err) == (0, "and so\n", f"stopped at {tokens} tokens ({reason})\n")


def test_complete_response_prints_no_truncation_notice(exo, node):
    node(chat=script(STARTED, *chunks("done"), ends={"item": ANSWER}))
    assert exo("chat", "hi", "--max-tokens", "3").err == ""
