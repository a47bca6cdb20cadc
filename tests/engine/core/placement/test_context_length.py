"""The default context length that the accepting node puts into a placement command."""

import pytest

from exo_cli.engine.core.placement.memory import estimate_memory, shard_bytes
from exo_cli.engine.core.scheduler.instances import select_context
from exo_cli.engine.core.scheduler.model_commands import decide_place
from tests.support.builders import make_card, make_instance, make_node_facts, make_place_command, make_state
from tests.support.machines import list_options
from tests.support.tiers import sample_first

CARD = make_card(context_length=100_000)


def required_bytes(tokens):
    return estimate_memory(CARD, "mlx", tokens).total_bytes(CARD.n_layers, is_first=True)


def make_cluster(size, **fields):
    nodes = {name: make_node_facts(name, memory_bytes=0, memory_available_bytes=size) for name in "ab"}
    return make_state(nodes=nodes, **fields)


@pytest.mark.parametrize(
    ("size", "expected"),
    sample_first(
        [
            (2 * required_bytes(100_000), 100_000),
            (2 * required_bytes(65_536), 65_536),
            (required_bytes(40_960), 32_768),
            (required_bytes(20_480), 17_920),
            (required_bytes(8192), 7168),
            (required_bytes(8192) * 16 // 15 + 1, 8192),
        ]
    ),
)
def test_default_context_grows_with_memory_without_adding_nodes(size, expected):
    state, command = make_cluster(size), make_place_command(CARD)
    [created] = decide_place(state, select_context(state, command), "x", ())
    assert (created.instance.context_tokens, len(created.instance.shards)) == (expected, 1)
    assert list_options(state, command)[0].context_tokens == expected


def test_explicit_context_is_kept():
    command = make_place_command(CARD, context_tokens=8192)
    assert select_context(make_cluster(1 << 40), command) == command


def test_existing_instance_with_shorter_context_is_reused():
    state = make_cluster(1 << 40, instances=[make_instance("i", ("a",), CARD)])
    assert decide_place(state, select_context(state, make_place_command(CARD)), "x", ()) == ()


def test_default_context_evicts_nothing():
    other = make_instance("i", ("a",), make_card("other"))
    size = required_bytes(16_384) + shard_bytes(other, other.shards[0])
    nodes = {"a": make_node_facts(memory_bytes=0, model_memory_bytes=size)}
    state = make_state(nodes=nodes, instances=[other], runners={"i-0": "Ready"})
    [created] = decide_place(state, select_context(state, make_place_command(CARD, evict=True)), "x", ())
    assert created.instance.context_tokens == 14_336
