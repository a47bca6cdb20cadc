"""Engines of other packages, in a runner as in the probe of a node."""

import json
import subprocess
import sys

import pytest

from exo_cli.engine.plugins import ENGINE_ENTRY_POINT_GROUP, validate_engine
from exo_cli.engine.runner.protocol import Assign
from tests.engine.runner.child_harness import Child, an_instance

NAMES = ("theirs", "broken", "mlx", "Not A Name")


@pytest.fixture
def package(tmp_path):
    """A folder with an installed package that brings engines: one works, one does not, one is called like ours."""
    told = tmp_path / "theirs-1.0.dist-info"
    told.mkdir()
    (told / "METADATA").write_text("Metadata-Version: 2.1\nName: theirs\nVersion: 1.0\n")
    targets = {"broken": "theirs_broken:Engine"}
    rows = [f"{name} = {targets.get(name, 'theirs:engine')}" for name in NAMES]
    (told / "entry_points.txt").write_text("\n".join([f"[{ENGINE_ENTRY_POINT_GROUP}]", *rows]) + "\n")
    (tmp_path / "theirs.py").write_text("from exo_cli.engine.inference.scripted import ScriptedEngine as engine\n")
    (tmp_path / "theirs_broken.py").write_text("raise OSError('no such card')\n")
    (tmp_path / "script").write_text("token theirs")
    return tmp_path


@pytest.mark.long
def test_one_that_works_answers_and_a_broken_one_fails_its_own_runner(package):
    variables = {"PYTHONPATH": str(package)}
    with Child(env=variables) as child, Child(env=variables) as other:
        other.send(Assign(instance=an_instance("broken"), runner_id="i-1-0", threads=1))
        child.make_ready(f"theirs:{package / 'script'}")
        child.ask("t")
        assert child.until_done("t").reason == "stop"
        assert child.text_of("t") == "theirs"
        assert other.until_status("RunnerFailed").error_message == "OSError: no such card"


@pytest.mark.long
def test_a_node_hears_of_them_and_ours_keep_their_names(package, monkeypatch):
    monkeypatch.syspath_prepend(str(package))
    monkeypatch.setenv("PYTHONPATH", str(package))
    command = [sys.executable, "-P", "-m", "exo_cli.engine.runner.child", "--probe"]
    told = json.loads(subprocess.run(command, capture_output=True, timeout=60, check=True).stdout)
    assert [name for name in told["engines"] if name != "llamacpp"] == ["mlx", "scripted", "theirs", "broken"]
    assert validate_engine("theirs") is None
    assert "known: auto, llamacpp, mlx" in validate_engine("nobodys")
