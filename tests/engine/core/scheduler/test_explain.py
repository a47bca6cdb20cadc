"""Explanations of why each planner rule does or does not fire, and deadlock detection."""

import pytest

from exo_cli.engine.core.scheduler.explain import explain_matching_runners, explain_runner, is_stuck
from exo_cli.engine.core.scheduler.planner import RULES
from exo_cli.engine.core.state import Failures
from tests.engine.core.scheduler.test_planner import CASES, ONE, THREE, TWO
from tests.support.builders import a_card, a_download, a_node, a_state, a_task, an_instance, at

IDLE = [case for case in CASES if case.expected == "None" and case.instance is not None]
LAST = "the last rank connects last"
FACTS = {
    "sibling download missing": ("load model", "node b has reported no download of tiny"),
    "ready without tasks": ("forward pending tasks", "no active tasks"),
    "task pending, sibling not ready": ("forward pending tasks", "waits for i-1 on node b, which is RunnerLoaded"),
    "running without tasks": ("forward pending tasks", "no active tasks"),
    "rank 0 before sibling warmup": ("warm up", "waits for i-1 on node b, which is RunnerLoaded"),
    "sibling still loading": ("warm up", "waits for i-1 on node b, which is RunnerLoading"),
    "all ranks loaded": ("warm up", "waits for i-1 on node b, which is RunnerLoaded"),
    "connect 1 of 2, too early": (
        "connect group",
        "the last rank connects last: waits for i-0 on node a, which is RunnerIdle",
    ),
    "sibling failed, no local runner": ("create runner", "waits for i-1 on node b, which is RunnerFailed"),
    "sibling missing from the state": ("connect group", "waits for i-1 on node b, which is not in the state"),
    "last rank waits for all siblings": ("connect group", f"{LAST}: waits for i-1 on node b, which is RunnerIdle"),
}


def verdicts(case):
    state = a_state(
        instances=[case.instance],
        runners={**case.local_runners, **case.remote_runners},
        downloads=[a_download(node_id) for node_id in case.downloaded_on],
        tasks=[a_task(task_id, status=status) for task_id, status in case.admitted.items()],
    )
    for runner_id in case.remote_runners:
        state.runners[runner_id].since_index = 1
    shard = case.instance.shard_on_node(case.node)
    return {} if shard is None else {verdict.rule: verdict for verdict in explain_runner(state, shard.runner_id, at(0))}


@pytest.mark.parametrize(
    "case", [case for case in IDLE if case.instance.shard_on_node(case.node)], ids=lambda case: case.id
)
def test_explanation_names_blocker_when_no_rule_fires(case):
    rule, reason = FACTS[case.id]
    by_rule = verdicts(case)
    assert list(by_rule) == list(RULES)
    assert reason in by_rule[rule].reason
    assert not any(verdict.fires for verdict in by_rule.values())


@pytest.mark.parametrize(
    "case",
    [case for case in CASES if case.instance and case.expected != "None" and case.local_runners],
    ids=lambda case: case.id,
)
def test_explained_next_action_matches_planner(case):
    firing = [verdict for verdict in verdicts(case).values() if verdict.fires]
    assert firing[0].reason == f"{case.expected.split()[0]} is next"


def test_explanation_reports_backoff_and_terminal_failure():
    state = a_state(instances=[ONE])
    state.failures["i"] = Failures(count=3, last_index=9, last_at=at(0), last_error="out of memory", runner_id="i-0")
    reason = {verdict.rule: verdict.reason for verdict in explain_runner(state, "i-0", at(0.5))}["create runner"]
    assert reason == "retrying in 1.5 s; last error: out of memory"
    state.failures["i"] = state.failures["i"].model_copy(update={"count": 5, "terminal": True})
    reason = {verdict.rule: verdict.reason for verdict in explain_runner(state, "i-0", at(0.5))}["create runner"]
    assert reason == "instance i failed 5 times in a row; last error: out of memory"


def test_explanation_reports_permanent_download_failure():
    failed = a_download("b", "tiny", "Failed", error_message="404", permanent=True)
    state = a_state(instances=[TWO], runners={"i-0": "Connected", "i-1": "Idle"}, downloads=[a_download("a"), failed])
    by_rule = {verdict.rule: verdict.reason for verdict in explain_runner(state, "i-0", at(0))}
    assert by_rule["load model"].startswith("waits for node b: i-1 on node b is RunnerIdle since record 0; ")
    assert by_rule["load model"].endswith("DownloadFailed, 0 of 0: 404")


def test_restarted_sibling_deadlocks_only_upstream_planner():
    state = a_state(instances=[TWO], runners={"i-0": "Ready", "i-1": "Idle"}, downloads=map(a_download, "ab"))
    state.runners["i-1"].since_index = 1
    assert is_stuck(state, TWO, None, upstream=True)
    assert not is_stuck(state, TWO, at(0)), "our planner shuts down the runner from the stale group"


@pytest.mark.parametrize(
    ("instance", "runners", "downloaded_on"),
    [
        (ONE, {"i-0": "Ready"}, "a"),
        (ONE, {}, ""),
        (ONE, {"i-0": "Idle"}, ""),
        (TWO, {"i-0": "Connecting", "i-1": "Idle"}, "ab"),
        (TWO, {"i-0": "Ready", "i-1": "WarmingUp"}, "ab"),
        (THREE, {"i-0": "Ready", "i-1": "Failed", "i-2": "Idle"}, "abc"),
    ],
)
def test_progressing_or_serving_instance_is_not_stuck(instance, runners, downloaded_on):
    state = a_state(instances=[instance], runners=runners, downloads=map(a_download, downloaded_on))
    assert not is_stuck(state, instance, at(0))
    assert not is_stuck(state, instance, None, upstream=True)


def test_runner_without_instance_has_no_explanation():
    assert explain_runner(a_state(runners={"j-0": "Ready"}), "j-0", at(0)) == []
    assert explain_runner(a_state(instances=[an_instance("i")]), "k-0", at(0)) == []


@pytest.mark.parametrize("selector", ["i", "i-0", "n-1", "desk", "writer", ""])
def test_runner_is_selected_by_instance_runner_node_or_model(selector):
    instance = an_instance("i", ["n-1"], card=a_card("writer"))
    state = a_state(nodes={"n-1": a_node("desk")}, instances=[instance])
    assert [row["runner_id"] for row in explain_matching_runners(state, selector, at(0))] == ["i-0"]
    assert explain_matching_runners(state, f"{selector}x", at(0)) == []
