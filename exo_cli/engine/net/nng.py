"""Typed wrappers around nng sockets. Only this module, `nng_patches` and `ring_link` import pynng.

nng calls a connection a pipe, and a dialer or listener an endpoint. Observed pitfalls:

* A canceled `asend` leaks its message, so it is freed here.
* nng resends requests by default, so resending is disabled.
* A peer can claim any message size, so every socket has a limit.
* Closing a dialer or listener can abort the process; see `nng_patches.close_endpoint`.
* Callbacks run on nng's own threads.
* Forking after nng is used aborts, so child processes must be spawned.

Every connection uses mutually authenticated TLS-PSK. PSK and statistics rely on pynng internals,
which are checked at socket creation so that an incompatible version fails at startup.
"""

import contextlib
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pynng

from exo_cli.engine.core.errors import AuthError, UsageError
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.net.addresses import PUBLISH_PORT_OFFSET, join_address, port_in_use_error, split_address
from exo_cli.engine.net.contract import TopicMessage
from exo_cli.engine.net.nng_patches import (
    BLOCKING_GRACE_SECONDS,
    GRACE_SECONDS,
    close_endpoint,
    close_socket,
    guard_pynng_internals,
    psk_tls_config,
    reclaim_unsent_message,
)

_REBIND_TIMEOUT_SECONDS = 5.0

WRONG_SECRET = "wrong_secret"
HANDSHAKE_TIMEOUT = "handshake timeout"
# Rejection reasons by nng listener or dialer statistic. The other statistics count normal disconnects.
_REJECTION_STATS = {b"auth": WRONG_SECRET, b"proto": "not an exo node", b"timeout": HANDSHAKE_TIMEOUT}


class NngSocket:
    """A base class that adds secret rotation and connection statistics to an nng socket."""

    _socket: pynng.Socket

    def rekey(self, secret: Secret) -> None:
        """Drop all established and pending connections, then listen or dial again with a new secret."""
        listeners = self._socket.listeners
        dialers = self._socket.dialers
        is_server = bool(listeners)  # A socket either listens or dials, never both.
        old_urls = [endpoint.url for endpoint in (*listeners, *dialers)]
        for listener in listeners:
            close_endpoint(listener, BLOCKING_GRACE_SECONDS)
        for dialer in dialers:
            close_endpoint(dialer, GRACE_SECONDS)
        self._socket.tls_config = psk_tls_config(secret, is_server=is_server)
        for url in old_urls:
            if is_server:
                _rebind(self._socket, url)
            else:
                self._socket.dial(url, block=False)

    @property
    def rejection_counts(self) -> Counter[str]:
        return count_rejections(self._socket)

    @property
    def peer_ports(self) -> set[int]:
        """The remote ports of the connections that completed the nng handshake."""
        ports = set[int]()
        for pipe in self._socket.pipes:
            with contextlib.suppress(pynng.NNGException):  # the pipe just closed
                ports.add(socket.ntohs(pipe.remote_address.port))
        return ports


def _rebind(sock: pynng.Socket, url: str) -> None:
    """Listen on a just-closed address, retrying because nng releases ports asynchronously."""
    deadline = time.monotonic() + _REBIND_TIMEOUT_SECONDS
    while True:
        try:
            sock.listen(url)
        except pynng.AddressInUse:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.001)
        else:
            return


def count_rejections(sock: pynng.Socket) -> Counter[str]:
    """Count a socket's failed connections by reason."""
    counts: Counter[str] = Counter()
    with _stats_snapshot() as root:
        endpoint_stats = [pynng.lib.nng_stat_find_listener(root, listener.listener) for listener in sock.listeners]
        endpoint_stats += [pynng.lib.nng_stat_find_dialer(root, dialer.dialer) for dialer in sock.dialers]
        for stats in filter(None, endpoint_stats):  # nng returns NULL for an endpoint that is not in the snapshot
            for name, stat in _iter_child_stats(stats):
                if name in _REJECTION_STATS:
                    counts[_REJECTION_STATS[name]] += pynng.lib.nng_stat_value(stat)
    return counts


