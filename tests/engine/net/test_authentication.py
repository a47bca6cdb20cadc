"""Cluster secret authentication: unauthenticated peers are rejected and counted without affecting members."""

import socket
import ssl
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import pynng
import pytest
import trio

from exo_cli.engine.core.errors import FailedError, UsageError
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.net.addresses import (
    choose_bind_host,
    default_route_ip,
    is_loopback,
    parse_advertised_address,
    peer_requires_tls,
    split_address,
)
from exo_cli.engine.net.blocking import BlockingRequester, WrongSecretError
from exo_cli.engine.net.nng import TransportLimits
from exo_cli.engine.net.transport import NngTransport
from tests.support.ports import free_port

ECDHE_PSK_WITH_CHACHA20_POLY1305_SHA256 = b"\xcc\xac"
SECRET, OTHER_SECRET = Secret(bytes(range(32))), Secret(bytes(range(1, 33)))

# A self-signed certificate and key, such as a man in the middle could present.
CERTIFICATE = """\
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgs+/cQG9UpuWi77Lr
AJx7RAUeDLPjaQfK2C4yGLswB7+hRANCAAQd1kXyYcLoozXncqZzLsTBnxKTgodT
l9hzj2b26fn56d51KQ7wmA23vk8te7fOggy90ONRg4+pvUf2bd0cpWQH
-----END PRIVATE KEY-----
-----BEGIN CERTIFICATE-----
MIIBcjCCARmgAwIBAgIUBYPEFsw09Gs3kbN1tJ2flY7GYHUwCgYIKoZIzj0EAwIw
DjEMMAoGA1UEAwwDZXhvMCAXDTI2MTIxODE3MDgwNFoYDzIwODEwOTIwMTcwODA0
WjAOMQwwCgYDVQQDDANleG8wWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAAQd1kXy
YcLoozXncqZzLsTBnxKTgodTl9hzj2b26fn56d51KQ7wmA23vk8te7fOggy90ONR
g4+pvUf2bd0cpWQHo1MwUTAdBgNVHQ4EFgQUBQyGziprCyM6PrUc87/aMKz+iSkw
HwYDVR0jBBgwFoAUBQyGziprCyM6PrUc87/aMKz+iSkwDwYDVR0TAQH/BAUwAwEB
/zAKBggqhkjOPQQDAgNHADBEAiBMtSFYPGTQQygtKWflFjBD2b/R9vGjaRNJYJzC
KDvL7QIgFOuDNDCZNVkrA1f7I0k8Hmq93JTjKQxA2yWDU/SG4wQ=
-----END CERTIFICATE-----
"""


def count_open_files() -> int:
    return sum(1 for _ in Path("/dev/fd").iterdir())


async def echo(request: bytes) -> bytes:
    return request


@asynccontextmanager
async def run_node(secret: Secret, **options: TransportLimits) -> AsyncIterator[NngTransport]:
    node = await NngTransport.listen("127.0.0.1", free_port(), secret=secret, **options)
    async with trio.open_nursery() as nursery:
        await nursery.start(node.serve, echo, echo)
        yield node
        nursery.cancel_scope.cancel()
    await node.aclose()


async def wait_until(condition: Callable[[], bool]) -> None:
    """Poll `condition` for long enough to outlast nng's 10 s handshake timeout."""
    with trio.fail_after(60):
        while not condition():  # noqa: ASYNC110 - nng counters have no event
            await trio.sleep(0.02)


