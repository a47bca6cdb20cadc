"""The production `Transport`, built on nng sockets.

Each node listens on three ports: control requests on PORT, published topics on PORT+1 and long-running data requests on
PORT+2. Published messages can be dropped silently; the protocol above detects gaps and requests them again.
"""

import contextlib
import functools
import logging
import selectors
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence

import trio

from exo_cli.engine.core.errors import FailedError, UsageError
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.net.addresses import (
    CONTROL_PORT_OFFSET,
    DATA_PORT_OFFSET,
    PORTS_PER_NODE,
    PUBLISH_PORT_OFFSET,
    is_loopback,
    is_unspecified,
    join_address,
    peer_requires_tls,
    split_address,
)
from exo_cli.engine.net.contract import (
    CONTROL_WORKERS,
    DATA_WORKERS,
    DIAL_TIMEOUT_SECONDS,
    FAILED_RESPONSE,
    SECRET_MISMATCH,
    Handler,
    TopicMessage,
    invoke_handler,
)
from exo_cli.engine.net.handshakes import HandshakeReaper
from exo_cli.engine.net.interfaces import default_host
from exo_cli.engine.net.nng import (
    HANDSHAKE_TIMEOUT,
    WRONG_SECRET,
    NngSocket,
    Publisher,
    ReqRepContext,
    ReqRepSocket,
    Subscriber,
    TransportLimits,
    open_reply_socket,
    open_request_socket,
)
from exo_cli.engine.net.nng_patches import PYNNG_REQUIREMENT
from exo_cli.engine.system.software.installation import pip_command
from exo_cli.engine.system.software.pins import check_pinned_version

WaitReadable = Callable[[int], Awaitable[None]]


class SubscriptionReader:
    """Multiplexes several subscriber sockets for a single receiving task.

    Draining the sockets and then polling their descriptors is much cheaper than one async receive per message. Messages
    stay in `_buffer` until they are returned, so cancellation loses none.
    """

    def __init__(self, sources: Sequence[Subscriber], wait_readable: WaitReadable) -> None:
        self._sources = sources
        self._buffer: list[TopicMessage] = []
        self._wait_readable = wait_readable
        self._selector = selectors.DefaultSelector()  # A single wait on its descriptor covers all sources.
        for source in sources:
            self._selector.register(source.descriptor, selectors.EVENT_READ)
        fileno = getattr(self._selector, "fileno", None)  # only epoll and kqueue selectors have one
        self._descriptor: int | None = None if fileno is None else fileno()

    def disable_fd_polling(self) -> None:
        """Fall back to one async receive per message, for platforms where descriptor polling does not work."""
        self._descriptor = None

    async def receive(self) -> list[TopicMessage]:
        """Wait until any source has messages, and return all that are ready."""
        await trio.lowlevel.checkpoint_if_cancelled()
        while True:
            for source in self._sources:
                self._buffer += source.receive_ready()
            if self._buffer:
                break
            await self._wait_for_messages()
        # Shielded, because cancellation here would delay the buffered messages until the next call.
        await trio.lowlevel.cancel_shielded_checkpoint()
        messages = self._buffer
        self._buffer = []
        return messages

    async def _wait_for_messages(self) -> None:
        """Wait until any source has a message."""
        selector_fd = self._descriptor  # The selector's own epoll or kqueue descriptor, which covers all sources.
        if selector_fd is not None:
            await self._wait_readable(selector_fd)
            self._selector.select(0)  # A kqueue's descriptor stays readable until its events are collected.
            return
        # This platform cannot wait on the selector. Receive from all sources at once, until one message is buffered.
        async with trio.open_nursery() as nursery:
            for source in self._sources:
                nursery.start_soon(self._receive_one, source, nursery.cancel_scope)

    async def _receive_one(self, source: Subscriber, cancel_scope: trio.CancelScope) -> None:
        """Buffer the next message of `source`, then cancel the receives on the other sources."""
        try:
            self._buffer.append(await source.receive_one())
        except trio.ClosedResourceError:
            pass  # the next receive_ready() raises it outside an exception group
        finally:
            cancel_scope.cancel()

    def close(self) -> None:
        """Wake the waiting task with ClosedResourceError. Call before closing the sources, which own the fds."""
        if self._descriptor is not None:
            trio.lowlevel.notify_closing(self._descriptor)
            self._descriptor = None
        self._selector.close()


_STALLED_SECONDS = 4.0  # below the timeout of consensus requests
_TLS_PROBE_SECONDS = 0.5  # for diagnosing a failed connection


