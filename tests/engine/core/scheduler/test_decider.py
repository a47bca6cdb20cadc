"""Decider: the events each command produces, and rejection of stale reports."""

import pytest

from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.protocol.commands import (
    DeleteInstance,
    ForgetRunner,
    ReportDownload,
    ReportNode,
    ReportNodeLost,
    ReportRunner,
    ReportTask,
    RestartInstance,
)
from exo_cli.engine.core.reducer import apply_to_copy
from exo_cli.engine.core.scheduler.decider import decide
from exo_cli.engine.core.state import Failures, State
from exo_cli.engine.core.tasks import ACTIVE_TASK_STATUSES, TaskStatus
from tests.support.builders import (
    MIB,
    a_card,
    a_download,
    a_node,
    a_record,
    a_state,
    a_status,
    a_task,
    a_wish,
    an_instance,
)


def told(decision):
    if isinstance(decision, Rejection):
        return f"rejected {decision.code}"
    return [_told(event) for event in decision]


def _told(event):
    parts = [event.type]
    for name in ("instance_id", "runner_id", "task_id", "node_id"):
        parts += [value] if (value := getattr(event, name, None)) else []
    if (status := getattr(event, "runner_status", None)) is not None:
        parts += [status.type.removeprefix("Runner"), f"@{event.attempt}"]
    if (status := getattr(event, "task_status", None)) is not None:
        parts.append(str(status))
    return " ".join(parts)


def say(state, command, command_id="c"):
    return told(decide(state, command, command_id))


def grown(state, command, command_id="c"):
    """Return the state after applying the command's events. The command must be accepted."""
    decision = decide(state, command, command_id)
    assert not isinstance(decision, Rejection), decision
    for event in decision:
        state = apply_to_copy(state, a_record(event, state.index + 1))
    return state


def report(name, runner_id="i-0", attempt=1, node_id="a", **fields):
    return ReportRunner(node_id=node_id, runner_id=runner_id, attempt=attempt, status=a_status(name, **fields))


ONE, TWO = an_instance("i", ("a",)), an_instance("i", ("a", "b"))

# Place and delete


def test_place_is_idempotent():
    state = grown(a_state(), a_wish())
    (instance,) = state.instances.values()
    assert say(state, a_wish()) == []
    assert say(state, a_wish(), "other id") == []
    assert say(state, a_wish(new=True), "other id") != []
    assert say(state, a_wish(min_nodes=2), "other id") != [], "the existing instance has too few nodes"
    assert instance.shards[0].runner_id == f"{instance.instance_id}-0"


def test_instance_id_is_derived_from_command_id():
    first, retry = decide(a_state(), a_wish(), "c"), decide(a_state(), a_wish(), "c")
    assert first == retry
    assert first != decide(a_state(), a_wish(), "d")


def test_infeasible_placement_is_rejected_with_memory_details():
    rejection = decide(a_state(), a_wish(a_card(layer_bytes=1 << 40)), "c")
    assert isinstance(rejection, Rejection)
    assert rejection.exit_code == ExitCode.INFEASIBLE
    assert {"needed_bytes", "usable_bytes", "missing_bytes"} <= rejection.details.keys()


def test_placement_reserves_memory_before_runners_start():
    state = a_state(nodes={"a": a_node("a", memory_bytes=600 * MIB)})
    card = a_card(layer_bytes=20 * MIB)
    placed = grown(state, a_wish(card), "first")
    rejection = decide(placed, a_wish(card, new=True), "second")
    assert isinstance(rejection, Rejection)
    assert rejection.exit_code == ExitCode.INFEASIBLE
    [instance] = placed.instances.values()
    assert rejection.details["memory"][0]["reserved_bytes"] == instance.shards[0].memory_bytes
    assert rejection.hint == f"exo delete {instance.instance_id}"
    assert say(grown(placed, DeleteInstance(instance_id=instance.instance_id), "x"), a_wish(card)) != []


def test_place_reuses_instance_only_if_layer_split_matches():
    state = a_state(instances=[TWO])
    assert say(state, a_wish(nodes=("b", "a"), layers=(6, 6))) == []
    assert say(state, a_wish(nodes=("a", "b"), layers=(5, 7))) != []


