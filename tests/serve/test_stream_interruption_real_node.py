"""Every way in which an open answer can end before its time, at every phase, on a real node with the scripted engine.

A stream of another instance goes on through all of it.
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
from tests.serve.client import CHAT, HI, text_in

pytestmark = pytest.mark.long
SCRIPTS = {"steady": 'rate 500\nrepeat forever token "w{n} "', "silent": "block", "talks": "token a\nblock"}
STREAMED = {"stream": True}
# One asks after the other, and each instance works on one request at a time.
PHASES = {
    "before the first token": {"model": "silent", **STREAMED},
    "queued": {"model": "silent", **STREAMED},
    "queued, whole": {"model": "silent"},
    "after the last token, unread": {"model": "talks", "max_tokens": 1, **STREAMED},
    "between two tokens": {"model": "talks", **STREAMED},
}


@pytest.fixture(scope="module")
def home(homes):
    """A node with an instance of each script."""
    home = Home(homes / "serve", homes / "serve-scratch", homes / "cache")
    home.start()
    for name in SCRIPTS:
        place(home, homes, name)
    yield home
    home.close()


def place(home, homes, name):
    """An instance that does what its script says."""
    script = homes / f"serve-{name}.txt"
    script.write_text(SCRIPTS[name] + "\n")
    home.place(name, script)


@pytest.fixture
def desk(desk, home, monkeypatch):
    """The real node in place of the fake one. A stream begins soon, so that its end has to be an event."""
    monkeypatch.setattr(streaming, "KEEP_ALIVE_SECONDS", 0.05)
    desk.node = AsyncClient(Endpoint(f"unix:{home.paths.control_socket}"))
    return desk


async def ask_node(home, method, **params):
    """One question to the node."""
    return await trio.to_thread.run_sync(partial(home.call, method, **params))


def open_streams(home):
    """How many the node has."""
    return home.call("status")["item"]["open_streams"]


def is_idle(home):
    """Whether no runner is at work: what was cancelled while it waited keeps its place until its turn comes."""
    return all(each["status"] == "RunnerReady" for each in home.runners())


@pytest.fixture(autouse=True)
def at_rest(home):
    """Nothing of the test before is left, or open streams could not be counted."""
    wait_until(lambda: open_streams(home) == 0 and is_idle(home), "a node at rest", 30)


async def wait_open(home, count):
    """Until the node has as many open streams."""
    what = f"{count} open streams"  # a runner may begin anew before
    await trio.to_thread.run_sync(wait_until, lambda: open_streams(home) == count, what, 30)


async def wait_whole(client):
    """Until all of a stream is there for its client, who has read nothing of it."""
    with trio.fail_after(30):
        while b"[DONE]" not in await client.stream.socket.recv(1 << 16, MSG_PEEK):  # noqa: ASYNC110 - nothing tells
            await trio.sleep(0.01)


@asynccontextmanager
async def steady(served):
    """A stream that has to go on, whatever happens in the block."""
    async with served.connected() as client:
        await client.ask("POST", CHAT, {"model": "steady", "messages": HI, "stream": True})
        await client.wait_says("w5 ")
        yield
        said = b""
        while len(re.findall(rb"w\d", said)) < 50:
            said += (await client.next()).data
        assert b"error" not in said


@asynccontextmanager
async def clients_in(home, served, phases=PHASES):
    """A client in each phase, by its name."""
    before = await trio.to_thread.run_sync(open_streams, home)
    async with AsyncExitStack() as stack:
        clients = {}
        for phase in phases:
            clients[phase] = client = await stack.enter_async_context(served.connected())
            await client.ask("POST", CHAT, {"messages": HI, **PHASES[phase]})
            if phase == "after the last token, unread":
                await wait_whole(client)
            await wait_open(home, before + len(clients) - ("after the last token, unread" in clients))
        await clients["between two tokens"].wait_says('"a"')
        for phase in ("before the first token", "queued"):
            await clients[phase].wait_says(": keep-alive")
        yield clients


async def all_end(clients, code, status):
    """Each is told, once, in the way that is left to it; who has a whole answer keeps it."""
    with trio.fail_after(10):
        answers = {phase: await client.answer() for phase, client in clients.items()}
    whole = answers.pop("after the last token, unread").events
    assert text_in(whole) == "a"
    assert whole[-1]["choices"][0]["finish_reason"] == "length"
    if queued := answers.pop("queued, whole", None):
        assert (queued.status, queued.error["code"]) == (status, code)
    for phase, answer in answers.items():
        assert answer.events[-1]["error"]["code"] == code, phase
        assert sum("error" in event for event in answer.events) == 1, phase


async def test_it_is_cancelled_by_its_id(home, desk, served):
    async with steady(served), clients_in(home, served) as clients:
        _steady, *others = desk.running
        for generation_id in others:
            assert (await served.ask("POST", f"/v1/cancel/{generation_id}")).body["status"] == "cancelled"
        await all_end(clients, "cancelled", 499)
        await wait_open(home, 1)


async def test_its_client_is_gone(home, served):
    async with steady(served):
        async with clients_in(home, served):
            pass
        await wait_open(home, 1)


async def test_its_client_reads_nothing_and_is_gone(home, served):
    async with steady(served):
        async with served.connected() as client:
            await client.ask("POST", CHAT, {"model": "steady", "messages": HI, "stream": True, "n": 2})
            await wait_open(home, 3)
        await wait_open(home, 1)


async def test_its_client_has_closed_its_side(home, served):
    async with clients_in(home, served) as clients:
        for client in clients.values():
            await client.stream.send_eof()
        await all_end(clients, "cancelled", 499)
        await wait_open(home, 0)


async def test_too_many_wait(home, served):
    """One is worked on, 64 wait, the others are told to come again."""
    answers = []

    async def ask():
        answers.append(await served.chat(model="silent"))

    async with steady(served), trio.open_nursery() as nursery:
        for _ in range(1 + MAX_WAITING_TASKS + 3):
            nursery.start_soon(ask)
        await trio.to_thread.run_sync(wait_until, lambda: len(answers) == 3, "three that are refused")
        await wait_open(home, 1 + 1 + MAX_WAITING_TASKS)
        nursery.cancel_scope.cancel()
    assert [(answer.status, answer.headers["retry-after"]) for answer in answers] == [(429, "1")] * 3
    await trio.to_thread.run_sync(wait_until, partial(is_idle, home), "no runner at work")


async def test_the_server_is_stopped(home, served):
    async with clients_in(home, served) as clients:
        served.stop()
        await all_end(clients, "stopping", 503)
        await served.wait_ended()


async def test_its_runner_is_killed(home, served):
    async with steady(served), clients_in(home, served) as clients:
        spared, *others = home.runner_processes()
        for process in others:
            process.kill()
        await all_end(clients, "runner_failed", 503)
        assert spared.is_running()


async def test_its_instance_is_deleted(home, served):
    async with steady(served), clients_in(home, served) as clients:
        for instance in (await ask_node(home, "instances"))["items"]:
            if instance["model"] != "steady":
                await ask_node(home, "delete", instance_id=instance["instance_id"])
        await all_end(clients, "instance_deleted", 503)
    answer = await served.chat(model="silent")
    assert (answer.status, answer.error["code"]) == (404, "model_not_found")


@pytest.mark.parametrize("path", ["/v1/images/generations", "/v1/images/edits"])
async def test_the_instance_that_makes_an_image_is_deleted(home, homes, served, path):
    """Between a sketch and the picture."""
    script = homes / "serve-painter.txt"
    script.write_text("partial U0tFVENI\nblock\n")
    instance_id = await trio.to_thread.run_sync(home.place, "painter", script)
    fields = {"model": "painter", "prompt": "a cat", "stream": "true", "image": "UElDVFVSRQ=="}
    async with steady(served), served.connected() as client:
        if path.endswith("edits"):
            await send_form(client, path, fields)
        else:
            del fields["image"]
            await client.ask("POST", path, {**fields, "stream": True})
        await client.wait_says("partial_image")
        await ask_node(home, "delete", instance_id=instance_id)
        with trio.fail_after(10):
            [last] = (await client.answer()).events
    assert last["error"]["code"] == "instance_deleted"


async def send_form(client, path, fields):
    """As browsers do."""
    parts = [f'--x\r\nContent-Disposition: form-data; name="{name}"\r\n\r\n{text}\r\n' for name, text in fields.items()]
    await client.send(
        "POST", path, "".join([*parts, "--x--\r\n"]).encode(), content_type="multipart/form-data; boundary=x"
    )


async def test_its_node_is_stopped(home, homes, served):
    for name in ("silent", "talks"):
        await trio.to_thread.run_sync(place, home, homes, name)
    async with clients_in(home, served) as clients:
        os.kill(home.pid, signal.SIGTERM)
        await all_end(clients, "node_stopping", 503)
    assert home.node.wait(10).code == 0
    answer = await served.chat(model="silent")
    assert (answer.status, answer.error["code"]) == (503, "unavailable")
