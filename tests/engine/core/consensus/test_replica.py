"""Input and effect tests of `Replica.step`, covering regressions found by the simulation."""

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
from tests.support.builders import (
    MIB,
    make_card,
    make_download,
    make_node_facts,
    make_place_command,
    make_state,
    make_status,
    make_task,
)
from tests.support.replica_harness import ReplicaHarness, make_master_and_follower, make_snapshot, nth_term


def format_responses(effects: Effects) -> list[str]:
    return [f"{response.reply_to} {response.result.status} {response.result.changed}" for response in effects.responses]


def get_event_types(records: list[Record]) -> list[str]:
    return [record.event.type for record in records]


def make_log_tail(master: ReplicaHarness, first_index: int) -> LogTail:
    lines = tuple(encode_record(record).decode().rstrip("\n") for record in master.log if record.index >= first_index)
    return LogTail(lines=lines, head=master.replica.state.index, term=master.replica.context.log.term)


# Joining and following


def test_joining_node_requests_snapshot_with_cluster_id_from_welcome():
    master, follower = ReplicaHarness("a").start(), ReplicaHarness("b", ("a:7101",)).start()
    follower.tick()
    cluster_id = master.replica.state.cluster_id
    follower.deliver_response(
        Hello, Welcome(cluster_id=cluster_id, master="a", master_address="a:7101", term=nth_term(1), head=2), master
    )
    assert follower.replica.build_envelope(GetSnapshot()).cluster == cluster_id
    reply = master.step(RequestReceived(follower.replica.build_envelope(GetSnapshot()), "q"))
    assert [type(send.message) for send in reply.messages if isinstance(send, SendResponse)] == [Snapshot]


def test_follower_joins_by_submitting_node_report():
    _, follower = make_master_and_follower()
    (submit,) = follower.sent_requests()
    assert isinstance(submit, SubmitRequest)
    assert isinstance(submit.submissions[0].command, ReportNode)


def test_log_gap_triggers_single_tail_request():
    master, follower = make_master_and_follower()
    master.submit(make_place_command())
    assert follower.sent_requests(follower.deliver_heartbeat(3, master)) == [
        GetLogTail(first_index=3, previous_term=nth_term(1))
    ]
    assert follower.sent_requests(follower.deliver_heartbeat(3, master)) == []
    follower.deliver_heartbeat(3, master)
    assert follower.replica.follower.link.phase == "following"


def test_follower_catches_up_when_snapshot_overtakes_tail_response():
    """Regression (sim seed 4212): the follower never resubmitted its reports."""
    master, follower = make_master_and_follower()
    master.submit(make_place_command())
    follower.deliver_heartbeat(3, master)
    tail_effects = follower.effects
    follower.replica.follower.request_snapshot(effects := Effects())
    (request,) = [send for send in effects.messages if isinstance(send, SendRequest)]
    follower.step(ResponseReceived(request.request_id, master.replica.build_envelope(make_snapshot(master))))
    (tail_request,) = [send for send in tail_effects.messages if isinstance(send, SendRequest)]
    follower.step(ResponseReceived(tail_request.request_id, master.replica.build_envelope(make_log_tail(master, 3))))
    follower.deliver_heartbeat(3, master)
    assert follower.replica.follower.link.phase == "following"
    assert follower.replica.state.index == 3


def test_snapshot_older_than_log_is_ignored():
    master, follower = make_master_and_follower()
    old_snapshot = make_snapshot(master)
    master.submit(make_place_command())
    follower.deliver_heartbeat(3, master)
    follower.deliver_response(GetLogTail, make_log_tail(master, 3), master)
    follower.replica.follower.request_snapshot(effects := Effects())
    (request,) = [send for send in effects.messages if isinstance(send, SendRequest)]
    follower.replica.follower.link.phase = "following"  # a Welcome led to catch-up by log tail in the meantime
    assert (
        follower.step(ResponseReceived(request.request_id, master.replica.build_envelope(old_snapshot))).reset_log
        is None
    )
    assert follower.replica.state.index == 3