def test_restart_is_rejected_when_memory_was_reassigned():
    state = a_state(nodes={"a": a_node("a", memory_bytes=600 * MIB)})
    card = a_card(layer_bytes=20 * MIB)
    state = grown(state, a_wish(card), "first")
    [first] = state.instances
    state.failures[first] = Failures(count=5, last_index=1, runner_id=f"{first}-0", terminal=True)
    restart = RestartInstance(instance_id=first)
    assert say(state, restart) == []
    state = grown(state, a_wish(card, new=True), "second")
    assert say(state, restart) == "rejected infeasible"


def test_delete_of_unknown_instance_is_rejected():
    rejection = decide(a_state(), DeleteInstance(instance_id="i"), "c")
    assert isinstance(rejection, Rejection)
    assert (rejection.code, rejection.exit_code) == ("not_found", ExitCode.NOT_FOUND)


@pytest.mark.parametrize("status", sorted(ACTIVE_TASK_STATUSES))
def test_delete_cancels_active_tasks_first(status):
    state = a_state(instances=[ONE], tasks=[a_task(status=status)])
    assert say(state, DeleteInstance(instance_id="i")) == ["TaskStatusUpdated t Cancelled", "InstanceDeleted i"]


@pytest.mark.parametrize("status", sorted(set(TaskStatus) - ACTIVE_TASK_STATUSES))
def test_delete_does_not_cancel_finished_tasks(status):
    state = a_state(instances=[ONE], tasks=[a_task(status=status)])
    assert say(state, DeleteInstance(instance_id="i")) == ["InstanceDeleted i"]


def test_delete_does_not_cancel_tasks_of_other_instances():
    state = a_state(
        instances=[ONE, an_instance("j", ("a",))],
        tasks=[a_task("t1", "i", TaskStatus.RUNNING), a_task("t2", "j", TaskStatus.RUNNING)],
    )
    assert say(state, DeleteInstance(instance_id="i")) == ["TaskStatusUpdated t1 Cancelled", "InstanceDeleted i"]
    assert say(grown(state, DeleteInstance(instance_id="i")), DeleteInstance(instance_id="i")) == "rejected not_found"


def test_delete_of_terminating_instance_is_noop():
    assert say(a_state(runners={"i-0": "Ready"}), DeleteInstance(instance_id="i")) == []


# Runners


def running(name="Ready", attempt=5, instance=TWO, **other_runners):
    return a_state(instances=[instance], runners={"i-0": name, **other_runners}, attempt=attempt)


@pytest.mark.parametrize(
    ("state", "command", "expected"),
    [
        # Valid transitions.
        (a_state(instances=[TWO]), report("Idle"), ["RunnerStatusUpdated i-0 Idle @1"]),
        (running("Idle"), report("Loaded", attempt=5), ["RunnerStatusUpdated i-0 Loaded @5"]),
        (running("Loaded"), report("Failed", attempt=5), ["RunnerStatusUpdated i-0 Failed @5"]),
        (running("Failed"), report("Idle", attempt=6), ["RunnerStatusUpdated i-0 Idle @6"]),
        (running("Ready"), report("Shutdown", attempt=5), ["RunnerStatusUpdated i-0 Shutdown @5"]),
        # Repeated statuses.
        (running("Ready"), report("Ready", attempt=5), []),
        (running("Loading"), report("Loading", attempt=5), []),
        (running("Loading"), report("Loading", attempt=5, layers_loaded=3), ["RunnerStatusUpdated i-0 Loading @5"]),
        # Invalid transitions.
        (running("Ready"), report("Loading", attempt=5), "rejected stale"),
        (running("Failed"), report("Ready", attempt=5), "rejected stale"),
        (running("ShuttingDown"), report("Ready", attempt=5), "rejected stale"),
        # Reports from an older attempt.
        (running("Idle"), report("Ready", attempt=4), "rejected stale"),
        (running("Idle"), report("Shutdown", attempt=4), "rejected stale"),
        # The instance or node no longer exists.
        (a_state(), report("Idle"), "rejected stale"),
        (a_state(runners={"i-0": "Ready"}), report("ShuttingDown"), "rejected stale"),
        (a_state(runners={"i-0": "Ready"}), report("Shutdown"), ["RunnerStatusUpdated i-0 Shutdown @1"]),
        (a_state(), report("Shutdown"), "rejected stale"),
        (a_state(nodes="bc", instances=[TWO]), report("Idle"), "rejected stale"),
        # The reporting node does not host the runner.
        (a_state(instances=[TWO]), report("Idle", node_id="b"), "rejected stale"),
    ],
)
def test_runner_report_is_applied_unless_duplicate_or_stale(state, command, expected):
    assert say(state, command) == expected


