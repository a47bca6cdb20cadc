"""Tab completion in real shells against a real node."""

import os
import signal

import pytest

from tests.e2e.cluster import PROGRAM
from tests.support.shells import Shell
from tests.support.system_requirements import require_programs


@pytest.fixture(scope="module")
def home(new_home, script):
    home = new_home()
    home.start(engine=script("echo"), name="$(touch trap)[red]")
    return home


@pytest.mark.system
@pytest.mark.parametrize("shell_name", ["bash", "zsh", "fish"])
def test_shell_completes_ids_even_when_node_is_suspended(home, tmp_path, monkeypatch, shell_name):
    require_programs(shell_name)
    monkeypatch.setenv("EXO_HOME", str(home.path))
    instance_id = home.exo("place", "m").ok().out.strip()
    shell = Shell(shell_name, PROGRAM, tmp_path)
    try:
        assert shell.complete_line("exo delete i") == ["delete", instance_id]
        assert shell.complete_line("exo node show ") == ["node", "show", home.show()["node_id"]]
        os.kill(home.pid, signal.SIGSTOP)
        assert shell.complete_line("exo delete i") == ["delete", instance_id], "falls back to cached candidates"
    finally:
        os.kill(home.pid, signal.SIGCONT)
        shell.close()
    assert not list(tmp_path.rglob("trap"))
