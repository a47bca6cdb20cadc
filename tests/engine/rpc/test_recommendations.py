"""Recommendations for invented machines place with the context that they advertise."""

import re
import shlex
from functools import cache
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import pytest

from exo_cli.engine.core.placement import Plan, plan_placement
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.scheduler.instances import select_context
from exo_cli.engine.core.topology import LlamaRpcFacts
from exo_cli.engine.rpc.catalog_names import choose_entry_format
from exo_cli.engine.rpc.handlers.model_search import ModelSearchHandlers
from exo_cli.engine.rpc.recommendations import LAUNCH_CONTEXT_TOKENS, MIN_AGENT_CONTEXT_TOKENS, PURPOSES, Recommender
from exo_cli.engine.store.catalogue import load_catalog
from exo_cli.ui.recommendations import format_recommendations
from exo_serve.launch.agents import AGENTS
from exo_serve.launch.placement import DEFAULT_CONTEXT_TOKENS
from tests.support.builders import make_state
from tests.support.machines import (
    GIB,
    make_card_device,
    make_machine,
    make_unified_machine,
    plan_real_model,
    resolve_engine,
)
from tests.support.tiers import sample, sample_first

ENGINES = ("mlx", "llamacpp", "mlx-embedding")


def make_mac(name, ram_gib, gigabytes_per_second, **facts):
    gpu_gib = ram_gib * (3 / 4 if ram_gib > 36 else 2 / 3)
    facts = {"bytes_per_second": gigabytes_per_second * 1e9, "engines": ENGINES} | facts
    return make_unified_machine(name, ram_gib, gpu_gib, **facts)


MACHINES = {
    "mac8": make_mac("mac8", 8, 60),
    "mac16": make_mac("mac16", 16, 100),
    "other16": make_mac("other16", 16, 100),
    "mac32": make_mac("mac32", 32, 180),
    "mac128": make_mac("mac128", 128, 450),
    "pc": make_machine("pc", 64, make_card_device(12), bytes_per_second=35e9, engines=ENGINES),
    "laptop": make_machine("laptop", 16, bytes_per_second=20e9, engines=ENGINES),
}
MACHINES |= {
    f"rpc-{name}": MACHINES[name].model_copy(update={"llama_rpc": LlamaRpcFacts(build="b1")})
    for name in ("mac16", "pc")
}
CLUSTERS = ["mac8", "mac16", "mac32", "mac128", "pc", "laptop", "mac16 other16", "mac32 pc", "rpc-mac16 rpc-pc"]


def state_of(cluster):
    return make_state(nodes={name: MACHINES[name] for name in cluster.split()})


@cache
def recommend(cluster):
    return Recommender.for_idle_cluster(state_of(cluster), "auto", ()).recommend_all()


def best(cluster):
    return {item["purpose"]: item for item in recommend(cluster)[0] if not item["with_node_like"]}


def parse_command(command):
    """Return the model and placement options that a recommended command requests."""
    words = shlex.split(command)
    values = dict(pairwise(words))
    context = values.get("--context", DEFAULT_CONTEXT_TOKENS if "launch" in words else 0)
    return values["-m"], {"context_tokens": int(context) or None, "kv_bits": int(values.get("--kv-bits", 0)) or None}


def place(state, command_line, capability):
    """Take the steps of the `place` handler and the master, with the catalog in place of the hub."""
    name, options = parse_command(command_line)
    entry = load_catalog()[name]
    command = PlaceInstance(model_card=entry.card, engine="auto", **options)
    if choose_entry_format(state, entry, command, ()).model_id == entry.gguf:
        command = PlaceInstance(model_card=entry.gguf_card, engine="llamacpp", **options)
    command = resolve_engine(state, command, capability=capability)
    return plan_placement(state, select_context(state, command))


@pytest.mark.parametrize("cluster", sample(CLUSTERS, "mac16"))
@pytest.mark.sweep(3)
def test_each_command_places_with_the_advertised_context(cluster):
    assert list(best(cluster)) == list(PURPOSES)
    for purpose, item in best(cluster).items():
        plan = place(state_of(cluster), item["command"], PURPOSES[purpose].capability)
        assert isinstance(plan, Plan), plan
        placed = plan.problem.card.model_id, plan.context_tokens, len(plan.shards)
        assert placed == (item["model"], item["context_tokens"], item["n_nodes"])
        assert purpose in load_catalog()[item["name"]].purposes
    assert best(cluster)["agent"]["context_tokens"] >= max(agent.min_context_tokens for agent in AGENTS.values())
    assert max(map(len, format_recommendations(recommend(cluster)[0]))) <= 80


