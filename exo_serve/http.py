"""An HTTP server: a request in, an exchange to answer it in. It knows nothing of models.

A handler sees the head of a request and asks for the body when it wants it: whoever is refused has not sent much. A
client that closes its side of the connection has left, even if it would still read: nothing else tells a server so.

One connection: h11's state machine on a socket, with limits and deadlines.

A client that reads slowly waits for itself alone; one that takes nothing for a minute has left, as one that is gone.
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
# A head is refused when more than its limit is there and it has no end yet: what passes is at most this much larger.
_CHUNK_BYTES = 1 << 14
_UNREAD = frozenset({h11.SEND_BODY, h11.ERROR})


class LeftError(Exception):
    """The client is gone, or takes nothing."""


class Wire:
    """Requests in, events of answers out, one exchange after the other."""

    def __init__(self, stream: trio.SocketStream) -> None:
        """Nothing has come yet."""
        self._stream = stream
        self._machine = h11.Connection(h11.SERVER, max_incomplete_event_size=HEAD_BYTES)

    async def receive(self, seconds: float) -> object:
        """The next of h11's events.

        Raises:
            h11.RemoteProtocolError: this is no HTTP.
            trio.TooSlowError: it did not come in time.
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
        """Write events, all at once. Raises LeftError."""
        data = b"".join(self._machine.send(event) or b"" for event in events)
        try:
            with trio.fail_after(WRITE_SECONDS):
                await self._stream.send_all(data)
        except (trio.BrokenResourceError, trio.TooSlowError):
            raise LeftError from None

    async def send_continue(self) -> None:
        """Have a client go on that asked whether it may."""
        if self._machine.they_are_waiting_for_100_continue:
            await self.send(h11.InformationalResponse(status_code=100, headers=[]))

    async def wait_left(self) -> None:
        """Return when the client has closed its side. What it asks meanwhile is kept for its turn."""
        ahead = 0
        with suppress(LeftError):
            while data := await self._read():
                self._machine.receive_data(data)
                ahead += len(data)
                if ahead > HEAD_BYTES:
                    await trio.sleep_forever()  # enough of it: that it is gone will show when something is written

    def has_whole_request(self) -> bool:
        """Whether the client has said all. What came of a body that nobody asked for is passed over."""
        with suppress(h11.RemoteProtocolError):
            while self._machine.their_state is h11.SEND_BODY and isinstance(self._machine.next_event(), h11.Data):
                pass
        return self._machine.their_state not in _UNREAD

    def begin_anew(self) -> bool:
        """Be ready for another request; False when this connection has to end."""
        if self._machine.our_state is not h11.DONE or self._machine.their_state is not h11.DONE:
            return False
        self._machine.start_next_cycle()
        return True

    async def linger(self) -> None:
        """Read away what the client still sends, for a moment: closed at once, it might never see its answer."""
        if self._machine.their_state in _UNREAD:
            with trio.move_on_after(LINGER_SECONDS), suppress(trio.BrokenResourceError):
                await self._stream.send_eof()
                while await self._stream.receive_some(_CHUNK_BYTES):
                    pass


# A node reads lines of 16 MiB; as JSON in ASCII a text can be three times as long.
BODY_BYTES = 4 << 20
BODY_SECONDS = 30.0
Headers = Mapping[str, str]
_LOG = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Request:
    """The head of a request. `path` and what follows its question mark are decoded, headers have lower-case names."""

    method: str
    path: str
    headers: Headers
    query: Mapping[str, str]


