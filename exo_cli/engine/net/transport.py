"""The production `Transport`, built on nng sockets.

Each node listens on three ports: control requests on PORT, published topics on PORT+1 and long-running data requests on
PORT+2. Published messages can be dropped silently; the protocol above detects gaps and requests them again.
"""

import contextlib
import errno
import functools
import itertools
import logging
import resource
import selectors
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import Protocol

import trio

from exo_cli.engine.core.errors import FailedError, UsageError
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.net.addresses import (
    BLOCK,
    CONTROL,
    DATA,
    PUBLISHED,
    is_loopback,
    is_unspecified,
    join_address,
    outward_host,
    split_address,
    wants_secret,
)
from exo_cli.engine.net.contract import CONTROL_WORKERS, DATA_WORKERS, FAILED, NOBODY_SECONDS, OTHER_SECRET, answer
from exo_cli.engine.net.nng import (
    WRONG_SECRET,
    Called,
    Exchange,
    Exchanges,
    Limits,
    Publisher,
    Subscriber,
    replier,
    requester,
)
from exo_cli.engine.ports import Handler, Heard
from exo_cli.engine.system.installation import pip_command

WaitReadable = Callable[[int], Awaitable[None]]


class Source(Protocol):
    """A subscriber socket whose `descriptor` is readable while messages are queued."""

    descriptor: int

    def take(self) -> list[Heard]:
        """Return the queued messages without blocking. Raises ClosedResourceError."""
        ...

    async def take_one(self) -> Heard:
        """Wait for one message. Cancellation loses no messages. Raises ClosedResourceError."""
        ...


class Ear:
    """Multiplexes several subscriber sockets for a single receiving task.

    Draining the sockets and then polling their descriptors is much cheaper than one async receive per message. Messages
    stay in `_buffer` until they are returned, so cancellation loses none.
    """

    def __init__(self, sources: Sequence[Source], wait_readable: WaitReadable) -> None:
        """Register all sources with one selector, so a single wait on the selector's descriptor covers them all."""
        self._sources = sources
        self._heard: list[Heard] = []
        self._wait_readable = wait_readable
        self._selector = selectors.DefaultSelector()
        for source in sources:
            self._selector.register(source.descriptor, selectors.EVENT_READ)
        self._descriptor = _descriptor_of(self._selector)

    def hear_one_by_one(self) -> None:
        """Fall back to one async receive per message, for platforms where descriptor polling does not work."""
        self._descriptor = None

    async def hear(self) -> list[Heard]:
        """Wait for at least one message and return all that are ready."""
        await trio.lowlevel.checkpoint_if_cancelled()
        while True:
            for source in self._sources:
                self._heard += source.take()
            if self._heard:
                break
            await self._wait()
        # Shielded, because cancellation here would delay the buffered messages until the next call.
        await trio.lowlevel.cancel_shielded_checkpoint()
        messages, self._heard = self._heard, []
        return messages

    async def _wait(self) -> None:
        if self._descriptor is not None:
            await self._wait_readable(self._descriptor)
            self._selector.select(0)  # a nested kqueue stays readable until it is polled
            return
        async with trio.open_nursery() as nursery:
            for source in self._sources:
                nursery.start_soon(self._take_one, source, nursery.cancel_scope)

    async def _take_one(self, source: Source, others: trio.CancelScope) -> None:
        try:
            self._heard.append(await source.take_one())
        except trio.ClosedResourceError:
            pass  # the next receive_ready() raises it outside an exception group
        finally:
            others.cancel()

    def close(self) -> None:
        """Wake the waiting task with ClosedResourceError. Call before closing the sources, which own the fds."""
        if self._descriptor is not None:
            trio.lowlevel.notify_closing(self._descriptor)
            self._descriptor = None
        self._selector.close()


def _descriptor_of(selector: selectors.BaseSelector) -> int | None:
    """Return the descriptor of an epoll or kqueue selector, or None for other selectors."""
    fileno = getattr(selector, "fileno", None)
    return None if fileno is None else int(fileno())


_STRANGER_SECONDS = 0.5  # for diagnosing a failed connection


