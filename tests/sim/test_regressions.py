"""Bugs that the simulation once found, each as a scripted scenario and a mutation that brings the bug back.

A seed stops reaching its bug whenever the protocol or the workload changes, so none is pinned here.
"""

from functools import partial

import pytest
import trio

from exo_cli.engine.core.consensus import master as master_role
from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import Effects, MessageReceived, Subscribe
from exo_cli.engine.core.consensus.election import Election
from exo_cli.engine.core.consensus.failure_detector import LOST_SECONDS
from exo_cli.engine.core.consensus.handlers import PeerRequestHandler
from exo_cli.engine.core.consensus.identity import IdentityGuard
from exo_cli.engine.core.consensus.progress import ProgressTracker
from exo_cli.engine.core.consensus.routes import RouteTable
from exo_cli.engine.core.consensus.terms import next_epoch_term, term_epoch
from exo_cli.engine.core.events import By
from exo_cli.engine.core.protocol.commands import CordonNode, PromoteNode, Submission, UncordonNode
from exo_cli.engine.core.protocol.messages import (
    ErrorResponse,
    GetLogTail,
    GetSnapshot,
    Heartbeat,
    Hello,
    LogBatch,
    PeerHeartbeat,
    Vote,
    VoteResponse,
    Welcome,
)
from exo_cli.engine.core.scheduler import decider
from exo_cli.engine.core.tasks import TaskStatus
from exo_cli.engine.node.downloads import DownloadManager
from tests.engine.core.consensus import test_identity, test_replica
from tests.engine.node import test_executor
from tests.sim import test_rejoin
from tests.sim.backups import take_backup
from tests.sim.invariants import check_all
from tests.sim.mutations import skip_replication_wait
from tests.sim.scenario import make_world
from tests.sim.search.cases import CASES
from tests.sim.search.faults import Fault
from tests.sim.search.past_bugs import campaign_against_any_rival
from tests.sim.test_placements import Cluster
from tests.sim.workload import Clients
from tests.support.builders import make_place_command, make_state, make_task
from tests.support.replica_harness import ReplicaHarness, make_master_and_follower, make_snapshot, nth_term


def make_welcome(master):
    state = master.replica.state
    return Welcome(cluster_id=state.cluster_id, master="a", master_address="a:7101", term=state.term, head=state.index)


def vote_in_later_term(follower):
    follower.replica.election.last_vote = Vote(term=nth_term(5), candidate="c")


def voter_ignores_heartbeat_of_earlier_master():
    master, follower = make_master_and_follower()
    vote_in_later_term(follower)
    follower.seconds += 10
    follower.step(MessageReceived(master.replica.build_envelope(Heartbeat(term=nth_term(1), master="a", head=2))))
    assert not follower.replica.election.has_master(follower.seconds)


def voter_ignores_records_of_earlier_master():
    master, follower = make_master_and_follower()
    vote_in_later_term(follower)
    master.submit(make_place_command())
    batch = LogBatch(term=nth_term(1), lines=test_replica.make_log_tail(master, 3).lines)
    assert not follower.step(MessageReceived(master.replica.build_envelope(batch))).records


def voter_ignores_log_tail_of_earlier_master():
    master, follower = make_master_and_follower()
    master.submit(make_place_command())
    follower.deliver_heartbeat(3, master)
    vote_in_later_term(follower)
    assert not follower.deliver_response(GetLogTail, test_replica.make_log_tail(master, 3), master).records


def voter_ignores_snapshot_of_earlier_master():
    master, follower = make_master_and_follower()
    master.submit(make_place_command())
    follower.effects = Effects()
    follower.replica.follower.request_snapshot(follower.effects)
    vote_in_later_term(follower)
    assert follower.deliver_response(GetSnapshot, make_snapshot(master), master).reset_log is None


def voter_ignores_welcome_of_earlier_master():
    master, follower = make_master_and_follower()
    follower.tick(20)
    vote_in_later_term(follower)
    follower.deliver_response(Hello, make_welcome(master), master)
    assert not any(isinstance(request, GetLogTail) for request in follower.sent_requests())


def follow_earlier_masters(patch):
    patch.setattr(Election, "is_stale", lambda self, term: False)


