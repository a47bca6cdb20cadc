"""Asking a node from a program without an event loop, such as a command: who is there, who is not, and why."""

import socket
import time

from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.net.addresses import CONTROL, DATA, split_address, wants_secret
from exo_cli.engine.net.contract import FAILED, NOBODY_SECONDS
from exo_cli.engine.net.nng import Limits, Line

_SEND_SECONDS = 0.1  # then look whether there is still a connection
_SOON_SECONDS = 0.1  # a node that is there is connected by then


class WrongSecretError(ConnectionError):
    """Somebody is there who is of another cluster, or of none. Says what is wrong with whose secret."""


class BlockingRequester:
    """Asks one node. One thread at a time."""

    def __init__(self, address: str, secret: Secret | None = None, limits: Limits | None = None) -> None:
        """Connect at the first request. Raises ValueError for what is no address."""
        self.address = address
        self._host, self._port = split_address(address)
        self._secret, self._limits = secret, limits or Limits()
        self._lines: dict[int, Line] = {}

    def request(self, payload: bytes, timeout_seconds: float, data: bool = False) -> bytes:
        """Ask once and wait for the answer.

        Raises:
            WrongSecretError: somebody is there who has another secret, or only one of both has any.
            ConnectionError: nobody there, or it did not answer.
            TimeoutError: no answer in time.
            OSError: the name is unknown, or the network is down.
        """
        deadline = time.monotonic() + timeout_seconds
        try:
            said = self._sent(payload, DATA if data else CONTROL, deadline).receive(deadline - time.monotonic())
        except TimeoutError as error:
            raise TimeoutError(f"no answer from {self.address} within {timeout_seconds:g} s") from error
        if said == FAILED:
            raise ConnectionError(f"{self.address} could not answer")
        return said

    def _sent(self, payload: bytes, which: int, deadline: float) -> Line:
        while True:
            line = self._connected(which, deadline)
            if line.send(payload, min(_SEND_SECONDS, deadline - time.monotonic())):
                return line
            if time.monotonic() >= deadline:
                raise TimeoutError

    def _connected(self, which: int, deadline: float) -> Line:
        line = self._lines.pop(which, None)
        if line is None or not line.is_connected:
            if line is not None:
                line.close()
            line = self._dialled(which, deadline)
        self._lines[which] = line
        return line

    def _dialled(self, which: int, deadline: float) -> Line:
        patience = max(0.001, min(NOBODY_SECONDS, deadline - time.monotonic()))
        line = Line(self.address, which, self._limits, self._secret)
        try:
            if not line.arrives(min(_SOON_SECONDS, patience)):
                self._find_out(line, which, patience)
        except BaseException:
            line.close()
            raise
        return line

    def _find_out(self, line: Line, which: int, patience: float) -> None:
        """Why nobody answers; return if somebody does after all. nng tries on in silence.

        Not earlier: nng's listener makes everybody wait for 100 ms after a caller that hangs up without a word.
        """
        end, there = time.monotonic() + patience, (self._host, self._port + which)
        # The system says in its own words why nobody can be reached.
        socket.create_connection(there, timeout=patience).close()
        if self._secret is None and wants_secret(*there, patience):
            raise WrongSecretError("the node asks for one, and there is none here")
        while not line.arrives(_SOON_SECONDS):
            if line.is_refused:
                raise WrongSecretError(f"the node has {'another one' if wants_secret(*there, patience) else 'none'}")
            if time.monotonic() > end:
                raise ConnectionError(f"what listens at {self.address} is not a node")

    def close(self) -> None:
        """Hang up."""
        for line in self._lines.values():
            line.close()
        self._lines.clear()
