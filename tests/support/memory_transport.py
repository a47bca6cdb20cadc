"""An in-process network for tests and simulation, driven only by trio's clock.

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
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.net.contract import (
    CONTROL_WORKERS,
    DATA_WORKERS,
    DIAL_TIMEOUT_SECONDS,
    FAILED_RESPONSE,
    SECRET_MISMATCH,
    TOPICS,
    Handler,
    TopicMessage,
    invoke_handler,
)
from exo_cli.engine.net.faults import DelayQueue, FaultSampler, NetworkFaults


class MemoryNetwork:
    """A simulated network that connects `MemoryTransport` instances, with configurable faults and partitions."""

    def __init__(self, *, seed: int = 0, faults: NetworkFaults | None = None) -> None:
        """`faults` may be replaced at any time."""
        self.faults = faults or NetworkFaults()
        self.sampler = FaultSampler(seed)
        self._transports: dict[str, MemoryTransport] = {}
        self._cut_links: set[tuple[str, str]] = set()
        self._attach_waiters = trio.lowlevel.ParkingLot()

    def cut(self, source: str, target: str) -> None:
        """Drop all traffic from `source` to `target`, in that direction only."""
        self._cut_links.add((source, target))

    def partition(self, *groups: set[str]) -> None:
        """Cut the links between nodes of different groups, in both directions."""
        for left, right in itertools.permutations(groups, 2):
            self._cut_links.update(itertools.product(left, right))

    def heal(self) -> None:
        self._cut_links.clear()

    def attach(self, transport: MemoryTransport) -> None:
        """Register a transport at its address. Raises ConflictError if the address is in use."""
        if transport.address in self._transports:
            raise ConflictError(
                f"address {transport.address} is in use", Hint.advice("use a different address"), code="port_in_use"
            )
        self._transports[transport.address] = transport
        self._attach_waiters.unpark_all()

    def detach(self, transport: MemoryTransport) -> None:
        self._transports.pop(transport.address, None)

    async def dial(self, address: str, timeout_seconds: float) -> MemoryTransport:
        """Wait for a transport to attach at `address` and return it. Raises BrokenResourceError on timeout."""
        with trio.move_on_after(timeout_seconds):
            while address not in self._transports:
                await self._attach_waiters.park()
        if address not in self._transports:
            raise trio.BrokenResourceError("peer unreachable")
        return self._transports[address]

    def publish(self, source: str, topic: str, payload: bytes) -> None:
        """Deliver a message to each reachable subscriber, subject to loss and delay."""
        secret = self._transports[source].secret
        for transport in self._transports.values():
            is_unreachable = (source, transport.address) in self._cut_links or transport.secret != secret
            if is_unreachable or not transport.is_subscribed(source, topic):
                continue
            is_dropped = self.sampler.should_inject(self.faults.drop)
            if not is_dropped:
                transport.deliver(source, TopicMessage(topic, payload, source), self.sampler.sample_delay(self.faults))

    async def simulate_transit(self, source: str, target: str) -> None:
        """Sleep for the one-way delay from `source` to `target`, or forever if the link is cut."""
        await trio.sleep(self.sampler.sample_delay(self.faults))
        if (source, target) in self._cut_links:
            await trio.sleep_forever()


@dataclass(slots=True, eq=False)
class _PendingRequest:
    payload: bytes
    response: bytes = FAILED_RESPONSE
    done: trio.Event = field(default_factory=trio.Event)

    def resolve(self, response: bytes) -> None:
        if not self.done.is_set():
            self.response = response
            self.done.set()


class _RequestQueue:
    """The requests to one of a node's sockets, served by a pool of workers."""

    def __init__(self) -> None:
        self._sender, self._receiver = trio.open_memory_channel[_PendingRequest](math.inf)
        self._pending: set[_PendingRequest] = set()

    @contextlib.contextmanager
    def submit(self, payload: bytes) -> Iterator[_PendingRequest]:
        """Queue a request for the workers and yield it. While the block runs, `close` fails it."""
        request = _PendingRequest(payload)
        self._pending.add(request)
        self._sender.send_nowait(request)
        try:
            yield request
        finally:
            self._pending.discard(request)

    async def run_worker(self, handler: Handler) -> None:
        async for request in self._receiver:
            request.resolve(await invoke_handler(handler, request.payload))

    def close(self) -> None:
        """Fail all pending requests, which the requesters see as a broken connection."""
        for request in self._pending:
            request.resolve(FAILED_RESPONSE)


