"""The attention kernels, compared with NumPy."""

import mlx.core as mx
import numpy as np
import pytest

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from exo_kernels.codegen import strided
from exo_kernels.codegen.jit import host_features
from exo_kernels.sdpa import attention_blocks, prefill_attention
from exo_kernels.sdpa.attention import attention, key_ranges
from exo_kernels.sdpa.decode_attention import compile_decode_attention, compile_merge_parts
from tests.support.tiers import sample

pytestmark = pytest.mark.long

SCALE = 0.2
FLOAT_TOLERANCE = 1e-5
INT16_TOLERANCE = 2**-10
"""Relative to the largest value: the spacing of the float16 cache that the int16 kernel reads."""


def normal(*shape, seed=0):
    return np.random.default_rng(seed).standard_normal(shape, np.float32)


def attend(queries, keys, values, mask, sinks=None, softcap=0.0):
    keys, values = (np.repeat(x.astype(np.float64), queries.shape[1] // x.shape[1], axis=1) for x in (keys, values))
    scores = SCALE * queries @ keys.swapaxes(-1, -2)
    if softcap:
        scores = softcap * np.tanh(scores / softcap)
    weights = np.exp(scores) * (mask if mask.dtype == bool else np.exp(mask))
    total = weights.sum(-1, keepdims=True) + (0 if sinks is None else np.exp(sinks)[:, None, None])
    return weights @ values / np.maximum(total, 1e-300)


def make_mask(name, n_heads, length, kv_len):
    distance = np.arange(kv_len - length, kv_len)[:, None] - np.arange(kv_len)
    padding = np.array([0, kv_len - length // 2 - 1])[:, None, None, None]
    return {
        "none": np.ones((length, kv_len), bool),
        "causal": distance >= 0,
        "window": (distance >= 0) & (distance < 37),
        "padded": (distance >= 0) & (np.arange(kv_len) >= padding),
        "sparse": normal(2, 1, length, kv_len) > 1,
        "additive": normal(1, n_heads, length, kv_len),
    }[name]


def check(mask_name, length, kv_len, dtype, heads=(6, 2), widths=(48, 0, 32), has_sinks=False, softcap=0.0):
    (n_heads, n_kv_heads), (key_width, rope_width, value_width) = heads, widths
    queries = normal(2, length, n_heads, key_width + rope_width).swapaxes(1, 2) * (48 / key_width) ** 0.5
    keys = normal(2, n_kv_heads, kv_len + 1, key_width + rope_width, seed=1).astype(dtype)
    values = normal(2, n_kv_heads, kv_len + 1, value_width, seed=2).astype(dtype)
    keys[:, :, -1] = values[:, :, -1] = np.nan
    mask, sinks = make_mask(mask_name, n_heads, length, kv_len), 3 * normal(n_heads) if has_sinks else None
    cached_keys, cached_values = (mx.array(array)[:, :, :-1] for array in (keys, values))

    def attend_from(positions, mask):
        return attention(
            mx.array(queries[:, :, positions]),
            cached_keys[..., :key_width],
            cached_values,
            scale=SCALE,
            mask=mask,
            sinks=mx.array(sinks) if has_sinks else None,
            softcap=softcap,
            rope_keys=cached_keys[..., key_width:] if rope_width else None,
        )

    actual = attend_from(slice(None), {"none": None, "causal": "causal"}.get(mask_name, mx.array(mask)))
    tolerance = INT16_TOLERANCE * np.nanmax(np.abs(values)) if dtype == "float16" else FLOAT_TOLERANCE
    expected = attend(queries, keys[:, :, :-1], values[:, :, :-1], mask, sinks, softcap)
    np.testing.assert_allclose(actual, expected, atol=tolerance, rtol=0)
    for index in {0, length // 2, length - 1}:  # The decode kernel, without the other positions.
        alone = attend_from(slice(index, index + 1), mx.array(mask[..., index : index + 1, :]))
        np.testing.assert_array_equal(alone[:, :, 0], actual[:, :, index])


@pytest.mark.parametrize("dtype", ["float16", "float32"])
@pytest.mark.parametrize(("length", "kv_len"), [(1, 1), (3, 700), (9, 9), (40, 300)])
@pytest.mark.parametrize("mask", ["none", "causal", "window", "padded", "sparse", "additive"])
@pytest.mark.sweep(12)
def test_masks(mask, length, kv_len, dtype):
    check(mask, length, kv_len, dtype)


@pytest.mark.parametrize("length", [2, 40])
def test_sinks(length):
    check("padded", length, 150, "float16", has_sinks=True)


@pytest.mark.parametrize("length", [2, 40])
def test_latent_keys_and_soft_cap(length):
    check("causal", length, 150, "float16", heads=(7, 1), widths=(64, 16, 64), softcap=2.0)


@pytest.mark.parametrize("length", [1, 40])
@pytest.mark.parametrize(
    "shape",
    sample(
        [((2, 2), (6, 0, 6)), ((3, 1), (5, 0, 3)), ((4, 4), (80, 0, 80)), ((20, 1), (512, 64, 512))],
        rest=pytest.mark.numerics,
    ),
)
def test_head_shapes(shape, length):
    check("window", length, 100, "float16", *shape)


@pytest.mark.parametrize(
    "missing", sample([{"avx512bw"}, {"avx512bw", "avx2"}], {"avx512bw"}, rest=pytest.mark.numerics)
)
def test_narrower_instruction_sets(missing, monkeypatch):
    compilers = prefill_attention.compile_prefill_attention, compile_decode_attention, compile_merge_parts
    for module in (strided, attention_blocks):
        monkeypatch.setattr(module, "host_features", lambda: host_features() - missing)
    for length in (2, 40):
        check("padded", length, 150, "float16", heads=(5, 1), widths=(16 * len(missing), 8, 24), has_sinks=True)
    for compiler in compilers:
        compiler.cache_clear()


@pytest.mark.parametrize("dtype", ["float16", "float32"])
@pytest.mark.parametrize("length", [1, 40])
@pytest.mark.parametrize("operand", range(3), ids=["query", "key", "value"])
def test_a_nan_reaches_the_result(operand, length, dtype):
    arrays = [normal(1, 6, length, 48), normal(1, 2, 300, 48).astype(dtype), normal(1, 2, 300, 32).astype(dtype)]
    arrays[operand][0, 0, -1 if operand == 0 else 140, 5] = np.nan
    out = np.array(attention(*map(mx.array, arrays), scale=SCALE, mask="causal"))
    assert np.isnan(out[0, 0, -1]).any()
    assert np.isfinite(out[0, 3:]).all()


def test_int16_sums_do_not_overflow():
    ones = mx.full((1, 2, 300, 48), 60000, mx.float16)
    out = attention(mx.ones((1, 6, 20, 48)), ones, -ones[..., :32], scale=SCALE)
    np.testing.assert_allclose(out, -60000, rtol=4e-5)


@pytest.mark.parametrize("length", [4, 40])
def test_parts_of_several_blocks(length):
    check("causal", length, 700, "float16", heads=(96, 32))


@pytest.mark.parametrize("name", ["window", "padded"])
def test_windows_and_padding_need_no_bias(name):
    assert key_ranges(mx.array(make_mask(name, 1, 20, 90)), (2, 1, 20, 90))[1] is None


@pytest.mark.parametrize(("n_heads", "length", "width"), [(10_000, 1, 8), (1, 9, 8192)])
def test_shapes_that_overflow_the_scratch_buffer_are_refused(n_heads, length, width):
    queries, keys = mx.zeros((1, n_heads, length, width)), mx.zeros((1, 1, length, width))
    with pytest.raises(ValueError, match="for the CPU kernels"):
        mx.eval(attention(queries, keys, keys, scale=SCALE))
