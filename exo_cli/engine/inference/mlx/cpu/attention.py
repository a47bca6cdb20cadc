"""JIT-compiled CPU attention for decode steps (one query position per request).

Keys are processed in blocks with an online softmax, so only the output is written to memory (Milakov and
Gimelshein, "Online normalizer calculation for softmax", 2018).
"""

import math
import operator
from functools import cache, lru_cache
from typing import Any

import mlx.core as mx
import numpy as np

from exo_cli.engine.inference.mlx.cpu.emitter import Emitter, Pointer, Value, Variable, jit
from exo_cli.engine.inference.mlx.cpu.jit import INT, LANES, Array, CompiledKernel, host_features
from exo_cli.engine.inference.mlx.cpu.thread_pool import build_tasks, pool

MASKED_SCORE = -1e30
_MIN_EXPONENT = -60.0
_PREFETCH_POSITIONS = 16


def supports_decode_attention(queries: mx.array, keys: mx.array, values: mx.array, mask: Any) -> bool:
    """Return whether the kernel applies: one query position, equal lane-aligned K and V widths, no additive mask."""
    is_supported_mask = mask is None or (isinstance(mask, mx.array) and mask.dtype == mx.bool_)
    head_dim = keys.shape[-1]
    return queries.shape[2] == 1 and head_dim % LANES == 0 and values.shape[-1] == head_dim and is_supported_mask


def decode_attention(
    queries: mx.array, keys: mx.array, values: mx.array, scale: float, mask: mx.array | None
) -> mx.array:
    """Compute grouped-query attention for one decode step.

    Shapes: queries and result [B, n_heads, 1, D], keys and values [B, n_kv_heads, S, D], boolean mask [B, 1, 1, S].
    """
    (batch_size, n_heads, _, head_dim), (_, n_kv_heads, kv_len, _) = queries.shape, keys.shape
    keys, values = keys.astype(mx.float32), values.astype(mx.float32)
    mx.eval(queries, keys, values)
    scaled_queries = np.multiply(np.asarray(queries), np.float32(scale / math.log(2)), order="C")
    kv = [np.asarray(array) for array in (keys, values)]
    kv = [array if array.strides[-2:] == (4 * head_dim, 4) else np.ascontiguousarray(array) for array in kv]
    masks = [] if mask is None else [_broadcast_mask(mask, batch_size, n_kv_heads, kv_len)]
    out = np.empty((batch_size, n_kv_heads, n_heads // n_kv_heads, head_dim), np.float32)
    # One task per request and KV head, covering all query heads that share it.
    row, head = np.divmod(np.arange(batch_size * n_kv_heads), n_kv_heads)
    addresses = (
        array.ctypes.data + row * array.strides[0] + head * array.strides[1]
        for array in (scaled_queries.reshape(out.shape), *kv, out, *masks)
    )
    kernel = compile_attention(head_dim, "float32", has_mask=mask is not None)
    pool.run(build_tasks(kernel, *addresses, n_heads // n_kv_heads, kv_len))
    return mx.array(out.reshape(queries.shape))


@lru_cache(maxsize=1)
def _broadcast_mask(mask: mx.array, batch_size: int, n_kv_heads: int, kv_len: int) -> Array:
    """Broadcast a boolean mask to [B, n_kv_heads, 1, S]. Cached because all layers of a step share the mask."""
    mask_bytes = np.ascontiguousarray(np.broadcast_to(np.asarray(mask), (batch_size, 1, 1, kv_len)))
    return np.broadcast_to(mask_bytes, (batch_size, n_kv_heads, 1, kv_len))


@cache
def compile_attention(head_dim: int, kv_dtype: str, *, has_mask: bool) -> CompiledKernel:
    """Compile a kernel that takes (queries, keys, values, out, [mask], number of query heads, kv_len).

    The query heads share one KV head and are scaled for a base-2 softmax.
    """
    lanes = 2 * LANES if head_dim % (2 * LANES) == 0 and "avx512bw" in host_features() else LANES
    columns = range(0, head_dim, lanes)

    @jit(4 + has_mask, 2)
    def kernel(emitter: Emitter) -> None:
        (queries, keys, values, out, *masks), (n_heads, kv_len) = emitter.pointers, emitter.integers
        buffer = emitter.scratch

        def load_row(source: Pointer, position: Value) -> list[Value]:
            row = source.cast(kv_dtype) + position * head_dim
            for column in range(0, head_dim, 64 // np.dtype(kv_dtype).itemsize):
                (row + _PREFETCH_POSITIONS * head_dim + column).prefetch()
            return [(row + column).load(lanes) for column in columns]

        with emitter.loop(n_heads * head_dim, head_dim) as offset:
            query = [(queries + offset + column).load(lanes) for column in columns]
            weight_sum, *sums = (emitter.accumulator(lanes) for _ in range(1 + len(columns)))
            max_score = Variable(emitter.constant([MASKED_SCORE] * lanes))
            with emitter.loop(kv_len, lanes) as start:
                with emitter.loop(lanes) as lane:
                    position = (start + lane).at_most(kv_len - 1)
                    products = emitter.constant([0.0] * lanes)
                    for key_part, query_part in zip(load_row(keys, position), query, strict=True):
                        products = key_part.multiply_add(query_part, products)
                    for mask in masks:
                        products = products.replace((mask.cast("int8") + position).load().less_than(1), MASKED_SCORE)
                    (buffer + lane * lanes).store(products)
                scores = _sum_each([(buffer + index * lanes).load(lanes) for index in range(lanes)])
                count = (kv_len - start).at_most(lanes)
                is_valid = emitter.constant(range(lanes), INT).less_than(count.convert("trunc", INT))
                scores = scores.like(lanes * MASKED_SCORE).replace(is_valid, scores)
                new_max = max_score.value.at_least(scores.reduce(Value.at_least))
                correction, weights = (softmax_weight(each - new_max) for each in (max_score.value, scores))
                max_score.value, weight_sum.value = new_max, weight_sum.value.multiply_add(correction, weights)
                buffer.store(weights)
                for total in sums:
                    total.value *= correction
                with emitter.loop(count) as lane:
                    for total, value in zip(sums, load_row(values, start + lane), strict=True):
                        total.value = value.multiply_add((buffer + lane).load(), total.value)
            denominator = weight_sum.value.reduce(operator.add).at_least(1.0)  # A fully masked row gives zeros.
            for column, total in zip(columns, sums, strict=True):
                (out + offset + column).store(total.value / denominator)

    return kernel


def softmax_weight(exponent: Value) -> Value:
    """Emit 2**x, rounding tiny results to zero because products in the subnormal range are very slow."""
    return exponent.at_least(_MIN_EXPONENT).exp2().replace(exponent.less_than(_MIN_EXPONENT), 0.0)


def _sum_each(vectors: list[Value]) -> Value:
    """Return a vector whose lane i is the sum of `vectors[i]`."""
    even, odd = (range(first, 2 * len(vectors), 2) for first in (0, 1))
    while len(vectors) > 1:
        pairs = zip(vectors[::2], vectors[1::2], strict=True)
        vectors = [left.shuffle(even, right) + left.shuffle(odd, right) for left, right in pairs]
    return vectors[0]
