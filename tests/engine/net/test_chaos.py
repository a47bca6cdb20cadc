"""Fault injection with `--chaos`, using a seeded RNG and a mock clock."""

import pytest
import trio
from trio.testing import MockClock

from exo_cli.engine.net.chaos import FaultyTransport
from exo_cli.engine.net.faults import NetworkFaults, parse_chaos_spec
from tests.support.memory_transport import MemoryNetwork, MemoryTransport


@pytest.mark.parametrize(
    ("spec", "faults", "seed"),
    [
        ("drop=5%,delay=50ms", NetworkFaults(drop=0.05, delay_seconds=(0.05, 0.05)), 0),
        ("delay=10ms-2s,seed=7", NetworkFaults(delay_seconds=(0.01, 2.0)), 7),
        ("lose=1%", NetworkFaults(lose_request=0.005, lose_response=0.005), 0),
        ("drop=0.5%", NetworkFaults(drop=0.005), 0),
        ("drop=100%", NetworkFaults(drop=1.0), 0),
    ],
)
def test_chaos_spec_is_parsed(spec: str, faults: NetworkFaults, seed: int) -> None:
    assert parse_chaos_spec(spec) == (faults, seed)


class NodePair:
    """A healthy echo node and a node with a faulty transport that subscribes to it."""

    def __init__(self, faults: NetworkFaults, seed: int = 0) -> None:
        network = MemoryNetwork()
        self.healthy = MemoryTransport(network, "other")
        self.faulty = FaultyTransport(MemoryTransport(network, "own"), faults, seed)
        self.faulty.subscribe("other", "events")
        self.requests: list[bytes] = []

    async def echo(self, request: bytes) -> bytes:
        self.requests.append(request)
        return request

    async def serve(self, nursery: trio.Nursery) -> None:
        await nursery.start(self.healthy.serve, self.echo, self.echo)

    async def send_request(self, timeout_seconds: float = 10.0) -> bytes:
        return await self.faulty.request("other", b"x", timeout_seconds=timeout_seconds)

    async def receive_all(self) -> list[int]:
        numbers: list[int] = []
        with trio.move_on_after(60):
            while True:
                numbers += [int(payload) for _, payload in await self.faulty.receive()]
        return numbers


async def publish_with_drops(seed: int) -> list[int]:
    nodes = NodePair(NetworkFaults(drop=0.3, delay_seconds=(0.1, 2.0)), seed)
    for number in range(1000):
        nodes.healthy.publish("events", b"%d" % number)
    return await nodes.receive_all()


async def test_drops_are_determined_by_seed_and_preserve_order(autojump_clock: MockClock) -> None:
    received = await publish_with_drops(1)
    assert 600 < len(received) < 800
    assert received == sorted(received)
    assert received == await publish_with_drops(1)
    assert received != await publish_with_drops(2)


async def test_delay_applies_both_ways_and_counts_toward_timeout(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    nodes = NodePair(NetworkFaults(delay_seconds=(1.0, 1.0)))
    await nodes.serve(nursery)
    start = trio.current_time()
    assert await nodes.send_request() == b"x"
    assert trio.current_time() - start == pytest.approx(2.0)
    for timeout_seconds, n_delivered in ((0.5, 1), (1.5, 2)):
        start = trio.current_time()
        with pytest.raises(trio.TooSlowError):
            await nodes.send_request(timeout_seconds)
        assert trio.current_time() - start == pytest.approx(timeout_seconds)
        assert len(nodes.requests) == n_delivered


async def test_handler_runs_for_lost_response_but_not_lost_request(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    nodes = NodePair(NetworkFaults(lose_request=1.0))
    await nodes.serve(nursery)
    with pytest.raises(trio.BrokenResourceError, match="dropped a request"):
        await nodes.send_request()
    assert nodes.requests == []
    nodes.faulty.faults = NetworkFaults(lose_response=1.0)
    with pytest.raises(trio.BrokenResourceError, match="dropped a response"):
        await nodes.send_request()
    assert nodes.requests == [b"x"]


async def test_cancelled_receive_loses_no_delayed_messages(autojump_clock: MockClock) -> None:
    nodes = NodePair(NetworkFaults(delay_seconds=(1.0, 1.0)))
    received: list[bytes] = []
    for number in range(20):
        nodes.healthy.publish("events", b"%d" % number)
        with trio.move_on_after(0.3):
            received += [payload for _, payload in await nodes.faulty.receive()]
    assert 0 < len(received) < 20
    assert [int(message) for message in received] + await nodes.receive_all() == list(range(20))


async def test_inbound_requests_are_unaffected(nursery: trio.Nursery, autojump_clock: MockClock) -> None:
    nodes = NodePair(NetworkFaults(drop=1.0, lose_request=1.0, delay_seconds=(9.0, 9.0)))
    await nursery.start(nodes.faulty.serve, nodes.echo, nodes.echo)
    start = trio.current_time()
    assert await nodes.healthy.request("own", b"x", timeout_seconds=5) == b"x"
    assert trio.current_time() == start
