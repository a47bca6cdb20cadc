"""JIT-compiled attention for prefill, with an online softmax (Dao et al., "FlashAttention", 2022).

Each SIMD lane holds one query, so both matmuls multiply vectors by broadcast scalars and the softmax needs no
horizontal operation. The [L, S] score matrix is never stored, and keys that no query of a tile sees are skipped.

With a float16 cache on x86, the operands are rounded to scaled 16-bit integers. That is about as precise as float16,
and one instruction multiplies a pair of them in each 32-bit word, which halves the time.
"""

import math
import operator
from functools import cache

from exo_cli.engine.inference.mlx.cpu.attention_operands import (
    LOG2_E,
    MASKED_SCORE,
    AttentionKind,
    AttentionOperands,
    Row,
    softmax_weight,
)
from exo_cli.engine.inference.mlx.cpu.emitter import Emitter, Pointer, Value, Variable, jit, vector_type
from exo_cli.engine.inference.mlx.cpu.jit import FLOAT, INT, LONG, SHORT, CompiledKernel, host_features
from exo_cli.engine.inference.mlx.cpu.strided import vector_lanes

MAX_TASK_QUERIES = 512
"""A task converts each block of keys and values once for all its queries."""
_KEY_BLOCK = 128
_MAX_INT16, _MAX_VALUE, _MAX_WEIGHT_SUM = 32000.0, 8000.0, 256000.0
"""No 32-bit sum overflows: queries and keys are scaled by their L2 norms, and a block's weights by their sum."""
_TINY = 1e-18
_ROUNDING_OFFSET = 1.5 * 2**23
"""Adding this to a float32 leaves the nearest integer in its low bits."""
_MULTIPLY_PAIRS = {8: "llvm.x86.avx2.pmadd.wd", 16: "llvm.x86.avx512.pmaddw.d.512"}


@cache
def compile_prefill_attention(kind: AttentionKind) -> CompiledKernel:
    """Compile a kernel that takes the table, a batch row, a KV head, a first query and a number of queries.

    The queries of a KV head are numbered by position, then by head.
    """

    @jit(1, 4)
    def kernel(emitter: Emitter) -> None:
        _PrefillEmitter(emitter, kind).emit()

    return kernel


