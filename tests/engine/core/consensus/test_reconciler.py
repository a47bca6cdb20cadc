"""Reconciler: reporting and cleanup of a node's local runners, downloads and tasks."""

import pytest

from exo_cli.engine.core.events import DeleteReason
from exo_cli.engine.core.protocol.commands import ReportDownload, ReportRunner, ReportTask
from exo_cli.engine.core.reducer import fold_event
from exo_cli.engine.core.scheduler.decider import decide
from exo_cli.engine.core.scheduler.planner import CancelDownload, KeyedBackoff
from exo_cli.engine.core.scheduler.runner_reconciler import STABLE_SECONDS, Reconciler
from exo_cli.engine.core.state import Ending, Failures, Runner, State
from exo_cli.engine.core.tasks import TaskStatus
from tests.support.builders import make_download, make_instance, make_state, make_status, make_task

SINGLE_RANK, TWO_RANKS = make_instance("i", ("a",)), make_instance("i", ("a", "b"))


class LoggedReconciler(Reconciler):
    """A reconciler with a log of its own, which takes each report at once."""

    def __init__(self, instance=SINGLE_RANK):
        super().__init__("a")
        self.log = make_state(instances=[instance])

    def report(self, now, history=()):
        reports = [*history, *self.list_differences(self.log, history, now)]
        for report in reports:
            for event in decide(self.log, report, "r"):
                fold_event(self.log, event, self.log.index, None)
        assert not list(self.list_differences(self.log, [], now))
        return reports


def start_runner(instance=SINGLE_RANK, runners=None) -> tuple[Reconciler, State]:
    """Return a reconciler that has just created its runner (attempt 100), and the cluster state."""
    state = make_state(instances=[instance], runners=runners or {}, downloads=[make_download("a"), make_download("b")])
    reconciler = LoggedReconciler(instance)
    assert [action.type for action in reconciler.plan_actions(state, 0.0)] == ["CreateRunner"]
    return reconciler, state


def feed_statuses(reconciler, *names, now=0.0, runner_id="i-0", attempt=100):
    """Feed runner statuses to the reconciler and return the names of those it reports."""
    reports = []
    for name in names:
        reports += reconciler.report(now, reconciler.handle_runner_status(runner_id, attempt, make_status(name), now))
    return get_status_names(reports)


def get_status_names(reports):
    return [report.status.type.removeprefix("Runner") for report in reports if isinstance(report, ReportRunner)]


def plan_action_types(reconciler, state, now=0.0):
    return [action.type for action in reconciler.plan_actions(state, now)]


# Runners


def test_startup_statuses_are_immediate_and_running_status_is_debounced():
    reconciler, _ = start_runner()
    startup = ["Idle", "Loading", "Loaded", "WarmingUp", "Ready"]
    assert feed_statuses(reconciler, *startup) == startup
    assert feed_statuses(reconciler, "Running", now=10.0) == []
    assert feed_statuses(reconciler, "Ready", now=10.5) == []
    assert get_status_names(reconciler.report(20.0)) == [], "a 0.5 s busy period is not reported"
    assert feed_statuses(reconciler, "Running", now=30.0) == []
    assert get_status_names(reconciler.report(30.9)) == []
    assert get_status_names(reconciler.report(31.0)) == ["Running"]
    assert feed_statuses(reconciler, "Ready", now=40.0) == []
    assert feed_statuses(reconciler, "Running", now=40.5) == [], "a 0.5 s idle period is not reported"
    assert get_status_names(reconciler.report(50.0)) == []
    assert feed_statuses(reconciler, "Ready", now=60.0) == []
    assert get_status_names(reconciler.report(61.0)) == ["Ready"]


def test_runner_that_the_state_lacks_is_reported_once_if_it_is_still_placed():
    reconciler, state = start_runner()
    feed_statuses(reconciler, "Ready")
    assert not list(reconciler.list_differences(make_state(), [], 0.0))
    assert not list(reconciler.list_differences(make_state(instances=[TWO_RANKS]), [], 0.0))
    [report] = reconciler.list_differences(state, [], 0.0)
    assert not list(reconciler.list_differences(state, [report], 0.0))


