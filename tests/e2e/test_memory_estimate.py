"""A runner's peak RSS at full context stays within its reservation."""

import sys

import pytest

from tests.support.peak_memory import MODELS, measure_peak, start_cold_node
from tests.support.tiers import sample

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(600),
    pytest.mark.skipif(sys.platform != "linux", reason="peak RSS is read from /proc"),
]


@pytest.fixture(scope="module")
def home(new_home):
    return start_cold_node(new_home(forks=False))


@pytest.mark.parametrize("architecture", sample(MODELS, "qwen3_moe", rest=pytest.mark.numerics))
def test_peak_rss_is_within_the_reservation(home, tmp_path, architecture):
    reserved_bytes, peak_bytes = measure_peak(home, tmp_path, architecture)
    assert peak_bytes <= reserved_bytes
