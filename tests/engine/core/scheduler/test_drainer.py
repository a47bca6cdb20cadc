"""Cordon and drain: cordoned nodes get no new instances, and existing instances migrate without downtime."""

import pytest

from exo_cli.engine.core.consensus.effects import RunnerChanged
from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.events import (
    DeleteReason,
    InstanceCreated,
    InstanceDeleted,
    NodeCordoned,
    NodeTimedOut,
    NodeUncordoned,
)
from exo_cli.engine.core.placement.eligibility import find_replacement, is_draining
from exo_cli.engine.core.protocol.commands import CordonNode, DeleteInstance, UncordonNode
from exo_cli.engine.core.protocol.upgrade import complete_state
from exo_cli.engine.core.scheduler.decider import decide
from exo_cli.engine.core.scheduler.drainer import find_drain_blockers
from exo_cli.engine.core.scheduler.instances import find_existing_instance
from exo_cli.engine.core.scheduler.reconciler import DRAIN_GRACE_SECONDS
from exo_cli.engine.core.scheduler.timers import Timers
from exo_cli.engine.core.state import Cordon, Failures, State
from exo_cli.engine.core.tasks import TaskStatus
from tests.engine.core.consensus.test_progress import deliver_heartbeats
from tests.support.builders import (
    MIB,
    apply_to_copy,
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
from tests.support.machines import list_options
from tests.support.reconciling import declare, run_reconciler
from tests.support.replica_harness import ReplicaHarness

ORIGINAL = make_instance("i", ("a",), keep_alive_seconds=600)
REPLACEMENT = make_instance("j", ("b",), replaces="i")


def make_cordoned_state(*instances, cordoned=("a",), ends_after_seconds=None, **overrides) -> State:
    state = make_state(instances=instances, **overrides)
    state.cordons = {node_id: Cordon(since=wall_time(0), ends_after_seconds=ends_after_seconds) for node_id in cordoned}
    return state


def apply_command(state, command, command_id="c", busy=()) -> State:
    decision = decide(state, command, command_id, busy)
    assert not isinstance(decision, Rejection), decision
    for event in decision:
        state = apply_to_copy(state, make_record(event, state.index + 1))
    return state


# Cordons


def test_cordon_is_idempotent_and_survives_node_timeout():
    state = apply_command(make_state(), CordonNode(node_id="a"))
    assert decide(state, CordonNode(node_id="a"), "c") == ()
    assert decide(state, CordonNode(node_id="a", ends_after_seconds=5), "c") == (
        NodeCordoned(node_id="a", ends_after_seconds=5, generation=1),
    )
    state = apply_to_copy(state, make_record(NodeTimedOut(node_id="a"), state.index + 1))
    assert list(state.cordons) == ["a"]
    assert decide(state, UncordonNode(node_id="a"), "c") == (NodeUncordoned(node_id="a", generation=2),)
    assert decide(make_state(), UncordonNode(node_id="a"), "c") == ()
    for command in (CordonNode(node_id="x"), UncordonNode(node_id="x")):
        rejection = decide(make_state(), command, "c")
        assert isinstance(rejection, Rejection)
        assert rejection.exit_code == ExitCode.NOT_FOUND


def test_cordon_of_an_older_log_counts_once():
    state = apply_to_copy(make_state(), make_record(NodeCordoned(node_id="a"), 101))
    state = apply_to_copy(state, make_record(NodeUncordoned(node_id="b"), 102))
    complete_state(state, 7)
    assert state.cordon_generations == {"a": 1}


# Placement


def test_placement_skips_cordoned_nodes_and_reports_reason():
    state = make_cordoned_state(cordoned=("b", "c"))
    (event,) = decide(state, make_place_command(), "c")
    assert event.instance.node_ids == ("a",)
    rejection = decide(state, make_place_command(min_nodes=2), "c")
    assert "nodes b, c are cordoned" in rejection.reason
    rejection = decide(state, make_place_command(nodes=("b",)), "c")
    assert (rejection.reason, rejection.hint) == ("node b is cordoned", "exo node uncordon b")
    rejection = decide(state, make_place_command(make_card(layer_bytes=1000 * MIB)), "c")
    assert "nodes b, c are cordoned" in rejection.reason.splitlines()[0]
    reasons = {
        (option.strategy, option.n_nodes): option.why_not for option in list_options(state, make_place_command())
    }
    assert reasons["pipeline", 1] is None
    assert reasons["pipeline", 2] == "2 nodes requested, but 1 can run tiny; nodes b, c are cordoned"
    assert ("pipeline", 4) not in reasons


def test_existing_instance_lookup_prefers_replacement():
    state = make_cordoned_state(ORIGINAL, REPLACEMENT)
    assert find_existing_instance(state, make_place_command()) == REPLACEMENT
    assert find_existing_instance(make_cordoned_state(ORIGINAL), make_place_command()) == ORIGINAL


# Migration


def test_replacement_inherits_original_settings():
    state = make_cordoned_state(ORIGINAL, runners={"i-0": "Ready"})
    (event,) = run_reconciler(state)
    assert isinstance(event, InstanceCreated)
    replacement = event.instance
    assert (replacement.replaces, replacement.node_ids, replacement.keep_alive_seconds, replacement.context_tokens) == (
        "i",
        ("b",),
        600,
        512,
    )


def test_replacement_may_use_fewer_nodes():
    state = make_cordoned_state(make_instance("i", ("a", "b")), nodes="ab")
    (event,) = run_reconciler(state)
    assert event.instance.node_ids == ("b",)


@pytest.mark.parametrize(
    ("replacement_status", "busy", "tasks", "is_deleted"),
    [
        ("Loading", (), (), False),
        ("Ready", (), (), True),
        ("Ready", {"i"}, (), False),
        ("Ready", (), [make_task("t", "i", TaskStatus.RUNNING)], False),
        ("Ready", {"j"}, [make_task("t", "j", TaskStatus.RUNNING)], True),
    ],
)
def test_original_is_deleted_once_idle_and_replacement_is_ready(replacement_status, busy, tasks, is_deleted):
    state = make_cordoned_state(ORIGINAL, REPLACEMENT, runners={"i-0": "Ready", "j-0": replacement_status}, tasks=tasks)
    deletion = InstanceDeleted(instance_id="i", reason=DeleteReason.MOVED)
    timers = Timers()
    assert run_reconciler(state, timers, 0, busy) == []
    assert run_reconciler(state, timers, DRAIN_GRACE_SECONDS, busy) == [deletion] * is_deleted


def test_drain_is_blocked_without_capacity_on_other_nodes():
    card = make_card(layer_bytes=500 * MIB)
    nodes = {"a": make_node_facts("a"), "b": make_node_facts("b", memory_bytes=1024 * MIB)}
    state = make_cordoned_state(make_instance("i", ("a",), card), nodes=nodes, runners={"i-0": "Ready"})
    (blocker,) = find_drain_blockers(state, "a")
    assert blocker.is_permanent
    assert "no capacity on other nodes" in blocker.reason
    assert run_reconciler(state) == []


def test_busy_instance_is_evicted_at_drain_deadline():
    state = make_cordoned_state(ORIGINAL, runners={"i-0": "Ready"}, ends_after_seconds=30)
    assert isinstance(run_reconciler(state, busy={"i"})[0], InstanceCreated)
    assert run_reconciler(state, seconds=30, busy={"i"}) == [
        InstanceDeleted(instance_id="i", reason=DeleteReason.EVICTED)
    ]


def test_terminally_failed_instance_does_not_block_drain():
    state = make_cordoned_state(ORIGINAL, runners={"i-0": make_status("Failed")})
    state.failures["i"] = Failures(count=5, last_index=0, runner_id="i-0", terminal=True)
    assert find_drain_blockers(state, "a") == []
    assert run_reconciler(state) == []


@pytest.mark.parametrize(("replacement_status", "remaining"), [("Loading", ["i"]), ("Ready", ["i", "j"])])
def test_uncordon_cancels_migration_unless_replacement_is_ready(replacement_status, remaining):
    state = make_cordoned_state(ORIGINAL, REPLACEMENT, runners={"i-0": "Ready", "j-0": replacement_status})
    state = apply_command(state, UncordonNode(node_id="a"))
    assert list(state.instances) == remaining
    assert is_draining(state, ORIGINAL) == (len(remaining) == 2)


def test_drain_waits_for_replacement_and_idle_grace_period():
    timers, state = Timers(), make_cordoned_state(ORIGINAL, runners={"i-0": "Ready"})

    def poll(seconds, busy=()):
        return [event.type for event in run_reconciler(state, timers, seconds, busy)]

    assert poll(0) == ["InstanceCreated"]
    assert poll(2) == []
    state.runners[find_replacement(state, "i").runner_ids[0]] = make_state(runners={"x": "Ready"}).runners["x"]
    assert poll(3, {"i"}) == []
    assert poll(4) == []
    assert poll(4.5, {"i"}) == [], "a late request reached the original instance"
    assert poll(5) == []
    assert poll(5 + DRAIN_GRACE_SECONDS) == ["InstanceDeleted"]


# Failover


def test_migration_continues_after_master_restart():
    state = make_state(nodes=("a", "b"))
    state.voters, state.master = ("a",), "a"
    declare(state, make_instance("i", ("b",)))
    state.runners = make_state(runners={"i-0": "Ready"}).runners
    node = ReplicaHarness("a", (), state).start()
    for _ in range(4):
        node.tick()
    node.submit(CordonNode(node_id="b"))
    node.tick()
    replacement = find_replacement(node.replica.state, "i")
    assert replacement is not None
    assert replacement.node_ids == ("a",)
    restarted = ReplicaHarness("a", (), node.replica.state.copy(), incarnation=2).start()
    for _ in range(4):
        restarted.tick()
    attempt = restarted.replica.reconciler.local.runners[replacement.runner_ids[0]].attempt
    for name in ("Idle", "Loading", "Loaded", "WarmingUp", "Ready"):
        restarted.step(RunnerChanged(replacement.runner_ids[0], attempt, make_status(name)))
    assert "i" in restarted.replica.state.instances
    while restarted.seconds < 10 and "i" in restarted.replica.state.instances:
        deliver_heartbeats(restarted, "b")
        restarted.tick()
    assert list(restarted.replica.state.instances) == [replacement.instance_id]


def test_deleting_migrating_instance_keeps_replacement():
    state = apply_command(make_cordoned_state(ORIGINAL, REPLACEMENT), DeleteInstance(instance_id="i"))
    assert list(state.instances) == ["j"]
    assert not is_draining(state, REPLACEMENT)
