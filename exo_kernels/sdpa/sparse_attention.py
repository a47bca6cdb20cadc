"""DeepSeek Sparse Attention (DeepSeek V3.2, GLM-5): an indexer selects the K cached positions that a query attends to.

A query's score for a key is `sum over heads of weight * relu(query . key)`. Equal scores go to the earlier position.
A query's selected keys (each a latent and a RoPE key) are *gathered* from the cache into a contiguous buffer. The query
then attends to its gathered keys as if it decoded alone. To limit scratch memory, the B * L queries are processed in
*chunks*. A query's *bounds* locate its keys in a cache: (first key, end of the keys, capacity, start of the sequence).
Shapes: B = batch size, L = new positions, H = heads, D = features, K = `top_k`.

A *task* is one call of a kernel, and a `Step` is a set of tasks that run in parallel. `build_tasks` makes a step from
the kernel's arguments: an array has one value per task, and an integer is shared by all tasks. `index_grid(a, b)`
returns two flat arrays that list every pair of an item of a and an item of b. A kernel's only pointer argument is a
*table* with the address and strides of its arrays, and `StridedArray(emitter, i)` is the i-th array.
In a kernel, `a.at_least(b)` is the maximum and `a.at_most(b)` the minimum.
"""

import math
import operator
from collections.abc import Sequence
from functools import cache
from typing import Any

import mlx.core as mx
import numpy as np

from exo_kernels.codegen.emitter import Emitter, Pointer, Value, Variable, jit, where
from exo_kernels.codegen.jit import (
    INT,
    LONG,
    Array,
    CompiledKernel,
    buffer_address,
)
from exo_kernels.codegen.strided import StridedArray, describe_arrays, index_grid, vector_lanes
from exo_kernels.runtime.operation import ArraySpec, Step, apply, capture
from exo_kernels.runtime.thread_pool import build_tasks, pool
from exo_kernels.sdpa.attention import AttentionOperation, KeyRanges
from exo_kernels.sdpa.attention_operands import AttentionKind
from exo_kernels.sdpa.cache_buffers import Reserve
from exo_kernels.sdpa.cached_attention import CachedAttention

_SELECTION_CHUNK_SIZE, _ATTENTION_CHUNK_SIZE = 32, 4
_TILE_KEYS, _KEYS_PER_GATHER_TASK, _TASKS_PER_THREAD = 4, 128, 4
_MAX_LANES, _MIN_INT32 = 16, -(1 << 31)
_QUERIES, _HEAD_WEIGHTS, _SELECTED_OUT, _BOUNDS, _SCORES, _INDEXER_KEYS = 0, 1, 2, 4, 5, 6
"""Rows of `_Selection.table`, through which its kernels find their arrays. Bounds are each query's range of keys."""
_SELECTED_IN, _GATHERED_KEYS, _GATHERED_BOUNDS, _LATENTS, _ROPE_KEYS = 1, 5, 6, 8, 11
"""Rows of `_SparseAttention.table`, which has its `_BOUNDS` in the same row."""
_N_BOUNDS = 4
_ONLY_KV_HEAD = 0  # The caches and the gathered keys all have a single KV head.
_UNUSED_OUTPUT: ArraySpec = ((1,), mx.int32)


def select_keys(
    queries: mx.array, keys: mx.array, head_weights: mx.array, cache: Any, *, reserve: Reserve, top_k: int
) -> mx.array:
    """Append keys [B, 1, L, D] to an indexer's cache, and return the K best positions for each query, [B, L, K].

    The queries are [B, H, L, D], and the head weights [B, L, H].
    """
    batch_size, _, length, width = queries.shape
    values = keys  # mlx-lm's cache needs values, although the indexer never reads them.
    # The queries become [B, L, D, H]. The head weights are left unscaled, which does not change the order of scores.
    inputs = [queries.transpose(0, 2, 3, 1), keys, values, head_weights]
    selection = _Selection(_describe_indexer_cache(width), reserve)
    return selection.run(inputs, cache, out_spec=((batch_size, length, top_k), mx.int32))


