"""A node that is restored from a backup starts a different history. `n0` starts as the master."""

from collections import Counter

import pytest

from exo_cli.engine.core.consensus.terms import format_term
from exo_cli.engine.core.errors import ConflictError
from exo_cli.engine.core.protocol.commands import DeleteInstance
from exo_cli.engine.log.feed import EventFeed, get_head
from tests.sim import node as sim_node
from tests.sim.backups import take_backup
from tests.sim.scenario import run
from tests.sim.test_event_followers import attach_followers
from tests.sim.test_placements import Cluster
from tests.sim.world import InvariantViolationError
from tests.support.tiers import sample

pytestmark = pytest.mark.long


def restart(cluster, nodes):
    for node in nodes:
        node.kill()
    for node in nodes:
        node.start()
    cluster.run(8)


def restore(cluster, backups):
    """Stop every node, and start only the restored ones."""
    for node in cluster.nodes:
        node.kill()
    for backup in backups:
        backup.restore()
        backup.node.start()
    cluster.run(15)


def settle(cluster):
    """Start every node, check all invariants and return the IDs of the placements."""
    for node in cluster.nodes:
        if not node.is_alive:
            node.start()
    return {instance.placement_id for instance in cluster.settle()}


@pytest.mark.parametrize("is_strict", [False, True], ids=["available", "strict"])
@pytest.mark.parametrize("is_live_backup", [False, True], ids=["stopped", "live"])
@pytest.mark.parametrize(
    ("n_nodes", "n_restored"), [(1, 1), (2, 1), (2, 2), (3, 3)], ids=["alone", "master", "both", "all three"]
)
@pytest.mark.sweep(4)
def test_no_cursor_survives_a_restore_or_a_second_one(n_nodes, n_restored, is_live_backup, is_strict):
    cluster = Cluster(n_nodes, is_strict=is_strict)
    followers = attach_followers(cluster.world, Counter())
    kept = cluster.place(context_tokens=128)
    backups = [take_backup(node) for node in cluster.nodes[:n_restored]]
    backup_cursor = get_head(cluster.nodes[0].replica.state)
    if not is_live_backup:
        restart(cluster, cluster.nodes)
    later = cluster.place(context_tokens=256)

    cursors = []
    for context_tokens in (384, 512):
        cursors.append(get_head(cluster.nodes[0].replica.state))
        restore(cluster, backups)
        newest = cluster.place("other", context_tokens=context_tokens)
        log, head = cluster.nodes[0].disk, get_head(cluster.nodes[0].replica.state)
        assert EventFeed(backup_cursor, log, head).read(log, head)
        for cursor in cursors:
            with pytest.raises(ConflictError):
                EventFeed(cursor, log, head)
    assert format_term(head.term) == format_term(cursors[-1].term), "both restores repeat one round"

    assert settle(cluster) == ({kept, newest, later} if n_restored < n_nodes else {kept, newest})
    assert all(follower.has_cluster_state() for follower in followers)


def test_without_a_nonce_the_restored_master_repeats_its_term(monkeypatch):
    monkeypatch.setattr(sim_node, "N_NONCES", 1)
    with pytest.raises(InvariantViolationError, match="elsewhere"):
        test_no_cursor_survives_a_restore_or_a_second_one(2, 1, is_live_backup=False, is_strict=False)


@pytest.mark.parametrize("is_strict", [False, True], ids=["available", "strict"])
@pytest.mark.parametrize("n_restarts", [0, 1, 3])
@pytest.mark.parametrize("restored", [0, 2], ids=["master", "follower"])
@pytest.mark.parametrize("moves", [False, True], ids=["stays", "moves"])
@pytest.mark.sweep(6)
def test_restored_node_rejoins_a_running_cluster(moves, restored, n_restarts, is_strict):
    """The cluster knows a lower, the same or a higher incarnation of it."""
    cluster = Cluster(3, is_strict=is_strict)
    node, deleted = cluster.nodes[restored], cluster.place()
    backup = take_backup(node)
    for _ in range(n_restarts):
        restart(cluster, [node])
    cluster.submit(DeleteInstance(instance_id=deleted))
    later = cluster.place("other", min_nodes=3)
    cursor = get_head(node.replica.state)

    backup.restore()
    if moves:
        node.change_address("n7:7101")
    node.start()
    cluster.run(15)
    assert node.replica.is_member
    assert node.replica.context.incarnation == n_restarts + 2
    assert all(node.name in peer.replica.membership.live_peers(peer.now().seconds) for peer in cluster.nodes[1:2])
    assert settle(cluster) == {later}
    EventFeed(cursor, node.disk, get_head(node.replica.state))


@pytest.mark.parametrize("is_strict", [False, True], ids=["available", "strict"])
def test_restored_voter_that_votes_again_in_a_round_causes_no_second_master_of_a_term(is_strict):
    cluster = Cluster(3, is_strict=is_strict)
    old_master, *_ = cluster.nodes
    backups = {node.name: take_backup(node) for node in cluster.nodes}
    old_master.kill()
    cluster.run(5)
    [winner] = [node for node in cluster.nodes[1:] if node.replica.is_master]
    [voter] = [node for node in cluster.nodes[1:] if node is not winner]
    first_term = winner.replica.state.term

    winner.kill()
    backups[voter.name].restore()
    voter.start()
    old_master.start()
    cluster.run(8)
    second_term = voter.replica.state.term
    assert format_term(second_term) == format_term(first_term)
    assert second_term != first_term
    settle(cluster)


@pytest.mark.parametrize("n_elections", [0, 1])
def test_backup_of_the_only_voter_loses_nothing_that_a_strict_cluster_acknowledged(n_elections):
    cluster = Cluster(3, is_strict=True)
    founder = cluster.nodes[0]
    founding_records = founder.disk.read(0, limit_bytes=0)
    n_records = next(record.index for record in founding_records if len(getattr(record.event, "voters", ())) == 2)
    backup = take_backup(founder)
    del backup.files["lines"][n_records:], backup.files["terms"][n_records:]
    placed = cluster.place(min_nodes=3)
    founder.kill()
    cluster.run(5 * n_elections)
    cluster.world.partitions = {pair for name in ("n1", "n2") for pair in (("n0", name), (name, "n0"))}
    backup.restore()
    founder.start()
    cluster.run(1.4)
    assert founder.replica.is_master
    assert settle(cluster) == {placed}


@pytest.mark.parametrize("seed", sample(range(200), 0, 1, 2, rest=pytest.mark.explore))
def test_invariants_hold_with_random_restores(seed):
    assert run(seed, admin_operations=seed % 2 == 0, restores=True).restores
