"""Fault injection on a real transport (`--chaos`), for testing applications against an unreliable network.

Faults apply only to received publications and outgoing requests. A message between two such nodes is therefore exposed
to each fault once, as in a `MemoryNetwork`.
"""

import trio

from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.net.faults import Dice, Faults, Inbox
from exo_cli.engine.ports import Handler, Heard, Transport


class FaultyTransport:
    """A `Transport` wrapper that injects message loss and latency."""

    def __init__(self, transport: Transport, faults: Faults, seed: int = 0) -> None:
        """Take ownership of `transport`. `faults` may be replaced at any time."""
        self.address = transport.address
        self.faults = faults
        self._transport, self._dice, self._inbox = transport, Dice(seed), Inbox()

    @property
    def refused(self) -> dict[str, int]:
        """The wrapped transport's rejection counts, which exclude injected losses."""
        return self._transport.refused

    async def serve(
        self,
        handler: Handler,
        data_handler: Handler,
        *,
        task_status: "trio.TaskStatus[None]" = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve requests until canceled, without injecting faults."""
        await self._transport.serve(handler, data_handler, task_status=task_status)

    async def request(self, address: str, payload: bytes, *, timeout_seconds: float, data: bool = False) -> bytes:
        """Send a request with injected loss and latency. Delays in both directions count toward the timeout."""
        deadline = trio.current_time() + timeout_seconds
        await self._cross(deadline)
        if self._dice.rolls(self.faults.lose_request):
            raise trio.BrokenResourceError(f"--chaos dropped a request to {address}")
        remaining = max(0.0, deadline - trio.current_time())
        response = await self._transport.request(address, payload, timeout_seconds=remaining, data=data)
        await self._cross(deadline)
        if self._dice.rolls(self.faults.lose_answer):
            raise trio.BrokenResourceError(f"--chaos dropped a response from {address}")
        return response

    async def _cross(self, deadline: float) -> None:
        """Sleep for a sampled one-way delay. Raises TooSlowError at `deadline`."""
        if delay := self._dice.delay(self.faults):
            with trio.fail_at(deadline):
                await trio.sleep(delay)

    def publish(self, topic: str, payload: bytes) -> None:
        """Publish a message without injecting faults."""
        self._transport.publish(topic, payload)

    def follow(self, address: str, topic: str) -> None:
        """Subscribe to a topic of the node at `address`."""
        self._transport.follow(address, topic)

    def unfollow(self, address: str, topic: str) -> None:
        """Unsubscribe from a topic of the node at `address`."""
        self._transport.unfollow(address, topic)

    async def hear(self) -> list[Heard]:
        """Receive messages with injected loss and latency. Order is preserved per topic, as the sender is unknown."""
        await trio.lowlevel.checkpoint_if_cancelled()
        while not (ready := self._inbox.take(trio.current_time())):
            with trio.move_on_at(self._inbox.due):
                for message in await self._transport.hear():
                    if not self._dice.rolls(self.faults.drop):
                        self._inbox.put(message[0], message, trio.current_time() + self._dice.delay(self.faults))
        await trio.lowlevel.cancel_shielded_checkpoint()  # cancellation here would lose the messages
        return ready

    def rekey(self, secret: Secret) -> None:
        """Switch the wrapped transport to a new cluster secret."""
        self._transport.rekey(secret)

    async def aclose(self) -> None:
        """Close the wrapped transport."""
        await self._transport.aclose()
