"""Where a server's socket lives."""

import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from exo_cli.engine.inference.llamacpp.socket_folder import SocketFolder
from exo_cli.engine.system.home.paths import SOCKETS_VARIABLE


@pytest.mark.parametrize(("name", "is_usable"), [("a b", True), ("a,b", False), ("x" * 100, False), ("file/x", False)])
def test_socket_is_in_the_folder_of_the_node_unless_that_cannot_hold_one(monkeypatch, name, is_usable):
    with tempfile.TemporaryDirectory(dir="/tmp") as state:
        Path(state, "file").touch()
        monkeypatch.setenv(SOCKETS_VARIABLE, str(parent := Path(state, name)))
        with closing(SocketFolder()) as folder:
            assert folder.path.parent == (parent if is_usable else Path("/tmp"))
            assert (folder.path.stat().st_mode & 0o777, list(folder.path.iterdir())) == (0o700, [])
        assert not folder.path.exists()
