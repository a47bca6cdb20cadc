"""Placement by speed in the simulator, over probed links."""

import pytest

from exo_cli.engine.core.consensus.effects import FactsChanged
from exo_cli.engine.core.declaration import Source
from exo_cli.engine.core.instance import TunableOptions, Tuning
from exo_cli.engine.core.models.tensor_split import TensorUnits
from exo_cli.engine.core.protocol.commands import CordonNode, DeleteInstance, ReconfigureInstance, SaveTuning
from exo_cli.engine.core.scheduler.tuning import ABANDONED_SECONDS, list_rivals
from exo_cli.engine.core.topology import NodeSpeed
from tests.sim.links import Links
from tests.sim.test_placements import Cluster
from tests.support.builders import make_card, make_task

pytestmark = pytest.mark.long


def start(*speeds):
    cluster = Cluster(len(speeds))
    Links(cluster.world)
    for node, speed in zip(cluster.nodes, speeds, strict=True):
        measured = NodeSpeed(float16=speed * 10**8, int8=1, int4=1)
        node.facts = node.facts.model_copy(update={"speed": measured, "fast_kernels": True})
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


def test_rollout_keeps_a_split_that_won_on_speed():
    cluster = start(1, 1)
    for context_tokens in (256, 512):
        cluster.place(strategy="auto", source=Source.OWNER, context_tokens=context_tokens)
        cluster.run(30)
        [instance] = cluster.settle()
        assert (instance.strategy, instance.context_tokens) == ("tensor", context_tokens)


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


def begin_trial(n_shards):
    """Move a replica from n1 to n2, or to both, as a trial. n0 is the master, and holds none of it."""
    cluster = start(1, 1, 1)
    cluster.world.tuned_placements.add(cluster.place(nodes=("n1", "n2")))
    state = cluster.nodes[0].replica.state
    [original] = state.instances.values()
    [rival] = [each.instance for each in list_rivals(state, original) if len(each.instance.shards) == n_shards]
    options = TunableOptions(threads=1)
    cluster.submit(
        ReconfigureInstance(instance_id=original.instance_id, options=options, shards=rival.shards, is_trial=True)
    )
    assert (original.node_ids, layouts(cluster.nodes[0])) == (("n1",), [("pipeline", {*rival.node_ids})])
    return cluster, original


def summarize(instance):
    return instance.placement_id, instance.node_ids, instance.threads, instance.placement.before_trial


@pytest.mark.parametrize("n_shards", [1, 2])
@pytest.mark.parametrize("killed", [None, 0, 2], ids=["abandoned", "master lost", "node lost"])
def test_interrupted_trial_returns(n_shards, killed):
    cluster, original = begin_trial(n_shards)
    specs = cluster.nodes[1].replica.state.declarations["good"].specs
    if killed is not None:
        cluster.nodes[killed].kill()
    cluster.run(25 if killed == 2 else ABANDONED_SECONDS + 25)
    assert [summarize(each) for each in cluster.nodes[1].replica.state.instances.values()] == [summarize(original)]
    if killed is not None:
        cluster.nodes[killed].start()
    assert [summarize(each) for each in cluster.settle()] == [summarize(original)]
    assert cluster.nodes[1].replica.state.declarations["good"].specs == specs


def test_trial_lasts_while_it_is_measured_and_stays_once_it_has_won():
    cluster, _ = begin_trial(2)
    [trial] = cluster.nodes[0].replica.state.instances.values()
    for index in range(3):
        cluster.world.nodes[trial.node_ids[0]].open_chat(make_task(f"t-{index}", trial.instance_id))
        cluster.run(ABANDONED_SECONDS / 2)
    cluster.submit(ReconfigureInstance(instance_id=trial.placement_id, options=TunableOptions.of(trial)))
    cluster.run(ABANDONED_SECONDS)
    assert [(each.instance_id, each.placement.is_trial) for each in cluster.settle()] == [(trial.instance_id, False)]


def test_trial_whose_former_node_is_gone_gets_back_only_its_options():
    cluster, original = begin_trial(1)
    cluster.submit(CordonNode(node_id="n1"))
    cluster.submit(ReconfigureInstance(instance_id=original.placement_id))
    assert [summarize(each) for each in cluster.settle()] == [(original.placement_id, ("n2",), None, None)]
