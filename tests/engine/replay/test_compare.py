"""Comparison of several nodes' logs: divergence, abandoned records and unreported failures."""

import json
from contextlib import nullcontext
from pathlib import Path

import pytest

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
from exo_cli.engine.core.replay import history
from exo_cli.engine.core.state import State
from exo_cli.engine.replay.compare import compare_logs, explain_across_logs
from exo_cli.engine.replay.source import SkipPolicy
from exo_cli.ui.replay import format_alignment
from tests.support.builders import make_download, make_instance, make_node_facts, make_record, make_status

NAMES = "abc"
JOINS = [NodeJoined(node_id=name, facts=make_node_facts(name), incarnation=1) for name in NAMES]
PLACED = InstanceCreated(instance=make_instance("i", ("c",)))
FAILED = make_status("Failed", error_message="killed by signal 9")


def status_event(name, attempt=1):
    return RunnerStatusUpdated(
        runner_id="i-0", runner_status=FAILED if name == "Failed" else make_status(name), attempt=attempt
    )


EVENTS = [
    *JOINS,
    PLACED,
    status_event("Idle"),
    status_event("Loading"),
    status_event("Loaded"),
    status_event("WarmingUp"),
    status_event("Ready"),
]


def make_records(events, term=1):
    return [make_record(event, index, term=term, seconds=index) for index, event in enumerate(events)]


@pytest.fixture
def write_home(tmp_path):
    """Return a function that writes a node's home directory: log, abandoned records and journal."""

    def write(name, records, *, base=(), abandoned=(), adopted=None, journal=()):
        home = tmp_path / name
        directory = home / "data" / "log"
        _write_segment(directory, name, records, base, adopted)
        if abandoned:
            _write_segment(directory / "abandoned" / "20260101T000000Z-1-9", name, abandoned, (), None)
        journal_dir = home / "state" / "journal"
        journal_dir.mkdir(parents=True)
        lines = [json.dumps({"at": "2026-01-01T00:00:09.000Z", **entry}) for entry in journal]
        (journal_dir / "journal.jsonl").write_text("".join(f"{line}\n" for line in lines))
        return str(home)

    return write


def _write_segment(directory, name, records, base, adopted):
    directory.mkdir(parents=True)
    state = State()
    for record in base:
        apply(state, record)
    header = SegmentHeader(
        version="1", cluster_id="c", node_id=name, base_index=state.index, base_term=state.term,
        state_hash=state.hash(), state=state.dump(), adopted_from=adopted,
    )  # fmt: skip
    lines = [encode_header(header), *map(encode_record, records)]
    (directory / f"{state.index + 1:020}.log").write_bytes(b"".join(lines))


def run_compare(*paths, check=False):
    result = compare_logs(paths, check=check, skip_policy=SkipPolicy(skip_bad=False, skip_unknown=False))
    return result["item"], result["exit_code"]


def summarize_findings(item):
    return [(finding["kind"], finding["id"], finding["since_index"]) for finding in item["findings"]]


def test_lagging_logs_do_not_diverge(write_home):
    records = make_records(EVENTS)
    item, exit_code = run_compare(
        write_home("a", records), write_home("b", records[:6]), write_home("c", records[4:8], base=records[:4])
    )
    assert exit_code == 0
    assert (item["last_common_index"], item["first_difference"]) == (8, None)
    assert [log["lag"] for log in item["logs"]] == [0, 3, 1]
    assert [(log["node"], log["base_index"], log["first_index"]) for log in item["logs"]] == [
        ("a", -1, 0), ("b", -1, 0), ("c", 3, 4),
    ]  # fmt: skip
    assert item["authoritative_log"].endswith("/a")


def test_unrelated_logs_have_no_record_in_common(write_home):
    records = make_records(EVENTS)
    others = [record.model_copy(update={"term": record.term + 1}) for record in records]
    item, _ = run_compare(write_home("a", records), write_home("b", others))
    assert next(format_alignment(item)).startswith("logs have no record in common;")


def test_higher_term_wins_at_divergence(write_home):
    records = make_records(EVENTS)
    newer = [
        *records[:6],
        *[record.model_copy(update={"term": 2}) for record in make_records([*EVENTS[:6], *EVENTS[6:7]])[6:]],
    ]
    item, exit_code = run_compare(write_home("a", records), write_home("b", newer), write_home("c", newer[:5]))
    assert exit_code == 10
    a, b, c = item["logs"]
    assert (a["divergence_index"], a["divergence"], a["last_index"]) == (6, "abandoned", 8)
    assert b["divergence_index"] is None
    assert c["divergence_index"] is None
    assert item["last_common_index"] == 5
    difference = item["first_difference"]
    assert (difference["index"], [record["term"] for record in difference["records"]]) == (6, [1, 2])
    assert item["authoritative_log"].endswith("/b")