def test_batch_from_new_term_requires_log_match_check():
    """A master that lost its log tail may publish different events at the same indexes."""
    master, follower = make_master_and_follower()
    master.submit(make_place_command(), "c1")
    follower.step(
        MessageReceived(master.replica.build_envelope(LogBatch(term=nth_term(1), lines=make_log_tail(master, 3).lines)))
    )
    assert follower.replica.state.index == 3
    effects = follower.step(
        MessageReceived(master.replica.build_envelope(LogBatch(term=nth_term(2), lines=("never decoded",))))
    )
    assert effects.records == []
    assert follower.sent_requests(effects) == [GetLogTail(first_index=4, previous_term=nth_term(1))]
    assert follower.replica.follower.link.phase == "catching"


def test_snapshot_with_wrong_hash_is_rejected():
    master, follower = ReplicaHarness("a").start(), ReplicaHarness("b", ("a:7101",)).start()
    follower.tick()
    cluster_id = master.replica.state.cluster_id
    follower.deliver_response(
        Hello, Welcome(cluster_id=cluster_id, master="a", master_address="a:7101", term=nth_term(1), head=2), master
    )
    forged = make_snapshot(master).model_copy(update={"state_hash": "0" * 64})
    effects = follower.deliver_response(GetSnapshot, forged, master)
    assert effects.reset_log is None
    assert follower.replica.state.index == -1
    assert follower.replica.follower.link.phase == "seeking"


def test_published_records_are_deduplicated_and_ordered():
    master, follower = make_master_and_follower()
    master.submit(make_place_command(), "c1")
    master.submit(make_place_command(new=True), "c2")
    lines = [encode_record(record).decode().rstrip("\n") for record in master.log[3:]]
    for order in ([1], [1, 0], [0]):
        batch = LogBatch(term=nth_term(1), lines=tuple(lines[index] for index in order))
        follower.step(MessageReceived(master.replica.build_envelope(batch)))
    assert [record.index for record in follower.log] == [3, 4]
    assert follower.replica.state.hash() == master.replica.state.hash()


def test_messages_from_other_cluster_are_dropped_or_rejected():
    master, follower = make_master_and_follower()
    peer = ReplicaHarness("x").start()
    effects = follower.step(
        MessageReceived(peer.replica.build_envelope(Heartbeat(term=nth_term(9), master="x", head=99)))
    )
    assert effects.messages == []
    assert effects.journal[0].kind == "dropped"
    assert (
        master.step(RequestReceived(peer.replica.build_envelope(GetSnapshot()), "q")).messages[0].message.code
        == "other_cluster"
    )  # type: ignore[union-attr]


def test_hello_with_duplicate_node_id_is_rejected():
    master, _ = make_master_and_follower()
    for address, source in (("z:1", ReplicaHarness("b")), ("z:2", ReplicaHarness("b"))):
        hello = Hello(address=address, facts=make_node_facts("b"))
        effects = master.step(RequestReceived(source.replica.build_envelope(hello), "q"))
        response = next(send.message for send in effects.messages if isinstance(send, SendResponse))
    assert isinstance(response, ErrorResponse)
    assert response.code == "duplicate_id"
    assert response.hint


# Bootstrap


def bootstraps_after_no_master_error(node: ReplicaHarness, *, seeks: bool, fresh: bool, peer: ReplicaHarness) -> bool:
    """Return whether `node` becomes master after `peer` responds that it has no master."""
    node.tick(20.0)
    details: dict[str, object] = {"seeks": seeks, "fresh": fresh}
    node.deliver_response(Hello, ErrorResponse(code="no_master", reason="none", details=details), peer)
    return node.replica.is_master


