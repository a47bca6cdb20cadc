"""A second engine through the whole program: chosen by itself where its library is, and by name."""

import pytest

from tests.engine.inference.llamacpp_env import with_llamacpp
from tests.engine.inference.smollm import QUESTION

pytestmark = [pytest.mark.model, pytest.mark.long, pytest.mark.timeout(400)]


@pytest.fixture(scope="module")
def home(new_home, homes):
    """A node that has the extra; what mlx can do here is its own to remember."""
    made = new_home(cache=homes / "cache-with-llamacpp")
    made.environment |= with_llamacpp()
    made.start()
    return made


def engines(home):
    return sorted(item["engine"] for item in home.exo("runners", "-o", "json").ok().items)


def test_a_gguf_file_runs_on_llamacpp_unless_somebody_says_otherwise(home):
    home.exo("place", "smollm2", seconds=100).ok()
    assert engines(home) == ["llamacpp"]
    assert "llamacpp" in home.exo("runners").ok().out
    said = home.exo("chat", "--temperature", 0, "--", QUESTION, seconds=100).ok()
    assert "Paris" in said.out
    home.exo("place", "smollm2", seconds=100).ok()
    assert engines(home) == ["llamacpp"], "it is placed already"
    home.exo("place", "smollm2", "--engine", "mlx", seconds=100).ok()
    assert engines(home) == ["llamacpp", "mlx"]


def test_what_is_charged_for_it_is_what_it_takes(home):
    """The reservation also covers the empty prompt cache, and a copy of the embedding that only some CPUs need."""
    home.exo("place", "smollm2", "--engine", "llamacpp", "--new", "--context", 1024, seconds=100).ok()
    [process] = home.runner_processes()[-1:]
    home.exo("chat", "--", "word " * 300, seconds=100)
    planned = home.exo(
        "place", "smollm2", "--engine", "llamacpp", "--new", "--context", 1024, "--dry-run", "-o", "json"
    )
    assert 0.8 < process.memory_info().rss / planned.ok().item["needed_bytes"] <= 1
