"""Machines keep their standing whatever has been measured or observed on each."""

from itertools import product
from random import Random

import pytest

from exo_cli.engine.core.placement.plan import compare_plans
from exo_cli.engine.core.placement.second_machine import compare_second_machine
from exo_cli.engine.core.placement.workloads import CHAT, RequestSize
from exo_cli.engine.core.scheduler.routing import RoutingTable
from exo_cli.engine.rpc.recommendations import Recommender
from exo_cli.engine.store.catalogue import load_catalog
from tests.engine.core.placement.test_observed_speed import START, finish, plan
from tests.engine.rpc.handlers.test_router import make_chat
from tests.support.households import RPC_BUILD, make_gpu, make_household, make_pc, with_speed

ENGINES = ("mlx", "llamacpp")
MODELS = ("qwen3-4b", "qwen3-8b")


def find_card(engine, name=MODELS[0]):
    entry = load_catalog()[name]
    return entry.gguf_card if engine == "llamacpp" else entry.card


def plan_on(state, engine, nodes, name=MODELS[0]):
    return plan(state, find_card(engine, name), engine=engine, nodes=tuple(nodes), min_nodes=len(nodes))


def make_machines(names="ab"):
    return make_household(*(make_pc(name, 32, llama_rpc=RPC_BUILD) for name in names))


def set_facts(state, facts):
    node = state.nodes[facts.name]
    state.nodes[facts.name] = node.model_copy(update={"facts": facts})


def serve(state, engine, nodes, name=MODELS[0], *, slowdown=1.0, prompt_tokens=512, times=3):
    """Log requests on machines whose larger models and shorter contexts come closer to the prediction."""
    reference = plan_on(make_machines(state.nodes), engine, nodes, name)
    predicted = reference.problem.speed.estimate(reference.shards, RequestSize(prompt_tokens, 32))
    slowdown *= (3 if name == MODELS[0] else 1.5) * (1 + prompt_tokens / 4000)
    rates = 32 / predicted.decode_seconds / slowdown, prompt_tokens / predicted.prefill_seconds / slowdown
    instance = plan_on(state, engine, nodes, name).to_instance("i")
    finish(state, instance, *rates, prompt_tokens=prompt_tokens, times=times)


def count_layers(state, engine, nodes="ab"):
    return {shard.node_id: len(shard.layers) for shard in plan_on(state, engine, nodes).shards}


def draw_history(state, engine, random):
    """Apply random requests and probes to equal machines, and yield after each."""
    for node in list(state.nodes.values()):  # The bandwidth test is noisy.
        set_facts(state, node.facts.model_copy(update={"bytes_per_second": random.uniform(10e9, 20e9)}))
    for _ in range(10):
        node_id = random.choice([*state.nodes])
        if random.random() < 0.2:
            facts = state.nodes[node_id].facts
            probed = with_speed(make_pc(node_id, 32))
            probe = random.choice(["speed", "llamacpp_speeds"])
            set_facts(state, facts.model_copy(update={probe: getattr(probed, probe)}))
        else:
            serve(
                state,
                engine,
                random.choice([node_id, node_id, "ab"]),
                random.choice(MODELS),
                slowdown=random.uniform(0.95, 1.05),
                prompt_tokens=random.choice([200, 200, 500, 3000, 20_000]),
                times=random.randint(1, 5),
            )
        yield


