"""The pairing server, over real loopback connections."""

import errno
import json
import socket
from collections import Counter
from contextlib import closing, suppress
from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.client import pairing as pairing_client
from exo_cli.engine.client.pairing import redeem_at_any, redeem_join_code
from exo_cli.engine.core.errors import AuthError, UnavailableError
from exo_cli.engine.core.protocol.invitation import ClusterCredentials, JoinCode, KeyConfirmation, PairingRequest
from exo_cli.engine.net.local_network import describe_network_error
from exo_cli.engine.net.pairing import MAX_IDLE_CONNECTIONS, PairingServer
from exo_cli.engine.net.pake import KeyExchange

CODE, WRONG_CODE, NEXT_CODE = JoinCode("k7mr3xwt"), JoinCode("k7mr3xww"), JoinCode("bcdfghjk")
CREDENTIALS = ClusterCredentials(
    secret="exo-secret-1-canary", cluster_id="c-a", port=7101, addresses=("10.0.0.2:7101",)
)
HOST = "127.0.0.1"


@pytest.fixture
def rejections():
    return Counter()


@pytest.fixture
async def server(nursery, rejections):
    server = PairingServer(nursery, lambda: CREDENTIALS, lambda reason: rejections.update([reason]))
    await server.invite(HOST, lambda: CODE)
    return server


async def redeem(server, code):
    """Redeem a join code as a joining machine does."""
    return await trio.to_thread.run_sync(redeem_join_code, HOST, server.port, code)


async def assert_rejected(server, code, message):
    with pytest.raises(AuthError, match=message) as caught:
        await redeem(server, code)
    assert caught.value.exit_code == 4
    assert caught.value.hints[0].startswith("exo cluster invite")
    assert code.text[2:] not in str(caught.value)


def exchange_lines(server, *lines):
    """Send each line and collect its response until the server closes the connection."""
    responses = []
    with closing(socket.create_connection((HOST, server.port), 60)) as connection, suppress(ConnectionError):
        for line in lines:
            connection.sendall(line)
            if not (response := connection.recv(4096)):
                break
            responses.append(json.loads(response))
    return responses


@pytest.mark.long
async def test_correct_code_returns_credentials_only_once(server, rejections, caplog):
    caplog.set_level("INFO")
    assert await redeem(server, CODE) == CREDENTIALS
    assert server.invitation is None
    await assert_rejected(server, CODE, "was already used")
    assert (server.rejection_count, rejections) == (1, {"reused join code": 1})
    messages = [record.getMessage() for record in caplog.records]
    assert messages == [
        "admitted the machine at 127.0.0.1 to the cluster",
        "rejected a join request from 127.0.0.1: reused join code",
    ]


async def test_joiner_tries_each_address_and_names_those_that_fail(server):
    with closing(socket.create_server((HOST, 0))) as listener:
        closed = listener.getsockname()
    with pytest.raises(UnavailableError, match=f"{HOST}:{closed[1]}: Connection refused"):
        await trio.to_thread.run_sync(redeem_at_any, [closed], CODE)
    assert await trio.to_thread.run_sync(redeem_at_any, [closed, (HOST, server.port)], CODE) == (HOST, CREDENTIALS)


@pytest.mark.long
async def test_three_failed_attempts_revoke_code(server, rejections, caplog):
    for attempts_left in (2, 1, 0):
        await assert_rejected(
            server,
            WRONG_CODE,
            rf"incorrect join code \(attempts left: {attempts_left}\)" if attempts_left else "incorrect join code$",
        )
    await assert_rejected(server, CODE, "too many failed attempts")
    assert rejections == {"incorrect join code": 3, "revoked join code": 1}
    assert len(caplog.records) == 2, "repeated rejections are logged once"
    assert CODE.text[2:] not in caplog.text


async def test_superseded_code_is_reported_as_expired_and_costs_no_attempt(server):
    invitation = await server.invite(HOST, lambda: NEXT_CODE)
    await assert_rejected(server, CODE, "has expired")
    assert (invitation.attempts_left, server.invitation) == (3, invitation)
    assert await redeem(server, NEXT_CODE) == CREDENTIALS


async def test_disconnect_after_key_exchange_counts_as_attempt(server):
    (response,) = await trio.to_thread.run_sync(
        exchange_lines, server, encode_pairing_request(KeyExchange(WRONG_CODE, is_server=False))
    )
    assert list(response) == ["half"]
    with trio.fail_after(60):
        while server.rejection_count == 0:  # noqa: ASYNC110 - a counter has no event
            await trio.sleep(0.005)
    assert server.invitation.attempts_left == 2


def encode_pairing_request(exchange, code=CODE):
    return PairingRequest(invitation=code.invitation_id, half=exchange.message).model_dump_json().encode() + b"\n"


