"""The echo of a beacon: whether what this machine says on an interface is heard there, by itself at least.

The beacon: datagrams to a multicast group on each interface, and those that others send there.

One hop, over IPv4 and IPv6. What is in them is the business of `core.beacons`. Interfaces come and go, and some take no
datagrams: the rest goes on, and `faults` says why. Several nodes of one machine share the port.
"""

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
GROUP_4, GROUP_6 = "239.255.69.88", "ff02::4558"  # of this site, and of this link
HEARD_MAX = 100
"""So many datagrams are looked at in a second; what a flood brings beyond that, the system drops."""


class _Four:
    """How IPv4 does it."""

    family, group, bound_to = socket.AF_INET, GROUP_4, GROUP_4

    def reaches(self, interface: Interface) -> bool:
        return bool(interface.ipv4)

    def place(self, interface: Interface) -> bytes:
        return socket.inet_aton(interface.ipv4[0])

    def join(self, hearing: trio.socket.SocketType, interface: Interface) -> None:
        wanted = socket.inet_aton(self.group) + self.place(interface)
        hearing.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, wanted)

    def aim(self, sending: trio.socket.SocketType, interface: Interface) -> None:
        sending.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 1)
        sending.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, self.place(interface))


class _Six:
    """How IPv6 does it."""

    family, group, bound_to = socket.AF_INET6, GROUP_6, "::"

    def reaches(self, interface: Interface) -> bool:
        return bool(interface.ipv6)

    def place(self, interface: Interface) -> bytes:
        return struct.pack("@I", interface.index)

    def join(self, hearing: trio.socket.SocketType, interface: Interface) -> None:
        wanted = socket.inet_pton(self.family, self.group) + self.place(interface)
        hearing.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, wanted)

    def aim(self, sending: trio.socket.SocketType, interface: Interface) -> None:
        sending.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 1)
        sending.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, interface.index)


class _Way:
    """The two sockets of a family."""

    def __init__(self, rules: _Four | _Six) -> None:
        self.rules, self._joined = rules, set[tuple[int, bytes]]()
        self.hearing = trio.socket.socket(rules.family, socket.SOCK_DGRAM)
        self._sending = trio.socket.socket(rules.family, socket.SOCK_DGRAM)
        self.hearing.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if sys.platform != "linux":  # there the first option is enough, and this one would split what comes
            self.hearing.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if rules.family == socket.AF_INET6:
            self.hearing.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)

    def join(self, interface: Interface) -> None:
        place = (interface.index, self.rules.place(interface))
        if place not in self._joined:
            try:
                self.rules.join(self.hearing, interface)
            except OSError as error:
                if error.errno != errno.EADDRINUSE:  # it is joined already, by another address
                    raise
            self._joined.add(place)

    async def say(self, datagram: bytes, port: int, interface: Interface) -> str:
        """Why it could not be said there; empty: it was."""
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
    """See the module. `faults`: why the last datagram was not sent, by the name of the interface."""

    def __init__(self, ways: Sequence[_Way], port: int) -> None:
        """Take over open sockets."""
        self._ways, self._port = ways, port
        self.faults: dict[str, str] = {}

    @classmethod
    async def open(cls, port: int = PORT) -> "Beacon":
        """Take the port for each family that this machine has. Raises OSError: for none."""
        ways, fault = list[_Way](), OSError(errno.EAFNOSUPPORT, "no network")
        for rules in (_Four(), _Six()):
            try:
                way = _Way(rules)
            except OSError as error:
                fault = error
                continue
            try:
                await way.hearing.bind((rules.bound_to, port))
            except OSError as error:
                way.close()
                fault = error
                continue
            ways.append(way)
        if not ways:
            raise fault
        return cls(ways, port)

    async def send(self, datagram: bytes, on: Sequence[Interface]) -> None:
        """Say it on these interfaces, and listen there from now on."""
        self.faults = {}
        for interface in on:
            told = [
                await way.say(datagram, self._port, interface) for way in self._ways if way.rules.reaches(interface)
            ]
            if all(told):
                self.faults[interface.name] = next(iter(told), "it has no address")

    async def listen(self, take: Callable[[bytes], None]) -> None:
        """Give out what comes, from whomever, until cancelled."""
        async with trio.open_nursery() as nursery:
            for way in self._ways:
                nursery.start_soon(_listen, way.hearing, take)

    def close(self) -> None:
        """Let go of the port."""
        for way in self._ways:
            way.close()


async def _listen(hearing: trio.socket.SocketType, take: Callable[[bytes], None]) -> None:
    began, count = trio.current_time(), 0
    while True:
        try:
            datagram, _ = await hearing.recvfrom(LIMIT_BYTES + 1)
        except OSError:
            await trio.sleep(1.0)  # the network is gone just now
            continue
        take(datagram)
        count += 1
        if (now := trio.current_time()) - began >= 1.0:
            began, count = now, 0
        elif count >= HEARD_MAX:
            await trio.sleep(began + 1.0 - now)


ECHO_SECONDS = 1.0


async def echo_faults(on: list[Interface], beacon: Beacon) -> dict[str, str]:
    """Why nothing is heard on an interface, by its name; empty where something is."""
    key, faults, missing = os.urandom(32), dict[str, str](), {each.name for each in on}

    def take(scope: trio.CancelScope, datagram: bytes) -> None:
        try:
            missing.discard(opened(key, datagram, time_ns() / 1e9))
        except ValueError:
            return  # somebody else's
        if not missing - faults.keys():
            scope.cancel()

    with trio.move_on_after(ECHO_SECONDS):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(beacon.listen, partial(take, nursery.cancel_scope))
            for each in on:
                await beacon.send(seal(key, each.name, time_ns() / 1e9), [each])
                faults |= beacon.faults
            if not missing - faults.keys():
                nursery.cancel_scope.cancel()
    return {each.name: faults.get(each.name, "not heard" if each.name in missing else "") for each in on}