def close_idle_pipes(sock: pynng.Socket, previous_counts: dict[int, int]) -> dict[int, int]:
    """Close the pipes that received nothing since `previous_counts`, so that nng redials them.

    Return the current message counts by pipe ID, for the next call. The redial is needed because nng misses the close
    of a TLS connection if it arrives together with the last messages, e.g. after system sleep.
    """
    counts = _count_received_by_pipe(sock)
    for pipe in sock.pipes:
        if pipe.id in counts and counts[pipe.id] == previous_counts.get(pipe.id):
            with contextlib.suppress(pynng.NNGException):  # the pipe just closed
                pipe.close()
    return counts


def _count_received_by_pipe(sock: pynng.Socket) -> dict[int, int]:
    counts: dict[int, int] = {}  # Messages by pipe ID.
    with _stats_snapshot() as root:
        # The value of a "pipe" statistic is the pipe's ID.
        pipe_stats = {pynng.lib.nng_stat_value(stat): stat for name, stat in _iter_child_stats(root) if name == b"pipe"}
        for pipe in sock.pipes:
            if pipe.id in pipe_stats:
                stats = _iter_child_stats(pipe_stats[pipe.id])
                counts[pipe.id] = sum(pynng.lib.nng_stat_value(stat) for name, stat in stats if name == b"rx_msgs")
    return counts


def _get_dialer_id(pipe: pynng.Pipe) -> int:
    dialer_id: int = pynng.lib.nng_dialer_id(pynng.lib.nng_pipe_dialer(pipe.pipe))
    return dialer_id


@contextlib.contextmanager
def _stats_snapshot() -> Iterator[Any]:
    """Yield the root of a snapshot of nng's statistics. This is cheap, as nng always collects them."""
    with guard_pynng_internals():
        root = pynng.ffi.new("nng_stat **")
        pynng.check_err(pynng.lib.nng_stats_get(root))
        try:
            yield root[0]
        finally:
            pynng.lib.nng_stats_free(root[0])


def _iter_child_stats(parent: Any) -> Iterator[tuple[bytes, Any]]:
    child = pynng.lib.nng_stat_child(parent)
    while child:
        yield pynng.ffi.string(pynng.lib.nng_stat_name(child)), child
        child = pynng.lib.nng_stat_next(child)


RECONNECT_OPTIONS = {"reconnect_time_min": 50, "reconnect_time_max": 2000}
_NO_RESEND = -1
_MAX_RECEIVE_BATCH = 1024  # keeps a flood from starving other tasks
_OVERSIZE_MARGIN_BYTES = 1 << 20  # slightly oversized requests are read so they can be counted

# Names of the equivalent trio exceptions. All other errors map to BrokenResourceError.
_TRIO_ERRORS = {pynng.Closed: "ClosedResourceError", pynng.Timeout: "TooSlowError"}


@dataclass(frozen=True, slots=True)
class TransportLimits:
    """Message size limits in bytes and buffer sizes in messages. A full buffer drops its oldest message."""

    message_bytes: int = 64 << 20
    published_bytes: int = 16 << 20
    publish_buffer: int = 4096
    events_buffer: int = 8192
    gossip_buffer: int = 1024


@contextlib.contextmanager
def _translate_to_trio_errors() -> Iterator[None]:
    try:
        yield
    except pynng.NNGException as error:
        import trio  # deferred because the blocking requester does not need it

        error_class = getattr(trio, _TRIO_ERRORS.get(type(error), "BrokenResourceError"))
        raise error_class(str(error)) from error


