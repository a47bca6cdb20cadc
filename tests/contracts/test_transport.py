"""Contract tests for `ports.Transport`: in memory, and nng on loopback (also with `--chaos`).

In-memory tests use an autojumping clock. nng needs the real clock, so conditions are polled with deadlines.
"""

import collections
import functools
import itertools
import random
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock

from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.net.chaos import FaultyTransport
from exo_cli.engine.net.contract import Transport
from exo_cli.engine.net.faults import NetworkFaults
from exo_cli.engine.net.transport import NngTransport
from tests.support.memory_transport import MemoryNetwork, MemoryTransport
from tests.support.ports import free_port


async def echo(request: bytes) -> bytes:
    return request


async def echo_uppercase(request: bytes) -> bytes:
    return request.upper()


async def hang(request: bytes) -> bytes:
    await trio.sleep_forever()
    raise AssertionError


class Rig:
    """Creates transports and tracks them for teardown."""

    def __init__(self) -> None:
        self.transports: list[Transport] = []

    def address(self) -> str:
        raise NotImplementedError

    async def listen(self, address: str | None = None) -> Transport:
        transport = await self.make(address or self.address())
        self.transports.append(transport)
        return transport

    async def make(self, address: str) -> Transport:
        raise NotImplementedError

    @asynccontextmanager
    async def start_server(
        self,
        handler: Callable[[bytes], Awaitable[bytes]] = echo,
        data: Callable[[bytes], Awaitable[bytes]] = echo_uppercase,
    ) -> AsyncIterator[Transport]:
        transport = await self.listen()
        async with trio.open_nursery() as nursery:
            await nursery.start(transport.serve, handler, data)
            yield transport
            nursery.cancel_scope.cancel()


class MemoryRig(Rig):
    def __init__(self) -> None:
        super().__init__()
        self.network = MemoryNetwork()
        self.ports = itertools.count(7101, 3)

    def address(self) -> str:
        return f"memory:{next(self.ports)}"

    async def make(self, address: str) -> Transport:
        return MemoryTransport(self.network, address)


class NngRig(Rig):
    secret = Secret(bytes(range(32)))

    def address(self) -> str:
        return f"127.0.0.1:{free_port()}"

    async def make(self, address: str) -> Transport:
        host, _, port = address.rpartition(":")
        return await NngTransport.listen(host, int(port), secret=self.secret)


class FaultyRig(NngRig):
    """Wraps nng in the `--chaos` transport with no faults configured."""

    async def make(self, address: str) -> Transport:
        return FaultyTransport(await super().make(address), NetworkFaults())


def run_with_autojump_clock(
    function: Callable[..., Awaitable[None]], *args: object, clock: object = None, **kwargs: object
) -> None:
    trio.run(function, *args, clock=MockClock(autojump_threshold=0), **kwargs)


@pytest.fixture(
    params=[
        pytest.param(MemoryRig, id="memory", marks=pytest.mark.trio(run=run_with_autojump_clock)),
        pytest.param(NngRig, id="nng"),
        pytest.param(FaultyRig, id="chaos", marks=pytest.mark.long),
    ]
)
async def rig(request: pytest.FixtureRequest) -> AsyncIterator[Rig]:
    instance: Rig = request.param()
    yield instance
    for transport in instance.transports:
        await transport.aclose()


class Listener:
    """Collects the messages that a transport receives, by topic."""

    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        self.received: dict[str, list[bytes]] = collections.defaultdict(list)

    async def run(self) -> None:
        while True:
            for topic, payload in await self.transport.receive():
                self.received[topic].append(payload)

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        with trio.fail_after(60):
            while not condition():  # noqa: ASYNC110 - nng's threads set no trio event
                await trio.sleep(0.002)

    async def subscribe_and_wait(self, publisher: Transport, topic: str = "events") -> None:
        """Subscribe, then publish probes until one arrives, because nng does not acknowledge subscriptions."""
        hello = f"hello {random.random()}".encode()
        self.transport.subscribe(publisher.address, topic)
        with trio.fail_after(60):
            while hello not in self.received[topic]:
                publisher.publish(topic, hello)
                await trio.sleep(0.01)

    def numbers(self, topic: str = "events") -> list[int]:
        return [int(payload) for payload in self.received[topic] if payload.isdigit()]


