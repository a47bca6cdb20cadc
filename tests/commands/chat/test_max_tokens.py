"""Tests for the token limit of `exo chat` and its truncation notice."""

import pytest

from exo_cli.commands.chat import DEFAULT_MAX_TOKENS
from tests.support.fake_rpc_server import CHAT_RESULT, STARTED, make_chunk_events, reply_with_chat, reply_with_events


def test_max_tokens_has_an_overridable_default(exo, node):
    requests = node(chat=reply_with_chat("x")).requests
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
    item = {**CHAT_RESULT, "finish_reason": "length", "usage": {**CHAT_RESULT["usage"], "tokens": tokens}}
    node(chat=reply_with_events(STARTED, *make_chunk_events("and so"), outcome={"item": item}))
    outcome = exo("chat", "hi", *args)
    assert (outcome.code, outcome.out, outcome.err) == (0, "and so\n", f"stopped at {tokens} tokens ({reason})\n")


def test_complete_response_prints_no_truncation_notice(exo, node):
    node(chat=reply_with_events(STARTED, *make_chunk_events("done"), outcome={"item": CHAT_RESULT}))
    assert exo("chat", "hi", "--max-tokens", "3").err == ""
