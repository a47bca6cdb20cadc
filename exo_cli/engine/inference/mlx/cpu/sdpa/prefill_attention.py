"""JIT-compiled attention for prefill (Dao et al., "FlashAttention", 2022), with the arithmetic of `attention_blocks`.

Each SIMD lane holds one query, so both matmuls multiply vectors by broadcast scalars and the softmax needs no
horizontal operation. The [L, S] score matrix is never stored, and keys that no query of a tile sees are skipped.

Keys form *blocks* of `KEY_BLOCK` positions, and block i belongs to *part* `i % n_parts`, which has an online softmax of
its own. A *word* is one float32 or two int16.
"""

import math
from functools import cache

from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, Pointer, Value, Variable, jit
from exo_cli.engine.inference.mlx.cpu.codegen.jit import INT, LONG, CompiledKernel
from exo_cli.engine.inference.mlx.cpu.codegen.strided import vector_lanes
from exo_cli.engine.inference.mlx.cpu.sdpa.attention_blocks import (
    KEY_BLOCK,
    Scratch,
    Softmax,
    WeightSums,
    find_blocks,
    mask_scores,
    normalizer,
    pack_pair,
    round_scaled,
    weight_scale,
)
from exo_cli.engine.inference.mlx.cpu.sdpa.attention_operands import (
    MASKED_SCORE,
    NO_KEY,
    AttentionKind,
    AttentionOperands,
    softmax_weight,
)
from exo_cli.engine.inference.mlx.cpu.sdpa.quantized_blocks import create_block_emitter

MAX_TASK_QUERIES = 512
"""A task converts each block of keys and values once for all its queries."""


@cache
def compile_prefill_attention(kind: AttentionKind) -> CompiledKernel:
    """Compile a kernel that takes the table, a batch row, a KV head, a first query, the query count and the part count.

    The queries of a KV head are numbered by position, then by head.
    """

    @jit(1, 5)
    def kernel(emitter: Emitter) -> None:
        _PrefillEmitter(emitter, kind).emit()

    return kernel