@asynccontextmanager
async def start_listener(transport: Transport) -> AsyncIterator[Listener]:
    listener = Listener(transport)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(listener.run)
        yield listener
        nursery.cancel_scope.cancel()


async def test_control_and_data_requests_reach_separate_handlers(rig: Rig) -> None:
    client = await rig.listen()
    async with rig.start_server() as node:
        assert await client.request(node.address, b"a", timeout_seconds=60) == b"a"
        assert await client.request(node.address, b"a", timeout_seconds=60, data=True) == b"A"
        assert await node.request(node.address, b"own", timeout_seconds=60) == b"own"


@pytest.mark.parametrize("data", [False, True])
async def test_sixteen_requests_are_handled_concurrently(rig: Rig, data: bool) -> None:
    in_flight = 0
    all_arrived = trio.Event()

    async def handler(request: bytes) -> bytes:
        nonlocal in_flight
        in_flight += 1
        if in_flight == 16:
            all_arrived.set()
        await all_arrived.wait()
        return request

    responses: set[bytes] = set()

    async def send_request(client: Transport, node: Transport, number: int) -> None:
        payload = str(number).encode()
        response = await client.request(node.address, payload, timeout_seconds=60, data=data)
        assert response == payload
        responses.add(response)

    clients = [await rig.listen() for _ in range(2)]
    async with rig.start_server(handler, handler) as node, trio.open_nursery() as nursery:
        for number in range(16):
            nursery.start_soon(send_request, clients[number % 2], node, number)
    assert len(responses) == 16


async def test_one_megabyte_payload_round_trips(rig: Rig) -> None:
    client = await rig.listen()
    payload = random.Random(1).randbytes(1 << 20)
    async with rig.start_server() as node:
        assert await client.request(node.address, payload, timeout_seconds=60) == payload


@pytest.mark.parametrize("timeout_seconds", [0.2, 600])
async def test_request_to_unreachable_peer_fails_fast(rig: Rig, timeout_seconds: float) -> None:
    client = await rig.listen()
    start = trio.current_time()
    with pytest.raises(trio.BrokenResourceError):
        await client.request(rig.address(), b"x", timeout_seconds=timeout_seconds)
    assert trio.current_time() - start < (3 if isinstance(rig, MemoryRig) else 30)  # Only its clock is simulated.


async def test_request_reaches_peer_that_starts_late(rig: Rig) -> None:
    client, address = await rig.listen(), rig.address()

    async def start_late() -> None:
        await trio.sleep(0.3)
        await (await rig.listen(address)).serve(echo, echo, task_status=trio.TASK_STATUS_IGNORED)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(start_late)
        assert await client.request(address, b"x", timeout_seconds=60) == b"x"
        nursery.cancel_scope.cancel()


async def test_response_after_timeout_does_not_affect_later_requests(rig: Rig) -> None:
    may_respond = trio.Event()

    async def slow_first(request: bytes) -> bytes:
        if request == b"slow":
            await may_respond.wait()
        return request

    client = await rig.listen()
    async with rig.start_server(slow_first) as node:
        # Connect first; otherwise the short timeout could report an unreachable peer.
        assert await client.request(node.address, b"first", timeout_seconds=60) == b"first"
        with pytest.raises(trio.TooSlowError):
            await client.request(node.address, b"slow", timeout_seconds=0.2)
        for number in range(20):
            if number == 10:
                may_respond.set()
            payload = str(number).encode()
            assert await client.request(node.address, payload, timeout_seconds=60) == payload
            await trio.sleep(0.02)  # keep sending until after the late response arrives