class PeerConnection:
    """A request connection to one port of a peer."""

    def __init__(self, address: str, port_offset: int, limits: TransportLimits, secret: Secret) -> None:
        """Start connecting in the background. Raises ValueError if the address is invalid."""
        self._address = address
        self._port_offset = port_offset
        self._trio_token = trio.lowlevel.current_trio_token()
        self._connected_pipe_ids: set[int] = set()
        self._connect_waiters = trio.lowlevel.ParkingLot()
        self._scopes_to_cancel_on_disconnect: set[trio.CancelScope] = set()
        self._in_flight = 0
        self._unanswered_since = float("inf")  # The start of the first request after the last response.
        self._closed = False
        self._socket = open_request_socket(address, port_offset, limits, secret, self._forward_pipe_event)

    def rekey(self, secret: Secret) -> None:
        self._socket.rekey(secret)

    def disconnect(self) -> None:
        """Drop the connection and fail the requests that were sent on it."""
        self._socket.disconnect()

    @property
    def is_stalled(self) -> bool:
        """Whether requests have gone without any response for several seconds."""
        return trio.current_time() - self._unanswered_since >= _STALLED_SECONDS

    @property
    def is_in_use(self) -> bool:
        return self._in_flight > 0

    @property
    def is_idle(self) -> bool:
        """Whether this connection is down and unused. Replacing it then skips nng's reconnect backoff."""
        return not self._in_flight and not self._connected_pipe_ids

    def _forward_pipe_event(self, pipe_id: int, connected: bool) -> None:
        with contextlib.suppress(trio.RunFinishedError):
            self._trio_token.run_sync_soon(self._on_pipe_event, pipe_id, connected)

    def _on_pipe_event(self, pipe_id: int, connected: bool) -> None:
        """Track a pipe (nng's term for a connection). A new pipe wakes waiting requests; a lost one cancels sends."""
        if connected:
            self._connected_pipe_ids.add(pipe_id)
            self._connect_waiters.unpark_all()
        else:
            self._connected_pipe_ids.discard(pipe_id)
            for scope in self._scopes_to_cancel_on_disconnect:
                scope.cancel()

    async def request(self, payload: bytes, timeout_seconds: float) -> bytes:
        """Wait for a connection, send the request and return the response, all within the timeout."""
        deadline = trio.current_time() + timeout_seconds
        self._unanswered_since = min(self._unanswered_since, trio.current_time())  # for `is_stalled`
        self._in_flight += 1
        try:
            while True:  # Repeats only if the connection drops before the request is sent.
                dial_deadline = min(deadline, trio.current_time() + DIAL_TIMEOUT_SECONDS)
                await self._wait_connected(dial_deadline)
                with trio.fail_at(deadline), self._socket.open_context() as context:
                    if await self._try_send(context, payload):
                        response = await context.receive()
                        self._unanswered_since = float("inf")
                        return response
        except trio.BrokenResourceError:
            self._check_open()  # closing a socket resets its connections first
            raise
        finally:
            self._in_flight -= 1

    async def _try_send(self, context: ReqRepContext, payload: bytes) -> bool:
        """Send a request. Return False if the connection dropped before nng accepted it, so retrying is safe."""
        with trio.CancelScope() as scope:
            self._scopes_to_cancel_on_disconnect.add(scope)
            try:
                await context.send(payload)
            finally:
                self._scopes_to_cancel_on_disconnect.discard(scope)
        return not scope.cancelled_caught

    async def _wait_connected(self, deadline: float) -> None:
        """Wait for a connection before sending, since nng blocks alike on unreachable and busy peers."""
        with trio.move_on_at(deadline):
            while not self._connected_pipe_ids and not self._closed:
                await self._connect_waiters.park()
        self._check_open()
        if not self._connected_pipe_ids:
            raise trio.BrokenResourceError(await self._diagnose_connect_failure())

    async def _diagnose_connect_failure(self) -> str:
        """Return why no connection was made: a different secret, or an unreachable peer."""
        if self._socket.rejection_counts[WRONG_SECRET]:
            host, port = split_address(self._address)
            probe = functools.partial(peer_requires_tls, host, port + self._port_offset, _TLS_PROBE_SECONDS)
            with contextlib.suppress(OSError):
                if await trio.to_thread.run_sync(probe, abandon_on_cancel=True) is not False:
                    return SECRET_MISMATCH
        return "peer unreachable"

    def _check_open(self) -> None:
        if self._closed:
            raise trio.ClosedResourceError("this transport was closed")

    def close(self) -> None:
        """Close the connection and fail all in-flight requests."""
        self._closed = True
        self._connect_waiters.unpark_all()
        self._socket.close()


