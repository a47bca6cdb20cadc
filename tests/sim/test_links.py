"""Link probing and ring failover in the simulator."""

from itertools import permutations

import pytest

from exo_cli.engine.core.links import best_address
from exo_cli.engine.core.placement.feasibility import find_broken_links
from exo_cli.engine.core.protocol.commands import CordonNode, UncordonNode
from exo_cli.engine.core.protocol.instance_json import instance_status
from exo_cli.engine.core.protocol.link_json import link_items, link_problem_items
from exo_cli.engine.core.scheduler.link_tracker import ProbeStatus
from exo_cli.engine.core.topology import Edge, Endpoint, address_host
from tests.sim.links import Links
from tests.sim.scenario import FAULTS_SECONDS, enable_placements, make_world, run_faults_then_recovery
from tests.sim.test_placements import Cluster


def start(n_nodes):
    cluster = Cluster(n_nodes)
    links = Links(cluster.world)
    cluster.run(15)
    cluster.place(min_nodes=n_nodes)
    cluster.run(5)
    links.check_converged()
    return cluster, links


def ring_hosts(cluster):
    runners = cluster.nodes[0].replica.state.runners.values()
    return {address_host(runner.ring_endpoint) for runner in runners if runner.status.type == "RunnerReady"}


def problems(cluster):
    return [problem["what"] for problem in link_problem_items(cluster.nodes[0].replica.state)]


@pytest.mark.parametrize("fault", ["pulled", "dropping"])
def test_ring_leaves_a_cut_cable_and_returns(fault):
    cluster, links = start(2)
    links.cable = fault
    cluster.run(15)
    assert ring_hosts(cluster) == {"n0", "n1"}
    assert not cluster.nodes[0].replica.state.failures
    is_reported = "(n0) cannot reach n1 at n1.cable:7101: broken link, using n1:7101" in problems(cluster)
    assert is_reported == (fault == "dropping")
    links.cable = "up"
    cluster.settle()
    assert (ring_hosts(cluster), problems(cluster)) == ({"n0.cable", "n1.cable"}, [])


def test_undocked_laptop_is_not_a_broken_link():
    cluster, links = start(2)
    links.undocked = {"n1"}
    cluster.run(15)
    assert cluster.nodes[0].replica.state.edges["n1 n0 n0.cable:7101"].is_broken
    assert (ring_hosts(cluster), problems(cluster)) == ({"n0", "n1"}, [])


def test_second_subnet_on_a_working_interface_is_not_a_one_way_link():
    cluster, _ = start(2)
    state, alias = cluster.nodes[0].replica.state, Endpoint(address="n1.alias:7101", interface="lan")
    facts = state.nodes["n1"].facts
    facts = facts.model_copy(update={"endpoints": (*facts.endpoints, alias)})
    state.nodes["n1"] = state.nodes["n1"].model_copy(update={"facts": facts})
    state.edges["n0 n1 n1.alias:7101"] = Edge(source="n0", sink="n1", address=alias.address, is_broken=True)
    assert [link["state"] for link in link_items(state) if link["sink"] == "n1"] == ["up", "up", "unreachable"]


def test_one_preference_overrides_speed_in_both_directions():
    cluster, links = start(2)
    links.preferred_hosts = {"n1"}
    cluster.settle()
    assert ring_hosts(cluster) == {"n0", "n1"}


def test_busy_peers_and_brief_outages_log_nothing():
    cluster, links = start(3)
    records, links.probes, links.busy_probability = len(cluster.world.log_lines), 0, 1.0
    cluster.run(30)
    assert 0 < links.probes <= 3 * 30
    for links.cable in ("dropping", "up") * 3:
        cluster.run(3)
    assert (len(cluster.world.log_lines), problems(cluster)) == (records, [])


def test_dead_node_is_not_a_broken_link():
    cluster, _ = start(3)
    cluster.nodes[2].kill()
    cluster.run(9)
    assert problems(cluster) == []


