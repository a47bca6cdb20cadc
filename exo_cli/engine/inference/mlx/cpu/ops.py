"""NumPy and JIT replacements for MLX operations that are slow on a CPU.

MLX's CPU exponential is ten times slower than NumPy's, and its single-position RoPE takes a dozen operations; both run
in every layer. The replacements differ only in rounding. They are patched into mlx and mlx-lm, so models need no
changes, and are not installed on a GPU.
"""

import math
from collections.abc import Callable
from functools import lru_cache
from typing import Any

import mlx.core as mx
import numpy as np

from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx import kernels
from exo_cli.engine.inference.mlx.device import has_cpu_kernels, openblas_preloaded
from exo_cli.engine.inference.mlx_lm_imports import import_model_module

Array = np.ndarray[Any, Any]
_Operation = Callable[..., mx.array]
_MIN_SOFTMAX_EXPONENT = -87.0
"""exp() of this is negligible in a softmax sum. Much smaller exponents take three times as long."""
_BLAS_WARMUP_SIZE = 1024
_LANES = 8

_mlx_sigmoid: _Operation = patches.get_original(mx, "sigmoid")
_mlx_rms_norm: _Operation = patches.get_original(mx.fast, "rms_norm")
_mlx_rope: _Operation = patches.get_original(mx.fast, "rope")
_mlx_attention: _Operation = patches.get_original(mx.fast, "scaled_dot_product_attention")


def install_cpu_ops() -> None:
    """Patch the faster CPU operations into MLX for this process."""
    # mx.compile would run a compiler per function and load the result from /tmp, with no speedup.
    mx.disable_compile()
    patches.replace_function(mx, "sigmoid", sigmoid)
    patches.replace_function(mx.fast, "rms_norm", rms_norm)
    patches.replace_function(mx.fast, "rope", rope)
    patches.replace_function(mx.fast, "scaled_dot_product_attention", attention)
    patches.replace_function(import_model_module("activations"), "swiglu", swiglu)
    if has_cpu_kernels():
        from exo_cli.engine.inference.mlx.cpu.layers.recurrence import install_recurrence_kernels

        install_recurrence_kernels()
    # Warm up the OpenBLAS buffer. Prefetching from its untouched pages is slow, so small matmuls take up to twice as
    # long until the first large one.
    if openblas_preloaded():
        square = mx.ones((_BLAS_WARMUP_SIZE, _BLAS_WARMUP_SIZE))
        # It runs while the caller reads the tokenizer.
        mx.async_eval(square @ square)  # type: ignore[no-untyped-call]  # MLX's stub has no types


def sigmoid(x: mx.array, **options: Any) -> mx.array:
    """Compute `mx.sigmoid`, using NumPy for float32 input."""
    if x.dtype != mx.float32:
        return _mlx_sigmoid(x, **options)
    with np.errstate(over="ignore"):  # Overflow to infinity correctly yields 0.
        out = np.exp(-np.asarray(x))
    out += 1
    return mx.array(np.divide(1, out, out=out))


def swiglu(gate: mx.array, x: mx.array) -> mx.array:
    """Compute mlx-lm's `swiglu`, using the JIT kernel when possible."""
    if not _can_use_kernel(gate, gate.size) or x.dtype != mx.float32:
        return gate * sigmoid(gate) * x
    return kernels.swiglu(gate, x)


def rms_norm(x: mx.array, weight: mx.array | None, eps: float, **options: Any) -> mx.array:
    """Compute `mx.fast.rms_norm`, using the JIT kernel when possible."""
    if not _can_use_kernel(x, x.shape[-1]) or weight is None:
        return _mlx_rms_norm(x, weight, eps, **options)
    return kernels.rms_norm(x, weight.astype(mx.float32), eps)


def _can_use_kernel(x: mx.array, size: int) -> bool:
    """Return whether JIT kernels are available, `x` is non-empty float32, and `size` fills whole SIMD vectors."""
    return x.dtype == mx.float32 and x.size > 0 and size % _LANES == 0 and has_cpu_kernels()


