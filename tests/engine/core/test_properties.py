"""Property tests: the reducer, decider and planner are deterministic for arbitrary events and commands."""

from dataclasses import fields

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.events import (
    InstanceCreated,
    InstanceDeleted,
    NodeJoined,
    Record,
    RunnerStatusUpdated,
    TaskCreated,
    TaskDeleted,
    TaskStatusUpdated,
)
from exo_cli.engine.core.protocol import commands as protocol_commands
from exo_cli.engine.core.protocol.log_format import decode_line, encode_record
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.runners import RunnerFailed, RunnerShutdown, is_valid_transition
from exo_cli.engine.core.scheduler.decider import decide
from exo_cli.engine.core.scheduler.planner import plan_next_action
from exo_cli.engine.core.scheduler.runner_reconciler import Reconciler
from exo_cli.engine.core.state import State, load
from exo_cli.engine.core.tasks import ACTIVE_TASK_STATUSES
from tests.support.builders import (
    apply_to_copy,
    make_card,
    make_download,
    make_local_state,
    make_node_facts,
    make_place_command,
    make_record,
    make_state,
)
from tests.support.hypothesis_strategies import (
    EVENTS,
    FACTS,
    INSTANCE,
    LOGS,
    MODELS,
    NODE,
    NODES,
    PLACED_INSTANCE,
    PROGRESS,
    RUNNER,
    STATUS,
    TASK,
)

COMMANDS = st.one_of(
    st.builds(
        make_place_command,
        st.sampled_from([make_card(model_id) for model_id in MODELS]),
        new=st.booleans(),
        evict=st.booleans(),
        min_nodes=st.integers(1, 2),
        nodes=st.sampled_from([(), (), ("a",), ("c", "b")]),
    ),
    st.builds(protocol_commands.DeleteInstance, instance_id=INSTANCE),
    st.builds(protocol_commands.SetKeepAlive, instance_id=INSTANCE, keep_alive_seconds=st.sampled_from([None, 60])),
    st.builds(protocol_commands.CordonNode, node_id=NODE, ends_after_seconds=st.sampled_from([None, 30.0])),
    st.builds(protocol_commands.UncordonNode, node_id=NODE),
    st.builds(protocol_commands.PromoteNode, node_id=NODE),
    st.builds(protocol_commands.RestartInstance, instance_id=INSTANCE),
    st.builds(protocol_commands.ForgetRunner, runner_id=RUNNER),
    st.builds(protocol_commands.ReportNode, node_id=NODE, incarnation=st.integers(0, 3), facts=FACTS),
    st.builds(protocol_commands.ReportNodeLost, node_id=NODE),
    st.builds(protocol_commands.ReportRunner, node_id=NODE, runner_id=RUNNER, attempt=st.integers(0, 3), status=STATUS),
    st.builds(protocol_commands.ReportDownload, progress=PROGRESS),
    st.builds(protocol_commands.ReportTask, task=TASK, begins=st.booleans(), ends=st.booleans()),
)
quick = settings(max_examples=60, deadline=None)


def fold(records: list[Record], state: State | None = None) -> State:
    state = state or State()
    for record in records:
        apply(state, record)
    return state


def states_equal(left: State, right: State) -> bool:
    """Compare every field, including the key order of mappings."""
    pairs = [(getattr(left, field.name), getattr(right, field.name)) for field in fields(State)]
    return all(a == b and (not isinstance(a, dict) or list(a) == list(b)) for a, b in pairs)


def retarget_command(state: State, command: protocol_commands.Command, pick: int) -> protocol_commands.Command:
    """Point the command at a current or past instance, so that it is not always rejected."""
    instance_ids = [*state.instances, *state.past_instances]
    if not instance_ids:
        return command
    instance_id = instance_ids[pick % len(instance_ids)]
    ids = {"instance_id": instance_id, "runner_id": f"{instance_id}-{pick % 2}"}
    updates = {name: value for name, value in ids.items() if hasattr(command, name)}
    if isinstance(command, protocol_commands.ReportTask):
        updates = {"task": command.task.model_copy(update={"instance_id": instance_id})}
    return command.model_copy(update=updates)


# Folding


@pytest.mark.long
@quick
@given(LOGS, st.integers(0, 25))
def test_incremental_fold_matches_full_fold(records, cut):
    assert states_equal(fold(records[cut:], fold(records[:cut])), fold(records))


@pytest.mark.long
@quick
@given(LOGS, st.integers(0, 25))
def test_snapshot_plus_tail_matches_full_fold(records, cut):
    snapshot = load(fold(records[:cut]).dump())
    assert fold(records[cut:], snapshot).hash() == fold(records).hash()


@pytest.mark.long
@quick
@given(LOGS)
def test_state_round_trips_with_same_hash(records):
    state = fold(records)
    restored = load(state.dump())
    assert states_equal(restored, state)
    assert restored.hash() == state.hash() == state.copy().hash()
    assert restored.dump() == state.dump()


@pytest.mark.long
@quick
@given(LOGS)
def test_decoded_records_fold_to_same_state(records):
    decoded = [decode_line(encode_record(record)) for record in records]
    assert states_equal(fold([line for line in decoded if isinstance(line, Record)]), fold(records))


@pytest.mark.long
@quick
@given(LOGS)
def test_apply_to_copy_does_not_mutate_input(records):
    state = State()
    for record in records:
        before, copied = state.dump(), state.copy()
        after = apply_to_copy(state, record)
        assert state.dump() == before
        apply(copied, record)
        assert states_equal(copied, after)
        state = after


