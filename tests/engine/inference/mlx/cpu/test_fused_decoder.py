"""Fused decoder layers against unmodified mlx-lm. Inputs have at most 16 positions, which needs no OpenBLAS."""

import copy

import mlx.core as mx
import numpy as np
import pytest
from mlx.utils import tree_map

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from exo_cli.engine.inference.mlx.cpu.fused_decoder import fuse_layers
from exo_cli.engine.inference.mlx.cpu.linear import install_matmul_kernels
from exo_cli.engine.inference.mlx_lm_imports import build_model, import_model_module

CACHE = import_model_module("cache")
CONFIG = {
    "model_type": "llama",
    "hidden_size": 128, "num_hidden_layers": 2, "intermediate_size": 96, "num_attention_heads": 4,
    "num_key_value_heads": 2, "head_dim": 32, "rms_norm_eps": 1e-5, "vocab_size": 64, "rope_theta": 1e4,
    "max_position_embeddings": 512, "tie_word_embeddings": False,
}  # fmt: skip
SCALING = {"factor": 4.0, "original_max_position_embeddings": 32}
VARIANTS = {
    "llama": {},
    "gguf": {"rope_traditional": True},
    "biases": {"attention_bias": True, "mlp_bias": True},
    "llama3": {"rope_scaling": SCALING | {"rope_type": "llama3"}},
    "linear": {"rope_scaling": SCALING | {"rope_type": "linear"}},
    "qwen2-yarn": {"model_type": "qwen2", "rope_scaling": SCALING | {"type": "yarn"}},
    "qwen3": {"model_type": "qwen3", "hidden_size": 96},
    "qwen3_moe": {
        "model_type": "qwen3_moe", "num_experts": 4, "num_experts_per_tok": 2, "decoder_sparse_step": 1,
        "mlp_only_layers": [1], "moe_intermediate_size": 32, "norm_topk_prob": True,
    },
}  # fmt: skip


def make_models(*, fuses=True, **config):
    mx.random.seed(0)
    reference = build_model(CONFIG | config)
    reference.update(tree_map(lambda value: value * mx.random.uniform(0.5, 2.5, value.shape), reference.parameters()))
    fused = copy.deepcopy(reference)
    install_matmul_kernels(fused, 1)
    assert fuse_layers(fused.model) == fuses
    return fused, reference


def step(model, cache, length, rows=1, seed=0):
    tokens = np.random.default_rng([seed, length]).integers(64, size=(rows, length))
    return np.array(model(mx.array(tokens), cache=cache))


def assert_same(scenario, **config):
    actual, expected = (list(scenario(model, CACHE.make_prompt_cache(model))) for model in make_models(**config))
    for index, pair in enumerate(zip(actual, expected, strict=True)):
        np.testing.assert_allclose(*pair, atol=0.02, equal_nan=False, err_msg=f"step {index}")


@pytest.mark.parametrize("variant", VARIANTS)
def test_prefill_and_decode_match_mlx_lm(variant):
    assert_same(lambda model, cache: (step(model, cache, n) for n in (13, 15, 1, 1, 4, 9, 1)), **VARIANTS[variant])


def test_forks_trims_and_growth_do_not_overwrite_each_other(monkeypatch):
    monkeypatch.setattr(CACHE.KVCache, "step", 12)

    def scenario(model, cache):
        caches, rng = [cache], np.random.default_rng(0)
        yield step(model, cache, 12)
        for seed in range(80):
            cache = caches[rng.integers(len(caches))]
            if rng.random() < 0.3:
                caches = [*caches[-2:], copy.deepcopy(cache)]
            if rng.random() < 0.3:
                CACHE.trim_prompt_cache(cache, 2)
            yield step(model, cache, int(rng.integers(1, 4)), seed=seed)

    assert_same(scenario)


def test_growing_the_cache_copies_one_layer_at_a_time():
    fused, _ = make_models(num_hidden_layers=12)
    cache = CACHE.make_prompt_cache(fused)
    for layer in cache:
        mx.eval(layer.update_and_fetch(*(mx.zeros((1, 2, 8192, 32), mx.float16) for _ in "kv")))
    mx.synchronize()
    mx.reset_peak_memory()
    before = mx.get_active_memory()
    step(fused, cache, 1)
    assert mx.get_peak_memory() - before < 3 * cache[0].nbytes


def test_rows_join_and_leave_a_padded_batch():
    def scenario(model, single):
        batch = [CACHE.BatchKVCache([0, 3]) for _ in single]
        yield step(model, batch, 8, rows=2)[:, 3:]
        yield step(model, single, 15)
        for layer, other in zip(batch, single, strict=True):
            layer.extend(other.merge([other]))
        yield from (step(model, batch, 1, rows=3, seed=seed) for seed in range(3))
        yield step(model, [layer.extract(1) for layer in batch], 2)
        for rows, length in (([1, 0], 1), ([0], 12)):
            for layer in batch:
                layer.filter(rows)
            yield from (step(model, batch, length, rows=len(rows), seed=seed) for seed in range(2))
        yield step(model, [CACHE.BatchKVCache([5]) for _ in single], 14)[:, 5:]

    assert_same(scenario)


def test_other_caches_use_the_unfused_layers():
    def scenario(model, cache):
        yield step(model, None, 5)
        window = [CACHE.RotatingKVCache(4) for _ in cache]
        yield from (step(model, window, length) for length in (7, 1))

    assert_same(scenario)


def test_new_caches_are_float16_and_float32_caches_continue():
    fused, reference = make_models()
    new, old = (CACHE.make_prompt_cache(fused) for _ in range(2))
    step(fused, new, 9)
    step(reference, old, 9)
    assert 2 * new[0].nbytes == old[0].nbytes
    np.testing.assert_allclose(step(fused, copy.deepcopy(old), 1), step(reference, old, 1), atol=1e-4)


@pytest.mark.parametrize(
    "config",
    [
        {"head_dim": 8},
        {"layer_types": ["full_attention", "sliding_attention"], "sliding_window": 4},
    ],
)
def test_unsupported_variants_keep_the_generic_path(config):
    assert_same(lambda model, cache: [step(model, cache, 7)], fuses=False, **config)
