"""The client of programs on trio: what the blocking one answers and raises, for many questions at a time."""

import json
from pathlib import Path

import pytest
import trio

from exo_cli.engine.client.async_client import AsyncClient
from exo_cli.engine.client.endpoint import Endpoint
from exo_cli.engine.core.errors import ConflictError, NotFoundError, UnavailableError
from tests.support.fake_rpc_server import HELLO, FakeNode, answers, error, result, script


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "control.sock"


@pytest.fixture
def client(path: Path) -> AsyncClient:
    return AsyncClient(Endpoint(f"unix:{path}"))


async def test_events_come_in_order_and_then_the_result(path, client):
    with FakeNode(path, {"chat": answers("a", "b")}) as node:
        async with client.stream("chat", model="m") as events:
            assert [event["type"] async for event in events] == ["waiting", "started", "chunk", "chunk"]
            assert events.result["item"]["finish_reason"] == "stop"
        assert node.asked == [{"id": 1, "method": "chat", "params": {"model": "m"}}]


async def test_an_answer_that_nobody_reads_holds_up_no_other(path, client):
    flood = script(*({"text": "x" * 10_000} for _ in range(1000)), ends={})
    with FakeNode(path, {"flood": flood, "status": result({"revision": 3})}):
        async with client.stream("flood") as events:
            await anext(events)
            assert await client.call("status") == {"revision": 3}


async def test_more_ask_at_once_than_a_node_has_room_for(path, client):
    seen = []

    async def ask():
        seen.append(await client.call("status"))

    with FakeNode(path, {"status": result({"revision": 3})}):
        async with trio.open_nursery() as nursery:
            for _ in range(300):
                nursery.start_soon(ask)
    assert seen == [{"revision": 3}] * 300


async def test_a_node_that_has_much_to_do_is_waited_for(path, client, nursery, autojump_clock):
    """It greets whoever asks, but not soon."""

    async def greet(stream):
        await trio.sleep(10)
        await stream.send_all(json.dumps({"hello": HELLO}).encode() + b"\n")
        await stream.receive_some()
        await stream.send_all(b'{"id": 1, "result": {"revision": 3}}\n')

    with trio.socket.socket(trio.socket.AF_UNIX) as socket:
        await socket.bind(str(path))
        socket.listen()
        nursery.start_soon(trio.serve_listeners, greet, [trio.SocketListener(socket)])
        assert await client.call("status") == {"revision": 3}
        nursery.cancel_scope.cancel()


async def test_leaving_closes_the_connection(path, client):
    with FakeNode(path, {"chat": script({"n": 1}, ends=None)}) as node:
        async with client.stream("chat") as events:
            await anext(events)
        await trio.to_thread.run_sync(node.wait_left)


async def test_what_the_node_refuses_is_raised(path, client):
    with FakeNode(path, {"chat": error(NotFoundError("no model is placed", "exo place smollm2"))}):
        with pytest.raises(NotFoundError, match="no model is placed") as caught:
            await client.call("chat")
        assert caught.value.hints == ("exo place smollm2",)


async def test_nobody_there(client):
    with pytest.raises(UnavailableError) as caught:
        await client.call("status")
    assert caught.value.details["reason"] == "absent"


async def test_a_node_that_goes_away(path, client):
    with FakeNode(path, {"chat": script({"n": 1}, ends=None)}) as node:
        async with client.stream("chat") as events:
            await anext(events)
            node.close()
            with pytest.raises(UnavailableError) as caught:
                await anext(events)
    assert caught.value.details["reason"] == "lost"


async def test_a_node_that_says_nothing(path, client):
    with FakeNode(path, {"status": script(ends=None)}), pytest.raises(UnavailableError) as caught:
        await client.call("status", deadline_seconds=0.05)
    assert caught.value.details["reason"] == "hung"


async def test_a_node_of_another_version(path, client):
    with FakeNode(path, {}, {**HELLO, "control": 99}), pytest.raises(ConflictError, match="the command is the older"):
        await client.call("status")
