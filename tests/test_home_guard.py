"""A run notices a test that touches the real home, even if that home is empty and the test ignores the error."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from exo_cli.engine.system.home.paths import find_paths
from tests.support.home_guard import list_real_folders

CARELESS_TEST = """
import os
from exo_cli.engine.system.home.paths import find_paths

def test_socket():
    assert find_paths({"HOME": os.environ["HOME"]}).control_socket
"""


@pytest.mark.parametrize("variables", [{}, {"XDG_DATA_HOME": "/d", "XDG_CACHE_HOME": "/c"}, {"EXO_HOME": "/e"}])
def test_every_folder_of_exo_is_guarded(monkeypatch, variables):
    monkeypatch.delenv("EXO_HOME")
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    paths, folders = find_paths(), list_real_folders()
    for path in (paths.data, paths.state, paths.cache, paths.config, paths.models):
        assert any(map(path.is_relative_to, folders)), path


@pytest.mark.long
def test_run_fails_if_a_test_reads_the_home(tmp_path):
    (tmp_path / "test_careless.py").write_text(CARELESS_TEST)
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1])}
    del environment["TEST_REAL_HOME_FOLDERS"]  # This test's own home plays the real one.
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.real_home"]
    environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    run = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert run.returncode == 1
    assert f"test_careless.py::test_socket (call): open {Path.home()}" in run.stdout
