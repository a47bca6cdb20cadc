"""Download coordination: which node fetches from the hub, and which peer serves each file."""

from itertools import combinations

import pytest

from exo_cli.engine.core.protocol.model_sharing import PEER_STALL_SECONDS, DownloadCoordinator, PeerInventory

IDLE, WAITING, FETCHING = (PeerInventory(status, {}) for status in ("nothing", "waiting", "fetching"))


@pytest.mark.parametrize(
    ("inventories", "requesters", "should_fetch"),
    [
        ({}, [], True),
        ({"a": IDLE, "z": IDLE}, [], True),
        ({"a": WAITING}, [], False),
        ({"z": WAITING}, [], True),
        ({"a": FETCHING}, [], False),
        ({"z": FETCHING}, [], False),
        ({"a": IDLE}, ["a"], False),
        ({"z": IDLE}, ["z"], True),
        ({"z": WAITING, "a": FETCHING}, [], False),
    ],
)
def test_hub_fetch_defers_to_fetching_or_lower_id_peer(inventories, requesters, should_fetch):
    coordinator = DownloadCoordinator("m", 0.0, is_offline=False)
    coordinator.record_request("a")
    coordinator.begin_round()
    for node_id in requesters:
        coordinator.record_request(node_id)
    coordinator.update_inventories(inventories, 1.0)
    assert coordinator.should_fetch_from_hub(1.0) is should_fetch


@pytest.mark.parametrize("status", ["waiting", "fetching"])
@pytest.mark.parametrize(
    ("peer_needs", "missing", "should_fetch"),
    [("ab", "c", True), ("ab", "bc", False), (None, "c", False), ("ab", "", False), ("", "c", True)],
)
def test_peer_needing_other_files_does_not_block_fetch(status, peer_needs, missing, should_fetch):
    coordinator = DownloadCoordinator("m", 0.0, is_offline=False)
    coordinator.update_inventories(
        {"a": PeerInventory(status, {}, None if peer_needs is None else frozenset(peer_needs))}, 0.0
    )
    assert coordinator.should_fetch_from_hub(0.0, missing) is should_fetch


@pytest.mark.parametrize(
    ("inventory", "seconds"),
    [(FETCHING, PEER_STALL_SECONDS), (WAITING, 2 * PEER_STALL_SECONDS)],
    ids=["fetches", "waits"],
)
def test_stalled_peer_stops_blocking_fetch(inventory, seconds):
    coordinator = DownloadCoordinator("m", 0.0, is_offline=False)
    coordinator.update_inventories({"a": inventory}, 0.0)
    coordinator.update_inventories({"a": inventory}, seconds - 1)
    assert not coordinator.should_fetch_from_hub(seconds - 1)
    coordinator.update_inventories({"a": PeerInventory(inventory.status, {"f": 1})}, seconds)
    assert not coordinator.should_fetch_from_hub(seconds + 1), "the peer made progress"
    coordinator.update_inventories({"a": PeerInventory(inventory.status, {"f": 1})}, 2 * seconds)
    assert coordinator.should_fetch_from_hub(2 * seconds)


def test_offline_node_gives_peers_a_grace_period():
    coordinator = DownloadCoordinator("a", 0.0, is_offline=True)
    assert coordinator.status == "nothing"
    for now, inventory, should_fetch in (
        (0, IDLE, False),
        (4, WAITING, False),
        (8, IDLE, False),
        (9, IDLE, True),
    ):
        coordinator.update_inventories({"b": inventory}, now)
        assert coordinator.should_fetch_from_hub(now) is should_fetch


def test_source_is_peer_with_most_bytes_until_it_fails_twice():
    coordinator = DownloadCoordinator("m", 0.0, is_offline=False)
    coordinator.update_inventories(
        {"a": PeerInventory("nothing", {"f": 10, "g": 5}), "b": PeerInventory("fetching", {"f": 7}), "c": IDLE}, 0.0
    )
    assert [coordinator.select_source("f", local_bytes) for local_bytes in (0, 9, 10)] == [("a", 10), ("a", 10), None]
    coordinator.record_failure("a", "f")
    assert coordinator.select_source("f", 0) == ("a", 10)
    coordinator.record_failure("a", "f")
    assert [coordinator.select_source("f", local_bytes) for local_bytes in (0, 7)] == [("b", 7), None]
    assert coordinator.select_source("g", 0) == ("a", 5)


def test_downloads_are_spread_across_peers():
    inventories = {node_id: PeerInventory("nothing", {"f": 1}) for node_id in "abcd"}
    sources = set()
    for number in range(40):
        coordinator = DownloadCoordinator(f"n-{number}", 0.0, is_offline=False)
        coordinator.update_inventories(inventories, 0.0)
        sources.add(coordinator.select_source("f", 0)[0])
    assert sources == set("abcd")


class SimulatedNode:
    """A node in its first round: it queries each peer in turn, then decides whether to fetch from the hub."""

    def __init__(self, node_id):
        self.coordinator, self.node_id, self.inventories = None, node_id, {}

    def query(self, peer):
        if self.coordinator is None:
            self.coordinator = DownloadCoordinator(self.node_id, 0.0, is_offline=False)
            self.coordinator.begin_round()
        if peer.coordinator:
            peer.coordinator.record_request(self.node_id)
        self.inventories[peer.node_id] = PeerInventory(peer.coordinator.status if peer.coordinator else "nothing", {})

    def decide(self):
        self.coordinator.update_inventories(self.inventories, 0.0)
        if self.coordinator.should_fetch_from_hub(0.0):
            self.coordinator.status = "fetching"


def test_at_most_one_concurrent_node_fetches_from_hub():
    """Check every interleaving of the queries and decisions of three nodes."""
    slots = set(range(9))
    orders = [
        [0 if slot in first else 1 if slot in second else 2 for slot in slots]
        for first in combinations(slots, 3)
        for second in combinations(slots - set(first), 3)
    ]
    assert len(orders) == 1680
    for order in orders:
        nodes = [SimulatedNode(node_id) for node_id in "abc"]
        unqueried = {number: [node for node in nodes if node is not nodes[number]] for number in range(3)}
        for number in order:
            if unqueried[number]:
                nodes[number].query(unqueried[number].pop())
            else:
                nodes[number].decide()
        assert sum(node.coordinator.status == "fetching" for node in nodes) <= 1, order
