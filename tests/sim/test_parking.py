"""A lone node that starts on demand or by hand, stops or is killed, and is made to last, in any order."""

from random import Random

import pytest

from exo_cli.engine.core.consensus.effects import FactsChanged
from exo_cli.engine.core.scheduler.cluster_file import format_cluster_file
from tests.sim.test_placements import Cluster

pytestmark = pytest.mark.long


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.sweep(3)
def test_only_a_lasting_node_loads_the_owners_models_unasked(seed):
    rng, cluster = Random(seed), Cluster(1)
    [node] = cluster.nodes
    cluster.place("mine", source="owner", context_tokens=256)
    exported = format_cluster_file(node.replica.state, {})
    requested = set()

    def report(**facts):
        node.deliver(FactsChanged(node.facts.model_copy(update=facts)))
        cluster.run(3)

    for _ in range(6):
        was_on_demand, is_on_demand = node.facts.is_on_demand, rng.random() < 0.6
        if rng.random() < 0.5:
            report(is_stopping=True)
        node.kill()
        node.facts = node.facts.model_copy(update={"is_on_demand": is_on_demand})
        node.start()
        cluster.run(10)
        if was_on_demand or is_on_demand:
            requested.clear()
        if rng.random() < 0.5:
            cluster.place("theirs")
            requested.add("theirs")
        if is_on_demand and rng.random() < 0.4:
            node.facts = node.facts.model_copy(update={"is_on_demand": False})
            report()
        loaded = {instance.model_card.model_id for instance in cluster.settle()}
        assert loaded == requested | (set() if node.facts.is_on_demand else {"mine"})
        assert format_cluster_file(node.replica.state, {}) == exported
