"""Faults on a real transport, for people who try what their own programs do on a bad network: `--chaos`.

They lie on what this node hears and on what it asks. What others hear of it and ask it is left alone, so that a message
between two such nodes has each fault once, as in a `MemoryNetwork` with the same ones.
"""

import trio

from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.net.faults import Dice, Faults, Inbox
from exo_cli.engine.ports import Handler, Heard, Transport


class FaultyTransport:
    """`ports.Transport` over another one. Without faults it does what that one does."""

    def __init__(self, transport: Transport, faults: Faults, seed: int = 0) -> None:
        """It owns the other transport from now on. `faults` may be replaced at any time."""
        self.address = transport.address
        self.faults = faults
        self._transport, self._dice, self._inbox = transport, Dice(seed), Inbox()

    @property
    def refused(self) -> dict[str, int]:
        """What was turned away; see the port. What is lost on purpose does not count."""
        return self._transport.refused

    async def serve(
        self,
        handler: Handler,
        data_handler: Handler,
        *,
        task_status: "trio.TaskStatus[None]" = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Answer requests until cancelled; see the port."""
        await self._transport.serve(handler, data_handler, task_status=task_status)

    async def request(self, address: str, payload: bytes, *, timeout_seconds: float, data: bool = False) -> bytes:
        """Ask once; see the port. The delays, there and back, are part of the time that it may take."""
        deadline = trio.current_time() + timeout_seconds
        await self._cross(deadline)
        if self._dice.rolls(self.faults.lose_request):
            raise trio.BrokenResourceError(f"--chaos lost a request to {address}")
        left = max(0.0, deadline - trio.current_time())
        said = await self._transport.request(address, payload, timeout_seconds=left, data=data)
        await self._cross(deadline)
        if self._dice.rolls(self.faults.lose_answer):
            raise trio.BrokenResourceError(f"--chaos lost an answer of {address}")
        return said

    async def _cross(self, deadline: float) -> None:
        """Take as long as a message takes one way. Raises TooSlowError."""
        if delay := self._dice.delay(self.faults):
            with trio.fail_at(deadline):
                await trio.sleep(delay)

    def publish(self, topic: str, payload: bytes) -> None:
        """Send to the followers; see the port."""
        self._transport.publish(topic, payload)

    def follow(self, address: str, topic: str) -> None:
        """Begin to hear; see the port."""
        self._transport.follow(address, topic)

    def unfollow(self, address: str, topic: str) -> None:
        """Stop hearing; see the port."""
        self._transport.unfollow(address, topic)

    async def hear(self) -> list[Heard]:
        """All that is due, once something is; see the port. Who published it is not known here: a topic is one way."""
        await trio.lowlevel.checkpoint_if_cancelled()
        while not (due := self._inbox.take(trio.current_time())):
            with trio.move_on_at(self._inbox.due):
                for heard in await self._transport.hear():
                    if not self._dice.rolls(self.faults.drop):
                        self._inbox.put(heard[0], heard, trio.current_time() + self._dice.delay(self.faults))
        await trio.lowlevel.cancel_shielded_checkpoint()  # a plain one could lose what was taken
        return due

    def rekey(self, secret: Secret) -> None:
        """Have another secret; see the port."""
        self._transport.rekey(secret)

    async def aclose(self) -> None:
        """Let go of the other transport; see the port."""
        await self._transport.aclose()
