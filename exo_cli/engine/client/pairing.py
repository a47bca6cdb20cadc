"""Getting into a cluster with a code: the other side of `engine/door.py`, blocking, with a deadline for all of it."""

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
_ANEW = "exo cluster invite  # on the machine that the code is from"
_WHY = {
    "used": "this code was used already: each lets one machine in",
    "old": "this code is too old",
    "closed": "there were too many wrong codes, and this one counts no more",
}
_V = TypeVar("_V", bound=Value)


def let_in(host: str, port: int, code: Code) -> Handover:
    """What a newcomer is given.

    Raises:
        AuthError: the code is wrong, old or used.
        UnavailableError: nobody is there, or something that is no door.
    """
    where = join_address(host, port)
    exchange = Exchange(code, at_door=False)
    try:
        with socket.create_connection((host, port), CONNECT_SECONDS) as connection:
            said = _Conversation(connection, where)
            said.say(Knock(invitation=code.name, half=exchange.half))
            half = said.hear(Half)
            try:
                key = exchange.key_with(half.half)
            except ValueError:
                raise said.foreign() from None
            said.say(Proof(proof=key.proof))
            sealed = said.hear(Sealed)
    except OSError as error:
        why = "it does not answer" if isinstance(error, TimeoutError) else error.strerror or str(error)
        raise UnavailableError(f"nobody lets machines in at {where}: {why}", _ANEW) from None
    try:
        return Handover.model_validate_json(key.unseal(sealed.sealed))
    except ValueError:
        # A node seals it with the key that both have. This one took any code, to be joined.
        raise AuthError(f"what answers at {where} does not know the code: it is not the cluster's", _ANEW) from None


class _Conversation:
    """Lines in turns, until the deadline."""

    def __init__(self, connection: socket.socket, where: str) -> None:
        self._connection, self._where = connection, where
        self._end = time.monotonic() + ANSWER_SECONDS

    def say(self, value: Value) -> None:
        """One line."""
        self._connection.sendall(value.model_dump_json().encode() + b"\n")

    def hear(self, kind: type[_V]) -> _V:
        """The next line, of this kind. Raises AuthError where it says no."""
        line = bytearray()
        while not line.endswith(b"\n"):
            self._connection.settimeout(max(0.01, self._end - time.monotonic()))
            piece = self._connection.recv(_LINE_BYTES)
            line += piece
            if not piece or len(line) > _LINE_BYTES:
                raise self.foreign()
        try:
            if "closed" in json.loads(line):
                raise _refusal(Closed.model_validate_json(bytes(line)))
            return kind.model_validate_json(bytes(line))
        except (ValueError, TypeError, RecursionError):
            raise self.foreign() from None

    def foreign(self) -> UnavailableError:
        """The error for somebody who speaks of something else."""
        return UnavailableError(f"what answers at {self._where} lets no machines into a cluster", _ANEW)


def _refusal(closed: Closed) -> AuthError:
    left = f" (tries left: {closed.tries})" if closed.tries else ""
    return AuthError(_WHY.get(closed.closed, f"the code is wrong{left}"), _ANEW)
