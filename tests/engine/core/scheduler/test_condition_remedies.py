"""A drain is suggested only if no model would lose by it."""

import pytest

from exo_cli.engine.core.health import Condition
from exo_cli.engine.core.hints import fits_two_lines, split_hint
from exo_cli.engine.core.placement import choose_plan
from exo_cli.engine.core.scheduler.condition_remedies import suggest_workaround
from exo_cli.engine.core.state import Cordon, Runner
from tests.support.builders import (
    MIB,
    make_card,
    make_node_facts,
    make_place_command,
    make_state,
    make_status,
    wall_time,
)
from tests.support.households import make_gpu, make_pc


def make_condition(kind="memory_pressure", node_id="a"):
    return Condition(kind=kind, node_id=node_id, observer_id=node_id, host="mac-studio", since=wall_time(10))


def make_cluster(host=None, spare=None, n_models=1, status="Ready"):
    """Build two nodes, of which the first runs models of 4.7 GiB each."""
    nodes = {
        "a": host or make_node_facts("mac-studio", memory_bytes=16384 * MIB),
        "b": spare or make_node_facts("mac-mini"),
    }
    state = make_state(nodes=nodes)
    for number in range(n_models):
        card = make_card(f"model{number}", layer_bytes=400 * MIB, bits=4)
        plan = choose_plan(state, make_place_command(card, nodes=("a",), context_tokens=512))
        instance = plan.to_instance(f"command{number}")
        state.instances[instance.instance_id] = instance
        state.runners |= dict.fromkeys(instance.runner_ids, Runner(make_status(status)))
    return state


@pytest.mark.parametrize("kind", ["memory_pressure", "cpu_throttled"])
def test_drain_names_where_the_models_go(kind):
    state = make_cluster()
    state_hash = state.hash()
    remedy = suggest_workaround(state, make_condition(kind))
    command, advice = split_hint(remedy)
    assert command == "exo node drain mac-studio"
    assert advice.startswith("this moves its models to mac-mini")
    assert fits_two_lines(remedy)
    assert state.hash() == state_hash


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"n_models": 0}, id="nothing to move"),
        pytest.param({"n_models": 2}, id="each fits, but not both"),
        pytest.param({"status": "Loading"}, id="not serving"),
    ],
)
def test_no_drain_unless_every_model_can_move(options):
    assert suggest_workaround(make_cluster(**options), make_condition()) is None


def test_no_drain_from_a_gpu_to_a_cpu():
    host = make_pc("a", 16, make_gpu(24, runs_mlx=True))
    assert suggest_workaround(make_cluster(host, make_pc("b", 32, make_gpu(24, runs_mlx=True))), make_condition())
    assert suggest_workaround(make_cluster(host, make_pc("b", 32)), make_condition()) is None


def test_no_drain_to_an_impaired_node():
    state = make_cluster()
    state.conditions = (make_condition("cpu_throttled", "b"),)
    assert suggest_workaround(state, make_condition()) is None


@pytest.mark.parametrize("kind", ["memory_pressure", "cpu_throttled"])
def test_only_a_drain_that_followed_the_condition_is_to_be_ended(kind):
    state = make_cluster(n_models=0)
    state.cordons["a"] = Cordon(since=wall_time(20))
    remedy = suggest_workaround(state, make_condition(kind))
    assert remedy.startswith("exo node uncordon mac-studio  # first ")
    assert fits_two_lines(remedy)
    state.cordons["a"] = Cordon(since=wall_time(0))
    assert suggest_workaround(state, make_condition(kind)) is None