@pytest.mark.long
async def test_nodes_with_different_secrets_cannot_communicate(caplog: pytest.LogCaptureFixture) -> None:
    async with run_node(SECRET) as node, run_node(SECRET) as member, run_node(OTHER_SECRET) as outsider:
        outsider.subscribe(node.address, "events")
        for data in (False, True):
            with pytest.raises(trio.BrokenResourceError, match="secret mismatch"):
                await outsider.request(node.address, b"x", timeout_seconds=2, data=data)
            assert await member.request(node.address, b"x", timeout_seconds=60, data=data) == b"x"
        for _ in range(20):
            node.publish("events", b"members only")
            with trio.move_on_after(0.01):
                pytest.fail(f"received {await outsider.receive()}")
        assert sum(node.rejection_counts.values()) > 1
        assert "wrong_secret" in node.rejection_counts
        assert member.rejection_counts == {}
    for secret in (SECRET, OTHER_SECRET):
        assert secret.key.hex() not in caplog.text
        assert secret.text not in caplog.text


@pytest.mark.long
async def test_blocking_requester_reports_secret_mismatch() -> None:
    async with run_node(SECRET) as node:
        for secret in (SECRET, OTHER_SECRET):
            client = BlockingRequester(node.address, secret)
            send_request = partial(trio.to_thread.run_sync, client.request, b"x", 5.0)
            if secret == SECRET:
                assert await send_request() == b"x"
            else:
                with pytest.raises(WrongSecretError, match="another user or cluster"):
                    await send_request()
            client.close()


@pytest.fixture
def tls_listener(tmp_path: Path) -> Iterator[socket.socket]:
    """A TLS listener that uses a certificate instead of the cluster secret."""
    file = tmp_path / "certificate"
    file.write_text(CERTIFICATE)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(file)
    plain = socket.create_server(("127.0.0.1", free_port()))
    with context.wrap_socket(plain, server_side=True, do_handshake_on_connect=False) as listener:
        yield listener


async def test_certificate_cannot_replace_secret(tls_listener: socket.socket) -> None:
    tls_listener.settimeout(60)

    def accept() -> None:
        connection, _ = tls_listener.accept()
        with connection:
            assert isinstance(connection, ssl.SSLSocket)
            connection.settimeout(60)
            with pytest.raises(ssl.SSLError):
                connection.do_handshake()

    async with run_node(SECRET) as node:
        node.subscribe(f"127.0.0.1:{tls_listener.getsockname()[1] - 1}", "events")
        await trio.to_thread.run_sync(accept)

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE

        def connect() -> None:
            connection = socket.create_connection(split_address(node.address), timeout=60)
            with connection, pytest.raises(ssl.SSLError):
                context.wrap_socket(connection)

        await trio.to_thread.run_sync(connect)
        await wait_until(lambda: node.rejection_counts.get("wrong_secret", 0) >= 1)


@pytest.mark.long
async def test_idle_connections_do_not_block_requests() -> None:
    """A blocked request would wait for nng's handshake timeout of 10 s."""
    async with run_node(SECRET) as node, run_node(SECRET) as member, run_node(SECRET) as new_member:
        assert await member.request(node.address, b"x", timeout_seconds=60) == b"x"
        host, port = split_address(node.address)
        before = count_open_files()
        with ExitStack() as idle_connections:
            for number in range(300):
                idle_connections.enter_context(socket.create_connection((host, port + number % 3), timeout=60))
            for client in (member, new_member):
                for _ in range(50):
                    assert await client.request(node.address, b"x", timeout_seconds=8) == b"x"
            # Only the 300 client-side sockets remain open.
            await wait_until(lambda: count_open_files() < before + 350)
            assert node.rejection_counts["handshake timeout"] > 0
            assert await new_member.request(node.address, b"x", timeout_seconds=8) == b"x"


async def test_oversized_request_is_rejected_and_counted() -> None:
    async with run_node(SECRET, limits=TransportLimits(message_bytes=1000)) as node, run_node(SECRET) as client:
        with pytest.raises(trio.BrokenResourceError):
            await client.request(node.address, bytes(1001), timeout_seconds=60)
        assert node.rejection_counts == {"too_large": 1}
        with pytest.raises(trio.BrokenResourceError):  # Dropped without being read.
            await client.request(node.address, bytes(2_000_000), timeout_seconds=60)
        assert await client.request(node.address, bytes(1000), timeout_seconds=60) == bytes(1000)