async def test_handler_exception_fails_only_that_request(rig: Rig, caplog: pytest.LogCaptureFixture) -> None:
    async def fail_on_bad(request: bytes) -> bytes:
        if request == b"bad":
            raise ValueError("bad")
        return request

    client = await rig.listen()
    async with rig.start_server(fail_on_bad) as node:
        for _ in range(40):  # more often than there are workers
            with pytest.raises(trio.BrokenResourceError):
                await client.request(node.address, b"bad", timeout_seconds=60)
        assert await client.request(node.address, b"good", timeout_seconds=60) == b"good"
    assert "handler failed" in caplog.text


@pytest.mark.long
async def test_canceled_requests_do_not_exhaust_capacity(rig: Rig) -> None:
    client = await rig.listen()
    async with rig.start_server(echo, hang) as node:
        for _ in range(100):
            with trio.move_on_after(0.002):
                await client.request(node.address, b"x", timeout_seconds=60)
        assert await client.request(node.address, b"x", timeout_seconds=60) == b"x"


async def assert_raises(error: type[Exception], function: Callable[..., Awaitable[object]]) -> None:
    with pytest.raises(error):
        await function()


async def test_close_fails_all_pending_calls(rig: Rig) -> None:
    client = await rig.listen()
    async with rig.start_server(hang) as node:
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                unused_address = rig.address()
                for address in (node.address, unused_address):
                    request = functools.partial(client.request, address, b"x", timeout_seconds=600)
                    nursery.start_soon(assert_raises, trio.ClosedResourceError, request)
                nursery.start_soon(assert_raises, trio.ClosedResourceError, client.receive)
                serve = functools.partial(client.serve, echo, echo, task_status=trio.TASK_STATUS_IGNORED)
                nursery.start_soon(assert_raises, trio.ClosedResourceError, serve)
                await trio.sleep(0.2)
                await client.aclose()


async def test_close_cancels_running_handlers(rig: Rig) -> None:
    node, client = await rig.listen(), await rig.listen()
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            serve = functools.partial(node.serve, hang, hang, task_status=trio.TASK_STATUS_IGNORED)
            nursery.start_soon(assert_raises, trio.ClosedResourceError, serve)
            request = functools.partial(client.request, node.address, b"x", timeout_seconds=600)
            nursery.start_soon(assert_raises, trio.BrokenResourceError, request)
            await trio.sleep(0.2)
            await node.aclose()


async def test_calls_after_close_raise_closed_resource_error(rig: Rig) -> None:
    node = await rig.listen()
    await node.aclose()
    await node.aclose()
    for call in (
        functools.partial(node.request, rig.address(), b"x", timeout_seconds=60),
        functools.partial(node.serve, echo, echo, task_status=trio.TASK_STATUS_IGNORED),
        node.receive,
    ):
        with pytest.raises(trio.ClosedResourceError):
            await call()
    with pytest.raises(trio.ClosedResourceError):
        node.publish("events", b"x")
    with pytest.raises(trio.ClosedResourceError):
        node.subscribe(rig.address(), "events")


async def test_rekey_excludes_peers_without_new_secret(rig: Rig) -> None:
    member, outsider = await rig.listen(), await rig.listen()
    async with (
        rig.start_server() as node,
        start_listener(member) as member_listener,
        start_listener(outsider) as outsider_listener,
    ):
        for listener in (member_listener, outsider_listener):
            await listener.subscribe_and_wait(node)
            assert await listener.transport.request(node.address, b"x", timeout_seconds=60) == b"x"
        for secret in (Secret(b"1" * 32), Secret(b"2" * 32)):
            node.rekey(secret)
            member.rekey(secret)
            outsider_listener.received.clear()
            await member_listener.subscribe_and_wait(node)
            assert await member.request(node.address, b"x", timeout_seconds=60) == b"x"
            assert await node.request(node.address, b"x", timeout_seconds=60, data=True) == b"X"
            with pytest.raises(trio.BrokenResourceError):
                await outsider.request(node.address, b"x", timeout_seconds=0.3)
            assert not outsider_listener.received