def _describe_indexer_cache(width: int) -> AttentionKind:
    return AttentionKind(group_size=1, key_width=width, rope_width=0, value_width=width, kv_dtype="float16", scale=1.0)


def attend_to_selected(
    queries: mx.array,
    latents: mx.array,
    rope_keys: mx.array,
    selected: mx.array,
    caches: Any,
    *,
    reserve: Reserve,
    scale: float,
) -> mx.array:
    """Append latents and RoPE keys [B, 1, L, *] to a layer's cache, and attend to the `selected` positions [B, L, K].

    `caches` holds the latent cache, then the indexer's. The queries are [B, H, L, D], and the result has their layout.
    """
    is_capturing_graph = capture.record is not None
    if is_capturing_graph:  # The graph must advance the indexer's cache even if this layer has no indexer of its own.
        _capture_dummy_keys(indexer_cache=caches[1], reserve=reserve)
    batch_size, n_heads, length, _ = queries.shape
    width = latents.shape[3]  # The latents serve as both keys and values.
    kind = AttentionKind(
        n_heads, key_width=width, rope_width=rope_keys.shape[3], value_width=width, kv_dtype="float16", scale=scale
    )
    out_spec = (batch_size, length, n_heads, width), mx.float32
    scratch_specs = _describe_attention_scratch(kind, n_queries=batch_size * length, top_k=selected.shape[2])
    inputs = [queries.swapaxes(1, 2), latents, rope_keys, selected]
    out = _SparseAttention(kind, reserve).run(inputs, cache=caches[0], out_spec=out_spec, scratch_specs=scratch_specs)
    return out.swapaxes(1, 2)


def _describe_attention_scratch(kind: AttentionKind, n_queries: int, top_k: int) -> list[ArraySpec]:
    """Return the shapes and types of the scratch buffers of `_SparseAttention`, which hold one chunk of queries."""
    chunk_size = min(_ATTENTION_CHUNK_SIZE, n_queries)
    n_heads = kind.group_size  # All heads share one KV head.
    n_kv_heads = 1
    length = 1  # Each query attends as a separate sequence of one position.
    dummy_queries = mx.zeros((chunk_size, n_heads, length, 1))  # Only the sizes of the first three axes matter.
    _out_spec, partial_results_spec = _GatheredAttention(kind, top_k).output_specs(dummy_queries)
    gathered_keys_spec = (chunk_size, n_kv_heads, top_k, kind.query_width), mx.float16
    gathered_bounds_spec = (chunk_size, length, _N_BOUNDS), mx.int32
    return [partial_results_spec, gathered_keys_spec, gathered_bounds_spec]


def _capture_dummy_keys(indexer_cache: Any, reserve: Reserve) -> None:
    """Make the graph being captured advance a layer's indexer cache, even if the layer has no indexer.

    A layer without an indexer reuses an earlier layer's selection. The layer still passes dummy keys and values of
    width 1 to its indexer cache, so that this cache stays as long as its latent cache.
    """
    graph_already_advances_cache = indexer_cache.is_bound
    if graph_already_advances_cache:  # The layer has an indexer.
        return
    # During a capture, `update_and_fetch` stores nothing. It only keeps the dummy keys and values in `fetched`.
    keys, values = (array.new for array in indexer_cache.fetched)
    unused_queries = keys  # The operation below requires queries and an output, but only appends to the cache.
    operation = _CacheReader(_describe_indexer_cache(width=1), reserve)
    operation.run([unused_queries, keys, values], indexer_cache, out_spec=_UNUSED_OUTPUT)


