"""Engine selection, node eligibility and per-engine memory accounting."""

import pytest

from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.placement import choose_plan, list_plan_options, suggest_alternative
from exo_cli.engine.core.placement.engines import PLUGIN_PROFILE, engine_profile, runs_on
from exo_cli.engine.core.placement.memory import estimate_memory, node_memory
from exo_cli.engine.core.scheduler.instances import select_engine
from tests.support.builders import MIB, a_card, a_node, a_state, a_wish, an_instance

CARD = a_card(source="gguf", path="/m.gguf")
BOTH = ("llamacpp", "mlx", "scripted")


def a_cluster(**backends):
    """Build node facts from name=backend pairs, with all engines installed."""
    return {name: a_node(name, backends=(backend,), engines=BOTH) for name, backend in backends.items()}


def chosen(nodes, wish, *instances):
    return select_engine(a_state(nodes=nodes, instances=instances), wish).engine


def test_unsharded_gguf_uses_llamacpp_on_cpu_nodes():
    assert chosen(a_cluster(a="mlx_cpu"), a_wish(CARD)) == "llamacpp"
    assert chosen({"a": a_node(engines=("mlx", "scripted"))}, a_wish(CARD)) == "mlx", "llamacpp is missing"
    assert chosen(a_cluster(a="mlx_cpu"), a_wish(a_card())) == "mlx", "no GGUF file"
    assert chosen(a_cluster(a="mlx_cpu", b="mlx_cuda"), a_wish(CARD)) == "mlx"
    assert chosen(a_cluster(a="mlx_cpu", b="mlx_cuda"), a_wish(CARD, nodes=("a",))) == "llamacpp"


@pytest.mark.parametrize(
    ("backends", "engine"),
    [
        (("mlx_metal", "mlx_cpu"), "llamacpp"),
        (("mlx_cuda", "mlx_cpu", "llamacpp_gpu"), "llamacpp"),
        (("mlx_cuda", "mlx_cpu", "llamacpp_cpu"), "mlx"),
        (("llamacpp_cpu",), "llamacpp"),
    ],
)
def test_llamacpp_is_preferred_where_it_can_use_the_hardware(backends, engine):
    state = a_state(nodes={"a": a_node(backends=backends, engines=BOTH)})
    assert select_engine(state, a_wish(CARD)).engine == engine
    assert select_engine(state, a_wish(CARD), mlx_supported=False).engine == "llamacpp"


@pytest.mark.parametrize(("build", "uses_vram"), [("llamacpp_cpu", False), ("llamacpp_gpu", True)])
def test_only_a_gpu_build_of_llamacpp_is_charged_against_vram(build, uses_vram):
    vram, ram = 2048 * MIB, 4096 * MIB
    nodes = {
        "a": a_node(backends=("mlx_cuda", build), engines=BOTH, model_memory_bytes=vram, memory_available_bytes=ram)
    }
    plan = choose_plan(a_state(nodes=nodes), a_wish(CARD, engine="llamacpp"))
    assert plan.problem.memory["a"].free_bytes == (vram if uses_vram else ram)
    state, size = a_state(nodes=nodes, instances=[plan.to_instance("x")]), plan.shards[0].memory_bytes
    assert node_memory(state, "llamacpp")["a"].reserved_bytes == size
    assert node_memory(state, "mlx")["a"].reserved_bytes == (size if uses_vram else 0)


@pytest.mark.parametrize("split", [{"min_nodes": 2}, {"strategy": "tensor"}, {"nodes": ("a", "b"), "layers": (6, 6)}])
def test_sharded_request_uses_mlx(split):
    assert chosen(a_cluster(a="mlx_cpu", b="mlx_cpu"), a_wish(CARD, **split)) == "mlx"


def test_model_too_large_for_one_node_uses_mlx():
    nodes = {name: a_node(name, engines=BOTH, memory_bytes=0, memory_available_bytes=170 * MIB) for name in ("a", "b")}
    large = a_card(source="gguf", path="/m.gguf", n_layers=20, layer_bytes=9 * MIB)
    assert chosen(nodes, a_wish(large)) == "mlx"


@pytest.mark.parametrize("engine", ["mlx", "llamacpp"])
def test_placed_model_keeps_its_engine(engine):
    assert chosen(a_cluster(a="mlx_cpu"), a_wish(CARD), an_instance(card=CARD, engine=engine)) == engine


def reason(wish, **facts):
    rejection = choose_plan(a_state(nodes={"a": a_node(**facts)}), wish)
    assert isinstance(rejection, Rejection)
    return rejection.reason, rejection.hint


def test_node_without_engine_is_ineligible():
    request = a_wish(CARD, engine="llamacpp")
    assert reason(request, engines=("mlx",)) == ("no node has the llamacpp engine", "pip install 'exo-cli[llamacpp]'")
    nodes = {"a": a_node("a"), **a_cluster(b="mlx_cpu")}
    plan = choose_plan(a_state(nodes=nodes), request)
    assert [shard.node_id for shard in plan.shards] == ["b"]


def test_engine_without_sharding_is_limited_to_one_node():
    request = a_wish(CARD, engine="llamacpp")
    state = a_state(nodes=a_cluster(a="mlx_cpu", b="mlx_cpu"))
    assert "cannot split" in choose_plan(state, request.model_copy(update={"min_nodes": 2})).reason
    reasons = {(option.strategy, option.n_nodes): option.why_not for option in list_plan_options(state, request)}
    assert reasons["pipeline", 1] is None
    assert "cannot split" in reasons["pipeline", 2]


def test_plugin_engine_is_placed_on_nodes_that_advertise_it():
    request = a_wish(CARD, engine="theirs:x")
    assert engine_profile("theirs:x") is PLUGIN_PROFILE
    assert reason(request)[0] == "unknown engine 'theirs': no node has it"
    assert runs_on("theirs:x", a_node(engines=("theirs",)))
    assert len(choose_plan(a_state(nodes={"a": a_node(engines=("theirs",))}), request).shards) == 1


def test_llamacpp_kv_cache_estimate_covers_three_contexts():
    mlx_bytes, llamacpp_bytes = (estimate_memory(CARD, engine, 512).layer_bytes for engine in ("mlx", "llamacpp"))
    assert llamacpp_bytes - mlx_bytes == CARD.kv_bytes(3 * 512, 1, 2) - CARD.kv_bytes(512, 1, 4)


def test_suggested_alternative_keeps_engine():
    request = a_wish(CARD, engine="llamacpp", min_nodes=2)
    alternative = suggest_alternative(a_state(nodes=a_cluster(a="mlx_cpu")), request)
    assert alternative.command == "exo place tiny --engine llamacpp"


def test_cpu_working_memory_has_a_floor_for_short_contexts():
    card = a_card(context_length=8192)
    short, medium, long = (estimate_memory(card, "mlx", tokens).runner_bytes for tokens in (256, 4096, 8192))
    assert short == medium < long
