"""Released logs and recordings can be replayed, filtered and exported."""

import json
import re
from operator import itemgetter

import pytest
import zstandard

from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.replay import replay
from tests.compat.fixtures import (
    RELEASE,
    RELEASES,
    V0_6,
    V0_7,
    V0_8,
    assert_superset,
    json_entries,
    json_leaves,
    read_fixture,
    run_exo,
    run_exo_json,
)

RECORDINGS = sorted(path for release in RELEASES for path in (release / "recordings").iterdir())


@pytest.mark.parametrize(
    ("release", "moment", "state_key"),
    [
        (V0_6, "turn", "yielding"),
        (V0_7, "dropped-head", "dropped_head"),
        (V0_7, "terminating", "is_terminating"),
        (V0_7, "overcommit", "overcommits"),
    ],
)
def test_transient_state_is_kept(release, moment, state_key):
    expected = read_fixture("state-hashes.json", release)[moment]
    item = run_exo_json("replay", release / "home", "--strict", "--at", str(expected["last_index"]))["item"]
    assert any(leaf and state_key in path.replace("[]", "").split(".") for path, leaf in json_leaves(item["state"]))


@pytest.mark.parametrize("release", [V0_6, V0_7], ids=lambda path: path.name)
def test_bug_report_keeps_its_records_and_incidents(release):
    item = run_exo_json("replay", release / "report.json", "--strict")["item"]
    expected = read_fixture("state-hashes.json", release)["report.json"]
    assert item["last_index"] == expected["last_index"]
    identify = itemgetter("kind", "runner_id")
    released = read_fixture("report.json", release)["incidents"]
    assert list(map(identify, item["incidents"])) == list(map(identify, released))


def test_export_keeps_every_value(tmp_path):
    for name, flags in (("export.jsonl", ()), ("redacted.jsonl", ("--redact",))):
        run_exo("replay", RELEASE / "home", "--export", tmp_path / name, *flags)
        actual, expected = (
            [json.loads(line).get("event") for line in (folder / name).read_bytes().splitlines()]
            for folder in (tmp_path, RELEASE / "logs")
        )
        # Only fields that the release replaced with an anonymous alias, such as versions and errors, may differ.
        aliased_paths = {entry.partition("=")[0] for entry in json_entries(expected) if re.search(r"=x\d+$", entry)}
        differences = json_entries(expected) - json_entries(actual)
        assert [entry for entry in differences if entry.rpartition("=")[0] not in aliased_paths] == []


def test_event_types_are_filters():
    samples = (RELEASE / "messages" / "events.jsonl").read_bytes().splitlines()
    types = {json.loads(sample)["type"] for sample in samples}
    filters = [f"--filter=type={name}" for name in types]
    output = run_exo("replay", RELEASE / "logs" / "all-events.jsonl.zst", "--events", *filters, "-o", "jsonl")
    assert {json.loads(line)["type"] for line in output.splitlines()} == types


def test_explain_includes_the_journal():
    runner_id = read_fixture("home.json")["instance_id"] + "-0"
    item = run_exo_json("replay", RELEASE / "home", "--explain", runner_id)["item"]
    history = item["history"]
    # The fixture lists what 0.1.0 printed, under that release's keys.
    story = {
        "id": history["id"],
        "sorts": history["entity_types"],
        "moments": history["records"],
        "left_out": history["records_omitted"],
        "left_out_before": history["resume_index"],
        "now": history["final_state"],
        "refused": history["journal"],
    }
    released = read_fixture("surface/explain.json")
    hashes = {entry for entry in released if entry.startswith((".state_hash=", ".format="))}
    assert_superset("explain", json_entries(item | {"state": None, "story": story}) | hashes)


@pytest.mark.long
@pytest.mark.parametrize("recording", RECORDINGS, ids=lambda path: path.name)
@pytest.mark.sweep(15)
def test_recording_replays_as_a_log(recording):
    header, *steps = map(json.loads, zstandard.decompress(recording.read_bytes()).splitlines())
    last_index, n_records = header["state"]["index"], 0
    for step in steps:
        if step["input"]["type"] == "Appended":
            n_records += step["input"]["upto"] - last_index
            last_index = step["input"]["upto"]
        last_index = step["effects"].get("restart", {}).get("base_index", last_index)

    result = replay(str(recording))
    item = result["item"]
    assert (result["exit_code"], item["findings"]) == (0, [])
    assert (item["events"], item["last_index"]) == (n_records, last_index)


def test_recording_is_cut_by_time():
    recording = V0_8 / "recordings" / "desk.jsonl.zst"
    output = run_exo("replay", recording, "--events", "--to", "2027-01-05T19:25:30Z", "-o", "jsonl")
    indexes = [json.loads(line)["index"] for line in output.splitlines()]
    assert indexes[0] == 74
    assert indexes[-1] < 78


@pytest.mark.parametrize("damage", [b"garbage\n", b'{"input":{"type":"Hea\n', b"[]\n"])
def test_damaged_step_of_a_recording_is_refused(tmp_path, damage):
    lines = zstandard.decompress((V0_8 / "recordings" / "desk.jsonl.zst").read_bytes()).splitlines(keepends=True)
    lines[9] = damage
    (tmp_path / "node.jsonl").write_bytes(b"".join(lines))
    with pytest.raises(BadDataError, match="damaged recording: line 10 is not a step"):
        replay(str(tmp_path / "node.jsonl"))


def test_edit_outlasts_its_segment():
    """Record 47 is a runner's shutdown, and the next segment begins at 49."""
    assert "stale_runner" in run_exo("replay", V0_8 / "home", "--without", "47", exit_code=1)


def test_absent_node_keeps_its_span_across_segments():
    lanes = run_exo_json("replay", V0_8 / "home", "--timeline")["item"]["lanes"]
    [stopped] = [span for lane in lanes for span in lane["spans"] if span["status"] == "Stopped"]
    assert stopped["to_index"] is None
