"""Declarations and their rollouts in the simulator."""

import pytest

from tests.sim.rollouts import RolloutScenario

pytestmark = pytest.mark.long


@pytest.mark.parametrize("seed", range(200))
def test_cluster_converges_on_the_winning_declaration(seed):
    RolloutScenario(seed).run().check()