class _PrefillEmitter:
    """Emits the kernel. A tile is two registers of queries; a word is one float32 or two int16.

    A task packs its operands into the thread's scratch buffer. Each array is row-major and starts on a cache line:

        queries  [tile, word, lane]        A lane is a query, and a word has adjacent features.
        sums     [tile, feature, lane]     The weighted values so far, in float32.
        keys     [key, word]               One block of `_KEY_BLOCK` keys.
        values   [vector, word, feature]   The same block. A vector is `_row_lanes` features; a word has adjacent keys.
        scores   [key, lane]               One tile against the block, in float32. The weights replace them in place,
                                           as [word, lane], where a word has adjacent keys.
        bias     [key, lane]               The additive mask of those scores.

    The others have one entry per key of the block (scales), or per query (scale, highest score, sum of weights, and the
    range of visible keys). A `tile` argument is the index of its first query, and `low` is an index in the block.
    """

    def __init__(self, emitter: Emitter, kind: AttentionKind) -> None:
        self._emitter, self._kind = emitter, kind
        self._row, self._kv_head, self._first_query, self._count = emitter.integers
        self._operands = AttentionOperands(emitter, kind, self._row, self._kv_head)
        self._lanes = 2 * vector_lanes()
        self._row_lanes = vector_lanes(kind.key_width, kind.rope_width, kind.value_width)
        self._is_int16 = kind.kv_dtype == "float16" and "avx2" in host_features() and self._row_lanes > 1
        self._per_word = 2 if self._is_int16 else 1
        self._key_words = kind.query_width // self._per_word
        self._key_tile = self._lanes // 4  # Accumulators that fill half of the registers.
        self._value_tile = math.gcd(self._key_tile, self._row_lanes)
        self._free = emitter.scratch
        self._queries = self._allocate(MAX_TASK_QUERIES * self._key_words)
        self._sums = self._allocate(MAX_TASK_QUERIES * kind.value_width)
        self._keys = self._allocate(_KEY_BLOCK * self._key_words)
        self._values = self._allocate(_KEY_BLOCK * kind.value_width)
        self._scores = self._allocate(_KEY_BLOCK * self._lanes)
        self._bias = self._allocate(_KEY_BLOCK * self._lanes)
        self._key_scales, self._value_scales = self._allocate(_KEY_BLOCK), self._allocate(_KEY_BLOCK)
        self._query_scales, self._highest, self._totals = (self._allocate(MAX_TASK_QUERIES) for _ in range(3))
        self._firsts, self._ends = (self._allocate(MAX_TASK_QUERIES).cast("int32") for _ in range(2))

    def emit(self) -> None:
        emitter, lanes = self._emitter, self._lanes
        first, end = self._load_queries()
        with emitter.when(first.less_than(end)), emitter.loop(end - first, _KEY_BLOCK) as offset:
            start = first + offset
            self._load_block(start, end)
            with emitter.loop(self._count, lanes) as tile:
                tile_first = (self._firsts + tile).load(lanes).reduce(Value.at_most).convert("sext", LONG)
                tile_end = (self._ends + tile).load(lanes).reduce(Value.at_least).convert("sext", LONG)
                low = (tile_first - start).at_least(0) & -self._key_tile
                count = self._round_up_keys((tile_end - start).at_most(_KEY_BLOCK) - low)
                with emitter.when(count.like(0).less_than(count)):
                    if self._kind.has_bias:
                        self._load_bias(tile, start + low, count, end)
                    highest = self._compute_scores(tile, start, low, count)
                    self._accumulate_values(tile, low, count, *self._compute_weights(tile, low, count, highest))
        self._store_output()

    def _allocate(self, words: int) -> Pointer:
        pointer, self._free = self._free, self._free + (words + -words % 16)
        return pointer

    def _round_up_keys(self, count: Value) -> Value:
        """Round up to a multiple of the keys that are multiplied together, which is a power of two."""
        return (count + (self._key_tile - 1)) & -self._key_tile

    def _locate(self, query: Value) -> tuple[Value, Value]:
        """Return the head and position of one of the task's queries. The last one also fills the last tile."""
        index, group_size = self._first_query + query.at_most(self._count - 1), self._kind.group_size
        position = index // group_size
        return self._kv_head * group_size + index - position * group_size, position

    def _load_queries(self) -> tuple[Value, Value]:
        """Transpose the queries, start their softmax from the sinks, and return the range of keys that any sees."""
        emitter, lanes, kind, operands = self._emitter, self._lanes, self._kind, self._operands
        task_first, task_end = Variable(self._row.like(1 << 30)), Variable(self._row.like(0))
        with emitter.loop(self._count, lanes) as tile:
            with emitter.loop(kind.value_width) as feature:
                (self._sums + tile * kind.value_width + feature * lanes).store(emitter.constant([0.0] * lanes))
            with emitter.loop(lanes) as lane:
                query = tile + lane
                head, position = self._locate(query)
                source = operands.queries.at(self._row, head, position)
                scale = self._pack_row([(source, 0, kind.query_width)], self._keys)
                (self._query_scales + query).store(scale * (kind.scale * LOG2_E))
                with emitter.loop(self._key_words) as word:
                    (self._queries + tile * self._key_words + word * lanes + lane).store((self._keys + word).load())
                sink = operands.sinks.at(head).load() * LOG2_E
                (self._highest + query).store(sink.at_least(MASKED_SCORE))
                (self._totals + query).store(sink.like(1.0).replace(sink.less_than(MASKED_SCORE), 0.0))
                first, end = operands.key_range(position)
                first = first.like(1 << 30).replace(first.less_than(end), first)
                (self._firsts + query).store(first.convert("trunc", INT))
                (self._ends + query).store(end.convert("trunc", INT))
                task_first.value, task_end.value = task_first.value.at_most(first), task_end.value.at_least(end)
        return task_first.value, task_end.value

    def _pack_row(self, parts: list[tuple[Row, int, int]], target: Pointer) -> Value:
        """Store the parts (address, offset, width) of a query or key as words. Return the scale that restores it."""
        emitter, lanes = self._emitter, self._row_lanes
        scale = one = Value(emitter.builder, FLOAT(1.0))
        if self._is_int16:
            squares = emitter.accumulator(lanes)
            for source, _, width in parts:
                with emitter.loop(width, lanes) as column:
                    features = (source + column).load(lanes)
                    squares.value = features.multiply_add(features, squares.value)
            scale = squares.value.reduce(operator.add).math("sqrt").at_least(_TINY) * (1 / _MAX_INT16)
        inverse = one / scale
        for source, offset, width in parts:
            with emitter.loop(width, lanes) as column:
                (source + 4 * width + column).prefetch(level=2)
                features = (source + column).load(lanes)
                packed = _round(features, inverse).convert("trunc", SHORT) if self._is_int16 else features
                (target + (column + offset) // self._per_word).store(packed)
        return scale

    def _load_block(self, start: Value, end: Value) -> None:
        """Pack the keys and values from `start`. The last one also fills the last tile."""
        emitter, lanes, width = self._emitter, self._row_lanes, self._kind.value_width
        count = self._round_up_keys((end - start).at_most(_KEY_BLOCK))
        with emitter.loop(count) as key:
            index = (start + key).at_most(end - 1)
            parts = [(rows[0], offset, size) for rows, offset, size in self._operands.key_parts([index])]
            (self._key_scales + key).store(self._pack_row(parts, self._keys + key * self._key_words))
            if self._is_int16:
                largest = emitter.accumulator(lanes)
                with emitter.loop(width, lanes) as column:
                    source = self._operands.value(index) + column
                    (source + 4 * width).prefetch(level=2)
                    largest.value = largest.value.at_least(source.load(lanes).math("fabs"))
                scale = largest.value.reduce(Value.at_least).at_least(1e-8) * (1 / _MAX_VALUE)
                (self._value_scales + key).store(scale)
        with emitter.loop(count // self._per_word) as word:
            keys = [word * self._per_word + index for index in range(self._per_word)]
            rows = [self._operands.value((start + key).at_most(end - 1)) for key in keys]
            scales = [(self._value_scales + key).load() for key in keys]
            inverses = [scale.like(1.0) / scale for scale in scales]
            with emitter.loop(width, lanes) as column:
                values = [(row + column).load(lanes) for row in rows]
                packed = _pack_pair(*map(_round, values, inverses)) if self._is_int16 else values[0]
                (self._values + column * (_KEY_BLOCK // self._per_word) + word * lanes).store(packed)

    def _load_bias(self, tile: Value, start: Value, count: Value, end: Value) -> None:
        with self._emitter.loop(self._lanes) as lane:
            source = self._operands.bias.at(self._row, *self._locate(tile + lane))
            with self._emitter.loop(count) as key:
                (self._bias + key * self._lanes + lane).store((source + (start + key).at_most(end - 1)).load())

    def _compute_scores(self, tile: Value, start: Value, low: Value, count: Value) -> Value:
        """Store a tile's scores for `count` keys of the block from `low`, and return each query's highest so far.

        The block begins at key `start` of the cache. Row 0 of the scores [key, lane] belongs to key `start + low`.
        """
        emitter, lanes, words = self._emitter, self._lanes, self._key_words
        highest = Variable((self._highest + tile).load(lanes))
        with emitter.loop(count, self._key_tile) as key:
            rows = [self._keys + (low + key) * words + index * words for index in range(self._key_tile)]
            products = self._multiply(self._queries + tile * words, rows, stride=1, depth=words)
            for index, product in enumerate(products):
                (self._scores + (key + index) * lanes).store(product)
        firsts, ends, query_scales = (
            (each + tile).load(lanes) for each in (self._firsts, self._ends, self._query_scales)
        )
        with emitter.loop(count) as key:
            score = (self._scores + key * lanes).load(lanes) * query_scales * (self._key_scales + low + key).load()
            score = self._kind.cap(score)
            if self._kind.has_bias:
                score += (self._bias + key * lanes).load(lanes) * LOG2_E
            position = firsts.like((start + low + key).convert("trunc", INT))
            masked = score.like(2 * MASKED_SCORE)
            score = masked.replace(position.less_than(ends), score)  # Mask the keys after each query's range,
            score = score.replace(position.less_than(firsts), masked)  # and those before it.
            (self._scores + key * lanes).store(score)
            highest.value = highest.value.at_least(score)
        return highest.value

    def _compute_weights(self, tile: Value, low: Value, count: Value, highest: Value) -> tuple[Value, Value]:
        """Turn scores into packed weights. Return the factors for the earlier sums and for this block's."""
        emitter, lanes, scores = self._emitter, self._lanes, self._scores
        correction = softmax_weight((self._highest + tile).load(lanes) - highest)
        total, scaled_total, largest = (emitter.accumulator(lanes) for _ in range(3))
        with emitter.loop(count) as key:
            weight = softmax_weight((scores + key * lanes).load(lanes) - highest)
            total.value += weight
            if self._is_int16:
                weight *= (self._value_scales + low + key).load()
                scaled_total.value, largest.value = scaled_total.value + weight, largest.value.at_least(weight)
            (scores + key * lanes).store(weight)
        (self._highest + tile).store(highest)
        (self._totals + tile).store((self._totals + tile).load(lanes).multiply_add(correction, total.value))
        if not self._is_int16:
            return correction, correction.like(1.0)
        scale = (largest.value * (1 / _MAX_INT16)).at_least(scaled_total.value * (1 / _MAX_WEIGHT_SUM)).at_least(_TINY)
        inverse = scale.like(1.0) / scale
        with emitter.loop(count // 2) as word:
            pair = (_round((scores + (word * 2 + index) * lanes).load(lanes), inverse) for index in (0, 1))
            (scores + word * lanes).store(_pack_pair(*pair))
        return correction, scale

    def _accumulate_values(self, tile: Value, low: Value, count: Value, correction: Value, scale: Value) -> None:
        """Update a tile's sums to `sums * correction + weights @ values * scale` (online softmax)."""
        emitter, lanes, row_lanes, width = self._emitter, self._lanes, self._row_lanes, self._kind.value_width
        with emitter.loop(width, row_lanes) as column, emitter.loop(row_lanes, self._value_tile) as feature:
            values = self._values + (column * _KEY_BLOCK + low * row_lanes) // self._per_word + feature
            columns = [values + index for index in range(self._value_tile)]
            for index, product in enumerate(self._multiply(self._scores, columns, row_lanes, count // self._per_word)):
                sums = self._sums + tile * width + (column + feature + index) * lanes
                sums.store(product.multiply_add(scale, sums.load(lanes) * correction))

    def _multiply(self, vectors: Pointer, scalars: list[Pointer], stride: int, depth: Value | int) -> list[Value]:
        """Return `sum(vectors[k] * words[k * stride] for k in range(depth))` for each of `scalars`, as float32."""
        emitter, half = self._emitter, self._lanes // 2
        zero = emitter.constant([0] * half, INT) if self._is_int16 else emitter.constant([0.0] * half)
        dtype = "int32" if self._is_int16 else "float32"
        totals = [[Variable(zero), Variable(zero)] for _ in scalars]
        with emitter.loop(depth) as step:
            halves = [(vectors.cast(dtype) + step * self._lanes + offset).load(half) for offset in (0, half)]
            for words, pair in zip(scalars, totals, strict=True):
                word = (words.cast(dtype) + step * stride).load().broadcast(half)
                for vector, total in zip(halves, pair, strict=True):
                    if self._is_int16:
                        left, right = vector.view(SHORT, 2 * half), word.view(SHORT, 2 * half)
                        total.value += left.call(_MULTIPLY_PAIRS[half], vector_type(INT, half), right)
                    else:
                        total.value = vector.multiply_add(word, total.value)
        products = [low.value.shuffle(range(self._lanes), high.value) for low, high in totals]
        return [product.convert("sitofp", FLOAT) for product in products] if self._is_int16 else products

    def _store_output(self) -> None:
        emitter, lanes, width = self._emitter, self._lanes, self._kind.value_width
        with emitter.loop(self._count) as query:
            tile, out = query & -lanes, self._operands.out.at(self._row, *self._locate(query))
            total = (self._totals + query).load().at_least(1.0)  # Only a fully masked query has less.
            sums, inverse = self._sums + tile * width + (query - tile), total.like(1.0) / total
            with emitter.loop(width) as feature:
                (out + feature).store((sums + feature * lanes).load() * inverse)


def _round(values: Value, factor: Value) -> Value:
    """Emit `values * factor`, rounded, in the low 16 bits of each int32 lane."""
    return values.multiply_add(factor, values.like(_ROUNDING_OFFSET)).view(INT, values.lanes)


def _pack_pair(low: Value, high: Value) -> Value:
    return (low & 0xFFFF) + (high << 16)
