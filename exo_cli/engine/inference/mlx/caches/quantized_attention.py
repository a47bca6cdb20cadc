"""Attention over a quantized cache, for every model that calls mlx-lm's `scaled_dot_product_attention`."""

from functools import cache
from typing import Any

import mlx.core as mx

from exo_cli.engine.core.models.layout import KV_GROUP_SIZE
from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.inference.mlx.caches.quantization import QuantizedArray, rotate
from exo_cli.engine.inference.mlx_lm_imports import import_model_module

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
        from exo_cli.engine.inference.mlx.cpu.sdpa import attention, kv_quantization

        out = attention.quantized_attention(
            kv_quantization.rotate(queries), keys, values, scale=scale, mask=mask, sinks=sinks
        )
        return kv_quantization.rotate(out).astype(queries.dtype)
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

    def multiply(x: mx.array, matrix: QuantizedArray, *, transpose: bool) -> mx.array:
        batch, n_kv_heads = matrix.shape[:2]
        rows = x.reshape(batch, n_kv_heads, -1, x.shape[-1])  # The heads of each group become rows of one matrix.
        affine = matrix.to_affine(mx.float32)
        product = mx.quantized_matmul(rows, *affine, transpose=transpose, group_size=KV_GROUP_SIZE, bits=matrix.bits)
        return product.reshape(*x.shape[:-1], -1)

    scores = multiply(queries, keys, transpose=True)  # [B, H, q_len, kv_len]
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
    return multiply(probs, values, transpose=False)
