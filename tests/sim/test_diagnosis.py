"""A sample of `python -m tests.sim.diagnosis`: each fault once, on two nodes."""

import pytest

from tests.sim.diagnosis import IMPAIRMENT_CAUSES, ROOT_CAUSES, diagnose
from tests.support.tiers import sample

FAULTS = list(ROOT_CAUSES)
SAMPLED = [*(fault for fault in FAULTS if fault not in IMPAIRMENT_CAUSES), "read_only_disk"]


@pytest.mark.long
@pytest.mark.parametrize("fault", sample(FAULTS, *SAMPLED, rest=pytest.mark.explore))
def test_replay_names_the_injected_fault(fault):
    result, _ = diagnose(FAULTS.index(fault))
    assert result.is_correct, result
    assert len(result.incidents) == (result.fault != "nothing")
