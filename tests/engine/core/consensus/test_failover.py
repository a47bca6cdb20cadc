"""Failover regressions found by the simulation: term selection, vote counting and report resubmission."""

from exo_cli.engine.core.consensus.effects import (
    DownloadChanged,
    Effects,
    MessageReceived,
    RequestReceived,
    ResponseReceived,
    SendRequest,
    SendResponse,
)
from exo_cli.engine.core.consensus.election import CAMPAIGN_TIMEOUT_SECONDS
from exo_cli.engine.core.consensus.failure_detector import LOST_SECONDS
from exo_cli.engine.core.consensus.terms import next_epoch_term, term_epoch
from exo_cli.engine.core.declaration import Source
from exo_cli.engine.core.events import NodeDownloadProgress
from exo_cli.engine.core.protocol.messages import (
    GetLogTail,
    GetSnapshot,
    Heartbeat,
    Hello,
    LogTail,
    PeerHeartbeat,
    SubmitRequest,
    Vote,
    VoteRequest,
    VoteResponse,
    Welcome,
)
from tests.support.builders import make_download, make_instance, make_node_facts, make_state
from tests.support.reconciling import declare
from tests.support.replica_harness import (
    ReplicaHarness,
    make_master_and_follower,
    make_snapshot,
    make_voter,
    make_voter_state,
    nth_term,
)


def get_sent_requests(node: ReplicaHarness, kind: type) -> list[SendRequest]:
    return [send for send in node.effects.messages if isinstance(send, SendRequest) and isinstance(send.message, kind)]


def test_last_member_starts_new_epoch_when_other_voters_timed_out():
    """The removed nodes are still voters and may have elected a master in the next term."""
    state = make_voter_state(master="a")
    del state.nodes["b"], state.nodes["c"]
    node = ReplicaHarness("a", (), state).start()
    assert not node.replica.is_master
    while not node.replica.is_master and node.seconds < 60:
        node.tick()
    assert LOST_SECONDS < node.seconds < LOST_SECONDS + 2
    assert term_epoch(node.replica.state.term) != term_epoch(nth_term(3))


def test_denied_candidate_retries_above_voter_term():
    node = make_voter()
    node.tick()
    request = get_sent_requests(node, VoteRequest)[0]
    response = VoteResponse(term=nth_term(4), is_pre_vote=True, granted=False, voter_term=nth_term(7))
    node.step(
        ResponseReceived(
            request.request_id, ReplicaHarness("b", (), make_voter_state()).replica.build_envelope(response)
        )
    )
    node.tick(CAMPAIGN_TIMEOUT_SECONDS + 0.5)
    assert {send.message.term for send in get_sent_requests(node, VoteRequest)} == {nth_term(8)}


def test_node_with_higher_vote_term_sends_term_to_master():
    """Otherwise the node could never follow the master, and the master would not find out."""
    node = ReplicaHarness("a", ("b:7101",), make_voter_state())
    node.replica.election.last_vote = Vote(term=nth_term(5), candidate="a")
    node.start().tick()
    cluster_id = node.replica.state.cluster_id
    welcome = Welcome(cluster_id=cluster_id, master="c", master_address="c:7101", term=nth_term(3), head=20)
    node.deliver_response(Hello, welcome, ReplicaHarness("b", (), make_voter_state()))
    (hello_request,) = get_sent_requests(node, Hello)
    assert (hello_request.address, hello_request.message.term) == ("c:7101", nth_term(5))


def test_voters_in_another_epoch_do_not_delay_takeover():
    """The voters are alive but cannot vote in this epoch."""
    node = make_voter(term=next_epoch_term(nth_term(3), 1))
    while not node.replica.is_master and node.seconds < 60:
        for name in ("b", "c"):
            body = PeerHeartbeat(address=f"{name}:7101", term=nth_term(3), head=99)
            node.step(MessageReceived(ReplicaHarness(name, (), make_voter_state()).replica.build_envelope(body)))
        node.tick()
    assert LOST_SECONDS < node.seconds < LOST_SECONDS + 2


def test_new_master_resubmits_reports_acknowledged_by_lost_master():
    master, follower = make_master_and_follower()
    for replica_input in (None, DownloadChanged(make_download("b", kind="Failed"))):
        if replica_input is not None:
            follower.step(replica_input)
        master_effects = master.step(
            RequestReceived(follower.replica.build_envelope(get_sent_requests(follower, SubmitRequest)[0].message), "q")
        )
        (reply,) = [effect.message for effect in master_effects.messages if isinstance(effect, SendResponse)]
        follower.deliver_response(SubmitRequest, reply, master)
    assert "b" in master.replica.state.downloads
    assert not follower.replica.state.downloads, "the record was in flight when the master was lost"
    follower.replica.transitions.become_master(nth_term(9), follower._now(), Effects())
    effects = follower.tick(0.1)
    assert [effect for effect in effects.records if isinstance(effect.event, NodeDownloadProgress)]


def test_response_from_previous_master_leaves_outbox_unchanged():
    """Regression: a late response marked resubmitted reports as committed."""
    master, follower = make_master_and_follower()
    (report,) = get_sent_requests(follower, SubmitRequest)
    master_effects = master.step(RequestReceived(follower.replica.build_envelope(report.message), "q"))
    (reply,) = [send.message for send in master_effects.messages if isinstance(send, SendResponse)]
    outbox_before = list(follower.replica.follower.outbox)
    follower.step(MessageReceived(master.replica.build_envelope(Heartbeat(term=nth_term(2), master="c", head=21))))
    follower.step(ResponseReceived(report.request_id, master.replica.build_envelope(reply)))
    assert outbox_before
    assert follower.replica.follower.outbox == outbox_before


