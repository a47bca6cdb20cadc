"""The trio client for a node's control API, for many concurrent requests.

Each request has its own connection, so a slow consumer blocks no other request, and closing the connection cancels it.
Requests to HOST:PORT use the blocking client, one thread each.
"""

import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, contextmanager, suppress
from typing import Any, cast, overload

import trio

from exo_cli.engine.client import Client, consume_stream
from exo_cli.engine.client.endpoint import (
    CONNECT_TIMEOUT_SECONDS,
    RESPONSE_TIMEOUT_SECONDS,
    Endpoint,
    FrameDecoder,
    connect_error,
    decode_error,
    default_deadline,
    encode_frame,
    parse_hello,
    unavailable_error,
)
from exo_cli.engine.client.version_check import require_same_version
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol.rpc.keywords import build_request
from exo_cli.engine.core.protocol.rpc.request import Request

# Stay below the node's listen backlog: beyond it, connect can appear to succeed without connecting.
_MAX_CONCURRENT_CONNECTS = 64
_CONSUMER_GONE_ERRORS = (trio.BrokenResourceError, trio.Cancelled, trio.RunFinishedError)


class AsyncResponseStream[EventT, ResultT]:
    """An async iterator over the events of one request. `result` is set once it is exhausted."""

    def __init__(self, receive: Callable[[], Awaitable[JsonObject]]) -> None:
        """`receive` returns the node's frames: `{"event":...}`, then `{"result":...}` or `{"error":...}`."""
        self._receive = receive
        self.result = cast("ResultT", {})

    def __aiter__(self) -> AsyncIterator[EventT]:
        """Return this single-use iterator."""
        return self

    async def __anext__(self) -> EventT:
        """Return the next event, or raise the error that the node returned."""
        frame = await self._receive()
        if "event" in frame:
            return cast("EventT", frame["event"])
        if "error" in frame:
            raise decode_error(frame["error"])
        self.result = frame.get("result") or self.result
        raise StopAsyncIteration


class AsyncClient:
    """An async RPC client for a local or remote node. It holds no connection between requests."""

    def __init__(self, endpoint: Endpoint) -> None:
        """Store the endpoint without connecting."""
        self.endpoint = endpoint
        self._connect_limiter = trio.CapacityLimiter(_MAX_CONCURRENT_CONNECTS)

    @overload
    async def call[ResultT](self, method: Request[ResultT, Any], /, *, deadline_seconds: float = ...) -> ResultT: ...
    @overload
    async def call(self, method: str, /, *, deadline_seconds: float = ..., **params: Any) -> JsonObject: ...
    async def call(self, method: Any, /, *, deadline_seconds: float | None = None, **params: Any) -> Any:
        """Send a short-running request and return its result, like `Client.call`.

        `method` is a request object, such as `rpc.nodes()`, or the name of an RPC method that takes `params`.
        Raises UnavailableError if the node is absent or does not respond in time.
        """
        request = build_request(method, params)
        if deadline_seconds is None:
            deadline_seconds = default_deadline(request.method.name)
        with trio.move_on_after(deadline_seconds):
            async with self.stream(request) as events:
                async for _ in events:
                    pass
                return events.result
        raise unavailable_error(self.endpoint, "the node is not responding", reason="hung")

    @overload
    def stream[ResultT, EventT](
        self, method: Request[ResultT, EventT], /
    ) -> AbstractAsyncContextManager[AsyncResponseStream[EventT, ResultT]]: ...
    @overload
    def stream(self, method: str, /, **params: Any) -> AbstractAsyncContextManager[AsyncResponseStream[Any, Any]]: ...
    @asynccontextmanager
    async def stream(self, method: Any, /, **params: Any) -> AsyncIterator[AsyncResponseStream[Any, Any]]:
        """Call a streaming method. Leaving the block cancels an unfinished call. Raises UnavailableError."""
        request = build_request(method, params)
        path = self.endpoint.socket_path
        if path is None:  # The endpoint is HOST:PORT, which only the blocking client can reach.
            with self._stream_in_thread(request) as receive:
                yield AsyncResponseStream(receive)
            return
        # The limiter covers only the handshake. The stack keeps the connection open for the whole request.
        async with AsyncExitStack() as stack:
            try:
                async with self._connect_limiter:
                    connection = await stack.enter_async_context(await self._connect(path))
                    reader = _FrameReader(self.endpoint, connection)
                    await self._handshake(connection, reader, request)
            except trio.TooSlowError:
                raise unavailable_error(self.endpoint, "the node is not responding", "hung") from None
            except trio.BrokenResourceError:
                raise unavailable_error(self.endpoint, "the node closed the connection", "lost") from None
            yield AsyncResponseStream(reader.receive)

    async def _handshake(self, stream: trio.SocketStream, reader: _FrameReader, request: Request[Any, Any]) -> None:
        """Check the node's hello and send the request. Raises trio.TooSlowError."""
        with trio.fail_after(RESPONSE_TIMEOUT_SECONDS):  # the node may be busy with other clients
            hello = parse_hello(self.endpoint, await reader.receive())
            require_same_version(self.endpoint, hello, request.method.name)
            frame = {"id": 1, "method": request.method.name, "params": request.params}
            await stream.send_all(encode_frame(frame))

    async def _connect(self, path: str) -> trio.SocketStream:
        try:
            with trio.fail_after(CONNECT_TIMEOUT_SECONDS):
                return await trio.open_unix_socket(path)
        except OSError as error:
            raise connect_error(self.endpoint, path, error) from None
        except trio.TooSlowError:
            raise unavailable_error(self.endpoint, "the node is not responding", "hung") from None

    @contextmanager
    def _stream_in_thread(self, request: Request[Any, Any]) -> Iterator[Callable[[], Awaitable[JsonObject]]]:
        """Run a request on the blocking client in a thread, and yield a function that returns its next frame."""
        frame_sender, frame_receiver = trio.open_memory_channel[JsonObject | Exception](16)
        trio_token = trio.lowlevel.current_trio_token()

        def forward(frame: JsonObject | Exception) -> None:
            trio.from_thread.run(frame_sender.send, frame, trio_token=trio_token)

        def run_request() -> None:
            try:
                with Client(self.endpoint) as client:
                    result = consume_stream(client.stream(request), lambda event: forward({"event": event}))
                forward({"result": result})
            except _CONSUMER_GONE_ERRORS:
                return
            except Exception as error:
                with suppress(*_CONSUMER_GONE_ERRORS):
                    forward(error)

        async def receive() -> JsonObject:
            frame = await frame_receiver.receive()
            if isinstance(frame, Exception):
                raise frame
            return frame

        with frame_receiver:
            threading.Thread(target=run_request, daemon=True).start()
            yield receive


class _FrameReader:
    """Reads control messages from a trio socket stream."""

    def __init__(self, endpoint: Endpoint, stream: trio.SocketStream) -> None:
        self._decoder = FrameDecoder(endpoint)
        self._stream = stream

    async def receive(self) -> JsonObject:
        """Return the next message. Raises UnavailableError at end of stream."""
        while (message := self._decoder.next_frame()) is None:
            try:
                chunk = await self._stream.receive_some(1 << 16)
            except trio.BrokenResourceError:
                chunk = b""
            self._decoder.feed(chunk)  # An empty chunk means end of stream, for which `feed` raises UnavailableError.
        return message
