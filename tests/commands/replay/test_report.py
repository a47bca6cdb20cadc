"""Tests for `exo replay` reports on recorded upstream logs."""

import json
from pathlib import Path

import pytest

from tests.engine.replay.test_upstream_recordings import encode_frames, load_events

RECORDINGS = Path(__file__).parents[2] / "data" / "recordings"
STALE, LOST, CLEAN, LATE = (
    str(RECORDINGS / name) for name in ("stale-after-crash.bin", "node-lost.bin.zst", "clean.bin", "late-status.bin")
)
RUNNER = "runner-2217beaddbc496cb"
LOST_RUNNER = "runner-795e8229451abd81"  # in LOST; its node times out at record 96


def test_check_exits_1_and_suggests_commands(exo):
    outcome = exo("replay", STALE, "--check")
    assert (outcome.code, outcome.err) == (1, "")
    assert outcome.out.startswith(f"stale_runner {RUNNER}, since record 74\n")
    assert f"\n  trace:  exo replay {STALE} --explain {RUNNER}\n" in outcome.out
    assert "curl http://localhost:52415/" in outcome.out
    assert exo("replay", CLEAN, "--check").code == 0


def test_text_names_a_window_and_its_unknown_events(exo, tmp_path):
    path = tmp_path / "events.json"
    path.write_text(json.dumps([*load_events("clean.bin")[30:73], {"Moon": {}}, {"Moon": {}}]))
    for options in ([], ["--check"], ["--export", str(tmp_path / "out.log")]):
        outcome = exo("replay", str(path), *options)
        assert outcome.code == 0
        assert "is a window of the latest events" in outcome.err
        assert "warning: skipped 2 events of the unknown type 'Moon'" in outcome.err
    assert json.loads(exo("replay", str(path), "-o", "json").out)["item"]["notes"]["unknown_event_types"] == {"Moon": 2}


def test_explain_prints_trace_and_final_status(exo):
    lines = exo("replay", STALE, "--explain", RUNNER).out.splitlines()
    assert lines[0].startswith("       8  instance instance-3898d190f9ebdacc of ")
    assert (
        f"{RUNNER}: it has been RunnerFailed since record 72, its instance is gone, and no RunnerShutdown was logged"
        in lines
    )


def test_why_names_the_blocking_runner(exo):
    query = ("replay", STALE, "--at", "33", "--why", "runner-8e81973e0becd7b0")
    assert f": waits for {RUNNER} on node" in exo(*query).out
    assert f"warm up                waits for {RUNNER} on node" in exo(*query, "--verbose").out
    outcome = exo("replay", STALE, "--why", RUNNER)
    assert outcome.code == 0
    assert "was deleted" in outcome.out.splitlines()[1]
    assert "Terminated (signal 9)" in outcome.out


def test_events_print_as_text_lines_or_jsonl(exo):
    events = [
        json.loads(line)
        for line in exo("replay", LOST, "--filter", "type=NodeTimedOut", "-o", "jsonl").out.splitlines()
    ]
    assert [event["index"] for event in events] == [96]
    # Two of the last five events are only counted, not printed.
    last = exo("replay", LOST, "--events", "--from", "-5").out.splitlines()
    assert [int(line.split()[0]) for line in last] == [110, 111, 112]


@pytest.mark.long
@pytest.mark.parametrize(
    "args",
    [(), ("--check",), ("--stats",), ("--explain", RUNNER), ("--at", "33", "--why", RUNNER), ("--show", "runners"),
     ("--events",), ("--filter", "type=InstanceCreated", "--check"), ("--timeline",), ("--without", "3"), (CLEAN,),
     ("--reducer", "exo_cli.engine.core.reducer:apply")],
)  # fmt: skip
def test_json_and_jsonl_outputs_agree(exo, args, monkeypatch):
    monkeypatch.setattr("exo_cli.ui.console.Console.on_terminal", True)
    document = json.loads(exo("replay", STALE, *args, "-o", "json").out)
    lines = [json.loads(line) for line in exo("replay", STALE, *args, "-o", "jsonl").out.splitlines()]
    if "--events" in args or "--filter" in args:
        entries = document["item"]["records"]
        assert entries
        assert lines[: len(entries)] == entries
    else:
        assert lines == [document]


@pytest.mark.long
@pytest.mark.parametrize(
    "args", [("--check",), ("--check", "--stats"), (), ("--show", "runners"), ("--explain", LOST_RUNNER)]
)
def test_to_option_matches_at_option(exo, args):
    outcome = exo("replay", LOST, *args, "--to", "96")
    assert (outcome.code, outcome.err) == (1 if "--check" in args else 0, "")
    assert outcome == exo("replay", LOST, *args, "--at", "96")
    assert outcome != exo("replay", LOST, *args)


