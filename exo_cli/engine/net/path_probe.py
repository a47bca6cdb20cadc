"""Blocking TCP probes of the path to a node's port, which the peer's kernel answers without its node.

A probe has its own connection, because one undeliverable segment blocks all that follows it. Its bytes are the start
of a TLS record that never ends, so the listener waits instead of counting a rejection. Each time is that of the last
poll before the event, so it is a lower bound however long this thread was descheduled.
"""

import errno
import fcntl
import os
import selectors
import socket
import struct
import sys
import termios
import time
from contextlib import ExitStack
from math import inf
from statistics import median_low

from exo_cli.engine.core.scheduler.link_diagnosis import PathSample
from exo_cli.engine.net.addresses import join_address
from exo_cli.engine.net.interfaces import list_interfaces
from exo_cli.engine.net.local_network import describe_network_error

_RECORD_BYTES = 16_000
_RECORD_HEADER = b"\x16\x03\x03" + _RECORD_BYTES.to_bytes(2)
_SMALL_BYTES = 128
_HANDSHAKE_SPACING_SECONDS = 0.025
_SYN_RETRANSMIT_SECONDS = 0.9  # kernels wait one second
_CONNECT_SECONDS = 1.5
_ACK_SECONDS = 1.6  # allows three retransmissions
_MIN_POLL_SECONDS, _MAX_POLL_SECONDS = 0.002, 0.02
_LAST_POLL_SECONDS = 0.1  # the longest poll after the last SYN
_SO_NWRITE = 0x1024  # macOS
_LOCAL_ERRORS = {errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EADDRNOTAVAIL}


def probe_path(host: str, port: int, handshakes: int = 1) -> PathSample | None:
    """Probe a path, with a packet train if there are several `handshakes`. Return None if it is inconclusive."""
    try:
        with ExitStack() as stack:
            return _probe(stack, host, port, handshakes)
    except OSError:
        return None  # a local shortage, a name that does not resolve, or a reset by a stopping node


