"""The replica's promises, one door: what goes in, and what must come out. Each was once broken (see the simulation)."""

from exo_cli.engine.core.consensus.effects import (
    CommandSubmitted,
    DownloadChanged,
    Effects,
    MessageReceived,
    Publish,
    RequestReceived,
    ResponseReceived,
    RunnerChanged,
    SendRequest,
    SendResponse,
)
from exo_cli.engine.core.events import By, Record
from exo_cli.engine.core.protocol.commands import (
    Command,
    DeleteInstance,
    ReportNode,
    ReportRunner,
    ReportTask,
    Submission,
)
from exo_cli.engine.core.protocol.log_format import encode_record
from exo_cli.engine.core.protocol.messages import (
    ErrorResponse,
    GetLogTail,
    GetSnapshot,
    Heartbeat,
    Hello,
    LogBatch,
    LogTail,
    Snapshot,
    SubmitRequest,
    SubmitResponse,
    Welcome,
)
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import TaskStatus
from tests.support.builders import MIB, a_card, a_download, a_node, a_state, a_status, a_task, a_wish
from tests.support.replica_harness import Node, a_pair, a_snapshot


def said(effects: Effects) -> list[str]:
    """The answers to clients."""
    return [f"{each.reply_to} {each.result.status} {each.result.changed}" for each in effects.responses]


def events(records: list[Record]) -> list[str]:
    return [each.event.type for each in records]


def a_tail(master: Node, first: int) -> LogTail:
    lines = tuple(encode_record(each).decode().rstrip("\n") for each in master.log if each.index >= first)
    return LogTail(lines=lines, head=master.replica.state.index, term=master.replica.context.log.term)


# Joining and following -----------------------------------------------------------------------------------------------


def test_a_newcomer_asks_for_a_snapshot_in_the_name_of_the_cluster_that_welcomed_it():
    master, follower = Node("a").start(), Node("b", ("a:7101",)).start()
    follower.tick()
    cluster = master.replica.state.cluster_id
    follower.answer(Hello, Welcome(cluster_id=cluster, master="a", master_address="a:7101", term=1, head=2), master)
    assert follower.replica.build_envelope(GetSnapshot()).cluster == cluster
    reply = master.step(RequestReceived(follower.replica.build_envelope(GetSnapshot()), "q"))
    assert [type(each.message) for each in reply.messages if isinstance(each, SendResponse)] == [Snapshot]


def test_a_follower_joins_by_its_own_report():
    _, follower = a_pair()
    (submit,) = follower.asks()
    assert isinstance(submit, SubmitRequest)
    assert isinstance(submit.submissions[0].command, ReportNode)


def test_a_gap_is_asked_for_once():
    master, follower = a_pair()
    master.wish(a_wish())
    assert follower.asks(follower.beat(3, master)) == [GetLogTail(first_index=3, previous_term=1)]
    assert follower.asks(follower.beat(3, master)) == []
    follower.beat(3, master)
    assert follower.replica.follower.link.phase == "following"


def test_a_snapshot_that_comes_while_a_tail_is_asked_for_does_not_leave_it_joining():
    """Sim seed 4212: reports were never handed in again."""
    master, follower = a_pair()
    master.wish(a_wish())
    follower.beat(3, master)
    tail_asked = follower.all
    follower.replica.follower.request_snapshot(effects := Effects())
    (ask,) = [each for each in effects.messages if isinstance(each, SendRequest)]
    follower.step(ResponseReceived(ask.request_id, master.replica.build_envelope(a_snapshot(master))))
    (tail_ask,) = [each for each in tail_asked.messages if isinstance(each, SendRequest)]
    follower.step(ResponseReceived(tail_ask.request_id, master.replica.build_envelope(a_tail(master, 3))))
    follower.beat(3, master)
    assert follower.replica.follower.link.phase == "following"
    assert follower.replica.state.index == 3


def test_a_snapshot_older_than_the_log_is_left_alone():
    master, follower = a_pair()
    old = a_snapshot(master)
    master.wish(a_wish())
    follower.beat(3, master)
    follower.answer(GetLogTail, a_tail(master, 3), master)
    follower.replica.follower.request_snapshot(effects := Effects())
    (ask,) = [each for each in effects.messages if isinstance(each, SendRequest)]
    follower.replica.follower.link.phase = "following"  # a welcome let it go on by a tail meanwhile
    assert follower.step(ResponseReceived(ask.request_id, master.replica.build_envelope(old))).reset_log is None
    assert follower.replica.state.index == 3


