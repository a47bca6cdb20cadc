"""The effect of each event on the cluster state."""

from typing import get_args

import pytest

from exo_cli.engine.core.events import (
    DeleteReason,
    Event,
    InstanceCreated,
    InstanceDeleted,
    NodeDownloadProgress,
    NodeGatheredInfo,
    NodeJoined,
    NodeTimedOut,
    RunnerStatusUpdated,
    TaskCreated,
    TaskDeleted,
    TaskStatusUpdated,
    TermStarted,
    TopologyEdgeCreated,
    TopologyEdgeDeleted,
    VotersChanged,
)
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.reducer import _EVENT_HANDLERS, FAILURES_MAX, apply
from exo_cli.engine.core.runners import TRANSITIONS
from exo_cli.engine.core.state import MAX_OUTCOMES, MAX_TOMBSTONES, State, load
from exo_cli.engine.core.tasks import CreateRunner, TaskStatus
from exo_cli.engine.core.topology import Edge
from tests.support.builders import (
    apply_to_copy,
    make_download,
    make_instance,
    make_node_facts,
    make_record,
    make_state,
    make_status,
    make_task,
)


def status_event(name, runner_id="i-0", attempt=1, **fields):
    return RunnerStatusUpdated(runner_id=runner_id, runner_status=make_status(name, **fields), attempt=attempt)


def fold(state, *events, seconds=0.0, step=1.0, **by):
    for number, event in enumerate(events):
        apply(state, make_record(event, state.index + 1, seconds=seconds + number * step, **by))
    return state


# Runners


def test_shutdown_removes_runner():
    state = make_state(runners={"i-0": "Idle", "j-0": "Ready"})
    assert list(fold(state, status_event("Shutdown")).runners) == ["j-0"]


def test_other_statuses_add_or_update_runner():
    assert list(fold(State(), status_event("Idle")).runners) == ["i-0"]
    for name in TRANSITIONS.keys() - {"RunnerShutdown"}:
        state = fold(State(), status_event("Idle"), status_event(name.removeprefix("Runner")))
        assert state.runners["i-0"].status.type == name


def test_shutdown_of_unknown_runner_is_ignored():
    assert fold(make_state(), status_event("Shutdown")).runners == {}


def test_reducer_applies_invalid_transitions():
    """The reducer does not validate, so replaying an upstream log exposes revived and orphaned runners."""
    state = fold(
        State(),
        status_event("Ready"),
        status_event("Shutdown"),
        status_event("Loading"),
        status_event("Idle", attempt=None),
    )
    assert state.runners["i-0"].status.type == "RunnerIdle"
    assert state.runners["i-0"].attempt is None


def test_since_index_marks_start_of_status():
    state = fold(
        State(),
        status_event("Loading", layers_loaded=1),
        status_event("Loading", layers_loaded=2),
        status_event("Loaded"),
    )
    assert state.runners["i-0"].since_index == 2
    state = fold(State(), status_event("Loading", layers_loaded=1), status_event("Loading", layers_loaded=2))
    assert state.runners["i-0"].since_index == 0
    assert fold(state, status_event("Loading", attempt=2)).runners["i-0"].since_index == 2


def test_ring_endpoint_persists_within_attempt():
    state = fold(State(), status_event("Idle", ring_endpoint="h:1"), status_event("Connecting"))
    assert state.runners["i-0"].ring_endpoint == "h:1"
    assert fold(state, status_event("Idle", attempt=2)).runners["i-0"].ring_endpoint is None


# Failures


def failure_event(runner_id="i-0", attempt=1):
    return status_event("Failed", runner_id, attempt, error_message="boom", phase="RunnerLoading")


def test_failures_are_counted_and_the_fifth_is_terminal():
    state = make_state(instances=[make_instance()])
    for attempt in range(1, FAILURES_MAX + 1):
        fold(state, status_event("Idle", attempt=attempt), failure_event(attempt=attempt))
        failures = state.failures["i"]
        assert (failures.count, failures.terminal) == (attempt, attempt == FAILURES_MAX)
        assert (failures.last_error, failures.phase, failures.runner_id) == ("boom", "RunnerLoading", "i-0")
        if attempt < FAILURES_MAX:
            fold(state, status_event("Shutdown", attempt=attempt))
            assert state.failures["i"].count == attempt, "shutdown keeps the count"
    assert "i" not in fold(state, status_event("Shutdown", attempt=5)).failures, "shutdown resets a terminal failure"


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("sibling", [{}, {"is_network_error": True}, {"is_permanent": True}])
def test_permanent_failure_is_terminal_whatever_a_sibling_reports(sibling, is_first):
    events = [
        status_event("Failed", "i-0", 1, error_message="bad", is_permanent=True),
        status_event("Failed", "i-1", 1, error_message="bad" if "is_permanent" in sibling else "lost", **sibling),
    ]
    state = fold(make_state(instances=[make_instance("i", ("a", "b"))]), *(events if is_first else events[::-1]))
    failures = state.failures["i"]
    assert (failures.count, failures.terminal, failures.last_error, failures.network_count) == (1, True, "bad", None)


