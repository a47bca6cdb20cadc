"""Master election: votes, epochs, split-brain resolution, leadership transfer and strict mode."""

import pytest

from exo_cli.engine.core.consensus.effects import (
    Effects,
    MessageReceived,
    RequestReceived,
    ResponseReceived,
    SendRequest,
    SendResponse,
)
from exo_cli.engine.core.consensus.election import ELECTION_STAGGER_SECONDS, TRANSFER_TIMEOUT_SECONDS
from exo_cli.engine.core.consensus.failure_detector import LOST_SECONDS
from exo_cli.engine.core.consensus.terms import next_epoch_term, term_epoch
from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.events import NodeTimedOut, SuccessorNamed
from exo_cli.engine.core.protocol.commands import PromoteNode
from exo_cli.engine.core.protocol.messages import PeerHeartbeat, Vote, VoteRequest, VoteResponse
from exo_cli.engine.core.scheduler.decider import decide
from exo_cli.engine.core.state import Node as Member
from exo_cli.engine.core.state import State
from tests.support.builders import apply_to_copy, make_node_facts, make_place_command, make_record
from tests.support.replica_harness import PAST_SUSPECT_SECONDS, ReplicaHarness, make_voter, make_voter_state, nth_term

LAST_TERM, NEXT_TERM = nth_term(3), nth_term(4)


def request_vote(
    node: ReplicaHarness, *, term=NEXT_TERM, last_term=LAST_TERM, last_index=20, pre_vote=False, source="b"
) -> bool:
    """Return whether `node` grants the vote, asserting that only a granted real vote is persisted."""
    request = VoteRequest(term=term, last_term=last_term, last_index=last_index, is_pre_vote=pre_vote)
    effects = node.replica.step(
        RequestReceived(ReplicaHarness(source, (), make_voter_state()).replica.build_envelope(request), "q"),
        node._now(),
    )
    (response,) = [send.message for send in effects.messages if isinstance(send, SendResponse)]
    assert isinstance(response, VoteResponse)
    assert (effects.vote is not None) == (response.granted and not pre_vote)
    return response.granted


@pytest.mark.parametrize(
    ("overrides", "granted"),
    [
        ({}, True),
        ({"last_index": 21}, True),
        ({"last_index": 19}, False),
        ({"last_term": nth_term(4), "last_index": 1}, True),
        ({"last_term": nth_term(2), "last_index": 99}, False),
        ({"term": nth_term(3)}, False),
        ({"term": next_epoch_term(nth_term(3), 2)}, False),
    ],
)
def test_vote_requires_up_to_date_log_and_higher_term(overrides, granted):
    for pre_vote in (True, False):
        assert request_vote(make_voter(), pre_vote=pre_vote, **overrides) == granted


def test_node_votes_once_per_term_across_restarts():
    node = make_voter()
    assert request_vote(node, pre_vote=True, source="c")
    assert request_vote(node, source="b")
    assert request_vote(node, source="b"), "a retry must succeed in case the response was lost"
    assert not request_vote(node, source="c")
    assert not request_vote(node, source="c", term=nth_term(4) + 1), "a higher nonce is not a new round"
    restarted = ReplicaHarness("a", (), make_voter_state(), incarnation=2)
    restarted.replica.election.last_vote = node.replica.election.last_vote
    restarted.start()
    restarted.seconds = PAST_SUSPECT_SECONDS
    assert not request_vote(restarted, source="c")
    assert request_vote(restarted, source="c", term=nth_term(5))


def test_node_with_live_master_denies_votes():
    node = make_voter()
    node.replica.context.record_master_contact(node.seconds)
    assert not request_vote(node, pre_vote=True)
    assert not request_vote(node)


def get_vote_requests(effects: Effects) -> list[VoteRequest]:
    return [
        send.message
        for send in effects.messages
        if isinstance(send, SendRequest) and isinstance(send.message, VoteRequest)
    ]


