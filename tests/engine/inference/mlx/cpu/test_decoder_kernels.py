"""The fused decoder's attention, RoPE and addition kernels, compared with NumPy."""

import numpy as np
import pytest

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from exo_cli.engine.inference.mlx.cpu.decoder_attention import compile_attention, compile_prefill_attention
from exo_cli.engine.inference.mlx.cpu.decoder_kernels import AttentionShape, compile_add, compile_rope_and_store
from exo_cli.engine.inference.mlx.cpu.kernels import compile_rms_norm, compile_swiglu
from exo_cli.engine.inference.mlx.cpu.thread_pool import build_tasks, pool
from tests.engine.inference.mlx.cpu.test_panel_matmul import normal

HEAD_DIM = 48


def run(kernel, *args):
    pool.run(build_tasks(kernel, *(arg.ctypes.data if isinstance(arg, np.ndarray) else arg for arg in args)))


def attend(query, keys, values):
    weights = np.exp2(keys.astype(np.float64) @ query)
    return weights @ values / weights.sum()


def rms_norm(x):
    return x / np.sqrt((x * x).mean(-1, keepdims=True) + 1e-5)


@pytest.mark.parametrize("kv_len", [1, 16, 17, 300])
def test_decode_attention_on_float16_cache(kv_len):
    queries, out = normal(3, HEAD_DIM), np.empty((3, HEAD_DIM), np.float32)
    keys, values = normal(2, kv_len + 1, HEAD_DIM).astype(np.float16)
    keys[-1] = values[-1] = np.nan
    run(compile_attention(HEAD_DIM, "float16", has_mask=False), queries, keys, values, out, 3, kv_len)
    np.testing.assert_allclose(out, [attend(query, keys[:-1], values[:-1]) for query in queries], atol=2e-5)


@pytest.mark.parametrize(("lanes", "dtype"), [(16, "float16"), (32, "float16"), (32, "float32")])
@pytest.mark.parametrize(("first", "count"), [(0, 16), (25, 9), (300, 1), (-5, 12), (-20, 16)])
def test_prefill_attention_is_causal(lanes, dtype, first, count):
    queries, out = normal(count, 2 * HEAD_DIM), np.zeros((count + 1, HEAD_DIM), np.float32)
    keys, values = normal(2, max(1, first + count) + 1, HEAD_DIM).astype(dtype)
    keys[-1] = values[-1] = np.nan
    run(
        compile_prefill_attention(HEAD_DIM, dtype, lanes),
        queries,
        keys,
        values,
        out,
        count,
        first,
        2 * HEAD_DIM,
        HEAD_DIM,
    )
    ends = np.maximum(first + 1 + np.arange(count), 1)
    expected = [attend(query[:HEAD_DIM], keys[:end], values[:end]) for query, end in zip(queries, ends, strict=True)]
    np.testing.assert_allclose(out, [*expected, np.zeros(HEAD_DIM)], atol=2e-5)


def test_rope_normalizes_rotates_and_saturates():
    qkv, norms, angles = normal(8, HEAD_DIM), normal(2, HEAD_DIM), normal(HEAD_DIM // 2)
    qkv[7, 0] = 1e6
    real, imaginary = np.split(rms_norm(qkv[:6]) * norms[[0, 0, 0, 0, 1, 1]], 2, axis=1)
    rotated = (real + 1j * imaginary) * np.exp(1j * angles)
    expected = np.hstack([rotated.real, rotated.imag])
    keys, values = np.zeros((2, 2, 3, HEAD_DIM), np.float16)
    kernel = compile_rope_and_store(AttentionShape(4, 2, HEAD_DIM, 0.5, 1e-5), "float16")
    run(kernel, qkv, keys[0, 1], values[0, 1], np.hstack([np.cos(angles), np.sin(angles)]), *norms, 3 * HEAD_DIM)
    np.testing.assert_allclose(qkv[:4], expected[:4] * 0.5 / np.log(2), atol=1e-5)
    np.testing.assert_allclose(keys[:, 1], expected[4:], rtol=1e-3)
    np.testing.assert_array_equal(values[:, 1], qkv[6:].clip(max=65504).astype(np.float16))
    assert not keys[:, ::2].any()


def test_elementwise_kernels():
    x, y, out = normal(3, 40)
    run(compile_swiglu(), x, y, out, 40)
    np.testing.assert_allclose(out, x / (1 + np.exp(-x)) * y, atol=1e-6)
    run(compile_rms_norm(1e-5), x, y, out, 1, 40)
    run(compile_add(), out, x, 40)
    np.testing.assert_allclose(out, rms_norm(x) * y + x, atol=1e-6)