def test_sibling_shutdown_keeps_terminal_failure():
    """The failure itself shuts down the sibling; resetting then would restart a sharded model forever."""
    state = make_state(instances=[make_instance("i", ("a", "b"))])
    for attempt in range(1, FAILURES_MAX + 1):
        fold(
            state,
            failure_event("i-1", attempt),
            *([] if attempt == FAILURES_MAX else [status_event("Shutdown", "i-1", attempt)]),
        )
    fold(state, status_event("Ready", "i-0"), status_event("Shutdown", "i-0"))
    assert state.failures["i"].terminal
    assert "i" not in fold(state, status_event("Shutdown", "i-1", 5)).failures


def test_failure_reported_by_two_ranks_counts_once():
    state = make_state(instances=[make_instance("i", ("a", "b"))])
    assert fold(state, failure_event("i-0"), failure_event("i-1")).failures["i"].count == 1


@pytest.mark.parametrize(("ready_seconds", "count"), [(59.0, 2), (60.0, 1)])
def test_failure_count_resets_after_a_minute_ready(ready_seconds, count):
    state = make_state(instances=[make_instance()])
    fold(state, failure_event(), status_event("Shutdown"), status_event("Ready", attempt=2), seconds=0.0, step=0.0)
    fold(state, failure_event(attempt=2), seconds=ready_seconds)
    assert state.failures["i"].count == count


def test_running_time_counts_toward_failure_reset():
    """A busy runner never stays in RunnerReady for a full minute."""
    state = make_state(instances=[make_instance()])
    fold(state, failure_event(), status_event("Shutdown"), status_event("Ready", attempt=2), seconds=0.0, step=0.0)
    fold(state, status_event("Running", attempt=2), status_event("Ready", attempt=2), seconds=40.0, step=0.0)
    assert state.failures["i"].count == 1
    assert fold(state, status_event("Running", attempt=2), seconds=60.0).failures == {}


def test_stopping_healthy_sibling_keeps_failure_count():
    state = make_state(instances=[make_instance("i", ("a", "b"))])
    fold(state, status_event("Ready", "i-0"), status_event("Ready", "i-1"), seconds=0.0)
    fold(
        state, failure_event("i-0"), status_event("Shutdown", "i-0"), status_event("ShuttingDown", "i-1"), seconds=100.0
    )
    assert (state.failures["i"].count, state.failures["i"].last_error) == (1, "boom")


def test_failure_of_unknown_instance_is_not_counted():
    assert fold(State(), failure_event()).failures == {}


# Instances, nodes, downloads


def test_instance_deletion_clears_failures_but_keeps_runners():
    state = fold(State(), InstanceCreated(instance=make_instance()), failure_event())
    assert list(state.instances) == ["i"]
    fold(state, InstanceDeleted(instance_id="i", reason=DeleteReason.NODE_LOST))
    assert (state.instances, state.failures) == ({}, {})
    assert state.past_instances == {"i": 2}
    assert list(state.runners) == ["i-0"], "only RunnerShutdown removes a runner"


def test_past_instances_are_bounded():
    state = State()
    for number in range(MAX_OUTCOMES + 5):
        fold(state, InstanceDeleted(instance_id=f"i{number}"))
    assert len(state.past_instances) == MAX_OUTCOMES
    assert "i0" not in state.past_instances


def test_tombstones_keep_recent_delete_reasons():
    state = State()
    for number in range(MAX_TOMBSTONES + 5):
        instance = make_instance(f"i{number}")
        fold(state, InstanceCreated(instance=instance), InstanceDeleted(instance_id=f"i{number}", reason="idle"))
    assert len(state.endings) == MAX_TOMBSTONES
    assert state.latest_tombstone(instance.model_card.model_id).placement_id == instance.placement_id
    assert state.latest_tombstone("other") is None
    assert (state.was_deleted_automatically(instance.instance_id), state.was_deleted_automatically("i0")) == (
        True,
        False,
    )
    fold(state, InstanceCreated(instance=instance), InstanceDeleted(instance_id=instance.instance_id))
    assert not state.was_deleted_automatically(instance.instance_id)


def test_downloads_keep_insertion_order():
    state = State()
    for model_id in ("M_A", "M_B"):
        fold(state, NodeDownloadProgress(download_progress=make_download("node-1", model_id)))
    assert list(state.downloads["node-1"]) == ["M_A", "M_B"]
    fold(state, NodeDownloadProgress(download_progress=make_download("node-1", "M_A", "Failed")))
    assert list(state.downloads["node-1"]) == ["M_A", "M_B"]
    assert state.downloads["node-1"]["M_A"].kind == "DownloadFailed"


