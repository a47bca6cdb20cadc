"""The beacon on real sockets, on this machine alone."""

import psutil
import trio

from exo_cli.engine.net.interfaces import is_loopback_address, list_interfaces
from exo_cli.engine.net.multicast import Beacon, check_multicast_echo
from tests.e2e.cluster import free_port


def own():
    return [each for each in list_interfaces() if each.is_loopback]


def test_all_who_listen_hear_one_that_calls():
    async def main():
        port = free_port()
        beacons = [await Beacon.open(port) for _ in range(3)]
        heard = [trio.Event() for _ in beacons]

        def hears(place):
            return lambda datagram: heard[place].set() if datagram == b"hello" else None

        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                for place, each in enumerate(beacons):
                    nursery.start_soon(each.listen, hears(place))
                    await each.send(b"I listen", own())
                await beacons[0].send(b"hello", own())
                for event in heard:
                    await event.wait()
                nursery.cancel_scope.cancel()
        for each in beacons:
            each.close()

    trio.run(main)


def test_its_echo_is_heard_where_it_works():
    async def main():
        beacon = await Beacon.open(free_port())
        faults = await check_multicast_echo(own(), beacon)
        beacon.close()
        assert list(faults.values()) == [""]

    trio.run(main)


def test_interfaces_are_chosen_by_name_or_address():
    (loopback,) = own()
    assert list_interfaces([loopback.name]) == list_interfaces(["127.0.0.1"]) == [loopback]
    assert list_interfaces(["192.0.2.77"]) == []


def test_where_interfaces_are_a_secret_there_are_none(monkeypatch):
    """A node goes on without them."""

    def refuse():
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(psutil, "net_if_stats", refuse)
    assert list_interfaces() == []


def test_which_addresses_lead_nowhere_else():
    assert [is_loopback_address(each) for each in ("127.0.0.1:1", "[::1]:1", "localhost:1", "10.0.0.1:1", "desk:1")] == [
        True, True, True, False, False,
    ]  # fmt: skip
