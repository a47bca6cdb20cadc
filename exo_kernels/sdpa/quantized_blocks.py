"""Packs the blocks of a quantized KV cache as int16 operands for attention, without converting them to floats.

A *row* is the key or the value of one token, and a *block* is `KEY_BLOCK` tokens. The cache stores each *group* of
`KV_GROUP_SIZE` features as integer *levels* and a float16 *group scale*. A packed row has only one *row scale*, so
packing rescales each group's levels by an int16 *multiplier*, which is proportional to the group scale.
A *word* is 32 bits that hold two int16.

Operations on a `Value` or a `Pointer` emit LLVM IR. `a.at_least(b)` is max(a, b), and `a.like(1.0)` is a constant of
a's type. `a.shuffle(indices, b)` picks lanes from the concatenation of a and b.
"""

import functools
import math
from collections.abc import Sequence

from exo_kernels.codegen.emitter import Emitter, Pointer, Value
from exo_kernels.codegen.jit import FLOAT, INT, IR_TYPES, SHORT
from exo_kernels.sdpa.attention_blocks import (
    KEY_BLOCK,
    MAX_VALUE,
    BlockEmitter,
    Progress,
    Scratch,
    WordFormat,
    ignore_progress,
    pack_pair,
    round_scaled,
)
from exo_kernels.sdpa.attention_operands import AttentionKind, AttentionOperands, QuantizedRow, Row
from exo_kernels.sdpa.kv_format import KV_GROUP_SIZE

_MAX_KEY_NORM = 64000.0  # The product of this and a packed query's L2 norm fits in 32 bits.
_MULTIPLY_HIGH = {8: "llvm.x86.avx2.pmul.hr.sw", 16: "llvm.x86.avx512.pmul.hr.sw.512"}  # By the number of words.


def create_block_emitter(
    emitter: Emitter, kind: AttentionKind, operands: AttentionOperands, scratch: Scratch
) -> BlockEmitter:
    """Return the emitter that packs and multiplies the blocks of a kind of cache."""
    is_quantized = kind.bits != 0
    if is_quantized and WordFormat.select(kind).is_int16:
        return _QuantizedBlockEmitter(emitter, kind, operands, scratch)
    # The base class packs float caches. If words are float32, it also packs a quantized cache, by dequantizing it.
    return BlockEmitter(emitter, kind, operands, scratch)