def test_node_facts_update_keeps_incarnation():
    state = fold(State(), NodeJoined(node_id="a", facts=make_node_facts("a"), incarnation=3))
    assert state.nodes["a"].incarnation == 3
    fold(state, NodeGatheredInfo(node_id="a", facts=make_node_facts("renamed")))
    assert (state.nodes["a"].facts.name, state.nodes["a"].incarnation) == ("renamed", 3)
    fold(state, NodeGatheredInfo(node_id="foreign", facts=make_node_facts("foreign")))
    assert state.nodes["foreign"].incarnation == 0


def test_node_timeout_removes_its_downloads_and_edges():
    edges = [Edge(source=source, sink=sink, address="x:1") for source, sink in ("ab", "ba", "bc")]
    state = fold(
        make_state(nodes="abc", downloads=[make_download("a"), make_download("b")], instances=[make_instance()]),
        *(TopologyEdgeCreated(edge=edge) for edge in edges),
        NodeTimedOut(node_id="a"),
    )
    assert (list(state.nodes), list(state.downloads), len(state.edges)) == (["b", "c"], ["b"], 1)
    assert list(state.instances) == ["i"], "only InstanceDeleted removes an instance"
    fold(state, NodeTimedOut(node_id="never-seen"))


def test_parallel_edges_are_stored_and_deleted_separately():
    first = Edge(source="a", sink="b", address="x:1")
    second = Edge(source="a", sink="b", address="y:1")
    state = fold(State(), TopologyEdgeCreated(edge=first), TopologyEdgeCreated(edge=second))
    assert load(state.dump()).dump() == state.dump()
    fold(state, TopologyEdgeDeleted(edge=first), TopologyEdgeDeleted(edge=first))
    assert list(state.edges.values()) == [second]


def test_term_and_voter_events_update_state():
    state = fold(State(), TermStarted(master="b", cluster_id="c-1"), VotersChanged(voters=("b", "c")))
    assert (state.master, state.cluster_id, state.voters, state.term, state.index) == ("b", "c-1", ("b", "c"), 1, 1)


# Tasks


def test_task_is_created_updated_and_deleted():
    state = fold(State(), TaskCreated(task_id="t", task=make_task()))
    fold(state, TaskStatusUpdated(task_id="t", task_status=TaskStatus.COMPLETE, tokens=7, finish_reason="stop"))
    task = state.tasks["t"]
    assert (task.task_status, getattr(task, "tokens", None), getattr(task, "seconds", 0)) == ("Complete", 7, None)
    assert fold(state, TaskDeleted(task_id="t"), TaskDeleted(task_id="t")).tasks == {}


def test_status_of_unknown_task_is_ignored():
    assert fold(State(), TaskStatusUpdated(task_id="t", task_status=TaskStatus.FAILED)).tasks == {}


def test_upstream_worker_task_ignores_token_count():
    step = CreateRunner(instance_id="i", task_id="s", runner_id="i-0")
    state = fold(State(), TaskCreated(task_id="s", task=step))
    fold(state, TaskStatusUpdated(task_id="s", task_status=TaskStatus.COMPLETE, tokens=1))
    assert state.tasks["s"].task_status == "Complete"


# Outcomes, copies


def test_command_outcome_is_recorded():
    state = fold(State(), InstanceCreated(instance=make_instance()), command_id="c1")
    assert (state.outcomes["c1"].subject, state.outcomes["c1"].changed) == ("i", "created")
    fold(state, InstanceDeleted(instance_id="i"), command_id="c2")
    assert (state.outcomes["c2"].subject, state.outcomes["c2"].changed) == ("i", "deleted")
    fold(state, status_event("ShuttingDown"), command_id="c3")
    assert (state.outcomes["c3"].subject, state.outcomes["c3"].changed) == (None, "changed")
    fold(state, status_event("Ready"))
    assert list(state.outcomes) == ["c1", "c2", "c3"]


def test_outcomes_are_bounded():
    state = State()
    for number in range(MAX_OUTCOMES + 3):
        fold(state, TaskDeleted(task_id="t"), command_id=f"c{number}")
    assert len(state.outcomes) == MAX_OUTCOMES
    assert "c2" not in state.outcomes


def test_apply_to_copy_does_not_mutate_input():
    state = make_state(instances=[make_instance()], runners={"i-0": "Ready"}, downloads=[make_download("a")])
    before = state.dump()
    after = apply_to_copy(state, make_record(status_event("Shutdown"), 101))
    assert state.dump() == before
    assert (after.index, after.runners) == (101, {})


def test_every_event_has_a_handler():
    assert set(_EVENT_HANDLERS) == set(get_args(get_args(Event)[0]))


def test_copy_with_matches_pydantic_model_copy():
    task, updates = make_task("t"), {"tokens": 3, "task_status": TaskStatus.COMPLETE}
    actual, expected = copy_with(task, updates), task.model_copy(update=updates)
    assert actual == expected
    assert (actual.model_fields_set, repr(actual)) == (expected.model_fields_set, repr(expected))
    assert actual.model_dump_json() == expected.model_dump_json()
    assert task.task_status is TaskStatus.PENDING
