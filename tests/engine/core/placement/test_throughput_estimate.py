"""Decode throughput estimates from weight size and memory bandwidth."""

import pytest

from exo_cli.engine.core.placement import choose_plan
from tests.support.builders import MIB, make_card, make_node_facts, make_place_command, make_state

# 16-bit weights: ten 10 MiB layers and a 4 MiB LM head.
CARD = make_card(
    n_layers=10, layer_bytes=10 * MIB, vocab_size=2 * MIB // 64, hidden_size=64, embedding_bytes=4 * MIB,
    storage_bytes=104 * MIB,
)  # fmt: skip


def make_plan(*speeds, backend="mlx_metal", card=CARD):
    nodes = {
        name: make_node_facts(name, backends=(backend,), bytes_per_second=speed)
        for name, speed in zip("abc", speeds, strict=False)
    }
    return choose_plan(make_state(nodes=nodes), make_place_command(card, min_nodes=len(speeds)))


def test_estimate_reads_the_weights_once_per_token():
    assert make_plan(104 * MIB).tokens_per_second == pytest.approx(1, rel=0.01)


def test_pipeline_stages_are_estimated_sequentially():
    assert make_plan(104 * MIB, 104 * MIB).tokens_per_second == pytest.approx(1, rel=0.02)


@pytest.mark.parametrize(("bits", "cpu_bits"), [(3, 8.5), (4, 4.5), (6, 8.5), (8, 8.5), (None, 16)])
def test_cpu_estimate_follows_the_width_that_it_unpacks(bits, cpu_bits):
    card = CARD.model_copy(update={"bits": bits})
    on_gpu, on_cpu = (make_plan(10 * MIB, backend=backend, card=card) for backend in ("mlx_metal", "mlx_cpu"))
    expected = 1 / on_gpu.tokens_per_second * cpu_bits / (bits + 0.5 if bits else 16)
    assert 1 / on_cpu.tokens_per_second == pytest.approx(expected, rel=0.01)
