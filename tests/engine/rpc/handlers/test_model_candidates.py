"""What a node says of models that nobody has placed: which fit, and why others do not."""

from types import SimpleNamespace

import pytest

from exo_cli.engine.core.errors import InfeasibleError
from exo_cli.engine.rpc.handlers.models import ModelSearchHandlers
from exo_cli.engine.store.catalogue import load_catalog
from tests.support.builders import a_node, a_state

GIB = 1 << 30


async def fits(nodes, words=None):
    state = a_state(nodes={name: a_node(name, bytes_per_second=100e9, **facts) for name, facts in nodes.items()})
    return (await ModelSearchHandlers(SimpleNamespace(state=state)).fit_models({"words": words}, None))["items"]


async def test_what_fits_is_told_as_it_would_be_placed():
    mac = {"memory_bytes": 16 * GIB, "backends": ("mlx_metal",)}
    alone, two = await fits({"a": mac}), await fits({"a": mac, "b": mac})
    assert all(item["why_not"] is None and item["needed_bytes"] <= item["usable_bytes"] for item in [*alone, *two])
    assert {item["name"] for item in alone} < {item["name"] for item in two}
    assert [item["n_nodes"] for item in two if item["name"] in {"mistral-small-24b", "llama3.2-1b"}] == [1, 1]
    [large] = [item for item in two if item["name"] == "qwen2.5-32b"]
    assert (large["n_nodes"], 4 < large["tokens_per_second"] < 6) == (2, True)
    assert [item["total_bytes"] for item in two] == sorted((item["total_bytes"] for item in two), reverse=True)


async def test_with_words_what_does_not_fit_is_told_too():
    [small, *large] = await fits({"a": {"memory_bytes": 48 * GIB, "backends": ("mlx_metal",)}}, "llama3.3")
    assert (small["name"], small["why_not"]) == ("llama3.3-70b", None)
    assert [item["why_not"].partition(" ")[2] for item in large] == ["GiB more than there is"]


async def test_nobody_can_run_anything():
    with pytest.raises(InfeasibleError, match="no node has a backend"):
        await fits({"a": {"backends": ()}})


def test_a_mixture_reads_a_part_of_itself():
    assert load_catalog()["qwen3-8b"].active_fraction == 1
    assert 0.05 < load_catalog()["qwen3-30b-a3b"].active_fraction < 0.15
