"""A short run of `make soak`: inject faults into real nodes under chat load."""

import pytest

from tests.soak import run_soak

pytestmark = pytest.mark.long


def test_cluster_survives_random_faults(homes_root):
    work_dir = homes_root / "soak"
    work_dir.mkdir()
    run_soak(work_dir, seed=1, seconds=30)
