"""Address changes and log repair in a simulated cluster without random faults."""

from contextlib import nullcontext

import pytest

from exo_cli.engine.core.consensus.terms import N_NONCES
from exo_cli.engine.core.protocol.commands import PromoteNode
from exo_cli.engine.core.protocol.messages import Vote
from exo_cli.engine.core.scheduler.runner_reconciler import Reconciler
from tests.sim.invariants import check_all, check_no_stale_state
from tests.sim.links import Links
from tests.sim.node import SimNode
from tests.sim.scenario import make_world
from tests.sim.test_placements import Cluster
from tests.sim.workload import Clients
from tests.sim.world import InvariantViolationError
from tests.support.builders import make_card, make_place_command

pytestmark = pytest.mark.long


def start_cluster(n_nodes):
    """Start a cluster, with n0 as master, that serves one model split over all nodes."""
    world = make_world(1, n_nodes=n_nodes)
    for node in world.nodes.values():
        node.start()
    world.run(6.0)
    clients = Clients(world)
    clients.send(make_place_command(make_card("good"), min_nodes=n_nodes))
    world.run(20.0)
    return world, clients


@pytest.mark.parametrize(("n_nodes", "movers"), [(2, "n0"), (2, "n1"), (3, "n0"), (3, "n2"), (3, "n0 n1 n2")])
def test_address_change_keeps_the_instance_and_restarts_its_ring(n_nodes, movers):
    world, clients = start_cluster(n_nodes)
    before = world.nodes["n0"].replica.state.copy()
    for name in movers.split():
        world.nodes[name].change_address(f"new-{name}:7101")
    if len(movers.split()) == n_nodes:  # otherwise no multicast is needed
        for node in world.nodes.values():
            node.discover_moved_peers()
    world.run(45.0)
    check_all(world, clients)
    after = world.nodes["n0"].replica.state
    assert after.instances == before.instances
    assert [after.runners[key].attempt > runner.attempt for key, runner in before.runners.items()] == [True] * n_nodes


@pytest.mark.parametrize("n_nodes", [3, 4])
def test_moves_are_not_reported_as_a_duplicate_id(n_nodes):
    world, clients = start_cluster(n_nodes)
    *_, mover = world.nodes.values()
    for number in range(3):
        mover.kill()
        mover.change_address(f"moved{number}:7101")
        mover.start()
        world.trace.clear()
        world.run(world.now + 2)
        journal_kinds = {parts[1] for _, _, parts in world.trace if parts[0] == "journal"}
        assert "peer failed" in journal_kinds, "its first Hello is rejected"
        assert "hello refused" not in journal_kinds
        world.run(world.now + 30)
    check_all(world, clients)


def test_strict_cluster_elects_a_master_after_every_node_reboots_at_a_new_address():
    world = make_world(1, n_nodes=3)
    for node in world.nodes.values():
        node.facts = node.facts.model_copy(update={"founds_strict": True})
        node.start()
    world.run(20.0)
    for node in world.nodes.values():
        node.kill()
        node.change_address(f"new-{node.name}:7101")
    for node in world.nodes.values():
        node.start()
    world.run(60.0)
    check_all(world, Clients(world))


def test_strict_cluster_elects_a_master_with_the_vote_of_a_lost_node():
    world = make_world(1, n_nodes=3)
    for node in world.nodes.values():
        node.facts = node.facts.model_copy(update={"founds_strict": True})
        node.start()
    master, second, first = world.nodes.values()
    world.run(20.0)
    first.kill()
    world.run(28.0)
    second.kill()  # The master still logs the first loss, but can no longer replace the voter.
    world.run(60.0)
    assert (master.replica.is_master, "n2" in master.replica.state.nodes) == (False, False)
    first.start()
    world.run(90.0)
    assert (master.replica.is_master, set(master.replica.state.nodes)) == (True, {"n0", "n2"})


def test_node_that_returns_many_terms_ahead_costs_one_election():
    world = make_world(1, n_nodes=2)
    master, follower = world.nodes.values()
    master.start()
    follower.start()
    world.run(20.0)
    term = master.replica.state.term
    follower.replica.election.last_vote = Vote(
        term=term + 60 * N_NONCES, candidate=follower.name
    )  # It failed 60 campaigns.
    world.run(world.now + 30)
    assert master.replica.state.term == follower.replica.state.term == term + 61 * N_NONCES
    check_all(world, Clients(world))


def test_node_that_takes_a_dead_nodes_address_stays_reachable():
    world, _ = start_cluster(4)
    master, dead, heir, _ = world.nodes.values()
    dead.kill()
    dead.change_address("unplugged:7101")
    heir.kill()
    heir.change_address("n1:7101")
    heir.start()
    world.run(45.0)
    assert set(master.replica.state.nodes) == {"n0", "n2", "n3"}
    assert master.replica.membership.is_alive("n2", master.now().seconds)


