"""Reconciler: reporting and cleanup of a node's local runners, downloads and tasks."""

import pytest

from exo_cli.engine.core.consensus.reconciler import STABLE_SECONDS, Reconciler
from exo_cli.engine.core.events import DeleteReason
from exo_cli.engine.core.protocol.commands import ReportDownload, ReportRunner, ReportTask
from exo_cli.engine.core.scheduler.planner import CancelDownload, KeyedBackoff
from exo_cli.engine.core.state import Ending, Runner, State
from exo_cli.engine.core.tasks import TaskStatus
from tests.support.builders import a_download, a_state, a_status, a_task, an_instance

ONE, TWO = an_instance("i", ("a",)), an_instance("i", ("a", "b"))


def begun(instance=ONE, runners=None, node="a") -> tuple[Reconciler, State]:
    """Return a reconciler that has just created its runner (attempt 100), and the cluster state."""
    state = a_state(instances=[instance], runners=runners or {}, downloads=[a_download("a"), a_download("b")])
    reconciler = Reconciler(node)
    assert [action.type for action in reconciler.plan_actions(state, 0.0)] == ["CreateRunner"]
    return reconciler, state


def say(tending, *names, now=0.0, runner_id="i-0", attempt=100):
    """Feed runner statuses to the reconciler and return the names of those it reports."""
    reports = []
    for name in names:
        reports += tending.handle_runner_status(runner_id, attempt, a_status(name), now)
    return statuses(reports)


def statuses(reports):
    return [report.status.type.removeprefix("Runner") for report in reports if isinstance(report, ReportRunner)]


def acts(tending, state, now=0.0):
    return [action.type for action in tending.plan_actions(state, now)]


# Runners


def test_startup_statuses_are_immediate_and_running_status_is_debounced():
    reconciler, _ = begun()
    startup = ["Idle", "Loading", "Loaded", "WarmingUp", "Ready"]
    assert say(reconciler, *startup) == startup
    assert say(reconciler, "Running", now=10.0) == []
    assert say(reconciler, "Ready", now=10.5) == []
    assert statuses(reconciler.tick(20.0)) == [], "a 0.5 s busy period is not reported"
    assert say(reconciler, "Running", now=30.0) == []
    assert statuses(reconciler.tick(30.9)) == []
    assert statuses(reconciler.tick(31.0)) == ["Running"]
    assert say(reconciler, "Ready", now=40.0) == []
    assert say(reconciler, "Running", now=40.5) == [], "a 0.5 s idle period is not reported"
    assert statuses(reconciler.tick(50.0)) == []
    assert say(reconciler, "Ready", now=60.0) == []
    assert statuses(reconciler.tick(61.0)) == ["Ready"]


def test_load_progress_is_reported_at_most_once_per_second():
    reconciler, _ = begun()
    say(reconciler, "Idle", "Loading")
    reports = []
    for step in range(1, 30):
        now = step / 10
        reports += reconciler.handle_runner_status("i-0", 100, a_status("Loading", layers_loaded=step), now)
        reports += reconciler.tick(now)
    assert 1 <= len(reports) <= 3


def test_status_from_old_attempt_or_unknown_runner_is_ignored():
    reconciler, _ = begun()
    assert say(reconciler, "Ready", attempt=99) == []
    assert say(reconciler, "Ready", runner_id="other-0") == []
    assert reconciler.local.runners["i-0"].status_name == "starting"


def test_failed_runner_is_shut_down_and_recreated_after_backoff():
    reconciler, state = begun()
    assert say(reconciler, "Idle", "Failed", now=5.0) == ["Idle", "Failed"]
    for report in ("Idle", "Failed"):
        reconciler.settle_report(
            ReportRunner(node_id="a", runner_id="i-0", attempt=100, status=a_status(report)), state
        )
    assert acts(reconciler, state, 5.0) == ["Shutdown"]
    assert say(reconciler, "Shutdown", now=5.1) == ["Shutdown"]
    assert acts(reconciler, state, 5.4) == []
    assert acts(reconciler, state, 5.5) == ["CreateRunner"]


@pytest.mark.parametrize(("known_attempt", "expected_actions"), [(100, []), (None, ["Shutdown"]), (99, ["Shutdown"])])
def test_runner_missing_from_state_is_shut_down(known_attempt, expected_actions):
    """The instance was lost in a failover, the runner's reports were rejected, and the instance was placed again."""
    reconciler, state = begun()
    assert say(reconciler, "Idle") == ["Idle"]
    if known_attempt is not None:
        state.runners["i-0"] = Runner(a_status("Idle"), known_attempt)
    assert acts(reconciler, state, 0.0) == ["LoadModel"]
    reconciler.settle_report(ReportRunner(node_id="a", runner_id="i-0", attempt=100, status=a_status("Idle")), state)
    assert acts(reconciler, state, 0.0) == expected_actions


