"""Replay leads with stale state, names the change before a fault, and answers questions about the past."""

import json
import os
import tomllib
from pathlib import Path

import pytest

from exo_cli.engine.core import events
from exo_cli.engine.replay.incident_report import describe_incidents
from exo_cli.ui.console import wrap_prose
from exo_cli.ui.replay_incidents import fit_incident_list
from tests.commands.replay.test_incidents import (
    CRASH,
    LOSS,
    RECORDINGS,
    SERVING,
    join,
    read_incidents,
    report,
    write_log,
)
from tests.compat.fixtures import V0_8
from tests.sim.advice import Owner
from tests.sim.diagnosis import replay_log
from tests.sim.laws import MODEL, LawScenario, Version

__all__ = ["write_log"]
STALE_LOG, STALE_RUNNER = str(RECORDINGS / "stale-after-crash.bin"), "runner-2217beaddbc496cb"


@pytest.mark.parametrize("query", [(), ("--why", STALE_RUNNER), ("--why", "llama3.2-1b")])
def test_answer_begins_with_the_stale_runner(exo, query):
    result = exo("replay", STALE_LOG, *query)
    assert (result.code, result.out.split(",")[0]) == (0, f"stale_runner {STALE_RUNNER}")
    assert "1 incident, 1 left stale state" in result.out


@pytest.mark.long
def test_stale_runner_in_our_own_log_is_found_without_check(exo, write_log):
    a_minute = [events.NodeGatheredInfo(node_id="n-c", facts=join("n-c").facts)] * 320
    log = write_log([*SERVING, CRASH, events.InstanceDeleted(instance_id="i-old"), *a_minute])
    [incident] = read_incidents(exo, log)
    assert incident["finding_ids"] == ["i-old-0", "i-old-1"]
    assert exo("replay", log, "--at", str(len(SERVING) + 2)).out.startswith("1 incident, none ongoing")


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (events.NodeCordoned(node_id="n-b"), "0.2 s after the drain of laptop"),
        (events.NodeCordoned(node_id="n-c"), None),
    ],
)
def test_incident_names_the_change_on_its_host(exo, write_log, change, expected):
    [incident] = read_incidents(exo, write_log([*SERVING, change, CRASH]))
    assert (incident["change"] or "").startswith(expected) if expected else incident["change"] is None


def test_incident_names_an_upgrade(exo, write_log):
    upgraded = join("n-b", 2)
    upgraded = upgraded.model_copy(update={"facts": upgraded.facts.model_copy(update={"version": "9.9"})})
    log = write_log([*SERVING[:3], join("n-c"), upgraded, *SERVING[4:], CRASH])
    assert read_incidents(exo, log)[-1]["change"].endswith("-> 9.9)")


@pytest.mark.long
def test_reverted_rollout_is_one_incident_with_its_values_and_failed_requests():
    scenario = LawScenario()
    scenario.apply(Version(replicas=2))
    scenario.chat()
    scenario.apply(Version(replicas=2, context=512, fault="crashes"))
    scenario.chat()

    def list_incidents():
        return describe_incidents(replay_log(scenario.gateway.node.disk), "-")

    [incident] = list_incidents()
    assert (incident["kind"], incident["status"], incident["failed_requests"]) == ("rollout_reverted", "ongoing", 1)
    assert incident["cause"].startswith(f"revision 2 of {MODEL} (context 256 -> 512")
    assert "until the revert" in incident["effect"]
    assert "deleted" not in incident["effect"]
    scenario.apply(Version(replicas=2))
    assert [each["status"] for each in list_incidents()] != ["ongoing"]


@pytest.mark.long
def test_blocked_rollout_is_an_incident_while_it_lasts():
    owner = Owner(31)
    owner.inject("blocked_rollout")
    [incident] = owner.list_incidents()
    assert (incident["kind"], incident["status"], incident["effect"]) == (
        "rollout_blocked",
        "ongoing",
        f"{MODEL} is down",
    )
    assert incident["remedy"].startswith("exo node uncordon ")
    owner.follow_advice()
    assert owner.list_incidents() == []


