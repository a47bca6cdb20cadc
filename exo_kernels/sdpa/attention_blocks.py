"""The arithmetic that the decode and prefill attention kernels share, so that both give a query the same bits.

Keys form blocks of `KEY_BLOCK` positions, counted from the start of their sequence. Block i belongs to part
`i % n_parts`. Each part is an online softmax over its blocks (Milakov and Gimelshein, 2018), and the parts are merged
in order. Dot products add their terms in order, and a key that a query cannot see adds exactly zero. A result therefore
does not depend on the other queries of a pass, on where the cache stores a position, or on the division into tasks.

With a float16 or quantized cache on x86, the operands are rounded to scaled 16-bit integers. That is about as precise
as float16, and one instruction multiplies a pair of them, which halves the time. A *row* is one query, key or
value. A rounded row times its *scale* gives the original row again. *Packing* copies rows to scratch memory as 32-bit
*words*, each of which holds one float32 or two int16.

In emitted code, `a.at_least(b)` is the maximum, `a.at_most(b)` the minimum, and `a.like(1.0)` a constant of a's type.
`a.view(type, lanes)` reinterprets bits, and `a.call(name, result_type, b)` calls the LLVM intrinsic `name(a, b)`.
"""

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

from exo_kernels.codegen.emitter import Emitter, Pointer, Value, Variable, vector_type
from exo_kernels.codegen.jit import (
    FLOAT,
    INT,
    IR_TYPES,
    LONG,
    ROUNDING_OFFSET,
    SHORT,
    host_features,
)
from exo_kernels.codegen.strided import vector_lanes
from exo_kernels.runtime.thread_pool import SCRATCH_FLOATS
from exo_kernels.sdpa.attention_operands import (
    LOG2_E,
    MASKED_SCORE,
    AttentionKind,
    AttentionOperands,
    QuantizedRow,
    Row,
    RowSegment,
    reduce_each,
    softmax_weight,
    sum_each,
    transpose,
)
from exo_kernels.sdpa.kv_format import KV_GROUP_SIZE

KEY_BLOCK = 128
_MAX_INT16, MAX_VALUE, _MAX_WEIGHT_SUM = 32000.0, 8000.0, 256000.0
"""No 32-bit sum overflows: queries and keys are scaled by their L2 norms, and a block's weights by their sum."""
_TINY = 1e-18
_ITEMS_PER_CACHE_LINE = 32  # Of 16 bits each.
_LINE_WORDS = 16
_MAX_STRIP_VECTORS = 4
_PMADDWD_BY_LANES = {4: "llvm.x86.sse2.pmadd.wd", 8: "llvm.x86.avx2.pmadd.wd", 16: "llvm.x86.avx512.pmaddw.d.512"}