class Peer:
    """A request connection to one port of a peer."""

    def __init__(self, address: str, which: int, limits: Limits, secret: Secret | None) -> None:
        """Start connecting in the background. Raises ValueError if the address is invalid."""
        self._address, self._which, self._secret = address, which, secret
        self._token = trio.lowlevel.current_trio_token()
        self._connections: set[int] = set()
        self._waiting = trio.lowlevel.ParkingLot()
        self._sending: set[trio.CancelScope] = set()
        self._asked = 0
        self._closed = False
        self._exchanges = requester(address, which, limits, secret, self._on_change_in_thread)

    def rekey(self, secret: Secret) -> None:
        """Reconnect with a new cluster secret."""
        self._secret = secret
        self._exchanges.rekey(secret)

    @property
    def idle(self) -> bool:
        """Whether this connection is down and unused. Replacing it then skips nng's reconnect backoff."""
        return not self._asked and not self._connections

    def _on_change_in_thread(self, connection: int, is_there: bool) -> None:
        with contextlib.suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self._on_change, connection, is_there)

    def _on_change(self, connection: int, is_there: bool) -> None:
        if is_there:
            self._connections.add(connection)
            self._waiting.unpark_all()
        else:
            self._connections.discard(connection)
            for scope in self._sending:
                scope.cancel()

    async def ask(self, payload: bytes, timeout_seconds: float) -> bytes:
        """Wait for a connection, send the request and return the response, all within the timeout."""
        deadline = trio.current_time() + timeout_seconds
        self._asked += 1
        try:
            while True:
                await self._wait_connected(min(deadline, trio.current_time() + NOBODY_SECONDS))
                with trio.fail_at(deadline), self._exchanges.exchange() as context:
                    if await self._sent(context, payload):
                        return await context.receive()
        except trio.BrokenResourceError:
            self._check_open()  # closing a socket resets its connections first
            raise
        finally:
            self._asked -= 1

    async def _sent(self, exchange: Exchange, payload: bytes) -> bool:
        """Send a request. Return False if the connection dropped before nng accepted it, so retrying is safe."""
        with trio.CancelScope() as scope:
            self._sending.add(scope)
            try:
                await exchange.send(payload)
            finally:
                self._sending.discard(scope)
        return not scope.cancelled_caught

    async def _wait_connected(self, deadline: float) -> None:
        """Wait for a connection before sending, since nng blocks alike on unreachable and busy peers."""
        with trio.move_on_at(deadline):
            while not self._connections and not self._closed:
                await self._waiting.park()
        self._check_open()
        if not self._connections:
            raise trio.BrokenResourceError(await self._why_nobody())

    async def _why_nobody(self) -> str:
        if self._exchanges.refused[WRONG_SECRET]:
            return OTHER_SECRET
        if self._secret is None:
            host, port = split_address(self._address)
            probe = functools.partial(wants_secret, host, port + self._which, _STRANGER_SECONDS)
            with contextlib.suppress(OSError):
                if await trio.to_thread.run_sync(probe, abandon_on_cancel=True):
                    return "peer requires a cluster secret, but this node has none"
        return "peer unreachable"

    def _check_open(self) -> None:
        if self._closed:
            raise trio.ClosedResourceError("this transport was closed")

    def close(self) -> None:
        """Close the connection and fail all in-flight requests."""
        self._closed = True
        self._waiting.unpark_all()
        self._exchanges.close()


PATIENCE_SECONDS = 10.0
_FILES_MAX = 1 << 16
_FAMILIES = (socket.AF_INET, socket.AF_INET6)
_Call = tuple[int, str, int]
"""(local port, remote host, remote port)."""


class Strangers:
    """Closes inbound connections that do not authenticate in time.

    nng would wait for them forever, holding a descriptor each. It exposes only established connections, so the others
    are found by scanning this process's descriptors.
    """

    def __init__(self, ports: Collection[int]) -> None:
        """Watch connections to the local `ports`."""
        self._ports = ports
        self._since: dict[_Call, float] = {}

    def part(self, known: Collection[int], now: float) -> int:
        """Close timed-out connections whose remote port is not in `authenticated_ports`, and return their number."""
        first_seen, count = dict[_Call, float](), 0
        for fd in _files():
            key = _call_at(fd)
            if key is None or key[0] not in self._ports or key[2] in known:
                continue
            first_seen[key] = self._since.get(key, now)
            if now - first_seen[key] >= PATIENCE_SECONDS:
                count += _hung_up(fd, key)
        self._since = first_seen
        return count


