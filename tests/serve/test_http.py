"""HTTP protocol handling, timeouts and connection isolation."""

import pytest
import trio

from exo_cli.api import ExoError
from exo_serve.body_limits import MAX_BODY_BYTES
from exo_serve.http import BODY_TIMEOUT_SECONDS, Endpoint, Exchange
from exo_serve.worker import IDLE_TIMEOUT_SECONDS, WRITE_TIMEOUT_SECONDS, serve_app
from tests.serve.client import Connection

GET = b"GET /a%20b?c HTTP/1.1\r\nHost: h\r\n\r\n"
POST = b"POST / HTTP/1.1\r\nHost: h\r\n"


async def echo(exchange: Exchange) -> None:
    """Echo the method, path and body size. `/flood` streams forever, `/bug` raises and `/cut` stops halfway."""
    request, path = exchange.request, exchange.request["path"]
    if path == "/bug":
        raise RuntimeError("handler bug")
    if path == "/cut":
        await exchange.read_body()
        exchange.start_response(200)
        await exchange.write(b"half")
        return
    if path == "/flood":
        exchange.start_response(200)
        while True:
            await exchange.write(b"x" * 100_000)
    if path == "/unread":
        await trio.testing.wait_all_tasks_blocked()  # let the body fill the server's queue
    try:
        data = b"" if path == "/unread" else await exchange.read_body()
    except ExoError as error:
        await exchange.reply(400, error.code)
    else:
        await exchange.reply(200, f"{request.method} {path} {len(data)}")


class EchoServer:
    """An echo server that sets an event when it stops."""

    def __init__(self, port):
        self.port, self.stopping, self.stopped = port, trio.Event(), trio.Event()
        self.scope = trio.CancelScope()

    async def run(self, listeners):
        with self.scope:
            await serve_app(Endpoint(echo), listeners, self.stopping)
        self.stopped.set()

    async def connect(self):
        return await trio.open_tcp_stream("127.0.0.1", self.port)


@pytest.fixture
async def server(nursery):
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    server = EchoServer(listeners[0].socket.getsockname()[1])
    nursery.start_soon(server.run, listeners)
    return server


@pytest.fixture
async def stream(server):
    async with await server.connect() as stream:
        yield stream


async def read_to_eof(stream) -> bytes:
    data = b""
    with trio.fail_after(60):
        while chunk := await stream.receive_some():
            data += chunk
    return data


async def send_raw(stream, data: bytes) -> tuple[int, str]:
    """Send bytes and read to EOF. Return the status and last line of the single response."""
    await stream.send_all(data)
    response = await read_to_eof(stream)
    assert response.count(b"HTTP/1.1 ") == 1, response
    return int(response.split()[1]), response.decode().rpartition("\r\n")[2]


