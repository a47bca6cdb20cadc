"""Simulated clusters whose nodes have GPUs or share a host."""

import pytest

from exo_cli.engine.core.consensus.effects import FactsChanged
from exo_cli.engine.core.models.gguf_layout import with_gguf_layout
from exo_cli.engine.core.placement.ledger import Ledger
from exo_cli.engine.core.protocol.commands import CordonNode
from exo_cli.engine.core.scheduler import rescheduler
from exo_cli.engine.core.state import is_serving
from exo_cli.engine.core.topology import LlamaRpcFacts
from tests.sim.test_placements import Cluster
from tests.support.machines import make_card_device, make_machine
from tests.support.real_width_ggufs import read_real_width_model

pytestmark = pytest.mark.long


def equip(node, *devices, ram_gib=64, **overrides):
    machine = make_machine(node.name, ram_gib, *devices, **overrides)
    keys = ("memory_bytes", "host", "devices", "backends", "engines", "llama_rpc")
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
    pools = Ledger(cluster.nodes[0].replica.state)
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


@pytest.mark.parametrize(("fault", "rank"), [("kill", 0), ("kill", 1), ("sleep", 1), ("drain", 1)])
def test_llamacpp_split_outlives_a_rank_and_only_rank0_downloads(fault, rank):
    cluster = Cluster(4)
    for node in cluster.nodes:
        equip(node, ram_gib=18, llama_rpc=LlamaRpcFacts(build="b13520"))
        node.deliver(FactsChanged(node.facts))
    cluster.run(5)
    card = with_gguf_layout(*read_real_width_model("qwen3-32b")).model_copy(update={"model_id": "good"})
    if fault == "kill":  # Only a large transfer is worth waiting for the node's return.
        card = card.model_copy(update={"storage_bytes": 1})
    placement_id = cluster.place(card, engine="llamacpp", context_tokens=8192)
    [before] = cluster.settle()
    assert [node.name for node in cluster.nodes if node.files] == [before.node_ids[0]]
    victim = cluster.world.nodes[before.node_ids[rank]]
    if fault == "drain":
        cluster.submit(CordonNode(node_id=victim.name))
    else:
        victim.kill() if fault == "kill" else victim.freeze(15)
    cluster.run(40)
    state = next(node for node in cluster.nodes if node is not victim).replica.state
    [after] = state.instances.values()
    assert (after.placement_id, len(after.shards), is_serving(state, after)) == (placement_id, 2, True)
    assert (victim.name in after.node_ids, after.is_resumed) == (fault == "sleep",) * 2
