"""TAB in real shells with a real node: what is placed is offered, also while the node is frozen."""

import os
import signal

import pytest

from tests.e2e.cluster import PROGRAM
from tests.support.shells import Shell
from tests.support.system_requirements import needs


@pytest.fixture(scope="module")
def home(new_home, script):
    home = new_home()
    home.start(engine=script("echo"), name="$(touch trap)[red]")
    return home


@pytest.mark.system
@pytest.mark.parametrize("name", ["bash", "zsh", "fish"])
def test_what_is_placed_is_offered(home, tmp_path, monkeypatch, name):
    needs(name)
    monkeypatch.setenv("EXO_HOME", str(home.path))
    instance_id = home.exo("place", "m").ok().out.strip()
    shell = Shell(name, PROGRAM, tmp_path)
    try:
        assert shell.completed("exo delete ") == ["delete", instance_id]
        assert shell.completed("exo node show ") == ["node", "show", home.show()["node_id"]]
        os.kill(home.pid, signal.SIGSTOP)
        assert shell.completed("exo delete i") == ["delete", instance_id], "what it said last"
    finally:
        os.kill(home.pid, signal.SIGCONT)
        shell.close()
    assert not list(tmp_path.rglob("trap"))
