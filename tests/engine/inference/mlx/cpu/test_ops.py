"""CPU replacements for MLX ops, compared with the originals."""

import mlx.core as mx
import mlx.nn as nn
import pytest

from exo_cli.engine.inference.mlx.cpu import ops

HEADS, HEAD_DIM, SCALE = 6, 8, 0.35
TOLERANCE = 2e-6
ROPE_TOLERANCE, FAR_ROPE_TOLERANCE = 4e-6, 2e-4
"""NumPy's `power` rounds the frequencies differently on some CPUs, and a large offset multiplies that difference."""


def make_random_array(*shape, seed=0):
    return mx.random.normal(shape, key=mx.random.key(seed))


def make_padded_mask(rows, length, kv_len):
    """Return a causal mask in which row `i` has `i` positions of left padding."""
    causal = mx.arange(kv_len - length, kv_len)[:, None] >= mx.arange(kv_len)
    return causal & (mx.arange(kv_len) >= mx.arange(rows)[:, None, None, None])


@pytest.mark.parametrize("n_kv_heads", [1, 2, 6])
@pytest.mark.parametrize(("length", "kv_len"), [(1, 5), (4, 4), (3, 9)])
@pytest.mark.parametrize("mask", [None, "causal", "padded", "additive"])
def test_attention_matches_mlx(n_kv_heads, length, kv_len, mask):
    if mask == "padded":
        mask = make_padded_mask(2, length, kv_len)
    elif mask == "additive":
        mask = make_random_array(2, HEADS, length, kv_len, seed=1)
    queries, keys, values = (
        make_random_array(2, heads, n, HEAD_DIM) for heads, n in ((HEADS, length), *[(n_kv_heads, kv_len)] * 2)
    )
    actual, expected = (
        function(queries, keys, values, scale=SCALE, mask=mask)
        for function in (ops.attention, mx.fast.scaled_dot_product_attention)
    )
    assert actual.shape == expected.shape
    assert mx.abs(actual - expected).max().item() < TOLERANCE


def test_fully_masked_attention_is_finite():
    queries, keys = make_random_array(1, HEADS, 2, HEAD_DIM), make_random_array(1, 2, 2, HEAD_DIM)
    out = ops.attention(queries, keys, keys, scale=SCALE, mask=mx.zeros((2, 2), mx.bool_))
    assert mx.isfinite(out).all().item()


@pytest.mark.parametrize("dtype", [mx.float32, mx.bfloat16])
def test_sigmoid_matches_mlx(dtype):
    x = mx.array([-1e30, -200, -90, -3, -1e-3, 0, 0.5, 7, 200, 1e30], dtype)
    actual = ops.sigmoid(x)
    assert actual.dtype == dtype
    assert mx.allclose(actual, mx.sigmoid(x), rtol=1e-6, atol=1e-30).item()


@pytest.mark.parametrize("dtype", [mx.float32, mx.bfloat16])
def test_swiglu_matches_mlx(dtype):
    gate, x = (make_random_array(3, 40, seed=seed).astype(dtype) * 30 for seed in (0, 1))
    actual = ops.swiglu(gate, x)
    assert actual.dtype == dtype
    assert mx.allclose(actual, nn.silu(gate) * x, rtol=2e-6, atol=1e-6).item()


@pytest.mark.parametrize("dtype", [mx.float32, mx.bfloat16])
def test_rms_norm_matches_mlx(dtype):
    x, weight = make_random_array(2, 3, 24).astype(dtype), make_random_array(24, seed=1).astype(dtype)
    actual, expected = (function(x, weight, 1e-5) for function in (ops.rms_norm, mx.fast.rms_norm))
    assert actual.dtype == dtype
    assert mx.allclose(actual, expected, rtol=1e-6, atol=0).item()


@pytest.mark.parametrize("length", [1, 3])
@pytest.mark.parametrize("offset", [0, 7000, [5, 31]])
@pytest.mark.parametrize(
    "options", [{"base": 1e4, "scale": 0.5}, {"base": None, "scale": 1.0, "freqs": [1.0, 3.0, 50.0]}]
)
@pytest.mark.parametrize("traditional", [False, True])
def test_partial_rope_matches_mlx(length, offset, options, traditional):
    x = make_random_array(2, HEADS, length, HEAD_DIM)
    if "freqs" in options:
        options = {**options, "freqs": mx.array(options["freqs"])}
    options = {
        "traditional": traditional,
        "offset": mx.array(offset) if isinstance(offset, list) else offset,
        **options,
    }
    tolerance = FAR_ROPE_TOLERANCE if offset == 7000 and options["base"] else ROPE_TOLERANCE
    assert mx.allclose(ops.rope(x, 6, **options), mx.fast.rope(x, 6, **options), rtol=0, atol=tolerance).item()
