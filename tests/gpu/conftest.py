"""Fixtures that run one suite on this machine's GPU (`make test-gpu`), or at a small size on lavapipe."""

import pytest

from tests.e2e.conftest import cache, new_home, pytest_runtest_makereport
from tests.gpu.hardware import IS_REAL, select_hardware

__all__ = ["cache", "new_home", "pytest_runtest_makereport"]


@pytest.fixture(scope="session")
def forks():
    return not IS_REAL  # A GPU's driver does not survive a fork.


@pytest.fixture(scope="session")
def hardware(tmp_path_factory):
    return select_hardware(tmp_path_factory.mktemp("gpu"))


@pytest.fixture(scope="module")
def node(new_home, hardware):
    return hardware.start_node(new_home())


@pytest.fixture
def home(node):
    """A node that has the GPU, and no models."""
    yield node
    node.clear()
