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
        self._first_seen: dict[_ConnectionKey, float] = {}  # When each pending connection was first found.
        self._logged_hosts: set[str] = set()
        self._next_scan_at = float("-inf")
        self._poll_fast_until = float("-inf")  # Polling speeds up after a scan finds too many pending connections.
        # A scan runs early if the process has more open descriptors than this. The first scan sets the real threshold.
        self._rescan_above_fd_count = 0
        self.poll_seconds = _POLL_SECONDS

    def is_due(self, now: float) -> bool:
        """Return whether `reap` should run: periodically, or when the descriptor count suggests an overflow."""
        return now >= self._next_scan_at or len(_list_open_fds()) > self._rescan_above_fd_count

    def reap(self, authenticated_ports: Collection[int], now: float) -> int:
        """Close the unauthenticated connections that have timed out or exceed the limit, and return their number."""
        fds = _list_open_fds()
        pending = self._find_pending(fds, authenticated_ports)
        self._first_seen = {key: self._first_seen.get(key, now) for key in pending}
        expired = {key for key, since in self._first_seen.items() if now - since >= HANDSHAKE_TIMEOUT_SECONDS}
        oldest_first = sorted(pending.keys() - expired, key=lambda key: self._first_seen[key])
        excess = _select_excess(oldest_first)

        # Scan again early if the process opens enough descriptors for the pending connections to exceed the limit.
        n_other_fds = len(fds) - len(pending)
        self._rescan_above_fd_count = n_other_fds + MAX_PENDING_HANDSHAKES
        self._schedule_next_scan(now, has_pending=bool(pending), is_overloaded=bool(excess))

        closed = [key for key in (*expired, *excess) if _shut_down_connection(pending[key], key)]
        self._warn_once_per_host(closed)
        return len(closed)

    def _warn_once_per_host(self, closed: list[_ConnectionKey]) -> None:
        for _, host, _ in closed:
            if host not in self._logged_hosts and len(self._logged_hosts) < _MAX_LOGGED_HOSTS:
                self._logged_hosts.add(host)
                _LOG.warning("closing connections from %s that do not complete the handshake (logged once)", host)

    def _find_pending(self, fds: Collection[int], authenticated_ports: Collection[int]) -> dict[_ConnectionKey, int]:
        """Return the descriptor of each connection to this node's ports that has not authenticated."""
        pending = dict[_ConnectionKey, int]()
        for fd in fds:
            key = _connection_key_for_fd(fd)
            if key is None:
                continue
            local_port, _, remote_port = key
            if local_port in self._ports and remote_port not in authenticated_ports:
                pending[key] = fd
        return pending

    def _schedule_next_scan(self, now: float, *, has_pending: bool, is_overloaded: bool) -> None:
        """Set the time of the next full scan, and how often to count the descriptors until then."""
        self._next_scan_at = now + _SCAN_INTERVAL_SECONDS
        if is_overloaded:
            self._poll_fast_until = self._next_scan_at
        if now < self._poll_fast_until:
            self.poll_seconds = _OVERLOADED_POLL_SECONDS
        elif has_pending:
            self.poll_seconds = _POLL_SECONDS
        else:
            self.poll_seconds = _IDLE_POLL_SECONDS


def _select_excess(oldest_first: list[_ConnectionKey]) -> list[_ConnectionKey]:
    """Return the connections to close so that at most `MAX_PENDING_HANDSHAKES` remain.

    The hosts with the most connections lose their oldest ones, so that one host cannot crowd out the others.
    """
    counts_by_host = Counter[str]()
    n_newer_from_host = dict[_ConnectionKey, int]()
    for key in reversed(oldest_first):
        _, host, _ = key
        n_newer_from_host[key] = counts_by_host[host]
        counts_by_host[host] += 1
    # Each host's newest connection comes first, then each host's second newest, and so on.
    by_priority = sorted(n_newer_from_host, key=n_newer_from_host.__getitem__)
    return by_priority[MAX_PENDING_HANDSHAKES:]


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
    """Shut down a connection if `fd` still refers to it, and return whether that was done."""
    _, host, _ = key
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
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
