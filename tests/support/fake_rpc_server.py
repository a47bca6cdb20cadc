"""A fake node that speaks the control protocol and returns scripted responses.

An RPC method is a generator function that takes the request params, yields events, and returns a result or raises an
ExoError. To simulate a hung node, block in the method or omit the greeting.
"""

import contextlib
import json
import os
import socket
import threading
import time
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import Any

from exo_cli import __version__
from exo_cli.engine.core.errors import ExoError, UsageError

Message = dict[str, Any]
Method = Callable[[Message], Generator[Message, None, Message]]
ON_DEMAND: Message = {"on_demand": {"settings": {}, "leftover_ids": [], "is_separate": False}}
HELLO: Message = {
    "product": "exo-cli",
    "version": __version__,
    "control": 1,
    "node_id": "n-aaaaaaaaaaaa",
    "name": "fake",
    "pid": os.getpid(),
}


def reply_with(value: Message) -> Method:
    """Build an RPC method that returns `value` immediately."""

    def method(_params: Message) -> Generator[Message, None, Message]:
        return value
        yield {}

    return method


def fail_with(exception: ExoError) -> Method:
    """Build an RPC method that raises `exception`."""

    def method(_params: Message) -> Generator[Message, None, Message]:
        raise exception
        yield {}

    return method


def reply_with_events(*events: Message, outcome: Message | ExoError | None) -> Method:
    """Build an RPC method that streams `events`, then returns or raises `outcome`. None blocks forever."""

    def method(_params: Message) -> Generator[Message, None, Message]:
        yield from events
        if outcome is None:
            threading.Event().wait()
        if isinstance(outcome, ExoError):
            raise outcome
        return outcome or {}

    return method


STARTED: Message = {"type": "started", "task_id": "t-1", "instance_id": "i-abc", "model": "smollm2", "node_id": "n-a"}
CHAT_RESULT: Message = {
    "task_id": "t-1",
    "instance_id": "i-abc",
    "model": "smollm2",
    "finish_reason": "stop",
    "usage": {"prompt_tokens": 9, "cached_tokens": 4, "tokens": 3, "first_token_seconds": 0.5, "seconds": 1.5},
    "seed": 7,
}


def make_chunk_events(*texts: str) -> list[Message]:
    return [{"type": "chunk", "sequence": sequence, "text": text} for sequence, text in enumerate(texts)]


def reply_with_chat(*texts: str) -> Method:
    """Build a chat method that waits, starts, streams `texts` and succeeds."""
    return reply_with_events(
        {"type": "waiting", "text": "smollm2 is busy"},
        STARTED,
        *make_chunk_events(*texts),
        outcome={"item": CHAT_RESULT},
    )


TOOL_CALL_EVENT: Message = {
    "type": "call",
    "sequence": 3,
    "id": "c1",
    "name": "weather",
    "arguments": '{"city": "Rome"}',
}
TOOL_USE_EVENTS: list[Message] = [
    {"type": "reasoning", "sequence": 0, "text": "so"},
    *make_chunk_events("Let me", " see"),
    TOOL_CALL_EVENT,
]
"""A response with reasoning, text and a tool call."""
_PLACED = {"instance_id": "i-1", "model": "m", "capabilities": ["completion"]}
_DEFAULTS = {
    "instances": reply_with({"items": [_PLACED]}),
    "ensure": reply_with({"item": _PLACED | {"changed": "unchanged"}}),
}


class FakeNode:
    """A threaded control socket server. `requests` records every request and cancellation in order."""

    def __init__(self, path: Path, methods: dict[str, Method], hello: Message | None = HELLO) -> None:
        """Start listening. With `hello=None`, accept connections but never respond."""
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.methods, self.hello = methods, hello
        self.requests: list[Message] = []
        self.connections = self._active_clients = 0
        self.path = path
        self.hello_delay_seconds = 0.0
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(os.fspath(path))
        self._listener.listen()
        self._sockets: list[socket.socket] = []
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        """Close the listener and all connections, as an exiting node does."""
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self.path.unlink(missing_ok=True)
        for connection in self._sockets:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def wait_for_frame(self, frame: Message, seconds: float = 60) -> None:
        deadline = time.monotonic() + seconds
        while frame not in self.requests:
            assert time.monotonic() < deadline, self.requests
            time.sleep(0.01)

    def wait_for_requests(self, count: int, seconds: float = 60) -> None:
        """Wait until `count` requests have arrived, not counting cancellations."""
        deadline = time.monotonic() + seconds
        while sum("method" in frame for frame in self.requests) < count:
            assert time.monotonic() < deadline, self.requests
            time.sleep(0.01)

    def wait_for_disconnect(self, seconds: float = 60, remaining: int = 0) -> None:
        """Wait until at most `remaining` clients are connected."""
        deadline = time.monotonic() + seconds
        while self._active_clients > remaining:
            assert time.monotonic() < deadline, f"{self._active_clients} clients are still connected"
            time.sleep(0.01)

    def __enter__(self) -> FakeNode:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, _ = self._listener.accept()
                self._sockets.append(connection)
                self.connections += 1
                threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        with contextlib.suppress(OSError), self._track_client(), connection, connection.makefile("rb") as lines:
            if self.hello is None:
                threading.Event().wait()
            threading.Event().wait(self.hello_delay_seconds)
            self._send(connection, {"hello": self.hello})
            for line in lines:
                frame = json.loads(line)
                # On a terminal, `exo chat` first asks what is placed and looks for a preset. Most tests ignore that.
                if frame.get("method") not in {*_DEFAULTS, "models"} or self._find_method(frame["method"]):
                    self.requests.append(frame)
                if "method" in frame:
                    threading.Thread(target=self._handle_request, args=(connection, frame), daemon=True).start()

    @contextlib.contextmanager
    def _track_client(self) -> Iterator[None]:
        self._active_clients += 1
        try:
            yield
        finally:
            self._active_clients -= 1

    def _find_method(self, name: str) -> Method | None:
        with contextlib.suppress(KeyError):  # `methods` may be a defaultdict.
            return self.methods[name]
        return None

    def _handle_request(self, connection: socket.socket, frame: Message) -> None:
        with contextlib.suppress(OSError):
            default = _DEFAULTS.get(frame["method"], fail_with(UsageError("unknown method")))
            events = (self._find_method(frame["method"]) or default)(frame.get("params") or {})
            try:
                while True:
                    self._send(connection, {"id": frame["id"], "event": next(events)})
            except StopIteration as stop:
                self._send(connection, {"id": frame["id"], "result": stop.value})
            except ExoError as exception:
                payload = {
                    "code": exception.code,
                    "message": exception.message,
                    "hints": list(exception.hints),
                    "exit": int(exception.exit_code),
                    "details": exception.details,
                }
                self._send(connection, {"id": frame["id"], "error": payload})

    @staticmethod
    def _send(connection: socket.socket, frame: Message) -> None:
        connection.sendall(json.dumps(frame).encode() + b"\n")
