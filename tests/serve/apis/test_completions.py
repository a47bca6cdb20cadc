"""Prompts without a chat template: OpenAI completions and Ollama raw mode."""

import pytest

from tests.serve.client import SERVER_IDENTITY, parse_sse
from tests.support.fake_rpc_server import CHAT_RESULT, STARTED, make_chunk_events, reply_with_chat, reply_with_events

PATH = "/v1/completions"
LOGPROBS = [
    {"token": "ab", "logprob": -0.5, "bytes": [97, 98], "top_logprobs": [{"token": "x", "logprob": -1.0}]},
    {"token": "c", "logprob": -0.1, "bytes": [99], "top_logprobs": []},
]


async def complete(api, **fields):
    """Send a completion request."""
    return await api.request("POST", PATH, {"model": "m", "prompt": "once", **fields})


async def test_completion_forwards_raw_prompt_and_returns_choices(node, api):
    fake = node(chat=reply_with_chat(" upon", " a time"))
    response = await complete(api, n=2, seed=5, stop=["."], temperature=0, logit_bias={"7": 1})
    body = response.body
    assert body.pop("id") == response.headers["x-request-id"]
    assert body.pop("created") > 1_700_000_000
    text = {"text": " upon a time", "logprobs": None, "finish_reason": "stop"}
    assert (body["object"], body["choices"]) == ("text_completion", [{"index": 0, **text}, {"index": 1, **text}])
    assert body["usage"]["completion_tokens"] == 6
    params = [item["params"] for item in fake.requests]
    assert sorted(item["sampling"]["seed"] for item in params) == [5, 6]
    assert params[0] == {
        **SERVER_IDENTITY,
        "model": "m",
        "messages": [{"role": "user", "content": "once"}],
        "raw": True,
        "stop": ["."],
        "logit_bias": [[7, 1]],
        "sampling": {"temperature": 0, "max_tokens": 16, "seed": params[0]["sampling"]["seed"]},
    }


async def test_completion_streams_text_and_usage(node, api):
    node(chat=reply_with_chat(" upon", " a time"))
    *deltas, end, usage_event = parse_sse(
        (await complete(api, prompt=["once"], stream=True, stream_options={"include_usage": True})).data
    )
    assert [event["choices"][0]["text"] for event in deltas] == [" upon", " a time"]
    assert end["choices"] == [{"index": 0, "text": "", "logprobs": None, "finish_reason": "stop"}]
    assert (usage_event["choices"], usage_event["usage"]["total_tokens"]) == ([], 12)


async def test_completion_logprobs_are_parallel_arrays(node, api):
    texts = [
        {**chunk, "logprobs": [entry]} for chunk, entry in zip(make_chunk_events("ab", "c"), LOGPROBS, strict=True)
    ]
    fake = node(chat=reply_with_events(STARTED, *texts, outcome={"item": CHAT_RESULT}))
    logprobs = (await complete(api, logprobs=1)).body["choices"][0]["logprobs"]
    assert logprobs == {
        "tokens": ["ab", "c"],
        "token_logprobs": [-0.5, -0.1],
        "top_logprobs": [{"x": -1.0, "ab": -0.5}, {"c": -0.1}],
        "text_offset": [0, 2],
    }
    assert fake.requests[0]["params"]["top_logprobs"] == 1
    streamed = [event["choices"][0]["logprobs"] for event in parse_sse((await complete(api, stream=True)).data)]
    assert [item["text_offset"] for item in streamed[:2]] == [[0], [2]]


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"echo": True, "logprobs": 0, "suffix": "x"}, "suffix: cannot be combined"),
        ({"suffix": "x", "prompt": [1, 2]}, "suffix: requires a text prompt"),
        ({"best_of": 2}, "best_of: "),
        ({"prompt": []}, "prompt: "),
        ({"prompt": ["a", ""]}, "prompt: "),
        ({"prompt": ["a"] * 17, "n": 128}, "prompt: at most 2048"),
    ],
)
async def test_unsupported_field_is_rejected_by_name(api, fields, message):
    response = await complete(api, **fields)
    assert response.status == 400
    assert response.error["message"].startswith(message)


