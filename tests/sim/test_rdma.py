"""The RDMA launch order in the simulator."""

import pytest

from exo_cli.engine.core.consensus.effects import FactsChanged
from exo_cli.engine.core.state import is_serving
from exo_cli.engine.core.topology import RdmaFacts, RdmaPort
from tests.sim.test_placements import Cluster


@pytest.mark.long
@pytest.mark.parametrize("laptop", [0, 3])
def test_rdma_group_forms_again_after_a_node_sleeps(laptop):
    cluster = Cluster(4)
    for node in cluster.nodes:
        peers = [peer.name for peer in cluster.nodes if peer is not node]
        ports = [RdmaPort(device=f"rdma_{peer}", uuid=node.name + peer, peer_uuid=peer + node.name) for peer in peers]
        node.facts = node.facts.model_copy(update={"rdma": RdmaFacts(os_version="26.2", ports=tuple(ports))})
        node.deliver(FactsChanged(node.facts))
    cluster.run(15)
    first_id = cluster.place(min_nodes=4, transport="rdma")
    cluster.nodes[laptop].freeze(30)
    cluster.run(30)
    [instance] = cluster.settle()
    assert (instance.instance_id, instance.is_resumed) == (first_id, True)
    assert (instance.transport, instance.strategy, len(instance.shards)) == ("rdma", "tensor", 4)
    assert is_serving(cluster.nodes[0].replica.state, instance)
