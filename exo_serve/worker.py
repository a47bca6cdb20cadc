"""Run an ASGI application on the connection handler of Hypercorn's trio worker.

`hypercorn.trio.serve` cannot take a connection subclass, and Hypercorn 0.19 needs one:

- Writes have no timeout and cannot be canceled, so a client that stops reading blocks shutdown.
- A connection that the client closed keeps its file descriptor until the keep-alive timeout.
- Closing with unread input resets the connection, which can discard an early error response.
- A connection stays open after a response that is unfinished, or that came before the end of its request.
- A client that has stopped sending gets no response.
- Idle connections can take every file descriptor.
"""

import logging
import os
import resource
import socket
import ssl
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import h11
import trio
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config
from hypercorn.events import Closed, Event, RawData, Updated
from hypercorn.protocol.h11 import H11Protocol
from hypercorn.protocol.http_stream import HTTPStream
from hypercorn.trio.task_group import TaskGroup
from hypercorn.trio.tcp_server import TCPServer
from hypercorn.trio.worker_context import WorkerContext
from hypercorn.typing import ConnectionState
from starlette.types import ASGIApp

from exo_serve.http import ClientDisconnectedError
from exo_serve.peer import Peer

if TYPE_CHECKING:
    from hypercorn.protocol import ProtocolWrapper
    from hypercorn.typing import ASGIFramework

MAX_HEADER_BYTES = 64 << 10
MAX_CONNECTIONS = 1024
_SPARE_DESCRIPTORS = 32
IDLE_TIMEOUT_SECONDS, WRITE_TIMEOUT_SECONDS, LINGER_SECONDS = 75.0, 60.0, 2.0
_TLS_HANDSHAKE = b"\x16"
_LOG = logging.getLogger(__name__)


