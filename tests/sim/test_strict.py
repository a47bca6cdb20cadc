"""A strict cluster's voters, and its recovery from a lost majority. `n0` starts as the master."""

import pytest

from exo_cli.engine.core.events import By
from exo_cli.engine.core.protocol.commands import CordonNode, DeleteInstance, PromoteNode, ReportNodeLost, Submission
from tests.sim.invariants import check_logs_converged
from tests.sim.test_impairments import logged_types, start
from tests.sim.test_placements import Cluster

pytestmark = pytest.mark.long


def submit(cluster, node, command):
    """Return the command's status, or the reason for its rejection."""
    results, command_id = [], f"x{cluster.world.steps}"
    node.submit(Submission(command_id=command_id, by=By(node=node.name), command=command), results.append)
    while not results:
        run(cluster, 0.5)
    return results[0].refusal.reason if results[0].refusal else results[0].status


def run(cluster, seconds):
    cluster.world.run(cluster.world.now + seconds)


def recover(cluster, node):
    return submit(cluster, node, PromoteNode(node_id=node.name, force=True))


@pytest.mark.parametrize("restarts", [False, True])
def test_voter_that_slept_makes_a_majority_when_the_master_dies(restarts):
    cluster = start(3, is_strict=True)
    desk, lap, mini = cluster.nodes
    lap.freeze(16)
    run(cluster, 15)
    assert ("n1" in desk.replica.state.nodes, len(desk.replica.state.voters)) == (False, 3)
    desk.kill()
    for node in (lap, mini) if restarts else ():
        node.kill()
        node.start()
    run(cluster, 15)
    assert submit(cluster, lap, CordonNode(node_id="n1")) == "committed"


def test_removed_voter_with_the_latest_log_is_elected():
    cluster = start(3, is_strict=True)
    desk, lap, mini = cluster.nodes
    mini.kill()
    cluster.world.partitions = {("n1", "n0")}
    desk.submit(Submission(command_id="x", by=By(node="n0"), command=ReportNodeLost(node_id="n1")), [].append)
    run(cluster, 0.5)
    assert "n1" not in lap.replica.state.nodes
    desk.kill()
    mini.start()
    run(cluster, 10)
    assert lap.replica.is_master


def test_lost_voter_stays_until_it_is_replaced_or_retired():
    cluster = start(4, is_strict=True)
    master = cluster.nodes[0]
    for is_kept in (False, True):
        lost = master.replica.state.voters[1]
        cluster.world.nodes[lost].kill()
        run(cluster, 14)
        assert (len(master.replica.state.voters), lost in master.replica.state.voters) == (3, is_kept)
    assert submit(cluster, master, ReportNodeLost(node_id=lost, reason="retired")) == "committed"
    run(cluster, 2)
    assert master.replica.state.voters == ("n0",)


def test_cluster_that_can_vote_but_not_replicate_waits():
    cluster = start(3, is_strict=True)
    cluster.inject([("n1", "small_mtu"), ("n2", "small_mtu")])
    cluster.nodes[0].kill()
    cluster.nodes[0].start()
    run(cluster, 45)
    assert logged_types(cluster, "TermStarted") == ["TermStarted"]
    [master] = [node for node in cluster.nodes if node.replica.is_master]
    assert "no quorum" in submit(cluster, master, CordonNode(node_id="n1"))


def test_recovery_prevails_over_a_majority_that_returns():
    cluster = start(3, is_strict=True)
    desk, _, mini = cluster.nodes
    assert "lost its majority" in recover(cluster, mini)
    cluster.world.partitions = {pair for name in ("n0", "n1") for pair in ((name, "n2"), ("n2", name))}
    run(cluster, 3)
    assert "still looking" in recover(cluster, mini)
    assert submit(cluster, desk, CordonNode(node_id="n0")) == "committed"
    run(cluster, 10)
    assert recover(cluster, mini) == "committed"
    assert submit(cluster, mini, CordonNode(node_id="n2")) == "committed"
    run(cluster, 12)
    cluster.world.partitions.clear()
    run(cluster, 30)
    check_logs_converged(cluster.world)
    state = desk.replica.state
    assert (state.is_strict, len(state.voters), [*state.cordons], len(state.instances)) == (True, 3, ["n2"], 1)


