"""The door: where a machine with a code gets into the cluster of this node.

A plain TCP listener, which is there while there is an invitation, and once as long again to say how that ended. Lines
of JSON, each with a bound, in turns: `Knock`, `Half`, `Proof`, `Sealed`; or `Closed` at any point. Who is silent, sends
something else or leaves is counted and let go of, and holds up nobody: of those who have not said what they want only
the last few are waited for. What is right and what is a try, `core/invitation.py` decides.
"""

import logging
import os
from collections.abc import Callable
from functools import partial
from typing import TypeVar

import trio
from pydantic import ValidationError

from exo_cli.engine.core.protocol.invitation import (
    ALPHABET,
    DOOR_PORT,
    OPEN_SECONDS,
    Closed,
    Code,
    Half,
    Handover,
    Invitation,
    Invitations,
    Knock,
    Proof,
    Sealed,
)
from exo_cli.engine.core.runners import Value
from exo_cli.engine.net.pake import Exchange, Key

PORTS = (DOOR_PORT, *range(7190, 7200), 0)
"""Where it listens: at the first that is free. Those between are for nodes and runners."""
LINE_BYTES = 1024
GUEST_SECONDS = 10.0
GUESTS = 16
_TOLD = 64
_WHY = {
    "wrong": "wrong code",
    "used": "used code",
    "old": "old code",
    "closed": "code after too many wrong ones",
}
_LOG = logging.getLogger(__name__)
_V = TypeVar("_V", bound=Value)


def fresh_code() -> Code:
    """One that nobody knows."""
    return Code("".join(ALPHABET[int.from_bytes(os.urandom(8), "big") % len(ALPHABET)] for _ in range(8)))


class Door:
    """See the module. `refused`: how often somebody was not let in since this node started."""

    def __init__(self, nursery: trio.Nursery, handover: Callable[[], Handover], drop: Callable[[str], None]) -> None:
        """It stands in the nursery. `handover`: what a newcomer is given; `drop` counts who was not let in, by why."""
        self._nursery, self._handover, self._drop = nursery, handover, drop
        self._invitations = Invitations()
        self._silent: dict[trio.CancelScope, None] = {}
        self._told = set[tuple[str, str]]()
        self._stands_until = float("-inf")
        self._opening = trio.Lock()
        self.port: int | None = None
        self.refused = 0

    @property
    def invitation(self) -> Invitation | None:
        """The one that is open."""
        return self._invitations.open(trio.current_time())

    async def invite(self, host: str, draw: Callable[[], Code] = fresh_code) -> Invitation:
        """Invite one machine, which finds the door at `port` of this host's address. Raises OSError."""
        async with self._opening:
            self._stands_until = trio.current_time() + 2 * OPEN_SECONDS
            if self.port is None:
                listener = await _listener(host)
                self.port = int(listener.socket.getsockname()[1])
                self._nursery.start_soon(self._stand, listener)
            self._told.clear()
            return self._invitations.invite(draw, trio.current_time())

    async def _stand(self, listener: trio.SocketListener) -> None:
        async with listener, trio.open_nursery() as guests:
            guests.start_soon(partial(trio.serve_listeners, self._guest, [listener], handler_nursery=guests))
            while trio.current_time() < self._stands_until:  # noqa: ASYNC110 - an invitation puts it off
                await trio.sleep_until(self._stands_until)
            self.port = None
            guests.cancel_scope.cancel()

    # One of them -------------------------------------------------------------------------------------------------

    async def _guest(self, stream: trio.SocketStream) -> None:
        """Somebody came. Whatever they do, nothing of it gets further than here."""
        knock = None
        async with stream:
            with trio.move_on_after(GUEST_SECONDS) as scope:
                try:
                    knock = await self._first_word(stream, scope)
                    await self._answer(stream, knock, _address(stream))
                except (trio.BrokenResourceError, trio.ClosedResourceError, ValueError):
                    pass  # they are gone, or speak of something else
                except Exception:
                    _LOG.exception("the door failed")
            if knock is None:
                self._count("nonsense")

    async def _first_word(self, stream: trio.SocketStream, scope: trio.CancelScope) -> Knock:
        """What they want. Of those who do not say it, the first goes when there are too many."""
        if len(self._silent) >= GUESTS:
            first = next(iter(self._silent))
            del self._silent[first]
            first.cancel()
        self._silent[scope] = None
        try:
            return await _heard(stream, Knock)
        finally:
            self._silent.pop(scope, None)

    async def _answer(self, stream: trio.SocketStream, knock: Knock, who: str) -> None:
        found = self._invitations.knock(knock.invitation, trio.current_time())
        if isinstance(found, Invitation):
            answer = await self._try(stream, found, knock, who)
        else:
            answer = self._refuse(found, who)
        await _say(stream, answer)

    async def _try(self, stream: trio.SocketStream, invitation: Invitation, knock: Knock, who: str) -> Sealed | Closed:
        """One try. It is one for who leaves in the middle too: they know by then whether their guess was right."""
        key = None
        try:
            key = await _agreed(stream, invitation.code, knock)
        finally:
            closed = self._invitations.judge(invitation, trio.current_time(), is_right=key is not None)
            if closed is not None:
                self._refuse(closed, who)
        if closed is not None or key is None:
            return closed or Closed(closed="wrong")
        _LOG.info("the machine at %s was let into the cluster", who)
        return Sealed(sealed=key.seal(self._handover().model_dump_json().encode()))

    def _refuse(self, closed: Closed, who: str) -> Closed:
        """Count it, and say it once of each who tries."""
        why = _WHY[closed.closed]
        self._count(why)
        if (who, why) not in self._told and len(self._told) < _TOLD:
            self._told.add((who, why))
            _LOG.warning("the machine at %s was not let into the cluster: it came with a %s", who, why)
        return closed

    def _count(self, why: str) -> None:
        self.refused += 1
        self._drop(f"{why} at the door")


async def _agreed(stream: trio.SocketStream, code: Code, knock: Knock) -> Key | None:
    """The key that the other side has too, if it knows the code."""

    def exchanged() -> tuple[str, Key]:
        exchange = Exchange(code, at_door=True)
        return exchange.half, exchange.key_with(knock.half)

    half, key = await trio.to_thread.run_sync(exchanged)
    await _say(stream, Half(half=half))
    return key if key.is_proven((await _heard(stream, Proof)).proof) else None


async def _listener(host: str) -> trio.SocketListener:
    for port in PORTS[:-1]:
        try:
            return (await trio.open_tcp_listeners(port, host=host))[0]
        except OSError:
            continue
    return (await trio.open_tcp_listeners(PORTS[-1], host=host))[0]


def _address(stream: trio.SocketStream) -> str:
    try:
        return str(stream.socket.getpeername()[0])
    except OSError:
        return "an address that is gone"


async def _heard(stream: trio.SocketStream, kind: type[_V]) -> _V:
    """The next line, which has to be of this kind. Raises ValueError, which does not say what came."""
    line = bytearray()
    while not line.endswith(b"\n"):
        piece = await stream.receive_some(LINE_BYTES)
        line += piece
        if not piece or len(line) > LINE_BYTES:
            raise ValueError("no line came")
    try:
        return kind.model_validate_json(bytes(line))
    except ValidationError:
        raise ValueError(f"it is no {kind.__name__}") from None


async def _say(stream: trio.SocketStream, value: Value) -> None:
    await stream.send_all(value.model_dump_json().encode() + b"\n")
