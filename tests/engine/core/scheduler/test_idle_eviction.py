"""Idle instances: unloaded after their time by the master's clock, or when memory is short, and never while in use."""

import pytest

from exo_cli.engine.core.consensus.effects import MessageReceived, Publish, RunnerChanged, TaskAdmitted, TaskEnded
from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.events import DeleteReason, InstanceCreated, InstanceDeleted
from exo_cli.engine.core.lib.units import format_duration, parse_duration
from exo_cli.engine.core.protocol.commands import SetKeepAlive, UnloadInstance
from exo_cli.engine.core.protocol.messages import PeerHeartbeat
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.scheduler.decider import decide
from exo_cli.engine.core.state import State, load
from exo_cli.engine.core.tasks import TaskStatus
from tests.engine.core.consensus.test_replica import Node
from tests.support.builders import MIB, a_card, a_node, a_record, a_state, a_status, a_task, a_wish, an_instance, at

KEPT = an_instance("i", ("a",), keep_alive_seconds=600)
UNLOAD = InstanceDeleted(instance_id="i", reason=DeleteReason.IDLE)


def unload(state, seconds, busy=()):
    return decide(state, UnloadInstance(instance_id="i", at=at(seconds)), "c", busy)


# When ----------------------------------------------------------------------------------------------------------------


def test_it_goes_when_its_time_is_over_and_not_before():
    state = a_state(instances=[KEPT], runners={"i-0": "Ready"})
    assert unload(state, 599) == ()
    assert unload(state, 600) == (UNLOAD,)
    state.used_at["i"] = at(100)
    assert unload(state, 699) == ()
    assert unload(state, 700) == (UNLOAD,)


@pytest.mark.parametrize(
    "state",
    [
        a_state(instances=[KEPT], runners={"i-0": "Loading"}),
        a_state(instances=[KEPT]),
        a_state(instances=[an_instance("i", ("a",))], runners={"i-0": "Ready"}),
        a_state(instances=[KEPT], runners={"i-0": "Ready"}, tasks=[a_task(status=TaskStatus.RUNNING)]),
        a_state(),
    ],
    ids=["coming up", "not begun", "kept for ever", "in use", "gone"],
)
def test_nothing_else_is_unloaded(state):
    assert unload(state, 1e6) == ()


def test_what_a_node_answers_now_is_in_use_though_the_log_has_not_heard_of_it():
    state = a_state(instances=[KEPT], runners={"i-0": "Ready"})
    assert unload(state, 1e6, busy={"i"}) == ()


def test_how_long_it_is_kept_can_be_changed():
    state = a_state(instances=[KEPT], runners={"i-0": "Ready"})
    assert decide(state, SetKeepAlive(instance_id="i", keep_alive_seconds=600), "c") == ()
    [event] = decide(state, SetKeepAlive(instance_id="i"), "c")
    apply(state, a_record(event, 101))
    assert unload(state, 1e6) == ()
    assert decide(state, SetKeepAlive(instance_id="j"), "c").exit_code == ExitCode.NOT_FOUND


def test_old_states_have_the_hashes_that_they_had():
    """What a chat leaves behind is a time, and an instance that is kept for ever says nothing of it."""
    state = State()
    apply(state, a_record(InstanceCreated(instance=an_instance("i", ("a",))), seconds=5))
    hashed = state.hash()
    assert state.used_at == {"i": at(5)}
    assert load(state.dump()).used_at == state.used_at
    state.used_at.clear()
    assert state.hash() == hashed
    assert "keep_alive_seconds" not in str(state.dump())


# The master's clock --------------------------------------------------------------------------------------------------


def a_master(*steps):
    """A master with an instance that is ready and kept for a minute."""
    node = Node("a").start()
    node.wish(a_wish(a_card(), keep_alive_seconds=60))
    [instance] = node.replica.state.instances.values()
    bring_up(node, instance)
    return node, instance.instance_id


def bring_up(node, instance):
    [runner_id] = instance.runner_ids
    attempt = node.replica.reconciler.local.runners[runner_id].attempt
    for name in ("Idle", "Loading", "Loaded", "WarmingUp", "Ready"):
        node.step(RunnerChanged(runner_id, attempt, a_status(name)))


def pass_time(node, seconds):
    for _ in range(int(seconds)):
        node.tick(1.0)


def reasons(node):
    return [each.event.reason for each in node.log if isinstance(each.event, InstanceDeleted)]


def test_a_master_unloads_what_nobody_uses():
    node, instance_id = a_master()
    pass_time(node, 59)
    assert instance_id in node.replica.state.instances
    pass_time(node, 1)
    assert reasons(node) == ["idle"]
    pass_time(node, 5)
    assert reasons(node) == ["idle"]


def test_a_chat_keeps_it_while_it_lasts_and_for_its_time_after():
    node, instance_id = a_master()
    pass_time(node, 59)
    task = a_task("t", instance_id)
    node.step(TaskAdmitted(task, is_owner=True))
    pass_time(node, 300)
    node.step(TaskEnded(task.model_copy(update={"task_status": TaskStatus.COMPLETE})))
    pass_time(node, 59)
    assert reasons(node) == []
    pass_time(node, 2)
    assert reasons(node) == ["idle"]


