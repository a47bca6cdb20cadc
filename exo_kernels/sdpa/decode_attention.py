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

from exo_kernels.codegen.emitter import Emitter, Pointer, Value, Variable, jit
from exo_kernels.codegen.jit import INT, SHORT, CompiledKernel
from exo_kernels.codegen.strided import vector_lanes
from exo_kernels.sdpa.attention_blocks import (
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
from exo_kernels.sdpa.attention_operands import (
    MASKED_SCORE,
    NO_KEY,
    AttentionKind,
    AttentionOperands,
    Row,
    count_vector_registers,
    softmax_weight,
)
from exo_kernels.sdpa.quantized_blocks import create_block_emitter

MAX_DECODE_POSITIONS = 8  # Up to this many positions, the decode kernel is the faster one.
_WEIGHT_SUM_OFFSET, PARTIAL_HEADER = 1, 16  # Offsets in a partial result.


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
    the KV head. A *tile* is the keys, features or heads that one matmul handles in registers. A `key` is an index in a
    block. Only `range(block.first_key, block.end_key)` is processed: the keys that any query sees, in whole tiles.

    `_packer` copies operands to scratch memory as 32-bit *words*, and multiplies them there. A word holds `per_word`
    elements: one float32, or two int16 that need a scale. A SIMD vector has `lanes` words, and a key or a query takes
    `key_words` words. Values are packed in *strips* of `strip` features. The packer's loops call their `progress`
    argument to emit prefetches as they go. These attributes point to scratch arrays of words:

        _packed_queries  [query, word]
        _packed_keys     [word, key]    One tile.
        _packed_values   [feature // lanes, key // per_word, feature % lanes]  One strip of the block.
        _scores          [query, key]   Dot products, then scores, then packed softmax weights, all in place.
        _bias            [key]          One query's additive mask.
        _query_scales    [query]        The scale of a packed query.
        _weight_scales   [query]        The scale of a query's packed softmax weights.
        _corrections     [query]        The factor by which earlier blocks' sums shrink when the highest score rises.
    """

    def __init__(self, emitter: Emitter, kind: AttentionKind) -> None:
        """Read the kernel's arguments, size the tiles for this CPU's registers, and lay out the scratch buffer."""
        self._emitter = emitter
        self._kind = kind
        self._batch_row, kv_head, self._task_index, self._n_tasks, self._n_parts, self._n_positions = emitter.integers
        self._operands = AttentionOperands(emitter, kind, self._batch_row, kv_head)
        scratch = Scratch(emitter)
        self._packer = create_block_emitter(emitter, kind, self._operands, scratch)
        self._lanes = self._packer.lanes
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
        self._keys_per_tile = vectors_per_tile * self._lanes

    def _allocate_arrays(self, scratch: Scratch) -> None:
        """Allocate the scratch arrays that the class docstring describes. All sizes count 32-bit words."""
        packer = self._packer
        # Queries are packed `lanes` at a time, so leave room for a last batch that is not full.
        max_queries = MAX_DECODE_POSITIONS * self._kind.group_size + self._lanes
        self._packed_queries = scratch.allocate(max_queries * packer.key_words)
        self._packed_keys = scratch.allocate(packer.key_words * self._keys_per_tile)
        self._packed_values = scratch.allocate(packer.strip * (KEY_BLOCK // packer.per_word))
        self._scores = scratch.allocate(max_queries * KEY_BLOCK)
        self._bias = scratch.allocate(KEY_BLOCK)
        self._query_scales, self._corrections, self._weight_scales = (scratch.allocate(max_queries) for _ in range(3))

    def emit(self) -> None:
        """Emit a loop that adds every `n_tasks`-th block of visible keys to the partial results.

        `n_tasks` divides `n_parts`. With 4 tasks and 8 parts, task 1 takes blocks 1, 5, 9, 13, in parts 1, 5, 1, 5.
        """
        emitter = self._emitter
        visible_start, visible_end = _find_visible_keys(emitter, self._operands, self._n_positions)
        first_block_start, n_blocks = find_blocks(visible_start, visible_end, self._task_index, self._n_tasks)
        with emitter.when(emitter.integer(0).less_than(n_blocks)):  # if 0 < n_blocks
            self._pack_queries()
            with emitter.loop(n_blocks) as iteration:
                block_start = first_block_start + iteration * self._n_tasks * KEY_BLOCK
                part = (block_start // KEY_BLOCK) & (self._n_parts - 1)  # The block's index modulo `n_parts`.
                n_blocks_advanced = iteration * self._n_tasks
                is_first_block_of_part = n_blocks_advanced.less_than(self._n_parts)  # After that, the parts repeat.
                with emitter.when(is_first_block_of_part):
                    self._clear_partials(part)
                first_key, end_key = self._clip_to_block(block_start, visible_start, visible_end)
                self._attend(_Block(block_start, part, first_key, end_key), visible_start, visible_end)

    def _attend(self, block: _Block, visible_start: Value, visible_end: Value) -> None:
        """Add a block to every query's partial result. No query sees a position outside the `visible_*` range."""
        self._packer.select_block(block.start, visible_start, visible_end)  # Look up where the cache stores the block.
        self._multiply_keys(block)
        self._packer.measure_values(block.first_key, block.end_key)  # Find the scales for rounding values to int16.
        with self._emitter.loop(self._n_queries) as query:
            self._compute_weights(query, block, visible_end)
        next_block_start = block.start + self._n_tasks * KEY_BLOCK  # This task takes every `n_tasks`-th block.
        self._accumulate_values(block, prefetch_position=next_block_start.at_most(visible_end - 1))

    def _clip_to_block(self, start: Value, first_key: Value, end_key: Value) -> tuple[Value, Value]:
        """Return the range of visible keys as indices in the block at position `start`, widened to whole tiles."""
        tile_mask = -self._keys_per_tile  # `& tile_mask` rounds down to a multiple of the tile size.
        low = (first_key - start).at_least(0) & tile_mask
        high = ((end_key - start).at_most(KEY_BLOCK) + (self._keys_per_tile - 1)) & tile_mask
        return low, high

    def _head_and_position(self, query: Value) -> tuple[Value, Value]:
        return self._first_head + query % self._kind.group_size, query // self._kind.group_size

    def _locate_partial(self, query: Value, part: Value) -> Pointer:
        head, position = self._head_and_position(query)
        partial_size = PARTIAL_HEADER + self._kind.value_width
        return self._operands.partials.at(self._batch_row, position, part) + head * partial_size

    def _pack_queries(self) -> None:
        """Pack all queries into `_packed_queries`, and store their scales."""
        queries_per_step = self._lanes  # `pack_queries` takes exactly this many, so the last query may be repeated.
        with self._emitter.loop(self._n_queries, step=queries_per_step) as first_query:
            queries = [(first_query + offset).at_most(self._n_queries - 1) for offset in range(queries_per_step)]
            sources = []
            for query in queries:
                head, position = self._head_and_position(query)
                sources.append(self._operands.queries.at(self._batch_row, head, position))
            target = self._packed_queries + first_query * self._packer.key_words
            scales = self._packer.pack_queries(sources, target)
            (self._query_scales + first_query).store(scales)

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

    def _create_prefetcher(self, row: Row, packing_passes: int) -> Progress:
        extra_passes = (self._n_positions - 1) * self._n_head_tiles  # For the query positions after the first.
        return self._packer.prefetch(row, packing_passes + self._n_head_tiles, extra_passes)

    def _multiply_keys(self, block: _Block) -> None:
        """Store the dot product of every query with each key of the block, while prefetching the block's values."""
        emitter, packer = self._emitter, self._packer
        packing_passes = 2 if packer.is_int16 else 1  # Rounding keys to int16 can take an extra pass, to find scales.
        # The prefetches are spread over the passes that pack the keys and the matmuls that read the packed keys.
        prefetch_values = self._create_prefetcher(packer.value_row(block.first_key), packing_passes)
        with emitter.loop_between(block.first_key, block.end_key, step=self._keys_per_tile) as tile_start:
            with emitter.loop(self._keys_per_tile, step=self._lanes) as offset:
                key, target = tile_start + offset, self._packed_keys + offset
                packer.pack_keys(key, target, tile=self._keys_per_tile, progress=prefetch_values)
            for queries in self._loop_over_queries():
                self._multiply_key_tile(queries, tile_start, prefetch_values)

    def _multiply_key_tile(self, queries: list[Value], tile_start: Value, prefetch: Progress) -> None:
        """Store the dot products of `queries` with the packed tile of keys in `_scores[query, tile_start:]`."""
        key_words = self._packer.key_words
        key_pointers = [self._packed_keys + offset for offset in range(0, self._keys_per_tile, self._lanes)]
        query_pointers = [self._packed_queries + query * key_words for query in queries]
        key_stride, query_stride = self._keys_per_tile, 1  # The step to the next word in [word, key] and [query, word].
        products = self._packer.multiply(
            key_pointers, query_pointers, self._lanes, (key_stride, query_stride), depth=key_words, progress=prefetch
        )
        for query, vectors in zip(queries, products, strict=True):
            for index, vector in enumerate(vectors):
                (self._scores + query * KEY_BLOCK + tile_start + index * self._lanes).store(vector)

    def _compute_weights(self, query: Value, block: _Block, visible_end: Value) -> None:
        """Apply one step of the online softmax to a query's dot products, replacing them with softmax weights.

        Also store the query's entries in `_corrections` and `_weight_scales`. The bias is read up to `visible_end`.
        """
        partial_result = self._locate_partial(query, block.part)
        scores = self._scores + query * KEY_BLOCK
        head, position = self._head_and_position(query)
        query_range = [bound.convert("trunc", INT) for bound in self._operands.key_range(position)]
        if self._kind.has_bias:
            self._load_bias(head, position, block, visible_end)
        old_highest = partial_result.load().broadcast(self._lanes)  # A partial result starts with the highest score.
        highest = self._compute_scores(query, scores, block, query_range, old_highest)
        weight_sums = self._exponentiate(scores, block, highest)
        correction = softmax_weight(old_highest - highest).reduce_max()  # All lanes are equal.
        partial_result.store(highest)
        lane_sums = weight_sums.total  # The block's weights are summed per lane. `sum_in_order` adds up the lanes.
        (partial_result + _WEIGHT_SUM_OFFSET).store(
            (partial_result + _WEIGHT_SUM_OFFSET).load().multiply_add(correction, lane_sums.value.sum_in_order())
        )
        (self._corrections + query).store(correction)
        scale = self._round_weights(scores, weight_sums, block) if self._packer.is_int16 else highest.like(1.0)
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
            key_scales = (self._packer.key_scales + key).load(lanes)
            positions = self._emitter.constant(range(lanes), INT) + (block.start + key).convert("trunc", INT)
            unmasked = self._packer.score(products, query_scale, key_scales, self._bias + key)
            masked = mask_scores(unmasked, positions, *query_range)
            (scores + key).store(masked)
            lane_maxima.value = lane_maxima.value.at_least(masked)
        return lane_maxima.value.reduce_max()

    def _exponentiate(self, scores: Pointer, block: _Block, highest: Value) -> WeightSums:
        """Replace a query's scores with the weights `2**(score - highest)`, and return the weights' per-lane sums.

        Values that are packed as int16 are divided by a scale, so each stored weight is multiplied by that scale.
        """
        weights = scores  # The weights overwrite the scores.
        weight_sums = WeightSums(self._emitter, self._packer, self._lanes)
        with self._emitter.loop_between(block.first_key, block.end_key, step=self._lanes) as key:
            target = weights + key
            exponents = (scores + key).load(self._lanes) - highest
            value_scales = (self._packer.value_scales + key).load(self._lanes)  # These are ignored for float32 values.
            # `add` computes `2**exponents`, adds these weights to the sums, and returns the weights to store.
            target.store(weight_sums.add(exponents, value_scales))
        return weight_sums

    def _load_bias(self, head: Value, position: Value, block: _Block, visible_end: Value) -> None:
        """Copy one query's bias (its additive attention mask) for the block's keys to the scratch array."""
        bias_row = self._operands.bias.at(self._batch_row, head, position)
        with self._emitter.loop_between(block.first_key, block.end_key) as key:
            target = self._bias + key
            # The last tile may extend beyond the last visible position, so clamp the read to stay inside the row.
            key_position = (block.start + key).at_most(visible_end - 1)
            target.store((bias_row + key_position).load())

    def _round_weights(self, weights: Pointer, weight_sums: WeightSums, block: _Block) -> Value:
        """Round a query's float32 weights for a block to int16 in place, and return the scale that restores them."""
        # The largest weight must fit in int16. The sum is limited too, so that `weights @ values` fits in int32.
        largest_weight = weight_sums.largest.value.reduce_max()
        sum_of_weights = weight_sums.scaled_total.value.sum_in_order()
        scale = weight_scale(largest_weight, sum_of_weights)
        with self._emitter.loop_between(block.first_key, block.end_key, step=self._lanes) as key:
            rounded = round_scaled((weights + key).load(self._lanes), factor=scale.like(1.0) / scale)
            (weights.cast("int16") + key).store(rounded.convert("trunc", SHORT))
        return scale

    def _accumulate_values(self, block: _Block, prefetch_position: Value) -> None:
        """Add `weights @ values` for a block to every query's partial result, and prefetch a later block's keys."""
        packer = self._packer
        # The prefetches are spread over the one pass that packs the values and the matmuls that read the packed values.
        prefetch_keys = self._create_prefetcher(self._locate_key(prefetch_position), packing_passes=1)
        n_words = (block.end_key - block.first_key) // packer.per_word  # The length of a query's packed weights.
        with self._emitter.loop(self._kind.value_width, step=packer.strip) as strip_start:
            packer.pack_values(block.first_key, block.end_key, strip_start, self._packed_values, progress=prefetch_keys)
            self._accumulate_strip(block, strip_start, n_words, prefetch_keys)

    def _accumulate_strip(self, block: _Block, strip_start: Value, n_words: Value, prefetch_keys: Progress) -> None:
        """Add `weights @ values` for the packed strip to every query's partial result. Weights are `n_words` long."""
        packer, lanes, first_key = self._packer, self._lanes, block.first_key
        features_per_tile = min(self._keys_per_tile, packer.strip)  # The registers fit as many features as keys.
        vector_offsets = range(0, features_per_tile, lanes)
        value_stride, weight_stride = lanes, 1  # Each operand's step along the key axis, in words.
        with self._emitter.loop(packer.strip, step=features_per_tile) as tile_start:
            values = [packer.locate_values(self._packed_values, tile_start + i, first_key) for i in vector_offsets]
            for queries in self._loop_over_queries():
                weights = [self._scores + query * KEY_BLOCK + first_key // packer.per_word for query in queries]
                products = packer.multiply(
                    values, weights, lanes, strides=(value_stride, weight_stride), depth=n_words, progress=prefetch_keys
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
        operands = AttentionOperands(emitter, kind, batch_row, kv_head=emitter.integer(0))  # The KV head is not used.
        visible_start, visible_end = _find_visible_keys(emitter, operands, n_positions)
        first_block = visible_start // KEY_BLOCK
        # Count the visible blocks. `find_blocks` filters by `index % modulus == residue`, which all blocks pass here.
        _, n_blocks = find_blocks(visible_start, visible_end, residue=emitter.integer(0), modulus=emitter.integer(1))
        with emitter.loop_between(first_head, end_head) as head:
            out = operands.out.at(batch_row, head, position)
            # The softmax starts from the head's attention sink, an extra score that has no value (-inf without sinks).
            initial = Softmax.from_sink(operands.sinks.at(head).load().broadcast(lanes))
            highest_score, weight_sum = Variable(initial.highest), Variable(initial.total)
            with emitter.loop(width, step=lanes) as feature:
                (out + feature).store(emitter.constant([0.0] * lanes))
            with emitter.loop(n_parts) as part:
                blocks_until_part = (part - first_block) & (n_parts - 1)  # (part - first_block) % n_parts
                part_has_visible_block = blocks_until_part.less_than(n_blocks)  # Otherwise, the part has no result.
                with emitter.when(part_has_visible_block):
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
    part_softmax = Softmax(partial.load().broadcast(lanes), (partial + _WEIGHT_SUM_OFFSET).load().broadcast(lanes))
    merged, combine = Softmax(highest.value, total.value).merge(part_softmax)
    highest.value = merged.highest
    total.value = merged.total
    with emitter.loop(width, lanes) as column:
        (out + column).store(combine((out + column).load(lanes), (partial + PARTIAL_HEADER + column).load(lanes)))
