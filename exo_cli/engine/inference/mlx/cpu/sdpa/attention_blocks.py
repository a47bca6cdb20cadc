"""The arithmetic that the decode and prefill attention kernels share, so that both give a query the same bits.

Keys form blocks of `KEY_BLOCK` positions, counted from the start of their sequence. Block i belongs to part
`i % n_parts`. Each part is an online softmax over its blocks (Milakov and Gimelshein, 2018), and the parts are merged
in order. Dot products add their terms in order, and a key that a query cannot see adds exactly zero. A result therefore
does not depend on the other queries of a pass, on where the cache stores a position, or on the division into tasks.

With a float16 or quantized cache on x86, the operands are rounded to scaled 16-bit integers. That is about as precise
as float16, and one instruction multiplies a pair of them, which halves the time. A *word* is one float32 or two int16.
"""

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

from exo_cli.engine.core.models.layout import KV_GROUP_SIZE
from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, Pointer, Value, Variable, vector_type
from exo_cli.engine.inference.mlx.cpu.codegen.jit import (
    FLOAT,
    INT,
    IR_TYPES,
    LONG,
    ROUNDING_OFFSET,
    SHORT,
    host_features,
)
from exo_cli.engine.inference.mlx.cpu.codegen.strided import vector_lanes
from exo_cli.engine.inference.mlx.cpu.runtime.thread_pool import SCRATCH_FLOATS
from exo_cli.engine.inference.mlx.cpu.sdpa.attention_operands import (
    LOG2_E,
    MASKED_SCORE,
    AttentionKind,
    AttentionOperands,
    QuantizedRow,
    Row,
    RowParts,
    reduce_each,
    softmax_weight,
    sum_each,
    transpose,
)

KEY_BLOCK = 128
_MAX_INT16, MAX_VALUE, _MAX_WEIGHT_SUM = 32000.0, 8000.0, 256000.0
"""No 32-bit sum overflows: queries and keys are scaled by their L2 norms, and a block's weights by their sum."""
_TINY = 1e-18
_LINE_ELEMENTS = 32
"""The float16 values in a cache line."""
_LINE_WORDS = 16
_MULTIPLY_PAIRS = {4: "llvm.x86.sse2.pmadd.wd", 8: "llvm.x86.avx2.pmadd.wd", 16: "llvm.x86.avx512.pmaddw.d.512"}

Progress = Callable[[int], None]
"""Is called inside a loop with the number of elements that one iteration reads, to prefetch at the same pace."""


def ignore_progress(_elements: int) -> None:
    """Prefetch nothing."""


class Scratch:
    """Divides a thread's scratch buffer into arrays that start on cache lines."""

    def __init__(self, emitter: Emitter) -> None:
        self._start = emitter.scratch
        self._used_words = 0

    def allocate(self, words: int) -> Pointer:
        pointer = self._start + self._used_words
        self._used_words += math.ceil(words / _LINE_WORDS) * _LINE_WORDS
        if self._used_words > SCRATCH_FLOATS:
            raise ValueError("the attention heads are too wide, or too many share a KV head, for the CPU kernels")
        return pointer