def _files() -> Collection[int]:
    """List the open descriptors, or all possible ones if no descriptor is left to read /dev/fd with."""
    try:
        return [int(entry.name) for entry in Path("/dev/fd").iterdir()]
    except OSError:
        return range(min(_FILES_MAX, resource.getrlimit(resource.RLIMIT_NOFILE)[0]))


def _call_at(file: int) -> _Call | None:
    """Return the connection key of `fd`, or None if it is not a connected IP socket.

    The descriptor is not duplicated, because macOS kills a process that duplicates a guarded descriptor.
    """
    with contextlib.suppress(OSError):
        sock = socket.socket(fileno=file)
        try:
            return _call_of(sock)
        finally:
            sock.detach()
    return None


def _call_of(opened: socket.socket) -> _Call | None:
    if opened.family not in _FAMILIES:
        return None
    host, port = opened.getpeername()[:2]
    return opened.getsockname()[1], host, port


def _hung_up(file: int, call: _Call) -> bool:
    with contextlib.suppress(OSError), _held(file) as sock:
        if _call_of(sock) == call:
            sock.shutdown(socket.SHUT_RDWR)  # nng sees this as a peer disconnect
            return True
    return False


@contextlib.contextmanager
def _held(file: int) -> Iterator[socket.socket]:
    """Yield a duplicate of a socket, because nng may close `fd` at any time and the kernel may reuse the number.

    If descriptors are exhausted, use `fd` itself. At worst, a healthy connection has to reconnect.
    """
    try:
        sock = socket.fromfd(file, _FAMILIES[0], socket.SOCK_STREAM)
    except OSError as error:
        if error.errno != errno.EMFILE:
            raise
        sock = socket.socket(fileno=file)
        try:
            yield sock
        finally:
            sock.detach()
    else:
        with sock:
            yield sock


_log = logging.getLogger(__name__)

_SELF_TEST_SECONDS = 1.0
_STRANGERS_SECONDS = 5.0
_SILENCE_SECONDS = 5.0  # ten heartbeat intervals
_ANSWER_SECONDS = 30.0  # limits how long a stalled requester can occupy a worker


