"""Each rule of election and replication is there for something: without it the simulation breaks a promise."""

import pytest

from tests.sim.mutations import RULES
from tests.sim.scenario import run
from tests.sim.world import BrokenPromiseError

pytestmark = pytest.mark.long


@pytest.mark.parametrize(("broken", "seed"), RULES.items(), ids=lambda each: getattr(each, "__name__", str(each)))
def test_without_it_a_promise_is_broken(broken, seed):
    run(seed)
    with pytest.MonkeyPatch.context() as patch:
        broken(patch)
        with pytest.raises(BrokenPromiseError):
            run(seed)
