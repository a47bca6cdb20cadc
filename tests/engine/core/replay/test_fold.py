"""LogFold: replay of log lines, hash verification, ordering checks and stop points."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from exo_cli.engine.core.events import (
    DeleteReason,
    InstanceCreated,
    InstanceDeleted,
    NodeJoined,
    RunnerStatusUpdated,
    TaskCreated,
)
from exo_cli.engine.core.protocol.log_format import BadLineError, SegmentFooter, SegmentHeader
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.core.replay.incidents import IncidentTracker
from exo_cli.engine.core.state import State, load
from exo_cli.engine.core.tasks import CreateRunner, TaskStatus
from tests.support.builders import make_instance, make_node_facts, make_record, make_status, make_task
from tests.support.hypothesis_strategies import LOGS

EVENTS = [
    NodeJoined(node_id="a", facts=make_node_facts("a"), incarnation=1),
    InstanceCreated(instance=make_instance("i")),
    *(
        RunnerStatusUpdated(runner_id="i-0", runner_status=make_status(name), attempt=1)
        for name in ("Idle", "Loading", "Ready")
    ),
    InstanceDeleted(instance_id="i"),
    RunnerStatusUpdated(runner_id="i-0", runner_status=make_status("Shutdown"), attempt=1),
]
RECORDS = [make_record(event, index, seconds=index) for index, event in enumerate(EVENTS)]


def state_at(index, records=RECORDS):
    state = State()
    for record in records[: index + 1]:
        apply(state, record)
    return state


def make_header(state=None, /, **overrides):
    state = state or State()
    fields = {
        "version": "1",
        "cluster_id": "c",
        "node_id": "a",
        "base_index": state.index,
        "base_term": state.term,
        "state_hash": state.hash(),
        "state": state.dump(),
    }
    return SegmentHeader.model_validate(fields | overrides)


def make_footer(state, /, **overrides):
    return SegmentFooter.model_validate(
        {"index": state.index, "term": state.term, "state_hash": state.hash()} | overrides
    )


def fold_lines(*lines, check=True):
    fold = LogFold(check=check)
    for line in lines:
        fold.feed(line)
    return fold


def summarize_findings(fold):
    return [(finding["kind"], finding["since_index"]) for finding in fold.result()["findings"]]


def test_fold_reconstructs_state():
    fold = fold_lines(make_header(), *RECORDS, make_footer(state_at(6)))
    assert fold.result() == {
        "format": "exo-log/12",
        "events": 7,
        "first_index": 0,
        "last_index": 6,
        "is_window": False,
        "state_hash": state_at(6).hash(),
        "torn_tail": None,
        "state": state_at(6).dump(),
        "findings": [],
        "notes": {},
    }
    assert not fold.diverged


@pytest.mark.parametrize("first", range(len(RECORDS)))
@pytest.mark.parametrize("has_header", [False, True], ids=["skipped lines", "deleted segment"])
def test_missing_records_of_a_healthy_log_are_only_a_gap(first, has_header):
    late = [make_record(NodeJoined(node_id="b", facts=make_node_facts("b"), incarnation=1), 7, seconds=100)]
    late.append(make_record(late[0].event, 8, seconds=200))  # Past every deadline.
    for end in range(first + 1, len(RECORDS) + 1):
        header = [make_header(state_at(end - 1))] if has_header else []
        findings = fold_lines(make_header(), *RECORDS[:first], *header, *RECORDS[end:], *late).result()["findings"]
        assert [finding["kind"] for finding in findings] == ["index_gap"], end


def test_stale_runner_is_found_after_a_gap_that_hides_its_creation():
    late = make_record(EVENTS[0], 6, seconds=100)
    findings = fold_lines(make_header(), RECORDS[0], *RECORDS[2:6], late).result()["findings"]
    assert [(finding["kind"], finding["since_index"]) for finding in findings] == [
        ("index_gap", 2),
        ("stale_runner", 5),
    ]


def test_empty_log_yields_header_state():
    result = fold_lines(make_header(state_at(4))).result()
    assert (result["events"], result["first_index"], result["last_index"]) == (0, None, 4)
    assert load(result["state"]) == state_at(4)


@pytest.mark.long
@settings(max_examples=40, deadline=None, database=None)
@given(st.integers(-1, 6), st.integers(-1, 6))
def test_state_is_independent_of_segment_boundaries(cut_a, cut_b):
    first, second = sorted([cut_a, cut_b])
    lines = [make_header(), *RECORDS[: first + 1]]
    lines += [make_header(state_at(first)), *RECORDS[first + 1 : second + 1], make_footer(state_at(second))]
    lines += [make_header(state_at(second)), *RECORDS[second + 1 :]]
    fold = fold_lines(*lines)
    assert fold.state == state_at(6)
    assert (summarize_findings(fold), fold.diverged) == ([], False)
    suffix = fold_lines(*lines[lines.index(make_header(state_at(second))) :])
    assert suffix.state == state_at(6), "any suffix of segments replays alone"


@pytest.mark.parametrize("index", range(-1, 7))
@pytest.mark.parametrize("check", [True, False])
def test_fold_stops_at_requested_index(index, check):
    fold = LogFold(check=check)
    fold.stop_at(index)
    for line in [make_header(), *RECORDS[:3], make_header(state_at(2)), *RECORDS[3:], make_footer(state_at(6))]:
        fold.feed(line)
    assert fold.is_done
    assert fold.state == state_at(index)
    assert fold.result()["state_hash"] == state_at(index).hash()


def test_gap_does_not_overshoot_stop_index():
    fold = LogFold()
    fold.stop_at(3)
    for line in [make_header(), *RECORDS[:3], RECORDS[5]]:
        fold.feed(line)
    assert fold.is_done
    assert fold.state == state_at(2)


# Record ordering

ORDERING_CASES = {
    "a record is missing": ([make_header(), *RECORDS[:3], *RECORDS[4:]], [("index_gap", 4)]),
    "duplicate record": ([make_header(), *RECORDS[:3], *RECORDS[2:]], [("index_gap", 2)]),
    "the beginning is missing": (RECORDS[2:], [("index_gap", 2)]),
    "huge index": (
        [make_header(), *RECORDS[:3], RECORDS[3].model_copy(update={"index": 1 << 70})],
        [("index_gap", 1 << 70)],
    ),
    "a segment is missing": ([make_header(), *RECORDS[:2], make_header(state_at(3)), *RECORDS[4:]], [("index_gap", 4)]),
    "a segment is older": ([make_header(), *RECORDS[:4], make_header(state_at(1)), *RECORDS[2:]], [("index_gap", 2)]),
    "the end is missing": ([make_header(), *RECORDS[:4], make_footer(state_at(5))], [("index_gap", 6)]),
    "an older term": (
        [make_header(), RECORDS[0], make_record(EVENTS[1], 1, term=0), *RECORDS[2:]],
        [("term_regression", 1)],
    ),
}


@pytest.mark.parametrize(("lines", "expected"), ORDERING_CASES.values(), ids=ORDERING_CASES)
@pytest.mark.parametrize("check", [True, False])
def test_ordering_errors_are_reported_even_without_check(lines, expected, check):
    fold = fold_lines(*lines, check=check)
    actual = [finding for finding in summarize_findings(fold) if finding[0] in {"index_gap", "term_regression"}]
    assert actual == expected
    assert fold.findings.fails_check
    assert not fold.diverged, "a gap must not also be reported as divergence"


def test_gap_finding_names_missing_records():
    (finding,) = fold_lines(make_header(), *RECORDS[:3], *RECORDS[5:]).result()["findings"]
    assert finding["why"] == "record 5 appears after record 2: records 3 to 4 are missing"
    assert finding["remedy"].startswith("replay another node's log")


def test_header_restores_state_after_gap():
    fold = fold_lines(
        make_header(), RECORDS[0], *RECORDS[2:4], make_header(state_at(3)), *RECORDS[4:], make_footer(state_at(6))
    )
    assert fold.state == state_at(6)
    assert ("index_gap", 2) in summarize_findings(fold)


def test_adopted_snapshot_is_not_a_gap():
    header = make_header(state_at(4), adopted_from={"term": 1, "index": 6})
    fold = fold_lines(make_header(), *RECORDS[:2], header, *RECORDS[5:])
    assert summarize_findings(fold) == []
    assert fold.state == state_at(6)


# Recorded hashes

HASH_MISMATCH_CASES = {
    "a footer": [make_header(), *RECORDS, make_footer(state_at(6), state_hash="0" * 64)],
    "a later header": [make_header(), *RECORDS[:3], make_header(state_at(2), state_hash="0" * 64), *RECORDS[3:]],
    "the first header": [make_header(state_hash="0" * 64), *RECORDS],
}


@pytest.mark.parametrize("lines", HASH_MISMATCH_CASES.values(), ids=HASH_MISMATCH_CASES)
def test_hash_mismatch_is_reported_once(lines):
    fold = fold_lines(*lines, make_footer(state_at(6), state_hash="1" * 64), check=False)
    assert fold.diverged
    assert [finding["kind"] for finding in fold.result()["findings"]] == ["diverged"]
    assert fold.state == state_at(6)


def test_state_hash_ignores_timestamps():
    later = [record.model_copy(update={"at": record.at.replace(year=2030)}) for record in RECORDS]
    assert not fold_lines(make_header(), *later, make_footer(state_at(6))).diverged


@pytest.mark.parametrize(
    ("overrides", "message"),
    [({"state": {"runners": 3}}, "invalid state in header"), ({"base_index": 7}, "header state is at index -1")],
)
def test_header_with_invalid_state_is_rejected(overrides, message):
    with pytest.raises(BadLineError, match=message):
        fold_lines(make_header(**overrides))


# Skipped lines


def test_skipped_unknown_event_consumes_its_index():
    fold = fold_lines(make_header(), *RECORDS[:3])
    fold.skip_line(unknown=True)
    for line in [*RECORDS[4:], make_footer(state_at(6))]:
        fold.feed(line)
    assert summarize_findings(fold) == [("unknown_event", 3)]
    assert fold.result()["notes"] == {"unknown_events": 1}
    assert not fold.diverged


def test_fold_stops_at_skipped_unknown_event():
    fold = fold_lines(make_header(), *RECORDS[:3])
    fold.stop_at(3)
    fold.skip_line(unknown=True)
    fold.skip_line(unknown=True)
    fold.feed(RECORDS[5])
    assert (fold.is_done, fold.state.index) == (True, 3)
    assert summarize_findings(fold) == [("unknown_event", 3)]


def test_skipped_corrupt_line_leaves_gap():
    fold = fold_lines(make_header(), *RECORDS[:3])
    fold.skip_line(unknown=False)
    for line in RECORDS[4:]:
        fold.feed(line)
    assert summarize_findings(fold) == [("index_gap", 4)]
    assert fold.result()["notes"] == {"damaged_lines": 1}


def test_harmless_leftover_tasks_are_counted_in_notes():
    tasks = [
        TaskCreated(task_id="t", task=make_task("t", status=TaskStatus.CANCELLED)),
        TaskCreated(task_id="u", task=make_task("u", status=TaskStatus.COMPLETE)),
        TaskCreated(task_id="w", task=CreateRunner(instance_id="i", task_status=TaskStatus.COMPLETE)),
    ]
    records = [make_record(event, 2 + number, seconds=2) for number, event in enumerate(tasks)]
    fold = fold_lines(make_header(), *RECORDS[:2], *records)
    assert summarize_findings(fold) == []
    assert fold.result()["notes"] == {"worker_tasks": 1, "cancelled_tasks": 1, "finished_tasks": 1}


def test_findings_are_sorted_by_start_index():
    records = [
        make_record(event, index, seconds=40 * index)
        for index, event in enumerate([*EVENTS[:5], EVENTS[5], EVENTS[0], EVENTS[1], EVENTS[0], EVENTS[1]])
    ]
    assert summarize_findings(fold_lines(make_header(), *records)) == [("stale_runner", 5), ("overwritten_instance", 9)]


# Properties


def fold_to_result(*lines):
    fold = LogFold(check=True)
    for line in lines:
        fold.feed(line)
    return fold.result()


@pytest.mark.long
@settings(max_examples=100, deadline=None, database=None)
@given(LOGS, st.integers(0, 25))
def test_inserted_snapshot_does_not_change_result(records, cut):
    middle = state_at(cut - 1, records)
    segmented = [*records[:cut], make_footer(middle), make_header(middle), *records[cut:]]
    assert fold_to_result(make_header(), *segmented) == fold_to_result(make_header(), *records)


@pytest.mark.long
@settings(max_examples=100, deadline=None, database=None)
@given(LOGS, st.integers(0, 25))
def test_resumed_fold_matches_full_fold(records, cut):
    first, second, full = LogFold(), LogFold(), LogFold()
    for line in (make_header(), *records[:cut]):
        first.feed(line)
    second.resume(load(first.state.dump()), first.checkpoint(), IncidentTracker.load(first.incidents.dump()))
    for line in records[cut:]:
        second.feed(line)
    for line in (make_header(), *records):
        full.feed(line)
    assert second.result() == full.result()
    assert second.incidents == full.incidents


@pytest.mark.parametrize(
    "lines",
    [
        [make_header(), RECORDS[0], *RECORDS[2:]],
        [make_header(timed=False), *RECORDS, make_record(EVENTS[-1], 7)],
        [make_header(timed=False), *RECORDS, make_record(InstanceDeleted(instance_id="unseen"), 7)],
    ],
    ids=["gap", "whole upstream log", "upstream window"],
)
def test_checkpoint_remembers_what_is_in_view(lines):
    full = fold_lines(*lines, check=False)
    for cut in range(1, len(lines)):
        first, second = fold_lines(*lines[:cut], check=False), LogFold()
        second.resume(load(first.state.dump()), first.checkpoint(), IncidentTracker.load(first.incidents.dump()))
        for line in lines[cut:]:
            second.feed(line)
        assert (second.result(), second.is_view_partial) == (full.result(), full.is_view_partial), cut


@pytest.mark.long
@settings(max_examples=50, deadline=None, database=None)
@given(LOGS)
def test_stop_at_matches_fold_of_prefix(records):
    for index in range(len(records)):
        fold = LogFold(check=True)
        fold.stop_at(index)
        for line in (make_header(), *records):
            fold.feed(line)
        assert fold.result() == fold_to_result(make_header(), *records[: index + 1])


def test_replay_continues_from_an_adopted_snapshot_that_differs_in_details():
    """After an upgrade, a follower takes the state that its master rebuilt from other segments."""
    adopted = state_at(6)
    adopted.ended_placements["i-gone"] = DeleteReason.REQUESTED
    fold = fold_lines(make_header(), *RECORDS, make_header(adopted, adopted_from={"term": 1, "index": 6}))
    assert (fold.state, summarize_findings(fold)) == (adopted, [])