class MemoryTransport:
    """A `Transport` over a `MemoryNetwork`, reachable from construction until it is closed."""

    def __init__(self, network: MemoryNetwork, address: str) -> None:
        """Attach to `network`. Raises ConflictError if the address is in use."""
        self.address = address
        self.warning: str | None = None
        self.rejection_counts: dict[str, int] = {}
        self.secret: Secret | None = None
        self._network = network
        self._closed = False
        self._cancel_scopes: set[trio.CancelScope] = set()
        self._control = _RequestQueue()
        self._data = _RequestQueue()
        self._subscriptions: set[tuple[str, str]] = set()
        self._inbox = DelayQueue()
        self._receive_waiters = trio.lowlevel.ParkingLot()
        network.attach(self)

    @contextlib.contextmanager
    def _cancel_on_close(self) -> Iterator[None]:
        """Abort the block with ClosedResourceError if the transport is closed."""
        self._check_open()
        with trio.CancelScope() as scope:
            self._cancel_scopes.add(scope)
            try:
                yield
            finally:
                self._cancel_scopes.discard(scope)
        if scope.cancelled_caught:  # Only `aclose` cancels the scope, so the check raises.
            self._check_open()

    def _check_open(self) -> None:
        if self._closed:
            raise trio.ClosedResourceError("this transport was closed")

    async def serve(
        self,
        handler: Handler,
        data_handler: Handler,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        with self._cancel_on_close():
            async with trio.open_nursery() as nursery:
                for _ in range(CONTROL_WORKERS):
                    nursery.start_soon(self._control.run_worker, handler)
                for _ in range(DATA_WORKERS):
                    nursery.start_soon(self._data.run_worker, data_handler)
                task_status.started()

    async def request(self, address: str, payload: bytes, *, timeout_seconds: float, data: bool = False) -> bytes:
        with self._cancel_on_close():
            deadline = trio.current_time() + timeout_seconds
            peer = await self._network.dial(address, min(timeout_seconds, DIAL_TIMEOUT_SECONDS))
            with trio.fail_at(deadline):
                return await self._round_trip(peer, payload, data)

    async def _round_trip(self, peer: MemoryTransport, payload: bytes, data: bool) -> bytes:
        """Carry a request to `peer` and its response back, with simulated delay and loss in each direction."""
        network = self._network
        faults = self._network.faults
        await network.simulate_transit(self.address, peer.address)
        if peer.secret != self.secret:
            raise trio.BrokenResourceError(SECRET_MISMATCH)
        if peer._closed or network.sampler.should_inject(faults.lose_request):
            raise trio.BrokenResourceError("the connection was lost before the request arrived")
        queue = peer._data if data else peer._control
        with queue.submit(payload) as request:
            await request.done.wait()
        await network.simulate_transit(peer.address, self.address)
        if request.response == FAILED_RESPONSE or network.sampler.should_inject(faults.lose_response):
            raise trio.BrokenResourceError(f"{peer.address} failed to handle the request or disconnected")
        return request.response

    def publish(self, topic: str, payload: bytes) -> None:
        self._check_open()
        assert topic in TOPICS, f"unknown topic {topic}"
        self._network.publish(self.address, topic, payload)

    def subscribe(self, address: str, topic: str) -> None:
        self._check_open()
        self._subscriptions.add((address, topic))

    def unsubscribe(self, address: str, topic: str) -> None:
        self._check_open()
        self._subscriptions.discard((address, topic))

    def is_subscribed(self, address: str, topic: str) -> bool:
        return (address, topic) in self._subscriptions

    def deliver(self, source: str, message: TopicMessage, delay_seconds: float) -> None:
        """Queue a message for receipt after `delay_seconds`, behind earlier messages from `source`."""
        self._inbox.put(source, message, trio.current_time() + delay_seconds)
        self._receive_waiters.unpark_all()

    async def receive(self) -> list[TopicMessage]:
        """Wait until a queued message is due, and return all that are."""
        with self._cancel_on_close():
            # A trio checkpoint has two halves. First check for cancellation, even if a message is already due.
            await trio.lowlevel.checkpoint_if_cancelled()
            while self._inbox.next_due > trio.current_time():
                with trio.move_on_at(self._inbox.next_due):
                    await self._receive_waiters.park()  # `deliver` wakes this, as its message may be due sooner.
            await trio.lowlevel.cancel_shielded_checkpoint()  # Then let other tasks run, without being cancelled.
            return self._inbox.pop_ready(trio.current_time())

    def reconnect(self) -> None:
        """Do nothing: this transport has no connections."""

    def rekey(self, secret: Secret) -> None:
        self.secret = secret

    async def aclose(self) -> None:
        self._closed = True
        self._network.detach(self)
        for scope in self._cancel_scopes:
            scope.cancel()
        self._control.close()
        self._data.close()
        await trio.lowlevel.checkpoint()