def test_node_rejoins_a_master_that_took_its_address_while_it_was_off():
    cluster = Cluster(3)
    Links(cluster.world)
    cluster.run(5)
    master, _, absent = cluster.nodes
    absent.kill()
    absent.change_address("moved:7101")
    master.change_address("n2:7101")
    cluster.run(3)
    absent.start()
    cluster.run(15)
    check_all(cluster.world, Clients(cluster.world))


def test_losing_side_of_a_partition_keeps_the_shared_history():
    world, clients = start_cluster(3)
    loser = world.nodes["n0"]
    shared_lines = list(loser.disk.lines)
    world.partitions = {pair for peer in ("n1", "n2") for pair in (("n0", peer), (peer, "n0"))}
    world.run(40.0)
    divergent_line = loser.disk.lines[-1]
    world.partitions.clear()
    world.run(80.0)
    check_all(world, clients)
    assert divergent_line not in loser.disk.lines
    assert loser.disk.lines[: len(shared_lines)] == shared_lines


@pytest.mark.parametrize("crash_seconds", [1, 14])
@pytest.mark.parametrize("reports_again", [True, False])
def test_runner_restarted_under_a_lone_master_is_reported_again(monkeypatch, crash_seconds, reports_again):
    """The node hears nothing and elects itself, while its peer keeps it as a member."""
    world = make_world(1, n_nodes=2)
    for node in world.nodes.values():
        node.start()
    world.run(6.0)
    clients, executor = Clients(world), world.nodes["n1"].executor
    clients.send(make_place_command(make_card("good"), nodes=("n1",)))
    world.run(20.0)
    world.partitions = {("n0", "n1")}
    world.run(20.0 + crash_seconds)
    executor.crash(*executor.processes.values())
    world.run(38.0)
    world.partitions.clear()
    if not reports_again:
        monkeypatch.setattr(Reconciler, "list_differences", lambda *_: [])
    world.run(60.0)
    with nullcontext() if reports_again else pytest.raises(InvariantViolationError, match="is Ready, but the state"):
        check_no_stale_state(world)
    if reports_again:
        check_all(world, clients)


@pytest.mark.parametrize("reports_missing", [True, False])
def test_runner_that_started_under_a_lone_master_is_reported(monkeypatch, reports_missing):
    """The node hears nothing after a placement, and its runner is up only once the node has elected itself."""
    world = make_world(1, n_nodes=2)
    for node in world.nodes.values():
        node.start()
    world.run(6.0)
    clients, executor = Clients(world), world.nodes["n1"].executor
    report_after = executor._report_status_after

    def start_slowly(seconds, process, status, **fields):
        if status == "Idle":
            world.partitions = {("n0", "n1")}
        report_after(13 if status == "Idle" else seconds, process, status, **fields)

    monkeypatch.setattr(executor, "_report_status_after", start_slowly)
    clients.send(make_place_command(make_card("good"), nodes=("n1",)))
    world.run(24.0)
    world.partitions.clear()
    if not reports_missing:
        monkeypatch.setattr(Reconciler, "list_differences", lambda *_: [])
    world.run(50.0)
    with nullcontext() if reports_missing else pytest.raises(InvariantViolationError, match="but the state has None"):
        check_no_stale_state(world)
    if reports_missing:
        check_all(world, clients)


def test_master_is_elected_when_the_newest_log_is_on_a_sole_member_that_waits_for_its_seed():
    cluster = Cluster(3)
    cluster.run(15)
    old_master, survivor, _ = cluster.nodes
    for node in cluster.nodes[::2]:
        node.kill()
    cluster.run(25)
    assert survivor.replica.state.is_sole_member(survivor.name)
    survivor.kill()
    for node in (old_master, survivor):
        node.start()
    cluster.run(20)
    assert [node.replica.is_member for node in (old_master, survivor)] == [True, True]
    assert old_master.replica.state.master == survivor.replica.state.master


@pytest.mark.parametrize("n_newcomers", [1, 2], ids=["the newcomer loses", "the newcomer wins"])
@pytest.mark.parametrize("first_master", ["n0", "n1"])
def test_partition_heals_although_one_master_joined_during_it(first_master, n_newcomers):
    """That master has no address on the other side, because those nodes were lost before it joined."""
    cluster = Cluster(3)
    world = cluster.world
    cluster.isolate("n2")
    for name in ("n3", "n4")[:n_newcomers]:
        world.nodes[name] = SimNode(world, name, ("n2:7101",))
        world.partitions |= {pair for other in ("n0", "n1") for pair in ((name, other), (other, name))}
        world.nodes[name].start()
    cluster.run(8)
    cluster.submit(PromoteNode(node_id=first_master), via=0)
    cluster.submit(PromoteNode(node_id="n3"), via=2)
    assert [name for name, node in world.nodes.items() if node.replica.is_master] == [first_master, "n3"]
    cluster.settle()
    assert world.nodes["n3"].replica.state.master == (first_master if n_newcomers == 1 else "n3")
