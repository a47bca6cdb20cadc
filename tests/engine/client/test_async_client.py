"""The trio client: concurrent requests with the same results and errors as the blocking client."""

import json
from pathlib import Path

import pytest
import trio

from exo_cli.engine.client.async_client import AsyncClient
from exo_cli.engine.client.endpoint import Endpoint
from exo_cli.engine.core.errors import ConflictError, NotFoundError, UnavailableError
from tests.support.fake_rpc_server import HELLO, FakeNode, fail_with, reply_with, reply_with_chat, reply_with_events


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "control.sock"


@pytest.fixture
def client(path: Path) -> AsyncClient:
    return AsyncClient(Endpoint(f"unix:{path}"))


async def test_stream_yields_events_in_order_then_result(path, client):
    with FakeNode(path, {"chat": reply_with_chat("a", "b")}) as node:
        async with client.stream("chat", model="m") as events:
            assert [event["type"] async for event in events] == ["waiting", "started", "chunk", "chunk"]
            assert events.result["item"]["finish_reason"] == "stop"
        assert node.requests == [{"id": 1, "method": "chat", "params": {"model": "m"}}]


async def test_unread_stream_does_not_block_other_calls(path, client):
    flood = reply_with_events(*({"text": "x" * 10_000} for _ in range(1000)), outcome={})
    with FakeNode(path, {"flood": flood, "status": reply_with({"revision": 3})}):
        async with client.stream("flood") as events:
            await anext(events)
            assert await client.call("status") == {"revision": 3}


@pytest.mark.parametrize("is_on_demand", [False, True])
async def test_only_a_lasting_node_has_its_connections_reused(path, client, is_on_demand):
    hello = HELLO | ({"on_demand": {}} if is_on_demand else {})
    with FakeNode(path, {"status": reply_with({"revision": 3})}, hello) as node:
        with client.reuse_connections():
            assert [await client.call("status") for _ in range(3)] == [{"revision": 3}] * 3
        assert node.connections == (3 if is_on_demand else 1)
        node.wait_for_disconnect()


async def test_connection_is_not_reused_after_a_cancellation_a_pause_or_a_restart(path, client, mock_clock):
    methods = {"status": reply_with({"revision": 3}), "chat": reply_with_chat("a", "b")}
    with client.reuse_connections():
        with FakeNode(path, methods) as node:
            async with client.stream("chat", model="m") as events:
                await anext(events)
            node.wait_for_disconnect()
            await client.call("status")
            mock_clock.jump(2)
            await client.call("status")
            assert node.connections == 3
        with FakeNode(path, methods):
            assert await client.call("status") == {"revision": 3}


@pytest.mark.long
async def test_concurrent_calls_beyond_listen_backlog_succeed(path, client):
    results = []

    async def call_status():
        results.append(await client.call("status"))

    with FakeNode(path, {"status": reply_with({"revision": 3})}):
        async with trio.open_nursery() as nursery:
            for _ in range(300):
                nursery.start_soon(call_status)
    assert results == [{"revision": 3}] * 300


async def test_client_waits_for_slow_handshake(path, client, nursery, autojump_clock):

    async def serve_slowly(stream):
        await trio.sleep(10)
        await stream.send_all(json.dumps({"hello": HELLO}).encode() + b"\n")
        await stream.receive_some()
        await stream.send_all(b'{"id": 1, "result": {"revision": 3}}\n')

    with trio.socket.socket(trio.socket.AF_UNIX) as socket:
        await socket.bind(str(path))
        socket.listen()
        nursery.start_soon(trio.serve_listeners, serve_slowly, [trio.SocketListener(socket)])
        assert await client.call("status") == {"revision": 3}
        nursery.cancel_scope.cancel()


async def test_exiting_stream_closes_connection(path, client):
    with FakeNode(path, {"chat": reply_with_events({"n": 1}, outcome=None)}) as node:
        async with client.stream("chat") as events:
            await anext(events)
        await trio.to_thread.run_sync(node.wait_for_disconnect)


async def test_node_error_is_raised_with_hints(path, client):
    with FakeNode(path, {"chat": fail_with(NotFoundError("no model is placed", "exo place smollm2"))}):
        with pytest.raises(NotFoundError, match="no model is placed") as caught:
            await client.call("chat")
        assert caught.value.hints == ("exo place smollm2",)


async def test_missing_socket_is_reported_as_absent(client):
    with pytest.raises(UnavailableError) as caught:
        await client.call("status")
    assert caught.value.details["reason"] == "absent"


async def test_disconnect_is_reported_as_lost(path, client):
    with FakeNode(path, {"chat": reply_with_events({"n": 1}, outcome=None)}) as node:
        async with client.stream("chat") as events:
            await anext(events)
            node.close()
            with pytest.raises(UnavailableError) as caught:
                await anext(events)
    assert caught.value.details["reason"] == "lost"


async def test_response_timeout_is_reported_as_hung(path, client):
    with FakeNode(path, {"status": reply_with_events(outcome=None)}), pytest.raises(UnavailableError) as caught:
        await client.call("status", deadline_seconds=0.05)
    assert caught.value.details["reason"] == "hung"


async def test_node_of_another_version_is_refused(path, client):
    with FakeNode(path, {}, {**HELLO, "version": "0.7.0"}), pytest.raises(ConflictError, match=r"runs exo 0\.7"):
        await client.call("nodes")
