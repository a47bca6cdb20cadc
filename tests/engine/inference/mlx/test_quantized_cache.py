"""The quantized KV cache in MLX's operations, against NumPy and against requests that run alone."""

import mlx.core as mx
import numpy as np
import pytest

from exo_cli.engine.inference.mlx.caches.kv_cache import KVCacheStore
from exo_cli.engine.inference.mlx.caches.quantization import QuantizedArray, quantize
from exo_cli.engine.inference.mlx.caches.quantized_attention import KV_SPLITS, quantized_attention
from exo_cli.engine.inference.mlx.caches.quantized_cache import QuantizedCache, quantize_kv_cache
from exo_cli.engine.inference.mlx.emulated_gpu import enforcing_cuda_rules
from exo_cli.engine.inference.mlx_lm_imports import import_model_module
from tests.engine.inference.mlx.test_checkpoints import FIRST, Server, chat, write_model
from tests.engine.inference.mlx.test_disk_cache import LONG, LONG_NEXT
from tests.support.tiers import sample, sample_first

CACHE = import_model_module("cache")
WIDE_HEADS = {"head_dim": 32, "hidden_size": 128}
PATHS = [pytest.param("cpu", marks=pytest.mark.cpu_path), pytest.param("gpu", marks=pytest.mark.gpu_path)]
MAX_RELATIVE_ERRORS = {4: 0.086, 8: 0.0054}
"""The RMS errors of llama.cpp's q4_0 and q8_0 on normally distributed values."""


def decode_features(words, scales):
    """Return the keys or values that words and scales stand for, without exo's code."""
    levels, scales = np.array(words).view(np.uint8), np.array(scales, np.float64)
    width, zero = 32 * scales.shape[-1], 128
    if levels.shape[-1] < width:
        levels, zero = np.stack([levels & 15, levels >> 4], axis=-1).reshape(*levels.shape[:-1], width), 8
    size = np.gcd(width, 1024)
    hadamard = np.array([[(-1) ** (i & j).bit_count() for j in range(size)] for i in range(size)]) / np.sqrt(size)
    rotated = (levels.astype(int) - zero) * scales.repeat(32, axis=-1)
    return (rotated.reshape(-1, size) @ hadamard).reshape(rotated.shape)


def relative_error(actual, expected):
    return np.linalg.norm(actual - expected) / np.linalg.norm(expected)


@pytest.mark.parametrize("bits", [4, 8])
@pytest.mark.parametrize("width", [32, 96, 128])
def test_rounding_error_is_that_of_normal_values_despite_heavy_tails(bits, width):
    x = np.random.default_rng(0).standard_t(2, (1, 2, 200, width)).astype(np.float32)
    words, scales = quantize(mx.array(x), bits)
    assert 8 * (words.nbytes + scales.nbytes) == x.size * (bits + 0.5)
    assert relative_error(decode_features(words, scales), x) < MAX_RELATIVE_ERRORS[bits]


@pytest.mark.parametrize("bits", [4, 8])
def test_tiny_rows_become_zero_and_huge_ones_are_not_clamped(bits):
    rows = mx.array([[value] + [0.0] * 31 for value in (0.0, 1e-12, 1e12, float("nan"))])
    with np.errstate(invalid="ignore"):
        decoded = decode_features(*quantize(rows, bits))
    assert not decoded[:2].any()
    assert np.isnan(decoded[2:]).all()


@pytest.mark.parametrize("path", sample_first(PATHS))
@pytest.mark.parametrize(("bits", "dtype"), sample_first([(4, mx.float32), (8, mx.float32), (8, mx.bfloat16)]))
@pytest.mark.parametrize("length", sample_first([1, 3, 20]))
@pytest.mark.parametrize("form", sample_first(["causal", "padded", "additive"]))
@pytest.mark.sweep(12)
def test_attention_matches_numpy(path, bits, dtype, length, form):
    random, kv_len = np.random.default_rng(0), 40
    queries, keys, values, sinks = (
        mx.array(random.normal(size=shape)).astype(dtype)
        for shape in ((2, 4, length, 64), (2, 2, kv_len, 64), (2, 2, kv_len, 32), (4,))
    )
    is_visible = np.tri(length, kv_len, kv_len - length, dtype=bool)
    if form != "causal":
        is_visible = is_visible & (np.arange(kv_len) >= np.array([0, 7]).reshape(2, 1, 1, 1))
    bias = np.where(is_visible, 0, -np.inf)
    mask = {"causal": "causal", "padded": mx.array(is_visible), "additive": mx.array(bias).astype(dtype)}[form]
    keys, values = (QuantizedArray(*quantize(array, bits), dtype) for array in (keys, values))
    actual = quantized_attention(queries, keys, values, scale=0.2, mask=mask, sinks=None if form == "causal" else sinks)

    keys, values = (decode_features(each.words, each.scales).repeat(2, axis=1) for each in (keys, values))
    queries, sinks = (np.array(each.astype(mx.float32)) for each in (queries, sinks))
    weights = np.exp(0.2 * queries @ keys.swapaxes(2, 3) + bias)
    totals = weights.sum(axis=-1, keepdims=True) + (form != "causal") * np.exp(sinks)[:, None, None]
    assert actual.dtype == dtype
    error = relative_error(np.array(actual.astype(mx.float32)), weights @ values / totals)
    assert error < (1e-3 if dtype == mx.float32 else 5e-3)


