"""Recovering from half-open connections, as left by a peer that loses power."""

from contextlib import suppress

import trio

from exo_cli.engine.net import transport
from exo_cli.engine.net.addresses import PUBLISH_PORT_OFFSET, find_free_base_port, join_address
from tests.engine.net.test_nng import _BASE_PORTS, echo

PUB_HANDSHAKE = b"\x00SP\x00\x00\x20\x00\x00"
HEARTBEAT = b"gossip|heartbeat"


async def test_idle_subscription_reconnects(nursery, monkeypatch):
    monkeypatch.setattr(transport, "_IDLE_RECONNECT_SECONDS", 0.2)
    port, connections = find_free_base_port(candidates=_BASE_PORTS), []

    async def publish(stream):
        connections.append(stream)
        await stream.send_all(PUB_HANDSHAKE)
        if len(connections) == 1:
            await trio.sleep_forever()
        with suppress(trio.BrokenResourceError):
            while True:
                await stream.send_all(len(HEARTBEAT).to_bytes(8, "big") + HEARTBEAT)
                await trio.sleep(0.02)

    await nursery.start(trio.serve_tcp, publish, port + PUBLISH_PORT_OFFSET)
    node = await transport.NngTransport.listen(
        "127.0.0.1", find_free_base_port(candidates=_BASE_PORTS[_BASE_PORTS.index(port) + 1 :])
    )
    await nursery.start(node.serve, echo, echo)
    node.subscribe(join_address("127.0.0.1", port), "gossip")
    with trio.fail_after(10):
        assert ("gossip", b"heartbeat") in await node.receive()
    await trio.sleep(1)
    assert len(connections) == 2, "an active connection must not be reopened"
    nursery.cancel_scope.cancel()  # Cancel first: closing the node would make `serve` raise.
    await node.aclose()