def test_attempt_number_increases_when_state_lags():
    reconciler, state = begun()
    say(reconciler, "Idle", "Failed", "Shutdown")
    assert acts(reconciler, state, 1.0) == ["CreateRunner"]
    assert reconciler.local.runners["i-0"].attempt == 101
    say(reconciler, "Shutdown", attempt=101)
    state.index = 500
    assert acts(reconciler, state, 1.0) == ["CreateRunner"]
    assert reconciler.local.runners["i-0"].attempt == 500


def test_failure_during_shutdown_is_ignored_and_shutdown_is_retried():
    """Regression (sim seeds 0 and 2074): the runner leaked, or its failure restarted an unloadable model forever."""
    reconciler, state = begun()
    say(reconciler, "Idle")
    del state.instances["i"]
    assert acts(reconciler, state) == ["Shutdown"]
    assert say(reconciler, "Failed") == []
    assert acts(reconciler, state) == ["Shutdown"]
    assert say(reconciler, "Shutdown") == ["Shutdown"]
    assert acts(reconciler, state) == []
    assert reconciler.local.start_backoff.keys() == set()


def test_stable_ready_status_resets_start_backoff():
    reconciler, state = begun()
    reconciler.local.start_backoff.record_failure("i", 0.0)
    say(reconciler, "Idle", "Ready", now=1.0)
    reconciler.tick(STABLE_SECONDS)
    assert reconciler.local.start_backoff.attempts("i") == 1
    reconciler.tick(STABLE_SECONDS + 1.0)
    assert reconciler.local.start_backoff.attempts("i") == 0
    reconciler.local.start_backoff.record_failure("i", 100.0)
    del state.instances["i"]
    acts(reconciler, state)
    assert reconciler.local.start_backoff.keys() == set(), "deleting the instance also resets the backoff"


# Downloads


def download(tending, kind, now=0.0, **fields):
    reports = tending.downloads.handle_progress(a_download("a", "tiny", kind, **fields), now)
    return [report.progress.kind.removeprefix("Download") for report in reports]


def test_download_retry_reports_only_new_progress():
    reconciler = Reconciler("a")

    def settled(kind, **fields):
        reported_kinds = download(reconciler, kind, **fields)
        reconciler.settle_report(ReportDownload(progress=a_download("a", kind="Ongoing")), a_state())
        return reported_kinds

    assert settled("Ongoing", downloaded_bytes=5) == ["Ongoing"]
    assert settled("Failed") == ["Failed"]
    assert settled("Pending") == ["Pending"]
    assert settled("Ongoing", downloaded_bytes=5) == []
    assert settled("Ongoing", downloaded_bytes=6) == ["Ongoing"]
    assert settled("Completed", downloaded_bytes=9) == ["Completed"]
    assert settled("Ongoing", downloaded_bytes=1) == ["Ongoing"]


def test_download_progress_is_dropped_while_report_is_unacknowledged():
    reconciler = Reconciler("a")
    assert download(reconciler, "Ongoing", downloaded_bytes=5) == ["Ongoing"]
    assert download(reconciler, "Ongoing", downloaded_bytes=6) == []
    assert download(reconciler, "Completed", downloaded_bytes=9) == ["Completed"]


def test_download_is_not_retried_until_failure_report_settles():
    reconciler = Reconciler("a")
    state = a_state(instances=[ONE])
    acts(reconciler, state)
    say(reconciler, "Idle")
    assert acts(reconciler, state) == ["DownloadModel"]
    assert download(reconciler, "Failed", now=0.0) == ["Failed"]
    assert acts(reconciler, state, 50.0) == []
    reconciler.settle_report(ReportDownload(progress=a_download("a", kind="Failed")), a_state())
    assert acts(reconciler, state, 50.0) == ["DownloadModel"]