def test_stale_rejection_names_runner_and_both_statuses():
    rejection = decide(running("Ready"), report("Loading", attempt=5), "c")
    assert isinstance(rejection, Rejection)
    assert "RunnerLoading" in rejection.reason
    assert "RunnerReady" in rejection.reason
    assert "i-0" in rejection.reason


def test_restart_shuts_down_live_runners_and_clears_failed_runners():
    state = running("Ready", instance=TWO, **{"i-1": "Failed"})
    assert say(state, RestartInstance(instance_id="i")) == [
        "RunnerStatusUpdated i-0 ShuttingDown @5",
        "RunnerStatusUpdated i-1 Shutdown @5",
    ]
    assert say(grown(state, RestartInstance(instance_id="i")), RestartInstance(instance_id="i"), "again") == []
    assert say(a_state(), RestartInstance(instance_id="i")) == "rejected not_found"


def test_restart_clears_a_terminal_failure():
    state = running("Failed", instance=ONE)
    state.failures["i"] = Failures(count=5, last_index=1, runner_id="i-0", terminal=True)
    assert grown(state, RestartInstance(instance_id="i")).failures == {}


def test_restart_resets_permanently_failed_download():
    failed = a_download(
        "a", kind="Failed", downloaded_bytes=3, total_bytes=9, error_message="disk full", permanent=True
    )
    state = a_state(instances=[TWO], downloads=[failed, a_download("b")])
    downloads = grown(state, RestartInstance(instance_id="i")).downloads
    assert downloads["a"]["tiny"] == a_download("a", kind="Pending", downloaded_bytes=3, total_bytes=9)
    assert downloads["b"]["tiny"] == a_download("b")


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        (a_state(runners={"i-0": "Ready"}), ["RunnerStatusUpdated i-0 Shutdown @1"]),
        (running("Failed"), ["RunnerStatusUpdated i-0 Shutdown @5"]),
        (a_state(nodes="b", instances=[TWO], runners={"i-0": "Ready"}), ["RunnerStatusUpdated i-0 Shutdown @1"]),
        (running("Ready"), "rejected conflict"),
        (a_state(), "rejected not_found"),
    ],
)
def test_forget_removes_only_orphaned_or_failed_runners(state, expected):
    assert say(state, ForgetRunner(runner_id="i-0")) == expected


# Nodes


def busy():
    """Return a state with instance i on nodes a and b, instance j on b, and a running task on each."""
    return a_state(
        instances=[TWO, an_instance("j", ("b",))],
        runners={"i-0": "Running", "i-1": "Running", "j-0": "Ready"},
        downloads=[a_download("a"), a_download("b")],
        tasks=[a_task("t1", "i", TaskStatus.RUNNING), a_task("t2", "j", TaskStatus.RUNNING)],
    )


def test_node_restart_ends_tasks_and_runners_before_rejoin():
    assert say(busy(), ReportNode(node_id="a", incarnation=2, facts=a_node("a"))) == [
        "TaskStatusUpdated t1 Failed",
        "TaskDeleted t1",
        "RunnerStatusUpdated i-0 Shutdown @1",
        "NodeJoined a",
    ]


def test_node_loss_ends_tasks_runners_and_instances_before_removal():
    assert say(busy(), ReportNodeLost(node_id="b")) == [
        "TaskStatusUpdated t2 Failed",
        "TaskDeleted t2",
        "RunnerStatusUpdated i-1 Shutdown @1",
        "RunnerStatusUpdated j-0 Shutdown @1",
        "TaskStatusUpdated t1 Cancelled",
        "InstanceDeleted i",
        "InstanceDeleted j",
        "NodeTimedOut b",
    ]
    assert say(a_state(), ReportNodeLost(node_id="never-seen")) == []


@pytest.mark.parametrize(
    "command", [ReportNode(node_id="b", incarnation=2, facts=a_node("b")), ReportNodeLost(node_id="b")]
)
def test_node_restart_or_loss_clears_runners_of_deleted_instance(command):
    """The node process that would have reported their shutdown no longer exists."""
    state = grown(busy(), DeleteInstance(instance_id="i"))
    assert "RunnerStatusUpdated i-1 Shutdown @1" in say(state, command)
    assert "i-0" in grown(state, command).runners


