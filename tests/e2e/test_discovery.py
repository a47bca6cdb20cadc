"""Nodes that find each other without being told: by what they remember, and by their beacons. On this machine alone."""

import json
from time import time_ns

import pytest
import trio

from exo_cli.engine.core.protocol.beacon import MAX_CLOCK_SKEW_SECONDS, derive_beacon_key, encode_beacon
from exo_cli.engine.net.interfaces import list_interfaces
from exo_cli.engine.net.multicast import Beacon
from exo_cli.engine.system.cluster_files import generate_secret, write_secret
from exo_cli.engine.system.known_peers import peers_file
from tests.e2e.cluster import free_port, wait_until


def with_secret(home, secret):
    write_secret(home.paths.secret, secret)
    return home


def is_one_cluster(*homes):
    return (
        all(len(home.nodes()) == len(homes) for home in homes)
        and len({home.show()["master_address"] for home in homes}) == 1
    )


def call(*datagrams):
    """Send datagrams as a node of this machine does."""

    async def main():
        beacon = await Beacon.open()
        for each in datagrams:
            await beacon.send(each, [each for each in list_interfaces() if each.is_loopback])
        beacon.close()

    trio.run(main)


@pytest.mark.long
def test_two_with_one_secret_find_each_other_and_what_is_forged_changes_nothing(new_home):
    secret, homes = generate_secret(), [new_home(), new_home()]
    first, second = (with_secret(home, secret) for home in homes)
    stranger = with_secret(new_home(), generate_secret())
    for home in (first, stranger, second):
        home.start()
    wait_until(lambda: is_one_cluster(first, second), "one cluster", 20)
    assert is_one_cluster(stranger)
    before = first.show()
    now = time_ns() / 1e9
    key, address = derive_beacon_key(secret), f"127.0.0.1:{free_port()}"
    old = encode_beacon(key, f"b-old {address}", now - 2 * MAX_CLOCK_SKEW_SECONDS)
    forged = encode_beacon(derive_beacon_key(generate_secret()), f"b-x {address}", now)
    call(old, forged, b"garbage", encode_beacon(key, "no address", now))
    dropped = wait_until(
        lambda: (seen := first.call("status")["item"]["dropped"]).get("beacon_malformed", 0) >= 2 and seen, "drops"
    )
    assert {"beacon_old", "beacon_other_cluster"} <= dropped.keys()
    assert first.show()["beacon"] == before["beacon"]
    assert address not in json.dumps(first.show())


@pytest.mark.long
def test_without_a_secret_or_with_no_beacon_they_stay_apart(new_home):
    secret = generate_secret()
    homes = [new_home(), with_secret(new_home(), secret), with_secret(new_home(), secret)]
    homes[0].start()
    homes[1].start("--no-beacon")
    homes[2].start()
    assert [home.show()["beacon"]["off"] for home in homes] == ["this node has no secret", "--no-beacon", ""]
    wait_until(lambda: "no other node is there" in homes[2].node.err, "a word about being alone", 15)
    assert homes[2].node.err.count("no other node is there") == 1
    assert "no beacon: --no-beacon" in homes[1].show()["alone"]
    assert homes[0].show()["alone"] is None
    assert all(is_one_cluster(home) for home in homes)


@pytest.mark.long
def test_two_that_had_lost_each_other_are_one_cluster_after_a_restart(new_home):
    """Each of them was master alone when it was stopped, and its log knows nobody else."""
    first, second = new_home(), new_home()
    first.start()
    second.start(peer=first)
    wait_until(lambda: is_one_cluster(first, second), "one cluster")
    second.stop()
    wait_until(lambda: len(first.nodes()) == 1, "a master that has lost the other node", 20)
    wait_until(lambda: second.address in peers_file(first.paths).read_text(), "an address on disk")
    first.stop()
    second.start()
    wait_until(lambda: len(second.nodes()) == 1, "the other one, alone", 30)
    second.stop()
    first.start()
    second.start()
    wait_until(lambda: is_one_cluster(first, second), "one cluster again", 20)


@pytest.mark.long
def test_a_damaged_memory_is_a_warning(new_home):
    home = new_home()
    peers_file(home.paths).parent.mkdir(parents=True)
    peers_file(home.paths).write_text("{")
    home.start()
    wait_until(lambda: "holds no addresses of nodes" in home.node.err, "a warning")
    wait_until(lambda: peers_file(home.paths).read_text() != "{", "another file")
