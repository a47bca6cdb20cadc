"""Replay experiments: editing a log, shrinking it to a failing test, and bisecting."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from exo_cli.engine.core.errors import BadDataError, NotFoundError, UsageError
from exo_cli.engine.core.events import InstanceCreated, InstanceDeleted, NodeJoined, RunnerStatusUpdated
from exo_cli.engine.core.replay.history import IndexedEvent
from exo_cli.engine.core.replay.log_editing import InMemoryLog, get_finding_signature, minimize_events
from exo_cli.engine.replay import replay
from exo_cli.engine.replay.debug_modes import bisect_log, check_edited_log, load_log_with_names, shrink_log
from tests.engine.replay.test_upstream_recordings import LLAMA, encode_frames, load_events
from tests.support.builders import EPOCH, make_instance, make_node_facts, make_status, wall_time

RECORDINGS = Path(__file__).parents[2] / "data" / "recordings"
FAULTS = [
    ("stale-after-crash.bin", "stale_runner"),
    ("node-lost.bin.zst", "stale_runner"),
    ("node-lost.bin.zst", "orphan_task"),
    ("node-lost.bin.zst", "ghost_download"),
    ("late-status.bin", "stale_runner"),
]
UPSTREAM_SHUTDOWN = {
    "RunnerStatusUpdated": {"runner_id": "runner-2217beaddbc496cb", "runner_status": {"RunnerShutdown": {}}}
}
NATIVE_SHUTDOWN = {
    "type": "RunnerStatusUpdated",
    "runner_id": "runner-2217beaddbc496cb",
    "runner_status": {"type": "RunnerShutdown"},
}


def recording_path(name):
    return str(RECORDINGS / name)


@pytest.mark.parametrize("event", [UPSTREAM_SHUTDOWN, NATIVE_SHUTDOWN])
def test_inserting_shutdown_resolves_stale_runner(tmp_path, event):
    file = tmp_path / "event.json"
    file.write_text(json.dumps(event))
    result = check_edited_log(recording_path("stale-after-crash.bin"), [], [(97, str(file))])
    assert [finding["id"] for finding in result["removed"]] == ["runner-2217beaddbc496cb"]
    assert (result["findings"], result["new"], result["fails_check"]) == ([], [], False)


def test_dropping_records_removes_or_adds_findings():
    result = check_edited_log(recording_path("late-status.bin"), [46], [])
    assert (len(result["removed"]), result["findings"]) == (1, [])
    # Dropping the shutdowns leaves two stale runners.
    result = check_edited_log(recording_path("clean.bin"), [74, 75, 76, 77], [])
    assert [finding["kind"] for finding in result["new"]] == ["stale_runner"] * 2


def test_missing_record_or_invalid_event_is_rejected(tmp_path):
    with pytest.raises(NotFoundError, match="no record 500"):
        check_edited_log(recording_path("clean.bin"), [500], [])
    for text, error in (("{", BadDataError), ('{"type": "Moon"}', BadDataError), ('{"TestEvent": {}}', BadDataError)):
        (tmp_path / "event").write_text(text)
        with pytest.raises(error, match="invalid event") as caught:
            check_edited_log(recording_path("clean.bin"), [], [(5, str(tmp_path / "event"))])
        assert "\n" not in caught.value.message
    with pytest.raises(NotFoundError, match="cannot read"):
        check_edited_log(recording_path("clean.bin"), [], [(5, str(tmp_path / "none"))])


@pytest.mark.long
@pytest.mark.parametrize(("name", "kind"), FAULTS)
def test_finding_shrinks_to_minimal_failing_test(tmp_path, name, kind):
    finding, minimal, test_source = shrink_log(recording_path(name), kind)
    assert len(minimal) <= 6
    log, _ = load_log_with_names(recording_path(name))
    assert get_finding_signature(finding) in map(get_finding_signature, log.check_invariants(minimal).sorted_by_index())
    for number in range(len(minimal)):
        fewer = minimal[:number] + minimal[number + 1 :]
        assert get_finding_signature(finding) not in map(
            get_finding_signature, log.check_invariants(fewer).sorted_by_index()
        ), "the result is not minimal"
    file = tmp_path / "test_shrunk.py"
    file.write_text(test_source)
    process = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "--rootdir", tmp_path, file],
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},  # The plugins take seconds to import.
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert process.returncode == 1, process.stdout
    assert f"('{kind}', '{finding.id}'" in process.stdout.replace('("', "('").replace('", ', "', ")


def test_log_content_cannot_inject_code_into_generated_test(tmp_path, capsys):
    payload, path = 'x"""\nprint("PWNED")\n"""', tmp_path / "events.bin"
    events = load_events("node-lost.bin.zst")
    last = next(event for event in reversed(events) if "NodeDownloadProgress" in event)["NodeDownloadProgress"]
    completed = last["download_progress"].pop("DownloadCompleted")
    last["download_progress"]["DownloadFailed"] = {
        key: completed[key] for key in ("node_id", "shard_metadata", "model_directory")
    } | {"error_message": payload}
    path.write_bytes(encode_frames(events))
    _, _, test_source = shrink_log(str(path), "ghost_download")
    assert "PWNED" in test_source
    with pytest.raises(AssertionError):
        exec(f"{test_source}\ntest_no_ghost_download()", {})
    assert capsys.readouterr().out == ""
    # Finding IDs also appear in the test's comments, so model name validation must reject the payload.
    path.write_bytes(encode_frames(json.loads(json.dumps(events).replace(json.dumps(LLAMA), json.dumps(payload)))))
    with pytest.raises(BadDataError, match="is not a model name") as caught:
        shrink_log(str(path), "ghost_download")
    assert "\n" not in caught.value.message


DEADLOCK_FINDING = "no_progress:instance-3898d190f9ebdacc"


@pytest.fixture
def deadlocked_log(tmp_path):
    """Return a log that deadlocks at record 74: a rank failed and restarted while its sibling was busy."""
    path = tmp_path / "still.bin"
    runner_id = "runner-2217beaddbc496cb"
    restart = [
        {"RunnerStatusUpdated": {"runner_id": runner_id, "runner_status": {name: {}}}}
        for name in ("RunnerShutdown", "RunnerIdle")
    ]
    path.write_bytes(encode_frames([*load_events("stale-after-crash.bin")[:73], *restart]))
    return str(path)


def test_deadlock_supports_bisect_edit_and_shrink(deadlocked_log):
    assert bisect_log(deadlocked_log, "no_progress") == 74
    result = check_edited_log(deadlocked_log, [74], [])
    assert ([entry["kind"] for entry in result["removed"]], result["findings"]) == (["no_progress"], [])
    finding, minimal, _ = shrink_log(deadlocked_log, DEADLOCK_FINDING)
    assert (finding.since_index, len(minimal) <= 6) == (74, True)
    [reported] = replay(deadlocked_log, check=True)["item"]["findings"]
    assert reported["why"] == finding.why


@pytest.mark.long
def test_shrinking_checks_few_events_of_a_long_log(monkeypatch):
    indexed_events = [IndexedEvent(0, NodeJoined(node_id="a", facts=make_node_facts("a"), incarnation=1), wall_time(0))]

    def add(event):
        indexed_events.append(IndexedEvent(len(indexed_events), event, wall_time(len(indexed_events) * 0.01)))

    for number in range(3000):
        name = f"i{number}"
        add(InstanceCreated(instance=make_instance(name)))
        for status in ("Idle", "Loading", "Ready", *([] if number == 1500 else ["Shutdown"])):
            add(RunnerStatusUpdated(runner_id=f"{name}-0", runner_status=make_status(status), attempt=1))
        add(InstanceDeleted(instance_id=name))
    indexed_events.append(IndexedEvent(len(indexed_events), indexed_events[0].event, wall_time(1000)))
    log = InMemoryLog(placed=indexed_events)
    [finding] = log.check_invariants(indexed_events).sorted_by_index()
    assert (finding.kind, finding.id) == ("stale_runner", "i1500-0")
    check_invariants, sizes = InMemoryLog.check_invariants, []

    def count_and_check(self, events):
        sizes.append(len(events))
        return check_invariants(self, events)

    monkeypatch.setattr(InMemoryLog, "check_invariants", count_and_check)
    assert len(minimize_events(log, finding)) <= 6
    assert sum(sizes) < len(indexed_events) / 10
    assert indexed_events[0].at == EPOCH


@pytest.mark.parametrize(
    ("name", "condition", "index"),
    [
        ("stale-after-crash.bin", "runners.runner-2217beaddbc496cb.status.type == RunnerFailed", 72),
        ("stale-after-crash.bin", "stale_runner", 74),
        ("stale-after-crash.bin", "stale_runner:runner-2217beaddbc496cb", 74),
        ("node-lost.bin.zst", "orphan_task", 97),
        ("clean.bin", "runners.count >= 2", 16),
    ],
)
def test_bisect_returns_first_matching_index(name, condition, index):
    assert bisect_log(recording_path(name), condition) == index


@pytest.mark.long
def test_bisect_agrees_with_linear_scan():
    sizes = [len(replay(recording_path("node-lost.bin.zst"), at=n)["item"]["state"]["instances"]) for n in range(113)]
    assert bisect_log(recording_path("node-lost.bin.zst"), "instances.count == 2") == sizes.index(2)


@pytest.mark.parametrize("text", ["a b", "a is b", "runners.count ** 2"])
def test_malformed_condition_is_rejected(text):
    with pytest.raises(UsageError, match="invalid condition"):
        bisect_log(recording_path("clean.bin"), text)


@pytest.mark.parametrize(
    "text", ["__class__ == 1", "nodes.__len__ == 1", "runners.x < 3", "ghost_node", "x.y.z == null2"]
)
def test_unmatched_condition_raises_not_found(text):
    with pytest.raises(NotFoundError, match="never matches"):
        bisect_log(recording_path("clean.bin"), text)