@pytest.mark.long
@pytest.mark.parametrize(("engine", "seed"), list(product(ENGINES, [*range(12), 26, 89])))
@pytest.mark.sweep(6)
def test_equal_machines_get_equal_layers_after_any_history(engine, seed):
    names = "abc" if seed % 2 else "ab"
    state = make_machines(names)
    fresh = count_layers(state, engine, names)
    assert max(fresh.values()) - min(fresh.values()) <= 1
    for _ in draw_history(state, engine, Random(seed)):
        assert count_layers(state, engine, names) == fresh


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("name", MODELS)
def test_machine_that_is_slower_at_the_same_work_gets_fewer_layers(engine, name):
    state = make_machines()
    serve(state, engine, "a", name, slowdown=2)
    serve(state, engine, "b", name)
    layers = count_layers(state, engine)
    assert 2 * layers["a"] <= layers["b"] + 2
    assert plan(state, find_card(engine), engine=engine).node_ids == ("b",)


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize(("used_id", "slowdown"), list(product("ab", [0.05, 20])))
def test_machine_with_slower_memory_gets_fewer_layers_whichever_was_used(engine, used_id, slowdown):
    state = make_machines()
    set_facts(state, state.nodes["a"].facts.model_copy(update={"bytes_per_second": 4e9}))
    fresh = count_layers(state, engine)
    serve(state, engine, used_id, slowdown=slowdown)
    assert count_layers(state, engine) == fresh
    assert 3 * fresh["a"] <= fresh["b"]
    assert plan(state, find_card(engine), engine=engine).node_ids == ("b",)


def test_probe_of_one_cpu_does_not_scale_the_assumed_rate_of_another():
    with_gpu = make_pc("b", 32, make_gpu(12, runs_mlx=True, llamacpp="cuda"))
    peers = make_pc("a", 32), with_speed(make_pc("a", 32))
    models = [plan_on(make_household(peer, with_gpu), "llamacpp", "b").problem.speed for peer in peers]
    assert models[0].cpu_rate("b") == models[1].cpu_rate("b")


@pytest.mark.parametrize("slowdown", [0.05, 20])
def test_use_of_one_engine_keeps_its_standing_beside_the_other(slowdown):
    def compare_engines():
        mlx_seconds, llamacpp_seconds = compare_plans([plan_on(state, engine, "a") for engine in ENGINES])
        return mlx_seconds / llamacpp_seconds

    state = make_machines()
    before = compare_engines()
    serve(state, "mlx", "a", slowdown=slowdown)
    assert compare_engines() == pytest.approx(before, rel=0.01)
    serve(state, "llamacpp", "a", slowdown=2 * slowdown)
    assert compare_engines() == pytest.approx(before / 2, rel=0.01)


@pytest.mark.parametrize("other_work", [{"name": MODELS[1]}, {"prompt_tokens": 20_000}])
def test_timings_of_different_work_rank_neither_plans_nor_replicas(other_work):
    state = make_machines()
    serve(state, "mlx", "a")
    serve(state, "mlx", "b", **other_work)
    plans = [plan_on(state, "mlx", node_id) for node_id in "ab"]
    first, second = compare_plans(plans)
    assert first == pytest.approx(second)
    replicas = [each.to_instance(each.node_ids[0]) for each in plans]
    state.instances = {replica.instance_id: replica for replica in replicas}
    _, routing = RoutingTable().choose(state, replicas, make_chat("word " * CHAT.request.new_tokens), START)
    first, second = routing.predictions
    assert (first.prefill_seconds, first.decode_seconds) == (second.prefill_seconds, second.decode_seconds)


@pytest.mark.parametrize("slowdown", [0.05, 20])
def test_use_of_the_first_machine_does_not_change_what_a_second_is_good_for(slowdown):
    def list_verdicts():
        uses = compare_second_machine(plan(state, find_card("mlx")))
        return [(use["kind"], use["is_faster"]) for use in uses]

    state = make_machines()
    before = list_verdicts()
    serve(state, "mlx", "a", slowdown=slowdown)
    assert list_verdicts() == before
    assert [kind for kind, _ in before] == ["split", "replica"]


@pytest.mark.long
def test_slow_machine_is_not_told_that_its_untried_twin_would_run_a_better_model():
    state = make_household(make_pc("a", 32, bytes_per_second=100e9))
    recommender = Recommender(state, "mlx", ())
    for _ in range(4):
        card = load_catalog()[recommender.recommend("chat")["name"]].card
        finish(state, plan(state, card).to_instance("i"), 1, 10, times=3)
    items, _ = recommender.recommend_all()
    assert [item["name"] for item in items if item["with_node_like"] and item["purpose"] == "chat"] == []