def _probe(stack: ExitStack, host: str, port: int, handshakes: int) -> PathSample:
    """Time the handshakes, a small segment, a full-size one and any packet train. A timeout skips what follows it."""
    is_thorough = handshakes > 1
    started_at = time.monotonic()
    counters = _read_interface_counters() if is_thorough else {}
    connection, times, error = _connect(stack, host, port, handshakes)
    if connection is None:
        return PathSample(handshakes, lost=handshakes, error=f"{error} ({join_address(host, port)})")
    # A retransmitted handshake takes a second longer than the fast ones, but its lower bound may be well below that.
    lower_quartile_seconds = sorted(times)[len(times) // 4] if is_thorough else 0.0
    times = [seconds for seconds in times if seconds < lower_quartile_seconds + _SYN_RETRANSMIT_SECONDS / 2]
    rtt_seconds = median_low(times or [0.0])
    timeout_seconds = _ACK_SECONDS + 4 * rtt_seconds

    small_seconds, _ = _send(connection, _RECORD_HEADER + bytes(_SMALL_BYTES), timeout_seconds)
    segment_bytes = min(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG), _RECORD_BYTES * 2 // 3)
    segment_seconds = inf
    if small_seconds < inf:
        segment_seconds, _ = _send(connection, bytes(segment_bytes), timeout_seconds)

    rate = None
    if is_thorough and segment_seconds < inf:
        train = bytes(_RECORD_BYTES - _SMALL_BYTES - segment_bytes - 1)  # one byte short of ending the TLS record
        train_seconds, acked_bytes = _send(connection, train, timeout_seconds)
        transfer_seconds = min(train_seconds, timeout_seconds) - rtt_seconds
        rate = round(acked_bytes / max(_MIN_POLL_SECONDS, transfer_seconds))
    traffic = 0
    if counters:
        traffic = round(_count_traffic_bytes(connection, counters) / (time.monotonic() - started_at))
    lost = handshakes - len(times)
    return PathSample(handshakes, lost, "", rtt_seconds, small_seconds, segment_seconds, segment_bytes, rate, traffic)


def _connect(stack: ExitStack, host: str, port: int, count: int) -> tuple[socket.socket | None, list[float], str]:
    """Make `count` paced handshakes. Return the last connection, the times of those answered, and the last error."""
    family, _, _, _, target = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    selector = stack.enter_context(selectors.DefaultSelector())
    pending: dict[socket.socket, tuple[float, float]] = {}  # the time of the SYN, and of the last poll without a reply
    connection = None
    times = list[float]()
    error = "connection timed out"
    next_at = 0.0
    while count or pending:
        if count and time.monotonic() >= next_at:
            sock = _open_socket(stack, family)
            code = sock.connect_ex(target)
            now = time.monotonic()
            count -= 1
            next_at = now + _HANDSHAKE_SPACING_SECONDS
            if code in {0, errno.EINPROGRESS}:
                selector.register(sock, selectors.EVENT_WRITE)
                pending[sock] = now, now
            else:
                error = _describe_error(code)
        polled_at = time.monotonic()
        next_syn_seconds = next_at - polled_at if count else _LAST_POLL_SECONDS
        poll_seconds = _choose_poll_seconds([polled_at - sent_at for sent_at, _ in pending.values()], next_syn_seconds)
        events = selector.select(poll_seconds) if count or pending else []
        ready = {key.fileobj for key, _ in events}
        for sock, (sent_at, unanswered_at) in list(pending.items()):
            # Only the first connection is worth waiting for a retransmitted SYN.
            timeout_seconds = _SYN_RETRANSMIT_SECONDS if connection else _CONNECT_SECONDS
            if sock not in ready and polled_at - sent_at < timeout_seconds:
                pending[sock] = sent_at, polled_at
                continue
            selector.unregister(sock)
            del pending[sock]
            if sock not in ready:
                sock.close()
            elif code := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                error = _describe_error(code)
            else:
                if connection:
                    connection.close()
                connection = sock
                times.append(unanswered_at - sent_at)
    return connection, times, error


def _open_socket(stack: ExitStack, family: socket.AddressFamily) -> socket.socket:
    sock = stack.enter_context(socket.socket(family))
    sock.setblocking(False)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # close with a reset
    return sock


def _choose_poll_seconds(handshake_ages: list[float], limit_seconds: float) -> float:
    """Return a third of the youngest pending handshake's age, within limits. Shorter polls time it more precisely."""
    youngest_age = min(handshake_ages, default=inf)
    return min(max(_MIN_POLL_SECONDS, youngest_age / 3), limit_seconds)


def _describe_error(code: int) -> str:
    """Describe why a handshake failed. Raises OSError if the cause is on this machine."""
    error = OSError(code, os.strerror(code))
    if code in _LOCAL_ERRORS:
        raise error
    if code in {errno.EACCES, errno.EPERM}:
        return "the sender's own rules deny connections"
    message = describe_network_error(error)
    return message[0].lower() + message[1:]


def _send(connection: socket.socket, data: bytes, timeout_seconds: float) -> tuple[float, int]:
    """Send data. Return the time until all is acknowledged (infinite after a timeout), and the acknowledged bytes."""
    unsent = data[connection.send(data) :]
    started_at = time.monotonic()
    last_unacked_seconds = 0.0
    while True:
        elapsed = time.monotonic() - started_at
        if code := connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise OSError(code, os.strerror(code))
        unacked_bytes = _count_unacked_bytes(connection)
        if not unacked_bytes:
            if not unsent:
                return last_unacked_seconds, len(data)
            unsent = unsent[connection.send(unsent) :]
            continue
        if elapsed >= timeout_seconds:
            return inf, len(data) - len(unsent) - unacked_bytes
        last_unacked_seconds = elapsed
        time.sleep(min(_MAX_POLL_SECONDS, max(_MIN_POLL_SECONDS, elapsed / 4)))


def _count_unacked_bytes(connection: socket.socket) -> int:
    if sys.platform == "darwin":
        count = connection.getsockopt(socket.SOL_SOCKET, _SO_NWRITE)
    else:
        count = int.from_bytes(fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
    return count


def _read_interface_counters() -> dict[str, tuple[int, int]]:
    import psutil  # deferred to save 20 ms at startup

    return {name: (entry.bytes_sent, entry.bytes_recv) for name, entry in psutil.net_io_counters(pernic=True).items()}


def _count_traffic_bytes(connection: socket.socket, before: dict[str, tuple[int, int]]) -> int:
    """Return the bytes that the connection's interface has carried since `before`, in its busier direction."""
    after = _read_interface_counters()
    local_ip = connection.getsockname()[0]
    names = {interface.name for interface in list_interfaces([local_ip])} or after.keys()
    increases: list[int] = []
    for name in names:
        if name in before and name in after:
            increases += [new - old for old, new in zip(before[name], after[name], strict=True)]
    return max(increases, default=0)
