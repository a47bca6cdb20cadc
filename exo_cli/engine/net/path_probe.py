"""Blocking TCP probes of the path to a node's port. The peer's kernel answers them, so its node need not respond.

Each probe opens its own connection, because one undeliverable segment blocks all that follows it. The probe sends the
start of a TLS record that never ends, so the listener waits instead of counting a rejection. An event is timed by the
last poll before it, so every duration is a lower bound, however long this thread was descheduled.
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
from collections.abc import Container
from contextlib import ExitStack
from math import inf
from statistics import median_low
from typing import NamedTuple

from exo_cli.engine.core.scheduler.link_diagnosis import PathSample
from exo_cli.engine.net.addresses import join_address
from exo_cli.engine.net.interfaces import list_interfaces
from exo_cli.engine.net.local_network import describe_network_error

_TLS_RECORD_BYTES = 16_000
_TLS_RECORD_HEADER = b"\x16\x03\x03" + _TLS_RECORD_BYTES.to_bytes(2)
_SMALL_BYTES = 128
_MAX_SEGMENT_BYTES = _TLS_RECORD_BYTES * 2 // 3  # leaves part of the TLS record for the packet train
_HANDSHAKE_SPACING_SECONDS = 0.025
_BEFORE_SYN_RETRY_SECONDS = 0.9  # Kernels retransmit a SYN after one second.
_AFTER_SYN_RETRY_SECONDS = 1.5
_ACK_SECONDS = 1.6  # allows three retransmissions
_ACK_EXTRA_RTTS = 4  # extends that timeout on slow paths
_MIN_POLL_SECONDS, _MAX_POLL_SECONDS = 0.002, 0.02
_MAX_POLL_AFTER_LAST_SYN_SECONDS = 0.1
_SO_NWRITE = 0x1024  # macOS
_LOCAL_ERRORS = {errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EADDRNOTAVAIL}


def probe_path(host: str, port: int, handshakes: int = 1) -> PathSample | None:
    """Measure loss and latency to a port, and with several `handshakes` also throughput. None if inconclusive."""
    try:
        with ExitStack() as stack:
            return _probe(stack, host, port, handshakes)
    except OSError:
        return None  # a local shortage, a name that does not resolve, or a reset by a stopping node


def _probe(stack: ExitStack, host: str, port: int, handshakes: int) -> PathSample:
    """Time the TCP handshakes, then the acknowledgment of a small segment and of a full-size one.

    A thorough probe also measures throughput with a packet train, and the traffic on the local interface. A send that
    times out is recorded as taking `inf` seconds, and the later sends are skipped.

    The peer expects TLS and would reject arbitrary bytes. All the sends therefore form one TLS record that is never
    completed, so the peer just keeps waiting for the rest.
    """
    is_thorough = handshakes > 1
    started_at = time.monotonic()
    counters_before = _read_interface_counters() if is_thorough else {}
    connector = _Connector(stack, host, port)
    connector.run_handshakes(handshakes)
    connection = connector.connection
    if connection is None:
        return PathSample(handshakes, lost=handshakes, error=f"{connector.error} ({join_address(host, port)})")
    rtts = _drop_retransmitted(connector.handshake_times, is_thorough=is_thorough)
    rtt_seconds = median_low(rtts) if rtts else 0.0
    timeout_seconds = _ACK_SECONDS + _ACK_EXTRA_RTTS * rtt_seconds

    small_seconds, _ = _send(connection, _TLS_RECORD_HEADER + bytes(_SMALL_BYTES), timeout_seconds)
    segment_bytes = min(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG), _MAX_SEGMENT_BYTES)
    segment_seconds = inf
    if small_seconds < inf:
        segment_seconds, _ = _send(connection, bytes(segment_bytes), timeout_seconds)

    train_rate = None
    if is_thorough and segment_seconds < inf:
        train = bytes(_TLS_RECORD_BYTES - _SMALL_BYTES - segment_bytes - 1)  # one byte short of ending the TLS record
        train_seconds, acked_bytes = _send(connection, train, timeout_seconds)
        transfer_seconds = min(train_seconds, timeout_seconds) - rtt_seconds
        train_rate = round(acked_bytes / max(_MIN_POLL_SECONDS, transfer_seconds))
    traffic_rate = 0
    if counters_before:
        traffic_bytes = _count_traffic_bytes(connection, counters_before)
        traffic_rate = round(traffic_bytes / (time.monotonic() - started_at))
    return PathSample(
        handshakes,
        lost=handshakes - len(rtts),
        rtt_seconds=rtt_seconds,
        small_seconds=small_seconds,
        segment_seconds=segment_seconds,
        segment_bytes=segment_bytes,
        bytes_per_second=train_rate,
        traffic_bytes_per_second=traffic_rate,
    )


def _drop_retransmitted(handshake_times: list[float], *, is_thorough: bool) -> list[float]:
    """Drop the handshakes whose SYN was retransmitted, which take a second longer than the fast ones."""
    lower_quartile_seconds = sorted(handshake_times)[len(handshake_times) // 4] if is_thorough else 0.0
    cutoff_seconds = lower_quartile_seconds + _BEFORE_SYN_RETRY_SECONDS / 2  # Half, since the times are lower bounds.
    return [seconds for seconds in handshake_times if seconds < cutoff_seconds]


class _PendingHandshake(NamedTuple):
    """The time of a handshake's SYN, and the last time at which the SYN was known to have no reply."""

    sent_at: float
    last_unanswered_at: float


