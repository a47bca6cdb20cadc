"""TimelineBuilder: status spans, annotations, windows and memory bounds."""

import pytest

from exo_cli.engine.core.events import (
    ConditionCleared,
    ConditionRaised,
    InstanceCreated,
    InstanceDeleted,
    NodeJoined,
    NodeTimedOut,
    RunnerStatusUpdated,
)
from exo_cli.engine.core.health import Condition
from exo_cli.engine.core.replay import timeline
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.core.replay.history import IndexedEvent
from exo_cli.engine.core.replay.timeline import TimelineBuilder
from exo_cli.engine.core.state import State
from tests.support.builders import make_instance, make_node_facts, make_record, make_status


def status_event(name, runner_id="i-0", **fields):
    return RunnerStatusUpdated(runner_id=runner_id, runner_status=make_status(name, **fields), attempt=1)


FULL_DISK = Condition(kind="log_unwritable", node_id="a", observer_id="a")
JOINED = NodeJoined(node_id="a", facts=make_node_facts("a"), incarnation=1)
PLACED = InstanceCreated(instance=make_instance("i"))


def build_timeline(events, *window):
    fold, builder = LogFold(), TimelineBuilder(*window)
    fold.add_observer(lambda state, indexed_event, _size: builder.observe(state, indexed_event))
    for index, event in enumerate(events):
        fold.feed(make_record(event, index, seconds=index))
    return builder, fold.state


def build_lanes(events, findings=(), rejections=(), window=()):
    builder, state = build_timeline(events, *window)
    return {lane["id"]: lane for lane in builder.to_dict(findings, rejections, state)["lanes"]}


@pytest.mark.parametrize(
    ("events", "name", "spans"),
    [
        ([JOINED], "a", [("Present", 0, None)]),
        ([JOINED, NodeTimedOut(node_id="a")], "a", [("Present", 0, 1), ("Lost", 1, None)]),
        ([JOINED, NodeTimedOut(node_id="a", reason="left")], "a", [("Present", 0, 1)]),
        (
            [JOINED, ConditionRaised(condition=FULL_DISK), ConditionCleared(condition=FULL_DISK)],
            "a",
            [("Present", 0, 1), ("Impaired", 1, 2), ("Present", 2, None)],
        ),
        ([PLACED, InstanceDeleted(instance_id="i")], "i", [("Placed", 0, 1)]),
        ([PLACED, status_event("Idle"), status_event("Ready")], "i-0", [("Idle", 1, 2), ("Ready", 2, None)]),
        (
            [PLACED, status_event("Loading"), status_event("Loading"), status_event("Shutdown")],
            "i-0",
            [("Loading", 1, 3)],
        ),
    ],
)
def test_spans_follow_status_changes(events, name, spans):
    assert [
        (span["status"], span["from_index"], span["to_index"]) for span in build_lanes(events)[name]["spans"]
    ] == spans


def test_lanes_are_ordered_by_node_instance_runner():
    assert list(build_lanes([PLACED, status_event("Idle"), JOINED])) == ["a", "i", "i-0"]


def test_findings_mark_spans_and_rejections_default_to_last_index():
    finding = {"kind": "stale_runner", "id": "i-0", "since_index": 2, "until_index": None}
    rejection = {"reason": "RunnerIdle report for runner i-0 was rejected: x"}
    lane = build_lanes(
        [PLACED, status_event("Idle"), status_event("Failed", error_message="oom")], [finding], [rejection]
    )["i-0"]
    assert [bool(entry["findings"]) for entry in lane["spans"]] == [False, True]
    assert lane["spans"][1]["error"] == "oom"
    assert [entry["index"] for entry in lane["rejections"]] == [2]


def test_memory_does_not_grow_with_the_log(monkeypatch):
    monkeypatch.setattr(timeline, "MAX_CLOSED_SPANS", 40)
    builder, state = build_timeline(
        [PLACED, *(status_event(name) for _ in range(500) for name in ("Ready", "Running"))]
    )
    item = builder.to_dict((), (), state)
    n_spans = sum(len(lane["spans"]) for lane in item["lanes"])
    assert n_spans <= 42
    assert n_spans + item["spans_omitted"] == 1001