@pytest.mark.long
@quick
@given(LOGS, EVENTS)
def test_events_are_idempotent(records, event):
    """Failures are the exception: they increment a counter, so the master never appends one twice."""
    once = apply_to_copy(fold(records), make_record(event, 100))
    twice = apply_to_copy(once, make_record(event, 100))
    is_failure = isinstance(event, RunnerStatusUpdated) and isinstance(event.runner_status, RunnerFailed)
    if not is_failure:
        assert states_equal(once, twice)


@pytest.mark.long
@quick
@given(LOGS)
def test_state_hash_ignores_timestamps(records):
    shifted = [record.model_copy(update={"at": record.at.replace(year=2031)}) for record in records]
    assert fold(records).hash() == fold(shifted).hash()


# Deciding


@pytest.mark.long
@quick
@given(LOGS, COMMANDS, st.integers(0, 7))
def test_decide_is_deterministic_and_does_not_mutate_state(records, command, pick):
    state = fold(records)
    command, before = retarget_command(state, command, pick), state.dump()
    first = decide(state, command, "c")
    assert first == decide(load(state.dump()), command, "c")
    assert state.dump() == before
    if isinstance(first, Rejection):
        assert first.reason
        assert first.code


@pytest.mark.long
@settings(max_examples=120, deadline=None)
@given(st.lists(st.tuples(COMMANDS, st.integers(0, 7)), max_size=30))
def test_decider_never_produces_stale_state(commands):
    """Any command sequence yields only valid transitions and no dangling references."""
    state = fold(
        [
            make_record(NodeJoined(node_id=name, facts=make_node_facts(name), incarnation=0), i)
            for i, name in enumerate("ab")
        ]
    )
    terminal: dict[str, int] = {}
    for number, (command, pick) in enumerate(commands):
        decision = decide(state, retarget_command(state, command, pick), f"c{number}")
        for event in () if isinstance(decision, Rejection) else decision:
            _assert_valid_event(state, event)
            if isinstance(event, TaskStatusUpdated) and event.task_status not in ACTIVE_TASK_STATUSES:
                terminal[event.task_id] = terminal.get(event.task_id, 0) + 1
            if isinstance(event, TaskCreated):
                terminal[event.task_id] = 0
            state = apply_to_copy(state, make_record(event, state.index + 1))
        assert all(count <= 1 for count in terminal.values())
        assert all(set(instance.node_ids) <= state.nodes.keys() for instance in state.instances.values())
        assert state.failures.keys() <= state.instances.keys()
        assert state.downloads.keys() <= state.nodes.keys()
        open_tasks = [task for task in state.tasks.values() if task.task_status in ACTIVE_TASK_STATUSES]
        assert all(task.instance_id in state.instances for task in open_tasks)


def _assert_valid_event(state: State, event: object) -> None:
    match event:
        case RunnerStatusUpdated():
            runner = state.runners.get(event.runner_id)
            if isinstance(event.runner_status, RunnerShutdown):
                assert runner is not None
                return
            assert state.instance_of_runner(event.runner_id) is not None
            if runner is not None and runner.attempt == event.attempt:
                assert is_valid_transition(runner.status.type, event.runner_status.type)
            elif runner is not None and runner.attempt is not None and event.attempt is not None:
                assert event.attempt > runner.attempt
        case InstanceCreated():
            assert event.instance.instance_id not in state.instances
            assert event.instance.instance_id not in state.past_instances
        case InstanceDeleted():
            assert event.instance_id in state.instances
        case TaskCreated():
            assert event.task_id not in state.tasks
        case TaskStatusUpdated() | TaskDeleted():
            assert event.task_id in state.tasks
        case _:
            pass


@pytest.mark.long
@quick
@given(LOGS, COMMANDS, st.integers(0, 7))
def test_repeated_command_produces_no_events(records, command, pick):
    state = fold(records)
    command = retarget_command(state, command, pick)
    if isinstance(
        command,
        protocol_commands.PlaceInstance | protocol_commands.ReportTask | protocol_commands.RestartInstance,
    ):
        return  # deduplicated by command ID instead
    decision = decide(state, command, "c")
    if isinstance(decision, Rejection):
        return
    for event in decision:
        state = apply_to_copy(state, make_record(event, state.index + 1))
    second_decision = decide(state, command, "c")
    assert isinstance(second_decision, Rejection) or second_decision == ()


# Planning


@quick
@given(LOGS, NODE, st.floats(0, 100))
def test_planner_converges_on_any_state(records, node_id, now):
    """A step plans a bounded number of actions, never repeats them, and does not mutate the state."""
    state = fold(records)
    before, reconciler = state.dump(), Reconciler(node_id)
    actions = []
    for action in reconciler.plan_actions(state, now):
        actions.append(action)
        assert len(actions) < 20
    assert list(reconciler.plan_actions(state, now)) == []
    assert state.dump() == before
    assert all(action.type == "CreateRunner" for action in actions)


@pytest.mark.long
@quick
@given(st.lists(PLACED_INSTANCE, max_size=2, unique_by=lambda instance: instance.instance_id))
def test_planner_is_idle_when_all_runners_are_ready(instances):
    state = make_state(
        instances=instances,
        runners={runner_id: "Ready" for instance in instances for runner_id in instance.runner_ids},
        downloads=[make_download(node_id, model_id) for node_id in NODES for model_id in MODELS],
    )
    for node_id in NODES:
        local_runners = [shard.runner_id for instance in instances if (shard := instance.shard_on_node(node_id))]
        assert (
            plan_next_action(make_local_state(node_id, state, dict.fromkeys(local_runners, "Ready")), state, {}, 0.0)
            is None
        )
