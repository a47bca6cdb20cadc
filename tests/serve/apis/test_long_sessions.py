"""What long agent sessions depend on: streamed arguments, keep-alives, stored responses and wire details."""

import json
import re
import threading
import time

import h11
import pytest

from exo_cli.api import UsageError
from exo_cli.engine.inference import ContextOverflowError
from exo_serve import streaming
from exo_serve.response_store import ResponseStore
from tests.e2e.cluster import wait_until
from tests.serve.client import MESSAGES, MODELS, serve_in_thread
from tests.support.fake_rpc_server import (
    CHAT_RESULT,
    STARTED,
    TOOL_USE_EVENTS,
    fail_with,
    reply_with,
    reply_with_chat,
    reply_with_events,
)

WAITING = {"type": "waiting", "text": "no output from\n\ndata: lap yet"}
BODIES = {
    "/v1/chat/completions": {"messages": MESSAGES},
    "/v1/responses": {"input": "hi"},
    "/v1/messages": {"messages": MESSAGES},
    "/api/chat": {"messages": MESSAGES, "stream": False},
}
INPUT = 'a "long"\n\x01 patch'
ARGUMENTS = json.dumps({"input": INPUT})
HEADER = {"type": "call_start", "id": "c1", "name": "edit", "arguments": ""}
PARTIAL_CALL = [HEADER, *({"type": "arguments", "text": character} for character in ARGUMENTS[:-4])]
CALL = [*PARTIAL_CALL, HEADER | {"type": "call", "arguments": ARGUMENTS}]
LOGPROB = {"token": "a", "token_id": 1, "logprob": -0.5, "bytes": [97]}
TEXT = {"type": "chunk", "text": "a", "logprobs": [LOGPROB | {"top_logprobs": [LOGPROB]}]}


async def post(api, path, **fields):
    return await api.request("POST", path, {"model": "m", **BODIES[path], **fields})


def read_events(response):
    return [json.loads(data) for data in re.findall(r"^data: (\{.*)$", response.data.decode(), re.MULTILINE)]


@pytest.mark.parametrize("kind", ["function", "custom"])
async def test_responses_streams_calls_and_marks_an_abandoned_one(node, api, kind):
    abandoned = [HEADER | {"id": "c0"}, *PARTIAL_CALL[1:]]
    fake = node(chat=reply_with_events(STARTED, *abandoned, *CALL, outcome={"item": CHAT_RESULT}))
    events = read_events(await post(api, "/v1/responses", stream=True, tools=[{"type": kind, "name": "edit"}]))
    assert fake.requests[0]["params"]["stream_calls"] is True
    field, expected = ("input", INPUT) if kind == "custom" else ("arguments", ARGUMENTS)
    deltas = [event["delta"] for event in events if "delta" in event and event["output_index"] == 1]
    assert ("".join(deltas), len(deltas) > 8) == (expected, True)
    first, second = events[-1]["response"]["output"]
    assert (first["status"], first[field]) == ("incomplete", "" if kind == "custom" else ARGUMENTS[:-4])
    assert (second["status"], second["call_id"], second[field]) == ("completed", "c1", expected)


async def test_anthropic_does_not_ask_to_run_an_abandoned_call(node, api):
    node(chat=reply_with_events(STARTED, *PARTIAL_CALL, outcome={"item": CHAT_RESULT}))
    *_, block_stop, delta, _ = read_events(await post(api, "/v1/messages", stream=True))
    assert (block_stop["type"], delta["delta"]["stop_reason"]) == ("content_block_stop", "end_turn")


@pytest.mark.long
def test_strict_sdks_assemble_calls_between_keep_alives(node, context, monkeypatch):
    import anthropic
    import openai

    def chat(_params):
        for index, event in enumerate([STARTED, TEXT, *CALL]):
            if index in {1, 9}:
                yield WAITING
                time.sleep(0.1)
            yield event
        return {"item": CHAT_RESULT}

    monkeypatch.setattr(streaming, "KEEP_ALIVE_SECONDS", 0.01)
    monkeypatch.setattr(streaming, "EMPTY_EVENT_SECONDS", 0.0)
    node(chat=chat, instances=reply_with(MODELS))
    options = {"api_key": "any", "max_retries": 0, "timeout": 60, "_strict_response_validation": True}
    with serve_in_thread(context) as url:
        with openai.OpenAI(base_url=url, **options) as client:
            with client.chat.completions.stream(model="m", messages=MESSAGES) as stream:
                deltas = [event.chunk.choices[0].delta for event in stream if event.type == "chunk"]
                message = stream.get_final_completion().choices[0].message
            assert deltas[1].content == "", "a keep-alive reaches the application"
            [call] = message.tool_calls
            assert (message.content, call.id, call.function.name, call.function.arguments) == (
                "a",
                "c1",
                "edit",
                ARGUMENTS,
            )
            with client.responses.stream(model="m", input="hi", include=["message.output_text.logprobs"]) as stream:
                assert [event.type for event in stream].count("response.in_progress") > 1
                text, call = stream.get_final_response().output
            assert (text.content[0].logprobs[0].top_logprobs[0].bytes, call.arguments) == ([97], ARGUMENTS)
        with anthropic.Anthropic(base_url=url.removesuffix("/v1"), **options) as client:
            with client.messages.stream(model="m", max_tokens=9, messages=MESSAGES) as stream:
                assert next(event.text for event in stream if event.type == "text") == ""
                message = stream.get_final_message()
            assert (message.content[0].text, message.content[1].input) == ("a", {"input": INPUT})
            assert (len(message.content), message.stop_reason, message.usage.input_tokens) == (2, "tool_use", 5)
            assert next(iter(client.models.list())).lifecycle == "active"


