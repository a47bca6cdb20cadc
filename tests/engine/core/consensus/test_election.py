"""Who orders events: votes, epochs, and two masters that meet."""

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
from exo_cli.engine.core.consensus.membership import LOST_SECONDS
from exo_cli.engine.core.consensus.terms import format_term, next_epoch_term, term_epoch
from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.events import NodeTimedOut, SuccessorNamed
from exo_cli.engine.core.protocol.commands import PromoteNode
from exo_cli.engine.core.protocol.messages import PeerHeartbeat, Vote, VoteRequest, VoteResponse
from exo_cli.engine.core.reducer import apply_to_copy
from exo_cli.engine.core.scheduler.decider import decide
from exo_cli.engine.core.state import Node as Member
from exo_cli.engine.core.state import State
from tests.support.builders import a_node, a_record, a_wish
from tests.support.replica_harness import LATER, Node, a_log, a_voter


def ask(node: Node, *, term=4, last_term=3, last_index=20, trial=False, source="b") -> bool:
    """Whether a node gets the vote. It is on the disk before anybody hears of it."""
    question = VoteRequest(term=term, last_term=last_term, last_index=last_index, trial=trial)
    effects = node.replica.step(
        RequestReceived(Node(source, (), a_log()).replica.build_envelope(question), "q"), node._now()
    )
    (answer,) = [each.message for each in effects.messages if isinstance(each, SendResponse)]
    assert isinstance(answer, VoteResponse)
    assert (effects.vote is not None) == (answer.granted and not trial)
    return answer.granted


@pytest.mark.parametrize(
    ("question", "granted"),
    [
        ({}, True),
        ({"last_index": 21}, True),
        ({"last_index": 19}, False),
        ({"last_term": 4, "last_index": 1}, True),
        ({"last_term": 2, "last_index": 99}, False),
        ({"term": 3}, False),
        ({"term": next_epoch_term(3, "b")}, False),
    ],
)
def test_a_vote_is_for_a_log_that_is_not_behind_and_a_later_term(question, granted):
    for trial in (True, False):
        assert ask(a_voter(), trial=trial, **question) == granted


def test_there_is_one_vote_a_term_also_after_a_restart():
    node = a_voter()
    assert ask(node, trial=True, source="c")
    assert ask(node, source="b")
    assert ask(node, source="b"), "the answer may have been lost"
    assert not ask(node, source="c")
    again = Node("a", (), a_log(), life=2)
    again.replica.election.last_vote = node.replica.election.last_vote
    again.start()
    again.seconds = LATER
    assert not ask(again, source="c")
    assert ask(again, source="c", term=5)


def test_who_hears_a_master_gives_no_vote():
    node = a_voter()
    node.replica.context.record_master_contact(node.seconds)
    assert not ask(node, trial=True)
    assert not ask(node)


def votes(effects: Effects) -> list[VoteRequest]:
    return [
        each.message
        for each in effects.messages
        if isinstance(each, SendRequest) and isinstance(each.message, VoteRequest)
    ]


def grant(node: Node, source: str) -> Effects:
    """The answer of a voter to the last question."""
    (last,) = [
        each for each in node.all.messages if isinstance(each, SendRequest) and isinstance(each.message, VoteRequest)
    ][-1:]
    assert isinstance(last.message, VoteRequest)
    answer = VoteResponse(term=last.message.term, trial=last.message.trial, granted=True)
    return node.step(ResponseReceived(last.request_id, Node(source, (), a_log()).replica.build_envelope(answer)))


def test_a_silent_master_is_replaced_after_a_trial_and_a_vote():
    node = a_voter()
    assert [each.trial for each in votes(node.tick())] == [True, True]
    assert node.replica.election.last_vote == Vote(), "a trial costs nothing"
    assert [each.trial for each in votes(grant(node, "b"))] == [False, False]
    assert node.replica.election.last_vote == Vote(term=4, candidate="a")
    assert not node.replica.is_master
    grant(node, "b")
    assert node.replica.is_master
    assert (node.replica.state.term, node.replica.state.master) == (4, "a")
    assert node.replica.state.voters == ("a", "b", "c"), "they stay"


