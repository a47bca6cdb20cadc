"""What a pause holds on to, and when it gives way: processes, memory, context length and waiting requests."""

from exo_cli.engine.core.declaration import PendingReason
from exo_cli.engine.core.events import DeleteReason, NodeTimedOut, PlacementBlocked
from exo_cli.engine.core.instance import Placement
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.placement.ledger import headroom_bytes
from exo_cli.engine.core.placement.memory import shard_bytes
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.scheduler.marks import Need
from exo_cli.engine.core.scheduler.pause import fits_again, pause_events
from exo_cli.engine.core.scheduler.planner import LocalRunner
from exo_cli.engine.core.scheduler.request_migration import Abort, MigrationPolicy, Wait
from exo_cli.engine.core.state import Node
from tests.support.builders import make_card, make_instance, make_node_facts, make_record, make_state, make_status
from tests.support.reconciling import step

CARD = make_card(context_length=8192)
PLACEMENT = Placement(placement_id="i", default_context_tokens=8192)
SPLIT = make_instance("i", "ab", CARD, placement=PLACEMENT, context_tokens=8192)
READY = dict.fromkeys(SPLIT.runner_ids, "Ready")


def apply_events(state, *events):
    for event in events:
        apply(state, make_record(event, state.index + 1))


def make_paused_state():
    state = make_state(nodes="ab", instances=[SPLIT], runners=READY)
    apply_events(state, *pause_events(state, SPLIT, DeleteReason.NODE_LOST))
    return state


def make_ready_runner(instance):
    return LocalRunner("i-0", instance, attempt=1, status=make_status("Ready"))


def set_usable_memory(state, node_id, size_bytes):
    budget_bytes = size_bytes + headroom_bytes(make_node_facts())
    state.nodes[node_id] = Node(facts=make_node_facts(node_id, model_memory_bytes=budget_bytes), incarnation=1)


def test_only_a_process_with_the_paused_shards_stays_loaded():
    state = make_paused_state()
    other_layout = make_instance("i", "abc", CARD, placement=PLACEMENT)
    assert make_ready_runner(SPLIT).is_paused(state)
    assert not make_ready_runner(other_layout).is_paused(state)


def test_process_is_not_resumed_once_the_log_has_another_attempt():
    resumed = copy_with(SPLIT, {"is_resumed": True})
    runner = make_ready_runner(SPLIT)
    assert runner.is_resumed(make_state(instances=[resumed], runners=READY, attempt=1))
    assert not runner.is_resumed(make_state(instances=[resumed], runners=READY, attempt=2))


def test_instance_needs_free_memory_to_resume_on_a_node_that_was_given_to_another():
    state = make_paused_state()
    pending, needed_bytes = state.pending_placements["i"], shard_bytes(SPLIT, SPLIT.shards[0])
    set_usable_memory(state, "a", 0)
    assert fits_again(state, pending), "the paused process still holds its memory"

    other = state.instances["j"] = make_instance("j", "a")
    other_bytes = shard_bytes(other, other.shards[0])
    set_usable_memory(state, "a", other_bytes + needed_bytes - 1)
    assert not fits_again(state, pending)
    set_usable_memory(state, "a", other_bytes + needed_bytes)
    assert fits_again(state, pending)


def test_context_is_shortened_only_when_the_pause_is_over():
    state = make_paused_state()
    apply_events(state, NodeTimedOut(node_id="b"))
    unsplit = make_instance("r", "a", CARD, context_tokens=6144)
    set_usable_memory(state, "a", shard_bytes(unsplit, unsplit.shards[0]))

    apply_events(state, *step(state, Need.INSTANCE, "i", allow_download=True))
    pending = state.pending_placements["i"]
    assert (pending.is_paused, pending.reason) == (True, PendingReason.INSUFFICIENT_MEMORY)

    apply_events(state, *step(state, Need.INSTANCE, "i", allow_download=True, is_pause_over=True))
    [replacement] = state.instances.values()
    assert (replacement.node_ids, replacement.context_tokens) == (("a",), 6144)


def test_request_waits_for_a_pause_only_until_its_own_timeout():
    state = make_paused_state()
    blocked = PlacementBlocked(placement_id="i", reason=PendingReason.INSUFFICIENT_NODES, missing_bytes=0)
    apply_events(state, NodeTimedOut(node_id="b"), blocked)
    policy = MigrationPolicy(state, SPLIT, timeout_seconds=20)
    policy.interrupt("node_lost", 100)
    assert isinstance(policy.decide(state, 119, ()), Wait)
    assert isinstance(policy.decide(state, 120, ()), Abort)
