"""Chat completions against a fake node: what is asked of it, and what each of its answers becomes."""

import json

import pytest
import trio

from exo_cli.api import (
    AuthError,
    BadStateError,
    FailedError,
    NotFoundError,
    UnavailableError,
    UsageError,
    WaitTimeoutError,
)
from exo_serve.streaming import KEEP_ALIVE_SECONDS
from tests.serve.client import CHAT, HI, text_in
from tests.support.fake_rpc_server import ANSWER, STARTED, answers, chunks, error, result, script

USAGE = {
    "prompt_tokens": 9,
    "completion_tokens": 3,
    "total_tokens": 12,
    "prompt_tokens_details": {"cached_tokens": 4},
}
MODELS = {"items": [{"model": "m", "status": "ready"}, {"model": "org/big", "status": "loading"}]}


async def test_a_chat(node, served):
    fake = node(chat=answers("Hel", "lo"))
    answer = await served.chat(temperature=0, max_tokens=5, stop="x")
    assert answer.status == 200
    body = answer.body
    assert body.pop("id") == answer.headers["x-request-id"]
    assert body.pop("created") > 1_700_000_000
    assert body == {
        "object": "chat.completion",
        "model": "m",
        "choices": [
            {
                "index": 0,
                "message": {"role": "assistant", "content": "Hello", "refusal": None},
                "logprobs": None,
                "finish_reason": "stop",
            }
        ],
        "usage": USAGE,
    }
    assert fake.asked[0]["params"] == {
        "client": "exo serve",
        "model": "m",
        "messages": HI,
        "sampling": {"temperature": 0, "max_tokens": 5},
        "stop": ["x"],
    }


PERSON = {"type": "object", "properties": {"name": {"type": "string"}}}


async def test_what_is_asked_of_an_answer(node, served):
    fake = node(chat=answers("x"))
    schema = {"type": "json_schema", "json_schema": {"name": "person", "schema": PERSON, "strict": True}}
    await served.chat(logit_bias={"5": -100}, presence_penalty=1, frequency_penalty=-2, response_format=schema)
    await served.chat(response_format={"type": "json_object"}, logprobs=True)
    first, second = (each["params"] for each in fake.asked)
    assert first["sampling"] == {"presence_penalty": 1, "frequency_penalty": -2}
    assert (first["logit_bias"], json.loads(first["json_schema"])) == ([[5, -100]], PERSON)
    assert (json.loads(second["json_schema"]), second["top_logprobs"]) == ({"type": "object"}, 0)


async def test_whose_words_they_are_is_told(node, served):
    fake = node(chat=answers("x"))
    roles = ("system", "developer", "user", "assistant", "user")
    talk = [{"role": role, "content": role} for role in roles]
    parts = [{**turn, "content": [{"type": "text", "text": turn["content"]}]} for turn in talk]
    assert (await served.chat(messages=talk)).status == (await served.chat(messages=parts)).status == 200
    assert [each["params"]["messages"] for each in fake.asked] == [talk, talk]


async def test_chances_of_tokens(node, served):
    likely = [{"token": "a", "logprob": -0.5, "bytes": [97], "top_logprobs": []}] * 2
    texts = [{**chunk, "logprobs": likely} for chunk in chunks("a", "b")]
    fake = node(chat=script(STARTED, *texts, ends={"item": ANSWER}))
    whole = (await served.chat(logprobs=True, top_logprobs=3)).body
    assert whole["choices"][0]["logprobs"] == {"content": likely * 2, "refusal": None}
    assert fake.asked[0]["params"]["top_logprobs"] == 3
    events = (await served.chat(logprobs=True, stream=True)).events
    told = [event["choices"][0]["logprobs"] for event in events]
    assert told == [None, *[{"content": likely, "refusal": None}] * 2, None]


async def test_a_stream(node, served):
    node(chat=answers("Hel", "lo"))
    events = (await served.chat(stream=True, stream_options={"include_usage": True})).events
    assert {event["object"] for event in events} == {"chat.completion.chunk"}
    assert len({event["id"] for event in events}) == 1
    assert events[0]["choices"][0]["delta"] == {"role": "assistant", "content": ""}
    assert text_in(events) == "Hello"
    assert events[-2]["choices"] == [{"index": 0, "delta": {}, "logprobs": None, "finish_reason": "stop"}]
    assert events[-1]["choices"] == []
    assert events[-1]["usage"] == USAGE


