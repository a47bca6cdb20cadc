"""The trio client for a node's control API, for many concurrent requests.

Each request has its own connection, so a slow consumer blocks no other request, and closing the connection cancels it.
Requests to HOST:PORT use the blocking client, one thread each.
"""

import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager, suppress
from typing import Any, cast

import trio

from exo_cli.engine.client import Client
from exo_cli.engine.client.endpoint import (
    ANSWER_SECONDS,
    CONNECT_SECONDS,
    Endpoint,
    FrameDecoder,
    Message,
    encode_frame,
    error_of,
    read_hello,
    unavailable,
    unreachable,
)

# Stay below the node's listen backlog: beyond it, connect can appear to succeed without connecting.
_CONNECTING = 64
_GONE = (trio.BrokenResourceError, trio.Cancelled, trio.RunFinishedError)


class Asking:
    """An async iterator over the events of one request. `result` is set once it is exhausted."""

    def __init__(self, receive: Callable[[], Awaitable[Message]]) -> None:
        """`receive` returns the node's frames: `{"event":...}`, then `{"result":...}` or `{"error":...}`."""
        self._receive = receive
        self.result: Message = {}

    def __aiter__(self) -> AsyncIterator[Message]:
        """Return this single-use iterator."""
        return self

    async def __anext__(self) -> Message:
        """Return the next event, or raise the error that the node returned."""
        frame = await self._receive()
        if "event" in frame:
            return cast("Message", frame["event"])
        if "error" in frame:
            raise error_of(frame["error"])
        self.result = frame.get("result") or {}
        raise StopAsyncIteration


class AsyncClient:
    """An async RPC client for a local or remote node. It holds no connection between requests."""

    def __init__(self, endpoint: Endpoint) -> None:
        """Store the endpoint without connecting."""
        self.endpoint = endpoint
        self._connecting = trio.CapacityLimiter(_CONNECTING)

    async def call(self, method: str, /, *, deadline_seconds: float = ANSWER_SECONDS, **params: Any) -> Message:
        """Call a short-running method and return its result, discarding any events.

        Raises:
            UnavailableError: the node is absent or did not respond in time.
        """
        with trio.move_on_after(deadline_seconds):
            async with self.asking(method, **params) as events:
                async for _ in events:
                    pass
                return events.result
        raise unavailable(self.endpoint, "the node is not responding", "hung")

    @asynccontextmanager
    async def asking(self, method: str, /, **params: Any) -> AsyncIterator[Asking]:
        """Call a streaming method. Leaving the block cancels an unfinished call. Raises UnavailableError."""
        path = self.endpoint.socket_path
        if path is None:
            with self._thread(method, params) as receive:
                yield Asking(receive)
            return
        async with AsyncExitStack() as stack:
            try:
                async with self._connecting:
                    connection = await stack.enter_async_context(await self._connected(path))
                    reader = _Lines(self.endpoint, connection)
                    with trio.fail_after(ANSWER_SECONDS):  # the node may be busy with other clients
                        read_hello(self.endpoint, await reader.receive())
                        request = {"id": 1, "method": method, "params": params}
                        await connection.send_all(encode_frame(request))
            except trio.TooSlowError:
                raise unavailable(self.endpoint, "the node is not responding", "hung") from None
            except trio.BrokenResourceError:
                raise unavailable(self.endpoint, "the node closed the connection", "lost") from None
            yield Asking(reader.receive)

    async def _connected(self, path: str) -> trio.SocketStream:
        try:
            with trio.fail_after(CONNECT_SECONDS):
                return await trio.open_unix_socket(path)
        except OSError as error:
            raise unreachable(self.endpoint, path, error) from None
        except trio.TooSlowError:
            raise unavailable(self.endpoint, "the node is not responding", "hung") from None

    @contextmanager
    def _thread(self, method: str, params: Message) -> Iterator[Callable[[], Awaitable[Message]]]:
        send, frames = trio.open_memory_channel[Message | Exception](16)
        token = trio.lowlevel.current_trio_token()

        def tell(frame: Message | Exception) -> None:
            trio.from_thread.run(send.send, frame, trio_token=token)

        def ask() -> None:
            try:
                with Client(self.endpoint) as client, closing(client.stream(method, **params)) as events:
                    try:
                        while True:
                            tell({"event": next(events)})
                    except StopIteration as stop:
                        tell({"result": stop.value})
            except _GONE:
                return
            except Exception as error:
                with suppress(*_GONE):
                    tell(error)

        async def receive() -> Message:
            if isinstance(frame := await frames.receive(), Exception):
                raise frame
            return frame

        with frames:
            threading.Thread(target=ask, daemon=True).start()
            yield receive


class _Lines:
    """Reads control messages from a trio socket stream."""

    def __init__(self, endpoint: Endpoint, stream: trio.SocketStream) -> None:
        self._decoder, self._stream = FrameDecoder(endpoint), stream

    async def receive(self) -> Message:
        """Return the next message. Raises UnavailableError at end of stream."""
        while (message := self._decoder.next_frame()) is None:
            try:
                chunk = await self._stream.receive_some(1 << 16)
            except trio.BrokenResourceError:
                chunk = b""
            self._decoder.feed(chunk)
        return message
