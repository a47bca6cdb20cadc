"""Fixtures of the sweeps over models, kernels and emulated platforms."""

from tests.e2e.conftest import cache, forks, new_home, pytest_runtest_makereport, script
from tests.models.conftest import model_cache

__all__ = ["cache", "forks", "model_cache", "new_home", "pytest_runtest_makereport", "script"]
