"""Trials: cures that make a log clean, the least log with the same fault as a test that fails, and first points."""

import json
import subprocess
import sys
import time
from pathlib import Path

import pytest

from exo_cli.engine.core.errors import BadDataError, NotFoundError, UsageError
from exo_cli.engine.core.events import InstanceCreated, InstanceDeleted, NodeJoined, RunnerStatusUpdated
from exo_cli.engine.core.experiments import InMemoryLog, get_finding_signature, minimize_events
from exo_cli.engine.core.history import IndexedEvent
from exo_cli.engine.replay import replay
from exo_cli.engine.replay.experiments import bisect_log, check_edited_log, load_log, shrink_log
from tests.engine.replay.test_upstream_recordings import LLAMA, events_in, frames
from tests.support.builders import BEGAN, a_node, a_status, an_instance, at

RECORDINGS = Path(__file__).parents[2] / "data" / "recordings"
FAULTS = [
    ("stale-after-crash.bin", "stale_runner"),
    ("node-lost.bin.zst", "stale_runner"),
    ("node-lost.bin.zst", "orphan_task"),
    ("node-lost.bin.zst", "ghost_download"),
    ("late-status.bin", "stale_runner"),
]
SHUTDOWN = {"RunnerStatusUpdated": {"runner_id": "runner-2217beaddbc496cb", "runner_status": {"RunnerShutdown": {}}}}
OURS = {
    "type": "RunnerStatusUpdated",
    "runner_id": "runner-2217beaddbc496cb",
    "runner_status": {"type": "RunnerShutdown"},
}


def recording(name):
    return str(RECORDINGS / name)


@pytest.mark.parametrize("event", [SHUTDOWN, OURS])
def test_a_shutdown_at_the_end_makes_the_log_clean(tmp_path, event):
    file = tmp_path / "event.json"
    file.write_text(json.dumps(event))
    told = check_edited_log(recording("stale-after-crash.bin"), [], [(97, str(file))])
    assert [each["id"] for each in told["vanished"]] == ["runner-2217beaddbc496cb"]
    assert (told["findings"], told["new"], told["grave"]) == ([], [], False)


def test_without_what_made_it_the_finding_is_gone():
    told = check_edited_log(recording("late-status.bin"), [46], [])
    assert (len(told["vanished"]), told["findings"]) == (1, [])
    # And without the shutdowns there are two.
    told = check_edited_log(recording("clean.bin"), [74, 75, 76, 77], [])
    assert [each["kind"] for each in told["new"]] == ["stale_runner"] * 2


def test_what_is_not_there_or_no_event_is_refused(tmp_path):
    with pytest.raises(NotFoundError, match="no record 500"):
        check_edited_log(recording("clean.bin"), [500], [])
    for text, error in (("{", BadDataError), ('{"type": "Moon"}', BadDataError), ('{"TestEvent": {}}', BadDataError)):
        (tmp_path / "event").write_text(text)
        with pytest.raises(error, match="holds no event") as caught:
            check_edited_log(recording("clean.bin"), [], [(5, str(tmp_path / "event"))])
        assert "\n" not in caught.value.message
    with pytest.raises(NotFoundError, match="cannot read"):
        check_edited_log(recording("clean.bin"), [], [(5, str(tmp_path / "none"))])


@pytest.mark.parametrize(
    ("name", "kind"), [FAULTS[0], *(pytest.param(*each, marks=pytest.mark.long) for each in FAULTS[1:])]
)
def test_a_fault_shrinks_to_a_test_that_fails_for_the_same_reason(tmp_path, name, kind):
    finding, placed, test = shrink_log(recording(name), kind)
    assert len(placed) <= 6
    events = load_log(recording(name))
    assert get_finding_signature(finding) in map(
        get_finding_signature, events.check_invariants(placed).sorted_by_index()
    )
    for number in range(len(placed)):
        fewer = placed[:number] + placed[number + 1 :]
        assert get_finding_signature(finding) not in map(
            get_finding_signature, events.check_invariants(fewer).sorted_by_index()
        ), "one of them is not needed"
    file = tmp_path / "test_shrunk.py"
    file.write_text(test)
    ran = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "--rootdir", tmp_path, file],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert ran.returncode == 1, ran.stdout
    assert f"('{kind}', '{finding.id}'" in ran.stdout.replace('("', "('").replace('", ', "', ")


