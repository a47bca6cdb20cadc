"""Finds the neighboring rank that a runner's data does not reach, from the kernel's TCP counters.

A kernel acknowledges data however slow, busy or suspended its process is. Data that stays unacknowledged therefore
points to the network, while a slow link keeps acknowledging some. This covers every TCP transport, including MLX's own.
"""

import ctypes
import os
import socket
import struct
import sys
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

# struct tcp_info in <linux/tcp.h>: state, unanswered probes, unacknowledged segments and acknowledged bytes.
_LINUX_OPTION, _LINUX_ESTABLISHED, _LINUX_INFO = 11, 1, struct.Struct("=B2xB20xI92xQ")
# struct tcp_connection_info in <netinet/tcp.h>: state, send window, buffered, sent and retransmitted bytes.
_MACOS_OPTION, _MACOS_ESTABLISHED, _MACOS_INFO = 0x106, 4, struct.Struct("=B27xII28xQQ")
_ADDRESS_BYTES = 128


class Connection(NamedTuple):
    """An established TCP connection. `delivered` is a counter that stands still while no data gets through."""

    local_port: int
    remote_port: int
    has_unacknowledged: bool
    delivered: int


class RingProbe:
    """Compares a rank's ring connections between calls."""

    def __init__(self, ring: Sequence[str], rank: int, *, is_star: bool = False) -> None:
        """`ring` has every rank's `host:port`. Each rank dials the next one, or in a star rank 0 dials all others."""
        ports = [int(address.rpartition(":")[2]) for address in ring]
        if is_star:
            dialed_ranks = list(range(1, len(ring))) if rank == 0 else []
            self._inbound_rank = 0  # The rank that dials this one.
        else:
            dialed_ranks = [(rank + 1) % len(ring)]
            self._inbound_rank = (rank - 1) % len(ring)
        self._port_by_outbound_rank = {other: ports[other] for other in dialed_ranks}
        self._own_port = ports[rank]
        self._connections: set[Connection] = set()
        self._ever_connected_ranks: set[int] = set()

    def find_unreachable_rank(self) -> int | None:
        """Return a neighbor that has acknowledged none of this rank's data since the last call, or is disconnected."""
        previous = self._connections
        self._connections = set(list_connections())
        # A `Connection` tuple includes its byte counter, so a connection that made progress is not in both sets.
        unchanged = self._connections & previous
        stuck = [connection for connection in unchanged if connection.has_unacknowledged]
        connected_ports = {connection.remote_port for connection in self._connections}
        stuck_ports = {connection.remote_port for connection in stuck}
        for rank, port in self._port_by_outbound_rank.items():
            if port in connected_ports:
                self._ever_connected_ranks.add(rank)
            has_disconnected = rank in self._ever_connected_ranks and port not in connected_ports
            if has_disconnected or port in stuck_ports:
                return rank
        # The inbound rank connects from an arbitrary port, so identify that connection by this rank's listening port.
        is_inbound_stuck = any(connection.local_port == self._own_port for connection in stuck)
        return self._inbound_rank if is_inbound_stuck else None


def list_connections() -> Iterator[Connection]:
    """Yield this process's established TCP connections.

    Other threads own the descriptors, so this calls libc: a Python socket could close one or change its blocking mode.
    """
    libc = ctypes.CDLL(None)
    try:
        descriptors = [int(name) for name in os.listdir("/dev/fd")]  # noqa: PTH208
    except OSError:
        return
    for fd in descriptors:
        if (counters := _read_counters(libc, fd)) is not None:
            yield Connection(_read_port(libc.getsockname, fd), _read_port(libc.getpeername, fd), *counters)


def _read_counters(libc: ctypes.CDLL, fd: int) -> tuple[bool, int] | None:
    """Return whether a socket has unacknowledged data, and how many bytes it has delivered.

    Return None unless `fd` is an established TCP socket. A peer that merely stops reading closes the send window. The
    data that waits for such a peer does not count as unacknowledged.
    """
    is_macos = sys.platform == "darwin"
    option, layout = (_MACOS_OPTION, _MACOS_INFO) if is_macos else (_LINUX_OPTION, _LINUX_INFO)
    info = ctypes.create_string_buffer(layout.size)
    size = ctypes.c_uint32(layout.size)
    has_failed = libc.getsockopt(fd, socket.IPPROTO_TCP, option, info, ctypes.byref(size)) != 0
    if has_failed or size.value < layout.size:
        return None
    if is_macos:
        state, send_window, buffered_bytes, sent_bytes, retransmitted_bytes = layout.unpack(info.raw)
        if state != _MACOS_ESTABLISHED:
            return None
        has_unacknowledged = send_window > 0 and buffered_bytes > 0
        delivered_bytes = sent_bytes - retransmitted_bytes  # An estimate, which stands still during retransmissions.
        return has_unacknowledged, delivered_bytes
    state, n_unanswered_probes, n_unacknowledged_segments, delivered_bytes = layout.unpack(info.raw)
    if state != _LINUX_ESTABLISHED:
        return None
    # If data cannot leave, because of a closed window or a local firewall, the kernel sends probes instead. A reachable
    # peer answers every probe, so at most one probe is unanswered at a time.
    has_unacknowledged = n_unacknowledged_segments > 0 or n_unanswered_probes > 1
    return has_unacknowledged, delivered_bytes


def _read_port(get_address: Any, fd: int) -> int:
    """Return the port that libc's `getsockname` or `getpeername` gives for a socket, or 0 if the call fails."""
    address = ctypes.create_string_buffer(_ADDRESS_BYTES)
    size = ctypes.c_uint32(_ADDRESS_BYTES)
    if get_address(fd, address, ctypes.byref(size)):
        return 0
    return int.from_bytes(address.raw[2:4])  # sin_port and sin6_port
