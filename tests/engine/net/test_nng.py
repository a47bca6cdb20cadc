"""The nng transport: addresses, ports, self-test, size limits and the blocking requester."""

import os
import re
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from socketserver import TCPServer

import psutil
import pytest
import trio

from exo_cli.engine.core.errors import ConflictError, UsageError
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.core.topology import RING_PORTS
from exo_cli.engine.net.addresses import (
    DEFAULT_BASE_PORTS,
    find_free_base_port,
    join_address,
    port_holder,
    reserve_port,
    split_address,
)
from exo_cli.engine.net.blocking import BlockingRequester
from exo_cli.engine.net.nng import TransportLimits
from exo_cli.engine.net.transport import NngTransport
from tests.support.ports import free_port

SECRET = Secret(bytes(32))
listen = partial(NngTransport.listen, secret=SECRET)


def use_plain_tcp(monkeypatch: pytest.MonkeyPatch) -> None:
    """Drop TLS, for a fake peer that speaks nng's protocol by hand."""
    monkeypatch.setattr("exo_cli.engine.net.nng._format_url", lambda host, port: f"tcp://{host}:{port}")


async def echo(request: bytes) -> bytes:
    return request


async def fail(request: bytes) -> bytes:
    raise ValueError(request)


@contextmanager
def open_listener(port: int = 0) -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", port)) as server:
        yield server


def describes_current_process(text: str | None) -> bool:
    return text == f"pid {os.getpid()} ({psutil.Process().name()})"


def test_address_split_and_join_round_trip() -> None:
    for address, parts in {
        "127.0.0.1:7101": ("127.0.0.1", 7101),
        "[::1]:7101": ("::1", 7101),
        "my-mac.local:1": ("my-mac.local", 1),
    }.items():
        assert split_address(address) == parts
        assert join_address(*parts) == address


@pytest.mark.parametrize("text", ["", "a", ":1", "a:", "a:0", "a:65534", "a:-1", "a:1x", "a:²", "::1:7101", "[x]:1"])
def test_invalid_address_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"invalid (address|host)|port must be"):
        split_address(text)


@pytest.mark.parametrize(
    "text",
    [
        "a b:1",
        "a\n:1",
        "[fe80::1%x y]:1",
        "a/b:1",
        "-a:1",
        "tcp://a:1",
        "a" * 300 + ":1",
        "a..b:1",
        "b." + "a" * 64 + ":1",
    ],
)
def test_malicious_address_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"invalid (address|host)"):
        split_address(text)


def test_free_port_search_skips_ports_in_use() -> None:
    assert DEFAULT_BASE_PORTS[:4] == (7101, 7104, 7107, 7130)
    assert DEFAULT_BASE_PORTS[-1] == 7187
    assert not {first + offset for first in DEFAULT_BASE_PORTS for offset in range(3)} & set(RING_PORTS)
    start = free_port()
    with open_listener(start + 2):
        after = find_free_base_port(candidates=tuple(range(start, start + 300, 3)))
        assert after > start
        with pytest.raises(ConflictError, match="no three consecutive ports") as caught:
            find_free_base_port(candidates=(start,))
        assert caught.value.hints
    assert find_free_base_port("::1", candidates=(start,)) == start


def test_port_reservation_is_exclusive_and_ignores_time_wait() -> None:
    with open_listener() as server:
        port = server.getsockname()[1]
        assert reserve_port("127.0.0.1", [port]) is None, "the port has a listener"
        with socket.create_connection(server.getsockname()) as client:
            server.accept()[0].close()  # The side that closes first enters TIME_WAIT.
            client.recv(1)
    with reserve_port("127.0.0.1", [port]) as reservation, open_listener(port):
        assert reservation.getsockname()[1] == port
        assert reserve_port("127.0.0.1", [port]) is None
    with reserve_port("127.0.0.1", [port]):
        pass


def test_port_holder_names_listening_process() -> None:
    with open_listener() as server:
        assert describes_current_process(port_holder(server.getsockname()[1]))
    assert port_holder(free_port()) is None


@pytest.mark.parametrize("offset", [0, 1, 2])
async def test_port_conflict_names_holder_and_leaks_no_sockets(offset: int) -> None:
    port = free_port()
    with open_listener(port + offset):
        with pytest.raises(ConflictError) as caught:
            await listen("127.0.0.1", port)
        match = re.fullmatch(rf"port {port + offset} is in use by (pid .*)", caught.value.message)
        assert match
        assert describes_current_process(match[1])
        assert caught.value.hints
    await (await listen("127.0.0.1", port)).aclose()


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "192.0.2.1", "8.8.8.8", "no such host", "127.0.0.1:7101"])
async def test_outside_a_cluster_only_loopback_is_bound(host: str) -> None:
    with pytest.raises(UsageError) as caught:
        await listen(host, 7101, loopback_only=True)
    assert caught.value.hints


@pytest.mark.parametrize("port", [0, -1, 65534])
async def test_out_of_range_base_port_is_rejected(port: int) -> None:
    with pytest.raises(UsageError):
        await listen("127.0.0.1", port)


