"""Deterministic fault injection in the in-memory network."""

import pytest
import trio
from trio.testing import MockClock

from exo_cli.engine.core.errors import ConflictError
from exo_cli.engine.net.faults import NetworkFaults
from tests.support.memory_transport import MemoryNetwork, MemoryTransport


class EchoNodes:
    """Transports on one network that echo and record requests."""

    def __init__(self, network: MemoryNetwork, nursery: trio.Nursery) -> None:
        self.network, self.nursery = network, nursery
        self.requests: list[bytes] = []

    async def add(self, address: str) -> MemoryTransport:
        async def handler(request: bytes) -> bytes:
            self.requests.append(request)
            return request

        transport = MemoryTransport(self.network, address)
        await self.nursery.start(transport.serve, handler, handler)
        return transport


@pytest.fixture
def nodes(nursery: trio.Nursery) -> EchoNodes:
    return EchoNodes(MemoryNetwork(seed=5), nursery)


async def receive_all(transport: MemoryTransport) -> list[int]:
    numbers: list[int] = []
    with trio.move_on_after(60):
        while True:
            numbers += [int(payload) for _, payload in await transport.receive()]
    return numbers


async def publish_with_drops(seed: int) -> list[int]:
    network = MemoryNetwork(seed=seed, faults=NetworkFaults(drop=0.3))
    a, b = MemoryTransport(network, "a"), MemoryTransport(network, "b")
    b.subscribe("a", "events")
    for number in range(1000):
        a.publish("events", b"%d" % number)
    return await receive_all(b)


async def test_drops_are_determined_by_seed(autojump_clock: MockClock) -> None:
    received = await publish_with_drops(1)
    assert 600 < len(received) < 800
    assert received == sorted(received)
    assert received == await publish_with_drops(1)
    assert received != await publish_with_drops(2)


async def test_delays_stay_in_range_and_preserve_order(nodes: EchoNodes, autojump_clock: MockClock) -> None:
    a, b = await nodes.add("a"), await nodes.add("b")
    nodes.network.faults = NetworkFaults(delay_seconds=(1.0, 3.0))
    b.subscribe("a", "events")
    for number in range(50):
        a.publish("events", b"%d" % number)
    start = trio.current_time()
    first = await b.receive()
    assert 1 <= trio.current_time() - start <= 3
    assert [int(payload) for _, payload in first] + await receive_all(b) == list(range(50))

    start = trio.current_time()
    assert await b.request("a", b"x", timeout_seconds=10) == b"x"
    assert 2 <= trio.current_time() - start <= 6
    with pytest.raises(trio.TooSlowError):
        await b.request("a", b"x", timeout_seconds=1.5)


async def test_partition_blocks_traffic_until_healed(nodes: EchoNodes, autojump_clock: MockClock) -> None:
    a, b, c = await nodes.add("a"), await nodes.add("b"), await nodes.add("c")
    for follower in (b, c):
        follower.subscribe("a", "gossip")
    nodes.network.partition({"a", "b"}, {"c"})
    a.publish("gossip", b"1")
    assert await receive_all(b) == [1]
    assert await receive_all(c) == []
    assert await a.request("b", b"x", timeout_seconds=5) == b"x"
    for sender, address in ((a, "c"), (c, "b")):
        with pytest.raises(trio.TooSlowError):
            await sender.request(address, b"y", timeout_seconds=5)
    assert nodes.requests == [b"x"]

    nodes.network.heal()
    a.publish("gossip", b"2")
    assert await receive_all(c) == [2]
    assert await c.request("b", b"z", timeout_seconds=5) == b"z"


async def test_cut_link_is_unidirectional(nodes: EchoNodes, autojump_clock: MockClock) -> None:
    a, b = await nodes.add("a"), await nodes.add("b")
    a.subscribe("b", "events")
    b.subscribe("a", "events")
    nodes.network.cut("a", "b")
    a.publish("events", b"1")
    b.publish("events", b"2")
    assert await receive_all(a) == [2]
    assert await receive_all(b) == []
    with pytest.raises(trio.TooSlowError):
        await b.request("a", b"response dropped", timeout_seconds=5)
    with pytest.raises(trio.TooSlowError):
        await a.request("b", b"request dropped", timeout_seconds=5)
    assert nodes.requests == [b"response dropped"]


async def test_handler_runs_for_lost_response_but_not_lost_request(nodes: EchoNodes, autojump_clock: MockClock) -> None:
    a = await nodes.add("a")
    await nodes.add("b")
    nodes.network.faults = NetworkFaults(lose_request=1.0)
    with pytest.raises(trio.BrokenResourceError):
        await a.request("b", b"1", timeout_seconds=5)
    nodes.network.faults = NetworkFaults(lose_response=1.0)
    with pytest.raises(trio.BrokenResourceError):
        await a.request("b", b"2", timeout_seconds=5)
    assert nodes.requests == [b"2"]


@pytest.mark.long
async def test_full_inbox_drops_oldest_messages(nodes: EchoNodes, autojump_clock: MockClock) -> None:
    a, b = await nodes.add("a"), await nodes.add("b")
    b.subscribe("a", "events")
    for number in range(9000):
        a.publish("events", b"%d" % number)
    assert await receive_all(b) == list(range(9000 - 8192, 9000))


async def test_address_cannot_be_bound_twice() -> None:
    network = MemoryNetwork()
    first = MemoryTransport(network, "a")
    with pytest.raises(ConflictError):
        MemoryTransport(network, "a")
    await first.aclose()
    await MemoryTransport(network, "a").aclose()
