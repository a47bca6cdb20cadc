"""Comparison of several nodes' logs: divergence, abandoned records and unreported failures."""

import json
from contextlib import nullcontext
from pathlib import Path

import pytest

from exo_cli.engine.core import history
from exo_cli.engine.core.errors import BadDataError, UsageError
from exo_cli.engine.core.events import (
    InstanceCreated,
    InstanceDeleted,
    NodeDownloadProgress,
    NodeJoined,
    RunnerStatusUpdated,
)
from exo_cli.engine.core.protocol.log_format import SegmentHeader, encode_header, encode_record
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.state import State
from exo_cli.engine.replay.compare import compare_logs, explain_across_logs
from exo_cli.engine.replay.source import SkipPolicy
from tests.support.builders import a_download, a_node, a_record, a_status, an_instance

NAMES = "abc"
JOINS = [NodeJoined(node_id=name, facts=a_node(name), incarnation=1) for name in NAMES]
PLACED = InstanceCreated(instance=an_instance("i", ("c",)))
FAILED = a_status("Failed", error_message="killed by signal 9")


def status(name, attempt=1):
    return RunnerStatusUpdated(
        runner_id="i-0", runner_status=FAILED if name == "Failed" else a_status(name), attempt=attempt
    )


STORY = [*JOINS, PLACED, status("Idle"), status("Loading"), status("Loaded"), status("WarmingUp"), status("Ready")]


def records_of(events, term=1):
    return [a_record(event, index, term=term, seconds=index) for index, event in enumerate(events)]


@pytest.fixture
def home(tmp_path):
    """Return a function that writes a node's home directory: log, abandoned records and journal."""

    def write(name, records, *, base=(), abandoned=(), adopted=None, journal=()):
        home = tmp_path / name
        directory = home / "data" / "log"
        _write(directory, name, records, base, adopted)
        if abandoned:
            _write(directory / "abandoned" / "20260101T000000Z-1-9", name, abandoned, (), None)
        journal_dir = home / "state" / "journal"
        journal_dir.mkdir(parents=True)
        lines = [json.dumps({"at": "2026-01-01T00:00:09.000Z", **entry}) for entry in journal]
        (journal_dir / "journal.jsonl").write_text("".join(f"{line}\n" for line in lines))
        return str(home)

    return write


def _write(folder, name, records, base, adopted):
    folder.mkdir(parents=True)
    state = State()
    for record in base:
        apply(state, record)
    header = SegmentHeader(
        version="1", cluster_id="c", node_id=name, base_index=state.index, base_term=state.term,
        state_hash=state.hash(), state=state.dump(), adopted_from=adopted,
    )  # fmt: skip
    lines = [encode_header(header), *map(encode_record, records)]
    (folder / f"{state.index + 1:020}.log").write_bytes(b"".join(lines))


def aligned(*paths, check=False):
    result = compare_logs(paths, check=check, skip_policy=SkipPolicy(skip_bad=False, skip_unknown=False))
    return result["item"], result["exit_code"]


def findings(item):
    return [(finding["kind"], finding["id"], finding["since_index"]) for finding in item["findings"]]


def test_lagging_logs_do_not_diverge(home):
    records = records_of(STORY)
    item, exit_code = aligned(home("a", records), home("b", records[:6]), home("c", records[4:8], base=records[:4]))
    assert exit_code == 0
    assert (item["agreed_upto"], item["first_difference"]) == (8, None)
    assert [log["lag"] for log in item["logs"]] == [0, 3, 1]
    assert [(log["node"], log["base_index"], log["first_index"]) for log in item["logs"]] == [
        ("a", -1, 0), ("b", -1, 0), ("c", 3, 4),
    ]  # fmt: skip
    assert item["history"].endswith("/a")


