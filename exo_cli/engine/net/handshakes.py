"""Close inbound connections that do not complete their handshake in time."""

import contextlib
import errno
import resource
import socket
from collections.abc import Collection, Iterator
from pathlib import Path

HANDSHAKE_TIMEOUT_SECONDS = 10.0
_MAX_SCANNED_FDS = 1 << 16
_FAMILIES = (socket.AF_INET, socket.AF_INET6)
_ConnectionKey = tuple[int, str, int]
"""(local port, remote host, remote port)."""


class HandshakeReaper:
    """Closes inbound connections that do not authenticate in time.

    nng would wait for them forever, holding a descriptor each. It exposes only established connections, so the others
    are found by scanning this process's descriptors.
    """

    def __init__(self, ports: Collection[int]) -> None:
        """Watch connections to the local `ports`."""
        self._ports = ports
        self._first_seen: dict[_ConnectionKey, float] = {}

    def reap(self, authenticated_ports: Collection[int], now: float) -> int:
        """Close timed-out connections whose remote port is not in `authenticated_ports`, and return their number."""
        first_seen, count = dict[_ConnectionKey, float](), 0
        for fd in _list_open_fds():
            key = _connection_key_for_fd(fd)
            if key is None or key[0] not in self._ports or key[2] in authenticated_ports:
                continue
            first_seen[key] = self._first_seen.get(key, now)
            if now - first_seen[key] >= HANDSHAKE_TIMEOUT_SECONDS:
                count += _shut_down_connection(fd, key)
        self._first_seen = first_seen
        return count


def _list_open_fds() -> Collection[int]:
    """List the open descriptors, or all possible ones if no descriptor is left to read /dev/fd with."""
    try:
        return [int(entry.name) for entry in Path("/dev/fd").iterdir()]
    except OSError:
        return range(min(_MAX_SCANNED_FDS, resource.getrlimit(resource.RLIMIT_NOFILE)[0]))


def _connection_key_for_fd(fd: int) -> _ConnectionKey | None:
    """Return the connection key of `fd`, or None if it is not a connected IP socket.

    The descriptor is not duplicated, because macOS kills a process that duplicates a guarded descriptor.
    """
    with contextlib.suppress(OSError):
        sock = socket.socket(fileno=fd)
        try:
            return _connection_key(sock)
        finally:
            sock.detach()
    return None


def _connection_key(sock: socket.socket) -> _ConnectionKey | None:
    if sock.family not in _FAMILIES:
        return None
    host, port = sock.getpeername()[:2]
    return sock.getsockname()[1], host, port


def _shut_down_connection(fd: int, key: _ConnectionKey) -> bool:
    with contextlib.suppress(OSError), _duplicate_socket(fd) as sock:
        if _connection_key(sock) == key:
            sock.shutdown(socket.SHUT_RDWR)  # nng sees this as a peer disconnect
            return True
    return False


@contextlib.contextmanager
def _duplicate_socket(fd: int) -> Iterator[socket.socket]:
    """Yield a duplicate of a socket, because nng may close `fd` at any time and the kernel may reuse the number.

    If descriptors are exhausted, use `fd` itself. At worst, a healthy connection has to reconnect.
    """
    try:
        sock = socket.fromfd(fd, _FAMILIES[0], socket.SOCK_STREAM)
    except OSError as error:
        if error.errno != errno.EMFILE:
            raise
        sock = socket.socket(fileno=fd)
        try:
            yield sock
        finally:
            sock.detach()
    else:
        with sock:
            yield sock
