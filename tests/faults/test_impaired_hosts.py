"""Each host monitor gathers its evidence from a real fault. tests/sim/test_impairments.py covers the combinations."""

import pytest

from tests.faults.impairments import HOST_FAULTS, check_fault
from tests.support.tiers import sample

pytestmark = [pytest.mark.slow, pytest.mark.needs("root"), pytest.mark.model, pytest.mark.timeout(900)]

CHOSEN = ("full-disk", "throttled-cpu", "memory-pressure")


@pytest.mark.parametrize("name", sample(HOST_FAULTS, *CHOSEN, rest=pytest.mark.explore))
def test_fault_is_named_and_its_remedy_works(tmp_path, cache, name):
    check_fault(tmp_path, cache, HOST_FAULTS[name], hold_seconds=0 if name in CHOSEN else 20)
