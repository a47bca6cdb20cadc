"""The remedies of replay and status end their incidents: the seeds of `python -m tests.sim.advice`."""

import pytest

from tests.sim.advice import N_SEEDS, Owner
from tests.sim.world import InvariantViolationError
from tests.support.tiers import sample

LONG_SEEDS = (0, 7, 8, 10, 11, 22, 31, 38, 120)


@pytest.mark.parametrize("seed", sample(range(N_SEEDS), long=LONG_SEEDS, rest=pytest.mark.explore))
def test_following_the_advice_restores_the_declared_replicas(seed):
    owner = Owner(seed)
    owner.run()
    owner.check_failed_requests()


@pytest.mark.long
def test_unknown_command_fails():
    with pytest.raises(InvariantViolationError, match="unknown command"):
        Owner(0).follow("exo apply -f FILE")
