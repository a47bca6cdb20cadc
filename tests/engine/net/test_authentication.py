"""With a secret: who has it talks, and everybody else is turned away, counted, and disturbs nobody."""

import itertools
import os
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
    find_free_base_port,
    is_loopback,
    parse_advertised_address,
    peer_requires_tls,
    split_address,
)
from exo_cli.engine.net.blocking import BlockingRequester, WrongSecretError
from exo_cli.engine.net.nng import TransportLimits
from exo_cli.engine.net.transport import NngTransport

ECDHE_PSK_WITH_CHACHA20_POLY1305_SHA256 = b"\xcc\xac"
OURS, THEIRS = Secret(bytes(range(32))), Secret(bytes(range(1, 33)))
_FIRST = 21001 + os.getpid() % 2500 * 3
_starts = itertools.cycle(range(_FIRST, _FIRST + 1200, 3))

# A certificate that nobody has any reason to believe, and its key: what somebody in between could show.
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


def free_port() -> int:
    return find_free_base_port(candidates=tuple(itertools.islice(_starts, 40)))


def open_files() -> int:
    return sum(1 for _ in Path("/dev/fd").iterdir())


async def echo(question: bytes) -> bytes:
    return question


@asynccontextmanager
async def serving(secret: Secret | None, **options: TransportLimits) -> AsyncIterator[NngTransport]:
    node = await NngTransport.listen("127.0.0.1", free_port(), secret=secret, **options)
    async with trio.open_nursery() as nursery:
        await nursery.start(node.serve, echo, echo)
        yield node
        nursery.cancel_scope.cancel()
    await node.aclose()


async def until(is_so: Callable[[], bool]) -> None:
    """With patience for nng, which gives silent connections ten seconds."""
    with trio.fail_after(20):
        while not is_so():  # noqa: ASYNC110 - what nng counts sets no event
            await trio.sleep(0.02)


