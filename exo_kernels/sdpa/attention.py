"""Scaled dot-product attention on the CPU kernels, with masks, sinks, soft caps and latent keys.

Shapes: B = batch size, H = query heads, L = query positions, S = keys, Dk and Dv = key and value width.

A *task* is one call of a kernel on the thread pool. `build_tasks` takes the kernel's arguments in order: an array has
one value per task, and an integer is shared by all tasks. A kernel's first argument is the address of a *table*, which
lists the address and strides of each array that the kernel reads or writes.
"""

import math
import weakref
from collections.abc import Sequence
from typing import Any

import mlx.core as mx
import numpy as np

from exo_kernels.codegen.jit import Array, buffer_address
from exo_kernels.codegen.strided import describe_arrays, index_grid
from exo_kernels.runtime.operation import ArraySpec, CaptureError, Operation, Step, apply, capture
from exo_kernels.runtime.thread_pool import build_tasks, pool
from exo_kernels.sdpa.attention_operands import AttentionKind
from exo_kernels.sdpa.decode_attention import (
    MAX_DECODE_POSITIONS,
    PARTIAL_HEADER,
    compile_decode_attention,
    compile_merge_parts,
)
from exo_kernels.sdpa.kv_format import QuantizedArray
from exo_kernels.sdpa.prefill_attention import MAX_TASK_QUERIES, compile_prefill_attention

_MIN_PARTS = 64
"""Per batch row, over all KV heads. This limits the threads that decode one row, and changes the rounding."""
_TASKS_PER_THREAD = 8
_QUERY_MULTIPLE, _MERGE_TASK_FLOATS = 64, 1 << 13
_NO_SINKS = np.full(1, -np.inf, np.float32)

KeyRanges = tuple[Array, Array | None]
"""Bounds, int32 [B, L, 4], and perhaps a bias for the scores, float32 [B, H, L, S]. Axes of length 1 broadcast.

A query's bounds are indices in the cache: its first key, the end of its keys, the index at which keys wrap around to 0,
and that of its sequence's first position, which is negative once a sliding window has dropped it.
"""