def grant_vote(node: ReplicaHarness, source: str) -> Effects:
    """Deliver a granting response from `source` to the node's latest vote request."""
    (last_request,) = [
        send
        for send in node.effects.messages
        if isinstance(send, SendRequest) and isinstance(send.message, VoteRequest)
    ][-1:]
    assert isinstance(last_request.message, VoteRequest)
    response = VoteResponse(term=last_request.message.term, is_pre_vote=last_request.message.is_pre_vote, granted=True)
    return node.step(
        ResponseReceived(
            last_request.request_id, ReplicaHarness(source, (), make_voter_state()).replica.build_envelope(response)
        )
    )


def test_lost_master_is_replaced_after_pre_vote_and_vote():
    node = make_voter()
    assert [request.is_pre_vote for request in get_vote_requests(node.tick())] == [True, True]
    assert node.replica.election.last_vote == Vote(), "a pre-vote is not persisted"
    assert [request.is_pre_vote for request in get_vote_requests(grant_vote(node, "b"))] == [False, False]
    assert node.replica.election.last_vote == Vote(term=nth_term(4), candidate="a")
    assert not node.replica.is_master
    grant_vote(node, "b")
    assert node.replica.is_master
    assert (node.replica.state.term, node.replica.state.master) == (nth_term(4), "a")
    assert node.replica.state.voters == ("a", "b", "c"), "the election must not change the voters"


def test_late_pre_vote_response_does_not_count_as_vote():
    node = make_voter()
    node.tick()
    (stale_request,) = [
        send
        for send in node.effects.messages
        if isinstance(send, SendRequest) and isinstance(send.message, VoteRequest)
    ][-1:]
    grant_vote(node, "b")
    response = VoteResponse(term=nth_term(4), is_pre_vote=True, granted=True)
    node.step(
        ResponseReceived(
            stale_request.request_id, ReplicaHarness("c", (), make_voter_state()).replica.build_envelope(response)
        )
    )
    assert not node.replica.is_master


def test_late_pre_vote_does_not_depose_the_winner_of_its_round():
    node = make_voter()
    node.replica.context.nonce = 9
    node.tick()
    node.replica.context.log.term = nth_term(4) + 5  # It has followed a master whose nonce is lower.
    assert get_vote_requests(grant_vote(node, "b")) == []
    assert node.replica.election.last_vote == Vote()


def test_isolated_node_becomes_master_in_new_epoch():
    node = make_voter()
    while not node.replica.is_master and node.seconds < 60:
        node.tick()
    assert LOST_SECONDS < node.seconds < LOST_SECONDS + 2
    assert term_epoch(node.replica.state.term) != term_epoch(nth_term(3))
    assert node.replica.state.voters == ("a",)


def make_peer_heartbeat(
    term: int, *, follower_count: int = 0, source: str = "b", head: int = 20, since: int | None = None
) -> MessageReceived:
    body = PeerHeartbeat(
        address=f"{source}:7101",
        term=term,
        head=head,
        follower_count=follower_count,
        since=term if since is None else since,
    )
    return MessageReceived(ReplicaHarness(source, (), make_voter_state()).replica.build_envelope(body))


def test_survivor_with_longer_log_takes_over():
    for head, takes_over in ((19, True), (21, False)):
        node = make_voter(voters=("c",))
        while node.seconds < LOST_SECONDS + 2:
            node.step(make_peer_heartbeat(nth_term(3), head=head))
            node.tick()
        assert node.replica.is_master == takes_over


def elect_master(*, followers: tuple[str, ...]) -> ReplicaHarness:
    """Return a master elected in term 4 that has received a heartbeat from each follower."""
    node = make_voter()
    node.tick()
    grant_vote(node, "b")
    grant_vote(node, "b")
    for name in followers:
        node.step(make_peer_heartbeat(nth_term(4), source=name, head=node.replica.state.index))
    return node


