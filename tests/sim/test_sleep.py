"""A master that sleeps, and whose network returns some time after it wakes."""

import pytest

from tests.sim.test_placements import Cluster
from tests.support.tiers import sample_first


@pytest.mark.parametrize("suspend", sample_first(["freeze", "sleep"]))
@pytest.mark.parametrize("offline_seconds", sample_first([0, 4, 20]))
def test_waking_master_does_not_roll_back_its_successor(suspend, offline_seconds):
    cluster = Cluster(2)
    laptop, desktop = cluster.nodes
    getattr(laptop, suspend)(40)
    cluster.isolate("n0")
    instance_id = cluster.place(via=1)
    cluster.run(10 + offline_seconds)
    assert [instance.instance_id for instance in cluster.settle()] == [instance_id]
    assert desktop.replica.is_master
