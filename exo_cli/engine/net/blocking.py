"""Blocking requests to a node, with diagnosis of connection failures, for programs without an event loop."""

import socket
import time

from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.net.addresses import CONTROL, DATA, split_address, wants_secret
from exo_cli.engine.net.contract import FAILED, NOBODY_SECONDS
from exo_cli.engine.net.nng import Limits, Line

_SEND_SECONDS = 0.1  # interval between connection checks while sending
_SOON_SECONDS = 0.1  # a healthy node accepts within this time


class WrongSecretError(ConnectionError):
    """The peer has a different cluster secret, or only one side has a secret."""


class BlockingRequester:
    """Sends blocking requests to one node. Not thread-safe."""

    def __init__(self, address: str, secret: Secret | None = None, limits: Limits | None = None) -> None:
        """Parse the address; the first request connects. Raises ValueError if the address is invalid."""
        self.address = address
        self._host, self._port = split_address(address)
        self._secret, self._limits = secret, limits or Limits()
        self._lines: dict[int, Line] = {}

    def request(self, payload: bytes, timeout_seconds: float, data: bool = False) -> bytes:
        """Send a request, without retries, and return the response.

        Raises:
            WrongSecretError: the secrets differ, or only one side has a secret.
            ConnectionError: the node is unreachable or failed to handle the request.
            TimeoutError: no response arrived in time.
            OSError: name resolution failed, or the network is down.
        """
        deadline = time.monotonic() + timeout_seconds
        try:
            response = self._sent(payload, DATA if data else CONTROL, deadline).receive(deadline - time.monotonic())
        except TimeoutError as error:
            raise TimeoutError(f"no response from {self.address} within {timeout_seconds:g} s") from error
        if response == FAILED:
            raise ConnectionError(f"{self.address} failed to handle the request")
        return response

    def _sent(self, payload: bytes, which: int, deadline: float) -> Line:
        while True:
            sock = self._connected(which, deadline)
            if sock.send(payload, min(_SEND_SECONDS, deadline - time.monotonic())):
                return sock
            if time.monotonic() >= deadline:
                raise TimeoutError

    def _connected(self, which: int, deadline: float) -> Line:
        sock = self._lines.pop(which, None)
        if sock is None or not sock.is_connected:
            if sock is not None:
                sock.close()
            sock = self._dialled(which, deadline)
        self._lines[which] = sock
        return sock

    def _dialled(self, which: int, deadline: float) -> Line:
        timeout_seconds = max(0.001, min(NOBODY_SECONDS, deadline - time.monotonic()))
        sock = Line(self.address, which, self._limits, self._secret)
        try:
            if not sock.arrives(min(_SOON_SECONDS, timeout_seconds)):
                self._find_out(sock, which, timeout_seconds)
        except BaseException:
            sock.close()
            raise
        return sock

    def _find_out(self, line: Line, which: int, patience: float) -> None:
        """Wait for a slow connection, or raise the cause of its failure, which nng hides by retrying.

        Do not probe sooner: an nng listener stalls for 100 ms after a client disconnects without a handshake.
        """
        deadline, target = time.monotonic() + patience, (self._host, self._port + which)
        # A plain TCP connection surfaces the operating system's error.
        socket.create_connection(target, timeout=patience).close()
        if self._secret is None and wants_secret(*target, patience):
            raise WrongSecretError("the node requires a secret, but this machine has none")
        while not line.arrives(_SOON_SECONDS):
            if line.is_refused:
                peer_secret = "a different secret" if wants_secret(*target, patience) else "no secret"
                raise WrongSecretError(f"the node has {peer_secret}")
            if time.monotonic() > deadline:
                raise ConnectionError(f"the service at {self.address} is not an exo node")

    def close(self) -> None:
        """Close all connections."""
        for sock in self._lines.values():
            sock.close()
        self._lines.clear()