def answer_when(is_reported):
    def chat(_params):
        yield WAITING
        wait_until(is_reported, "the server to report the wait")
        yield from (STARTED, TEXT)
        return {"item": CHAT_RESULT}

    return chat


@pytest.mark.parametrize("path", BODIES)
async def test_stream_says_why_it_waits(node, api, monkeypatch, path):
    monkeypatch.setattr(streaming, "KEEP_ALIVE_SECONDS", 0.01)
    reasons, serialize = [], streaming._serialize_keep_alive

    def record_reason(serializer, reason, *arguments, **options):
        reasons.append(reason)
        return serialize(serializer, reason, *arguments, **options)

    monkeypatch.setattr(streaming, "_serialize_keep_alive", record_reason)
    node(chat=answer_when(lambda: any(reasons)), instances=reply_with(MODELS))
    reason = "no output from  data: lap yet"
    expected = f'"status": "{reason}"' if path == "/api/chat" else f"\n: {reason}\n\n"
    assert expected in "\n" + (await post(api, path, stream=True)).data.decode()


async def test_wait_without_a_stream_is_logged(node, api, monkeypatch, caplog):
    monkeypatch.setattr(streaming, "WAIT_LOG_SECONDS", 0.01)
    node(chat=answer_when(lambda: "lap" in caplog.text))
    headers = (await post(api, "/v1/chat/completions")).headers
    assert f"{headers['x-request-id']}: {headers['x-exo-wait-reason']}" in caplog.text


@pytest.mark.parametrize("path", BODIES)
async def test_slow_whole_response_is_kept_alive(node, api, monkeypatch, path):
    received = threading.Event()
    node(chat=answer_when(received.is_set), instances=reply_with(MODELS))
    monkeypatch.setattr(streaming, "WAIT_LOG_SECONDS", 0.01)
    monkeypatch.setattr(streaming, "MAX_STATUS_DELAY_SECONDS", 0)
    async with api.connect() as connection:
        await connection.request("POST", path, {"model": "m", **BODIES[path]})
        assert (await connection.next()).status_code == 200
        await connection.read_until(" ")
        received.set()
        assert '"a"' in json.dumps((await connection.read_response()).body)


async def test_error_after_a_keep_alive_breaks_the_connection(node, api, monkeypatch):
    node(chat=reply_with_events(STARTED, TEXT, outcome=UsageError("too late")))
    assert (await post(api, "/v1/chat/completions")).status == 400
    monkeypatch.setattr(streaming, "MAX_STATUS_DELAY_SECONDS", 0)
    async with api.connect() as connection:
        await connection.request("POST", "/v1/chat/completions", {"model": "m", "messages": MESSAGES})
        await connection.read_until("too late")
        with pytest.raises(h11.RemoteProtocolError, match="incomplete chunked read"):
            await connection.read_response()


@pytest.mark.parametrize("path", BODIES)
async def test_loop_fails_a_stream_instead_of_reporting_the_token_limit(node, api, path):
    item = CHAT_RESULT | {"finish_reason": "length", "cut_by": "loop"}
    node(chat=reply_with_events(STARTED, TEXT, outcome={"item": item}), instances=reply_with(MODELS))
    limit = re.compile(rb'"(length|max_tokens|incomplete)"')
    stream = (await post(api, path, stream=True)).data
    answer, reason, _ = stream.partition(b"kept repeating itself")
    assert (b'"a"' in answer, bool(reason), limit.search(stream)) == (True, True, None)
    assert path != "/v1/messages" or b"content_block_stop" in answer
    assert limit.search((await post(api, path)).data)


async def test_anthropic_routes_need_no_version(node, api):
    node(chat=reply_with_chat("a"))
    body = {"model": "m", "messages": MESSAGES}
    assert (await api.request("POST", "/messages", body)).body["content"] == [{"type": "text", "text": "a"}]
    assert (await api.request("POST", "/messages/count_tokens", body)).body == {"input_tokens": 9}
    assert (await api.request("POST", "/messages", {})).body["type"] == "error"


@pytest.mark.parametrize("stream", [False, True])
async def test_ollama_sends_no_null(node, api, stream):
    logprob = LOGPROB | {"bytes": None}
    text = TEXT | {"logprobs": [logprob | {"top_logprobs": [logprob]}]}
    node(chat=reply_with_events(STARTED, text, *CALL[-1:], outcome={"item": CHAT_RESULT}), instances=reply_with(MODELS))
    data = (await post(api, "/api/chat", stream=stream, logprobs=True)).data
    assert (b"top_logprobs" in data, b"null" in data) == (True, False)


