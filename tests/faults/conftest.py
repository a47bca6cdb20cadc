"""Fixtures of the fault tests, which start every process as users do."""

import pytest

from tests.e2e.conftest import cache, new_home, pytest_runtest_makereport, script

__all__ = ["cache", "new_home", "pytest_runtest_makereport", "script"]


@pytest.fixture(scope="session")
def forks():
    return False
