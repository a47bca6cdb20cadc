"""`exo node service`: what is printed, refused and said. What the system is asked for has tests of its own."""

import sys

import pytest

from exo_cli.engine.system.paths import find_paths
from tests.support.fake_rpc_server import FakeNode

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="not run: what is printed is a unit of systemd")


@pytest.fixture
def system(tmp_path, monkeypatch):
    """A systemctl that agrees to all, and the folder where units are written."""
    program = tmp_path / "bin" / "systemctl"
    program.parent.mkdir()
    program.write_text("#!/bin/sh\nexit 0\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(program.parent))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    return tmp_path / "config" / "systemd" / "user"


def test_it_prints_the_file_and_writes_none(exo, system):
    done = exo("node", "service", "install", "--print", "--listen", "10.0.0.1:7101", "--no-vote", "--peer", "b:7101")
    assert done.code == 0, done
    assert "exo_cli node start --no-vote --listen=10.0.0.1:7101 --peer=b:7101\n" in done.out
    assert not system.exists()


@pytest.mark.parametrize("words", [("--keep-alive", "soon"), ("--listen", "nowhere"), ("--strict", "--peer", "b:7101")])
def test_options_with_which_no_node_starts_are_refused(exo, system, words):
    assert exo("node", "service", "install", *words).code == 2
    assert not system.exists()


def test_it_is_written_once_and_taken_away(exo, system):
    first, again = exo("node", "service", "install"), exo("node", "service", "install")
    assert (first.code, again.code) == (0, 0), (first, again)
    assert "loginctl enable-linger" in first.err
    assert "ran already" in again.err
    assert len(list(system.iterdir())) == 1
    assert exo("node", "service", "uninstall").code == 0
    assert list(system.iterdir()) == []
    assert "no service" in exo("node", "service", "uninstall").err


def test_a_node_that_was_started_by_hand_is_not_driven_out(exo, system, monkeypatch):
    monkeypatch.setenv("EXO_ENDPOINT", "127.0.0.1:9")  # the service is of this machine, whatever other commands ask
    with FakeNode(find_paths().control_socket, {}):
        done = exo("node", "service", "install")
    assert done.code == 11
    assert "exo node stop" in done.err
    assert not system.exists()
