"""TCP counters of all local connections, including those of runners, from Linux's sock_diag interface."""

import socket
import struct
import sys
from collections.abc import Collection, Iterator

from exo_cli.engine.core.scheduler.link_traffic import TcpCounters

_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _NLM_F_DUMP_REQUEST = 4, 20, 0x301
_INET_DIAG_INFO, _TCP_ESTABLISHED = 2, 1
_HEADER = struct.Struct("=IHH8x")  # nlmsghdr: length, type, flags
_REQUEST = struct.Struct("=BBBxI48x")  # inet_diag_req_v2: family, protocol, extensions, states
_SOCKET = struct.Struct("=24x16s4xQ20x")  # inet_diag_msg: remote address, cookie
_ATTRIBUTE = struct.Struct("=HH")  # rtattr: length, type
# tcp_info: total_retrans, bytes_acked, notsent_bytes, data_segs_out, busy_time, rwnd_limited
_TCP_INFO = struct.Struct("=100xI16xQ16xI8xI8xQQ")


def read_tcp_counters(hosts: Collection[str]) -> dict[str, dict[int, TcpCounters]]:
    """Return the counters of all connections to `hosts`, by remote IP and then by socket cookie (the kernel's ID).

    Only Linux reports any connections. Raises OSError if its kernel does not offer the statistics.
    """
    counters: dict[str, dict[int, TcpCounters]] = {host: {} for host in hosts}
    for family, address_bytes in ((socket.AF_INET, 4), (socket.AF_INET6, 16)):
        for message in _dump_sockets(family):
            address, cookie = _SOCKET.unpack_from(message)
            host = socket.inet_ntop(family, address[:address_bytes]).removeprefix("::ffff:")
            if host not in counters:
                continue
            if socket_counters := _parse_counters(message):
                counters[host][cookie] = socket_counters
    return counters


def _dump_sockets(family: int) -> Iterator[bytes]:
    """Yield an `inet_diag_msg`, with its attributes, for each established connection."""
    if sys.platform == "linux":
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as netlink:
            extension_mask = 1 << (_INET_DIAG_INFO - 1)
            state_mask = 1 << _TCP_ESTABLISHED
            request = _REQUEST.pack(family, socket.IPPROTO_TCP, extension_mask, state_mask)
            header = _HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _NLM_F_DUMP_REQUEST)
            netlink.send(header + request)
            while data := netlink.recv(1 << 16):
                offset = 0
                while offset < len(data):
                    length, kind, _ = _HEADER.unpack_from(data, offset)
                    if kind != _SOCK_DIAG_BY_FAMILY:
                        return  # NLMSG_DONE, or an error for an address family that the kernel lacks
                    yield data[offset + _HEADER.size : offset + length]
                    offset += _align(length)
    else:
        yield from ()


def _parse_counters(message: bytes) -> TcpCounters | None:
    """Return the counters in the `tcp_info` attribute of an `inet_diag_msg`, or None if it is missing or too short."""
    offset = _SOCKET.size
    while offset < len(message):
        length, kind = _ATTRIBUTE.unpack_from(message, offset)
        if kind == _INET_DIAG_INFO and length >= _ATTRIBUTE.size + _TCP_INFO.size:
            retransmits, acked, unsent, segments, busy_us, limited_us = _TCP_INFO.unpack_from(
                message, offset + _ATTRIBUTE.size
            )
            sending_seconds = (busy_us - limited_us) / 1e6  # without the waits for the receiver's window
            return TcpCounters(acked, sending_seconds, segments, retransmits, unsent)
        offset += _align(length)
    return None


def _align(length: int) -> int:
    return (length + 3) & ~3
