"""Cordoned nodes: nothing new comes there, and what is there is ready elsewhere before it ends."""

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
from exo_cli.engine.core.placement import list_plan_options
from exo_cli.engine.core.placement.eligibility import find_replacement, is_draining
from exo_cli.engine.core.protocol.commands import CordonNode, DeleteInstance, MigrateInstance, UncordonNode
from exo_cli.engine.core.reducer import apply_to_copy
from exo_cli.engine.core.scheduler.decider import decide
from exo_cli.engine.core.scheduler.drainer import DRAIN_GRACE_SECONDS, MigrationTracker, find_drain_blockers
from exo_cli.engine.core.scheduler.instances import find_existing_instance
from exo_cli.engine.core.state import Cordon, Failures, State
from exo_cli.engine.core.tasks import TaskStatus
from tests.engine.core.consensus.test_progress import hear
from tests.support.builders import MIB, a_card, a_node, a_record, a_state, a_status, a_task, a_wish, an_instance, at
from tests.support.replica_harness import Node

HERE = an_instance("i", ("a",), keep_alive_seconds=600)
THERE = an_instance("j", ("b",), replaces="i")
MOVE = MigrateInstance(instance_id="i", at=at(0))


def a_cluster(*instances, cordoned=("a",), ends_after_seconds=None, **other) -> State:
    state = a_state(instances=instances, **other)
    state.cordons = {each: Cordon(since=at(0), ends_after_seconds=ends_after_seconds) for each in cordoned}
    return state


def grown(state, command, command_id="c", busy=()) -> State:
    decision = decide(state, command, command_id, busy)
    assert not isinstance(decision, Rejection), decision
    for event in decision:
        state = apply_to_copy(state, a_record(event, state.index + 1))
    return state


# The wish ------------------------------------------------------------------------------------------------------------


def test_a_node_is_cordoned_once_and_stays_so_while_it_is_away():
    state = grown(a_state(), CordonNode(node_id="a"))
    assert decide(state, CordonNode(node_id="a"), "c") == ()
    assert decide(state, CordonNode(node_id="a", ends_after_seconds=5), "c") == (
        NodeCordoned(node_id="a", ends_after_seconds=5),
    )
    state = apply_to_copy(state, a_record(NodeTimedOut(node_id="a"), state.index + 1))
    assert list(state.cordons) == ["a"]
    assert decide(state, UncordonNode(node_id="a"), "c") == (NodeUncordoned(node_id="a"),)
    assert decide(a_state(), UncordonNode(node_id="a"), "c") == ()
    for wish in (CordonNode(node_id="x"), UncordonNode(node_id="x")):
        refused = decide(a_state(), wish, "c")
        assert isinstance(refused, Rejection)
        assert refused.exit_code == ExitCode.NOT_FOUND


def test_states_without_cordons_have_the_hash_that_they_had():
    state = a_state(instances=[HERE])
    before = state.hash()
    cordoned = grown(state, CordonNode(node_id="a"))
    cordoned.index = state.index
    assert cordoned.hash() != before
    again = grown(cordoned, UncordonNode(node_id="a"))
    again.index = state.index
    assert again.hash() == before


# Placement -----------------------------------------------------------------------------------------------------------


def test_nothing_new_comes_to_a_cordoned_node_and_placement_says_why():
    state = a_cluster(cordoned=("b", "c"))
    (placed,) = decide(state, a_wish(), "c")
    assert placed.instance.node_ids == ("a",)
    refused = decide(state, a_wish(min_nodes=2), "c")
    assert "nodes b, c are cordoned" in refused.reason
    refused = decide(state, a_wish(nodes=("b",)), "c")
    assert (refused.reason, refused.hint) == ("node b is cordoned", "exo node uncordon b")
    refused = decide(state, a_wish(a_card(layer_bytes=1000 * MIB)), "c")
    assert "nodes b, c are cordoned" in refused.reason.splitlines()[0]
    told = {(each.strategy, each.n_nodes): each.why_not for each in list_plan_options(state, a_wish())}
    assert told["pipeline", 1] is None
    assert told["pipeline", 2] == "2 nodes are needed, and nodes b, c are cordoned"
    assert ("pipeline", 4) not in told


def test_of_two_that_fit_a_wish_the_one_that_stays_is_meant():
    state = a_cluster(HERE, THERE)
    assert find_existing_instance(state, a_wish()) == THERE
    assert find_existing_instance(a_cluster(HERE), a_wish()) == HERE


# The steps of a move -------------------------------------------------------------------------------------------------


def test_a_replacement_is_placed_as_the_first_one_was():
    state = a_cluster(HERE, runners={"i-0": "Ready"})
    (placed,) = decide(state, MOVE, "c")
    assert isinstance(placed, InstanceCreated)
    new = placed.instance
    assert (new.replaces, new.node_ids, new.keep_alive_seconds, new.context_tokens) == ("i", ("b",), 600, 512)


def test_where_two_nodes_are_gone_for_it_one_will_do():
    state = a_cluster(an_instance("i", ("a", "b")), nodes="ab")
    (placed,) = decide(state, MOVE, "c")
    assert placed.instance.node_ids == ("b",)


