"""Fault injection on a real transport (`--chaos`), for testing applications against an unreliable network.

Faults apply only to received publications and outgoing requests. A message between two such nodes is therefore exposed
to each fault once, as in a `MemoryNetwork`.
"""

import trio

from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.net.contract import Handler, TopicMessage, Transport
from exo_cli.engine.net.faults import DelayQueue, FaultSampler, NetworkFaults


class FaultyTransport:
    """A `Transport` wrapper that injects message loss and latency."""

    def __init__(self, transport: Transport, faults: NetworkFaults, seed: int = 0) -> None:
        """Take ownership of `transport`. `faults` may be replaced at any time."""
        self.address = transport.address
        self.faults = faults
        self._transport = transport
        self._sampler = FaultSampler(seed)
        self._inbox = DelayQueue()

    @property
    def rejection_counts(self) -> dict[str, int]:
        """The wrapped transport's rejection counts, which exclude injected losses."""
        return self._transport.rejection_counts

    async def serve(
        self,
        handler: Handler,
        data_handler: Handler,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve requests until canceled, without injecting faults."""
        await self._transport.serve(handler, data_handler, task_status=task_status)

    async def request(self, address: str, payload: bytes, *, timeout_seconds: float, data: bool = False) -> bytes:
        """Send a request with injected loss and latency. Delays in both directions count toward the timeout."""
        deadline = trio.current_time() + timeout_seconds
        await self._simulate_latency(deadline)
        if self._sampler.should_inject(self.faults.lose_request):
            raise trio.BrokenResourceError(f"--chaos dropped a request to {address}")
        remaining = max(0.0, deadline - trio.current_time())
        response = await self._transport.request(address, payload, timeout_seconds=remaining, data=data)
        await self._simulate_latency(deadline)
        if self._sampler.should_inject(self.faults.lose_response):
            raise trio.BrokenResourceError(f"--chaos dropped a response from {address}")
        return response

    async def _simulate_latency(self, deadline: float) -> None:
        """Sleep for a sampled one-way delay. Raises TooSlowError at `deadline`."""
        if delay := self._sampler.sample_delay(self.faults):
            with trio.fail_at(deadline):
                await trio.sleep(delay)

    def publish(self, topic: str, payload: bytes) -> None:
        """Publish a message without injecting faults."""
        self._transport.publish(topic, payload)

    def subscribe(self, address: str, topic: str) -> None:
        self._transport.subscribe(address, topic)

    def unsubscribe(self, address: str, topic: str) -> None:
        self._transport.unsubscribe(address, topic)

    async def receive(self) -> list[TopicMessage]:
        """Receive messages with injected loss and latency. Order is preserved per topic, as the sender is unknown."""
        await trio.lowlevel.checkpoint_if_cancelled()
        while True:
            ready = self._inbox.pop_ready(trio.current_time())
            if ready:
                break
            with trio.move_on_at(self._inbox.next_due):
                for message in await self._transport.receive():
                    if not self._sampler.should_inject(self.faults.drop):
                        due = trio.current_time() + self._sampler.sample_delay(self.faults)
                        topic, _ = message
                        self._inbox.put(channel=topic, message=message, due=due)
        await trio.lowlevel.cancel_shielded_checkpoint()  # cancellation here would lose the messages
        return ready

    def reconnect(self) -> None:
        self._transport.reconnect()

    def rekey(self, secret: Secret) -> None:
        self._transport.rekey(secret)

    async def aclose(self) -> None:
        await self._transport.aclose()
