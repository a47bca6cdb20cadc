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

from exo_cli.engine.core.protocol.beacon import MAX_BEACON_BYTES, decode_beacon, encode_beacon
from exo_cli.engine.net.interfaces import Interface
from exo_cli.engine.net.local_network import describe_network_error

BEACON_PORT = 7100
IPV4_GROUP, IPV6_GROUP = "239.255.69.88", "ff02::4558"  # site-local and link-local scope
MAX_DATAGRAMS_PER_SECOND = 100
"""The receive rate limit. The kernel drops any excess."""


class _IPv4Multicast:
    """Multicast socket options for IPv4."""

    family, group, bind_host = socket.AF_INET, IPV4_GROUP, IPV4_GROUP

    def supports(self, interface: Interface) -> bool:
        return bool(interface.ipv4)

    def encode_interface(self, interface: Interface) -> bytes:
        return socket.inet_aton(interface.ipv4[0])

    def join_group(self, receiver: trio.socket.SocketType, interface: Interface) -> None:
        membership = socket.inet_aton(self.group) + self.encode_interface(interface)
        receiver.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)

    def set_outgoing_interface(self, sender: trio.socket.SocketType, interface: Interface) -> None:
        sender.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 1)
        sender.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, self.encode_interface(interface))


class _IPv6Multicast:
    """Multicast socket options for IPv6."""

    family, group, bind_host = socket.AF_INET6, IPV6_GROUP, "::"

    def supports(self, interface: Interface) -> bool:
        return bool(interface.ipv6)

    def encode_interface(self, interface: Interface) -> bytes:
        return struct.pack("@I", interface.index)

    def join_group(self, receiver: trio.socket.SocketType, interface: Interface) -> None:
        membership = socket.inet_pton(self.family, self.group) + self.encode_interface(interface)
        receiver.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, membership)

    def set_outgoing_interface(self, sender: trio.socket.SocketType, interface: Interface) -> None:
        sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 1)
        sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, interface.index)


class _MulticastChannel:
    """The sending and receiving sockets of one address family."""

    def __init__(self, protocol: _IPv4Multicast | _IPv6Multicast) -> None:
        self.protocol = protocol
        self._memberships = set[tuple[int, bytes]]()
        self.receiver = trio.socket.socket(protocol.family, socket.SOCK_DGRAM)
        self._sender = trio.socket.socket(protocol.family, socket.SOCK_DGRAM)
        self.receiver.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if sys.platform != "linux":  # on Linux, SO_REUSEADDR suffices and SO_REUSEPORT would split the traffic
            self.receiver.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if protocol.family == socket.AF_INET6:
            self.receiver.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)

    def join_group(self, interface: Interface) -> None:
        """Join the multicast group on an interface, unless this socket already has. Raises OSError."""
        membership = (interface.index, self.protocol.encode_interface(interface))
        if membership not in self._memberships:
            try:
                self.protocol.join_group(self.receiver, interface)
            except OSError as error:
                if error.errno != errno.EADDRINUSE:  # already joined through another address
                    raise
            self._memberships.add(membership)

    async def send(self, datagram: bytes, port: int, interface: Interface) -> str:
        """Send a datagram on an interface. Return an error message, or "" on success."""
        try:
            self.join_group(interface)
            self.protocol.set_outgoing_interface(self._sender, interface)
            await self._sender.sendto(datagram, (self.protocol.group, port))
        except OSError as error:
            return describe_network_error(error)
        return ""

    def close(self) -> None:
        self.receiver.close()
        self._sender.close()


