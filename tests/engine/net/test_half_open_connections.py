"""Recovering from half-open connections, as left by a peer that loses power."""

from contextlib import suppress
from functools import partial

import pytest
import trio

from exo_cli.engine.net import transport
from exo_cli.engine.net.addresses import PUBLISH_PORT_OFFSET, join_address
from tests.engine.net.test_nng import echo, listen, use_plain_tcp
from tests.support.ports import free_port

PUB_HANDSHAKE = b"\x00SP\x00\x00\x20\x00\x00"
REP_HANDSHAKE = b"\x00SP\x00\x00\x31\x00\x00"
HEARTBEAT = b"gossip|heartbeat"


@pytest.fixture(autouse=True)
def plain_tcp(monkeypatch):
    use_plain_tcp(monkeypatch)


@pytest.mark.long
@pytest.mark.parametrize("completes_handshake", [True, False])
async def test_idle_subscription_reconnects(nursery, monkeypatch, completes_handshake):
    monkeypatch.setattr(transport, "_IDLE_RECONNECT_SECONDS", 0.2)
    port, connections = free_port(), []

    async def publish_only_after_reconnect(stream):
        connections.append(stream)
        if completes_handshake or len(connections) > 1:
            await stream.send_all(PUB_HANDSHAKE)
        if len(connections) == 1:
            await trio.sleep_forever()
        monkeypatch.setattr(transport, "_IDLE_RECONNECT_SECONDS", 1.0)  # longer than a busy machine delays a heartbeat
        with suppress(trio.BrokenResourceError):
            while True:
                await stream.send_all(len(HEARTBEAT).to_bytes(8, "big") + HEARTBEAT)
                await trio.sleep(0.02)

    await nursery.start(trio.serve_tcp, publish_only_after_reconnect, port + PUBLISH_PORT_OFFSET)
    node = await listen("127.0.0.1", free_port())
    await nursery.start(node.serve, echo, echo)
    node.subscribe(join_address("127.0.0.1", port), "gossip")
    with trio.fail_after(60):
        assert ("gossip", b"heartbeat") in await node.receive()
    await trio.sleep(2.5)
    assert len(connections) == 2, "an active connection must not be reopened"
    nursery.cancel_scope.cancel()  # Cancel first: closing the node would make `serve` raise.
    await node.aclose()


@pytest.mark.parametrize("trigger", ["timeout", "reconnect"])
async def test_request_after_a_silent_connection_uses_a_new_one(nursery, monkeypatch, trigger):
    monkeypatch.setattr(transport, "_STALLED_SECONDS", 0.0)
    node = await listen("127.0.0.1", free_port())
    port, connections = free_port(), []

    async def echo_only_after_reconnect(stream):
        connections.append(stream)
        with suppress(trio.BrokenResourceError):
            await stream.send_all(REP_HANDSHAKE)
            await stream.receive_some(len(REP_HANDSHAKE))
            async for data in stream:
                if stream is not connections[0] or data.endswith(b"first"):
                    await stream.send_all(data)
                elif trigger == "reconnect":
                    node.reconnect()

    await nursery.start(partial(trio.serve_tcp, host="127.0.0.1"), echo_only_after_reconnect, port)
    address = join_address("127.0.0.1", port)
    assert await node.request(address, b"first", timeout_seconds=30) == b"first"
    error, seconds = (trio.TooSlowError, 0.1) if trigger == "timeout" else (trio.BrokenResourceError, 30)
    with pytest.raises(error):
        await node.request(address, b"lost", timeout_seconds=seconds)
    assert await node.request(address, b"again", timeout_seconds=30) == b"again"
    await node.aclose()