def test_fresh_node_with_lowest_id_bootstraps_cluster():
    a, b = ReplicaHarness("a", ("b:7101",)).start(), ReplicaHarness("b", ("a:7101",)).start()
    assert bootstraps_after_no_master_error(a, seeks=True, fresh=True, peer=b)
    assert not bootstraps_after_no_master_error(b, seeks=True, fresh=True, peer=a)


def test_nodes_do_not_bootstrap_while_existing_master_is_unreachable():
    """Regression (sim seed 5): two followers contacted each other and one took over the cluster."""
    _, b = make_master_and_follower()
    restarted = ReplicaHarness("b", ("c:7101",), b.replica.state, incarnation=2).start()
    assert not bootstraps_after_no_master_error(restarted, seeks=True, fresh=False, peer=ReplicaHarness("c"))
    assert not bootstraps_after_no_master_error(
        ReplicaHarness("a", ("b:7101",)).start(), seeks=False, fresh=False, peer=b
    )


def test_node_with_log_bootstraps_before_fresh_node():
    original = ReplicaHarness("z").start()
    restarted = ReplicaHarness("z", ("a:7101",), original.replica.state, incarnation=2).start()
    assert not restarted.replica.is_master
    assert bootstraps_after_no_master_error(restarted, seeks=True, fresh=True, peer=ReplicaHarness("a"))
    assert not bootstraps_after_no_master_error(
        ReplicaHarness("a", ("z:7101",)).start(), seeks=True, fresh=False, peer=restarted
    )


# Disk


def test_term_start_is_retried_after_failed_append():
    node = ReplicaHarness("a")
    node.is_disk_full = True
    node.start()
    assert format_responses(node.submit(make_place_command())) == ["me refused unchanged"]
    hello = Hello(address="b:7101", facts=make_node_facts("b"))
    hello_effects = node.step(RequestReceived(ReplicaHarness("b").replica.build_envelope(hello), "q"))
    assert [send.message.code for send in hello_effects.messages if isinstance(send, SendResponse)] == ["no_master"]  # type: ignore[union-attr]
    assert [send for send in node.tick(2.0).messages if isinstance(send, Publish) and send.topic == "events"] == []
    node.is_disk_full = False
    node.tick(2.0)
    assert get_event_types(node.log) == ["TermStarted", "VotersChanged", "NodeJoined"]
    assert node.replica.is_member


def test_reports_stay_queued_in_order_while_disk_is_full():
    node = ReplicaHarness("a").start()
    node.submit(make_place_command())
    (runner_id,) = node.replica.reconciler.local.runners
    node.is_disk_full = True
    for status in ("Idle", "Loading", "Loaded"):
        node.step(RunnerChanged(runner_id, 3, make_status(status)))
    assert format_responses(node.submit(make_place_command(new=True), "c2")) == ["me refused unchanged"]
    node.is_disk_full = False
    node.tick(0.1)
    assert len(node.log) == 4, "the append is retried only after a delay"
    node.tick(2.0)
    assert [record.event.runner_status.type for record in node.log[4:]] == [
        "RunnerIdle",
        "RunnerLoading",
        "RunnerLoaded",
    ]  # type: ignore[union-attr]


def test_second_placement_in_batch_is_rejected_when_memory_is_reserved():
    """Each placement fits by itself, and the first is not yet durable when the second is decided."""
    master, follower = make_master_and_follower()
    commands = [
        make_place_command(make_card(name, layer_bytes=500 * MIB), nodes=("a",)) for name in ("first", "second")
    ]
    submissions = tuple(
        Submission(command_id=command.model_card.model_id, by=By(node="b"), command=command) for command in commands
    )
    effects = master.step(
        RequestReceived(follower.replica.build_envelope(SubmitRequest(term=nth_term(1), submissions=submissions)), "q")
    )
    (response,) = [send.message for send in effects.messages if isinstance(send, SendResponse)]
    assert isinstance(response, SubmitResponse)
    first, second = response.answers
    assert (first.changed, second.status) == ("created", "refused")
    assert second.refusal is not None
    details = second.refusal.details
    assert details["missing_bytes"] == details["needed_bytes"] - details["usable_bytes"]["a"] > 0
    assert second.refusal.exit_code == 9


