"""A guest learns nothing about the owner's machines, and cannot take their memory."""

import json
from contextlib import AsyncExitStack

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from pydantic import ValidationError

from exo_cli.api import MAX_VALUES, BadStateError, InfeasibleError, NotFoundError, UnavailableError, UsageError
from exo_serve import streaming, worker
from exo_serve.apis import anthropic, openai
from exo_serve.auth import AccessPolicy
from exo_serve.body_limits import MAX_BODY_BYTES, MAX_BODY_OBJECTS, BodyBudget, weigh_json
from tests.serve.client import CHAT_PATH, MESSAGES, MODEL_INFO, MODELS
from tests.support.fake_rpc_server import fail_with, make_chunk_events, reply_with, reply_with_chat, reply_with_events
from tests.support.tiers import sample_first

CHAT = {"model": "m", "messages": MESSAGES, "max_tokens": 9}
BODIES = {CHAT_PATH: CHAT, "/v1/messages": CHAT, "/api/chat": CHAT, "/v1/responses": {"model": "m", "input": "hi"}}


@pytest.fixture
def fake(node, context):
    context.access_policy, context.auto_place = AccessPolicy(("owner", "guest:visitor")), True
    return node(instances=reply_with(MODELS), model_info=reply_with(MODEL_INFO), chat=reply_with_chat("x"))


@pytest.mark.parametrize(
    "error",
    sample_first(
        [
            InfeasibleError("needs 9 GB, and attic has 8 GB"),
            UnavailableError("lost attic", code="a_future_code"),
            NotFoundError("/home/attic/m.gguf is missing"),
            BadStateError("http://attic:11434 is down", code="not_ready"),
            UsageError("--node: attic is unknown"),
            UsageError("cannot read '/attic/m.gguf'", code="bad_request"),
            UsageError("the context length is 9", "exo place m --node attic", code="context_overflow"),
        ]
    ),
    ids=lambda error: error.code,
)
async def test_only_the_owner_reads_the_cause_of_an_error(fake, api, error):
    for path, body in BODIES.items():
        for stream in (False, True):
            fake.methods["chat"] = reply_with_events(*make_chunk_events("x"), outcome=error)
            owner = await api.request("POST", path, body | {"stream": stream}, x_api_key="owner")
            guest = await api.request("POST", path, body | {"stream": stream}, x_api_key="visitor")
            assert (b"attic" in owner.data, b"attic" in guest.data, guest.status) == (True, False, owner.status)
            assert (b"context length is 9" in guest.data) == (error.code == "context_overflow")


async def test_waits_health_and_presets_name_nothing(fake, api, monkeypatch, caplog):
    monkeypatch.setattr(streaming, "KEEP_ALIVE_SECONDS", 0.01)
    fake.methods["chat"] = reply_with_events({"type": "waiting", "text": "loading on attic"}, outcome=None)
    async with api.connect() as client:
        await client.request("POST", "/api/chat", CHAT, x_api_key="visitor")
        await client.read_until('"status": "waiting for the model"')
    fake.methods["models"] = reply_with({"items": [{"model": "m", "source": "preset", "from": "/attic/m.gguf"}]})
    assert (await api.request("POST", "/api/show", {"model": "m"}, x_api_key="visitor")).body["modelfile"] == "FROM m\n"
    assert (await api.request("GET", "/health", x_api_key="visitor")).body == {"status": "ready", "models": []}
    fake.methods["instances"] = fail_with(UnavailableError("no node at /attic"))
    assert b"attic" not in (await api.request("GET", "/health", x_api_key="visitor")).data
    assert "a request of key 2 failed: 'no node at /attic'" in caplog.messages


async def test_error_of_an_engine_is_logged_without_its_text(fake, api, caplog):
    fake.methods["chat"] = fail_with(BadStateError("a prompt", code="generation_failed", details={"task_id": "t-1"}))
    await api.request("POST", CHAT_PATH, CHAT, x_api_key="visitor")
    assert caplog.messages == ["a request of key 2 failed: 'generation_failed'"]


def count_values(value):
    children = list(value.values()) if isinstance(value, dict) else value
    return 1 + sum(map(count_values, children)) if isinstance(children, list) else 1


@pytest.mark.long
@given(st.lists(st.recursive(st.text(',[]{}"\\', max_size=5), st.lists, max_leaves=8), max_size=3))
def test_values_are_counted_without_parsing(document):
    assert weigh_json(json.dumps(document).encode()) == MAX_BODY_BYTES * count_values(document) // MAX_VALUES


