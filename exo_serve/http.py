"""The request and response interface of handlers, on top of ASGI.

Handlers read the body on demand, so they can reject a request without buffering it. A half-closed connection counts as
a disconnect, because the server cannot tell the two apart.
"""

import json
from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

import trio

from exo_cli.api import UsageError
from exo_serve.body_limits import BodyBudget, weigh_json
from exo_serve.validation import RequestModel, parse_body

if TYPE_CHECKING:  # `exo batch` uses the serializers, which import this module, without the serve extra.
    from starlette.requests import Request
    from starlette.types import Message, Receive, Scope, Send

BODY_TIMEOUT_SECONDS = 30.0
MIN_UPLOAD_BYTES_PER_SECOND = 4096
"""An upload times out once it is `BODY_TIMEOUT_SECONDS` behind this rate."""
Headers = Mapping[str, str]


class ClientDisconnectedError(Exception):
    """The client disconnected or stopped reading."""


class Caller(NamedTuple):
    """Who sent a request. A guest may only run stored models. `account_id` is None for the owner."""

    name: str = "a local client"
    account_id: str | None = None
    is_guest: bool = False


class Exchange:
    """A request and its response. Call `reply`, or stream with `start_response`, `write` and `end`.

    Tasks started in `nursery` are canceled when the handler returns and must not raise.
    """

    def __init__(self, request: Request, send: Send, nursery: trio.Nursery, budget: BodyBudget) -> None:
        self.request = request
        self.nursery = nursery
        self.caller = Caller()
        self.headers = dict[str, str]()
        """Headers added to any response, including errors."""
        self.size_bytes = 0
        """The request's reservation in the budget for bodies."""
        self.status = 0
        """The response status, or 0 until the response starts."""
        self._send = send
        self._budget = budget
        self._queued_start: tuple[Message, bytes] | None = None
        self._content_length = int(request.headers.get("content-length", 0))
        self._has_unread_body = self._content_length > 0 or "transfer-encoding" in request.headers

    @property
    def author(self) -> str:
        """The caller and its address, for the log."""
        return f"{self.caller.name} at {self.request.client.host if self.request.client else 'an unknown address'}"

    def reserve(self, size_bytes: int) -> None:
        """Count the request as at least this large until its handler returns. Raises like `BodyBudget.reserve`."""
        self._budget.reserve(self, size_bytes, is_guest=self.caller.is_guest)
        self.size_bytes = max(self.size_bytes, size_bytes)

    async def parse_body[Body: RequestModel](self, body_type: type[Body]) -> Body:
        """Read the body, and parse it if there is room for the result. Raises ExoError."""
        data = await self.read_body()
        if body_type.media_type == "application/json":
            self.reserve(weigh_json(data))
        return parse_body(data, body_type, self.request.headers.get("content-type", ""))

    async def read_body(self) -> bytes:
        """Read the whole request body. Call at most once.

        Raises:
            UsageError: with code `too_large`, `too_slow` or `bad_body` (the body does not match its headers).
            UnavailableError: with code `busy`, if other bodies leave no room.
        """
        from starlette.requests import ClientDisconnect

        self.reserve(self._content_length)
        data = bytearray()
        try:
            with trio.fail_after(BODY_TIMEOUT_SECONDS) as timeout:
                async with aclosing(self.request.stream()) as chunks:
                    async for chunk in chunks:
                        data += chunk
                        self.reserve(len(data))
                        seconds = timeout.relative_deadline + len(chunk) / MIN_UPLOAD_BYTES_PER_SECOND
                        timeout.relative_deadline = min(max(0, seconds), BODY_TIMEOUT_SECONDS)
        except trio.TooSlowError:
            raise UsageError(
                f"timed out reading the request body: too little data for {BODY_TIMEOUT_SECONDS:g} s", code="too_slow"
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

    async def keep_alive(self) -> None:
        """Send whitespace ahead of the JSON of `reply`. This commits to status 200."""
        if not self.status:
            self.start_response(200, {"content-type": "application/json", "x-accel-buffering": "no"})
        await self.write(b" ")

    async def reply(self, status: int, body: object, headers: Headers | None = None) -> None:
        """Send a JSON response. An error after `keep_alive` stays unterminated, so no client takes it for a result."""
        data = json.dumps(body).encode()
        if not self.status:
            self.start_response(
                status, {"content-type": "application/json", "content-length": str(len(data)), **(headers or {})}
            )
        await self._send_body(data, more_body=status != self.status)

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


@dataclass(frozen=True, slots=True)
class Endpoint:
    """An ASGI application that passes each request to `handler`, which may raise only ClientDisconnectedError."""

    handler: Callable[[Exchange], Awaitable[None]]
    budget: BodyBudget = field(default_factory=BodyBudget)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        from starlette.requests import Request

        async with trio.open_nursery() as nursery:
            exchange = Exchange(Request(scope, receive), send, nursery, self.budget)
            try:
                with suppress(ClientDisconnectedError):
                    await self.handler(exchange)
            finally:
                self.budget.release(exchange)
            nursery.cancel_scope.cancel()