@pytest.mark.long
def test_crashes_since_a_revision_that_has_answered_suggest_its_undo():
    scenario = LawScenario()
    scenario.apply(Version())
    scenario.apply(Version(context=512))
    for _ in range(3):
        scenario.chat()
        for node in scenario.world.nodes.values():
            for process in list(node.executor.processes.values()):
                node.executor.report_status(process, "Failed", error_message="abort", cause="engine_error")
        scenario.world.run(scenario.world.now + 30)
    [incident] = describe_incidents(replay_log(scenario.gateway.node.disk), "-")
    assert incident["remedy"] == f"exo apply --undo {MODEL}"
    assert incident["advice"].endswith("(context 256 -> 512)")


def test_long_remedies_leave_room_for_fewer_incidents(exo, write_log):
    [crash] = read_incidents(exo, write_log([*SERVING, CRASH]))
    ongoing = [{**crash, "effect": "word " * 30, "remedy": f"exo node restart {number}"} for number in range(3)]
    ended = [{**crash, "status": "ended", "remedy": None}] * 10
    lines = fit_incident_list([*ongoing, *ended], 0, 100, ["the summary"])
    assert sum(len(wrap_prose(line, 100)) for line in lines) in {28, 29}
    assert sum(line.endswith("[ongoing]") for line in lines) == 3


@pytest.mark.parametrize("start", [str(len(SERVING)), "-1", f"2026-01-01T00:00:{0.2 * len(SERVING) - 0.1:04.1f}Z"])
def test_show_lists_the_changes_from_a_record_or_time(exo, write_log, start):
    changes = json.loads(exo("replay", write_log([*SERVING, CRASH]), "--show", "runners", "--from", start).out)
    assert {"path": "runners.i-old-1.status.type", "old": "RunnerReady", "new": "RunnerFailed"} in changes


def test_show_lists_no_changes_after_the_end(exo, write_log):
    assert json.loads(exo("replay", write_log(SERVING), "--show", ".", "--from", "2026-01-02T00:00:00Z").out) == []


def test_show_lists_the_changes_in_a_pipe(exo, write_log):
    [segment] = Path(write_log([*SERVING, CRASH])).iterdir()
    options = ("--show", "runners", "--from", str(len(SERVING)))
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb"):
        with os.fdopen(writer, "wb") as pipe:
            pipe.write(segment.read_bytes())
        assert exo("replay", f"/dev/fd/{reader}", *options).out == exo("replay", str(segment), *options).out != ""


@pytest.mark.long
def test_show_prints_the_placement_file_of_a_moment(exo):
    command = ("replay", str(V0_8 / "home"), "--show", "placement-file", "--at", "30")
    assert tomllib.loads(exo(*command).out)["models"]["pair"]["replicas"] == 2
    assert "\n+replicas = 2\n" in exo(*command, "--from", "0").out
    assert exo(*command, "--from", "31").out == ""
    assert exo(*command, "-o", "json").code == 2
    assert exo("replay", STALE_LOG, "--show", "placement-file").code == 2


def test_why_says_what_the_master_would_do(exo, write_log):
    result = exo("replay", write_log([*SERVING, *LOSS]), "--why", "qwen3-4b", "-o", "json")
    [cause] = json.loads(result.out)["item"]["causes"]
    assert " of qwen3-4b placed: " in cause["next_steps"][0]


def test_why_names_a_restart_as_the_next_step(exo, write_log):
    crash = report("i-old-1", "Failed", error_message="killed", cause="signal")
    assert "the master's next step: " in exo("replay", write_log([*SERVING, crash]), "--why", "qwen3-4b").out


def test_why_says_that_the_master_can_do_nothing(exo, write_log):
    log = write_log([*SERVING, events.NodeCordoned(node_id="n-a"), events.NodeCordoned(node_id="n-c"), *LOSS])
    lines = exo("replay", log, "--why", "qwen3-4b").out.splitlines()
    assert lines[1] == "  the master has no next step while this lasts"