class ReqRepContext:
    """An nng context: one of many concurrent request/response exchanges on a socket."""

    def __init__(self, context: pynng.Context) -> None:
        """Wrap a context that the caller owns."""
        self._context = context

    async def send(self, payload: bytes) -> None:
        """Send a message, waiting while the connection is busy. Safe to cancel."""
        message = pynng.Message(payload)
        with _translate_to_trio_errors():
            try:
                await self._context.asend_msg(message)
            except BaseException:
                reclaim_unsent_message(message)
                raise

    async def receive(self) -> bytes:
        """Wait for a message. Cancellation loses no messages."""
        with _translate_to_trio_errors():
            message: bytes = await self._context.arecv()
        return message


class ReqRepSocket(NngSocket):
    """A listening REP socket, or a REQ socket connected to a single node (nng would load-balance across several)."""

    def __init__(self, sock: pynng.Socket) -> None:
        """Take ownership of an open socket."""
        self._socket = sock

    @contextlib.contextmanager
    def open_context(self) -> Iterator[ReqRepContext]:
        """Open a context for the duration of the block. nng drops any response that arrives later."""
        with _translate_to_trio_errors():
            context = self._socket.new_context()
        try:
            yield ReqRepContext(context)
        finally:
            with contextlib.suppress(pynng.Closed):  # closing the socket already closed its contexts
                context.close()

    def disconnect(self) -> None:
        """Drop the established connections, which fails their pending requests. A dialing socket then redials."""
        for pipe in self._socket.pipes:
            with contextlib.suppress(pynng.NNGException):  # the pipe just closed
                pipe.close()

    def close(self) -> None:
        """Close the socket. Pending sends and receives raise ClosedResourceError."""
        close_socket(self._socket)


def open_reply_socket(host: str, port: int, limits: TransportLimits, secret: Secret) -> ReqRepSocket:
    """Listen for requests. The socket admits slightly oversized ones, which the caller must reject."""
    tls_config = psk_tls_config(secret, is_server=True)
    sock = pynng.Rep0(recv_max_size=limits.message_bytes + _OVERSIZE_MARGIN_BYTES, tls_config=tls_config)
    start_listening(sock, host, port)
    return ReqRepSocket(sock)


def open_request_socket(
    address: str,
    port_offset: int,
    limits: TransportLimits,
    secret: Secret,
    on_pipe_event: Callable[[int, bool], None],
) -> ReqRepSocket:
    """Dial one port of a node. An nng thread calls `on_pipe_event(pipe_id, connected)` in event order."""
    with _translate_to_trio_errors():
        return ReqRepSocket(_dial(address, port_offset, limits, secret, on_pipe_event))


def _dial(
    address: str,
    port_offset: int,
    limits: TransportLimits,
    secret: Secret,
    on_pipe_event: Callable[[int, bool], None],
) -> pynng.Socket:
    """Return a REQ socket that connects in the background and reports each connect and disconnect."""
    url = build_url(address, port_offset)
    tls_config = psk_tls_config(secret, is_server=False)
    sock = pynng.Req0(
        recv_max_size=limits.message_bytes, resend_time=_NO_RESEND, tls_config=tls_config, **RECONNECT_OPTIONS
    )
    sock.add_post_pipe_connect_cb(lambda pipe: on_pipe_event(pipe.id, True))
    sock.add_post_pipe_remove_cb(lambda pipe: on_pipe_event(pipe.id, False))
    sock.dial(url, block=False)
    return sock


class Publisher(NngSocket):
    """A PUB socket that never blocks on its subscribers."""

    def __init__(self, host: str, port: int, limits: TransportLimits, secret: Secret) -> None:
        self._socket = pynng.Pub0(
            send_buffer_size=limits.publish_buffer, tls_config=psk_tls_config(secret, is_server=True)
        )
        start_listening(self._socket, host, port)

    def send(self, topic: str, payload: bytes) -> None:
        with _translate_to_trio_errors():
            self._socket.send(b"%b|%b" % (topic.encode(), payload), block=False)

    def close(self) -> None:
        """Close the socket, dropping any buffered messages."""
        close_socket(self._socket)