class _QuantizedBlockEmitter(BlockEmitter):
    """Emits the code that packs one block of a quantized cache into scratch memory.

    `key`, `low` and `high` are token indices in the block. `lanes` is the number of words in a SIMD vector, a power of
    two. `strip` is the number of value features that are packed at a time. A loop calls `progress` with the number of
    elements that one iteration reads, and the callback emits prefetches of other data at the same pace.
    Both arrays of multipliers have the layout [group, token]. For keys, the tokens are only the current `lanes` keys.
    """

    def __init__(self, emitter: Emitter, kind: AttentionKind, operands: AttentionOperands, scratch: Scratch) -> None:
        super().__init__(emitter, kind, operands, scratch)
        self._key_multipliers = scratch.allocate(kind.key_width // KV_GROUP_SIZE * self.lanes).cast("int32")
        self._value_multipliers = scratch.allocate(kind.value_width // KV_GROUP_SIZE * KEY_BLOCK // 2).cast("int16")

    def pack_keys(self, key: Value, target: Pointer, tile: int = 0, progress: Progress = ignore_progress) -> None:
        """Pack the `lanes` keys that start at index `key` into words at `target`, and store their row scales.

        If `tile` is 0, the target is a matrix [key, word]. Otherwise the target is a matrix [word, key] of `tile` keys.
        """
        [(rows, _first_feature, width)] = self.key_rows(key, self.lanes)  # Quantized keys have no separate RoPE array.
        self._store_key_scales_and_multipliers(key, rows, width)
        features_per_vector = 2 * self.lanes
        # Order the features as in a packed query. With 4 lanes, the words hold features (0, 4), (1, 5), (2, 6), (3, 7).
        word_order = _pair_lanes(start=0, count=self.lanes, distance=self.lanes)
        with self._emitter.loop(width, step=features_per_vector) as feature:
            progress(len(rows) * features_per_vector)
            group = feature // KV_GROUP_SIZE
            group_multipliers = self._key_multipliers + group * len(rows)
            vectors = []
            for index, row in enumerate(rows):
                levels = _as_quantized(row + feature).load_levels(features_per_vector).shuffle(word_order)
                vectors.append(_scale_levels(levels, group_multipliers + index))
            self._store_words(vectors, target, feature, tile)

    def _store_key_scales_and_multipliers(self, first_key: Value, rows: Sequence[Row], width: int) -> None:
        """Choose how to pack the keys `rows`, so that the dot product of a key and a query cannot overflow int32."""
        max_magnitude = _MAX_KEY_NORM / math.sqrt(width)  # This keeps the L2 norm of a row within `_MAX_KEY_NORM`.
        row_scales, multipliers_by_group = self._compute_scales(rows, width, max_magnitude)
        (self.key_scales + first_key).store(row_scales)
        for group, multipliers in enumerate(multipliers_by_group):
            # Both halves of a packed word come from the same key and group, so each multiplier is stored twice.
            (self._key_multipliers + group * len(rows)).store(pack_pair(multipliers, multipliers))

    def measure_values(self, low: Value, high: Value) -> None:
        """Store the row scales and multipliers that the values of tokens `range(low, high)` will be packed with."""
        with self._emitter.loop_between(low, high, step=self.lanes) as first_token:
            rows = [self.value_row(first_token + lane) for lane in range(self.lanes)]
            row_scales, multipliers_by_group = self._compute_scales(
                rows, self._kind.value_width, max_magnitude=MAX_VALUE
            )
            (self.value_scales + first_token).store(row_scales)
            for group, multipliers in enumerate(multipliers_by_group):
                target = self._value_multipliers + group * KEY_BLOCK + first_token
                target.store(multipliers.convert("trunc", SHORT))

    def pack_values(
        self, low: Value, high: Value, column: Value, target: Pointer, progress: Progress = ignore_progress
    ) -> None:
        """Pack `values[low:high, column : column + self.strip]` of the block into words at `target`.

        A word holds the same feature of two adjacent tokens. Call `measure_values` first, to store the multipliers.
        """

        def load_levels(token: Value) -> Value:
            return _as_quantized(self.value_row(token) + column).load_levels(self.strip)

        with self._emitter.loop_between(low, high, step=2) as token:
            progress(2 * self.strip)
            first_levels, second_levels = (load_levels(token + i) for i in (0, 1))
            for offset in range(0, self.strip, self.lanes):  # Each iteration emits one vector of the strip.
                # A strip starts at a group boundary or lies inside one group, so the two quotients can simply be added.
                group = column // KV_GROUP_SIZE + offset // KV_GROUP_SIZE
                multipliers_address = self._value_multipliers + group * KEY_BLOCK + token
                # Interleave the two tokens: first[offset], second[offset], first[offset + 1], and so on.
                word_order = _pair_lanes(start=offset, count=self.lanes, distance=self.strip)
                words = _scale_levels(first_levels.shuffle(word_order, second_levels), multipliers_address)
                self.locate_values(target, self._emitter.integer(offset), token).store(words)

    def _compute_scales(self, rows: Sequence[Row], width: int, max_magnitude: float) -> tuple[Value, list[Value]]:
        """Return a vector of row scales, and a vector of multipliers for each group. Each vector has a lane per row.

        Packing computes `packed = level / max_level * multiplier`, which is at most `max_magnitude` in magnitude.
        The row scale restores the feature: `packed * row_scale == level * group_scale`, up to rounding.
        """
        scale_bits_by_group = self._load_group_scales(rows, n_groups=width // KV_GROUP_SIZE)
        # Find each row's largest group scale. Without their sign bits, float16 values are ordered like integers.
        magnitude_bits = (bits & 0x7FFF for bits in scale_bits_by_group)
        largest_bits = functools.reduce(Value.at_least, magnitude_bits)
        largest_scale = _float16_bits_to_float32(largest_bits).at_least(1e-8)  # Avoid a division by zero.
        # multiplier = round(group_scale * max_magnitude / largest_scale)
        factor = largest_scale.like(max_magnitude) / largest_scale
        max_level = 1 << (self._kind.bits - 1)
        row_scales = largest_scale * (max_level / max_magnitude)
        multipliers_by_group = [round_scaled(_float16_bits_to_float32(bits), factor) for bits in scale_bits_by_group]
        return row_scales, multipliers_by_group

    def _load_group_scales(self, rows: Sequence[Row], n_groups: int) -> list[Value]:
        """Load the float16 group scales of `self.lanes` rows as raw bits. Return a vector per group, a lane per row."""
        scales_by_row = [_as_quantized(row).scales.cast("int16").load(n_groups) for row in rows]
        all_scales = _concatenate(scales_by_row)  # [row, group]
        # Transpose to [group, row]: the scales of one group lie `n_groups` lanes apart.
        return [all_scales.shuffle(range(group, all_scales.lanes, n_groups)) for group in range(n_groups)]


def _concatenate(vectors: list[Value]) -> Value:
    """Join vectors of equal length into one vector. The number of vectors must be a power of two."""
    while len(vectors) > 1:
        pairs = zip(vectors[::2], vectors[1::2], strict=True)
        vectors = [left.shuffle(range(left.lanes + right.lanes), right) for left, right in pairs]
    return vectors[0]


def _pair_lanes(start: int, count: int, distance: int) -> list[int]:
    """Return the shuffle order that follows each of `count` lanes from `start` with the lane `distance` after it."""
    return [index for lane in range(start, start + count) for index in (lane, lane + distance)]


def _as_quantized(row: Row) -> QuantizedRow:
    assert isinstance(row, QuantizedRow), "the cache is quantized"
    return row


def _float16_bits_to_float32(bits: Value) -> Value:
    return bits.view(IR_TYPES["float16"], bits.lanes).convert("fpext", FLOAT)


def _scale_levels(levels: Value, multiplier_pair: Pointer) -> Value:
    """Compute `round(level / 128 * multiplier)` as int16 for each int8 level, and return the results as 32-bit words.

    `multiplier_pair` points to two int16 multipliers: the first for the even lanes, and the second for the odd lanes.
    """
    n_words = levels.lanes // 2
    levels_times_256 = levels.convert("zext", SHORT) << 8  # The shift also moves the sign bit into place.
    both_multipliers = multiplier_pair.cast("int32").load()
    multipliers = both_multipliers.broadcast(n_words).view(SHORT, levels.lanes)  # first, second, first, second, ...
    # This instruction (pmulhrsw) computes round(a * b / 2**15) in each int16 lane.
    products = levels_times_256.call(_MULTIPLY_HIGH[n_words], levels_times_256.ir.type, multipliers)
    return products.view(INT, n_words)
