"""Chat completion request and response translation, against a fake node."""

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
from tests.serve.client import CHAT_PATH, MESSAGES, SERVER_IDENTITY, join_deltas
from tests.support.fake_rpc_server import (
    CHAT_RESULT,
    STARTED,
    fail_with,
    make_chunk_events,
    reply_with,
    reply_with_chat,
    reply_with_events,
)
from tests.support.tiers import sample_first

USAGE = {
    "prompt_tokens": 9,
    "completion_tokens": 3,
    "total_tokens": 12,
    "prompt_tokens_details": {"cached_tokens": 4},
}
MODELS = {"items": [{"model": "m", "status": "ready"}, {"model": "org/big", "status": "loading"}]}


async def test_chat_forwards_params_and_returns_completion(node, api):
    fake = node(chat=reply_with_chat("Hel", "lo"))
    response = await api.chat(temperature=0, max_tokens=5, stop="x")
    assert response.status == 200
    body = response.body
    assert body.pop("id") == response.headers["x-request-id"]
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
    assert fake.requests[0]["params"] == {
        **SERVER_IDENTITY,
        "model": "m",
        "messages": MESSAGES,
        "sampling": {"temperature": 0, "max_tokens": 5},
        "stop": ["x"],
    }


PERSON_SCHEMA = {"type": "object", "properties": {"name": {"type": "string"}}}


async def test_penalties_logit_bias_and_response_format_are_forwarded(node, api):
    fake = node(chat=reply_with_chat("x"))
    schema = {"type": "json_schema", "json_schema": {"name": "person", "schema": PERSON_SCHEMA, "strict": True}}
    await api.chat(logit_bias={"5": -100}, presence_penalty=1, frequency_penalty=-2, response_format=schema)
    await api.chat(response_format={"type": "json_object"}, logprobs=True)
    first, second = (request["params"] for request in fake.requests)
    assert first["sampling"] == {"presence_penalty": 1, "frequency_penalty": -2}
    assert (first["logit_bias"], json.loads(first["json_schema"])) == ([[5, -100]], PERSON_SCHEMA)
    assert (json.loads(second["json_schema"]), second["top_logprobs"]) == ({"type": "object"}, 0)


async def test_message_roles_are_preserved(node, api):
    fake = node(chat=reply_with_chat("x"))
    roles = ("system", "developer", "user", "assistant", "user")
    messages = [{"role": role, "content": role} for role in roles]
    parts = [{**turn, "content": [{"type": "text", "text": turn["content"]}]} for turn in messages]
    assert (await api.chat(messages=messages)).status == (await api.chat(messages=parts)).status == 200
    assert [request["params"]["messages"] for request in fake.requests] == [messages, messages]


async def test_chat_returns_logprobs(node, api):
    logprobs = [{"token": "a", "logprob": -0.5, "bytes": [97], "top_logprobs": []}] * 2
    texts = [{**chunk, "logprobs": logprobs} for chunk in make_chunk_events("a", "b")]
    fake = node(chat=reply_with_events(STARTED, *texts, outcome={"item": CHAT_RESULT}))
    body = (await api.chat(logprobs=True, top_logprobs=3)).body
    assert body["choices"][0]["logprobs"] == {"content": logprobs * 2, "refusal": None}
    assert fake.requests[0]["params"]["top_logprobs"] == 3
    events = (await api.chat(logprobs=True, stream=True)).events
    streamed = [event["choices"][0]["logprobs"] for event in events]
    assert streamed == [None, *[{"content": logprobs, "refusal": None}] * 2, None]


async def test_chat_streams_deltas_and_usage(node, api):
    node(chat=reply_with_chat("Hel", "lo"))
    events = (await api.chat(stream=True, stream_options={"include_usage": True})).events
    assert {event["object"] for event in events} == {"chat.completion.chunk"}
    assert len({event["id"] for event in events}) == 1
    assert events[0]["choices"][0]["delta"] == {"role": "assistant", "content": ""}
    assert join_deltas(events) == "Hello"
    assert events[-2]["choices"] == [{"index": 0, "delta": {}, "logprobs": None, "finish_reason": "stop"}]
    assert events[-1]["choices"] == []
    assert events[-1]["usage"] == USAGE


