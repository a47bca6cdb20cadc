"""A minimal HTTP/1.1 server built on h11 and trio.

Handlers read the body on demand, so they can reject a request before it is uploaded. A half-closed connection counts as
a disconnect, because the server cannot tell the two apart. A slow reader blocks only its own connection and is dropped
after the write timeout.
"""

import json
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from urllib.parse import parse_qsl, unquote

import h11
import trio

from exo_cli.api import UsageError

HEAD_BYTES = 64 << 10
IDLE_SECONDS, WRITE_SECONDS, LINGER_SECONDS = 75.0, 60.0, 2.0
# h11 applies the size limit only to incomplete headers, so accepted headers can exceed it by up to one chunk.
_CHUNK_BYTES = 1 << 14
_UNREAD = frozenset({h11.SEND_BODY, h11.ERROR})


class LeftError(Exception):
    """The client disconnected or stopped reading."""


class Wire:
    """An h11 state machine on a socket, with size limits and timeouts."""

    def __init__(self, stream: trio.SocketStream) -> None:
        """Wrap an accepted socket."""
        self._stream = stream
        self._machine = h11.Connection(h11.SERVER, max_incomplete_event_size=HEAD_BYTES)

    async def receive(self, seconds: float) -> object:
        """Return the next h11 event.

        Raises:
            h11.RemoteProtocolError: the client sent invalid HTTP.
            trio.TooSlowError: the timeout expired.
        """
        with trio.fail_after(seconds):
            while (event := self._machine.next_event()) is h11.NEED_DATA:
                self._machine.receive_data(await self._read())
        return event

    async def _read(self) -> bytes:
        try:
            return bytes(await self._stream.receive_some(_CHUNK_BYTES))
        except trio.BrokenResourceError:
            raise LeftError from None

    async def send(self, *events: h11.Event) -> None:
        """Send h11 events in a single write. Raises ClientDisconnectedError."""
        data = b"".join(self._machine.send(event) or b"" for event in events)
        try:
            with trio.fail_after(WRITE_SECONDS):
                await self._stream.send_all(data)
        except (trio.BrokenResourceError, trio.TooSlowError):
            raise LeftError from None

    async def send_continue(self) -> None:
        """Send `100 Continue` if the client is waiting for it."""
        if self._machine.they_are_waiting_for_100_continue:
            await self.send(h11.InformationalResponse(status_code=100, headers=[]))

    async def wait_left(self) -> None:
        """Wait until the client closes its side of the connection, buffering any pipelined requests."""
        buffered_bytes = 0
        with suppress(LeftError):
            while data := await self._read():
                self._machine.receive_data(data)
                buffered_bytes += len(data)
                if buffered_bytes > HEAD_BYTES:
                    await trio.sleep_forever()  # buffer full; the next write will detect a disconnect

    def has_whole_request(self) -> bool:
        """Discard unread body data that has already arrived, and return whether the request is complete."""
        with suppress(h11.RemoteProtocolError):
            while self._machine.their_state is h11.SEND_BODY and isinstance(self._machine.next_event(), h11.Data):
                pass
        return self._machine.their_state not in _UNREAD

    def begin_anew(self) -> bool:
        """Prepare for the next request. Return False if the connection cannot be reused."""
        if self._machine.our_state is not h11.DONE or self._machine.their_state is not h11.DONE:
            return False
        self._machine.start_next_cycle()
        return True

    async def linger(self) -> None:
        """Briefly drain unread input before closing, so that a TCP reset does not discard the response."""
        if self._machine.their_state in _UNREAD:
            with trio.move_on_after(LINGER_SECONDS), suppress(trio.BrokenResourceError):
                await self._stream.send_eof()
                while await self._stream.receive_some(_CHUNK_BYTES):
                    pass


# The node accepts RPC lines of up to 16 MiB, and ASCII-escaped JSON can triple the size of a text.
BODY_BYTES = 4 << 20
BODY_SECONDS = 30.0
Headers = Mapping[str, str]
_LOG = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Request:
    """The request line and headers. `path` and `query` are percent-decoded; header names are lowercase."""

    method: str
    path: str
    headers: Headers
    query: Mapping[str, str]


