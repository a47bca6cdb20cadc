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
    FLOATS,
    INT,
    INTS,
    LANES,
    LONG,
    Array,
    Compiled,
    added,
    all_of,
    called,
    compiled,
    everywhere,
    ir,
    loaded,
    one_everywhere,
    power,
    store,
    summed,
)
from exo_cli.engine.inference.mlx.cpu.kernels import each
from exo_cli.engine.inference.mlx.cpu.thread_pool import here, parts_of

_NEVER = -1e30


def fits(queries: mx.array, keys: mx.array, values: mx.array, mask: Any) -> bool:
    """Return whether the kernel applies: one query position, equal lane-aligned K and V widths, no additive mask."""
    is_supported_mask = mask is None or (isinstance(mask, mx.array) and mask.dtype == mx.bool_)
    head_dim = keys.shape[-1]
    return queries.shape[2] == 1 and head_dim % LANES == 0 and values.shape[-1] == head_dim and is_supported_mask


def look(queries: mx.array, keys: mx.array, values: mx.array, scale: float, mask: mx.array | None) -> mx.array:
    """Compute grouped-query attention for one decode step.

    Shapes: queries and result [B, n_heads, 1, D], keys and values [B, n_kv_heads, S, D], boolean mask [B, 1, 1, S].
    """
    (batch_size, n_heads, _, head_dim), (_, n_kv_heads, kv_len, _) = queries.shape, keys.shape
    mx.eval(queries, keys, values)
    scaled_queries = np.multiply(np.asarray(queries), np.float32(scale / math.log(2)), order="C")
    kv = [np.asarray(array) for array in (keys, values)]
    kv = [array if array.strides[-2:] == (4 * head_dim, 4) else np.ascontiguousarray(array) for array in kv]
    masks = [] if mask is None else [_shown(mask, batch_size, n_kv_heads, kv_len)]
    out = np.empty((batch_size, n_kv_heads, n_heads // n_kv_heads, head_dim), np.float32)
    # One task per request and KV head, covering all query heads that share it.
    row, head = np.divmod(np.arange(batch_size * n_kv_heads), n_kv_heads)
    addresses = (
        array.ctypes.data + row * array.strides[0] + head * array.strides[1]
        for array in (scaled_queries.reshape(out.shape), *kv, out, *masks)
    )
    here.do(parts_of(_written(head_dim, mask is not None), *addresses, n_heads // n_kv_heads, kv_len))
    return mx.array(out.reshape(queries.shape))


@lru_cache(maxsize=1)
def _shown(mask: mx.array, rows: int, shared: int, known: int) -> Array:
    """Broadcast a boolean mask to [B, n_kv_heads, 1, S]. Cached because all layers of a step share the mask."""
    mask_bytes = np.ascontiguousarray(np.broadcast_to(np.asarray(mask), (rows, 1, 1, known)))
    return np.broadcast_to(mask_bytes, (rows, shared, 1, known))


@cache
def _written(width: int, has_mask: bool) -> Compiled:
    """Compile a kernel that takes (queries, keys, values, out, [mask], query heads per KV head, kv_len)."""
    return compiled(4 + has_mask, 2, lambda function: _Writing(function, width).write())


class _Writing:
    """Emits the LLVM IR of the decode attention kernel."""

    def __init__(self, function: Any, width: int) -> None:
        _, self._queries, self._keys, self._values, self._made, *self._masks, self._heads, self._known = function.args
        self._width = width
        self._code = builder = ir.IRBuilder(function.append_basic_block())
        self._highest, self._total = builder.alloca(FLOAT), builder.alloca(FLOATS)
        self._gathered = [builder.alloca(FLOATS) for _ in range(width // LANES)]

    def write(self) -> None:
        """Emit the kernel body: a loop over query heads and, within it, over blocks of keys."""
        builder = self._code
        with each(builder, self._heads) as head:
            offset = builder.mul(head, LONG(self._width))
            builder.store(FLOAT(_NEVER), self._highest)
            for accumulator in (self._total, *self._gathered):
                builder.store(ir.Constant(FLOATS, None), accumulator)
            with each(builder, self._known, LANES) as block_start:
                positions = [self._place(block_start, lane) for lane in range(LANES)]
                scores = self._visible(self._scores(offset, positions), block_start, positions)
                self._gather(scores, positions)
            denominator = summed(builder, builder.load(self._total, typ=FLOATS))
            denominator = one_everywhere(builder, denominator)
            for index, accumulator in enumerate(self._gathered):
                normalized = builder.fdiv(builder.load(accumulator, typ=FLOATS), denominator)
                store(builder, normalized, self._made, builder.add(offset, LONG(index * LANES)))
        builder.ret_void()

    def _place(self, first: Any, lane: int) -> Any:
        """Return the KV position for a lane, clamped to the last one to avoid out-of-bounds reads."""
        builder, index = self._code, self._code.add(first, LONG(lane))
        return builder.select(builder.icmp_unsigned("<", index, self._known), index, builder.sub(self._known, LONG(1)))

    def _scores(self, begin: Any, places: list[Any]) -> Any:
        """Compute the dot products of the query at `offset` with eight keys, one per lane."""
        builder = self._code
        sums = []
        for position in places:
            key, total = builder.mul(position, LONG(self._width)), ir.Constant(FLOATS, None)
            for index in range(self._width // LANES):
                total = added(
                    builder, self._load(self._queries, begin, index), self._load(self._keys, key, index), total
                )
            sums.append(total)
        while len(sums) > 1:
            sums = [self._paired(*sums[index : index + 2]) for index in range(0, len(sums), 2)]
        return sums[0]

    def _paired(self, one: Any, other: Any) -> Any:
        """Sum adjacent lane pairs. The sums of `left` fill the low lanes and those of `right` the high lanes."""
        builder = self._code
        halves = (ir.Constant(INTS, list(range(index, 2 * LANES, 2))) for index in (0, 1))
        return builder.fadd(*(builder.shuffle_vector(one, other, half) for half in halves))

    def _visible(self, scores: Any, first: Any, places: list[Any]) -> Any:
        """Set the scores of masked and out-of-range positions to a large negative value."""
        builder = self._code
        index_type = ir.VectorType(LONG, LANES)
        indices = builder.add(one_everywhere(builder, first), ir.Constant(index_type, list(range(LANES))))
        is_valid = builder.icmp_unsigned("<", indices, one_everywhere(builder, self._known))
        for mask in self._masks:
            mask_bytes = ir.Constant(ir.VectorType(BYTE, LANES), None)
            for lane, position in enumerate(places):
                mask_byte = builder.load(builder.gep(mask, [position], source_etype=BYTE), typ=BYTE)
                mask_bytes = builder.insert_element(mask_bytes, mask_byte, INT(lane))
            is_valid = builder.and_(
                is_valid, builder.icmp_unsigned("!=", mask_bytes, ir.Constant(mask_bytes.type, None))
            )
        return builder.select(is_valid, scores, all_of(_NEVER, FLOATS))

    def _gather(self, scores: Any, places: list[Any]) -> None:
        """Accumulate the weighted values of one block (online softmax)."""
        builder = self._code
        old_max = builder.load(self._highest, typ=FLOAT)
        new_max = called(builder, "llvm.vector.reduce.fmax.v8f32", FLOAT, scores)
        new_max = builder.select(builder.fcmp_ordered(">", new_max, old_max), new_max, old_max)
        builder.store(new_max, self._highest)
        correction = power(builder, one_everywhere(builder, builder.fsub(old_max, new_max)))
        weights = power(builder, builder.fsub(scores, one_everywhere(builder, new_max)))
        builder.store(added(builder, builder.load(self._total, typ=FLOATS), correction, weights), self._total)
        sums = [builder.fmul(builder.load(vector, typ=FLOATS), correction) for vector in self._gathered]
        for lane, position in enumerate(places):
            value_offset, weight = builder.mul(position, LONG(self._width)), everywhere(builder, weights, lane)
            sums = [
                added(builder, weight, self._load(self._values, value_offset, index), vector)
                for index, vector in enumerate(sums)
            ]
        for vector, accumulator in zip(sums, self._gathered, strict=True):
            builder.store(vector, accumulator)

    def _load(self, pointer: Any, begin: Any, at: int) -> Any:
        return loaded(self._code, pointer, self._code.add(begin, LONG(at * LANES)))
