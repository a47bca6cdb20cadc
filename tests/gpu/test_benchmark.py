"""`python -m bench gpu` still runs, at the size that lavapipe allows."""

import pytest

from bench import gpu

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.mark.parametrize("case", gpu.CASES)
def test_case_compares_exo_with_a_stock_server(case, tmp_path):
    rows = list(gpu.run([case], steps=1, small=True, folder=tmp_path))
    ratios = [row.value for row in rows if row.what.startswith("exo's")]
    assert ratios
    assert all(ratio > 0 for ratio in ratios)
