"""Decider: the events each command produces, and rejection of stale reports."""

import pytest

from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.placement import choose_plan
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
from exo_cli.engine.core.scheduler import instances
from exo_cli.engine.core.scheduler.decider import decide
from exo_cli.engine.core.state import Failures, State
from exo_cli.engine.core.tasks import ACTIVE_TASK_STATUSES, TaskStatus
from tests.support.builders import (
    MIB,
    apply_to_copy,
    make_card,
    make_download,
    make_instance,
    make_node_facts,
    make_place_command,
    make_record,
    make_state,
    make_status,
    make_task,
)


def format_decision(decision):
    if isinstance(decision, Rejection):
        return f"rejected {decision.code}"
    return [_format_event(event) for event in decision]


def _format_event(event):
    parts = [event.type]
    for name in ("instance_id", "runner_id", "task_id", "node_id"):
        parts += [value] if (value := getattr(event, name, None)) else []
    if (status := getattr(event, "runner_status", None)) is not None:
        parts += [status.type.removeprefix("Runner"), f"@{event.attempt}"]
    if (status := getattr(event, "task_status", None)) is not None:
        parts.append(str(status))
    return " ".join(parts)


def decide_and_format(state, command, command_id="c"):
    return format_decision(decide(state, command, command_id))


def apply_command(state, command, command_id="c"):
    """Return the state after applying the command's events. The command must be accepted."""
    decision = decide(state, command, command_id)
    assert not isinstance(decision, Rejection), decision
    for event in decision:
        state = apply_to_copy(state, make_record(event, state.index + 1))
    return state


def make_runner_report(name, runner_id="i-0", attempt=1, node_id="a", **fields):
    return ReportRunner(node_id=node_id, runner_id=runner_id, attempt=attempt, status=make_status(name, **fields))


SINGLE_RANK, TWO_RANKS = make_instance("i", ("a",)), make_instance("i", ("a", "b"))

# Place and delete


def test_place_is_idempotent():
    state = apply_command(make_state(), make_place_command())
    (instance,) = state.instances.values()
    assert decide_and_format(state, make_place_command()) == []
    assert decide_and_format(state, make_place_command(), "other id") == []
    assert decide_and_format(state, make_place_command(new=True), "other id") != []
    assert decide_and_format(state, make_place_command(min_nodes=2), "other id") != [], (
        "the existing instance has too few nodes"
    )
    assert instance.shards[0].runner_id == f"{instance.instance_id}-0"


def test_instance_id_is_derived_from_command_id():
    first, retry = decide(make_state(), make_place_command(), "c"), decide(make_state(), make_place_command(), "c")
    assert first == retry
    assert first != decide(make_state(), make_place_command(), "d")


def test_infeasible_placement_is_rejected_with_memory_details():
    rejection = decide(make_state(), make_place_command(make_card(layer_bytes=1 << 40)), "c")
    assert isinstance(rejection, Rejection)
    assert rejection.exit_code == ExitCode.INFEASIBLE
    assert {"needed_bytes", "usable_bytes", "missing_bytes"} <= rejection.details.keys()


def test_placement_reserves_memory_before_runners_start():
    state = make_state(nodes={"a": make_node_facts("a", memory_bytes=600 * MIB)})
    card = make_card(layer_bytes=20 * MIB)
    placed = apply_command(state, make_place_command(card), "first")
    rejection = decide(placed, make_place_command(card, new=True), "second")
    assert isinstance(rejection, Rejection)
    assert rejection.exit_code == ExitCode.INFEASIBLE
    [instance] = placed.instances.values()
    assert rejection.details["memory"][0]["reserved_bytes"] == instance.shards[0].memory_bytes
    assert (
        decide_and_format(
            apply_command(placed, DeleteInstance(instance_id=instance.instance_id), "x"), make_place_command(card)
        )
        != []
    )


