"""The blocking pairing client, which joins a cluster with a join code. The server is in `net/pairing.py`."""

import json
import socket
import time
from collections.abc import Callable, Sequence

from exo_cli.engine.core.errors import AuthError, UnavailableError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.lib.frozen import FrozenModel
from exo_cli.engine.core.protocol.invitation import (
    ClusterCredentials,
    EncryptedCredentials,
    JoinCode,
    KeyConfirmation,
    KeyExchangeResponse,
    PairingRejection,
    PairingRequest,
)
from exo_cli.engine.net.addresses import is_local_ip, join_address
from exo_cli.engine.net.local_network import (
    PRIVACY_NOTE,
    PRIVACY_SETTING,
    describe_network_error,
    find_restricted_terminal,
)
from exo_cli.engine.net.pake import KeyExchange
from exo_cli.engine.system.waits import waiting_for

CONNECT_TIMEOUT_SECONDS = 4.0
PAIRING_TIMEOUT_SECONDS = 15.0
PERMISSION_WAIT_SECONDS = 30
_MAX_LINE_BYTES = 1 << 16
_INVITE_HINT = Hint("exo cluster invite", "on the machine that issued the code")
_REJECTION_MESSAGES = {
    "used": "the join code was already used; each code admits one machine",
    "old": "the join code has expired",
    "closed": "the join code was revoked after too many failed attempts",
}


@waiting_for("the other machine to accept the join code")
def redeem_at_any(
    addresses: Sequence[tuple[str, int]], code: JoinCode, report: Callable[[str], None] | None = None
) -> tuple[str, ClusterCredentials]:
    """Redeem a join code at the first of the inviter's addresses that answers. Return that host and the credentials.

    Addresses that this machine also has, such as a VPN's, are skipped, unless all are local because the inviter runs
    here. macOS denies connections while its Local Network alert is open, so those are retried, after a notice to
    `report`. Raises the errors of `redeem_join_code`.
    """
    failures = dict[tuple[str, int], str]()
    remote_addresses = [(host, port) for host, port in addresses if not is_local_ip(host)]
    candidates = remote_addresses or addresses
    terminal = find_restricted_terminal()
    deadline: float | None = None
    while True:
        for host, port in candidates:
            try:
                return host, redeem_join_code(host, port, code)
            except UnavailableError as error:
                failures[host, port] = error.message
        message = "\n  ".join(failures.values())
        candidates = [address for address, failure in failures.items() if PRIVACY_NOTE in failure]
        if not candidates or terminal is None:
            raise UnavailableError(message, _INVITE_HINT)
        if deadline is None:
            deadline = time.monotonic() + PERMISSION_WAIT_SECONDS
            if report:
                report(f"if macOS asks, let {terminal} use the local network; retrying for {PERMISSION_WAIT_SECONDS} s")
        elif time.monotonic() >= deadline:
            raise UnavailableError(
                message,
                Hint.advice(f"allow {terminal} in {PRIVACY_SETTING}, and repeat this command"),
                Hint.advice("or run it in Apple's Terminal, which needs no permission"),
            )
        time.sleep(1)


def redeem_join_code(host: str, port: int, code: JoinCode) -> ClusterCredentials:
    """Exchange a join code for the cluster's secret and connection details.

    Raises:
        AuthError: the code is incorrect, expired or already used.
        UnavailableError: the address is unreachable or is not a pairing server.
    """
    address = join_address(host, port)
    exchange = KeyExchange(code, is_server=False)
    try:
        with socket.create_connection((host, port), CONNECT_TIMEOUT_SECONDS) as connection:
            channel = _PairingChannel(connection, address)
            # Derive a shared key from the code (PAKE), prove that we have it, and receive the encrypted credentials.
            channel.send(PairingRequest(invitation=code.invitation_id, half=exchange.message))
            response = channel.receive(KeyExchangeResponse)
            try:
                key = exchange.finish(response.half)
            except ValueError:
                raise channel.protocol_error() from None
            channel.send(KeyConfirmation(proof=key.proof))
            encrypted = channel.receive(EncryptedCredentials)
    except OSError as error:
        timed_out = f"timed out (the host is on another network, or its firewall blocks TCP {port})"
        reason = timed_out if isinstance(error, TimeoutError) else describe_network_error(error)
        raise UnavailableError(f"cannot reach a pairing server at {address}: {reason}", _INVITE_HINT) from None
    try:
        return ClusterCredentials.model_validate_json(key.decrypt(encrypted.sealed))
    except ValueError:
        # A real node encrypts with the shared key. This server accepted the proof without knowing the code.
        raise AuthError(
            f"the server at {address} does not know the join code and is not part of the cluster", _INVITE_HINT
        ) from None


class _PairingChannel:
    """Exchanges newline-delimited pairing messages under one overall deadline."""

    def __init__(self, connection: socket.socket, address: str) -> None:
        self._connection = connection
        self._address = address
        self._deadline = time.monotonic() + PAIRING_TIMEOUT_SECONDS

    def send(self, message: FrozenModel) -> None:
        self._connection.sendall(message.model_dump_json().encode() + b"\n")

    def receive[MessageT: FrozenModel](self, message_type: type[MessageT]) -> MessageT:
        """Receive a message of the expected type. Raises AuthError if the server rejects the code."""
        line = bytearray()
        while not line.endswith(b"\n"):
            self._connection.settimeout(max(0.01, self._deadline - time.monotonic()))
            chunk = self._connection.recv(_MAX_LINE_BYTES)
            line += chunk
            if not chunk or len(line) > _MAX_LINE_BYTES:
                raise self.protocol_error()
        try:
            is_rejection = "closed" in json.loads(line)  # Only a rejection has this field, its reason.
            if is_rejection:
                raise _rejection_error(PairingRejection.model_validate_json(bytes(line)))
            return message_type.model_validate_json(bytes(line))
        except ValueError, TypeError, RecursionError:
            raise self.protocol_error() from None

    def protocol_error(self) -> UnavailableError:
        return UnavailableError(f"the service at {self._address} is not an exo pairing server", _INVITE_HINT)


def _rejection_error(rejection: PairingRejection) -> AuthError:
    attempts_left = f" (attempts left: {rejection.tries})" if rejection.tries else ""
    return AuthError(_REJECTION_MESSAGES.get(rejection.closed, f"incorrect join code{attempts_left}"), _INVITE_HINT)