def wiped_node_that_found_its_cluster_does_not_bootstrap_another():
    master, wiped = ReplicaHarness("a").start(), ReplicaHarness("b", ("a:7101",)).start()
    wiped.tick()
    wiped.deliver_response(Hello, make_welcome(master), master)
    wiped.deliver_response(GetSnapshot, None, master)
    assert not test_replica.bootstraps_after_no_master_error(wiped, seeks=True, fresh=True, peer=ReplicaHarness("c"))


def bootstrap_whenever_the_log_is_empty(patch):
    patch.setattr(ReplicaContext, "can_bootstrap", property(lambda self: self.state.index < 0))


def trust_delayed_rejections(patch):
    patch.setattr(IdentityGuard, "tick", lambda self, now: None)


def download_for_deleted_instance_is_reported():
    async def run():
        async with trio.open_nursery() as nursery:
            await test_executor.test_download_for_a_deleted_instance_does_not_block_later_downloads(nursery)

    trio.run(run)


def skip_downloads_silently(patch):
    async def report_nothing(self, model_id):
        pass

    patch.setattr(DownloadManager, "report_pending", report_nothing)


def running_task_of_deleted_instance_ends_as_failed():
    state = make_state(nodes=("a",))
    state.tasks["t-1"] = make_task(task_id="t-1", task_status=TaskStatus.RUNNING)
    [(_, report)] = decider.orphan_cleanup_commands(state)
    assert report.task.task_status is TaskStatus.FAILED


def keep_status_of_orphaned_tasks(patch):
    patch.setattr(decider, "ACTIVE_TASK_STATUSES", frozenset())


def ignore_addresses_while_masterless(patch):
    original = PeerRequestHandler._handle_hello

    def handle_hello(self, request, hello, now, effects):
        response = original(self, request, hello, now, effects)
        if isinstance(response, ErrorResponse):
            effects.messages[:] = [message for message in effects.messages if not isinstance(message, Subscribe)]
        return response

    patch.setattr(PeerRequestHandler, "_handle_hello", handle_hello)
    patch.setattr(RouteTable, "learn", lambda *_: None)


def treat_logged_addresses_as_own(patch):
    original = RouteTable.sync

    def sync(self, state, own_id, facts):
        logged = state.nodes[own_id].facts.addresses if own_id in state.nodes else ()
        return original(self, state, own_id, facts.model_copy(update={"addresses": (*facts.addresses, *logged)}))

    patch.setattr(RouteTable, "sync", sync)


def submit_cordon(clients, node):
    """Submit the same command ID on every call, as a client that retries does."""
    command = clients.commands["cordon"] = CordonNode(node_id="n2")
    submission = Submission(command_id="cordon", by=By(node=node.name), command=command)
    node.submit(submission, partial(clients.record_result, "cordon"))
    clients.world.run(clients.world.now + 1)


def command_accepted_by_a_deposed_master_and_its_successor_takes_effect_once():
    cluster = Cluster(4)
    clients, (deposed, successor, *_) = Clients(cluster.world), cluster.nodes
    cluster.world.partitions = {pair for a in ("n0", "n3") for b in ("n1", "n2") for pair in ((a, b), (b, a))}
    cluster.run(4)
    submit_cordon(clients, successor)
    submit_cordon(clients, deposed)
    assert deposed.replica.state.outcomes["cordon"].index != successor.replica.state.outcomes["cordon"].index
    cluster.world.partitions.clear()
    cluster.run(8)
    check_all(cluster.world, clients)


def retry_after_a_failover_does_not_undo_a_later_command():
    cluster = Cluster(3)
    clients, (master, follower, _) = Clients(cluster.world), cluster.nodes
    submit_cordon(clients, master)
    cluster.submit(UncordonNode(node_id="n2"))
    master.kill()
    cluster.run(4)
    submit_cordon(clients, follower)
    assert not follower.replica.state.cordons


def omit_command_ids_from_the_log(patch):
    patch.setattr(master_role, "_needs_deduplication", lambda submission: False)


def commands_during_a_leadership_transfer_do_not_undo_it():
    for n_nodes in (2, 3):
        cluster = Cluster(n_nodes)
        cluster.world.delay_seconds, results = 0.2, []
        master, successor, *_ = cluster.nodes
        commands = [PromoteNode(node_id="n1"), *[CordonNode(node_id="n0"), UncordonNode(node_id="n0")] * 5]
        for number, command in enumerate(commands):
            master.submit(Submission(command_id=f"c{number}", by=By(node="n0"), command=command), results.append)
            cluster.run(0.3)
        cluster.run(3)
        assert successor.replica.is_master
        assert [result.status for result in results] == ["committed"] * len(commands)


