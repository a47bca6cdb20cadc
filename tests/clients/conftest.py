"""Fixtures of the tests with real clients, which start every process as users do."""

import pytest

from tests.e2e.conftest import cache, new_home, pytest_runtest_makereport, script
from tests.models.model_cache import ModelCache

__all__ = ["cache", "new_home", "pytest_runtest_makereport", "script"]


@pytest.fixture(scope="session")
def forks():
    return False


@pytest.fixture(scope="session")
def model_cache():
    return ModelCache()