async def serve_app(
    app: ASGIApp,
    listeners: list[trio.SocketListener],
    stopping: trio.Event,
    create_tls_context: Callable[[str], ssl.SSLContext] | None = None,
) -> None:
    """Serve until `stopping` is set, then close idle connections and wait for in-flight requests."""
    config = Config()
    config.errorlog = _LOG
    config.h11_max_incomplete_size = MAX_HEADER_BYTES
    config.keep_alive_timeout = IDLE_TIMEOUT_SECONDS
    config.keep_alive_max_requests = sys.maxsize
    config.include_date_header = config.include_server_header = False
    wrapper = ASGIWrapper(cast("ASGIFramework", app))
    context = WorkerContext(max_requests=None)
    connections = dict[_Connection, trio.CancelScope]()
    max_connections = MAX_CONNECTIONS
    max_descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if max_descriptors != resource.RLIM_INFINITY:  # A request also needs a connection to the node.
        max_connections = min(max_connections, (max_descriptors - _SPARE_DESCRIPTORS) // 2)

    async def serve_connection(stream: trio.SocketStream) -> None:
        connection = _Connection(wrapper, config, context, {"peer": Peer(stream.socket)}, stream)
        scope = connections[connection] = trio.CancelScope()
        if len(connections) > max_connections:  # If all the others are being answered, this closes the new one.
            idle = [each for each in connections if not each.has_request and each is not connection]
            unread = [each for each in connections if each.send_lock.locked()]
            evicted = min(idle or unread, key=lambda each: each.active_at, default=connection)
            connections.pop(evicted).cancel()
        try:
            with scope:
                if create_tls_context is not None:
                    await connection.start_tls(create_tls_context)
                await connection.run()
        except* ClientDisconnectedError:
            pass
        except* Exception:
            _LOG.exception("connection failed")
        finally:
            connections.pop(connection, None)

    # Connections run in the outer nursery, so that they outlive the listeners.
    async with trio.open_nursery() as clients:
        async with trio.open_nursery() as acceptors:
            acceptors.start_soon(partial(trio.serve_listeners, serve_connection, listeners, handler_nursery=clients))
            await stopping.wait()
            acceptors.cancel_scope.cancel()
        await context.terminated.set()  # This makes Hypercorn close the idle connections.


class _Http1Protocol(H11Protocol):
    """HTTP/1 without upgrades to HTTP/2 or WebSocket, where the limits and timeouts would not apply."""

    async def handle(self, event: Event) -> None:
        """Tell the application when its input ends, but let it respond, as to a truncated body."""
        stream = self.stream
        if isinstance(event, Closed) and isinstance(stream, HTTPStream):
            self.stream = None
            await stream.app_put({"type": "http.disconnect"})
        else:
            await super().handle(event)

    async def _maybe_recycle(self) -> None:
        """Once the application has returned, await the next request if both messages were complete, or else close."""
        if self.stream is not None:
            return
        if self.connection.our_state is h11.DONE and self.connection.their_state is h11.DONE:
            await super()._maybe_recycle()
        else:
            await self.send(Closed())

    async def _check_protocol(self, event: h11.Request) -> None:
        """Ignore requests to switch to HTTP/2."""

    async def _create_stream(self, request: h11.Request) -> None:
        """Reject oversized or ambiguous headers, or else start the request without its Upgrade header."""
        headers = request.headers.raw_items()
        names = {name.lower() for name, _ in headers}
        header_bytes = len(request.target) + sum(len(name) + len(value) for name, value in headers)
        if header_bytes > MAX_HEADER_BYTES:  # h11 applies its size limit only while the headers are incomplete.
            await self._reject(431)
        elif names >= {b"content-length", b"transfer-encoding"}:
            # Prevent request smuggling: an upstream proxy may have honored the other header.
            await self._reject(400)
        else:
            if b"upgrade" in names:
                headers = [(name, value) for name, value in headers if name.lower() != b"upgrade"]
                request = h11.Request(
                    method=request.method, target=request.target, headers=headers, http_version=request.http_version
                )
            await super()._create_stream(request)

    async def _send_error_response(self, status_code: int) -> None:
        # The application reports a malformed body itself, in its API's error format.
        if self.stream is None:
            await super()._send_error_response(status_code)

    async def _reject(self, status: int) -> None:
        await self._send_error_response(status)
        await self.send(Closed())


class _Connection(TCPServer):
    """A Hypercorn connection with a write timeout and a lingering close."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._tcp_stream = cast("trio.SocketStream", self.stream)
        self._read_scope = trio.CancelScope()
        self._http: h11.Connection | None = None
        self.active_at = trio.current_time()
        """When the client last sent data, or a response ended."""

    @property
    def has_request(self) -> bool:
        """Whether a complete request is being answered."""
        return self._http is not None and self._http.their_state in {h11.DONE, h11.MUST_CLOSE}

    async def _read_data(self) -> None:
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            async for data in self.stream:
                self.active_at = trio.current_time()
                await self.protocol.handle(RawData(bytes(data)))
            await self.protocol.handle(RawData(b""))
        await self.protocol.handle(Closed())

    def _read_peer_address(self) -> tuple[str, int] | None:
        try:
            host, port = self._tcp_stream.socket.getpeername()[:2]
        except OSError:  # The client has already reset the connection.
            return None
        return host, port

    async def start_tls(self, create_context: Callable[[str], ssl.SSLContext]) -> None:
        """Switch to TLS, unless a client on this machine speaks plain HTTP. Raises ClientDisconnectedError."""
        connection = self._tcp_stream.socket
        try:
            with trio.fail_after(IDLE_TIMEOUT_SECONDS):
                first_byte = await connection.recv(1, socket.MSG_PEEK)
            local_address, peer_address = connection.getsockname()[0], connection.getpeername()[0]
        except OSError, trio.TooSlowError:
            raise ClientDisconnectedError from None
        if first_byte == _TLS_HANDSHAKE or peer_address != local_address:
            context = create_context(local_address)
            self.stream = trio.SSLStream(self._tcp_stream, context, server_side=True, https_compatible=True)

    async def run(self) -> None:
        """Serve requests until either side ends the connection. The caller closes the socket."""
        async with TaskGroup() as self._task_group:
            protocol = _Http1Protocol(
                self.app,
                self.config,
                self.context,
                self._task_group,
                ConnectionState(self.state),
                ssl=False,
                client=self._read_peer_address(),
                server=None,
                send=self.protocol_send,
            )
            self.protocol = cast("ProtocolWrapper", protocol)
            self._http = cast("h11.Connection", protocol.connection)
            await self.protocol_send(Updated(idle=True))  # starts the idle timer
            with self._read_scope:
                await self._read_data()
            self._read_scope.cancel()  # keeps the idle timer from restarting
            await self.idle_task.stop()
        del self.protocol  # break the reference cycle, so that buffers are freed at once
        may_have_unread_input = protocol.connection.their_state in {h11.SEND_BODY, h11.ERROR}
        if may_have_unread_input:
            await self._linger()

    async def protocol_send(self, event: Event) -> None:
        """Apply a protocol event to the socket. Raises ClientDisconnectedError if a write fails."""
        if isinstance(event, RawData):
            if event.data:
                await self._write(event.data)
        elif isinstance(event, Closed):
            await self.protocol.handle(event)
            self._read_scope.cancel()
        elif not self._read_scope.cancel_called:  # `Updated` sets the idle timer, which only an open connection needs.
            self.active_at = trio.current_time()
            await super().protocol_send(event)

    async def _write(self, data: bytes) -> None:
        """Send all of `data`. If that fails or times out, close the connection and raise ClientDisconnectedError."""
        is_plain = self._tcp_stream is cast("object", self.stream)
        if is_plain and not self.send_lock.locked():  # A direct write must not overtake one that is in progress.
            # The socket buffer usually has room. A non-blocking write saves a timer and two checkpoints per token.
            with suppress(OSError):  # `send_all` below retries whatever is not written.
                n_written = os.write(self._tcp_stream.socket.fileno(), data)
                data = data[n_written:]
            if not data:
                return
        with trio.move_on_after(WRITE_TIMEOUT_SECONDS), suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            async with self.send_lock:
                await self.stream.send_all(data)
            return
        await self.protocol_send(Closed())  # The write failed or timed out.
        raise ClientDisconnectedError

    async def _linger(self) -> None:
        """Briefly drain unread input, so that a TCP reset does not discard the response."""
        with trio.move_on_after(LINGER_SECONDS), suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            await self._tcp_stream.send_eof()
            while await self._tcp_stream.receive_some():
                pass