@pytest.mark.parametrize(
    ("there", "busy", "tasks", "ends"),
    [
        ("Loading", (), (), False),
        ("Ready", (), (), True),
        ("Ready", {"i"}, (), False),
        ("Ready", (), [a_task("t", "i", TaskStatus.RUNNING)], False),
        ("Ready", {"j"}, [a_task("t", "j", TaskStatus.RUNNING)], True),
    ],
)
def test_it_ends_when_the_other_is_ready_and_nobody_is_answered_by_it(there, busy, tasks, ends):
    state = a_cluster(HERE, THERE, runners={"i-0": "Ready", "j-0": there}, tasks=tasks)
    gone = InstanceDeleted(instance_id="i", reason=DeleteReason.MOVED)
    assert decide(state, MOVE, "c", busy) == ((gone,) if ends else ())


def test_where_there_is_no_room_it_stays_and_says_so():
    card = a_card(layer_bytes=500 * MIB)
    nodes = {"a": a_node("a"), "b": a_node("b", memory_bytes=1024 * MIB)}
    state = a_cluster(an_instance("i", ("a",), card), nodes=nodes, runners={"i-0": "Ready"})
    assert isinstance(decide(state, MOVE, "c"), Rejection)
    (left,) = find_drain_blockers(state, "a")
    assert left.is_permanent
    assert "no room" in left.reason
    assert list(MigrationTracker().due_commands(state, tuple, 0.0, at(0))) == []


def test_after_its_time_it_ends_whoever_is_answered():
    state = a_cluster(HERE, runners={"i-0": "Ready"}, ends_after_seconds=30)
    later = MigrateInstance(instance_id="i", at=at(30))
    assert isinstance(decide(state, MOVE, "c", {"i"})[0], InstanceCreated)
    assert decide(state, later, "c", {"i"}) == (InstanceDeleted(instance_id="i", reason=DeleteReason.EVICTED),)


def test_what_has_failed_for_good_is_in_nobodys_way():
    state = a_cluster(HERE, runners={"i-0": a_status("Failed")})
    state.failures["i"] = Failures(count=5, last_index=0, runner_id="i-0", terminal=True)
    assert find_drain_blockers(state, "a") == []
    assert list(MigrationTracker().due_commands(state, tuple, 0.0, at(0))) == []


@pytest.mark.parametrize(("there", "stays"), [("Loading", ["i"]), ("Ready", ["i", "j"])])
def test_after_all_the_node_is_needed(there, stays):
    """What is not ready elsewhere yet goes; what is, takes the place of the first one all the same."""
    state = a_cluster(HERE, THERE, runners={"i-0": "Ready", "j-0": there})
    state = grown(state, UncordonNode(node_id="a"))
    assert list(state.instances) == stays
    assert is_draining(state, HERE) == (len(stays) == 2)


def test_the_steps_are_due_one_after_another():
    moves, state = MigrationTracker(), a_cluster(HERE, runners={"i-0": "Ready"})

    def due(seconds, busy=()):
        return [each.instance_id for each in moves.due_commands(state, lambda: busy, seconds, at(seconds))]

    assert due(0) == ["i"]
    assert due(1) == [], "it was tried, and nothing has changed"
    state = grown(state, MOVE)
    new = find_replacement(state, "i")
    assert due(2) == []
    state.runners[new.runner_ids[0]] = a_state(runners={"x": "Ready"}).runners["x"]
    assert due(3, {"i"}) == []
    assert due(4) == []
    assert due(4.5, {"i"}) == [], "somebody had not heard of the other one"
    assert due(5) == []
    assert due(5 + DRAIN_GRACE_SECONDS) == ["i"]


# A master ------------------------------------------------------------------------------------------------------------


def test_the_master_moves_it_by_itself_and_so_does_the_next_one():
    state = a_state(nodes=("a", "b"))
    state.voters, state.master = ("a",), "a"
    state.instances = {"i": an_instance("i", ("b",))}
    state.runners = a_state(runners={"i-0": "Ready"}).runners
    node = Node("a", (), state).start()
    for _ in range(4):
        node.tick()
    node.wish(CordonNode(node_id="b"))
    node.tick()
    new = find_replacement(node.replica.state, "i")
    assert new is not None
    assert new.node_ids == ("a",)
    again = Node("a", (), node.replica.state.copy(), life=2).start()
    for _ in range(4):
        again.tick()
    attempt = again.replica.reconciler.local.runners[new.runner_ids[0]].attempt
    for name in ("Idle", "Loading", "Loaded", "WarmingUp", "Ready"):
        again.step(RunnerChanged(new.runner_ids[0], attempt, a_status(name)))
    assert "i" in again.replica.state.instances
    while again.seconds < 10 and "i" in again.replica.state.instances:
        hear(again, "b")
        again.tick()
    assert list(again.replica.state.instances) == [new.instance_id]


def test_who_deletes_an_instance_that_moves_is_obeyed():
    state = grown(a_cluster(HERE, THERE), DeleteInstance(instance_id="i"))
    assert list(state.instances) == ["j"]
    assert not is_draining(state, THERE)
