"""Every cause of response interruption, in every phase, on a real node with the scripted engine.

A stream on another instance must continue throughout.
"""

import os
import re
import signal
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from socket import MSG_PEEK

import pytest
import trio

from exo_cli.engine.client.async_client import AsyncClient
from exo_cli.engine.client.endpoint import Endpoint
from exo_cli.engine.runner.worker import MAX_WAITING_TASKS
from exo_serve import streaming
from tests.e2e.cluster import Home, wait_until
from tests.serve.client import CHAT_PATH, MESSAGES, join_deltas

pytestmark = pytest.mark.long
SCRIPTS = {"steady": 'rate 500\nrepeat forever token "w{n} "', "silent": "block", "one-token": "token a\nblock"}
STREAMED = {"stream": True}
# Clients connect in this order, and each instance runs one request at a time.
PHASES = {
    "before the first token": {"model": "silent", **STREAMED},
    "queued": {"model": "silent", **STREAMED},
    "queued, non-streaming": {"model": "silent"},
    "after the last token, unread": {"model": "one-token", "max_tokens": 1, **STREAMED},
    "between two tokens": {"model": "one-token", **STREAMED},
}


@pytest.fixture(scope="module")
def home(homes_root):
    """A node with an instance of each script."""
    home = Home(homes_root / "serve", homes_root / "serve-scratch", homes_root / "cache", forks=True)
    home.start()
    for name in SCRIPTS:
        place(home, homes_root, name)
    yield home
    home.close()


def place(home, homes, name):
    """Place an instance that runs the named script."""
    script = homes / f"serve-{name}.txt"
    script.write_text(SCRIPTS[name] + "\n")
    home.place(name, script)


@pytest.fixture
def context(context, home, monkeypatch):
    """Use the real node. A short keep-alive sends headers early, so errors must arrive as events."""
    monkeypatch.setattr(streaming, "KEEP_ALIVE_SECONDS", 0.05)
    context.node = AsyncClient(Endpoint(f"unix:{home.paths.control_socket}"))
    return context


async def call_node(home, method, **params):
    """Call an RPC method from a worker thread."""
    return await trio.to_thread.run_sync(partial(home.call, method, **params))


def count_open_streams(home):
    return home.call("status")["item"]["open_streams"]


def count_migrations(home):
    return sum("migration" in record["event"].get("task", {}) for record in home.records())


def is_idle(home):
    """Return whether all runners are ready. Cancelled requests stay queued until they reach the front."""
    return all(runner["status"] == "RunnerReady" for runner in home.runners())


@pytest.fixture(autouse=True)
def idle_node(home):
    """Wait for the previous test's requests to finish, so that stream counts are exact."""
    wait_until(lambda: count_open_streams(home) == 0 and is_idle(home), "an idle node")


async def wait_for_open_streams(home, count):
    description = f"{count} open streams"  # A runner may need to restart first.
    await trio.to_thread.run_sync(wait_until, lambda: count_open_streams(home) == count, description, 30)


async def wait_until_buffered(client):
    """Wait until the complete stream is in the client's socket buffer, without consuming it."""
    with trio.fail_after(30):
        while b"[DONE]" not in await client.stream.socket.recv(1 << 16, MSG_PEEK):  # noqa: ASYNC110 - no event
            await trio.sleep(0.01)


@asynccontextmanager
async def unaffected_stream(api):
    """Open a stream on another instance and assert that it continues after the block."""
    async with api.connect() as client:
        await client.request("POST", CHAT_PATH, {"model": "steady", "messages": MESSAGES, "stream": True})
        await client.read_until("w5 ")
        yield
        received = b""
        while len(re.findall(rb"w\d", received)) < 50:
            received += (await client.next()).data
        assert b"error" not in received


@asynccontextmanager
async def open_clients(home, api, phases=PHASES):
    """Yield one connection per request phase, keyed by phase name."""
    before = await trio.to_thread.run_sync(count_open_streams, home)
    async with AsyncExitStack() as stack:
        clients = {}
        for phase in phases:
            clients[phase] = client = await stack.enter_async_context(api.connect())
            await client.request("POST", CHAT_PATH, {"messages": MESSAGES, **PHASES[phase]})
            if phase == "after the last token, unread":
                await wait_until_buffered(client)
            await wait_for_open_streams(home, before + len(clients) - ("after the last token, unread" in clients))
        await clients["between two tokens"].read_until('"a"')
        for phase in ("before the first token", "queued"):
            await clients[phase].read_until(": keep-alive")
        yield clients


async def assert_interrupted(clients, code, status):
    """Assert that each unfinished request gets exactly one error and the finished response is intact."""
    with trio.fail_after(60):
        responses = {phase: await client.read_response() for phase, client in clients.items()}
    complete = responses.pop("after the last token, unread").events
    assert join_deltas(complete) == "a"
    assert complete[-1]["choices"][0]["finish_reason"] == "length"
    if queued := responses.pop("queued, non-streaming", None):
        assert (queued.status, queued.error["code"]) == (status, code)
    for phase, response in responses.items():
        assert response.events[-1]["error"]["code"] == code, phase
        assert sum("error" in event for event in response.events) == 1, phase


async def test_cancel_by_id_interrupts_every_phase(home, context, api):
    async with unaffected_stream(api), open_clients(home, api) as clients:
        _steady, *others = context.running
        for generation_id in others:
            assert (await api.request("POST", f"/v1/cancel/{generation_id}")).body["status"] == "cancelled"
        await assert_interrupted(clients, "cancelled", 499)
        await wait_for_open_streams(home, 1)