async def test_ollama_raw_mode_is_forwarded_and_rejects_system_prompt(node, api):
    fake = node(chat=reply_with_chat("x"))
    params = {"model": "m", "prompt": "once", "raw": True, "stream": False}
    assert (await api.request("POST", "/api/generate", params)).body["response"] == "x"
    assert fake.requests[0]["params"]["raw"] is True
    rejected = await api.request("POST", "/api/generate", {**params, "system": "be brief"})
    assert rejected.body == {"error": "raw: cannot be combined with system"}


async def test_prompt_array_returns_n_echoed_choices_per_prompt(node, api):
    def shout(params):
        yield from make_chunk_events(params["messages"][0]["content"].upper())
        return {"item": CHAT_RESULT}

    node(chat=shout)
    fields, expected = {"prompt": ["a", "b"], "n": 5, "echo": True}, ["aA"] * 5 + ["bB"] * 5
    body = (await complete(api, **fields)).body
    assert [choice["text"] for choice in body["choices"]] == expected
    assert (body["usage"]["prompt_tokens"], body["usage"]["completion_tokens"]) == (18, 30)
    streamed = [""] * 10
    for event in (await complete(api, stream=True, **fields)).events:
        streamed[event["choices"][0]["index"]] += event["choices"][0]["text"]
    assert streamed == expected


def score_prompt(*pieces):
    """Return a node that scores a prompt of these tokens, two per event, and then generates "c" if it may."""
    entries = [
        {"token": piece.decode(errors="replace"), "logprob": -index, "bytes": list(piece), "top_logprobs": []}
        for index, piece in enumerate(pieces)
    ]

    def chat(params):
        for start in range(0, len(entries), 2):
            yield {"type": "prompt_logprobs", "text": "", "logprobs": entries[start : start + 2]}
        if not params.get("count_only"):
            yield {"type": "chunk", "text": "c", "logprobs": LOGPROBS[1:] if "top_logprobs" in params else []}
        return {"item": CHAT_RESULT}

    return chat


async def test_echo_locates_prompt_tokens_after_bos_and_inside_characters(node, api):
    fake = node(chat=score_prompt(b"<s>", b" a", b"\xc3", b"\xa9", b"b"))
    fields = {"prompt": "a\xe9b", "echo": True, "logprobs": 0}
    [choice] = (await complete(api, **fields)).body["choices"]
    assert fake.requests[0]["params"]["prompt_logprobs"] == 0
    assert choice["text"] == "a\xe9bc"
    assert choice["logprobs"]["token_logprobs"] == [None, -1, -2, -3, -4, -0.1]
    assert choice["logprobs"]["top_logprobs"][:2] == [None, {" a": -1}]
    assert choice["logprobs"]["text_offset"] == [0, 0, 1, 1, 2, 3]
    events = (await complete(api, stream=True, **fields)).events
    *streamed, _ = (event["choices"][0] for event in events if isinstance(event, dict))
    assert [part["text"] for part in streamed] == ["a\xe9b", "c"]
    assert [part["logprobs"]["text_offset"] for part in streamed] == [[0, 0, 1, 1, 2], [3]]


@pytest.mark.parametrize("logprobs", [None, 1])
async def test_echo_decodes_batched_token_prompts_without_output(node, api, logprobs):
    node(chat=score_prompt(b"a", b"\xc3", b"\xa9"))
    choices = (await complete(api, prompt=[[1, 2, 3]] * 2, echo=True, logprobs=logprobs, max_tokens=0)).body["choices"]
    assert [(choice["text"], choice["finish_reason"]) for choice in choices] == [("a\xe9", "length")] * 2
    assert (choices[1]["logprobs"] or {}).get("token_logprobs") == (logprobs and [None, -1, -2])


async def test_node_that_ignores_prompt_logprobs_is_an_error(node, api):
    node(chat=reply_with_chat("x"))
    assert "does not report prompt logprobs" in (await complete(api, echo=True, logprobs=1)).error["message"]
    [event] = (await complete(api, echo=True, logprobs=1, stream=True)).events
    assert event["error"]["code"] == "unsupported"