class _CacheReader(CachedAttention):
    """Appends keys and values to a KV cache. Subclasses then read the cache, in the steps of their `plan_attention`.

    The inputs are the queries, the new keys and values [B, 1, L, *], and optionally one more array, which
    `plan_attention` gets after the queries. `bind` puts the cache's keys in the fourth row from the end of `table`, and
    its values in the last. `CachedAttention` expects three outputs first: the result, scratch, and each query's bounds.
    """

    accepts_strides = False

    def __init__(self, kind: AttentionKind, reserve: Reserve) -> None:
        super().__init__(kind, 1, reserve)

    def describe(self) -> str:
        return type(self).__name__.lstrip("_")

    def run(
        self, inputs: Sequence[mx.array], cache: Any, out_spec: ArraySpec, scratch_specs: Sequence[ArraySpec] = ()
    ) -> mx.array:
        """Plan and run this operation on a KV cache, and return its result, whose shape and type are `out_spec`."""
        _queries, new_keys, *_ = inputs
        batch_size, _n_kv_heads, length, _width = new_keys.shape
        arrays = [array if array.dtype == mx.int32 else array.astype(mx.float32) for array in inputs]
        first_scratch_spec, *other_scratch_specs = scratch_specs or [_UNUSED_OUTPUT]  # One scratch array is required.
        bounds_spec = (batch_size, length, _N_BOUNDS), mx.int32
        output_specs = [out_spec, first_scratch_spec, bounds_spec, *other_scratch_specs]
        outputs = apply(operation=self, inputs=arrays, outputs=output_specs, cache=cache)
        return outputs[0]  # The other outputs are scratch.

    def plan_attention(
        self, queries: Array, extra: Array | None, outputs: Sequence[Array], visible: KeyRanges, *kv: Array | None
    ) -> list[Step]:
        self._build_table(queries, extra, outputs, *kv)
        return []

    def _build_table(self, queries: Array, extra: Array | None, outputs: Sequence[Array], *kv: Array | None) -> None:
        self.table = describe_arrays(queries, extra, *outputs, None, *kv)


class _Selection(_CacheReader):
    """Takes queries [B, L, D, H], keys, values and head weights [B, L, H].

    It returns up to K positions per query, [B, L, K], in ascending order and counted from the query's first key.
    """

    def plan_attention(
        self, queries: Array, weights: Array | None, outputs: Sequence[Array], visible: KeyRanges, *kv: Array | None
    ) -> list[Step]:
        """Plan the selection, which takes the place of attention: score each chunk's keys, and then pick the top K."""
        self._build_table(queries, weights, outputs, *kv)  # `kv` stands for the cache's key and value arrays.
        batch_size, length, _, _ = queries.shape
        top_k = outputs[0].shape[2]
        n_queries = batch_size * length
        steps: list[Step] = []
        for first_query in range(0, n_queries, _SELECTION_CHUNK_SIZE):
            chunk = range(first_query, min(first_query + _SELECTION_CHUNK_SIZE, n_queries))
            steps += [self._plan_scores(queries, chunk, top_k), self._plan_top_k(chunk, length, top_k)]
        return steps

    def _plan_scores(self, queries: Array, chunk: range, top_k: int) -> Step:
        """Plan the tasks that score the keys of a chunk's queries. They skip any query with `top_k` keys or fewer."""
        _, length, n_features, n_heads = queries.shape
        n_splits = math.ceil(_TASKS_PER_THREAD * pool.thread_count / len(chunk))  # Tasks that share a query's keys.
        # These four arrays have one value per task. `chunk` numbers each query as `sequence * length + position`.
        indices_in_chunk, splits = index_grid(range(len(chunk)), range(n_splits))
        sequences, positions = divmod(chunk.start + indices_in_chunk, length)
        kernel = _compile_scores(n_features, n_heads)
        table_address = buffer_address(self.table)
        return build_tasks(kernel, table_address, sequences, positions, indices_in_chunk, top_k, splits, n_splits)

    def _plan_top_k(self, chunk: range, length: int, top_k: int) -> Step:
        """Plan a task for each query of a chunk, which picks its top K keys. `chunk` indexes the B * L queries."""
        indices_in_chunk = np.arange(len(chunk))
        sequences, positions = divmod(chunk.start + indices_in_chunk, length)
        return build_tasks(_compile_top_k(), buffer_address(self.table), sequences, positions, indices_in_chunk, top_k)

    def bind(self, cache: Any, n_fillers: int = 0) -> None:
        super().bind(cache, n_fillers)
        capacity = 1 << (cache.buffers.capacity - 1).bit_length()  # Rounded up to a power of two.
        _, scores_row = _allocate_scores(capacity)
        self.table[_SCORES] = scores_row