def test_higher_term_wins_at_divergence(home):
    records = records_of(STORY)
    newer = [
        *records[:6],
        *[record.model_copy(update={"term": 2}) for record in records_of([*STORY[:6], *STORY[6:7]])[6:]],
    ]
    item, exit_code = aligned(home("a", records), home("b", newer), home("c", newer[:5]))
    assert exit_code == 10
    a, b, c = item["logs"]
    assert (a["parts_at"], a["fate"], a["last_index"]) == (6, "abandoned", 8)
    assert b["parts_at"] is None
    assert c["parts_at"] is None
    assert item["agreed_upto"] == 5
    difference = item["first_difference"]
    assert (difference["index"], [record["term"] for record in difference["records"]]) == (6, [1, 2])
    assert item["history"].endswith("/b")


def test_same_term_conflict_is_contested_and_majority_wins(home):
    minority, majority = records_of([*STORY[:5], status("Loading")]), records_of([*STORY[:5], status("Shutdown")])
    item, exit_code = aligned(home("a", minority), home("b", majority), home("c", majority))
    assert exit_code == 10
    assert [log["fate"] for log in item["logs"]] == ["contested", None, None]


def test_abandoned_records_are_listed_without_divergence(home):
    records = records_of(STORY)
    newer = [*records[:5], *[record.model_copy(update={"term": 2}) for record in records[5:7]]]
    adopter = home("b", newer[6:], base=newer[:6], abandoned=records[:8], adopted={"index": 7, "term": 1})
    item, exit_code = aligned(home("a", newer), adopter)
    assert (exit_code, item["first_difference"]) == (0, None)
    _, b, abandoned = item["logs"]
    assert b["adopted_from"] == {"index": 7, "term": 1}
    assert (abandoned["kept"], abandoned["parts_at"], abandoned["last_index"], abandoned["fate"]) == (
        False,
        5,
        7,
        "abandoned",
    )


KNEW = {"kind": "failed", "index": 8, "id": "i-0", "instance": "i", "attempt": 1, "error": "killed by signal 9"}


@pytest.mark.parametrize(
    ("extra_events", "remedy"),
    [
        ([], "exo runners restart i"),
        ([InstanceDeleted(instance_id="i")], "exo runners forget i-0"),
        (
            [InstanceDeleted(instance_id="i"), status("Shutdown")],
            "no action needed: it and its instance no longer exist",
        ),
        ([status("Failed", attempt=2)], "exo runners restart i"),
    ],
)
def test_journal_failure_missing_from_logs_is_unreported(home, extra_events, remedy):
    a, b = (home(name, records_of([*STORY, *extra_events])) for name in "ab")
    c = home("c", records_of(STORY), journal=[KNEW, REFUSAL])
    item, exit_code = aligned(a, b, c, check=True)
    unreported = item["findings"][0]
    assert (unreported["kind"], unreported["id"], unreported["since_index"]) == ("unreported", "i-0", 8)
    assert exit_code == 1
    assert unreported["remedy"] == remedy
    for fragment in (
        "node c observed at 2026-01-01T00:00:09.000Z that i-0",
        "killed by signal 9",
        "it was never logged",
        "rejected: runner i-0 cannot",
    ):
        assert fragment in unreported["why"]
    assert aligned(a, b)[0]["findings"] == []


REFUSAL = {"kind": "refused", "code": "no_master", "reason": "runner i-0 cannot be reported: no master"}


def story(paths, name):
    trace = explain_across_logs(paths, name, check=False, skip_policy=SkipPolicy(skip_bad=False, skip_unknown=False))
    return trace["item"]["story"]


def test_node_trace_includes_only_its_own_failures(home):
    paths = [home("a", records_of(STORY)), home("c", records_of(STORY), journal=[KNEW, REFUSAL])]
    for name in ("c", "i-0", "i"):
        trace = story(paths, name)
        assert [entry["reason"] for entry in trace["refused"]] == [
            "i-0 (attempt 1) failed: killed by signal 9",
            "runner i-0 cannot be reported: no master",
        ], name
        assert [entry["kind"] for entry in trace["findings"]] == ["unreported"], name
    for name in ("a", "b"):
        trace = story(paths, name)
        assert (trace["refused"], trace["findings"]) == ([], []), name


