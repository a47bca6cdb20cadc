"""Decode throughput estimates from weight size and memory bandwidth."""

import pytest

from exo_cli.engine.core.placement import choose_plan, estimate_tokens_per_second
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


def test_estimate_reads_active_weights_once_per_token():
    assert estimate_tokens_per_second(make_plan(1040 * MIB)) == pytest.approx(10)
    assert estimate_tokens_per_second(make_plan(1040 * MIB), active_fraction=0.48) == pytest.approx(20)


def test_pipeline_stages_are_estimated_sequentially():
    assert estimate_tokens_per_second(make_plan(1040 * MIB, 1040 * MIB)) == pytest.approx(10)
    assert estimate_tokens_per_second(make_plan(1040 * MIB, None)) is None


@pytest.mark.parametrize(("bits", "cpu_bits"), [(3, 8.5), (4, 4.5), (6, 8.5), (8, 8.5), (None, 16)])
def test_cpu_estimate_follows_the_width_that_it_unpacks(bits, cpu_bits):
    card = CARD.model_copy(update={"bits": bits})
    on_gpu, on_cpu = (
        estimate_tokens_per_second(make_plan(1040 * MIB, backend=backend, card=card))
        for backend in ("mlx_metal", "mlx_cpu")
    )
    assert on_cpu == pytest.approx(on_gpu * (bits + 0.5 if bits else 16) / cpu_bits)