async def test_wildcard_bind_advertises_single_address() -> None:
    port = free_port()
    node = await NngTransport.listen("0.0.0.0", port, secret=SECRET)
    assert node.warning is None
    assert node.address == f"{default_route_ip()}:{port}"
    await node.aclose()
    assert node.rejection_counts == {}
    node = await NngTransport.listen("::", port, secret=SECRET, advertised="desk.example:7101")
    assert (node.warning, node.address) == (None, "desk.example:7101")
    await node.aclose()


async def test_cipher_suite_provides_forward_secrecy(nursery: trio.Nursery) -> None:
    server_chunks = []

    async def proxy(downstream: trio.SocketStream) -> None:
        async with await trio.open_tcp_stream("127.0.0.1", port) as upstream, trio.open_nursery() as relays:
            relays.start_soon(forward, downstream, upstream, [])
            relays.start_soon(forward, upstream, downstream, server_chunks)

    async def forward(source: trio.SocketStream, target: trio.SocketStream, captured: list[bytes]) -> None:
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            async for chunk in source:
                captured.append(chunk)
                await target.send_all(chunk)

    port, proxy_port = free_port(), free_port()
    node = await NngTransport.listen("127.0.0.1", port, secret=SECRET)
    await nursery.start(node.serve, echo, echo)
    await nursery.start(trio.serve_tcp, proxy, proxy_port)
    assert await node.request(f"127.0.0.1:{proxy_port}", b"x", timeout_seconds=60) == b"x"
    hello = b"".join(server_chunks)[
        9:
    ]  # Skip the record and handshake headers; version, nonce, session and suite follow.
    after_session = 35 + hello[34]
    assert (hello[:2], hello[after_session:][:2]) == (b"\x03\x03", ECDHE_PSK_WITH_CHACHA20_POLY1305_SHA256)
    nursery.cancel_scope.cancel()
    await node.aclose()


async def test_incompatible_pynng_fails_at_startup(monkeypatch: pytest.MonkeyPatch) -> None:
    class IncompatibleTLSConfig(pynng.TLSConfig):
        def __getattribute__(self, name: str) -> object:
            if name == "_tls_config":
                raise AttributeError(name)
            return super().__getattribute__(name)

        def __del__(self) -> None:
            with suppress(AttributeError):
                super().__del__()

    monkeypatch.setattr(pynng, "TLSConfig", IncompatibleTLSConfig)
    secret = Secret(b"incompatible pynng".ljust(32))  # TLS configs are cached per secret, so no other test may use it.
    with pytest.raises(FailedError, match=r"pynng .* is incompatible") as caught:
        await NngTransport.listen("127.0.0.1", free_port(), secret=secret)
    assert caught.value.hints


def test_advertised_address_is_parsed_and_validated() -> None:
    expected = {
        "desk": "desk:7101",
        "desk.local:7201": "desk.local:7201",
        "192.0.2.1": "192.0.2.1:7101",
        "[::1]": "[::1]:7101",
        "[::1]:7201": "[::1]:7201",
    }
    assert {text: parse_advertised_address(text, 7101) for text in expected} == expected
    for bad in ("", "a b", "desk:0", "desk:x", "tcp://desk", "::1"):
        with pytest.raises(UsageError, match="--advertise"):
            parse_advertised_address(bad, 7101)


def test_bind_host_falls_back_to_wildcard_for_non_local_address() -> None:
    expected = {"127.0.0.1": "127.0.0.1", "203.0.113.7": "0.0.0.0", "desk.local": "0.0.0.0", "2001:db8::7": "::"}
    assert {host: choose_bind_host(host) for host in expected} == expected
    assert choose_bind_host(default_route_ip()) == default_route_ip()
    assert not is_loopback(default_route_ip()) or default_route_ip() == "127.0.0.1"


def test_unresponsive_peer_is_not_detected_as_tls() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert not peer_requires_tls("127.0.0.1", listener.getsockname()[1], 0.1)
