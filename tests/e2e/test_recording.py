"""Recording a real node's inputs and rerunning them deterministically."""

import json
import stat

import pytest

from exo_cli.engine.core.errors import ExitCode
from exo_cli.engine.core.scheduler import planner
from exo_cli.engine.replay.debug_modes import rerun_recording
from tests.e2e.cluster import wait_until

CANARY = "xylophone-canary-4711"


@pytest.fixture
def recording_node(new_home, script):
    """A node started with --record, and the path of its recording."""
    home = new_home()
    file = home.path / "recording"
    home.start("--record", file, engine=script("echo"))
    return home, file


@pytest.mark.long
def test_rerun_matches_recording_and_detects_planner_change(recording_node, monkeypatch):
    home, file = recording_node
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    instance_id = home.exo("place", "tiny").ok().out.strip()
    assert CANARY in home.exo("chat", f"say {CANARY}", "--system", f"you are {CANARY}").ok().out
    wait_until(lambda: home.record_counts()["TaskDeleted"], "the task to be logged")
    home.exo("delete", instance_id).ok()
    home.stop()
    result = home.exo("replay", file, "--rerun").ok()
    assert result.out.endswith(" inputs, no difference\n")
    assert result.err == ""
    steps = [json.loads(line) for line in file.read_text().splitlines()[1:]]
    input_types = {step["input"]["type"] for step in steps}
    assert input_types >= {"Start", "Tick", "Appended", "Submitted", "RunnerChanged", "ChatAdmitted", "ChatEnded"}
    assert CANARY not in file.read_text()
    # With a planner rule disabled, the rerun reports the first input that triggered the rule.
    actions = [[action["type"] for action in step["effects"].get("act", ())] for step in steps]
    monkeypatch.setitem(planner.RULES, "warm up", lambda view: iter(()))
    report = rerun_recording(str(file))
    assert report["exit_code"] == ExitCode.DIFFERS
    assert report["item"]["difference"]["input"] == next(
        n for n, step in enumerate(actions, 1) if "StartWarmup" in step
    )


@pytest.mark.long
def test_recording_of_killed_node_reruns_cleanly(recording_node):
    home, file = recording_node
    home.exo("place", "tiny").ok()
    home.kill()
    assert home.exo("replay", file, "--rerun").ok().out.endswith(" inputs, no difference\n")


@pytest.mark.long
def test_recordings_across_two_node_restarts_rerun_cleanly(new_home, script):
    first, second = new_home(), new_home()
    engine = script("echo")
    first.start("--record", first.path / "r1", engine=engine, name="first")
    second.start("--record", second.path / "r1", engine=engine, name="second", peer=first)
    instance_id = first.exo("place", "wide", "--min-nodes", 2, "--strategy", "pipeline").ok().out.strip()
    first.exo("chat", "hello").ok()
    second.kill()
    second.start("--record", second.path / "r2", engine=engine, name="second", peer=first)
    first.kill()
    first.start("--record", first.path / "r2", engine=engine, name="first")
    wait_until(lambda: second.show()["phase"] == "following", "the follower to reconnect")
    first.exo("delete", instance_id).ok()
    second.stop()
    first.stop()
    for file in (home.path / name for home in (first, second) for name in ("r1", "r2")):
        assert first.exo("replay", file, "--rerun").ok().out.endswith(" inputs, no difference\n")


@pytest.mark.long
def test_existing_or_unwritable_recording_path_prevents_start(new_home):
    home = new_home()
    file = home.path / "precious"
    file.write_text("precious")
    for detached in ((), ("--detach",)):
        home.exo("node", "start", *detached, "--listen", home.address, "--record", file).failed(
            2, "already exists", "hint: mv"
        )
    home.exo("node", "start", "--listen", home.address, "--record", home.path / "no" / "r").failed(2, "hint: ls -ld")
    assert file.read_text() == "precious"
    assert home.show() is None


@pytest.mark.long
def test_detached_node_is_recorded(new_home):
    home = new_home()
    home.exo("node", "start", "--detach", "--listen", home.address, "--record", home.path / "r").ok()
    home.exo("node", "stop").ok()
    assert home.exo("replay", home.path / "r", "--rerun").ok().out.endswith(" inputs, no difference\n")
