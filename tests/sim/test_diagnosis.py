"""A sample of `python -m tests.sim.diagnosis`: each fault once, on two nodes."""

import pytest

from tests.sim.diagnosis import ROOT_CAUSES, diagnose


@pytest.mark.long
@pytest.mark.parametrize("seed", range(len(ROOT_CAUSES)), ids=list(ROOT_CAUSES))
def test_replay_names_the_injected_fault(seed):
    result, _ = diagnose(seed)
    assert result.is_correct, result
    assert len(result.incidents) == (result.fault != "nothing")