@pytest.mark.parametrize(
    ("followers", "term", "follower_count", "stays_master"),
    [
        ((), nth_term(5), 1, False),  # the rival was elected later
        (("b", "c"), nth_term(5), 1, False),
        (("b",), nth_term(3), 2, True),
        (("b",), next_epoch_term(nth_term(3), 3), 1, True),  # the rival took over without quorum and has no followers
        ((), next_epoch_term(nth_term(3), 3), 1, True),  # a tie goes to the master that stayed in its epoch
        ((), next_epoch_term(nth_term(3), 3), 2, False),
    ],
)
def test_split_brain_winner_keeps_highest_term(followers, term, follower_count, stays_master):
    node = elect_master(followers=followers)
    node.step(make_peer_heartbeat(term, follower_count=follower_count, source="c" if "c" not in followers else "b"))
    assert node.replica.is_master == stays_master
    if stays_master:
        assert node.replica.context.log.term >= max(nth_term(4), term)


def test_split_brain_tie_break_uses_initial_term():
    """Comparing current terms would let both masters outbid each other forever."""
    for since, stays_master in ((nth_term(3), False), (nth_term(5), True)):
        node = elect_master(followers=())
        node.step(make_peer_heartbeat(next_epoch_term(nth_term(4), 3), follower_count=1, source="c", since=since))
        assert node.replica.is_master == stays_master


def test_master_steps_down_after_long_suspend():
    """Another master may have taken over during the suspend, and its records must survive."""
    node = elect_master(followers=("b", "c"))
    node.tick(0.2)
    effects = node.tick(LOST_SECONDS + 1)
    assert not node.replica.is_master
    assert get_vote_requests(effects) == [], "the node must not campaign immediately"


# Leadership transfer


def make_state_with_successor(name="b", **overrides) -> State:
    state = make_voter_state(**overrides)
    state.successor = name
    return state


def test_successor_campaigns_immediately_despite_live_master():
    node = ReplicaHarness("b", (), make_state_with_successor(voters=("a",), master="a")).start()
    node.replica.follower.link.phase = "following"
    node.replica.context.record_master_contact(node.seconds)
    assert [request.is_pre_vote for request in get_vote_requests(node.tick())] == [True]
    assert [request.is_pre_vote for request in get_vote_requests(grant_vote(node, "a"))] == [False]
    grant_vote(node, "a")
    assert node.replica.is_master, "the only voter's vote is a quorum"
    assert (node.replica.state.master, node.replica.state.successor) == ("b", "")


@pytest.mark.parametrize(("candidate", "granted"), [("b", True), ("c", False)])
def test_master_votes_and_steps_down_only_for_successor(candidate, granted):
    node = elect_master(followers=("b", "c"))
    node.submit(PromoteNode(node_id="b"))
    state = node.replica.state
    request = {"term": nth_term(5), "last_term": state.term, "last_index": state.index, "source": candidate}
    assert request_vote(node, pre_vote=True, **request) == granted
    assert node.replica.is_master != granted
    assert request_vote(node, **request) == granted
    assert node.replica.is_master != granted


@pytest.mark.parametrize(("voters", "first_asked"), [(("a", "b", "c"), ["c", "a"]), (("a", "c", "d"), ["c"])])
def test_successor_needs_the_pre_vote_of_a_live_master_and_asks_for_it_last(voters, first_asked):
    """The master must not step down for a successor that cannot get a majority."""
    node = ReplicaHarness("b", (), make_state_with_successor(voters=voters, master="a")).start()
    node.replica.follower.link.phase = "following"
    node.replica.context.record_master_contact(node.seconds)

    def list_asked(effects):
        sends = [send for send in effects.messages if isinstance(send, SendRequest)]
        return [send.address[0] for send in sends if isinstance(send.message, VoteRequest) and send.message.is_pre_vote]

    assert list_asked(node.tick()) == first_asked
    assert list_asked(grant_vote(node, "c")) == ["a"]
    assert {request.is_pre_vote for request in get_vote_requests(grant_vote(node, "a"))} == {False}


