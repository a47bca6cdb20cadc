"""Causal attention that appends to a float16 or quantized KV cache itself, so that a program can replay it.

B = batch size, H = query heads, L = input positions, D = features. A *task* is one call of a JIT-compiled kernel on the
thread pool. A kernel finds its arrays in a *table*, whose rows are *descriptors*: an array's address and strides.
*Fillers* are dummy positions in front of the input, which pad it to the planned length L and are never cached.

The append kernel copies new keys and values into the cache, and stores each query's *bounds* for the attention kernel.
Bounds are four cache indices: the first key that the query sees, the end of those keys, the capacity at which indices
wrap around, and the origin, which is the index of the sequence's first token.
"""

from collections.abc import Sequence
from functools import cache
from typing import Any

import mlx.core as mx
import numpy as np

from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, Value, jit
from exo_cli.engine.inference.mlx.cpu.codegen.jit import INT, LONG, Array, CompiledKernel, buffer_address
from exo_cli.engine.inference.mlx.cpu.codegen.strided import StridedArray, describe_arrays, index_grid, vector_lanes
from exo_cli.engine.inference.mlx.cpu.runtime.operation import Step, apply
from exo_cli.engine.inference.mlx.cpu.runtime.thread_pool import build_tasks
from exo_cli.engine.inference.mlx.cpu.sdpa.attention import AttentionOperation
from exo_cli.engine.inference.mlx.cpu.sdpa.attention_operands import AttentionKind, where
from exo_cli.engine.inference.mlx.cpu.sdpa.kv_buffers import Buffers, reserve_positions
from exo_cli.engine.inference.mlx.cpu.sdpa.kv_quantization import quantize, rotate

_NO_WINDOW = 1 << 30
_POSITIONS_PER_TASK = 16
_BOUNDS_PER_QUERY = 4
_N_KV_DESCRIPTORS = 4
_COPY_TYPES = {"float32": ("float32", "float16"), "uint32": ("int32", "int32"), "float16": ("int16", "int16")}
"""By the type of a new array: the types as which it is loaded and stored."""
_START, _OLDEST, _N_FILLERS, _CAPACITY, _WINDOW, _LEFT_PADDING, _SEQUENCE_LENGTH = range(7)
"""The fields of `CachedAttention._cache_state`. The last two repeat for each batch row."""
_N_COMMON_FIELDS, _FIELDS_PER_ROW = 5, 2
_LEFT_PADDING_OF_EACH_ROW = slice(_LEFT_PADDING, None, _FIELDS_PER_ROW)
_SEQUENCE_LENGTH_OF_EACH_ROW = slice(_SEQUENCE_LENGTH, None, _FIELDS_PER_ROW)
_BOUNDS_DESCRIPTOR, _STATE_DESCRIPTOR, _FIRST_SOURCE_DESCRIPTOR = range(3)  # Rows of the append kernel's table.


def cached_attention(
    queries: mx.array,
    keys: mx.array,
    values: mx.array,
    layer_cache: Any,
    *,
    scale: float,
    window: int | None = None,
    sinks: mx.array | None = None,
    softcap: float = 0.0,
    is_latent: bool = False,
    is_shared: bool = False,
    is_chunked: bool = False,
) -> mx.array:
    """Append keys and values [B, n_kv_heads, L, D] to a cache, and return the attention of queries [B, H, L, D] to it.

    A query sees the last `window` positions up to its own, except for left padding.

    Args:
        is_latent: Use multi-head latent attention. `keys` also serve as the values, and `values` holds the RoPE keys.
        is_shared: Do not advance the cache, because an earlier layer shares it and has appended these positions.
        is_chunked: Start each window at a multiple of `window`, instead of sliding the window.
    """
    batch_size, n_heads, length, _ = queries.shape
    _, n_kv_heads, _, key_width = keys.shape
    quantization_bits = getattr(layer_cache, "level_bits", 0)  # 0 for a float16 cache.
    kind = AttentionKind(
        group_size=n_heads // n_kv_heads,  # The query heads that share a KV head.
        key_width=key_width,
        rope_width=values.shape[3] if is_latent else 0,
        value_width=key_width if is_latent else values.shape[3],
        kv_dtype="int8" if quantization_bits else "float16",
        scale=scale,
        softcap=softcap,
        bits=quantization_bits,
    )
    if quantization_bits:  # `quantize` applies a Hadamard rotation, so the queries need the rotation too.
        packed_keys, key_scales = quantize(keys, quantization_bits)
        packed_values, value_scales = quantize(values, quantization_bits)
        inputs = [rotate(queries), packed_keys, packed_values, key_scales, value_scales]
    else:
        inputs = [array.astype(mx.float32) for array in (queries, keys, values)]
    if sinks is not None:
        inputs.append(sinks.astype(mx.float32))
    operation = CachedAttention(kind, n_kv_heads, window or _NO_WINDOW, is_shared, is_chunked)
    bounds_spec = (batch_size, length, _BOUNDS_PER_QUERY), mx.int32
    output_specs = [*operation.output_specs(queries), bounds_spec]
    out = apply(operation, inputs, output_specs, layer_cache)[0]  # [B, L, H, D]. The other outputs are scratch.
    if quantization_bits:
        out = rotate(out)  # Undo the rotation of the values. The rotation is its own inverse.
    return out.swapaxes(1, 2)


