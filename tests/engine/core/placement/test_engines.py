"""Which engine a placement gets, where it can go, and what it is charged."""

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
    """Nodes by name, each with its first backend; all have the extra."""
    return {name: a_node(name, backends=(each,), engines=BOTH) for name, each in backends.items()}


def chosen(nodes, wish, *instances):
    return select_engine(a_state(nodes=nodes, instances=instances), wish).engine


def test_a_whole_gguf_file_goes_to_llamacpp_where_no_gpu_is():
    assert chosen(a_cluster(a="mlx_cpu"), a_wish(CARD)) == "llamacpp"
    assert chosen({"a": a_node(engines=("mlx", "scripted"))}, a_wish(CARD)) == "mlx", "the extra is not there"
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
def test_who_asks_for_a_split_gets_mlx(split):
    assert chosen(a_cluster(a="mlx_cpu", b="mlx_cpu"), a_wish(CARD, **split)) == "mlx"


def test_what_no_node_can_hold_alone_is_split():
    nodes = {name: a_node(name, engines=BOTH, memory_bytes=0, memory_available_bytes=170 * MIB) for name in ("a", "b")}
    large = a_card(source="gguf", path="/m.gguf", n_layers=20, layer_bytes=9 * MIB)
    assert chosen(nodes, a_wish(large)) == "mlx"


@pytest.mark.parametrize("engine", ["mlx", "llamacpp"])
def test_what_is_placed_already_stays_with_its_engine(engine):
    assert chosen(a_cluster(a="mlx_cpu"), a_wish(CARD), an_instance(card=CARD, engine=engine)) == engine


def reason(wish, **facts):
    refusal = choose_plan(a_state(nodes={"a": a_node(**facts)}), wish)
    assert isinstance(refusal, Rejection)
    return refusal.reason, refusal.hint


def test_a_node_without_the_engine_is_no_candidate():
    wish = a_wish(CARD, engine="llamacpp")
    assert reason(wish, engines=("mlx",)) == ("no node has the engine llamacpp", "pip install 'exo-cli[llamacpp]'")
    nodes = {"a": a_node("a"), **a_cluster(b="mlx_cpu")}
    plan = choose_plan(a_state(nodes=nodes), wish)
    assert [part.node_id for part in plan.shards] == ["b"]


def test_an_engine_that_cannot_split_is_offered_one_node():
    wish = a_wish(CARD, engine="llamacpp")
    state = a_state(nodes=a_cluster(a="mlx_cpu", b="mlx_cpu"))
    assert "cannot split" in choose_plan(state, wish.model_copy(update={"min_nodes": 2})).reason
    told = {(kind.strategy, kind.n_nodes): kind.why_not for kind in list_plan_options(state, wish)}
    assert told["pipeline", 1] is None
    assert "cannot split" in told["pipeline", 2]


def test_an_engine_of_another_package_goes_where_a_node_says_it_is():
    wish = a_wish(CARD, engine="theirs:x")
    assert engine_profile("theirs:x") is PLUGIN_PROFILE
    assert reason(wish)[0] == "there is no engine 'theirs': no node has it"
    assert runs_on("theirs:x", a_node(engines=("theirs",)))
    assert len(choose_plan(a_state(nodes={"a": a_node(engines=("theirs",))}), wish).shards) == 1


def test_the_cache_of_llamacpp_is_charged_with_its_room_for_others_and_what_they_leave():
    one, two = (estimate_memory(CARD, engine, 512).layer_bytes for engine in ("mlx", "llamacpp"))
    assert two - one == CARD.kv_bytes(3 * 512, 1, 2) - CARD.kv_bytes(512, 1, 4)


def test_the_nearest_thing_keeps_the_engine():
    wish = a_wish(CARD, engine="llamacpp", min_nodes=2)
    near = suggest_alternative(a_state(nodes=a_cluster(a="mlx_cpu")), wish)
    assert near.command == "exo place tiny --engine llamacpp"


def test_cpu_working_memory_has_a_floor_for_short_contexts():
    card = a_card(context_length=8192)
    short, medium, long = (estimate_memory(card, "mlx", tokens).runner_bytes for tokens in (256, 4096, 8192))
    assert short == medium < long