async def test_structure_is_limited_before_parsing_but_text_is_not(fake, api):
    for data, noun in ((b"[]," * MAX_VALUES, "values"), (b"{}," * (MAX_BODY_OBJECTS + 1), "objects")):
        async with api.connect() as client:
            await client.send("POST", CHAT_PATH, data, x_api_key="visitor", content_type="multipart/form-data")
            assert (await client.read_response()).error["message"].endswith(noun)
        assert weigh_json(b'"%s"' % data) == len(data) + 2


def test_batch_of_token_ids_may_exceed_the_values_of_one_node_request():
    assert weigh_json(json.dumps({"input": [[54321] * 512] * 1000}).encode()) < MAX_BODY_BYTES // 2


@pytest.mark.parametrize("body_type", [openai.ChatRequest, anthropic.MessagesRequest])
def test_validation_stops_at_the_first_bad_item(body_type):
    with pytest.raises(ValidationError) as caught:
        body_type.model_validate(CHAT | {"messages": [{"role": "user", "content": [1] * 99}] * 99})
    assert caught.value.error_count() < 9


def test_guests_leave_room_for_the_largest_body_of_an_owner():
    budget = BodyBudget()
    for request in range(25):
        budget.reserve(request, MAX_BODY_BYTES >> request, is_guest=True)
    with pytest.raises(UnavailableError):
        budget.reserve("guest", 1, is_guest=True)
    budget.reserve("owner", MAX_BODY_BYTES, is_guest=False)


async def test_unfinished_upload_holds_its_room_until_it_ends(fake, api):
    head = f"POST /api/chat HTTP/1.1\r\nHost: h\r\nX-Api-Key: visitor\r\nContent-Length: {MAX_BODY_BYTES}\r\n\r\n"
    for _ in range(2):
        async with api.connect() as first, api.connect() as second:
            await first.stream.send_all(head.encode())
            assert (await api.request("POST", CHAT_PATH, CHAT, x_api_key="visitor")).status == 200
            await second.stream.send_all(head.encode())
            assert b" 429 " in await second.stream.receive_some()
            await first.stream.send_eof()
            assert b"truncated" in b"".join([data async for data in first.stream])


@pytest.fixture
def few_connections(monkeypatch):
    monkeypatch.setattr(worker, "MAX_CONNECTIONS", 4)


async def test_oldest_idle_connection_yields_but_a_running_request_does_not(few_connections, fake, context, api):
    fake.methods["chat"] = reply_with_events(*make_chunk_events("first"), outcome=None)
    async with api.connect() as running, AsyncExitStack() as stack:
        await running.request("POST", "/api/chat", CHAT, x_api_key="owner")
        await running.read_until("first")
        idle = [await stack.enter_async_context(api.connect()) for _ in range(9)]
        assert (await api.request("GET", "/health", x_api_key="visitor")).status == 200
        with trio.fail_after(worker.IDLE_TIMEOUT_SECONDS / 2):
            assert await idle[0].stream.receive_some() == b""
        context.stop()
        await running.read_until("the server is stopping")


@pytest.mark.long
async def test_slow_reader_outlasts_idle_connections(few_connections, fake, context, api):
    fake.methods["chat"] = reply_with_chat("x" * (8 << 20))  # This exceeds the socket buffers.
    async with api.connect() as slow, AsyncExitStack() as stack:
        await slow.send("POST", CHAT_PATH, json.dumps(CHAT).encode(), x_api_key="owner", connection="close")
        await slow.stream.receive_some(1)
        for _ in range(9):
            await stack.enter_async_context(api.connect())
        assert (await api.request("GET", "/health", x_api_key="visitor")).status == 200
        assert b"".join([data async for data in slow.stream]).endswith(b"}")


@pytest.mark.parametrize("source", ["preset", "ollama"])
async def test_only_the_owner_is_shown_a_system_prompt_and_messages(fake, api, source):
    prompts = {"system": "attic", "messages": [{"role": "user", "content": "attic"}]}
    fake.methods["models"] = reply_with({"items": [{"model": "m", "source": source, "from": "base", **prompts}]})
    owner = await api.request("POST", "/api/show", {"model": "m"}, x_api_key="owner")
    guest = await api.request("POST", "/api/show", {"model": "m"}, x_api_key="visitor")
    assert (b"attic" in owner.data, b"attic" in guest.data, guest.status) == (True, False, 200)