class _PrefillEmitter:
    """Emits the kernel. A tile is two registers of queries.

    A task packs its operands into the thread's scratch buffer:

        queries    [tile, word, lane]       A lane is a query.
        sums       [tile, feature, lane]    The weighted values of the merged parts, in float32.
        part_sums  [tile, feature, lane]    Those of the current part.
        keys       [key, word]              One block.
        values     [vector, word, feature]  The same block.
        scores     [key, lane]              One tile against the block, in float32. The weights replace them in place,
                                            as [word, lane], where a word has adjacent keys.
        bias       [key, lane]              The additive mask of those scores.

    Further arrays have one entry per query: its scale, its range of visible keys, and a `Softmax` for each of the two
    sums. A `tile` argument is the index of the tile's first query. `low` and `high` are indices of keys in the block.
    """

    def __init__(self, emitter: Emitter, kind: AttentionKind) -> None:
        """Read the kernel's arguments, size the tiles for this CPU's registers, and lay out the scratch buffer."""
        self._emitter = emitter
        self._kind = kind
        self._row, self._kv_head, self._first_query, self._n_queries, self._n_parts = emitter.integers
        self._operands = AttentionOperands(emitter, kind, self._row, self._kv_head)
        scratch = Scratch(emitter)
        blocks = create_block_emitter(emitter, kind, self._operands, scratch)
        self._blocks = blocks
        self._lanes = 2 * vector_lanes()  # The queries of a tile.
        self._key_tile = self._lanes // 4  # The keys per matmul, whose accumulators fill half of the registers.
        self._key_multiple = max(self._key_tile, blocks.lanes)  # Keys are multiplied and packed in whole groups.
        self._value_tile = math.gcd(self._key_tile, blocks.lanes)  # The features per matmul, within one packed vector.

        # The class's docstring gives the shapes of these arrays.
        self._queries = scratch.allocate(MAX_TASK_QUERIES * blocks.key_words)
        self._sums, self._part_sums = (scratch.allocate(MAX_TASK_QUERIES * kind.value_width) for _ in range(2))
        self._keys = scratch.allocate(KEY_BLOCK * blocks.key_words)
        self._values = scratch.allocate(KEY_BLOCK * kind.value_width // blocks.per_word)
        self._scores, self._bias = (scratch.allocate(KEY_BLOCK * self._lanes) for _ in range(2))
        self._query_scales, self._highest, self._totals, self._part_highest, self._part_totals = (
            scratch.allocate(MAX_TASK_QUERIES) for _ in range(5)
        )
        self._first_keys, self._end_keys = (scratch.allocate(MAX_TASK_QUERIES).cast("int32") for _ in range(2))

    def emit(self) -> None:
        """Emit the attention of one task's queries over the keys that they see.

        Blocks of keys are dealt to the parts in turn, as in the decode kernel, so that both add in the same order. Each
        part runs its own online softmax, which is merged into the result after the part's last block.
        """
        emitter = self._emitter
        first_key, end_key = self._load_queries()
        with emitter.loop(self._n_parts) as part:
            part_start, n_blocks = find_blocks(first_key, end_key, part, self._n_parts)
            with emitter.loop_between(0, n_blocks) as block:
                block_start = part_start + block * self._n_parts * KEY_BLOCK
                self._load_block(block_start, first_key, end_key)
                with emitter.loop(self._n_queries, self._lanes) as tile:
                    # If the part has only this block, all tiles use the same memory, which stays in the cache.
                    is_only_block = n_blocks.less_than(2)
                    sums_tile = tile.replace(is_only_block, 0)  # 0 if is_only_block else tile
                    sums = self._part_sums + sums_tile * self._kind.value_width
                    is_first_block = block.less_than(1)
                    with emitter.when(is_first_block):
                        self._start_part(tile, sums)
                    self._attend(tile, sums, block_start, end_key)
                    is_last_block = (n_blocks - 2).less_than(block)  # block >= n_blocks - 1
                    with emitter.when(is_last_block):
                        self._merge_part(tile, sums)
        self._store_output()

    def _clip_to_block(self, start: Value, first: Value, end: Value) -> tuple[Value, Value]:
        """Convert positions `first` and `end` to indices in the block at `start`, rounded outward to whole tiles."""
        high = (end - start).at_most(KEY_BLOCK) + (self._key_multiple - 1)
        return (first - start).at_least(0) & -self._key_multiple, high & -self._key_multiple

    def _locate(self, query: Value) -> tuple[Value, Value]:
        """Return the head and position of one of the task's queries. The last one also fills the last tile."""
        index = self._first_query + query.at_most(self._n_queries - 1)
        group_size = self._kind.group_size
        return self._kv_head * group_size + index % group_size, index // group_size

    def _clear(self, sums: Pointer) -> None:
        with self._emitter.loop(self._kind.value_width) as feature:
            (sums + feature * self._lanes).store(self._emitter.constant([0.0] * self._lanes))

    def _load_queries(self) -> tuple[Value, Value]:
        """Pack the task's queries into tiles, and initialize each one's sums, softmax and range of visible keys.

        Return the start and end of the range that covers the visible keys of all queries.
        """
        emitter = self._emitter
        task_first = Variable(emitter.integer(NO_KEY))  # The range starts empty, and each query widens it.
        task_end = Variable(emitter.integer(0))
        with emitter.loop(self._n_queries, self._lanes) as tile:
            self._clear(self._sums + tile * self._kind.value_width)
            self._pack_query_tile(tile)
            with emitter.loop_between(tile, tile + self._lanes) as query:
                first, end = self._start_query(query)
                task_first.value, task_end.value = task_first.value.at_most(first), task_end.value.at_least(end)
        return task_first.value, task_end.value

    def _pack_query_tile(self, tile: Value) -> None:
        """Pack a tile's queries as [word, lane], `blocks.lanes` of them at a time, and store their scales."""
        blocks = self._blocks
        queries = self._operands.queries
        with self._emitter.loop(self._lanes, blocks.lanes) as lane:
            rows = [queries.at(self._row, *self._locate(tile + lane + i)) for i in range(blocks.lanes)]
            target = self._queries + tile * blocks.key_words + lane
            scales = blocks.pack_queries(rows, target, self._lanes)
            (self._query_scales + tile + lane).store(scales)

    def _start_query(self, query: Value) -> tuple[Value, Value]:
        """Start a query's softmax from its head's attention sink. Store and return its range of visible keys."""
        head, position = self._locate(query)
        softmax = Softmax.from_sink(self._operands.sinks.at(head).load())
        first, end = self._operands.key_range(position)
        (self._highest + query).store(softmax.highest)
        (self._totals + query).store(softmax.total)
        (self._first_keys + query).store(first.convert("trunc", INT))
        (self._end_keys + query).store(end.convert("trunc", INT))
        return first, end

    def _load_block(self, start: Value, first: Value, end: Value) -> None:
        """Pack the keys and values of the block at position `start`, as far as they lie in `range(first, end)`."""
        emitter = self._emitter
        blocks = self._blocks
        low, high = self._clip_to_block(start, first, end)
        blocks.select_block(start, first, end)
        # Prefetch the values while the keys are packed. Rounding keys to int16 words can take two passes over them.
        prefetch_values = blocks.prefetch(blocks.value_row(low), passes=blocks.per_word)
        with emitter.loop_between(low, high, blocks.lanes) as key:
            blocks.pack_keys(key, self._keys + key * blocks.key_words, progress=prefetch_values)
        blocks.measure_values(low, high)  # Finds the scales by which `pack_values` rounds them.
        with emitter.loop(self._kind.value_width, blocks.strip) as column:
            strip_start = blocks.locate_values(self._values, column, key=emitter.integer(0))
            blocks.pack_values(low, high, column, strip_start)

    def _start_part(self, tile: Value, sums: Pointer) -> None:
        (self._part_highest + tile).store(self._emitter.constant([MASKED_SCORE] * self._lanes))
        (self._part_totals + tile).store(self._emitter.constant([0.0] * self._lanes))
        self._clear(sums)

    def _attend(self, tile: Value, sums: Pointer, start: Value, end: Value) -> None:
        """Update a tile's online softmax and `sums` with the loaded block at `start`, if the tile sees any of it."""
        first_keys = (self._first_keys + tile).load(self._lanes)
        tile_first = first_keys.reduce(Value.at_most).convert("sext", LONG)  # The minimum over the tile's queries.
        end_keys = (self._end_keys + tile).load(self._lanes)
        tile_end = end_keys.reduce(Value.at_least).convert("sext", LONG)  # The maximum.
        low, high = self._clip_to_block(start, tile_first, tile_end)
        with self._emitter.when(low.less_than(high)):
            n_keys = high - low
            if self._kind.has_bias:
                self._load_bias(tile, start + low, n_keys, end)
            highest = self._compute_scores(tile, start, low, n_keys)
            correction, scale = self._compute_weights(tile, low, n_keys, highest)
            self._accumulate_values(sums, low, n_keys, correction, scale)

    def _load_bias(self, tile: Value, start: Value, count: Value, end: Value) -> None:
        """Copy a tile's additive mask for `count` keys from position `start`, transposed to [key, lane]."""
        with self._emitter.loop(self._lanes) as lane:
            source = self._operands.bias.at(self._row, *self._locate(tile + lane))
            with self._emitter.loop(count) as key:
                target = self._bias + key * self._lanes + lane
                position = (start + key).at_most(end - 1)  # `count` is rounded up, and may reach past `end`.
                target.store((source + position).load())

    def _compute_scores(self, tile: Value, start: Value, low: Value, count: Value) -> Value:
        """Store a tile's masked scores for `count` keys from index `low` of the block at position `start`.

        Return each query's highest score so far in the current part. Row 0 of the scores [key, lane] is key `low`.
        """
        emitter = self._emitter
        lanes = self._lanes
        blocks = self._blocks
        highest = Variable((self._part_highest + tile).load(lanes))
        self._store_dot_products(tile, low, count)
        first_keys = (self._first_keys + tile).load(lanes)
        end_keys = (self._end_keys + tile).load(lanes)
        query_scales = (self._query_scales + tile).load(lanes)
        with emitter.loop(count) as key:
            row = self._scores + key * lanes
            key_scale = (blocks.key_scales + low + key).load()
            scores = blocks.score(row.load(lanes), query_scales, key_scale, bias=self._bias + key * lanes)
            position = (start + low + key).convert("trunc", INT).broadcast(lanes)
            scores = mask_scores(scores, position, first_keys, end_keys)
            row.store(scores)
            highest.value = highest.value.at_least(scores)
        return highest.value

    def _store_dot_products(self, tile: Value, low: Value, count: Value) -> None:
        """Fill the scores [key, lane] with the unscaled products of a tile's queries and `count` keys from `low`."""
        key_words = self._blocks.key_words
        with self._emitter.loop(count, self._key_tile) as key:
            rows = [self._keys + (low + key) * key_words + index * key_words for index in range(self._key_tile)]
            products = self._multiply(self._queries + tile * key_words, rows, stride=1, depth=key_words)
            for index, product in enumerate(products):
                (self._scores + (key + index) * self._lanes).store(product)

    def _compute_weights(self, tile: Value, low: Value, count: Value, highest: Value) -> tuple[Value, Value]:
        """Apply one step of the online softmax to a tile's scores, replacing them with packed weights.

        Return the factors by which `_accumulate_values` scales the earlier sums and those of this block.
        """
        emitter = self._emitter
        lanes = self._lanes
        blocks = self._blocks
        # What was summed so far is relative to the previous highest score, and must shrink by this factor.
        correction = softmax_weight((self._part_highest + tile).load(lanes) - highest)
        total, scaled_total, largest = (emitter.accumulator(lanes) for _ in range(3))
        # To round like the decode kernel, sum every `blocks.lanes`-th key first, and then add up those sums.
        with emitter.loop(blocks.lanes) as offset:
            strided_sums = WeightSums(emitter, blocks, lanes)
            with emitter.loop(count, blocks.lanes) as key:
                row = self._scores + (offset + key) * lanes
                value_scale = (blocks.value_scales + low + offset + key).load()
                weights = strided_sums.add(row.load(lanes) - highest, value_scale)
                row.store(weights)
            total.value += strided_sums.total.value
            scaled_total.value += strided_sums.scaled_total.value
            largest.value = largest.value.at_least(strided_sums.largest.value)
        (self._part_highest + tile).store(highest)
        (self._part_totals + tile).store((self._part_totals + tile).load(lanes).multiply_add(correction, total.value))
        if not blocks.is_int16:  # float32 weights are used as they are, with a scale of 1.
            return correction, correction.like(1.0)
        scale = weight_scale(largest.value, scaled_total.value)
        self._pack_weights(count, scale)
        return correction, scale

    def _pack_weights(self, count: Value, scale: Value) -> None:
        """Divide the weights of `count` keys by `scale`, round them to int16, and pack two adjacent keys per word."""
        lanes = self._lanes
        weights = self._scores
        inverse = scale.like(1.0) / scale
        with self._emitter.loop(count // 2) as word:
            pair = (round_scaled((weights + (word * 2 + index) * lanes).load(lanes), inverse) for index in (0, 1))
            (weights + word * lanes).store(pack_pair(*pair))

    def _accumulate_values(self, sums: Pointer, low: Value, count: Value, correction: Value, scale: Value) -> None:
        """Update a tile's sums to `sums * correction + weights @ values * scale`."""
        emitter = self._emitter
        lanes = self._lanes
        blocks = self._blocks
        weights = self._scores  # They have replaced the scores.
        with (
            emitter.loop(self._kind.value_width, blocks.lanes) as column,  # The first feature of a packed vector.
            emitter.loop(blocks.lanes, self._value_tile) as feature,  # An offset in that vector.
        ):
            values = blocks.locate_values(self._values, column, low) + feature
            columns = [values + index for index in range(self._value_tile)]
            products = self._multiply(weights, columns, stride=blocks.lanes, depth=count // blocks.per_word)
            for index, product in enumerate(products):
                target = sums + (column + feature + index) * lanes
                target.store(product.multiply_add(scale, target.load(lanes) * correction))

    def _multiply(self, tile: Pointer, scalars: list[Pointer], stride: int, depth: Value | int) -> list[Value]:
        half = self._lanes // 2
        products = self._blocks.multiply([tile, tile + half], scalars, half, (self._lanes, stride), depth)
        return [low.shuffle(range(self._lanes), high) for low, high in products]

    def _merge_part(self, tile: Value, part_sums: Pointer) -> None:
        """Merge a tile's finished part into its overall softmax and weighted values."""
        lanes = self._lanes
        width = self._kind.value_width
        part = Softmax((self._part_highest + tile).load(lanes), (self._part_totals + tile).load(lanes))
        overall = Softmax((self._highest + tile).load(lanes), (self._totals + tile).load(lanes))
        merged, merge_sums = overall.merge(part)
        (self._highest + tile).store(merged.highest)
        (self._totals + tile).store(merged.total)
        with self._emitter.loop(width) as feature:
            sums = self._sums + tile * width + feature * lanes
            sums.store(merge_sums(sums.load(lanes), (part_sums + feature * lanes).load(lanes)))

    def _store_output(self) -> None:
        """Normalize each query's weighted values, and copy them from its lane of the tile to the output."""
        emitter = self._emitter
        lanes = self._lanes
        width = self._kind.value_width
        with emitter.loop(self._n_queries) as query:
            tile = query & -lanes  # Rounds down to the tile's first query.
            out = self._operands.out.at(self._row, *self._locate(query))
            sums = self._sums + tile * width + (query - tile)
            inverse = normalizer((self._totals + query).load())
            with emitter.loop(width) as feature:
                (out + feature).store((sums + feature * lanes).load() * inverse)
