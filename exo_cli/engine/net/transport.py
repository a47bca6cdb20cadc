"""`ports.Transport` over the sockets of nng: what a node of a cluster talks with.

Three sockets listen for each node: requests at PORT, published topics at PORT+1, long requests (data) at PORT+2.
What is published may be lost without a word, in three places; the protocol above counts and asks again.

Strangers: who connects and does not prove to have the secret. nng would wait for them for ever, a file for each.

nng shows connections only once they are good, so the others are found among the files of this process.

The requests of a node to one socket of another: whether somebody is there, and if not, why.

Hearing: one reader over several subscriber sockets, woken by their descriptors. It knows neither nng nor topics.

Reading until nothing is ready and then waiting for the descriptor takes whole batches and costs a fraction of an
asynchronous receive for each message. Where waiting on the descriptor does not work, `hear_one_by_one` is the way out.
Invariant: what was taken from a socket lies in `_heard` until it is returned, so cancelling loses nothing.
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
    """A subscriber socket: a descriptor that is readable when something is ready, and two ways to take it."""

    descriptor: int

    def take(self) -> list[Heard]:
        """What is ready. Raises ClosedResourceError."""
        ...

    async def take_one(self) -> Heard:
        """Wait for one message. Raises ClosedResourceError; loses nothing when cancelled."""
        ...


class Ear:
    """Hears all sources; one task at a time."""

    def __init__(self, sources: Sequence[Source], wait_readable: WaitReadable) -> None:
        """Put the descriptors into one selector, which is a descriptor itself: one wait instead of one a source."""
        self._sources = sources
        self._heard: list[Heard] = []
        self._wait_readable = wait_readable
        self._selector = selectors.DefaultSelector()
        for source in sources:
            self._selector.register(source.descriptor, selectors.EVENT_READ)
        self._descriptor = _descriptor_of(self._selector)

    def hear_one_by_one(self) -> None:
        """Do without the descriptors from now on."""
        self._descriptor = None

    async def hear(self) -> list[Heard]:
        """Wait until there is something, and take all of it."""
        await trio.lowlevel.checkpoint_if_cancelled()
        while True:
            for source in self._sources:
                self._heard += source.take()
            if self._heard:
                break
            await self._wait()
        # A plain checkpoint here could be cancelled, and what was taken would be lost to the caller for now.
        await trio.lowlevel.cancel_shielded_checkpoint()
        heard, self._heard = self._heard, []
        return heard

    async def _wait(self) -> None:
        if self._descriptor is not None:
            await self._wait_readable(self._descriptor)
            self._selector.select(0)  # a kqueue in a kqueue stays readable until it is asked
            return
        async with trio.open_nursery() as nursery:
            for source in self._sources:
                nursery.start_soon(self._take_one, source, nursery.cancel_scope)

    async def _take_one(self, source: Source, others: trio.CancelScope) -> None:
        try:
            self._heard.append(await source.take_one())
        except trio.ClosedResourceError:
            pass  # the next take() says so, outside of an exception group
        finally:
            others.cancel()

    def close(self) -> None:
        """Wake who waits (it sees ClosedResourceError). Call it before the sources close: they own the descriptors."""
        if self._descriptor is not None:
            trio.lowlevel.notify_closing(self._descriptor)
            self._descriptor = None
        self._selector.close()


def _descriptor_of(selector: selectors.BaseSelector) -> int | None:
    """Descriptor of an epoll or kqueue; the other selectors have none."""
    number = getattr(selector, "fileno", None)
    return None if number is None else int(number())


_STRANGER_SECONDS = 0.5  # to find out who it is that does not answer


class Peer:
    """The requests to one socket of another node."""

    def __init__(self, address: str, which: int, limits: Limits, secret: Secret | None) -> None:
        """Begin to connect. Raises ValueError: that is no address."""
        self._address, self._which, self._secret = address, which, secret
        self._token = trio.lowlevel.current_trio_token()
        self._connections: set[int] = set()
        self._waiting = trio.lowlevel.ParkingLot()
        self._sending: set[trio.CancelScope] = set()
        self._asked = 0
        self._closed = False
        self._exchanges = requester(address, which, limits, secret, self._on_change_in_thread)

    def rekey(self, secret: Secret) -> None:
        """Connect anew, with another secret."""
        self._secret = secret
        self._exchanges.rekey(secret)

    @property
    def idle(self) -> bool:
        """Nobody asks and nobody is there: a new one dials at once, this one only after its pause."""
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
        """One exchange within the deadline, once there is a connection."""
        deadline = trio.current_time() + timeout_seconds
        self._asked += 1
        try:
            while True:
                await self._wait_connected(min(deadline, trio.current_time() + NOBODY_SECONDS))
                with trio.fail_at(deadline), self._exchanges.exchange() as exchange:
                    if await self._sent(exchange, payload):
                        return await exchange.receive()
        except trio.BrokenResourceError:
            self._check_open()  # closing a socket resets its connections first
            raise
        finally:
            self._asked -= 1

    async def _sent(self, exchange: Exchange, payload: bytes) -> bool:
        """False when the connection was lost before nng took the message: then nobody has seen it."""
        with trio.CancelScope() as scope:
            self._sending.add(scope)
            try:
                await exchange.send(payload)
            finally:
                self._sending.discard(scope)
        return not scope.cancelled_caught

    async def _wait_connected(self, deadline: float) -> None:
        """Without a connection, sending would wait inside nng, where "nobody there" cannot be told from "busy"."""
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
            ask = functools.partial(wants_secret, host, port + self._which, _STRANGER_SECONDS)
            with contextlib.suppress(OSError):
                if await trio.to_thread.run_sync(ask, abandon_on_cancel=True):
                    return "it asks for a secret, and this node has none"
        return "nobody is there"

    def _check_open(self) -> None:
        if self._closed:
            raise trio.ClosedResourceError("this transport was closed")

    def close(self) -> None:
        """End all that is asked."""
        self._closed = True
        self._waiting.unpark_all()
        self._exchanges.close()


PATIENCE_SECONDS = 10.0
_FILES_MAX = 1 << 16
_FAMILIES = (socket.AF_INET, socket.AF_INET6)
_Call = tuple[int, str, int]
"""The port that is called, and host and port from where."""


class Strangers:
    """Those who call at some ports of this machine, and since when."""

    def __init__(self, ports: Collection[int]) -> None:
        """Nobody was seen yet."""
        self._ports = ports
        self._since: dict[_Call, float] = {}

    def part(self, known: Collection[int], now: float) -> int:
        """Hang up on whoever is a stranger for too long, and say how many. `known`: from which ports others call."""
        since, count = dict[_Call, float](), 0
        for file in _files():
            call = _call_at(file)
            if call is None or call[0] not in self._ports or call[2] in known:
                continue
            since[call] = self._since.get(call, now)
            if now - since[call] >= PATIENCE_SECONDS:
                count += _hung_up(file, call)
        self._since = since
        return count


def _files() -> Collection[int]:
    """The numbers of the open files; where strangers have taken all, none is left to look with, and any may be one."""
    try:
        return [int(each.name) for each in Path("/dev/fd").iterdir()]
    except OSError:
        return range(min(_FILES_MAX, resource.getrlimit(resource.RLIMIT_NOFILE)[0]))


def _call_at(file: int) -> _Call | None:
    """Of a number that may be anything. It is not doubled: macOS ends a process that does so with a file of its own."""
    with contextlib.suppress(OSError):
        opened = socket.socket(fileno=file)
        try:
            return _call_of(opened)
        finally:
            opened.detach()
    return None


def _call_of(opened: socket.socket) -> _Call | None:
    if opened.family not in _FAMILIES:
        return None
    host, place = opened.getpeername()[:2]
    return opened.getsockname()[1], host, place


def _hung_up(file: int, call: _Call) -> bool:
    with contextlib.suppress(OSError), _held(file) as held:
        if _call_of(held) == call:
            held.shutdown(socket.SHUT_RDWR)  # for nng it is as if they had hung up
            return True
    return False


@contextlib.contextmanager
def _held(file: int) -> Iterator[socket.socket]:
    """Under a number of its own: nng may close the other at any moment, and the system give it to something else.

    Where no number is left, that is risked: at worst a good connection begins anew.
    """
    try:
        own = socket.fromfd(file, _FAMILIES[0], socket.SOCK_STREAM)
    except OSError as error:
        if error.errno != errno.EMFILE:
            raise
        own = socket.socket(fileno=file)
        try:
            yield own
        finally:
            own.detach()
    else:
        with own:
            yield own


_log = logging.getLogger(__name__)

_SELF_TEST_SECONDS = 1.0
_STRANGERS_SECONDS = 5.0  # between two looks for them
_SILENCE_SECONDS = 5.0  # a node that is there publishes its pulse ten times
_ANSWER_SECONDS = 30.0  # an asker that stops reading holds a worker no longer than this


class NngTransport:
    """Make one with `listen`. One task may `hear`; any number may `request`."""

    def __init__(
        self, host: str, port: int, address: str, limits: Limits, secret: Secret | None, wait_readable: WaitReadable
    ) -> None:
        """Take the three ports, or none. `address` is what others are told."""
        self.address = address
        self.note: str | None = None
        self._limits, self._secret = limits, secret
        self._closed = False
        self._peers: dict[tuple[str, int], Peer] = {}
        self._refused = Counter[str]()
        self._strangers = Strangers(range(port, port + BLOCK))
        with contextlib.ExitStack() as parts:
            self._control = parts.enter_context(contextlib.closing(replier(host, port + CONTROL, limits, secret)))
            self._publisher = parts.enter_context(contextlib.closing(Publisher(host, port + PUBLISHED, limits, secret)))
            self._data = parts.enter_context(contextlib.closing(replier(host, port + DATA, limits, secret)))
            self._subscribers = {
                topic: parts.enter_context(contextlib.closing(Subscriber(topic, buffer, limits, secret)))
                for topic, buffer in (("events", limits.events_buffer), ("gossip", limits.gossip_buffer))
            }
            self._ear = parts.enter_context(contextlib.closing(Ear(tuple(self._subscribers.values()), wait_readable)))
            self._parts = parts.pop_all()  # closes in the opposite order: the ear before the descriptors it waits for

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
        """Take PORT, PORT+1 and PORT+2, and try once whether published messages arrive; `note` says if not.

        With a secret only those who have it are heard, and heard by. `advertised` is the address that others are told.

        Raises:
            UsageError: not an address of this machine, or reachable from others (which needs a secret).
            ConflictError: a port is in use; the message names the holder where the system tells.
            FailedError: this pynng cannot encrypt.
        """
        literal = await _bindable(host, port, secret)
        address = advertised or join_address(outward_host() if is_unspecified(literal) else literal, port)
        transport = cls(literal, port, address, limits or Limits(), secret, wait_readable)
        with contextlib.ExitStack() as undo:
            undo.callback(transport._close)
            if not await transport._hears_itself(_from_here(literal, port), wait_readable):
                if transport.refused.get(WRONG_SECRET):
                    raise FailedError("pynng does not take its own secret", pip_command("install", "pynng>=0.9,<1"))
                transport.note = "waiting for descriptors does not work here: messages are received one by one"
                transport._ear.hear_one_by_one()
            undo.pop_all()
        return transport

    @property
    def refused(self) -> dict[str, int]:
        """Connections and messages that were turned away; see the port."""
        if self._closed:
            return {}
        return dict(sum((part.refused for part in self._listening), self._refused))

    @property
    def _listening(self) -> tuple[Exchanges, Publisher, Exchanges]:
        return self._control, self._publisher, self._data

    async def _hears_itself(self, address: str, wait_readable: WaitReadable) -> bool:
        """Whether waiting for a descriptor, which is unproven on some systems, ends when something is published."""
        subscriber = Subscriber("self-test", 16, self._limits, self._secret)
        ear = Ear((subscriber,), wait_readable)
        with contextlib.closing(subscriber), contextlib.closing(ear):
            subscriber.follow(address)
            async with trio.open_nursery() as nursery:
                # Nothing is published before the wait begins: what is ready is taken without waiting.
                nursery.start_soon(self._publish_self_test)
                with trio.move_on_after(_SELF_TEST_SECONDS), contextlib.suppress(OSError):
                    await ear.hear()
                    nursery.cancel_scope.cancel()
                    return True
                nursery.cancel_scope.cancel()
        return False

    async def _publish_self_test(self) -> None:
        while True:
            await trio.sleep(0.005)
            self._publisher.send("self-test", b"")  # lost for as long as the follower is not there yet

    async def serve(
        self,
        handler: Handler,
        data_handler: Handler,
        *,
        task_status: "trio.TaskStatus[None]" = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Answer requests until cancelled; see the port."""
        workers = itertools.chain(
            itertools.repeat((self._control, handler), CONTROL_WORKERS),
            itertools.repeat((self._data, data_handler), DATA_WORKERS),
        )
        async with trio.open_nursery() as nursery:
            for exchanges, handle in workers:
                nursery.start_soon(self._work, exchanges, handle, nursery.cancel_scope)
            if self._secret is not None:  # without one nng parts from them itself
                nursery.start_soon(self._part_from_strangers)
            nursery.start_soon(self._renew_silent)
            task_status.started()
        self._check_open()

    async def _work(self, exchanges: Exchanges, handler: Handler, all_workers: trio.CancelScope) -> None:
        while not self._closed:
            try:
                with exchanges.exchange() as exchange:
                    said = await self._answer(handler, await exchange.receive())
                    with trio.move_on_after(_ANSWER_SECONDS):
                        await exchange.send(self._sendable(said))
            except trio.BrokenResourceError as error:
                _log.warning("an answer was lost: %s", error)
                await trio.sleep(0.1)  # whatever it is, it must not keep a core busy
            except trio.ClosedResourceError:
                break
        all_workers.cancel()

    async def _part_from_strangers(self) -> None:
        while not self._closed:
            known = set[int]().union(*(part.callers for part in self._listening))
            self._refused["silent"] += self._strangers.part(known, trio.current_time())
            await trio.sleep(_STRANGERS_SECONDS)

    async def _renew_silent(self) -> None:
        """Who subscribes says nothing, and so does not notice that a machine lost its power."""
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
        _log.error("an answer of %d bytes is over the limit and was not sent", len(said))
        return FAILED

    async def request(self, address: str, payload: bytes, *, timeout_seconds: float, data: bool = False) -> bytes:
        """Ask once; see the port."""
        if len(payload) > self._limits.message_bytes:
            raise ValueError(f"a request of {len(payload)} bytes is over the limit of {self._limits.message_bytes}")
        key = (address, DATA if data else CONTROL)
        try:
            said = await self._peer(key).ask(payload, timeout_seconds)
        finally:
            self._hang_up_if_idle(key)
        if said == FAILED:
            raise trio.BrokenResourceError(f"{address} could not answer")
        return said

    def _peer(self, key: tuple[str, int]) -> Peer:
        self._check_open()
        self._hang_up_if_idle(key)
        if key not in self._peers:
            try:
                self._peers[key] = Peer(*key, self._limits, self._secret)
            except ValueError as error:  # it came from another machine, so it is not our bug
                raise trio.BrokenResourceError(str(error)) from error
        return self._peers[key]

    def _hang_up_if_idle(self, key: tuple[str, int]) -> None:
        peer = self._peers.get(key)
        if peer is not None and peer.idle:
            self._peers.pop(key).close()

    def publish(self, topic: str, payload: bytes) -> None:
        """Send to the followers; see the port."""
        assert topic in self._subscribers, f"no topic {topic}"
        if len(payload) >= self._limits.published_bytes - len(topic):
            # A follower would drop the connection, and with it what was queued behind this.
            _log.error("%d bytes on topic %s are over the limit and were not published", len(payload), topic)
            return
        self._publisher.send(topic, payload)

    def follow(self, address: str, topic: str) -> None:
        """Begin to hear; see the port."""
        self._check_open()
        try:
            self._subscribers[topic].follow(address)
        except (ValueError, trio.BrokenResourceError) as error:  # it came from another machine
            _log.warning("cannot follow %r: %s", address, error)

    def unfollow(self, address: str, topic: str) -> None:
        """Stop hearing; see the port."""
        self._check_open()
        self._subscribers[topic].unfollow(address)

    async def hear(self) -> list[Heard]:
        """All that is ready, once something is; see the port."""
        return await self._ear.hear()

    def rekey(self, secret: Secret) -> None:
        """Have another secret; see the port."""
        self._check_open()
        self._refused = Counter(self.refused)  # nng begins to count anew
        self._secret = secret
        parts: tuple[Called | Subscriber | Peer, ...]
        parts = (*self._listening, *self._subscribers.values(), *self._peers.values())
        for part in parts:
            part.rekey(secret)

    async def aclose(self) -> None:
        """Let go of everything at once; see the port."""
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
    """The IP address to bind. Without a secret, whoever reaches a port can use the node."""
    if not 0 < port <= 65536 - BLOCK:
        raise UsageError(f"not a port for three in a row: {port}", "exo node start")
    try:
        found = await trio.socket.getaddrinfo(host, port, type=trio.socket.SOCK_STREAM)
    except OSError as error:
        raise UsageError(f"cannot listen on {host}: {error.strerror or error}", "exo node start") from error
    literal = str(found[0][4][0])
    if secret is None and not is_loopback(literal):
        raise UsageError(
            f"without a secret a node listens on loopback only, and {host} can be reached from other machines",
            "exo cluster init",
        )
    return literal


def _from_here(literal: str, port: int) -> str:
    """Where this machine reaches what listens on an IP address."""
    every = is_unspecified(literal)
    return join_address(("::1" if ":" in literal else "127.0.0.1") if every else literal, port)