@pytest.mark.long
def test_docs_list_the_same_models():
    page = (Path(__file__).parents[3] / "docs/getting-started/choosing-a-model.md").read_text()
    rows = [re.findall(r"`(.+?)`", line) for line in page.splitlines() if line.startswith("|") and "`" in line]
    clusters = ["mac8", "laptop", "mac16", "mac16 other16", "pc", "mac32", "mac128"]
    assert rows == [[best(cluster)[purpose]["name"] for purpose in ("chat", "agent")] for cluster in clusters]


@pytest.mark.long
@pytest.mark.parametrize(
    ("shares_ram", "caveat"), sample_first([(False, ""), (True, ", an integrated GPU that may not beat the CPU")])
)
async def test_idle_gpu_is_mentioned(shares_ram, caveat):
    facts = make_machine("pc", 64, make_card_device(12, llamacpp_name=None, backend="vulkan", shares_ram=shares_ram))
    node = SimpleNamespace(
        state=make_state(nodes={"pc": facts}), store=SimpleNamespace(models=list), engine_name=lambda _: "auto"
    )
    reply = await ModelSearchHandlers(node).recommend_models({}, None)
    assert f"no engine can use gpu0 on pc{caveat}; to enable it, run there: exo engine install" in reply["note"]


def test_context_lengths_are_those_of_launch():
    minimum = max(agent.min_context_tokens for agent in AGENTS.values())
    assert (DEFAULT_CONTEXT_TOKENS, minimum) == (LAUNCH_CONTEXT_TOKENS, MIN_AGENT_CONTEXT_TOKENS)


@pytest.mark.long
def test_pc_gets_a_mixture_of_experts_that_also_places_from_its_header():
    item = best("pc")["agent"]
    assert (item["name"], item["model"]) == ("qwen4-35b-a3b", load_catalog()["qwen4-35b-a3b"].gguf)
    plan = plan_real_model(state_of("pc"), item["name"], **parse_command(item["command"])[1])
    assert (plan.context_tokens, plan.uses_gpu) == (item["context_tokens"], True)


@pytest.mark.long
def test_what_another_machine_would_add_is_what_a_pair_gets():
    gains = {item["purpose"]: item["name"] for item in recommend("mac16")[0] if item["with_node_like"] == "mac16"}
    pair = {purpose: item["name"] for purpose, item in best("mac16 other16").items()}
    assert gains
    assert gains == {purpose: name for purpose, name in pair.items() if name != best("mac16")[purpose]["name"]}


@pytest.mark.long
def test_another_machine_that_improves_nothing_gets_a_note():
    items, note = recommend("pc")
    assert not any(item["with_node_like"] for item in items)
    assert note.startswith("one more node like pc would run a second model at the same time, or models up to ")


@pytest.mark.long
def test_agent_without_a_gpu_has_a_caveat():
    assert "takes minutes" in best("laptop")["agent"]["caveat"]
    assert best("pc")["agent"]["caveat"] is None


@pytest.mark.long
def test_placed_model_does_not_change_the_recommendation():
    chat = best("mac16")["chat"]
    instance = place(state_of("mac16"), chat["command"], "completion").to_instance("c")
    busy = make_state(nodes={"mac16": MACHINES["mac16"]}, instances=[instance])
    assert Recommender.for_idle_cluster(busy, "auto", ()).recommend("chat") == chat


@pytest.mark.long
def test_model_must_fit_the_disk_unless_it_is_downloaded():
    state, usual = make_state(nodes={"a": make_mac("a", 128, 450, free_disk_bytes=4 * GIB)}), best("mac128")["chat"]
    assert Recommender(state, "auto", ()).recommend("chat")["total_bytes"] < 4 * GIB
    assert Recommender(state, "auto", {usual["model"]}).recommend("chat") == {**usual, "local": True}


@pytest.mark.long
def test_model_that_only_mlx_vlm_implements_is_not_recommended_on_mlx():
    state = make_state(nodes={"a": make_mac("a", 128, 300, engines=("mlx",))})
    assert Recommender(state, "auto", ()).recommend("agent")["name"] == "qwen3.6-35b-a3b"


@pytest.mark.long
@pytest.mark.parametrize(("build", "name"), [(12968, "qwen3.6-35b-a3b"), (12969, "qwen4-35b-a3b")])
def test_build_gets_only_models_that_it_loads(build, name):
    state = make_state(nodes={"pc": MACHINES["pc"].model_copy(update={"max_llama_build": build})})
    assert Recommender(state, "auto", ()).recommend("agent")["name"] == name


def test_purposes_that_need_a_missing_extra_get_no_model():
    recommender = Recommender(make_state(nodes={"a": make_mac("a", 32, 180, engines=("mlx",))}), "auto", ())
    assert [purpose for purpose in PURPOSES if recommender.recommend(purpose)] == ["chat", "agent"]