class Exchange:
    """One request and its one answer: `reply` at once, or `begin`, then `write` piece by piece, then `end`.

    What is begun in `nursery` is cancelled when the handler returns, and may raise nothing.
    """

    def __init__(self, request: Request, wire: Wire, nursery: trio.Nursery) -> None:
        """Nothing is answered yet."""
        self.request, self.nursery = request, nursery
        self.headers = dict[str, str]()
        """What goes with any answer."""
        self.status = 0
        """Of the answer, once it has begun."""
        self._wire = wire
        self._unsent = list[h11.Event]()

    async def body(self) -> bytes:
        """What follows the head. To be asked for once.

        Raises:
            UsageError: `too_large`, `too_slow`, or `bad_body`: it is not what its headers say.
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
            raise UsageError(f"nothing more of the body came for {BODY_SECONDS:g} s", code="too_slow") from None
        except h11.RemoteProtocolError as error:
            raise UsageError(f"the body cannot be read: {error}", code="bad_body") from None
        return bytes(data)

    def when_left(self, tell: Callable[[], object]) -> None:
        """Have the end of the client told, once, while the handler runs. The body was read before."""

        async def watch() -> None:
            await self._wire.wait_left()
            tell()

        self.nursery.start_soon(watch)

    async def reply(self, status: int, body: object, headers: Headers | None = None) -> None:
        """Answer with a whole body, as JSON."""
        data = json.dumps(body).encode()
        self.begin(status, {"content-type": "application/json", "content-length": str(len(data)), **(headers or {})})
        await self.end(data)

    def begin(self, status: int, headers: Headers | None = None, data: bytes = b"") -> None:
        """Begin an answer. It leaves with the next thing that is written."""
        named = {**self.headers, **(headers or {})}
        if not self._wire.has_whole_request():
            named["connection"] = "close"
        self.status = status
        written = [(name.encode(), value.encode("latin-1")) for name, value in named.items()]
        self._unsent = [h11.Response(status_code=status, headers=written), *self._body(data)]

    async def write(self, data: bytes) -> None:
        """A piece of the body."""
        await self._send(*self._body(data))

    async def end(self, data: bytes = b"") -> None:
        """The last piece of the body: the answer is whole."""
        await self._send(*self._body(data), h11.EndOfMessage())

    def _body(self, data: bytes) -> list[h11.Event]:
        return [h11.Data(data=data)] if data and self.request.method != "HEAD" else []

    async def _send(self, *events: h11.Event) -> None:
        begun, self._unsent = self._unsent, []
        await self._wire.send(*begun, *events)


def _too_large() -> UsageError:
    return UsageError(f"the body is larger than {BODY_BYTES} bytes", code="too_large")


class Server:
    """Answers whoever comes, each connection one request after the other. A handler lets out nothing but LeftError."""

    def __init__(self, handler: Callable[[Exchange], Awaitable[None]]) -> None:
        """Nobody is there yet."""
        self._handler = handler
        self._is_stopping = False
        self._accepting = trio.CancelScope()
        self._waiting = set[trio.CancelScope]()

    async def run(self, listeners: list[trio.SocketListener]) -> None:
        """Return after `stop`, when all that had been asked is answered."""
        async with trio.open_nursery() as clients:
            with self._accepting:
                await trio.serve_listeners(self._converse, listeners, handler_nursery=clients)

    def stop(self) -> None:
        """Take no more requests."""
        self._is_stopping = True
        self._accepting.cancel()
        for waiting in self._waiting:
            waiting.cancel()

    async def _converse(self, stream: trio.SocketStream) -> None:
        wire = Wire(stream)
        try:
            async with stream:
                while not self._is_stopping and await self._answer(wire):
                    pass
                await wire.linger()
        except LeftError:
            return
        except Exception:
            _LOG.exception("a connection failed")  # and no other with it

    async def _answer(self, wire: Wire) -> bool:
        """One request and its answer; whether another may follow."""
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
        """None when no other comes. Raises h11.RemoteProtocolError."""
        with trio.CancelScope() as waiting, suppress(trio.TooSlowError):
            self._waiting.add(waiting)
            try:
                head = await wire.receive(IDLE_SECONDS)
            finally:
                self._waiting.discard(waiting)
            return read_head(head) if isinstance(head, h11.Request) else None
        return None


def read_head(head: h11.Request) -> Request:
    """A request as a handler sees it. Raises h11.RemoteProtocolError: its length is told in two ways."""
    headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in head.headers}
    if headers.keys() >= {"content-length", "transfer-encoding"}:
        # Whoever stands before us may have believed the other one.
        raise h11.RemoteProtocolError("both Content-Length and Transfer-Encoding")
    path, _, query = head.target.decode("latin-1").partition("?")
    return Request(head.method.decode("ascii"), unquote(path), headers, dict(parse_qsl(query, keep_blank_values=True)))