@pytest.mark.parametrize("stream", [False, True])
async def test_several_answers_have_seeds_of_their_own(node, served, stream):
    def say_seed(params):
        yield from chunks(str(params["sampling"].get("seed")))
        return {"item": ANSWER}

    fake = node(chat=say_seed)
    answer = await served.chat(n=3, seed=2**32 - 2, stream=stream)
    if stream:
        texts = [text_in(answer.events, choice) for choice in range(3)]
    else:
        texts = [choice["message"]["content"] for choice in answer.body["choices"]]
        assert answer.body["usage"] == {**USAGE, "completion_tokens": 9, "total_tokens": 18}
    assert texts == ["4294967294", "4294967295", "0"]
    await served.chat(n=2)
    assert [each["params"]["sampling"] for each in fake.asked[3:]] == [{}, {}]


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    ("reason", "status", "code"),
    [
        (UsageError("9000 tokens; 8192 fit", code="context_overflow"), 400, "context_length_exceeded"),
        (NotFoundError("no instance of 'm'", "exo place m", code="no_instance"), 404, "model_not_found"),
        (UnavailableError("64 tasks wait for this runner already", code="busy"), 429, "rate_limit_exceeded"),
        (AuthError("no permission to use the socket"), 500, "auth"),
        (FailedError("the stream was lost"), 500, "failed"),
        (BadStateError("runner r failed", code="runner_failed"), 503, "runner_failed"),
        (UnavailableError("no node is running"), 503, "unavailable"),
        (WaitTimeoutError("no instance became ready in time"), 504, "timeout"),
    ],
)  # fmt: skip
async def test_what_fails_before_its_first_word_has_a_status(node, served, reason, status, code, stream):
    node(chat=error(reason))
    answer = await served.chat(stream=stream)
    assert (answer.status, answer.error["code"]) == (status, code)
    assert answer.error["message"].startswith(reason.message)
    assert ("retry-after" in answer.headers) == (status in {429, 503})


async def test_what_fails_later_is_the_last_event(node, served):
    node(chat=script(STARTED, *chunks("Hel", "lo"), ends=BadStateError("i was deleted", code="instance_deleted")))
    *events, last = (await served.chat(stream=True)).events
    assert text_in(events) == "Hello"
    assert last == {
        "error": {"message": "i was deleted", "type": "server_error", "param": None, "code": "instance_deleted"}
    }
    answer = await served.chat()
    assert (answer.status, answer.error["code"]) == (503, "instance_deleted")


async def test_without_a_node(served):
    assert (await served.chat()).status == 503
    health = await served.ask("GET", "/health")
    assert (health.status, health.body["models"]) == (503, [])
    assert health.body["status"].startswith("no node is running")


async def test_silence_is_filled(mock_clock, node, served):
    """Time stands still here but for the jumps."""
    fake = node(chat=script(STARTED, ends=None))
    async with served.connected() as client:
        await client.ask("POST", CHAT, {"model": "m", "messages": HI, "stream": True})
        params = {"client": "exo serve", "model": "m", "messages": HI, "sampling": {}, "stop": []}
        await trio.to_thread.run_sync(fake.wait_asked, {"id": 1, "method": "chat", "params": params})
        for _ in range(3):
            await trio.testing.wait_all_tasks_blocked()
            mock_clock.jump(KEEP_ALIVE_SECONDS)
            await client.wait_says(": keep-alive\n\n")
        fake.close()
        [last] = (await client.answer()).events
        assert last["error"]["code"] == "unavailable"


