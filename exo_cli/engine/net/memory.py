"""An in-process network for tests, simulation and solo nodes, driven only by trio's clock.

Faults are opt-in and deterministic for a seed. As with TCP, a node's published messages arrive in order or not at all.
A cut link drops traffic silently, so requests over it time out.
"""

import contextlib
import itertools
import math
from collections.abc import Iterator
from dataclasses import dataclass, field

import trio

from exo_cli.engine.core.errors import ConflictError
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.net.contract import (
    CONTROL_WORKERS,
    DATA_WORKERS,
    FAILED,
    NOBODY_SECONDS,
    OTHER_SECRET,
    TOPICS,
    answer,
)
from exo_cli.engine.net.faults import Dice, Faults, Inbox
from exo_cli.engine.ports import Handler, Heard


class MemoryNetwork:
    """A simulated network that connects `MemoryTransport` instances, with configurable faults and partitions."""

    def __init__(self, *, seed: int = 0, faults: Faults | None = None) -> None:
        """`faults` may be replaced at any time."""
        self.faults = faults or Faults()
        self._dice = Dice(seed)
        self._transports: dict[str, MemoryTransport] = {}
        self._cuts: set[tuple[str, str]] = set()
        self._arrivals = trio.lowlevel.ParkingLot()

    def cut(self, source: str, target: str) -> None:
        """Drop all traffic from `source` to `target`, in that direction only."""
        self._cuts.add((source, target))

    def partition(self, *groups: set[str]) -> None:
        """Cut the links between nodes of different groups, in both directions."""
        for left, right in itertools.permutations(groups, 2):
            self._cuts.update(itertools.product(left, right))

    def heal(self) -> None:
        """Restore all cut links."""
        self._cuts.clear()

    def attach(self, transport: "MemoryTransport") -> None:
        """Register a transport at its address. Raises ConflictError if the address is in use."""
        if transport.address in self._transports:
            raise ConflictError(f"address {transport.address} is in use", "use a different address", code="port_in_use")
        self._transports[transport.address] = transport
        self._arrivals.unpark_all()

    def detach(self, transport: "MemoryTransport") -> None:
        """Remove a transport from the network."""
        self._transports.pop(transport.address, None)

    async def find(self, address: str, patience_seconds: float) -> "MemoryTransport":
        """Wait for a transport to attach at `address` and return it. Raises BrokenResourceError on timeout."""
        with trio.move_on_after(patience_seconds):
            while address not in self._transports:
                await self._arrivals.park()
        if address not in self._transports:
            raise trio.BrokenResourceError("peer unreachable")
        return self._transports[address]

    def publish(self, source: str, topic: str, payload: bytes) -> None:
        """Deliver a message to each reachable subscriber, subject to loss and delay."""
        secret = self._transports[source].secret
        for transport in self._transports.values():
            is_cut = (source, transport.address) in self._cuts or transport.secret != secret
            if is_cut or not transport.follows(source, topic):
                continue
            if not self.rolls(self.faults.drop):
                transport.deliver(source, (topic, payload), self._dice.delay(self.faults))

    async def cross(self, source: str, target: str) -> None:
        """Sleep for the one-way delay from `source` to `target`, or forever if the link is cut."""
        await trio.sleep(self._dice.delay(self.faults))
        if (source, target) in self._cuts:
            await trio.sleep_forever()

    def rolls(self, share: float) -> bool:
        """Return True with the given probability, using the network's seeded sampler."""
        return self._dice.rolls(share)


@dataclass(slots=True, eq=False)
class _Question:
    payload: bytes
    said: bytes = FAILED
    done: trio.Event = field(default_factory=trio.Event)

    def settle(self, said: bytes) -> None:
        if not self.done.is_set():
            self.said = said
            self.done.set()


class _Queue:
    """The requests to one of a node's sockets, served by a pool of workers."""

    def __init__(self) -> None:
        self._sender, self._receiver = trio.open_memory_channel[_Question](math.inf)
        self._open: set[_Question] = set()

    @contextlib.contextmanager
    def asking(self, payload: bytes) -> Iterator[_Question]:
        request = _Question(payload)
        self._open.add(request)
        self._sender.send_nowait(request)
        try:
            yield request
        finally:
            self._open.discard(request)

    async def work(self, handler: Handler) -> None:
        async for request in self._receiver:
            request.settle(await answer(handler, request.payload))

    def close(self) -> None:
        """Fail all pending requests, which the requesters see as a broken connection."""
        for request in self._open:
            request.settle(FAILED)


