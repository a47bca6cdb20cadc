"""Multicast discovery over real loopback sockets."""

import psutil
import trio

from exo_cli.engine.net.interfaces import is_loopback_address, list_interfaces
from exo_cli.engine.net.multicast import Beacon, check_multicast_echo
from tests.support.ports import free_port


def list_loopback_interfaces():
    return [interface for interface in list_interfaces() if interface.is_loopback]


def test_all_listeners_receive_beacon():
    async def main():
        port = free_port()
        beacons = [await Beacon.open(port) for _ in range(3)]
        received = [trio.Event() for _ in beacons]

        def make_callback(index):
            return lambda datagram: received[index].set() if datagram == b"hello" else None

        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                for index, beacon in enumerate(beacons):
                    nursery.start_soon(beacon.listen, make_callback(index))
                    await beacon.send(b"join", list_loopback_interfaces())
                await beacons[0].send(b"hello", list_loopback_interfaces())
                for event in received:
                    await event.wait()
                nursery.cancel_scope.cancel()
        for beacon in beacons:
            beacon.close()

    trio.run(main)


def test_multicast_echo_check_passes_on_loopback():
    async def main():
        beacon = await Beacon.open(free_port())
        errors = await check_multicast_echo(list_loopback_interfaces(), beacon)
        beacon.close()
        assert list(errors.values()) == [""]

    trio.run(main)


def test_interfaces_are_chosen_by_name_or_address():
    (loopback,) = list_loopback_interfaces()
    assert list_interfaces([loopback.name]) == list_interfaces(["127.0.0.1"]) == [loopback]
    assert list_interfaces(["192.0.2.77"]) == []


def test_interface_list_is_empty_when_permission_is_denied(monkeypatch):

    def deny():
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(psutil, "net_if_stats", deny)
    assert list_interfaces() == []


def test_loopback_addresses_are_detected():
    addresses = ("127.0.0.1:1", "[::1]:1", "localhost:1", "10.0.0.1:1", "desk:1")
    assert [is_loopback_address(address) for address in addresses] == [True, True, True, False, False]
