"""Blocking requests to a node, with diagnosis of connection failures, for programs without an event loop."""

import socket
import time
from contextlib import suppress

from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.net.addresses import CONTROL_PORT_OFFSET, DATA_PORT_OFFSET, peer_requires_tls, split_address
from exo_cli.engine.net.contract import DIAL_TIMEOUT_SECONDS, FAILED_RESPONSE
from exo_cli.engine.net.nng import BlockingRequestSocket, TransportLimits

_SEND_POLL_SECONDS = 0.1  # interval between connection checks while sending
_CONNECT_POLL_SECONDS = 0.1  # a healthy node accepts within this time


class WrongSecretError(ConnectionError):
    """The peer has a different secret."""


class _SilentListenerError(Exception):
    """The kernel accepted a connection for a process that is frozen or swapping, and may yet resume."""


class BlockingRequester:
    """Sends blocking requests to one node. Not thread-safe."""

    def __init__(self, address: str, secret: Secret, limits: TransportLimits | None = None) -> None:
        """Parse the address; the first request connects. Raises ValueError if the address is invalid."""
        self.address = address
        self._host, self._port = split_address(address)
        self._secret = secret
        self._limits = limits or TransportLimits()
        self._sockets: dict[int, BlockingRequestSocket] = {}

    def request(self, payload: bytes, timeout_seconds: float, data: bool = False) -> bytes:
        """Send a request, without retries, and return the response.

        Raises:
            WrongSecretError: the secrets differ.
            ConnectionError: the node is unreachable or failed to handle the request.
            TimeoutError: no response arrived in time.
            OSError: name resolution failed, or the network is down.
        """
        deadline = time.monotonic() + timeout_seconds
        try:
            sock = self._send(payload, DATA_PORT_OFFSET if data else CONTROL_PORT_OFFSET, deadline)
            response = sock.receive(deadline - time.monotonic())
        except TimeoutError as error:
            raise TimeoutError(f"no response from {self.address} within {timeout_seconds:g} s") from error
        if response == FAILED_RESPONSE:
            raise ConnectionError(f"{self.address} failed to handle the request")
        return response

    def _send(self, payload: bytes, port_offset: int, deadline: float) -> BlockingRequestSocket:
        """Send a request, reconnecting if needed, and return the socket to read the response from. Raises OSError."""
        while True:
            with suppress(_SilentListenerError):
                sock = self._ensure_connected(port_offset, deadline)
                if sock.send(payload, min(_SEND_POLL_SECONDS, deadline - time.monotonic())):
                    return sock
            if time.monotonic() >= deadline:
                raise TimeoutError

    def _ensure_connected(self, port_offset: int, deadline: float) -> BlockingRequestSocket:
        if port_offset in self._sockets and not self._sockets[port_offset].is_connected:
            self._sockets.pop(port_offset).close()
        if port_offset not in self._sockets:
            self._sockets[port_offset] = self._dial(port_offset, deadline)
        return self._sockets[port_offset]

    def _dial(self, port_offset: int, deadline: float) -> BlockingRequestSocket:
        """Return a socket that is connected to one port of the node, or raise the cause of the failure."""
        timeout_seconds = max(0.001, min(DIAL_TIMEOUT_SECONDS, deadline - time.monotonic()))
        sock = BlockingRequestSocket(self.address, port_offset, self._limits, self._secret)
        try:
            if not sock.wait_connected(min(_CONNECT_POLL_SECONDS, timeout_seconds)):
                self._wait_or_diagnose(sock, port_offset, timeout_seconds)
        except BaseException:
            sock.close()
            raise
        return sock

    def _wait_or_diagnose(self, sock: BlockingRequestSocket, port_offset: int, timeout_seconds: float) -> None:
        """Keep waiting for `sock` to connect, or raise the cause of its failure, which nng hides by retrying.

        Call this only once the connection is overdue: its probes disconnect without a handshake, which stalls an nng
        listener for 100 ms.
        """
        deadline = time.monotonic() + timeout_seconds
        target = (self._host, self._port + port_offset)
        # A plain TCP connection surfaces the operating system's error.
        socket.create_connection(target, timeout=timeout_seconds).close()
        while not sock.wait_connected(_CONNECT_POLL_SECONDS):
            if sock.auth_failed or time.monotonic() > deadline:
                speaks_tls = peer_requires_tls(*target, timeout_seconds)
                if speaks_tls is None:
                    raise _SilentListenerError
                if speaks_tls and sock.auth_failed:
                    raise WrongSecretError("the node belongs to another user or cluster")
                if speaks_tls and sock.wait_connected(timeout_seconds / 2):  # It has just resumed.
                    return
                raise ConnectionError(f"the service at {self.address} is not an exo node")

    def close(self) -> None:
        for sock in self._sockets.values():
            sock.close()
        self._sockets.clear()