def append_between_the_voting_rounds(patch):
    original = Election.handle_vote_request

    def handle_vote_request(self, request, body, now, effects):
        if not body.is_pre_vote:
            return original(self, request, body, now, effects)
        granted = self._may_vote_for(request.envelope.source, body, now.seconds)
        return VoteResponse(term=body.term, is_pre_vote=True, granted=granted, voter_term=self.term)

    patch.setattr(Election, "handle_vote_request", handle_vote_request)


def master_with_a_full_disk_resigns_when_its_follower_wakes():
    cluster = CASES["idle-2-default"].start()
    sleep = Fault("sleep", "n1")
    cluster.inject(sleep)
    cluster.inject(Fault("full_disk", "n0"))
    cluster.run(cluster.now + 2 * LOST_SECONDS)
    cluster.inject(sleep)
    cluster.run(cluster.now + 2 * LOST_SECONDS)
    assert [name for name, node in cluster.nodes.items() if node.replica.is_master] == ["n1"]


def master_subscribes_to_a_probed_peer_that_follows_it():
    master, effects = ReplicaHarness("a").start(), Effects()
    master.replica.identity.record_probe_result(make_welcome(master), "b:7101", effects)
    assert effects.messages == [Subscribe("b:7101", "gossip")]


def stay_unsubscribed_from_probed_followers(patch):
    original = IdentityGuard.record_probe_result

    def record_probe_result(self, welcome, address, effects):
        original(self, welcome, address, Effects() if welcome.master == self._context.node_id else effects)

    patch.setattr(IdentityGuard, "record_probe_result", record_probe_result)


def stay_unsubscribed_after_a_timeout(patch):
    """Either of two rules resubscribes to a member whose loss could not be logged."""
    stay_unsubscribed_from_probed_followers(patch)
    original = master_role.MasterRole._remove_timed_out_nodes

    def remove_timed_out_nodes(self, now, effects):
        self._timed_out_nodes.clear()
        original(self, now, effects)

    patch.setattr(master_role.MasterRole, "_remove_timed_out_nodes", remove_timed_out_nodes)


def lone_node_does_not_bootstrap_against_a_better_master():
    state = ReplicaHarness("a").start().replica.state
    node, peer = ReplicaHarness("a", ("b:7101",), state, incarnation=2).start(), ReplicaHarness("b")
    node.tick()
    term = next_epoch_term(state.term, 3)
    heartbeat = PeerHeartbeat(address="c:7101", term=term, head=20, follower_count=3, since=term)
    node.replica.step(MessageReceived(ReplicaHarness("c", (), state).replica.build_envelope(heartbeat)), node._now())
    no_master = ErrorResponse(code="no_master", reason="none", details={"seeks": True, "fresh": False})
    node.deliver_response(Hello, no_master, peer)
    assert not node.replica.is_master


def restore_the_only_voter(cluster, backup):
    """Restore `n1` to when `n0` was the only voter. Each log then names only the other node."""
    n0, n1 = cluster.nodes
    assert n0.replica.state.voters == ("n1",)
    backup.restore()
    n1.start()
    assert n1.replica.state.voters == ("n0",)
    cluster.run(LOST_SECONDS + 5)


def non_voter_is_elected_if_its_voters_do_not_know_that_they_are():
    for is_strict in (False, True):
        cluster = Cluster(2, is_strict=is_strict)
        backup = take_backup(cluster.nodes[1])
        cluster.submit(PromoteNode(node_id="n1"))
        placed = cluster.place()
        restore_the_only_voter(cluster, backup)
        assert cluster.nodes[0].replica.is_master
        assert [instance.placement_id for instance in cluster.settle()] == [placed]


def let_only_voters_campaign(patch):
    patch.setattr(Election, "_have_voters_stalled", lambda *_: False)


