"""Going on after a loss: in which term, whose votes count, and what is said again. Each once went wrong in a story."""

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
from exo_cli.engine.core.consensus.membership import LOST_SECONDS
from exo_cli.engine.core.consensus.terms import next_epoch_term, term_epoch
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
from tests.support.builders import a_download, a_node, a_state, an_instance
from tests.support.replica_harness import Node, a_log, a_pair, a_snapshot, a_voter


def asked(node: Node, kind: type) -> list[SendRequest]:
    return [each for each in node.all.messages if isinstance(each, SendRequest) and isinstance(each.message, kind)]


def test_who_lost_all_others_begins_no_term_that_they_may_have_given_away():
    """They still vote, and may have elected somebody in the term after its own."""
    state = a_log(master="a")
    del state.nodes["b"], state.nodes["c"]
    node = Node("a", (), state).start()
    assert not node.replica.is_master
    while not node.replica.is_master and node.seconds < 60:
        node.tick()
    assert LOST_SECONDS < node.seconds < LOST_SECONDS + 2
    assert term_epoch(node.replica.state.term) != term_epoch(3)


def test_who_gets_no_vote_learns_above_which_term_there_is_one():
    node = a_voter()
    node.tick()
    ask = asked(node, VoteRequest)[0]
    answer = VoteResponse(term=4, trial=True, granted=False, taken=7)
    node.step(ResponseReceived(ask.request_id, Node("b", (), a_log()).replica.build_envelope(answer)))
    node.tick(CAMPAIGN_TIMEOUT_SECONDS + 0.5)
    assert {each.message.term for each in asked(node, VoteRequest)} == {8}


def test_who_took_part_in_a_later_term_than_the_masters_tells_the_master():
    """It would follow nobody, and the master would never know."""
    node = Node("a", ("b:7101",), a_log())
    node.replica.election.last_vote = Vote(term=5, candidate="a")
    node.start().tick()
    cluster_id = node.replica.state.cluster_id
    welcome = Welcome(cluster_id=cluster_id, master="c", master_address="c:7101", term=3, head=20)
    node.answer(Hello, welcome, Node("b", (), a_log()))
    (greeted,) = asked(node, Hello)
    assert (greeted.address, greeted.message.term) == ("c:7101", 5)


def test_voters_of_another_epoch_cannot_be_waited_for():
    """They live, and have no vote in this one."""
    node = a_voter(term=next_epoch_term(3, "a"))
    while not node.replica.is_master and node.seconds < 60:
        for name in ("b", "c"):
            body = PeerHeartbeat(address=f"{name}:7101", term=3, head=99)
            node.step(MessageReceived(Node(name, (), a_log()).replica.build_envelope(body)))
        node.tick()
    assert LOST_SECONDS < node.seconds < LOST_SECONDS + 2


def test_what_a_lost_master_had_answered_is_said_again_by_who_takes_over():
    master, follower = a_pair()
    for given in (None, DownloadChanged(a_download("b"))):
        if given is not None:
            follower.step(given)
        answers = master.step(
            RequestReceived(follower.replica.build_envelope(asked(follower, SubmitRequest)[0].message), "q")
        )
        (reply,) = [each.message for each in answers.messages if isinstance(each, SendResponse)]
        follower.answer(SubmitRequest, reply, master)
    assert "b" in master.replica.state.downloads
    assert not follower.replica.state.downloads, "its record was on the way when the master was lost"
    effects = Effects()
    follower.replica.transitions.become_master(9, follower._now(), effects)
    assert [each for each in effects.records if isinstance(each.event, NodeDownloadProgress)]


def test_an_answer_of_the_master_before_counts_for_nothing_once_another_leads():
    """It came late: all had been handed in again, and was then believed to be in the log."""
    master, follower = a_pair()
    (report,) = asked(follower, SubmitRequest)
    answers = master.step(RequestReceived(follower.replica.build_envelope(report.message), "q"))
    (reply,) = [each.message for each in answers.messages if isinstance(each, SendResponse)]
    waiting = list(follower.replica.follower.outbox)
    follower.step(MessageReceived(master.replica.build_envelope(Heartbeat(term=2, master="c", head=21))))
    follower.step(ResponseReceived(report.request_id, master.replica.build_envelope(reply)))
    assert waiting
    assert follower.replica.follower.outbox == waiting


