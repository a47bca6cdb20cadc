"""Mutation tests: the simulation must fail when an election or replication safety rule is disabled."""

import pytest

from tests.sim.mutations import MUTATION_SEEDS
from tests.sim.scenario import run
from tests.sim.world import InvariantViolationError

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("mutation", "seed"), MUTATION_SEEDS.items(), ids=lambda value: getattr(value, "__name__", str(value))
)
def test_simulation_detects_mutation(mutation, seed):
    run(seed)
    with pytest.MonkeyPatch.context() as patch:
        mutation(patch)
        with pytest.raises(InvariantViolationError):
            run(seed)