_log = logging.getLogger(__name__)

_SELF_TEST_SECONDS = 1.0
_IDLE_RECONNECT_SECONDS = 5.0  # ten heartbeat intervals
_SEND_TIMEOUT_SECONDS = 30.0  # limits how long a stalled requester can occupy a worker


class NngTransport:
    """A `Transport` over nng, created with `listen`. One task may call `receive`; any number may call `request`.

    Requests reuse one `PeerConnection` for each address and port. A *draining* connection has been replaced. It takes
    no new requests, and is closed when its last request ends.
    """

    def __init__(
        self,
        host: str,
        port: int,
        address: str,
        limits: TransportLimits,
        secret: Secret,
        wait_readable: WaitReadable,
    ) -> None:
        """Bind all three ports, releasing them on failure. `address` is the advertised address."""
        self.address = address
        # A node that binds a wildcard IP also answers on loopback, and `subscribe` must not dial itself there.
        self._loopback_alias = _self_dial_address(host, port) if is_unspecified(host) else None
        self.warning: str | None = None
        self._limits = limits
        self._secret = secret
        self._closed = False
        self._peers: dict[tuple[str, int], PeerConnection] = {}  # By address and port offset.
        self._draining_peers: set[PeerConnection] = set()
        self._rejections = Counter[str]()
        self._reaper = HandshakeReaper(range(port, port + PORTS_PER_NODE))
        with contextlib.ExitStack() as stack:
            self._control = open_reply_socket(host, port + CONTROL_PORT_OFFSET, limits, secret)
            stack.callback(self._control.close)
            self._publisher = Publisher(host, port + PUBLISH_PORT_OFFSET, limits, secret)
            stack.callback(self._publisher.close)
            self._data = open_reply_socket(host, port + DATA_PORT_OFFSET, limits, secret)
            stack.callback(self._data.close)
            self._subscribers: dict[str, Subscriber] = {}
            for topic, buffer in (("events", limits.events_buffer), ("gossip", limits.gossip_buffer)):
                self._subscribers[topic] = Subscriber(topic, buffer, limits, secret)
                stack.callback(self._subscribers[topic].close)
            self._reader = SubscriptionReader(tuple(self._subscribers.values()), wait_readable)
            stack.callback(self._reader.close)
            self._exit_stack = stack.pop_all()  # LIFO: the reader closes before the sockets it polls

    @classmethod
    async def listen(
        cls,
        host: str,
        port: int,
        *,
        secret: Secret,
        loopback_only: bool = False,
        advertised: str | None = None,
        limits: TransportLimits | None = None,
        wait_readable: WaitReadable = trio.lowlevel.wait_readable,
    ) -> NngTransport:
        """Bind PORT, PORT+1 and PORT+2 and run a publish/subscribe self-test, setting `warning` if it fails.

        Only peers that share `secret` can connect. `advertised` overrides the address announced to peers.

        Raises:
            UsageError: `host` is not local, or violates `loopback_only`.
            ConflictError: a port is in use; the message names the owning process if known.
            FailedError: the installed pynng is not the pinned one, or does not support TLS-PSK.
        """
        check_pinned_version("pynng")
        ip = await _resolve_bind_ip(host, port, loopback_only=loopback_only)
        address = advertised or join_address(default_host() if is_unspecified(ip) else ip, port)
        transport = cls(ip, port, address, limits or TransportLimits(), secret, wait_readable)
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(transport._close)
            can_poll = await transport._run_self_test(_self_dial_address(ip, port), wait_readable)
            if not can_poll:
                if transport.rejection_counts.get(WRONG_SECRET):
                    raise FailedError("pynng failed the TLS self-test", pip_command("install", PYNNG_REQUIREMENT))
                transport.warning = "descriptor polling is unavailable; receiving messages one at a time"
                transport._reader.disable_fd_polling()
            cleanup.pop_all()
        return transport

    @property
    def rejection_counts(self) -> dict[str, int]:
        if self._closed:
            return {}
        return dict(sum((sock.rejection_counts for sock in self._listeners), self._rejections))

    @property
    def _listeners(self) -> tuple[ReqRepSocket, Publisher, ReqRepSocket]:
        return self._control, self._publisher, self._data

    async def _run_self_test(self, address: str, wait_readable: WaitReadable) -> bool:
        """Return whether descriptor polling, untested on some platforms, wakes on a message published by this node."""
        subscriber = Subscriber("self-test", 16, self._limits, self._secret)
        reader = SubscriptionReader((subscriber,), wait_readable)
        with contextlib.closing(subscriber), contextlib.closing(reader):
            subscriber.subscribe(address)
            async with trio.open_nursery() as nursery:
                # Publish only after the wait starts, since an already queued message would bypass polling.
                nursery.start_soon(self._publish_self_test)
                with trio.move_on_after(_SELF_TEST_SECONDS), contextlib.suppress(OSError):
                    await reader.receive()
                    nursery.cancel_scope.cancel()
                    return True
                nursery.cancel_scope.cancel()
        return False

    async def _publish_self_test(self) -> None:
        while True:
            await trio.sleep(0.005)
            self._publisher.send("self-test", b"")  # dropped until the subscriber connects

    async def serve(
        self,
        handler: Handler,
        data_handler: Handler,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Run the request workers and the connection maintenance until canceled or closed."""
        async with trio.open_nursery() as nursery:
            for _ in range(CONTROL_WORKERS):
                nursery.start_soon(self._run_worker, self._control, handler, nursery.cancel_scope)
            for _ in range(DATA_WORKERS):
                nursery.start_soon(self._run_worker, self._data, data_handler, nursery.cancel_scope)
            nursery.start_soon(self._reap_stalled_handshakes)
            nursery.start_soon(self._reconnect_idle_subscriptions)
            task_status.started()
        self._check_open()

    async def _run_worker(self, sock: ReqRepSocket, handler: Handler, workers_scope: trio.CancelScope) -> None:
        """Serve one request at a time until the socket closes, then cancel the other workers."""
        while not self._closed:
            try:
                with sock.open_context() as context:
                    response = await self._handle_request(handler, await context.receive())
                    with trio.move_on_after(_SEND_TIMEOUT_SECONDS):
                        await context.send(self._enforce_response_limit(response))
            except trio.BrokenResourceError as error:
                _log.warning("failed to send a response: %s", error)
                await trio.sleep(0.1)  # avoid spinning on a persistent error
            except trio.ClosedResourceError:
                break
        workers_scope.cancel()

    async def _reap_stalled_handshakes(self) -> None:
        """Periodically close inbound connections that do not finish the handshake, and count them as rejections."""
        while not self._closed:
            if self._reaper.is_due(trio.current_time()):
                authenticated_ports = set[int]().union(*(sock.peer_ports for sock in self._listeners))
                self._rejections[HANDSHAKE_TIMEOUT] += self._reaper.reap(authenticated_ports, trio.current_time())
            await trio.sleep(self._reaper.poll_seconds)

    async def _reconnect_idle_subscriptions(self) -> None:
        """Periodically redial idle publishers. A subscriber never sends, so it cannot detect a half-open connection."""
        while not self._closed:
            for subscriber in self._subscribers.values():
                subscriber.reconnect_idle()
            await trio.sleep(_IDLE_RECONNECT_SECONDS)

    async def _handle_request(self, handler: Handler, request: bytes) -> bytes:
        if len(request) <= self._limits.message_bytes:
            return await invoke_handler(handler, request)
        self._rejections["too_large"] += 1
        return FAILED_RESPONSE

    def _enforce_response_limit(self, response: bytes) -> bytes:
        if len(response) <= self._limits.message_bytes:
            return response
        _log.error("dropped a response of %d bytes: size limit exceeded", len(response))
        return FAILED_RESPONSE

    async def request(self, address: str, payload: bytes, *, timeout_seconds: float, data: bool = False) -> bytes:
        """Implement `Transport.request`; `data` selects the data port. Raises ValueError for an oversized payload."""
        if len(payload) > self._limits.message_bytes:
            raise ValueError(f"a request of {len(payload)} bytes exceeds the limit of {self._limits.message_bytes}")
        key = (address, DATA_PORT_OFFSET if data else CONTROL_PORT_OFFSET)
        peer = self._get_connection(key)
        try:
            response = await peer.request(payload, timeout_seconds)
        except trio.TooSlowError:
            # The connection may be half-open, which TCP takes minutes to notice. Later requests get a new one.
            is_already_replaced = self._peers.get(key) is not peer
            if peer.is_stalled and not is_already_replaced:  # A stalled peer has answered no request for seconds.
                self._draining_peers.add(self._peers.pop(key))
            raise
        finally:
            self._remove_if_down_and_unused(key)
            self._close_if_drained(peer)
        if response == FAILED_RESPONSE:
            raise trio.BrokenResourceError(f"{address} failed to handle the request")
        return response

    def _get_connection(self, key: tuple[str, int]) -> PeerConnection:
        """Return the connection for an (address, port offset), dialing if there is none or it is down and unused."""
        self._check_open()
        self._remove_if_down_and_unused(key)
        if key not in self._peers:
            try:
                self._peers[key] = PeerConnection(*key, self._limits, self._secret)
            except ValueError as error:  # a peer supplied an invalid address
                raise trio.BrokenResourceError(str(error)) from error
        return self._peers[key]

    def _remove_if_down_and_unused(self, key: tuple[str, int]) -> None:
        peer = self._peers.get(key)
        if peer is not None and peer.is_idle:
            self._peers.pop(key).close()

    def _close_if_drained(self, peer: PeerConnection) -> None:
        if peer in self._draining_peers and not peer.is_in_use:
            self._draining_peers.remove(peer)
            peer.close()

    def publish(self, topic: str, payload: bytes) -> None:
        """Send a message to the subscribers of `topic`. Oversized messages are logged and dropped."""
        assert topic in self._subscribers, f"unknown topic {topic}"
        framed_bytes = len(topic) + len("|") + len(payload)
        if framed_bytes > self._limits.published_bytes:
            # A subscriber would drop the connection, losing the messages queued after this one.
            _log.error("dropped a message of %d bytes on topic %s: size limit exceeded", len(payload), topic)
            return
        self._publisher.send(topic, payload)

    def subscribe(self, address: str, topic: str) -> None:
        """Subscribe to a topic of the node at `address`. An invalid address is logged and ignored."""
        self._check_open()
        if address == self._loopback_alias:
            return  # A peer with no network address yet advertises loopback, and dialing that would reach this node.
        try:
            self._subscribers[topic].subscribe(address)
        except (ValueError, trio.BrokenResourceError) as error:  # a peer supplied the address
            _log.warning("cannot subscribe to %r: %s", address, error)

    def unsubscribe(self, address: str, topic: str) -> None:
        self._check_open()
        self._subscribers[topic].unsubscribe(address)

    async def receive(self) -> list[TopicMessage]:
        return await self._reader.receive()

    def reconnect(self) -> None:
        """Redial all subscriptions, and make later requests use new connections.

        Requests that were already sent fail. A request that is still waiting to be sent keeps its old connection.
        """
        self._check_open()
        for subscriber in self._subscribers.values():
            subscriber.reconnect()
        for peer in (*self._peers.values(), *self._draining_peers):
            peer.disconnect()  # Unlike `close`, this leaves the socket open, and the socket redials.
        for key, peer in tuple(self._peers.items()):
            if peer.is_in_use:  # `request` closes this connection later. The unused connections are closed below.
                del self._peers[key]
                self._draining_peers.add(peer)
        while self._peers:
            _, peer = self._peers.popitem()
            peer.close()

    def rekey(self, secret: Secret) -> None:
        """Switch every socket to a new cluster secret, which drops its connections."""
        self._check_open()
        self._rejections = Counter(self.rejection_counts)  # rekeying resets nng's counters
        self._secret = secret
        sockets: tuple[NngSocket | Subscriber | PeerConnection, ...]
        sockets = (*self._listeners, *self._subscribers.values(), *self._peers.values(), *self._draining_peers)
        for sock in sockets:
            sock.rekey(secret)

    async def aclose(self) -> None:
        """Close all sockets immediately. Pending calls raise ClosedResourceError."""
        self._close()
        await trio.lowlevel.checkpoint()

    def _close(self) -> None:
        self._closed = True
        self._exit_stack.close()
        for peer in (*self._peers.values(), *self._draining_peers):
            peer.close()
        self._draining_peers.clear()
        self._peers.clear()

    def _check_open(self) -> None:
        if self._closed:
            raise trio.ClosedResourceError("this transport was closed")


async def _resolve_bind_ip(host: str, port: int, *, loopback_only: bool) -> str:
    if not 0 < port <= 65536 - PORTS_PER_NODE:
        raise UsageError(f"invalid port {port}: a node uses three consecutive ports", "exo node start")
    try:
        address_infos = await trio.socket.getaddrinfo(host, port, type=trio.socket.SOCK_STREAM)
    except OSError as error:
        raise UsageError(f"cannot listen on {host}: {error.strerror or error}", "exo node start") from error
    *_, socket_address = address_infos[0]
    ip = str(socket_address[0])
    if loopback_only and not is_loopback(ip):
        raise UsageError(
            f"cannot listen on {host} without a cluster secret: only loopback addresses are allowed",
            "exo cluster init",
        )
    return ip


def _self_dial_address(ip: str, port: int) -> str:
    """Return the address for connecting to a local listener, using loopback for a wildcard IP."""
    if is_unspecified(ip):
        ip = "::1" if ":" in ip else "127.0.0.1"
    return join_address(ip, port)
