"""Runner and instance views: current status, progress, and current versus past errors."""

import pytest

from exo_cli.engine.core.protocol.instance_json import deleting_instance_items, instance_item, runner_items
from exo_cli.engine.core.scheduler.explain import explain_runner
from exo_cli.engine.core.state import Failures
from exo_cli.ui.views import format_runner_status
from tests.support.builders import make_download, make_instance, make_state, make_status

TWO_NODE_INSTANCE = make_instance("i", ("a", "b"))


@pytest.mark.parametrize(
    ("status", "error"),
    [("Ready", None), ("Running", None), ("Loading", "died"), (None, "died"), ("Failed", "now")],
)
def test_serving_runner_reports_past_failure_only_as_last_error(status, error):
    fields = {"error_message": "now"} if status == "Failed" else {}
    state = make_state(instances=[TWO_NODE_INSTANCE], runners={"i-1": make_status(status, **fields)} if status else {})
    state.failures["i"] = Failures(count=2, last_index=3, last_error="died", runner_id="i-1")
    first, second = runner_items(state)
    assert (first["error"], first["last_error"], first["failures"]) == (None, None, 2)
    assert (second["error"], second["last_error"]) == (error, "now" if status == "Failed" else "died")


def test_sibling_rank_reports_terminal_failure():
    state = make_state(instances=[TWO_NODE_INSTANCE], runners={"i-1": make_status("Failed")})
    state.failures["i"] = Failures(count=5, last_index=3, last_error="died", runner_id="i-1", terminal=True)
    assert [format_runner_status(item) for item in runner_items(state)] == ["(failed)", "RunnerFailed"]
    assert "i-1 failed 5 times in a row" in next(
        entry.reason for entry in explain_runner(state, "i-0", None) if entry.rule == "kill runner"
    )


def test_progress_describes_each_rank():
    state = make_state(instances=[TWO_NODE_INSTANCE], runners={"i-0": "WarmingUp", "i-1": "Idle"})
    item = instance_item(state, TWO_NODE_INSTANCE)
    assert (item["status"], item["progress"]) == ("loading", "rank 0 is warming up, rank 1 has started")


@pytest.mark.parametrize(
    ("download_fields", "status", "progress"),
    [
        ({"kind": "Failed", "error_message": "no", "permanent": True}, "failed", "download on b failed: no"),
        ({"kind": "Failed", "error_message": "no"}, "downloading", "downloading 30 % on a"),
        ({"kind": "Ongoing"}, "downloading", "downloading 30 % on a"),
    ],
)
def test_permanent_download_failure_overrides_other_progress(download_fields, status, progress):
    ongoing = make_download("a", kind="Ongoing", downloaded_bytes=3, total_bytes=10)
    state = make_state(
        instances=[TWO_NODE_INSTANCE],
        runners={"i-0": "Idle", "i-1": "Idle"},
        downloads=[ongoing, make_download("b", **download_fields)],
    )
    item, [first, second] = instance_item(state, TWO_NODE_INSTANCE), runner_items(state)
    assert (item["status"], item["progress"]) == (status, progress)
    error = "download on b failed: no" if download_fields["kind"] == "Failed" else None
    assert (first["error"], second["error"], item["error"]) == (None, error, error)


def test_deleted_instance_is_listed_while_runners_remain():
    state = make_state(instances=[TWO_NODE_INSTANCE], runners={"i-0": "Ready", "i-1": "Ready", "j-0": "ShuttingDown"})
    assert [(item["instance_id"], item["status"]) for item in deleting_instance_items(state)] == [("j", "deleting")]
