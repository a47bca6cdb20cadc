"""Checking which catalog models fit the cluster."""

from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.errors import InfeasibleError
from exo_cli.engine.rpc.handlers.model_search import ModelSearchHandlers
from exo_cli.engine.store.catalogue import load_catalog
from tests.support.builders import make_node_facts, make_state

GIB = 1 << 30


async def fit_models(nodes, query=None):
    state = make_state(
        nodes={name: make_node_facts(name, bytes_per_second=100e9, **facts) for name, facts in nodes.items()}
    )
    node = SimpleNamespace(state=state, store=SimpleNamespace(models=list), engine_name=lambda _: "auto")
    return (await ModelSearchHandlers(node).fit_models({"words": query}, None))["items"]


@pytest.mark.long
async def test_fitting_models_are_listed_with_their_placement():
    mac = {"memory_bytes": 16 * GIB, "backends": ("mlx_metal",)}
    single_node, two_nodes = await fit_models({"a": mac}), await fit_models({"a": mac, "b": mac})
    assert all(
        item["why_not"] is None and item["needed_bytes"] <= item["usable_bytes"] for item in [*single_node, *two_nodes]
    )
    assert {item["name"] for item in single_node} < {item["name"] for item in two_nodes}
    assert [item["n_nodes"] for item in two_nodes if item["name"] in {"mistral-small-24b", "llama3.2-1b"}] == [1, 1]
    [large] = [item for item in two_nodes if item["name"] == "qwen2.5-32b"]
    assert (large["n_nodes"], 4 < large["tokens_per_second"] < 6) == (2, True)
    assert [item["total_bytes"] for item in two_nodes] == sorted(
        (item["total_bytes"] for item in two_nodes), reverse=True
    )


async def test_query_also_lists_models_that_do_not_fit():
    [small, *large] = await fit_models({"a": {"memory_bytes": 48 * GIB, "backends": ("mlx_metal",)}}, "llama3.3")
    assert (small["name"], small["why_not"]) == ("llama3.3-70b", None)
    assert [item["why_not"] for item in large] == ["needs 23.5 GiB more memory"]


@pytest.mark.long
async def test_fit_fails_without_backend():
    with pytest.raises(InfeasibleError, match="no node has a backend"):
        await fit_models({"a": {"backends": ()}})


def test_both_formats_of_a_mixture_of_experts_know_its_active_weights():
    entry = load_catalog()["deepseek-v3.1"]
    active_bytes = (
        sum(layer.active_bytes for layer in entry.card.layout.layers),
        sum(
            layer.dense_bytes + layer.expert_bytes - layer.inactive_bytes
            for layer in entry.gguf_card.gguf_layout.layers
        ),
    )
    for card, size in zip((entry.card, entry.gguf_card), active_bytes, strict=True):
        assert size / card.storage_bytes == pytest.approx(37 / 671, rel=0.1)


async def test_search_gives_up_on_a_silent_hub_and_keeps_the_catalog(autojump_clock):
    async def search(_query):
        await trio.sleep_forever()

    store = SimpleNamespace(models=list, search=search)
    handlers = ModelSearchHandlers(SimpleNamespace(state=make_state(), store=store))
    reply = await handlers.search_models({"words": "embedding"}, None)
    assert [item["name"] for item in reply["items"]] == ["all-minilm", "qwen3-embedding-0.6b"]
    assert reply["note"] == "only the built-in catalog was searched (Hugging Face did not answer within 15 s)"