class MemoryTransport:
    """A `Transport` over a `MemoryNetwork`, reachable from construction until it is closed."""

    def __init__(self, network: MemoryNetwork, address: str) -> None:
        """Attach to `network`. Raises ConflictError if the address is in use."""
        self.address = address
        self.note: str | None = None
        self.refused: dict[str, int] = {}
        self.secret: Secret | None = None
        self._network = network
        self._closed = False
        self._calls: set[trio.CancelScope] = set()
        self._control, self._data = _Queue(), _Queue()
        self._followed: set[tuple[str, str]] = set()
        self._inbox = Inbox()
        self._news = trio.lowlevel.ParkingLot()
        network.attach(self)

    @contextlib.contextmanager
    def _call(self) -> Iterator[None]:
        """Abort the block with ClosedResourceError if the transport is closed."""
        self._check_open()
        with trio.CancelScope() as scope:
            self._calls.add(scope)
            try:
                yield
            finally:
                self._calls.discard(scope)
        if scope.cancelled_caught:
            self._check_open()

    def _check_open(self) -> None:
        if self._closed:
            raise trio.ClosedResourceError("this transport was closed")

    async def serve(
        self,
        handler: Handler,
        data_handler: Handler,
        *,
        task_status: "trio.TaskStatus[None]" = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve control and data requests until canceled."""
        with self._call():
            async with trio.open_nursery() as nursery:
                for _ in range(CONTROL_WORKERS):
                    nursery.start_soon(self._control.work, handler)
                for _ in range(DATA_WORKERS):
                    nursery.start_soon(self._data.work, data_handler)
                task_status.started()

    async def request(self, address: str, payload: bytes, *, timeout_seconds: float, data: bool = False) -> bytes:
        """Send a request, without retries, and return the response. See `Transport.request` for errors."""
        with self._call():
            deadline = trio.current_time() + timeout_seconds
            peer = await self._network.find(address, min(timeout_seconds, NOBODY_SECONDS))
            with trio.fail_at(deadline):
                return await self._ask(peer, payload, data)

    async def _ask(self, other: "MemoryTransport", payload: bytes, data: bool) -> bytes:
        network, faults = self._network, self._network.faults
        await network.cross(self.address, other.address)
        if other.secret != self.secret:
            raise trio.BrokenResourceError(OTHER_SECRET)
        if other._closed or network.rolls(faults.lose_request):
            raise trio.BrokenResourceError("the connection was lost before the request arrived")
        with (other._data if data else other._control).asking(payload) as request:
            await request.done.wait()
        await network.cross(other.address, self.address)
        if request.said == FAILED or network.rolls(faults.lose_answer):
            raise trio.BrokenResourceError(f"{other.address} failed to handle the request or disconnected")
        return request.said

    def publish(self, topic: str, payload: bytes) -> None:
        """Send a message to the subscribers of `topic`."""
        self._check_open()
        assert topic in TOPICS, f"unknown topic {topic}"
        self._network.publish(self.address, topic, payload)

    def follow(self, address: str, topic: str) -> None:
        """Subscribe to a topic of the node at `address`."""
        self._check_open()
        self._followed.add((address, topic))

    def unfollow(self, address: str, topic: str) -> None:
        """Unsubscribe from a topic of the node at `address`."""
        self._check_open()
        self._followed.discard((address, topic))

    def follows(self, address: str, topic: str) -> bool:
        """Return whether this transport subscribes to `topic` of the node at `address`."""
        return (address, topic) in self._followed

    def deliver(self, source: str, heard: Heard, delay_seconds: float) -> None:
        """Queue a message for receipt after `delay_seconds`, behind earlier messages from `source`."""
        self._inbox.put(source, heard, trio.current_time() + delay_seconds)
        self._news.unpark_all()

    async def hear(self) -> list[Heard]:
        """Wait for published messages and return all that are due."""
        with self._call():
            await trio.lowlevel.checkpoint_if_cancelled()
            while self._inbox.due > trio.current_time():
                with trio.move_on_at(self._inbox.due):
                    await self._news.park()
            await trio.lowlevel.cancel_shielded_checkpoint()  # cancellation here could lose messages
            return self._inbox.take(trio.current_time())

    def rekey(self, secret: Secret) -> None:
        """Switch to a new cluster secret."""
        self.secret = secret

    async def aclose(self) -> None:
        """Detach from the network and fail all pending calls."""
        self._closed = True
        self._network.detach(self)
        for scope in self._calls:
            scope.cancel()
        self._control.close()
        self._data.close()
        await trio.lowlevel.checkpoint()
