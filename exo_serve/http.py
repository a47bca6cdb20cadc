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

MAX_HEADER_BYTES = 64 << 10
IDLE_TIMEOUT_SECONDS, WRITE_TIMEOUT_SECONDS, LINGER_SECONDS = 75.0, 60.0, 2.0
# h11 applies the size limit only to incomplete headers, so accepted headers can exceed it by up to one chunk.
_CHUNK_BYTES = 1 << 14
_UNREAD_REQUEST_STATES = frozenset({h11.SEND_BODY, h11.ERROR})


class ClientDisconnectedError(Exception):
    """The client disconnected or stopped reading."""


class HttpConnection:
    """An h11 state machine on a socket, with size limits and timeouts."""

    def __init__(self, stream: trio.SocketStream) -> None:
        """Wrap an accepted socket."""
        self._stream = stream
        self._h11 = h11.Connection(h11.SERVER, max_incomplete_event_size=MAX_HEADER_BYTES)

    async def receive(self, timeout_seconds: float) -> object:
        """Return the next h11 event.

        Raises:
            h11.RemoteProtocolError: the client sent invalid HTTP.
            trio.TooSlowError: the timeout expired.
        """
        with trio.fail_after(timeout_seconds):
            while (event := self._h11.next_event()) is h11.NEED_DATA:
                self._h11.receive_data(await self._read())
        return event

    async def _read(self) -> bytes:
        try:
            return bytes(await self._stream.receive_some(_CHUNK_BYTES))
        except trio.BrokenResourceError:
            raise ClientDisconnectedError from None

    async def send(self, *events: h11.Event) -> None:
        """Send h11 events in a single write. Raises ClientDisconnectedError."""
        data = b"".join(self._h11.send(event) or b"" for event in events)
        try:
            with trio.fail_after(WRITE_TIMEOUT_SECONDS):
                await self._stream.send_all(data)
        except (trio.BrokenResourceError, trio.TooSlowError):
            raise ClientDisconnectedError from None

    async def send_continue(self) -> None:
        """Send `100 Continue` if the client is waiting for it."""
        if self._h11.they_are_waiting_for_100_continue:
            await self.send(h11.InformationalResponse(status_code=100, headers=[]))

    async def wait_for_disconnect(self) -> None:
        """Wait until the client closes its side of the connection, buffering any pipelined requests."""
        buffered_bytes = 0
        with suppress(ClientDisconnectedError):
            while data := await self._read():
                self._h11.receive_data(data)
                buffered_bytes += len(data)
                if buffered_bytes > MAX_HEADER_BYTES:
                    await trio.sleep_forever()  # buffer full; the next write will detect a disconnect

    def discard_buffered_body(self) -> bool:
        """Discard unread body data that has already arrived, and return whether the request is complete."""
        with suppress(h11.RemoteProtocolError):
            while self._h11.their_state is h11.SEND_BODY and isinstance(self._h11.next_event(), h11.Data):
                pass
        return self._h11.their_state not in _UNREAD_REQUEST_STATES

    def start_next_cycle(self) -> bool:
        """Prepare for the next request. Return False if the connection cannot be reused."""
        if self._h11.our_state is not h11.DONE or self._h11.their_state is not h11.DONE:
            return False
        self._h11.start_next_cycle()
        return True

    async def linger(self) -> None:
        """Briefly drain unread input before closing, so that a TCP reset does not discard the response."""
        if self._h11.their_state in _UNREAD_REQUEST_STATES:
            with trio.move_on_after(LINGER_SECONDS), suppress(trio.BrokenResourceError):
                await self._stream.send_eof()
                while await self._stream.receive_some(_CHUNK_BYTES):
                    pass