def test_a_new_master_judges_as_the_last_one_did():
    node, instance_id = a_master()
    pass_time(node, 30)
    task = a_task("t", instance_id)
    node.step(TaskAdmitted(task, is_owner=True))
    node.step(TaskEnded(task.model_copy(update={"task_status": TaskStatus.COMPLETE})))
    folded = State()
    for record in node.log:
        apply(folded, record)
    assert folded.used_at == node.replica.state.used_at
    due = UnloadInstance(instance_id=instance_id, at=at(89))
    assert decide(folded, due, "c") == decide(node.replica.state, due, "c") == ()
    due = UnloadInstance(instance_id=instance_id, at=at(90))
    assert decide(folded, due, "c") == decide(node.replica.state, due, "c") != ()


def test_a_node_that_has_not_told_of_its_chats_may_have_some():
    state = a_state(nodes="ab", instances=[an_instance("i", ("b",), keep_alive_seconds=60)], runners={"i-0": "Ready"})
    node = Node("a", state=state).start()
    node.seconds = 1000.0

    def hear(*busy):
        pulse = PeerHeartbeat(address="b:7101", term=1, head=1, busy=busy or None)
        node.step(
            MessageReceived(node.replica.build_envelope(pulse).model_copy(update={"source": "b", "incarnation": 1}))
        )
        node.tick()

    node.tick()
    assert reasons(node) == []
    hear("i")
    assert reasons(node) == []
    hear()
    assert reasons(node) == ["idle"]


def test_a_node_tells_at_once_when_its_chats_begin_and_end():
    node = Node("b", ("a:7101",), a_state(instances=[an_instance("i", ("b",))], runners={"i-0": "Ready"})).start()

    def told(given):
        effects = node.step(given)
        return [each.message.busy for each in effects.messages if isinstance(each, Publish)]

    task = a_task("t", "i")
    assert told(TaskAdmitted(task, is_owner=True)) == [("i",)]
    assert told(TaskEnded(task)) == [None]


# Memory --------------------------------------------------------------------------------------------------------------


def a_full_node(**ages):
    """Instances of 240 MiB each by the seconds since their use, on a node that has room for three."""
    card = a_card("old", layer_bytes=20 * MIB)
    placed = [an_instance(name, ("a",), card, context_tokens=512) for name in ages]
    sized = [
        each.model_copy(update={"shards": (each.shards[0].model_copy(update={"memory_bytes": 320 * MIB}),)})
        for each in placed
    ]
    state = a_state(
        nodes={"a": a_node("a", memory_bytes=1024 * MIB)},
        instances=sized,
        runners={f"{name}-0": "Ready" for name in ages},
    )
    state.used_at = {name: at(1000 - age) for name, age in ages.items()}
    return state


def evicting(state, layer_bytes=10 * MIB, busy=(), **other):
    decision = decide(state, a_wish(a_card("new", layer_bytes=layer_bytes), evict=True, **other), "c", busy)
    if isinstance(decision, Rejection):
        return decision
    assert isinstance(decision[-1], InstanceCreated)
    assert {each.reason for each in decision[:-1]} <= {"evicted"}
    return [each.instance_id for each in decision[:-1]]


def test_nothing_goes_where_there_is_room():
    assert evicting(a_full_node(x=1)) == []


def test_the_least_recently_used_goes_and_no_more():
    state = a_full_node(x=1, y=3, z=2)
    assert isinstance(decide(state, a_wish(a_card("new")), "c"), Rejection)
    assert evicting(state) == ["y"]
    assert evicting(state, layer_bytes=30 * MIB) == ["y", "z"]


def test_what_would_go_in_vain_stays():
    state = a_full_node(x=3, y=2, z=1)
    small = state.instances["x"]
    state.instances["x"] = small.model_copy(
        update={"shards": (small.shards[0].model_copy(update={"memory_bytes": MIB}),)}
    )
    state.instances["w"] = an_instance("w", ("a",), a_card("w", layer_bytes=12 * MIB))
    assert evicting(state, layer_bytes=10 * MIB) == ["y"]


def test_what_is_in_use_stays_and_is_named():
    state = a_full_node(x=1, y=3, z=2)
    assert evicting(state, busy={"y"}) == ["z"]
    state.runners["z-0"] = a_state(runners={"z-0": "Loading"}).runners["z-0"]
    refused = evicting(state, busy={"y", "x"})
    assert (refused.exit_code, refused.details["in_use"]) == (ExitCode.INFEASIBLE, ["x"])
    assert refused.reason.splitlines()[-1] == "in use, and in the way: x (old)"
    assert state.instances.keys() == {"x", "y", "z"}


def test_a_command_that_would_work_asks_for_the_same():
    refused = evicting(a_full_node(x=1), busy={"x"}, layer_bytes=10 * MIB, min_nodes=2, keep_alive_seconds=5400)
    assert refused.hint == "exo place new --keep-alive 90m --evict"


@pytest.mark.parametrize(("seconds", "text"), [(90, "90s"), (600, "10m"), (3600, "1h"), (172_800, "2d")])
def test_durations_are_read_as_they_are_said(seconds, text):
    assert (format_duration(seconds), parse_duration(text)) == (text, seconds)


def test_nothing_goes_for_what_never_fits():
    refused = evicting(a_full_node(x=1), layer_bytes=1 << 30)
    assert refused.exit_code == ExitCode.INFEASIBLE
    assert "in_use" not in refused.details


def test_a_keep_alive_beyond_the_range_of_timedelta_never_expires():
    state = a_state(instances=[an_instance("i", ("a",), keep_alive_seconds=2**63)], runners={"i-0": "Ready"})
    assert unload(state, 1e6) == ()