def test_submit_response_does_not_refresh_master_liveness():
    """Regression: a follower that got responses but no published records never caught up."""
    master, follower = make_master_and_follower()
    (report,) = get_sent_requests(follower, SubmitRequest)
    last_seen_at = follower.replica.follower.link.master_seen_at
    follower.tick(1.0)
    master_effects = master.step(RequestReceived(follower.replica.build_envelope(report.message), "q"))
    (reply,) = [send.message for send in master_effects.messages if isinstance(send, SendResponse)]
    follower.step(ResponseReceived(report.request_id, master.replica.build_envelope(reply)))
    assert not follower.replica.follower.outbox
    assert follower.replica.follower.link.master_seen_at == last_seen_at


def test_log_tail_from_previous_term_does_not_confirm_log_match():
    """The old master may still respond after the new master has published its first records."""
    node = ReplicaHarness("b", ("a:7101",), make_voter_state(master="a")).start()
    node.tick()
    cluster_id = node.replica.state.cluster_id
    old_master = ReplicaHarness("a", (), make_voter_state(master="a"))
    node.deliver_response(
        Hello,
        Welcome(cluster_id=cluster_id, master="a", master_address="a:7101", term=nth_term(3), head=20),
        old_master,
    )
    (request,) = get_sent_requests(node, GetLogTail)
    node.step(MessageReceived(old_master.replica.build_envelope(Heartbeat(term=nth_term(4), master="c", head=21))))
    node.step(
        ResponseReceived(request.request_id, old_master.replica.build_envelope(LogTail(head=20, term=nth_term(3))))
    )
    assert not node.replica.follower.link.log_matches
    node.step(MessageReceived(old_master.replica.build_envelope(Heartbeat(term=nth_term(4), master="c", head=21))))
    node.deliver_response(GetLogTail, LogTail(head=20, term=nth_term(4)), old_master)
    assert node.replica.follower.link.log_matches


def test_candidate_ignores_votes_after_log_term_advances():
    node = make_voter()
    node.tick()
    stale_request = get_sent_requests(node, VoteRequest)[0]
    node.replica.context.log.term = nth_term(4)  # records from term 4 arrived, but the append failed
    for pre_vote in (True, False):
        response = VoteResponse(term=nth_term(4), is_pre_vote=pre_vote, granted=True)
        node.step(
            ResponseReceived(
                stale_request.request_id, ReplicaHarness("b", (), make_voter_state()).replica.build_envelope(response)
            )
        )
    assert not node.replica.is_master


def test_rollback_journal_lists_instance_created_without_client_command():
    """A migration creates such instances, and a later `place` may have returned the ID to a client."""
    lost = make_instance("i-lost", ("a",), placement={"placement_id": "i-lost"})
    kept = make_instance("i-kept", ("a",))
    state, master_state = make_state(instances=(kept,)), make_state(instances=(kept,))
    declare(state, lost, Source.REQUEST, reschedule=False)  # No merge restores a temporary replica.
    node = ReplicaHarness("b", ("a:7101",), state).start()
    node.tick()
    master_state.term = nth_term(2)
    master = ReplicaHarness("a", (), master_state)
    welcome = Welcome(cluster_id="c-test", master="a", master_address="a:7101", term=nth_term(2), head=100)
    node.deliver_response(Hello, welcome, master)
    node.deliver_response(GetLogTail, LogTail(head=100, term=nth_term(2), snapshot_needed=True), master)
    effects = node.deliver_response(GetSnapshot, make_snapshot(master), master)
    (rollback,) = [entry for entry in effects.journal if entry.kind == "undone"]
    assert rollback.fields["why"] == "acknowledged while partitioned (created i-lost)"


def test_master_rejects_submissions_from_other_terms():
    """Earlier submissions may have been lost with the previous master and must be resubmitted first."""
    master, follower = make_master_and_follower()
    (report,) = [send.message for send in get_sent_requests(follower, SubmitRequest)]
    for term, response_type in ((0, "Refusal"), (nth_term(1), "Answers")):
        request = report.model_copy(update={"term": term})
        effects = master.step(RequestReceived(follower.replica.build_envelope(request), "q"))
        assert [send.message.type for send in effects.messages if isinstance(send, SendResponse)] == [response_type]


def collect_hello_addresses(node: ReplicaHarness) -> set[str]:
    """Return the addresses the node sends Hello to over 30 seconds, timing out every request."""
    addresses = set[str]()
    for _ in range(60):
        node.tick()
        for request in get_sent_requests(node, Hello):
            addresses.add(request.address)
            node.step(ResponseReceived(request.request_id, None, "timeout"))
    return addresses


def test_deposed_master_retries_hello_after_timeout():
    """The node's log lists no peers, so it must try every address it receives a message from."""
    node = ReplicaHarness("a").start()
    peer_state = make_voter_state()
    peer_state.cluster_id = node.replica.state.cluster_id
    hello = Hello(address="b:7101", facts=make_node_facts("b"), term=nth_term(9), follower_count=2, since=nth_term(9))
    node.step(RequestReceived(ReplicaHarness("b", (), peer_state).replica.build_envelope(hello), "q"))
    assert not node.replica.is_master
    node.step(ResponseReceived(get_sent_requests(node, Hello)[0].request_id, None, "timeout"))
    assert collect_hello_addresses(node) == {"b:7101"}
    node.step(
        MessageReceived(
            ReplicaHarness("c", (), peer_state).replica.build_envelope(
                PeerHeartbeat(address="c:7101", term=nth_term(9), head=30)
            )
        )
    )
    assert collect_hello_addresses(node) == {"b:7101", "c:7101"}
