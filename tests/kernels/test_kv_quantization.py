"""The kernels that write and read a quantized KV cache, compared with NumPy."""

import copy

import mlx.core as mx
import numpy as np
import pytest

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from exo_cli.engine.inference.mlx.caches import quantization
from exo_cli.engine.inference.mlx.caches.quantization import QuantizedArray
from exo_cli.engine.inference.mlx.caches.quantized_cache import QuantizedCache
from exo_cli.engine.inference.mlx.cpu.kv_buffers import reserve_positions
from exo_kernels.codegen import strided
from exo_kernels.codegen.jit import host_features
from exo_kernels.codegen.saturation import has_saturated
from exo_kernels.sdpa import attention_blocks, decode_attention, prefill_attention
from exo_kernels.sdpa.attention import quantized_attention
from exo_kernels.sdpa.cached_attention import cached_attention
from exo_kernels.sdpa.kv_quantization import quantize, rotate
from tests.engine.inference.mlx.test_quantized_cache import CACHE, decode_features, relative_error
from tests.kernels.test_attention import INT16_TOLERANCE, SCALE, attend, make_mask, normal

pytestmark = pytest.mark.long


@pytest.mark.parametrize(("bits", "width"), [(4, 32), (8, 96), (4, 256)])
def test_kernel_rounds_like_the_mlx_operations(bits, width):
    x = normal(2, 50, 3, width).swapaxes(1, 2) * np.geomspace(0.01, 1000, 50, dtype=np.float32)[:, None]
    x[0, 0, :3, 0], x[0, 0, :3, 1:] = (0, 1e-12, 1e12), 0
    actual = decode_features(*quantize(mx.array(x), bits))
    with np.errstate(invalid="ignore"):  # MLX's operations give NaN where the kernel clamps and says so.
        expected = decode_features(*quantization.quantize(mx.array(x), bits))
    assert np.isfinite(actual).all()
    assert has_saturated.value
    assert (actual == expected).all(axis=-1).mean() > 0.9  # The others have a near tie.
    assert relative_error(actual[1], x[1]) == pytest.approx(relative_error(expected[1], x[1]), rel=0.01)


def attend_quantized(queries, keys, values, mask, sinks=None):
    out = quantized_attention(rotate(mx.array(queries)), keys, values, scale=SCALE, mask=mask, sinks=sinks)
    return np.array(rotate(out))


def check(bits, key_width, value_width, group_size):
    queries, sinks = normal(2, 2 * group_size, 40, key_width) * (48 / key_width) ** 0.5, normal(2 * group_size)
    keys, values = (
        QuantizedArray(*quantize(mx.array(normal(2, 2, 300, width, seed=seed)), bits), mx.float32)
        for seed, width in ((1, key_width), (2, value_width))
    )
    mask = make_mask("padded", 1, 40, 300)
    stored = [decode_features(each.words, each.scales) for each in (keys, values)]
    actual = attend_quantized(queries, keys, values, mx.array(mask), mx.array(sinks))
    tolerance = INT16_TOLERANCE * np.abs(stored[1]).max()
    np.testing.assert_allclose(actual, attend(queries, *stored, mask, sinks), atol=tolerance)
    decoded = attend_quantized(queries[:, :, -3:], keys, values, mx.array(mask[:, :, -3:]), mx.array(sinks))
    np.testing.assert_array_equal(decoded, actual[:, :, -3:])


SHAPES = [(4, 96, 32, 3), (8, 64, 64, 1), (8, 192, 128, 2), (4, 128, 128, 8), (8, 512, 512, 4)]


@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_prefill_matches_numpy_and_decode_has_its_bits(shape):
    check(*shape)


@pytest.mark.parametrize("bits", [4, 8])
def test_float_kernels_of_other_processors(bits, monkeypatch):
    compilers = prefill_attention.compile_prefill_attention, decode_attention.compile_decode_attention
    for module in (strided, attention_blocks):
        monkeypatch.setattr(module, "host_features", lambda: host_features() - {"avx2", "avx512bw"})
    check(bits, 32, 64, 5)
    for compiler in compilers:
        compiler.cache_clear()


@pytest.mark.parametrize("length", [3, 40])
def test_sums_do_not_overflow(length):
    level = mx.full((1, 2, 300, 64), 5000.0)
    rows = QuantizedArray(*quantize(rotate(level * mx.linspace(0.9, 1, 300)[:, None]), 8), mx.float32)
    out = quantized_attention(mx.ones((1, 2, length, 64)), rows, rows, scale=SCALE, mask=None, sinks=None)
    np.testing.assert_allclose(out, 5000, rtol=0.005)


@pytest.mark.parametrize("length", [3, 40])
@pytest.mark.parametrize("operand", range(2), ids=["key", "value"])
def test_a_nan_reaches_the_result(operand, length):
    arrays = [normal(1, 2, 300, 64), normal(1, 2, 300, 64)]
    arrays[operand][0, 0, 140, 5] = np.nan
    keys, values = (QuantizedArray(*quantize(mx.array(array), 8), mx.float32) for array in arrays)
    out = attend_quantized(normal(1, 2, length, 64), keys, values, None)
    assert np.isnan(out[0, 0]).all()
    assert np.isfinite(out[0, 1]).all()


def test_native_appends_match_those_of_mlx_lm_alone_in_a_batch_and_after_a_fork():
    def step(caches, rows, length):
        shapes = (6, length, 96), (2, length, 96), (2, length, 32)
        q, k, v = (mx.array(normal(rows, *shape, seed=next(seeds))) for shape in shapes)
        mask = caches[1].make_mask(length, return_array=True, window_size=None)
        stored = zip(caches[1].parts, quantize(k, 4), quantize(v, 4), strict=True)
        words, scales = (part.update_and_fetch(*pair) for part, *pair in stored)
        keys, values = map(decode_features, words, scales)
        expected = attend(np.array(q), keys, values, np.array(True if mask is None else mask))
        actual = cached_attention(q, k, v, caches[0], reserve=reserve_positions, scale=SCALE)
        np.testing.assert_allclose(actual, expected, atol=INT16_TOLERANCE * np.abs(values).max())
        return caches

    seeds = iter(range(1000))
    first = step([QuantizedCache(4, CACHE.KVCache(), CACHE.KVCache()) for _ in range(2)], 1, 254)
    second = copy.deepcopy(first)
    for cache in second:
        cache.trim(100)
    step(second, 1, 3)
    step(step(first, 1, 1), 1, 3)
    batches = [one.merge([one, other]) for one, other in zip(first, second, strict=True)]
    step(step(batches, 2, 1), 2, 1)
    step([batch.extract(1) for batch in batches], 1, 1)