@pytest.mark.parametrize(
    ("data", "status", "text"),
    [
        (b"GET /a%20b?c HTTP/1.0\r\n\r\n", 200, '"GET /a b 0"'),
        (b"GET / HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n", 200, '"GET / 0"'),
        (b"HEAD / HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n", 200, ""),
        (b"nonsense\r\n\r\n", 400, ""),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", 400, ""),
        (b"GET / HTTP/1.1\r\n\r\n", 400, ""),
        (b"GET / HTTP/1.1\r\nHost: h\r\nBig: " + b"x" * 100_000 + b"\r\n\r\n", 431, ""),
        (POST + b"Content-Length: many\r\n\r\n", 400, ""),
        (POST + b"Content-Length: -1\r\n\r\n", 400, ""),
        (POST + b"Content-Length: " + b"9" * 5000 + b"\r\n\r\n", 400, ""),
        (POST + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\n", 400, ""),
        (POST + b"Transfer-Encoding: gzip\r\n\r\n", 501, ""),
        (
            POST + b"Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
            400,
            "",
        ),
        (POST + b"Transfer-Encoding: chunked\r\n\r\nnonsense\r\n", 400, '"bad_body"'),
        (POST + b"Content-Length: %d\r\n\r\n" % (MAX_BODY_BYTES + 1) + b"x" * (MAX_BODY_BYTES + 1), 400, '"too_large"'),
        (
            POST
            + b"Transfer-Encoding: chunked\r\n\r\n"
            + (b"100000\r\n" + b"x" * (1 << 20) + b"\r\n") * ((MAX_BODY_BYTES >> 20) + 2),
            400,
            '"too_large"',
        ),
    ],
    ids=lambda value: repr(value)[:70],
)
async def test_raw_request_gets_expected_status_and_body(stream, data, status, text):
    assert await send_raw(stream, data) == (status, text)


async def test_request_sent_byte_by_byte_is_reassembled(stream):
    for byte in POST + b"Connection: close\r\nContent-Length: 20\r\n\r\n" + b"x" * 20:
        await stream.send_all(bytes([byte]))
        await trio.lowlevel.checkpoint()
    assert (await read_to_eof(stream)).endswith(b'"POST / 20"')


async def test_chunked_body_is_decoded(stream):
    chunked = (
        b"Transfer-Encoding: chunked\r\nConnection: close\r\n\r\n3\r\nabc\r\n2;x=y\r\nde\r\n0\r\nTrailer: t\r\n\r\n"
    )
    assert await send_raw(stream, POST + chunked) == (200, '"POST / 5"')


async def test_expect_header_gets_100_continue(stream):
    await stream.send_all(POST + b"Connection: close\r\nExpect: 100-continue\r\nContent-Length: 3\r\n\r\n")
    assert await stream.receive_some() == b"HTTP/1.1 100 \r\n\r\n"
    assert await send_raw(stream, b"abc") == (200, '"POST / 3"')


async def test_oversized_request_is_rejected_before_body_is_sent(stream):
    head = b"Expect: 100-continue\r\nContent-Length: %d\r\n\r\n" % (MAX_BODY_BYTES + 1)
    await stream.send_all(POST + head)
    assert b'"too_large"' in await read_to_eof(stream)


async def test_pipelined_requests_are_served_in_order(stream):
    await stream.send_all(GET * 3 + POST + b"Content-Length: 2\r\n\r\nab" + GET.replace(b"a%20b", b"last"))
    await stream.send_eof()
    responses = (await read_to_eof(stream)).split(b"HTTP/1.1 ")
    assert [response.rpartition(b"\r\n")[2] for response in responses[1:]] == [
        *[b'"GET /a b 0"'] * 3, b'"POST / 2"', b'"GET /last 0"'
    ]  # fmt: skip


@pytest.mark.parametrize("size", [5, MAX_BODY_BYTES])
async def test_unread_body_gets_response_and_closes_connection(stream, size):
    client = Connection(stream)
    await client.send("POST", "/unread", b"x" * size)
    response = await client.read_response()
    assert (response.body, response.headers["connection"]) == ("POST /unread 0", "close")
    assert await read_to_eof(stream) == b""


@pytest.mark.parametrize("protocol", ["h2c", "websocket"])
async def test_upgrade_request_is_served_over_http1(stream, protocol):
    client = Connection(stream)
    for _ in range(2):
        await client.request("GET", "/", connection="upgrade", upgrade=protocol)
        assert (await client.read_response()).body == "GET / 0"
    head = f"GET / HTTP/1.1\r\nHost: h\r\nConnection: upgrade, close\r\nUpgrade: {protocol}\r\n\r\n"
    assert await send_raw(stream, head.encode()) == (200, '"GET / 0"')


async def test_socket_is_released_when_idle_client_closes(stream):
    client = Connection(stream)
    await client.request("GET", "/")
    await client.read_response()
    await trio.testing.wait_all_tasks_blocked()
    await stream.send_eof()
    assert await read_to_eof(stream) == b""


async def test_truncated_body_is_reported(stream):
    await stream.send_all(POST + b"Content-Length: 3\r\n\r\na")
    await stream.send_eof()
    assert (await read_to_eof(stream)).endswith(b'"bad_body"')


async def test_blocked_write_can_be_canceled(server, stream):
    await stream.send_all(GET.replace(b"a%20b", b"flood"))
    await trio.testing.wait_all_tasks_blocked()
    server.scope.cancel()
    with trio.fail_after(60):
        await server.stopped.wait()
    assert (await read_to_eof(stream)).startswith(b"HTTP/1.1 200 ")


async def test_handler_exception_closes_only_its_connection(server, stream, caplog):
    assert await send_raw(stream, GET.replace(b"a%20b", b"bug")) == (500, "")
    await trio.testing.wait_all_tasks_blocked()
    assert "handler bug" in caplog.text
    async with await server.connect() as other:
        await other.send_all(GET)
        assert b" 200 " in await other.receive_some()


async def test_unfinished_response_closes_its_connection(stream):
    await stream.send_all(GET.replace(b"a%20b", b"cut"))
    assert (await read_to_eof(stream)).endswith(b"half\r\n")


# Timeouts, using a mock clock


@pytest.mark.parametrize("partial_request", [b"", b"GET / HT"])
async def test_idle_connection_times_out(stream, autojump_clock, partial_request):
    await stream.send_all(partial_request)
    start = trio.current_time()
    assert await stream.receive_some() == b""
    assert trio.current_time() - start == pytest.approx(IDLE_TIMEOUT_SECONDS)


async def test_incomplete_body_times_out(stream, autojump_clock):
    start = trio.current_time()
    await stream.send_all(POST + b"Content-Length: 3\r\n\r\nab")
    assert b'"too_slow"' in await stream.receive_some()
    assert trio.current_time() - start == pytest.approx(BODY_TIMEOUT_SECONDS)


async def test_trickled_body_times_out(stream, autojump_clock):
    await stream.send_all(POST + b"Content-Length: 3\r\n\r\n")
    await trio.sleep(BODY_TIMEOUT_SECONDS - 1)
    await stream.send_all(b"a")
    with trio.fail_after(2):
        assert b'"too_slow"' in await stream.receive_some()


async def test_write_times_out_when_client_stops_reading(server, stream, autojump_clock):
    await stream.send_all(GET.replace(b"a%20b", b"flood"))
    await stream.receive_some(1)
    start = trio.current_time()
    server.stopping.set()
    await server.stopped.wait()
    assert trio.current_time() - start == pytest.approx(WRITE_TIMEOUT_SECONDS)


async def test_shutdown_closes_idle_connections_and_drains_active_requests(server, stream):
    async with await server.connect() as busy:
        await busy.send_all(POST + b"Content-Length: 3\r\n\r\na")
        await trio.testing.wait_all_tasks_blocked()
        server.stopping.set()
        assert await stream.receive_some() == b""
        with pytest.raises(OSError, match="failed"):
            await server.connect()
        assert not server.stopped.is_set()
        assert await send_raw(busy, b"bc") == (200, '"POST / 3"')
        await server.stopped.wait()


def test_largest_image_fits_the_request_limits():
    from exo_cli.engine.core.limits import MAX_INPUT_IMAGE_BYTES
    from exo_cli.engine.rpc.server import LINE_LIMIT_BYTES

    assert 4 * MAX_INPUT_IMAGE_BYTES / 3 < MAX_BODY_BYTES <= LINE_LIMIT_BYTES
