"""Find the Unix user at the other end of a loopback TCP connection.

Only an established connection counts. Linux attributes a closed socket to root, and its port can be reused.
"""

import os
import socket
import struct
import sys
from contextlib import suppress
from ipaddress import ip_address
from typing import Any

import psutil
import trio

_Address = tuple[Any, ...]
"""A host and a port. IPv6 adds two more fields."""
# From linux/netlink.h and linux/inet_diag.h.
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST, _TCP_ESTABLISHED = 4, 20, 1, 1
_NO_COOKIE = b"\xff" * 8


class Peer:
    """The client of one connection. `nonce` stands for a client that cannot be identified."""

    def __init__(self, connection: trio.socket.SocketType) -> None:
        self.nonce = os.urandom(16)
        self._connection = connection
        self._was_looked_up = False
        self._uid: int | None = None

    async def find_uid(self) -> int | None:
        """Return the client's user ID, or None if it is unknown."""
        if not self._was_looked_up:
            self._was_looked_up = True
            with suppress(OSError):
                client, server = self._connection.getpeername(), self._connection.getsockname()
                if sys.platform == "linux":  # The kernel answers at once.
                    uid = _find_uid(client, server)
                else:
                    uid = await trio.to_thread.run_sync(_find_uid, client, server, abandon_on_cancel=True)
                self._connection.getpeername()  # Raises after a reset, when another connection may have the addresses.
                self._uid = uid
        return self._uid


def _find_uid(client: _Address, server: _Address) -> int | None:
    """Return the owner of the socket that connects `client` to `server`. Raises OSError."""
    if sys.platform == "linux":
        socket_id = struct.pack("!HH16s16s4x8s", client[1], server[1], _pack(client), _pack(server), _NO_COOKIE)
        family = socket.AF_INET6 if ":" in client[0] else socket.AF_INET
        request = struct.pack("=BB6x", family, socket.IPPROTO_TCP) + socket_id
        header = struct.pack("=IHH8x", 16 + len(request), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST)
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as netlink:
            netlink.connect((0, 0))  # Only the kernel can answer.
            netlink.send(header + request)
            kind, state, uid, inode = struct.unpack_from("=4xH11xB62xII", netlink.recv(4096))
        return uid if kind == _SOCK_DIAG_BY_FAMILY and state == _TCP_ESTABLISHED and inode else None
    return _search_own_processes(client, server)


def _search_own_processes(client: _Address, server: _Address) -> int | None:
    """Return this user's ID if one of their processes has the socket. On macOS, only root may inspect the others."""
    wanted = _normalize(client), _normalize(server)
    for pid in reversed(psutil.pids()):  # The client is usually among the newest.
        with suppress(Exception):  # psutil also raises OSError and RuntimeError for a process that it cannot read.
            process = psutil.Process(pid)
            if process.uids().real != os.geteuid():
                continue
            established = [each for each in process.net_connections("tcp") if each.status == psutil.CONN_ESTABLISHED]
            if wanted in [(_normalize(each.laddr), _normalize(each.raddr)) for each in established]:
                return os.geteuid()
    return None


def _pack(address: _Address) -> bytes:
    return ip_address(address[0]).packed


def _normalize(address: _Address) -> tuple[bytes, int]:
    """Return a loopback address in a form that is equal for IPv4 and its mappings into IPv6."""
    return _pack(address)[-4:], address[1]
