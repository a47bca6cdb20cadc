"""Items: what people read of runners and instances is what holds now, and what went before is named as such."""

import pytest

from exo_cli.engine.core.protocol.views import deleting_instance_items, instance_item, runner_items
from exo_cli.engine.core.scheduler.explain import explain_runner
from exo_cli.engine.core.state import Failures
from exo_cli.ui.views import format_runner_status
from tests.support.builders import a_download, a_state, a_status, an_instance

PAIR = an_instance("i", ("a", "b"))


@pytest.mark.parametrize(
    ("status", "error"),
    [("Ready", None), ("Running", None), ("Loading", "died"), (None, "died"), ("Failed", "now")],
)
def test_an_error_of_the_past_is_no_error_of_a_runner_that_serves(status, error):
    fields = {"error_message": "now"} if status == "Failed" else {}
    state = a_state(instances=[PAIR], runners={"i-1": a_status(status, **fields)} if status else {})
    state.failures["i"] = Failures(count=2, last_index=3, last_error="died", runner_id="i-1")
    first, second = runner_items(state)
    assert (first["error"], first["last_error"], first["failures"]) == (None, None, 2)
    assert (second["error"], second["last_error"]) == (error, "now" if status == "Failed" else "died")


def test_a_rank_that_is_not_begun_again_says_so():
    state = a_state(instances=[PAIR], runners={"i-1": a_status("Failed")})
    state.failures["i"] = Failures(count=5, last_index=3, last_error="died", runner_id="i-1", terminal=True)
    assert [format_runner_status(item) for item in runner_items(state)] == ["(given up)", "RunnerFailed"]
    assert "i-1 failed 5 times in a row" in next(
        each.reason for each in explain_runner(state, "i-0", None) if each.rule == "kill runner"
    )


def test_progress_says_which_rank_does_what():
    state = a_state(instances=[PAIR], runners={"i-0": "WarmingUp", "i-1": "Idle"})
    item = instance_item(state, PAIR)
    assert (item["status"], item["progress"]) == ("loading", "rank 0 warms up, rank 1 has started")


@pytest.mark.parametrize(
    ("other", "status", "progress"),
    [
        ({"kind": "Failed", "error_message": "no", "permanent": True}, "failed", "download on b failed: no"),
        ({"kind": "Failed", "error_message": "no"}, "downloading", "downloading 30 % on a"),
        ({"kind": "Ongoing"}, "downloading", "downloading 30 % on a"),
    ],
)
def test_a_download_that_no_try_can_help_is_told_while_others_move(other, status, progress):
    moving = a_download("a", kind="Ongoing", downloaded_bytes=3, total_bytes=10)
    state = a_state(
        instances=[PAIR], runners={"i-0": "Idle", "i-1": "Idle"}, downloads=[moving, a_download("b", **other)]
    )
    item, [first, second] = instance_item(state, PAIR), runner_items(state)
    assert (item["status"], item["progress"]) == (status, progress)
    why = "download on b failed: no" if other["kind"] == "Failed" else None
    assert (first["error"], second["error"], item["error"]) == (None, why, why)


def test_what_is_going_is_an_item_until_its_last_runner_is():
    state = a_state(instances=[PAIR], runners={"i-0": "Ready", "i-1": "Ready", "j-0": "ShuttingDown"})
    assert [(item["instance_id"], item["status"]) for item in deleting_instance_items(state)] == [("j", "deleting")]