async def test_replayed_exchange_is_rejected(server, nursery):
    exchange = KeyExchange(CODE, is_server=False)
    transcript = [encode_pairing_request(exchange)]

    def join():
        with closing(socket.create_connection((HOST, server.port), 60)) as connection:
            connection.sendall(transcript[0])
            key = exchange.finish(json.loads(connection.recv(4096))["half"])
            transcript.append(KeyConfirmation(proof=key.proof).model_dump_json().encode() + b"\n")
            connection.sendall(transcript[1])
            return key.decrypt(json.loads(connection.recv(4096))["sealed"])

    assert ClusterCredentials.model_validate_json(await trio.to_thread.run_sync(join)) == CREDENTIALS
    assert await trio.to_thread.run_sync(exchange_lines, server, *transcript) == [{"closed": "used", "tries": 0}]
    # The replay also fails on a server that generates the same code.
    new_server = PairingServer(nursery, lambda: CREDENTIALS, lambda _reason: None)
    await new_server.invite(HOST, lambda: CODE)
    key_share, rejection = await trio.to_thread.run_sync(exchange_lines, new_server, *transcript)
    assert (list(key_share), rejection) == (["half"], {"closed": "wrong", "tries": 2})


@pytest.mark.long
async def test_idle_connections_do_not_block_pairing(server, rejections):
    idle_streams = [await trio.open_tcp_stream(HOST, server.port) for _ in range(3 * MAX_IDLE_CONNECTIONS)]
    try:
        with trio.fail_after(8):
            assert await redeem(server, CODE) == CREDENTIALS
    finally:
        for stream in idle_streams:
            await stream.aclose()
    with trio.fail_after(60):
        while rejections["malformed join request"] < len(idle_streams):  # noqa: ASYNC110 - a counter has no event
            await trio.sleep(0.005)


@pytest.mark.long
@pytest.mark.parametrize(
    "payload",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        b"[" * 1000 + b"\n",
        b"{" * 1_000_000,
        b"\xff\x00\x16\x03\n",
        b"{}\n",
        b'{"exo":1,"invitation":"k7","half":"' + b"A" * 64 + b'","more":1}\n',
        b'{"exo":2,"invitation":"k7","half":"QUFB"}\n',
    ],
    ids=["http", "nested", "oversized", "binary", "empty", "extra-field", "newer-version"],
)
async def test_malformed_request_closes_connection_and_costs_no_attempt(server, rejections, payload):
    assert await trio.to_thread.run_sync(exchange_lines, server, payload) == []
    assert (server.invitation.attempts_left, rejections) == (3, {"malformed join request": 1})
    assert await redeem(server, CODE) == CREDENTIALS


async def test_invalid_key_share_counts_as_failed_attempt(server):
    for key_share in ("QUFB", "QQ==", "Qv" + "/" * 41 + "="):
        line = json.dumps({"exo": 1, "invitation": CODE.invitation_id, "half": key_share}).encode() + b"\n"
        await trio.to_thread.run_sync(exchange_lines, server, line)
    await assert_rejected(server, CODE, "too many failed attempts")


async def test_unreachable_server_raises_unavailable_error():
    with closing(socket.socket()) as sock:
        sock.bind((HOST, 0))
        with pytest.raises(UnavailableError, match="cannot reach a pairing server at") as caught:
            redeem_join_code(HOST, sock.getsockname()[1], CODE)
    assert caught.value.exit_code == 5


async def test_client_rejects_impostor_server(nursery):
    """An impostor cannot encrypt credentials with the key derived from the code."""

    async def impersonate(stream):
        await stream.receive_some(4096)
        exchange = KeyExchange(WRONG_CODE, is_server=True)
        await stream.send_all(json.dumps({"half": exchange.message}).encode() + b"\n")
        await stream.receive_some(4096)
        await stream.send_all(json.dumps({"sealed": "QUFB" * 40}).encode() + b"\n")

    (listener,) = await trio.open_tcp_listeners(0, host=HOST)
    nursery.start_soon(trio.serve_listeners, impersonate, [listener])
    port = listener.socket.getsockname()[1]
    with pytest.raises(AuthError, match="does not know the join code"):
        await trio.to_thread.run_sync(redeem_join_code, HOST, port, CODE)


@pytest.mark.parametrize(
    ("terminal", "n_waits", "hint"),
    [("ghostty", 5, None), ("iTerm.app", 30, "allow iTerm in"), ("Apple_Terminal", 0, "exo cluster invite")],
)
def test_joining_waits_for_the_local_network_permission(monkeypatch, terminal, n_waits, hint):
    waits, notices = [], []

    def redeem(*_):
        if hint or len(waits) < n_waits:
            raise UnavailableError(describe_network_error(OSError(errno.EHOSTUNREACH, "No route to host"), "darwin"))
        return CREDENTIALS

    monkeypatch.setenv("TERM_PROGRAM", terminal)
    monkeypatch.delenv("SSH_CONNECTION", raising=False)
    monkeypatch.setattr(pairing_client, "redeem_join_code", redeem)
    monkeypatch.setattr(pairing_client, "time", SimpleNamespace(sleep=waits.append, monotonic=lambda: sum(waits)))
    if hint:
        with pytest.raises(UnavailableError) as raised:
            redeem_at_any([(HOST, 1)], CODE, notices.append)
        assert hint in raised.value.hints[0]
    else:
        assert redeem_at_any([(HOST, 1)], CODE, notices.append) == (HOST, CREDENTIALS)
    assert (len(waits), len(notices)) == (n_waits, min(n_waits, 1))
