"""Tests for event trace formatting: repeated events, omitted events and floods."""

import json

import pytest

from exo_cli.engine.core.events import InstanceCreated, NodeDownloadProgress, NodeJoined
from exo_cli.ui.replay import format_event_trace
from tests.engine.replay.test_query import status_event, write_log
from tests.support.builders import make_download, make_instance, make_node_facts

FAILED = {"error_message": "404", "total_bytes": 9}


def make_entry(index, description, by="a"):
    return {"index": index, "at": None, "by": by, "client": None, "cause": None, "what": description}


def format_trace_lines(*descriptions, resumes_at=None):
    trace = {
        "id": "x",
        "records": [make_entry(index, description) for index, description in enumerate(descriptions)],
        "records_omitted": 0 if resumes_at is None else 7,
        "name": "x",
        "resume_index": resumes_at,
        "journal": [],
        "final_state": "there",
        "findings": [],
        "output": [],
    }
    return [line.strip() for line in format_event_trace(trace)[:-2]]


@pytest.mark.parametrize(
    ("descriptions", "lines"),
    [
        (["x: 1 of 9", "x: 2 of 9"], ["0  x: 1 of 9  (a)", "1  x: 2 of 9  (a)"]),
        (["x: 1 of 9", "x: 2 of 9", "x: 3 of 9"], ["0  3 times, up to record 2: x: 3 of 9  (a)"]),
        (["new", *["x: up", "x: down"] * 3, "x: up"], [
            "0  new  (a)", "1  3 times, up to record 6: x: up, then down  (a)", "7  x: up  (a)",
        ]),
        (["x: up", "y: up"] * 4, ["0  4 times, up to record 7: x: up, then y: up  (a)"]),
        (["i-1 up", "i-2 up", "i-3 up"], ["0  i-1 up  (a)", "1  i-2 up  (a)", "2  i-3 up  (a)"]),
        ([], []),
    ],
)  # fmt: skip
def test_repeated_events_collapse_into_one_line(descriptions, lines):
    assert format_trace_lines(*descriptions) == lines


def test_omission_marker_appears_at_the_gap():
    assert format_trace_lines(*["x"] * 3, *["y"] * 3, resumes_at=3) == [
        "0  3 times, up to record 2: x  (a)",
        "... 7 events omitted",
        "3  3 times, up to record 5: y  (a)",
    ]


@pytest.fixture
def flood_log(tmp_path):
    """A log in which a download alternates between failed and ongoing twice a second."""
    downloads = [make_download("b", "org/llama", "Failed" if n % 2 else "Ongoing", **FAILED) for n in range(900)]
    events = [NodeDownloadProgress(download_progress=download) for download in downloads]
    joined = NodeJoined(node_id="b", facts=make_node_facts("b"), incarnation=1)
    return write_log(tmp_path / "log", [joined, *events], seconds=0.5)


@pytest.mark.long
def test_flood_trace_is_collapsed_in_text_and_complete_in_json(exo, flood_log):
    stats = exo("replay", flood_log, "--stats").out
    assert "\nflood download b/org/llama: 900 NodeDownloadProgress, up to 120 per minute\n" in stats
    assert f"\n  trace:  exo replay {flood_log} --explain b/org/llama\n" in stats
    first, _, last = exo("replay", flood_log, "--explain", "b/org/llama").out.splitlines()
    assert "450 times, up to record 900: org/llama on b: DownloadOngoing, " in first
    assert "then DownloadFailed, 0 of 9 bytes: 404" in first
    assert last == "b/org/llama: it is DownloadFailed: 404"
    trace = json.loads(exo("replay", flood_log, "--explain", "b/org/llama", "-o", "json").out)["item"]["history"]
    assert len(trace["records"]) == 900


def test_runner_status_after_shutdown_is_marked_as_revived(exo, tmp_path):
    statuses = [status_event("i-0", name) for name in ("Idle", "Loading", "Shutdown", "Idle")]
    events = [InstanceCreated(instance=make_instance("i")), *statuses]
    lines = exo("replay", write_log(tmp_path / "log", events), "--events").out.splitlines()
    assert [line.split("i-0: ")[1].split(" (attempt")[0] for line in lines[1:]] == [
        "none -> RunnerIdle",
        "RunnerIdle -> RunnerLoading",
        "RunnerLoading -> RunnerShutdown",
        "RunnerShutdown -> RunnerIdle",
    ]
    assert lines[-1].endswith("; revived after shutdown  (a)")
