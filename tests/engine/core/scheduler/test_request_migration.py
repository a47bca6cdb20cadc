"""The request migration policy."""

from dataclasses import replace

import pytest

from exo_cli.engine.core.declaration import PendingReason
from exo_cli.engine.core.events import (
    DeleteReason,
    InstanceCreated,
    InstanceDeleted,
    NodeTimedOut,
    PlacementBlocked,
    PlacementDeleted,
)
from exo_cli.engine.core.instance import Placement
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.runners import RunnerLoading
from exo_cli.engine.core.scheduler.request_migration import (
    MAX_MIGRATIONS,
    MAX_WAIT_SECONDS,
    QUORUM_WAIT_SECONDS,
    SETTLE_SECONDS,
    Abort,
    MigrationPolicy,
    Resume,
    Wait,
)
from tests.support.builders import make_card, make_instance, make_record, make_state

PLACEMENT = Placement(placement_id="i")
SOURCE = make_instance("i", "ab", placement=PLACEMENT)
REPLICAS = make_instance("j", "c"), make_instance("k", "c")
NODE_LOSS = InstanceDeleted(instance_id="i", reason=DeleteReason.NODE_LOST), NodeTimedOut(node_id="b")


def set_ready(state, instance, attempt=1):
    state.runners |= make_state(runners=dict.fromkeys(instance.runner_ids, "Ready"), attempt=attempt).runners


def apply_events(state, *events):
    for event in events:
        apply(state, make_record(event, state.index + 1))


def interrupt(code, *replicas):
    state = make_state(instances=[SOURCE, *replicas])
    for instance in state.instances.values():
        set_ready(state, instance)
    policy = MigrationPolicy(state, SOURCE)
    policy.interrupt(code, 0)
    return state, policy


def test_request_ends_if_the_winner_of_a_partition_deleted_its_placement():
    state, _ = interrupt("node_lost", REPLICAS[0])
    policy = MigrationPolicy(state, make_instance("rescheduled-by-loser", "a", placement=PLACEMENT))
    policy.interrupt("instance_deleted", 0)
    apply_events(state, InstanceDeleted(instance_id="i"))
    assert policy.decide(state, SETTLE_SECONDS, ()) == Abort(
        "instance rescheduled-by-loser was deleted", is_deleted=True
    )


def test_request_follows_its_placement_to_the_replacement():
    state, policy = interrupt("group_lost")
    assert "not responding" in policy.decide(state, 5, {"b"}).reason
    replacement = make_instance("r", "ac", placement=PLACEMENT)
    for event in (*NODE_LOSS, InstanceCreated(instance=replacement)):
        apply_events(state, event)
        assert isinstance(policy.decide(state, 10, ()), Wait)
    set_ready(state, replacement)
    assert (policy.decide(state, 12, ()), policy.cause) == (Resume((replacement,)), "node_lost")


def test_only_an_equivalent_replica_takes_over():
    others = make_instance("e", "c", engine="llamacpp"), make_instance("m", "c", make_card("other"))
    others += (make_instance("a", "c").model_copy(update={"adapter": make_card("tuned")}),)
    state, policy = interrupt("node_lost", *others, make_instance("s", "c", context_tokens=8), REPLICAS[0])
    assert policy.decide(state, 0, ()) == Resume(REPLICAS[:1])


@pytest.mark.parametrize("reason", sorted(set(PendingReason) - {PendingReason.RESCHEDULING}))
def test_blocked_placement_fails_at_once(reason):
    state, policy = interrupt("node_lost")
    apply_events(state, *NODE_LOSS, PlacementBlocked(placement_id="i", reason=reason))
    assert policy.decide(state, 0, ()).is_unplaced


@pytest.mark.parametrize(
    "events",
    [
        [InstanceDeleted(instance_id="i")],
        [*NODE_LOSS, PlacementDeleted(placement_id="i", reason=DeleteReason.REQUESTED)],
    ],
)
def test_user_deletion_ends_the_request_despite_replicas(events):
    state, policy = interrupt("instance_deleted", *REPLICAS)
    assert isinstance(policy.decide(state, 0, ()), Wait)
    apply_events(state, *events)
    assert policy.decide(state, 0, ()).is_deleted


def test_crash_never_spreads_to_the_last_healthy_replica():
    state, policy = interrupt("runner_failed", *REPLICAS)
    assert policy.decide(state, 0, ()) == Resume(REPLICAS)
    state, policy = interrupt("runner_failed", REPLICAS[0])
    assert isinstance(policy.decide(state, SETTLE_SECONDS, ()), Wait)
    set_ready(state, SOURCE, attempt=2)
    assert policy.decide(state, SETTLE_SECONDS, ()) == Resume((SOURCE,))
    policy.start(state, SOURCE)
    policy.interrupt("group_lost", 10)
    assert isinstance(policy.decide(state, 10, ()), Wait), "this may be a node loss"
    assert policy.decide(state, 10 + SETTLE_SECONDS, ()) == Abort("a runner failed twice during this request")


def test_request_that_advances_survives_any_number_of_drops():
    state, policy = interrupt("node_lost")
    for n_tokens in range(1, 3 * MAX_MIGRATIONS):
        policy.start(state, SOURCE)
        policy.interrupt("node_lost", 0, n_tokens)
        assert policy.decide(state, SETTLE_SECONDS, ()) == Resume((SOURCE,))
    for _ in range(MAX_MIGRATIONS):
        policy.start(state, SOURCE)
        policy.interrupt("node_lost", 0, n_tokens)
    assert policy.decide(state, SETTLE_SECONDS, ()) == Abort("the request was interrupted 4 times without progress")


def test_request_waits_for_a_large_model_while_its_load_advances():
    state, policy = interrupt("node_lost")
    runner_id = SOURCE.runner_ids[0]
    for step, n_layers in enumerate([1, 2, 3, 1], start=1):
        status = RunnerLoading(layers_loaded=n_layers, total_layers=48)
        state.runners[runner_id] = replace(state.runners[runner_id], status=status)
        assert isinstance(policy.decide(state, step * (MAX_WAIT_SECONDS - 1), ()), Wait)
    assert isinstance(policy.decide(state, 4 * MAX_WAIT_SECONDS, ()), Abort)


def test_request_waits_for_the_slower_rank_of_an_even_split():
    state, policy = interrupt("node_lost")
    now = 0
    for runner_id, seconds_per_layer in zip(SOURCE.runner_ids, (1, MAX_WAIT_SECONDS - 1), strict=True):
        for n_layers in range(3):
            now += seconds_per_layer
            status = RunnerLoading(layers_loaded=n_layers, total_layers=3)
            state.runners[runner_id] = replace(state.runners[runner_id], status=status)
            assert isinstance(policy.decide(state, now, ()), Wait)
        set_ready(state, SOURCE)


def test_attempts_and_waiting_are_bounded():
    state, policy = interrupt("node_lost")
    assert isinstance(policy.decide(state, MAX_WAIT_SECONDS, {"a"}), Abort)
    assert isinstance(policy.decide(state, QUORUM_WAIT_SECONDS, {"a"}, has_quorum=False), Abort)
    for code in ["not_ready", "node_lost"] * MAX_MIGRATIONS:
        assert policy.decide(state, SETTLE_SECONDS, ()) == Resume((SOURCE,))
        policy.start(state, SOURCE)
        policy.interrupt(code, 0)
    assert isinstance(policy.decide(state, SETTLE_SECONDS, ()), Abort)
