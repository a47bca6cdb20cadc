"""JIT-compiled attention for a few query positions, with the arithmetic of `attention_blocks`.

Keys form *blocks* of `KEY_BLOCK` positions, and block i belongs to *part* `i % n_parts`, which has an online softmax of
its own. A *task* is one call of the kernel. It covers some parts for all queries that share a KV head, so the cache is
read once. A second kernel merges the parts' partial results (Dao et al., "Flash-Decoding", 2023).

A *partial result* belongs to one query and one part. It holds the highest score, then the sum of the softmax weights,
and from offset `PARTIAL_HEADER` the weighted sum of the values.

Operations on a `Value` or a `Pointer` emit LLVM IR. `a.at_least(b)` is max(a, b), `a.at_most(b)` is min(a, b), and
`a.like(1.0)` is a constant of a's type. `emitter.loop(end, step)` emits a loop over `range(0, end, step)`.
"""

import math
from collections.abc import Iterator
from functools import cache
from typing import NamedTuple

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
    count_vector_registers,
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
    """Compile the kernel that computes partial results.

    Its pointer argument is a table of the addresses and strides of all arrays. Its integer arguments are the batch row,
    the KV head, the task's index, the number of tasks, the number of parts, and the number of query positions.
    The numbers of tasks and parts are powers of two. With 4 tasks, for example, task 1 covers parts 1, 5, 9 and so on.
    """

    @jit(n_pointers=1, n_integers=6)
    def kernel(emitter: Emitter) -> None:
        _DecodeEmitter(emitter, kind).emit()

    return kernel


class _Block(NamedTuple):
    """A block of keys. `start` is its position in the sequence, and `first_key` and `end_key` are indices in it."""

    start: Value
    part: Value
    first_key: Value
    end_key: Value


