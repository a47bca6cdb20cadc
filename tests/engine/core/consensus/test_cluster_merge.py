"""Two clusters that hear of each other: one is given up where nothing is lost with it, and never another one."""

from itertools import permutations

import pytest

from exo_cli.engine.core.consensus.effects import PeersDiscovered
from exo_cli.engine.core.consensus.identity import MERGE_TIMEOUT_SECONDS
from exo_cli.engine.core.protocol.commands import CordonNode
from exo_cli.engine.core.protocol.messages import GetSnapshot, Hello, Welcome
from tests.engine.core.consensus.scenarios.harness import Actor, Stage
from tests.support.builders import a_node
from tests.support.replica_harness import Node


def a_stage(*lines: str) -> Stage:
    stage = Stage()
    for line in lines:
        stage.do(line)
    return stage


def masters(stage: Stage) -> dict[str, str]:
    """Whom each node follows."""
    return {name: actor.replica.state.master for name, actor in stage.actors.items() if actor.replica}


@pytest.mark.parametrize("order", list(permutations("abc")), ids="".join)
@pytest.mark.parametrize("heard", [("a b c", "b a c", "c a b"), ("a b", "b c", "c"), ("a", "b a", "c b")])
def test_nodes_that_were_started_alone_become_one_cluster_whoever_hears_whom(order, heard):
    stage = a_stage(*(f"start {each}" for each in order), *(f"hear {each}" for each in heard), "tick 40")
    assert len(set(masters(stage).values())) == 1
    assert all(set(actor.replica.state.nodes) == set("abc") for actor in stage.actors.values())


def test_who_has_placed_something_stays_and_the_other_one_comes():
    stage = a_stage("start a", "start b", "place b tiny", "hear a b", "hear b a", "tick 10")
    assert masters(stage) == {"a": "b", "b": "b"}
    assert len(stage.actors["a"].replica.state.instances) == 1


def test_who_places_something_after_it_was_seen_stays_too():
    stage = a_stage("start a", "start b", "hear a", "hear b", "cut b", "hear a b", "tick 2", "place b tiny", "heal b")
    stage.do("tick 20")
    assert masters(stage) == {"a": "b", "b": "b"}


def test_two_that_both_have_something_stay_apart_and_say_what_to_do():
    stage = a_stage("start a", "start b", "place a tiny", "place b tiny", "hear a b", "hear b a")
    told = [line for line in stage.do("tick 20") if "note" in line]
    assert masters(stage) == {"a": "a", "b": "b"}
    assert len(told) == 2
    assert all("start the nodes of one again with --peer" in line for line in told)


def test_nobody_goes_who_does_not_listen_for_others():
    """Without a secret: that one was sent there does not make the other one come."""
    stage = a_stage("start a", "start x a", "start b", "tick 5", "recall b a", "tick 10")
    assert masters(stage) == {"a": "a", "x": "a", "b": "b"}


def test_a_follower_whose_master_is_silent_does_not_go_over_to_others():
    stage = a_stage("start a", "start b a", "tick 5", "start c", "place c tiny", "hear b c", "kill a", "tick 8")
    assert masters(stage)["b"] == "a"


@pytest.mark.parametrize("wanted", ["nothing", "strict", "cordon"])
def test_a_cluster_of_which_somebody_wanted_something_is_not_given_up(wanted):
    other, node = Node("a").start(), Node("b")
    node.replica.context.facts = a_node("b", founds_strict=wanted == "strict" or None)
    node.start()
    if wanted == "cordon":
        node.wish(CordonNode(node_id="b"))
    node.step(PeersDiscovered(("a:7101",)))
    node.tick()
    welcome = Welcome(cluster_id=other.replica.state.cluster_id, master="a", master_address="a:7101", term=1, head=2)
    node.answer(Hello, welcome, other)
    assert node.replica.is_master == (wanted != "nothing")


def test_who_gave_its_cluster_up_for_one_that_is_gone_goes_on_with_it():
    other, node = Node("a").start(), Node("b").start()
    cluster = node.replica.state.cluster_id
    node.step(PeersDiscovered(("a:7101",)))
    node.tick()
    welcome = Welcome(cluster_id=other.replica.state.cluster_id, master="a", master_address="a:7101", term=1, head=2)
    node.answer(Hello, welcome, other)
    assert not node.replica.is_master
    node.answer(GetSnapshot, None, other)
    while node.seconds < MERGE_TIMEOUT_SECONDS:
        node.tick()
        assert not node.replica.is_master
    node.tick(1.0)
    assert node.replica.is_master
    assert node.replica.state.cluster_id == cluster


@pytest.mark.parametrize("joins", ["start b a", "start b a|kill b|start b a"], ids=["once", "again"])
def test_who_takes_the_address_of_a_lost_master_is_not_followed(joins):
    """`--peer` led to the cluster of whoever was there."""
    stage = a_stage("start a", *joins.split("|"), "tick 5", "kill a")
    cluster = stage.actors["b"].replica.state.cluster_id
    stage.actors["a"] = Actor("a", (), node_id="c")
    stage.do("start a")
    stage.do("tick 40")
    assert stage.actors["b"].replica.state.cluster_id == cluster


def test_who_comes_back_by_another_way_is_not_sent_away_either():
    stage = a_stage("start a", "start b a", "start d a", "start e a", "tick 5", "kill a", "tick 40", "kill b")
    home = stage.actors["d"].replica.state.cluster_id
    for line in ("start b", "recall b a d e", "tick 30"):
        stage.do(line)
    stage.actors["a"] = Actor("a", (), node_id="z")
    for line in ("start a", "tick 20", f"kill {masters(stage)['d']}", "tick 30"):
        stage.do(line)
    assert stage.actors["b"].replica.state.cluster_id == home


def test_a_node_that_is_started_anew_goes_where_it_is_sent():
    stage = a_stage("start a", "start b a", "tick 5", "start c", "place c tiny", "tick 2", "kill b")
    stage.actors["b"].seeds = ("c:7101",)
    stage.do("start b")
    stage.do("tick 20")
    assert masters(stage) == {"a": "a", "b": "c", "c": "c"}
