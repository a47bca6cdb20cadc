"""A low-level HTTP test client that can send single bytes, disconnect mid-stream or stop reading."""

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

CHAT_PATH = "/v1/chat/completions"
RESPONSE_TIMEOUT_SECONDS = 30
MESSAGES = [{"role": "user", "content": "hi"}]
MODELS = {"items": [{"model": "org/m", "presets": ["m"], "status": "ready", "context_tokens": 4096}]}
MODEL_INFO = {
    "item": {
        "capabilities": ["completion", "insert"],
        "storage_bytes": 900,
        "parameters": 1_710_000_000,
        "bits": 4,
        "family": "llama",
    }
}


class _AnyDigest:
    __hash__ = None

    def __eq__(self, other: object) -> bool:
        return isinstance(other, str) and len(bytes.fromhex(other)) == 8


SERVER_IDENTITY = {"client": "exo serve", "account_id": None, "user_id": _AnyDigest()}


@dataclass(frozen=True)
class Response:
    """A complete HTTP response."""

    status: int
    headers: dict[str, str]
    data: bytes

    @property
    def body(self) -> Any:
        """The body parsed as JSON."""
        return json.loads(self.data)

    @property
    def error(self) -> dict[str, Any]:
        """The OpenAI error object."""
        assert self.status >= 400, self
        return self.body["error"]

    @property
    def events(self) -> list[Any]:
        """The body parsed as server-sent events."""
        assert self.status == 200, self
        return parse_sse(self.data)


def parse_sse(data: bytes) -> list[Any]:
    """Parse a stream that ends with [DONE]. Return comments as text and events as parsed JSON."""
    *events, rest = data.decode().split("\n\n")
    assert rest == "", "truncated event"
    assert events.pop() == "data: [DONE]", "the stream must end with [DONE]"
    assert "data: [DONE]" not in events, "[DONE] must appear only once"
    while events and events[-1].startswith(":"):  # tests that shorten the interval can get these after the result
        events.pop()
    return [event if event.startswith(":") else json.loads(event.removeprefix("data: ")) for event in events]


def join_deltas(events: list[Any], choice: int = 0) -> str:
    """Concatenate the content deltas of one choice."""
    choices = [item for event in events if isinstance(event, dict) for item in event.get("choices", ())]
    return "".join(item["delta"].get("content", "") for item in choices if item["index"] == choice)


class Connection:
    """One connection to a server."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self.stream = stream
        self.chunk_bytes = 1 << 16
        self._http = h11.Connection(h11.CLIENT)

    async def request(self, method: str, path: str, body: object = None, **headers: str) -> None:
        """Send a request with a JSON body. Underscores in header names become hyphens."""
        await self.send(method, path, b"" if body is None else json.dumps(body).encode(), **headers)

    async def send(self, method: str, path: str, data: bytes, **headers: str) -> None:
        """Send a request with a raw body."""
        all_headers = {"host": "localhost", "content-length": str(len(data))}
        all_headers |= {name.replace("_", "-"): value for name, value in headers.items()}
        encoded_headers = [(name, value.encode("latin-1")) for name, value in all_headers.items()]
        request = h11.Request(method=method, target=path, headers=encoded_headers)
        parts = [self._http.send(request), self._http.send(h11.Data(data=data)), self._http.send(h11.EndOfMessage())]
        await self.stream.send_all(b"".join(part or b"" for part in parts))

    async def next(self) -> h11.Event:
        """Return the next h11 event of the response."""
        while (event := self._http.next_event()) is h11.NEED_DATA:
            self._http.receive_data(await self.stream.receive_some(self.chunk_bytes))
        assert isinstance(event, h11.Event)
        return event

    async def read_response(self) -> Response:
        """Read the rest of the response and prepare the connection for reuse."""
        status, headers, data = 200, dict[str, str](), b""
        while not isinstance(event := await self.next(), h11.EndOfMessage):
            if isinstance(event, h11.Response):
                status = event.status_code
                headers = {name.decode(): value.decode("latin-1") for name, value in event.headers}
            elif isinstance(event, h11.Data):
                data += event.data
        if self._http.our_state is h11.DONE and self._http.their_state is h11.DONE:
            self._http.start_next_cycle()
        return Response(status, headers, data)

    async def read_until(self, text: str) -> None:
        """Read the response body until it contains `text`."""
        received = b""
        while text.encode() not in received:
            event = await self.next()
            assert not isinstance(event, h11.EndOfMessage), received
            received += event.data if isinstance(event, h11.Data) else b""


class ServerHandle:
    """A handle for sending requests to a loopback server and stopping it."""

    def __init__(self, port: int, stop: Callable[[], None], wait_stopped: Callable[[], Awaitable[None]]) -> None:
        self.port, self.stop, self.wait_stopped = port, stop, wait_stopped

    @classmethod
    async def start(cls, context: ServerContext, nursery: trio.Nursery) -> ServerHandle:
        """Start an in-process server on a free port."""
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        stopping, stopped = trio.Event(), trio.Event()

        async def run() -> None:
            await serve(context, listeners, stopping)
            stopped.set()

        nursery.start_soon(run)
        return cls(listeners[0].socket.getsockname()[1], stopping.set, stopped.wait)

    @property
    def url(self) -> str:
        """The base URL for OpenAI clients."""
        return f"http://127.0.0.1:{self.port}/v1"

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[Connection]:
        async with await trio.open_tcp_stream("127.0.0.1", self.port) as stream:
            yield Connection(stream)

    async def request(self, method: str, path: str, body: object = None, **headers: str) -> Response:
        """Send one request on a new connection and return the response."""
        with trio.fail_after(RESPONSE_TIMEOUT_SECONDS):
            async with self.connect() as connection:
                await connection.request(method, path, body, **headers)
                return await connection.read_response()

    async def chat(self, **fields: object) -> Response:
        """Send a chat completion request."""
        return await self.request("POST", CHAT_PATH, {"model": "m", "messages": MESSAGES, **fields})


@contextmanager
def serve_in_thread(context: ServerContext) -> Iterator[str]:
    """Run a server in a background thread for blocking clients, and yield its URL."""
    started: Queue[tuple[str, Callable[[], None]]] = Queue()

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            api = await ServerHandle.start(context, nursery)
            token = trio.lowlevel.current_trio_token()
            started.put((api.url, partial(token.run_sync_soon, api.stop)))

    thread = Thread(target=trio.run, args=(main,))
    thread.start()
    url, stop = started.get(timeout=60)
    try:
        yield url
    finally:
        stop()
        thread.join(60)
    assert not thread.is_alive()
