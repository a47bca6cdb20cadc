"""Invariants that upstream exo's reducer does not enforce, each as a small log with its expected finding or note.

exo-recordings(7) lists the faults that a log cannot reveal.
"""

import copy
import json

import pytest

from exo_cli.engine.replay import replay
from tests.engine.replay.test_upstream_recordings import LLAMA, LOST_NODE, encode_frames, load_events

CLEAN = load_events("clean.bin")
READY, BUSY = CLEAN[:41], CLEAN[:45]  # both runners are ready; a chat runs on them
A, B = "6513270e269e0d37f2a74de452e6b438", LOST_NODE
FIRST, SECOND = "runner-1738f7d93d9c1724", "runner-6cad4a268d116ece"  # on A, on B
INSTANCE, CHAT = "instance-11e20b8f6b0d549b", "task-a09f76b5a170b338"
PLACED, DOWNLOAD_ON_B, EDGE, TASK = CLEAN[8], CLEAN[26], CLEAN[6], CLEAN[41]


def status_event(runner_id, name, **fields):
    return {"RunnerStatusUpdated": {"runner_id": runner_id, "runner_status": {name: fields}}}


def failure_event(runner_id):
    return status_event(runner_id, "RunnerFailed", error_message="Terminated (signal 9)")


def shutdown_events(*runner_ids):
    return [
        status_event(runner_id, name) for runner_id in runner_ids for name in ("RunnerShuttingDown", "RunnerShutdown")
    ]


def task_status_event(name):
    return {"TaskStatusUpdated": {"task_id": CHAT, "task_status": name}}


def replace_in_event(event, old, new):
    return json.loads(json.dumps(event).replace(old, new))


DELETED = {"InstanceDeleted": {"instance_id": INSTANCE}}
TIMED_OUT = {"NodeTimedOut": {"node_id": B}}
FINDINGS = {
    "a failed runner outlives its instance": (
        [*BUSY, failure_event(FIRST), task_status_event("Cancelled"), DELETED, *shutdown_events(SECOND)],
        [("stale_runner", FIRST, 47)],
    ),
    "the runners of a lost node stay": (
        [*READY, TIMED_OUT, DELETED, *shutdown_events(FIRST)],
        [("stale_runner", SECOND, 41)],
    ),
    "a task outlives its instance": (
        [*BUSY, TIMED_OUT, DELETED, *shutdown_events(FIRST), status_event(SECOND, "RunnerShutdown")],
        [("orphan_task", CHAT, 46)],
    ),
    "a task stays open on a failed runner": ([*BUSY, failure_event(FIRST)], [("orphan_task", CHAT, 45)]),
    "a late status revives a runner": (
        [*READY, DELETED, *shutdown_events(FIRST, SECOND), status_event(FIRST, "RunnerIdle")],
        [("stale_runner", FIRST, 46)],
    ),
    "late progress revives a download": (
        [*READY, DELETED, *shutdown_events(FIRST, SECOND), TIMED_OUT, DOWNLOAD_ON_B],
        [("ghost_download", f"{B}/{LLAMA}", 47)],
    ),
    "a late edge revives a node": (
        [*READY, DELETED, *shutdown_events(FIRST, SECOND), TIMED_OUT, EDGE],
        [("ghost_node", B, 47)],
    ),
    "an instance is created twice": ([*READY, PLACED], [("overwritten_instance", INSTANCE, 41)]),
    "a runner transitions backward": (
        [*READY, status_event(FIRST, "RunnerLoading")],
        [("illegal_transition", FIRST, 41)],
    ),
    "a finished task resumes": (
        [*BUSY, task_status_event("Complete"), task_status_event("Running"), task_status_event("Complete")],
        [("illegal_transition", CHAT, 46)],
    ),
}
OTHER_SHARD = copy.deepcopy(DOWNLOAD_ON_B)
NOTES = {
    "identities of lost nodes stay": (
        [*READY, DELETED, *shutdown_events(FIRST, SECOND), TIMED_OUT],
        "identities_left",
        1,
    ),
    "the worker's own tasks stay": (READY, "worker_tasks", 2),
    "downloads of two shards are one entry": (
        [*READY, replace_in_event(OTHER_SHARD, '"start_layer": 8', '"start_layer": 4')],
        "downloads_merged",
        1,
    ),
    "a stale prefill port stays": (
        [
            *READY,
            status_event(FIRST, "RunnerRunning"),
            status_event(FIRST, "RunnerReady", prefill_server_port=5000),
            status_event(FIRST, "RunnerRunning"),
            status_event(FIRST, "RunnerReady"),
        ],
        "ports_left",
        1,
    ),
    "cancelled chats stay": ([*BUSY, task_status_event("Cancelled")], "cancelled_tasks", 1),
}


def check_events(tmp_path, events):
    path = tmp_path / "events.bin"
    path.write_bytes(encode_frames(events))
    return replay(str(path), check=True)


@pytest.mark.parametrize(("events", "expected"), FINDINGS.values(), ids=FINDINGS)
def test_upstream_fault_yields_finding(tmp_path, events, expected):
    result = check_events(tmp_path, events)
    assert [
        (finding["kind"], finding["id"], finding["since_index"]) for finding in result["item"]["findings"]
    ] == expected
    assert result["exit_code"] == 1


@pytest.mark.parametrize(("events", "note", "n_times"), NOTES.values(), ids=NOTES)
def test_harmless_upstream_fault_yields_note(tmp_path, events, note, n_times):
    result = check_events(tmp_path, events)
    assert result["item"]["notes"][note] == n_times
    assert (result["item"]["findings"], result["exit_code"]) == ([], 0)


@pytest.mark.parametrize("events", [READY, BUSY, CLEAN], ids=["ready", "busy", "full"])
def test_base_logs_have_no_findings(tmp_path, events):
    assert check_events(tmp_path, events)["item"]["findings"] == []
