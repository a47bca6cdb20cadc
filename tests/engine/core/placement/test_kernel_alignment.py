"""Tensor shares on GPUs, with the widths of published models and invented nodes."""

from itertools import product

import pytest

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.store.catalogue import load_catalog
from tests.engine.core.placement.test_tensor_shares import GIB, make_cluster, make_node, plan

METAL, CUDA, CPU = "mlx_metal", "mlx_cuda", "mlx_cpu"


def make_gpu_cluster(backend, speeds):
    return make_cluster(*(make_node(512, speed, backends=(backend,)) for speed in speeds))


def as_logged_before_format_5(card):
    fields = card.model_dump()
    del fields["tensor_units"]["widths"]
    return ModelCard.model_validate(fields)


def list_mlp_widths(result, card):
    return [card.tensor_units.widths[2] * each.mlp for each in card.tensor_slices(result.shares)]


@pytest.mark.parametrize(
    ("name", "backend", "speeds", "before", "after"),
    [
        ("llama3.1-8b", METAL, (1, 1, 1), [4800, 4768, 4768], [5120, 4608, 4608]),
        ("llama3.1-8b", CUDA, (1, 1, 1), [4800, 4768, 4768], [4864, 4736, 4736]),
        ("llama3.3-70b-8bit", METAL, (1, 1, 1), [9568, 9568, 9536], [9728, 9472, 9472]),
        ("qwen3.6-27b", METAL, (23, 10), [12128, 5280], [12288, 5120]),
        ("qwen3-235b-a22b-2507", METAL, (23, 10), [1056, 480], [1024, 512]),
        # These widths are not multiples of 512 and of 128, so the next alignment applies.
        ("qwen2.5-72b", METAL, (14, 10), [17248, 12320], [17280, 12288]),
        ("gpt-oss-120b", CUDA, (1, 1), [1440, 1440], [1472, 1408]),
    ],
)
def test_slices_are_aligned_unless_the_card_is_from_an_old_log(name, backend, speeds, before, after):
    state, card = make_gpu_cluster(backend, speeds), load_catalog()[name].card
    assert list_mlp_widths(plan(state, card, min_nodes=len(speeds)), card) == after
    assert list_mlp_widths(plan(state, as_logged_before_format_5(card), min_nodes=len(speeds)), card) == before


def test_heads_are_aligned_with_the_mlp():
    """Four of the 128 heads fill 512 inputs of the output projection."""
    card = load_catalog()["deepseek-v3.1"].card
    result = plan(make_gpu_cluster(METAL, (23, 10)), card)
    assert [128 * each.attention for each in card.tensor_slices(result.shares)] == [96, 32]
    assert list_mlp_widths(result, card) == [1536, 512]


def test_shares_suit_both_backends_of_a_mixed_group():
    card = load_catalog()["llama3.1-8b"].card
    state = make_cluster(*(make_node(speed=10, backends=(backend,)) for backend in (CUDA, METAL, METAL)))
    assert list_mlp_widths(plan(state, card, min_nodes=3), card) == [5120, 4608, 4608]


@pytest.mark.parametrize(
    ("name", "backend", "speeds"),
    [
        pytest.param("llama3.1-8b", CPU, (1, 1, 1), id="cpu"),
        pytest.param("llama3.1-8b", CPU, (14, 10), id="unequal-cpus"),
        pytest.param("llama3.1-8b-bf16", METAL, (14, 10), id="unquantized"),
        pytest.param("llama3.1-8b", METAL, (1, 1), id="already-aligned"),
        pytest.param("qwen3-235b-a22b-2507", METAL, (1, 1), id="two-thirds-on-one-rank"),
    ],
)
def test_shares_stay_where_alignment_gains_nothing(name, backend, speeds):
    state, card = make_gpu_cluster(backend, speeds), load_catalog()[name].card
    new, old = (plan(state, each, min_nodes=len(speeds)) for each in (card, as_logged_before_format_5(card)))
    assert new.shares == old.shares


def test_explicit_shares_are_not_rounded():
    assert plan(make_gpu_cluster(METAL, (1, 1)), nodes=("a", "b"), layers=(13, 8)).shares == (13, 8)


@pytest.mark.long
def test_finer_shares_are_used_when_aligned_ones_do_not_fit():
    card, alignments = load_catalog()["qwen3-235b-a22b-2507"].card, set()
    for backend, gib in product((METAL, CUDA), range(84, 100, 2)):
        state = make_cluster(make_node(gib, 23, backends=(backend,)), make_node(50, 10, backends=(backend,)))
        old = plan(state, as_logged_before_format_5(card), force=True)
        new = plan(state, card, force=True)
        assert new.missing_bytes == old.missing_bytes, (backend, gib)
        if not new.missing_bytes:
            assert new.shards[0].memory_bytes < gib * GIB
            alignments.add(list_mlp_widths(new, card)[0] % 512 == 0)
    assert alignments == {False, True}
