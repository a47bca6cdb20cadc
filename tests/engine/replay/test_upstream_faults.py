"""Invariants that upstream exo's reducer does not enforce, each as a small log with its expected finding or note.

exo-recordings(7) lists the faults that a log cannot reveal.
"""

import copy
import json

import pytest

from exo_cli.engine.replay import replay
from tests.engine.replay.test_upstream_recordings import LLAMA, LOST, events_in, frames

CLEAN = events_in("clean.bin")
UP, BUSY = CLEAN[:41], CLEAN[:45]  # both runners are ready; a chat runs on them
A, B = "6513270e269e0d37f2a74de452e6b438", LOST
FIRST, SECOND = "runner-1738f7d93d9c1724", "runner-6cad4a268d116ece"  # on A, on B
INSTANCE, CHAT = "instance-11e20b8f6b0d549b", "task-a09f76b5a170b338"
PLACED, ON_B, EDGE, TASK = CLEAN[8], CLEAN[26], CLEAN[6], CLEAN[41]


def status(runner_id, name, **fields):
    return {"RunnerStatusUpdated": {"runner_id": runner_id, "runner_status": {name: fields}}}


def failed(runner_id):
    return status(runner_id, "RunnerFailed", error_message="Terminated (signal 9)")


def gone(*runner_ids):
    return [status(runner_id, name) for runner_id in runner_ids for name in ("RunnerShuttingDown", "RunnerShutdown")]


def task(name):
    return {"TaskStatusUpdated": {"task_id": CHAT, "task_status": name}}


def changed(event, old, new):
    return json.loads(json.dumps(event).replace(old, new))


DELETED = {"InstanceDeleted": {"instance_id": INSTANCE}}
TIMED_OUT = {"NodeTimedOut": {"node_id": B}}
FINDINGS = {
    "a failed runner outlives its instance": (
        [*BUSY, failed(FIRST), task("Cancelled"), DELETED, *gone(SECOND)],
        [("stale_runner", FIRST, 47)],
    ),
    "the runners of a lost node stay": (
        [*UP, TIMED_OUT, DELETED, *gone(FIRST)],
        [("stale_runner", SECOND, 41)],
    ),
    "a task outlives its instance": (
        [*BUSY, TIMED_OUT, DELETED, *gone(FIRST), status(SECOND, "RunnerShutdown")],
        [("orphan_task", CHAT, 46)],
    ),
    "a task stays open on a failed runner": ([*BUSY, failed(FIRST)], [("orphan_task", CHAT, 45)]),
    "a late status revives a runner": (
        [*UP, DELETED, *gone(FIRST, SECOND), status(FIRST, "RunnerIdle")],
        [("stale_runner", FIRST, 46)],
    ),
    "late progress revives a download": (
        [*UP, DELETED, *gone(FIRST, SECOND), TIMED_OUT, ON_B],
        [("ghost_download", f"{B}/{LLAMA}", 47)],
    ),
    "a late edge revives a node": (
        [*UP, DELETED, *gone(FIRST, SECOND), TIMED_OUT, EDGE],
        [("ghost_node", B, 47)],
    ),
    "an instance is created twice": ([*UP, PLACED], [("overwritten_instance", INSTANCE, 41)]),
    "a task refers to an unknown instance": (
        [*UP, changed(TASK, INSTANCE, "instance-none")],
        [("orphan_task", CHAT, 41)],
    ),
    "a status refers to an unknown runner": (
        [*UP, status("runner-none", "RunnerIdle")],
        [("stale_runner", "runner-none", 41)],
    ),
    "a runner transitions backward": ([*UP, status(FIRST, "RunnerLoading")], [("illegal_transition", FIRST, 41)]),
    "a finished task resumes": (
        [*BUSY, task("Complete"), task("Running"), task("Complete")],
        [("illegal_transition", CHAT, 46)],
    ),
}
OTHER_SHARD = copy.deepcopy(ON_B)
NOTES = {
    "identities of lost nodes stay": ([*UP, DELETED, *gone(FIRST, SECOND), TIMED_OUT], "identities_left", 1),
    "the worker's own tasks stay": (UP, "worker_tasks", 2),
    "downloads of two shards are one entry": (
        [*UP, changed(OTHER_SHARD, '"start_layer": 8', '"start_layer": 4')],
        "downloads_merged",
        1,
    ),
    "a stale prefill port stays": (
        [
            *UP,
            status(FIRST, "RunnerRunning"),
            status(FIRST, "RunnerReady", prefill_server_port=5000),
            status(FIRST, "RunnerRunning"),
            status(FIRST, "RunnerReady"),
        ],
        "ports_left",
        1,
    ),
    "cancelled chats stay": ([*BUSY, task("Cancelled")], "cancelled_tasks", 1),
}


def answer_to(tmp_path, events):
    path = tmp_path / "events.bin"
    path.write_bytes(frames(events))
    return replay(str(path), check=True)


@pytest.mark.parametrize(("events", "expected"), FINDINGS.values(), ids=FINDINGS)
def test_upstream_fault_yields_finding(tmp_path, events, expected):
    result = answer_to(tmp_path, events)
    assert [
        (finding["kind"], finding["id"], finding["since_index"]) for finding in result["item"]["findings"]
    ] == expected
    assert result["exit_code"] == 1


@pytest.mark.parametrize(("events", "note", "n_times"), NOTES.values(), ids=NOTES)
def test_harmless_upstream_fault_yields_note(tmp_path, events, note, n_times):
    result = answer_to(tmp_path, events)
    assert result["item"]["notes"][note] == n_times
    assert (result["item"]["findings"], result["exit_code"]) == ([], 0)


@pytest.mark.parametrize("events", [UP, BUSY, CLEAN], ids=["ready", "busy", "full"])
def test_base_logs_have_no_findings(tmp_path, events):
    assert answer_to(tmp_path, events)["item"]["findings"] == []