@cache
def _allocate_scores(capacity: int) -> tuple[Array, Array]:
    """Return the scores that all layers share, and their row of a table. Only the pages in use take memory."""
    scores = np.empty((_SELECTION_CHUNK_SIZE, capacity + _MAX_LANES), np.int32)
    return scores, describe_arrays(scores)[0]


def _load_key_range(bounds: StridedArray, row: Value, position: Value) -> tuple[Value, Value]:
    """Return the index of a query's first key in the cache, and the number of its keys."""
    first, end = ((bounds.at(row, position) + field).load().convert("sext", LONG) for field in (0, 1))
    return first, (end - first).at_least(0)


@cache
def _compile_scores(n_features: int, n_heads: int) -> CompiledKernel:
    """Compile a kernel that scores one of `n_splits` equal ranges of a query's keys.

    The scores buffer has a row for each query of a chunk. A query with K keys or fewer selects them all, so the kernel
    computes no scores for that query.
    """
    lanes = vector_lanes(n_features)

    @jit(n_pointers=1, n_integers=6)
    def kernel(emitter: Emitter) -> None:
        sequence, position, index_in_chunk, top_k, split, n_splits = emitter.integers
        query = StridedArray(emitter, _QUERIES).at(sequence, position)
        weights = StridedArray(emitter, _HEAD_WEIGHTS).at(sequence, position)
        scores = StridedArray(emitter, _SCORES, "int32").at(index_in_chunk)
        keys = StridedArray(emitter, _INDEXER_KEYS, "float16")
        first_key, n_keys = _load_key_range(StridedArray(emitter, _BOUNDS, "int32"), sequence, position)
        start = n_keys * split // n_splits
        end = n_keys * (split + 1) // n_splits
        with emitter.when(top_k.less_than(n_keys)), emitter.loop_between(start, end, step=_TILE_KEYS) as tile_start:
            # Score `_TILE_KEYS` keys at once. If fewer keys remain, repeat the last key.
            indices = [(tile_start + offset).at_most(end - 1) for offset in range(_TILE_KEYS)]
            float32_keys = [emitter.scratch + offset * n_features for offset in range(_TILE_KEYS)]
            with emitter.loop(n_features, step=lanes) as feature:  # Convert the keys to float32, in scratch memory.
                for index, float32_key in zip(indices, float32_keys, strict=True):
                    target = float32_key + feature
                    source = keys.at(sequence, _ONLY_KV_HEAD, first_key + index) + feature
                    target.store(source.load(lanes))
            lane_sums_by_key = _emit_head_sums(emitter, query, weights, float32_keys, n_features, n_heads)
            for index, lane_sums in zip(indices, lane_sums_by_key, strict=True):
                # Store an int32 that sorts like the float score: the same bits, with the magnitude flipped if negative.
                bits = lane_sums.value.reduce(operator.add).view(INT, lanes=0)  # 0 lanes means a scalar.
                (scores + index).store(where(bits.less_than(0), if_true=bits ^ 0x7FFFFFFF, if_false=bits))

    return kernel


