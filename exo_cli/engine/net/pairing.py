"""The pairing server, which admits a machine that has a join code to this node's cluster.

The protocol alternates size-limited JSON lines over plain TCP: `PairingRequest`, `KeyExchangeResponse`,
`KeyConfirmation`, `EncryptedCredentials`, or `PairingRejection` at any point. `core.protocol.invitation` validates
codes and counts attempts.
"""

import logging
import secrets
from collections.abc import Callable
from functools import partial

import trio
from pydantic import ValidationError

from exo_cli.engine.core.lib.frozen import FrozenModel
from exo_cli.engine.core.protocol.invitation import (
    INVITATION_TTL_SECONDS,
    JOIN_CODE_ALPHABET,
    PAIRING_PORT,
    ClusterCredentials,
    EncryptedCredentials,
    Invitation,
    InvitationManager,
    JoinCode,
    KeyConfirmation,
    KeyExchangeResponse,
    PairingRejection,
    PairingRequest,
)
from exo_cli.engine.net.pake import KeyExchange, SessionKey

PAIRING_PORTS = (PAIRING_PORT, *range(7190, 7200), 0)
"""Candidate ports, tried in order. The ports in between belong to nodes and runners."""
MAX_LINE_BYTES = 1024
CONNECTION_TIMEOUT_SECONDS = 10.0
MAX_IDLE_CONNECTIONS = 16
_MAX_LOGGED_REJECTIONS = 64
_REJECTION_REASONS = {
    "wrong": "incorrect join code",
    "used": "reused join code",
    "old": "expired join code",
    "closed": "revoked join code",
}
_LOG = logging.getLogger(__name__)


def generate_join_code() -> JoinCode:
    """Generate a random eight-character join code."""
    return JoinCode("".join(secrets.choice(JOIN_CODE_ALPHABET) for _ in range(8)))


class PairingServer:
    """A TCP listener that stays open for twice an invitation's lifetime, so late clients learn why they are rejected.

    Idle, malformed and aborted connections are dropped without blocking others. `rejection_count` counts rejections
    since the node started.
    """

    def __init__(
        self, nursery: trio.Nursery, get_credentials: Callable[[], ClusterCredentials], on_reject: Callable[[str], None]
    ) -> None:
        """Serve in `nursery`. Admitted machines get `get_credentials()`; `on_reject` gets each rejection's reason."""
        self._nursery = nursery
        self._get_credentials = get_credentials
        self._on_reject = on_reject
        self._invitations = InvitationManager()
        self._idle_connections: dict[trio.CancelScope, None] = {}
        self._logged_rejections = set[tuple[str, str]]()
        self._close_at = float("-inf")
        self._invite_lock = trio.Lock()
        self.port: int | None = None
        self.rejection_count = 0

    @property
    def invitation(self) -> Invitation | None:
        return self._invitations.get_active(trio.current_time())

    async def invite(self, host: str, generate_code: Callable[[], JoinCode] = generate_join_code) -> Invitation:
        """Create a join code for one machine. If needed, first listen on `host` and set `port`. Raises OSError."""
        async with self._invite_lock:
            self._close_at = trio.current_time() + 2 * INVITATION_TTL_SECONDS
            if self.port is None:
                listener = await _open_listener(host)
                self.port = int(listener.socket.getsockname()[1])
                self._nursery.start_soon(self._serve, listener)
            self._logged_rejections.clear()
            return self._invitations.invite(generate_code, trio.current_time())

    async def _serve(self, listener: trio.SocketListener) -> None:
        """Accept connections until the `_close_at` deadline, then close the listener and all its connections."""
        async with listener, trio.open_nursery() as nursery:
            nursery.start_soon(
                partial(trio.serve_listeners, self._handle_connection, [listener], handler_nursery=nursery)
            )
            while trio.current_time() < self._close_at:  # noqa: ASYNC110 - invite() extends the deadline
                await trio.sleep_until(self._close_at)
            self.port = None
            nursery.cancel_scope.cancel()

    async def _handle_connection(self, stream: trio.SocketStream) -> None:
        """Serve one client under a timeout and swallow its errors. Count a rejection if it sends no valid request."""
        request = None
        async with stream:
            with trio.move_on_after(CONNECTION_TIMEOUT_SECONDS) as scope:
                try:
                    request = await self._receive_request(stream, scope)
                    await self._handle_request(stream, request, _peer_host(stream))
                except trio.BrokenResourceError, trio.ClosedResourceError, ValueError:
                    pass  # the client disconnected or violated the protocol
                except Exception:
                    _LOG.exception("pairing connection failed")
            if request is None:
                self._count_rejection("malformed join request")

    async def _receive_request(self, stream: trio.SocketStream, scope: trio.CancelScope) -> PairingRequest:
        """Read the client's first message. Until then the connection is idle, and a newer one may cancel `scope`."""
        if len(self._idle_connections) >= MAX_IDLE_CONNECTIONS:
            oldest_scope = next(iter(self._idle_connections))
            del self._idle_connections[oldest_scope]
            oldest_scope.cancel()
        self._idle_connections[scope] = None
        try:
            return await _receive_message(stream, PairingRequest)
        finally:
            self._idle_connections.pop(scope, None)

    async def _handle_request(self, stream: trio.SocketStream, request: PairingRequest, peer_host: str) -> None:
        """Authenticate a join request if its invitation is still open, and send the credentials or a rejection."""
        invitation_or_rejection = self._invitations.begin_attempt(request.invitation, trio.current_time())
        if isinstance(invitation_or_rejection, Invitation):
            response = await self._authenticate(stream, invitation_or_rejection, request, peer_host)
        else:
            response = self._reject(invitation_or_rejection, peer_host)
        await _send_message(stream, response)

    async def _authenticate(
        self, stream: trio.SocketStream, invitation: Invitation, request: PairingRequest, peer_host: str
    ) -> EncryptedCredentials | PairingRejection:
        """Run the key exchange. Return the encrypted credentials if the client knows the join code, else a rejection.

        The attempt is recorded even if the exchange is aborted, since the client may already have tested a guess.
        """
        key = None
        try:
            key = await _exchange_keys(stream, invitation.code, request)
        finally:
            rejection = self._invitations.finish_attempt(invitation, trio.current_time(), is_verified=key is not None)
            if rejection is not None:
                self._reject(rejection, peer_host)  # Only counts and logs it, so it works after an abort too.
        if rejection is not None:
            return rejection
        if key is None:  # For the type checker: `finish_attempt` rejects every attempt that is not verified.
            return PairingRejection(closed="wrong")
        _LOG.info("admitted the machine at %s to the cluster", peer_host)
        return EncryptedCredentials(sealed=key.encrypt(self._get_credentials().model_dump_json().encode()))

    def _reject(self, rejection: PairingRejection, peer_host: str) -> PairingRejection:
        """Count a rejection and log it once per host and reason."""
        reason = _REJECTION_REASONS[rejection.closed]
        self._count_rejection(reason)
        if (peer_host, reason) not in self._logged_rejections and len(self._logged_rejections) < _MAX_LOGGED_REJECTIONS:
            self._logged_rejections.add((peer_host, reason))
            _LOG.warning("rejected a join request from %s: %s", peer_host, reason)
        return rejection

    def _count_rejection(self, reason: str) -> None:
        self.rejection_count += 1
        self._on_reject(reason)


