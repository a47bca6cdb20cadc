"""The slice of the slow tests keeps to its budget."""

import subprocess
import sys
from pathlib import Path

import pytest

SUITE = """
import sys, time, pytest

@pytest.fixture
def cluster():
    yield
    print("cleaned up", file=sys.stderr)

def test_endless(cluster):
    time.sleep(600)
"""
SWEEP = """
import pytest

@pytest.mark.accept
def test_wrong():
    assert False
"""


@pytest.mark.long
def test_unfinished_test_is_skipped_and_leaves_the_sweeps_their_time(tmp_path):
    (tmp_path / "tests/accept").mkdir(parents=True)
    (tmp_path / "tests/accept/suite.py").write_text(SUITE)
    (tmp_path / "tests/test_sweep.py").write_text(SWEEP)
    (tmp_path / "pytest.ini").write_text("[pytest]\npython_files = *.py\nmarkers = accept\n")
    (tmp_path / "conftest.py").write_text("import tools.slow_slice\ntools.slow_slice.BUDGET_SECONDS = 2\n")
    command = [sys.executable, "-m", "pytest", "-srs", "--disable-plugin-autoload", "-p", "tools.slow_slice"]
    command += ["-p", "xdist.plugin", "-n", "2", "--dist", "loadfile"]
    result = subprocess.run(
        [*command, "--slice=a", tmp_path], cwd=Path(__file__).parents[1], capture_output=True, text=True, check=False
    )
    for text in ("1 failed, 1 skipped", "not finished within the slice's 2 s", "cleaned up"):
        assert text in result.stdout + result.stderr
