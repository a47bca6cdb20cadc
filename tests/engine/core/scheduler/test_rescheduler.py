"""The life of a placement: node loss, rescheduling, drains, expiry, deletion and failure counts."""

import pytest

from exo_cli.engine.core.declaration import Source
from exo_cli.engine.core.desired_state import DOWNLOAD_GRACE_SECONDS, placement_status
from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.events import DeleteReason, RunnerStatusUpdated, TopologyEdgeCreated
from exo_cli.engine.core.protocol import commands
from exo_cli.engine.core.protocol.instance_json import instance_items
from exo_cli.engine.core.reducer import FAILURES_MAX, apply
from exo_cli.engine.core.scheduler.decider import decide
from exo_cli.engine.core.scheduler.partition_merge import diff_placements
from exo_cli.engine.core.scheduler.reconciler import run_pass
from exo_cli.engine.core.scheduler.timers import Timers
from exo_cli.engine.core.state import MAX_ENDED_PLACEMENTS, load
from exo_cli.engine.core.tasks import TaskStatus
from exo_cli.engine.core.topology import Edge
from tests.support.builders import (
    MIB,
    make_card,
    make_download,
    make_node_facts,
    make_place_command,
    make_record,
    make_state,
    make_status,
    make_task,
    wall_time,
)

LARGE = make_card(n_layers=8, layer_bytes=600 * MIB)
NEEDS_TWO_NODES = make_card(n_layers=8, layer_bytes=1200 * MIB)


class Master:
    def __init__(self, nodes="abc"):
        self.state, self.timers = make_state(nodes=nodes), Timers()

    def append(self, *events):
        for event in events:
            apply(self.state, make_record(event, self.state.index + 1))
        assert load(self.state.dump()) == self.state

    def submit(self, command):
        events = decide(self.state, command, f"x{self.state.index}")
        assert not isinstance(events, Rejection), events
        self.append(*events)
        return events

    def place(self, card=None, **options):
        return self.submit(make_place_command(card, **{"reschedule": True} | options))[-1].instance

    def tick(self, now=0.0):
        self.timers.begin_pass(self.state, now, wall_time(now), [*self.state.instances])
        for events in run_pass(self.state, self.timers, lambda _node_id: True):
            self.append(*events)

    def lose(self, node_id):
        self.submit(commands.ReportNodeLost(node_id=node_id))
        self.tick()

    def join(self, node_id):
        self.submit(commands.ReportNode(node_id=node_id, incarnation=2, facts=make_node_facts(node_id)))
        self.tick()

    def drain(self, node_id):
        self.submit(commands.CordonNode(node_id=node_id))
        self.tick()

    def report(self, status, ranks=(0, 1), **fields):
        for rank in ranks:
            self.append(
                RunnerStatusUpdated(
                    runner_id=self.instance.runner_ids[rank], runner_status=make_status(status, **fields)
                )
            )

    @property
    def instance(self):
        [instance] = self.state.instances.values()
        return instance

    @property
    def pending_reason(self):
        [item] = instance_items(self.state)
        return item["pending_reason"]


@pytest.mark.parametrize("strategy", ["pipeline", "tensor"])
def test_replacement_keeps_every_option(strategy):
    master = Master()
    lost = master.place(min_nodes=2, strategy=strategy, context_tokens=333, keep_alive_seconds=90, kv_bits=8)
    master.lose("b")
    layout = {"instance_id", "shards", "placement"}
    assert master.instance.model_dump(exclude=layout) == lost.model_dump(exclude=layout)
    assert master.instance.node_ids == ("a", "c")
    assert placement_status(master.state, lost.instance_id).instance == master.instance


@pytest.mark.parametrize(
    ("nodes", "card", "options", "reason"),
    [
        ("ab", None, {"min_nodes": 2}, "insufficient_nodes"),
        ("abc", None, {"nodes": ["b"]}, "insufficient_nodes"),
        ("abc", LARGE, {"nodes": ["b", "a"], "layers": [1, 7]}, "insufficient_nodes"),
        ("ab", NEEDS_TWO_NODES, {}, "insufficient_memory"),
        ("ab", make_card(n_layers=8, layer_bytes=3000 * MIB), {"force": True}, "insufficient_memory"),
        ("abc", NEEDS_TWO_NODES, {}, "download_deferred"),
    ],
)
def test_pending_placement_returns_with_its_node(nodes, card, options, reason):
    master = Master(nodes)
    lost = master.place(card, **options)
    master.lose("b")
    assert master.pending_reason == reason
    index = master.state.index
    master.tick(60)
    master.submit(make_place_command(card, reschedule=True))
    assert master.state.index == index, "neither waiting nor placing it again writes a record"
    master.join("b")
    assert [(s.node_id, s.layers) for s in master.instance.shards] == [(s.node_id, s.layers) for s in lost.shards]


