"""ReducerDiff: the first record at which a custom reducer diverges, and the final difference."""

import pytest
from hypothesis import given, settings

from exo_cli.engine.core.events import InstanceCreated, InstanceDeleted, NodeJoined, RunnerStatusUpdated
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.core.replay.reducer_diff import MAX_DIFF_PATHS, ReducerDiff
from exo_cli.engine.core.state import State
from tests.support.builders import apply_to_copy, make_instance, make_node_facts, make_record, make_status
from tests.support.hypothesis_strategies import LOGS


def diff_reducer(reducer, records):
    fold, diff = LogFold(), ReducerDiff(reducer)
    fold.add_observer(diff.observe)
    for record in records:
        fold.feed(record)
    return diff.to_dict(fold.state)


def make_records(*events):
    return [make_record(event, index) for index, event in enumerate(events)]


def status_event(name):
    return RunnerStatusUpdated(runner_id="i-0", runner_status=make_status(name), attempt=1)


def apply_and_drop_orphans(state, record):
    """Apply the record, removing an instance's runners when it is deleted."""
    apply(state, record)
    if isinstance(record.event, InstanceDeleted):
        for runner_id in [runner_id for runner_id in state.runners if state.instance_of_runner(runner_id) is None]:
            del state.runners[runner_id]


def apply_and_clear_attempts(state, record):
    """Apply the record, mutating runners in place when an instance is deleted."""
    apply(state, record)
    if isinstance(record.event, InstanceDeleted):
        for runner in state.runners.values():
            runner.attempt = None


PLACED, DELETED = InstanceCreated(instance=make_instance("i")), InstanceDeleted(instance_id="i")
STALE = make_records(PLACED, status_event("Idle"), status_event("Ready"), DELETED)


@pytest.mark.long
@settings(max_examples=60, deadline=None)
@given(LOGS)
def test_builtin_reducer_never_diverges_in_place_or_on_copy(records):
    for reducer in (apply, apply_to_copy):
        result = diff_reducer(reducer, records)
        assert (result["diverging_record"], result["first_differences"], result["final_differences"]) == (None, [], [])


def test_diff_reports_first_divergence_and_final_state():
    result = diff_reducer(apply_and_drop_orphans, STALE)
    assert (result["diverging_record"]["index"], result["diverging_record"]["type"]) == (3, "InstanceDeleted")
    assert [change["path"] for change in result["first_differences"]] == ["runners.i-0"]
    assert result["first_differences"][0]["theirs"] is None
    assert result["final_differences"] == result["first_differences"]


def test_in_place_runner_mutation_is_detected():
    result = diff_reducer(apply_and_clear_attempts, [*STALE, make_record(PLACED, 4)])
    assert result["diverging_record"]["index"] == 3
    assert (
        result["final_differences"]
        == result["first_differences"]
        == [{"path": "runners.i-0.attempt", "ours": 1, "theirs": None}]
    )


def test_divergence_is_reported_after_states_reconverge():
    result = diff_reducer(
        apply_and_drop_orphans, [*STALE, *(make_record(event, 4) for event in [status_event("Shutdown")])]
    )
    assert result["diverging_record"]["index"] == 3
    assert result["final_differences"] == []


def test_diff_ignores_timestamps():
    def apply_shifted(state, record):
        apply(state, record.model_copy(update={"at": record.at.replace(year=2031)}))

    assert diff_reducer(apply_shifted, STALE)["diverging_record"] is None


def test_diff_paths_are_capped():
    joins = [
        NodeJoined(node_id=f"n{index}", facts=make_node_facts("a"), incarnation=1)
        for index in range(MAX_DIFF_PATHS * 2)
    ]
    result = diff_reducer(lambda _state, record: State(index=record.index, term=record.term), make_records(*joins))
    assert result["diverging_record"]["index"] == 0
    assert len(result["final_differences"]) == MAX_DIFF_PATHS


def test_invalid_reducer_return_type_is_rejected():
    with pytest.raises(TypeError, match="expected a State or None"):
        diff_reducer(lambda _state, _record: 3, STALE)