def test_load_progress_is_reported_at_most_once_per_second():
    reconciler, _ = start_runner()
    feed_statuses(reconciler, "Idle", "Loading")
    reports = []
    for step in range(1, 30):
        now = step / 10
        reports += reconciler.handle_runner_status("i-0", 100, make_status("Loading", layers_loaded=step), now)
        reports += reconciler.report(now)
    assert 1 <= len(reports) <= 3


def test_status_from_old_attempt_or_unknown_runner_is_ignored():
    reconciler, _ = start_runner()
    assert feed_statuses(reconciler, "Ready", attempt=99) == []
    assert feed_statuses(reconciler, "Ready", runner_id="other-0") == []
    assert reconciler.local.runners["i-0"].status_name == "starting"


def test_failed_runner_is_shut_down_and_recreated_after_backoff():
    reconciler, state = start_runner()
    assert feed_statuses(reconciler, "Idle", "Failed", now=5.0) == ["Idle", "Failed"]
    assert plan_action_types(reconciler, state, 5.0) == ["Shutdown"]
    assert feed_statuses(reconciler, "Shutdown", now=5.1) == ["Shutdown"]
    assert plan_action_types(reconciler, state, 5.4) == []
    assert plan_action_types(reconciler, state, 5.5) == ["CreateRunner"]


@pytest.mark.parametrize(
    ("actual", "logged", "attempt", "expected"),
    [
        ("Ready", "Loading", 100, ["Ready"]),
        ("Loading", "Ready", 100, ["Shutdown", "Loading"]),
        ("Ready", "Ready", 99, ["Shutdown", "Ready"]),
        ("Connecting", None, 100, ["Idle", "Connecting"]),
        ("Shutdown", "Ready", 100, ["Shutdown"]),
        ("Ready", "ShuttingDown", 100, []),  # These two are how the master restarts a runner.
        ("Failed", None, 100, []),
    ],
)
def test_difference_from_the_log_is_reported(actual, logged, attempt, expected):
    reconciler, _ = start_runner()
    feed_statuses(reconciler, actual)
    reconciler.log.runners = {"i-0": Runner(make_status(logged), attempt)} if logged else {}
    assert get_status_names(reconciler.report(0.0)) == expected


def test_attempt_number_increases_when_state_lags():
    reconciler, state = start_runner()
    feed_statuses(reconciler, "Idle", "Failed", "Shutdown")
    assert plan_action_types(reconciler, state, 1.0) == ["CreateRunner"]
    assert reconciler.local.runners["i-0"].attempt == 101
    feed_statuses(reconciler, "Shutdown", attempt=101)
    state.index = 500
    assert plan_action_types(reconciler, state, 1.0) == ["CreateRunner"]
    assert reconciler.local.runners["i-0"].attempt == 500


def test_failure_during_shutdown_is_ignored_and_shutdown_is_retried():
    """Regression (sim seeds 0 and 2074): the runner leaked, or its failure restarted an unloadable model forever."""
    reconciler, state = start_runner()
    feed_statuses(reconciler, "Idle")
    del state.instances["i"]
    assert plan_action_types(reconciler, state) == ["Shutdown"]
    assert feed_statuses(reconciler, "Failed") == []
    assert plan_action_types(reconciler, state) == ["Shutdown"]
    assert feed_statuses(reconciler, "Shutdown") == ["Shutdown"]
    assert plan_action_types(reconciler, state) == []
    assert reconciler.local.start_backoff.keys() == set()


def test_stable_ready_status_resets_start_backoff():
    reconciler, state = start_runner()
    reconciler.local.start_backoff.record_failure("i", 0.0)
    feed_statuses(reconciler, "Idle", "Ready", now=1.0)
    reconciler.tick(STABLE_SECONDS)
    assert reconciler.local.start_backoff.attempts("i") == 1
    reconciler.tick(STABLE_SECONDS + 1.0)
    assert reconciler.local.start_backoff.attempts("i") == 0
    reconciler.local.start_backoff.record_failure("i", 100.0)
    del state.instances["i"]
    plan_action_types(reconciler, state)
    assert reconciler.local.start_backoff.keys() == set(), "deleting the instance also resets the backoff"


# Downloads