def _emit_head_sums(
    emitter: Emitter, query: Pointer, weights: Pointer, keys: Sequence[Pointer], n_features: int, n_heads: int
) -> list[Variable]:
    """Emit each key's score, the sum over heads of `weight * relu(query . key)`, as a vector of partial sums."""
    lanes = vector_lanes(n_heads)  # A group of heads fills one SIMD vector, with one head in each lane.
    heads_per_iteration = 2 * lanes if n_heads % (2 * lanes) == 0 else lanes  # Take two groups at once if possible.
    totals = [emitter.accumulator(lanes) for _ in keys]
    with emitter.loop(n_heads, step=heads_per_iteration) as first_head:
        group_starts = [first_head + offset for offset in range(0, heads_per_iteration, lanes)]
        dots_by_key = _emit_dot_products(emitter, query, keys, group_starts, n_features, n_heads)  # [key][group]
        for total, dots_by_group in zip(totals, dots_by_key, strict=True):
            for group_start, dot in zip(group_starts, dots_by_group, strict=True):
                relu = dot.value.at_least(0.0)
                group_weights = (weights + group_start).load(lanes)
                total.value = relu.multiply_add(group_weights, total.value)  # total += relu * group_weights
    return totals


def _emit_dot_products(
    emitter: Emitter, query: Pointer, keys: Sequence[Pointer], group_starts: list[Value], n_features: int, n_heads: int
) -> list[list[Variable]]:
    """Emit `query . key` for each key and group of heads. Return vectors as [key][group], with one head in each lane.

    The query is [n_features, n_heads]. `group_starts` has the first head of each group.
    """
    lanes = vector_lanes(n_heads)
    dots_by_key = [[emitter.accumulator(lanes) for _ in group_starts] for _ in keys]
    with emitter.loop(n_features) as feature:  # dot += query[feature, heads of the group] * key[feature]
        query_vectors = [(query + feature * n_heads + start).load(lanes) for start in group_starts]
        for key, dots in zip(keys, dots_by_key, strict=True):
            for query_vector, dot in zip(query_vectors, dots, strict=True):
                dot.value = query_vector.multiply_add((key + feature).load(), dot.value)
    return dots_by_key


@cache
def _compile_top_k() -> CompiledKernel:
    """Compile a kernel that stores the positions of a query's K highest scores, or all positions if there are fewer.

    The scores buffer has a row for each query of a chunk. The scores are int32 values that sort like the float scores.
    """

    @jit(n_pointers=1, n_integers=4)
    def kernel(emitter: Emitter) -> None:
        sequence, position, index_in_chunk, top_k = emitter.integers
        selected = StridedArray(emitter, _SELECTED_OUT, "int32").at(sequence, position)
        scores = StridedArray(emitter, _SCORES, "int32").at(index_in_chunk)
        _, n_keys = _load_key_range(StridedArray(emitter, _BOUNDS, "int32"), sequence, position)
        has_at_most_k_keys = n_keys.less_than(top_k + 1)
        with emitter.when(has_at_most_k_keys), emitter.loop_between(0, n_keys) as index:
            (selected + index).store(index.convert("trunc", INT))
        with emitter.when(top_k.less_than(n_keys)):
            # The search reads whole SIMD vectors, so pad the scores with the lowest value.
            (scores + n_keys).store(emitter.constant([_MIN_INT32] * _MAX_LANES, INT))
            threshold = _find_kth_highest(emitter, scores, n_keys, top_k)
            _store_top_positions(emitter, scores, n_keys, top_k, threshold, out=selected)

    return kernel


def _count_above(emitter: Emitter, scores: Pointer, n_scores: Value, threshold: Value) -> Value:
    """Count the int32 scores that exceed `threshold`. The scores must be padded to whole vectors with `_MIN_INT32`."""
    lane_counts = Variable(emitter.constant([0] * _MAX_LANES, INT))
    with emitter.loop(n_scores, step=_MAX_LANES) as index:
        counts = lane_counts.value
        is_above = threshold.broadcast(_MAX_LANES).less_than((scores + index).load(_MAX_LANES))
        lane_counts.value = counts + is_above.convert("zext", INT)
    return lane_counts.value.reduce(operator.add).convert("zext", LONG)


