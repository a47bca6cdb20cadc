"""Explanations of why each planner rule does or does not fire, and deadlock detection."""

import pytest

from exo_cli.engine.core.scheduler.explain import explain_matching_runners, explain_runner, is_stuck
from exo_cli.engine.core.scheduler.planner import RULES
from exo_cli.engine.core.state import Failures
from tests.engine.core.scheduler.test_planner import CASES, SINGLE_RANK, THREE_RANKS, TWO_RANKS
from tests.support.builders import (
    make_card,
    make_download,
    make_instance,
    make_node_facts,
    make_state,
    make_task,
    wall_time,
)

NO_ACTION_CASES = [case for case in CASES if case.expected == "None" and case.instance is not None]
LAST_RANK_REASON = "the last rank connects last"
EXPECTED_REASONS = {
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
    "last rank waits for all siblings": (
        "connect group",
        f"{LAST_RANK_REASON}: waits for i-1 on node b, which is RunnerIdle",
    ),
}


def explain_case(case):
    state = make_state(
        instances=[case.instance],
        runners={**case.local_runners, **case.remote_runners},
        downloads=[make_download(node_id) for node_id in case.downloaded_on],
        tasks=[make_task(task_id, status=status) for task_id, status in case.admitted.items()],
    )
    for runner_id in case.remote_runners:
        state.runners[runner_id].since_index = 1
    shard = case.instance.shard_on_node(case.node)
    return (
        {}
        if shard is None
        else {verdict.rule: verdict for verdict in explain_runner(state, shard.runner_id, wall_time(0))}
    )


@pytest.mark.parametrize(
    "case", [case for case in NO_ACTION_CASES if case.instance.shard_on_node(case.node)], ids=lambda case: case.id
)
def test_explanation_names_blocker_when_no_rule_fires(case):
    rule, reason = EXPECTED_REASONS[case.id]
    by_rule = explain_case(case)
    assert list(by_rule) == list(RULES)
    assert reason in by_rule[rule].reason
    assert not any(verdict.fires for verdict in by_rule.values())


@pytest.mark.parametrize(
    "case",
    [case for case in CASES if case.instance and case.expected != "None" and case.local_runners],
    ids=lambda case: case.id,
)
def test_explained_next_action_matches_planner(case):
    firing = [verdict for verdict in explain_case(case).values() if verdict.fires]
    assert firing[0].reason == f"{case.expected.split()[0]} is next"


def test_explanation_reports_backoff_and_terminal_failure():
    state = make_state(instances=[SINGLE_RANK])
    state.failures["i"] = Failures(
        count=3, last_index=9, last_at=wall_time(0), last_error="out of memory", runner_id="i-0"
    )
    reason = {verdict.rule: verdict.reason for verdict in explain_runner(state, "i-0", wall_time(0.5))}["create runner"]
    assert reason == "retrying in 1.5 s; last error: out of memory"
    assert not is_stuck(state, SINGLE_RANK)
    state.failures["i"] = state.failures["i"].model_copy(update={"count": 5, "terminal": True})
    reason = {verdict.rule: verdict.reason for verdict in explain_runner(state, "i-0", wall_time(0.5))}["create runner"]
    assert reason == "instance i failed 5 times in a row; last error: out of memory"


def test_explanation_reports_permanent_download_failure():
    failed = make_download("b", "tiny", "Failed", error_message="404", permanent=True)
    state = make_state(
        instances=[TWO_RANKS], runners={"i-0": "Connected", "i-1": "Idle"}, downloads=[make_download("a"), failed]
    )
    by_rule = {verdict.rule: verdict.reason for verdict in explain_runner(state, "i-0", wall_time(0))}
    assert by_rule["load model"].startswith("waits for node b: i-1 on node b is RunnerIdle since record 0; ")
    assert by_rule["load model"].endswith("DownloadFailed, 0 of 0: 404")


@pytest.mark.parametrize("transport", [TWO_RANKS.transport, "rdma"])
@pytest.mark.parametrize(("idle", "connecting"), [("i-0", "i-1"), ("i-1", "i-0")])
def test_idle_rank_waits_for_sibling_in_stale_group(transport, idle, connecting):
    instance = TWO_RANKS.model_copy(update={"transport": transport})
    state = make_state(instances=[instance], runners={idle: "Idle", connecting: "Connecting"})
    state.runners[idle].since_index = 1
    reason = {verdict.rule: verdict.reason for verdict in explain_runner(state, idle, wall_time(0))}["connect group"]
    assert reason.startswith(f"waits for {connecting} on node ")
    assert reason.endswith("is RunnerConnecting since record 0, to leave an earlier group")


def test_restarted_sibling_deadlocks_only_upstream_planner():
    state = make_state(
        instances=[TWO_RANKS], runners={"i-0": "Ready", "i-1": "Idle"}, downloads=map(make_download, "ab")
    )
    state.runners["i-1"].since_index = 1
    assert is_stuck(state, TWO_RANKS, upstream=True)
    assert not is_stuck(state, TWO_RANKS), "our planner shuts down the runner from the stale group"


@pytest.mark.parametrize(
    ("instance", "runners", "downloaded_on"),
    [
        (SINGLE_RANK, {"i-0": "Ready"}, "a"),
        (SINGLE_RANK, {}, ""),
        (SINGLE_RANK, {"i-0": "Idle"}, ""),
        (TWO_RANKS, {"i-0": "Connecting", "i-1": "Idle"}, "ab"),
        (TWO_RANKS, {"i-0": "Ready", "i-1": "WarmingUp"}, "ab"),
        (THREE_RANKS, {"i-0": "Ready", "i-1": "Failed", "i-2": "Idle"}, "abc"),
    ],
)
def test_progressing_or_serving_instance_is_not_stuck(instance, runners, downloaded_on):
    state = make_state(instances=[instance], runners=runners, downloads=map(make_download, downloaded_on))
    assert not is_stuck(state, instance)
    assert not is_stuck(state, instance, upstream=True)


def test_runner_without_instance_has_no_explanation():
    assert explain_runner(make_state(runners={"j-0": "Ready"}), "j-0", wall_time(0)) == []
    assert explain_runner(make_state(instances=[make_instance("i")]), "k-0", wall_time(0)) == []


@pytest.mark.parametrize("selector", ["i", "i-0", "n-1", "desk", "writer", ""])
def test_runner_is_selected_by_instance_runner_node_or_model(selector):
    instance = make_instance("i", ["n-1"], card=make_card("writer"))
    state = make_state(nodes={"n-1": make_node_facts("desk")}, instances=[instance])
    assert [row["runner_id"] for row in explain_matching_runners(state, selector, wall_time(0))] == ["i-0"]
    assert explain_matching_runners(state, f"{selector}x", wall_time(0)) == []