def feed_download_progress(reconciler, kind, now=0.0, **fields):
    reports = reconciler.downloads.handle_progress(make_download("a", "tiny", kind, **fields), now)
    return [report.progress.kind.removeprefix("Download") for report in reconciler.report(now, reports)]


def test_download_retry_reports_only_new_progress():
    reconciler = LoggedReconciler()

    assert feed_download_progress(reconciler, "Ongoing", downloaded_bytes=5) == ["Ongoing"]
    assert feed_download_progress(reconciler, "Failed") == ["Failed"]
    assert feed_download_progress(reconciler, "Pending") == ["Pending"]
    assert feed_download_progress(reconciler, "Ongoing", downloaded_bytes=5) == []
    assert feed_download_progress(reconciler, "Ongoing", downloaded_bytes=6) == ["Ongoing"]
    assert feed_download_progress(reconciler, "Completed", downloaded_bytes=9) == ["Completed"]
    assert feed_download_progress(reconciler, "Ongoing", downloaded_bytes=1) == ["Ongoing"]


def test_download_progress_waits_for_the_report_in_flight():
    reconciler = LoggedReconciler()
    in_flight = [ReportDownload(progress=make_download("a", kind="Ongoing"))]
    reconciler.downloads.handle_progress(make_download("a"), 0.0)
    assert not list(reconciler.list_differences(reconciler.log, in_flight, 0.0))
    assert reconciler.report(0.0) == [ReportDownload(progress=make_download("a"))]


def test_damaged_files_are_reported_only_once():
    reconciler = LoggedReconciler()
    assert feed_download_progress(reconciler, "Completed", damaged_files=("f",)) == ["Completed"]
    assert reconciler.log.downloads.pop("a")["tiny"].damaged_files == ("f",)
    assert reconciler.report(0.0) == [ReportDownload(progress=make_download("a"))]


def test_download_is_not_retried_until_failure_report_settles():
    reconciler = LoggedReconciler()
    state = make_state(instances=[SINGLE_RANK])
    plan_action_types(reconciler, state)
    feed_statuses(reconciler, "Idle")
    assert plan_action_types(reconciler, state) == ["DownloadModel"]
    in_flight = reconciler.downloads.handle_progress(make_download("a", kind="Failed"), 0.0)
    assert not list(reconciler.list_differences(reconciler.log, in_flight, 0.0))
    assert plan_action_types(reconciler, state, 50.0) == []
    reconciler.report(0.0, in_flight)
    assert plan_action_types(reconciler, state, 50.0) == ["DownloadModel"]


def test_unneeded_download_is_cancelled_once_and_resumes_when_needed():
    reconciler = LoggedReconciler()
    state = make_state(instances=[SINGLE_RANK])
    plan_action_types(reconciler, state)
    feed_statuses(reconciler, "Idle")
    assert plan_action_types(reconciler, state) == ["DownloadModel"]
    assert reconciler.downloads.cancel_unneeded(state) == []
    same_node_state = make_state(instances=[make_instance("j", ("a",))])
    assert reconciler.downloads.cancel_unneeded(same_node_state) == [], "another instance needs the same download"
    other_node_state = make_state(instances=[make_instance("j", ("b",))])
    assert reconciler.downloads.cancel_unneeded(other_node_state) == [CancelDownload(model_id="tiny")]
    assert reconciler.downloads.cancel_unneeded(other_node_state) == []
    assert plan_action_types(reconciler, state) == [], "the cancellation is still in progress"
    assert feed_download_progress(reconciler, "Pending", downloaded_bytes=5) == ["Pending"]
    assert plan_action_types(reconciler, state) == ["DownloadModel"]
    assert reconciler.local.download_backoff.keys() == set(), "a cancellation is not a failure"


def test_download_is_cancelled_when_its_instance_has_failed_for_good():
    reconciler, state = LoggedReconciler(), make_state(instances=[SINGLE_RANK])
    reconciler.local.downloading.add("tiny")
    state.failures["i"] = Failures(count=1, last_index=1, runner_id="i-0")
    assert reconciler.downloads.cancel_unneeded(state) == []
    state.failures["i"] = Failures(count=1, last_index=1, runner_id="i-0", terminal=True)
    assert reconciler.downloads.cancel_unneeded(state) == [CancelDownload(model_id="tiny")]