def test_unneeded_download_is_cancelled_once_and_resumes_when_needed():
    reconciler = Reconciler("a")
    state = a_state(instances=[ONE])
    acts(reconciler, state)
    say(reconciler, "Idle")
    assert acts(reconciler, state) == ["DownloadModel"]
    assert reconciler.downloads.cancel_unneeded(state) == []
    same_node_state = a_state(instances=[an_instance("j", ("a",))])
    assert reconciler.downloads.cancel_unneeded(same_node_state) == [], "another instance needs the same download"
    other_node_state = a_state(instances=[an_instance("j", ("b",))])
    assert reconciler.downloads.cancel_unneeded(other_node_state) == [CancelDownload(model_id="tiny")]
    assert reconciler.downloads.cancel_unneeded(other_node_state) == []
    assert acts(reconciler, state) == [], "the cancellation is still in progress"
    assert download(reconciler, "Pending", downloaded_bytes=5) == ["Pending"]
    reconciler.settle_report(ReportDownload(progress=a_download("a", kind="Pending")), a_state())
    assert acts(reconciler, state) == ["DownloadModel"]
    assert reconciler.local.download_backoff.keys() == set(), "a cancellation is not a failure"


def test_download_is_cancelled_when_required_layers_are_present():
    reconciler, unsharded = Reconciler("a"), an_instance("j", ("a",))
    reconciler.local.downloading.add("tiny")
    with_layers = a_download("a", kind="Ongoing", layers=((0, 6),))
    assert reconciler.downloads.cancel_unneeded(a_state(instances=[TWO, unsharded], downloads=[with_layers])) == []
    without_layers = a_download("a", kind="Ongoing")
    assert reconciler.downloads.cancel_unneeded(a_state(instances=[TWO], downloads=[without_layers])) == []
    assert reconciler.downloads.cancel_unneeded(a_state(instances=[TWO], downloads=[with_layers])) == [
        CancelDownload(model_id="tiny")
    ]


def test_files_missing_at_load_time_are_downloaded_once():
    reconciler, state = begun()
    say(reconciler, "Idle")
    state.runners["i-0"] = Runner(a_status("Idle"), 100)
    reconciler.settle_report(ReportRunner(node_id="a", runner_id="i-0", attempt=100, status=a_status("Idle")), state)
    assert acts(reconciler, state) == ["LoadModel"]
    ongoing = a_download("a", kind="Ongoing")
    assert download(reconciler, "Ongoing") == ["Ongoing"]
    reconciler.settle_report(ReportDownload(progress=ongoing), a_state())
    assert acts(reconciler, a_state(instances=[ONE], downloads=[ongoing])) == [], "LoadModel owns the download"
    assert reconciler.downloads.cancel_unneeded(a_state()) == [CancelDownload(model_id="tiny")]


def test_instance_restart_retries_permanently_failed_download():
    reconciler = Reconciler("a")
    state = a_state(instances=[ONE])
    acts(reconciler, state)
    say(reconciler, "Idle")
    assert acts(reconciler, state) == ["DownloadModel"]
    download(reconciler, "Failed", permanent=True)
    reconciler.settle_report(ReportDownload(progress=a_download("a", kind="Failed")), a_state())
    assert acts(reconciler, state, 1e9) == []
    restarted = a_state(instances=[ONE], runners={"i-0": "ShuttingDown"}, attempt=100)
    assert acts(reconciler, restarted) == ["Shutdown", "DownloadModel"]


def test_permanent_download_failure_blocks_retries_until_model_is_unneeded():
    reconciler = Reconciler("a")
    download(reconciler, "Failed", permanent=True)
    assert not reconciler.local.download_backoff.may_proceed("tiny", 1e9)
    assert acts(reconciler, a_state()) == []
    assert reconciler.local.download_backoff == KeyedBackoff()


def test_download_high_water_mark_resets_when_model_is_unneeded():
    reconciler, _ = begun()
    high, low = (a_download("a", kind="Ongoing", downloaded_bytes=n_bytes) for n_bytes in (50, 10))
    failed = a_download("a", kind="Failed")
    reconciler.downloads.handle_progress(high, 0.0)
    reconciler.downloads.handle_progress(failed, 1.0)
    reconciler.settle_report(ReportDownload(progress=failed), a_state())
    assert reconciler.downloads.handle_progress(low, 2.0) == [], "below the high-water mark"
    acts(reconciler, a_state(), 3.0)
    reconciler.downloads.handle_progress(failed, 4.0)
    reconciler.settle_report(ReportDownload(progress=failed), a_state())
    assert reconciler.downloads.handle_progress(low, 5.0) == [ReportDownload(progress=low)]


# Tasks


def serving(instance=ONE):
    runners = dict.fromkeys(instance.runner_ids, "Ready")
    reconciler, _ = begun(instance, dict.fromkeys(runners, "Idle"))
    say(reconciler, "Idle", "Ready")
    return reconciler, a_state(instances=[instance], runners=runners, attempt=100)


