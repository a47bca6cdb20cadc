"""The blocking pairing client, which joins a cluster with a join code. The server is in `net/pairing.py`."""

import json
import socket
import time
from typing import TypeVar

from exo_cli.engine.core.errors import AuthError, UnavailableError
from exo_cli.engine.core.protocol.invitation import Closed, Code, Half, Handover, Knock, Proof, Sealed
from exo_cli.engine.core.runners import Value
from exo_cli.engine.net.addresses import join_address
from exo_cli.engine.net.pake import Exchange

CONNECT_SECONDS = 5.0
ANSWER_SECONDS = 15.0
_LINE_BYTES = 1 << 16
_ANEW = "exo cluster invite  # on the machine that issued the code"
_WHY = {
    "used": "the join code was already used; each code admits one machine",
    "old": "the join code has expired",
    "closed": "the join code was revoked after too many failed attempts",
}
_V = TypeVar("_V", bound=Value)


def let_in(host: str, port: int, code: Code) -> Handover:
    """Exchange a join code for the cluster's secret and connection details.

    Raises:
        AuthError: the code is incorrect, expired or already used.
        UnavailableError: the address is unreachable or is not a pairing server.
    """
    address = join_address(host, port)
    exchange = Exchange(code, at_door=False)
    try:
        with socket.create_connection((host, port), CONNECT_SECONDS) as connection:
            channel = _Conversation(connection, address)
            channel.say(Knock(invitation=code.name, half=exchange.half))
            response = channel.hear(Half)
            try:
                key = exchange.key_with(response.half)
            except ValueError:
                raise channel.foreign() from None
            channel.say(Proof(proof=key.proof))
            encrypted = channel.hear(Sealed)
    except OSError as error:
        reason = "timed out" if isinstance(error, TimeoutError) else error.strerror or str(error)
        raise UnavailableError(f"cannot reach a pairing server at {address}: {reason}", _ANEW) from None
    try:
        return Handover.model_validate_json(key.unseal(encrypted.sealed))
    except ValueError:
        # A real node encrypts with the shared key. This server accepted the proof without knowing the code.
        raise AuthError(
            f"the server at {address} does not know the join code and is not part of the cluster", _ANEW
        ) from None


class _Conversation:
    """Exchanges newline-delimited pairing messages under one overall deadline."""

    def __init__(self, connection: socket.socket, where: str) -> None:
        self._connection, self._where = connection, where
        self._end = time.monotonic() + ANSWER_SECONDS

    def say(self, value: Value) -> None:
        """Send a message as one line of JSON."""
        self._connection.sendall(value.model_dump_json().encode() + b"\n")

    def hear(self, kind: type[_V]) -> _V:
        """Receive a message of the expected type. Raises AuthError if the server rejects the code."""
        line = bytearray()
        while not line.endswith(b"\n"):
            self._connection.settimeout(max(0.01, self._end - time.monotonic()))
            chunk = self._connection.recv(_LINE_BYTES)
            line += chunk
            if not chunk or len(line) > _LINE_BYTES:
                raise self.foreign()
        try:
            if "closed" in json.loads(line):
                raise _refusal(Closed.model_validate_json(bytes(line)))
            return kind.model_validate_json(bytes(line))
        except (ValueError, TypeError, RecursionError):
            raise self.foreign() from None

    def foreign(self) -> UnavailableError:
        """Build the error for a server that does not speak the pairing protocol."""
        return UnavailableError(f"the service at {self._where} is not an exo pairing server", _ANEW)


def _refusal(closed: Closed) -> AuthError:
    attempts_left = f" (attempts left: {closed.tries})" if closed.tries else ""
    return AuthError(_WHY.get(closed.closed, f"incorrect join code{attempts_left}"), _ANEW)