# The node accepts RPC lines of up to 16 MiB, and ASCII-escaped JSON can triple the size of a text.
MAX_BODY_BYTES = 4 << 20
BODY_TIMEOUT_SECONDS = 30.0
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

    def __init__(self, request: Request, connection: HttpConnection, nursery: trio.Nursery) -> None:
        """Create an exchange whose response has not started."""
        self.request, self.nursery = request, nursery
        self.headers = dict[str, str]()
        """Headers added to any response, including errors."""
        self.status = 0
        """The response status, or 0 until the response starts."""
        self._connection = connection
        self._unsent = list[h11.Event]()

    async def read_body(self) -> bytes:
        """Read the whole request body. Call at most once.

        Raises:
            UsageError: with code `too_large`, `too_slow` or `bad_body` (the body does not match its headers).
        """
        if int(self.request.headers.get("content-length", 0)) > MAX_BODY_BYTES:
            raise _body_too_large_error()
        await self._connection.send_continue()
        data = bytearray()
        try:
            while isinstance(event := await self._connection.receive(BODY_TIMEOUT_SECONDS), h11.Data):
                data += event.data
                if len(data) > MAX_BODY_BYTES:
                    raise _body_too_large_error()
        except trio.TooSlowError:
            raise UsageError(
                f"timed out reading the request body: no data for {BODY_TIMEOUT_SECONDS:g} s", code="too_slow"
            ) from None
        except h11.RemoteProtocolError as error:
            raise UsageError(f"cannot read the request body: {error}", code="bad_body") from None
        return bytes(data)

    def on_disconnect(self, callback: Callable[[], object]) -> None:
        """Call `callback` once if the client disconnects while the handler runs. Read the body first."""

        async def watch() -> None:
            await self._connection.wait_for_disconnect()
            callback()

        self.nursery.start_soon(watch)

    async def reply(self, status: int, body: object, headers: Headers | None = None) -> None:
        """Send a complete JSON response."""
        data = json.dumps(body).encode()
        self.start_response(
            status, {"content-type": "application/json", "content-length": str(len(data)), **(headers or {})}
        )
        await self.end(data)

    def start_response(self, status: int, headers: Headers | None = None, data: bytes = b"") -> None:
        """Queue the status, headers and initial data, to be sent with the next write."""
        all_headers = {**self.headers, **(headers or {})}
        if not self._connection.discard_buffered_body():
            all_headers["connection"] = "close"
        self.status = status
        encoded_headers = [(name.encode(), value.encode("latin-1")) for name, value in all_headers.items()]
        self._unsent = [h11.Response(status_code=status, headers=encoded_headers), *self._make_body_events(data)]

    async def write(self, data: bytes) -> None:
        """Send a chunk of the response body."""
        await self._send(*self._make_body_events(data))

    async def end(self, data: bytes = b"") -> None:
        """Send the final chunk and finish the response."""
        await self._send(*self._make_body_events(data), h11.EndOfMessage())

    def _make_body_events(self, data: bytes) -> list[h11.Event]:
        return [h11.Data(data=data)] if data and self.request.method != "HEAD" else []

    async def _send(self, *events: h11.Event) -> None:
        pending, self._unsent = self._unsent, []
        await self._connection.send(*pending, *events)


def _body_too_large_error() -> UsageError:
    return UsageError(f"request body exceeds {MAX_BODY_BYTES} bytes", code="too_large")


class Server:
    """Serves connections concurrently, and each connection's requests in order."""

    def __init__(self, handler: Callable[[Exchange], Awaitable[None]]) -> None:
        """Create a server. `handler` must raise nothing except ClientDisconnectedError."""
        self._handler = handler
        self._is_stopping = False
        self._accept_scope = trio.CancelScope()
        self._idle_scopes = set[trio.CancelScope]()

    async def run(self, listeners: list[trio.SocketListener]) -> None:
        """Serve until `stop` is called and all in-flight requests have finished."""
        async with trio.open_nursery() as clients:
            with self._accept_scope:
                await trio.serve_listeners(self._serve_connection, listeners, handler_nursery=clients)

    def stop(self) -> None:
        """Stop accepting requests and close idle connections."""
        self._is_stopping = True
        self._accept_scope.cancel()
        for idle_scope in self._idle_scopes:
            idle_scope.cancel()

    async def _serve_connection(self, stream: trio.SocketStream) -> None:
        connection = HttpConnection(stream)
        try:
            async with stream:
                while not self._is_stopping and await self._serve_request(connection):
                    pass
                await connection.linger()
        except ClientDisconnectedError:
            return
        except Exception:
            _LOG.exception("connection failed")  # other connections are unaffected

    async def _serve_request(self, connection: HttpConnection) -> bool:
        """Handle one request and return whether the connection can be reused."""
        try:
            request = await self._read_request(connection)
        except h11.RemoteProtocolError as error:
            text = f"{error}\n".encode()
            headers = [("content-type", "text/plain"), ("content-length", str(len(text))), ("connection", "close")]
            response = h11.Response(status_code=error.error_status_hint, headers=headers)
            await connection.send(response, h11.Data(data=text), h11.EndOfMessage())
            return False
        if request is None:
            return False
        async with trio.open_nursery() as nursery:
            with suppress(ClientDisconnectedError):
                await self._handler(Exchange(request, connection, nursery))
            nursery.cancel_scope.cancel()
        return connection.start_next_cycle()

    async def _read_request(self, connection: HttpConnection) -> Request | None:
        """Read the next request head, or None on close, timeout or shutdown. Raises h11.RemoteProtocolError."""
        with trio.CancelScope() as idle_scope, suppress(trio.TooSlowError):
            self._idle_scopes.add(idle_scope)
            try:
                head = await connection.receive(IDLE_TIMEOUT_SECONDS)
            finally:
                self._idle_scopes.discard(idle_scope)
            return parse_request_head(head) if isinstance(head, h11.Request) else None
        return None


def parse_request_head(head: h11.Request) -> Request:
    """Convert an h11 request to a `Request`. Raises h11.RemoteProtocolError if the body length is ambiguous."""
    headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in head.headers}
    if headers.keys() >= {"content-length", "transfer-encoding"}:
        # Prevent request smuggling: an upstream proxy may have honored the other header.
        raise h11.RemoteProtocolError("both Content-Length and Transfer-Encoding")
    path, _, query = head.target.decode("latin-1").partition("?")
    return Request(head.method.decode("ascii"), unquote(path), headers, dict(parse_qsl(query, keep_blank_values=True)))
