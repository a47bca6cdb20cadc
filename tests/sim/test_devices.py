"""Simulated clusters whose nodes have GPUs or share a host."""

import pytest

from exo_cli.engine.core.consensus.effects import FactsChanged
from exo_cli.engine.core.models.gguf_layout import with_gguf_layout
from exo_cli.engine.core.placement.pools import MemoryPools
from exo_cli.engine.core.scheduler import rescheduler
from tests.sim.test_placements import Cluster
from tests.support.machines import make_card_device, make_machine
from tests.support.real_width_ggufs import read_real_width_model


def equip(node, *devices, host_id=None):
    machine = make_machine(node.name, 64, *devices, host_id=host_id)
    keys = ("memory_bytes", "host", "devices", "backends", "engines")
    node.facts = node.facts.model_copy(update={key: getattr(machine, key) for key in keys})


def make_cluster(*cards_gib, host_id=None):
    cluster = Cluster(len(cards_gib))
    for node, gib in zip(cluster.nodes, cards_gib, strict=True):
        equip(node, make_card_device(gib), host_id=host_id)
        node.deliver(FactsChanged(node.facts))
    cluster.run(5)
    return cluster


def place(cluster, name, **options):
    card = with_gguf_layout(*read_real_width_model(name)).model_copy(update={"model_id": "good", "storage_bytes": 1})
    return cluster.place(card, engine="llamacpp", context_tokens=8192, **options)


def test_nodes_on_one_host_never_reserve_the_same_memory():
    cluster = make_cluster(12, 12, host_id="pc")
    for index, node in enumerate(cluster.nodes):
        place(cluster, "qwen3-30b-a3b", via=index, nodes=(node.name,), new=True)
    first, second = (instance.shards[0] for instance in cluster.settle())
    assert (bool(first.devices), bool(second.devices)) == (True, False)
    pools = MemoryPools(cluster.nodes[0].replica.state)
    assert pools.ram("n0").usable_bytes == pools.ram("n1").usable_bytes


def test_replacement_is_planned_for_its_own_machine():
    cluster = make_cluster(8, 8, 24)
    placement_id = place(cluster, "qwen3-30b-a3b")
    [before] = cluster.settle()
    assert (before.node_ids, before.shards[0].offload.cpu_expert_layers) == (("n2",), ())
    cluster.nodes[2].kill()
    cluster.run(40)
    [after] = cluster.nodes[0].replica.state.instances.values()
    assert after.placement_id == placement_id
    assert after.shards[0].offload.cpu_expert_layers
    assert after.shards[0].devices[0].memory_bytes < 8 << 30


@pytest.mark.parametrize("is_mutated", [False, True])
def test_node_that_restarts_with_another_build_gets_a_new_plan(is_mutated, monkeypatch):
    if is_mutated:
        monkeypatch.setattr(rescheduler, "_has_lost_device", lambda *_: False)
    cluster = make_cluster(12)
    [node], placement_id = cluster.nodes, place(cluster, "qwen3-30b-a3b")
    node.kill()
    equip(node, make_card_device(12, backend="vulkan", llamacpp_name="Vulkan0"))
    node.start()
    [instance] = cluster.settle()
    assert instance.placement_id == placement_id
    assert instance.shards[0].devices[0].llamacpp_name == ("CUDA0" if is_mutated else "Vulkan0")
