"""`ports.Transport` over the sockets of nng: what a node of a cluster talks with.

Three sockets listen for each node: requests at PORT, published topics at PORT+1, long requests (data) at PORT+2.
What is published may be lost without a word, in three places; the protocol above counts and asks again.
"""

import contextlib
import itertools
import logging
from collections import Counter

import trio

from exo_cli.engine.core.errors import FailedError, UsageError
from exo_cli.engine.core.secret import Secret
from exo_cli.engine.installation import pip_command
from exo_cli.engine.net.addresses import (
    BLOCK,
    CONTROL,
    DATA,
    PUBLISHED,
    is_loopback,
    is_unspecified,
    join_address,
    outward_host,
)
from exo_cli.engine.net.hearing import Ear, WaitReadable
from exo_cli.engine.net.nng import Exchanges, Limits, Publisher, Subscriber, replier
from exo_cli.engine.net.nng.below import WRONG_SECRET, Called
from exo_cli.engine.net.peer import Peer
from exo_cli.engine.net.rules import CONTROL_WORKERS, DATA_WORKERS, FAILED, answer
from exo_cli.engine.net.strangers import Strangers
from exo_cli.engine.ports import Handler, Heard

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