class CachedAttention(AttentionOperation):
    """Appends to a KV cache and attends to it. Its inputs are the queries, the new keys and values, and any sinks.

    A cache consists of *parts*, each with a buffer of keys and a buffer of values. A float16 cache is a single part.
    A quantized cache has one part for the packed integers and one for the scales.

    `plan` builds the tasks once, and `bind` points them at a cache before every run. `self.table` is the attention
    kernel's table. `_cache_state` is an int32 array that tells the append kernel where to write. The array starts with
    the fields that all batch rows have in common, followed by the left padding and sequence length of each row.
    """

    def __init__(
        self,
        kind: AttentionKind,
        n_kv_heads: int,
        window: int = _NO_WINDOW,
        is_shared: bool = False,
        is_chunked: bool = False,
    ) -> None:
        """Configure the attention of one layer.

        `is_shared` means that an earlier layer shares the cache and has already made room for the new positions.
        `is_chunked` means that windows start at multiples of `window` instead of sliding.
        """
        super().__init__(kind, n_kv_heads)
        self._window = window
        self._is_cache_shared = is_shared
        self._is_chunked = is_chunked
        self._part_dtypes = (mx.uint32, mx.float16) if kind.bits else (mx.float16,)  # `bits` is 0 unless quantized.
        self._bound_buffers: list[Buffers] = []  # The cache buffers to which the kernels' tables point.

    def describe(self) -> str:
        window_name = "chunk" if self._is_chunked else "window"
        window = "" if self._window == _NO_WINDOW else f" {window_name}={self._window}"
        softcap = f" softcap={self.kind.softcap:g}" if self.kind.softcap else ""
        bits = f" bits={self.kind.bits}" if self.kind.bits else ""
        return f"CachedAttention scale={self.kind.scale:g}{window}{softcap}{bits}"

    def plan(self, inputs: Sequence[Array], outputs: Sequence[Array]) -> list[Step]:
        """Plan the tasks of the append kernel, and then the tasks of the attention kernel."""
        queries, *kv_and_sinks = inputs
        n_kv_arrays = 2 * len(self._part_dtypes)  # Each part of the cache gets new keys and new values.
        new_arrays = kv_and_sinks[:n_kv_arrays]
        sinks = kv_and_sinks[n_kv_arrays] if len(kv_and_sinks) > n_kv_arrays else None
        _result, _scratch, bounds, *_ = outputs  # The append kernel writes `bounds`, and the attention reads them.
        append = self._plan_append(new_arrays, bounds)
        score_bias = None
        cache_placeholders = [None] * _N_KV_DESCRIPTORS  # `bind` replaces these with the cache's buffers.
        attention = self.plan_attention(queries, sinks, outputs, (bounds, score_bias), *cache_placeholders)
        return [append, *attention]

    def _plan_append(self, new_arrays: list[Array], bounds: Array) -> Step:
        """Create the append kernel's table and tasks, and record the shapes that `bind` needs.

        `new_arrays` has the new keys and then the new values for each part of the cache, as [B, n_kv_heads, L, D].
        """
        self._shape = new_arrays[0].shape[:3]
        self._key_widths = [keys.shape[3] for keys in new_arrays[0::2]]
        self._value_widths = [values.shape[3] for values in new_arrays[1::2]]
        batch_size, n_kv_heads, length = self._shape
        self._cache_state = np.zeros(_N_COMMON_FIELDS + _FIELDS_PER_ROW * batch_size, np.int32)
        cache_placeholders = [None] * len(new_arrays)  # `bind` replaces these with the cache's buffers.
        self._append_table = describe_arrays(bounds, self._cache_state, *new_arrays, *cache_placeholders)
        self._bound_buffers = []  # The new table does not point to any cache yet.
        # These three arrays have one entry per task. A task appends a range of positions of one batch row.
        batch_rows, first_positions = index_grid(range(batch_size), range(0, length, _POSITIONS_PER_TASK))
        position_counts = np.minimum(_POSITIONS_PER_TASK, length - first_positions)
        dtypes_and_widths = tuple((array.dtype.name, array.shape[3]) for array in new_arrays)
        kernel = _compile_append(dtypes_and_widths, self._is_chunked)
        table_address = buffer_address(self._append_table)
        return build_tasks(kernel, table_address, batch_rows, first_positions, position_counts, n_kv_heads, length)

    def bind(self, cache: Any, n_fillers: int = 0) -> None:
        """Make room in the cache for the new positions, and tell the kernels where to write and read."""
        batch_size, n_kv_heads, length = self._shape
        parts = cache.parts if self.kind.bits else (cache,)
        if not self._is_cache_shared:  # In a shared cache, an earlier layer has already made room.
            for index, part in enumerate(parts):
                key_shape = batch_size, n_kv_heads, length - n_fillers, self._key_widths[index]
                reserve_positions(part, key_shape, self._value_widths[index], self._part_dtypes[index])
        first_part = parts[0]  # All parts hold the same positions.
        current_buffers = [part.buffers for part in parts]
        if current_buffers != self._bound_buffers:  # This is another cache, or the cache has been reallocated.
            self._switch_buffers(current_buffers, max_window=getattr(first_part, "max_size", _NO_WINDOW))
        self._cache_state[_START] = first_part.buffers.start  # The cache index of the first new position.
        self._cache_state[_OLDEST] = first_part.buffers.oldest  # The cache index of the oldest position.
        self._cache_state[_N_FILLERS] = n_fillers
        if hasattr(first_part, "left_padding"):  # Only a batched cache has padding.
            self._cache_state[_LEFT_PADDING_OF_EACH_ROW] = np.asarray(first_part.left_padding)
        self._cache_state[_SEQUENCE_LENGTH_OF_EACH_ROW] = np.asarray(first_part.offset)

    def _switch_buffers(self, buffers: list[Buffers], max_window: int) -> None:
        """Point both kernels' tables at new cache buffers, and reset `_cache_state`. `buffers` has an item per part."""
        self._bound_buffers = buffers
        descriptors = np.concatenate([part_buffers.rows for part_buffers in buffers])  # Each part's keys and values.
        self._append_table[-len(descriptors) :] = descriptors
        # The attention table ends with four descriptors: keys, values, key scales or RoPE keys, and value scales.
        kv_descriptors = self.table[-_N_KV_DESCRIPTORS:]  # This is a view of the table.
        if self.kind.bits:
            kv_descriptors[:] = descriptors
        elif self.kind.rope_width:  # In latent attention, one buffer serves as both keys and values.
            latents, rope_keys = descriptors
            kv_descriptors[:] = latents, latents, rope_keys, rope_keys  # The kernel ignores the last descriptor.
        else:
            keys, values = descriptors
            kv_descriptors[:] = keys, values, values, values  # The kernel ignores the last two descriptors.
        self._cache_state[_N_COMMON_FIELDS:] = 0  # Forget each batch row's left padding and sequence length.
        self._cache_state[_CAPACITY] = buffers[0].capacity
        self._cache_state[_WINDOW] = min(self._window, max_window)


