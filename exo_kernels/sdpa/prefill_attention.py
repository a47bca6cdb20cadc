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

from exo_kernels.codegen.emitter import Emitter, Pointer, Value, Variable, jit, where
from exo_kernels.codegen.jit import INT, LONG, CompiledKernel
from exo_kernels.codegen.strided import vector_lanes
from exo_kernels.sdpa.attention_blocks import (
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
from exo_kernels.sdpa.attention_operands import (
    MASKED_SCORE,
    NO_KEY,
    AttentionKind,
    AttentionOperands,
    count_vector_registers,
    softmax_weight,
)
from exo_kernels.sdpa.quantized_blocks import create_block_emitter

MAX_TASK_QUERIES = 512  # A task converts each block of keys and values once for all its queries.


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
    """Emits the prefill kernel for the attention constants `kind`, one *tile* of `_tile_size` queries at a time.

    `tile_start` is the index of a tile's first query. `block_start` and the `visible_*` bounds are positions in the
    sequence, whereas `first_key` and `end_key` are indices in the block.

    `_packer` copies operands to scratch memory as 32-bit *words*, in vectors of `packer.lanes` words. A word holds
    `per_word` elements: one float32, or two int16 that need a scale. A key or a query takes `key_words` words. Values
    are packed `strip` features at a time. The scale of an int16 value is multiplied into the value's weight.

    The data of a tile is a matrix with a column for each query. A *row* of that matrix is loaded as one vector.

        _packed_queries  [tile, word, query]
        _outputs         [tile, feature, query]  The weighted sums of the values of all finished parts, not normalized.
        _part_outputs    [tile, feature, query]  The same for the current part.
        _packed_keys     [key, word]             One block.
        _packed_values   [feature // lanes, key // per_word, feature % lanes]  The same block.
        _scores          [key, query]            One tile against the keys from `first_key` on. The softmax weights
                                                 replace the scores in place, packed as [key // per_word, query].
        _bias            [key, query]            The additive mask of those scores.

    The other arrays have one entry per query. `_max_scores` and `_weight_sums` are the online softmax state of
    `_outputs`, and have `_part_` versions. When a maximum rises, earlier sums shrink by a factor, the *correction*.
    """

    def __init__(self, emitter: Emitter, kind: AttentionKind) -> None:
        """Read the kernel's arguments, size the matmuls for this CPU's registers, and lay out the scratch buffer."""
        self._emitter = emitter
        self._kind = kind
        self._batch_row, self._kv_head, self._first_query, self._n_queries, self._n_parts = emitter.integers
        self._operands = AttentionOperands(emitter, kind, self._batch_row, self._kv_head)
        scratch = Scratch(emitter)
        self._packer = create_block_emitter(emitter, kind, self._operands, scratch)
        self._choose_matmul_sizes()
        self._allocate_arrays(scratch)

    def _choose_matmul_sizes(self) -> None:
        """Make a tile two SIMD registers wide, and size the matmuls so that a result fills half of all registers."""
        registers_per_row, floats_per_register = 2, vector_lanes()
        self._tile_size = registers_per_row * floats_per_register
        result_registers = count_vector_registers() // 2
        self._keys_per_matmul = max_result_rows = result_registers // registers_per_row  # Each key gives one row.
        # Keys are packed `lanes` at a time, and a range of keys must divide evenly for both packing and multiplying.
        self._key_multiple = math.lcm(self._keys_per_matmul, self._packer.lanes)
        # The features of one matmul must lie within one packed vector of values, which has `lanes` features.
        self._features_per_matmul = math.gcd(max_result_rows, self._packer.lanes)

    def _allocate_arrays(self, scratch: Scratch) -> None:
        kind, packer = self._kind, self._packer
        self._packed_queries = scratch.allocate(MAX_TASK_QUERIES * packer.key_words)
        self._outputs, self._part_outputs = (scratch.allocate(MAX_TASK_QUERIES * kind.value_width) for _ in range(2))
        self._packed_keys = scratch.allocate(KEY_BLOCK * packer.key_words)
        self._packed_values = scratch.allocate(KEY_BLOCK * kind.value_width // packer.per_word)
        self._scores, self._bias = (scratch.allocate(KEY_BLOCK * self._tile_size) for _ in range(2))
        self._query_scales = scratch.allocate(MAX_TASK_QUERIES)
        self._max_scores, self._weight_sums = (scratch.allocate(MAX_TASK_QUERIES) for _ in range(2))
        self._part_max_scores, self._part_weight_sums = (scratch.allocate(MAX_TASK_QUERIES) for _ in range(2))
        self._visible_starts, self._visible_ends = (scratch.allocate(MAX_TASK_QUERIES).cast("int32") for _ in range(2))

    def emit(self) -> None:
        """Emit the attention of one task's queries over the keys that they see."""
        visible_start, visible_end = self._load_queries()
        with self._emitter.loop(self._n_parts) as part:
            self._attend_to_part(part, visible_start, visible_end)
        self._store_output()

    def _attend_to_part(self, part: Value, visible_start: Value, visible_end: Value) -> None:
        """Run an online softmax over the visible blocks of one part, and merge the result into `_outputs`."""
        emitter = self._emitter
        first_block_start, n_blocks = find_blocks(visible_start, visible_end, residue=part, modulus=self._n_parts)
        with emitter.loop_between(0, n_blocks) as block:
            block_start = first_block_start + block * self._n_parts * KEY_BLOCK  # A part is every `n_parts`-th block.
            self._load_block(block_start, visible_start, visible_end)
            with emitter.loop(self._n_queries, step=self._tile_size) as tile_start:
                part_outputs = self._locate_part_outputs(tile_start, n_blocks)
                is_first_block = block.less_than(1)
                with emitter.when(is_first_block):
                    self._start_part(tile_start, part_outputs)
                self._attend(tile_start, part_outputs, block_start, visible_end)
                is_last_block = (n_blocks - 2).less_than(block)  # block >= n_blocks - 1
                with emitter.when(is_last_block):
                    self._merge_part(tile_start, part_outputs)

    def _locate_part_outputs(self, tile_start: Value, n_blocks: Value) -> Pointer:
        """Return the address of a tile's matrix in `_part_outputs`, for a part that has `n_blocks` visible blocks."""
        # With a single block, each tile finishes before the next starts, so all tiles reuse the first (cached) matrix.
        has_single_block = n_blocks.less_than(2)
        return self._part_outputs + where(has_single_block, 0, tile_start) * self._kind.value_width

    def _locate_tile_outputs(self, tile_start: Value) -> Pointer:
        return self._outputs + tile_start * self._kind.value_width

    def _locate_row(self, matrix: Pointer, row: Value) -> Pointer:
        return matrix + row * self._tile_size

    def _clip_to_block(self, start: Value, first: Value, end: Value) -> tuple[Value, Value]:
        """Convert positions `first` and `end` to indices in the block at `start`, widened to `_key_multiple`."""
        high = (end - start).at_most(KEY_BLOCK) + (self._key_multiple - 1)
        return (first - start).at_least(0) & -self._key_multiple, high & -self._key_multiple

    def _head_and_position(self, query: Value) -> tuple[Value, Value]:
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
            self._clear(self._locate_tile_outputs(tile_start))
            self._pack_query_tile(tile_start)
            with emitter.loop_between(tile_start, tile_start + self._tile_size) as query:
                visible_start, visible_end = self._start_query(query)
                new_start, new_end = min_start.value.at_most(visible_start), max_end.value.at_least(visible_end)
                min_start.value, max_end.value = new_start, new_end
        return min_start.value, max_end.value

    def _pack_query_tile(self, tile_start: Value) -> None:
        """Pack a tile's queries into the columns of its matrix in `_packed_queries`, and store their scales."""
        queries_per_step = self._packer.lanes  # `pack_queries` takes exactly this many.
        with self._emitter.loop(self._tile_size, step=queries_per_step) as first_column:
            sources = []
            for offset in range(queries_per_step):
                head, position = self._head_and_position(tile_start + first_column + offset)
                sources.append(self._operands.queries.at(self._batch_row, head, position))
            matrix = self._packed_queries + tile_start * self._packer.key_words  # Skip the earlier tiles.
            scales = self._packer.pack_queries(sources, target=matrix + first_column, tile=self._tile_size)
            (self._query_scales + tile_start + first_column).store(scales)

    def _start_query(self, query: Value) -> tuple[Value, Value]:
        """Start a query's softmax from its head's attention sink. Store and return its range of visible keys."""
        head, position = self._head_and_position(query)
        softmax = Softmax.from_sink(self._operands.sinks.at(head).load())
        first, end = self._operands.key_range(position)
        (self._max_scores + query).store(softmax.highest)
        (self._weight_sums + query).store(softmax.total)
        (self._visible_starts + query).store(first.convert("trunc", INT))
        (self._visible_ends + query).store(end.convert("trunc", INT))
        return first, end

    def _load_block(self, block_start: Value, visible_start: Value, visible_end: Value) -> None:
        """Pack the visible keys and values of a block into scratch memory."""
        emitter, packer = self._emitter, self._packer
        first_key, end_key = self._clip_to_block(block_start, visible_start, visible_end)
        packer.select_block(block_start, visible_start, visible_end)  # Look up where the KV cache stores the block.
        passes_over_keys = 2 if packer.is_int16 else 1  # Rounding keys to int16 can take an extra pass, to find scales.
        # `prefetch` returns a callback. Each time `pack_keys` reads some keys, the callback prefetches some values.
        prefetch_values = packer.prefetch(packer.value_row(first_key), passes=passes_over_keys)
        with emitter.loop_between(first_key, end_key, step=packer.lanes) as key:
            packer.pack_keys(key, target=self._packed_keys + key * packer.key_words, progress=prefetch_values)
        packer.measure_values(first_key, end_key)  # Find the scales for rounding values to int16.
        with emitter.loop(self._kind.value_width, step=packer.strip) as first_feature:
            target = packer.locate_values(self._packed_values, first_feature, key=emitter.integer(0))
            packer.pack_values(first_key, end_key, first_feature, target)

    def _start_part(self, tile_start: Value, part_outputs: Pointer) -> None:
        (self._part_max_scores + tile_start).store(self._emitter.constant([MASKED_SCORE] * self._tile_size))
        (self._part_weight_sums + tile_start).store(self._emitter.constant([0.0] * self._tile_size))
        self._clear(part_outputs)

    def _attend(self, tile_start: Value, part_outputs: Pointer, block_start: Value, task_visible_end: Value) -> None:
        """Add the packed block to a tile's online softmax and `part_outputs`, unless the tile sees none of its keys."""
        tile_visible_start, tile_visible_end = self._find_visible_range(tile_start)
        first_key, end_key = self._clip_to_block(block_start, tile_visible_start, tile_visible_end)
        with self._emitter.when(first_key.less_than(end_key)):
            n_keys = end_key - first_key
            if self._kind.has_bias:  # The bias can be read up to the last position that any tile of the task sees.
                self._load_bias(tile_start, block_start + first_key, n_keys, visible_end=task_visible_end)
            max_scores = self._compute_scores(tile_start, block_start, first_key, n_keys)
            correction, weights_scale = self._compute_weights(tile_start, first_key, n_keys, max_scores)
            self._accumulate_values(part_outputs, first_key, n_keys, correction, weights_scale)

    def _find_visible_range(self, tile_start: Value) -> tuple[Value, Value]:
        """Return the start and end of the range of positions that covers the visible keys of all queries of a tile."""
        minimum, maximum = Value.at_most, Value.at_least
        start = (self._visible_starts + tile_start).load(self._tile_size).reduce(minimum).convert("sext", LONG)
        end = (self._visible_ends + tile_start).load(self._tile_size).reduce(maximum).convert("sext", LONG)
        return start, end

    def _load_bias(self, tile_start: Value, first_position: Value, n_keys: Value, visible_end: Value) -> None:
        """Copy a tile's additive mask for `n_keys` keys from `first_position` on into the scratch array `_bias`."""
        with self._emitter.loop(self._tile_size) as lane:
            head, query_position = self._head_and_position(tile_start + lane)
            mask_row = self._operands.bias.at(self._batch_row, head, query_position)
            with self._emitter.loop(n_keys) as key:
                target = self._bias + key * self._tile_size + lane
                # `n_keys` is rounded up, so clamp the read to stay inside the mask's row.
                key_position = (first_position + key).at_most(visible_end - 1)
                target.store((mask_row + key_position).load())

    def _compute_scores(self, tile_start: Value, block_start: Value, first_key: Value, n_keys: Value) -> Value:
        """Store a tile's masked scores for `n_keys` keys, and return each query's running maximum in the current part.

        Row 0 of the scratch arrays `_scores` and `_bias` belongs to the block's key `first_key`.
        """
        tile_size = self._tile_size
        max_scores = Variable((self._part_max_scores + tile_start).load(tile_size))
        self._store_dot_products(tile_start, first_key, n_keys)
        visible_starts = (self._visible_starts + tile_start).load(tile_size)
        visible_ends = (self._visible_ends + tile_start).load(tile_size)
        query_scales = (self._query_scales + tile_start).load(tile_size)
        with self._emitter.loop(n_keys) as row:
            score_row = self._scores + row * tile_size
            key_scale = (self._packer.key_scales + first_key + row).load()
            products = score_row.load(tile_size)
            unmasked = self._packer.score(products, query_scales, key_scale, bias=self._bias + row * tile_size)
            key_position = (block_start + first_key + row).convert("trunc", INT).broadcast(tile_size)
            scores = mask_scores(unmasked, key_position, visible_starts, visible_ends)
            score_row.store(scores)
            max_scores.value = max_scores.value.at_least(scores)
        return max_scores.value

    def _store_dot_products(self, tile_start: Value, first_key: Value, n_keys: Value) -> None:
        """Fill row i of `_scores` with the unscaled dot products of a tile's queries and the key `first_key + i`."""
        key_words = self._packer.key_words
        with self._emitter.loop(n_keys, step=self._keys_per_matmul) as first_row:
            key_offsets = [index * key_words for index in range(self._keys_per_matmul)]  # From the matmul's first key.
            keys = [self._packed_keys + (first_key + first_row) * key_words + offset for offset in key_offsets]
            queries = self._packed_queries + tile_start * key_words  # Skip the earlier tiles.
            products = self._multiply(queries, keys, scalar_stride=1, n_words=key_words)  # A key's words are adjacent.
            for index, product in enumerate(products):
                self._locate_row(self._scores, first_row + index).store(product)

    def _compute_weights(
        self, tile_start: Value, first_key: Value, n_keys: Value, max_scores: Value
    ) -> tuple[Value, Value]:
        """Apply one step of the online softmax to a tile's scores, replacing them with packed softmax weights.

        `max_scores` covers this block and the part's earlier blocks. Return the correction and the weights' scale.
        """
        old_max_scores = (self._part_max_scores + tile_start).load(self._tile_size)
        correction = softmax_weight(old_max_scores - max_scores)
        block_sums = self._exponentiate(first_key, n_keys, max_scores)
        (self._part_max_scores + tile_start).store(max_scores)
        (self._part_weight_sums + tile_start).store(  # sums = sums * correction + this block's sums
            (self._part_weight_sums + tile_start).load(self._tile_size).multiply_add(correction, block_sums.total.value)
        )
        if not self._packer.is_int16:  # float32 weights are used as they are, with a scale of 1.
            return correction, correction.like(1.0)
        # The largest stored weight must fit in int16. Their sum is limited too, so that `weights @ values` fits int32.
        largest_stored_weight, sum_of_stored_weights = block_sums.largest.value, block_sums.scaled_total.value
        scale = weight_scale(largest_stored_weight, sum_of_stored_weights)
        self._pack_weights(n_keys, scale)
        return correction, scale

    def _exponentiate(self, first_key: Value, n_keys: Value, max_scores: Value) -> WeightSums:
        """Replace a tile's scores with the weights `2**(score - max_score)`, and return each query's statistics.

        The result's `total` is the sum of the weights. With int16 values, each weight is then multiplied by the scale
        of its value before it is stored. `scaled_total` and `largest` are the sum and maximum of the stored weights.
        """
        emitter = self._emitter
        block_sums = WeightSums(emitter, self._packer, self._tile_size)
        # Add the weights in the same order as the decode kernel, so that both kernels round alike.
        n_subtotals = self._packer.lanes  # With 8 subtotals, the first has keys 0, 8, 16 and the second keys 1, 9, 17.
        with emitter.loop(n_subtotals) as subtotal_index:
            subtotal = WeightSums(emitter, self._packer, self._tile_size)
            with emitter.loop(n_keys, step=n_subtotals) as key_offset:
                score_row = self._locate_row(self._scores, subtotal_index + key_offset)
                value_scale = (self._packer.value_scales + first_key + subtotal_index + key_offset).load()
                exponents = score_row.load(self._tile_size) - max_scores
                # `add` computes `2**exponents`, adds these weights to the subtotal, and returns the weights to store.
                score_row.store(subtotal.add(exponents, value_scale))
            block_sums.total.value += subtotal.total.value
            block_sums.scaled_total.value += subtotal.scaled_total.value
            block_sums.largest.value = block_sums.largest.value.at_least(subtotal.largest.value)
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
        emitter, packer = self._emitter, self._packer
        weights = self._scores  # `_compute_weights` has overwritten the scores with the weights.
        vector_width = packer.lanes  # The packed values are divided into vectors of this many features.
        with (
            emitter.loop(self._kind.value_width, step=vector_width) as vector_start,
            emitter.loop(vector_width, step=self._features_per_matmul) as offset_in_vector,
        ):
            first_pointer = packer.locate_values(self._packed_values, vector_start, first_key) + offset_in_vector
            feature_pointers = [first_pointer + index for index in range(self._features_per_matmul)]
            n_words = n_keys // packer.per_word
            # In the packed values, one step along the key axis is `vector_width` words.
            products = self._multiply(weights, feature_pointers, scalar_stride=vector_width, n_words=n_words)
            for index, product in enumerate(products):
                feature = vector_start + offset_in_vector + index
                output_row = self._locate_row(part_outputs, feature)
                output_row.store(product.multiply_add(weights_scale, output_row.load(self._tile_size) * correction))

    def _multiply(self, tile: Pointer, scalars: list[Pointer], scalar_stride: int, n_words: Value | int) -> list[Value]:
        """For each pointer in `scalars`, return the vector `sum(tile[word, :] * pointer[word * scalar_stride])`."""
        half = self._tile_size // 2  # A tile spans two registers, which are multiplied separately and then joined.
        products = self._packer.multiply([tile, tile + half], scalars, half, (self._tile_size, scalar_stride), n_words)
        return [low.shuffle(range(self._tile_size), high) for low, high in products]

    def _merge_part(self, tile_start: Value, part_outputs: Pointer) -> None:
        """Merge a tile's result for the current part of the keys into the tile's overall softmax state and outputs."""
        tile_size = self._tile_size

        def load_softmax(max_scores: Pointer, weight_sums: Pointer) -> Softmax:
            return Softmax((max_scores + tile_start).load(tile_size), (weight_sums + tile_start).load(tile_size))

        part = load_softmax(self._part_max_scores, self._part_weight_sums)
        overall = load_softmax(self._max_scores, self._weight_sums)
        # `merge` also returns a function that rescales two outputs to the merged maximum and adds them.
        (merged_max_scores, merged_weight_sums), rescale_and_add = overall.merge(part)
        (self._max_scores + tile_start).store(merged_max_scores)
        (self._weight_sums + tile_start).store(merged_weight_sums)
        with self._emitter.loop(self._kind.value_width) as feature:
            output_row = self._locate_row(self._locate_tile_outputs(tile_start), feature)
            overall_output = output_row.load(tile_size)
            part_output = self._locate_row(part_outputs, feature).load(tile_size)
            output_row.store(rescale_and_add(overall_output, part_output))

    def _store_output(self) -> None:
        """Divide each query's output by its sum of softmax weights, and copy the result to the output array."""
        with self._emitter.loop(self._n_queries) as query:
            tile_start = query & -self._tile_size  # Round down to a multiple of the tile size, which is a power of two.
            head, position = self._head_and_position(query)
            target = self._operands.out.at(self._batch_row, head, position)
            query_column = self._locate_tile_outputs(tile_start) + (query - tile_start)
            inverse_weight_sum = normalizer((self._weight_sums + query).load())  # 1 / sum, guarded against a sum of 0
            with self._emitter.loop(self._kind.value_width) as feature:
                (target + feature).store(self._locate_row(query_column, feature).load() * inverse_weight_sum)
