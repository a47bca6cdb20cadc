"""The blocking client for a node's control API.

A local node is reached over its Unix socket with the standard library alone. A node at HOST:PORT is reached over the
peer transport, which is imported on demand. No wait is unbounded: the handshake and calls have a deadline, and an
idle stream triggers a liveness probe.
"""

import math
import socket
import time
from collections.abc import Callable, Generator
from contextlib import closing, suppress
from typing import Any, Protocol, cast, overload

from exo_cli.engine.client.endpoint import (
    CONNECT_TIMEOUT_SECONDS,
    IDLE_PROBE_SECONDS,
    RESPONSE_TIMEOUT_SECONDS,
    Endpoint,
    FrameDecoder,
    ResponseStream,
    connect_error,
    decode_error,
    default_deadline,
    encode_frame,
    find_node_pid,
    parse_hello,
    unavailable_error,
)
from exo_cli.engine.client.version_check import require_same_version
from exo_cli.engine.client.wait_subjects import announce_waits
from exo_cli.engine.core.errors import ExoError, UnavailableError, WaitTimeoutError
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.rpc.keywords import build_request
from exo_cli.engine.core.protocol.rpc.request import Request
from exo_cli.engine.system.process_status import is_suspended
from exo_cli.engine.system.waits import waiting_for


class LocalConnection:
    """A control connection that exchanges newline-delimited JSON over a Unix socket."""

    def __init__(self, endpoint: Endpoint, path: str, handshake_seconds: float = RESPONSE_TIMEOUT_SECONDS) -> None:
        """Connect and read the node's hello message."""
        self._endpoint = endpoint
        self._path = path
        self._decoder = FrameDecoder(endpoint)
        self._last_id = 0
        self.hello: rpc.Hello = {}
        self._socket = self._connect()
        try:
            self.hello = parse_hello(endpoint, self._receive(time.monotonic() + handshake_seconds))
        except BaseException:
            self._socket.close()
            raise

    def request(self, method: str, params: JsonObject, deadline_seconds: float | None) -> ResponseStream:
        """Send a request, yield its events and return its result. Late responses to canceled requests are skipped."""
        self._last_id += 1
        request_id = self._last_id
        finished = False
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
                        raise unavailable_error(self._endpoint, "the request timed out", "hung")
                    continue
                finished = True
                if "error" in message:
                    raise decode_error(message["error"])
                return cast("JsonObject", message.get("result") or {})
        finally:
            if not finished:  # The caller left early or the request failed, so cancel it on the node.
                with suppress(ExoError):
                    self._send({"id": request_id, "cancel": True})

    def close(self) -> None:
        self._socket.close()

    def _connect(self) -> socket.socket:
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            connection.settimeout(CONNECT_TIMEOUT_SECONDS)
            connection.connect(self._path)
        except OSError as error:
            connection.close()
            raise connect_error(self._endpoint, self._path, error) from None
        return connection

    def _send(self, message: JsonObject) -> None:
        try:
            self._socket.settimeout(RESPONSE_TIMEOUT_SECONDS)
            self._socket.sendall(encode_frame(message))
        except TimeoutError:
            raise unavailable_error(self._endpoint, "the node is not reading requests", "hung") from None
        except OSError:
            raise unavailable_error(self._endpoint, "the node closed the connection", "lost") from None

    def _receive(self, deadline: float | None) -> JsonObject:
        """Return the next message before the monotonic `deadline`, probing the node's liveness while it is idle."""
        while (message := self._decoder.next_frame()) is None:
            self._decoder.feed(self._read_chunk(deadline))
        return message

    def _read_chunk(self, deadline: float | None) -> bytes:
        """Return the next bytes, or b"" if the connection has ended. Raises UnavailableError if the node hangs."""
        probe_interval = IDLE_PROBE_SECONDS if self.hello else CONNECT_TIMEOUT_SECONDS
        while True:
            remaining = math.inf if deadline is None else deadline - time.monotonic()
            if remaining <= 0:
                raise unavailable_error(self._endpoint, "the node is not responding", "hung")
            try:
                self._socket.settimeout(min(remaining, probe_interval))
                return self._socket.recv(1 << 16)
            except TimeoutError:
                remaining -= probe_interval
                if self.hello and remaining > 0:  # A new handshake raises if the node is hung or gone.
                    LocalConnection(self._endpoint, self._path, min(remaining, RESPONSE_TIMEOUT_SECONDS)).close()
                elif (pid := find_node_pid(self._endpoint)) is not None and is_suspended(pid):
                    raise unavailable_error(self._endpoint, "the node is not responding", "hung") from None
            except OSError:
                return b""