async def _exchange_keys(stream: trio.SocketStream, code: JoinCode, request: PairingRequest) -> SessionKey | None:
    """Run the key exchange and return the session key, or None if the client fails key confirmation."""

    def derive_key() -> tuple[str, SessionKey]:
        exchange = KeyExchange(code, is_server=True)
        return exchange.message, exchange.finish(request.half)  # `half` is one side's SPAKE2 message.

    pake_message, key = await trio.to_thread.run_sync(derive_key)
    await _send_message(stream, KeyExchangeResponse(half=pake_message))
    confirmation = await _receive_message(stream, KeyConfirmation)
    return key if key.verify_proof(confirmation.proof) else None


async def _open_listener(host: str) -> trio.SocketListener:
    """Listen on the first of PAIRING_PORTS that is free. Raises OSError if even the last one fails."""
    *preferred_ports, fallback_port = PAIRING_PORTS
    for port in preferred_ports:
        try:
            return (await trio.open_tcp_listeners(port, host=host))[0]
        except OSError:
            continue
    return (await trio.open_tcp_listeners(fallback_port, host=host))[0]


def _peer_host(stream: trio.SocketStream) -> str:
    try:
        return str(stream.socket.getpeername()[0])
    except OSError:
        return "an unknown address"


async def _receive_message[MessageT: FrozenModel](stream: trio.SocketStream, message_type: type[MessageT]) -> MessageT:
    """Read a message of the expected type. Raises ValueError, which never quotes the input."""
    line = bytearray()
    while not line.endswith(b"\n"):
        chunk = await stream.receive_some(MAX_LINE_BYTES)
        line += chunk
        if not chunk or len(line) > MAX_LINE_BYTES:
            raise ValueError("incomplete or oversized line")
    try:
        return message_type.model_validate_json(bytes(line))
    except ValidationError:
        raise ValueError(f"expected {message_type.__name__}") from None


async def _send_message(stream: trio.SocketStream, message: FrozenModel) -> None:
    await stream.send_all(message.model_dump_json().encode() + b"\n")
