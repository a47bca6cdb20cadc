"""DeepSeek Sparse Attention (DeepSeek V3.2, GLM-5): an indexer selects the K cached positions that a query attends to.

A query's score for a key is `sum over heads of weight * relu(query . key)`. Equal scores go to the earlier position.
The selected latents are copied together, in order, and each query then attends to its copies as if it decoded alone.
Shapes: B = batch size, L = new positions, H = heads, D = features.
"""

import math
import operator
from collections.abc import Sequence
from functools import cache
from typing import Any

import mlx.core as mx
import numpy as np

from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, Pointer, Value, Variable, jit
from exo_cli.engine.inference.mlx.cpu.codegen.jit import (
    INT,
    LONG,
    Array,
    CompiledKernel,
    buffer_address,
    converts_float16,
)
from exo_cli.engine.inference.mlx.cpu.codegen.strided import StridedArray, describe_arrays, index_grid, vector_lanes
from exo_cli.engine.inference.mlx.cpu.runtime.operation import ArraySpec, Step, apply, capture
from exo_cli.engine.inference.mlx.cpu.runtime.thread_pool import build_tasks, pool
from exo_cli.engine.inference.mlx.cpu.sdpa.attention import AttentionOperation, KeyRanges
from exo_cli.engine.inference.mlx.cpu.sdpa.attention_operands import AttentionKind
from exo_cli.engine.inference.mlx.cpu.sdpa.cached_attention import CachedAttention

_SELECTING_QUERIES, _ATTENDING_QUERIES = 32, 4
"""The queries of one round, which bounds the memory for their scores, and for their copies and partial results."""
_TILE_KEYS, _TASK_COPIES, _TASKS_PER_THREAD = 4, 128, 4
_MAX_LANES, _MIN_INT32 = 16, -(1 << 31)
_QUERIES, _HEAD_WEIGHTS, _SELECTED_OUT, _BOUNDS, _SCORES, _INDEXER_KEYS = 0, 1, 2, 4, 5, 6
"""Rows of `_Selection.table`, through which its kernels find their arrays. Bounds are each query's range of keys."""
_SELECTED_IN, _COPIES, _COPY_BOUNDS, _LATENTS, _ROPE_KEYS = 1, 5, 6, 8, 11
"""Rows of `_SparseAttention.table`, which has its `_BOUNDS` in the same row."""
_UNUSED_OUTPUT: ArraySpec = ((1,), mx.int32)


def has_sparse_kernels(leaf: Any) -> bool:
    """Return whether these kernels can use a cache: during a graph capture, or if cache and CPU support float16."""
    if capture.record is not None:
        return True
    keys = getattr(leaf, "keys", None)
    is_float16 = getattr(leaf, "is_float16", False) if keys is None else keys.dtype == mx.float16
    return is_float16 and converts_float16()


def install_indexer(indexer: Any) -> None:
    """Make an indexer return its selection [B, L, K] for `attend_to_selected`, whenever `has_sparse_kernels`."""
    patches.override_method(indexer, "__call__", _select_keys, innermost=True)


def _select_keys(self: Any, inner: patches.Method, x: mx.array, latents: mx.array, mask: Any, cache: Any = None) -> Any:
    """Append to the indexer's cache, and return the K best positions for each query, [B, L, K]."""
    if not has_sparse_kernels(cache):
        return inner(x, latents, mask, cache)
    batch_size, length, _ = x.shape
    queries = self.wq_b(latents).reshape(batch_size, length, self.n_heads, self.head_dim).swapaxes(1, 2)
    keys = self.k_norm(self.wk(x))[:, None]
    queries = self.rope(queries, offset=cache.offset)
    keys = self.rope(keys, offset=cache.offset)
    # The keys also stand in for the values that mlx-lm's cache needs. The head weights are left unscaled, because a
    # positive factor does not change which keys score highest.
    inputs = [queries.transpose(0, 2, 3, 1), keys, keys, self.weights_proj(x)]  # The queries become [B, L, D, H].
    selected_spec = (batch_size, length, self.index_topk), mx.int32
    return _Selection(_describe_indexer_cache(self.head_dim)).run(inputs, [selected_spec, _UNUSED_OUTPUT], cache)