@pytest.mark.long
@pytest.mark.parametrize(
    ("theirs", "ours", "why"),
    [
        (THEIRS, OURS, "does not have the secret"),
        (None, OURS, "asks for a secret"),
        (OURS, None, "does not have the secret"),
    ],
)
async def test_nodes_without_the_same_secret_stay_apart(
    theirs: Secret | None, ours: Secret | None, why: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(ours) as node, serving(ours) as friend, serving(theirs) as stranger:
        stranger.subscribe(node.address, "events")
        for data in (False, True):
            with pytest.raises(trio.BrokenResourceError, match=why):
                await stranger.request(node.address, b"x", timeout_seconds=0.5, data=data)
            assert await friend.request(node.address, b"x", timeout_seconds=1, data=data) == b"x"
        for _ in range(20):
            node.publish("events", b"for friends")
            with trio.move_on_after(0.01):
                pytest.fail(f"heard {await stranger.receive()}")
        assert sum(node.rejection_counts.values()) > 1
        assert (ours is None) == ("wrong_secret" not in node.rejection_counts)
        assert friend.rejection_counts == {}
    for secret in (OURS, THEIRS):
        assert secret.key.hex() not in caplog.text
        assert secret.text not in caplog.text


@pytest.mark.parametrize(
    ("theirs", "ours", "why"),
    [(THEIRS, OURS, "has another one"), (None, OURS, "there is none here"), (OURS, None, "has none")],
)
async def test_a_command_is_told_that_the_secret_is_wrong(theirs: Secret | None, ours: Secret | None, why: str) -> None:
    async with serving(ours) as node:
        for secret in (ours, theirs):
            asker = BlockingRequester(node.address, secret)
            ask = partial(trio.to_thread.run_sync, asker.request, b"x", 5.0)
            if secret == ours:
                assert await ask() == b"x"
            else:
                with pytest.raises(WrongSecretError, match=why):
                    await ask()
            asker.close()


@pytest.fixture
def in_between(tmp_path: Path) -> Iterator[socket.socket]:
    """Listens with a certificate, and would read whatever it is told."""
    file = tmp_path / "certificate"
    file.write_text(CERTIFICATE)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(file)
    plain = socket.create_server(("127.0.0.1", free_port()))
    with context.wrap_socket(plain, server_side=True, do_handshake_on_connect=False) as listener:
        yield listener


async def test_a_certificate_does_not_stand_in_for_the_secret(in_between: socket.socket) -> None:
    in_between.settimeout(5)

    def accept() -> None:
        connection, _ = in_between.accept()
        with connection:
            assert isinstance(connection, ssl.SSLSocket)
            connection.settimeout(5)
            with pytest.raises(ssl.SSLError):
                connection.do_handshake()

    async with serving(OURS) as node:
        node.subscribe(f"127.0.0.1:{in_between.getsockname()[1] - 1}", "events")
        await trio.to_thread.run_sync(accept)

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE

        def connect() -> None:
            connection = socket.create_connection(split_address(node.address), timeout=5)
            with connection, pytest.raises(ssl.SSLError):
                context.wrap_socket(connection)

        await trio.to_thread.run_sync(connect)
        await until(lambda: node.rejection_counts.get("wrong_secret", 0) >= 1)


@pytest.mark.long
@pytest.mark.parametrize("secret", [None, OURS])
async def test_three_hundred_silent_connections_disturb_nobody(secret: Secret | None) -> None:
    async with serving(secret) as node, serving(secret) as friend, serving(secret) as late:
        assert await friend.request(node.address, b"x", timeout_seconds=5) == b"x"
        host, port = split_address(node.address)
        before = open_files()
        with ExitStack() as silent:
            for number in range(300):
                silent.enter_context(socket.create_connection((host, port + number % 3), timeout=5))
            for asker in (friend, late):
                for _ in range(50):
                    assert await asker.request(node.address, b"x", timeout_seconds=1) == b"x"
            # The 300 of this side are left, and none of the node's.
            await until(lambda: open_files() < before + 350)
            assert node.rejection_counts["silent"] > 0
            assert await late.request(node.address, b"x", timeout_seconds=1) == b"x"


@pytest.mark.parametrize("secret", [None, OURS])
async def test_a_request_over_the_limit_is_refused_and_counted(secret: Secret | None) -> None:
    async with serving(secret, limits=TransportLimits(message_bytes=1000)) as node, serving(secret) as asker:
        with pytest.raises(trio.BrokenResourceError):
            await asker.request(node.address, bytes(1001), timeout_seconds=5)
        assert node.rejection_counts == {"too_large": 1}
        with pytest.raises(trio.BrokenResourceError):  # so much is not even read
            await asker.request(node.address, bytes(2_000_000), timeout_seconds=5)
        assert await asker.request(node.address, bytes(1000), timeout_seconds=5) == bytes(1000)


async def test_on_all_interfaces_others_are_told_one_address() -> None:
    port = free_port()
    node = await NngTransport.listen("0.0.0.0", port, secret=OURS)
    assert node.warning is None
    assert node.address == f"{default_route_ip()}:{port}"
    await node.aclose()
    assert node.rejection_counts == {}
    node = await NngTransport.listen("::", port, secret=OURS, advertised="desk.example:7101")
    assert (node.warning, node.address) == (None, "desk.example:7101")
    await node.aclose()


async def test_what_was_said_stays_secret_when_the_secret_is_told_later(nursery: trio.Nursery) -> None:
    """Both ends agree on keys that they forget."""
    hellos = []

    async def between(ours: trio.SocketStream) -> None:
        async with await trio.open_tcp_stream("127.0.0.1", port) as theirs, trio.open_nursery() as both:
            both.start_soon(passed_on, ours, theirs, [])
            both.start_soon(passed_on, theirs, ours, hellos)

    async def passed_on(source: trio.SocketStream, target: trio.SocketStream, seen: list[bytes]) -> None:
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            async for some in source:
                seen.append(some)
                await target.send_all(some)

    port, middle = free_port(), free_port()
    node = await NngTransport.listen("127.0.0.1", port, secret=OURS)
    await nursery.start(node.serve, echo, echo)
    await nursery.start(trio.serve_tcp, between, middle)
    assert await node.request(f"127.0.0.1:{middle}", b"x", timeout_seconds=5) == b"x"
    hello = b"".join(hellos)[9:]  # behind the headers of the record and the message: version, nonce, session, suite
    after_session = 35 + hello[34]
    assert (hello[:2], hello[after_session:][:2]) == (b"\x03\x03", ECDHE_PSK_WITH_CHACHA20_POLY1305_SHA256)
    nursery.cancel_scope.cancel()
    await node.aclose()


async def test_another_pynng_is_refused_at_the_start(monkeypatch: pytest.MonkeyPatch) -> None:
    class Rewritten(pynng.TLSConfig):
        def __getattribute__(self, name: str) -> object:
            if name == "_tls_config":
                raise AttributeError(name)
            return super().__getattribute__(name)

        def __del__(self) -> None:
            with suppress(AttributeError):
                super().__del__()

    monkeypatch.setattr(pynng, "TLSConfig", Rewritten)
    with pytest.raises(FailedError, match=r"pynng .* is not as it should be") as caught:
        await NngTransport.listen("127.0.0.1", free_port(), secret=Secret(bytes(32)))
    assert caught.value.hints


def test_what_others_are_told() -> None:
    told = {
        "desk": "desk:7101",
        "desk.local:7201": "desk.local:7201",
        "192.0.2.1": "192.0.2.1:7101",
        "[::1]": "[::1]:7101",
        "[::1]:7201": "[::1]:7201",
    }
    assert {given: parse_advertised_address(given, 7101) for given in told} == told
    for bad in ("", "a b", "desk:0", "desk:x", "tcp://desk", "::1"):
        with pytest.raises(UsageError, match="--advertise"):
            parse_advertised_address(bad, 7101)


def test_only_an_address_of_this_machine_is_bound() -> None:
    every = {"127.0.0.1": "127.0.0.1", "203.0.113.7": "0.0.0.0", "desk.local": "0.0.0.0", "2001:db8::7": "::"}
    assert {host: choose_bind_host(host) for host in every} == every
    assert choose_bind_host(default_route_ip()) == default_route_ip()
    assert not is_loopback(default_route_ip()) or default_route_ip() == "127.0.0.1"


def test_what_says_nothing_wants_no_secret() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        assert not peer_requires_tls("127.0.0.1", silent.getsockname()[1], 0.1)