class ControlConnection(Protocol):
    """A local or remote connection on which each request produces events and then a result."""

    hello: rpc.Hello

    def request(self, method: str, params: JsonObject, deadline_seconds: float | None) -> ResponseStream:
        """Send a request, yield its events and return its result. Closing the generator cancels the request."""

    def close(self) -> None:
        """Close the connection, canceling its outstanding requests."""


class Client:
    """A blocking RPC client connected to one node."""

    def __init__(
        self, endpoint: Endpoint, *, handshake_seconds: float = RESPONSE_TIMEOUT_SECONDS, any_version: bool = False
    ) -> None:
        """Connect to the node at `endpoint`. A caller that polls until a deadline should shorten `handshake_seconds`.

        A request to a node of another version raises ConflictError, unless an upgrade needs it or `any_version` is set.

        Raises:
            UnavailableError: the node is absent or unresponsive; see `details["reason"]`.
        """
        self.endpoint = endpoint
        self._any_version = any_version
        self._connection = _open_connection(endpoint, handshake_seconds)

    @property
    def hello(self) -> rpc.Hello:
        """The node's handshake message: its ID, name, version, PID and whether it runs on demand."""
        return self._connection.hello

    def list_default_instances(self) -> list[rpc.Instance]:
        """Return the instances among which a command without a model may choose: all but any leftovers."""
        leftover_ids = self.hello["on_demand"]["leftover_ids"] if "on_demand" in self.hello else []
        return [item for item in self.call(rpc.instances())["items"] if item["instance_id"] not in leftover_ids]

    @overload
    def call[ResultT](self, method: Request[ResultT, Any], /, *, deadline_seconds: float = ...) -> ResultT: ...
    @overload
    def call(self, method: str, /, *, deadline_seconds: float = ..., **params: Any) -> JsonObject: ...
    def call(self, method: Any, /, *, deadline_seconds: float | None = None, **params: Any) -> Any:
        """Send a short-running request, such as `rpc.nodes()`, and return its result, discarding any events.

        A method name with keyword parameters works too, without type checking.
        """
        request = build_request(method, params)
        if deadline_seconds is None:
            deadline_seconds = default_deadline(request.method.name)
        return consume_stream(self._send(request, deadline_seconds), lambda _event: None)

    @overload
    def stream[ResultT, EventT](
        self, method: Request[ResultT, EventT], /, *, deadline_seconds: float | None = ...
    ) -> Generator[EventT, None, ResultT]: ...
    @overload
    def stream(self, method: str, /, *, deadline_seconds: float | None = ..., **params: Any) -> ResponseStream: ...
    def stream(
        self, method: Any, /, *, deadline_seconds: float | None = None, **params: Any
    ) -> Generator[Any, None, Any]:
        """Call a streaming method, yield its events and return its result. Closing the generator cancels it.

        Raises:
            WaitTimeoutError: the call did not finish within `deadline_seconds`.
        """
        try:
            return (yield from self._send(build_request(method, params), deadline_seconds))
        except UnavailableError as error:
            if deadline_seconds is None or error.details.get("reason") != "hung":
                raise
            raise WaitTimeoutError(f"timed out after {deadline_seconds:g} s", "exo runners") from None

    def _send(self, request: Request[Any, Any], deadline_seconds: float | None) -> Generator[Any, None, Any]:
        if not self._any_version:
            require_same_version(self.endpoint, self.hello, request.method.name)
        events = self._connection.request(request.method.name, request.params, deadline_seconds)
        return (yield from announce_waits(events, request.method))

    def reconnect(self, *, handshake_seconds: float = RESPONSE_TIMEOUT_SECONDS) -> None:
        """Open a new connection, then close the old one, canceling its requests."""
        new = _open_connection(self.endpoint, handshake_seconds)
        old = self._connection
        self._connection = new
        old.close()

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def consume_stream[EventT, ResultT](
    stream: Generator[EventT, None, ResultT], on_event: Callable[[EventT], object]
) -> ResultT:
    """Pass each event of a stream to `on_event` and return the result. An exception cancels the request."""
    with closing(stream):
        while True:
            try:
                event = next(stream)
            except StopIteration as stop:
                return cast("ResultT", stop.value)
            on_event(event)


@waiting_for("a connection to the node")
def _open_connection(endpoint: Endpoint, handshake_seconds: float) -> ControlConnection:
    """Connect over the Unix socket of a local endpoint, or over the peer transport for HOST:PORT."""
    if (path := endpoint.socket_path) is not None:
        return LocalConnection(endpoint, path, handshake_seconds)
    from exo_cli.engine.client.remote import RemoteConnection

    return RemoteConnection(endpoint, handshake_seconds)