@pytest.mark.parametrize(
    ("fields", "param", "says"),
    [
        ({"messages": []}, "messages", "at least 1 item"),
        ({"messages": [{"role": "king", "content": "x"}]}, "messages.0.role", "should be 'system'"),
        ({"messages": [{"role": "user", "content": [{"type": "image_url"}]}]}, "messages.0.content", ""),
        ({"temperature": 11}, "temperature", "less than or equal to 10"),
        ({"n": 9}, "n", "less than or equal to 8"),
        ({"seed": -1}, "seed", "greater than or equal to 0"),
        ({"max_tokens": 0}, "max_tokens", "greater than or equal to 1"),
        ({"frequency_penalty": 2.5}, "frequency_penalty", "less than or equal to 2"),
        ({"logit_bias": {"x": 1}}, "logit_bias.x", "match"),
        ({"top_logprobs": 1}, "top_logprobs", "needs logprobs"),
        ({"response_format": {"type": "yaml"}}, "response_format", ""),
        ({"tools": [{"type": "function"}]}, "tools.0.function", "field required"),
        ({"stop": ["x"] * 17}, "stop", "at most 16 items"),
        ({"bogus": 1}, "bogus", "bogus: not known here"),
    ],
)
async def test_a_field_that_cannot_be_used_is_named(served, fields, param, says):
    answer = await served.chat(**fields)
    assert answer.status == 400
    assert answer.error["type"] == "invalid_request_error"
    assert answer.error["param"].startswith(param)
    assert says in answer.error["message"]


@pytest.mark.parametrize("data", ["", "[]", "nonsense", '"\\ud800"', "[" * 100_000, "{}"])
async def test_a_body_that_is_no_request(served, data):
    async with served.connected() as client:
        head = f"POST {CHAT} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(data)}\r\n\r\n"
        await client.stream.send_all((head + data).encode())
        assert b"HTTP/1.1 400 " in await client.stream.receive_some()


async def test_names_that_people_gave_to_a_model_are_listed(node, served):
    node(instances=result({"items": [{"model": "m", "status": "ready", "presets": ["brief"]}]}))
    assert [model["id"] for model in (await served.ask("GET", "/v1/models")).body["data"]] == ["m", "brief"]


async def test_models(node, desk, served):
    desk.aliases = {"gpt": "m", "gone": "nowhere"}
    node(instances=result(MODELS), chat=answers("x"))
    listed = (await served.ask("GET", "/v1/models")).body
    assert listed["object"] == "list"
    assert [model["id"] for model in listed["data"]] == ["m", "org/big", "gpt"]
    for name in ("org/big", "org%2Fbig"):
        assert (await served.ask("GET", f"/v1/models/{name}")).body["id"] == "org/big"
    assert (await served.ask("GET", "/v1/models/none")).error["code"] == "model_not_found"
    assert (await served.ask("GET", "/health")).body == {"status": "ready", "models": ["m"]}
    assert (await served.chat(model="gpt")).body["model"] == "gpt"


async def test_an_alias_stands_for_its_model(node, desk, served):
    desk.aliases = {"gpt": "m"}
    fake = node(chat=answers("x"))
    await served.chat(model="gpt")
    assert fake.asked[0]["params"]["model"] == "m"


@pytest.mark.parametrize(
    ("method", "path", "status", "says"),
    [
        ("GET", CHAT, 405, "takes POST, not GET"),
        ("DELETE", "/v1/models", 405, "takes GET, not DELETE"),
        ("HEAD", CHAT, 405, ""),
        ("GET", "/v1/models/", 404, "nothing at"),
        ("GET", "/nowhere", 404, "try: /openapi.json"),
        ("POST", "/chat/completions", 404, f"try: {CHAT}"),
        ("POST", "/v1/cancel/x", 404, "nothing that runs"),
    ],
)
async def test_other_paths_and_methods(served, method, path, status, says):
    answer = await served.ask(method, path)
    assert answer.status == status
    assert says in (json.loads(answer.data)["error"]["message"] if answer.data else "")
    assert answer.headers.get("allow") == {CHAT: "POST", "/v1/models": "GET"}.get(path)


async def test_a_bug_is_said_to_be_one(node, served, caplog):
    node(chat=script(ends={"item": {"finish_reason": "stop"}}))
    answer = await served.chat()
    assert (answer.status, answer.error["code"]) == (500, "internal")
    assert "KeyError" in caplog.text