class Subscriber:
    """A SUB socket for one topic across many nodes. Separate queues per topic keep gossip from evicting events."""

    def __init__(self, topic: str, buffer: int, limits: TransportLimits, secret: Secret) -> None:
        """Open an unconnected socket that queues up to `buffer` messages."""
        self._topic = topic
        self._dialers: dict[str, pynng.Dialer] = {}
        self._received_counts = dict[int, int]()
        self._unconnected_dialers = set[int]()
        tls_config = psk_tls_config(secret, is_server=False)
        self._socket = pynng.Sub0(
            recv_max_size=limits.published_bytes, recv_buffer_size=buffer, tls_config=tls_config, **RECONNECT_OPTIONS
        )
        self._socket.subscribe(f"{topic}|".encode())
        self.descriptor: int = self._socket.recv_fd

    def subscribe(self, address: str) -> None:
        """Connect to a node's publisher, reconnecting automatically."""
        if address not in self._dialers:
            with _translate_to_trio_errors():
                self._dialers[address] = self._socket.dial(build_url(address, PUBLISH_PORT_OFFSET), block=False)

    def unsubscribe(self, address: str) -> None:
        dialer = self._dialers.pop(address, None)
        if dialer is not None:
            close_endpoint(dialer, GRACE_SECONDS)

    def rekey(self, secret: Secret) -> None:
        """Drop all subscriptions and dial them again with a new secret."""
        addresses = tuple(self._dialers)
        for address in addresses:
            self.unsubscribe(address)
        self._socket.tls_config = psk_tls_config(secret, is_server=False)
        for address in addresses:
            self.subscribe(address)

    def reconnect(self) -> None:
        for address in tuple(self._dialers):
            self._redial(address)

    def reconnect_idle(self) -> None:
        """Reconnect to publishers that have sent nothing since the previous call, whether connected or not."""
        self._redial_stalled_attempts()
        self._received_counts = close_idle_pipes(self._socket, self._received_counts)  # nng then redials them

    def _redial_stalled_attempts(self) -> None:
        """Restart each dialer that is unconnected now, and also was at the previous call.

        nng never times out a TLS handshake, and the kernel backs off for up to a minute between SYNs.
        """
        dialer_ids = {dialer.id for dialer in self._dialers.values()}
        connected_ids = {_get_dialer_id(pipe) for pipe in self._socket.pipes}
        previously_unconnected_ids = self._unconnected_dialers
        self._unconnected_dialers = dialer_ids - connected_ids
        stalled_ids = self._unconnected_dialers & previously_unconnected_ids
        stalled_addresses = [address for address, dialer in self._dialers.items() if dialer.id in stalled_ids]
        for address in stalled_addresses:
            self._redial(address)

    def _redial(self, address: str) -> None:
        self.unsubscribe(address)
        self.subscribe(address)

    def receive_ready(self) -> list[TopicMessage]:
        """Return a bounded batch of queued messages without blocking."""
        messages: list[TopicMessage] = []
        with _translate_to_trio_errors(), contextlib.suppress(pynng.TryAgain):
            while len(messages) < _MAX_RECEIVE_BATCH:
                messages.append(self._to_topic_message(self._socket.recv_msg(block=False)))
        return messages

    async def receive_one(self) -> TopicMessage:
        """Wait for one message. Cancellation loses no messages."""
        with _translate_to_trio_errors():
            return self._to_topic_message(await self._socket.arecv_msg())

    def _to_topic_message(self, message: pynng.Message) -> TopicMessage:
        """Strip a message's `topic|` prefix, and look up the address that it came from."""
        dialer_id = _get_dialer_id(message.pipe) if message.pipe else None
        address = next((address for address, dialer in self._dialers.items() if dialer.id == dialer_id), "")
        payload = message.bytes[len(self._topic) + 1 :]
        return TopicMessage(self._topic, payload, address)

    def close(self) -> None:
        close_socket(self._socket)