def test_an_answer_to_an_earlier_question_counts_for_nothing():
    node = a_voter()
    node.tick()
    (late,) = [
        each for each in node.all.messages if isinstance(each, SendRequest) and isinstance(each.message, VoteRequest)
    ][-1:]
    grant(node, "b")
    answer = VoteResponse(term=4, trial=True, granted=True)
    node.step(ResponseReceived(late.request_id, Node("c", (), a_log()).replica.build_envelope(answer)))
    assert not node.replica.is_master


def test_who_is_left_alone_goes_on_in_an_epoch_of_its_own():
    node = a_voter()
    while not node.replica.is_master and node.seconds < 60:
        node.tick()
    assert LOST_SECONDS < node.seconds < LOST_SECONDS + 2
    assert term_epoch(node.replica.state.term) != term_epoch(3)
    assert node.replica.state.voters == ("a",)


def pulse(term: int, *, leads: int = 0, source: str = "b", head: int = 20, since: int | None = None) -> MessageReceived:
    body = PeerHeartbeat(
        address=f"{source}:7101", term=term, head=head, leads=leads, since=term if since is None else since
    )
    return MessageReceived(Node(source, (), a_log()).replica.build_envelope(body))


def test_of_two_nodes_that_are_left_the_one_with_the_longer_log_goes_on():
    for head, goes_on in ((19, True), (21, False)):
        node = a_voter(voters=("c",))
        while node.seconds < LOST_SECONDS + 2:
            node.step(pulse(3, head=head))
            node.tick()
        assert node.replica.is_master == goes_on


def a_master(*, followers: tuple[str, ...]) -> Node:
    """Of term 4, with so many nodes that follow."""
    node = a_voter()
    node.tick()
    grant(node, "b")
    grant(node, "b")
    for name in followers:
        node.step(pulse(4, source=name, head=node.replica.state.index))
    return node


@pytest.mark.parametrize(
    ("followers", "term", "leads", "stays"),
    [
        ((), 5, 1, False),  # elected after it
        (("b", "c"), 5, 1, False),
        (("b",), 3, 2, True),
        (("b",), next_epoch_term(3, "c"), 1, True),  # took over alone, and is alone
        ((), next_epoch_term(3, "c"), 1, True),  # as many: then the one that did not go away
        ((), next_epoch_term(3, "c"), 2, False),
    ],
)
def test_of_two_masters_one_goes_on_and_its_term_is_above_both(followers, term, leads, stays):
    node = a_master(followers=followers)
    node.step(pulse(term, leads=leads, source="c" if "c" not in followers else "b"))
    assert node.replica.is_master == stays
    if stays:
        assert node.replica.context.log.term >= max(4, term)


def test_who_went_on_already_is_not_outdone_for_its_higher_term():
    """Of two that each take a term above the other's none would ever follow."""
    for since, stays in ((3, False), (5, True)):
        node = a_master(followers=())
        node.step(pulse(next_epoch_term(4, "c"), leads=1, source="c", since=since))
        assert node.replica.is_master == stays


def test_a_master_that_slept_looks_around_before_it_goes_on():
    """While it was frozen another one may have taken over; what that one did must stay."""
    node = a_master(followers=("b", "c"))
    node.tick(0.2)
    effects = node.tick(LOST_SECONDS + 1)
    assert not node.replica.is_master
    assert votes(effects) == [], "it does not stand at once either"


def test_terms_for_people():
    assert [format_term(each) for each in (0, 7, next_epoch_term(7, "a"), next_epoch_term(7, "a") + 2)] == [
        "0",
        "7",
        "1.0",
        "1.2",
    ]
    assert next_epoch_term(next_epoch_term(7, "a"), "b") > next_epoch_term(7, "a") > 7


# Handing over --------------------------------------------------------------------------------------------------------


def a_named(name="b", **log) -> State:
    """A log that ends with a wish for another master."""
    state = a_log(**log)
    state.successor = name
    return state


def test_who_is_named_stands_at_once_and_gets_the_vote_though_there_is_a_master():
    node = Node("b", (), a_named(voters=("a",), master="a")).start()
    node.replica.follower.link.phase = "following"
    node.replica.context.record_master_contact(node.seconds)
    assert [each.trial for each in votes(node.tick())] == [True]
    assert [each.trial for each in votes(grant(node, "a"))] == [False]
    grant(node, "a")
    assert node.replica.is_master, "with the votes of those that vote"
    assert (node.replica.state.master, node.replica.state.successor) == ("b", "")