def test_transfer_blocks_other_candidates_until_timeout_or_successor_loss():
    node = ReplicaHarness("a", (), make_state_with_successor(voters=("a",), master="a")).start()
    for _ in range(int(TRANSFER_TIMEOUT_SECONDS / 0.5)):
        node.tick()
        assert not node.replica.is_master
    node.tick()
    assert node.replica.is_master
    state = apply_to_copy(make_state_with_successor(), make_record(NodeTimedOut(node_id="b"), 21))
    assert state.successor == ""


def test_campaigns_are_staggered_after_transfer_timeout():
    """Simultaneous campaigns would split the vote repeatedly."""
    campaign_times = []
    for name in ("a", "b"):
        node = ReplicaHarness(name, (), make_state_with_successor("c", master="c")).start()
        while not get_vote_requests(node.tick(0.1)):
            assert node.seconds < LOST_SECONDS
        campaign_times.append(node.seconds)
    assert TRANSFER_TIMEOUT_SECONDS < campaign_times[0] < campaign_times[1] - ELECTION_STAGGER_SECONDS / 2


def test_promote_requires_known_node_eligible_to_vote():
    state = make_voter_state(master="a")
    state.nodes["c"] = Member(facts=make_node_facts("c", votes=False))
    assert decide(state, PromoteNode(node_id="b"), "c") == (SuccessorNamed(node_id="b"),)
    assert decide(state, PromoteNode(node_id="a"), "c") == ()
    for name, code in (("x", ExitCode.NOT_FOUND), ("c", ExitCode.CONFLICT)):
        rejection = decide(state, PromoteNode(node_id=name), "c")
        assert isinstance(rejection, Rejection)
        assert rejection.exit_code == code


# Strict mode


def make_strict_state(**overrides) -> State:
    state = make_voter_state(**overrides)
    state.is_strict = True
    return state


def test_strict_node_waits_for_quorum():
    node = ReplicaHarness("a", (), make_strict_state()).start()
    while node.seconds < 4 * LOST_SECONDS:
        node.tick()
    assert not node.replica.is_master
    assert node.replica.blocking_voters(node.seconds) == ["b", "c"]
    node.step(make_peer_heartbeat(nth_term(3)))
    assert node.replica.blocking_voters(node.seconds) == [], "two of three voters are a quorum"


def test_strict_master_without_quorum_rejects_commands_and_steps_down():
    node = elect_master(followers=("b", "c"))
    for state in (node.replica.state, node.replica.context.tentative):
        state.is_strict = True
    node.step(make_peer_heartbeat(nth_term(4), head=node.replica.state.index))
    node.tick()
    responses = node.submit(make_place_command(), "c2").responses
    while node.seconds < 12 and node.replica.is_master:
        responses += node.tick().responses
        responses += node.submit(make_place_command(), f"c{node.seconds}").responses if node.replica.is_master else []
    assert not node.replica.is_master
    assert responses
    assert {response.result.refusal.code for response in responses} == {"unavailable"}
    assert "b, c" in responses[0].result.refusal.reason


def test_strict_mode_is_fixed_at_cluster_creation():
    node = ReplicaHarness("a")
    node.replica.context.facts = make_node_facts("a", founds_strict=True)
    node.start()
    assert node.replica.state.is_strict
    restarted = ReplicaHarness("a", (), node.replica.state.copy(), incarnation=2).start()
    assert restarted.replica.state.is_strict, "strict mode persists without the flag"
    existing_member = ReplicaHarness("a", (), make_voter_state(voters=("a",), master="a"))
    existing_member.replica.context.facts = make_node_facts("a", founds_strict=True)
    existing_member.start()
    journal_kinds = [entry.kind for _ in range(6) for entry in existing_member.tick().journal]
    assert existing_member.replica.is_master
    assert not existing_member.replica.state.is_strict
    assert "not strict" in journal_kinds