async def test_serve_can_restart_after_cancellation(rig: Rig) -> None:
    node, client = await rig.listen(), await rig.listen()
    for handler, response in ((echo, b"a"), (echo_uppercase, b"A")):
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                await nursery.start(node.serve, handler, hang)
                assert await client.request(node.address, b"a", timeout_seconds=60) == response
                nursery.cancel_scope.cancel()


async def test_subscriber_receives_in_order_until_unsubscribed(rig: Rig) -> None:
    publisher, subscriber = await rig.listen(), await rig.listen()
    async with start_listener(subscriber) as listener:
        await listener.subscribe_and_wait(publisher)
        for number in range(500):
            publisher.publish("events", str(number).encode())
        await listener.wait_until(lambda: len(listener.numbers()) == 500)
        assert listener.numbers() == list(range(500))

        subscriber.unsubscribe(publisher.address, "events")
        subscriber.unsubscribe(publisher.address, "events")
        await trio.sleep(0.1)
        publisher.publish("events", b"1000")
        await trio.sleep(0.1)
        assert 1000 not in listener.numbers()
        await listener.subscribe_and_wait(publisher)


async def test_late_subscriber_receives_only_new_messages(rig: Rig) -> None:
    publisher, subscriber = await rig.listen(), await rig.listen()
    publisher.publish("events", b"1")
    async with start_listener(subscriber) as listener:
        await listener.subscribe_and_wait(publisher)
        publisher.publish("events", b"2")
        await listener.wait_until(lambda: bool(listener.numbers()))
        assert listener.numbers() == [2]


async def test_topics_are_isolated(rig: Rig) -> None:
    publisher, subscriber = await rig.listen(), await rig.listen()
    async with start_listener(subscriber) as listener:
        await listener.subscribe_and_wait(publisher, "gossip")
        publisher.publish("events", b"1")
        publisher.publish("gossip", b"2")
        await listener.wait_until(lambda: bool(listener.numbers("gossip")))
        assert listener.numbers("events") == []
        await listener.subscribe_and_wait(publisher, "events")
        publisher.publish("events", b"3")
        publisher.publish("gossip", b"4|events|5")
        await listener.wait_until(lambda: bool(listener.numbers("events")))
        await listener.wait_until(lambda: b"4|events|5" in listener.received["gossip"])
        assert listener.numbers("events") == [3]


async def test_messages_from_multiple_publishers_arrive_exactly_once(rig: Rig) -> None:
    publishers = [await rig.listen() for _ in range(3)]
    subscriber = publishers[0]  # also subscribes to itself
    async with start_listener(subscriber) as listener:
        for publisher in publishers:
            await listener.subscribe_and_wait(publisher, "gossip")
            subscriber.subscribe(publisher.address, "gossip")  # subscribing is idempotent
        for number, publisher in enumerate(publishers * 10):
            publisher.publish("gossip", str(number).encode())
        await listener.wait_until(lambda: len(listener.numbers("gossip")) >= 30)
        assert sorted(listener.numbers("gossip")) == list(range(30))


@pytest.mark.long
async def test_canceling_receive_loses_no_messages(rig: Rig) -> None:
    publisher, subscriber = await rig.listen(), await rig.listen()
    async with start_listener(subscriber) as listener:
        await listener.subscribe_and_wait(publisher)
        await listener.subscribe_and_wait(publisher, "gossip")
    received: list[int] = []
    cancelled = 0
    rng = random.Random(7)

    async def publish() -> None:
        for number in range(1500):
            publisher.publish(("events", "gossip")[number % 2], str(number).encode())
            await trio.sleep(random.Random(number).random() * 3e-4)

    with trio.fail_after(100):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(publish)
            while len(received) < 1500:
                with trio.move_on_after(rng.random() * 3e-4) as scope:
                    received += [int(payload) for _, payload in await subscriber.receive() if payload.isdigit()]
                cancelled += scope.cancelled_caught
    assert sorted(received) == list(range(1500))
    assert [number for number in received if number % 2] == list(range(1, 1500, 2))
    assert cancelled > 20


