"""What is computed in other words on a processor is what mlx computes."""

import mlx.core as mx
import mlx.nn as nn
import pytest

from exo_cli.engine.inference.mlx.cpu import ops

HEADS, WIDTH, SCALE = 6, 8, 0.35
CLOSE = 2e-6


def numbers(*shape, seed=0):
    return mx.random.normal(shape, key=mx.random.key(seed))


def padded(rows, length, known):
    """A causal mask of rows that begin one after another."""
    causal = mx.arange(known - length, known)[:, None] >= mx.arange(known)
    return causal & (mx.arange(known) >= mx.arange(rows)[:, None, None, None])


@pytest.mark.parametrize("shared", [1, 2, 6])
@pytest.mark.parametrize(("length", "known"), [(1, 5), (4, 4), (3, 9)])
@pytest.mark.parametrize("mask", [None, "causal", "padded", "added"])
def test_attention(shared, length, known, mask):
    if mask == "padded":
        mask = padded(2, length, known)
    elif mask == "added":
        mask = numbers(2, HEADS, length, known, seed=1)
    queries, keys, values = (numbers(2, heads, n, WIDTH) for heads, n in ((HEADS, length), *[(shared, known)] * 2))
    ours, theirs = (
        function(queries, keys, values, scale=SCALE, mask=mask)
        for function in (ops.attention, mx.fast.scaled_dot_product_attention)
    )
    assert ours.shape == theirs.shape
    assert mx.abs(ours - theirs).max().item() < CLOSE


def test_who_sees_nothing_still_gets_numbers():
    queries, keys = numbers(1, HEADS, 2, WIDTH), numbers(1, 2, 2, WIDTH)
    seen = ops.attention(queries, keys, keys, scale=SCALE, mask=mx.zeros((2, 2), mx.bool_))
    assert mx.isfinite(seen).all().item()


@pytest.mark.parametrize("dtype", [mx.float32, mx.bfloat16])
def test_sigmoid(dtype):
    given = mx.array([-1e30, -200, -90, -3, -1e-3, 0, 0.5, 7, 200, 1e30], dtype)
    ours = ops.sigmoid(given)
    assert ours.dtype == dtype
    assert mx.allclose(ours, mx.sigmoid(given), rtol=1e-5, atol=1e-30).item()


@pytest.mark.parametrize("dtype", [mx.float32, mx.bfloat16])
def test_the_gate_of_a_layer(dtype):
    gate, x = (numbers(3, 40, seed=seed).astype(dtype) * 30 for seed in (0, 1))
    ours = ops.swiglu(gate, x)
    assert ours.dtype == dtype
    assert mx.allclose(ours, nn.silu(gate) * x, rtol=1e-4, atol=1e-6).item()


@pytest.mark.parametrize("dtype", [mx.float32, mx.bfloat16])
def test_the_norm(dtype):
    x, weight = numbers(2, 3, 24).astype(dtype), numbers(24, seed=1).astype(dtype)
    ours, theirs = (function(x, weight, 1e-5) for function in (ops.rms_norm, mx.fast.rms_norm))
    assert ours.dtype == dtype
    assert mx.allclose(ours, theirs, rtol=1e-5, atol=1e-6).item()


@pytest.mark.parametrize("length", [1, 3])
@pytest.mark.parametrize("offset", [0, 7000, [5, 31]])
@pytest.mark.parametrize("how", [{"base": 1e4, "scale": 0.5}, {"base": None, "scale": 1.0, "freqs": [1.0, 3.0, 50.0]}])
@pytest.mark.parametrize("traditional", [False, True])
def test_rotation(length, offset, how, traditional):
    """Some of the numbers stay as they are."""
    x = numbers(2, HEADS, length, WIDTH)
    if "freqs" in how:
        how = {**how, "freqs": mx.array(how["freqs"])}
    how = {"traditional": traditional, "offset": mx.array(offset) if isinstance(offset, list) else offset, **how}
    assert mx.allclose(ops.rope(x, 6, **how), mx.fast.rope(x, 6, **how), atol=1e-3).item()
