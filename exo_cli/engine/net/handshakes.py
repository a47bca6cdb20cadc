"""Close inbound connections that do not complete their handshake in time, and limit how many may be pending."""

import contextlib
import errno
import logging
import os
import resource
import socket
from collections import Counter
from collections.abc import Collection, Iterator

HANDSHAKE_TIMEOUT_SECONDS = 10.0
MAX_PENDING_HANDSHAKES = 128
_SCAN_INTERVAL_SECONDS = 5.0
_IDLE_POLL_SECONDS, _POLL_SECONDS, _OVERLOADED_POLL_SECONDS = 0.5, 0.1, 0.01
_MAX_LOGGED_HOSTS = 256
_LOG = logging.getLogger(__name__)
_MAX_SCANNED_FDS = 1 << 16
_FAMILIES = (socket.AF_INET, socket.AF_INET6)
_ConnectionKey = tuple[int, str, int]
"""(local port, remote host, remote port)."""


class HandshakeReaper:
    """Closes inbound connections that do not authenticate in time.

    nng would wait for them forever, holding a descriptor each. It exposes only established connections, so the others
    are found by scanning this process's descriptors. nng accepts on its own threads, so a burst can exceed
    `MAX_PENDING_HANDSHAKES` until the next poll.
    """

    def __init__(self, ports: Collection[int]) -> None:
        self._ports = ports
        self._first_seen: dict[_ConnectionKey, float] = {}
        self._logged_hosts: set[str] = set()
        self._next_scan_at = self._overloaded_until = float("-inf")
        self._fd_budget = 0
        self.poll_seconds = _POLL_SECONDS

    def is_due(self, now: float) -> bool:
        """Return whether `reap` should run: periodically, or when the descriptor count suggests an overflow."""
        return now >= self._next_scan_at or len(_list_open_fds()) > self._fd_budget

    def reap(self, authenticated_ports: Collection[int], now: float) -> int:
        """Close timed-out and excess connections whose remote port is not authenticated, and return their number."""
        fds = _list_open_fds()
        pending = {
            key: fd
            for fd in fds
            if (key := _connection_key_for_fd(fd)) and key[0] in self._ports and key[2] not in authenticated_ports
        }
        self._first_seen = {key: self._first_seen.get(key, now) for key in pending}
        expired = {key for key, since in self._first_seen.items() if now - since >= HANDSHAKE_TIMEOUT_SECONDS}
        excess = _select_excess(sorted(pending.keys() - expired, key=self._first_seen.__getitem__))
        self._next_scan_at = now + _SCAN_INTERVAL_SECONDS
        self._fd_budget = len(fds) - len(pending) + MAX_PENDING_HANDSHAKES
        self._overloaded_until = self._next_scan_at if excess else self._overloaded_until
        poll_seconds = _POLL_SECONDS if pending else _IDLE_POLL_SECONDS
        self.poll_seconds = _OVERLOADED_POLL_SECONDS if now < self._overloaded_until else poll_seconds
        closed = [key for key in (*expired, *excess) if _shut_down_connection(pending[key], key)]
        for _, host, _ in closed:
            if host not in self._logged_hosts and len(self._logged_hosts) < _MAX_LOGGED_HOSTS:
                self._logged_hosts.add(host)
                _LOG.warning("closing connections from %s that do not complete the handshake (logged once)", host)
        return len(closed)


def _select_excess(oldest_first: list[_ConnectionKey]) -> list[_ConnectionKey]:
    """Select the connections over the limit: the oldest of the hosts with the most, so that other hosts can connect."""
    counts = Counter[str]()
    newer_counts = dict[_ConnectionKey, int]()
    for key in reversed(oldest_first):
        newer_counts[key] = counts[key[1]]
        counts[key[1]] += 1
    return sorted(newer_counts, key=newer_counts.__getitem__)[MAX_PENDING_HANDSHAKES:]


def _list_open_fds() -> Collection[int]:
    """List the open descriptors, or all possible ones if no descriptor is left to read /dev/fd with."""
    try:
        return list(map(int, os.listdir("/dev/fd")))  # noqa: PTH208  # polled often, and pathlib is much slower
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
    family = socket.AF_INET6 if ":" in key[1] else socket.AF_INET
    with contextlib.suppress(OSError), _duplicate_socket(fd, family) as sock:
        if _connection_key(sock) == key:
            sock.shutdown(socket.SHUT_RDWR)  # nng sees this as a peer disconnect
            return True
    return False


@contextlib.contextmanager
def _duplicate_socket(fd: int, family: socket.AddressFamily) -> Iterator[socket.socket]:
    """Yield a duplicate of a socket, because nng may close `fd` at any time and the kernel may reuse the number.

    If descriptors are exhausted, use `fd` itself. At worst, a healthy connection has to reconnect.
    """
    try:
        sock = socket.fromfd(fd, family, socket.SOCK_STREAM)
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
