"""The pairing server, which admits a machine that has a join code to this node's cluster.

The protocol alternates size-limited JSON lines over plain TCP: `PairingRequest`, `KeyExchangeResponse`,
`KeyConfirmation`, `EncryptedCredentials`, or `PairingRejection` at any point. `core.protocol.invitation` validates
codes and counts attempts.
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
"""Candidate ports, tried in order. The ports in between belong to nodes and runners."""
LINE_BYTES = 1024
GUEST_SECONDS = 10.0
GUESTS = 16
_TOLD = 64
# These strings are part of journal counter names.
_WHY = {
    "wrong": "wrong code",
    "used": "used code",
    "old": "old code",
    "closed": "code after too many wrong ones",
}
_LOG = logging.getLogger(__name__)
_V = TypeVar("_V", bound=Value)


def fresh_code() -> Code:
    """Generate a random eight-character join code."""
    return Code("".join(ALPHABET[int.from_bytes(os.urandom(8), "big") % len(ALPHABET)] for _ in range(8)))


class Door:
    """A TCP listener that stays open for twice an invitation's lifetime, so late clients learn why they are rejected.

    Idle, malformed and aborted connections are dropped without blocking others. `rejection_count` counts rejections
    since the node started.
    """

    def __init__(self, nursery: trio.Nursery, handover: Callable[[], Handover], drop: Callable[[str], None]) -> None:
        """Serve in `nursery`. Admitted machines get `get_credentials()`; `on_reject` gets each rejection's reason."""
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
        """The currently open invitation, if any."""
        return self._invitations.open(trio.current_time())

    async def invite(self, host: str, draw: Callable[[], Code] = fresh_code) -> Invitation:
        """Create an invitation for one machine, listening on `host` and setting `port` if needed. Raises OSError."""
        async with self._opening:
            self._stands_until = trio.current_time() + 2 * OPEN_SECONDS
            if self.port is None:
                listener = await _listener(host)
                self.port = int(listener.socket.getsockname()[1])
                self._nursery.start_soon(self._stand, listener)
            self._told.clear()
            return self._invitations.invite(draw, trio.current_time())

    async def _stand(self, listener: trio.SocketListener) -> None:
        async with listener, trio.open_nursery() as nursery:
            nursery.start_soon(partial(trio.serve_listeners, self._guest, [listener], handler_nursery=nursery))
            while trio.current_time() < self._stands_until:  # noqa: ASYNC110 - invite() extends the deadline
                await trio.sleep_until(self._stands_until)
            self.port = None
            nursery.cancel_scope.cancel()

    async def _guest(self, stream: trio.SocketStream) -> None:
        """Handle one client under a timeout, without propagating its errors."""
        request = None
        async with stream:
            with trio.move_on_after(GUEST_SECONDS) as scope:
                try:
                    request = await self._first_word(stream, scope)
                    await self._answer(stream, request, _address(stream))
                except (trio.BrokenResourceError, trio.ClosedResourceError, ValueError):
                    pass  # the client disconnected or violated the protocol
                except Exception:
                    _LOG.exception("pairing connection failed")
            if request is None:
                self._count("nonsense")

    async def _first_word(self, stream: trio.SocketStream, scope: trio.CancelScope) -> Knock:
        """Read the client's first message, evicting the oldest idle connection if there are too many."""
        if len(self._silent) >= GUESTS:
            oldest = next(iter(self._silent))
            del self._silent[oldest]
            oldest.cancel()
        self._silent[scope] = None
        try:
            return await _heard(stream, Knock)
        finally:
            self._silent.pop(scope, None)

    async def _answer(self, stream: trio.SocketStream, knock: Knock, who: str) -> None:
        result = self._invitations.knock(knock.invitation, trio.current_time())
        if isinstance(result, Invitation):
            response = await self._try(stream, result, knock, who)
        else:
            response = self._refuse(result, who)
        await _say(stream, response)

    async def _try(self, stream: trio.SocketStream, invitation: Invitation, knock: Knock, who: str) -> Sealed | Closed:
        """Run one pairing attempt. An aborted attempt counts too, since the client may have tested a guess."""
        key = None
        try:
            key = await _agreed(stream, invitation.code, knock)
        finally:
            rejection = self._invitations.judge(invitation, trio.current_time(), is_right=key is not None)
            if rejection is not None:
                self._refuse(rejection, who)
        if rejection is not None or key is None:
            return rejection or Closed(closed="wrong")
        _LOG.info("admitted the machine at %s to the cluster", who)
        return Sealed(sealed=key.seal(self._handover().model_dump_json().encode()))

    def _refuse(self, closed: Closed, who: str) -> Closed:
        """Count a rejection and log it once per host and reason."""
        reason = _WHY[closed.closed]
        self._count(reason)
        if (who, reason) not in self._told and len(self._told) < _TOLD:
            self._told.add((who, reason))
            _LOG.warning("rejected a join request from %s: %s", who, reason)
        return closed

    def _count(self, why: str) -> None:
        self.refused += 1
        self._drop(f"{why} at the door")


async def _agreed(stream: trio.SocketStream, code: Code, knock: Knock) -> Key | None:
    """Run the key exchange and return the session key, or None if the client fails key confirmation."""

    def exchanged() -> tuple[str, Key]:
        exchange = Exchange(code, at_door=True)
        return exchange.half, exchange.key_with(knock.half)

    pake_message, key = await trio.to_thread.run_sync(exchanged)
    await _say(stream, Half(half=pake_message))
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
        return "an unknown address"


async def _heard(stream: trio.SocketStream, kind: type[_V]) -> _V:
    """Read a message of the expected type. Raises ValueError, which never quotes the input."""
    line = bytearray()
    while not line.endswith(b"\n"):
        chunk = await stream.receive_some(LINE_BYTES)
        line += chunk
        if not chunk or len(line) > LINE_BYTES:
            raise ValueError("incomplete or oversized line")
    try:
        return kind.model_validate_json(bytes(line))
    except ValidationError:
        raise ValueError(f"expected {kind.__name__}") from None


async def _say(stream: trio.SocketStream, value: Value) -> None:
    await stream.send_all(value.model_dump_json().encode() + b"\n")
