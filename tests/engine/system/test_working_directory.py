"""A variable means the same to a node as in the directory where the user set it."""

import pytest

from exo_cli.engine.client.service import build_service_spec
from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.working_directory import make_paths_absolute


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("HF_HOME", "a:b", "/usr/a:b"),
        ("HF_HOME", "../hub", "/hub"),
        ("HF_HOME", "~/hub", "~/hub"),
        ("HF_HOME", "", ""),
        ("LD_LIBRARY_PATH", "lib:/a/../b:$ORIGIN:", "/usr/lib:/a/../b:$ORIGIN:"),
        ("EXO_LLAMA_SERVER", "bin/llama-server", "/usr/bin/llama-server"),
        ("EXO_LLAMA_SERVER", "none", "none"),
        ("USER", "bin", "bin"),
    ],
)
def test_only_relative_paths_change(monkeypatch, name, value, expected):
    monkeypatch.chdir("/usr")
    assert make_paths_absolute({name: value}) == {name: expected}


def test_service_gets_absolute_paths(monkeypatch):
    monkeypatch.chdir("/usr")
    assert build_service_spec(find_paths(), (), {"HF_HOME": "hub"}).environment == {"HF_HOME": "/usr/hub"}
