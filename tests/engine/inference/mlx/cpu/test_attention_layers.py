"""Attention modules whose code is replaced, compared with mlx-lm's."""

import mlx.core as mx
import numpy as np
import pytest

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from exo_cli.engine.inference.mlx.cpu.layers.attention_layers import install_capped_attention
from exo_cli.engine.inference.mlx.loading.latent_attention import absorb_latent_attention
from exo_cli.engine.inference.mlx_lm_imports import build_model, import_model_module
from tests.engine.inference.tiny_models import CONFIGS
from tests.support.tiny_architectures import ALL_CONFIGS


def run_chunks(model):
    cache = import_model_module("cache").make_prompt_cache(model)
    return np.hstack([model(mx.arange(length)[None], cache=cache) for length in (20, 3, 1)])


@pytest.mark.long
@pytest.mark.parametrize(
    "config",
    [CONFIGS["gemma2"] | {"attn_logit_softcapping": 0.1, "sliding_window": 8}, ALL_CONFIGS["mistral4"]],
    ids=["soft cap and window", "latent with scaled queries"],
)
def test_logits_are_unchanged(config):
    model = build_model(config)
    expected, classes = run_chunks(model), [type(layer.self_attn) for layer in model.layers]
    install_capped_attention(model)
    absorb_latent_attention(model, has_kernels=True)
    assert {type(layer.self_attn) for layer in model.layers}.isdisjoint(classes)
    np.testing.assert_allclose(run_chunks(model), expected, atol=4e-5)