def test_place_reuses_instance_only_if_layer_split_matches():
    state = make_state(instances=[TWO_RANKS])
    assert decide_and_format(state, make_place_command(nodes=("b", "a"), layers=(6, 6))) == []
    assert decide_and_format(state, make_place_command(nodes=("a", "b"), layers=(5, 7))) != []


def test_restart_is_rejected_when_memory_was_reassigned():
    state = make_state(nodes={"a": make_node_facts("a", memory_bytes=600 * MIB)})
    card = make_card(layer_bytes=20 * MIB)
    state = apply_command(state, make_place_command(card), "first")
    [first] = state.instances
    state.failures[first] = Failures(count=5, last_index=1, runner_id=f"{first}-0", terminal=True)
    restart = RestartInstance(instance_id=first)
    assert decide_and_format(state, restart) == []
    state = apply_command(state, make_place_command(card, new=True), "second")
    assert decide_and_format(state, restart) == "rejected infeasible"


def test_delete_of_unknown_instance_is_rejected():
    rejection = decide(make_state(), DeleteInstance(instance_id="i"), "c")
    assert isinstance(rejection, Rejection)
    assert (rejection.code, rejection.exit_code) == ("not_found", ExitCode.NOT_FOUND)


@pytest.mark.parametrize("status", sorted(ACTIVE_TASK_STATUSES))
def test_delete_cancels_active_tasks_first(status):
    state = make_state(instances=[SINGLE_RANK], tasks=[make_task(status=status)])
    assert decide_and_format(state, DeleteInstance(instance_id="i")) == [
        "TaskStatusUpdated t Cancelled",
        "InstanceDeleted i",
    ]


@pytest.mark.parametrize("status", sorted(set(TaskStatus) - ACTIVE_TASK_STATUSES))
def test_delete_does_not_cancel_finished_tasks(status):
    state = make_state(instances=[SINGLE_RANK], tasks=[make_task(status=status)])
    assert decide_and_format(state, DeleteInstance(instance_id="i")) == ["InstanceDeleted i"]


def test_delete_does_not_cancel_tasks_of_other_instances():
    state = make_state(
        instances=[SINGLE_RANK, make_instance("j", ("a",))],
        tasks=[make_task("t1", "i", TaskStatus.RUNNING), make_task("t2", "j", TaskStatus.RUNNING)],
    )
    assert decide_and_format(state, DeleteInstance(instance_id="i")) == [
        "TaskStatusUpdated t1 Cancelled",
        "InstanceDeleted i",
    ]
    assert (
        decide_and_format(apply_command(state, DeleteInstance(instance_id="i")), DeleteInstance(instance_id="i"))
        == "rejected not_found"
    )


def test_delete_of_terminating_instance_is_noop():
    assert decide_and_format(make_state(runners={"i-0": "Ready"}), DeleteInstance(instance_id="i")) == []


# Runners


def make_runner_state(name="Ready", attempt=5, instance=TWO_RANKS, **other_runners):
    return make_state(instances=[instance], runners={"i-0": name, **other_runners}, attempt=attempt)


