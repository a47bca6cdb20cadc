"""The remedies of replay and status end their incidents: the seeds of `python -m tests.sim.advice`."""

import pytest

from tests.sim.advice import N_SEEDS, Owner, list_commands
from tests.sim.world import InvariantViolationError
from tests.support.tiers import sample

LONG_SEEDS = (0, 7, 8, 10, 11, 22, 31, 38, 120)


@pytest.mark.parametrize("seed", sample(range(N_SEEDS), long=LONG_SEEDS, rest=pytest.mark.explore))
@pytest.mark.sweep(3)
def test_following_the_advice_restores_the_declared_replicas(seed):
    owner = Owner(seed)
    owner.run()
    owner.check_failed_requests()


@pytest.mark.long
@pytest.mark.parametrize(("seed", "reader"), [(53, "replay"), (106, "status")])
def test_host_under_memory_pressure_is_drained_and_then_returned_to_use(seed, reader):
    owner = Owner(seed)
    owner.run()
    commands = [command for remedy in owner.remedies for command in list_commands(remedy)]
    assert (owner.reader, commands) == (reader, ["exo node drain n1", "exo node uncordon n1"])
    assert not owner.gateway.node.replica.state.cordons


@pytest.mark.long
def test_unknown_command_fails():
    with pytest.raises(InvariantViolationError, match="unknown command"):
        Owner(0).follow("exo apply -f FILE")
