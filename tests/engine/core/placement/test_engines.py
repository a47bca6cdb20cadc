"""Engine selection, node eligibility and per-engine memory accounting."""

import pytest

from exo_cli.engine.core.engines import PLUGIN_PROFILE, engine_profile
from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.placement import choose_plan
from exo_cli.engine.core.placement.engines import runs_on
from exo_cli.engine.core.placement.memory import estimate_memory
from tests.support.builders import MIB, make_card, make_instance, make_node_facts, make_place_command, make_state
from tests.support.machines import (
    list_options,
    make_card_device,
    make_machine,
    make_unified_machine,
    plan_with_advice,
    resolve_engine,
    resolve_real_model,
)

CARD = make_card(source="gguf", path="/m.gguf")
ALL_ENGINES = ("llamacpp", "mlx", "scripted")


def make_nodes(**backends):
    """Build node facts from name=backend pairs, with all engines installed."""
    return {name: make_node_facts(name, backends=(backend,), engines=ALL_ENGINES) for name, backend in backends.items()}


def choose_engine(nodes, request, *instances):
    return resolve_engine(
        make_state(nodes=nodes, instances=instances), request.model_copy(update={"engine": "auto"})
    ).engine


def test_unsharded_gguf_uses_llamacpp_on_cpu_nodes():
    assert choose_engine(make_nodes(a="mlx_cpu"), make_place_command(CARD)) == "llamacpp"
    assert choose_engine({"a": make_node_facts(engines=("mlx", "scripted"))}, make_place_command(CARD)) == "mlx", (
        "llamacpp is missing"
    )
    assert choose_engine(make_nodes(a="mlx_cpu"), make_place_command(make_card())) == "mlx", "no GGUF file"
    assert choose_engine(make_nodes(a="mlx_cpu", b="mlx_cuda"), make_place_command(CARD)) == "mlx"
    assert choose_engine(make_nodes(a="mlx_cpu", b="mlx_cuda"), make_place_command(CARD, nodes=("a",))) == "llamacpp"


@pytest.mark.parametrize(
    ("machine", "engine"),
    [
        (make_unified_machine("a", 32, 24), "llamacpp"),
        (make_machine("a", 32, make_card_device(24, runs_mlx=True)), "llamacpp"),
        (make_machine("a", 32, make_card_device(24, runs_mlx=True, llamacpp_name=None)), "mlx"),
        (make_machine("a", 32, backends=("llamacpp_cpu",)), "llamacpp"),
    ],
)
def test_llamacpp_is_preferred_where_it_can_use_the_hardware(machine, engine):
    assert resolve_real_model(make_state(nodes={"a": machine}), "qwen3-8b").engine == engine


@pytest.mark.parametrize("split", [{"min_nodes": 2}, {"strategy": "tensor"}, {"nodes": ("a", "b"), "layers": (6, 6)}])
def test_sharded_request_uses_mlx(split):
    assert choose_engine(make_nodes(a="mlx_cpu", b="mlx_cpu"), make_place_command(CARD, **split)) == "mlx"


def test_model_too_large_for_one_node_uses_mlx():
    nodes = {
        name: make_node_facts(name, engines=ALL_ENGINES, memory_bytes=0, memory_available_bytes=1024 * MIB)
        for name in ("a", "b")
    }
    large = make_card(source="gguf", path="/m.gguf", n_layers=20, layer_bytes=60 * MIB)
    assert choose_engine(nodes, make_place_command(large)) == "mlx"


@pytest.mark.parametrize("engine", ["mlx", "llamacpp"])
def test_placed_model_keeps_its_engine(engine):
    assert (
        choose_engine(make_nodes(a="mlx_cpu"), make_place_command(CARD), make_instance(card=CARD, engine=engine))
        == engine
    )


def get_reason_and_hint(request, **facts):
    rejection = choose_plan(make_state(nodes={"a": make_node_facts(**facts)}), request)
    assert isinstance(rejection, Rejection)
    return rejection.reason, rejection.hint


def test_node_without_engine_is_ineligible():
    request = make_place_command(CARD, engine="llamacpp")
    assert get_reason_and_hint(request, engines=("mlx",)) == (
        "no node has the llamacpp engine",
        "exo engine install  # then restart the node",
    )
    nodes = {"a": make_node_facts("a"), **make_nodes(b="mlx_cpu")}
    plan = choose_plan(make_state(nodes=nodes), request)
    assert [shard.node_id for shard in plan.shards] == ["b"]


def test_engine_without_sharding_is_limited_to_one_node():
    request = make_place_command(CARD, engine="llamacpp")
    state = make_state(nodes=make_nodes(a="mlx_cpu", b="mlx_cpu"))
    assert "cannot split" in choose_plan(state, request.model_copy(update={"min_nodes": 2})).reason
    reasons = {(option.strategy, option.n_nodes): option.why_not for option in list_options(state, request)}
    assert reasons["pipeline", 1] is None
    assert "cannot split" in reasons["pipeline", 2]


def test_option_with_too_few_nodes_has_a_blocker():
    state = make_state(nodes=make_nodes(a="mlx_cpu", b="mlx_cpu"))
    options = list_options(state, make_place_command(CARD, min_nodes=2))
    reasons = {option.n_nodes: option.why_not for option in options if option.strategy == "pipeline"}
    assert reasons == {1: "--min-nodes is 2", 2: None}


def test_plugin_engine_is_placed_on_nodes_that_advertise_it():
    request = make_place_command(CARD, engine="theirs:x")
    assert engine_profile("theirs:x") is PLUGIN_PROFILE
    assert get_reason_and_hint(request)[0] == "unknown engine 'theirs': no node has it"
    assert runs_on("theirs:x", make_node_facts(engines=("theirs",)))
    assert len(choose_plan(make_state(nodes={"a": make_node_facts(engines=("theirs",))}), request).shards) == 1


def test_llamacpp_kv_cache_estimate_covers_three_contexts():
    mlx_bytes, llamacpp_bytes = (estimate_memory(CARD, engine, 512).layer_bytes for engine in ("mlx", "llamacpp"))
    assert llamacpp_bytes - mlx_bytes == CARD.kv_bytes(3 * 512, 1, 2) - CARD.kv_bytes(512, 1, 4)


def test_suggested_alternative_keeps_engine():
    request = make_place_command(CARD, engine="llamacpp", min_nodes=2)
    rejection = plan_with_advice(make_state(nodes=make_nodes(a="mlx_cpu")), request)
    assert rejection.hint == "exo place tiny --engine llamacpp"


def test_cpu_working_memory_has_a_floor_for_short_contexts():
    card = make_card(context_length=8192)
    short, medium, long = (estimate_memory(card, "mlx", tokens).runner_bytes for tokens in (256, 4096, 8192))
    assert short == medium < long