class NngTransport:
    """A `Transport` over nng, created with `listen`. One task may call `receive`; any number may call `request`."""

    def __init__(
        self, host: str, port: int, address: str, limits: Limits, secret: Secret | None, wait_readable: WaitReadable
    ) -> None:
        """Bind all three ports, releasing them on failure. `address` is the advertised address."""
        self.address = address
        self.note: str | None = None
        self._limits, self._secret = limits, secret
        self._closed = False
        self._peers: dict[tuple[str, int], Peer] = {}
        self._refused = Counter[str]()
        self._strangers = Strangers(range(port, port + BLOCK))
        with contextlib.ExitStack() as stack:
            self._control = stack.enter_context(contextlib.closing(replier(host, port + CONTROL, limits, secret)))
            self._publisher = stack.enter_context(contextlib.closing(Publisher(host, port + PUBLISHED, limits, secret)))
            self._data = stack.enter_context(contextlib.closing(replier(host, port + DATA, limits, secret)))
            self._subscribers = {
                topic: stack.enter_context(contextlib.closing(Subscriber(topic, buffer, limits, secret)))
                for topic, buffer in (("events", limits.events_buffer), ("gossip", limits.gossip_buffer))
            }
            self._ear = stack.enter_context(contextlib.closing(Ear(tuple(self._subscribers.values()), wait_readable)))
            self._parts = stack.pop_all()  # LIFO: the reader closes before the sockets it polls

    @classmethod
    async def listen(
        cls,
        host: str,
        port: int,
        *,
        secret: Secret | None = None,
        advertised: str | None = None,
        limits: Limits | None = None,
        wait_readable: WaitReadable = trio.lowlevel.wait_readable,
    ) -> "NngTransport":
        """Bind PORT, PORT+1 and PORT+2 and run a publish/subscribe self-test, setting `warning` if it fails.

        With a `secret`, only peers that share it can connect. `advertised` overrides the address announced to peers.

        Raises:
            UsageError: `host` is not local, or is not loopback and there is no secret.
            ConflictError: a port is in use; the message names the owning process if known.
            FailedError: the installed pynng does not support TLS-PSK.
        """
        ip = await _bindable(host, port, secret)
        address = advertised or join_address(outward_host() if is_unspecified(ip) else ip, port)
        transport = cls(ip, port, address, limits or Limits(), secret, wait_readable)
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(transport._close)
            if not await transport._hears_itself(_from_here(ip, port), wait_readable):
                if transport.refused.get(WRONG_SECRET):
                    raise FailedError("pynng failed the TLS self-test", pip_command("install", "pynng>=0.9,<1"))
                transport.note = "descriptor polling is unavailable; receiving messages one at a time"
                transport._ear.hear_one_by_one()
            cleanup.pop_all()
        return transport

    @property
    def refused(self) -> dict[str, int]:
        """Connections and messages rejected since startup, by reason."""
        if self._closed:
            return {}
        return dict(sum((sock.refused for sock in self._listening), self._refused))

    @property
    def _listening(self) -> tuple[Exchanges, Publisher, Exchanges]:
        return self._control, self._publisher, self._data

    async def _hears_itself(self, address: str, wait_readable: WaitReadable) -> bool:
        """Return whether descriptor polling, untested on some platforms, wakes on a message published by this node."""
        subscriber = Subscriber("self-test", 16, self._limits, self._secret)
        reader = Ear((subscriber,), wait_readable)
        with contextlib.closing(subscriber), contextlib.closing(reader):
            subscriber.follow(address)
            async with trio.open_nursery() as nursery:
                # Publish only after the wait starts, since an already queued message would bypass polling.
                nursery.start_soon(self._publish_self_test)
                with trio.move_on_after(_SELF_TEST_SECONDS), contextlib.suppress(OSError):
                    await reader.hear()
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
        task_status: "trio.TaskStatus[None]" = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve control and data requests until canceled."""
        workers = itertools.chain(
            itertools.repeat((self._control, handler), CONTROL_WORKERS),
            itertools.repeat((self._data, data_handler), DATA_WORKERS),
        )
        async with trio.open_nursery() as nursery:
            for sock, socket_handler in workers:
                nursery.start_soon(self._work, sock, socket_handler, nursery.cancel_scope)
            if self._secret is not None:  # without TLS, nng times out handshakes itself
                nursery.start_soon(self._part_from_strangers)
            nursery.start_soon(self._renew_silent)
            task_status.started()
        self._check_open()

    async def _work(self, exchanges: Exchanges, handler: Handler, all_workers: trio.CancelScope) -> None:
        while not self._closed:
            try:
                with exchanges.exchange() as context:
                    response = await self._answer(handler, await context.receive())
                    with trio.move_on_after(_ANSWER_SECONDS):
                        await context.send(self._sendable(response))
            except trio.BrokenResourceError as error:
                _log.warning("failed to send a response: %s", error)
                await trio.sleep(0.1)  # avoid spinning on a persistent error
            except trio.ClosedResourceError:
                break
        all_workers.cancel()

    async def _part_from_strangers(self) -> None:
        while not self._closed:
            authenticated_ports = set[int]().union(*(sock.callers for sock in self._listening))
            self._refused["silent"] += self._strangers.part(authenticated_ports, trio.current_time())
            await trio.sleep(_STRANGERS_SECONDS)

    async def _renew_silent(self) -> None:
        """Periodically redial idle publishers. A subscriber never sends, so it cannot detect a half-open connection."""
        while not self._closed:
            for subscriber in self._subscribers.values():
                subscriber.renew_silent()
            await trio.sleep(_SILENCE_SECONDS)

    async def _answer(self, handler: Handler, question: bytes) -> bytes:
        if len(question) <= self._limits.message_bytes:
            return await answer(handler, question)
        self._refused["too_large"] += 1
        return FAILED

    def _sendable(self, said: bytes) -> bytes:
        if len(said) <= self._limits.message_bytes:
            return said
        _log.error("dropped a response of %d bytes: size limit exceeded", len(said))
        return FAILED

    async def request(self, address: str, payload: bytes, *, timeout_seconds: float, data: bool = False) -> bytes:
        """Send a request, without retries, and return the response. See `Transport.request` for errors."""
        if len(payload) > self._limits.message_bytes:
            raise ValueError(f"a request of {len(payload)} bytes exceeds the limit of {self._limits.message_bytes}")
        key = (address, DATA if data else CONTROL)
        try:
            response = await self._peer(key).ask(payload, timeout_seconds)
        finally:
            self._hang_up_if_idle(key)
        if response == FAILED:
            raise trio.BrokenResourceError(f"{address} failed to handle the request")
        return response

    def _peer(self, key: tuple[str, int]) -> Peer:
        self._check_open()
        self._hang_up_if_idle(key)
        if key not in self._peers:
            try:
                self._peers[key] = Peer(*key, self._limits, self._secret)
            except ValueError as error:  # a peer supplied an invalid address
                raise trio.BrokenResourceError(str(error)) from error
        return self._peers[key]

    def _hang_up_if_idle(self, key: tuple[str, int]) -> None:
        peer = self._peers.get(key)
        if peer is not None and peer.idle:
            self._peers.pop(key).close()

    def publish(self, topic: str, payload: bytes) -> None:
        """Send a message to the subscribers of `topic`. Oversized messages are logged and dropped."""
        assert topic in self._subscribers, f"unknown topic {topic}"
        if len(payload) >= self._limits.published_bytes - len(topic):
            # A subscriber would drop the connection, losing the messages queued after this one.
            _log.error("dropped a message of %d bytes on topic %s: size limit exceeded", len(payload), topic)
            return
        self._publisher.send(topic, payload)

    def follow(self, address: str, topic: str) -> None:
        """Subscribe to a topic of the node at `address`. An invalid address is logged and ignored."""
        self._check_open()
        try:
            self._subscribers[topic].follow(address)
        except (ValueError, trio.BrokenResourceError) as error:  # a peer supplied the address
            _log.warning("cannot subscribe to %r: %s", address, error)

    def unfollow(self, address: str, topic: str) -> None:
        """Unsubscribe from a topic of the node at `address`."""
        self._check_open()
        self._subscribers[topic].unfollow(address)

    async def hear(self) -> list[Heard]:
        """Wait for published messages and return all that are ready."""
        return await self._ear.hear()

    def rekey(self, secret: Secret) -> None:
        """Switch to a new cluster secret and re-establish all connections."""
        self._check_open()
        self._refused = Counter(self.refused)  # rekeying resets nng's counters
        self._secret = secret
        sockets: tuple[Called | Subscriber | Peer, ...]
        sockets = (*self._listening, *self._subscribers.values(), *self._peers.values())
        for sock in sockets:
            sock.rekey(secret)

    async def aclose(self) -> None:
        """Close all sockets immediately. Pending calls raise ClosedResourceError."""
        self._close()
        await trio.lowlevel.checkpoint()

    def _close(self) -> None:
        self._closed = True
        self._parts.close()
        for peer in self._peers.values():
            peer.close()
        self._peers.clear()

    def _check_open(self) -> None:
        if self._closed:
            raise trio.ClosedResourceError("this transport was closed")


async def _bindable(host: str, port: int, secret: Secret | None) -> str:
    """Resolve the IP address to bind. Without a secret the node is unauthenticated, so only loopback is allowed."""
    if not 0 < port <= 65536 - BLOCK:
        raise UsageError(f"invalid port {port}: a node uses three consecutive ports", "exo node start")
    try:
        address_infos = await trio.socket.getaddrinfo(host, port, type=trio.socket.SOCK_STREAM)
    except OSError as error:
        raise UsageError(f"cannot listen on {host}: {error.strerror or error}", "exo node start") from error
    ip = str(address_infos[0][4][0])
    if secret is None and not is_loopback(ip):
        raise UsageError(
            f"cannot listen on {host} without a cluster secret: only loopback addresses are allowed",
            "exo cluster init",
        )
    return ip


def _from_here(literal: str, port: int) -> str:
    """Return the address for connecting to a local listener, using loopback for a wildcard IP."""
    is_wildcard = is_unspecified(literal)
    return join_address(("::1" if ":" in literal else "127.0.0.1") if is_wildcard else literal, port)