def _describe_indexer_cache(width: int) -> AttentionKind:
    return AttentionKind(group_size=1, key_width=width, rope_width=0, value_width=width, kv_dtype="float16", scale=1.0)


def attend_to_selected(
    queries: mx.array, latents: mx.array, rope_keys: mx.array, selected: mx.array, caches: Any, *, scale: float
) -> mx.array:
    """Append latents and RoPE keys [B, 1, L, *] to a layer's cache, and attend to the `selected` positions.

    `caches` holds the latent cache, then the indexer's. The queries are [B, H, L, D].
    """
    if capture.record is not None:
        _capture_dummy_keys(indexer_cache=caches[1])
    batch_size, n_heads, length, _ = queries.shape
    width = latents.shape[3]  # The latents serve as both keys and values.
    top_k = selected.shape[2]
    kind = AttentionKind(
        n_heads, key_width=width, rope_width=rope_keys.shape[3], value_width=width, kv_dtype="float16", scale=scale
    )
    # The buffers other than the output hold only the few queries of one round.
    queries_per_round = min(_ATTENDING_QUERIES, batch_size * length)
    _, partials_spec = _CopyAttention(kind, top_k).output_specs(queries=mx.zeros((queries_per_round, n_heads, 1, 1)))
    copies_spec = (queries_per_round, 1, top_k, kind.query_width), mx.float16
    copy_bounds_spec = (queries_per_round, 1, 4), mx.int32
    out_spec = (batch_size, length, n_heads, width), mx.float32
    inputs = [queries.swapaxes(1, 2), latents, rope_keys, selected]
    out = _SparseAttention(kind).run(inputs, [out_spec, partials_spec], caches[0], [copies_spec, copy_bounds_spec])
    return out.swapaxes(1, 2)


def _capture_dummy_keys(indexer_cache: Any) -> None:
    """Make a captured program append the dummy keys that a layer stores if it reuses another layer's selection."""
    if indexer_cache.is_bound:
        return  # The layer has run an indexer of its own, which appends real keys.
    keys, values = (array.new for array in indexer_cache.fetched)
    append = _CacheReader(_describe_indexer_cache(width=1))
    append.run([keys, keys, values], [_UNUSED_OUTPUT] * 2, indexer_cache)  # The keys also stand in for the queries.


class _CacheReader(CachedAttention):
    """Appends to a cache like its base class. Subclasses replace the attention, and get a fourth input as `extra`.

    `bind` puts the cache's keys in the fourth row from the end of `table`, and its values in the last.
    """

    accepts_strides = False

    def __init__(self, kind: AttentionKind) -> None:
        super().__init__(kind, 1)

    def describe(self) -> str:
        return type(self).__name__.lstrip("_")

    def run(
        self, inputs: Sequence[mx.array], outputs: Sequence[ArraySpec], leaf: Any, scratch: Sequence[ArraySpec] = ()
    ) -> mx.array:
        """Apply this operation to a cache, and return the first of its two `outputs`.

        The operation also gets a third output for each query's range of keys [B, L, 4], and then the `scratch` buffers.
        """
        batch_size, _, length, _ = inputs[1].shape
        arrays = [array if array.dtype == mx.int32 else array.astype(mx.float32) for array in inputs]
        return apply(self, arrays, [*outputs, ((batch_size, length, 4), mx.int32), *scratch], leaf)[0]

    def plan_attention(
        self, queries: Array, extra: Array | None, outputs: Sequence[Array], visible: KeyRanges, *kv: Array | None
    ) -> list[Step]:
        self.table = describe_arrays(queries, extra, *outputs, None, *kv)
        return []


