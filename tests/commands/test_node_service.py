"""Tests for the output and validation of `exo node service`."""

import os
import sys

import pytest

from exo_cli.engine.client.service import build_service_spec, create_service
from exo_cli.engine.system.home.cluster_files import generate_secret, write_secret
from exo_cli.engine.system.home.paths import ensure_dir, find_paths
from exo_cli.engine.system.home.remembered_options import write_options
from tests.support.fake_gpus import write_llama_server
from tests.support.fake_rpc_server import FakeNode
from tests.support.fake_service_manager import FakeServiceManager
from tests.support.ports import free_port

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="not run: requires systemd")


@pytest.fixture
def manager(monkeypatch):
    with FakeServiceManager(monkeypatch) as manager:
        yield manager


@pytest.fixture
def unit_dir(tmp_path, monkeypatch, manager):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    return tmp_path / "config" / "systemd" / "user"


def test_only_a_stored_server_address_may_omit_its_scheme(exo, unit_dir):
    def start():
        return exo("node", "start", "--reset", "--serve=0.0.0.0:8000", "--check")

    for command in (["start"], ["restart"], ["service", "install"]):
        refusal = exo("node", *command, "--serve", "0.0.0.0:8000")
        assert refusal.code == 2
        assert f"hint: exo node {' '.join(command)} --serve https://0.0.0.0:8000\n" in refusal.err
    paths = find_paths()
    ensure_dir(paths.data)
    write_options(paths, {"serve": "0.0.0.0:8000"})  # A node of 0.7.0 passes these to its successor.
    assert start().code == 0
    printed = exo("node", "service", "install", "--print").out
    assert "--serve=http://0.0.0.0:8000" in printed
    write_options(paths, {})
    assert start().code == 2
    service = create_service(sys.platform, build_service_spec(paths, (), os.environ), os.environ, system=False)
    ensure_dir(unit_dir)
    service.file.write_text(printed.replace("--serve=http://", "--serve="))
    assert start().code == 0


def test_install_print_shows_unit_without_writing(exo, unit_dir):
    completed = exo(
        "node", "service", "install", "--print", "--listen", "10.0.0.1:7101", "--no-vote", "--peer", "b:7101"
    )
    assert completed.code == 0, completed
    assert (
        "exo_cli node start --reset --no-vote --listen=10.0.0.1:7101 --llama-server=none --peer=b:7101\n"
        in completed.out
    )
    assert not unit_dir.exists()


@pytest.mark.parametrize(
    "args", [("--system",), ("--keep-alive", "soon"), ("--listen", "nowhere"), ("--strict", "--peer", "b:7101")]
)
def test_install_rejects_invalid_node_options(exo, unit_dir, args):
    assert exo("node", "service", "install", *args).code == 2
    assert not unit_dir.exists()


def test_install_and_uninstall_are_idempotent(exo, unit_dir):
    first, again = exo("node", "service", "install"), exo("node", "service", "install")
    assert (first.code, again.code) == (0, 0), (first, again)
    assert "lingering is on" in first.err
    assert "already running" in again.err
    assert len(list(unit_dir.iterdir())) == 1
    assert exo("node", "service", "uninstall").code == 0
    assert list(unit_dir.iterdir()) == []
    assert "no service" in exo("node", "service", "uninstall").err


def test_unit_that_the_user_wrote_stays(exo, unit_dir):
    exo("node", "service", "install")
    [unit] = unit_dir.iterdir()
    unit.write_text("[Unit]\n")
    assert exo("node", "service", "install").code == exo("node", "service", "uninstall").code == 2
    assert unit.read_text() == "[Unit]\n"


def test_install_warns_if_lingering_is_refused(exo, unit_dir, manager):
    manager.failing.add("enable-linger")
    completed = exo("node", "service", "install")
    assert completed.code == 0
    assert "only while you are logged in" in completed.err
    assert "hint: sudo loginctl enable-linger" in completed.err


def test_stopped_service_is_not_mistaken_for_a_running_one(exo, unit_dir, manager):
    exo("node", "service", "install")
    manager.stop_node()
    with FakeNode(find_paths().control_socket, {}):
        assert exo("node", "service", "install").code == 11
    assert "now running" in exo("node", "service", "install").err


def test_install_does_not_replace_manually_started_node(exo, unit_dir, monkeypatch):
    monkeypatch.setenv("EXO_ENDPOINT", "127.0.0.1:9")  # ignored: the service is always local
    with FakeNode(find_paths().control_socket, {}):
        completed = exo("node", "service", "install")
    assert completed.code == 11
    assert "exo node stop" in completed.err
    assert not unit_dir.exists()


def test_service_keeps_the_llama_server_and_the_devices_of_this_shell(exo, unit_dir, tmp_path, monkeypatch):
    program = write_llama_server(tmp_path / "llama", ("Vulkan0", "llvmpipe", 8000))
    monkeypatch.setenv("PATH", str(program.parent))
    monkeypatch.delenv("EXO_LLAMA_SERVER")
    unit = exo("node", "service", "install", "--print", "--device", "vulkan0=1GB").out
    assert f"--llama-server={program} --device=vulkan0=1GB\n" in unit
    refusal = exo("node", "service", "install", "--print", "--device", "gpu")
    assert (refusal.code, "vulkan0 (llvmpipe)" in refusal.err) == (2, True)
    write_llama_server(find_paths().llama_builds / "current")
    assert "--llama-server" not in exo("node", "service", "install", "--print").out, "it must follow an upgrade"


def test_service_takes_the_remembered_options_and_then_owns_them(exo, unit_dir, manager):
    ensure_dir(find_paths().data)
    write_options(find_paths(), {"name": "lap", "vote": False})
    assert "--name" not in exo("node", "service", "install", "--print", "--reset").out
    assert exo("node", "service", "install").code == 0
    assert "node start --reset --no-vote --name=lap" in next(unit_dir.iterdir()).read_text()
    manager.stop_node()
    assert "started the service" in exo("node", "restart").err
    refusal = exo("node", "restart", "--max-memory", "2GB")
    assert refusal.err.endswith("hint: exo node service install --max-memory=2GB\n")


def test_join_is_refused_while_the_service_would_trust_the_new_peers_code(exo, unit_dir, manager, tmp_path):
    assert exo("node", "service", "install", "--trust-remote-code").code == 0
    manager.stop_node()
    write_secret(file := tmp_path / "secret", generate_secret())
    refusal = exo("cluster", "join", "--secret-file", str(file), "--peer", f"127.0.0.1:{free_port()}")
    assert (refusal.code, "--trust-remote-code" in refusal.err, find_paths().secret.exists()) == (11, True, False)
