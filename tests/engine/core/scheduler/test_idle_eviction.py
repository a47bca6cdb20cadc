"""Idle instances are unloaded when their keep-alive expires or memory is needed, but never while in use."""

import pytest

from exo_cli.engine.core.consensus.effects import MessageReceived, Publish, RunnerChanged, TaskAdmitted, TaskEnded
from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.events import DeleteReason, InstanceCreated, InstanceDeleted
from exo_cli.engine.core.lib.units import format_duration, parse_duration
from exo_cli.engine.core.protocol.commands import SetKeepAlive
from exo_cli.engine.core.protocol.messages import PeerHeartbeat
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.scheduler.decider import decide
from exo_cli.engine.core.state import State, load
from exo_cli.engine.core.tasks import TaskStatus
from tests.support.builders import (
    MIB,
    make_card,
    make_instance,
    make_node_facts,
    make_place_command,
    make_record,
    make_state,
    make_status,
    make_task,
    wall_time,
)
from tests.support.machines import plan_with_advice
from tests.support.reconciling import run_reconciler
from tests.support.replica_harness import ReplicaHarness

KEEP_ALIVE_INSTANCE = make_instance("i", ("a",), keep_alive_seconds=600)
UNLOAD = InstanceDeleted(instance_id="i", reason=DeleteReason.IDLE)


def decide_unload(state, seconds, busy=()):
    return tuple(run_reconciler(state.copy(), seconds=seconds, busy=busy))


# Keep-alive


def test_instance_unloads_exactly_when_keep_alive_expires():
    state = make_state(instances=[KEEP_ALIVE_INSTANCE], runners={"i-0": "Ready"})
    assert decide_unload(state, 599) == ()
    assert decide_unload(state, 600) == (UNLOAD,)
    state.used_at["i"] = wall_time(100)
    assert decide_unload(state, 699) == ()
    assert decide_unload(state, 700) == (UNLOAD,)


@pytest.mark.parametrize(
    "state",
    [
        make_state(instances=[KEEP_ALIVE_INSTANCE], runners={"i-0": "Loading"}),
        make_state(instances=[KEEP_ALIVE_INSTANCE]),
        make_state(instances=[make_instance("i", ("a",))], runners={"i-0": "Ready"}),
        make_state(
            instances=[KEEP_ALIVE_INSTANCE], runners={"i-0": "Ready"}, tasks=[make_task(status=TaskStatus.RUNNING)]
        ),
        make_state(),
    ],
    ids=["loading", "no-runner", "no-keep-alive", "in-use", "deleted"],
)
def test_unload_skips_ineligible_instances(state):
    assert decide_unload(state, 1e6) == ()


def test_busy_instance_is_not_unloaded_before_task_is_logged():
    state = make_state(instances=[KEEP_ALIVE_INSTANCE], runners={"i-0": "Ready"})
    assert decide_unload(state, 1e6, busy={"i"}) == ()


def test_keep_alive_can_be_changed():
    state = make_state(instances=[KEEP_ALIVE_INSTANCE], runners={"i-0": "Ready"})
    assert decide(state, SetKeepAlive(instance_id="i", keep_alive_seconds=600), "c") == ()
    [event] = decide(state, SetKeepAlive(instance_id="i"), "c")
    apply(state, make_record(event, 101))
    assert decide_unload(state, 1e6) == ()
    assert decide(state, SetKeepAlive(instance_id="j"), "c").exit_code == ExitCode.NOT_FOUND


def test_last_use_time_and_unset_keep_alive_do_not_affect_state_hash():
    """Logs written before these fields existed must keep their state hash."""
    state = State()
    apply(state, make_record(InstanceCreated(instance=make_instance("i", ("a",))), seconds=5))
    original_hash = state.hash()
    assert state.used_at == {"i": wall_time(5)}
    assert load(state.dump()).used_at == state.used_at
    state.used_at.clear()
    assert state.hash() == original_hash
    assert "keep_alive_seconds" not in str(state.dump())


# The master's clock