def test_oversized_rejection_hint_is_omitted():
    """The hint contains the model path. A rejection that cannot be encoded would crash the master."""
    for length, has_hint in ((3000, True), (9000, False)):
        card = make_card("m", source="folder", path="/" * length + "m")
        stale_plan = make_place_command(card, min_nodes=2, planned_at=0)
        (response,) = ReplicaHarness("a").start().submit(stale_plan).responses
        assert response.result.refusal is not None
        assert (response.result.refusal.hint is not None) == has_hint


def test_unchanged_result_waits_for_preceding_records_to_be_durable():
    """Regression (sim seed 392): two commands arrived in one batch and the first append failed."""
    master, follower = make_master_and_follower()
    submissions = [
        Submission(command_id=f"c{number}", by=By(node="b"), command=make_place_command()) for number in (1, 2)
    ]
    master.is_disk_full = True
    effects = master.step(
        RequestReceived(
            follower.replica.build_envelope(SubmitRequest(term=nth_term(1), submissions=tuple(submissions))), "q"
        )
    )
    (response,) = [send.message for send in effects.messages if isinstance(send, SendResponse)]
    assert isinstance(response, SubmitResponse)
    assert [result.status for result in response.answers] == ["refused", "refused"]
    master.is_disk_full = False
    effects = master.step(
        RequestReceived(
            follower.replica.build_envelope(SubmitRequest(term=nth_term(1), submissions=tuple(submissions))), "q"
        )
    )
    (response,) = [send.message for send in effects.messages if isinstance(send, SendResponse)]
    assert isinstance(response, SubmitResponse)
    assert [result.changed for result in response.answers] == ["created", "unchanged"]
    assert response.answers[0].subject == response.answers[1].subject


def test_retry_completes_command_after_torn_write():
    """A power failure may persist only the first records of a command."""
    node = ReplicaHarness("a").start()
    node.submit(make_place_command())
    instance_id = next(iter(node.replica.state.instances))
    log_length = len(node.log)
    node.replica.reconciler.admit_task(_make_task_start_report(instance_id).task, True, 0.0)
    node.step(
        CommandSubmitted(
            Submission(command_id="t1", by=By(node="a"), command=_make_task_start_report(instance_id)), "me"
        )
    )
    node.submit(DeleteInstance(instance_id=instance_id), "delete")
    torn = State()
    for record in node.log[: log_length + 2]:
        apply(torn, record)
    assert get_event_types(node.log)[log_length : log_length + 3] == [
        "TaskCreated",
        "TaskStatusUpdated",
        "InstanceDeleted",
    ]
    restarted = ReplicaHarness("a", (), torn, incarnation=2).start()
    assert format_responses(restarted.submit(DeleteInstance(instance_id=instance_id), "delete")) == [
        "me committed deleted"
    ]
    assert instance_id not in restarted.replica.state.instances


def _make_task_start_report(instance_id: str) -> Command:
    return ReportTask(task=make_task("t", instance_id, TaskStatus.RUNNING), ends=False)


# Responses


def test_retried_command_returns_same_result_without_new_records():
    node = ReplicaHarness("a").start()
    first, retry = node.submit(make_place_command()), node.submit(make_place_command(), reply_to="again")
    assert format_responses(first) == ["me committed created"]
    assert format_responses(retry) == ["again committed created"]
    assert first.responses[0].result == retry.responses[0].result
    assert retry.records == []


def test_follower_deduplicates_retried_commands():
    _, follower = make_master_and_follower()
    follower.submit(make_place_command())
    follower.submit(make_place_command(), reply_to="again")
    assert [submission.command_id for submission in follower.replica.follower.outbox].count("c1") == 1