def test_an_answer_is_no_sign_that_events_are_heard():
    """A node whose reports were answered all the time stayed for ever where it had stopped hearing them."""
    master, follower = a_pair()
    (report,) = asked(follower, SubmitRequest)
    heard = follower.replica.follower.link.master_seen_at
    follower.tick(1.0)
    answers = master.step(RequestReceived(follower.replica.build_envelope(report.message), "q"))
    (reply,) = [each.message for each in answers.messages if isinstance(each, SendResponse)]
    follower.step(ResponseReceived(report.request_id, master.replica.build_envelope(reply)))
    assert not follower.replica.follower.outbox
    assert follower.replica.follower.link.master_seen_at == heard


def test_the_end_of_another_masters_log_proves_nothing():
    """The one before may still be asked, and answer, when a new one has published its first records."""
    node = Node("b", ("a:7101",), a_log(master="a")).start()
    node.tick()
    cluster_id = node.replica.state.cluster_id
    before = Node("a", (), a_log(master="a"))
    node.answer(Hello, Welcome(cluster_id=cluster_id, master="a", master_address="a:7101", term=3, head=20), before)
    (ask,) = asked(node, GetLogTail)
    node.step(MessageReceived(before.replica.build_envelope(Heartbeat(term=4, master="c", head=21))))
    node.step(ResponseReceived(ask.request_id, before.replica.build_envelope(LogTail(head=20, term=3))))
    assert not node.replica.follower.link.log_matches
    node.step(MessageReceived(before.replica.build_envelope(Heartbeat(term=4, master="c", head=21))))
    node.answer(GetLogTail, LogTail(head=20, term=4), before)
    assert node.replica.follower.link.log_matches


def test_who_learned_of_a_later_term_is_not_elected_in_an_earlier_one():
    node = a_voter()
    node.tick()
    late = asked(node, VoteRequest)[0]
    node.replica.context.log.term = 4  # its records came, and the disk did not take them
    for trial in (True, False):
        answer = VoteResponse(term=4, trial=trial, granted=True)
        node.step(ResponseReceived(late.request_id, Node("b", (), a_log()).replica.build_envelope(answer)))
    assert not node.replica.is_master


def test_an_instance_that_is_lost_is_named_though_nobody_wished_for_it():
    """It was moved there; whoever placed the same model was told of it."""
    lost, kept = (an_instance(name, ("a",)) for name in ("i-lost", "i-kept"))
    state, theirs = a_state(instances=(lost, kept)), a_state(instances=(kept,))
    node = Node("b", ("a:7101",), state).start()
    node.tick()
    theirs.term = 2
    master = Node("a", (), theirs)
    welcome = Welcome(cluster_id="c-test", master="a", master_address="a:7101", term=2, head=100)
    node.answer(Hello, welcome, master)
    node.answer(GetLogTail, LogTail(head=100, term=2, snapshot_needed=True), master)
    effects = node.answer(GetSnapshot, a_snapshot(master), master)
    (note,) = [each for each in effects.journal if each.kind == "undone"]
    assert note.fields["why"] == "acknowledged alone (created i-lost)"


def test_a_master_takes_what_is_handed_in_to_its_own_term_alone():
    """What came before it may have been lost with the master of another term, and is handed in again first."""
    master, follower = a_pair()
    (report,) = [each.message for each in asked(follower, SubmitRequest)]
    for term, answered in ((0, "Refusal"), (1, "Answers")):
        given = report.model_copy(update={"term": term})
        effects = master.step(RequestReceived(follower.replica.build_envelope(given), "q"))
        assert [each.message.type for each in effects.messages if isinstance(each, SendResponse)] == [answered]


def greeted_later(node: Node) -> set[str]:
    """Whom it asks for a master within half a minute, though nobody answers."""
    greeted = set[str]()
    for _ in range(60):
        node.tick()
        for ask in asked(node, Hello):
            greeted.add(ask.address)
            node.step(ResponseReceived(ask.request_id, None, "timeout"))
    return greeted


def test_who_yields_to_a_master_asks_again_when_its_question_is_lost():
    """It went on alone, and its log knows nobody else; whoever it hears may know more."""
    node = Node("a").start()
    others = a_log()
    others.cluster_id = node.replica.state.cluster_id
    hello = Hello(address="b:7101", facts=a_node("b"), term=9, leads=2, since=9)
    node.step(RequestReceived(Node("b", (), others).replica.build_envelope(hello), "q"))
    assert not node.replica.is_master
    node.step(ResponseReceived(asked(node, Hello)[0].request_id, None, "timeout"))
    assert greeted_later(node) == {"b:7101"}
    node.step(
        MessageReceived(Node("c", (), others).replica.build_envelope(PeerHeartbeat(address="c:7101", term=9, head=30)))
    )
    assert greeted_later(node) == {"b:7101", "c:7101"}