def test_to_option_is_only_an_upper_bound(exo):
    assert exo("replay", LOST, "--check", "--to", "999") == exo("replay", LOST, "--check")
    assert exo("replay", LOST, "--at", "50", "--to", "40") == exo("replay", LOST, "--at", "40")


@pytest.mark.long
def test_check_output_follows_other_sections(exo):
    finding, _, summary = exo("replay", STALE, "--check").out.partition("\n\n")
    check = f"{summary}\n{finding}\n"
    for args in (("--stats",), ("--explain", RUNNER), ("--events",)):
        outcome = exo("replay", STALE, *args, "--check")
        assert outcome.code == 1
        assert outcome.out == exo("replay", STALE, *args).out + ("" if args == ("--stats",) else "\n") + check
    lines = [
        json.loads(line)
        for line in exo("replay", STALE, "--events", "--check", "--stats", "-o", "jsonl").out.splitlines()
    ]
    assert (lines[-2].keys(), lines[-1]["finding"]["id"]) == ({"statistics"}, RUNNER)


def test_show_prints_state_path_as_json(exo):
    status = json.loads(exo("replay", STALE, "--show", f"runners.{RUNNER}.status").out)
    assert status["type"] == "RunnerFailed"
    outcome = exo("replay", STALE, "--show", "bogus")
    assert (outcome.code, outcome.out) == (3, "")
    assert "path 'bogus' not found in the state" in outcome.err


def test_stats_counts_events_by_type(exo):
    out = exo("replay", STALE, "--stats").out
    assert "RunnerStatusUpdated   25" in out
    assert "ChunkGenerated" in out


def test_edited_replay_exits_0_only_if_findings_are_resolved(exo, tmp_path):
    event = tmp_path / "event.json"
    event.write_text(
        json.dumps({"RunnerStatusUpdated": {"runner_id": RUNNER, "runner_status": {"RunnerShutdown": {}}}})
    )
    outcome = exo("replay", STALE, "--with", f"97={event}")
    assert (outcome.code, outcome.out.splitlines()[0]) == (0, "removed: 1")
    assert exo("replay", STALE, "--without", "73").code == 1
    assert exo("replay", STALE, "--with", "97").code == 2


def test_shrink_prints_a_valid_python_test(exo):
    outcome = exo("replay", LOST, "--shrink", "orphan_task")
    assert (outcome.code, outcome.err) == (0, "orphan_task of task-48db40af72158370: reduced to 4 events\n")
    compile(outcome.out, "test_shrunk.py", "exec")


@pytest.mark.parametrize(
    ("condition", "code", "out"),
    [("stale_runner", 0, "74\n"), ("runners.count == 7", 3, ""), ("runners.count is 7", 2, "")],
)
def test_bisect_prints_first_matching_index(exo, condition, code, out):
    outcome = exo("replay", STALE, "--bisect", condition)
    assert (outcome.code, outcome.out) == (code, out)


def test_replay_defaults_to_local_log(exo, home):
    outcome = exo("replay")
    assert (outcome.code, outcome.out) == (3, "")
    assert str(home) in outcome.err


@pytest.mark.parametrize("args", [("--at", "soon"), ("--filter", "x"), ("--shrink", "a", "--bisect", "b")])
def test_invalid_replay_options_are_usage_errors(exo, args):
    outcome = exo("replay", CLEAN, *args)
    assert (outcome.code, outcome.out) == (2, "")
    assert outcome.err.startswith("error: ")


@pytest.mark.long
def test_check_reports_entity_that_dominates_the_log(exo, tmp_path):
    events = load_events("clean.bin")
    [progress] = [event for event in events if "NodeDownloadProgress" in event][2:3]
    (tmp_path / "flood.bin").write_bytes(encode_frames([*events[:19], *[progress] * 3000, *events[19:]]))
    outcome = exo("replay", str(tmp_path / "flood.bin"), "--check")
    assert outcome.code == 0
    assert "3005 of 3078 events are about download " in outcome.out
    assert "flood.bin --explain " in outcome.out
    item = json.loads(exo("replay", str(tmp_path / "flood.bin"), "--check", "-o", "json").out)["item"]
    assert item["notes"]["dominant_entity"]["events"] == 3005
    assert "are about" not in exo("replay", CLEAN, "--check").out


def test_explain_reports_runner_revived_after_shutdown(exo):
    runner = "runner-8ca8181166d22876"
    assert "and no RunnerShutdown followed" in exo("replay", LATE, "--explain", runner).out


def test_node_trace_includes_related_findings(exo):
    trace = exo("replay", LOST, "--explain", "d23f0824128b2f330c5c7fd0a6a3a450").out
    assert "finding: ghost_download" in trace
