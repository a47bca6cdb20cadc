"""On-demand model placement by `exo serve`."""

import json

import pytest
import trio

from exo_cli.api import InfeasibleError, NotFoundError
from exo_cli.engine.client.async_client import AsyncClient
from exo_cli.engine.client.endpoint import Endpoint
from exo_serve import streaming
from tests.e2e.cluster import Home, wait_until
from tests.serve.client import CHAT_PATH, MESSAGES, join_deltas
from tests.support.fake_rpc_server import fail_with, reply_with_chat

REQUEST_BODIES = {
    CHAT_PATH: {"messages": MESSAGES},
    "/v1/messages": {"messages": MESSAGES, "max_tokens": 9},
    "/api/chat": {"messages": MESSAGES, "stream": False},
}


@pytest.mark.parametrize("path", REQUEST_BODIES)
async def test_auto_placement_is_opt_in(node, context, api, path):
    fake = node(chat=fail_with(NotFoundError("no instance of 'm'", "exo place m", code="no_instance")))
    response = await api.request("POST", path, {"model": "m", **REQUEST_BODIES[path]})
    assert response.status == 404
    assert "no instance of 'm'\\ntry: exo place m" in response.data.decode()
    context.auto_place = True
    await api.request("POST", path, {"model": "m", **REQUEST_BODIES[path]})
    assert [request["params"].get("place") for request in fake.requests] == [None, True]


async def test_local_path_is_auto_placed_only_through_alias(node, context, api):
    fake = node(chat=reply_with_chat("x"))
    context.auto_place, context.aliases = True, {"mine": "/models/mine"}
    for model in ("/models/other", "./other", "../other", "mine"):
        await api.chat(model=model)
    assert [request["params"].get("place") for request in fake.requests] == [None, None, None, True]


async def test_infeasible_placement_returns_400(node, context, api):
    context.auto_place = True
    node(chat=fail_with(InfeasibleError("m needs 900 GB, 8 GB available", "exo models fit")))
    response = await api.chat(stream=True)
    assert response.status == 400, "clients must not retry automatically"
    assert response.error["message"] == "m needs 900 GB, 8 GB available\ntry: exo models fit"


@pytest.fixture(scope="module")
def home(homes_root):
    """A node whose models take a moment to load."""
    home = Home(homes_root / "placing", homes_root / "placing-scratch", homes_root / "cache", forks=True)
    script = homes_root / "placing.txt"
    script.write_text("slots 4\non load sleep 1\necho\n")
    home.start(engine=script)
    yield home
    home.close()


@pytest.mark.long
async def test_concurrent_requests_share_one_auto_placement(home, context, api, monkeypatch):
    """Requests that arrive during loading succeed even if the first client disconnects."""
    monkeypatch.setattr(streaming, "KEEP_ALIVE_SECONDS", 0.05)
    context.node, context.auto_place = AsyncClient(Endpoint(f"unix:{home.paths.control_socket}")), True
    texts = []

    async def chat(stream):
        response = await api.chat(model="late", stream=stream)
        texts.append(join_deltas(response.events) if stream else response.body["choices"][0]["message"]["content"])

    async with api.connect() as leaving, trio.open_nursery() as nursery:
        await leaving.request("POST", CHAT_PATH, {"model": "late", "messages": MESSAGES, "stream": True})
        await leaving.read_until(": keep-alive")
        for stream in (False, True, True):
            nursery.start_soon(chat, stream)
        await leaving.stream.aclose()
    assert texts == ["hi"] * 3
    [instance] = home.call("instances")["items"]
    assert instance["model"] == "late"
    await trio.to_thread.run_sync(wait_until, lambda: not home.call("status")["item"]["open_streams"], "no streams")


