"""What commands hold: one connection to a node's control surface. Blocking, standard library only.

Asks with `call`, follows with `stream`. A node on this machine is reached through its socket; one at HOST:PORT through
the route between nodes, which is imported only then. Every wait has an end: connecting takes at most 2 s, a plain
answer has a deadline, and a stream that falls silent is checked by greeting the node anew.

The way to a node on this machine: lines of JSON over its unix socket.
"""

import math
import socket
import time
from contextlib import suppress
from typing import Any, Protocol, cast

from exo_cli.engine.client.endpoint import (
    ANSWER_SECONDS,
    CONNECT_SECONDS,
    SILENCE_SECONDS,
    Answering,
    Endpoint,
    FrameDecoder,
    Message,
    encode_frame,
    error_of,
    read_hello,
    unavailable,
    unreachable,
)
from exo_cli.engine.core.errors import ExoError, UnavailableError, WaitTimeoutError


class LocalLink:
    """Lines of JSON over a unix socket."""

    def __init__(self, endpoint: Endpoint, path: str) -> None:
        """Connect and hear the greeting."""
        self._endpoint, self._path = endpoint, path
        self._decoder = FrameDecoder(endpoint)
        self._last_id = 0
        self.hello: Message = {}
        self._socket = self._connect()
        try:
            self.hello = self._greeting()
        except BaseException:
            self._socket.close()
            raise

    def ask(self, method: str, params: Message, deadline_seconds: float | None) -> Answering:
        """Ask under a new id; answers to earlier ids (cancelled ones) are passed over."""
        self._last_id += 1
        asked, over = self._last_id, False
        end = None if deadline_seconds is None else time.monotonic() + deadline_seconds
        self._send({"id": asked, "method": method, "params": params})
        try:
            while True:
                message = self._receive(end)
                if message.get("id") != asked:
                    continue
                if "event" in message:
                    yield message["event"]
                    if end is not None and time.monotonic() > end:
                        raise unavailable(self._endpoint, "the node does not come to an end", "hung")
                    continue
                over = True
                if "error" in message:
                    raise error_of(message["error"])
                return cast("Message", message.get("result") or {})
        finally:
            if not over:
                with suppress(ExoError):
                    self._send({"id": asked, "cancel": True})

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def _connect(self) -> socket.socket:
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            connection.settimeout(CONNECT_SECONDS)
            connection.connect(self._path)
        except OSError as error:
            connection.close()
            raise unreachable(self._endpoint, self._path, error) from None
        return connection

    def _greeting(self) -> Message:
        return read_hello(self._endpoint, self._receive(time.monotonic() + CONNECT_SECONDS))

    def _send(self, message: Message) -> None:
        try:
            self._socket.settimeout(ANSWER_SECONDS)
            self._socket.sendall(encode_frame(message))
        except TimeoutError:
            raise unavailable(self._endpoint, "the node does not take what is sent", "hung") from None
        except OSError:
            raise unavailable(self._endpoint, "the node ended the connection", "lost") from None

    def _receive(self, end: float | None) -> Message:
        """The next line. `end` (monotonic) is when an answer is overdue; on the way to it, silence is probed."""
        while (message := self._decoder.next_frame()) is None:
            self._decoder.feed(self._read(end))
        return message

    def _read(self, end: float | None) -> bytes:
        while True:
            left = math.inf if end is None else end - time.monotonic()
            if left <= 0:
                raise unavailable(self._endpoint, "the node does not answer", "hung")
            try:
                self._socket.settimeout(min(left, SILENCE_SECONDS))
                return self._socket.recv(1 << 16)
            except TimeoutError:
                if self.hello and left > SILENCE_SECONDS:
                    LocalLink(self._endpoint, self._path).close()
            except OSError:
                return b""


class Link(Protocol):
    """One way to a node: its greeting, and questions that are answered by events and a result."""

    hello: Message

    def ask(self, method: str, params: Message, deadline_seconds: float | None) -> Answering:
        """Ask, yield the events, return the result. Closed early, it cancels what was asked for."""
        ...

    def close(self) -> None:
        """Let go of the node; it cancels everything that was asked for here."""
        ...


class Client:
    """A connection to one node. `hello` is how it greeted: its id, name, version, pid, and whether it is solo."""

    def __init__(self, endpoint: Endpoint) -> None:
        """Connect.

        Raises:
            UnavailableError: nobody there, or nobody who answers; `details["reason"]` says which.
        """
        self.endpoint = endpoint
        self._link = _link(endpoint)

    @property
    def hello(self) -> Message:
        """The node's greeting."""
        return self._link.hello

    def call(self, method: str, /, *, deadline_seconds: float = ANSWER_SECONDS, **params: Any) -> Message:
        """Ask for something that is answered soon."""
        answering = self._link.ask(method, params, deadline_seconds)
        while True:
            try:
                next(answering)
            except StopIteration as end:
                return cast("Message", end.value)

    def stream(self, method: str, /, *, deadline_seconds: float | None = None, **params: Any) -> Answering:
        """Follow something: yields its events, returns its result. Closing the generator cancels it.

        Raises:
            WaitTimeoutError: it has not ended after `deadline_seconds`.
        """
        try:
            return (yield from self._link.ask(method, params, deadline_seconds))
        except UnavailableError as error:
            if deadline_seconds is None or error.details.get("reason") != "hung":
                raise
            raise WaitTimeoutError(f"it did not end within {deadline_seconds:g} s", "exo runners") from None

    def renew(self) -> None:
        """Connect anew, then let go of the old connection and of all that was asked for on it."""
        fresh, old = _link(self.endpoint), self._link
        self._link = fresh
        old.close()

    def close(self) -> None:
        """Let go of the node."""
        self._link.close()

    def __enter__(self) -> "Client":
        """Hold it for a block."""
        return self

    def __exit__(self, *_: object) -> None:
        """Let go at the block's end."""
        self.close()


def _link(endpoint: Endpoint) -> Link:
    if (path := endpoint.socket_path) is not None:
        return LocalLink(endpoint, path)
    from exo_cli.engine.client.remote import RemoteLink

    return RemoteLink(endpoint)
