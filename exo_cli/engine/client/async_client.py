"""The trio client for a node's control API, for many concurrent requests.

Each running request has its own connection, so a slow consumer blocks no other request, and closing the connection
cancels it. Requests to HOST:PORT use the blocking client, one thread each.
"""

import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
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
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.rpc.keywords import build_request
from exo_cli.engine.core.protocol.rpc.request import Request

# Stay below the node's listen backlog: beyond it, connect can appear to succeed without connecting.
_MAX_CONCURRENT_CONNECTS = 64
_MAX_IDLE_CONNECTIONS, _MAX_IDLE_SECONDS = 8, 1.0
"""After a longer pause, only the hello of a new connection shows that the node is not hung."""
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
    """An async RPC client for a local or remote node. By default, it holds no connection between requests."""

    def __init__(self, endpoint: Endpoint) -> None:
        """Store the endpoint without connecting."""
        self.endpoint = endpoint
        self._connect_limiter = trio.CapacityLimiter(_MAX_CONCURRENT_CONNECTS)
        self._idle_connections: list[_Connection] = []
        self._max_idle_connections = 0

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
        connection = self._take_idle_connection() or await self._open_connection(path)
        try:
            require_same_version(self.endpoint, connection.hello, request.method.name)
            await connection.send(request)
            yield AsyncResponseStream(connection.receive)
        finally:
            # An on-demand node stays for as long as a connection that has asked for work.
            can_reuse = connection.answered_at is not None and "on_demand" not in connection.hello
            if can_reuse and len(self._idle_connections) < self._max_idle_connections:
                self._idle_connections.append(connection)
            else:
                connection.close()

    @contextmanager
    def reuse_connections(self) -> Iterator[None]:
        """Let requests in this block use the connections of those that have just ended."""
        self._max_idle_connections = _MAX_IDLE_CONNECTIONS
        try:
            yield
        finally:
            self._max_idle_connections = 0
            while self._idle_connections:
                self._idle_connections.pop().close()

    def _take_idle_connection(self) -> _Connection | None:
        while self._idle_connections:
            connection = self._idle_connections.pop()
            if connection.is_fresh:
                return connection
            connection.close()
        return None

    async def _open_connection(self, path: str) -> _Connection:
        """Connect and read the node's hello. Raises UnavailableError."""
        async with self._connect_limiter:
            connection = _Connection(self.endpoint, await self._connect(path))
            try:
                with _limit_wait(self.endpoint):
                    connection.hello = parse_hello(self.endpoint, await connection.receive())
            except BaseException:
                connection.close()
                raise
        return connection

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


@contextmanager
def _limit_wait(endpoint: Endpoint) -> Iterator[None]:
    """Raise UnavailableError if the block takes too long or loses its connection."""
    try:
        with trio.fail_after(RESPONSE_TIMEOUT_SECONDS):  # the node may be busy with other clients
            yield
    except trio.TooSlowError:
        raise unavailable_error(endpoint, "the node is not responding", "hung") from None
    except trio.BrokenResourceError:
        raise unavailable_error(endpoint, "the node closed the connection", "lost") from None


class _Connection:
    """Carries one request at a time. `answered_at` is when the latest one got its result, if it has."""

    hello: rpc.Hello

    def __init__(self, endpoint: Endpoint, stream: trio.SocketStream) -> None:
        self.answered_at: float | None = None
        self._endpoint = endpoint
        self._decoder = FrameDecoder(endpoint)
        self._stream = stream
        self._request_id = 0

    @property
    def is_fresh(self) -> bool:
        """Whether the node has just answered, and has not closed the connection since."""
        is_recent = self.answered_at is not None and trio.current_time() - self.answered_at < _MAX_IDLE_SECONDS
        return is_recent and not self._stream.socket.is_readable()

    def close(self) -> None:
        self._stream.socket.close()

    async def send(self, request: Request[Any, Any]) -> None:
        self.answered_at = None
        self._request_id += 1
        frame = {"id": self._request_id, "method": request.method.name, "params": request.params}
        with _limit_wait(self._endpoint):
            await self._stream.send_all(encode_frame(frame))

    async def receive(self) -> JsonObject:
        """Return the next message. Raises UnavailableError at end of stream."""
        while (message := self._next_frame()) is None:
            try:
                chunk = await self._stream.receive_some(1 << 16)
            except trio.BrokenResourceError:
                chunk = b""
            self._decoder.feed(chunk)  # An empty chunk means end of stream, for which `feed` raises UnavailableError.
        if "result" in message:
            self.answered_at = trio.current_time()
        return message

    def _next_frame(self) -> JsonObject | None:
        """Return the next buffered message, but skip any that belong to an earlier request."""
        while message := self._decoder.next_frame():
            if message.get("id", self._request_id) == self._request_id:
                break
        return message