def test_same_term_conflict_is_contested_and_majority_wins(write_home):
    minority, majority = (
        make_records([*EVENTS[:5], status_event("Loading")]),
        make_records([*EVENTS[:5], status_event("Shutdown")]),
    )
    item, exit_code = run_compare(write_home("a", minority), write_home("b", majority), write_home("c", majority))
    assert exit_code == 10
    assert [log["divergence"] for log in item["logs"]] == ["contested", None, None]


@pytest.mark.parametrize("losing_term", [1, 3])
def test_abandoned_records_are_listed_without_divergence(write_home, losing_term):
    records = make_records(EVENTS)
    records[5:] = [record.model_copy(update={"term": losing_term}) for record in records[5:]]
    newer = [*records[:5], *[record.model_copy(update={"term": 2}) for record in records[5:7]]]
    adopter = write_home("b", newer[6:], base=newer[:6], abandoned=records[:8], adopted={"index": 7, "term": 1})
    item, exit_code = run_compare(write_home("a", newer), adopter)
    assert (exit_code, item["first_difference"]) == (0, None)
    _, b, abandoned = item["logs"]
    assert b["adopted_from"] == {"index": 7, "term": 1}
    assert (abandoned["current"], abandoned["divergence_index"], abandoned["last_index"], abandoned["divergence"]) == (
        False,
        5,
        7,
        "abandoned",
    )


FAILURE_ENTRY = {
    "kind": "failed",
    "index": 8,
    "id": "i-0",
    "instance": "i",
    "attempt": 1,
    "error": "killed by signal 9",
}


@pytest.mark.parametrize(
    ("extra_events", "remedy"),
    [
        ([], "exo runners restart i"),
        ([InstanceDeleted(instance_id="i")], "exo runners forget i-0"),
        (
            [InstanceDeleted(instance_id="i"), status_event("Shutdown")],
            "no action needed: it and its instance no longer exist",
        ),
        ([status_event("Failed", attempt=2)], "exo runners restart i"),
    ],
)
def test_journal_failure_missing_from_logs_is_unreported(write_home, extra_events, remedy):
    a, b = (write_home(name, make_records([*EVENTS, *extra_events])) for name in "ab")
    c = write_home("c", make_records(EVENTS), journal=[FAILURE_ENTRY, REJECTION_ENTRY])
    item, exit_code = run_compare(a, b, c, check=True)
    unreported = item["findings"][0]
    assert (unreported["kind"], unreported["id"], unreported["since_index"]) == ("unreported", "i-0", 8)
    assert exit_code == (0 if remedy.startswith("no action") else 1)
    assert unreported["remedy"] == remedy
    for fragment in (
        "node c observed at 2026-01-01T00:00:09.000Z that i-0",
        "killed by signal 9",
        "it was never logged",
        "rejected: runner i-0 cannot",
    ):
        assert fragment in unreported["why"]
    assert run_compare(a, b)[0]["findings"] == []


REJECTION_ENTRY = {"kind": "refused", "code": "no_master", "reason": "runner i-0 cannot be reported: no master"}


def explain(paths, name):
    trace, _ = explain_across_logs(paths, name, check=False, skip_policy=SkipPolicy(skip_bad=False, skip_unknown=False))
    return trace["item"]["history"]


def test_node_trace_includes_only_its_own_failures(write_home):
    paths = [
        write_home("a", make_records(EVENTS)),
        write_home("c", make_records(EVENTS), journal=[FAILURE_ENTRY, REJECTION_ENTRY]),
    ]
    for name in ("c", "i-0", "i"):
        trace = explain(paths, name)
        assert [entry["reason"] for entry in trace["journal"]] == [
            "i-0 (attempt 1) failed: killed by signal 9",
            "runner i-0 cannot be reported: no master",
        ], name
        assert [entry["kind"] for entry in trace["findings"]] == ["unreported"], name
    for name in ("a", "b"):
        trace = explain(paths, name)
        assert (trace["journal"], trace["findings"]) == ([], []), name


def test_logged_failures_are_not_listed_as_unreported(write_home):
    downloads = [
        NodeDownloadProgress(download_progress=make_download("c", "org/tiny", kind)) for kind in ("Ongoing", "Failed")
    ]
    records = make_records([*EVENTS, status_event("Failed"), *downloads])
    logged = {"kind": "failed", "index": 10, "id": "c/org/tiny", "error": "404"}
    unlogged = {**logged, "id": "c/org/other"}
    trace = explain(
        [write_home("a", records), write_home("c", records, journal=[FAILURE_ENTRY, logged, unlogged])], "c"
    )
    assert [entry["reason"] for entry in trace["journal"]] == ["c/org/other failed: 404"]