class BlockingRequestSocket:
    """A blocking REQ socket connected to one port of a node. Not thread-safe."""

    def __init__(self, address: str, port_offset: int, limits: TransportLimits, secret: Secret) -> None:
        """Start connecting in the background. Raises OSError."""
        self._connected = threading.Event()
        with translate_to_os_errors():
            self._socket = _dial(address, port_offset, limits, secret, self._on_pipe_event)

    def _on_pipe_event(self, _pipe_id: int, connected: bool) -> None:
        if connected:
            self._connected.set()

    def wait_connected(self, timeout_seconds: float) -> bool:
        """Wait for the first connection and return False on timeout."""
        return self._connected.wait(timeout_seconds)

    @property
    def is_connected(self) -> bool:
        return bool(self._socket.pipes)

    @property
    def auth_failed(self) -> bool:
        """Whether a handshake failed because the peer lacks the secret."""
        return count_rejections(self._socket)[WRONG_SECRET] > 0

    def send(self, payload: bytes, timeout_seconds: float) -> bool:
        """Send a request. Return False if the peer is busy or gone and nothing was sent. Raises OSError."""
        self._socket.send_timeout = to_milliseconds(timeout_seconds)
        with translate_to_os_errors():
            try:
                self._socket.send(payload)
            except pynng.Timeout:
                return False
        return True

    def receive(self, timeout_seconds: float) -> bytes:
        """Wait for the response. Raises TimeoutError or ConnectionError."""
        self._socket.recv_timeout = to_milliseconds(timeout_seconds)
        with translate_to_os_errors():
            response: bytes = self._socket.recv_msg().bytes  # recv() fails on an empty message
        return response

    def close(self) -> None:
        close_socket(self._socket)


@contextlib.contextmanager
def translate_to_os_errors() -> Iterator[None]:
    """Raise nng's errors as TimeoutError or ConnectionError."""
    try:
        yield
    except pynng.Timeout as error:
        raise TimeoutError(str(error)) from error
    except pynng.NNGException as error:
        raise ConnectionError(f"connection lost: {error}") from error


def to_milliseconds(seconds: float) -> int:
    """Convert a timeout for nng, which treats 0 as non-blocking."""
    return max(1, int(seconds * 1000))


def build_url(address: str, port_offset: int) -> str:
    """Return the URL of the socket `port_offset` ports above `host:port`."""
    host, port = split_address(address)
    return _format_url(host, port + port_offset)


def _resolvable_host(host: str) -> str:
    """Return a spelling of `host` that nng can resolve.

    nng uses AI_ADDRCONFIG, with which glibc rejects even the IPv4 wildcard and loopback while the machine has only IPv6
    addresses, as it does before its DHCP lease. The IPv4-mapped form is accepted and means the same.
    """
    if host in {"0.0.0.0", "127.0.0.1"}:
        try:
            socket.getaddrinfo(host, None, flags=socket.AI_ADDRCONFIG | socket.AI_NUMERICHOST)
        except socket.gaierror:
            return f"::ffff:{host}"
    return host


def _format_url(host: str, port: int) -> str:
    return f"tls+tcp://{join_address(_resolvable_host(host), port)}"


def start_listening(sock: pynng.Socket, host: str, port: int) -> None:
    """Listen on `host:port`, or close the socket and raise ExoError."""
    try:
        sock.listen(_format_url(host, port))
    except pynng.NNGException as error:
        sock.close()
        if isinstance(error, pynng.AddressInUse):
            raise port_in_use_error(host, port) from error
        address = join_address(host, port)
        if isinstance(error, pynng.PermissionDenied):
            raise AuthError(f"cannot listen on {address}: permission denied", "exo node start") from error
        raise UsageError(f"cannot listen on {address}: {error}", "exo node start") from error