def test_logged_failures_are_not_listed_as_unreported(home):
    downloads = [
        NodeDownloadProgress(download_progress=a_download("c", "org/tiny", kind)) for kind in ("Ongoing", "Failed")
    ]
    records = records_of([*STORY, status("Failed"), *downloads])
    logged = {"kind": "failed", "index": 10, "id": "c/org/tiny", "error": "404"}
    unlogged = {**logged, "id": "c/org/other"}
    trace = story([home("a", records), home("c", records, journal=[KNEW, logged, unlogged])], "c")
    assert [entry["reason"] for entry in trace["refused"]] == ["c/org/other failed: 404"]


def test_failure_in_omitted_rows_is_not_listed_as_unreported(home, monkeypatch):
    monkeypatch.setattr(history, "MAX_HISTORY_ROWS", 40)
    records = records_of([*STORY, status("Failed"), *[status(entry) for entry in ("Running", "Ready")] * 50])
    later = {**KNEW, "index": len(records) - 1, "attempt": 2}
    trace = story([home("a", records), home("c", records, journal=[KNEW, later])], "c")
    assert trace["left_out"] > 0
    assert trace["moments"][10]["index"] == trace["left_out_before"]
    assert [entry["attempt"] for entry in trace["refused"]] == [2]


def test_failure_logged_by_another_node_is_not_a_finding(home):
    records = records_of([*STORY, status("Failed")])
    item, exit_code = aligned(home("a", records), home("c", records[:-1], journal=[KNEW]), check=True)
    assert (findings(item), exit_code) == ([], 0)


def test_failure_only_in_abandoned_records_is_unreported(home):
    records = records_of([*STORY, status("Failed")])
    newer = [*records[:9], records_of([*STORY, status("Running")], term=2)[9]]
    item, _ = aligned(home("a", newer), home("b", newer), home("c", records, journal=[KNEW]))
    assert findings(item) == [("unreported", "i-0", 8)]
    assert "only in abandoned records" in item["findings"][0]["why"]


def test_malformed_journal_entries_are_ignored(home):
    records = records_of(STORY)
    malformed = [{"kind": "failed"}, {"kind": "failed", "id": 7, "index": "x"}, {**KNEW, "attempt": "1"}]
    c = home("c", records, journal=malformed)
    with Path(c, "state/journal/journal.jsonl").open("ab") as file:
        file.write(b'\xff\xfe\n[[[[\n{"kind":"fai')
    assert findings(aligned(home("a", records), c)[0]) == []


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        (b"\x82\x01\x01\xa1a\x01", None),  # integer and string keys
        (b"\x81\xc4\x01x\x01", None),  # bytes
        (b"\x81\xa1a" + b"\x91" * 1000 + b"\x01", "nested too deeply"),
    ],
)
def test_compare_handles_msgpack_without_json_equivalent(tmp_path, fields, error):
    paths = [str(tmp_path / name) for name in "ab"]
    for path in paths:
        body = b"\x81\xaeChunkGenerated" + fields
        Path(path).write_bytes(len(body).to_bytes(4, "big") + body)
    with pytest.raises(BadDataError, match=error) if error else nullcontext():
        assert aligned(*paths)[1] == 0


def test_duplicate_mixed_and_piped_sources_are_rejected(home, tmp_path):
    a = home("a", records_of(STORY))
    recording = tmp_path / "events.bin"
    recording.write_bytes(b"\0\0\0\x0f\x81\xa9TestEvent\x80")
    for paths, message in [
        ((a, f"{a}/data/.."), "more than once"),
        ((a, str(recording)), "upstream exo logs"),
        ((a, "-"), "pipe"),
    ]:
        with pytest.raises(UsageError, match=message):
            aligned(*paths)
