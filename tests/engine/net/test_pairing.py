"""The door, with real connections on loopback: who gets in, who does not, and whom nobody waits for."""

import json
import socket
from collections import Counter
from contextlib import closing, suppress

import pytest
import trio

from exo_cli.engine.client.pairing import redeem_join_code
from exo_cli.engine.core.errors import AuthError, UnavailableError
from exo_cli.engine.core.protocol.invitation import ClusterCredentials, JoinCode, KeyConfirmation, PairingRequest
from exo_cli.engine.net.pairing import MAX_IDLE_CONNECTIONS, PairingServer
from exo_cli.engine.net.pake import KeyExchange

CODE, WRONG, NEXT = JoinCode("k7mr3xwt"), JoinCode("k7mr3xww"), JoinCode("bcdfghjk")
GIVEN = ClusterCredentials(secret="exo-secret-1-canary", cluster_id="c-a", port=7101, addresses=("10.0.0.2:7101",))
HOST = "127.0.0.1"


@pytest.fixture
def dropped():
    return Counter()


@pytest.fixture
async def door(nursery, dropped):
    door = PairingServer(nursery, lambda: GIVEN, lambda why: dropped.update([why]))
    await door.invite(HOST, lambda: CODE)
    return door


async def come(door, code):
    """As a machine that is to join does it."""
    return await trio.to_thread.run_sync(redeem_join_code, HOST, door.port, code)


async def refused(door, code, says):
    with pytest.raises(AuthError, match=says) as raised:
        await come(door, code)
    assert raised.value.exit_code == 4
    assert raised.value.hints[0].startswith("exo cluster invite")
    assert code.text[2:] not in str(raised.value)


def lines_to(door, *lines):
    """Send lines, each after an answer to the one before; all answers, until the door ends the connection."""
    answers = []
    with closing(socket.create_connection((HOST, door.port), 5)) as connection, suppress(ConnectionError):
        for line in lines:
            connection.sendall(line)
            if not (answer := connection.recv(4096)):
                break
            answers.append(json.loads(answer))
    return answers


async def test_the_right_code_gets_what_a_node_needs_and_only_once(door, dropped, caplog):
    caplog.set_level("INFO")
    assert await come(door, CODE) == GIVEN
    assert door.invitation is None
    await refused(door, CODE, "was used already")
    assert (door.rejection_count, dropped) == (1, {"used code at the door": 1})
    told = [record.getMessage() for record in caplog.records]
    assert told == [
        "the machine at 127.0.0.1 was let into the cluster",
        "the machine at 127.0.0.1 was not let into the cluster: it came with a used code",
    ]


async def test_three_wrong_tries_close_the_door_for_the_right_code_too(door, dropped, caplog):
    for left in (2, 1, 0):
        await refused(door, WRONG, rf"the code is wrong \(tries left: {left}\)" if left else "the code is wrong$")
    await refused(door, CODE, "too many wrong codes")
    assert dropped == {"wrong code at the door": 3, "code after too many wrong ones at the door": 1}
    assert len(caplog.records) == 2, "who tries again and again is told of once"
    assert CODE.text[2:] not in caplog.text


async def test_an_older_code_is_told_from_a_wrong_one_and_costs_no_try(door):
    invitation = await door.invite(HOST, lambda: NEXT)
    await refused(door, CODE, "too old")
    assert (invitation.attempts_left, door.invitation) == (3, invitation)
    assert await come(door, NEXT) == GIVEN


async def test_who_drops_the_connection_after_the_answer_has_tried(door):
    (answer,) = await trio.to_thread.run_sync(lines_to, door, knocking(KeyExchange(WRONG, is_server=False)))
    assert list(answer) == ["half"]
    with trio.fail_after(5):
        while door.rejection_count == 0:  # noqa: ASYNC110 - a counter has no event
            await trio.sleep(0.005)
    assert door.invitation.attempts_left == 2


def knocking(exchange, code=CODE):
    return PairingRequest(invitation=code.invitation_id, half=exchange.message).model_dump_json().encode() + b"\n"


