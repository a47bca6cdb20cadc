"""JIT-compiled attention for prefill (Dao et al., "FlashAttention", 2022), with the arithmetic of `attention_blocks`.

Each SIMD lane holds one query, so both matmuls multiply vectors by broadcast scalars and the softmax needs no
horizontal operation. The [L, S] score matrix is never stored, and keys that no query of a tile sees are skipped.

Keys form *blocks* of `KEY_BLOCK` positions, and block i belongs to *part* `i % n_parts`, which has an online softmax of
its own. The decode kernel divides keys in the same way, so both kernels round alike. A *task* is one call of the
kernel, for a range of the queries that share a KV head.

Operations on a `Value` or a `Pointer` emit LLVM IR. `a.at_least(b)` is max(a, b), `a.at_most(b)` is min(a, b), and
`a.like(1.0)` is a constant of a's type. `emitter.loop(end, step)` emits a loop over `range(0, end, step)`.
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
    count_vector_registers,
    softmax_weight,
    where,
)
from exo_cli.engine.inference.mlx.cpu.sdpa.quantized_blocks import create_block_emitter

MAX_TASK_QUERIES = 512
"""A task converts each block of keys and values once for all its queries."""


@cache
def compile_prefill_attention(kind: AttentionKind) -> CompiledKernel:
    """Compile the prefill kernel.

    Its pointer argument is a table of the addresses and strides of all arrays. Its integer arguments are the batch row,
    the KV head, the task's first query, the number of queries, and the number of parts into which keys are divided.
    The queries of a KV head are numbered by position, then by head.
    """

    @jit(n_pointers=1, n_integers=5)
    def kernel(emitter: Emitter) -> None:
        _PrefillEmitter(emitter, kind).emit()

    return kernel


class _PrefillEmitter:
    """Emits the prefill kernel. A *tile* is `_tile_size` queries, which form one vector with a *lane* for each query.

    `tile_start` is the index of a tile's first query. `block_start` and the `visible_*` bounds are positions in the
    sequence, whereas `first_key` and `end_key` are indices in the block.

    `_blocks` is a helper that *packs* operands: it copies them to scratch memory as 32-bit *words*, in vectors of
    `blocks.lanes` words. A word holds `per_word` elements: one float32, or two int16 that need a scale. A key or a
    query takes `key_words` words. Values are packed in strips of `strip` features. The scratch arrays hold words:

        queries       [tile, word, lane]
        outputs       [tile, feature, lane]    The weighted sums of the values of all finished parts, not normalized.
        part_outputs  [tile, feature, lane]    The same for the current part.
        keys          [key, word]              One block.
        values        [vector, word, feature]  The same block. A word holds one feature of adjacent keys.
        scores        [key, lane]              One tile against the keys from `first_key` on. The softmax weights
                                               replace the scores in place, packed as [word, lane].
        bias          [key, lane]              The additive mask of those scores.

    In an array [tile, n, lane], a tile begins at offset `tile_start * n`. Further arrays have one entry per query.
    `max_scores` and `weight_sums` are the online softmax state of `outputs`, with `part_` versions for `part_outputs`.
    """

    def __init__(self, emitter: Emitter, kind: AttentionKind) -> None:
        """Read the kernel's arguments, size the matmuls for this CPU's registers, and lay out the scratch buffer."""
        self._emitter = emitter
        self._kind = kind
        self._row, self._kv_head, self._first_query, self._n_queries, self._n_parts = emitter.integers
        self._operands = AttentionOperands(emitter, kind, self._row, self._kv_head)
        scratch = Scratch(emitter)
        blocks = create_block_emitter(emitter, kind, self._operands, scratch)
        self._blocks = blocks

        registers_per_tile = 2
        self._tile_size = registers_per_tile * vector_lanes()
        max_accumulator_registers = count_vector_registers() // 2
        self._keys_per_matmul = max_accumulator_registers // registers_per_tile
        # A range of keys must divide evenly into matmuls, and into the batches in which keys are packed.
        self._key_multiple = max(self._keys_per_matmul, blocks.lanes)
        # A matmul with the values has the same register budget, and must also stay within one packed vector.
        self._features_per_matmul = math.gcd(self._keys_per_matmul, blocks.lanes)

        self._queries = scratch.allocate(MAX_TASK_QUERIES * blocks.key_words)
        self._outputs, self._part_outputs = (scratch.allocate(MAX_TASK_QUERIES * kind.value_width) for _ in range(2))
        self._keys = scratch.allocate(KEY_BLOCK * blocks.key_words)
        self._values = scratch.allocate(KEY_BLOCK * kind.value_width // blocks.per_word)
        self._scores, self._bias = (scratch.allocate(KEY_BLOCK * self._tile_size) for _ in range(2))
        self._query_scales = scratch.allocate(MAX_TASK_QUERIES)
        self._max_scores, self._weight_sums = (scratch.allocate(MAX_TASK_QUERIES) for _ in range(2))
        self._part_max_scores, self._part_weight_sums = (scratch.allocate(MAX_TASK_QUERIES) for _ in range(2))
        self._visible_starts, self._visible_ends = (scratch.allocate(MAX_TASK_QUERIES).cast("int32") for _ in range(2))

    def emit(self) -> None:
        """Emit the attention of one task's queries over the keys that they see.

        Each part runs its own online softmax over every `n_parts`-th block, and is merged after its last block.
        """
        emitter = self._emitter
        visible_start, visible_end = self._load_queries()
        with emitter.loop(self._n_parts) as part:
            first_block_start, n_blocks = find_blocks(visible_start, visible_end, part, self._n_parts)
            with emitter.loop_between(0, n_blocks) as block:
                block_start = first_block_start + block * self._n_parts * KEY_BLOCK
                self._load_block(block_start, visible_start, visible_end)
                with emitter.loop(self._n_queries, step=self._tile_size) as tile_start:
                    # With only one block, each tile is merged before the next tile starts. All tiles can then reuse the
                    # first tile's memory, which stays in the CPU cache.
                    is_only_block = n_blocks.less_than(2)
                    part_outputs = self._part_outputs + where(is_only_block, 0, tile_start) * self._kind.value_width
                    is_first_block = block.less_than(1)
                    with emitter.when(is_first_block):
                        self._start_part(tile_start, part_outputs)
                    self._attend(tile_start, part_outputs, block_start, visible_end)
                    second_to_last_block = n_blocks - 2
                    is_last_block = second_to_last_block.less_than(block)
                    with emitter.when(is_last_block):
                        self._merge_part(tile_start, part_outputs)
        self._store_output()

    def _clip_to_block(self, start: Value, first: Value, end: Value) -> tuple[Value, Value]:
        """Convert positions `first` and `end` to indices in the block at `start`, widened to `_key_multiple`."""
        high = (end - start).at_most(KEY_BLOCK) + (self._key_multiple - 1)
        return (first - start).at_least(0) & -self._key_multiple, high & -self._key_multiple

    def _locate(self, query: Value) -> tuple[Value, Value]:
        """Return the head and position of one of the task's queries. The last one also fills the last tile."""
        index = self._first_query + query.at_most(self._n_queries - 1)
        group_size = self._kind.group_size
        return self._kv_head * group_size + index % group_size, index // group_size

    def _clear(self, outputs: Pointer) -> None:
        with self._emitter.loop(self._kind.value_width) as feature:
            (outputs + feature * self._tile_size).store(self._emitter.constant([0.0] * self._tile_size))

    def _load_queries(self) -> tuple[Value, Value]:
        """Pack the task's queries into tiles, and initialize each query's output, softmax and range of visible keys.

        Return the start and end of the range that covers the visible keys of all queries.
        """
        emitter = self._emitter
        min_start = Variable(emitter.integer(NO_KEY))  # `NO_KEY` is larger than any position.
        max_end = Variable(emitter.integer(0))
        with emitter.loop(self._n_queries, step=self._tile_size) as tile_start:
            self._clear(self._outputs + tile_start * self._kind.value_width)
            self._pack_query_tile(tile_start)
            with emitter.loop_between(tile_start, tile_start + self._tile_size) as query:
                visible_start, visible_end = self._start_query(query)
                new_start, new_end = min_start.value.at_most(visible_start), max_end.value.at_least(visible_end)
                min_start.value, max_end.value = new_start, new_end
        return min_start.value, max_end.value

    def _pack_query_tile(self, tile_start: Value) -> None:
        """Pack a tile's queries into the scratch array `queries`, and store their scales."""
        blocks = self._blocks
        queries_per_step = blocks.lanes  # `pack_queries` takes exactly this many.
        with self._emitter.loop(self._tile_size, step=queries_per_step) as first_lane:
            rows = []
            for offset in range(queries_per_step):
                head, position = self._locate(tile_start + first_lane + offset)
                rows.append(self._operands.queries.at(self._row, head, position))
            packed_tile = self._queries + tile_start * blocks.key_words
            scales = blocks.pack_queries(rows, target=packed_tile + first_lane, tile=self._tile_size)
            (self._query_scales + tile_start + first_lane).store(scales)

    def _start_query(self, query: Value) -> tuple[Value, Value]:
        """Start a query's softmax from its head's attention sink. Store and return its range of visible keys."""
        head, position = self._locate(query)
        softmax = Softmax.from_sink(self._operands.sinks.at(head).load())
        first, end = self._operands.key_range(position)
        (self._max_scores + query).store(softmax.highest)
        (self._weight_sums + query).store(softmax.total)
        (self._visible_starts + query).store(first.convert("trunc", INT))
        (self._visible_ends + query).store(end.convert("trunc", INT))
        return first, end

    def _load_block(self, block_start: Value, visible_start: Value, visible_end: Value) -> None:
        """Pack the visible keys and values of a block into scratch memory."""
        emitter = self._emitter
        blocks = self._blocks
        first_key, end_key = self._clip_to_block(block_start, visible_start, visible_end)
        blocks.select_block(block_start, visible_start, visible_end)  # Look up where the KV cache stores the block.
        # `pack_keys` calls `progress` as it reads, which spreads the prefetching of the values over its passes.
        packing_passes = 2 if blocks.is_int16 else 1  # Rounding keys to int16 can take an extra pass, to find scales.
        prefetch_values = blocks.prefetch(blocks.value_row(first_key), packing_passes)
        with emitter.loop_between(first_key, end_key, step=blocks.lanes) as key:
            blocks.pack_keys(key, self._keys + key * blocks.key_words, progress=prefetch_values)
        blocks.measure_values(first_key, end_key)  # Find the scales for rounding values to int16.
        with emitter.loop(self._kind.value_width, step=blocks.strip) as first_feature:
            target = blocks.locate_values(self._values, first_feature, key=emitter.integer(0))
            blocks.pack_values(first_key, end_key, first_feature, target)

    def _start_part(self, tile_start: Value, part_outputs: Pointer) -> None:
        (self._part_max_scores + tile_start).store(self._emitter.constant([MASKED_SCORE] * self._tile_size))
        (self._part_weight_sums + tile_start).store(self._emitter.constant([0.0] * self._tile_size))
        self._clear(part_outputs)

    def _attend(self, tile_start: Value, part_outputs: Pointer, block_start: Value, task_visible_end: Value) -> None:
        """Add the packed block to a tile's online softmax and `part_outputs`, unless the tile sees none of its keys."""
        visible_starts = (self._visible_starts + tile_start).load(self._tile_size)
        min_visible_start = visible_starts.reduce(Value.at_most).convert("sext", LONG)
        visible_ends = (self._visible_ends + tile_start).load(self._tile_size)
        max_visible_end = visible_ends.reduce(Value.at_least).convert("sext", LONG)
        first_key, end_key = self._clip_to_block(block_start, min_visible_start, max_visible_end)
        with self._emitter.when(first_key.less_than(end_key)):
            n_keys = end_key - first_key
            if self._kind.has_bias:
                self._load_bias(tile_start, block_start + first_key, n_keys, task_visible_end)
            max_scores = self._compute_scores(tile_start, block_start, first_key, n_keys)
            correction, weights_scale = self._compute_weights(tile_start, first_key, n_keys, max_scores)
            self._accumulate_values(part_outputs, first_key, n_keys, correction, weights_scale)

    def _load_bias(self, tile_start: Value, first_position: Value, n_keys: Value, visible_end: Value) -> None:
        """Copy a tile's additive mask for `n_keys` keys from `first_position` on into the scratch array `bias`."""
        with self._emitter.loop(self._tile_size) as lane:
            head, query_position = self._locate(tile_start + lane)
            mask_row = self._operands.bias.at(self._row, head, query_position)
            with self._emitter.loop(n_keys) as key:
                target = self._bias + key * self._tile_size + lane
                # `n_keys` is rounded up, so clamp the read to stay inside the mask's row.
                key_position = (first_position + key).at_most(visible_end - 1)
                target.store((mask_row + key_position).load())

    def _compute_scores(self, tile_start: Value, block_start: Value, first_key: Value, n_keys: Value) -> Value:
        """Store a tile's masked scores for `n_keys` keys, and return each query's running maximum in the current part.

        Row 0 of the scratch arrays `scores` and `bias` belongs to the block's key `first_key`.
        """
        tile_size = self._tile_size
        max_scores = Variable((self._part_max_scores + tile_start).load(tile_size))
        self._store_dot_products(tile_start, first_key, n_keys)
        visible_starts = (self._visible_starts + tile_start).load(tile_size)
        visible_ends = (self._visible_ends + tile_start).load(tile_size)
        query_scales = (self._query_scales + tile_start).load(tile_size)
        with self._emitter.loop(n_keys) as row:
            score_row = self._scores + row * tile_size
            key_scale = (self._blocks.key_scales + first_key + row).load()
            products = score_row.load(tile_size)
            unmasked = self._blocks.score(products, query_scales, key_scale, bias=self._bias + row * tile_size)
            key_position = (block_start + first_key + row).convert("trunc", INT).broadcast(tile_size)
            scores = mask_scores(unmasked, key_position, visible_starts, visible_ends)
            score_row.store(scores)
            max_scores.value = max_scores.value.at_least(scores)
        return max_scores.value

    def _store_dot_products(self, tile_start: Value, first_key: Value, n_keys: Value) -> None:
        """Fill row i of `scores` with the unscaled dot products of a tile's queries and the key `first_key + i`."""
        key_words = self._blocks.key_words

        def locate_key(key: Value, offset: int) -> Pointer:
            """Return the address of the packed key `key + offset`."""
            return self._keys + key * key_words + offset * key_words

        with self._emitter.loop(n_keys, step=self._keys_per_matmul) as row:
            keys = [locate_key(first_key + row, offset) for offset in range(self._keys_per_matmul)]
            queries = self._queries + tile_start * key_words
            products = self._multiply(queries, keys, scalar_stride=1, n_words=key_words)  # One vector for each key.
            for offset, product in enumerate(products):
                (self._scores + (row + offset) * self._tile_size).store(product)

    def _compute_weights(
        self, tile_start: Value, first_key: Value, n_keys: Value, max_scores: Value
    ) -> tuple[Value, Value]:
        """Apply one step of the online softmax to a tile's scores, replacing them with packed softmax weights.

        Return the correction by which the outputs of earlier blocks must shrink, and the scale of the packed weights.
        """
        old_max_scores = (self._part_max_scores + tile_start).load(self._tile_size)
        correction = softmax_weight(old_max_scores - max_scores)
        block_sums = self._exponentiate(first_key, n_keys, max_scores)
        (self._part_max_scores + tile_start).store(max_scores)
        sums_address = self._part_weight_sums + tile_start
        old_sums = (self._part_weight_sums + tile_start).load(self._tile_size)
        sums_address.store(old_sums.multiply_add(correction, block_sums.total.value))
        if not self._blocks.is_int16:  # float32 weights are used as they are, with a scale of 1.
            return correction, correction.like(1.0)
        # The largest stored weight must fit in int16. Their sum is limited too, so that `weights @ values` fits int32.
        scale = weight_scale(block_sums.largest.value, block_sums.scaled_total.value)
        self._pack_weights(n_keys, scale)
        return correction, scale

    def _exponentiate(self, first_key: Value, n_keys: Value, max_scores: Value) -> WeightSums:
        """Replace a tile's scores with the weights `2**(score - max_score)`, and return each query's statistics.

        The result's `total` is the sum of the weights. Values that are packed as int16 have been divided by a scale, so
        each weight is stored times that scale. `scaled_total` and `largest` are the sum and maximum of those products.
        """
        emitter = self._emitter
        blocks = self._blocks
        block_sums = WeightSums(emitter, blocks, self._tile_size)
        # To round like the decode kernel, first sum the keys that lie `blocks.lanes` apart, and then add those sums.
        with emitter.loop(blocks.lanes) as offset:
            strided_sums = WeightSums(emitter, blocks, self._tile_size)
            with emitter.loop(n_keys, step=blocks.lanes) as row:
                score_row = self._scores + (offset + row) * self._tile_size
                value_scale = (blocks.value_scales + first_key + offset + row).load()
                exponents = score_row.load(self._tile_size) - max_scores
                weights = strided_sums.add(exponents, value_scale)  # `add` computes the weights, sums and returns them.
                score_row.store(weights)
            block_sums.total.value += strided_sums.total.value
            block_sums.scaled_total.value += strided_sums.scaled_total.value
            block_sums.largest.value = block_sums.largest.value.at_least(strided_sums.largest.value)
        return block_sums

    def _pack_weights(self, count: Value, scale: Value) -> None:
        """Divide the weights of `count` keys by `scale`, round them to int16, and pack two adjacent keys per word."""
        lanes = self._tile_size
        weights = self._scores
        inverse = scale.like(1.0) / scale
        with self._emitter.loop(count // 2) as word:
            pair = (round_scaled((weights + (word * 2 + index) * lanes).load(lanes), inverse) for index in (0, 1))
            (weights + word * lanes).store(pack_pair(*pair))

    def _accumulate_values(
        self, part_outputs: Pointer, first_key: Value, n_keys: Value, correction: Value, weights_scale: Value
    ) -> None:
        """Update a tile's `part_outputs` to `part_outputs * correction + weights @ values * weights_scale`."""
        emitter = self._emitter
        blocks = self._blocks
        weights = self._scores  # `_compute_weights` has overwritten the scores with the weights.
        vector_width = blocks.lanes  # The packed values are divided into vectors of this many features.
        with (
            emitter.loop(self._kind.value_width, step=vector_width) as vector_start,
            emitter.loop(vector_width, step=self._features_per_matmul) as offset_in_vector,
        ):
            first_column = blocks.locate_values(self._values, vector_start, first_key) + offset_in_vector
            value_columns = [first_column + index for index in range(self._features_per_matmul)]
            n_words = n_keys // blocks.per_word
            products = self._multiply(weights, value_columns, scalar_stride=vector_width, n_words=n_words)
            for index, product in enumerate(products):
                feature = vector_start + offset_in_vector + index
                target = part_outputs + feature * self._tile_size
                target.store(product.multiply_add(weights_scale, target.load(self._tile_size) * correction))

    def _multiply(self, tile: Pointer, scalars: list[Pointer], scalar_stride: int, n_words: Value | int) -> list[Value]:
        """For each pointer in `scalars`, return the vector `sum(tile[word, :] * pointer[word * scalar_stride])`."""
        half = self._tile_size // 2  # A tile spans two registers, which are multiplied separately and then joined.
        products = self._blocks.multiply([tile, tile + half], scalars, half, (self._tile_size, scalar_stride), n_words)
        return [low.shuffle(range(self._tile_size), high) for low, high in products]

    def _merge_part(self, tile_start: Value, part_outputs: Pointer) -> None:
        """Merge a tile's result for the current part of the keys into the tile's overall softmax state and outputs."""
        tile_size = self._tile_size
        width = self._kind.value_width

        def load_softmax(max_scores: Pointer, weight_sums: Pointer) -> Softmax:
            return Softmax((max_scores + tile_start).load(tile_size), (weight_sums + tile_start).load(tile_size))

        part = load_softmax(self._part_max_scores, self._part_weight_sums)
        overall = load_softmax(self._max_scores, self._weight_sums)
        # `merge` also returns a function that rescales two outputs to the merged maximum and adds them.
        merged, rescale_and_add = overall.merge(part)
        (self._max_scores + tile_start).store(merged.highest)
        (self._weight_sums + tile_start).store(merged.total)
        with self._emitter.loop(width) as feature:
            tile_outputs = self._outputs + tile_start * width  # [feature, lane], like `part_outputs`
            target = tile_outputs + feature * tile_size
            target.store(rescale_and_add(target.load(tile_size), (part_outputs + feature * tile_size).load(tile_size)))

    def _store_output(self) -> None:
        """Divide each query's output by its sum of softmax weights, and copy the result to the output array."""
        tile_size = self._tile_size
        width = self._kind.value_width
        with self._emitter.loop(self._n_queries) as query:
            tile_start = query & -tile_size  # Round down to a multiple of `tile_size`, which is a power of two.
            head, position = self._locate(query)
            target = self._operands.out.at(self._row, head, position)
            tile_outputs = self._outputs + tile_start * width  # [feature, lane]
            lane = query - tile_start
            source = tile_outputs + lane
            inverse_weight_sum = normalizer((self._weight_sums + query).load())
            with self._emitter.loop(width) as feature:
                (target + feature).store((source + feature * tile_size).load() * inverse_weight_sum)