@pytest.mark.parametrize(
    ("state", "command", "expected"),
    [
        # Valid transitions.
        (make_state(instances=[TWO_RANKS]), make_runner_report("Idle"), ["RunnerStatusUpdated i-0 Idle @1"]),
        (make_runner_state("Idle"), make_runner_report("Loaded", attempt=5), ["RunnerStatusUpdated i-0 Loaded @5"]),
        (make_runner_state("Loaded"), make_runner_report("Failed", attempt=5), ["RunnerStatusUpdated i-0 Failed @5"]),
        (make_runner_state("Failed"), make_runner_report("Idle", attempt=6), ["RunnerStatusUpdated i-0 Idle @6"]),
        (
            make_runner_state("Ready"),
            make_runner_report("Shutdown", attempt=5),
            ["RunnerStatusUpdated i-0 Shutdown @5"],
        ),
        # Repeated statuses.
        (make_runner_state("Ready"), make_runner_report("Ready", attempt=5), []),
        (make_runner_state("Loading"), make_runner_report("Loading", attempt=5), []),
        (
            make_runner_state("Loading"),
            make_runner_report("Loading", attempt=5, layers_loaded=3),
            ["RunnerStatusUpdated i-0 Loading @5"],
        ),
        # Invalid transitions.
        (make_runner_state("Ready"), make_runner_report("Loading", attempt=5), "rejected stale"),
        (make_runner_state("Failed"), make_runner_report("Ready", attempt=5), "rejected stale"),
        (make_runner_state("ShuttingDown"), make_runner_report("Ready", attempt=5), "rejected stale"),
        # Reports from an older attempt.
        (make_runner_state("Idle"), make_runner_report("Ready", attempt=4), "rejected stale"),
        (make_runner_state("Idle"), make_runner_report("Shutdown", attempt=4), "rejected stale"),
        # The instance or node no longer exists.
        (make_state(), make_runner_report("Idle"), "rejected stale"),
        (make_state(runners={"i-0": "Ready"}), make_runner_report("ShuttingDown"), "rejected stale"),
        (make_state(runners={"i-0": "Ready"}), make_runner_report("Shutdown"), ["RunnerStatusUpdated i-0 Shutdown @1"]),
        (make_state(), make_runner_report("Shutdown"), "rejected stale"),
        (make_state(nodes="bc", instances=[TWO_RANKS]), make_runner_report("Idle"), "rejected stale"),
        # The reporting node does not host the runner.
        (make_state(instances=[TWO_RANKS]), make_runner_report("Idle", node_id="b"), "rejected stale"),
    ],
)
def test_runner_report_is_applied_unless_duplicate_or_stale(state, command, expected):
    assert decide_and_format(state, command) == expected


def test_stale_rejection_names_runner_and_both_statuses():
    rejection = decide(make_runner_state("Ready"), make_runner_report("Loading", attempt=5), "c")
    assert isinstance(rejection, Rejection)
    assert "RunnerLoading" in rejection.reason
    assert "RunnerReady" in rejection.reason
    assert "i-0" in rejection.reason


def test_restart_shuts_down_live_runners_and_clears_failed_runners():
    state = make_runner_state("Ready", instance=TWO_RANKS, **{"i-1": "Failed"})
    assert decide_and_format(state, RestartInstance(instance_id="i")) == [
        "RunnerStatusUpdated i-0 ShuttingDown @5",
        "RunnerStatusUpdated i-1 Shutdown @5",
    ]
    assert (
        decide_and_format(
            apply_command(state, RestartInstance(instance_id="i")), RestartInstance(instance_id="i"), "again"
        )
        == []
    )
    assert decide_and_format(make_state(), RestartInstance(instance_id="i")) == "rejected not_found"


def test_restart_clears_a_terminal_failure():
    state = make_runner_state("Failed", instance=SINGLE_RANK)
    state.failures["i"] = Failures(count=5, last_index=1, runner_id="i-0", terminal=True)
    assert apply_command(state, RestartInstance(instance_id="i")).failures == {}


def test_restart_resets_permanently_failed_download():
    failed = make_download(
        "a", kind="Failed", downloaded_bytes=3, total_bytes=9, error_message="disk full", permanent=True
    )
    state = make_state(instances=[TWO_RANKS], downloads=[failed, make_download("b")])
    downloads = apply_command(state, RestartInstance(instance_id="i")).downloads
    assert downloads["a"]["tiny"] == make_download("a", kind="Pending", downloaded_bytes=3, total_bytes=9)
    assert downloads["b"]["tiny"] == make_download("b")


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        (make_state(runners={"i-0": "Ready"}), ["RunnerStatusUpdated i-0 Shutdown @1"]),
        (make_runner_state("Failed"), ["RunnerStatusUpdated i-0 Shutdown @5"]),
        (
            make_state(nodes="b", instances=[TWO_RANKS], runners={"i-0": "Ready"}),
            ["RunnerStatusUpdated i-0 Shutdown @1"],
        ),
        (make_runner_state("Ready"), "rejected conflict"),
        (make_state(), "rejected not_found"),
    ],
)
def test_forget_removes_only_orphaned_or_failed_runners(state, expected):
    assert decide_and_format(state, ForgetRunner(runner_id="i-0")) == expected