class _Selection(_CacheReader):
    """Takes queries [B, L, D, H], keys, values and weights [B, L, H].

    It returns up to K positions per query, [B, L, K], in ascending order and counted from the query's first key.
    """

    def plan_attention(
        self, queries: Array, extra: Array | None, outputs: Sequence[Array], visible: KeyRanges, *kv: Array | None
    ) -> list[Step]:
        """Plan two rounds for each group of queries: one scores their keys in splits, and one picks the top K."""
        rounds = super().plan_attention(queries, extra, outputs, visible, *kv)
        batch_size, length, width, n_heads = queries.shape
        top_k = outputs[0].shape[2]
        table = buffer_address(self.table)
        n_queries = batch_size * length
        for first in range(0, n_queries, _SELECTING_QUERIES):
            group_size = min(_SELECTING_QUERIES, n_queries - first)
            n_splits = math.ceil(_TASKS_PER_THREAD * pool.thread_count / group_size)
            # Scoring has a task for each query and split. A query's index in its group is its row of scores.
            score_rows, splits = index_grid(range(group_size), range(n_splits))
            rows, positions = divmod(first + score_rows, length)
            kernel = _compile_scores(width, n_heads)
            rounds.append(build_tasks(kernel, table, rows, positions, score_rows, top_k, splits, n_splits))
            # Picking has a task for each query.
            score_rows = np.arange(group_size)
            rows, positions = divmod(first + score_rows, length)
            rounds.append(build_tasks(_compile_top_k(), table, rows, positions, score_rows, top_k))
        return rounds

    def bind(self, cache: Any, n_fillers: int = 0) -> None:
        super().bind(cache, n_fillers)
        capacity = 1 << (cache.buffers.capacity - 1).bit_length()  # Rounded up to a power of two.
        _, scores_row = _allocate_scores(capacity)
        self.table[_SCORES] = scores_row


@cache
def _allocate_scores(capacity: int) -> tuple[Array, Array]:
    """Return the scores that all layers share, and their row of a table. Only the pages in use take memory."""
    scores = np.empty((_SELECTING_QUERIES, capacity + _MAX_LANES), np.int32)
    return scores, describe_arrays(scores)[0]


def _load_key_range(bounds: StridedArray, row: Value, position: Value) -> tuple[Value, Value]:
    """Return the index of a query's first key in the cache, and the number of its keys."""
    first, end = ((bounds.at(row, position) + field).load().convert("sext", LONG) for field in (0, 1))
    return first, (end - first).at_least(0)


@cache
def _compile_scores(width: int, n_heads: int) -> CompiledKernel:
    """Compile a kernel that scores one split of a query's keys, unless the query has at most K.

    It takes the table, a batch row, a position, its row of scores, K, a split and the number of splits.
    """
    key_lanes = vector_lanes(width)

    @jit(1, 6)
    def kernel(emitter: Emitter) -> None:
        row, position, score_row, top_k, split, n_splits = emitter.integers
        query, weights = (StridedArray(emitter, index).at(row, position) for index in (_QUERIES, _HEAD_WEIGHTS))
        scores = StridedArray(emitter, _SCORES, "int32").at(score_row)
        keys = StridedArray(emitter, _INDEXER_KEYS, "float16")
        first, n_keys = _load_key_range(StridedArray(emitter, _BOUNDS, "int32"), row, position)
        start = n_keys * split // n_splits
        end = n_keys * (split + 1) // n_splits
        with emitter.when(top_k.less_than(n_keys)), emitter.loop_between(start, end, _TILE_KEYS) as tile:
            # Convert a tile of keys to float32 in scratch memory. A partial tile repeats the split's last key.
            indices = [(tile + offset).at_most(end - 1) for offset in range(_TILE_KEYS)]
            tile_keys = [emitter.scratch + offset * width for offset in range(_TILE_KEYS)]
            with emitter.loop(width, key_lanes) as column:
                for index, key in zip(indices, tile_keys, strict=True):
                    (key + column).store((keys.at(row, 0, first + index) + column).load(key_lanes))
            totals = _emit_head_sums(emitter, query, weights, tile_keys, width, n_heads)
            # Store each score as an int32 that sorts like the float, by flipping the magnitude bits of negative ones.
            for index, total in zip(indices, totals, strict=True):
                bits = total.value.reduce(operator.add).view(INT, 0)
                (scores + index).store(bits.replace(bits.less_than(0), bits ^ 0x7FFFFFFF))

    return kernel