@pytest.mark.parametrize("stream", [False, True])
async def test_each_choice_gets_distinct_seed(node, api, stream):
    def echo_seed(params):
        yield from make_chunk_events(str(params["sampling"].get("seed")))
        return {"item": CHAT_RESULT}

    fake = node(chat=echo_seed)
    response = await api.chat(n=3, seed=2**32 - 2, stream=stream)
    if stream:
        texts = [join_deltas(response.events, choice) for choice in range(3)]
    else:
        texts = [choice["message"]["content"] for choice in response.body["choices"]]
        assert response.body["usage"] == {**USAGE, "completion_tokens": 9, "total_tokens": 18}
    assert texts == ["4294967294", "4294967295", "0"]
    await api.chat(n=2)
    assert [request["params"]["sampling"] for request in fake.requests[3:]] == [{}, {}]


@pytest.mark.parametrize("stream", sample_first([False, True]))
@pytest.mark.parametrize(
    ("node_error", "status", "code"),
    sample_first([
        (UsageError("prompt is too long", code="context_overflow"), 400, "context_length_exceeded"),
        (NotFoundError("no instance of 'm'", "exo place m", code="no_instance"), 404, "model_not_found"),
        (UnavailableError("the runner's queue is full", code="busy"), 429, "rate_limit_exceeded"),
        (BadStateError("needs another engine", code="unsupported"), 400, "unsupported"),
        (AuthError("no permission to use the socket"), 500, "auth"),
        (FailedError("the stream was lost"), 500, "failed"),
        (BadStateError("runner r failed", code="runner_failed"), 503, "runner_failed"),
        (UnavailableError("no node is running"), 503, "unavailable"),
        (WaitTimeoutError("no instance became ready in time"), 504, "timeout"),
    ]),
)  # fmt: skip
async def test_error_before_first_token_sets_http_status(node, api, node_error, status, code, stream):
    node(chat=fail_with(node_error))
    response = await api.chat(stream=stream)
    assert (response.status, response.error["code"]) == (status, code)
    assert response.error["message"].startswith(node_error.message)
    assert ("retry-after" in response.headers) == (status in {429, 503})


async def test_error_after_first_token_is_last_event(node, api):
    node(
        chat=reply_with_events(
            STARTED, *make_chunk_events("Hel", "lo"), outcome=BadStateError("instance deleted", code="instance_deleted")
        )
    )
    *events, last = (await api.chat(stream=True)).events
    assert join_deltas(events) == "Hello"
    assert last == {
        "error": {"message": "instance deleted", "type": "server_error", "param": None, "code": "instance_deleted"}
    }
    response = await api.chat()
    assert (response.status, response.error["code"]) == (503, "instance_deleted")


async def test_server_returns_503_without_node(api):
    assert (await api.chat()).status == 503
    health = await api.request("GET", "/health")
    assert (health.status, health.body["models"]) == (503, [])
    assert health.body["status"].startswith("no node is running")


async def test_idle_stream_sends_keep_alives(mock_clock, node, api):
    fake = node(chat=reply_with_events(STARTED, outcome=None))
    async with api.connect() as client:
        await client.request("POST", CHAT_PATH, {"model": "m", "messages": MESSAGES, "stream": True})
        params = {**SERVER_IDENTITY, "model": "m", "messages": MESSAGES, "sampling": {}, "stop": []}
        await trio.to_thread.run_sync(fake.wait_for_frame, {"id": 1, "method": "chat", "params": params})
        for _ in range(3):
            await trio.testing.wait_all_tasks_blocked()
            mock_clock.jump(KEEP_ALIVE_SECONDS)
            await client.read_until(": keep-alive\n\n")
        fake.close()
        [last] = (await client.read_response()).events
        assert last["error"]["code"] == "unavailable"


