"""Layouts of layer kinds that tests/engine/core/placement/test_gguf_memory.py does not load, and of forged headers."""

from dataclasses import replace

import pytest

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.models.gguf_header import TENSOR_TYPES, Header, Tensor
from exo_cli.engine.core.models.gguf_layout import with_gguf_layout
from tests.support.builders import make_card
from tests.support.real_width_ggufs import read_real_width_model

CARD = make_card(n_layers=1, family="arch", hidden_size=64, n_heads=8, n_kv_heads=8, head_dim=24)


def read_layout(shapes, keys):
    tensors = tuple(Tensor(f"blk.0.{name}.weight", TENSOR_TYPES[0], shape, 0) for name, shape in shapes.items())
    header = Header({f"arch.{key}": value for key, value in keys.items()}, tensors, 0, 0)
    return with_gguf_layout(CARD, [header]).gguf_layout


@pytest.mark.parametrize(("ratios", "has_scores"), [(None, True), ((1, 4), False)])
def test_only_an_indexer_of_single_positions_has_large_scores(ratios, has_scores):
    keys = {"attention.indexer.top_k": 8, "attention.compress_ratios": ratios}
    layout = read_layout({"attn_k": (32, 64)}, keys)
    assert layout.has_index_scores == has_scores
    assert layout.block_selection == (None if has_scores else "mask")


def read_layer(shapes, keys):
    [layer] = read_layout(shapes, keys).layers
    return layer.kv_size, layer.state_size


@pytest.mark.parametrize(
    ("shapes", "keys", "sizes"),
    [
        pytest.param(
            {"attn_q": (192, 64), "attn_kv_a_mqa": (40, 64), "attn_kv_b": (256, 32)},
            {"attention.value_length": 16},
            (8 * (24 + 16), 0),
            id="latent attention of older files caches the expanded heads",
        ),
        pytest.param(
            {"attn_kv_a_mqa": (40, 64), "attn_k_b": (8, 32, 16)},
            {"attention.indexer.key_length": 12},
            (40 + 12, 0),
            id="an indexer has its own keys",
        ),
        pytest.param(
            {"attn_k": (32, 64), "indexer.k_proj": (12, 64)},
            {"attention.indexer.key_length": 12, "attention.compress_ratios": (1, 4)},
            (2 * 32 + 2 * 12, 0),
            id="an indexer of blocks also has pooled keys",
        ),
        pytest.param(
            {"ssm_conv1d": (10, 4), "ple_conv1d": (20, 4)},
            {"ple.ngram_size": 3},
            (0, 3 * 10 + 3 * 3 * 20),
            id="the convolution of n-grams is dilated",
        ),
        pytest.param(
            {"attn_k": (96, 64), "ssm_beta": (3 * 2, 64)},
            {"ssm.state_size": 16, "ssm.inner_size": 2 * 8, "ssm.time_step_rank": 2},
            (0, 2 * 16 * 16),
            id="a gated delta product pads its values",
        ),
        pytest.param(
            {"attn_k": (16, 64), "attn_v": (16, 64), "ssm_in": (300, 64), "ssm_conv1d": (160, 4)},
            {"ssm.state_size": 16, "ssm.inner_size": 128},
            (32, 3 * 160 + 16 * 128),
            id="attention beside Mamba",
        ),
        pytest.param(
            {"attn_k": (32, 64), **{f"ssm_conv1d_{name}": (1, 32, 1, 4) for name in "qkv"}},
            {"kda.head_dim": 4},
            (0, 3 * 3 * 32 + 4 * 4 * 8),
            id="delta attention has no KV cache",
        ),
        pytest.param({"shortconv.conv": (64, 3), "shortconv.in_proj": (192, 64)}, {}, (0, 2 * 64), id="convolution"),
        pytest.param({"ssm_conv1d": (4, 0)}, {}, (0, 0), id="an empty filter"),
        pytest.param({"attn_k": (16, 64)}, {"nextn_predict_layers": 1}, (0, 0), id="a draft head does not run"),
    ],
)
def test_cache_follows_from_the_tensors(shapes, keys, sizes):
    assert read_layer(shapes, keys) == sizes


@pytest.mark.parametrize(("width", "output_size"), [(31, 64), (32, 0), (64, 0)])
def test_output_of_an_expert_needs_no_space_if_it_fits_that_of_its_gate_and_value(width, output_size):
    one, two = (read_layout({"ffn_down_exps": (8, 64, width)}, {"expert_used_count": n_used}) for n_used in (1, 2))
    assert two.activation_size - one.activation_size == 3 * width + output_size


@pytest.mark.parametrize("value", [-1, 0, 1.5, 1 << 62, "x", True, (3, None), [True]], ids=repr)
def test_forged_settings_give_a_valid_card(value):
    card, [header] = read_real_width_model("gemma4-26b-a4b")
    forged = replace(header, metadata=dict.fromkeys(header.metadata, value))
    sized = with_gguf_layout(card, [forged])
    assert ModelCard.model_validate_json(sized.model_dump_json()) == sized
