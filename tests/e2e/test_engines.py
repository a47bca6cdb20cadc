"""Automatic and explicit selection of the llama.cpp engine."""

import sys

import pytest

from exo_cli.engine.core.placement.offload import HOST_MARGIN_BYTES
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.engine.inference.smollm import QUESTION

pytestmark = [pytest.mark.model, pytest.mark.long, pytest.mark.timeout(400)]


@pytest.fixture(scope="module")
def home(new_home, homes_root):
    """A node with the llamacpp extra and a separate backend probe cache."""
    home = new_home(cache=homes_root / "cache-with-llamacpp", forks=False)
    home.environment |= require_llamacpp_env()
    home.start()
    return home


def list_runner_engines(home):
    return sorted(item["engine"] for item in home.exo("runners", "-o", "json").ok().items)


def default_gguf_engine(home):
    [node] = home.exo("node", "list", "-o", "json").ok().items
    return "mlx" if sys.platform == "linux" and "mlx_metal" not in node["backends"] else "llamacpp"


def test_gguf_defaults_to_the_faster_engine_unless_it_is_placed(home):
    assert home.exo("place", "smollm2", "--dry-run", "-o", "json").ok().item["engine"] == default_gguf_engine(home)
    home.exo("place", "smollm2", "--engine", "llamacpp").ok()
    assert list_runner_engines(home) == ["llamacpp"]
    assert "llamacpp" in home.exo("runners").ok().out
    result = home.exo("chat", "--temperature", 0, "--", QUESTION).ok()
    assert "Paris" in result.out
    home.exo("place", "smollm2").ok()
    assert list_runner_engines(home) == ["llamacpp"], "the existing instance is reused"
    home.exo("place", "smollm2", "--engine", "mlx").ok()
    assert list_runner_engines(home) == ["mlx"]


def test_llamacpp_stays_within_its_reservation(home):
    place = ("place", "smollm2", "--engine", "llamacpp", "--new", "--context", 1024, "-o", "json")
    instance_id = home.exo(*place).ok().item["instance_id"]
    [process] = home.runner_processes()[-1:]
    home.exo("chat", "-m", instance_id, "--max-tokens", 8, "--logit-bias", "97=100", "--", "word " * 300).ok()
    plan = home.exo(*place, "--dry-run")
    reserved_bytes = plan.ok().item["needed_bytes"] - HOST_MARGIN_BYTES
    assert process.memory_info().rss <= reserved_bytes