def test_one_way_link_is_reported_until_it_heals():
    cluster, _ = start(3)
    cluster.world.partitions.add(("n1", "n2"))
    cluster.run(10)
    assert problems(cluster) == ["(n1) cannot reach n2 at n2:7101: one-way link"]
    cluster.settle()
    assert problems(cluster) == []


def sever(cluster, first, second):
    cluster.world.partitions |= {(first, second), (second, first)}
    cluster.run(60)


@pytest.mark.long
@pytest.mark.parametrize("pair", [("n0", "n1"), ("n0", "n2"), ("n1", "n2")])
def test_split_moves_off_nodes_that_cannot_reach_each_other(pair):
    cluster = Cluster(3)
    Links(cluster.world)
    cluster.run(15)
    [spare] = [node for node in cluster.nodes if node.name not in pair]
    cluster.submit(CordonNode(node_id=spare.name))
    placement_id = cluster.place(min_nodes=2, context_tokens=256)
    cluster.submit(UncordonNode(node_id=spare.name))
    sever(cluster, *pair)
    state = spare.replica.state
    [moved] = state.instances.values()
    assert (moved.placement_id, moved.context_tokens, len(moved.shards)) == (placement_id, 256, 2)
    assert spare.name in moved.node_ids
    assert instance_status(state, moved)[0] == "ready"
    assert cluster.settle() == [moved]


@pytest.mark.long
@pytest.mark.parametrize("options", [{"min_nodes": 3}, {"min_nodes": 2, "nodes": ["n1", "n2"]}])
def test_split_without_an_alternative_waits_for_its_link(options):
    cluster = Cluster(3)
    Links(cluster.world)
    cluster.run(15)
    instance_id = cluster.place(**options)
    sever(cluster, "n1", "n2")
    assert [instance.instance_id for instance in cluster.settle()] == [instance_id]


def test_link_heals_although_its_bandwidth_test_fails(monkeypatch):
    cluster, links = start(2)
    links.cable = "dropping"
    cluster.run(15)
    monkeypatch.setattr(links, "_probe", lambda *_: ProbeStatus.OK)
    cluster.settle()
    assert (ring_hosts(cluster), problems(cluster)) == ({"n0.cable", "n1.cable"}, [])


@pytest.mark.parametrize("lists_interfaces", [True, False])
def test_new_address_is_usable_before_it_is_measured(monkeypatch, lists_interfaces):
    cluster, links = start(3)
    links.busy_probability = 1.0
    if not lists_interfaces:
        monkeypatch.setattr(links, "_publish_endpoints", lambda _: None)
    cluster.nodes[1].change_address("moved:7101")
    cluster.run(5)
    state = cluster.nodes[0].replica.state
    assert state.edges["n2 n1 n1.cable:7101"].is_broken
    assert (best_address(state, "n2", "n1"), find_broken_links(state, state.nodes)) == ("moved:7101", [])


@pytest.mark.parametrize("laptop", [0, 1])
def test_split_model_returns_when_a_laptop_wakes_elsewhere_without_its_cable(laptop):
    cluster, links = start(2)
    cluster.nodes[laptop].freeze(30)
    links.cable = "pulled"
    cluster.run(30.1)
    cluster.nodes[laptop].change_address("moved:7101")
    cluster.settle()
    assert (ring_hosts(cluster), problems(cluster)) == ({"moved", f"n{1 - laptop}"}, [])


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_links_converge_after_random_faults(seed):
    world = make_world(seed, 2 + seed % 2)
    enable_placements(world)
    links = Links(world)

    def change_cable():
        links.cable = world.rng.choice(["up", "up", "dropping", "pulled"])

    def break_one_link():
        pairs = set(permutations(world.rng.sample(sorted(world.nodes), 2)))
        world.partitions |= pairs
        world.call_later(12, lambda: world.partitions.difference_update(pairs))

    for _ in range(4):
        world.call_later(world.rng.uniform(0, FAULTS_SECONDS), change_cable)
    world.call_later(world.rng.uniform(0, FAULTS_SECONDS - 12), break_one_link)
    run_faults_then_recovery(world)
    links.check_converged()