EVENTS = [
    PLACED,
    status_event("Idle"),
    status_event("Failed", error_message="oom"),
    status_event("Idle"),
    JOINED,
    status_event("Ready"),
]


@pytest.mark.parametrize(
    ("window", "bounds", "spans"),
    [
        ((None, None), (0, 5), [("Idle", 1, 2), ("Failed", 2, 3), ("Idle", 3, 5), ("Ready", 5, None)]),
        ((3, None), (3, 5), [("Failed", 2, 3), ("Idle", 3, 5), ("Ready", 5, None)]),
        ((None, 2), (0, 2), [("Idle", 1, 2), ("Failed", 2, None)]),
        ((3, 4), (3, 4), [("Failed", 2, 3), ("Idle", 3, None)]),
        ((2, 99), (2, 5), [("Idle", 1, 2), ("Failed", 2, 3), ("Idle", 3, 5), ("Ready", 5, None)]),
    ],
)
def test_window_starts_with_already_open_spans(window, bounds, spans):
    builder, state = build_timeline(EVENTS, *window)
    item = builder.to_dict((), (), state)
    assert (item["first_index"], item["last_index"]) == bounds
    assert item["first_at"] == f"2026-01-01T00:00:0{bounds[0]}.000Z"
    [lane] = [entry for entry in item["lanes"] if entry["id"] == "i-0"]
    assert [(entry["status"], entry["from_index"], entry["to_index"]) for entry in lane["spans"]] == spans


def test_span_opened_before_window_keeps_error_and_attempt():
    spans = build_lanes(
        [PLACED, status_event("Failed", error_message="oom"), JOINED, status_event("Failed")], window=(2,)
    )["i-0"]["spans"]
    assert [(span["from_index"], span["error"]) for span in spans] == [(1, "oom")]


def test_empty_window_shows_current_state():
    fold, builder = LogFold(), TimelineBuilder(7)
    fold.feed(make_record(JOINED, 0))
    assert [lane["id"] for lane in builder.to_dict((), (), fold.state)["lanes"]] == ["a"]


def test_rejections_outside_window_are_omitted():
    rejections = [
        {"reason": "report for runner i-0 was rejected"},
        {"reason": "report for runner i-0 was rejected", "index": 1},
    ]
    assert [len(build_lanes(EVENTS, (), rejections, window)["i-0"]["rejections"]) for window in ((), (0, 3), (2,))] == [
        2,
        1,
        1,
    ]


def test_instance_lane_is_kept_while_a_runner_lane_remains(monkeypatch):
    monkeypatch.setattr(timeline, "MAX_CLOSED_SPANS", 40)
    events = [PLACED, *(status_event(name) for _ in range(30) for name in ("Ready", "Running"))]
    events[5:5] = [InstanceDeleted(instance_id="i")]
    assert {name: lane["instance_id"] for name, lane in build_lanes(events).items()} == {"i": None, "i-0": "i"}


def test_instance_lane_is_evicted_with_last_runner_lane(monkeypatch):
    monkeypatch.setattr(timeline, "MAX_CLOSED_SPANS", 40)
    events = [PLACED, status_event("Ready"), InstanceDeleted(instance_id="i"), status_event("Shutdown")]
    later = InstanceCreated(instance=make_instance("k"))
    events += [later, *(status_event(name, "k-0") for _ in range(25) for name in ("Ready", "Running"))]
    assert list(build_lanes(events)) == ["k", "k-0"]


def test_snapshot_after_window_does_not_change_lanes():
    builder, state = build_timeline([JOINED, PLACED], 0, 1)
    lanes = builder.to_dict((), (), state)["lanes"]
    snapshot = State(index=8)
    builder.observe(snapshot, IndexedEvent(9, JOINED))
    assert builder.to_dict((), (), snapshot)["lanes"] == lanes