async def test_stored_response_continues_like_resent_history(node, api):
    fake = node(chat=reply_with_events(STARTED, *TOOL_USE_EVENTS, outcome={"item": CHAT_RESULT}))
    first = (await post(api, "/v1/responses", instructions="not inherited")).body
    result = {"type": "function_call_output", "call_id": "c1", "output": "sunny"}
    references = [{"type": "item_reference", "id": item["id"]} for item in first["output"]]
    await post(api, "/v1/responses", input=[*MESSAGES, *first["output"], result])
    await post(api, "/v1/responses", input=[*MESSAGES, *references, result])
    second = await post(api, "/v1/responses", input=[result], previous_response_id=first["id"], stream=True)
    await post(api, "/v1/responses", previous_response_id=read_events(second)[-1]["response"]["id"])
    resent, referenced, continued, third = [
        frame["params"]["messages"] for frame in fake.requests if "method" in frame
    ][1:]
    assert resent == referenced == continued == third[:3]
    assert [message["role"] for message in third] == ["user", "assistant", "tool", "assistant", "user"]


async def test_response_that_is_not_stored_cannot_be_continued(node, api):
    node(chat=reply_with_chat("a"))
    first = (await post(api, "/v1/responses", store=False)).body
    response = await post(api, "/v1/responses", previous_response_id=first["id"])
    assert (first["store"], response.status, response.error["code"]) == (False, 400, "previous_response_not_found")
    response = await post(api, "/v1/responses", input=[{"type": "item_reference", "id": first["output"][0]["id"]}])
    assert "resend the full history" in response.error["message"]


async def test_references_cannot_exceed_the_body_limit(api, context):
    context.responses.add_response("r", [], [{"id": "m", "role": "assistant", "content": "x" * (1 << 20)}])
    assert (await post(api, "/v1/responses", input=[{"type": "item_reference", "id": "m"}] * 16)).status == 413


def test_store_evicts_the_least_recently_used():
    store, history = ResponseStore(max_bytes=3000), [{"content": "x" * 1000}]
    store.add_response("a", history, [])
    store.add_response("b", history, [])
    store.get_items("a")
    store.add_response("c", history, [])
    store.add_response("oversized", history * 3, [])
    assert [key for key in ("a", "b", "c", "oversized") if store.get_items(key)] == ["a", "c"]


@pytest.mark.parametrize(
    ("path", "fields"),
    [
        ("/v1/chat/completions", {"thinking_budget_tokens": 0}),
        ("/v1/chat/completions", {"thinking_token_budget": 0}),
        ("/v1/responses", {"reasoning": {"max_tokens": 0}}),
        ("/v1/messages", {"thinking": {"type": "enabled", "budget_tokens": 0}}),
        ("/api/chat", {"thinking_budget_tokens": 0}),
    ],
)
async def test_thinking_budget_reaches_the_node(node, api, path, fields):
    fake = node(chat=reply_with_chat("a"))
    await post(api, path, **fields)
    assert fake.requests[0]["params"]["reasoning_budget"] == 0


async def test_ollama_returns_logprobs(node, api):
    fake = node(chat=reply_with_events(TEXT, outcome={"item": CHAT_RESULT}))
    assert (await post(api, "/api/chat", logprobs=True, top_logprobs=1)).body["logprobs"] == TEXT["logprobs"]
    assert fake.requests[0]["params"]["top_logprobs"] == 1


async def test_lone_surrogates_are_replaced(node, api):
    fake = node(chat=reply_with_chat("a"))
    await api.chat(messages=[{"role": "user", "content": "\ud83d😀\ude00 \\ud83d \\\ud83d"}])
    assert fake.requests[0]["params"]["messages"][0]["content"] == "\ufffd😀\ufffd \\ud83d \\\ufffd"


@pytest.mark.parametrize("path", BODIES)
async def test_context_overflow_has_the_words_that_clients_look_for(node, api, path):
    node(chat=fail_with(UsageError(str(ContextOverflowError(900, 512)), code="context_overflow")))
    response = await post(api, path)
    assert response.status == 400
    assert b"prompt is too long: 900 tokens > 512 maximum. This model's maximum context length is 512" in response.data


@pytest.mark.parametrize("fields", [{}, {"type": None}])
async def test_item_reference_needs_only_its_id(node, api, fields):
    fake = node(chat=reply_with_chat("earlier"))
    [item] = (await api.request("POST", "/v1/responses", {"model": "m", "input": "hi"})).body["output"]
    items = [{"id": item["id"], **fields}, {"role": "user", "content": "more"}]
    assert (await api.request("POST", "/v1/responses", {"model": "m", "input": items})).status == 200
    assert [message["content"] for message in fake.requests[-1]["params"]["messages"]] == ["earlier", "more"]
