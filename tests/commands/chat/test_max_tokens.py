"""Tests for the token limit of `exo chat` and how it reports a truncated response."""

import json

import pytest

from tests.support.fake_rpc_server import CHAT_RESULT, STARTED, make_chunk_events, reply_with_chat, reply_with_events

REASONING = {"type": "reasoning", "text": "Let me"}


def reply_truncated(*events, started=STARTED):
    usage = {**CHAT_RESULT["usage"], "prompt_tokens": 61, "tokens": 3}
    return reply_with_events(
        started, *events, outcome={"item": {**CHAT_RESULT, "finish_reason": "length", "usage": usage}}
    )


def test_response_has_no_limit_unless_one_is_given(exo, node):
    requests = node(chat=reply_with_chat("x")).requests
    exo("chat", "hi")
    exo("chat", "hi", "--max-tokens", "4000")
    sent = [request["params"].get("sampling") for request in requests if request.get("method") == "chat"]
    assert sent == [{}, {"max_tokens": 4000}]


@pytest.mark.parametrize(
    ("args", "node_limit", "reason"),
    [
        (["--max-tokens", "3"], 3, "--max-tokens"),
        (["--max-tokens", "30"], 30, "the context is full"),
        ([], None, "the context is full"),
        ([], 3, "the preset's max_tokens"),
    ],
)
def test_truncated_text_succeeds_with_a_notice(exo, node, args, node_limit, reason):
    node(chat=reply_truncated(*make_chunk_events("and so"), started={**STARTED, "max_tokens": node_limit}))
    outcome = exo("chat", "hi", *args)
    assert (outcome.code, outcome.out, outcome.err) == (0, "and so\n", f"stopped at 3 tokens ({reason})\n")


@pytest.mark.parametrize(
    ("args", "reason", "hint"),
    [
        (["--max-tokens", "3"], "--max-tokens", "exo chat hi --max-tokens 1024"),
        ([], "the context is full", "exo place smollm2 --context 128"),
    ],
)
def test_limit_reached_during_reasoning_fails(exo, node, args, reason, hint):
    node(chat=reply_truncated(REASONING))
    outcome = exo("chat", "hi", *args)
    assert (outcome.code, outcome.out) == (7, "")
    assert outcome.err.splitlines() == [
        "Let me",
        f"error: no answer: stopped at 3 tokens ({reason})",
        f"hint: {hint}",
        "hint: exo chat hi --no-think",
    ]


@pytest.mark.parametrize(("option", "document"), [("--json-schema", "{}"), ("--tools", '{"name": "weather"}')])
def test_truncated_json_fails_but_is_printed(exo, node, option, document):
    node(chat=reply_truncated(*make_chunk_events('{"a":')))
    outcome = exo("chat", "hi", option, "-", "--max-tokens", "3", "-o", "json", stdin=document)
    item, error = json.loads(outcome.out)["item"], json.loads(outcome.err)["error"]
    assert (outcome.code, item["text"], item["finish_reason"]) == (7, '{"a":', "length")
    assert (error["code"], error["details"]["limit"], error["details"]["tokens"]) == ("truncated", "max_tokens", 3)


@pytest.mark.parametrize("output", [[], ["-o", "json"], ["-o", "jsonl"], ["--raw"]])
def test_answer_cut_for_a_loop_fails_but_is_printed(exo, node, output):
    item = {**CHAT_RESULT, "finish_reason": "length", "cut_by": "loop", "usage": {"tokens": 3}}
    node(chat=reply_with_events(STARTED, *make_chunk_events("and so"), outcome={"item": item}))
    outcome = exo("chat", "hi", *output)
    assert outcome.code == 7
    assert "and so" in outcome.out
    assert "incomplete answer: stopped at 3 tokens (a repetition loop)" in outcome.err


@pytest.mark.parametrize("output", [[], ["-o", "json"], ["-o", "jsonl"]])
def test_empty_answer_fails_and_is_not_saved(exo, node, output):
    item = {**CHAT_RESULT, "is_empty": True, "usage": {"tokens": 3, "warning": "the model gave no answer"}}
    node(chat=reply_with_events(STARTED, REASONING, outcome={"item": item}))
    outcome = exo("chat", "hi", "--history", *output)
    assert (outcome.code, outcome.err.count("the model gave no answer")) == (7, 1)
    assert "--no-think" in outcome.err
    assert json.loads(exo("history", "-o", "json").out)["items"] == []


def test_complete_response_prints_no_truncation_notice(exo, node):
    node(chat=reply_with_events(STARTED, *make_chunk_events("done"), outcome={"item": CHAT_RESULT}))
    assert exo("chat", "hi", "--max-tokens", "3").err == ""
