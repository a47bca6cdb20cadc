"""The llama.cpp builds that 0.5.0, 0.8.0 and 0.9.0 installed are found, rolled back and uninstalled."""

import subprocess

import pytest

from exo_cli.engine.system.software.llama_server import locate_program
from tests.compat.fixtures import V0_5, V0_8, V0_9, run_exo


@pytest.mark.parametrize("release", [V0_5, V0_8, V0_9], ids=lambda path: path.name)
def test_installed_builds(tmp_path, monkeypatch, release):
    subprocess.run(["tar", "-xf", release / "engine-home.tar.gz", "-C", tmp_path], check=True)
    monkeypatch.setenv("EXO_HOME", str(tmp_path))
    assert "The current build" in locate_program("auto").read_text()
    run_exo("engine", "rollback")
    assert "The previous build" in locate_program("auto").read_text()
    run_exo("engine", "uninstall")
    assert not list(tmp_path.glob("data/llama.cpp/*/*"))