@cache
def _compile_append(dtypes_and_widths: tuple[tuple[str, int], ...], is_chunked: bool) -> CompiledKernel:
    """Compile the append kernel for new key and value arrays of the given dtypes and widths."""

    @jit(n_pointers=1, n_integers=5)
    def kernel(emitter: Emitter) -> None:
        append = _AppendEmitter(emitter)
        append.store_bounds(is_chunked)
        append.copy_to_cache(dtypes_and_widths)

    return kernel


class _AppendEmitter:
    """Emits the append kernel, whose task covers `_n_positions` input positions of one batch row.

    The kernel's table lists the bounds, the cache's state, the new arrays (sources), and the cache's buffers (targets).
    A *position* counts from the start of the input, fillers included. An *index* counts in the cache, and may exceed
    the capacity of a ring buffer. `_start_index` is where the first new token goes. `a.at_least(b)` emits max(a, b).
    """

    def __init__(self, emitter: Emitter) -> None:
        """Read the kernel's arguments, and load the state of the cache."""
        self._emitter = emitter
        self._batch_row, self._first_position, self._n_positions, self._n_kv_heads, input_length = emitter.integers
        self._bounds = StridedArray(emitter, _BOUNDS_DESCRIPTOR, "int32")
        cache_state = StridedArray(emitter, _STATE_DESCRIPTOR, "int32").at()
        left_padding_field = self._batch_row * _FIELDS_PER_ROW + _LEFT_PADDING
        sequence_length_field = self._batch_row * _FIELDS_PER_ROW + _SEQUENCE_LENGTH

        def load(field: Value | int) -> Value:
            return (cache_state + field).load().convert("sext", LONG)

        self._start_index = load(_START)
        self._oldest_index = load(_OLDEST)
        self._n_fillers = load(_N_FILLERS)
        self._capacity = load(_CAPACITY)
        self._window = load(_WINDOW)
        self._left_padding = load(left_padding_field)
        sequence_length = load(sequence_length_field)  # This includes the new tokens.
        self._origin = self._to_index(input_length) - sequence_length

    def _to_index(self, position: Value) -> Value:
        return self._start_index + position - self._n_fillers

    def store_bounds(self, is_chunked: bool) -> None:
        """Store each query's bounds. A query sees back to the start of its window or chunk, except for left padding."""
        with self._emitter.loop(self._n_positions) as offset:
            position = self._first_position + offset
            index = self._to_index(position)
            n_earlier_keys = (index - self._origin) % self._window if is_chunked else self._window - 1
            # The padding count turns negative once a sliding window has moved past all the padding.
            padding_end = self._oldest_index + self._left_padding.at_least(0)
            first_key = padding_end.at_least(index - n_earlier_keys)
            causal_end = index + 1
            is_filler = position.less_than(self._n_fillers)
            end_key = where(is_filler, 0, causal_end)  # A filler sees no keys.
            for field, value in enumerate((first_key, end_key, self._capacity, self._origin)):
                (self._bounds.at(self._batch_row, position) + field).store(value.convert("trunc", INT))

    def copy_to_cache(self, dtypes_and_widths: tuple[tuple[str, int], ...]) -> None:
        """Copy the task's positions, except for fillers, from each new array into its buffer in the cache."""
        emitter = self._emitter
        n_sources = len(dtypes_and_widths)
        first_real_position = self._first_position.at_least(self._n_fillers)
        with emitter.loop_between(first_real_position, self._first_position + self._n_positions) as position:
            index = self._to_index(position)
            wrapped_index = index - self._capacity
            slot = where(index.less_than(self._capacity), index, wrapped_index)
            for source_descriptor, (dtype, width) in enumerate(dtypes_and_widths, start=_FIRST_SOURCE_DESCRIPTOR):
                load_dtype, store_dtype = _COPY_TYPES[dtype]
                source = StridedArray(emitter, source_descriptor, load_dtype)
                target = StridedArray(emitter, source_descriptor + n_sources, store_dtype)
                lanes = vector_lanes(width)
                with emitter.loop(self._n_kv_heads) as head, emitter.loop(width, step=lanes) as feature:
                    destination = target.at(self._batch_row, head, slot) + feature
                    destination.store((source.at(self._batch_row, head, position) + feature).load(lanes))
