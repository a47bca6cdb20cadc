"""Whose turn it is to ask the hub, and from whom a file is taken: every rule as a row, and the law that one goes."""

from itertools import combinations

import pytest

from exo_cli.engine.core.protocol.model_sharing import PEER_STALL_SECONDS, DownloadCoordinator, PeerInventory

NOTHING, WAITS, FETCHES = (PeerInventory(doing, {}) for doing in ("nothing", "waiting", "fetching"))


@pytest.mark.parametrize(
    ("offers", "asked_by", "is_ours"),
    [
        ({}, [], True),
        ({"a": NOTHING, "z": NOTHING}, [], True),
        ({"a": WAITS}, [], False),
        ({"z": WAITS}, [], True),
        ({"a": FETCHES}, [], False),
        ({"z": FETCHES}, [], False),
        ({"a": NOTHING}, ["a"], False),
        ({"z": NOTHING}, ["z"], True),
        ({"z": WAITS, "a": FETCHES}, [], False),
    ],
)
def test_whose_turn_it_is(offers, asked_by, is_ours):
    others = DownloadCoordinator("m", 0.0, is_offline=False)
    others.record_request("a")
    others.begin_round()
    for node_id in asked_by:
        others.record_request(node_id)
    others.update_inventories(offers, 1.0)
    assert others.should_fetch_from_hub(1.0) is is_ours


@pytest.mark.parametrize("doing", ["waiting", "fetching"])
@pytest.mark.parametrize(
    ("wants", "lacking", "is_ours"),
    [("ab", "c", True), ("ab", "bc", False), (None, "c", False), ("ab", "", False), ("", "c", True)],
)
def test_who_needs_other_files_is_in_nobody_s_way(doing, wants, lacking, is_ours):
    others = DownloadCoordinator("m", 0.0, is_offline=False)
    others.update_inventories({"a": PeerInventory(doing, {}, None if wants is None else frozenset(wants))}, 0.0)
    assert others.should_fetch_from_hub(0.0, lacking) is is_ours


@pytest.mark.parametrize(
    ("offer", "seconds"), [(FETCHES, PEER_STALL_SECONDS), (WAITS, 2 * PEER_STALL_SECONDS)], ids=["fetches", "waits"]
)
def test_who_gets_no_further_is_not_waited_for(offer, seconds):
    others = DownloadCoordinator("m", 0.0, is_offline=False)
    others.update_inventories({"a": offer}, 0.0)
    others.update_inventories({"a": offer}, seconds - 1)
    assert not others.should_fetch_from_hub(seconds - 1)
    others.update_inventories({"a": PeerInventory(offer.status, {"f": 1})}, seconds)
    assert not others.should_fetch_from_hub(seconds + 1), "it has moved"
    others.update_inventories({"a": PeerInventory(offer.status, {"f": 1})}, 2 * seconds)
    assert others.should_fetch_from_hub(2 * seconds)


def test_who_is_offline_leaves_the_hub_to_others_and_gives_them_time_to_begin():
    others = DownloadCoordinator("a", 0.0, is_offline=True)
    assert others.status == "nothing"
    for now, offer, is_ours in ((0, NOTHING, False), (4, WAITS, False), (8, NOTHING, False), (9, NOTHING, True)):
        others.update_inventories({"b": offer}, now)
        assert others.should_fetch_from_hub(now) is is_ours


def test_a_file_is_taken_from_who_has_most_and_not_for_ever_from_who_fails():
    others = DownloadCoordinator("m", 0.0, is_offline=False)
    others.update_inventories(
        {"a": PeerInventory("nothing", {"f": 10, "g": 5}), "b": PeerInventory("fetching", {"f": 7}), "c": NOTHING}, 0.0
    )
    assert [others.select_source("f", here) for here in (0, 9, 10)] == [("a", 10), ("a", 10), None]
    others.record_failure("a", "f")
    assert others.select_source("f", 0) == ("a", 10)
    others.record_failure("a", "f")
    assert [others.select_source("f", here) for here in (0, 7)] == [("b", 7), None]
    assert others.select_source("g", 0) == ("a", 5)


def test_nodes_that_ask_the_same_are_spread_over_who_can_give():
    offers = {node_id: PeerInventory("nothing", {"f": 1}) for node_id in "abcd"}
    chosen = set()
    for number in range(40):
        others = DownloadCoordinator(f"n-{number}", 0.0, is_offline=False)
        others.update_inventories(offers, 0.0)
        chosen.add(others.select_source("f", 0)[0])
    assert chosen == set("abcd")


class Asking:
    """A node in its first round: it asks one after another, and decides when all have answered."""

    def __init__(self, node_id):
        self.others, self.node_id, self.told = None, node_id, {}

    def ask(self, other):
        if self.others is None:
            self.others = DownloadCoordinator(self.node_id, 0.0, is_offline=False)
            self.others.begin_round()
        if other.others:
            other.others.record_request(self.node_id)
        self.told[other.node_id] = PeerInventory(other.others.status if other.others else "nothing", {})

    def decide(self):
        self.others.update_inventories(self.told, 0.0)
        if self.others.should_fetch_from_hub(0.0):
            self.others.status = "fetching"


def test_of_nodes_that_begin_together_never_two_ask_the_hub():
    """All orders in which three nodes can put their questions and decide."""
    places = set(range(9))
    orders = [
        [0 if at in first else 1 if at in second else 2 for at in places]
        for first in combinations(places, 3)
        for second in combinations(places - set(first), 3)
    ]
    assert len(orders) == 1680
    for order in orders:
        nodes = [Asking(node_id) for node_id in "abc"]
        left = {number: [node for node in nodes if node is not nodes[number]] for number in range(3)}
        for number in order:
            if left[number]:
                nodes[number].ask(left[number].pop())
            else:
                nodes[number].decide()
        assert sum(node.others.status == "fetching" for node in nodes) <= 1, order