async def test_receive_in_canceled_scope_leaves_message_queued(rig: Rig) -> None:
    publisher, subscriber = await rig.listen(), await rig.listen()
    async with start_listener(subscriber) as listener:
        await listener.subscribe_and_wait(publisher)
    publisher.publish("events", b"1")
    with trio.CancelScope() as scope:
        scope.cancel()
        await subscriber.receive()
    assert scope.cancelled_caught
    with trio.fail_after(60):
        while ("events", b"1") not in await subscriber.receive():
            pass


async def test_transport_reconnects_after_peer_restart(rig: Rig) -> None:
    client, address = await rig.listen(), rig.address()
    async with start_listener(client) as listener:
        for incarnation in range(3):
            node = await rig.listen(address)
            async with trio.open_nursery() as nursery:
                await nursery.start(node.serve, echo, echo_uppercase)
                for data in (False, True):
                    with trio.fail_after(60):
                        assert await client.request(address, b"a", timeout_seconds=60, data=data) == (b"a", b"A")[data]
                await listener.subscribe_and_wait(node)
                node.publish("events", str(incarnation).encode())
                await listener.wait_until(lambda incarnation=incarnation: incarnation in listener.numbers())
                nursery.cancel_scope.cancel()
            await node.aclose()


@pytest.fixture
def garbage() -> list[bytes]:
    rng = random.Random(3)
    return [
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        rng.randbytes(3000),
        b"\x00SP\x00\x00\x30\x00\x00" + b"\x7f" + b"\xff" * 7,  # huge declared length
        b"\x00SP\x00\x00\x30\x00\x00" + (3).to_bytes(8, "big") + b"abc",  # too short to have a request id
        b"\x00SP\x00\x00\x30\x00\x00" + (4).to_bytes(8, "big") + b"\x80abc",  # empty
        b"\x00SP\x00\x00\x50\x00\x00",  # another protocol
        b"\x00",
        b"",
    ]


@pytest.mark.long
async def test_malformed_traffic_is_counted_without_disrupting_peers(garbage: list[bytes]) -> None:
    rig = NngRig()
    client = await rig.listen()
    async with rig.start_server() as node, start_listener(client) as listener:
        await listener.subscribe_and_wait(node)
        port = int(node.address.rpartition(":")[2])
        connections = []
        for data, offset in itertools.product(garbage, range(3)):
            connection = socket.create_connection(("127.0.0.1", port + offset), timeout=60)
            connection.sendall(data)
            connections.append(connection)
        assert await client.request(node.address, b"a", timeout_seconds=60) == b"a"
        assert await client.request(node.address, b"a", timeout_seconds=60, data=True) == b"A"
        node.publish("events", b"1")
        await listener.wait_until(lambda: listener.numbers() == [1])
        assert set(node.rejection_counts) & {"not an exo node", "wrong_secret"}
        assert client.rejection_counts == {}
        for connection in connections:
            connection.close()
    for transport in rig.transports:
        await transport.aclose()


@pytest.mark.parametrize("address", ["", "nowhere", "127.0.0.1:0", "127.0.0.1:99999", "[::1", "a b:7101", "x:71 01"])
async def test_invalid_address_is_treated_as_unreachable(rig: Rig, address: str) -> None:
    client = await rig.listen()
    client.subscribe(address, "events")
    client.unsubscribe(address, "events")
    with pytest.raises(trio.BrokenResourceError):
        await client.request(address, b"x", timeout_seconds=0.2)