class _DecodeEmitter:
    """Emits the decode kernel. A SIMD lane holds a key for the scores, and a feature for the weighted values.

    A *query* is one head at one position. Queries are numbered by position, then by head. `kind.group_size` heads share
    the KV head. A *tile* is the keys or heads that one matmul handles in registers. A `key` is an index in a block.
    Only `range(block.first_key, block.end_key)` is processed: the keys that any query sees, widened to whole tiles.

    `_blocks` is a helper that *packs* operands: it copies them to scratch memory as 32-bit *words*. A word holds
    `per_word` elements: one float32, or two int16 that need a scale. A key or a query takes `key_words` words.
    Values are packed in *strips* of `strip` features. The helper's loops call their `progress` argument to emit
    prefetches as they go. The scratch arrays, whose sizes count words, are:

        queries  [query, word]
        keys     [word, key]              One tile.
        values   [vector, word, feature]  One strip of the block.
        scores   [query, key]             Dot products, then scores, then packed softmax weights, all in place.
        bias     [key]                    One query's additive mask.
    """

    def __init__(self, emitter: Emitter, kind: AttentionKind) -> None:
        """Read the kernel's arguments, size the tiles for this CPU's registers, and lay out the scratch buffer."""
        self._emitter = emitter
        self._kind = kind
        self._row, kv_head, self._task_index, self._n_tasks, self._n_parts, self._n_positions = emitter.integers
        self._operands = AttentionOperands(emitter, kind, self._row, kv_head)
        scratch = Scratch(emitter)
        self._blocks = create_block_emitter(emitter, kind, self._operands, scratch)
        self._lanes = self._blocks.lanes
        self._first_head = kv_head * kind.group_size
        self._n_queries = self._n_positions * kind.group_size
        self._choose_tile_sizes()
        self._allocate_arrays(scratch)

    def _choose_tile_sizes(self) -> None:
        """Size the tiles so that a matmul's accumulators take at most half of the SIMD registers.

        A matmul needs one accumulator for each head and each vector of keys. A tile gets 4 vectors of keys if all heads
        then fit at once. Otherwise it gets 2 vectors, and the heads may be divided among several tiles.
        """
        n_heads = self._kind.group_size
        max_accumulators = count_vector_registers() // 2
        vectors_per_tile = 4 if 4 * n_heads <= max_accumulators else 2
        max_heads_per_tile = max_accumulators // vectors_per_tile
        self._n_head_tiles = math.ceil(n_heads / max_heads_per_tile)
        self._tile_keys = vectors_per_tile * self._lanes

    def _allocate_arrays(self, scratch: Scratch) -> None:
        """Allocate the scratch arrays that the class docstring lists, and three arrays with one factor per query."""
        blocks = self._blocks
        # Queries are packed `lanes` at a time, so leave room for a last batch that is not full.
        max_queries = MAX_DECODE_POSITIONS * self._kind.group_size + self._lanes
        self._queries = scratch.allocate(max_queries * blocks.key_words)
        self._keys = scratch.allocate(blocks.key_words * self._tile_keys)
        self._values = scratch.allocate(blocks.strip * KEY_BLOCK // blocks.per_word)
        self._scores = scratch.allocate(max_queries * KEY_BLOCK)
        self._bias = scratch.allocate(KEY_BLOCK)
        self._query_scales, self._corrections, self._weight_scales = (scratch.allocate(max_queries) for _ in range(3))

    def emit(self) -> None:
        """Emit a loop over the task's blocks of visible keys, which are `n_tasks` blocks apart."""
        emitter = self._emitter
        visible_start, visible_end = _find_visible_keys(emitter, self._operands, self._n_positions)
        first_block_start, n_blocks = find_blocks(visible_start, visible_end, self._task_index, self._n_tasks)
        with emitter.when(emitter.integer(0).less_than(n_blocks)):  # if 0 < n_blocks
            self._load_queries()
            with emitter.loop(n_blocks) as iteration:
                block_start = first_block_start + iteration * self._n_tasks * KEY_BLOCK
                part = (block_start // KEY_BLOCK) & (self._n_parts - 1)  # The block's index modulo `n_parts`.
                # Parts repeat every `n_parts` blocks, so a part is new until the task has advanced that far.
                n_blocks_advanced = iteration * self._n_tasks
                with emitter.when(n_blocks_advanced.less_than(self._n_parts)):
                    self._clear_partials(part)
                first_key, end_key = self._find_visible_tiles(block_start, visible_start, visible_end)
                self._attend(_Block(block_start, part, first_key, end_key), visible_start, visible_end)

    def _attend(self, block: _Block, visible_start: Value, visible_end: Value) -> None:
        """Add a block to every query's partial result. The queries see only `range(visible_start, visible_end)`."""
        self._blocks.select_block(block.start, visible_start, visible_end)  # Look up where the cache stores the block.
        self._multiply_keys(block)
        self._blocks.measure_values(block.first_key, block.end_key)  # Find the scales for rounding values to int16.
        with self._emitter.loop(self._n_queries) as query:
            self._compute_weights(query, block, visible_end)
        next_block_start = (block.start + self._n_tasks * KEY_BLOCK).at_most(visible_end - 1)
        self._accumulate_values(block, prefetch_position=next_block_start)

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
        """Reset every query's partial result for `part` to that of an online softmax that has seen no keys."""
        emitter = self._emitter
        highest_score, weight_sum = MASKED_SCORE, 0.0
        with emitter.loop(self._n_queries) as query:
            partial_result = self._locate_partial(query, part)
            partial_result.store(emitter.constant([highest_score, weight_sum]))
            with emitter.loop(self._kind.value_width, step=self._lanes) as feature:
                (partial_result + PARTIAL_HEADER + feature).store(emitter.constant([0.0] * self._lanes))

    def _loop_over_queries(self) -> Iterator[list[Value]]:
        """Emit loops over the query positions and over tiles of their heads, and yield the query indices of a tile.

        The caller emits a loop body at each yield: one for the full tiles, and one for any heads that are left over.
        """
        heads_per_position = self._kind.group_size
        heads_per_tile = math.ceil(heads_per_position / self._n_head_tiles)
        heads_in_full_tiles = heads_per_position - heads_per_position % heads_per_tile
        with self._emitter.loop(self._n_queries, step=heads_per_position) as first_query:
            with self._emitter.loop(heads_in_full_tiles, step=heads_per_tile) as first_head:
                yield [first_query + first_head + offset for offset in range(heads_per_tile)]
            if heads_in_full_tiles < heads_per_position:
                yield [first_query + head for head in range(heads_in_full_tiles, heads_per_position)]

    def _plan_prefetch(self, row: Row, packing_passes: int) -> Progress:
        extra_passes = (self._n_positions - 1) * self._n_head_tiles  # For the query positions after the first.
        return self._blocks.prefetch(row, packing_passes + self._n_head_tiles, extra_passes)

    def _multiply_keys(self, block: _Block) -> None:
        """Store the dot product of every query with each key of the block, while prefetching the block's values."""
        emitter = self._emitter
        blocks = self._blocks
        packing_passes = 2 if blocks.is_int16 else 1  # Rounding keys to int16 can take an extra pass, to find scales.
        # The callback spreads the prefetches evenly over all the passes that read the keys.
        prefetch_values = self._plan_prefetch(blocks.value_row(block.first_key), packing_passes)
        with emitter.loop_between(block.first_key, block.end_key, step=self._tile_keys) as tile_start:
            with emitter.loop(self._tile_keys, step=self._lanes) as offset:
                blocks.pack_keys(tile_start + offset, self._keys + offset, self._tile_keys, progress=prefetch_values)
            for queries in self._loop_over_queries():
                self._multiply_key_tile(queries, tile_start, prefetch_values)

    def _multiply_key_tile(self, queries: list[Value], tile_start: Value, progress: Progress) -> None:
        """Multiply `queries` by the packed tile of keys, and store the dot products in `scores[query, tile_start:]`."""
        key_words = self._blocks.key_words
        key_vectors = [self._keys + offset for offset in range(0, self._tile_keys, self._lanes)]
        query_rows = [self._queries + query * key_words for query in queries]
        word_strides = (self._tile_keys, 1)  # The keys are [word, key], and the queries are [query, word].
        products = self._blocks.multiply(
            key_vectors, query_rows, self._lanes, word_strides, depth=key_words, progress=progress
        )
        for query, vectors in zip(queries, products, strict=True):
            for index, vector in enumerate(vectors):
                query_scores = self._scores + query * KEY_BLOCK
                (query_scores + tile_start + index * self._lanes).store(vector)

    def _compute_weights(self, query: Value, block: _Block, visible_end: Value) -> None:
        """Apply one step of the online softmax to a query's dot products, replacing them with softmax weights.

        Also store two factors for `_accumulate_values`: the correction for earlier blocks, and the weights' scale.
        """
        partial_result = self._locate_partial(query, block.part)
        scores = self._scores + query * KEY_BLOCK
        head, position = self._locate(query)
        query_range = [bound.convert("trunc", INT) for bound in self._operands.key_range(position)]
        if self._kind.has_bias:
            self._load_bias(head, position, block, visible_end)
        old_highest = partial_result.load().broadcast(self._lanes)  # A partial result starts with the highest score.
        highest = self._compute_scores(query, scores, block, query_range, old_highest)
        weight_sums = self._exponentiate(scores, block, highest)
        # The weights of earlier blocks are relative to the old highest score, and must shrink by this factor.
        correction = _max_lane(softmax_weight(old_highest - highest))  # All lanes are equal, so this takes any one.
        partial_result.store(highest)
        total_address = partial_result + _TOTAL_OFFSET
        old_total = (partial_result + _TOTAL_OFFSET).load()
        block_total = weight_sums.total.value.sum_in_order()
        total_address.store(old_total.multiply_add(correction, block_total))
        (self._corrections + query).store(correction)
        scale = self._round_weights(scores, weight_sums, block) if self._blocks.is_int16 else highest.like(1.0)
        (self._weight_scales + query).store(scale)

    def _compute_scores(
        self, query: Value, scores: Pointer, block: _Block, query_range: list[Value], old_highest: Value
    ) -> Value:
        """Turn a query's dot products at `scores` into masked scores. Return the maximum of those and `old_highest`.

        `query_range` is the start and end of the sequence positions that the query sees.
        """
        lanes = self._lanes
        query_scale = (self._query_scales + query).load()
        lane_maxima = Variable(old_highest)
        with self._emitter.loop_between(block.first_key, block.end_key, step=lanes) as key:
            products = (scores + key).load(lanes)
            key_scales = (self._blocks.key_scales + key).load(lanes)
            positions = self._emitter.constant(range(lanes), INT) + (block.start + key).convert("trunc", INT)
            unmasked = self._blocks.score(products, query_scale, key_scales, self._bias + key)
            masked = mask_scores(unmasked, positions, *query_range)
            (scores + key).store(masked)
            lane_maxima.value = lane_maxima.value.at_least(masked)
        return _max_lane(lane_maxima.value)

    def _exponentiate(self, scores: Pointer, block: _Block, highest: Value) -> WeightSums:
        """Replace a query's scores with the weights `2**(score - highest)`, and return the weights' per-lane sums.

        If values are packed as int16, each stored weight is also multiplied by the scale of its value.
        """
        weight_sums = WeightSums(self._emitter, self._blocks, self._lanes)
        with self._emitter.loop_between(block.first_key, block.end_key, step=self._lanes) as key:
            target = scores + key
            exponents = (scores + key).load(self._lanes) - highest
            value_scales = (self._blocks.value_scales + key).load(self._lanes)
            weights = weight_sums.add(exponents, value_scales)  # `add` computes the weights, sums and returns them.
            target.store(weights)
        return weight_sums

    def _load_bias(self, head: Value, position: Value, block: _Block, visible_end: Value) -> None:
        """Copy one query's bias (its additive attention mask) for the block's keys to the scratch array."""
        bias_row = self._operands.bias.at(self._row, head, position)
        with self._emitter.loop_between(block.first_key, block.end_key) as key:
            target = self._bias + key
            # The last tile may extend beyond the last visible position, so clamp the read to stay inside the row.
            key_position = (block.start + key).at_most(visible_end - 1)
            target.store((bias_row + key_position).load())

    def _round_weights(self, weights: Pointer, weight_sums: WeightSums, block: _Block) -> Value:
        """Round a query's float32 weights for a block to int16 in place, and return the scale that restores them."""
        # The largest weight must fit in int16. The sum is limited too, so that `weights @ values` fits in int32.
        largest_weight = _max_lane(weight_sums.largest.value)
        sum_of_weights = weight_sums.scaled_total.value.sum_in_order()
        scale = weight_scale(largest_weight, sum_of_weights)
        with self._emitter.loop_between(block.first_key, block.end_key, step=self._lanes) as key:
            rounded = round_scaled((weights + key).load(self._lanes), factor=scale.like(1.0) / scale)
            (weights.cast("int16") + key).store(rounded.convert("trunc", SHORT))
        return scale

    def _accumulate_values(self, block: _Block, prefetch_position: Value) -> None:
        """Add `weights @ values` for a block to every query's partial result, one strip of features at a time.

        Meanwhile, prefetch the block of keys that starts at `prefetch_position`.
        """
        emitter = self._emitter
        blocks = self._blocks
        first_key, end_key = block.first_key, block.end_key
        prefetch_keys = self._plan_prefetch(self._locate_key(prefetch_position), packing_passes=1)
        tile_features = min(self._tile_keys, blocks.strip)  # The registers fit as many features as they fit keys.
        vector_offsets = range(0, tile_features, self._lanes)
        word_strides = (self._lanes, 1)  # A vector of values is [word, feature], and the weights are [query, word].
        n_words = (end_key - first_key) // blocks.per_word  # The length of a query's packed weights.
        with emitter.loop(self._kind.value_width, step=blocks.strip) as strip_start:
            blocks.pack_values(first_key, end_key, strip_start, self._values, progress=prefetch_keys)
            with emitter.loop(blocks.strip, step=tile_features) as tile_start:
                values = [blocks.locate_values(self._values, tile_start + i, first_key) for i in vector_offsets]
                for queries in self._loop_over_queries():
                    weights = [self._scores + query * KEY_BLOCK + first_key // blocks.per_word for query in queries]
                    products = blocks.multiply(
                        values, weights, self._lanes, word_strides, depth=n_words, progress=prefetch_keys
                    )
                    for query, vectors in zip(queries, products, strict=True):
                        self._add_to_partial(query, block.part, strip_start, tile_start, vectors)

    def _add_to_partial(
        self, query: Value, part: Value, strip_start: Value, tile_start: Value, products: list[Value]
    ) -> None:
        """Update the weighted sums in a partial result to `sums * correction + products * scale`.

        `products` are vectors of consecutive features, of which the first is feature `strip_start + tile_start`.
        """
        correction = (self._corrections + query).load()
        scale = (self._weight_scales + query).load()
        first_sum = self._locate_partial(query, part) + PARTIAL_HEADER + strip_start + tile_start
        for index, product in enumerate(products):
            sums = first_sum + index * self._lanes
            sums.store(product.multiply_add(scale, sums.load(self._lanes) * correction))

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
    """Compile a kernel that merges the partial results of a range of heads at one position, and normalizes the output.

    Its pointer argument is a table of the addresses and strides of all arrays. `n_parts` must be a power of two.
    """
    width = kind.value_width
    lanes = vector_lanes(width)

    @jit(n_pointers=1, n_integers=6)
    def kernel(emitter: Emitter) -> None:
        batch_row, position, first_head, end_head, n_parts, n_positions = emitter.integers
        zero, one = emitter.integer(0), emitter.integer(1)
        operands = AttentionOperands(emitter, kind, batch_row, kv_head=zero)  # No key is read, so any KV head will do.
        visible_start, visible_end = _find_visible_keys(emitter, operands, n_positions)
        first_block = visible_start // KEY_BLOCK
        _, n_blocks = find_blocks(visible_start, visible_end, residue=zero, modulus=one)  # Count all visible blocks.
        with emitter.loop_between(first_head, end_head) as head:
            out = operands.out.at(batch_row, head, position)
            initial = Softmax.from_sink(operands.sinks.at(head).load().broadcast(lanes))
            highest_score, weight_sum = Variable(initial.highest), Variable(initial.total)
            with emitter.loop(width, step=lanes) as feature:
                (out + feature).store(emitter.constant([0.0] * lanes))
            with emitter.loop(n_parts) as part:
                # Skip the parts without a visible block. With 8 parts, blocks 6 to 8 fill only parts 6, 7 and 0.
                blocks_until_part = (part - first_block) & (n_parts - 1)  # The mask computes a modulo.
                with emitter.when(blocks_until_part.less_than(n_blocks)):
                    partial_result = operands.partials.at(batch_row, position, part) + head * (PARTIAL_HEADER + width)
                    _merge_partial(emitter, partial_result, highest_score, weight_sum, out=out, width=width)
            with emitter.loop(width, step=lanes) as feature:
                (out + feature).store((out + feature).load(lanes) * normalizer(weight_sum.value))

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
