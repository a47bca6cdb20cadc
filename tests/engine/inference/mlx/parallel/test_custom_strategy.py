"""A newly registered sharding strategy works without changes to placement or runners."""

from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from exo_cli.engine.core.placement import plan_placement
from exo_cli.engine.core.strategies import STRATEGIES
from tests.engine.inference.rank_groups import RunnerGroup, generate_single_rank
from tests.engine.inference.tiny_models import LAYERS
from tests.engine.runner.child_harness import RunnerProcess
from tests.support.builders import make_card, make_node_facts, make_place_command, make_state
from tests.support.even_split_strategy import STRATEGY_MODULES
from tests.support.machines import list_options
from tests.support.tiny_architectures import write_tiny_model

MIB = 1 << 20


@pytest.fixture(autouse=True)
def register_even_split(monkeypatch):
    monkeypatch.setitem(STRATEGIES, "evenly", STRATEGY_MODULES)


def test_custom_strategy_is_placed_and_listed():
    state = make_state(
        nodes={name: make_node_facts(name, memory_bytes=size * MIB) for name, size in (("a", 4000), ("b", 900))}
    )
    counts = {}
    for strategy in ("evenly", "pipeline"):
        request = make_place_command(make_card(n_layers=LAYERS), min_nodes=2, strategy=strategy)
        instance = plan_placement(state, request).to_instance("command")
        counts[instance.strategy] = [len(shard.layers) for shard in instance.shards]
    assert counts == {"evenly": [3, 3], "pipeline": [5, 1]}
    assert [
        option.n_nodes for option in list_options(state, request) if option.strategy == "evenly" and not option.why_not
    ] == [2]  # A plan for one node is blocked by min_nodes.


@pytest.mark.long
def test_custom_strategy_output_matches_single_rank(tmp_path):
    folder = write_tiny_model(tmp_path / "m", "llama", narrow=True)
    child = partial(
        RunnerProcess,
        module="tests.support.even_split_strategy.child",
        env={"PYTHONPATH": str(Path(__file__).parents[5])},
    )
    with ExitStack() as stack:
        group = RunnerGroup(stack, folder, 2, child=child, strategy="evenly")
        assert [len(shard.layers) for shard in group.instance.shards] == [3, 3]
        group.submit("t", temperature=0, max_tokens=12)
        group.done("t")
        assert group.text("t") == generate_single_rank(folder, "hello", temperature=0, max_tokens=12)
        group.stop()
