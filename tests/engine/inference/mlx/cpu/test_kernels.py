"""JIT-compiled attention, SwiGLU and RMSNorm kernels, compared with MLX."""

import mlx.core as mx
import mlx.nn as nn
import pytest

from tests.engine.inference.mlx.cpu.test_ops import HEADS, SCALE, make_padded_mask, make_random_array

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from exo_cli.engine.inference.mlx.cpu import attention, kernels


@pytest.mark.parametrize("n_kv_heads", [1, 2, 6])
@pytest.mark.parametrize("kv_len", [1, 8, 21])
@pytest.mark.parametrize("head_dim", [8, 72])
@pytest.mark.parametrize("has_mask", [False, True])
def test_decode_attention_matches_mlx(n_kv_heads, kv_len, head_dim, has_mask):
    """Keys and values are slices of a larger buffer, as in a preallocated KV cache."""
    mask = make_padded_mask(3, 1, kv_len) if has_mask and kv_len > 2 else None
    queries = make_random_array(3, HEADS, 1, head_dim) * 4
    keys, values = (make_random_array(3, n_kv_heads, kv_len + 5, head_dim, seed=seed)[:, :, :kv_len] for seed in (1, 2))
    assert attention.supports_decode_attention(queries, keys, values, mask)
    actual = attention.decode_attention(queries, keys, values, SCALE, mask)
    expected = mx.fast.scaled_dot_product_attention(queries, keys, values, scale=SCALE, mask=mask)
    assert mx.abs(actual - expected).max().item() < 1e-5


def test_decode_attention_requires_equal_key_and_value_dims():
    queries, keys, values = (
        make_random_array(1, HEADS, 1, 24),
        make_random_array(1, HEADS, 9, 24),
        make_random_array(1, HEADS, 9, 16),
    )
    assert not attention.supports_decode_attention(queries, keys, values, None)


def test_swiglu_and_rms_norm_kernels_match_mlx():
    gate, x, weight = (
        make_random_array(2, 3, 40) * 60,
        make_random_array(2, 3, 40, seed=1),
        make_random_array(40, seed=2),
    )
    assert mx.allclose(kernels.swiglu(gate, x), nn.silu(gate) * x, rtol=1e-5, atol=1e-6).item()
    assert mx.allclose(kernels.rms_norm(gate, weight, 1e-5), mx.fast.rms_norm(gate, weight, 1e-5), rtol=1e-5).item()