def test_download_is_cancelled_when_required_layers_are_present():
    reconciler, unsharded = LoggedReconciler(), make_instance("j", ("a",))
    reconciler.local.downloading.add("tiny")
    with_layers = make_download("a", kind="Ongoing", layers=((0, 6),))
    assert (
        reconciler.downloads.cancel_unneeded(make_state(instances=[TWO_RANKS, unsharded], downloads=[with_layers]))
        == []
    )
    without_layers = make_download("a", kind="Ongoing")
    assert reconciler.downloads.cancel_unneeded(make_state(instances=[TWO_RANKS], downloads=[without_layers])) == []
    assert reconciler.downloads.cancel_unneeded(make_state(instances=[TWO_RANKS], downloads=[with_layers])) == [
        CancelDownload(model_id="tiny")
    ]


def test_files_missing_at_load_time_are_downloaded_once():
    reconciler, state = start_runner()
    feed_statuses(reconciler, "Idle")
    state.runners["i-0"] = Runner(make_status("Idle"), 100)
    assert plan_action_types(reconciler, state) == ["LoadModel"]
    ongoing = make_download("a", kind="Ongoing")
    assert feed_download_progress(reconciler, "Ongoing") == ["Ongoing"]
    assert plan_action_types(reconciler, make_state(instances=[SINGLE_RANK], downloads=[ongoing])) == [], (
        "LoadModel owns the download"
    )
    assert reconciler.downloads.cancel_unneeded(make_state()) == [CancelDownload(model_id="tiny")]


def test_instance_restart_retries_permanently_failed_download():
    reconciler = LoggedReconciler()
    state = make_state(instances=[SINGLE_RANK])
    plan_action_types(reconciler, state)
    feed_statuses(reconciler, "Idle")
    assert plan_action_types(reconciler, state) == ["DownloadModel"]
    feed_download_progress(reconciler, "Failed", permanent=True)
    assert plan_action_types(reconciler, state, 1e9) == []
    restarted = make_state(instances=[SINGLE_RANK], runners={"i-0": "ShuttingDown"}, attempt=100)
    restarted.downloads["a"] = {"tiny": make_download("a", kind="Pending")}
    assert not list(reconciler.list_differences(restarted, [], 0.0))
    assert plan_action_types(reconciler, restarted) == ["Shutdown", "DownloadModel"]


def test_permanent_download_failure_blocks_retries_until_model_is_unneeded():
    reconciler = LoggedReconciler()
    feed_download_progress(reconciler, "Failed", permanent=True)
    assert not reconciler.local.download_backoff.may_proceed("tiny", 1e9)
    assert plan_action_types(reconciler, make_state()) == []
    assert reconciler.local.download_backoff == KeyedBackoff()


def test_download_high_water_mark_resets_when_model_is_unneeded():
    reconciler, _ = start_runner()
    feed_download_progress(reconciler, "Ongoing", downloaded_bytes=50)
    feed_download_progress(reconciler, "Failed")
    assert feed_download_progress(reconciler, "Ongoing", downloaded_bytes=10) == [], "below the high-water mark"
    plan_action_types(reconciler, make_state(), 3.0)
    feed_download_progress(reconciler, "Failed")
    assert feed_download_progress(reconciler, "Ongoing", downloaded_bytes=10) == ["Ongoing"]


# Tasks


def start_ready_runner(instance=SINGLE_RANK):
    runners = dict.fromkeys(instance.runner_ids, "Ready")
    reconciler, _ = start_runner(instance, dict.fromkeys(runners, "Idle"))
    feed_statuses(reconciler, "Idle", "Ready")
    return reconciler, make_state(instances=[instance], runners=runners, attempt=100)


def test_short_task_is_forwarded_once_and_reported_once():
    reconciler, state = start_ready_runner()
    reconciler.admit_task(make_task(), True, 0.0)
    reconciler.admit_task(make_task(), True, 0.0)
    assert plan_action_types(reconciler, state) == ["TextGeneration"]
    assert plan_action_types(reconciler, state) == []
    (report,) = reconciler.finish_task(make_task(status=TaskStatus.COMPLETE))
    assert isinstance(report, ReportTask)
    assert (report.begins, report.ends) == (True, True)
    assert reconciler.finish_task(make_task(status=TaskStatus.COMPLETE)) == []