def start_master_with_instance():
    """Return a master and the ID of its ready instance, which has a 60 s keep-alive."""
    node = ReplicaHarness("a").start()
    node.submit(make_place_command(make_card(), keep_alive_seconds=60))
    [instance] = node.replica.state.instances.values()
    advance_runner_to_ready(node, instance)
    return node, instance.instance_id


def advance_runner_to_ready(node, instance):
    [runner_id] = instance.runner_ids
    attempt = node.replica.reconciler.local.runners[runner_id].attempt
    for name in ("Idle", "Loading", "Loaded", "WarmingUp", "Ready"):
        node.step(RunnerChanged(runner_id, attempt, make_status(name)))


def advance_clock(node, seconds):
    for _ in range(int(seconds)):
        node.tick(1.0)


def get_delete_reasons(node):
    return [record.event.reason for record in node.log if isinstance(record.event, InstanceDeleted)]


def test_master_unloads_idle_instance_once():
    node, instance_id = start_master_with_instance()
    advance_clock(node, 59)
    assert instance_id in node.replica.state.instances
    advance_clock(node, 1)
    assert get_delete_reasons(node) == ["idle"]
    advance_clock(node, 5)
    assert get_delete_reasons(node) == ["idle"]


@pytest.mark.long
def test_keep_alive_restarts_when_task_ends():
    node, instance_id = start_master_with_instance()
    advance_clock(node, 59)
    task = make_task("t", instance_id)
    node.step(TaskAdmitted(task, is_owner=True))
    advance_clock(node, 300)
    node.step(TaskEnded(task.model_copy(update={"task_status": TaskStatus.COMPLETE})))
    advance_clock(node, 59)
    assert get_delete_reasons(node) == []
    advance_clock(node, 2)
    assert get_delete_reasons(node) == ["idle"]


def test_replayed_state_yields_same_expiry_time():
    node, instance_id = start_master_with_instance()
    advance_clock(node, 30)
    task = make_task("t", instance_id)
    node.step(TaskAdmitted(task, is_owner=True))
    node.step(TaskEnded(task.model_copy(update={"task_status": TaskStatus.COMPLETE})))
    replayed = State()
    for record in node.log:
        apply(replayed, record)
    assert replayed.used_at == node.replica.state.used_at
    assert decide_unload(replayed, 89) == decide_unload(node.replica.state, 89) == ()
    assert decide_unload(replayed, 90) == decide_unload(node.replica.state, 90) != ()


def test_remote_instance_is_assumed_busy_until_heartbeat_reports_idle():
    state = make_state(
        nodes="ab", instances=[make_instance("i", ("b",), keep_alive_seconds=60)], runners={"i-0": "Ready"}
    )
    node = ReplicaHarness("a", state=state).start()
    node.seconds = 1000.0

    def deliver_heartbeat(*busy):
        heartbeat = PeerHeartbeat(address="b:7101", term=1, head=1, busy=busy or None)
        node.step(
            MessageReceived(node.replica.build_envelope(heartbeat).model_copy(update={"source": "b", "incarnation": 1}))
        )
        node.tick()

    node.tick()
    assert get_delete_reasons(node) == []
    deliver_heartbeat("i")
    assert get_delete_reasons(node) == []
    deliver_heartbeat()
    assert get_delete_reasons(node) == ["idle"]


def test_node_publishes_busy_instances_on_task_start_and_end():
    node = ReplicaHarness(
        "b", ("a:7101",), make_state(instances=[make_instance("i", ("b",))], runners={"i-0": "Ready"})
    ).start()

    def step_and_get_busy(replica_input):
        effects = node.step(replica_input)
        return [send.message.busy for send in effects.messages if isinstance(send, Publish)]

    task = make_task("t", "i")
    assert step_and_get_busy(TaskAdmitted(task, is_owner=True)) == [("i",)]
    assert step_and_get_busy(TaskEnded(task)) == [None]


# Memory


