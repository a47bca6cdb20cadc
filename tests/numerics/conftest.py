"""Fixtures of the sweeps over models, kernels and emulated platforms."""

import pytest

from tests.e2e.conftest import cache, forks, new_home, pytest_runtest_makereport, script
from tests.models.model_cache import ModelCache

__all__ = ["cache", "forks", "new_home", "pytest_runtest_makereport", "script"]


@pytest.fixture(scope="session")
def model_cache():
    return ModelCache()
