"""Third-party engine plugins in the runner and the hardware probe."""

import json
import subprocess
import sys

import pytest

from exo_cli.engine.runner.protocol import Assign
from exo_cli.engine.system import hardware
from exo_cli.engine.system.software import plugin_descriptors
from exo_cli.engine.system.software.engine_plugins import (
    ENGINE_ENTRY_POINT_GROUP,
    discover_plugin_capabilities,
    validate_engine,
)
from tests.engine.runner.child_harness import RunnerProcess, make_instance

ENGINE_NAMES = ("acme", "broken", "mlx", "Not A Name")


@pytest.fixture
def package(tmp_path):
    """An installed package with working, broken, conflicting and invalidly named engines."""
    dist_info = tmp_path / "acme-1.0.dist-info"
    dist_info.mkdir()
    (dist_info / "METADATA").write_text("Metadata-Version: 2.1\nName: acme\nVersion: 1.0\n")
    targets = {"broken": "acme_broken:Engine"}
    rows = [f"{name} = {targets.get(name, 'acme:engine')}" for name in ENGINE_NAMES]
    rows += [f"[{ENGINE_ENTRY_POINT_GROUP}.embedding]", "broken = acme_broken:Engine", "mlx = acme:engine"]
    (dist_info / "entry_points.txt").write_text("\n".join([f"[{ENGINE_ENTRY_POINT_GROUP}]", *rows]) + "\n")
    (tmp_path / "acme.py").write_text("from exo_cli.engine.inference.scripted import ScriptedEngine as engine\n")
    (tmp_path / "acme_broken.py").write_text("raise OSError('no such card')\n")
    (tmp_path / "script").write_text("token acme")
    return tmp_path


@pytest.mark.long
def test_plugin_engine_generates_and_broken_plugin_fails_only_its_runner(package):
    env = {"PYTHONPATH": str(package)}
    with RunnerProcess(env=env) as child, RunnerProcess(env=env) as broken_child:
        broken_child.send(Assign(instance=make_instance("broken"), runner_id="i-1-0", threads=1))
        child.make_ready(f"acme:{package / 'script'}")
        child.submit("t")
        assert child.wait_for_done("t").reason == "stop"
        assert child.generated_text("t") == "acme"
        assert broken_child.wait_for_status("RunnerFailed").error_message == "OSError: no such card"


@pytest.mark.long
def test_probe_lists_plugin_engines_without_shadowing_builtins(package, monkeypatch):
    monkeypatch.syspath_prepend(str(package))
    monkeypatch.setenv("PYTHONPATH", str(package))
    command = [sys.executable, "-P", "-m", "exo_cli.engine.runner.child", "--probe"]
    report = json.loads(subprocess.run(command, capture_output=True, timeout=60, check=True).stdout)
    builtins = ["mlx", "mlx-diffusion", "mlx-embedding", "scripted"]
    assert report["engines"][report["engines"].index("mlx") :] == [*builtins, "acme", "broken"]
    assert validate_engine("acme") is None
    assert "known: auto, llamacpp, mlx" in validate_engine("missing")


def test_capabilities_are_declared_without_importing_the_plugin(package, monkeypatch):
    monkeypatch.syspath_prepend(str(package))
    assert discover_plugin_capabilities(["mlx", "acme", "broken"]) == ("broken:embedding",)


def add_descriptor(package, monkeypatch, source):
    with (package / "acme-1.0.dist-info/entry_points.txt").open("a") as file:
        file.write(f"[{ENGINE_ENTRY_POINT_GROUP}.descriptor]\nacme = acme_info:INFO\nmlx = acme_info:INFO\n")
    (package / "acme_info.py").write_text(f"from exo_cli.api import EngineDescriptor\n{source}\n")
    monkeypatch.syspath_prepend(str(package))
    monkeypatch.setenv("PYTHONPATH", str(package))
    monkeypatch.setattr(plugin_descriptors, "_read_descriptor", plugin_descriptors._read_descriptor.__wrapped__)
    monkeypatch.setattr(hardware, "probe_backends", lambda _: hardware.Backends(engines=("mlx", "acme", "broken")))


@pytest.mark.long
def test_node_reports_a_descriptor_without_importing_the_plugin(package, monkeypatch):
    add_descriptor(package, monkeypatch, "print('noise', end='')\nINFO = EngineDescriptor(formats=('gguf',))")
    facts = hardware.probe_node("a")
    assert facts.engines == ("mlx", "acme", "broken")
    assert [(each.engine, each.descriptor.formats) for each in facts.plugin_descriptors] == [("acme", ("gguf",))]
    assert "acme_info" not in sys.modules


@pytest.mark.long
@pytest.mark.parametrize(
    ("source", "reason"),
    [
        ("INFO = EngineDescriptor(devices=('tpu',))", "devices.0"),
        ("INFO = EngineDescriptor(splitting='ring')", "a plugin cannot split a model"),
        ("INFO = EngineDescriptor(memory='offload')", "offload"),
        ("INFO = EngineDescriptor(formats=())", "at least one format"),
        ("INFO = {}", "not an EngineDescriptor"),
        ("import os; os._exit(3)", "exited with code 3"),
    ],
)
def test_unusable_descriptor_disables_only_its_engine(package, monkeypatch, caplog, source, reason):
    add_descriptor(package, monkeypatch, source)
    facts = hardware.probe_node("a")
    assert (facts.engines, facts.plugin_descriptors) == (("mlx", "broken"), ())
    assert reason in caplog.text
