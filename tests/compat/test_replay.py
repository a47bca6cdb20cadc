"""Released logs keep their state hashes, and released recordings still rerun."""

import json
import re
from operator import itemgetter

import pytest
import zstandard

from exo_cli.engine.replay.debug_modes import rerun_recording
from tests.compat.fixtures import (
    RELEASE,
    RELEASES,
    V0_6,
    V0_7,
    assert_superset,
    json_entries,
    json_leaves,
    read_fixture,
    run_exo,
    run_exo_json,
)

LOGS = [RELEASE / "home", *sorted((RELEASE / "logs").iterdir())]
RECORDINGS = sorted(path for release in RELEASES for path in (release / "recordings").iterdir())


@pytest.mark.parametrize("log", LOGS, ids=lambda path: path.name)
def test_log_keeps_its_state_hash(log):
    item = run_exo_json("replay", log, "--strict")["item"]
    expected = read_fixture("state-hashes.json")[log.name]
    assert {key: item[key] for key in expected} == expected


def test_format_2_log_keeps_its_state_hash():
    item = run_exo_json("replay", RELEASE.with_name("8abb333") / "format-2.jsonl", "--strict")["item"]
    assert item["state_hash"] == "fa5e963c60b21a9c574b4f91e6a128c420a34a755de50771199099cf0482f1ca"


@pytest.mark.parametrize("release", RELEASES[1:], ids=lambda path: path.name)
def test_later_log_formats_keep_their_state_hash(release):
    item = run_exo_json("replay", release / "home", "--strict")["item"]
    expected = read_fixture("state-hashes.json", release)["home"]
    assert {key: item[key] for key in expected} == expected


@pytest.mark.parametrize("name", ["peer-home", "solo-home"])
def test_other_homes_keep_their_state_hash(name):
    item = run_exo_json("replay", V0_7 / name, "--strict")["item"]
    expected = read_fixture("state-hashes.json", V0_7)[name]
    assert {key: item[key] for key in expected} == expected


@pytest.mark.parametrize(
    ("release", "moment", "state_key"),
    [
        (V0_6, "turn", "yielding"),
        (V0_7, "dropped-head", "dropped_head"),
        (V0_7, "terminating", "is_terminating"),
        (V0_7, "drained", "since"),
        (V0_7, "overcommit", "overcommits"),
    ],
)
def test_transient_state_keeps_its_hash(release, moment, state_key):
    expected = read_fixture("state-hashes.json", release)[moment]
    item = run_exo_json("replay", release / "home", "--strict", "--at", str(expected["last_index"]))["item"]
    assert any(state_key in path.replace("[]", "").split(".") for path, _ in json_leaves(item["state"]))
    assert {key: item[key] for key in expected} == expected


@pytest.mark.parametrize("release", [V0_6, V0_7], ids=lambda path: path.name)
def test_bug_report_keeps_its_state_hash_and_incidents(release):
    item = run_exo_json("replay", release / "report.json", "--strict")["item"]
    expected = read_fixture("state-hashes.json", release)["report.json"]
    assert {key: item[key] for key in expected} == expected
    identify = itemgetter("kind", "runner_id")
    released = read_fixture("report.json", release)["incidents"]
    assert list(map(identify, item["incidents"])) == list(map(identify, released))


def test_export_is_unchanged(tmp_path):
    for name, flags in (("export.jsonl", ()), ("redacted.jsonl", ("--redact",))):
        run_exo("replay", RELEASE / "home", "--export", tmp_path / name, *flags)
        actual, expected = (
            [json.loads(line).get("event") for line in (folder / name).read_bytes().splitlines()]
            for folder in (tmp_path, RELEASE / "logs")
        )
        # Only fields that the release replaced with an anonymous alias, such as versions and errors, may differ.
        aliased_paths = {entry.partition("=")[0] for entry in json_entries(expected) if re.search(r"=x\d+$", entry)}
        differences = json_entries(actual) ^ json_entries(expected)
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
    assert_superset("explain", json_entries(item | {"state": None, "story": story}))


@pytest.mark.parametrize("recording", RECORDINGS, ids=lambda path: path.name)
def test_recording_reruns_without_a_difference(recording):
    item = rerun_recording(str(recording))["item"]
    assert item["difference"] is None
    assert item["inputs"] == zstandard.decompress(recording.read_bytes()).count(b"\n") - 1


def test_rerun_command():
    assert run_exo_json("replay", RELEASE / "recordings" / "node.jsonl.zst", "--rerun")["item"]["difference"] is None