@pytest.mark.parametrize(
    "command", [ReportNode(node_id="a", incarnation=2, facts=a_node("a")), ReportNodeLost(node_id="b")]
)
@pytest.mark.parametrize("n_persisted", range(8))
def test_retry_after_torn_write_reaches_same_state(command, n_persisted):
    """A power failure may persist only the first records of a batch."""
    expected, torn = grown(busy(), command), busy()
    decision = decide(torn, command, "c")
    assert not isinstance(decision, Rejection)
    for event in decision[:n_persisted]:
        torn = apply_to_copy(torn, a_record(event, torn.index + 1))
    torn = grown(torn, command)
    assert {**torn.dump(), "outcomes": 0} == {**expected.dump(), "outcomes": 0}


def test_node_report_emits_events_only_for_joins_and_changes():
    state = a_state()
    assert say(state, ReportNode(node_id="new", incarnation=1, facts=a_node("new"))) == ["NodeJoined new"]
    assert say(state, ReportNode(node_id="a", incarnation=1, facts=a_node("a"))) == []
    assert say(state, ReportNode(node_id="a", incarnation=0, facts=a_node("a"))) == "rejected stale"
    renamed = ReportNode(node_id="a", incarnation=1, facts=a_node("other"))
    assert say(state, renamed) == ["NodeGatheredInfo a"]
    assert say(grown(state, renamed), renamed) == []


@pytest.mark.parametrize(("available", "events"), [(8192 - 512, []), (8192 - 513, ["NodeGatheredInfo a"])])
def test_available_memory_is_recorded_when_change_exceeds_one_sixteenth(available, events):
    facts = a_node("a", memory_available_bytes=available * MIB)
    assert say(a_state(), ReportNode(node_id="a", incarnation=1, facts=facts)) == events


def test_download_report_is_deduplicated_and_requires_known_node():
    state = a_state()
    progress = ReportDownload(progress=a_download("a", kind="Failed", error_message="no route"))
    assert say(state, progress) == ["NodeDownloadProgress"]
    assert say(grown(state, progress), progress) == [], "a repeated failure emits no event"
    assert say(state, ReportDownload(progress=a_download("gone"))) == "rejected stale"


# Tasks


def chat(status, begins=True, ends=True, **fields):
    return ReportTask(task=a_task("t", "i", status, **fields), begins=begins, ends=ends)


BEGUN = chat(TaskStatus.RUNNING, ends=False)
DONE = chat(TaskStatus.COMPLETE, tokens=3)
REST = chat(TaskStatus.COMPLETE, begins=False, tokens=3)
WHOLE = ["TaskCreated t", "TaskStatusUpdated t Complete", "TaskDeleted t"]


def past(state):
    return grown(state, DeleteInstance(instance_id="i"), "delete")


def serving() -> State:
    return a_state(instances=[ONE], runners={"i-0": "Ready"})


def test_short_task_is_recorded_in_single_batch():
    assert say(serving(), DONE) == WHOLE
    (created, *_) = decide(serving(), DONE, "c")
    assert (created.task.task_status, created.task.tokens) == ("Running", None)


def test_long_task_records_start_and_end_separately():
    assert say(serving(), BEGUN) == ["TaskCreated t"]
    assert say(grown(serving(), BEGUN), BEGUN) == []
    assert say(grown(serving(), BEGUN), REST) == WHOLE[1:]


def test_task_report_for_deleted_instance_is_accepted_only_if_finished():
    assert say(past(serving()), DONE) == WHOLE
    assert say(past(serving()), BEGUN) == "rejected stale"
    assert say(a_state(), DONE) == "rejected stale", "the instance never existed"


def test_task_gets_exactly_one_terminal_status():
    state = past(grown(serving(), BEGUN))
    assert state.tasks["t"].task_status == "Cancelled"
    assert say(state, REST) == ["TaskDeleted t"]
    assert say(grown(state, REST), REST) == "rejected stale"


def test_task_end_report_is_stale_after_node_restart():
    state = grown(grown(serving(), BEGUN), ReportNode(node_id="a", incarnation=2, facts=a_node("a")))
    assert state.tasks == {}
    assert say(state, REST) == "rejected stale"
