"""The example engine, installed as its guide says, on a real node."""

import json

import pytest

from tests.support.fake_hub import write_stub_model
from tests.support.packages import install_example

pytestmark = pytest.mark.long


def test_example_engine_repeats_the_message(new_home, tmp_path):
    home = new_home(forks=False)
    home.environment["PYTHONPATH"] = str(install_example("exo-echo", tmp_path))
    home.start()
    home.exo("place", write_stub_model(tmp_path / "model"), "--engine", "echo").ok()
    assert home.exo("chat", "Is anyone there?").ok().out == "Is anyone there?\n"
    cut = home.exo("chat", "--max-tokens", 2, "-o", "json", "Is anyone there?").ok().item
    assert (cut["text"], cut["finish_reason"]) == ("Is anyone", "length")


def test_descriptor_reaches_placement_and_the_log(new_home, tmp_path):
    site = install_example("exo-echo", tmp_path)
    (site / "echo_info.py").write_text(
        "from exo_cli.api import EngineDescriptor\nINFO = EngineDescriptor(memory='none')"
    )
    with next(site.glob("*.dist-info/entry_points.txt")).open("a") as file:
        file.write("\n[exo.engines.v1.descriptor]\necho = echo_info:INFO\n")
    home = new_home(forks=False)
    home.environment["PYTHONPATH"] = str(site)
    home.start()
    home.exo("place", write_stub_model(tmp_path / "model"), "--engine", "echo").ok()
    assert home.exo("chat", "Is anyone there?").ok().out == "Is anyone there?\n"
    [instance] = json.loads(home.exo("state", "-o", "json").ok().out)["instances"].values()
    assert instance["shards"][0]["memory_bytes"] == 0
    home.exo("replay", "--check").ok()
