"""Single-hop IPv4 and IPv6 multicast for peer discovery. `core.protocol.beacon` defines the payload."""

import errno
import os
import socket
import struct
import sys
from collections.abc import Callable, Sequence
from functools import partial
from time import time_ns

import trio

from exo_cli.engine.core.protocol.beacon import LIMIT_BYTES, opened, seal
from exo_cli.engine.net.interfaces import Interface

PORT = 7100
GROUP_4, GROUP_6 = "239.255.69.88", "ff02::4558"  # site-local and link-local scope
HEARD_MAX = 100
"""The receive rate limit. The kernel drops any excess."""


class _Four:
    """Multicast socket options for IPv4."""

    family, group, bound_to = socket.AF_INET, GROUP_4, GROUP_4

    def reaches(self, interface: Interface) -> bool:
        return bool(interface.ipv4)

    def place(self, interface: Interface) -> bytes:
        return socket.inet_aton(interface.ipv4[0])

    def join(self, hearing: trio.socket.SocketType, interface: Interface) -> None:
        membership = socket.inet_aton(self.group) + self.place(interface)
        hearing.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)

    def aim(self, sending: trio.socket.SocketType, interface: Interface) -> None:
        sending.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 1)
        sending.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, self.place(interface))


class _Six:
    """Multicast socket options for IPv6."""

    family, group, bound_to = socket.AF_INET6, GROUP_6, "::"

    def reaches(self, interface: Interface) -> bool:
        return bool(interface.ipv6)

    def place(self, interface: Interface) -> bytes:
        return struct.pack("@I", interface.index)

    def join(self, hearing: trio.socket.SocketType, interface: Interface) -> None:
        membership = socket.inet_pton(self.family, self.group) + self.place(interface)
        hearing.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, membership)

    def aim(self, sending: trio.socket.SocketType, interface: Interface) -> None:
        sending.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 1)
        sending.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, interface.index)


class _Way:
    """The sending and receiving sockets of one address family."""

    def __init__(self, rules: _Four | _Six) -> None:
        self.rules, self._joined = rules, set[tuple[int, bytes]]()
        self.hearing = trio.socket.socket(rules.family, socket.SOCK_DGRAM)
        self._sending = trio.socket.socket(rules.family, socket.SOCK_DGRAM)
        self.hearing.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if sys.platform != "linux":  # on Linux, SO_REUSEADDR suffices and SO_REUSEPORT would split the traffic
            self.hearing.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if rules.family == socket.AF_INET6:
            self.hearing.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)

    def join(self, interface: Interface) -> None:
        membership = (interface.index, self.rules.place(interface))
        if membership not in self._joined:
            try:
                self.rules.join(self.hearing, interface)
            except OSError as error:
                if error.errno != errno.EADDRINUSE:  # already joined through another address
                    raise
            self._joined.add(membership)

    async def say(self, datagram: bytes, port: int, interface: Interface) -> str:
        """Send a datagram on an interface. Return an error message, or "" on success."""
        try:
            self.join(interface)
            self.rules.aim(self._sending, interface)
            await self._sending.sendto(datagram, (self.rules.group, port))
        except OSError as error:
            return error.strerror or str(error)
        return ""

    def close(self) -> None:
        self.hearing.close()
        self._sending.close()


class Beacon:
    """Sends and receives discovery datagrams on a port that all nodes of a machine share.

    A failing interface does not affect the others. `send_errors` holds the errors of the last send, by interface name.
    """

    def __init__(self, ways: Sequence[_Way], port: int) -> None:
        """Take ownership of bound channels."""
        self._ways, self._port = ways, port
        self.faults: dict[str, str] = {}

    @classmethod
    async def open(cls, port: int = PORT) -> "Beacon":
        """Bind the port for every available address family. Raises OSError if all of them fail."""
        channels, last_error = list[_Way](), OSError(errno.EAFNOSUPPORT, "no network")
        for protocol in (_Four(), _Six()):
            try:
                channel = _Way(protocol)
            except OSError as error:
                last_error = error
                continue
            try:
                await channel.hearing.bind((protocol.bound_to, port))
            except OSError as error:
                channel.close()
                last_error = error
                continue
            channels.append(channel)
        if not channels:
            raise last_error
        return cls(channels, port)

    async def send(self, datagram: bytes, on: Sequence[Interface]) -> None:
        """Send a datagram on each interface, joining the multicast group there if needed."""
        self.faults = {}
        for interface in on:
            errors = [
                await channel.say(datagram, self._port, interface)
                for channel in self._ways
                if channel.rules.reaches(interface)
            ]
            if all(errors):
                self.faults[interface.name] = next(iter(errors), "interface has no address")

    async def listen(self, take: Callable[[bytes], None]) -> None:
        """Pass every received datagram, unauthenticated, to `on_datagram` until canceled."""
        async with trio.open_nursery() as nursery:
            for channel in self._ways:
                nursery.start_soon(_listen, channel.hearing, take)

    def close(self) -> None:
        """Close all sockets."""
        for channel in self._ways:
            channel.close()


async def _listen(hearing: trio.socket.SocketType, take: Callable[[bytes], None]) -> None:
    window_start, count = trio.current_time(), 0
    while True:
        try:
            datagram, _ = await hearing.recvfrom(LIMIT_BYTES + 1)
        except OSError:
            await trio.sleep(1.0)  # the network is temporarily down
            continue
        take(datagram)
        count += 1
        if (now := trio.current_time()) - window_start >= 1.0:
            window_start, count = now, 0
        elif count >= HEARD_MAX:
            await trio.sleep(window_start + 1.0 - now)


ECHO_SECONDS = 1.0


async def echo_faults(on: list[Interface], beacon: Beacon) -> dict[str, str]:
    """Check that this machine receives its own multicast. Return an error message, or "", by interface name."""
    key, errors, missing = os.urandom(32), dict[str, str](), {interface.name for interface in on}

    def take(scope: trio.CancelScope, datagram: bytes) -> None:
        try:
            missing.discard(opened(key, datagram, time_ns() / 1e9))
        except ValueError:
            return  # another sender's datagram
        if not missing - errors.keys():
            scope.cancel()

    with trio.move_on_after(ECHO_SECONDS):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(beacon.listen, partial(take, nursery.cancel_scope))
            for interface in on:
                await beacon.send(seal(key, interface.name, time_ns() / 1e9), [interface])
                errors |= beacon.faults
            if not missing - errors.keys():
                nursery.cancel_scope.cancel()
    return {
        interface.name: errors.get(interface.name, "no echo" if interface.name in missing else "") for interface in on
    }
