"""The reservations of a node that placement avoids still count for its neighbor on the same host."""

import pytest

from exo_cli.engine.core.consensus.effects import FactsChanged
from exo_cli.engine.store.catalogue import load_catalog
from tests.sim.impairments import set_impairment
from tests.sim.test_placements import Cluster
from tests.sim.workload import Clients, resolve_placement
from tests.support.builders import make_place_command
from tests.support.households import make_pc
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
