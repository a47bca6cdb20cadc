"""Two nodes without a spare: dropouts, restarts, partitions, reinstalls and shrinking memory."""

from itertools import product

import pytest

from exo_cli.engine.core.consensus.effects import FactsChanged
from exo_cli.engine.core.desired_state import PAUSE_SECONDS
from exo_cli.engine.core.events import NodeTimedOut
from exo_cli.engine.core.protocol.commands import CordonNode, DeleteInstance, ReportNodeLost
from exo_cli.engine.core.protocol.instance_json import instance_item
from exo_cli.engine.core.tasks import TaskStatus
from tests.sim.chats import SimChat
from tests.sim.invariants import check_logs_converged
from tests.sim.node import SimNode
from tests.sim.test_placements import Cluster
from tests.support.builders import MIB, make_card, make_place_command

pytestmark = pytest.mark.long


def start_split(**options):
    cluster = Cluster(2)
    instance_id = cluster.place(**{"nodes": ("n0", "n1"), "min_nodes": 2} | options)
    cluster.run(3)
    return cluster, cluster.nodes[0].replica.state.instances[instance_id]


def cut(cluster):
    cluster.world.partitions |= {("n0", "n1"), ("n1", "n0")}


def count_loads(cluster):
    return [node.executor.load_attempts for node in cluster.nodes]


def set_memory(node, size_bytes):
    node.facts = node.facts.model_copy(update={"model_memory_bytes": size_bytes})
    node.deliver(FactsChanged(node.facts))


@pytest.mark.parametrize(
    "case",
    [*product((15, 60), (0, 1), (0, 1))],
)
def test_dropout_ends_with_the_answer_and_no_reload(case):
    seconds, rank0, client = case
    cluster, instance = start_split(nodes=(f"n{rank0}", f"n{1 - rank0}"))
    chat = SimChat(cluster.nodes[client], "t", instance)
    cut(cluster)
    cluster.run(seconds)
    assert "paused for up to 120 s" in chat.waiting_for
    [resumed] = cluster.settle()
    assert (resumed.instance_id, chat.outcome, count_loads(cluster)) == (
        instance.instance_id,
        TaskStatus.COMPLETE,
        [1, 1],
    )


@pytest.mark.parametrize("seconds", [1, 20])
def test_survivor_keeps_its_weights_while_the_other_node_restarts(seconds):
    cluster, _ = start_split()
    stopping = cluster.nodes[1]
    stopping.deliver(FactsChanged(stopping.facts.model_copy(update={"is_stopping": True})))
    cluster.run(0.5)
    stopping.kill()
    cluster.run(seconds)
    stopping.start()
    cluster.settle()
    assert cluster.nodes[0].executor.load_attempts == 1
    losses = [event.reason for event in check_logs_converged(cluster.world) if isinstance(event, NodeTimedOut)]
    assert losses == ["stopped"] * (seconds > 10)


def test_new_address_restarts_the_ring_without_a_reload():
    cluster, _ = start_split()
    cluster.nodes[1].change_address("moved:7101")
    cluster.settle()
    assert count_loads(cluster) == [1, 1]


@pytest.mark.parametrize("ending", ["timeout", "delete", "memory", "no-reschedule"])
def test_pause_ends_and_frees_the_memory(ending):
    cluster, instance = start_split(reschedule=ending != "no-reschedule")
    survivor = cluster.nodes[0]
    cluster.nodes[1].kill()
    chat = SimChat(survivor, "t", instance)
    cluster.run(15)
    assert bool(chat.waiting_for) == bool(survivor.executor.processes) == (ending != "no-reschedule")
    if ending == "timeout":
        cluster.run(PAUSE_SECONDS)
    elif ending == "delete":
        cluster.submit(DeleteInstance(instance_id=instance.instance_id))
    elif ending == "memory":
        cluster.place("other", context_tokens=256)
        assert instance.runner_ids[0] in survivor.executor.processes
        cluster.place(make_card("big", layer_bytes=400 * MIB), force=True)
    assert instance.runner_ids[0] not in survivor.executor.processes
    assert bool(chat.waiting_for) == (ending == "memory")


def test_model_loads_again_after_an_absence_that_outlasts_the_pause():
    cluster, instance = start_split()
    cut(cluster)
    cluster.run(PAUSE_SECONDS + 20)
    [restored] = cluster.settle()
    assert (restored.placement_id, count_loads(cluster)) == (instance.placement_id, [2, 2])


@pytest.mark.parametrize("host", [0, 1])
def test_instance_that_served_through_a_partition_is_kept(host):
    cluster = Cluster(2)
    instance_id = cluster.place(nodes=(f"n{host}", f"n{1 - host}"))
    [process] = cluster.nodes[host].executor.processes.values()
    cluster.isolate("n0")
    assert cluster.nodes[1 - host].executor.processes
    assert [instance.instance_id for instance in cluster.settle()] == [instance_id]
    assert [*cluster.nodes[host].executor.processes.values()] == [process]


