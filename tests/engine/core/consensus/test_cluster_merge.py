"""Clusters that discover each other merge only if one can be abandoned without losing state."""

from itertools import permutations

import pytest

from exo_cli.engine.core.consensus.effects import PeersDiscovered
from exo_cli.engine.core.consensus.identity import MERGE_TIMEOUT_SECONDS
from exo_cli.engine.core.protocol.commands import CordonNode
from exo_cli.engine.core.protocol.messages import GetSnapshot, Hello, Welcome
from tests.engine.core.consensus.scenarios.harness import ScenarioCluster, ScenarioNode
from tests.support.builders import make_node_facts
from tests.support.replica_harness import ReplicaHarness
from tests.support.tiers import sample


def run_commands(*lines: str) -> ScenarioCluster:
    scenario = ScenarioCluster()
    for line in lines:
        scenario.execute(line)
    return scenario


def get_masters(scenario: ScenarioCluster) -> dict[str, str]:
    """Map each running node to the master it follows."""
    return {name: node.replica.state.master for name, node in scenario.nodes.items() if node.replica}


@pytest.mark.parametrize("order", sample(list(permutations("abc")), tuple("cab")), ids="".join)
@pytest.mark.parametrize("discoveries", [("a b c", "b a c", "c a b"), ("a b", "b c", "c"), ("a", "b a", "c b")])
def test_standalone_nodes_merge_in_any_start_and_discovery_order(order, discoveries):
    scenario = run_commands(
        *(f"start {args}" for args in order), *(f"discover {args}" for args in discoveries), "tick 40"
    )
    assert len(set(get_masters(scenario).values())) == 1
    assert all(set(node.replica.state.nodes) == set("abc") for node in scenario.nodes.values())


def test_empty_cluster_joins_cluster_with_instances():
    scenario = run_commands("start a", "start b", "place b tiny", "discover a b", "discover b a", "tick 10")
    assert get_masters(scenario) == {"a": "b", "b": "b"}
    assert len(scenario.nodes["a"].replica.state.instances) == 1


def test_instance_placed_after_discovery_survives_merge():
    scenario = run_commands(
        "start a",
        "start b",
        "discover a",
        "discover b",
        "isolate b",
        "discover a b",
        "tick 2",
        "place b tiny",
        "heal b",
    )
    scenario.execute("tick 20")
    assert get_masters(scenario) == {"a": "b", "b": "b"}


def test_clusters_with_instances_stay_separate_and_log_merge_hint():
    scenario = run_commands("start a", "start b", "place a tiny", "place b tiny", "discover a b", "discover b a")
    journal_lines = [line for line in scenario.execute("tick 20") if "journal" in line]
    assert get_masters(scenario) == {"a": "a", "b": "b"}
    assert len(journal_lines) == 2
    assert all("restart one cluster's nodes with --peer" in line for line in journal_lines)


def test_clusters_do_not_merge_without_discovery():
    """Without a shared secret, knowing a peer's address does not trigger a merge."""
    scenario = run_commands("start a", "start x a", "start b", "tick 5", "restore_peers b a", "tick 10")
    assert get_masters(scenario) == {"a": "a", "x": "a", "b": "b"}


def test_follower_does_not_switch_clusters_when_master_is_down():
    scenario = run_commands(
        "start a", "start b a", "tick 5", "start c", "place c tiny", "discover b c", "kill a", "tick 8"
    )
    assert get_masters(scenario)["b"] == "a"


@pytest.mark.parametrize("setting", ["nothing", "strict", "cordon"])
def test_strict_or_cordoned_cluster_is_not_abandoned(setting):
    peer, node = ReplicaHarness("a").start(), ReplicaHarness("b")
    node.replica.context.facts = make_node_facts("b", founds_strict=setting == "strict" or None)
    node.start()
    if setting == "cordon":
        node.submit(CordonNode(node_id="b"))
    node.step(PeersDiscovered(("a:7101",)))
    node.tick()
    welcome = Welcome(cluster_id=peer.replica.state.cluster_id, master="a", master_address="a:7101", term=1, head=2)
    node.deliver_response(Hello, welcome, peer)
    assert node.replica.is_master == (setting != "nothing")


def test_node_resumes_own_cluster_after_merge_timeout():
    peer, node = ReplicaHarness("a").start(), ReplicaHarness("b").start()
    cluster_id = node.replica.state.cluster_id
    node.step(PeersDiscovered(("a:7101",)))
    node.tick()
    welcome = Welcome(cluster_id=peer.replica.state.cluster_id, master="a", master_address="a:7101", term=1, head=2)
    node.deliver_response(Hello, welcome, peer)
    assert not node.replica.is_master
    node.deliver_response(GetSnapshot, None, peer)
    while node.seconds < MERGE_TIMEOUT_SECONDS:
        node.tick()
        assert not node.replica.is_master
    node.tick(1.0)
    assert node.replica.is_master
    assert node.replica.state.cluster_id == cluster_id


@pytest.mark.parametrize("join_commands", ["start b a", "start b a|kill b|start b a"], ids=["first-start", "restarted"])
def test_follower_ignores_other_cluster_at_lost_master_address(join_commands):
    """Regression: the follower joined whichever cluster answered at its `--peer` address."""
    scenario = run_commands("start a", *join_commands.split("|"), "tick 5", "kill a")
    cluster_id = scenario.nodes["b"].replica.state.cluster_id
    scenario.nodes["a"] = ScenarioNode("a", (), node_id="c")
    scenario.execute("start a")
    scenario.execute("tick 40")
    assert scenario.nodes["b"].replica.state.cluster_id == cluster_id


@pytest.mark.long
def test_node_rejoined_via_saved_peers_ignores_other_cluster_at_seed_address():
    scenario = run_commands("start a", "start b a", "start d a", "start e a", "tick 5", "kill a", "tick 40", "kill b")
    cluster_id = scenario.nodes["d"].replica.state.cluster_id
    for line in ("start b", "restore_peers b a d e", "tick 30"):
        scenario.execute(line)
    scenario.nodes["a"] = ScenarioNode("a", (), node_id="z")
    for line in ("start a", "tick 20", f"kill {get_masters(scenario)['d']}", "tick 30"):
        scenario.execute(line)
    assert scenario.nodes["b"].replica.state.cluster_id == cluster_id


def test_restarted_node_joins_cluster_of_new_seed():
    scenario = run_commands("start a", "start b a", "tick 5", "start c", "place c tiny", "tick 2", "kill b")
    scenario.nodes["b"].seeds = ("c:7101",)
    scenario.execute("start b")
    scenario.execute("tick 20")
    assert get_masters(scenario) == {"a": "a", "b": "c", "c": "c"}
