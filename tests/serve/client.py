"""A client for tests that can do what no library does: send byte by byte, leave in the middle, read nothing."""

import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial
from queue import Queue
from threading import Thread
from typing import Any

import h11
import trio

from exo_serve.context import ServerContext
from exo_serve.server import serve

CHAT = "/v1/chat/completions"
ANSWER_SECONDS = 30
HI = [{"role": "user", "content": "hi"}]
MODELS = {"items": [{"model": "org/m", "presets": ["m"], "status": "ready", "context_tokens": 4096}]}


@dataclass(frozen=True)
class Answer:
    """A whole answer."""

    status: int
    headers: dict[str, str]
    data: bytes

    @property
    def body(self) -> Any:
        """As JSON."""
        return json.loads(self.data)

    @property
    def error(self) -> dict[str, Any]:
        """The error that it is, in OpenAI's words."""
        assert self.status >= 400, self
        return self.body["error"]

    @property
    def events(self) -> list[Any]:
        """What a stream said: comments as text, events as JSON; that the mark ends it is checked."""
        assert self.status == 200, self
        return events_in(self.data)


def events_in(data: bytes) -> list[Any]:
    """The events of a whole stream."""
    *events, rest = data.decode().split("\n\n")
    assert rest == "", "an event was cut"
    assert events.pop() == "data: [DONE]", "a stream has its mark at its end"
    assert "data: [DONE]" not in events, "and nowhere else"
    return [event if event.startswith(":") else json.loads(event.removeprefix("data: ")) for event in events]


def text_in(events: list[Any], choice: int = 0) -> str:
    """The text of one choice."""
    choices = [each for event in events if isinstance(event, dict) for each in event.get("choices", ())]
    return "".join(each["delta"].get("content", "") for each in choices if each["index"] == choice)


class Connection:
    """One connection to a server."""

    def __init__(self, stream: trio.SocketStream) -> None:
        """Connected."""
        self.stream = stream
        self.chunk_bytes = 1 << 16
        self._wire = h11.Connection(h11.CLIENT)

    async def ask(self, method: str, path: str, body: object = None, **headers: str) -> None:
        """Send a request; `body` is JSON, `_` in the name of a header is a hyphen."""
        await self.send(method, path, b"" if body is None else json.dumps(body).encode(), **headers)

    async def send(self, method: str, path: str, data: bytes, **headers: str) -> None:
        """Send a request with any body."""
        named = {"host": "localhost", "content-length": str(len(data))}
        named |= {name.replace("_", "-"): value for name, value in headers.items()}
        written = [(name, value.encode("latin-1")) for name, value in named.items()]
        request = h11.Request(method=method, target=path, headers=written)
        parts = [self._wire.send(request), self._wire.send(h11.Data(data=data)), self._wire.send(h11.EndOfMessage())]
        await self.stream.send_all(b"".join(part or b"" for part in parts))

    async def next(self) -> h11.Event:
        """What comes next of the answer."""
        while (event := self._wire.next_event()) is h11.NEED_DATA:
            self._wire.receive_data(await self.stream.receive_some(self.chunk_bytes))
        assert isinstance(event, h11.Event)
        return event

    async def answer(self) -> Answer:
        """The whole answer, or what is left of it. The connection is ready for another question."""
        status, headers, data = 200, dict[str, str](), b""
        while not isinstance(event := await self.next(), h11.EndOfMessage):
            if isinstance(event, h11.Response):
                status = event.status_code
                headers = {name.decode(): value.decode("latin-1") for name, value in event.headers}
            elif isinstance(event, h11.Data):
                data += event.data
        if self._wire.our_state is h11.DONE and self._wire.their_state is h11.DONE:
            self._wire.start_next_cycle()
        return Answer(status, headers, data)

    async def wait_says(self, text: str) -> None:
        """Read until this text has come."""
        said = b""
        while text.encode() not in said:
            event = await self.next()
            assert not isinstance(event, h11.EndOfMessage), said
            said += event.data if isinstance(event, h11.Data) else b""


class Served:
    """A server that runs in this process."""

    def __init__(self, port: int, stop: Callable[[], None], wait_ended: Callable[[], Awaitable[None]]) -> None:
        """It listens on loopback."""
        self.port, self.stop, self.wait_ended = port, stop, wait_ended

    @classmethod
    async def begin(cls, desk: ServerContext, nursery: trio.Nursery) -> "Served":
        """Start one on a free port."""
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        stopping, ended = trio.Event(), trio.Event()

        async def run() -> None:
            await serve(desk, listeners, stopping)
            ended.set()

        nursery.start_soon(run)
        return cls(listeners[0].socket.getsockname()[1], stopping.set, ended.wait)

    @property
    def url(self) -> str:
        """What clients are given."""
        return f"http://127.0.0.1:{self.port}/v1"

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[Connection]:
        """A connection."""
        async with await trio.open_tcp_stream("127.0.0.1", self.port) as stream:
            yield Connection(stream)

    async def ask(self, method: str, path: str, body: object = None, **headers: str) -> Answer:
        """One question on a connection of its own."""
        with trio.fail_after(ANSWER_SECONDS):
            async with self.connected() as connection:
                await connection.ask(method, path, body, **headers)
                return await connection.answer()

    async def chat(self, **fields: object) -> Answer:
        """A chat."""
        return await self.ask("POST", CHAT, {"model": "m", "messages": HI, **fields})


@contextmanager
def in_thread(desk: ServerContext) -> Iterator[str]:
    """A server in a thread of its own, for clients that block; its URL."""
    begun: Queue[tuple[str, Callable[[], None]]] = Queue()

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            served = await Served.begin(desk, nursery)
            token = trio.lowlevel.current_trio_token()
            begun.put((served.url, partial(token.run_sync_soon, served.stop)))

    thread = Thread(target=trio.run, args=(main,))
    thread.start()
    url, stop = begun.get(timeout=10)
    try:
        yield url
    finally:
        stop()
        thread.join(10)
    assert not thread.is_alive()