def test_command_result_is_unknown_after_timeout():
    _, follower = make_master_and_follower()
    follower.submit(make_place_command())
    assert format_responses(follower.tick(9.9)) == []
    assert format_responses(follower.tick(0.2)) == ["me unknown unchanged"]


def test_delayed_duplicate_report_does_not_revert_newer_status():
    """Regression (sim seed 1013): Running, Ready, then a duplicate of Running."""
    master, follower = make_master_and_follower()
    master.step(RequestReceived(follower.replica.build_envelope(follower.sent_requests()[0]), "q"))
    master.submit(make_place_command(nodes=("b",)))
    (instance,) = master.replica.state.instances.values()
    runner_id = instance.runner_ids[0]

    def submit(*statuses: str) -> None:
        reports = [
            Submission(
                command_id=f"r-{status}",
                by=By(node="a"),
                command=ReportRunner(node_id="b", runner_id=runner_id, attempt=9, status=make_status(status)),
            )
            for status in statuses
        ]
        master.step(
            RequestReceived(
                follower.replica.build_envelope(SubmitRequest(term=nth_term(1), submissions=tuple(reports))), "q"
            )
        )

    submit("Running", "Ready")
    submit("Running")
    assert master.replica.state.runners[runner_id].status.type == "RunnerReady"


def test_report_settles_only_after_follower_applies_its_record():
    """Regression (sim seed 82): a follower shut down its runner before learning that the failure was terminal."""
    master, follower = make_master_and_follower()
    master_effects = master.step(RequestReceived(follower.replica.build_envelope(follower.sent_requests()[0]), "q"))
    (reply,) = [send.message for send in master_effects.messages if isinstance(send, SendResponse)]
    follower.deliver_response(SubmitRequest, reply, master)
    follower.deliver_heartbeat(3, master)
    follower.deliver_response(GetLogTail, make_log_tail(master, 3), master)
    follower.step(DownloadChanged(make_download("b")))
    master_effects = master.step(RequestReceived(follower.replica.build_envelope(follower.sent_requests()[0]), "q"))
    (reply,) = [send.message for send in master_effects.messages if isinstance(send, SendResponse)]
    follower.deliver_response(SubmitRequest, reply, master)
    assert follower.replica.reconciler.local.unlogged_downloads == {"tiny"}
    follower.deliver_heartbeat(4, master)
    follower.deliver_response(GetLogTail, make_log_tail(master, 3), master)
    assert follower.replica.reconciler.local.unlogged_downloads == set()


# Failure detection


def test_member_without_heartbeats_times_out():
    master, follower = make_master_and_follower()
    master.step(RequestReceived(follower.replica.build_envelope(follower.sent_requests()[0]), "q"))
    assert "b" in master.replica.state.nodes
    for _ in range(30):
        master.tick()
    assert "b" not in master.replica.state.nodes


def test_suspended_master_does_not_remove_members():
    master, follower = make_master_and_follower()
    master.step(RequestReceived(follower.replica.build_envelope(follower.sent_requests()[0]), "q"))
    master.tick()
    master.tick(120.0)
    assert "b" in master.replica.state.nodes


def test_restarted_master_places_only_on_reachable_nodes():
    """Queued commands are decided right after the election, before absent nodes have timed out."""
    nodes = {"a": make_node_facts("a"), "b": make_node_facts("b", memory_bytes=16384 * MIB)}
    state = make_state(nodes=nodes)
    state.term, state.index, state.voters, state.master = 3, 20, ("a",), "a"
    node = ReplicaHarness("a", (), state, incarnation=2).start()
    node.submit(make_place_command())
    for _ in range(8):
        node.tick()
    assert node.replica.is_master
    assert [instance.shards[0].node_id for instance in node.replica.state.instances.values()] == ["a"]