def test_node_with_the_files_is_preferred_over_an_earlier_candidate():
    master = Master()
    master.place(LARGE, nodes=["a", "b", "c"])
    master.submit(commands.ReportDownload(progress=make_download("c")))
    master.lose("a")
    assert master.instance.node_ids == ("c",)


def make_master_with_links(nodes):
    master = Master(nodes="")
    for node_id in nodes:
        master.submit(commands.ReportNode(node_id=node_id, incarnation=1, facts=make_node_facts(node_id)))
    return master


def break_link(master, source, sink):
    master.append(TopologyEdgeCreated(edge=Edge(source=source, sink=sink, address=f"{sink}:7101", is_broken=True)))


@pytest.mark.parametrize(
    ("source", "sink", "is_used"), [(1, 2, True), (3, 0, True), (0, 2, True), (1, 3, False), (2, 1, False)]
)
def test_split_moves_only_if_it_uses_the_broken_link(source, sink, is_used):
    master = make_master_with_links("abcde")
    instance = master.place(make_card(n_layers=8), min_nodes=4)
    break_link(master, instance.node_ids[source], instance.node_ids[sink])
    master.tick()
    [current] = master.state.instances.values()
    assert (current != instance) == is_used


def test_time_on_a_broken_link_does_not_expire_a_pending_placement():
    master = make_master_with_links("abc")
    instance = master.place(LARGE, min_nodes=2, keep_alive_seconds=300)
    break_link(master, *instance.node_ids)
    master.tick(0)
    master.submit(commands.ReportNodeLost(node_id=instance.node_ids[1]))
    master.tick(400)
    assert list(master.state.pending_placements) == [instance.placement_id]


@pytest.mark.parametrize("reschedule", [True, False])
def test_broken_link_moves_a_large_split_after_the_grace_period(reschedule):
    master = make_master_with_links("abc")
    instance = master.place(LARGE, min_nodes=2, reschedule=reschedule)
    source, sink = instance.node_ids
    break_link(master, source, sink)
    master.tick(0)
    master.tick(DOWNLOAD_GRACE_SECONDS - 1)
    assert list(master.state.instances) == [instance.instance_id]
    master.tick(DOWNLOAD_GRACE_SECONDS)
    [current] = master.state.instances.values()
    assert current.placement_id == instance.placement_id
    assert ({source, sink} != set(current.node_ids)) == reschedule


@pytest.mark.parametrize("by_user", [False, True])
def test_large_download_starts_after_the_grace_period_or_a_restart(by_user):
    master = Master()
    lost = master.place(LARGE)
    master.lose("a")
    master.tick(DOWNLOAD_GRACE_SECONDS - 1)
    assert master.pending_reason == "download_deferred"
    if by_user:
        master.submit(commands.RestartInstance(instance_id=lost.instance_id))
    else:
        master.tick(DOWNLOAD_GRACE_SECONDS)
    assert master.instance.node_ids == ("b",)


@pytest.mark.parametrize(("kind", "node_id"), [("Failed", "a"), ("Ongoing", "a"), ("Completed", "b")])
def test_unfinished_download_is_abandoned_when_the_original_node_returns(kind, node_id):
    master = Master()
    lost = master.place(LARGE)
    master.lose("a")
    master.tick(DOWNLOAD_GRACE_SECONDS)
    master.submit(commands.ReportDownload(progress=make_download("b", kind=kind, total_bytes=LARGE.storage_bytes)))
    master.join("a")
    assert (master.instance.node_ids, master.instance.placement_id) == ((node_id,), lost.instance_id)


