"""Whose turn it is to ask the hub, and from whom a file is taken: every rule as a row, and the law that one goes."""

from itertools import combinations

import pytest

from exo_cli.engine.core.protocol.model_sharing import STUCK_SECONDS, Offer, Others

NOTHING, WAITS, FETCHES = (Offer(doing, {}) for doing in ("nothing", "waiting", "fetching"))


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
    others = Others("m", 0.0, is_offline=False)
    others.wanted_by("a")
    others.begin_round()
    for node_id in asked_by:
        others.wanted_by(node_id)
    others.hear(offers, 1.0)
    assert others.is_our_turn(1.0) is is_ours


@pytest.mark.parametrize("doing", ["waiting", "fetching"])
@pytest.mark.parametrize(
    ("wants", "lacking", "is_ours"),
    [("ab", "c", True), ("ab", "bc", False), (None, "c", False), ("ab", "", False), ("", "c", True)],
)
def test_who_needs_other_files_is_in_nobody_s_way(doing, wants, lacking, is_ours):
    others = Others("m", 0.0, is_offline=False)
    others.hear({"a": Offer(doing, {}, None if wants is None else frozenset(wants))}, 0.0)
    assert others.is_our_turn(0.0, lacking) is is_ours


@pytest.mark.parametrize(
    ("offer", "seconds"), [(FETCHES, STUCK_SECONDS), (WAITS, 2 * STUCK_SECONDS)], ids=["fetches", "waits"]
)
def test_who_gets_no_further_is_not_waited_for(offer, seconds):
    others = Others("m", 0.0, is_offline=False)
    others.hear({"a": offer}, 0.0)
    others.hear({"a": offer}, seconds - 1)
    assert not others.is_our_turn(seconds - 1)
    others.hear({"a": Offer(offer.doing, {"f": 1})}, seconds)
    assert not others.is_our_turn(seconds + 1), "it has moved"
    others.hear({"a": Offer(offer.doing, {"f": 1})}, 2 * seconds)
    assert others.is_our_turn(2 * seconds)


def test_who_is_offline_leaves_the_hub_to_others_and_gives_them_time_to_begin():
    others = Others("a", 0.0, is_offline=True)
    assert others.doing == "nothing"
    for now, offer, is_ours in ((0, NOTHING, False), (4, WAITS, False), (8, NOTHING, False), (9, NOTHING, True)):
        others.hear({"b": offer}, now)
        assert others.is_our_turn(now) is is_ours


def test_a_file_is_taken_from_who_has_most_and_not_for_ever_from_who_fails():
    others = Others("m", 0.0, is_offline=False)
    others.hear({"a": Offer("nothing", {"f": 10, "g": 5}), "b": Offer("fetching", {"f": 7}), "c": NOTHING}, 0.0)
    assert [others.source("f", here) for here in (0, 9, 10)] == [("a", 10), ("a", 10), None]
    others.failed("a", "f")
    assert others.source("f", 0) == ("a", 10)
    others.failed("a", "f")
    assert [others.source("f", here) for here in (0, 7)] == [("b", 7), None]
    assert others.source("g", 0) == ("a", 5)


def test_nodes_that_ask_the_same_are_spread_over_who_can_give():
    offers = {node_id: Offer("nothing", {"f": 1}) for node_id in "abcd"}
    chosen = set()
    for number in range(40):
        others = Others(f"n-{number}", 0.0, is_offline=False)
        others.hear(offers, 0.0)
        chosen.add(others.source("f", 0)[0])
    assert chosen == set("abcd")


class Asking:
    """A node in its first round: it asks one after another, and decides when all have answered."""

    def __init__(self, node_id):
        self.others, self.node_id, self.told = None, node_id, {}

    def ask(self, other):
        if self.others is None:
            self.others = Others(self.node_id, 0.0, is_offline=False)
            self.others.begin_round()
        if other.others:
            other.others.wanted_by(self.node_id)
        self.told[other.node_id] = Offer(other.others.doing if other.others else "nothing", {})

    def decide(self):
        self.others.hear(self.told, 0.0)
        if self.others.is_our_turn(0.0):
            self.others.doing = "fetching"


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
        assert sum(node.others.doing == "fetching" for node in nodes) <= 1, order
