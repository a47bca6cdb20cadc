"""Peer discovery on loopback, through multicast beacons and the known-peers file."""

import json
from time import time_ns

import pytest
import trio

from exo_cli.engine.core.protocol.beacon import MAX_CLOCK_SKEW_SECONDS, derive_beacon_key, encode_beacon
from exo_cli.engine.net.interfaces import list_interfaces
from exo_cli.engine.net.multicast import Beacon
from exo_cli.engine.system.home.cluster_files import generate_secret, write_secret
from tests.e2e.cluster import wait_until
from tests.support.ports import free_port


def install_secret(home, secret):
    write_secret(home.paths.secret, secret)
    return home


def is_one_cluster(*homes):
    return (
        all(len(home.nodes()) == len(homes) for home in homes)
        and len({home.show()["master_address"] for home in homes}) == 1
    )


def send_beacons(*datagrams):
    """Multicast datagrams on the loopback interfaces."""

    async def main():
        beacon = await Beacon.open()
        for datagram in datagrams:
            await beacon.send(datagram, [interface for interface in list_interfaces() if interface.is_loopback])
        beacon.close()

    trio.run(main)


@pytest.mark.long
def test_nodes_sharing_secret_discover_each_other_and_ignore_forged_beacons(new_home):
    secret, homes = generate_secret(), [new_home(), new_home()]
    first, second = (install_secret(home, secret) for home in homes)
    outsider = install_secret(new_home(), generate_secret())
    for home in (first, outsider, second):
        home.start()
    wait_until(lambda: is_one_cluster(first, second), "one cluster")
    assert is_one_cluster(outsider)
    before = first.show()
    now = time_ns() / 1e9
    key, address = derive_beacon_key(secret), f"127.0.0.1:{free_port()}"
    skewed = encode_beacon(key, f"b-late {address}", now - 3 * MAX_CLOCK_SKEW_SECONDS)
    forged = encode_beacon(derive_beacon_key(generate_secret()), f"b-x {address}", now)
    send_beacons(forged, b"garbage", encode_beacon(key, "no address", now))
    dropped = wait_until(
        lambda: (counts := first.call("status")["item"]["dropped"]).get("beacon_malformed", 0) >= 2 and counts, "drops"
    )
    assert "beacon_other_cluster" in dropped
    assert first.show()["beacon"] == before["beacon"]
    assert address not in json.dumps(first.show())
    send_beacons(skewed)
    wait_until(lambda: address in first.show()["beacon"]["peers"], "a peer whose clock is three hours late")


@pytest.mark.long
def test_discovery_is_disabled_without_secret_or_with_no_beacon(new_home):
    secret = generate_secret()
    homes = [new_home(), install_secret(new_home(), secret), install_secret(new_home(), secret)]
    homes[0].start()
    homes[1].start("--no-beacon")
    homes[2].start()
    assert [home.show()["beacon"]["disabled_reason"] for home in homes] == [
        "this node has no cluster secret",
        "--no-beacon",
        "",
    ]
    wait_until(lambda: "no peers found" in homes[2].node.err, "the no-peers warning")
    assert homes[2].node.err.count("no peers found") == 1
    assert "beacon disabled: --no-beacon" in homes[1].show()["isolation_warning"]
    assert homes[0].show()["isolation_warning"] is None
    assert all(is_one_cluster(home) for home in homes)


@pytest.mark.long
def test_separated_nodes_rejoin_through_known_peers_after_restart(new_home):
    """Each node stops as a sole master, so neither node's state lists the other."""
    first, second = new_home(), new_home()
    first.start()
    second.start(peer=first)
    wait_until(lambda: is_one_cluster(first, second), "one cluster")
    second.stop()
    with first.fast_forward():
        wait_until(lambda: len(first.nodes()) == 1, "the second node to time out")
        wait_until(lambda: second.address in first.paths.peers.read_text(), "an address on disk")
    first.stop()
    second.start()
    with second.fast_forward():
        wait_until(lambda: len(second.nodes()) == 1, "the first node to time out")
    second.stop()
    first.start()
    second.start()
    wait_until(lambda: is_one_cluster(first, second), "one cluster again")


@pytest.mark.long
def test_corrupt_peers_file_is_rewritten_with_warning(new_home):
    home = new_home()
    home.paths.peers.parent.mkdir(parents=True)
    home.paths.peers.write_text("{")
    home.start()
    wait_until(lambda: "is not a valid peers file" in home.node.err, "a warning")
    wait_until(lambda: home.paths.peers.read_text() != "{", "the file to be rewritten")


@pytest.mark.slow
def test_node_with_a_lost_peer_survives_the_renaming_of_its_log(new_home):
    """While a peer is lost, the node searches each new record for that peer's departure."""
    first, second = new_home(), new_home()
    first.start()
    second.start(peer=first)
    file = first.paths.peers
    wait_until(lambda: file.exists() and second.address in file.read_text(), "an address on disk")
    moved = first.paths.log.rename(first.paths.log.with_name("moved"))
    second.stop()

    def list_conditions():
        return [fault.get("kind") for fault in first.call("status")["item"]["faults"]]

    with first.fast_forward():
        wait_until(lambda: len(first.nodes()) == 1, "the second node to be lost")
        wait_until(lambda: "log_unwritable" in list_conditions(), "the condition")
        moved.rename(first.paths.log)
        wait_until(lambda: "log_unwritable" not in list_conditions(), "the condition to end")
    first.stop().ok()
