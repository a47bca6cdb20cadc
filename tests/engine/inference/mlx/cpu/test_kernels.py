"""What code for this processor does between two matrices is what mlx does."""

import mlx.core as mx
import mlx.nn as nn
import pytest

from tests.engine.inference.mlx.cpu.test_ops import HEADS, SCALE, numbers, padded

pytest.importorskip("llvmlite", reason="only what runs on a CPU of Linux brings it")
from exo_cli.engine.inference.mlx.cpu import attention, kernels


@pytest.mark.parametrize("shared", [1, 2, 6])
@pytest.mark.parametrize("known", [1, 8, 21])
@pytest.mark.parametrize("width", [8, 72])
@pytest.mark.parametrize("has_mask", [False, True])
def test_looking_back(shared, known, width, has_mask):
    """The keys are a part of what has room for more."""
    mask = padded(3, 1, known) if has_mask and known > 2 else None
    queries = numbers(3, HEADS, 1, width) * 4
    keys, values = (numbers(3, shared, known + 5, width, seed=seed)[:, :, :known] for seed in (1, 2))
    assert attention.supports_decode_attention(queries, keys, values, mask)
    ours = attention.decode_attention(queries, keys, values, SCALE, mask)
    theirs = mx.fast.scaled_dot_product_attention(queries, keys, values, scale=SCALE, mask=mask)
    assert mx.abs(ours - theirs).max().item() < 1e-5


def test_values_of_another_width_are_for_others():
    queries, keys, values = numbers(1, HEADS, 1, 24), numbers(1, HEADS, 9, 24), numbers(1, HEADS, 9, 16)
    assert not attention.supports_decode_attention(queries, keys, values, None)


def test_row_by_row():
    gate, x, weight = numbers(2, 3, 40) * 60, numbers(2, 3, 40, seed=1), numbers(40, seed=2)
    assert mx.allclose(kernels.swiglu(gate, x), nn.silu(gate) * x, rtol=1e-5, atol=1e-6).item()
    assert mx.allclose(kernels.rms_norm(gate, weight, 1e-5), mx.fast.rms_norm(gate, weight, 1e-5), rtol=1e-5).item()
