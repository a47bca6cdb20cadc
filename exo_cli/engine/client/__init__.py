"""The blocking client for a node's control API.

A local node is reached over its Unix socket with the standard library alone. A node at HOST:PORT is reached over the
peer transport, which is imported on demand. No wait is unbounded: connecting times out after 2 s, calls have a
deadline, and an idle stream triggers a liveness probe.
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
    """A control connection that exchanges newline-delimited JSON over a Unix socket."""

    def __init__(self, endpoint: Endpoint, path: str) -> None:
        """Connect and read the node's hello message."""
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
        """Send a request, yield its events and return its result. Late responses to canceled requests are skipped."""
        self._last_id += 1
        request_id, finished = self._last_id, False
        deadline = None if deadline_seconds is None else time.monotonic() + deadline_seconds
        self._send({"id": request_id, "method": method, "params": params})
        try:
            while True:
                message = self._receive(deadline)
                if message.get("id") != request_id:
                    continue
                if "event" in message:
                    yield message["event"]
                    if deadline is not None and time.monotonic() > deadline:
                        raise unavailable(self._endpoint, "the request timed out", "hung")
                    continue
                finished = True
                if "error" in message:
                    raise error_of(message["error"])
                return cast("Message", message.get("result") or {})
        finally:
            if not finished:
                with suppress(ExoError):
                    self._send({"id": request_id, "cancel": True})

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
            raise unavailable(self._endpoint, "the node is not reading requests", "hung") from None
        except OSError:
            raise unavailable(self._endpoint, "the node closed the connection", "lost") from None

    def _receive(self, end: float | None) -> Message:
        """Return the next message before the monotonic `deadline`, probing the node's liveness while it is idle."""
        while (message := self._decoder.next_frame()) is None:
            self._decoder.feed(self._read(end))
        return message

    def _read(self, end: float | None) -> bytes:
        while True:
            remaining = math.inf if end is None else end - time.monotonic()
            if remaining <= 0:
                raise unavailable(self._endpoint, "the node is not responding", "hung")
            try:
                self._socket.settimeout(min(remaining, SILENCE_SECONDS))
                return self._socket.recv(1 << 16)
            except TimeoutError:
                if self.hello and remaining > SILENCE_SECONDS:
                    LocalLink(self._endpoint, self._path).close()
            except OSError:
                return b""


class Link(Protocol):
    """A local or remote connection on which each request produces events and then a result."""

    hello: Message

    def ask(self, method: str, params: Message, deadline_seconds: float | None) -> Answering:
        """Send a request, yield its events and return its result. Closing the generator cancels the request."""
        ...

    def close(self) -> None:
        """Close the connection, canceling its outstanding requests."""
        ...


class Client:
    """A blocking RPC client connected to one node."""

    def __init__(self, endpoint: Endpoint) -> None:
        """Connect to the node at `endpoint`.

        Raises:
            UnavailableError: the node is absent or unresponsive; see `details["reason"]`.
        """
        self.endpoint = endpoint
        self._link = _link(endpoint)

    @property
    def hello(self) -> Message:
        """The node's handshake message: its ID, name, version, PID and whether it is a solo node."""
        return self._link.hello

    def call(self, method: str, /, *, deadline_seconds: float = ANSWER_SECONDS, **params: Any) -> Message:
        """Call a short-running method and return its result, discarding any events."""
        events = self._link.ask(method, params, deadline_seconds)
        while True:
            try:
                next(events)
            except StopIteration as stop:
                return cast("Message", stop.value)

    def stream(self, method: str, /, *, deadline_seconds: float | None = None, **params: Any) -> Answering:
        """Call a streaming method, yield its events and return its result. Closing the generator cancels it.

        Raises:
            WaitTimeoutError: the call did not finish within `deadline_seconds`.
        """
        try:
            return (yield from self._link.ask(method, params, deadline_seconds))
        except UnavailableError as error:
            if deadline_seconds is None or error.details.get("reason") != "hung":
                raise
            raise WaitTimeoutError(f"timed out after {deadline_seconds:g} s", "exo runners") from None

    def renew(self) -> None:
        """Open a new connection, then close the old one, canceling its requests."""
        new, old = _link(self.endpoint), self._link
        self._link = new
        old.close()

    def close(self) -> None:
        """Close the connection."""
        self._link.close()

    def __enter__(self) -> "Client":
        """Return the connected client."""
        return self

    def __exit__(self, *_: object) -> None:
        """Close the connection."""
        self.close()


def _link(endpoint: Endpoint) -> Link:
    if (path := endpoint.socket_path) is not None:
        return LocalLink(endpoint, path)
    from exo_cli.engine.client.remote import RemoteLink

    return RemoteLink(endpoint)