async def test_client_disconnect_closes_node_streams(home, api):
    async with unaffected_stream(api):
        async with open_clients(home, api):
            pass
        await wait_for_open_streams(home, 1)


async def test_disconnect_without_reading_closes_all_choices(home, api):
    async with unaffected_stream(api):
        async with api.connect() as client:
            await client.request("POST", CHAT_PATH, {"model": "steady", "messages": MESSAGES, "stream": True, "n": 2})
            await wait_for_open_streams(home, 3)
        await wait_for_open_streams(home, 1)


async def test_client_half_close_cancels_request(home, api):
    async with open_clients(home, api) as clients:
        for client in clients.values():
            await client.stream.send_eof()
        await assert_interrupted(clients, "cancelled", 499)
        await wait_for_open_streams(home, 0)


async def test_queue_overflow_returns_429(home, api):
    responses = []

    async def chat():
        responses.append(await api.chat(model="silent"))

    async with unaffected_stream(api), trio.open_nursery() as nursery:
        for _ in range(1 + MAX_WAITING_TASKS + 3):
            nursery.start_soon(chat)
        await trio.to_thread.run_sync(wait_until, lambda: len(responses) == 3, "three rejected requests")
        await wait_for_open_streams(home, 1 + 1 + MAX_WAITING_TASKS)
        nursery.cancel_scope.cancel()
    assert [(response.status, response.headers["retry-after"]) for response in responses] == [(429, "1")] * 3
    await trio.to_thread.run_sync(wait_until, partial(is_idle, home), "idle runners")


async def test_server_shutdown_interrupts_every_phase(home, api):
    async with open_clients(home, api) as clients:
        api.stop()
        await assert_interrupted(clients, "stopping", 503)
        await api.wait_stopped()


async def test_second_runner_crash_interrupts_every_phase(home, api):
    async with unaffected_stream(api), open_clients(home, api) as clients:
        spared, *others = home.runner_processes()
        expected = count_migrations(home) + len(PHASES) - 1
        for process in others:
            process.kill()
        await trio.to_thread.run_sync(wait_until, lambda: count_migrations(home) == expected, "migrations", 60)
        for process in home.runner_processes()[1:]:
            process.kill()
        await assert_interrupted(clients, "runner_failed", 503)
        assert spared.is_running()


async def test_streamed_call_survives_a_runner_crash(home, homes_root, api):
    script, words = homes_root / "serve-caller.txt", 'repeat 30 token "w{n} "'
    start = 'token <tool_call>{"name": "write", "arguments": {"text": "'
    script.write_text("\n".join([start, words, f"once {script}.crashed exit 1", words, r'token "\"}}</tool_call>"']))
    instance_id = await trio.to_thread.run_sync(home.place, "caller", script)
    migrations = count_migrations(home)
    response = await api.chat(model="caller", tools=[{"function": {"name": "write"}}], stream=True)
    await trio.to_thread.run_sync(home.delete, instance_id)
    deltas = [event["choices"][0]["delta"] for event in response.events if isinstance(event, dict)]
    calls = [call for delta in deltas for call in delta.get("tool_calls", ())]
    assert (count_migrations(home), sum("id" in call for call in calls)) == (migrations + 1, 1)
    text = "".join(f"w{number} " for number in range(1, 61))
    assert "".join(call["function"]["arguments"] for call in calls) == f'{{"text": "{text}"}}'


async def test_instance_deletion_interrupts_every_phase(home, api):
    async with unaffected_stream(api), open_clients(home, api) as clients:
        for instance in (await call_node(home, "instances"))["items"]:
            if instance["model"] != "steady":
                await call_node(home, "delete", instance_id=instance["instance_id"])
        await assert_interrupted(clients, "instance_deleted", 503)
    response = await api.chat(model="silent")
    assert (response.status, response.error["code"]) == (404, "model_not_found")


@pytest.mark.parametrize("path", ["/v1/images/generations", "/v1/images/edits"])
async def test_instance_deletion_interrupts_image_stream(home, homes_root, api, path):
    """The instance is deleted between the partial and the final image."""
    script = homes_root / "serve-painter.txt"
    script.write_text("partial U0tFVENI\nblock\n")
    instance_id = await trio.to_thread.run_sync(home.place, "painter", script)
    fields = {"model": "painter", "prompt": "a cat", "stream": "true", "image": "UElDVFVSRQ=="}
    async with unaffected_stream(api), api.connect() as client:
        if path.endswith("edits"):
            await send_form(client, path, fields)
        else:
            del fields["image"]
            await client.request("POST", path, {**fields, "stream": True})
        await client.read_until("partial_image")
        await call_node(home, "delete", instance_id=instance_id)
        with trio.fail_after(60):
            [last] = [event for event in (await client.read_response()).events if event != ": keep-alive"]
    assert last["error"]["code"] == "instance_deleted"


async def send_form(client, path, fields):
    """Send the fields as multipart/form-data."""
    parts = [f'--x\r\nContent-Disposition: form-data; name="{name}"\r\n\r\n{text}\r\n' for name, text in fields.items()]
    await client.send(
        "POST", path, "".join([*parts, "--x--\r\n"]).encode(), content_type="multipart/form-data; boundary=x"
    )


async def test_node_shutdown_interrupts_every_phase(home, homes_root, api):
    for name in ("silent", "one-token"):
        await trio.to_thread.run_sync(place, home, homes_root, name)
    async with open_clients(home, api) as clients:
        os.kill(home.pid, signal.SIGTERM)
        await assert_interrupted(clients, "node_stopping", 503)
    assert home.node.wait().code == 0
    response = await api.chat(model="silent")
    assert (response.status, response.error["code"]) == (503, "unavailable")
