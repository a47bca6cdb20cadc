"""Attention over a quantized cache, for every model that calls mlx-lm's `scaled_dot_product_attention`."""

import math
from functools import cache
from typing import Any

import mlx.core as mx

from exo_cli.engine.core.models.layout import KV_GROUP_SIZE
from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx import device, kernels
from exo_cli.engine.inference.mlx.caches.quantization import QuantizedArray, pad_axis, rotate
from exo_cli.engine.inference.mlx_lm_imports import import_model_module

KV_SPLITS = 32
"""The parts in which a head's values are summed (split-K). CUDA would walk a whole head in one or two thread blocks."""
_MAX_UNFUSED_POSITIONS = 8
"""Up to this length, storing the scores costs less than dequantizing the cache for MLX's fused attention."""


@cache
def install_quantized_attention() -> None:
    """Make mlx-lm's attention accept a `QuantizedArray`, also in layers that read the cache of another."""
    base = import_model_module("base")
    original = base.scaled_dot_product_attention

    def attend(
        queries: mx.array, keys: Any, values: Any, cache: Any, scale: float, mask: Any, sinks: Any = None
    ) -> Any:
        if isinstance(keys, QuantizedArray):
            return quantized_attention(queries, keys, values, scale=scale, mask=mask, sinks=sinks)
        return original(queries, keys, values, cache, scale, mask, sinks)

    patches.replace_function(base, "scaled_dot_product_attention", attend)


def quantized_attention(
    queries: mx.array,
    keys: QuantizedArray,
    values: QuantizedArray,
    *,
    scale: float,
    mask: Any = None,
    sinks: mx.array | None = None,
) -> mx.array:
    """Compute `mx.fast.scaled_dot_product_attention` of queries [B, H, L, D] over quantized keys and values.

    The cache is stored Hadamard-rotated, so the queries are rotated too and the result is rotated back.
    """
    if device.has_cpu_kernels():
        out = kernels.quantized_attention(kernels.rotate(queries), keys, values, scale=scale, mask=mask, sinks=sinks)
        return kernels.rotate(out).astype(queries.dtype)
    if queries.shape[2] <= _MAX_UNFUSED_POSITIONS:  # Dequantizing the cache does not pay off for so few queries.
        out = _attend_packed(rotate(queries) * scale, keys, values, mask, sinks)
    else:
        # Avoid bfloat16, which has only 8 bits of precision and would round the values of an 8-bit cache again.
        dtype = mx.float32 if queries.dtype == mx.float32 else mx.float16
        out = _attend_dequantized(rotate(queries).astype(dtype), keys, values, scale, mask, sinks)
    return rotate(out).astype(queries.dtype)


def _attend_dequantized(
    queries: mx.array, keys: QuantizedArray, values: QuantizedArray, scale: float, mask: Any, sinks: mx.array | None
) -> mx.array:
    """Dequantize the keys and values, and run MLX's fused attention with all inputs in the dtype of the queries."""
    if isinstance(mask, mx.array) and mask.dtype != mx.bool_:  # An additive mask.
        mask = mask.astype(queries.dtype)
    qkv = queries, keys.dequantize(queries.dtype), values.dequantize(queries.dtype)
    sinks = None if sinks is None else sinks.astype(queries.dtype)
    return mx.fast.scaled_dot_product_attention(*qkv, scale=scale, mask=mask, sinks=sinks)


def _attend_packed(
    queries: mx.array, keys: QuantizedArray, values: QuantizedArray, mask: Any, sinks: mx.array | None
) -> mx.array:
    """Attend from scaled float32 queries, with one matmul for all heads that share a KV head."""
    scores = _multiply_by_keys(queries, keys)  # [B, H, q_len, kv_len]
    q_len, kv_len = scores.shape[2:]
    if isinstance(mask, str):  # "causal", where the queries are the last positions.
        mask = mx.arange(kv_len - q_len, kv_len)[:, None] >= mx.arange(kv_len)
    if mask is not None and mask.dtype == mx.bool_:
        scores = mx.where(mask, scores, mx.finfo(mx.float32).min)
    elif mask is not None:
        scores = scores + mask
    if sinks is not None:
        # A sink takes part in the softmax as one more key, but has no value.
        sink_column = mx.broadcast_to(sinks[:, None, None], (*scores.shape[:-1], 1))
        scores = mx.concatenate([scores, sink_column], axis=-1)
    probs = mx.softmax(scores, axis=-1)[..., :kv_len]  # Drop any sink column.
    return _multiply_by_values(probs, values)


def _multiply_by_keys(queries: mx.array, keys: QuantizedArray) -> mx.array:
    """Return the scores [B, H, q_len, kv_len] of float32 queries [B, H, q_len, D]."""
    batch, n_kv_heads, kv_len, width = keys.shape
    rows = queries.reshape(batch, n_kv_heads, -1, width)  # The heads of each group become rows of one matrix.
    affine = keys.pad_to_buffer().to_affine(mx.float32)
    scores = mx.quantized_matmul(rows, *affine, transpose=True, group_size=KV_GROUP_SIZE, bits=keys.bits)
    return scores.reshape(*queries.shape[:-1], -1)[..., :kv_len]


def _multiply_by_values(probs: mx.array, values: QuantizedArray) -> mx.array:
    """Return the sums [B, H, q_len, D] of the values, weighted by float32 `probs` [B, H, q_len, kv_len]."""
    values = values.pad_to_buffer()
    batch, n_kv_heads, capacity, _ = values.shape
    n_splits = math.gcd(capacity, KV_SPLITS)
    split_len = capacity // n_splits
    rows = pad_axis(probs, capacity, axis=-1).reshape(batch, n_kv_heads, -1, n_splits, split_len).swapaxes(2, 3)
    split_shape = (batch, n_kv_heads, n_splits, split_len, -1)
    words, scales, biases = (part.reshape(split_shape) for part in values.to_affine(mx.float32))
    partial_sums = mx.quantized_matmul(
        rows, words, scales, biases, transpose=False, group_size=KV_GROUP_SIZE, bits=values.bits
    )
    return partial_sums.sum(axis=2).reshape(*probs.shape[:-1], -1)