# Nodes


def make_busy_state():
    """Return a state with instance i on nodes a and b, instance j on b, and a running task on each."""
    return make_state(
        instances=[TWO_RANKS, make_instance("j", ("b",))],
        runners={"i-0": "Running", "i-1": "Running", "j-0": "Ready"},
        downloads=[make_download("a"), make_download("b")],
        tasks=[make_task("t1", "i", TaskStatus.RUNNING), make_task("t2", "j", TaskStatus.RUNNING)],
    )


def test_node_restart_ends_tasks_and_runners_before_rejoin():
    assert decide_and_format(make_busy_state(), ReportNode(node_id="a", incarnation=2, facts=make_node_facts("a"))) == [
        "TaskStatusUpdated t1 Failed",
        "TaskDeleted t1",
        "RunnerStatusUpdated i-0 Shutdown @1",
        "NodeJoined a",
    ]


def test_node_loss_ends_tasks_runners_and_instances_before_removal():
    assert decide_and_format(make_busy_state(), ReportNodeLost(node_id="b")) == [
        "TaskStatusUpdated t2 Failed",
        "TaskDeleted t2",
        "RunnerStatusUpdated i-1 Shutdown @1",
        "RunnerStatusUpdated j-0 Shutdown @1",
        "TaskStatusUpdated t1 Failed",
        "InstanceDeleted i",
        "InstanceDeleted j",
        "NodeTimedOut b",
    ]
    assert decide_and_format(make_state(), ReportNodeLost(node_id="never-seen")) == []


@pytest.mark.parametrize(
    "command", [ReportNode(node_id="b", incarnation=2, facts=make_node_facts("b")), ReportNodeLost(node_id="b")]
)
def test_node_restart_or_loss_clears_runners_of_deleted_instance(command):
    """The node process that would have reported their shutdown no longer exists."""
    state = apply_command(make_busy_state(), DeleteInstance(instance_id="i"))
    assert "RunnerStatusUpdated i-1 Shutdown @1" in decide_and_format(state, command)
    assert "i-0" in apply_command(state, command).runners


@pytest.mark.parametrize(
    "command", [ReportNode(node_id="a", incarnation=2, facts=make_node_facts("a")), ReportNodeLost(node_id="b")]
)
@pytest.mark.parametrize("n_persisted", range(8))
def test_retry_after_torn_write_reaches_same_state(command, n_persisted):
    """A power failure may persist only the first records of a batch."""
    expected, torn = apply_command(make_busy_state(), command), make_busy_state()
    decision = decide(torn, command, "c")
    assert not isinstance(decision, Rejection)
    for event in decision[:n_persisted]:
        torn = apply_to_copy(torn, make_record(event, torn.index + 1))
    torn = apply_command(torn, command)
    assert {**torn.dump(), "outcomes": 0} == {**expected.dump(), "outcomes": 0}


def test_node_report_emits_events_only_for_joins_and_changes():
    state = make_state()
    assert decide_and_format(state, ReportNode(node_id="new", incarnation=1, facts=make_node_facts("new"))) == [
        "NodeJoined new"
    ]
    assert decide_and_format(state, ReportNode(node_id="a", incarnation=1, facts=make_node_facts("a"))) == []
    assert (
        decide_and_format(state, ReportNode(node_id="a", incarnation=0, facts=make_node_facts("a"))) == "rejected stale"
    )
    renamed = ReportNode(node_id="a", incarnation=1, facts=make_node_facts("other"))
    assert decide_and_format(state, renamed) == ["NodeGatheredInfo a"]
    assert decide_and_format(apply_command(state, renamed), renamed) == []