def strict_cluster_can_recover_if_its_voter_was_restored_to_an_earlier_epoch():
    cluster = Cluster(2, is_strict=True)
    n0, n1 = cluster.nodes
    backup = take_backup(n1)
    n0.kill()
    cluster.run(LOST_SECONDS + 5)
    cluster.submit(PromoteNode(node_id="n1", force=True), via=1)
    n0.start()
    cluster.run(8)
    placed = cluster.place()
    restore_the_only_voter(cluster, backup)
    assert n0.replica.blocking_voters(n0.now().seconds) == ["n1"]
    cluster.submit(PromoteNode(node_id="n0", force=True))
    assert n0.replica.is_master
    assert n1.replica.is_member
    assert [instance.placement_id for instance in n1.replica.state.instances.values()] == [placed]


def count_on_votes_from_earlier_epochs(patch):
    def list_possible_supporters(self, now):
        return {self._context.node_id, *self._context.membership.live_peers(now)}

    patch.setattr(ProgressTracker, "list_possible_supporters", list_possible_supporters)


def master_finds_a_rival_that_was_restored_to_before_it_joined():
    world = make_world(1, 2)
    n0, n1 = world.nodes.values()
    n0.start()
    world.run(5)
    backup = take_backup(n0)
    n1.start()
    world.run(13)
    for index, name in enumerate(("n1", "n0", "n1")):  # The term must get beyond the one that `n0` will start.
        promotion = Submission(command_id=f"x{index}", by=By(node="n0"), command=PromoteNode(node_id=name))
        n0.submit(promotion, lambda _: None)
        world.run(world.now + 5)
    assert n1.replica.is_master
    backup.restore()
    n0.start()
    world.run(world.now + 45)
    assert (n0.replica.is_master, n1.replica.is_master) == (False, True)


def probe_only_other_epochs(patch):
    def is_in_another_epoch(self, heartbeat):
        return heartbeat.head >= 0 and term_epoch(heartbeat.term) != term_epoch(self._context.log.term)

    patch.setattr(Election, "_may_not_know_this_master", is_in_another_epoch)


MUTATIONS = {
    master_finds_a_rival_that_was_restored_to_before_it_joined: probe_only_other_epochs,
    voter_ignores_heartbeat_of_earlier_master: follow_earlier_masters,
    voter_ignores_records_of_earlier_master: follow_earlier_masters,
    voter_ignores_log_tail_of_earlier_master: follow_earlier_masters,
    voter_ignores_snapshot_of_earlier_master: follow_earlier_masters,
    voter_ignores_welcome_of_earlier_master: follow_earlier_masters,
    wiped_node_that_found_its_cluster_does_not_bootstrap_another: bootstrap_whenever_the_log_is_empty,
    test_identity.test_delayed_rejection_from_the_grace_period_does_not_stop_the_node: trust_delayed_rejections,
    download_for_deleted_instance_is_reported: skip_downloads_silently,
    running_task_of_deleted_instance_ends_as_failed: keep_status_of_orphaned_tasks,
    test_rejoin.test_strict_cluster_elects_a_master_after_every_node_reboots_at_a_new_address: (
        ignore_addresses_while_masterless
    ),
    test_rejoin.test_node_rejoins_a_master_that_took_its_address_while_it_was_off: treat_logged_addresses_as_own,
    command_accepted_by_a_deposed_master_and_its_successor_takes_effect_once: skip_replication_wait,
    retry_after_a_failover_does_not_undo_a_later_command: omit_command_ids_from_the_log,
    commands_during_a_leadership_transfer_do_not_undo_it: append_between_the_voting_rounds,
    master_with_a_full_disk_resigns_when_its_follower_wakes: stay_unsubscribed_after_a_timeout,
    master_subscribes_to_a_probed_peer_that_follows_it: stay_unsubscribed_from_probed_followers,
    lone_node_does_not_bootstrap_against_a_better_master: campaign_against_any_rival,
    non_voter_is_elected_if_its_voters_do_not_know_that_they_are: let_only_voters_campaign,
    strict_cluster_can_recover_if_its_voter_was_restored_to_an_earlier_epoch: count_on_votes_from_earlier_epochs,
}


@pytest.mark.parametrize("scenario", MUTATIONS)
def test_scenario_passes_and_detects_its_bug(monkeypatch, scenario):
    scenario()
    MUTATIONS[scenario](monkeypatch)
    with pytest.RaisesGroup(AssertionError, allow_unwrapped=True):
        scenario()