def test_each_replica_is_rescheduled_without_overcommitting():
    master = Master()
    for _ in range(2):
        master.place(LARGE, new=True)
    master.lose("a")
    master.lose("b")
    master.tick(DOWNLOAD_GRACE_SECONDS)
    assert [item["pending_reason"] for item in instance_items(master.state)] == [None, "insufficient_memory"]


@pytest.mark.parametrize(
    ("options", "reason"),
    [({"reschedule": False}, "node_lost"), ({"keep_alive_seconds": 30}, "idle"), ({}, "requested")],
)
def test_ended_placement_does_not_return(options, reason):
    master = Master("ab")
    lost = master.place(min_nodes=2, **options)
    master.lose("b")
    master.tick(30)
    if reason == "requested":
        master.submit(commands.DeleteInstance(instance_id=lost.instance_id))
    master.join("b")
    assert (instance_items(master.state), placement_status(master.state, lost.instance_id).ended) == ([], reason)


def test_fixed_replica_of_the_owner_waits_for_its_own_machine():
    master = Master("ab")
    lost = master.place(nodes=["b", "a"], reschedule=False, source=Source.OWNER)
    master.lose("b")
    master.tick(DOWNLOAD_GRACE_SECONDS)
    assert (master.pending_reason, master.state.declarations["tiny"].n_replicas) == ("insufficient_nodes", 1)
    master.join("b")
    assert (master.instance.node_ids, master.instance.placement_id) == (("b",), lost.placement_id)


def test_eviction_ends_a_placement():
    master = Master("a")
    evicted = master.place(LARGE)
    master.report("Ready", [0])
    master.place(LARGE, new=True, evict=True)
    assert placement_status(master.state, evicted.instance_id).ended == "evicted"


def test_rescheduling_evicts_nothing():
    master = Master("ab")
    idle = master.place(LARGE, nodes=["b"], keep_alive_seconds=10 * DOWNLOAD_GRACE_SECONDS)
    master.report("Ready", [0])
    master.place(LARGE, new=True, evict=True)
    master.lose("a")
    master.tick(DOWNLOAD_GRACE_SECONDS)
    assert master.instance.instance_id == idle.instance_id
    assert [item["pending_reason"] for item in instance_items(master.state)] == [None, "insufficient_memory"]


def test_node_loss_during_a_drain_adds_no_instance_and_unpins_the_drained_node():
    master = Master()
    master.place(nodes=["a"])
    master.drain("a")
    master.lose("a")
    assert master.pending_reason is None
    master.lose("b")
    master.join("b")
    assert master.instance.node_ids == ("b",)


def test_delete_during_a_drain_includes_the_replacement():
    master = Master()
    original = master.place()
    master.drain("a")
    master.submit(commands.DeleteInstance(instance_id=original.instance_id))
    assert instance_items(master.state) == []


def test_placement_older_than_the_tombstones_is_not_restored():
    stale, current = Master(), Master()
    stale.place()
    current.state.ended_placements = {f"i{n}": DeleteReason.REQUESTED for n in range(MAX_ENDED_PLACEMENTS)}
    assert diff_placements(stale.state, current.state) is None


def test_new_placement_does_not_inherit_a_download_failure():
    master = Master("a")
    master.submit(commands.ReportDownload(progress=make_download("a", kind="Failed", permanent=True)))
    master.place()
    assert instance_items(master.state)[0]["error"] is None


def test_crash_counts_even_if_a_sibling_reports_a_network_error_first():
    master = Master()
    instance = master.place(min_nodes=2)
    for _ in range(FAILURES_MAX):
        master.report("Ready")
        master.report("Failed", [0], is_network_error=True)
        master.report("Failed", [1], error_message="out of memory")
    failures = master.state.failures[instance.instance_id]
    assert (failures.count, failures.terminal, failures.last_error) == (FAILURES_MAX, True, "out of memory")


@pytest.mark.parametrize(("status", "is_reset"), [(TaskStatus.COMPLETE, True), (TaskStatus.FAILED, False)])
def test_completed_request_resets_the_failure_count(status, is_reset):
    master = Master()
    instance = master.place(min_nodes=2)
    master.report("Failed")
    master.report("Ready")
    master.submit(commands.ReportTask(task=make_task("t", instance.instance_id, status)))
    assert (not master.state.failures) == is_reset