@pytest.mark.parametrize(
    ("fields", "param", "message"),
    [
        ({"messages": []}, "messages", "at least 1 item"),
        ({"messages": [{"role": "king", "content": "x"}]}, "messages.0.role", "should be 'system'"),
        ({"messages": [{"role": "user", "content": [{"image_url": "x"}]}]}, "messages.0.content.0.type", "required"),
        ({"temperature": 11}, "temperature", "less than or equal to 10"),
        ({"n": 129}, "n", "less than or equal to 128"),
        ({"seed": "x"}, "seed", "valid integer"),
        ({"max_tokens": 0}, "max_tokens", "greater than or equal to 1"),
        ({"frequency_penalty": 2.5}, "frequency_penalty", "less than or equal to 2"),
        ({"logit_bias": {"x": 1}}, "logit_bias.x", "match"),
        ({"top_logprobs": 1}, "top_logprobs", "requires logprobs"),
        ({"response_format": {"type": "yaml"}}, "response_format", ""),
        ({"tools": [{"type": "function"}]}, "tools.0.function", "field required"),
        ({"stop": ["x"] * 257}, "stop", "at most 256 items"),
    ],
)
async def test_validation_error_names_invalid_field(api, fields, param, message):
    response = await api.chat(**fields)
    assert response.status == 400
    assert response.error["type"] == "invalid_request_error"
    assert response.error["param"].startswith(param)
    assert message in response.error["message"]


@pytest.mark.parametrize("data", ["", "[]", "nonsense", '"\\ud800"', "[" * 100_000, "{}"])
async def test_malformed_body_returns_400(api, data):
    async with api.connect() as client:
        head = f"POST {CHAT_PATH} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(data)}\r\n\r\n"
        await client.stream.send_all((head + data).encode())
        assert b"HTTP/1.1 400 " in await client.stream.receive_some()


async def test_model_list_includes_presets(node, api):
    node(instances=reply_with({"items": [{"model": "m", "status": "ready", "presets": ["brief"]}]}))
    assert [model["id"] for model in (await api.request("GET", "/v1/models")).body["data"]] == ["m", "brief"]


async def test_models_and_aliases_can_be_listed_and_retrieved(node, context, api):
    context.aliases = {"gpt": "m", "gone": "nowhere"}
    node(instances=reply_with(MODELS), chat=reply_with_chat("x"))
    listing = (await api.request("GET", "/v1/models")).body
    assert listing["object"] == "list"
    assert [model["id"] for model in listing["data"]] == ["m", "org/big", "gpt"]
    for name in ("org/big", "org%2Fbig"):
        assert (await api.request("GET", f"/v1/models/{name}")).body["id"] == "org/big"
    assert (await api.request("GET", "/v1/models/none")).error["code"] == "model_not_found"
    assert (await api.request("GET", "/health")).body == {"status": "ready", "models": ["m"]}
    assert (await api.chat(model="gpt")).body["model"] == "gpt"


async def test_alias_resolves_to_target_model(node, context, api):
    context.aliases = {"gpt": "m"}
    fake = node(chat=reply_with_chat("x"))
    await api.chat(model="gpt")
    assert fake.requests[0]["params"]["model"] == "m"


@pytest.mark.parametrize(
    ("method", "path", "status", "message"),
    [
        ("GET", CHAT_PATH, 405, f"GET is not allowed for '{CHAT_PATH}': use POST"),
        ("DELETE", "/v1/models", 405, "DELETE is not allowed for '/v1/models': use GET"),
        ("HEAD", CHAT_PATH, 405, ""),
        ("GET", "/v1/models/", 404, "unknown path"),
        ("GET", "/nowhere", 404, "try: /openapi.json"),
        ("POST", "/chat/completions", 404, f"try: {CHAT_PATH}"),
        ("POST", "/v1/cancel/x", 404, "no running request"),
    ],
)
async def test_unknown_path_or_method_is_rejected(api, method, path, status, message):
    response = await api.request(method, path)
    assert response.status == status
    assert message in (json.loads(response.data)["error"]["message"] if response.data else "")
    assert response.headers.get("allow") == {CHAT_PATH: "POST", "/v1/models": "GET"}.get(path)


async def test_unexpected_exception_is_logged_and_returns_500(node, api, caplog):
    node(chat=reply_with_events(outcome={"item": {"finish_reason": "stop"}}))
    response = await api.chat()
    assert (response.status, response.error["code"]) == (500, "internal")
    assert "KeyError" in caplog.text
