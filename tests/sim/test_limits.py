"""A node that restarts with new limits, or as a client, never loads what they forbid."""

import pytest

from exo_cli.engine.core.scheduler import decider
from tests.sim.test_devices import make_cluster, place
from tests.sim.test_placements import Cluster
from tests.sim.world import InvariantViolationError

pytestmark = pytest.mark.long

CLIENT, TINY_LIMIT = {"is_client": True, "votes": False, "backends": ()}, {"max_memory_bytes": 1}


def restart(cluster, name, options, down_seconds=1):
    node = cluster.world.nodes[name]
    node.kill()
    cluster.run(down_seconds)
    node.facts = node.facts.model_copy(update=options)
    node.start()
    cluster.run(20)
    return node


@pytest.mark.parametrize("options", [CLIENT, TINY_LIMIT])
def test_model_moves_to_another_node(options):
    cluster = Cluster(2)
    placement_id = cluster.place()
    [name] = cluster.nodes[0].replica.state.instances[placement_id].node_ids
    node = restart(cluster, name, options)
    [instance] = cluster.settle()
    assert (instance.placement_id, name in instance.node_ids, node.executor.load_attempts) == (placement_id, False, 0)


@pytest.mark.parametrize(("name", "options", "down_seconds"), [("n0", TINY_LIMIT, 1), ("n1", CLIENT, 15)])
def test_split_model_waits_until_the_limit_is_lifted(name, options, down_seconds):
    cluster = Cluster(2)
    placement_id, before = cluster.place(min_nodes=2), dict(cluster.world.nodes[name].facts)
    node = restart(cluster, name, options, down_seconds)
    assert (list(node.replica.state.pending_placements), node.executor.load_attempts) == ([placement_id], 0)
    restart(cluster, name, before)
    assert [instance.placement_id for instance in cluster.settle()] == [placement_id]


def test_oldest_and_forced_models_stay():
    cluster = Cluster(1)
    oldest, _, forced = cluster.place(), cluster.place(new=True), cluster.place(new=True, force=True)
    [shard] = cluster.nodes[0].replica.state.instances[oldest].shards
    restart(cluster, "n0", {"max_memory_bytes": shard.memory_bytes})
    assert [instance.instance_id for instance in cluster.settle()] == [oldest, forced]


def test_gpu_limit_moves_layers_to_the_ram():
    cluster = make_cluster(12)
    place(cluster, "qwen3-30b-a3b")
    [card] = cluster.nodes[0].facts.devices
    restart(cluster, "n0", {"devices": (card.model_copy(update={"max_memory_bytes": 6 << 30}),)})
    [instance] = cluster.settle()
    assert 0 < instance.shards[0].devices[0].memory_bytes <= 6 << 30


def test_simulation_detects_an_ignored_limit(monkeypatch):
    monkeypatch.setattr(decider, "find_over_limit", lambda *_: ())
    with pytest.raises(InvariantViolationError, match="more than its options allow"):
        test_model_moves_to_another_node(TINY_LIMIT)
