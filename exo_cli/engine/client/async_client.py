"""The way to a node for a program on trio that asks for many things at once.

Each question has a connection of its own, so that whoever reads its answer slowly holds up nobody else, and closing it
is the cancel. A node at HOST:PORT is asked through the blocking client, in a thread for each question.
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

# Fewer than a node has room for: beyond that a system makes a connection that is none.
_CONNECTING = 64
_GONE = (trio.BrokenResourceError, trio.Cancelled, trio.RunFinishedError)


class Asking:
    """The events of one question, in order; `result` is there when they are over."""

    def __init__(self, receive: Callable[[], Awaitable[Message]]) -> None:
        """`receive` gives the node's frames: `{"event":...}`, then `{"result":...}` or `{"error":...}`."""
        self._receive = receive
        self.result: Message = {}

    def __aiter__(self) -> AsyncIterator[Message]:
        """Once."""
        return self

    async def __anext__(self) -> Message:
        """The next event. Raises the error that the node answered with."""
        frame = await self._receive()
        if "event" in frame:
            return cast("Message", frame["event"])
        if "error" in frame:
            raise error_of(frame["error"])
        self.result = frame.get("result") or {}
        raise StopAsyncIteration


class AsyncClient:
    """A node, wherever it is. It holds nothing open between questions."""

    def __init__(self, endpoint: Endpoint) -> None:
        """Nothing is connected yet."""
        self.endpoint = endpoint
        self._connecting = trio.CapacityLimiter(_CONNECTING)

    async def call(self, method: str, /, *, deadline_seconds: float = ANSWER_SECONDS, **params: Any) -> Message:
        """Ask for something that is answered soon.

        Raises:
            UnavailableError: there is no node, or no answer in time.
        """
        with trio.move_on_after(deadline_seconds):
            async with self.asking(method, **params) as events:
                async for _ in events:
                    pass
                return events.result
        raise unavailable(self.endpoint, "the node does not answer", "hung")

    @asynccontextmanager
    async def asking(self, method: str, /, **params: Any) -> AsyncIterator[Asking]:
        """Follow something; leaving the block cancels what has not ended. Raises UnavailableError."""
        path = self.endpoint.socket_path
        if path is None:
            with self._thread(method, params) as receive:
                yield Asking(receive)
            return
        async with AsyncExitStack() as stack:
            try:
                async with self._connecting:
                    stream = await stack.enter_async_context(await self._connected(path))
                    lines = _Lines(self.endpoint, stream)
                    with trio.fail_after(ANSWER_SECONDS):  # it may have a crowd to see to
                        read_hello(self.endpoint, await lines.receive())
                        asked = {"id": 1, "method": method, "params": params}
                        await stream.send_all(encode_frame(asked))
            except trio.TooSlowError:
                raise unavailable(self.endpoint, "the node does not answer", "hung") from None
            except trio.BrokenResourceError:
                raise unavailable(self.endpoint, "the node ended the connection", "lost") from None
            yield Asking(lines.receive)

    async def _connected(self, path: str) -> trio.SocketStream:
        try:
            with trio.fail_after(CONNECT_SECONDS):
                return await trio.open_unix_socket(path)
        except OSError as error:
            raise unreachable(self.endpoint, path, error) from None
        except trio.TooSlowError:
            raise unavailable(self.endpoint, "the node does not answer", "hung") from None

    @contextmanager
    def _thread(self, method: str, params: Message) -> Iterator[Callable[[], Awaitable[Message]]]:
        send, frames = trio.open_memory_channel[Message | Exception](16)
        token = trio.lowlevel.current_trio_token()

        def tell(frame: Message | Exception) -> None:
            trio.from_thread.run(send.send, frame, trio_token=token)

        def ask() -> None:
            try:
                with Client(self.endpoint) as client, closing(client.stream(method, **params)) as answering:
                    try:
                        while True:
                            tell({"event": next(answering)})
                    except StopIteration as end:
                        tell({"result": end.value})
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
    """What a node writes, line by line."""

    def __init__(self, endpoint: Endpoint, stream: trio.SocketStream) -> None:
        self._decoder, self._stream = FrameDecoder(endpoint), stream

    async def receive(self) -> Message:
        """The next line. Raises UnavailableError: there is none."""
        while (message := self._decoder.next_frame()) is None:
            try:
                chunk = await self._stream.receive_some(1 << 16)
            except trio.BrokenResourceError:
                chunk = b""
            self._decoder.feed(chunk)
        return message