async def test_a_recorded_exchange_is_of_no_use(door, nursery):
    exchange = KeyExchange(CODE, is_server=False)
    said = [knocking(exchange)]

    def join():
        with closing(socket.create_connection((HOST, door.port), 5)) as connection:
            connection.sendall(said[0])
            key = exchange.finish(json.loads(connection.recv(4096))["half"])
            said.append(KeyConfirmation(proof=key.proof).model_dump_json().encode() + b"\n")
            connection.sendall(said[1])
            return key.decrypt(json.loads(connection.recv(4096))["sealed"])

    assert ClusterCredentials.model_validate_json(await trio.to_thread.run_sync(join)) == GIVEN
    assert await trio.to_thread.run_sync(lines_to, door, *said) == [{"closed": "used", "tries": 0}]
    # Not even where the same code is drawn again.
    anew = PairingServer(nursery, lambda: GIVEN, lambda _why: None)
    await anew.invite(HOST, lambda: CODE)
    half, closed = await trio.to_thread.run_sync(lines_to, anew, *said)
    assert (list(half), closed) == (["half"], {"closed": "wrong", "tries": 2})


async def test_silent_connections_hold_up_nobody(door, dropped):
    silent = [await trio.open_tcp_stream(HOST, door.port) for _ in range(3 * MAX_IDLE_CONNECTIONS)]
    try:
        with trio.fail_after(8):
            assert await come(door, CODE) == GIVEN
    finally:
        for stream in silent:
            await stream.aclose()
    with trio.fail_after(5):
        while dropped["nonsense at the door"] < len(silent):  # noqa: ASYNC110 - a counter has no event
            await trio.sleep(0.005)


@pytest.mark.parametrize(
    "said",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        b"[" * 1000 + b"\n",
        b"{" * 1_000_000,
        b"\xff\x00\x16\x03\n",
        b"{}\n",
        b'{"exo":1,"invitation":"k7","half":"' + b"A" * 64 + b'","more":1}\n',
        b'{"exo":2,"invitation":"k7","half":"QUFB"}\n',
    ],
    ids=["http", "nested", "endless", "bytes", "empty", "more", "newer"],
)
async def test_whoever_speaks_of_something_else_is_let_go_of(door, dropped, said):
    assert await trio.to_thread.run_sync(lines_to, door, said) == []
    assert (door.invitation.attempts_left, dropped) == (3, {"nonsense at the door": 1})
    assert await come(door, CODE) == GIVEN


async def test_a_half_that_is_none_is_a_try_and_no_more(door):
    for half in ("QUFB", "QQ==", "Qv" + "/" * 41 + "="):
        line = json.dumps({"exo": 1, "invitation": CODE.invitation_id, "half": half}).encode() + b"\n"
        await trio.to_thread.run_sync(lines_to, door, line)
    await refused(door, CODE, "too many wrong codes")


async def test_nobody_there_is_something_else_than_a_wrong_code():
    with closing(socket.socket()) as taken:
        taken.bind((HOST, 0))
        with pytest.raises(UnavailableError, match="nobody lets machines in at") as raised:
            redeem_join_code(HOST, taken.getsockname()[1], CODE)
    assert raised.value.exit_code == 5


async def test_a_false_door_that_takes_any_code_joins_nobody(nursery):
    """It can seal what it likes, but not with the key that the code gives."""

    async def pretend(stream):
        await stream.receive_some(4096)
        exchange = KeyExchange(WRONG, is_server=True)
        await stream.send_all(json.dumps({"half": exchange.message}).encode() + b"\n")
        await stream.receive_some(4096)
        await stream.send_all(json.dumps({"sealed": "QUFB" * 40}).encode() + b"\n")

    (listener,) = await trio.open_tcp_listeners(0, host=HOST)
    nursery.start_soon(trio.serve_listeners, pretend, [listener])
    port = listener.socket.getsockname()[1]
    with pytest.raises(AuthError, match="does not know the code"):
        await trio.to_thread.run_sync(redeem_join_code, HOST, port, CODE)
