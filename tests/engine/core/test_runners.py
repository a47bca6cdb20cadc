"""The runner state machine: a complete transition table that only moves forward within an attempt."""

from typing import get_args

import pytest

from exo_cli.engine.core.runners import REACHABLE, SERVING, TRANSITIONS, RunnerStatus, is_valid_transition

NAMES = [status.__name__ for status in get_args(get_args(RunnerStatus)[0])]
TERMINAL = {"RunnerShutdown"}
STARTUP_ORDER = ["Idle", "Connecting", "Connected", "Loading", "Loaded", "WarmingUp", "Ready", "Running"]


def test_transition_table_covers_every_status():
    assert set(TRANSITIONS) == set(NAMES)
    assert {after for row in TRANSITIONS.values() for after in row} <= set(NAMES)
    assert all(len(set(row)) == len(row) for row in TRANSITIONS.values())


@pytest.mark.parametrize("name", NAMES)
def test_every_nonterminal_status_can_reach_shutdown(name):
    assert bool(TRANSITIONS[name]) == (name not in TERMINAL)
    assert name in TERMINAL or "RunnerShutdown" in REACHABLE[name]


def test_status_tags_match_class_names():
    assert [status.model_fields["type"].default for status in get_args(get_args(RunnerStatus)[0])] == NAMES


@pytest.mark.parametrize("earlier", range(len(STARTUP_ORDER)))
@pytest.mark.parametrize("later", range(len(STARTUP_ORDER)))
def test_transitions_move_forward_and_may_skip_steps(earlier, later):
    source, target = f"Runner{STARTUP_ORDER[earlier]}", f"Runner{STARTUP_ORDER[later]}"
    both_serving = {source, target} <= SERVING
    repeats_with_details = source == target and source in {"RunnerLoading", "RunnerWarmingUp"}
    assert is_valid_transition(source, target) == (later > earlier or both_serving or repeats_with_details)


@pytest.mark.parametrize("name", NAMES)
def test_any_live_runner_can_fail_or_shut_down(name):
    for end in ("RunnerFailed", "RunnerShuttingDown", "RunnerShutdown"):
        if name not in {"RunnerShutdown", "RunnerFailed", end}:
            assert is_valid_transition(name, end)
        assert not is_valid_transition("RunnerShutdown", name)


def test_failed_runner_cannot_recover_within_attempt():
    assert not REACHABLE["RunnerFailed"] & {f"Runner{status}" for status in STARTUP_ORDER}
