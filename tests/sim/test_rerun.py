"""Rerunning simulation recordings reproduces their effects and detects changes to the planner."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from exo_cli.engine.core.errors import ExitCode
from exo_cli.engine.core.scheduler import planner
from exo_cli.engine.replay.debug_modes import rerun_recording
from tests.sim.scenario import run
from tests.support.tiers import sample

pytestmark = pytest.mark.long
ROOT = Path(__file__).parents[2]
SEEDS = (22, 24, 28, 38)
# The action type that is unique to each planner rule.
ACTION_BY_RULE = {
    "cancel tasks": "CancelTask",
    "kill runner": "Shutdown",
    "create runner": "CreateRunner",
    "download model": "DownloadModel",
    "connect group": "ConnectToGroup",
    "load model": "LoadModel",
    "warm up": "StartWarmup",
    "forward pending tasks": "TextGeneration",
}


@pytest.fixture(scope="module")
def recordings(tmp_path_factory):
    """The recording files of all node incarnations for SEEDS."""
    directories = []
    for seed in SEEDS:
        directories.append(tmp_path_factory.mktemp(f"seed-{seed}-"))
        run(seed, directories[-1])
    return [file for directory in directories for file in sorted(directory.iterdir())]


def read_steps(file):
    return [json.loads(line) for line in file.read_bytes().splitlines()[1:]]


def test_recordings_cover_input_and_effect_types(recordings):
    input_types = {step["input"]["type"] for file in recordings for step in read_steps(file)}
    assert input_types >= {"Start", "Tick", "Appended", "AppendFailed", "Submitted", "Heard", "Asked", "Replied"}
    assert input_types >= {"RunnerChanged", "DownloadChanged", "ChatAdmitted", "ChatCancelled", "ChatEnded"}
    effect_kinds = {kind for file in recordings for step in read_steps(file) for kind in step["effects"]}
    assert effect_kinds >= {"note", "vote", "restart", "append", "send", "act", "answer"}


def test_rerun_reproduces_recorded_effects(recordings):
    for file in recordings:
        result = rerun_recording(str(file))
        assert result["exit_code"] == ExitCode.OK, result["item"]["difference"]
        assert result["item"]["inputs"] == len(read_steps(file))


@pytest.mark.explore
@pytest.mark.parametrize("seed", range(100, 130))
def test_rerun_reproduces_further_seeds(tmp_path, seed):
    run(seed, tmp_path)
    for file in tmp_path.iterdir():
        result = rerun_recording(str(file))
        assert result["exit_code"] == ExitCode.OK, result["item"]["difference"]


@pytest.mark.parametrize("hash_seed", sample(["1", "2"], "1", rest=pytest.mark.explore))
def test_rerun_is_independent_of_hash_seed(recordings, hash_seed):
    script = "import sys; from exo_cli.engine.replay.debug_modes import rerun_recording\n"
    script += "sys.exit(sum(rerun_recording(file)['exit_code'] for file in sys.argv[1:]))"
    result = subprocess.run(
        [sys.executable, "-c", script, *map(str, recordings)],
        check=False,
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
    )
    assert result.returncode == 0


def test_action_table_covers_every_planner_rule():
    assert ACTION_BY_RULE.keys() == planner.RULES.keys()


@pytest.mark.parametrize("rule", ACTION_BY_RULE)
def test_rerun_reports_first_input_affected_by_disabled_rule(recordings, monkeypatch, rule):
    monkeypatch.setitem(planner.RULES, rule, lambda view: iter(()))
    n_divergences = 0
    for file in recordings:
        actions_per_step = [[action["type"] for action in step["effects"].get("act", ())] for step in read_steps(file)]
        expected = next(
            (number for number, step in enumerate(actions_per_step, 1) if ACTION_BY_RULE[rule] in step), None
        )
        result = rerun_recording(str(file))
        difference = result["item"]["difference"]
        assert (difference and difference["input"]) == expected, (file, difference)
        assert result["exit_code"] == (ExitCode.OK if expected is None else ExitCode.DIFFERS)
        if difference:
            n_divergences += 1
            position = actions_per_step[expected - 1].index(ACTION_BY_RULE[rule])
            assert any(change["path"].startswith(("act", f"act[{position}]")) for change in difference["changes"])
            assert difference["type"] == read_steps(file)[expected - 1]["input"]["type"]
    assert n_divergences