def test_what_a_master_that_lost_the_end_of_its_log_publishes_is_not_put_behind_another_history():
    """Its indexes fit, its events do not: the follower asks before it takes anything, and takes the state."""
    master, follower = a_pair()
    master.wish(a_wish(), "c1")
    follower.step(MessageReceived(master.replica.build_envelope(LogBatch(term=1, lines=a_tail(master, 3).lines))))
    assert follower.replica.state.index == 3
    effects = follower.step(MessageReceived(master.replica.build_envelope(LogBatch(term=2, lines=("not looked at",)))))
    assert effects.records == []
    assert follower.asks(effects) == [GetLogTail(first_index=4, previous_term=1)]
    assert follower.replica.follower.link.phase == "catching"


def test_a_snapshot_with_another_hash_is_refused():
    master, follower = Node("a").start(), Node("b", ("a:7101",)).start()
    follower.tick()
    cluster = master.replica.state.cluster_id
    follower.answer(Hello, Welcome(cluster_id=cluster, master="a", master_address="a:7101", term=1, head=2), master)
    forged = a_snapshot(master).model_copy(update={"state_hash": "0" * 64})
    effects = follower.answer(GetSnapshot, forged, master)
    assert effects.reset_log is None
    assert follower.replica.state.index == -1
    assert follower.replica.follower.link.phase == "seeking"


def test_published_records_come_once_and_in_order():
    master, follower = a_pair()
    master.wish(a_wish(), "c1")
    master.wish(a_wish(new=True), "c2")
    lines = [encode_record(each).decode().rstrip("\n") for each in master.log[3:]]
    for order in ([1], [1, 0], [0]):
        batch = LogBatch(term=1, lines=tuple(lines[each] for each in order))
        follower.step(MessageReceived(master.replica.build_envelope(batch)))
    assert [each.index for each in follower.log] == [3, 4]
    assert follower.replica.state.hash() == master.replica.state.hash()


def test_a_foreign_message_is_dropped():
    master, follower = a_pair()
    other = Node("x").start()
    effects = follower.step(MessageReceived(other.replica.build_envelope(Heartbeat(term=9, master="x", head=99))))
    assert effects.messages == []
    assert effects.journal[0].kind == "dropped"
    assert (
        master.step(RequestReceived(other.replica.build_envelope(GetSnapshot()), "q")).messages[0].message.code
        == "other_cluster"
    )  # type: ignore[union-attr]


def test_a_copied_folder_is_refused():
    master, _ = a_pair()
    for address, source in (("z:1", Node("b")), ("z:2", Node("b"))):
        hello = Hello(address=address, facts=a_node("b"))
        effects = master.step(RequestReceived(source.replica.build_envelope(hello), "q"))
        last = next(each.message for each in effects.messages if isinstance(each, SendResponse))
    assert isinstance(last, ErrorResponse)
    assert last.code == "duplicate_id"
    assert last.hint


# Who begins ----------------------------------------------------------------------------------------------------------


def refused(node: Node, *, seeks: bool, fresh: bool, other: Node) -> bool:
    """Whether a node begins when the other says that it knows no master."""
    node.tick(20.0)
    details: dict[str, object] = {"seeks": seeks, "fresh": fresh}
    node.answer(Hello, ErrorResponse(code="no_master", reason="none", details=details), other)
    return node.replica.is_master


def test_of_two_new_nodes_the_smaller_id_begins():
    a, b = Node("a", ("b:7101",)).start(), Node("b", ("a:7101",)).start()
    assert refused(a, seeks=True, fresh=True, other=b)
    assert not refused(b, seeks=True, fresh=True, other=a)


def test_a_follower_of_a_master_that_is_away_does_not_begin():
    """Sim seed 5: two of them met, and one took the cluster over."""
    _, b = a_pair()
    a_new_life = Node("b", ("c:7101",), b.replica.state, life=2).start()
    assert not refused(a_new_life, seeks=True, fresh=False, other=Node("c"))
    assert not refused(Node("a", ("b:7101",)).start(), seeks=False, fresh=False, other=b)


def test_a_node_with_a_history_begins_before_a_new_one():
    alone = Node("z").start()
    again = Node("z", ("a:7101",), alone.replica.state, life=2).start()
    assert not again.replica.is_master
    assert refused(again, seeks=True, fresh=True, other=Node("a"))
    assert not refused(Node("a", ("z:7101",)).start(), seeks=True, fresh=False, other=again)


# Disk ----------------------------------------------------------------------------------------------------------------


