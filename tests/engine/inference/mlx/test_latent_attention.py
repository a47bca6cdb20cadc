"""Absorbed latent attention as a GPU runs it, compared with mlx-lm. test_architectures.py covers the CPU kernels."""

import copy

import mlx.core as mx
import numpy as np
import pytest

from exo_cli.engine.inference.mlx.emulated_gpu import enforcing_cuda_rules
from exo_cli.engine.inference.mlx.loading.latent_attention import absorb_latent_attention
from exo_cli.engine.inference.mlx_lm_imports import import_model_module
from tests.support.tiers import sample
from tests.support.tiny_architectures import ALL_CONFIGS, build_tiny_model

PROMPT, DRAFT = mx.arange(60)[None], mx.array([[7, 8, 9]])


@pytest.mark.parametrize("name", sample(["deepseek_v3", "deepseek_v32", "glm4_moe_lite", "mistral4"], "glm4_moe_lite"))
def test_a_draft_is_verified_without_expanding_the_cache(name, monkeypatch):
    model, caches = build_tiny_model(ALL_CONFIGS[name]), import_model_module("cache")
    cache = caches.make_prompt_cache(model)
    model(PROMPT, cache=cache)
    expected = model(DRAFT, cache=copy.deepcopy(cache))
    absorb_latent_attention(model, has_kernels=False)
    per_head, lengths = import_model_module("mla").MultiLinear, set()
    multiply = per_head.__call__
    monkeypatch.setattr(per_head, "__call__", lambda self, x, **kw: lengths.add(x.shape[2]) or multiply(self, x, **kw))
    np.testing.assert_allclose(model(DRAFT, cache=cache), expected, atol=1e-5)
    assert lengths == {DRAFT.size}


@pytest.mark.gpu_path
@pytest.mark.parametrize(("n_input_heads", "transpose"), [(4, True), (4, False), (1, True), (1, False)])
def test_each_head_keeps_its_quantized_weights_in_a_batch_on_cuda(n_input_heads, transpose):
    heads = import_model_module("mla").MultiLinear(64, 64, 4).to_quantized(32, 8)
    x = mx.random.normal((3, n_input_heads, 2, 64))
    with mx.stream(mx.cpu):  # On CUDA, mlx-lm's own operation has the fault that is tested here.
        expected = heads(x, transpose=transpose)
    absorb_latent_attention(heads, has_kernels=False)
    with enforcing_cuda_rules():
        actual = heads(x, transpose=transpose)
    assert actual.shape == expected.shape
    assert mx.allclose(actual, expected, atol=1e-4)