@pytest.mark.parametrize(("candidate", "granted"), [("b", True), ("c", False)])
def test_a_master_makes_room_for_who_is_named_and_for_nobody_else(candidate, granted):
    node = a_master(followers=("b", "c"))
    node.wish(PromoteNode(node_id="b"))
    state = node.replica.state
    asked = {"term": 5, "last_term": state.term, "last_index": state.index, "source": candidate}
    assert ask(node, trial=True, **asked) == granted
    assert node.replica.is_master
    assert ask(node, **asked) == granted
    assert node.replica.is_master != granted


def test_nobody_stands_beside_who_is_named_and_a_lost_one_is_named_no_more():
    node = Node("a", (), a_named(voters=("a",), master="a")).start()
    for _ in range(int(TRANSFER_TIMEOUT_SECONDS / 0.5)):
        node.tick()
        assert not node.replica.is_master
    node.tick()
    assert node.replica.is_master
    state = apply_to_copy(a_named(), a_record(NodeTimedOut(node_id="b"), 21))
    assert state.successor == ""


def test_where_who_is_named_is_lost_the_others_stand_one_after_another():
    """At once each would have its own vote, again and again."""
    began = []
    for name in ("a", "b"):
        node = Node(name, (), a_named("c", master="c")).start()
        while not votes(node.tick(0.1)):
            assert node.seconds < LOST_SECONDS
        began.append(node.seconds)
    assert TRANSFER_TIMEOUT_SECONDS < began[0] < began[1] - ELECTION_STAGGER_SECONDS / 2


def test_who_may_be_named():
    state = a_log(master="a")
    state.nodes["c"] = Member(facts=a_node("c", votes=False))
    assert decide(state, PromoteNode(node_id="b"), "c") == (SuccessorNamed(node_id="b"),)
    assert decide(state, PromoteNode(node_id="a"), "c") == ()
    for name, code in (("x", ExitCode.NOT_FOUND), ("c", ExitCode.CONFLICT)):
        refused = decide(state, PromoteNode(node_id=name), "c")
        assert isinstance(refused, Rejection)
        assert refused.exit_code == code


# A strict cluster ----------------------------------------------------------------------------------------------------


def a_strict_one(**log) -> State:
    state = a_log(**log)
    state.is_strict = True
    return state


def test_who_is_left_of_a_strict_cluster_waits():
    node = Node("a", (), a_strict_one()).start()
    while node.seconds < 4 * LOST_SECONDS:
        node.tick()
    assert not node.replica.is_master
    assert node.replica.blocking_voters(node.seconds) == ["b", "c"]
    node.step(pulse(3))
    assert node.replica.blocking_voters(node.seconds) == [], "two of three are there"


def test_a_strict_master_without_most_voters_grants_nothing_and_is_none_any_more():
    node = a_master(followers=("b", "c"))
    for state in (node.replica.state, node.replica.context.tentative):
        state.is_strict = True
    node.step(pulse(4, head=node.replica.state.index))
    node.tick()
    answers = node.wish(a_wish(), "c2").responses
    while node.seconds < 12 and node.replica.is_master:
        answers += node.tick().responses
        answers += node.wish(a_wish(), f"c{node.seconds}").responses if node.replica.is_master else []
    assert not node.replica.is_master
    assert answers
    assert {each.result.refusal.code for each in answers} == {"unavailable"}
    assert "b, c" in answers[0].result.refusal.reason


def test_a_cluster_is_strict_from_its_beginning():
    node = Node("a")
    node.replica.context.facts = a_node("a", founds_strict=True)
    node.start()
    assert node.replica.state.is_strict
    again = Node("a", (), node.replica.state.copy(), life=2).start()
    assert again.replica.state.is_strict, "also without being told again"
    others = Node("a", (), a_log(voters=("a",), master="a"))
    others.replica.context.facts = a_node("a", founds_strict=True)
    others.start()
    notes = [note.kind for _ in range(6) for note in others.tick().journal]
    assert others.replica.is_master
    assert not others.replica.state.is_strict
    assert "not strict" in notes