@pytest.mark.gpu_path
@pytest.mark.parametrize("history", ["fresh", "rolled back", "extracted", "batched", "filtered"])
def test_decoding_multiplies_by_the_whole_buffer_as_cuda_needs(history):
    def draw(n_rows, length, n_heads=2):
        return mx.random.normal((n_rows, n_heads, length, 32))

    def prefill(length):
        cache = QuantizedCache(8, CACHE.KVCache(), CACHE.KVCache())
        cache.update_and_fetch(draw(1, length), draw(1, length))
        return cache

    cache = prefill(37)
    if history == "rolled back":  # What remains past the end must not count, whatever it is.
        cache.update_and_fetch(*[draw(1, 5) * float("nan")] * 2)
        cache.trim(5)
    elif history == "extracted":
        cache = cache.merge([cache]).extract(0)
    elif history != "fresh":
        cache = cache.merge([cache, prefill(50), prefill(9)])
    if history == "filtered":
        cache.update_and_fetch(draw(3, 1), draw(3, 1))
        cache.filter([0, 2])
    n_rows = cache.keys[0].shape[0]
    queries = draw(n_rows, 1, n_heads=4)
    keys, values = cache.update_and_fetch(draw(n_rows, 1), draw(n_rows, 1))
    with enforcing_cuda_rules():
        actual = quantized_attention(queries, keys, values, scale=0.2)

    assert values.pad_to_buffer().words is cache.values[0]
    assert cache.values[0].shape[2] % KV_SPLITS == 0
    keys, values = (decode_features(each.words, each.scales).repeat(2, axis=1) for each in (keys, values))
    weights = np.exp(0.2 * np.array(queries) @ keys.swapaxes(2, 3))
    assert relative_error(np.array(actual), weights @ values / weights.sum(axis=-1, keepdims=True)) < 1e-3


def test_rows_keep_their_contents_as_they_join_and_leave_a_batch():
    class Model:
        layers = (None,)

    quantize_kv_cache(model := Model(), 4)
    store, rows = KVCacheStore(model.make_cache), [mx.random.normal((1, 2, length, 32)) for length in (5, 300, 9)]
    assert store.supports_batching()
    assert store.supports_batched_prefill()
    for row in rows:
        store.fork(1, 0, 0)
        store.get(1)[0].update_and_fetch(row[:, :, :-1], -row[:, :, :-1])
        store.add_to_batch(1, 1, 0)
    last = mx.concatenate([row[:, :, -1:] for row in rows])
    store.batch_cache(0)[0].update_and_fetch(last, -last)
    for index in (1, 0, 0):
        store.remove_from_batch(index, 1, 0)
        [leaf], row = store.get(1), rows.pop(index)
        assert leaf.offset == row.shape[2]
        for stored, expected in ((leaf.keys, row), (leaf.values, -row)):
            assert relative_error(decode_features(*stored), np.array(expected)) < 0.1


@pytest.mark.long
@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize(
    "name",
    sample(["llama", "gpt_oss", "qwen3_5", "gemma4_shared_kv", "nemotron_h"], "gpt_oss", rest=pytest.mark.numerics),
)
def test_concurrent_requests_decode_together_and_reuse_prefixes(tmp_path, path, name):
    folder = write_model(tmp_path / "m", name, **WIDE_HEADS)
    server = Server(folder, kv_bits=8, disk=tmp_path)
    assert any(isinstance(leaf, QuantizedCache) for leaf in server.runner.kv_caches.new_cache())
    prompts = FIRST, chat("Name a dog."), chat("What is a cat, and how does it differ from a dog?")
    requests, batch_sizes = [server.submit(params) for params in prompts], set()
    while server.scheduler.has_unfinished_requests:
        server.step()
        batch_sizes.add(server.runner.kv_caches.batch_size(0))
    assert max(batch_sizes) > 1
    server.run(LONG)
    restarted = Server(folder, kv_bits=8, disk=tmp_path)
    restored = restarted.run(LONG_NEXT)
    assert restored.cached_tokens
    runs = [(server, *each) for each in zip(requests, prompts, strict=True)]
    for owner, request, params in [*runs, (restarted, restored, LONG_NEXT)]:
        alone = Server(folder, kv_bits=8)
        cold = alone.run(params)
        assert request.output_tokens == cold.output_tokens
        assert owner.logprobs[request.task_id] == pytest.approx(alone.logprobs[cold.task_id], abs=0.02)
