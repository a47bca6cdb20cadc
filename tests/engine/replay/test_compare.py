"""Comparing: logs of several nodes side by side; where they part, what was put aside, what no log says."""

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
    """A function that writes a node's home: its log, what it put aside, its journal."""

    def write(name, records, *, base=(), aside=(), adopted=None, journal=()):
        home = tmp_path / name
        folder = home / "data" / "log"
        _write(folder, name, records, base, adopted)
        if aside:
            _write(folder / "abandoned" / "20260101T000000Z-1-9", name, aside, (), None)
        state = home / "state" / "journal"
        state.mkdir(parents=True)
        lines = [json.dumps({"at": "2026-01-01T00:00:09.000Z", **note}) for note in journal]
        (state / "journal.jsonl").write_text("".join(f"{line}\n" for line in lines))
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
    answer = compare_logs(paths, check=check, skip_policy=SkipPolicy(skip_bad=False, skip_unknown=False))
    return answer["item"], answer["exit_code"]


def findings(item):
    return [(each["kind"], each["id"], each["since_index"]) for each in item["findings"]]


def test_logs_that_are_the_same_but_for_their_ends(home):
    records = records_of(STORY)
    item, code = aligned(home("a", records), home("b", records[:6]), home("c", records[4:8], base=records[:4]))
    assert code == 0
    assert (item["agreed_upto"], item["first_difference"]) == (8, None)
    assert [each["lag"] for each in item["logs"]] == [0, 3, 1]
    assert [(each["node"], each["base_index"], each["first_index"]) for each in item["logs"]] == [
        ("a", -1, 0), ("b", -1, 0), ("c", 3, 4),
    ]  # fmt: skip
    assert item["history"].endswith("/a")


def test_where_they_part_the_higher_term_counts(home):
    records = records_of(STORY)
    newer = [*records[:6], *[each.model_copy(update={"term": 2}) for each in records_of([*STORY[:6], *STORY[6:7]])[6:]]]
    item, code = aligned(home("a", records), home("b", newer), home("c", newer[:5]))
    assert code == 10
    a, b, c = item["logs"]
    assert (a["parts_at"], a["fate"], a["last_index"]) == (6, "abandoned", 8)
    assert b["parts_at"] is None
    assert c["parts_at"] is None
    assert item["agreed_upto"] == 5
    difference = item["first_difference"]
    assert (difference["index"], [each["term"] for each in difference["records"]]) == (6, [1, 2])
    assert item["history"].endswith("/b")


def test_two_records_of_one_term_are_contested_and_most_count(home):
    ours, theirs = records_of([*STORY[:5], status("Loading")]), records_of([*STORY[:5], status("Shutdown")])
    item, code = aligned(home("a", ours), home("b", theirs), home("c", theirs))
    assert code == 10
    assert [each["fate"] for each in item["logs"]] == ["contested", None, None]


def test_what_a_node_put_aside_is_told_and_is_no_difference(home):
    records = records_of(STORY)
    newer = [*records[:5], *[each.model_copy(update={"term": 2}) for each in records[5:7]]]
    adopter = home("b", newer[6:], base=newer[:6], aside=records[:8], adopted={"index": 7, "term": 1})
    item, code = aligned(home("a", newer), adopter)
    assert (code, item["first_difference"]) == (0, None)
    _, b, aside = item["logs"]
    assert b["adopted_from"] == {"index": 7, "term": 1}
    assert (aside["kept"], aside["parts_at"], aside["last_index"], aside["fate"]) == (False, 5, 7, "abandoned")


KNEW = {"kind": "failed", "index": 8, "id": "i-0", "instance": "i", "attempt": 1, "error": "killed by signal 9"}


@pytest.mark.parametrize(
    ("more", "remedy"),
    [
        ([], "exo runners restart i"),
        ([InstanceDeleted(instance_id="i")], "exo runners forget i-0"),
        (
            [InstanceDeleted(instance_id="i"), status("Shutdown")],
            "nothing has to be done: it is gone, and so is its instance",
        ),
        ([status("Failed", attempt=2)], "exo runners restart i"),
    ],
)
def test_a_failure_that_its_node_could_not_report(home, more, remedy):
    a, b = (home(name, records_of([*STORY, *more])) for name in "ab")
    c = home("c", records_of(STORY), journal=[KNEW, REFUSAL])
    item, code = aligned(a, b, c, check=True)
    unreported = item["findings"][0]
    assert (unreported["kind"], unreported["id"], unreported["since_index"]) == ("unreported", "i-0", 8)
    assert code == 1
    assert unreported["remedy"] == remedy
    for word in ("node c knew at 2026-01-01T00:00:09.000Z that i-0", "killed by signal 9", "no log has it",
                 "refused: runner i-0 cannot"):  # fmt: skip
        assert word in unreported["why"]
    assert aligned(a, b)[0]["findings"] == []