class AttentionOperation(Operation):
    """Attention for queries [B, H, L, Dk].

    The keys are divided into `_n_parts` *parts*, each with an online softmax of its own. Decode computes these partial
    results in parallel, and a second kernel merges them. Prefill uses the same parts, so that it rounds like decode.
    """

    accepts_strides = True

    def __init__(self, kind: AttentionKind, n_kv_heads: int) -> None:
        self.kind = kind
        self.n_kv_heads = n_kv_heads
        self._n_parts = _round_up_to_power_of_two(_MIN_PARTS / n_kv_heads)

    def output_specs(self, queries: mx.array) -> list[ArraySpec]:
        """Return the specs of the first two outputs: the result, and scratch for decode's partial results.

        The result is [B, L, H, Dv], which is the layout that the output projection reads.
        """
        batch_size, n_heads, length, _ = queries.shape
        out_shape = batch_size, length, n_heads, self.kind.value_width
        floats_per_part = n_heads * (PARTIAL_HEADER + self.kind.value_width)
        is_decode = length <= MAX_DECODE_POSITIONS
        scratch_shape = (batch_size, length, self._n_parts, floats_per_part) if is_decode else (1,)
        return [(out_shape, mx.float32), (scratch_shape, mx.float32)]

    def plan_attention(
        self, queries: Array, sinks: Array | None, outputs: Sequence[Array], visible: KeyRanges, *kv: Array | None
    ) -> list[Step]:
        """Plan the decode and merge kernels for a few query positions, or the prefill kernel for more.

        `outputs` starts with the two arrays of `output_specs`. `visible` says which keys each query sees. `kv` is the
        keys, the values, and any RoPE keys or quantization scales. The kernels find all arrays through `self.table`.
        """
        batch_size, n_heads, length, _ = queries.shape
        out, partial_results = outputs[:2]
        key_bounds, score_bias = visible
        sink_column = (_NO_SINKS if sinks is None else sinks)[:, None]
        out_by_head = out.swapaxes(1, 2)  # [B, H, L, Dv], like the queries
        # The table has one row per array, in the order that the kernels' `AttentionOperands` expects.
        self.table = describe_arrays(queries, out_by_head, sink_column, partial_results, key_bounds, score_bias, *kv)
        table_address = buffer_address(self.table)
        if length > MAX_DECODE_POSITIONS:
            return [self._plan_prefill(table_address, batch_size, n_heads, length)]
        decode = self._plan_decode(table_address, batch_size, length)
        merge = self._plan_merge(table_address, batch_size, n_heads, length)
        return [decode, merge]

    def _plan_decode(self, table_address: int, batch_size: int, length: int) -> Step:
        """Plan tasks that each compute the partial results for some parts of the keys of one sequence and KV head."""
        min_tasks = _TASKS_PER_THREAD * pool.thread_count
        min_tasks_per_head = min_tasks / (batch_size * self.n_kv_heads)
        # The tasks of a head must divide its parts evenly, and the number of parts is a power of two.
        tasks_per_head = min(self._n_parts, _round_up_to_power_of_two(min_tasks_per_head))
        sequences, kv_heads, task_indices = index_grid(range(batch_size), range(self.n_kv_heads), range(tasks_per_head))
        kernel = compile_decode_attention(self.kind)
        per_task_args = sequences, kv_heads, task_indices
        return build_tasks(kernel, table_address, *per_task_args, tasks_per_head, self._n_parts, length)

    def _plan_merge(self, table_address: int, batch_size: int, n_heads: int, length: int) -> Step:
        """Plan tasks that each merge the partial results of a range of heads, at one position of one sequence."""
        heads_per_thread = math.ceil(batch_size * length * n_heads / pool.thread_count)
        floats_per_head = self._n_parts * self.kind.value_width
        heads_per_task = max(heads_per_thread, _MERGE_TASK_FLOATS // floats_per_head)  # Avoid tiny tasks.
        task_starts = range(0, n_heads, heads_per_task)
        sequences, positions, first_heads = index_grid(range(batch_size), range(length), task_starts)
        end_heads = np.minimum(first_heads + heads_per_task, n_heads)
        kernel = compile_merge_parts(self.kind)
        return build_tasks(kernel, table_address, sequences, positions, first_heads, end_heads, self._n_parts, length)

    def _plan_prefill(self, table_address: int, batch_size: int, n_heads: int, length: int) -> Step:
        """Plan tasks that each take a range of queries. A task's queries all belong to one sequence and one KV head."""
        min_tasks = _TASKS_PER_THREAD * pool.thread_count
        queries_per_sequence = length * n_heads  # Each position has one query per head.
        even_share = math.ceil(queries_per_sequence / min_tasks)
        queries_per_task = min(math.ceil(even_share / _QUERY_MULTIPLE) * _QUERY_MULTIPLE, MAX_TASK_QUERIES)
        queries_per_kv_head = length * self.kind.group_size  # `group_size` query heads share each KV head.
        task_starts = range(0, queries_per_kv_head, queries_per_task)
        first_queries, sequences, kv_heads = index_grid(task_starts, range(batch_size), range(self.n_kv_heads))
        query_counts = np.minimum(queries_per_task, queries_per_kv_head - first_queries)
        per_task_args = sequences, kv_heads, first_queries, query_counts
        return build_tasks(compile_prefill_attention(self.kind), table_address, *per_task_args, self._n_parts)


def _round_up_to_power_of_two(number: float) -> int:
    return 1 << (math.ceil(number) - 1).bit_length()


class _MaskedAttention(AttentionOperation):
    """Attention under a fixed mask. Its inputs are the queries, the `kv` arrays of `plan_attention`, and sinks."""

    def __init__(self, kind: AttentionKind, n_kv_heads: int, visible: KeyRanges) -> None:
        super().__init__(kind, n_kv_heads)
        self._visible = visible

    def plan(self, inputs: Sequence[Array], outputs: Sequence[Array]) -> list[Step]:
        queries, *kv, sinks = inputs
        return self.plan_attention(queries, sinks, outputs, self._visible, *kv)


class _EncoderAttention(AttentionOperation):
    """Attention to all keys. Its inputs are the queries, keys and values as [B, L, H, D], and perhaps a bias."""

    def plan(self, inputs: Sequence[Array], outputs: Sequence[Array]) -> list[Step]:
        queries, keys, values = (array.swapaxes(1, 2) for array in inputs[:3])
        score_bias = inputs[3] if self.kind.has_bias else None
        self._key_bounds = _bound_all_keys(keys.shape[2])
        return self.plan_attention(queries, None, outputs, (self._key_bounds, score_bias), keys, values)


def encoder_attention(
    queries: mx.array, keys: mx.array, values: mx.array, *, scale: float, bias: mx.array | None
) -> mx.array:
    """Compute `attention` with an additive mask, which a program takes as an input. No masked key is skipped."""
    _, n_kv_heads, kv_len, key_width = keys.shape
    kind = AttentionKind(queries.shape[1] // n_kv_heads, key_width, 0, values.shape[3], "float32", scale)
    operation = _EncoderAttention(kind._replace(has_bias=bias is not None), n_kv_heads)
    # In the layout of the projections, a program adds their biases to whole rows.
    inputs = [array.swapaxes(1, 2) for array in (queries, keys, values)]
    if bias is not None:
        inputs.append(_expand_mask(bias, kv_len))
    [out, _] = apply(operation, [array.astype(mx.float32) for array in inputs], operation.output_specs(queries))
    return out.swapaxes(1, 2)


def attention(
    queries: mx.array,
    keys: mx.array,
    values: mx.array,
    *,
    scale: float,
    mask: Any = None,
    sinks: mx.array | None = None,
    softcap: float = 0.0,
    rope_keys: mx.array | None = None,
) -> mx.array:
    """Compute `mx.fast.scaled_dot_product_attention`. The result is float32, even for float16 keys and values.

    `sinks` [H] are scores that join the softmax without a value. A `softcap` limits the scores to
    `softcap * tanh(scores / softcap)`. `rope_keys` act as if they were concatenated to `keys` along the last axis.
    """
    kv = [keys, values] if rope_keys is None else [keys, values, rope_keys]
    kv_dtype = "float16" if all(array.dtype == mx.float16 for array in kv) else "float32"
    rope_width = 0 if rope_keys is None else rope_keys.shape[3]
    heads_per_kv_head = queries.shape[1] // keys.shape[1]
    key_width, value_width = keys.shape[3], values.shape[3]
    kind = AttentionKind(heads_per_kv_head, key_width, rope_width, value_width, kv_dtype, scale, softcap)
    return _attend(kind, queries, [array.astype(getattr(mx, kv_dtype)) for array in kv], mask, sinks)


def quantized_attention(
    queries: mx.array, keys: QuantizedArray, values: QuantizedArray, *, scale: float, mask: Any, sinks: mx.array | None
) -> mx.array:
    """Compute `attention` on a quantized cache. The queries and the result have the cache's Hadamard rotation."""
    heads_per_kv_head = queries.shape[1] // keys.shape[1]
    key_width, value_width = keys.shape[3], values.shape[3]
    rope_width = 0  # There is no separate array of RoPE keys.
    kv_dtype = "int8"  # The kernels read bytes, each of which holds one 8-bit value or two 4-bit values.
    kind = AttentionKind(heads_per_kv_head, key_width, rope_width, value_width, kv_dtype, scale, bits=keys.bits)
    return _attend(kind, queries, [keys.words, values.words, keys.scales, values.scales], mask, sinks)


def _attend(
    config: AttentionKind, queries: mx.array, kv: list[mx.array], mask: Any, sinks: mx.array | None = None
) -> mx.array:
    """Run attention with the kernel configuration `config`, and return [B, H, L, Dv].

    `kv` is the keys, the values, and then optionally the RoPE keys, or the quantization scales of the keys and values.
    """
    batch_size, n_heads, length, width = queries.shape
    keys = kv[0]
    _, n_kv_heads, kv_len, _ = keys.shape
    if (n_heads, width) != (n_kv_heads * config.group_size, config.query_width):
        raise ValueError(f"queries of shape {queries.shape} do not match keys of shape {keys.shape}")
    # The mask becomes a range of keys per query, plus a bias for the scores if ranges alone cannot express the mask.
    key_bounds, score_bias = key_ranges(mask, (batch_size, n_heads, length, kv_len))
    config = config._replace(has_bias=score_bias is not None)
    operation = _MaskedAttention(config, n_kv_heads, visible=(key_bounds, score_bias))
    inputs = [queries.astype(mx.float32), *kv, mx.array(_NO_SINKS) if sinks is None else sinks.astype(mx.float32)]
    out = apply(operation, inputs, operation.output_specs(queries))[0]  # [B, L, H, Dv]. The other output is scratch.
    return out.swapaxes(1, 2)


_ranges_by_mask: dict[tuple[int, int], KeyRanges] = {}
"""By the mask's ID and S, while the mask exists. The layers of a forward pass share their masks."""


def key_ranges(mask: Any, shape: tuple[int, int, int, int]) -> KeyRanges:
    """Convert a mask to a pair: the bounds of the keys that each query sees, and a bias to add to the scores.

    The bias is None if the bounds alone express the mask. The mask is None, "causal", or a boolean or additive array
    that broadcasts to `shape`, which is [B, H, L, S]. The result for an array is cached while the array exists.
    """
    length, kv_len = shape[2:]
    no_bias = None
    if mask is None:
        return _bound_all_keys(kv_len), no_bias
    if isinstance(mask, str):  # Causal: the queries are the last L positions, and each sees up to itself.
        positions = np.arange(kv_len - length, kv_len)[None]  # [1, L], which broadcasts over the batch.
        return _stack_bounds(first=0, end=positions + 1, kv_len=kv_len), no_bias
    is_capturing_graph = capture.record is not None
    if is_capturing_graph:  # Every replay of the graph would reuse this call's mask.
        raise CaptureError("attention with an explicit mask")
    if np.broadcast_shapes(mask.shape, shape) != shape:
        raise ValueError(f"a mask of shape {mask.shape} does not broadcast to {shape}")
    memo_key = id(mask), kv_len
    if memo_key not in _ranges_by_mask:
        _ranges_by_mask[memo_key] = _convert_mask(mask, kv_len)
        weakref.finalize(mask, _ranges_by_mask.pop, memo_key)
    return _ranges_by_mask[memo_key]


def _convert_mask(mask: mx.array, kv_len: int) -> KeyRanges:
    """Convert a mask array to each query's range of keys, and a bias for the scores if ranges are not enough.

    The bias is None for a boolean mask that all heads share and that has no gaps, as with padding and sliding windows.
    """
    mask = _expand_mask(mask, kv_len)
    mx.eval(mask)
    if mask.dtype != mx.bool_:  # An additive mask is already a bias.
        return _bound_all_keys(kv_len), np.ascontiguousarray(mask.astype(mx.float32))
    dense = np.ascontiguousarray(mask)
    n_mask_heads = dense.shape[1]
    is_visible: Any = dense.any(axis=1) if n_mask_heads > 1 else dense[:, 0]  # [B, L, S]: to any head
    n_visible = np.array([[np.count_nonzero(keys) for keys in row] for row in is_visible])
    # `argmax` finds the first True. A query that sees no key gets the empty range [0, 0).
    first = is_visible.argmax(axis=-1)
    n_hidden_at_end = is_visible[..., ::-1].argmax(axis=-1)
    end = np.where(n_visible, kv_len - n_hidden_at_end, 0)
    ranges_suffice = n_mask_heads == 1 and np.array_equal(end - first, n_visible)
    bias = None if ranges_suffice else np.where(dense, np.float32(0), np.float32(-np.inf))
    return _stack_bounds(first, end, kv_len), bias


def _expand_mask(mask: mx.array, kv_len: int) -> mx.array:
    """Return a mask with four axes, of which the last has every key."""
    missing_axes = [1] * (4 - mask.ndim)
    return mx.broadcast_to(mask, (*missing_axes, *mask.shape[:-1], kv_len))


def _bound_all_keys(kv_len: int) -> Array:
    return _stack_bounds(first=0, end=[[kv_len]], kv_len=kv_len)


def _stack_bounds(first: Any, end: Any, kv_len: int) -> Array:
    bounds = np.zeros((*np.shape(end), 4), np.int32)
    bounds[..., 0], bounds[..., 1], bounds[..., 2] = first, end, kv_len
    return bounds