class Beacon:
    """Sends and receives discovery datagrams on a port that all nodes of a machine share.

    A failing interface does not affect the others. `send_errors` holds the errors of the last send, by interface name.
    """

    def __init__(self, channels: Sequence[_MulticastChannel], port: int) -> None:
        """Take ownership of bound channels."""
        self._channels = channels
        self._port = port
        self.send_errors: dict[str, str] = {}

    @classmethod
    async def open(cls, port: int = BEACON_PORT) -> Beacon:
        """Bind the port for every available address family. Raises OSError if all of them fail."""
        channels = list[_MulticastChannel]()
        last_error = OSError(errno.EAFNOSUPPORT, "no network")
        for protocol in (_IPv4Multicast(), _IPv6Multicast()):
            try:
                channel = _MulticastChannel(protocol)
            except OSError as error:
                last_error = error
                continue
            try:
                await channel.receiver.bind((protocol.bind_host, port))
            except OSError as error:
                channel.close()
                last_error = error
                continue
            channels.append(channel)
        if not channels:
            raise last_error
        return cls(channels, port)

    async def send(self, datagram: bytes, interfaces: Sequence[Interface]) -> None:
        """Send a datagram on each interface, joining the multicast group there if needed."""
        self.send_errors = {}
        for interface in interfaces:
            errors = [
                await channel.send(datagram, self._port, interface)
                for channel in self._channels
                if channel.protocol.supports(interface)
            ]
            if not errors:
                self.send_errors[interface.name] = "interface has no address"
            elif all(errors):  # One address family that works is enough.
                self.send_errors[interface.name] = errors[0]

    async def listen(self, on_datagram: Callable[[bytes], None]) -> None:
        """Pass every received datagram, unauthenticated, to `on_datagram` until canceled."""
        async with trio.open_nursery() as nursery:
            for channel in self._channels:
                nursery.start_soon(_receive_loop, channel.receiver, on_datagram)

    def close(self) -> None:
        for channel in self._channels:
            channel.close()


async def _receive_loop(receiver: trio.socket.SocketType, on_datagram: Callable[[bytes], None]) -> None:
    """Pass on received datagrams, at most MAX_DATAGRAMS_PER_SECOND in each one-second window."""
    window_start = trio.current_time()
    n_in_window = 0
    while True:
        try:
            datagram, _ = await receiver.recvfrom(MAX_BEACON_BYTES + 1)
        except OSError:
            await trio.sleep(1.0)  # the network is temporarily down
            continue
        on_datagram(datagram)
        n_in_window += 1
        now = trio.current_time()
        if now - window_start >= 1.0:
            window_start = now
            n_in_window = 0
        elif n_in_window >= MAX_DATAGRAMS_PER_SECOND:
            await trio.sleep(window_start + 1.0 - now)


ECHO_TIMEOUT_SECONDS = 1.0


async def check_multicast_echo(interfaces: list[Interface], beacon: Beacon) -> dict[str, str]:
    """Check that this machine receives its own multicast. Return an error message, or "", by interface name."""
    probe_key = os.urandom(32)
    errors = dict[str, str]()
    awaiting_echo = {interface.name for interface in interfaces}

    def stop_if_complete(scope: trio.CancelScope) -> None:
        """Stop listening once every interface has either echoed the datagram or failed to send it."""
        if all(name in errors for name in awaiting_echo):
            scope.cancel()

    def on_datagram(scope: trio.CancelScope, datagram: bytes) -> None:
        try:
            interface_name = decode_beacon(probe_key, datagram, time_ns() / 1e9)
        except ValueError:
            return  # another sender's datagram
        awaiting_echo.discard(interface_name)
        stop_if_complete(scope)

    with trio.move_on_after(ECHO_TIMEOUT_SECONDS):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(beacon.listen, partial(on_datagram, nursery.cancel_scope))
            for interface in interfaces:
                probe = encode_beacon(probe_key, interface.name, time_ns() / 1e9)
                await beacon.send(probe, [interface])
                errors |= beacon.send_errors
            stop_if_complete(nursery.cancel_scope)  # If the last sends failed, no further echo will arrive.
    for name in awaiting_echo:
        errors.setdefault(name, "no echo")
    return {interface.name: errors.get(interface.name, "") for interface in interfaces}