def test_a_term_that_could_not_be_written_begins_later():
    node = Node("a")
    node.is_full = True
    node.start()
    assert said(node.wish(a_wish())) == ["me refused unchanged"]
    hello = Hello(address="b:7101", facts=a_node("b"))
    greeted = node.step(RequestReceived(Node("b").replica.build_envelope(hello), "q"))
    assert [each.message.code for each in greeted.messages if isinstance(each, SendResponse)] == ["no_master"]  # type: ignore[union-attr]
    assert [each for each in node.tick(2.0).messages if isinstance(each, Publish) and each.topic == "events"] == []
    node.is_full = False
    node.tick(2.0)
    assert events(node.log) == ["TermStarted", "VotersChanged", "NodeJoined"]
    assert node.replica.is_member


def test_reports_wait_in_order_until_the_disk_takes_them():
    node = Node("a").start()
    node.wish(a_wish())
    (runner_id,) = node.replica.reconciler.local.runners
    node.is_full = True
    for status in ("Idle", "Loading", "Loaded"):
        node.step(RunnerChanged(runner_id, 3, a_status(status)))
    assert said(node.wish(a_wish(new=True), "c2")) == ["me refused unchanged"]
    node.is_full = False
    node.tick(0.1)
    assert len(node.log) == 4, "it is tried again after a while"
    node.tick(2.0)
    assert [each.event.runner_status.type for each in node.log[4:]] == ["RunnerIdle", "RunnerLoading", "RunnerLoaded"]  # type: ignore[union-attr]


def test_of_two_wishes_at_once_that_fit_alone_the_second_is_refused_with_the_figures():
    """Also before the first is durable: both are in one message."""
    master, follower = a_pair()
    wishes = [a_wish(a_card(name, layer_bytes=500 * MIB), nodes=("a",)) for name in ("one", "other")]
    submissions = tuple(
        Submission(command_id=wish.model_card.model_id, by=By(node="b"), command=wish) for wish in wishes
    )
    effects = master.step(
        RequestReceived(follower.replica.build_envelope(SubmitRequest(term=1, submissions=submissions)), "q")
    )
    (answers,) = [each.message for each in effects.messages if isinstance(each, SendResponse)]
    assert isinstance(answers, SubmitResponse)
    first, second = answers.answers
    assert (first.changed, second.status) == ("created", "refused")
    assert second.refusal is not None
    details = second.refusal.details
    assert details["missing_bytes"] == details["needed_bytes"] - details["usable_bytes"]["a"] > 0
    assert second.refusal.exit_code == 9


def test_a_hint_too_long_to_be_sent_is_left_out_whole():
    """It names the model by its path; a refusal that could not be put into a message would end the master."""
    for length, has_hint in ((3000, True), (9000, False)):
        card = a_card("m", source="folder", path="/" * length + "m")
        (answered,) = Node("a").start().wish(a_wish(card, min_nodes=2)).responses
        assert answered.result.refusal is not None
        assert (answered.result.refusal.hint is not None) == has_hint


def test_unchanged_is_answered_once_what_it_rests_on_is_durable():
    """Sim seed 392: two wishes came in one message, the first was not written."""
    master, follower = a_pair()
    wishes = [Submission(command_id=f"c{each}", by=By(node="b"), command=a_wish()) for each in (1, 2)]
    master.is_full = True
    effects = master.step(
        RequestReceived(follower.replica.build_envelope(SubmitRequest(term=1, submissions=tuple(wishes))), "q")
    )
    (answers,) = [each.message for each in effects.messages if isinstance(each, SendResponse)]
    assert isinstance(answers, SubmitResponse)
    assert [each.status for each in answers.answers] == ["refused", "refused"]
    master.is_full = False
    effects = master.step(
        RequestReceived(follower.replica.build_envelope(SubmitRequest(term=1, submissions=tuple(wishes))), "q")
    )
    (answers,) = [each.message for each in effects.messages if isinstance(each, SendResponse)]
    assert isinstance(answers, SubmitResponse)
    assert [each.changed for each in answers.answers] == ["created", "unchanged"]
    assert answers.answers[0].subject == answers.answers[1].subject


def test_a_batch_that_is_torn_is_not_taken_for_done():
    """A power cut may keep the first records of a command alone; asked again, the rest follows."""
    node = Node("a").start()
    node.wish(a_wish())
    instance_id = next(iter(node.replica.state.instances))
    before = len(node.log)
    node.step(CommandSubmitted(Submission(command_id="t1", by=By(node="a"), command=_begun(instance_id)), "me"))
    node.wish(DeleteInstance(instance_id=instance_id), "delete")
    torn = State()
    for record in node.log[: before + 2]:
        apply(torn, record)
    assert events(node.log)[before : before + 3] == ["TaskCreated", "TaskStatusUpdated", "InstanceDeleted"]
    again = Node("a", (), torn, life=2).start()
    assert said(again.wish(DeleteInstance(instance_id=instance_id), "delete")) == ["me committed deleted"]
    assert instance_id not in again.replica.state.instances