def test_nothing_in_a_log_becomes_code_of_the_test(tmp_path, capsys):
    hostile, path = 'x"""\nprint("PWNED")\n"""', tmp_path / "events.bin"
    events = events_in("node-lost.bin.zst")
    last = next(each for each in reversed(events) if "NodeDownloadProgress" in each)["NodeDownloadProgress"]
    told = last["download_progress"].pop("DownloadCompleted")
    last["download_progress"]["DownloadFailed"] = {
        key: told[key] for key in ("node_id", "shard_metadata", "model_directory")
    } | {"error_message": hostile}
    path.write_bytes(frames(events))
    _, _, test = shrink_log(str(path), "ghost_download")
    assert "PWNED" in test
    with pytest.raises(AssertionError):
        exec(f"{test}\ntest_no_ghost_download()", {})
    assert capsys.readouterr().out == ""
    # What names a finding is in the test's comments too: a model's name holds no such thing.
    path.write_bytes(frames(json.loads(json.dumps(events).replace(json.dumps(LLAMA), json.dumps(hostile)))))
    with pytest.raises(BadDataError, match="is not a model name") as caught:
        shrink_log(str(path), "ghost_download")
    assert "\n" not in caught.value.message


STILL = "no_progress:instance-3898d190f9ebdacc"


@pytest.fixture
def still(tmp_path):
    """A rank failed and began anew while the other was busy: record 74 is where nothing moves any more."""
    path = tmp_path / "still.bin"
    runner_id = "runner-2217beaddbc496cb"
    again = [
        {"RunnerStatusUpdated": {"runner_id": runner_id, "runner_status": {name: {}}}}
        for name in ("RunnerShutdown", "RunnerIdle")
    ]
    path.write_bytes(frames([*events_in("stale-after-crash.bin")[:73], *again]))
    return str(path)


def test_a_standstill_is_a_finding_like_any_other(still):
    assert bisect_log(still, "no_progress") == 74
    told = check_edited_log(still, [74], [])
    assert ([each["kind"] for each in told["vanished"]], told["findings"]) == (["no_progress"], [])
    finding, placed, _ = shrink_log(still, STILL)
    assert (finding.since_index, len(placed) <= 6) == (74, True)
    [checked] = replay(still, check=True)["item"]["findings"]
    assert checked["why"] == finding.why


@pytest.mark.long
def test_a_long_log_shrinks_quickly():
    placed = [IndexedEvent(0, NodeJoined(node_id="a", facts=a_node("a"), incarnation=1), at(0))]

    def add(event):
        placed.append(IndexedEvent(len(placed), event, at(len(placed) * 0.01)))

    for number in range(3000):
        name = f"i{number}"
        add(InstanceCreated(instance=an_instance(name)))
        for status in ("Idle", "Loading", "Ready", *([] if number == 1500 else ["Shutdown"])):
            add(RunnerStatusUpdated(runner_id=f"{name}-0", runner_status=a_status(status), attempt=1))
        add(InstanceDeleted(instance_id=name))
    placed.append(IndexedEvent(len(placed), placed[0].event, at(1000)))
    events = InMemoryLog(placed=placed)
    [finding] = events.check_invariants(placed).sorted_by_index()
    assert (finding.kind, finding.id) == ("stale_runner", "i1500-0")
    began = time.monotonic()
    assert len(minimize_events(events, finding)) <= 6
    assert time.monotonic() - began < 20
    assert placed[0].at == BEGAN


@pytest.mark.parametrize(
    ("name", "wanted", "index"),
    [
        ("stale-after-crash.bin", "runners.runner-2217beaddbc496cb.status.type == RunnerFailed", 72),
        ("stale-after-crash.bin", "stale_runner", 74),
        ("stale-after-crash.bin", "stale_runner:runner-2217beaddbc496cb", 74),
        ("node-lost.bin.zst", "orphan_task", 97),
        ("clean.bin", "runners.count >= 2", 16),
    ],
)
def test_the_first_point_where_something_holds(name, wanted, index):
    assert bisect_log(recording(name), wanted) == index


def test_a_condition_holds_first_where_the_folds_say_so():
    sizes = [len(replay(recording("node-lost.bin.zst"), at=n)["item"]["state"]["instances"]) for n in range(113)]
    assert bisect_log(recording("node-lost.bin.zst"), "instances.count == 2") == sizes.index(2)


@pytest.mark.parametrize("text", ["a b", "a is b", "runners.count ** 2"])
def test_no_condition(text):
    with pytest.raises(UsageError, match="not a condition"):
        bisect_log(recording("clean.bin"), text)


@pytest.mark.parametrize(
    "text", ["__class__ == 1", "nodes.__len__ == 1", "runners.x < 3", "ghost_node", "x.y.z == null2"]
)
def test_what_holds_nowhere(text):
    with pytest.raises(NotFoundError, match="holds nowhere"):
        bisect_log(recording("clean.bin"), text)
