"""Placement by speed in the simulator, over probed links."""

import pytest

from exo_cli.engine.core.consensus.effects import FactsChanged
from exo_cli.engine.core.instance import TunableOptions, Tuning
from exo_cli.engine.core.models.tensor_split import TensorUnits
from exo_cli.engine.core.protocol.commands import CordonNode, DeleteInstance, ReconfigureInstance, SaveTuning
from exo_cli.engine.core.topology import NodeSpeed
from tests.sim.links import Links
from tests.sim.test_placements import Cluster
from tests.support.builders import make_card, make_task

pytestmark = pytest.mark.long


def start(*speeds):
    cluster = Cluster(len(speeds))
    Links(cluster.world)
    for node, speed in zip(cluster.nodes, speeds, strict=True):
        node.facts = node.facts.model_copy(update={"speed": NodeSpeed(float16=speed * 10**8, int8=1, int4=1)})
        node.deliver(FactsChanged(node.facts))
    cluster.run(15)
    return cluster


def layouts(node):
    return [(instance.strategy, set(instance.node_ids)) for instance in node.replica.state.instances.values()]


@pytest.mark.parametrize("laptop", [0, 1])
def test_auto_placement_changes_strategy_after_a_node_loss(laptop):
    cluster = start(1, 1)
    placement_id, desktop = cluster.place(strategy="auto"), cluster.nodes[1 - laptop]
    assert layouts(desktop) == [("tensor", {"n0", "n1"})]
    cluster.nodes[laptop].freeze(30)
    cluster.run(29)
    assert layouts(desktop) == [("pipeline", {desktop.name})]
    assert [instance.placement_id for instance in cluster.settle()] == [placement_id]


@pytest.mark.parametrize(("blocked", "expected"), [(set(), {"n1", "n2"}), ({("n2", "n1")}, {"n0", "n2"})])
def test_auto_avoids_a_one_way_link(blocked, expected):
    cluster = start(1, 3, 5)
    cluster.world.partitions |= blocked
    cluster.run(40)
    cluster.place(strategy="auto", min_nodes=2)
    assert [set(instance.node_ids) for instance in cluster.settle()] == [expected]


def test_split_by_speed_survives_a_link_outage():
    cluster = start(1, 1, 3)
    cluster.place(nodes=("n1", "n2"), min_nodes=2)
    cluster.world.partitions.add(("n2", "n1"))
    cluster.run(40)
    [instance] = cluster.settle()
    assert [len(shard.layers) for shard in instance.shards] == [3, 9]


def test_tensor_shares_and_encryption_survive_a_node_loss():
    cluster, units = start(1, 3, 3), TensorUnits(attention=4, recurrent=0, mlp=8)
    card = make_card("good").model_copy(update={"tensor_sizes": (2, 3, 4), "tensor_units": units})
    cluster.place(card, strategy="tensor", nodes=("n0", "n1", "n2"))
    [instance] = cluster.settle()
    assert (instance.node_ids, instance.shares, instance.prefers_tls) == (("n0", "n1"), (1, 3), True)
    cluster.nodes[1].kill()
    cluster.run(25)
    [instance] = cluster.nodes[0].replica.state.instances.values()
    assert (instance.node_ids, instance.shares, instance.prefers_tls) == (("n0", "n2"), (1, 3), True)


def test_auto_placement_stays_automatic_after_a_drain():
    cluster = start(1, 1, 1)
    cluster.place(strategy="auto", nodes=("n1", "n2"))
    cluster.submit(CordonNode(node_id="n2"))
    cluster.run(15)
    assert layouts(cluster.nodes[0]) == [("tensor", {"n0", "n1"})]
    cluster.nodes[1].kill()
    cluster.run(25)
    assert layouts(cluster.nodes[0]) == [("pipeline", {"n0"})]


def test_observed_speeds_decide_a_placement_after_the_master_restarts():
    cluster = start(1, 1)
    cluster.nodes[0].token_seconds = 3 * cluster.nodes[1].token_seconds
    for node in cluster.nodes:
        instance_id = cluster.place(nodes=(node.name,))
        for index in range(3):
            node.open_chat(make_task(f"{node.name}-{index}", instance_id))
            cluster.run(10)
        cluster.submit(DeleteInstance(instance_id=instance_id))
    cluster.nodes[0].kill()
    cluster.nodes[0].start()
    cluster.run(15)
    cluster.place()
    assert [instance.node_ids for instance in cluster.settle()] == [("n1",)]


@pytest.mark.parametrize("used", [0, 1])
def test_node_keeps_its_standing_after_serving_alone(used):
    def place_and_delete(**options):
        cluster.place(**options)
        [instance] = cluster.settle()
        cluster.submit(DeleteInstance(instance_id=instance.instance_id))
        cluster.run(10)
        return {shard.node_id: len(shard.layers) for shard in instance.shards}

    cluster = start(1, 1)
    fresh = place_and_delete(min_nodes=2), place_and_delete()
    node = cluster.nodes[used]
    instance_id = cluster.place(nodes=(node.name,))
    for index in range(3):
        node.open_chat(make_task(f"t-{index}", instance_id))
        cluster.run(10)
    cluster.submit(DeleteInstance(instance_id=instance_id))
    cluster.run(10)
    [observed] = node.replica.state.speeds
    assert observed.decode_slowdown < 0.5
    assert (place_and_delete(min_nodes=2), place_and_delete()) == fresh


def test_tuned_options_survive_a_node_loss():
    cluster, options = start(1, 1, 1), TunableOptions(threads=1)
    placement_id = cluster.place()
    [instance] = cluster.nodes[0].replica.state.instances.values()
    cluster.world.tuned_placements.add(placement_id)
    cluster.submit(ReconfigureInstance(instance_id=placement_id, options=options), via=1)
    tuning = Tuning(model_id="good", engine=instance.engine, node_ids=instance.node_ids, options=options)
    cluster.submit(SaveTuning(tuning=tuning), via=1)
    cluster.nodes[0].kill()
    cluster.run(25)
    cluster.nodes[0].start()
    assert [(each.placement_id, each.threads) for each in cluster.settle()] == [(placement_id, 1)]
    assert cluster.nodes[0].replica.state.tunings == (tuning,)
