"""The server below every API: what clients do to a connection, and that none of it touches another one."""

import pytest
import trio

from exo_cli.api import ExoError
from exo_serve.http import (
    BODY_TIMEOUT_SECONDS,
    IDLE_TIMEOUT_SECONDS,
    MAX_BODY_BYTES,
    MAX_HEADER_BYTES,
    WRITE_TIMEOUT_SECONDS,
    Exchange,
    Server,
)
from tests.serve.client import Connection

GET = b"GET /a%20b?c HTTP/1.1\r\nHost: h\r\n\r\n"
POST = b"POST / HTTP/1.1\r\nHost: h\r\n"


async def echo(exchange: Exchange) -> None:
    """Say what was asked; `/flood` never stops, `/bug` is one."""
    request = exchange.request
    if request.path == "/bug":
        raise RuntimeError("a handler's own fault")
    if request.path == "/flood":
        exchange.start_response(200)
        while True:
            await exchange.write(b"x" * 100_000)
    try:
        data = b"" if request.path == "/unread" else await exchange.read_body()
    except ExoError as error:
        await exchange.reply(400, error.code)
    else:
        await exchange.reply(200, f"{request.method} {request.path} {len(data)}")


class Echo(Server):
    """A server whose end can be waited for."""

    def __init__(self, port):
        super().__init__(echo)
        self.port, self.ended = port, trio.Event()

    async def run(self, listeners):
        await super().run(listeners)
        self.ended.set()

    async def connect(self):
        return await trio.open_tcp_stream("127.0.0.1", self.port)


@pytest.fixture
async def server(nursery):
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    server = Echo(listeners[0].socket.getsockname()[1])
    nursery.start_soon(server.run, listeners)
    return server


@pytest.fixture
async def stream(server):
    async with await server.connect() as stream:
        yield stream


async def rest(stream) -> bytes:
    """All that comes until the server closes the connection."""
    data = b""
    with trio.fail_after(10):
        while piece := await stream.receive_some():
            data += piece
    return data


async def said(stream, data: bytes) -> tuple[int, str]:
    """The status and the last line of the only answer to these bytes, after which the connection is closed."""
    await stream.send_all(data)
    answer = await rest(stream)
    assert answer.count(b"HTTP/1.1 ") == 1, answer
    return int(answer.split()[1]), answer.decode().rpartition("\r\n")[2].partition(": bytearray")[0].strip()