class Exchange:
    """A request and its response. Call `reply`, or stream with `start_response`, `write` and `end`.

    Tasks started in `nursery` are canceled when the handler returns and must not raise.
    """

    def __init__(self, request: Request, wire: Wire, nursery: trio.Nursery) -> None:
        """Create an exchange whose response has not started."""
        self.request, self.nursery = request, nursery
        self.headers = dict[str, str]()
        """Headers added to any response, including errors."""
        self.status = 0
        """The response status, or 0 until the response starts."""
        self._wire = wire
        self._unsent = list[h11.Event]()

    async def body(self) -> bytes:
        """Read the whole request body. Call at most once.

        Raises:
            UsageError: with code `too_large`, `too_slow` or `bad_body` (the body does not match its headers).
        """
        if int(self.request.headers.get("content-length", 0)) > BODY_BYTES:
            raise _too_large()
        await self._wire.send_continue()
        data = bytearray()
        try:
            while isinstance(event := await self._wire.receive(BODY_SECONDS), h11.Data):
                data += event.data
                if len(data) > BODY_BYTES:
                    raise _too_large()
        except trio.TooSlowError:
            raise UsageError(
                f"timed out reading the request body: no data for {BODY_SECONDS:g} s", code="too_slow"
            ) from None
        except h11.RemoteProtocolError as error:
            raise UsageError(f"cannot read the request body: {error}", code="bad_body") from None
        return bytes(data)

    def when_left(self, tell: Callable[[], object]) -> None:
        """Call `callback` once if the client disconnects while the handler runs. Read the body first."""

        async def watch() -> None:
            await self._wire.wait_left()
            tell()

        self.nursery.start_soon(watch)

    async def reply(self, status: int, body: object, headers: Headers | None = None) -> None:
        """Send a complete JSON response."""
        data = json.dumps(body).encode()
        self.begin(status, {"content-type": "application/json", "content-length": str(len(data)), **(headers or {})})
        await self.end(data)

    def begin(self, status: int, headers: Headers | None = None, data: bytes = b"") -> None:
        """Queue the status, headers and initial data, to be sent with the next write."""
        all_headers = {**self.headers, **(headers or {})}
        if not self._wire.has_whole_request():
            all_headers["connection"] = "close"
        self.status = status
        encoded_headers = [(name.encode(), value.encode("latin-1")) for name, value in all_headers.items()]
        self._unsent = [h11.Response(status_code=status, headers=encoded_headers), *self._body(data)]

    async def write(self, data: bytes) -> None:
        """Send a chunk of the response body."""
        await self._send(*self._body(data))

    async def end(self, data: bytes = b"") -> None:
        """Send the final chunk and finish the response."""
        await self._send(*self._body(data), h11.EndOfMessage())

    def _body(self, data: bytes) -> list[h11.Event]:
        return [h11.Data(data=data)] if data and self.request.method != "HEAD" else []

    async def _send(self, *events: h11.Event) -> None:
        pending, self._unsent = self._unsent, []
        await self._wire.send(*pending, *events)


def _too_large() -> UsageError:
    return UsageError(f"request body exceeds {BODY_BYTES} bytes", code="too_large")


class Server:
    """Serves connections concurrently, and each connection's requests in order."""

    def __init__(self, handler: Callable[[Exchange], Awaitable[None]]) -> None:
        """Create a server. `handler` must raise nothing except ClientDisconnectedError."""
        self._handler = handler
        self._is_stopping = False
        self._accepting = trio.CancelScope()
        self._waiting = set[trio.CancelScope]()

    async def run(self, listeners: list[trio.SocketListener]) -> None:
        """Serve until `stop` is called and all in-flight requests have finished."""
        async with trio.open_nursery() as clients:
            with self._accepting:
                await trio.serve_listeners(self._converse, listeners, handler_nursery=clients)

    def stop(self) -> None:
        """Stop accepting requests and close idle connections."""
        self._is_stopping = True
        self._accepting.cancel()
        for idle_scope in self._waiting:
            idle_scope.cancel()

    async def _converse(self, stream: trio.SocketStream) -> None:
        connection = Wire(stream)
        try:
            async with stream:
                while not self._is_stopping and await self._answer(connection):
                    pass
                await connection.linger()
        except LeftError:
            return
        except Exception:
            _LOG.exception("connection failed")  # other connections are unaffected

    async def _answer(self, wire: Wire) -> bool:
        """Handle one request and return whether the connection can be reused."""
        try:
            request = await self._next_request(wire)
        except h11.RemoteProtocolError as error:
            text = f"{error}\n".encode()
            headers = [("content-type", "text/plain"), ("content-length", str(len(text))), ("connection", "close")]
            response = h11.Response(status_code=error.error_status_hint, headers=headers)
            await wire.send(response, h11.Data(data=text), h11.EndOfMessage())
            return False
        if request is None:
            return False
        async with trio.open_nursery() as nursery:
            with suppress(LeftError):
                await self._handler(Exchange(request, wire, nursery))
            nursery.cancel_scope.cancel()
        return wire.begin_anew()

    async def _next_request(self, wire: Wire) -> Request | None:
        """Read the next request head, or None on close, timeout or shutdown. Raises h11.RemoteProtocolError."""
        with trio.CancelScope() as idle_scope, suppress(trio.TooSlowError):
            self._waiting.add(idle_scope)
            try:
                head = await wire.receive(IDLE_SECONDS)
            finally:
                self._waiting.discard(idle_scope)
            return read_head(head) if isinstance(head, h11.Request) else None
        return None


def read_head(head: h11.Request) -> Request:
    """Convert an h11 request to a `Request`. Raises h11.RemoteProtocolError if the body length is ambiguous."""
    headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in head.headers}
    if headers.keys() >= {"content-length", "transfer-encoding"}:
        # Prevent request smuggling: an upstream proxy may have honored the other header.
        raise h11.RemoteProtocolError("both Content-Length and Transfer-Encoding")
    path, _, query = head.target.decode("latin-1").partition("?")
    return Request(head.method.decode("ascii"), unquote(path), headers, dict(parse_qsl(query, keep_blank_values=True)))