class _Connector:
    """Times TCP handshakes. It keeps the last `connection` that was made, and describes the last `error`."""

    def __init__(self, stack: ExitStack, host: str, port: int) -> None:
        self._stack = stack
        family, _, _, _, target = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        self._family = family
        self._target = target
        self._selector = stack.enter_context(selectors.DefaultSelector())
        self._pending: dict[socket.socket, _PendingHandshake] = {}
        self.connection: socket.socket | None = None
        self.handshake_times = list[float]()
        self.error = "connection timed out"

    def run_handshakes(self, count: int) -> None:
        """Start `count` handshakes at fixed intervals, and poll until each has completed, failed or timed out."""
        next_syn_at = 0.0
        n_unsent = count
        while n_unsent or self._pending:
            if n_unsent and time.monotonic() >= next_syn_at:
                next_syn_at = self._send_syn() + _HANDSHAKE_SPACING_SECONDS
                n_unsent -= 1
            now = time.monotonic()
            if n_unsent:
                self._poll_for_replies(now, max_seconds=next_syn_at - now)
            elif self._pending:
                self._poll_for_replies(now, max_seconds=_MAX_POLL_AFTER_LAST_SYN_SECONDS)

    def _poll_for_replies(self, now: float, max_seconds: float) -> None:
        """Wait once for replies to the pending handshakes, for at most `max_seconds`, and update those handshakes."""
        # A handshake is timed only as precisely as it is polled, so polls are short while a handshake is young.
        handshake_ages = [now - handshake.sent_at for handshake in self._pending.values()]
        events = self._selector.select(_choose_poll_seconds(handshake_ages, max_seconds))
        self._update_pending(answered={key.fileobj for key, _ in events}, polled_at=now)

    def _send_syn(self) -> float:
        """Start a handshake, and return the time of its SYN."""
        sock = _open_socket(self._stack, self._family)
        error_code = sock.connect_ex(self._target)
        now = time.monotonic()
        if error_code in {0, errno.EINPROGRESS}:
            self._selector.register(sock, selectors.EVENT_WRITE)
            self._pending[sock] = _PendingHandshake(sent_at=now, last_unanswered_at=now)
        else:
            self.error = _describe_error(error_code)
        return now

    def _update_pending(self, answered: Container[object], polled_at: float) -> None:
        """After a poll that began at `polled_at`, end the handshakes that were answered or have timed out."""
        for sock, handshake in list(self._pending.items()):
            # Until one handshake succeeds, keep waiting past the point at which the kernel retries a lost SYN.
            timeout_seconds = _BEFORE_SYN_RETRY_SECONDS if self.connection else _AFTER_SYN_RETRY_SECONDS
            if sock in answered:
                self._stop_polling(sock)
                self._record_reply(sock, handshake)
            elif polled_at - handshake.sent_at >= timeout_seconds:
                self._stop_polling(sock)
                sock.close()
            else:
                self._pending[sock] = handshake._replace(last_unanswered_at=polled_at)

    def _stop_polling(self, sock: socket.socket) -> None:
        self._selector.unregister(sock)
        del self._pending[sock]

    def _record_reply(self, sock: socket.socket, handshake: _PendingHandshake) -> None:
        """Record why an answered handshake failed, or else keep its connection and record its duration."""
        if error_code := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            self.error = _describe_error(error_code)
            return  # The exit stack closes the socket.
        if self.connection:
            self.connection.close()
        self.connection = sock
        # Record a lower bound. The current time would include any delay in scheduling this thread.
        self.handshake_times.append(handshake.last_unanswered_at - handshake.sent_at)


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
    n_sent = connection.send(data)
    started_at = time.monotonic()
    last_unacked_seconds = 0.0
    while True:
        elapsed_seconds = time.monotonic() - started_at
        if code := connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise OSError(code, os.strerror(code))
        unacked_bytes = _count_unacked_bytes(connection)
        if not unacked_bytes:
            if n_sent == len(data):
                return last_unacked_seconds, n_sent  # The previous poll gives a lower bound for the time.
            n_sent += connection.send(data[n_sent:])  # The send buffer took only part of the data.
            continue
        if elapsed_seconds >= timeout_seconds:
            return inf, n_sent - unacked_bytes
        last_unacked_seconds = elapsed_seconds
        time.sleep(min(_MAX_POLL_SECONDS, max(_MIN_POLL_SECONDS, elapsed_seconds / 4)))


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
    matching_names = {interface.name for interface in list_interfaces([local_ip])}
    names = matching_names or after.keys()  # If the interface is unknown, take the busiest of all.
    increases: list[int] = []
    for name in names:
        if name in before and name in after:
            increases += [new - old for old, new in zip(before[name], after[name], strict=True)]
    return max(increases, default=0)