def test_short_task_is_forwarded_once_and_reported_once():
    reconciler, state = serving()
    reconciler.admit_task(a_task(), True, 0.0)
    reconciler.admit_task(a_task(), True, 0.0)
    assert acts(reconciler, state) == ["TextGeneration"]
    assert acts(reconciler, state) == []
    (report,) = reconciler.finish_task(a_task(status=TaskStatus.COMPLETE))
    assert isinstance(report, ReportTask)
    assert (report.begins, report.ends) == (True, True)
    assert reconciler.finish_task(a_task(status=TaskStatus.COMPLETE)) == []


def test_long_task_reports_start_and_end_separately():
    reconciler, _ = serving()
    reconciler.admit_task(a_task(), True, 0.0)
    assert reconciler.tick(0.9) == []
    (report,) = reconciler.tick(1.0)
    assert isinstance(report, ReportTask)
    assert (report.begins, report.ends, report.task.task_status) == (True, False, "Running")
    (report,) = reconciler.finish_task(a_task(status=TaskStatus.COMPLETE))
    assert isinstance(report, ReportTask)
    assert (report.begins, report.ends) == (False, True)


def test_non_owner_node_does_not_report_tasks():
    reconciler, _ = serving()
    reconciler.admit_task(a_task(), False, 0.0)
    assert reconciler.tick(5.0) == []
    assert reconciler.finish_task(a_task(status=TaskStatus.COMPLETE)) == []


def test_cancel_reaches_runner_only_for_forwarded_task():
    reconciler, state = serving()
    reconciler.admit_task(a_task("early"), True, 0.0)
    assert [(action.task_id, action.code) for action in reconciler.cancel_task("early")] == [("early", "cancelled")]
    reconciler.finish_task(a_task("early", status=TaskStatus.CANCELLED))
    reconciler.admit_task(a_task("late"), True, 0.0)
    assert acts(reconciler, state) == ["TextGeneration"]
    assert reconciler.cancel_task("late") == []
    assert acts(reconciler, state) == ["CancelTask"]
    assert acts(reconciler, state) == []
    assert reconciler.cancel_task("late") == reconciler.cancel_task("unknown") == []


def ends(tending, state):
    return [(action.task_id, action.code) for action in tending.abort_orphaned_tasks(state)]


def test_instance_deletion_aborts_only_its_own_tasks():
    reconciler, state = serving()
    state.instances["j"] = an_instance("j", ("a",))
    state.runners["j-0"] = state.runners["i-0"]
    reconciler.admit_task(a_task("t1", "i"), True, 0.0)
    reconciler.admit_task(a_task("t2", "j"), True, 0.0)
    assert ends(reconciler, state) == []
    del state.instances["i"]
    assert ends(reconciler, state) == [("t1", "instance_deleted")]
    assert ends(reconciler, state) == [], "a task is aborted only once"


def test_task_abort_error_names_lost_node():
    reconciler, state = serving(TWO)
    reconciler.admit_task(a_task(), True, 0.0)
    assert ends(reconciler, state) == []
    del state.instances["i"], state.nodes["b"]
    state.endings["i"] = Ending(reason=DeleteReason.NODE_LOST, model_id="m", node_ids=("a", "b"))
    [action] = reconciler.abort_orphaned_tasks(state)
    assert (action.code, action.error) == ("node_lost", "instance i has lost rank 1 on node b")


@pytest.mark.parametrize("sibling_status", ["Failed", "ShuttingDown", None])
def test_task_aborts_when_sibling_runner_stops(sibling_status):
    reconciler, state = serving(TWO)
    reconciler.admit_task(a_task(), True, 0.0)
    assert ends(reconciler, state) == []
    if sibling_status is None:
        del state.runners["i-1"]
    else:
        state.runners["i-1"] = a_state(runners={"i-1": sibling_status}, attempt=100).runners["i-1"]
    assert ends(reconciler, state) == [("t", "runner_failed")]


def test_task_aborts_when_sibling_runner_restarts():
    """The old runner's shutdown and the new runner's startup may be applied in a single step."""
    reconciler, state = serving(TWO)
    reconciler.admit_task(a_task(), True, 0.0)
    assert ends(reconciler, state) == []
    state.runners["i-1"] = a_state(runners={"i-1": "Ready"}, attempt=101).runners["i-1"]
    assert ends(reconciler, state) == [("t", "runner_failed")]