@pytest.mark.long
async def test_event_stream_follows_live_log_and_resumes_without_gaps(home, context, api):
    context.node = AsyncClient(Endpoint(f"unix:{home.paths.control_socket}"))
    state = (await api.request("GET", "/state")).body
    index = state["index"]
    async with api.connect() as client:
        await client.request("GET", f"/events?after={index}")
        await client.read_until(f": after {index}")
        await trio.to_thread.run_sync(lambda: home.call("place", model="seen"))
        await client.read_until('"InstanceCreated"')
    async with api.connect() as client:
        await client.request("GET", "/events", last_event_id=f"{index}:{state['term']}:{state['cluster_id']}")
        received = b""
        while b"InstanceCreated" not in received:
            received += getattr(await client.next(), "data", b"")
    records = [json.loads(line[6:]) for line in received.decode().splitlines() if line.startswith("data: ")]
    assert [record["index"] for record in records] == list(range(index + 1, index + 1 + len(records)))


@pytest.mark.long
async def test_ollama_options_resize_and_unload_an_instance(home, context, api):
    context.node, context.auto_place = AsyncClient(Endpoint(f"unix:{home.paths.control_socket}")), True

    async def chat(expected, **fields):
        body = {"model": "sized", "messages": MESSAGES, "stream": False, **fields}
        assert (await api.request("POST", "/api/chat", body)).body["message"]["content"] == "hi"
        await trio.to_thread.run_sync(wait_until, lambda: list_instances() == expected, f"instances {expected}")

    def list_instances():
        items = home.call("instances")["items"]
        return [(item["context_tokens"], item["keep_alive_seconds"]) for item in items if item["model"] == "sized"]

    default = home.call("place", model="sized", dry_run=True)["item"]["context_tokens"]
    await chat([(default, 600)], options={"num_ctx": 256}, keep_alive="10m")
    await chat([], keep_alive=0)
    home.call("place", model="sized", context_tokens=256, keep_alive_seconds=600)
    for num_ctx in (300, 350, 400):
        await chat([(512, 600)], options={"num_ctx": num_ctx})
    await chat([], options={"num_ctx": 128}, keep_alive=0)
    await chat([(256, 600)], options={"num_ctx": 128})


@pytest.mark.long
@pytest.mark.parametrize(("model", "pin", "auto_place"), [("grown", 0, 1), ("fixed", 1, 1), ("unmanaged", 0, 0)])
async def test_long_conversation_gets_a_longer_context_or_a_notice(home, context, api, model, pin, auto_place):
    context.node, context.auto_place = AsyncClient(Endpoint(f"unix:{home.paths.control_socket}")), bool(auto_place)
    home.call("place", model=model, context_tokens=256, keep_alive_seconds=600, pin=bool(pin))
    messages = [{"role": "user", "content": "word " * 300}, {"role": "assistant", "content": "Yes."}, *MESSAGES]
    response = await api.request("POST", "/api/chat", {"model": model, "messages": messages, "stream": False})

    def list_instances():
        return [item for item in home.call("instances")["items"] if item["model"] == model]

    await trio.to_thread.run_sync(wait_until, lambda: len(list_instances()) == 1, "one instance")
    [instance], content = list_instances(), response.body["message"]["content"]
    if model == "grown":
        assert (content, instance["context_tokens"] > 300, instance["keep_alive_seconds"]) == ("hi", True, 600)
    else:
        assert ("did not see the oldest 2 messages" in content, instance["context_tokens"]) == (True, 256)


@pytest.mark.long
async def test_pin_fixes_the_context_also_after_an_unload(home, context, api):
    context.node, context.auto_place = AsyncClient(Endpoint(f"unix:{home.paths.control_socket}")), True
    home.call("place", model="pinned", context_tokens=256, pin=True)
    body = {"model": "pinned", "messages": MESSAGES, "stream": False, "options": {"num_ctx": 1024}}
    for _ in range(2):
        assert (await api.request("POST", "/api/chat", body)).body["message"]["content"] == "hi"
        [instance] = [item for item in home.call("instances")["items"] if item["model"] == "pinned"]
        assert instance["context_tokens"] == 256
        home.call("delete", instance_id=instance["instance_id"], unload=True)
