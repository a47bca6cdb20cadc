"""LogCursor and the replay stepper: the state and surrounding rows at each log position."""

import pytest
from hypothesis import given, settings

from exo_cli.engine.core.events import InstanceCreated, InstanceDeleted, RunnerStatusUpdated
from exo_cli.engine.core.protocol.log_format import SegmentHeader
from exo_cli.engine.core.reducer import apply, fold_event
from exo_cli.engine.core.replay import cursor
from exo_cli.engine.core.replay.cursor import LogCursor
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.core.replay.history import IndexedEvent
from exo_cli.engine.core.replay.log_editing import InMemoryLog
from exo_cli.engine.core.replay.timeline import TimelineBuilder
from exo_cli.engine.core.state import Node, State
from exo_cli.ui.replay_stepper import render_stepper
from tests.support.builders import make_instance, make_node_facts, make_record, make_status
from tests.support.hypothesis_strategies import LOGS


def make_cursor(records, findings=()):
    events = [IndexedEvent(record.index, record.event, record.at, record.term, record.by) for record in records]
    return LogCursor(InMemoryLog(placed=events), findings)


@pytest.mark.long
@settings(max_examples=60, deadline=None)
@given(LOGS)
def test_view_matches_fold_at_every_position(records):
    original_interval, cursor.CHECKPOINT_INTERVAL = cursor.CHECKPOINT_INTERVAL, 4
    try:
        log_cursor, state = make_cursor(records), State()
        for position, record in enumerate(records):
            fold_event(state, record.event, record.index, record.at)
            state.index = record.index
            view = log_cursor.view_at(position, 2)
            assert view.state == state
            assert view.rows[view.selected_row]["index"] == record.index
            neighbors = range(max(0, position - 2), min(len(records), position + 3))
            assert [row["index"] for row in view.rows] == list(neighbors)
    finally:
        cursor.CHECKPOINT_INTERVAL = original_interval


EVENTS = [
    InstanceCreated(instance=make_instance("i")),
    RunnerStatusUpdated(runner_id="i-0", runner_status=make_status("Ready"), attempt=1),
    InstanceDeleted(instance_id="i"),
    RunnerStatusUpdated(runner_id="i-0", runner_status=make_status("Idle"), attempt=2),
]
INDEXED_EVENTS = [IndexedEvent(index, event) for index, event in enumerate(EVENTS, 10)]


@pytest.fixture
def log_cursor():
    log = InMemoryLog(
        timed=False, base=State(index=9, nodes={"a": Node(facts=make_node_facts("a"))}), placed=INDEXED_EVENTS
    )
    return LogCursor(log, log.check_invariants(INDEXED_EVENTS).sorted_by_index())


@pytest.mark.parametrize(("index", "position"), [(0, 0), (10, 0), (12, 2), (13, 3), (99, None)])
def test_find_position_maps_record_index(log_cursor, index, position):
    assert log_cursor.find_position(index) == position


@pytest.mark.parametrize(
    ("text", "position", "step", "expected"),
    [("Ready", 0, 1, 1), ("Deleted", 3, 1, 2), ("Idle", 0, -1, 3), ("i-0", 1, 1, 3), ("Moon", 0, 1, None)],
)
def test_search_wraps_around(log_cursor, text, position, step, expected):
    assert log_cursor.search(text, position, step) == expected


def test_view_lists_findings_active_at_position(log_cursor):
    assert [[finding.kind for finding in log_cursor.view_at(position, 0).findings] for position in range(4)] == [
        [], [], ["stale_runner"], ["stale_runner"],
    ]  # fmt: skip


@pytest.mark.parametrize("lines", [6, 12, 40])
def test_stepper_fits_screen_and_highlights_affected_entity(log_cursor, lines):
    screen = render_stepper(log_cursor.view_at(3, 1), "record 13", 100, lines, None)
    assert len(screen) == lines
    text = "\n".join(screen)
    assert "record 13" in text
    if lines == 40:
        assert "*   runner i-0 (orphaned): RunnerIdle since record 13" in text
        assert "stale_runner i-0" in text
        assert "\x1b[7m" in next(line for line in screen if "RunnerReady -> RunnerIdle" in line)


def test_stepper_escapes_control_sequences(log_cursor):
    assert "\x1b]" not in "".join(render_stepper(log_cursor.view_at(0, 1), "\x1b]0;x", 80, 20, "\x1b]0;x"))


def test_header_state_applies_after_gap():
    """Records 3 and 4 are missing; the next header contains their effects."""
    missing = [RunnerStatusUpdated(runner_id="i-0", runner_status=make_status("Loaded"), attempt=1), EVENTS[2]]
    before = [*EVENTS[:2], RunnerStatusUpdated(runner_id="i-0", runner_status=make_status("Running"), attempt=1)]
    after = [RunnerStatusUpdated(runner_id="i-0", runner_status=make_status("Shutdown"), attempt=1)]
    records = [make_record(event, index) for index, event in enumerate([*before, *missing, *after])]
    state = State()
    for record in records[:5]:
        apply(state, record)
    header = SegmentHeader(
        version="1", cluster_id="c", node_id="a", base_index=4, base_term=1, state_hash=state.hash(), state=state.dump()
    )
    fold, log, timeline = LogFold(), InMemoryLog(), TimelineBuilder()
    fold.add_observer(log.observe)
    fold.add_observer(lambda prior_state, indexed_event, _size: timeline.observe(prior_state, indexed_event))
    for line in (*records[:3], header, records[5]):
        fold.feed(line)
    log_cursor = LogCursor(log)
    assert log_cursor.view_at(3, 0).state == fold.state
    assert log_cursor.view_at(2, 0).state.instances
    spans = {lane["id"]: lane["spans"] for lane in timeline.to_dict((), (), fold.state)["lanes"]}
    assert [(span["status"], span["from_index"], span["to_index"]) for span in spans["i"]] == [("Placed", 0, 5)]
    assert [span["to_index"] for span in spans["i-0"]] == [2, 5, 5]
