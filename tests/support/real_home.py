"""A pytest plugin that keeps collection and shared fixtures out of the user's home, and fails a run that touches it.

`make test-gpu` is exempt, because it tests the llama.cpp that `exo engine install` has put there.
"""

import os
import tempfile
from pathlib import Path

import pytest

from tests.support.home_guard import guard_folders, list_real_folders

_FOLDERS_VARIABLE = "TEST_REAL_HOME_FOLDERS"
_LOG = pytest.StashKey[Path]()


def pytest_configure(config):
    scratch = tempfile.TemporaryDirectory(prefix="exo-", ignore_cleanup_errors=True)
    config.add_cleanup(scratch.cleanup)
    log = config.stash[_LOG] = Path(scratch.name, "accesses")
    log.touch()
    if os.environ.get("EXO_TEST_REAL_GPU"):
        return
    # A worker's environment is already isolated, so it inherits the list.
    folders = os.environ.setdefault(_FOLDERS_VARIABLE, os.pathsep.join(list_real_folders()))
    guard_folders(folders.split(os.pathsep), log)
    # HOME stays, because installers read their settings there. The user's key is in the data folder.
    os.environ["EXO_HOME"] = f"{scratch.name}/home"
    os.environ["XDG_DATA_HOME"] = f"{scratch.name}/data"


@pytest.fixture(scope="session", autouse=True)
def _check_real_home(pytestconfig):
    yield
    if accesses := pytestconfig.stash[_LOG].read_text():
        pytest.fail(f"this run touched the real home:\n{accesses}", pytrace=False)
