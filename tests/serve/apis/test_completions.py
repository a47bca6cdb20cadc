"""Texts to go on with, which get no chat template: OpenAI's completions, and what Ollama calls raw."""

import pytest

from tests.serve.client import events_in
from tests.support.fake_rpc_server import ANSWER, STARTED, answers, chunks, script

PATH = "/v1/completions"
LIKELY = [
    {"token": "ab", "logprob": -0.5, "bytes": [97, 98], "top_logprobs": [{"token": "x", "logprob": -1.0}]},
    {"token": "c", "logprob": -0.1, "bytes": [99], "top_logprobs": []},
]


async def complete(served, **fields):
    """A completion."""
    return await served.ask("POST", PATH, {"model": "m", "prompt": "once", **fields})


async def test_a_text_is_gone_on_with(node, served):
    fake = node(chat=answers(" upon", " a time"))
    answer = await complete(served, n=2, seed=5, stop=["."], temperature=0, logit_bias={"7": 1})
    body = answer.body
    assert body.pop("id") == answer.headers["x-request-id"]
    assert body.pop("created") > 1_700_000_000
    text = {"text": " upon a time", "logprobs": None, "finish_reason": "stop"}
    assert (body["object"], body["choices"]) == ("text_completion", [{"index": 0, **text}, {"index": 1, **text}])
    assert body["usage"]["completion_tokens"] == 6
    asked = [each["params"] for each in fake.asked]
    assert sorted(each["sampling"]["seed"] for each in asked) == [5, 6]
    assert asked[0] == {
        "client": "exo serve",
        "model": "m",
        "messages": [{"role": "user", "content": "once"}],
        "raw": True,
        "stop": ["."],
        "logit_bias": [[7, 1]],
        "sampling": {"temperature": 0, "max_tokens": 16, "seed": asked[0]["sampling"]["seed"]},
    }


async def test_a_stream_of_it(node, served):
    node(chat=answers(" upon", " a time"))
    *said, end, counts = events_in(
        (await complete(served, prompt=["once"], stream=True, stream_options={"include_usage": True})).data
    )
    assert [event["choices"][0]["text"] for event in said] == [" upon", " a time"]
    assert end["choices"] == [{"index": 0, "text": "", "logprobs": None, "finish_reason": "stop"}]
    assert (counts["choices"], counts["usage"]["total_tokens"]) == ([], 12)


async def test_chances_of_tokens_stand_side_by_side(node, served):
    texts = [{**chunk, "logprobs": [likely]} for chunk, likely in zip(chunks("ab", "c"), LIKELY, strict=True)]
    fake = node(chat=script(STARTED, *texts, ends={"item": ANSWER}))
    whole = (await complete(served, logprobs=1)).body["choices"][0]["logprobs"]
    assert whole == {
        "tokens": ["ab", "c"],
        "token_logprobs": [-0.5, -0.1],
        "top_logprobs": [{"x": -1.0}, {}],
        "text_offset": [0, 2],
    }
    assert fake.asked[0]["params"]["top_logprobs"] == 1
    told = [event["choices"][0]["logprobs"] for event in events_in((await complete(served, stream=True)).data)]
    assert [each["text_offset"] for each in told[:2]] == [[0], [2]]


@pytest.mark.parametrize(
    ("fields", "says"),
    [
        ({"echo": True}, "echo: should be false"),
        ({"best_of": 2}, "best_of: "),
        ({"prompt": ["a", "b"]}, "prompt: "),
        ({"prompt": [1, 2]}, "prompt: "),
        ({"suffix": "end"}, "suffix: "),
        ({"messages": []}, "messages: not known here"),
    ],
)
async def test_what_is_not_there_is_refused_by_name(served, fields, says):
    answer = await complete(served, **fields)
    assert answer.status == 400
    assert answer.error["message"].startswith(says)


async def test_a_raw_text_of_ollama(node, served):
    fake = node(chat=answers("x"))
    asked = {"model": "m", "prompt": "once", "raw": True, "stream": False}
    assert (await served.ask("POST", "/api/generate", asked)).body["response"] == "x"
    assert fake.asked[0]["params"]["raw"] is True
    refused = await served.ask("POST", "/api/generate", {**asked, "system": "be brief"})
    assert refused.body == {"error": "raw: goes without system, which has no place in such a text"}