def make_state_with_idle_instances(**idle_seconds):
    """Return a 1 GiB node's state with a 320 MiB instance per keyword, idle for the given seconds."""
    card = make_card("old", layer_bytes=20 * MIB)
    instances = [make_instance(name, ("a",), card, context_tokens=512) for name in idle_seconds]
    sized = [
        instance.model_copy(update={"shards": (instance.shards[0].model_copy(update={"memory_bytes": 320 * MIB}),)})
        for instance in instances
    ]
    state = make_state(
        nodes={"a": make_node_facts("a", memory_bytes=1024 * MIB)},
        instances=sized,
        runners={f"{name}-0": "Ready" for name in idle_seconds},
    )
    state.used_at = {name: wall_time(1000 - age) for name, age in idle_seconds.items()}
    return state


def plan_evictions(state, layer_bytes=10 * MIB, busy=(), **overrides):
    decision = decide(
        state, make_place_command(make_card("new", layer_bytes=layer_bytes), evict=True, **overrides), "c", busy
    )
    if isinstance(decision, Rejection):
        return decision
    assert isinstance(decision[-1], InstanceCreated)
    assert {event.reason for event in decision[:-1]} <= {"evicted"}
    return [event.instance_id for event in decision[:-1]]


def test_no_eviction_when_model_fits():
    assert plan_evictions(make_state_with_idle_instances(x=1)) == []


def test_eviction_takes_least_recently_used_instances_until_model_fits():
    state = make_state_with_idle_instances(x=1, y=3, z=2)
    assert isinstance(decide(state, make_place_command(make_card("new")), "c"), Rejection)
    assert plan_evictions(state) == ["y"]
    assert plan_evictions(state, layer_bytes=30 * MIB) == ["y", "z"]


def test_eviction_spares_instance_whose_memory_is_not_needed():
    state = make_state_with_idle_instances(x=3, y=2, z=1)
    small = state.instances["x"]
    state.instances["x"] = small.model_copy(
        update={"shards": (small.shards[0].model_copy(update={"memory_bytes": MIB}),)}
    )
    state.instances["w"] = make_instance("w", ("a",), make_card("w", layer_bytes=12 * MIB))
    assert plan_evictions(state, layer_bytes=10 * MIB) == ["y"]


def test_busy_instances_are_not_evicted_and_are_named_in_rejection():
    state = make_state_with_idle_instances(x=1, y=3, z=2)
    assert plan_evictions(state, busy={"y"}) == ["z"]
    state.runners["z-0"] = make_state(runners={"z-0": "Loading"}).runners["z-0"]
    rejection = plan_evictions(state, busy={"y", "x"})
    assert (rejection.exit_code, rejection.details["in_use"]) == (ExitCode.INFEASIBLE, ["x"])
    assert rejection.reason.splitlines()[-1] == "blocked by instances in use: x (old)"
    assert rejection.hint == "exo delete x"
    assert state.instances.keys() == {"x", "y", "z"}


def test_rejection_hint_preserves_keep_alive_and_evict_flags():
    command = make_place_command(make_card("new"), evict=True, min_nodes=2, keep_alive_seconds=5400)
    rejection = plan_with_advice(make_state_with_idle_instances(x=1), command)
    assert rejection.hint == "exo place new --keep-alive 90m --evict"


@pytest.mark.parametrize(("seconds", "text"), [(90, "90s"), (600, "10m"), (3600, "1h"), (172_800, "2d")])
def test_duration_format_round_trips(seconds, text):
    assert (format_duration(seconds), parse_duration(text)) == (text, seconds)


def test_no_eviction_when_model_can_never_fit():
    rejection = plan_evictions(make_state_with_idle_instances(x=1), layer_bytes=1 << 30)
    assert rejection.exit_code == ExitCode.INFEASIBLE
    assert "in_use" not in rejection.details


def test_keep_alive_beyond_timedelta_range_never_expires():
    state = make_state(instances=[make_instance("i", ("a",), keep_alive_seconds=2**63)], runners={"i-0": "Ready"})
    assert decide_unload(state, 1e6) == ()
