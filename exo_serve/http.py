"""The request and response interface of handlers, on top of ASGI.

Handlers read the body on demand, so they can reject a request without buffering it. A half-closed connection counts as
a disconnect, because the server cannot tell the two apart.
"""

import json
from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import trio

from exo_cli.api import UsageError

if TYPE_CHECKING:  # `exo batch` uses the serializers, which import this module, without the serve extra.
    from starlette.requests import Request
    from starlette.types import Message, Receive, Scope, Send

# The node accepts RPC lines of up to 16 MiB, and ASCII-escaped JSON can triple the size of a text.
MAX_BODY_BYTES = 16 << 20
BODY_TIMEOUT_SECONDS = 30.0
Headers = Mapping[str, str]


class ClientDisconnectedError(Exception):
    """The client disconnected or stopped reading."""


class Caller(NamedTuple):
    """Who sent a request. A guest may only run stored models."""

    name: str = "a local client"
    is_guest: bool = False


class Exchange:
    """A request and its response. Call `reply`, or stream with `start_response`, `write` and `end`.

    Tasks started in `nursery` are canceled when the handler returns and must not raise.
    """

    def __init__(self, request: "Request", send: "Send", nursery: trio.Nursery) -> None:
        self.request = request
        self.nursery = nursery
        self.caller = Caller()
        self.headers = dict[str, str]()
        """Headers added to any response, including errors."""
        self.status = 0
        """The response status, or 0 until the response starts."""
        self._send = send
        self._queued_start: tuple[Message, bytes] | None = None
        self._content_length = int(request.headers.get("content-length", 0))
        self._has_unread_body = self._content_length > 0 or "transfer-encoding" in request.headers

    @property
    def author(self) -> str:
        """The caller and its address, for the log."""
        return f"{self.caller.name} at {self.request.client.host if self.request.client else 'an unknown address'}"

    async def read_body(self) -> bytes:
        """Read the whole request body. Call at most once.

        Raises:
            UsageError: with code `too_large`, `too_slow` or `bad_body` (the body does not match its headers).
        """
        from starlette.requests import ClientDisconnect

        if self._content_length > MAX_BODY_BYTES:
            raise _body_too_large_error()
        data = bytearray()
        try:
            with trio.fail_after(BODY_TIMEOUT_SECONDS) as timeout:
                async with aclosing(self.request.stream()) as chunks:
                    async for chunk in chunks:
                        data += chunk
                        if len(data) > MAX_BODY_BYTES:
                            raise _body_too_large_error()
                        timeout.relative_deadline = BODY_TIMEOUT_SECONDS  # Each chunk restarts the timeout.
        except trio.TooSlowError:
            raise UsageError(
                f"timed out reading the request body: no data for {BODY_TIMEOUT_SECONDS:g} s", code="too_slow"
            ) from None
        except ClientDisconnect:
            raise UsageError("the request body is truncated or malformed", code="bad_body") from None
        self._has_unread_body = False
        return bytes(data)

    def on_disconnect(self, callback: Callable[[], object]) -> None:
        """Call `callback` once if the client disconnects or the response ends. Read the body first."""

        async def watch() -> None:
            await self._discard_input()
            callback()

        self.nursery.start_soon(watch)

    async def _discard_input(self) -> None:
        while (await self.request.receive())["type"] != "http.disconnect":
            pass

    async def reply(self, status: int, body: object, headers: Headers | None = None) -> None:
        data = json.dumps(body).encode()
        self.start_response(
            status, {"content-type": "application/json", "content-length": str(len(data)), **(headers or {})}
        )
        await self.end(data)

    def start_response(self, status: int, headers: Headers | None = None, data: bytes = b"") -> None:
        """Queue the status, headers and initial data, to be sent with the next write."""
        all_headers = {**self.headers, **(headers or {})}
        if self._has_unread_body:
            all_headers["connection"] = "close"
            # Hypercorn cannot finish a response while its queue of body chunks is full.
            self.nursery.start_soon(self._discard_input)
        self.status = status
        encoded_headers = [(name.encode(), value.encode("latin-1")) for name, value in all_headers.items()]
        start: Message = {"type": "http.response.start", "status": status, "headers": encoded_headers}
        self._queued_start = (start, data)

    async def write(self, data: bytes) -> None:
        await self._send_body(data, more_body=True)

    async def end(self, data: bytes = b"") -> None:
        await self._send_body(data, more_body=False)

    async def _send_body(self, data: bytes, *, more_body: bool) -> None:
        """Send a chunk of the body, preceded by what `start_response` has queued."""
        if self._queued_start is not None:
            start, initial_data = self._queued_start
            self._queued_start = None
            await self._send(start)
            data = initial_data + data
        await self._send({"type": "http.response.body", "body": data, "more_body": more_body})


def _body_too_large_error() -> UsageError:
    return UsageError(f"request body exceeds {MAX_BODY_BYTES} bytes", code="too_large")


@dataclass(frozen=True, slots=True)
class Endpoint:
    """An ASGI application that passes each request to `handler`, which may raise only ClientDisconnectedError."""

    handler: Callable[[Exchange], Awaitable[None]]

    async def __call__(self, scope: "Scope", receive: "Receive", send: "Send") -> None:
        from starlette.requests import Request

        async with trio.open_nursery() as nursery:
            with suppress(ClientDisconnectedError):
                await self.handler(Exchange(Request(scope, receive), send, nursery))
            nursery.cancel_scope.cancel()