def _find_kth_highest(emitter: Emitter, scores: Pointer, n_scores: Value, top_k: Value) -> Variable:
    """Find the K-th highest int32 score by binary search.

    A threshold starts at the lowest int32, and tries to rise by steps of 2**31, 2**30, ..., 1. It takes a step if at
    least K scores are still at or above the new threshold.
    """
    threshold = Variable(Value(emitter.builder, INT(_MIN_INT32)))
    step = Variable(Value(emitter.builder, INT(_MIN_INT32)))  # Read as unsigned, these bits are 2**31.
    with emitter.loop(32):
        candidate = threshold.value + step.value  # int32 addition wraps around, so the first candidate is 0.
        just_below_candidate = candidate - 1
        n_at_or_above = _count_above(emitter, scores, n_scores, threshold=just_below_candidate)
        is_too_high = n_at_or_above.less_than(top_k)
        threshold.value = where(is_too_high, if_true=threshold.value, if_false=candidate)
        step.value >>= 1  # A `Value` shifts as an unsigned integer.
    return threshold


def _store_top_positions(
    emitter: Emitter, scores: Pointer, n_scores: Value, top_k: Value, threshold: Variable, out: Pointer
) -> None:
    """Store K positions in ascending order: those that score above `threshold`, and the earliest that tie with it."""
    n_ties_left = Variable(top_k - _count_above(emitter, scores, n_scores, threshold.value))
    n_stored = Variable(emitter.integer(0))
    with emitter.loop(n_scores) as position:
        score = (scores + position).load()
        is_above = threshold.value.less_than(score)
        is_below = score.less_than(threshold.value)
        is_tie = (is_below | is_above) ^ 1  # `^ 1` is a logical not.
        has_room_for_tie = emitter.integer(0).less_than(n_ties_left.value)
        with emitter.when(is_above | (is_tie & has_room_for_tie)):
            (out + n_stored.value).store(position.convert("trunc", INT))
            n_stored.value += 1
            n_ties_left.value -= is_tie.convert("zext", LONG)