def _begun(instance_id: str) -> Command:
    return ReportTask(task=a_task("t", instance_id, TaskStatus.RUNNING), ends=False)


# Answers -------------------------------------------------------------------------------------------------------------


def test_the_same_command_again_has_the_same_answer():
    node = Node("a").start()
    first, again = node.wish(a_wish()), node.wish(a_wish(), reply_to="again")
    assert said(first) == ["me committed created"]
    assert said(again) == ["again committed created"]
    assert first.responses[0].result == again.responses[0].result
    assert again.records == []


def test_a_follower_hands_a_command_in_once_however_often_it_is_asked():
    _, follower = a_pair()
    follower.wish(a_wish())
    follower.wish(a_wish(), reply_to="again")
    assert [each.command_id for each in follower.replica.follower.outbox].count("c1") == 1


def test_nobody_waits_past_the_deadline():
    _, follower = a_pair()
    follower.wish(a_wish())
    assert said(follower.tick(9.9)) == []
    assert said(follower.tick(0.2)) == ["me unknown unchanged"]


def test_a_report_that_comes_again_late_does_not_undo_what_came_after_it():
    """Sim seed 1013: Running, Ready, and then the first message once more."""
    master, follower = a_pair()
    master.wish(a_wish())
    (instance,) = master.replica.state.instances.values()
    runner_id = instance.runner_ids[0]

    def submit(*statuses: str) -> None:
        reports = [
            Submission(
                command_id=f"r-{each}",
                by=By(node="a"),
                command=ReportRunner(node_id="a", runner_id=runner_id, attempt=9, status=a_status(each)),
            )
            for each in statuses
        ]
        master.step(
            RequestReceived(follower.replica.build_envelope(SubmitRequest(term=1, submissions=tuple(reports))), "q")
        )

    submit("Running", "Ready")
    submit("Running")
    assert master.replica.state.runners[runner_id].status.type == "RunnerReady"


def test_an_answer_counts_once_the_own_state_holds_it():
    """Sim seed 82: a follower shut its runner down before it knew that the failure was the last one."""
    master, follower = a_pair()
    answers = master.step(RequestReceived(follower.replica.build_envelope(follower.asks()[0]), "q"))
    (reply,) = [each.message for each in answers.messages if isinstance(each, SendResponse)]
    follower.answer(SubmitRequest, reply, master)
    follower.replica.reconciler.local.downloading.add("tiny")
    follower.step(DownloadChanged(a_download("b")))
    answers = master.step(RequestReceived(follower.replica.build_envelope(follower.asks()[0]), "q"))
    (reply,) = [each.message for each in answers.messages if isinstance(each, SendResponse)]
    follower.answer(SubmitRequest, reply, master)
    assert follower.replica.reconciler.local.downloading == {"tiny"}
    follower.beat(4, master)
    follower.answer(GetLogTail, a_tail(master, 3), master)
    assert follower.replica.reconciler.local.downloading == set()


# Looking after -------------------------------------------------------------------------------------------------------


def test_a_member_that_was_never_heard_is_found_silent():
    master, follower = a_pair()
    master.step(RequestReceived(follower.replica.build_envelope(follower.asks()[0]), "q"))
    assert "b" in master.replica.state.nodes
    for _ in range(30):
        master.tick()
    assert "b" not in master.replica.state.nodes


def test_a_master_that_slept_loses_nobody():
    master, follower = a_pair()
    master.step(RequestReceived(follower.replica.build_envelope(follower.asks()[0]), "q"))
    master.tick()
    master.tick(120.0)
    assert "b" in master.replica.state.nodes


def test_a_master_that_is_back_alone_places_where_somebody_is():
    """What was wished while it was none is decided as soon as it is one: it has waited for nobody by then."""
    nodes = {"a": a_node("a"), "b": a_node("b", memory_bytes=16384 * MIB)}
    state = a_state(nodes=nodes)
    state.term, state.index, state.voters, state.master = 3, 20, ("a",), "a"
    node = Node("a", (), state, life=2).start()
    node.wish(a_wish())
    for _ in range(8):
        node.tick()
    assert node.replica.is_master
    assert [each.shards[0].node_id for each in node.replica.state.instances.values()] == ["a"]