@pytest.mark.parametrize("meanwhile", ["nothing", "placed again", "host dies"])
def test_no_reschedule_instance_outlives_a_cut_off_master(meanwhile):
    cluster = Cluster(2)
    master, host = cluster.nodes
    expected = [cluster.place(nodes=("n1",), reschedule=False)]
    cluster.isolate("n0")
    assert not master.replica.state.instances
    if meanwhile == "placed again":
        expected = [cluster.place()]
    elif meanwhile == "host dies":
        cluster.world.partitions.clear()
        deadline = cluster.world.now + 20
        while not master.replica.state.pending_placements:
            assert cluster.world.now < deadline
            cluster.run(0.005)
        host.kill()
        cluster.run(20)
        host.start()
        expected = []
    assert [instance.instance_id for instance in cluster.settle()] == expected
    assert (host.executor.load_attempts <= 1, master.replica.state.pending_placements) == (True, {})


def test_master_that_boots_before_its_network_yields_to_the_survivor():
    cluster = Cluster(2)
    former, survivor = cluster.nodes
    former.kill()
    cluster.run(25)
    instance_id = cluster.place(via=1)
    cut(cluster)
    former.start()
    cluster.run(3)
    assert former.replica.is_master
    assert [instance.instance_id for instance in cluster.settle()] == [instance_id]
    assert survivor.replica.is_master


def test_model_stays_where_it_moved_while_its_host_slept():
    cluster = Cluster(2)
    cluster.place(nodes=("n1", "n0"))
    cluster.nodes[1].sleep(25)
    cluster.run(25)
    assert [instance.node_ids for instance in cluster.settle()] == [("n0",)]


@pytest.mark.parametrize("explicit", ["never", "at first", "later"])
def test_only_a_default_context_is_shortened(explicit):
    card = make_card("good", context_length=8192)
    cluster, instance = start_split(
        model=card, layers=(card.n_layers - 1, 1), context_tokens=8192 if explicit == "at first" else None
    )
    if explicit == "later":
        assert cluster.place(card, context_tokens=8192) == instance.instance_id
    node = cluster.nodes[1]
    node.kill()
    cluster.run(15)
    set_memory(node, instance.shards[1].memory_bytes + node.facts.memory_bytes // 32 - 1)
    node.start()
    cluster.run(15)
    state = node.replica.state
    if explicit == "never":
        [item] = (instance_item(state, each) for each in state.instances.values())
        assert (item["status"], item["context_tokens"], item["shortened_from_tokens"]) == ("ready", 7680, 8192)
    else:
        assert instance_item(state, instance)["progress"].startswith("needs 1 B more memory")


@pytest.mark.parametrize(("layers", "seconds"), [(None, 15), ((3, 5), 1)])
def test_placement_follows_a_reinstalled_host(layers, seconds):
    cluster, instance = start_split(model=make_card("good", n_layers=8), layers=layers)
    world, old = cluster.world, cluster.world.nodes.pop("n1")
    old.kill()
    cluster.run(seconds)
    new = world.nodes["n2"] = SimNode(world, "n2", ("n0:7101",))
    new.facts = new.facts.model_copy(update={"name": old.facts.name})
    new.start()
    cluster.run(15)
    again = make_place_command(instance.model_card, nodes=("n0", "n2"), min_nodes=2, layers=layers)
    cluster.submit(again)
    [moved] = cluster.settle()
    assert (moved.placement_id, moved.node_ids) == (instance.placement_id, ("n0", "n2"))


@pytest.mark.parametrize(("away_seconds", "is_kept"), [(30, True), (140, False)])
def test_model_that_may_not_move_waits_for_a_restart(away_seconds, is_kept):
    cluster = Cluster(2)
    cluster.place(reschedule=False)
    [instance] = cluster.nodes[0].replica.state.instances.values()
    node = cluster.world.nodes[instance.node_ids[0]]
    node.deliver(FactsChanged(node.facts.model_copy(update={"is_stopping": True, "is_restarting": True})))
    cluster.run(1)
    node.kill()
    cluster.run(away_seconds)
    node.start()
    assert [each.shards for each in cluster.settle()] == [instance.shards] * is_kept


def test_retirement_ends_a_pause_and_a_cordon():
    cluster, instance = start_split()
    master = cluster.nodes[0].replica
    cluster.nodes[1].kill()
    cluster.run(15)
    assert master.state.pending_placements[instance.placement_id].is_paused
    cluster.submit(ReportNodeLost(node_id="n1", reason="retired"))
    assert not master.state.pending_placements[instance.placement_id].holds_requests
    cluster.nodes[1].start()
    cluster.run(10)
    cluster.submit(CordonNode(node_id="n1"))
    cluster.nodes[1].kill()
    cluster.submit(ReportNodeLost(node_id="n1", reason="left"))
    assert master.state.cordons == {}