class _GatheredAttention(AttentionOperation):
    """Attention to a query's K gathered keys. Its key splits are capped, since empty ones only take scratch space."""

    def __init__(self, kind: AttentionKind, top_k: int) -> None:
        super().__init__(kind, 1)
        self._n_parts = min(self._n_parts, 1 << ((top_k - 1) // _KEYS_PER_GATHER_TASK).bit_length())


class _SparseAttention(_CacheReader):
    """Attention to selected positions. It takes queries [B, L, H, D], latents, RoPE keys and the selection [B, L, K].

    Its outputs are the result, scratch for the decode kernel's partial results, each query's bounds in the cache, the
    gathered keys of one chunk of queries [chunk size, 1, K, D], and the bounds of those keys.
    """

    def plan_attention(
        self, queries: Array, selected: Array | None, outputs: Sequence[Array], visible: KeyRanges, *kv: Array | None
    ) -> list[Step]:
        """For each chunk of queries, plan a step that gathers the selected keys, and then the attention to them."""
        self._build_table(queries, selected, outputs, *kv)  # The gather kernel finds these arrays in the table.
        out, partial_results, _cache_bounds, gathered_keys, gathered_bounds = outputs
        kind = self.kind
        # Each of the B * L queries becomes a sequence of one position, as if it decoded alone.
        flat_queries = queries.reshape(-1, kind.group_size, 1, kind.query_width)  # [B * L, H, 1, D]
        flat_out = out.reshape(-1, 1, *out.shape[2:])
        chunk_size, _, top_k, _ = gathered_keys.shape
        latents = gathered_keys[..., : kind.key_width]
        rope_keys = gathered_keys[..., kind.key_width :]
        gathered_kv = latents, latents, rope_keys  # The latents are both keys and values.
        bias = sinks = None  # Ordinary attention can take a score bias and attention sinks, but this one has neither.
        key_ranges: KeyRanges = gathered_bounds, bias
        self._attentions: list[AttentionOperation] = []  # Kept alive, because tasks point to their tables.
        steps: list[Step] = []
        for first_query in range(0, len(flat_queries), chunk_size):
            chunk = slice(first_query, first_query + chunk_size)
            chunk_queries, chunk_outputs = flat_queries[chunk], (flat_out[chunk], partial_results)
            steps.append(self._plan_gather(first_query, len(chunk_queries), query_length=queries.shape[1], top_k=top_k))
            attention = _GatheredAttention(kind, top_k)
            self._attentions.append(attention)
            steps += attention.plan_attention(chunk_queries, sinks, chunk_outputs, key_ranges, *gathered_kv)
        return steps

    def _plan_gather(self, first_query: int, n_queries: int, query_length: int, top_k: int) -> Step:
        """Plan tasks that each gather a range of the K selected keys, for one of the `n_queries` queries of a chunk."""
        # These four arrays have one value per task. Each query is numbered as `sequence * query_length + position`.
        indices_in_chunk, range_starts = index_grid(range(n_queries), range(0, top_k, _KEYS_PER_GATHER_TASK))
        sequences, positions = divmod(first_query + indices_in_chunk, query_length)
        kernel = _compile_gather(self.kind.key_width, self.kind.rope_width)
        table_address = buffer_address(self.table)
        return build_tasks(kernel, table_address, sequences, positions, indices_in_chunk, top_k, range_starts)


@cache
def _compile_gather(latent_width: int, rope_width: int) -> CompiledKernel:
    """Compile a kernel that gathers up to `_KEYS_PER_GATHER_TASK` of a query's selected keys, from `range_start` on."""

    @jit(n_pointers=1, n_integers=5)
    def kernel(emitter: Emitter) -> None:
        sequence, position, index_in_chunk, top_k, range_start = emitter.integers
        selected = StridedArray(emitter, _SELECTED_IN, "int32")
        cache_bounds = StridedArray(emitter, _BOUNDS, "int32")
        gathered_bounds = StridedArray(emitter, _GATHERED_BOUNDS, "int32")
        gathered_keys = StridedArray(emitter, _GATHERED_KEYS, "int16")  # The float16 features are copied as raw bits.
        latents = StridedArray(emitter, _LATENTS, "int16")
        rope_keys = StridedArray(emitter, _ROPE_KEYS, "int16")
        first_key, n_keys = _load_key_range(cache_bounds, sequence, position)
        n_selected = n_keys.at_most(top_k)
        is_first_task = range_start.less_than(1)
        with emitter.when(is_first_task):  # Store the bounds with which attention will read the gathered keys.
            zero = emitter.integer(0)
            bounds = zero, n_selected, top_k, zero  # first key, end of the keys, capacity, start of the sequence
            for field, value in enumerate(bounds):
                (gathered_bounds.at(index_in_chunk) + field).store(value.convert("trunc", INT))
        with emitter.loop_between(range_start, n_selected.at_most(range_start + _KEYS_PER_GATHER_TASK)) as index:
            cache_index = first_key + (selected.at(sequence, position) + index).load().convert("zext", LONG)
            n_features_copied = 0  # A gathered key is the latent followed by the RoPE key, at two bytes per feature.
            for source, width in ((latents, latent_width), (rope_keys, rope_width)):
                target = gathered_keys.at(index_in_chunk, _ONLY_KV_HEAD, index) + n_features_copied
                target.copy_from(source.at(sequence, _ONLY_KV_HEAD, cache_index), size_bytes=emitter.integer(2 * width))
                n_features_copied += width

    return kernel
