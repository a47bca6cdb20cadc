"""A short run of `make soak`: inject faults into real nodes under chat load."""

import pytest

from tests.soak import soak

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def test_cluster_survives_random_faults(homes):
    work_dir = homes / "soak"
    work_dir.mkdir()
    soak(work_dir, seed=1, seconds=30)
