"""Packs the blocks of a quantized cache as int16 words, without converting its *levels* (the integers) to floats.

A row's largest scale becomes the scale of the packed row. Each group's own scale becomes a 16-bit fraction of it, the
*multiplier*, which one instruction applies to a vector of levels.
"""

import functools
import math
from collections.abc import Sequence

from exo_cli.engine.core.models.layout import KV_GROUP_SIZE
from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, Pointer, Value
from exo_cli.engine.inference.mlx.cpu.codegen.jit import FLOAT, INT, IR_TYPES, SHORT
from exo_cli.engine.inference.mlx.cpu.sdpa.attention_blocks import (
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
from exo_cli.engine.inference.mlx.cpu.sdpa.attention_operands import AttentionKind, AttentionOperands, QuantizedRow, Row

_MAX_KEY_NORM = 64000.0
"""The product of this and a packed query's L2 norm fits in 32 bits."""
_MULTIPLY_HIGH = {8: "llvm.x86.avx2.pmul.hr.sw", 16: "llvm.x86.avx512.pmul.hr.sw.512"}
"""By the number of words: round(a * b / 2**15) for int16 lanes."""


def create_block_emitter(
    emitter: Emitter, kind: AttentionKind, operands: AttentionOperands, scratch: Scratch
) -> BlockEmitter:
    """Return the emitter for a kind of cache."""
    is_packed = kind.bits and WordFormat.select(kind).is_int16
    emitter_type = _QuantizedBlockEmitter if is_packed else BlockEmitter
    return emitter_type(emitter, kind, operands, scratch)


class _QuantizedBlockEmitter(BlockEmitter):
    """Keeps the multipliers as [group, key]: a word for each key, and an int16 for each value."""

    def __init__(self, emitter: Emitter, kind: AttentionKind, operands: AttentionOperands, scratch: Scratch) -> None:
        super().__init__(emitter, kind, operands, scratch)
        self._key_multipliers = scratch.allocate(kind.key_width // KV_GROUP_SIZE * self.lanes).cast("int32")
        self._value_multipliers = scratch.allocate(kind.value_width // KV_GROUP_SIZE * KEY_BLOCK // 2).cast("int16")

    def pack_keys(self, key: Value, target: Pointer, tile: int = 0, progress: Progress = ignore_progress) -> None:
        """Pack `lanes` keys like the base class, multiplying their levels by each group's multiplier."""
        lanes = self.lanes
        [(rows, _, width)] = self.key_rows(key, lanes)
        max_feature = _MAX_KEY_NORM / math.sqrt(width)  # This bounds the L2 norm of a row.
        scales, multipliers = self._compute_scales(rows, width, limit=max_feature)
        (self.key_scales + key).store(scales)
        for group, multiplier in enumerate(multipliers):  # Both halves of a word belong to one key and group.
            (self._key_multipliers + group * lanes).store(pack_pair(multiplier, multiplier))
        with self._emitter.loop(width, 2 * lanes) as column:
            progress(2 * lanes * lanes)
            group_multipliers = self._key_multipliers + column // KV_GROUP_SIZE * lanes
            order = _pair_lanes(start=0, count=lanes, distance=lanes)  # A query pairs its features in this order too.
            vectors = []
            for index, row in enumerate(rows):
                levels = _as_quantized(row + column).load_levels(2 * lanes).shuffle(order)
                vectors.append(_scale_levels(levels, group_multipliers + index))
            self._store_words(vectors, target, column, tile)

    def measure_values(self, low: Value, high: Value) -> None:
        """Store the scale of each value row in a range of keys, and the multipliers of its groups."""
        with self._emitter.loop_between(low, high, self.lanes) as key:
            rows = [self.value_row(key + index) for index in range(self.lanes)]
            scales, multipliers = self._compute_scales(rows, self._kind.value_width, MAX_VALUE)
            (self.value_scales + key).store(scales)
            for group, multiplier in enumerate(multipliers):
                (self._value_multipliers + group * KEY_BLOCK + key).store(multiplier.convert("trunc", SHORT))

    def pack_values(
        self, low: Value, high: Value, column: Value, target: Pointer, progress: Progress = ignore_progress
    ) -> None:
        """Pack a strip of values like the base class, interleaving the levels of two adjacent keys into words."""
        with self._emitter.loop_between(low, high, 2) as key:
            progress(2 * self.strip)
            first, second = (_as_quantized(self.value_row(key + i) + column).load_levels(self.strip) for i in (0, 1))
            for feature in range(0, self.strip, self.lanes):
                # The shuffle sees `first` followed by `second`, so a feature's two levels lie a strip apart.
                order = _pair_lanes(start=feature, count=self.lanes, distance=self.strip)
                group = column // KV_GROUP_SIZE + feature // KV_GROUP_SIZE
                multipliers = self._value_multipliers + group * KEY_BLOCK + key
                vector = _scale_levels(first.shuffle(order, second), multipliers)
                feature_constant = key.like(feature)
                self.locate_values(target, feature_constant, key).store(vector)

    def _compute_scales(self, rows: Sequence[Row], width: int, limit: float) -> tuple[Value, list[Value]]:
        """Return the scales that keep `lanes` packed rows within `limit`, and a vector of multipliers per group."""
        group_scales = self._load_group_scales(rows, n_groups=width // KV_GROUP_SIZE)
        # Find each row's largest scale. Without the sign bit, floats are ordered like their bits, with NaN on top.
        magnitudes = (bits & 0x7FFF for bits in group_scales)
        largest_bits = functools.reduce(Value.at_least, magnitudes)  # `at_least` is the maximum of two vectors.
        largest = _float16_bits_to_float32(largest_bits).at_least(1e-8)
        # The group with the largest scale gets the multiplier `limit`, to which its largest level is then packed.
        to_multiplier = largest.like(limit) / largest
        max_level = 1 << (self._kind.bits - 1)
        row_scales = largest * (max_level / limit)
        return row_scales, [round_scaled(_float16_bits_to_float32(bits), to_multiplier) for bits in group_scales]

    def _load_group_scales(self, rows: Sequence[Row], n_groups: int) -> list[Value]:
        """Return the bits of the rows' float16 scales as one vector per group, with a lane per row."""
        vectors = [_as_quantized(row).scales.cast("int16").load(n_groups) for row in rows]
        while len(vectors) > 1:  # Concatenate neighbors, until one vector holds [row, group].
            vectors = [a.shuffle(range(2 * a.lanes), b) for a, b in zip(vectors[::2], vectors[1::2], strict=True)]
        [all_scales] = vectors
        return [all_scales.shuffle(range(group, self.lanes * n_groups, n_groups)) for group in range(n_groups)]


def _pair_lanes(start: int, count: int, distance: int) -> list[int]:
    """Return the shuffle order that follows each of `count` lanes from `start` with the lane `distance` after it."""
    return [index for lane in range(start, start + count) for index in (lane, lane + distance)]


def _as_quantized(row: Row) -> QuantizedRow:
    assert isinstance(row, QuantizedRow), "the cache is quantized"
    return row


def _float16_bits_to_float32(bits: Value) -> Value:
    return bits.view(IR_TYPES["float16"], bits.lanes).convert("fpext", FLOAT)


def _scale_levels(levels: Value, multipliers: Pointer) -> Value:
    """Return words from int8 `levels`. Even ones take the first of two `multipliers`, and odd ones the second."""
    lanes = levels.lanes // 2
    fractions = levels.convert("zext", SHORT) << 8
    factors = multipliers.cast("int32").load().broadcast(lanes).view(SHORT, levels.lanes)
    return fractions.call(_MULTIPLY_HIGH[lanes], fractions.ir.type, factors).view(INT, lanes)
