"""No memory is overcommitted unasked, by a neighbor on the same host or by an automatic reload."""

import pytest

from exo_cli.engine.core.consensus.effects import FactsChanged
from exo_cli.engine.core.declaration import Source
from exo_cli.engine.store.catalogue import load_catalog
from tests.sim.impairments import set_impairment
from tests.sim.test_placements import Cluster
from tests.sim.workload import Clients, resolve_placement
from tests.support.builders import make_place_command
from tests.support.households import make_mac_in_use, make_pc
from tests.support.reconciling import declared_specs
from tests.support.tiers import sample_first


@pytest.mark.parametrize("fault", sample_first(["throttled", "unreachable"]))
def test_avoided_node_keeps_its_reservations(fault):
    cluster, shared = Cluster(3), make_pc("shared", 32)
    for node, machine in zip(cluster.nodes, (make_pc("laptop", 20), shared, shared), strict=True):
        node.facts = machine.model_copy(update={"name": node.name, "addresses": node.facts.addresses})
        node.deliver(FactsChanged(node.facts))
    cluster.run(5)
    cluster.place(load_catalog()["qwen2.5-32b"].card, nodes=("n1",), context_tokens=4096)
    if fault == "throttled":
        set_impairment(cluster.nodes[1], "cpu_throttled", True)
    else:
        cluster.nodes[1].freeze(8)
    cluster.run(5)

    # The model would fit n2 alone if n1 held nothing.
    command = make_place_command(load_catalog()["qwen3-32b"].card, context_tokens=4096)
    Clients(cluster.world).send(resolve_placement(cluster.nodes[0], command))
    cluster.run(15)

    instances = cluster.nodes[0].replica.state.instances.values()
    assert [len(instance.shards) for instance in instances] == [1, 2]


@pytest.mark.parametrize("down_seconds", sample_first([1, 25]))
def test_consent_to_overcommit_ends_with_a_restart_of_the_node(down_seconds):
    cluster = Cluster(2)
    for node in cluster.nodes:
        node.facts = make_mac_in_use(node.name, "mini-16").model_copy(update={"addresses": node.facts.addresses})
        node.deliver(FactsChanged(node.facts))
    cluster.run(5)
    master, mac = cluster.nodes
    cluster.place(
        load_catalog()["qwen3-8b"].card, nodes=("n1",), context_tokens=4096, overcommit=True, source=Source.OWNER
    )
    assert mac.executor.load_attempts == 1
    mac.kill()
    cluster.run(down_seconds)
    mac.start()
    cluster.run(20)
    state = master.replica.state
    assert (state.instances, state.pending_placements, mac.executor.load_attempts) == ({}, {}, 0)
    assert len(declared_specs(state)) == 1
