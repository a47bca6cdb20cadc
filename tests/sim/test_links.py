"""Link probing and ring failover in the simulator."""

from itertools import permutations

import pytest

from exo_cli.engine.core.links import rank_addresses
from exo_cli.engine.core.placement import choose_plan
from exo_cli.engine.core.placement.connectivity import find_broken_links
from exo_cli.engine.core.protocol.commands import CordonNode, SetKeepAlive, UncordonNode
from exo_cli.engine.core.protocol.instance_json import instance_status
from exo_cli.engine.core.protocol.link_json import link_items, link_problem_items
from exo_cli.engine.core.scheduler.link_tracker import ProbeStatus
from exo_cli.engine.core.topology import Edge, Endpoint, address_host
from tests.sim.links import Links
from tests.sim.scenario import FAULTS_SECONDS, make_world, run_faults_then_recovery
from tests.sim.test_placements import Cluster
from tests.support.builders import make_card, make_place_command

pytestmark = pytest.mark.long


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


def attempts(cluster):
    return [{key: runner.attempt for key, runner in node.replica.state.runners.items()} for node in cluster.nodes]


@pytest.mark.parametrize("without_lease", [(), (0,), (1,), (0, 1)])
def test_router_outage_leaves_a_ring_on_the_cable_alone(without_lease):
    cluster, links = start(2)
    before, term = attempts(cluster), cluster.nodes[0].replica.state.term
    links.is_router_up = False
    for index in without_lease:
        cluster.nodes[index].change_address(f"n{index}.cable:7101")
    for _ in range(30):
        cluster.run(0.5)
        for node, peer in permutations(cluster.nodes):
            assert node.replica.membership.is_alive(peer.name, node.now().seconds)
    [instance_id] = cluster.nodes[0].replica.state.instances
    cluster.submit(SetKeepAlive(instance_id=instance_id, keep_alive_seconds=86400), via=1)
    for node in cluster.nodes:
        assert (node.replica.state.instances[instance_id].keep_alive_seconds, node.replica.state.term) == (86400, term)
    assert attempts(cluster) == before


@pytest.mark.parametrize("restarted", [0, 1])
def test_lost_node_rejoins_over_the_cable(restarted):
    cluster, links = start(2)
    links.is_router_up = False
    cluster.nodes[restarted].kill()
    cluster.run(15)
    cluster.nodes[restarted].start()
    assert len(cluster.settle()) == 1
    assert ring_hosts(cluster) == {"n0.cable", "n1.cable"}


def test_blocked_ring_ports_are_named_until_they_open():
    cluster = Cluster(2)
    links = Links(cluster.world)
    links.cable, links.firewalled = "pulled", {"n1"}
    cluster.run(10)
    reason = "cannot connect to ring port 7110 of n1 (n1): a firewall on n1 probably blocks TCP 7110-7129"
    assert problems(cluster) == [f"(n0) {reason}"]
    assert (
        reason in choose_plan(cluster.nodes[0].replica.state, make_place_command(make_card("good"), min_nodes=2)).reason
    )
    records = len(cluster.world.log_lines)
    cluster.run(25)
    assert len(cluster.world.log_lines) == records
    links.firewalled = set()
    cluster.run(15)
    assert problems(cluster) == []


def test_undocked_laptop_is_not_a_broken_link():
    cluster, links = start(2)
    links.undocked = {"n1"}
    cluster.run(20)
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
    assert links.probes == 0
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
    cluster.run(15)
    assert problems(cluster) == [  # a TCP handshake needs both directions
        "(n1) cannot reach n2 at n2:7101: broken link",
        "(n2) cannot reach n1 at n1:7101: broken link",
    ]
    cluster.settle()
    assert problems(cluster) == []


def sever(cluster, first, second):
    cluster.world.partitions |= {(first, second), (second, first)}
    cluster.run(60)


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
    links.cable = "up"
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
    assert rank_addresses(state, "n2", "n1", state.nodes["n1"].facts.all_addresses)[0] == "moved:7101"
    assert find_broken_links(state, state.nodes) == []


@pytest.mark.parametrize("laptop", [0, 1])
def test_split_model_returns_when_a_laptop_wakes_elsewhere_without_its_cable(laptop):
    cluster, links = start(2)
    cluster.nodes[laptop].freeze(30)
    links.cable = "pulled"
    cluster.run(30.1)
    cluster.nodes[laptop].change_address("moved:7101")
    cluster.settle()
    assert (ring_hosts(cluster), problems(cluster)) == ({"moved", f"n{1 - laptop}"}, [])


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.sweep(2)
def test_links_converge_after_random_faults(seed):
    world = make_world(seed, 2 + seed % 2)
    links = Links(world)

    def break_one_link():
        pairs = set(permutations(world.rng.sample(sorted(world.nodes), 2)))
        world.partitions |= pairs
        world.call_later(12, lambda: world.partitions.difference_update(pairs))

    links.schedule_faults(FAULTS_SECONDS)
    world.call_later(world.rng.uniform(0, FAULTS_SECONDS - 12), break_one_link)
    run_faults_then_recovery(world)
    links.check_converged()