def test_failure_in_omitted_rows_is_not_listed_as_unreported(write_home, monkeypatch):
    monkeypatch.setattr(history, "MAX_HISTORY_ROWS", 40)
    records = make_records(
        [*EVENTS, status_event("Failed"), *[status_event(entry) for entry in ("Running", "Ready")] * 50]
    )
    later = {**FAILURE_ENTRY, "index": len(records) - 1, "attempt": 2}
    trace = explain([write_home("a", records), write_home("c", records, journal=[FAILURE_ENTRY, later])], "c")
    assert trace["records_omitted"] > 0
    assert trace["records"][10]["index"] == trace["resume_index"]
    assert [entry["attempt"] for entry in trace["journal"]] == [2]


def test_failure_logged_by_another_node_is_not_a_finding(write_home):
    records = make_records([*EVENTS, status_event("Failed")])
    item, exit_code = run_compare(
        write_home("a", records), write_home("c", records[:-1], journal=[FAILURE_ENTRY]), check=True
    )
    assert (summarize_findings(item), exit_code) == ([], 0)


def test_failure_only_in_abandoned_records_is_unreported(write_home):
    records = make_records([*EVENTS, status_event("Failed")])
    newer = [*records[:9], make_records([*EVENTS, status_event("Running")], term=2)[9]]
    item, _ = run_compare(
        write_home("a", newer), write_home("b", newer), write_home("c", records, journal=[FAILURE_ENTRY])
    )
    assert summarize_findings(item) == [("unreported", "i-0", 8)]
    assert "only in abandoned records" in item["findings"][0]["why"]


@pytest.mark.parametrize("status", ["Loading", "Ready"])
def test_failure_that_the_losing_side_recovered_from_needs_no_action(write_home, status):
    losing = make_records([*EVENTS, status_event("Failed"), status_event("Ready", attempt=2)])
    merged = [*losing[:9], make_records([*EVENTS, status_event(status, attempt=2)], term=2)[9]]
    winner = write_home("a", merged)
    loser = write_home("c", merged, abandoned=losing, journal=[FAILURE_ENTRY])
    item, exit_code = run_compare(winner, loser, check=True)
    [finding] = item["findings"]
    assert (finding["kind"], finding["until_index"], exit_code) == ("unreported", 8, 0)
    assert finding["remedy"] == "no action needed: the runner has restarted since"


@pytest.mark.parametrize(("failed_at", "expected_code"), [("00:00:08.500", 0), ("00:00:09.500", 1)])
def test_lower_attempt_ends_a_failure_only_if_it_was_logged_later(write_home, failed_at, expected_code):
    records = make_records([*EVENTS, status_event("Ready", attempt=9)])
    entry = {**FAILURE_ENTRY, "attempt": 40, "at": f"2026-01-01T{failed_at}Z"}
    _, exit_code = run_compare(write_home("a", records), write_home("c", records, journal=[entry]), check=True)
    assert exit_code == expected_code


def test_malformed_journal_entries_are_ignored(write_home):
    records = make_records(EVENTS)
    malformed = [{"kind": "failed"}, {"kind": "failed", "id": 7, "index": "x"}, {**FAILURE_ENTRY, "attempt": "1"}]
    c = write_home("c", records, journal=malformed)
    with Path(c, "state/journal/journal.jsonl").open("ab") as file:
        file.write(b'\xff\xfe\n[[[[\n{"kind":"fai')
    assert summarize_findings(run_compare(write_home("a", records), c)[0]) == []


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        (b"\x82\x01\x01\xa1a\x01", None),  # integer and string keys
        (b"\x81\xc4\x01x\x01", None),  # bytes
        (b"\x81\xa1a" + b"\x91" * 1000 + b"\x01", None),
        (b"\x81\xa1a" + b"\x91" * 2000 + b"\x01", "invalid msgpack"),
    ],
)
def test_compare_handles_msgpack_without_json_equivalent(tmp_path, fields, error):
    paths = [str(tmp_path / name) for name in "ab"]
    for path in paths:
        body = b"\x81\xaeChunkGenerated" + fields
        Path(path).write_bytes(len(body).to_bytes(4, "big") + body)
    with pytest.raises(BadDataError, match=error) if error else nullcontext():
        assert run_compare(*paths)[1] == 0


def test_duplicate_mixed_and_piped_sources_are_rejected(write_home, tmp_path):
    a = write_home("a", make_records(EVENTS))
    recording = tmp_path / "events.bin"
    recording.write_bytes(b"\0\0\0\x0f\x81\xa9TestEvent\x80")
    for paths, message in [
        ((a, f"{a}/data/.."), "more than once"),
        ((a, str(recording)), "upstream exo logs"),
        ((a, "-"), "pipe"),
    ]:
        with pytest.raises(UsageError, match=message):
            run_compare(*paths)