REFUSAL = {"kind": "refused", "code": "no_master", "reason": "runner i-0 cannot be reported: no master"}


def story(paths, name):
    told = explain_across_logs(paths, name, check=False, skip_policy=SkipPolicy(skip_bad=False, skip_unknown=False))
    return told["item"]["story"]


def test_the_story_of_a_node_has_its_own_failures_and_nobody_elses(home):
    paths = [home("a", records_of(STORY)), home("c", records_of(STORY), journal=[KNEW, REFUSAL])]
    for name in ("c", "i-0", "i"):
        told = story(paths, name)
        assert [each["reason"] for each in told["refused"]] == [
            "i-0 (attempt 1) failed: killed by signal 9",
            "runner i-0 cannot be reported: no master",
        ], name
        assert [each["kind"] for each in told["findings"]] == ["unreported"], name
    for name in ("a", "b"):
        told = story(paths, name)
        assert (told["refused"], told["findings"]) == ([], []), name


def test_what_the_log_has_is_not_told_as_if_it_had_not(home):
    downloads = [
        NodeDownloadProgress(download_progress=a_download("c", "org/tiny", kind)) for kind in ("Ongoing", "Failed")
    ]
    records = records_of([*STORY, status("Failed"), *downloads])
    gone = {"kind": "failed", "index": 10, "id": "c/org/tiny", "error": "404"}
    other = {**gone, "id": "c/org/other"}
    told = story([home("a", records), home("c", records, journal=[KNEW, gone, other])], "c")
    assert [each["reason"] for each in told["refused"]] == ["c/org/other failed: 404"]


def test_a_failure_in_a_part_that_is_left_out_may_have_been_told(home, monkeypatch):
    monkeypatch.setattr(history, "MAX_HISTORY_ROWS", 40)
    records = records_of([*STORY, status("Failed"), *[status(each) for each in ("Running", "Ready")] * 50])
    later = {**KNEW, "index": len(records) - 1, "attempt": 2}
    told = story([home("a", records), home("c", records, journal=[KNEW, later])], "c")
    assert told["left_out"] > 0
    assert told["moments"][10]["index"] == told["left_out_before"]
    assert [each["attempt"] for each in told["refused"]] == [2]


def test_a_failure_that_was_reported_is_none(home):
    records = records_of([*STORY, status("Failed")])
    item, code = aligned(home("a", records), home("c", records[:-1], journal=[KNEW]), check=True)
    assert (findings(item), code) == ([], 0)


def test_a_failure_that_stands_only_where_it_was_abandoned(home):
    records = records_of([*STORY, status("Failed")])
    newer = [*records[:9], records_of([*STORY, status("Running")], term=2)[9]]
    item, _ = aligned(home("a", newer), home("b", newer), home("c", records, journal=[KNEW]))
    assert findings(item) == [("unreported", "i-0", 8)]
    assert "only in records that were abandoned" in item["findings"][0]["why"]


def test_journals_with_rubbish_in_them(home):
    records = records_of(STORY)
    rubbish = [{"kind": "failed"}, {"kind": "failed", "id": 7, "index": "x"}, {**KNEW, "attempt": "1"}]
    c = home("c", records, journal=rubbish)
    with Path(c, "state/journal/journal.jsonl").open("ab") as file:
        file.write(b'\xff\xfe\n[[[[\n{"kind":"fai')
    assert findings(aligned(home("a", records), c)[0]) == []


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        (b"\x82\x01\x01\xa1a\x01", None),  # a number and a text as keys
        (b"\x81\xc4\x01x\x01", None),  # bytes
        (b"\x81\xa1a" + b"\x91" * 1000 + b"\x01", "nested too deeply"),
    ],
)
def test_recordings_with_what_json_cannot_hold(tmp_path, fields, error):
    paths = [str(tmp_path / name) for name in "ab"]
    for path in paths:
        body = b"\x81\xaeChunkGenerated" + fields
        Path(path).write_bytes(len(body).to_bytes(4, "big") + body)
    with pytest.raises(BadDataError, match=error) if error else nullcontext():
        assert aligned(*paths)[1] == 0


def test_what_cannot_be_compared(home, tmp_path):
    a = home("a", records_of(STORY))
    recording = tmp_path / "events.bin"
    recording.write_bytes(b"\0\0\0\x0f\x81\xa9TestEvent\x80")
    for paths, says in [((a, f"{a}/data/.."), "twice"), ((a, str(recording)), "recordings"), ((a, "-"), "pipe")]:
        with pytest.raises(UsageError, match=says):
            aligned(*paths)