@pytest.mark.parametrize("host", ["::1", "localhost"])
async def test_transport_accepts_ipv6_loopback_and_localhost(host: str) -> None:
    port = free_port()
    node = await listen(host, port)
    async with trio.open_nursery() as nursery:
        await nursery.start(node.serve, echo, echo)
        for address in {node.address, join_address(host, port)}:
            assert await node.request(address, b"x", timeout_seconds=60) == b"x"
            node.subscribe(address, "events")
            with trio.fail_after(60):
                while True:
                    node.publish("events", b"x")
                    with trio.move_on_after(0.05):
                        assert set(await node.receive()) == {("events", b"x")}
                        break
            node.unsubscribe(address, "events")
        nursery.cancel_scope.cancel()
    await node.aclose()


async def subscribe_to_self(node: NngTransport, *topics: str) -> None:
    """Return when every topic delivers. Each has its own connection, and earlier messages are dropped."""
    for topic in topics:
        node.subscribe(node.address, topic)
    received: set[tuple[str, bytes]] = set()
    with trio.fail_after(60):
        while received != {(topic, b"1") for topic in topics}:
            for topic in topics:
                node.publish(topic, b"1")
            with trio.move_on_after(0.05):
                received.update(await node.receive())


async def never_readable(descriptor: int) -> None:
    await trio.sleep_forever()


async def raise_not_a_socket(descriptor: int) -> None:
    raise OSError("not a socket")


@pytest.mark.long
@pytest.mark.parametrize("wait_readable", [never_readable, raise_not_a_socket])
async def test_receive_works_when_descriptor_polling_is_broken(
    wait_readable: Callable[[int], object], nursery: trio.Nursery
) -> None:
    node = await listen("127.0.0.1", free_port(), wait_readable=wait_readable)
    assert node.warning
    await subscribe_to_self(node, "events", "gossip")

    received: list[int] = []

    async def publish() -> None:
        for number in range(300):
            node.publish(("events", "gossip")[number % 2], str(number).encode() + b"!")
            await trio.sleep(0.0002)

    nursery.start_soon(publish)
    with trio.fail_after(60):
        while len(received) < 300:
            with trio.move_on_after(0.0005):
                received += [int(payload[:-1]) for _, payload in await node.receive() if payload.endswith(b"!")]
    assert sorted(received) == list(range(300))

    async def receive_forever() -> None:
        while True:
            await node.receive()

    async def receive_until_closed() -> None:
        with pytest.raises(trio.ClosedResourceError):
            await receive_forever()

    with trio.fail_after(60):
        async with trio.open_nursery() as inner:
            inner.start_soon(receive_until_closed)
            await trio.sleep(0.05)
            await node.aclose()