@pytest.mark.parametrize(("available", "events"), [(8192 - 512, []), (8192 - 513, ["NodeGatheredInfo a"])])
def test_available_memory_is_recorded_when_change_exceeds_one_sixteenth(available, events):
    facts = make_node_facts("a", memory_available_bytes=available * MIB)
    assert decide_and_format(make_state(), ReportNode(node_id="a", incarnation=1, facts=facts)) == events


def test_download_report_is_deduplicated_and_requires_known_node():
    state = make_state()
    progress = ReportDownload(progress=make_download("a", kind="Failed", error_message="no route"))
    assert decide_and_format(state, progress) == ["NodeDownloadProgress"]
    assert decide_and_format(apply_command(state, progress), progress) == [], "a repeated failure emits no event"
    assert decide_and_format(state, ReportDownload(progress=make_download("gone"))) == "rejected stale"


# Tasks


def make_task_report(status, begins=True, ends=True, **fields):
    return ReportTask(task=make_task("t", "i", status, **fields), begins=begins, ends=ends)


START_REPORT = make_task_report(TaskStatus.RUNNING, ends=False)
FULL_REPORT = make_task_report(TaskStatus.COMPLETE, tokens=3)
END_REPORT = make_task_report(TaskStatus.COMPLETE, begins=False, tokens=3)
TASK_EVENTS = ["TaskCreated t", "TaskStatusUpdated t Complete", "TaskDeleted t"]


def delete_instance(state):
    return apply_command(state, DeleteInstance(instance_id="i"), "delete")


def make_ready_state() -> State:
    return make_state(instances=[SINGLE_RANK], runners={"i-0": "Ready"})


def test_short_task_is_recorded_in_single_batch():
    assert decide_and_format(make_ready_state(), FULL_REPORT) == TASK_EVENTS
    (created, *_) = decide(make_ready_state(), FULL_REPORT, "c")
    assert (created.task.task_status, created.task.tokens) == ("Running", None)


def test_long_task_records_start_and_end_separately():
    assert decide_and_format(make_ready_state(), START_REPORT) == ["TaskCreated t"]
    assert decide_and_format(apply_command(make_ready_state(), START_REPORT), START_REPORT) == []
    assert decide_and_format(apply_command(make_ready_state(), START_REPORT), END_REPORT) == TASK_EVENTS[1:]


def test_task_report_for_deleted_instance_is_accepted_only_if_finished():
    assert decide_and_format(delete_instance(make_ready_state()), FULL_REPORT) == TASK_EVENTS
    assert decide_and_format(delete_instance(make_ready_state()), START_REPORT) == "rejected stale"
    assert decide_and_format(make_state(), FULL_REPORT) == "rejected stale", "the instance never existed"


def test_task_gets_exactly_one_terminal_status():
    state = delete_instance(apply_command(make_ready_state(), START_REPORT))
    assert state.tasks["t"].task_status == "Cancelled"
    assert decide_and_format(state, END_REPORT) == ["TaskDeleted t"]
    assert decide_and_format(apply_command(state, END_REPORT), END_REPORT) == "rejected stale"


def test_task_end_report_is_stale_after_node_restart():
    state = apply_command(
        apply_command(make_ready_state(), START_REPORT),
        ReportNode(node_id="a", incarnation=2, facts=make_node_facts("a")),
    )
    assert state.tasks == {}
    assert decide_and_format(state, END_REPORT) == "rejected stale"


@pytest.mark.parametrize("force", [False, True])
def test_decider_checks_a_plan_against_the_ledger(monkeypatch, force):
    """The planner is given a larger node than the cluster has."""
    command = make_place_command(make_card(layer_bytes=100 * MIB), force=force)
    plan = choose_plan(make_state(nodes="a"), command)
    monkeypatch.setattr(instances, "plan_with_evictions", lambda *_: ((), plan))
    decision = decide(make_state(nodes={"a": make_node_facts(memory_bytes=600 * MIB)}), command, "x")
    assert isinstance(decision, Rejection) != force
    assert force or "in the RAM of node a" in decision.reason