def test_long_task_reports_start_and_end_separately():
    reconciler, _ = start_ready_runner()
    reconciler.admit_task(make_task(), True, 0.0)
    assert reconciler.tick(0.9) == []
    (report,) = reconciler.tick(1.0)
    assert isinstance(report, ReportTask)
    assert (report.begins, report.ends, report.task.task_status) == (True, False, "Running")
    (report,) = reconciler.finish_task(make_task(status=TaskStatus.COMPLETE))
    assert isinstance(report, ReportTask)
    assert (report.begins, report.ends) == (False, True)


def test_non_owner_node_does_not_report_tasks():
    reconciler, _ = start_ready_runner()
    reconciler.admit_task(make_task(), False, 0.0)
    assert reconciler.tick(5.0) == []
    assert reconciler.finish_task(make_task(status=TaskStatus.COMPLETE)) == []


def test_cancel_reaches_runner_only_for_forwarded_task():
    reconciler, state = start_ready_runner()
    reconciler.admit_task(make_task("early"), True, 0.0)
    assert [(action.task_id, action.code) for action in reconciler.cancel_task("early")] == [("early", "cancelled")]
    reconciler.finish_task(make_task("early", status=TaskStatus.CANCELLED))
    reconciler.admit_task(make_task("late"), True, 0.0)
    assert plan_action_types(reconciler, state) == ["TextGeneration"]
    assert reconciler.cancel_task("late") == []
    assert plan_action_types(reconciler, state) == ["CancelTask"]
    assert plan_action_types(reconciler, state) == []
    assert reconciler.cancel_task("late") == reconciler.cancel_task("unknown") == []


def abort_orphans(reconciler, state):
    return [(action.task_id, action.code) for action in reconciler.abort_orphaned_tasks(state)]


def test_instance_deletion_aborts_only_its_own_tasks():
    reconciler, state = start_ready_runner()
    state.instances["j"] = make_instance("j", ("a",))
    state.runners["j-0"] = state.runners["i-0"]
    reconciler.admit_task(make_task("t1", "i"), True, 0.0)
    reconciler.admit_task(make_task("t2", "j"), True, 0.0)
    assert abort_orphans(reconciler, state) == []
    del state.instances["i"]
    assert abort_orphans(reconciler, state) == [("t1", "instance_deleted")]
    assert abort_orphans(reconciler, state) == [], "a task is aborted only once"


def test_task_abort_error_names_lost_node():
    reconciler, state = start_ready_runner(TWO_RANKS)
    reconciler.admit_task(make_task(), True, 0.0)
    assert abort_orphans(reconciler, state) == []
    del state.instances["i"], state.nodes["b"]
    state.endings["i"] = Ending(reason=DeleteReason.NODE_LOST, model_id="m", node_ids=("a", "b"), placement_id="i")
    [action] = reconciler.abort_orphaned_tasks(state)
    assert (action.code, action.error) == ("node_lost", "instance i has lost rank 1 on node b")


@pytest.mark.parametrize("sibling_status", ["Failed", "ShuttingDown", None])
def test_task_aborts_when_sibling_runner_stops(sibling_status):
    reconciler, state = start_ready_runner(TWO_RANKS)
    reconciler.admit_task(make_task(), True, 0.0)
    assert abort_orphans(reconciler, state) == []
    if sibling_status is None:
        del state.runners["i-1"]
    else:
        state.runners["i-1"] = make_state(runners={"i-1": sibling_status}, attempt=100).runners["i-1"]
    assert abort_orphans(reconciler, state) == [("t", "runner_failed")]


def test_task_aborts_when_sibling_runner_restarts():
    """The old runner's shutdown and the new runner's startup may be applied in a single step."""
    reconciler, state = start_ready_runner(TWO_RANKS)
    reconciler.admit_task(make_task(), True, 0.0)
    assert abort_orphans(reconciler, state) == []
    state.runners["i-1"] = make_state(runners={"i-1": "Ready"}, attempt=101).runners["i-1"]
    assert abort_orphans(reconciler, state) == [("t", "runner_failed")]