async def test_self_test_ends_on_its_own_message(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("exo_cli.engine.net.transport._SELF_TEST_SECONDS", float("inf"))  # Only a message ends it.
    node = await listen("127.0.0.1", free_port())
    assert node.warning is None
    await node.aclose()


@pytest.mark.long
async def test_sender_rejects_oversized_messages(caplog: pytest.LogCaptureFixture) -> None:
    limits = TransportLimits(message_bytes=1000, published_bytes=1000)
    node = await listen("127.0.0.1", free_port(), limits=limits)

    async def echo_ten_times(request: bytes) -> bytes:
        return request * 10

    async with trio.open_nursery() as nursery:
        await nursery.start(node.serve, echo_ten_times, echo)
        with pytest.raises(ValueError, match="limit"):
            await node.request(node.address, bytes(1001), timeout_seconds=60)
        with pytest.raises(trio.BrokenResourceError):
            await node.request(node.address, bytes(900), timeout_seconds=60)
        assert await node.request(node.address, bytes(900), timeout_seconds=60, data=True) == bytes(900)
        assert await node.request(node.address, b"x", timeout_seconds=60) == b"x" * 10
        nursery.cancel_scope.cancel()
    await subscribe_to_self(node, "events")
    node.publish("events", bytes(1000))
    node.publish("events", bytes(980))
    with trio.fail_after(60):
        while ("events", bytes(980)) not in await node.receive():
            pass
    assert caplog.text.count("size limit exceeded") == 2
    await node.aclose()


def resident_megabytes() -> float:
    return float(psutil.Process().memory_info().rss) / 1e6


async def run_frozen_node(port: int, *, task_status: trio.TaskStatus[None]) -> None:
    """Complete the REP handshake and then stop reading."""

    async def handshake(stream: trio.SocketStream) -> None:
        await stream.send_all(b"\x00SP\x00\x00\x31\x00\x00")
        await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        await nursery.start(trio.serve_tcp, handshake, port)
        task_status.started()


@pytest.mark.long
async def test_requests_to_frozen_node_time_out_without_leaking_memory(nursery: trio.Nursery, monkeypatch) -> None:
    monkeypatch.setattr("exo_cli.engine.net.transport._STALLED_SECONDS", float("inf"))  # keep one connection
    use_plain_tcp(monkeypatch)
    port = free_port()
    await nursery.start(run_frozen_node, port)
    node = await listen("127.0.0.1", free_port())
    payload = bytes(2_000_000)

    async def assert_times_out(timeout_seconds: float) -> None:
        with pytest.raises(trio.TooSlowError):
            await node.request(f"127.0.0.1:{port}", payload, timeout_seconds=timeout_seconds)

    with trio.fail_after(60), suppress(trio.TooSlowError):
        while True:
            with suppress(trio.BrokenResourceError):  # not connected yet
                await node.request(f"127.0.0.1:{port}", b"x", timeout_seconds=0.2)
    async with trio.open_nursery() as requests:
        for _ in range(10):
            requests.start_soon(assert_times_out, 0.2)
    before = resident_megabytes()
    for _ in range(100):
        await assert_times_out(0.005)
    assert resident_megabytes() - before < 60  # 200 MB were sent.
    nursery.cancel_scope.cancel()
    await node.aclose()


@pytest.mark.long
async def test_subprocess_can_start_while_sockets_are_open() -> None:
    node = await listen("127.0.0.1", free_port())
    async with trio.open_nursery() as nursery:
        await nursery.start(node.serve, echo, echo)
        process = await trio.run_process([sys.executable, "-c", "print('child')"], capture_stdout=True)
        assert process.stdout == b"child\n"
        assert await node.request(node.address, b"x", timeout_seconds=60) == b"x"
        nursery.cancel_scope.cancel()
    await node.aclose()


class ThreadedNode:
    """A node that serves in its own thread, as another process would."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._ready = threading.Event()
        self._stop: trio.Event
        self._thread = threading.Thread(target=trio.run, args=(self._run,))

    async def _run(self) -> None:
        host, port = split_address(self.address)
        node = await listen(host, port)
        self._stop, self._token = trio.Event(), trio.lowlevel.current_trio_token()

        async def late_or_upper(request: bytes) -> bytes:
            await trio.sleep(float("inf") if request == b"late" else 0)
            return request.upper()

        async def late_or_fail(request: bytes) -> bytes:
            return await (fail(request) if request == b"bad" else late_or_upper(request))

        async with trio.open_nursery() as nursery:
            await nursery.start(node.serve, late_or_fail, echo)
            self._ready.set()
            await self._stop.wait()
            nursery.cancel_scope.cancel()
        await node.aclose()

    def __enter__(self) -> ThreadedNode:
        self._thread.start()
        assert self._ready.wait(60)
        return self

    def __exit__(self, *exception: object) -> None:
        self._token.run_sync_soon(self._stop.set)
        self._thread.join()


@pytest.fixture
def requester() -> Iterator[BlockingRequester]:
    client = BlockingRequester(f"127.0.0.1:{free_port()}", SECRET)
    yield client
    client.close()


@pytest.mark.long
def test_blocking_requester_survives_node_restart(requester: BlockingRequester) -> None:
    for _ in range(2):
        with ThreadedNode(requester.address):
            assert requester.request(b"a", 60) == b"A"
            assert requester.request(b"a", 60, data=True) == b"a"
            with pytest.raises(ConnectionError, match="failed to handle the request"):
                requester.request(b"bad", 60)
            before = time.monotonic()
            with pytest.raises(TimeoutError):
                requester.request(b"late", 0.2)
            assert time.monotonic() - before > 0.15
            assert requester.request(bytes(1_000_000), 60) == bytes(1_000_000)
        with pytest.raises(ConnectionError):
            requester.request(b"a", 60)


def test_blocking_requester_fails_fast_without_listener(requester: BlockingRequester, monkeypatch) -> None:
    monkeypatch.setattr("exo_cli.engine.net.blocking.DIAL_TIMEOUT_SECONDS", 3600)  # beyond the test's own limit
    with pytest.raises(ConnectionError):
        requester.request(b"a", 3600)
    requester.close()
    requester.close()


@pytest.mark.long
def test_blocking_requester_detects_non_exo_service() -> None:
    with TCPServer(("127.0.0.1", 0), lambda connection, *_: connection.sendall(b"SSH-2.0-other\r\n")) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        client = BlockingRequester(join_address(*server.server_address), SECRET)
        with pytest.raises(ConnectionError, match="not an exo node"):
            client.request(b"a", 2)
        client.close()
        server.shutdown()


@pytest.mark.long
def test_blocking_requester_times_out_on_a_silent_listener() -> None:
    with open_listener() as server:
        client = BlockingRequester(join_address("127.0.0.1", server.getsockname()[1]), SECRET)
        with pytest.raises(TimeoutError, match="no response"):
            client.request(b"a", 0.3)
        client.close()


@pytest.mark.long
def test_blocking_requester_imports_neither_trio_nor_psutil() -> None:
    program = "import sys, exo_cli.engine.net.blocking; sys.exit('trio' in sys.modules or 'psutil' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
