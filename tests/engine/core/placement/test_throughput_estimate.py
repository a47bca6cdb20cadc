"""The guess at tokens a second: weights through memory, node after node."""

import pytest

from exo_cli.engine.core.placement import choose_plan, estimate_tokens_per_second
from tests.support.builders import MIB, a_card, a_node, a_state, a_wish

# 16 bits a weight: ten layers of 10 MiB, and a head of 4 MiB.
CARD = a_card(
    n_layers=10, layer_bytes=10 * MIB, vocab_size=2 * MIB // 64, hidden_size=64, embedding_bytes=4 * MIB,
    storage_bytes=104 * MIB,
)  # fmt: skip


def plan(*speeds, backend="mlx_metal", card=CARD):
    nodes = {
        name: a_node(name, backends=(backend,), bytes_per_second=speed)
        for name, speed in zip("abc", speeds, strict=False)
    }
    return choose_plan(a_state(nodes=nodes), a_wish(card, min_nodes=len(speeds)))


def test_each_weight_is_read_once_a_token():
    assert estimate_tokens_per_second(plan(1040 * MIB)) == pytest.approx(10)
    assert estimate_tokens_per_second(plan(1040 * MIB), active_fraction=0.48) == pytest.approx(20)


def test_the_nodes_of_a_pipeline_follow_each_other():
    assert estimate_tokens_per_second(plan(1040 * MIB, 1040 * MIB)) == pytest.approx(10)
    assert estimate_tokens_per_second(plan(1040 * MIB, None)) is None


def test_packed_weights_are_no_quicker_on_a_cpu_than_those_of_16_bits():
    card = CARD.model_copy(update={"bits": 4})
    packed, packed_on_cpu, on_cpu = (
        estimate_tokens_per_second(plan(1040 * MIB, backend=backend, card=card))
        for backend, card in (("mlx_metal", card), ("mlx_cpu", card), ("mlx_cpu", CARD))
    )
    assert on_cpu == pytest.approx(10)
    assert packed_on_cpu == pytest.approx(packed * 4.5 / 16)
