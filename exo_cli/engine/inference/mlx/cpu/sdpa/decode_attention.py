"""JIT-compiled attention for a few query positions, with the arithmetic of `attention_blocks`.

Keys form *blocks* of `KEY_BLOCK` positions, and block i belongs to *part* `i % n_parts`, which has an online softmax of
its own. A task covers some parts for all queries that share a KV head, so the cache is read once. A second kernel
merges the parts' partial results (Dao et al., "Flash-Decoding", 2023). A *word* is one float32 or two int16.
"""

import math
from collections.abc import Iterator
from functools import cache

from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, Pointer, Value, Variable, jit
from exo_cli.engine.inference.mlx.cpu.codegen.jit import INT, SHORT, CompiledKernel
from exo_cli.engine.inference.mlx.cpu.codegen.strided import vector_lanes
from exo_cli.engine.inference.mlx.cpu.sdpa.attention_blocks import (
    KEY_BLOCK,
    Progress,
    Scratch,
    Softmax,
    WeightSums,
    find_blocks,
    mask_scores,
    normalizer,
    round_scaled,
    weight_scale,
)
from exo_cli.engine.inference.mlx.cpu.sdpa.attention_operands import (
    MASKED_SCORE,
    NO_KEY,
    AttentionKind,
    AttentionOperands,
    Row,
    softmax_weight,
)
from exo_cli.engine.inference.mlx.cpu.sdpa.quantized_blocks import create_block_emitter

MAX_DECODE_POSITIONS = 8
"""Up to this many positions, the decode kernel is the faster one."""
PARTIAL_HEADER = 16
"""A head's partial result is its highest score and its sum of weights, and from this offset its weighted values."""
_TOTAL_OFFSET = 1  # The sum of weights within that header.


@cache
def compile_decode_attention(kind: AttentionKind) -> CompiledKernel:
    """Compile a kernel that takes the table, a batch row, a KV head, a task, the numbers of tasks and parts, and L.

    Task i covers the parts that are i modulo the number of tasks. Both numbers are powers of two.
    """

    @jit(1, 6)
    def kernel(emitter: Emitter) -> None:
        _DecodeEmitter(emitter, kind).emit()

    return kernel


