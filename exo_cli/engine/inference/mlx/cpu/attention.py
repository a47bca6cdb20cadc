"""JIT-compiled CPU attention for decode steps (one query position per request).

Keys are processed in blocks of eight with an online softmax, so only the output is written to memory (Milakov and
Gimelshein, "Online normalizer calculation for softmax", 2018).
"""

import math
from functools import cache, lru_cache
from typing import Any

import mlx.core as mx
import numpy as np

from exo_cli.engine.inference.mlx.cpu.jit import (
    BYTE,
    FLOAT,
    FLOAT_VECTOR,
    INT,
    INT_VECTOR,
    LANES,
    LONG,
    Array,
    CompiledKernel,
    broadcast_lane,
    call_external,
    compile_kernel,
    constant_vector,
    exp2,
    ir,
    load_vector,
    multiply_add,
    reduce_sum,
    splat,
    store_floats,
)
from exo_cli.engine.inference.mlx.cpu.kernels import emit_loop
from exo_cli.engine.inference.mlx.cpu.thread_pool import build_tasks, pool

_MASKED_SCORE = -1e30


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
    pool.run(build_tasks(_compile_attention(head_dim, mask is not None), *addresses, n_heads // n_kv_heads, kv_len))
    return mx.array(out.reshape(queries.shape))


@lru_cache(maxsize=1)
def _broadcast_mask(mask: mx.array, batch_size: int, n_kv_heads: int, kv_len: int) -> Array:
    """Broadcast a boolean mask to [B, n_kv_heads, 1, S]. Cached because all layers of a step share the mask."""
    mask_bytes = np.ascontiguousarray(np.broadcast_to(np.asarray(mask), (batch_size, 1, 1, kv_len)))
    return np.broadcast_to(mask_bytes, (batch_size, n_kv_heads, 1, kv_len))


@cache
def _compile_attention(head_dim: int, has_mask: bool) -> CompiledKernel:
    """Compile a kernel that takes (queries, keys, values, out, [mask], query heads per KV head, kv_len)."""
    return compile_kernel(4 + has_mask, 2, lambda function: _AttentionEmitter(function, head_dim).emit())


class _AttentionEmitter:
    """Emits the LLVM IR of the decode attention kernel."""

    def __init__(self, function: Any, head_dim: int) -> None:
        _, self._queries, self._keys, self._values, self._out, *self._masks, self._n_heads, self._kv_len = function.args
        self._head_dim = head_dim
        self._builder = builder = ir.IRBuilder(function.append_basic_block())
        self._max_score, self._weight_sum = builder.alloca(FLOAT), builder.alloca(FLOAT_VECTOR)
        self._accumulators = [builder.alloca(FLOAT_VECTOR) for _ in range(head_dim // LANES)]

    def emit(self) -> None:
        """Emit the kernel body: a loop over query heads and, within it, over blocks of keys."""
        builder = self._builder
        with emit_loop(builder, self._n_heads) as head:
            offset = builder.mul(head, LONG(self._head_dim))
            builder.store(FLOAT(_MASKED_SCORE), self._max_score)
            for accumulator in (self._weight_sum, *self._accumulators):
                builder.store(ir.Constant(FLOAT_VECTOR, None), accumulator)
            with emit_loop(builder, self._kv_len, LANES) as block_start:
                positions = [self._clamp_position(block_start, lane) for lane in range(LANES)]
                scores = self._apply_mask(self._compute_scores(offset, positions), block_start, positions)
                self._accumulate_values(scores, positions)
            denominator = reduce_sum(builder, builder.load(self._weight_sum, typ=FLOAT_VECTOR))
            denominator = splat(builder, denominator)
            for index, accumulator in enumerate(self._accumulators):
                normalized = builder.fdiv(builder.load(accumulator, typ=FLOAT_VECTOR), denominator)
                store_floats(builder, normalized, self._out, builder.add(offset, LONG(index * LANES)))
        builder.ret_void()

    def _clamp_position(self, block_start: Any, lane: int) -> Any:
        """Return the KV position for a lane, clamped to the last one to avoid out-of-bounds reads."""
        builder, index = self._builder, self._builder.add(block_start, LONG(lane))
        return builder.select(
            builder.icmp_unsigned("<", index, self._kv_len), index, builder.sub(self._kv_len, LONG(1))
        )

    def _compute_scores(self, offset: Any, positions: list[Any]) -> Any:
        """Compute the dot products of the query at `offset` with eight keys, one per lane."""
        builder = self._builder
        sums = []
        for position in positions:
            key, total = builder.mul(position, LONG(self._head_dim)), ir.Constant(FLOAT_VECTOR, None)
            for index in range(self._head_dim // LANES):
                total = multiply_add(
                    builder,
                    self._load_vector(self._queries, offset, index),
                    self._load_vector(self._keys, key, index),
                    total,
                )
            sums.append(total)
        while len(sums) > 1:
            sums = [self._horizontal_add(*sums[index : index + 2]) for index in range(0, len(sums), 2)]
        return sums[0]

    def _horizontal_add(self, left: Any, right: Any) -> Any:
        """Sum adjacent lane pairs. The sums of `left` fill the low lanes and those of `right` the high lanes."""
        builder = self._builder
        halves = (ir.Constant(INT_VECTOR, list(range(index, 2 * LANES, 2))) for index in (0, 1))
        return builder.fadd(*(builder.shuffle_vector(left, right, half) for half in halves))

    def _apply_mask(self, scores: Any, block_start: Any, positions: list[Any]) -> Any:
        """Set the scores of masked and out-of-range positions to a large negative value."""
        builder = self._builder
        index_type = ir.VectorType(LONG, LANES)
        indices = builder.add(splat(builder, block_start), ir.Constant(index_type, list(range(LANES))))
        is_valid = builder.icmp_unsigned("<", indices, splat(builder, self._kv_len))
        for mask in self._masks:
            mask_bytes = ir.Constant(ir.VectorType(BYTE, LANES), None)
            for lane, position in enumerate(positions):
                mask_byte = builder.load(builder.gep(mask, [position], source_etype=BYTE), typ=BYTE)
                mask_bytes = builder.insert_element(mask_bytes, mask_byte, INT(lane))
            is_valid = builder.and_(
                is_valid, builder.icmp_unsigned("!=", mask_bytes, ir.Constant(mask_bytes.type, None))
            )
        return builder.select(is_valid, scores, constant_vector(_MASKED_SCORE, FLOAT_VECTOR))

    def _accumulate_values(self, scores: Any, positions: list[Any]) -> None:
        """Accumulate the weighted values of one block (online softmax)."""
        builder = self._builder
        old_max = builder.load(self._max_score, typ=FLOAT)
        new_max = call_external(builder, "llvm.vector.reduce.fmax.v8f32", FLOAT, scores)
        new_max = builder.select(builder.fcmp_ordered(">", new_max, old_max), new_max, old_max)
        builder.store(new_max, self._max_score)
        correction = exp2(builder, splat(builder, builder.fsub(old_max, new_max)))
        weights = exp2(builder, builder.fsub(scores, splat(builder, new_max)))
        builder.store(
            multiply_add(builder, builder.load(self._weight_sum, typ=FLOAT_VECTOR), correction, weights),
            self._weight_sum,
        )
        sums = [builder.fmul(builder.load(vector, typ=FLOAT_VECTOR), correction) for vector in self._accumulators]
        for lane, position in enumerate(positions):
            value_offset, weight = builder.mul(position, LONG(self._head_dim)), broadcast_lane(builder, weights, lane)
            sums = [
                multiply_add(builder, weight, self._load_vector(self._values, value_offset, index), vector)
                for index, vector in enumerate(sums)
            ]
        for vector, accumulator in zip(sums, self._accumulators, strict=True):
            builder.store(vector, accumulator)

    def _load_vector(self, pointer: Any, offset: Any, index: int) -> Any:
        return load_vector(self._builder, pointer, self._builder.add(offset, LONG(index * LANES)))