def test_recovered_side_takes_over_only_the_deletions_of_the_other():
    cluster = Cluster(3, is_strict=True)
    deleted = cluster.place()
    cluster.isolate("n2")
    cluster.submit(DeleteInstance(instance_id=deleted))
    cluster.place()
    cluster.submit(PromoteNode(node_id="n2", force=True), via=2)
    kept = cluster.place("other", via=2)
    cluster.world.partitions.clear()
    cluster.run(35)
    check_logs_converged(cluster.world)
    assert [instance.placement_id for instance in cluster.nodes[0].replica.state.instances.values()] == [kept]


def test_recovery_names_a_survivor_with_a_later_log():
    cluster = start(4, is_strict=True)
    master, voter, behind = (cluster.world.nodes[name] for name in cluster.nodes[0].replica.state.voters)
    [ahead] = [node for node in cluster.nodes if node not in (master, voter, behind)]
    cluster.world.partitions = {("n0", behind.name)}
    assert submit(cluster, master, CordonNode(node_id="n0")) == "committed"
    master.kill()
    voter.kill()
    run(cluster, 12)
    assert recover(cluster, behind) == f"cannot recover: {ahead.name} has a later log"
    assert recover(cluster, ahead) == "committed"
    run(cluster, 5)
    assert [*behind.replica.state.cordons] == ["n0"]


@pytest.mark.parametrize("is_client", [False, True])
def test_old_majority_recovers_from_the_loss_of_a_recovered_master(is_client):
    cluster = start(4, is_strict=True)
    master, voter, recovered = (cluster.world.nodes[name] for name in cluster.nodes[0].replica.state.voters)
    [follower] = [node for node in cluster.nodes if node not in (master, voter, recovered)]
    if is_client:
        follower.replica.context.set_facts(
            follower.replica.facts.model_copy(update={"is_client": True, "votes": False})
        )
    cuts = {(old.name, new.name) for old in (master, voter) for new in (recovered, follower)}
    cluster.world.partitions = cuts | {(new, old) for old, new in cuts}
    run(cluster, 13)
    assert recover(cluster, recovered) == "committed"
    run(cluster, 5)
    recovered.kill()
    cluster.world.partitions.clear()
    run(cluster, 25)
    survivors = (master, voter, follower)
    assert [node.replica.blocking_voters(node.now().seconds) for node in survivors] == [[recovered.name]] * 3
    if is_client:
        assert recover(cluster, master) == "committed"
    else:
        assert recover(cluster, master) == f"cannot recover: {follower.name} has a later log"
        assert recover(cluster, follower) == "committed"
    run(cluster, 10)
    assert [submit(cluster, node, CordonNode(node_id=node.name)) for node in survivors] == ["committed"] * 3
    recovered.start()
    run(cluster, 15)
    check_logs_converged(cluster.world)
    assert len(recovered.replica.state.cordons) == 3


@pytest.mark.parametrize("leaver_index", [0, 1])
def test_voter_that_gives_up_its_vote_can_leave_while_another_is_away(leaver_index):
    cluster = start(3, is_strict=True)
    leaver, survivor = cluster.nodes[leaver_index], cluster.nodes[1 - leaver_index]
    cluster.nodes[2].kill()
    run(cluster, 14)
    leaver.kill()
    leaver.start()
    leaver.replica.context.set_facts(leaver.replica.facts.model_copy(update={"votes": False}))
    run(cluster, 15)
    leaver.kill()
    run(cluster, 14)
    assert submit(cluster, survivor, CordonNode(node_id=survivor.name)) == "committed"