class _DecodeEmitter:
    """Emits the kernel. A SIMD lane holds a key for the scores, and a feature for the weighted values.

    Queries are numbered by position, then by head. The scratch buffer holds:

        queries  [query, word]
        keys     [word, key]              One tile.
        values   [vector, word, feature]  One strip of the block.
        scores   [query, key]             The weights replace them in place, as [query, word].

    `low` and `high` are the indices in the block between which any query sees keys, rounded to whole tiles.
    """

    def __init__(self, emitter: Emitter, kind: AttentionKind) -> None:
        self._emitter = emitter
        self._kind = kind
        self._row, kv_head, self._task, self._n_tasks, self._n_parts, self._length = emitter.integers
        self._operands = AttentionOperands(emitter, kind, self._row, kv_head)
        scratch = Scratch(emitter)
        blocks = create_block_emitter(emitter, kind, self._operands, scratch)
        self._blocks = blocks
        self._first_head = kv_head * kind.group_size
        self._lanes = blocks.lanes
        # A tile has an accumulator for each of its heads and vectors of keys. They may fill half of the registers.
        max_accumulators = vector_lanes()  # 16 of AVX-512's 32 registers, or 8 of AVX2's 16.
        tile_vectors = 4 if 4 * kind.group_size <= max_accumulators else 2
        max_tile_heads = max_accumulators // tile_vectors
        self._n_head_tiles = math.ceil(kind.group_size / max_tile_heads)
        self._tile_keys = tile_vectors * self._lanes
        self._n_queries = self._length * kind.group_size
        max_queries = MAX_DECODE_POSITIONS * kind.group_size + self._lanes  # Packing fills whole vectors.
        self._queries = scratch.allocate(max_queries * blocks.key_words)
        self._keys = scratch.allocate(blocks.key_words * self._tile_keys)
        self._values = scratch.allocate(blocks.strip * KEY_BLOCK // blocks.per_word)
        self._scores = scratch.allocate(max_queries * KEY_BLOCK)
        self._bias = scratch.allocate(KEY_BLOCK)
        self._query_scales, self._corrections, self._weight_scales = (scratch.allocate(max_queries) for _ in range(3))

    def emit(self) -> None:
        """Emit a loop over the task's blocks of keys, each of which updates the online softmax of its part."""
        emitter = self._emitter
        blocks = self._blocks
        first_key, end_key = _find_visible_keys(emitter, self._operands, self._length)
        task_start, n_blocks = find_blocks(first_key, end_key, self._task, self._n_tasks)
        has_blocks = n_blocks.like(0).less_than(n_blocks)
        with emitter.when(has_blocks):
            self._load_queries()
            with emitter.loop(n_blocks) as index:
                start = task_start + index * self._n_tasks * KEY_BLOCK
                part = (start // KEY_BLOCK) & (self._n_parts - 1)  # The block's index modulo `n_parts`.
                # The task visits each of its `n_parts / n_tasks` parts once before it returns to any.
                is_first_block_of_part = (index * self._n_tasks).less_than(self._n_parts)
                with emitter.when(is_first_block_of_part):
                    self._clear_partials(part)
                low, high = self._find_visible_tiles(start, first_key, end_key)
                blocks.select_block(start, first_key, end_key)
                self._multiply_keys(low, high)
                blocks.measure_values(low, high)
                with emitter.loop(self._n_queries) as query:
                    self._compute_weights(query, part, start, low, high, end_key)
                next_start = (start + self._n_tasks * KEY_BLOCK).at_most(end_key - 1)
                self._accumulate_values(part, low, high, next_start)

    def _find_visible_tiles(self, start: Value, first_key: Value, end_key: Value) -> tuple[Value, Value]:
        """Return the range of visible keys as indices in the block at position `start`, widened to whole tiles."""
        tile_mask = -self._tile_keys  # `& tile_mask` rounds down to a multiple of the tile size.
        low = (first_key - start).at_least(0) & tile_mask
        high = ((end_key - start).at_most(KEY_BLOCK) + (self._tile_keys - 1)) & tile_mask
        return low, high

    def _locate(self, query: Value) -> tuple[Value, Value]:
        return self._first_head + query % self._kind.group_size, query // self._kind.group_size

    def _locate_partial(self, query: Value, part: Value) -> Pointer:
        head, position = self._locate(query)
        return self._operands.partials.at(self._row, position, part) + head * (PARTIAL_HEADER + self._kind.value_width)

    def _load_queries(self) -> None:
        """Pack all queries into the scratch buffer. The last one is repeated to fill the last vector."""
        with self._emitter.loop(self._n_queries, self._lanes) as first:
            queries = [(first + index).at_most(self._n_queries - 1) for index in range(self._lanes)]
            rows = [self._operands.queries.at(self._row, *self._locate(query)) for query in queries]
            scales = self._blocks.pack_queries(rows, self._queries + first * self._blocks.key_words)
            (self._query_scales + first).store(scales)

    def _clear_partials(self, part: Value) -> None:
        emitter = self._emitter
        with emitter.loop(self._n_queries) as query:
            partial = self._locate_partial(query, part)
            partial.store(emitter.constant([MASKED_SCORE, 0.0]))
            with emitter.loop(self._kind.value_width, self._lanes) as column:
                (partial + PARTIAL_HEADER + column).store(emitter.constant([0.0] * self._lanes))

    def _loop_over_queries(self) -> Iterator[list[Value]]:
        """Emit loops over tiles of queries, which are as large as the registers allow.

        Yield the queries of a full tile, and then those of the remainder, so that the caller emits a body for each.
        """
        n_heads = self._kind.group_size
        tile_heads = math.ceil(n_heads / self._n_head_tiles)
        heads_in_full_tiles = n_heads - n_heads % tile_heads
        with self._emitter.loop(self._n_queries, n_heads) as first:
            with self._emitter.loop(heads_in_full_tiles, tile_heads) as head:
                yield [first + head + index for index in range(tile_heads)]
            if heads_in_full_tiles < n_heads:
                yield [first + index for index in range(heads_in_full_tiles, n_heads)]

    def _plan_prefetch(self, row: Row, packing_passes: int) -> Progress:
        return self._blocks.prefetch(row, packing_passes + self._n_head_tiles, (self._length - 1) * self._n_head_tiles)

    def _multiply_keys(self, low: Value, high: Value) -> None:
        """Store the dot product of every query with each key of the block, while prefetching the block's values."""
        emitter = self._emitter
        blocks = self._blocks
        lanes = self._lanes
        prefetch_more = self._plan_prefetch(blocks.value_row(low), packing_passes=blocks.per_word)
        strides = (self._tile_keys, 1)  # From one word to the next, in the packed keys and in a packed query.
        with emitter.loop_between(low, high, self._tile_keys) as key:
            with emitter.loop(self._tile_keys, lanes) as lane:
                blocks.pack_keys(key + lane, self._keys + lane, self._tile_keys, prefetch_more)
            for queries in self._loop_over_queries():
                keys = [self._keys + lane for lane in range(0, self._tile_keys, lanes)]
                rows = [self._queries + query * blocks.key_words for query in queries]
                products = blocks.multiply(keys, rows, lanes, strides, depth=blocks.key_words, progress=prefetch_more)
                for query, vectors in zip(queries, products, strict=True):
                    for index, vector in enumerate(vectors):
                        (self._scores + query * KEY_BLOCK + key + index * lanes).store(vector)

    def _compute_weights(self, query: Value, part: Value, start: Value, low: Value, high: Value, end: Value) -> None:
        """Apply one step of the online softmax to a query's dot products, replacing them with packed weights.

        Also store the factors by which `_accumulate_values` scales the earlier sums and those of this block.
        """
        emitter = self._emitter
        blocks = self._blocks
        lanes = self._lanes
        partial = self._locate_partial(query, part)
        scores = self._scores + query * KEY_BLOCK
        key_range = self._prepare_mask(query, start, low, high, end)
        # Turn the products into masked scores, and find the highest.
        old_highest = partial.load().broadcast(lanes)
        query_scale = (self._query_scales + query).load()
        lane_maxima = Variable(old_highest)
        with emitter.loop_between(low, high, lanes) as key:
            products = (scores + key).load(lanes)
            key_scales = (blocks.key_scales + key).load(lanes)
            positions = emitter.constant(range(lanes), INT) + (start + key).convert("trunc", INT)
            unmasked = blocks.score(products, query_scale, key_scales, self._bias + key)
            score = mask_scores(unmasked, positions, *key_range)
            (scores + key).store(score)
            lane_maxima.value = lane_maxima.value.at_least(score)
        highest = _max_lane(lane_maxima.value)
        # Exponentiate the scores, and update the part's highest score and sum of weights.
        sums = WeightSums(emitter, blocks, lanes)
        with emitter.loop_between(low, high, lanes) as key:
            target = scores + key
            exponents = (scores + key).load(lanes) - highest
            target.store(sums.add(exponents, value_scales=(blocks.value_scales + key).load(lanes)))
        correction = _max_lane(softmax_weight(old_highest - highest))  # All lanes are equal, so this takes any one.
        partial.store(highest)
        (partial + _TOTAL_OFFSET).store(  # total = total * correction + this block's total
            (partial + _TOTAL_OFFSET).load().multiply_add(correction, sums.total.value.sum_in_order())
        )
        (self._corrections + query).store(correction)
        scale = self._round_weights(scores, sums, low, high) if blocks.is_int16 else highest.like(1.0)
        (self._weight_scales + query).store(scale)

    def _prepare_mask(self, query: Value, start: Value, low: Value, high: Value, end: Value) -> list[Value]:
        """Copy any additive mask of a query for the block at `start`. Return the start and end of the keys it sees."""
        head, position = self._locate(query)
        key_range = [bound.convert("trunc", INT) for bound in self._operands.key_range(position)]
        if self._kind.has_bias:
            source = self._operands.bias.at(self._row, head, position)
            with self._emitter.loop_between(low, high) as key:  # The last tile may extend beyond `end`.
                (self._bias + key).store((source + (start + key).at_most(end - 1)).load())
        return key_range

    def _round_weights(self, weights: Pointer, sums: WeightSums, low: Value, high: Value) -> Value:
        """Round a query's float32 weights to int16 in place, and return the scale that restores them."""
        scale = weight_scale(_max_lane(sums.largest.value), sums.scaled_total.value.sum_in_order())
        with self._emitter.loop_between(low, high, self._lanes) as key:
            rounded = round_scaled((weights + key).load(self._lanes), scale.like(1.0) / scale)
            (weights.cast("int16") + key).store(rounded.convert("trunc", SHORT))
        return scale

    def _accumulate_values(self, part: Value, low: Value, high: Value, next_start: Value) -> None:
        """Update the part's weighted values to `sums * correction + weights @ values * scale`.

        Meanwhile, prefetch the keys of the task's next block, which starts at position `next_start`.
        """
        emitter = self._emitter
        blocks = self._blocks
        lanes = self._lanes
        prefetch_more = self._plan_prefetch(self._locate_key(next_start), packing_passes=1)
        tile_width = min(self._tile_keys, blocks.strip)  # No more accumulators than a tile of keys has.
        columns = range(0, tile_width, lanes)
        strides = (lanes, 1)  # From one word to the next, in the packed values and in a query's weights.
        n_weight_words = (high - low) // blocks.per_word
        with emitter.loop(self._kind.value_width, blocks.strip) as strip:
            blocks.pack_values(low, high, strip, self._values, prefetch_more)
            with emitter.loop(blocks.strip, tile_width) as first_column:
                values = [blocks.locate_values(self._values, first_column + column, low) for column in columns]
                for queries in self._loop_over_queries():
                    weights = [self._scores + query * KEY_BLOCK + low // blocks.per_word for query in queries]
                    products = blocks.multiply(values, weights, lanes, strides, n_weight_words, prefetch_more)
                    for query, vectors in zip(queries, products, strict=True):
                        correction = (self._corrections + query).load()
                        scale = (self._weight_scales + query).load()
                        target = self._locate_partial(query, part) + PARTIAL_HEADER + strip + first_column
                        for column, vector in zip(columns, vectors, strict=True):
                            sums = target + column
                            sums.store(vector.multiply_add(scale, sums.load(lanes) * correction))

    def _locate_key(self, position: Value) -> Row:
        slot = self._operands.find_slot(position.convert("trunc", INT))
        [row], _offset, _width = self._operands.key_parts([self._emitter.integer(slot)])[0]  # Ignore any RoPE part.
        return row


def _max_lane(vector: Value) -> Value:
    return vector.reduce(Value.at_least)


def _find_visible_keys(emitter: Emitter, operands: AttentionOperands, length: Value) -> tuple[Value, Value]:
    """Return the start and end of the range that covers the visible keys of all `length` query positions."""
    first = Variable(length.like(NO_KEY))
    end = Variable(length.like(0))
    with emitter.loop(length) as position:
        position_first, position_end = operands.key_range(position)
        first.value, end.value = first.value.at_most(position_first), end.value.at_least(position_end)
    return first.value, end.value


@cache
def compile_merge_parts(kind: AttentionKind) -> CompiledKernel:
    """Compile a kernel that merges the partial results of the decode kernel, and normalizes them into the output.

    It takes the table, a batch row, a position, a range of heads, the number of parts and L.
    """
    width = kind.value_width
    lanes = vector_lanes(width)

    @jit(1, 6)
    def kernel(emitter: Emitter) -> None:
        row, position, first_head, end_head, n_parts, length = emitter.integers
        operands = AttentionOperands(emitter, kind, row, kv_head=row)  # No key is read, so any KV head will do.
        first, end = _find_visible_keys(emitter, operands, length)
        first_block = first // KEY_BLOCK
        _, n_blocks = find_blocks(first, end, residue=row.like(0), modulus=row.like(1))  # Count all blocks.
        with emitter.loop_between(first_head, end_head) as head:
            out = operands.out.at(row, head, position)
            initial = Softmax.from_sink(operands.sinks.at(head).load().broadcast(lanes))
            highest, total = Variable(initial.highest), Variable(initial.total)
            with emitter.loop(width, lanes) as column:
                (out + column).store(emitter.constant([0.0] * lanes))
            with emitter.loop(n_parts) as part:
                # Only the `n_blocks` parts that follow cyclically from the first block's part have any keys.
                cyclic_distance = (part - first_block) & (n_parts - 1)
                with emitter.when(cyclic_distance.less_than(n_blocks)):
                    partial = operands.partials.at(row, position, part) + head * (PARTIAL_HEADER + width)
                    _merge_partial(emitter, partial, highest, total, out, width)
            with emitter.loop(width, lanes) as column:
                (out + column).store((out + column).load(lanes) * normalizer(total.value))

    return kernel


def _merge_partial(
    emitter: Emitter, partial: Pointer, highest: Variable, total: Variable, out: Pointer, width: int
) -> None:
    """Merge a part's result into a head's highest score, its sum of weights and its `width` weighted values."""
    lanes = vector_lanes(width)
    part_softmax = Softmax(partial.load().broadcast(lanes), (partial + _TOTAL_OFFSET).load().broadcast(lanes))
    merged, combine = Softmax(highest.value, total.value).merge(part_softmax)
    highest.value = merged.highest
    total.value = merged.total
    with emitter.loop(width, lanes) as column:
        (out + column).store(combine((out + column).load(lanes), (partial + PARTIAL_HEADER + column).load(lanes)))
