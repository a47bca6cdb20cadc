"""DeepSeek Sparse Attention (DeepSeek V3.2, GLM-5): an indexer selects the K cached positions that a query attends to.

A query's score for a key is `sum over heads of weight * relu(query . key)`. Equal scores go to the earlier position.
The selected latents are copied together, in order, and each query then attends to its copies as if it decoded alone.
Shapes: B = batch size, L = new positions, H = heads, D = features.
"""

import operator
from collections.abc import Sequence
from functools import cache
from typing import Any

import mlx.core as mx
import numpy as np

from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, Value, Variable, jit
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
    inputs = [queries.transpose(0, 2, 3, 1), keys, keys, self.weights_proj(x)]
    outputs = [((batch_size, length, self.index_topk), mx.int32), ((1,), mx.int32)]
    selection = _Selection(AttentionKind(1, self.head_dim, 0, self.head_dim, "float16", 1.0))
    return selection.run(inputs, outputs, cache)


def attend_to_selected(
    queries: mx.array, latents: mx.array, rope_keys: mx.array, selected: mx.array, caches: Any, *, scale: float
) -> mx.array:
    """Append latents and RoPE keys [B, 1, L, *] to a layer's cache, and attend to the `selected` positions.

    `caches` holds the latent cache, then the indexer's. The queries are [B, H, L, D].
    """
    # A layer that reuses another's selection stores only dummy keys in its indexer's cache. No operation of a captured
    # program has appended those yet.
    if capture.record is not None and not caches[1].is_bound:
        keys, values = (array.new for array in caches[1].fetched)
        append = _CacheReader(AttentionKind(1, 1, 0, 1, "float16", 1.0))
        append.run([keys, keys, values], [((1,), mx.int32)] * 2, caches[1])
    batch_size, n_heads, length, _ = queries.shape
    width = latents.shape[3]
    top_k = selected.shape[2]
    kind = AttentionKind(n_heads, width, rope_keys.shape[3], width, "float16", scale)
    queries_per_round = min(_ATTENDING_QUERIES, batch_size * length)
    _, partials_spec = _CopyAttention(kind, top_k).output_specs(mx.zeros((queries_per_round, n_heads, 1, 1)))
    outputs = [((batch_size, length, n_heads, width), mx.float32), partials_spec]
    scratch = [((queries_per_round, 1, top_k, kind.query_width), mx.float16), ((queries_per_round, 1, 4), mx.int32)]
    inputs = [queries.swapaxes(1, 2), latents, rope_keys, selected]
    return _SparseAttention(kind).run(inputs, outputs, caches[0], scratch).swapaxes(1, 2)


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
            score_rows = np.arange(min(_SELECTING_QUERIES, n_queries - first))
            n_splits = -(-_TASKS_PER_THREAD * pool.thread_count // len(score_rows))
            score_row, split = index_grid(range(len(score_rows)), range(n_splits))
            positions = divmod(first + score_row, length)  # The batch row and position of each query.
            rounds += [
                build_tasks(_compile_scores(width, n_heads), table, *positions, score_row, top_k, split, n_splits),
                build_tasks(_compile_top_k(), table, *divmod(first + score_rows, length), score_rows, top_k),
            ]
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
    It stores each score as an int32 that sorts like the float, by flipping the magnitude bits of negative ones.
    """
    lanes = vector_lanes(n_heads)
    key_lanes = vector_lanes(width)
    n_vectors = 2 if (n_heads // lanes) % 2 == 0 else 1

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
            indices = [(tile + offset).at_most(end - 1) for offset in range(_TILE_KEYS)]
            tile_keys = [emitter.scratch + offset * width for offset in range(_TILE_KEYS)]  # As float32.
            with emitter.loop(width, key_lanes) as column:
                for index, key in zip(indices, tile_keys, strict=True):
                    (key + column).store((keys.at(row, 0, first + index) + column).load(key_lanes))
            totals = [emitter.accumulator(lanes) for _ in tile_keys]
            with emitter.loop(n_heads, n_vectors * lanes) as first_head:
                heads = [first_head + vector * lanes for vector in range(n_vectors)]
                products = [[emitter.accumulator(lanes) for _ in heads] for _ in tile_keys]
                with emitter.loop(width) as column:
                    features = [(query + column * n_heads + head).load(lanes) for head in heads]
                    for key, sums in zip(tile_keys, products, strict=True):
                        for feature, dot in zip(features, sums, strict=True):
                            dot.value = feature.multiply_add((key + column).load(), dot.value)
                for total, sums in zip(totals, products, strict=True):
                    for head, dot in zip(heads, sums, strict=True):
                        total.value = dot.value.at_least(0.0).multiply_add((weights + head).load(lanes), total.value)
            for index, total in zip(indices, totals, strict=True):
                bits = total.value.reduce(operator.add).view(INT, 0)
                (scores + index).store(bits.replace(bits.less_than(0), bits ^ 0x7FFFFFFF))

    return kernel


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
                threshold.value = candidate.replace(count_above(candidate - 1).less_than(top_k), threshold.value)
                step.value >>= 1
            # Select the scores above the threshold, and as many of the earliest ties as K still allows.
            n_ties_left = Variable(top_k - count_above(threshold.value))
            n_selected = Variable(emitter.integer(0))
            with emitter.loop(n_keys) as index:
                score = (scores + index).load()
                is_above = threshold.value.less_than(score)
                is_tie = (score.less_than(threshold.value) | is_above) ^ 1
                with emitter.when(is_above | (is_tie & emitter.integer(0).less_than(n_ties_left.value))):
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
        queries = queries.reshape(-1, kind.group_size, 1, kind.query_width)
        out = out.reshape(-1, 1, *out.shape[2:])
        top_k = copies.shape[2]
        latents = copies[..., : kind.key_width]
        rope_keys = copies[..., kind.key_width :]
        kernel = _compile_copy(kind.key_width, kind.rope_width)
        table = buffer_address(self.table)
        self._attentions: list[AttentionOperation] = []  # Kept alive, because tasks point to their tables.
        for first in range(0, len(queries), len(copies)):
            chunk = slice(first, first + len(copies))
            copy_row, first_copy = index_grid(range(len(queries[chunk])), range(0, top_k, _TASK_COPIES))
            rounds.append(build_tasks(kernel, table, *divmod(first + copy_row, length), copy_row, top_k, first_copy))
            attention = _CopyAttention(kind, top_k)
            self._attentions.append(attention)
            results = out[chunk], partials
            rounds += attention.plan_attention(
                queries[chunk], None, results, (copy_bounds, None), latents, latents, rope_keys
            )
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
        first, count = _load_key_range(bounds, row, position)
        count = count.at_most(top_k)
        with emitter.when(first_copy.less_than(1)):
            for field, value in enumerate((emitter.integer(0), count, top_k, emitter.integer(0))):
                (copy_bounds.at(copy_row) + field).store(value.convert("trunc", INT))
        with emitter.loop_between(first_copy, count.at_most(first_copy + _TASK_COPIES)) as index:
            cache_index = first + (selected.at(row, position) + index).load().convert("zext", LONG)
            for array, offset, width in ((latents, 0, latent_width), (rope_keys, latent_width, rope_width)):
                target = copies.at(copy_row, 0, index) + offset
                target.copy_from(array.at(row, 0, cache_index), emitter.integer(2 * width))

    return kernel