Progress = Callable[[int], None]  # See `BlockEmitter.prefetch`.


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
    """How attention packs its operands into 32-bit words, each of which holds two int16 values or one float32.

    `lanes` is the number of words in a SIMD vector. It is chosen so that every row fills a whole number of vectors.
    """

    is_int16: bool
    lanes: int

    @classmethod
    def select(cls, kind: AttentionKind) -> WordFormat:
        """Choose int16 for a float16 or quantized cache on AVX2, if the row widths allow it, and otherwise float32."""
        widths = kind.key_width, kind.rope_width, kind.value_width
        min_int16_vector = 8  # The narrowest multiply instruction takes this many int16 values.
        if kind.kv_dtype != "float32" and "avx2" in host_features() and math.gcd(*widths) % min_int16_vector == 0:
            widths_in_words = [width // 2 for width in widths]
            return cls(is_int16=True, lanes=vector_lanes(*widths_in_words))
        return cls(is_int16=False, lanes=vector_lanes(*widths))

    @property
    def per_word(self) -> int:
        return 2 if self.is_int16 else 1


class BlockEmitter:
    """Emits the steps that both kernels take on a block. Only this class and its subclass read the cache.

    The arguments `key`, `low` and `high` are indices in the block that was last selected, for both keys and values.
    A `tile` argument selects a layout: 0 means [row, word], and N > 0 means the transpose [word, row] of N rows.
    A *segment* is `(rows, first_feature, n_features)`: the addresses at which `lanes` rows store a range of their
    features. Rows are a single segment, unless their RoPE features are stored in a second array.
    A `progress` argument is a callback from `prefetch`. A loop calls it with the number of elements that one iteration
    reads, and the callback emits prefetches of another block at the same pace.

    Attributes:
        lanes: The number of 32-bit words in a SIMD vector.
        per_word: The number of elements in a word: 2 for int16, or 1 for float32.
        key_words: The number of words in a packed key or query.
        key_scales: The scale of each packed key of the block.
        value_scales: The scale of each value of the block, if values are rounded to int16.
        strip: The width of a *strip*, which is the range of value features that `pack_values` takes at a time.
    """

    def __init__(self, emitter: Emitter, kind: AttentionKind, operands: AttentionOperands, scratch: Scratch) -> None:
        self._emitter = emitter
        self._kind = kind
        self._operands = operands
        word_format = WordFormat.select(kind)
        self.is_int16 = word_format.is_int16
        self.lanes = word_format.lanes
        self.per_word = word_format.per_word
        self.key_words = kind.query_width // self.per_word  # With its RoPE features, a key is as wide as a query.
        self.strip = math.gcd(_MAX_STRIP_VECTORS * self.lanes, kind.value_width)  # It must divide the value width.
        self.key_scales = scratch.allocate(KEY_BLOCK)
        self.value_scales = scratch.allocate(KEY_BLOCK)
        self._inverse_value_scales = scratch.allocate(KEY_BLOCK)
        self._cache_slots = scratch.allocate(KEY_BLOCK).cast("int32")  # Where the KV cache stores each position.

    def select_block(self, start: Value, first: Value, end: Value) -> None:
        """Store the KV cache slot of each position in the block that begins at position `start`.

        `range(first, end)` is the positions that the queries can see. The cache may not hold the other positions, so
        those get the slot of the nearest position in the range. Their scores are masked later.
        """
        keys_per_vector = 8
        lane_offsets = self._emitter.constant(range(keys_per_vector), INT)
        with self._emitter.loop(KEY_BLOCK, step=keys_per_vector) as key:
            positions = lane_offsets + _to_int32(start + key)
            clamped = positions.at_least(_to_int32(first)).at_most(_to_int32(end - 1))
            (self._cache_slots + key).store(self._operands.find_slot(clamped))

    def key_rows(self, key: Value, count: int) -> list[RowSegment]:
        return self._operands.key_parts([self._slot(key + index) for index in range(count)])

    def value_row(self, key: Value) -> Row:
        return self._operands.value(self._slot(key))

    def _slot(self, key: Value) -> Value:
        return (self._cache_slots + key).load().convert("zext", LONG)

    def prefetch(self, row: Row, passes: int, extra_passes: Value | int = 0) -> Progress:
        """Return a callback that gradually prefetches the block of keys or values that starts at `row`.

        The kernel makes `passes + extra_passes` passes over its current data, and reports each read to the callback.
        With 4 passes, a read of 128 elements prefetches the next 32 elements, so that prefetching ends with the last
        pass. `extra_passes` is known only at run time. The scales of a quantized block are prefetched immediately.
        """
        n_items_prefetched = Variable(self._emitter.integer(0))  # This is an index into the pointer `data`.
        total_passes = self._emitter.integer(passes) + extra_passes
        if isinstance(row, QuantizedRow):
            n_scales = KEY_BLOCK * (max(self._kind.key_width, self._kind.value_width) // KV_GROUP_SIZE)
            with self._emitter.loop(n_scales, step=_ITEMS_PER_CACHE_LINE) as scale_offset:
                (row.scales + scale_offset).prefetch(level=2)
            data, elements_per_item = row.data.cast("int16"), 16 // self._kind.bits  # Index the data as int16 items.
        else:
            data, elements_per_item = row, 1

        def prefetch_next(n_elements_read: int) -> None:
            n_items_read = n_elements_read // elements_per_item
            max_items = math.ceil(n_items_read / passes)  # The Python loop below needs a compile-time bound.
            for offset in range(0, max_items, _ITEMS_PER_CACHE_LINE):
                (data + n_items_prefetched.value + offset).prefetch(level=2)
            n_items_prefetched.value += (total_passes + (n_items_read - 1)) // total_passes  # The division rounds up.

        return prefetch_next

    def pack_queries(self, rows: Sequence[Row], target: Pointer, tile: int = 0) -> Value:
        """Pack `lanes` queries like `pack_keys`. Return their scales, for scores in base 2."""
        scales = self._pack_rows([(list(rows), 0, self._kind.query_width)], target, tile, ignore_progress)
        return scales * (self._kind.scale * LOG2_E)

    def pack_keys(self, key: Value, target: Pointer, tile: int = 0, progress: Progress = ignore_progress) -> None:
        """Pack `lanes` keys as [key, word], or with a `tile` as [word, tile], and store their scales."""
        (self.key_scales + key).store(self._pack_rows(self.key_rows(key, self.lanes), target, tile, progress))

    def _pack_rows(self, segments: list[RowSegment], target: Pointer, tile: int, progress: Progress) -> Value:
        """Pack `lanes` rows into words at `target`. Return a vector of the rows' scales, which are 1 for float32."""
        features_per_vector = self.lanes * self.per_word
        ones = self._emitter.constant([1.0] * self.lanes)
        scales = self._compute_row_scales(segments, progress) if self.is_int16 else ones
        inverse_scales = ones / scales
        for rows, first_feature, n_features in segments:
            with self._emitter.loop(n_features, step=features_per_vector) as offset:
                progress(len(rows) * features_per_vector)
                vectors = []
                for index, row in enumerate(rows):
                    inverse_scale = inverse_scales.shuffle([index] * self.lanes)  # Broadcast this row's entry.
                    vectors.append(self._load_words(row, offset, inverse_scale))
                self._store_words(vectors, target, first_feature=offset + first_feature, tile=tile)
        return scales

    def _load_words(self, row: Row, offset: Value, inverse_scale: Value) -> Value:
        """Pack a row's features from `offset` on into one vector. An int16 word holds features i and `i + lanes`."""
        first_features, next_features = row + offset, row + offset + self.lanes
        if not self.is_int16:
            return first_features.load(self.lanes)
        return self._pack([first_features, next_features], factors=[inverse_scale, inverse_scale])

    def _compute_row_scales(self, segments: list[RowSegment], progress: Progress) -> Value:
        """Return a vector whose lane i is the scale for rounding row i to int16.

        The scale brings a row's L2 norm to `_MAX_INT16`. A dot product is at most the product of two norms, so the dot
        product of a rounded query and a rounded key cannot overflow int32.
        """
        n_rows = self.lanes
        sums_of_squares = [self._emitter.accumulator(self.lanes) for _ in range(n_rows)]
        for rows, _first_feature, n_features in segments:
            with self._emitter.loop(n_features, step=self.lanes) as offset:
                progress(n_rows * self.lanes)
                for row, total in zip(rows, sums_of_squares, strict=True):
                    features = (row + offset).load(self.lanes)
                    total.value = features.multiply_add(features, total.value)
        norms = sum_each([total.value for total in sums_of_squares]).math("sqrt")
        return norms.at_least(_TINY) * (1 / _MAX_INT16)

    def _store_words(self, vectors: list[Value], target: Pointer, first_feature: Value, tile: int) -> None:
        """Store `vectors[i]` in row i of the packed matrix at `target`, from the word that holds `first_feature` on."""
        is_transposed = tile != 0  # The matrix is then [word, row] with `tile` rows, instead of [row, word].
        row_stride, word_stride = (1, tile) if is_transposed else (self.key_words, 1)
        first_word = first_feature // self.per_word
        start = target + first_word * word_stride
        if is_transposed:  # A store writes adjacent addresses, so it needs a vector with one word from every row.
            for word, vector in enumerate(transpose(vectors)):
                (start + word * word_stride).store(vector)
        else:
            for row, vector in enumerate(vectors):
                (start + row * row_stride).store(vector)

    def measure_values(self, low: Value, high: Value) -> None:
        """Store the int16 scale of each value at the block's indices `range(low, high)`, and the inverse of that scale.

        The scale brings a value's largest magnitude to `MAX_VALUE`. `high - low` must be a multiple of `lanes`.
        """
        if not self.is_int16:  # Values that are packed as float32 are not scaled.
            return
        ones = self._emitter.constant([1.0] * self.lanes)
        with self._emitter.loop_between(low, high, step=self.lanes) as index:
            rows = [self.value_row(index + lane) for lane in range(self.lanes)]
            magnitudes = self._find_max_magnitudes(rows)
            (self.value_scales + index).store(magnitudes.at_least(1e-8) * (1 / MAX_VALUE))  # A scale must not be 0.
            (self._inverse_value_scales + index).store(ones / (self.value_scales + index).load(self.lanes))

    def _find_max_magnitudes(self, rows: Sequence[Row]) -> Value:
        """Return a float32 vector whose lane i is the largest absolute value in `rows[i]`. The rows are float16."""
        int16_lanes = 2 * self.lanes  # A vector holds twice as many 16-bit values as 32-bit ones.
        maxima = [Variable(self._emitter.constant([0] * int16_lanes, SHORT)) for _ in rows]
        with self._emitter.loop(self._kind.value_width, step=int16_lanes) as column:
            for row, maximum in zip(rows, maxima, strict=True):
                assert isinstance(row, Pointer)
                # Without their sign bits, float16 values are ordered like int16 values, so compare them as integers.
                maximum.value = maximum.value.at_least((row + column).cast("int16").load(int16_lanes) & 0x7FFF)
        max_bits = _max_of_each_int16_vector(maxima)
        return max_bits.view(IR_TYPES["float16"], self.lanes).convert("fpext", FLOAT)

    def pack_values(
        self, low: Value, high: Value, column: Value, target: Pointer, progress: Progress = ignore_progress
    ) -> None:
        """Pack one strip, `values[low:high, column : column + self.strip]` of the block, into words at `target`.

        An int16 word holds the same feature of two adjacent tokens. Each token's value is first divided by its scale,
        which `measure_values` must already have stored. Offsets in `target` count from the strip's first feature.
        """
        with self._emitter.loop_between(low, high, step=self.per_word) as token:
            progress(self.strip * self.per_word)
            strips, inverse_scales = [], []  # One entry for each token that shares the words.
            for i in range(self.per_word):
                strips.append(self.value_row(token + i) + column)
                inverse_scales.append((self._inverse_value_scales + token + i).load())
            vector_offsets = range(0, self.strip, self.lanes)
            vectors = [self._pack([strip + offset for strip in strips], inverse_scales) for offset in vector_offsets]
            for offset, vector in zip(vector_offsets, vectors, strict=True):
                self.locate_values(target, self._emitter.integer(offset), token).store(vector)

    def locate_values(self, values: Pointer, column: Value, key: Value) -> Pointer:
        """Return the address of the packed vector that starts at a feature. The layout is [vector, word, lane]."""
        return values + column * (KEY_BLOCK // self.per_word) + key * (self.lanes // self.per_word)

    def _pack(self, sources: Sequence[Row], factors: Sequence[Value]) -> Value:
        """Load one vector of words: from one source as float32, or from two sources times `factors` as int16."""
        if not self.is_int16:
            return sources[0].load(self.lanes)
        low, high = (round_scaled(row.load(self.lanes), factor) for row, factor in zip(sources, factors, strict=True))
        return pack_pair(low, high)

    def multiply(
        self,
        vectors: Sequence[Pointer],
        scalars: Sequence[Pointer],
        lanes: int,
        strides: tuple[int, int],
        depth: Value | int,
        progress: Progress = ignore_progress,
    ) -> list[list[Value]]:
        """Emit a register-tiled matmul of packed words, and return its float32 result vectors as [scalar][vector].

        Each result is `sum(vector[k * vector_stride] * scalar[k * scalar_stride] for k in range(depth))`. An element of
        `vectors` points to `lanes` words at each k. An element of `scalars` points to one word, which is broadcast.
        The product of two int16 words is the dot product of their halves: `(a, b) * (c, d) = a * c + b * d`.
        """
        vector_stride, scalar_stride = strides
        emitter = self._emitter
        dtype = "int32" if self.is_int16 else "float32"
        zero = emitter.constant([0] * lanes, INT) if self.is_int16 else emitter.constant([0.0] * lanes)
        accumulators = [[Variable(zero) for _ in vectors] for _ in scalars]
        with emitter.loop(depth) as k:
            progress(len(vectors) * lanes * self.per_word)
            loaded_vectors = [(pointer.cast(dtype) + k * vector_stride).load(lanes) for pointer in vectors]
            for pointer, scalar_accumulators in zip(scalars, accumulators, strict=True):
                scalar = (pointer.cast(dtype) + k * scalar_stride).load().broadcast(lanes)
                for vector, accumulator in zip(loaded_vectors, scalar_accumulators, strict=True):
                    self._add_product(accumulator, vector, scalar)
        if self.is_int16:
            return [[accumulator.value.convert("sitofp", FLOAT) for accumulator in row] for row in accumulators]
        return [[accumulator.value for accumulator in row] for row in accumulators]

    def _add_product(self, accumulator: Variable, left: Value, right: Value) -> None:
        """Multiply two vectors of words lane by lane, and add the products to `accumulator`."""
        lanes = left.lanes
        if self.is_int16:  # x86's pmaddwd computes the int32 `a * c + b * d` from the words `(a, b)` and `(c, d)`.
            left_int16, right_int16 = left.view(SHORT, 2 * lanes), right.view(SHORT, 2 * lanes)
            accumulator.value += left_int16.call(_PMADDWD_BY_LANES[lanes], vector_type(INT, lanes), right_int16)
        else:
            accumulator.value = left.multiply_add(right, accumulator.value)

    def score(self, products: Value, query_scales: Value, key_scales: Value, bias: Pointer) -> Value:
        scores = self._kind.cap(products * query_scales * key_scales)
        return scores + bias.load(scores.lanes) * LOG2_E if self._kind.has_bias else scores


def _to_int32(value: Value) -> Value:
    return value.convert("trunc", INT)


def _max_of_each_int16_vector(vectors: Sequence[Variable]) -> Value:
    """Given N vectors of 2 * N int16 values, return one int16 vector whose lane i is the maximum of `vectors[i]`."""
    # `reduce_each` needs as many lanes as vectors, so view each vector as N words of two int16 values.
    word_vectors = [vector.value.view(INT, lanes=len(vectors)) for vector in vectors]
    candidates = reduce_each(word_vectors, _max_of_halves)  # One half of word i is now the maximum of `vectors[i]`.
    max_in_low_halves = _max_of_halves(candidates, candidates >> 16)  # Compare each low half with its high half.
    return max_in_low_halves.convert("trunc", SHORT)  # Keep only the low half of each word.


def _max_of_halves(left: Value, right: Value) -> Value:
    """Compute `(max(a, c), max(b, d))` for the int16 words `(a, b)` and `(c, d)` in each lane of two vectors."""
    left_int16, right_int16 = left.view(SHORT, 2 * left.lanes), right.view(SHORT, 2 * right.lanes)
    return left_int16.at_least(right_int16).view(INT, left.lanes)


class WeightSums:
    """Turns a block's scores into softmax weights, and keeps running sums of the weights in each SIMD lane."""

    def __init__(self, emitter: Emitter, blocks: BlockEmitter, lanes: int) -> None:
        self._is_int16 = blocks.is_int16
        self.total, self.scaled_total, self.largest = (emitter.accumulator(lanes) for _ in range(3))

    def add(self, exponents: Value, value_scales: Value) -> Value:
        """Add the softmax weights 2**exponents to `total`, and return the weights by which to multiply the values.

        Values that are packed as int16 have been divided by `value_scales`, so their weights are multiplied by those
        scales. These scaled weights are later rounded to int16 too. Their sum and maximum determine how to round them.
        """
        weights = softmax_weight(exponents)
        self.total.value += weights
        if not self._is_int16:
            return weights
        scaled_weights = weights * value_scales
        self.scaled_total.value += scaled_weights
        self.largest.value = self.largest.value.at_least(scaled_weights)
        return scaled_weights


class Softmax(NamedTuple):
    """The highest score of some keys, and the sum of their weights relative to it."""

    highest: Value
    total: Value

    @classmethod
    def from_sink(cls, sink: Value) -> Softmax:
        score = sink * LOG2_E
        return cls(score.at_least(MASKED_SCORE), score.like(1.0).replace(score.less_than(MASKED_SCORE), 0.0))

    def merge(self, part: Softmax) -> tuple[Softmax, Callable[[Value, Value], Value]]:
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