@pytest.mark.parametrize(
    ("data", "status", "text"),
    [
        (b"GET /a%20b?c HTTP/1.0\r\n\r\n", 200, '"GET /a b 0"'),
        (b"GET / HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n", 200, '"GET / 0"'),
        (b"HEAD / HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n", 200, ""),
        (b"nonsense\r\n\r\n", 400, "illegal request line"),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", 400, "illegal request line"),
        (b"GET / HTTP/1.1\r\n\r\n", 400, "Missing mandatory Host: header"),
        (b"GET / HTTP/1.1\r\nHost: h\r\nBig: " + b"x" * 100_000 + b"\r\n\r\n", 431, "Receive buffer too long"),
        (POST + b"Content-Length: many\r\n\r\n", 400, "bad Content-Length"),
        (POST + b"Content-Length: -1\r\n\r\n", 400, "bad Content-Length"),
        (POST + b"Content-Length: " + b"9" * 5000 + b"\r\n\r\n", 400, "bad Content-Length"),
        (POST + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\n", 400, "conflicting Content-Length headers"),
        (POST + b"Transfer-Encoding: gzip\r\n\r\n", 501, "Only Transfer-Encoding: chunked is supported"),
        (
            POST + b"Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
            400,
            "both Content-Length and Transfer-Encoding",
        ),
        (POST + b"Transfer-Encoding: chunked\r\n\r\nnonsense\r\n", 400, '"bad_body"'),
        (POST + b"Content-Length: %d\r\n\r\n" % (MAX_BODY_BYTES + 1) + b"x" * (MAX_BODY_BYTES + 1), 400, '"too_large"'),
        (
            POST + b"Transfer-Encoding: chunked\r\n\r\n" + (b"100000\r\n" + b"x" * (1 << 20) + b"\r\n") * 6,
            400,
            '"too_large"',
        ),
    ],
)
async def test_a_single_request(stream, data, status, text):
    assert await said(stream, data) == (status, text)


async def test_a_body_in_single_bytes(stream):
    for byte in POST + b"Connection: close\r\nContent-Length: 20\r\n\r\n" + b"x" * 20:
        await stream.send_all(bytes([byte]))
        await trio.lowlevel.checkpoint()
    assert (await rest(stream)).endswith(b'"POST / 20"')


async def test_a_body_in_chunks(stream):
    chunked = (
        b"Transfer-Encoding: chunked\r\nConnection: close\r\n\r\n3\r\nabc\r\n2;x=y\r\nde\r\n0\r\nTrailer: t\r\n\r\n"
    )
    assert await said(stream, POST + chunked) == (200, '"POST / 5"')


async def test_who_asks_whether_to_go_on_is_told(stream):
    await stream.send_all(POST + b"Connection: close\r\nExpect: 100-continue\r\nContent-Length: 3\r\n\r\n")
    assert await stream.receive_some() == b"HTTP/1.1 100 \r\n\r\n"
    assert await said(stream, b"abc") == (200, '"POST / 3"')


async def test_who_is_refused_does_not_send_its_body(stream):
    head = b"Expect: 100-continue\r\nContent-Length: %d\r\n\r\n" % (MAX_BODY_BYTES + 1)
    await stream.send_all(POST + head)
    assert b'"too_large"' in await rest(stream)


async def test_requests_ahead_are_answered_in_turn(stream):
    await stream.send_all(GET * 3 + POST + b"Content-Length: 2\r\n\r\nab" + GET.replace(b"a%20b", b"last"))
    await stream.send_eof()
    answers = (await rest(stream)).split(b"HTTP/1.1 ")
    assert [answer.rpartition(b"\r\n")[2] for answer in answers[1:]] == [
        *[b'"GET /a b 0"'] * 3, b'"POST / 2"', b'"GET /last 0"'
    ]  # fmt: skip


async def test_a_connection_goes_on_after_a_body_that_nobody_read(stream):
    client = Connection(stream)
    await client.ask("POST", "/unread", "small")
    assert (await client.answer()).headers.get("connection") is None
    await client.ask("GET", "/")
    assert (await client.answer()).body == "GET / 0"


async def test_a_bug_ends_its_connection_alone(server, stream, caplog):
    await stream.send_all(GET.replace(b"a%20b", b"bug"))
    assert await rest(stream) == b""
    await trio.testing.wait_all_tasks_blocked()
    assert "a handler's own fault" in caplog.text
    async with await server.connect() as other:
        await other.send_all(GET)
        assert b" 200 " in await other.receive_some()


# -- time, on the test's clock ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("begun", [b"", b"GET / HT"])
async def test_who_asks_nothing_is_let_go(stream, autojump_clock, begun):
    await stream.send_all(begun)
    began = trio.current_time()
    assert await stream.receive_some() == b""
    assert trio.current_time() - began == pytest.approx(IDLE_TIMEOUT_SECONDS)


async def test_a_body_that_does_not_come(stream, autojump_clock):
    began = trio.current_time()
    await stream.send_all(POST + b"Content-Length: 3\r\n\r\nab")
    assert b'"too_slow"' in await stream.receive_some()
    assert trio.current_time() - began == pytest.approx(BODY_TIMEOUT_SECONDS)


async def test_who_takes_nothing_is_let_go(server, stream, autojump_clock):
    await stream.send_all(GET.replace(b"a%20b", b"flood"))
    began = trio.current_time()
    server.stop()
    await server.ended.wait()
    assert trio.current_time() - began == pytest.approx(WRITE_TIMEOUT_SECONDS)


async def test_it_ends_when_all_is_answered(server, stream):
    """Between two requests nobody is waited for; what was begun is."""
    async with await server.connect() as busy:
        await busy.send_all(POST + b"Content-Length: 3\r\n\r\na")
        await trio.testing.wait_all_tasks_blocked()
        server.stop()
        assert await stream.receive_some() == b""
        with pytest.raises(OSError, match="failed"):
            await server.connect()
        assert not server.ended.is_set()
        assert await said(busy, b"bc") == (200, '"POST / 3"')
        await server.ended.wait()


def test_the_limits_fit_together():
    """A request that is taken fits into what a node reads, also when each letter takes three bytes on the way."""
    from exo_cli.engine.rpc.server import LINE_LIMIT_BYTES

    assert 3 * MAX_BODY_BYTES + MAX_HEADER_BYTES < LINE_LIMIT_BYTES