def _emit_head_sums(
    emitter: Emitter, query: Pointer, weights: Pointer, keys: Sequence[Pointer], width: int, n_heads: int
) -> list[Variable]:
    """Emit the sum over heads of `weight * relu(query . key)` for each key, as a vector whose lanes add up to it.

    The query is [D, H], so a vector holds one feature of several heads.
    """
    lanes = vector_lanes(n_heads)
    vectors_per_step = 2 if (n_heads // lanes) % 2 == 0 else 1
    totals = [emitter.accumulator(lanes) for _ in keys]
    with emitter.loop(n_heads, vectors_per_step * lanes) as first_head:
        heads = [first_head + vector * lanes for vector in range(vectors_per_step)]  # The first head of each vector.
        dots_by_key = [[emitter.accumulator(lanes) for _ in heads] for _ in keys]
        with emitter.loop(width) as column:  # dot += query[column, head] * key[column]
            features = [(query + column * n_heads + head).load(lanes) for head in heads]
            for key, dots in zip(keys, dots_by_key, strict=True):
                for feature, dot in zip(features, dots, strict=True):
                    dot.value = feature.multiply_add((key + column).load(), dot.value)
        for total, dots in zip(totals, dots_by_key, strict=True):
            for head, dot in zip(heads, dots, strict=True):
                relu = dot.value.at_least(0.0)
                total.value = relu.multiply_add((weights + head).load(lanes), total.value)
    return totals


@cache
def _compile_top_k() -> CompiledKernel:
    """Compile a kernel that stores the positions of a query's K highest scores, or all if there are at most K.

    It takes the table, a batch row, a position, its row of scores and K.
    """

    @jit(1, 4)
    def kernel(emitter: Emitter) -> None:
        row, position, score_row, top_k = emitter.integers
        selected = StridedArray(emitter, _SELECTED_OUT, "int32").at(row, position)
        scores = StridedArray(emitter, _SCORES, "int32").at(score_row)
        _, n_keys = _load_key_range(StridedArray(emitter, _BOUNDS, "int32"), row, position)
        zeros = emitter.constant([0] * _MAX_LANES, INT)

        def count_above(threshold: Value) -> Value:
            total = Variable(zeros)
            with emitter.loop(n_keys, _MAX_LANES) as index:
                total.value += zeros.like(threshold).less_than((scores + index).load(_MAX_LANES)).convert("zext", INT)
            return total.value.reduce(operator.add).convert("zext", LONG)

        # With at most K keys, select them all.
        with emitter.when(n_keys.less_than(top_k + 1)), emitter.loop_between(0, n_keys) as index:
            (selected + index).store(index.convert("trunc", INT))
        with emitter.when(top_k.less_than(n_keys)):
            (scores + n_keys).store(zeros.like(_MIN_INT32))  # Pads the last vector for `count_above`.
            # Find the K-th highest score bit by bit: keep each step that leaves at least K scores at or above the
            # threshold. The first step, -2**31 + -2**31, wraps around to 0.
            lowest = Value(emitter.builder, INT(_MIN_INT32))
            threshold, step = Variable(lowest), Variable(lowest)
            with emitter.loop(32):
                candidate = threshold.value + step.value
                is_too_high = count_above(candidate - 1).less_than(top_k)
                threshold.value = candidate.replace(is_too_high, threshold.value)
                step.value >>= 1
            # Select the scores above the threshold, and as many of the earliest ties as K still allows.
            n_ties_left = Variable(top_k - count_above(threshold.value))
            n_selected = Variable(emitter.integer(0))
            with emitter.loop(n_keys) as index:
                score = (scores + index).load()
                is_above = threshold.value.less_than(score)
                is_below = score.less_than(threshold.value)
                is_tie = (is_below | is_above) ^ 1  # `^ 1` is a logical not.
                has_room_for_tie = emitter.integer(0).less_than(n_ties_left.value)
                with emitter.when(is_above | (is_tie & has_room_for_tie)):
                    (selected + n_selected.value).store(index.convert("trunc", INT))
                    n_selected.value += 1
                    n_ties_left.value -= is_tie.convert("zext", LONG)

    return kernel


class _CopyAttention(AttentionOperation):
    """Attention to a query's K copied latents. Its key splits are capped, since empty ones only take scratch space."""

    def __init__(self, kind: AttentionKind, top_k: int) -> None:
        super().__init__(kind, 1)
        self._n_parts = min(self._n_parts, 1 << ((top_k - 1) // _TASK_COPIES).bit_length())


class _SparseAttention(_CacheReader):
    """Takes queries [B, L, H, D], latents, RoPE keys and the selection. Its scratch is the copies and their bounds."""

    def plan_attention(
        self, queries: Array, extra: Array | None, outputs: Sequence[Array], visible: KeyRanges, *kv: Array | None
    ) -> list[Step]:
        """Plan rounds that copy the selected latents of a few queries at a time, and attend to those copies."""
        rounds = super().plan_attention(queries, extra, outputs, visible, *kv)
        out, partials, _, copies, copy_bounds = outputs
        kind = self.kind
        length = queries.shape[1]
        # Each query becomes a batch row of one position, as if it decoded alone.
        queries = queries.reshape(-1, kind.group_size, 1, kind.query_width)
        out = out.reshape(-1, 1, *out.shape[2:])
        queries_per_round, _, top_k, _ = copies.shape
        latents = copies[..., : kind.key_width]
        rope_keys = copies[..., kind.key_width :]
        copied_kv = latents, latents, rope_keys  # The latents are both keys and values.
        kernel = _compile_copy(kind.key_width, kind.rope_width)
        table = buffer_address(self.table)
        self._attentions: list[AttentionOperation] = []  # Kept alive, because tasks point to their tables.
        for first in range(0, len(queries), queries_per_round):
            chunk = slice(first, first + queries_per_round)
            # A task copies up to `_TASK_COPIES` positions for one query.
            copy_rows, first_copies = index_grid(range(len(queries[chunk])), range(0, top_k, _TASK_COPIES))
            rows, positions = divmod(first + copy_rows, length)
            rounds.append(build_tasks(kernel, table, rows, positions, copy_rows, top_k, first_copies))
            attention = _CopyAttention(kind, top_k)
            self._attentions.append(attention)
            chunk_outputs = out[chunk], partials
            rounds += attention.plan_attention(queries[chunk], None, chunk_outputs, (copy_bounds, None), *copied_kv)
        return rounds


@cache
def _compile_copy(latent_width: int, rope_width: int) -> CompiledKernel:
    """Compile a kernel that gathers a query's selected latents and RoPE keys. Its first task also stores their bounds.

    It takes the table, a batch row, a position, its row of copies, K and a first copy.
    """

    @jit(1, 5)
    def kernel(emitter: Emitter) -> None:
        row, position, copy_row, top_k, first_copy = emitter.integers
        selected, bounds, copy_bounds = (
            StridedArray(emitter, i, "int32") for i in (_SELECTED_IN, _BOUNDS, _COPY_BOUNDS)
        )
        copies, latents, rope_keys = (StridedArray(emitter, i, "int16") for i in (_COPIES, _LATENTS, _ROPE_KEYS))
        first_key, n_keys = _load_key_range(bounds, row, position)
        n_selected = n_keys.at_most(top_k)
        with emitter.when(first_copy.less_than(1)):
            # The four bounds are the first key, the end, the index that wraps to 0, and the sequence's first position.
            for field, value in enumerate((emitter.integer(0), n_selected, top_k, emitter.integer(0))):
                (copy_bounds.at(copy_row) + field).store(value.convert("trunc", INT))
        with emitter.loop_between(first_copy, n_selected.at_most(first_copy + _TASK_COPIES)) as index:
            cache_index = first_key + (selected.at(row, position) + index).load().convert("zext", LONG)
            # A copy is the latent followed by the RoPE key, at two bytes per feature.
            for array, offset, width in ((latents, 0, latent_width), (rope_keys, latent_width, rope_width)):
                target = copies.at(copy_row, 0, index) + offset
                target.copy_from(array.at(row, 0, cache_index), size_bytes=emitter.integer(2 * width))

    return kernel