class WordFormat(NamedTuple):
    """How a kind of attention packs its operands. A vector of `lanes` words divides every row."""

    is_int16: bool
    lanes: int

    @classmethod
    def select(cls, kind: AttentionKind) -> "WordFormat":
        """Use int16 words for a float16 or quantized cache on AVX2, if all widths allow it, and else float32."""
        widths = kind.key_width, kind.rope_width, kind.value_width
        if kind.kv_dtype != "float32" and "avx2" in host_features() and math.gcd(*widths) % 8 == 0:
            return cls(True, vector_lanes(*(width // 2 for width in widths)))
        return cls(False, vector_lanes(*widths))

    @property
    def per_word(self) -> int:
        return 2 if self.is_int16 else 1


class BlockEmitter:
    """Emits the steps that both kernels take on a block. Only this class and its subclass read the cache.

    A `key` argument is an index in the block that was last selected.

    Attributes:
        key_scales: The factor that restores each packed key of the block.
        value_scales: The same for the values, if they are rounded.
        strip: The number of features that `pack_values` takes at a time.
    """

    def __init__(self, emitter: Emitter, kind: AttentionKind, operands: AttentionOperands, scratch: Scratch) -> None:
        self._emitter = emitter
        self._kind = kind
        self._operands = operands
        word_format = WordFormat.select(kind)
        self.is_int16 = word_format.is_int16
        self.lanes = word_format.lanes
        self.per_word = word_format.per_word
        self.key_words = kind.query_width // self.per_word
        self.strip = math.gcd(4 * self.lanes, kind.value_width)
        self.key_scales = scratch.allocate(KEY_BLOCK)
        self.value_scales = scratch.allocate(KEY_BLOCK)
        self._value_inverses = scratch.allocate(KEY_BLOCK)
        self._slots = scratch.allocate(KEY_BLOCK).cast("int32")

    def select_block(self, start: Value, first: Value, end: Value) -> None:
        """Store the cache slot of each key of the block at position `start`, clamping it to `range(first, end)`."""
        with self._emitter.loop(KEY_BLOCK, 8) as key:
            positions = self._emitter.constant(range(8), INT) + (start + key).convert("trunc", INT)
            clamped = positions.at_least(first.convert("trunc", INT)).at_most((end - 1).convert("trunc", INT))
            (self._slots + key).store(self._operands.find_slot(clamped))

    def key_rows(self, key: Value, count: int) -> RowParts:
        return self._operands.key_parts([self._slot(key + index) for index in range(count)])

    def value_row(self, key: Value) -> Row:
        return self._operands.value(self._slot(key))

    def _slot(self, key: Value) -> Value:
        return (self._slots + key).load().convert("zext", LONG)

    def prefetch(self, row: Row, passes: int, extra_passes: Value | int = 0) -> Progress:
        """Return a callback that prefetches the block of keys or values at `row`, a little further on each call.

        The kernel calls it while it reads another block `passes + extra_passes` times, and the prefetches are spread
        evenly over those passes. A quantized block's scales are prefetched at once.
        """
        offset = Variable(self._emitter.integer(0))
        all_passes = self._emitter.integer(passes) + extra_passes
        if isinstance(row, QuantizedRow):
            n_groups = max(self._kind.key_width, self._kind.value_width) // KV_GROUP_SIZE
            with self._emitter.loop(KEY_BLOCK * n_groups, _LINE_ELEMENTS) as line:
                (row.scales + line).prefetch(level=2)
        start = row.data.cast("int16") if isinstance(row, QuantizedRow) else row

        def advance(features: int) -> None:
            elements = features * (self._kind.bits or 16) // 16  # A quantized row is counted in 16-bit elements too.
            # `all_passes` is known only at run time, so emit enough prefetches for its minimum, `passes`.
            for line in range(0, math.ceil(elements / passes), _LINE_ELEMENTS):
                (start + offset.value + line).prefetch(level=2)
            offset.value += (all_passes + (elements - 1)) // all_passes  # ceil(elements / all_passes)

        return advance

    def pack_queries(self, rows: Sequence[Row], target: Pointer, tile: int = 0) -> Value:
        """Pack `lanes` queries like `pack_keys`. Return their scales, for scores in base 2."""
        scales = self._pack_rows([(list(rows), 0, self._kind.query_width)], target, tile, ignore_progress)
        return scales * (self._kind.scale * LOG2_E)

    def pack_keys(self, key: Value, target: Pointer, tile: int = 0, progress: Progress = ignore_progress) -> None:
        """Pack `lanes` keys as [key, word], or with a `tile` as [word, tile], and store their scales."""
        (self.key_scales + key).store(self._pack_rows(self.key_rows(key, self.lanes), target, tile, progress))

    def _pack_rows(self, parts: RowParts, target: Pointer, tile: int, progress: Progress) -> Value:
        """Pack `lanes` rows into words at `target`, and return the scale that restores each row (1 for float32)."""
        lanes = self.lanes
        scales = self._measure_rows(parts, progress) if self.is_int16 else self._emitter.constant([1.0] * lanes)
        inverse_scales = scales.like(1.0) / scales
        for rows, offset, width in parts:
            with self._emitter.loop(width, lanes * self.per_word) as column:
                progress(lanes * lanes * self.per_word)
                vectors = []
                for lane, row in enumerate(rows):
                    inverse = inverse_scales.shuffle([lane] * lanes)  # Broadcast this row's factor.
                    # An int16 word pairs a feature with the one `lanes` further on. float32 uses only the first.
                    vectors.append(self._pack([(row + column, inverse), (row + column + lanes, inverse)]))
                self._store_words(vectors, target, column + offset, tile)
        return scales

    def _measure_rows(self, parts: RowParts, progress: Progress) -> Value:
        """Return the scale that rounds each of `lanes` rows to int16, from its L2 norm."""
        lanes = self.lanes
        squares = [self._emitter.accumulator(lanes) for _ in range(lanes)]
        for rows, _, width in parts:
            with self._emitter.loop(width, lanes) as column:
                progress(lanes * lanes)
                for row, total in zip(rows, squares, strict=True):
                    features = (row + column).load(lanes)
                    total.value = features.multiply_add(features, total.value)
        norms = sum_each([total.value for total in squares]).math("sqrt")
        return norms.at_least(_TINY) * (1 / _MAX_INT16)

    def _store_words(self, vectors: list[Value], target: Pointer, column: Value, tile: int) -> None:
        """Store a vector of words from each of `lanes` rows, which start at feature `column`."""
        word_stride = tile or 1
        start = target + column // self.per_word * word_stride
        if tile:  # The target is [word, row], with `tile` rows.
            for word, vector in enumerate(transpose(vectors)):
                (start + word * tile).store(vector)
        else:  # The target is [row, word].
            for row, vector in enumerate(vectors):
                (start + row * self.key_words).store(vector)

    def measure_values(self, low: Value, high: Value) -> None:
        """Store the scale that rounds each value row to int16, and its inverse, from the row's largest magnitude.

        It covers the keys from `low` to `high`, whose number is a multiple of `lanes`. float32 words need no scales.
        """
        if not self.is_int16:
            return
        with self._emitter.loop_between(low, high, self.lanes) as key:
            rows = [self.value_row(key + index) for index in range(self.lanes)]
            magnitudes = self._find_max_magnitudes(rows)
            (self.value_scales + key).store(magnitudes.at_least(1e-8) * (1 / MAX_VALUE))
            (self._value_inverses + key).store(magnitudes.like(1.0) / (self.value_scales + key).load(self.lanes))

    def _find_max_magnitudes(self, rows: Sequence[Row]) -> Value:
        """Return a float32 vector with the largest absolute value in each of `lanes` float16 rows."""
        lanes = self.lanes
        maxima = [Variable(self._emitter.constant([0] * 2 * lanes, SHORT)) for _ in rows]
        with self._emitter.loop(self._kind.value_width, 2 * lanes) as column:
            for row, maximum in zip(rows, maxima, strict=True):
                assert isinstance(row, Pointer)
                # Without their sign bits, float16 values are ordered like int16 values.
                maximum.value = maximum.value.at_least((row + column).cast("int16").load(2 * lanes) & 0x7FFF)

        def max_int16(left: Value, right: Value) -> Value:
            return left.view(SHORT, 2 * lanes).at_least(right.view(SHORT, 2 * lanes)).view(INT, lanes)

        # Reduce each row to one word, and then to the larger of that word's two halves.
        max_pairs = reduce_each([maximum.value.view(INT, lanes) for maximum in maxima], max_int16)
        max_bits = max_int16(max_pairs, max_pairs >> 16).convert("trunc", SHORT)
        return max_bits.view(IR_TYPES["float16"], lanes).convert("fpext", FLOAT)

    def pack_values(
        self, low: Value, high: Value, column: Value, target: Pointer, progress: Progress = ignore_progress
    ) -> None:
        """Pack `strip` features from `column` of the values from `low` to `high`. `measure_values` must run first.

        The target is [vector, word, lane], where a lane is a feature and an int16 word holds two adjacent keys.
        """
        with self._emitter.loop_between(low, high, self.per_word) as key:
            progress(self.strip * self.per_word)
            rows = [  # The keys that share a word, each with its inverse scale.
                (self.value_row(key + index) + column, (self._value_inverses + key + index).load())
                for index in range(self.per_word)
            ]
            vectors = [
                self._pack([(row + feature, inverse) for row, inverse in rows])
                for feature in range(0, self.strip, self.lanes)
            ]
            for index, vector in enumerate(vectors):
                strip_column = key.like(index * self.lanes)  # A constant of the same type as `key`.
                self.locate_values(target, strip_column, key).store(vector)

    def locate_values(self, values: Pointer, column: Value, key: Value) -> Pointer:
        """Return the address of the packed vector that starts at a feature."""
        return values + column * (KEY_BLOCK // self.per_word) + key * (self.lanes // self.per_word)

    def _pack(self, sources: Sequence[tuple[Row, Value]]) -> Value:
        """Return a vector of words from the first `per_word` sources, each with the factor that scales it."""
        if not self.is_int16:
            return sources[0][0].load(self.lanes)
        return pack_pair(*(round_scaled(row.load(self.lanes), factor) for row, factor in sources))

    def multiply(
        self,
        vectors: Sequence[Pointer],
        scalars: Sequence[Pointer],
        lanes: int,
        strides: tuple[int, int],
        depth: Value | int,
        progress: Progress = ignore_progress,
    ) -> list[list[Value]]:
        """Emit a register-tiled matmul, and return its float32 results as [scalar][vector].

        Each result is `sum(vector[k * strides[0]] * scalar[k * strides[1]] for k in range(depth))`.
        """
        vector_stride, scalar_stride = strides
        emitter = self._emitter
        dtype = "int32" if self.is_int16 else "float32"
        zero = emitter.constant([0] * lanes, INT) if self.is_int16 else emitter.constant([0.0] * lanes)
        accumulators = [[Variable(zero) for _ in vectors] for _ in scalars]
        with emitter.loop(depth) as step:
            progress(len(vectors) * lanes * self.per_word)
            loaded_vectors = [(vector.cast(dtype) + step * vector_stride).load(lanes) for vector in vectors]
            for scalar, row in zip(scalars, accumulators, strict=True):
                word = (scalar.cast(dtype) + step * scalar_stride).load().broadcast(lanes)
                for vector, accumulator in zip(loaded_vectors, row, strict=True):
                    if self.is_int16:  # pmaddwd multiplies the int16 halves of two words and adds both products.
                        left = vector.view(SHORT, 2 * lanes)
                        right = word.view(SHORT, 2 * lanes)
                        accumulator.value += left.call(_MULTIPLY_PAIRS[lanes], vector_type(INT, lanes), right)
                    else:
                        accumulator.value = vector.multiply_add(word, accumulator.value)
        if self.is_int16:
            return [[accumulator.value.convert("sitofp", FLOAT) for accumulator in row] for row in accumulators]
        return [[accumulator.value for accumulator in row] for row in accumulators]

    def score(self, products: Value, query_scales: Value, key_scales: Value, bias: Pointer) -> Value:
        scores = self._kind.cap(products * query_scales * key_scales)
        return scores + bias.load(scores.lanes) * LOG2_E if self._kind.has_bias else scores


class WeightSums:
    """Turns a block's scores into weights, and accumulates what normalizes and rounds them, lane by lane."""

    def __init__(self, emitter: Emitter, blocks: BlockEmitter, lanes: int) -> None:
        self._is_int16 = blocks.is_int16
        self.total, self.scaled_total, self.largest = (emitter.accumulator(lanes) for _ in range(3))

    def add(self, exponents: Value, value_scales: Value) -> Value:
        """Add the softmax weights 2**exponents to the sums, and return them, times the scales of any int16 values."""
        weights = softmax_weight(exponents)
        self.total.value += weights
        if self._is_int16:
            weights *= value_scales
            self.scaled_total.value += weights
            self.largest.value = self.largest.value.at_least(weights)
        return weights


class Softmax(NamedTuple):
    """The highest score of some keys, and the sum of their weights relative to it."""

    highest: Value
    total: Value

    @classmethod
    def from_sink(cls, sink: Value) -> "Softmax":
        score = sink * LOG2_E
        return cls(score.at_least(MASKED_SCORE), score.like(1.0).replace(score.less_than(MASKED_SCORE), 0.0))

    def merge(self, part: "Softmax") -> tuple["Softmax", Callable[[Value, Value], Value]]:
        """Merge two online softmax states. Also return a function that merges their sums of weighted values."""
        highest = self.highest.at_least(part.highest)
        own_factor = softmax_weight(self.highest - highest)
        part_factor = softmax_weight(part.highest - highest)

        def combine(sums: Value, part_sums: Value) -> Value:
            return part_sums.multiply_add(part_factor, sums * own_factor)

        return Softmax(highest, combine(self.total, part.total)), combine


def normalizer(total: Value) -> Value:
    """Return the factor that turns weighted values into their weighted mean."""
    return total.like(1.0) / total.at_least(1.0)  # The total is below 1 only for a fully masked query.


def find_blocks(first: Value, end: Value, residue: Value, modulus: Value) -> tuple[Value, Value]:
    """Find the blocks that overlap positions `range(first, end)` and have `index % modulus == residue`.

    Return the position at which the first of them starts, and their number. `modulus` must be a power of two.
    """
    first_block = first // KEY_BLOCK
    end_block = (end.at_least(0) + (KEY_BLOCK - 1)) // KEY_BLOCK
    n_skipped = (residue - first_block) & (modulus - 1)  # The mask is a modulo that is never negative.
    first_match = first_block + n_skipped
    start = first_match * KEY_BLOCK
    count = (end_block - first_match + modulus - 1).at_least(0) // modulus  # The division rounds up.
    return start, count


def mask_scores(scores: Value, positions: Value, first: Value, end: Value) -> Value:
    """Give the lowest score to the positions outside `range(first, end)`."""
    masked = scores.like(2 * MASKED_SCORE)
    return masked.replace(positions.less_than(end), scores).replace(positions.less_than(first), masked)


def weight_scale(largest: Value, scaled_total: Value) -> Value:
    """Return the scale for rounding a block's weights to int16 without overflow. It carries any NaN of theirs."""
    return (scaled_total * (1 / _MAX_WEIGHT_SUM)).at_least(largest * (1 / _MAX_INT16)).at_least(_TINY)


def round_scaled(values: Value, factor: Value) -> Value:
    """Emit `values * factor`, rounded, in the low 16 bits of each int32 lane."""
    return values.multiply_add(factor, values.like(ROUNDING_OFFSET)).view(INT, values.lanes)


def pack_pair(low: Value, high: Value) -> Value:
    """Join two results of `round_scaled` into words."""
    halves = 2 * low.lanes
    order = [index + halves * (index % 2) for index in range(halves)]
    return low.view(SHORT, halves).shuffle(order, (high << 16).view(SHORT, halves)).view(INT, low.lanes)