def rope(
    x: mx.array,
    dims: int,
    *,
    base: float | None,
    scale: float,
    offset: int | mx.array,
    freqs: Any = None,
    **options: Any,
) -> mx.array:
    """Apply rotary position embeddings to the first `dims` features of x [B, n_heads, L, D], like `mx.fast.rope`."""
    if x.dtype != mx.float32 or x.ndim != 4:
        return _mlx_rope(x, dims, base=base, scale=scale, offset=offset, freqs=freqs, **options)
    # The cache of cosines and sines needs hashable keys, so arrays become a tuple and bytes.
    offsets = tuple(np.asarray(offset).reshape(-1).tolist())  # one for the whole batch, or one per sequence
    base_or_freqs = base if freqs is None else np.asarray(freqs).tobytes()
    cosines, sines = _rope_cos_sin(offsets, x.shape[2], dims, scale, base_or_freqs)
    # Features rotate in pairs: neighbors in the traditional layout, and otherwise one from each half.
    if options["traditional"]:
        first, second = slice(0, dims, 2), slice(1, dims, 2)
    else:
        first, second = slice(dims // 2), slice(dims // 2, dims)
    x_array = np.asarray(x)
    out = x_array.copy()
    out[..., first] = x_array[..., first] * cosines - x_array[..., second] * sines
    out[..., second] = x_array[..., first] * sines + x_array[..., second] * cosines
    return mx.array(out)


@lru_cache(maxsize=64)
def _rope_cos_sin(
    offsets: tuple[int, ...], length: int, dims: int, scale: float, base_or_freqs: Any
) -> tuple[Array, Array]:
    """Return the RoPE cosines and sines, each [B, 1, L, dims / 2]. Cached because all layers share them."""
    positions = np.array(offsets, np.float32)[:, None, None, None] + np.arange(length, dtype=np.float32)[:, None]
    angles = positions * np.float32(scale) * inverse_frequencies(dims, base_or_freqs)
    return np.cos(angles), np.sin(angles)


def inverse_frequencies(dims: int, base_or_freqs: Any) -> Array:
    """Return RoPE's angle per position for each of the `dims / 2` pairs of features.

    If `base_or_freqs` is a number, it is the base, and pair i gets `base ** (-2 * i / dims)`. Otherwise it is MLX's
    float32 `freqs` array as bytes, and pair i gets `1 / freqs[i]`. Callers pass bytes because they need a cache key.
    """
    if isinstance(base_or_freqs, bytes):
        return 1 / np.frombuffer(base_or_freqs, np.float32)
    n_pairs = dims // 2
    exponents: Array = np.arange(n_pairs, dtype=np.float32) * np.float32(-math.log(base_or_freqs) / n_pairs)
    return np.exp(exponents, out=exponents)


def attention(
    queries: mx.array, keys: mx.array, values: mx.array, *, scale: float, mask: Any = None, **options: Any
) -> mx.array:
    """Replace MLX's attention. Queries are [B, n_heads, L, D]; keys and values are [B, n_kv_heads, S, D]."""
    if queries.dtype == mx.float32 and has_cpu_kernels():
        return kernels.attention(queries, keys, values, scale=scale, mask=mask, sinks=options.get("sinks"))
    if queries.dtype != mx.float32 or options.get("sinks") is not None:
        return _mlx_attention(queries, keys, values, scale=scale, mask=mask, **options)

    # This is float32 without the JIT kernels: MLX does the matmuls, and NumPy the softmax.
    batch_size, n_heads, length, head_dim = queries.shape
    n_kv_heads, kv_len = keys.shape[1:3]
    # Stack the query heads that share a KV head, so that they take one matmul.
    scores = (queries * scale).reshape(batch_size, n_kv_heads, -1, head_dim) @ keys.swapaxes(-1, -2)
    if mask is not None:  # The mask broadcasts over heads, so unstack them to add it.
        scores = scores.reshape(batch_size, n_heads, length, kv_len) + to_additive_mask(mask, length, kv_len)
        scores = scores.reshape(batch_size, n_kv_heads, -1, kv_len)
    scores_array = np.asarray(scores)
    probs = scores_array - scores_array.max(axis=-1, keepdims=True)
    np.exp(np.maximum(probs, _MIN_SOFTMAX_EXPONENT, out=probs), out=probs)
    out = (mx.array(probs) @ values) / mx.array(probs.sum(axis=-1, keepdims=True))  # Normalize after the matmul.
    return out.reshape(batch_size, n_heads, length, -1)


def to_additive_mask(mask: Any, length: int, kv_len: int) -> mx.array:
    """Convert a "causal", boolean or additive mask to values to add to the attention scores."""
    if isinstance(mask, str):
        mask = mx.arange(kv_len - length, kv_len)[:, None] >= mx.arange(kv_len)
    return mx.where(mask, 0.0, mx.finfo(mx.float32).min) if mask.dtype == mx.bool_ else mask
