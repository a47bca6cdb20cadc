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

from exo_kernels.codegen.emitter import Emitter, Value, jit, where
from exo_kernels.codegen.jit import INT, LONG, Array, CompiledKernel, buffer_address
from exo_kernels.codegen.strided import StridedArray, describe_arrays, index_grid, vector_lanes
from exo_kernels.runtime.operation import Step, apply
from exo_kernels.runtime.thread_pool import build_tasks
from exo_kernels.sdpa.attention import AttentionOperation
from exo_kernels.sdpa.attention_operands import AttentionKind
from exo_kernels.sdpa.cache_buffers import Buffers, Reserve
from exo_kernels.sdpa.kv_quantization import quantize, rotate

_NO_WINDOW = 1 << 30
_POSITIONS_PER_TASK = 16
_BOUNDS_PER_QUERY = 4
_MAX_CACHE_BUFFERS = 4
_LOAD_STORE_DTYPES = {"float32": ("float32", "float16"), "uint32": ("int32", "int32"), "float16": ("int16", "int16")}
_START_FIELD, _OLDEST_FIELD, _N_FILLERS_FIELD, _CAPACITY_FIELD, _WINDOW_FIELD = range(5)  # Indices in `_cache_state`.
_LEFT_PADDING_FIELD, _SEQUENCE_LENGTH_FIELD = 5, 6  # These belong to batch row 0, and repeat for each further row.
_N_COMMON_FIELDS, _FIELDS_PER_ROW = 5, 2
_LEFT_PADDING_SLICE = slice(_LEFT_PADDING_FIELD, None, _FIELDS_PER_ROW)
_SEQUENCE_LENGTH_SLICE = slice(_SEQUENCE_LENGTH_FIELD, None, _FIELDS_PER_ROW)
_BOUNDS_DESCRIPTOR, _STATE_DESCRIPTOR, _FIRST_SOURCE_DESCRIPTOR = range(3)  # Rows of the append kernel's table.


def cached_attention(
    queries: mx.array,
    keys: mx.array,
    values: mx.array,
    layer_cache: Any,
    *,
    reserve: Reserve,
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
        reserve: Makes room in the cache before each run.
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
    operation = CachedAttention(kind, n_kv_heads, reserve, window or _NO_WINDOW, is_shared, is_chunked)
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
        reserve: Reserve,
        window: int = _NO_WINDOW,
        is_shared: bool = False,
        is_chunked: bool = False,
    ) -> None:
        """Configure the attention of one layer.

        `is_shared` means that an earlier layer shares the cache and has already made room for the new positions.
        `is_chunked` means that windows start at multiples of `window` instead of sliding.
        """
        super().__init__(kind, n_kv_heads)
        self._reserve = reserve
        self._window = window
        self._is_cache_shared = is_shared
        self._is_chunked = is_chunked
        self._is_quantized = kind.bits != 0
        self._part_dtypes = (mx.uint32, mx.float16) if self._is_quantized else (mx.float16,)
        self._buffers_in_tables: list[Buffers] = []

    def describe(self) -> str:
        window_name = "chunk" if self._is_chunked else "window"
        window = "" if self._window == _NO_WINDOW else f" {window_name}={self._window}"
        softcap = f" softcap={self.kind.softcap:g}" if self.kind.softcap else ""
        bits = f" bits={self.kind.bits}" if self.kind.bits else ""
        return f"CachedAttention scale={self.kind.scale:g}{window}{softcap}{bits}"

    def plan(self, inputs: Sequence[Array], outputs: Sequence[Array]) -> list[Step]:
        """Plan the tasks of the append kernel, and then the tasks of the attention kernel."""
        queries, *kv_and_sinks = inputs
        n_new_arrays = 2 * len(self._part_dtypes)  # Each part of the cache gets new keys and new values.
        new_arrays = kv_and_sinks[:n_new_arrays]
        sinks = kv_and_sinks[n_new_arrays] if len(kv_and_sinks) > n_new_arrays else None
        bounds = outputs[2]  # The first two outputs are the attention kernel's result and its scratch memory.
        self._create_append_table(new_arrays, bounds)
        append_step = self._plan_append(new_arrays)
        mask = (bounds, None)  # The bounds alone describe a causal mask, so no additive bias is needed.
        cache_placeholders = [None] * _MAX_CACHE_BUFFERS  # These reserve descriptors, which `bind` fills in.
        return [append_step, *self.plan_attention(queries, sinks, outputs, mask, *cache_placeholders)]

    def _create_append_table(self, new_arrays: list[Array], bounds: Array) -> None:
        """Create the append kernel's table and `_cache_state`, and record the shapes that `bind` needs.

        `new_arrays` is `[keys, values]`, followed by `[key_scales, value_scales]` for a quantized cache.
        """
        keys_by_part, values_by_part = new_arrays[0::2], new_arrays[1::2]
        batch_size, n_kv_heads, length, _ = keys_by_part[0].shape
        self._shape = batch_size, n_kv_heads, length
        self._key_widths = [keys.shape[3] for keys in keys_by_part]
        self._value_widths = [values.shape[3] for values in values_by_part]
        self._cache_state = np.zeros(_N_COMMON_FIELDS + _FIELDS_PER_ROW * batch_size, np.int32)
        cache_placeholders = [None] * len(new_arrays)  # `bind` replaces these with the cache's buffers.
        self._append_table = describe_arrays(bounds, self._cache_state, *new_arrays, *cache_placeholders)
        self._buffers_in_tables = []

    def _plan_append(self, new_arrays: list[Array]) -> Step:
        """Plan tasks that each append some positions of one batch row. Each new array is [B, n_kv_heads, L, D]."""
        batch_size, n_kv_heads, length = self._shape
        batch_rows, first_positions = index_grid(range(batch_size), range(0, length, _POSITIONS_PER_TASK))
        position_counts = np.minimum(_POSITIONS_PER_TASK, length - first_positions)
        per_task_args = batch_rows, first_positions, position_counts  # Each of these arrays has one entry per task.
        dtypes_and_widths = tuple((array.dtype.name, array.shape[3]) for array in new_arrays)
        kernel = _compile_append(dtypes_and_widths, self._is_chunked)
        return build_tasks(kernel, buffer_address(self._append_table), *per_task_args, n_kv_heads, length)

    def bind(self, cache: Any, n_fillers: int = 0) -> None:
        """Make room in the cache for the new positions, and tell the kernels where to write and read."""
        batch_size, n_kv_heads, length = self._shape
        parts = cache.parts if self._is_quantized else (cache,)
        if not self._is_cache_shared:  # In a shared cache, an earlier layer has already made room.
            for index, part in enumerate(parts):
                key_shape = batch_size, n_kv_heads, length - n_fillers, self._key_widths[index]
                self._reserve(part, key_shape, self._value_widths[index], self._part_dtypes[index])
        first_part = parts[0]  # All parts hold the same positions.
        current_buffers = [part.buffers for part in parts]
        if current_buffers != self._buffers_in_tables:  # This is another cache, or the cache has been reallocated.
            self._switch_buffers(current_buffers, max_window=getattr(first_part, "max_size", _NO_WINDOW))
        # `_reserve` has recorded in `buffers` the cache indices of the first new token and the oldest token.
        self._cache_state[_START_FIELD] = first_part.buffers.start
        self._cache_state[_OLDEST_FIELD] = first_part.buffers.oldest
        self._cache_state[_N_FILLERS_FIELD] = n_fillers
        if hasattr(first_part, "left_padding"):  # Only a batched cache has padding.
            self._cache_state[_LEFT_PADDING_SLICE] = np.asarray(first_part.left_padding)
        self._cache_state[_SEQUENCE_LENGTH_SLICE] = np.asarray(first_part.offset)

    def _switch_buffers(self, buffers_by_part: list[Buffers], max_window: int) -> None:
        """Make both kernels use other cache buffers, and store the new capacity and window in `_cache_state`."""
        self._buffers_in_tables = buffers_by_part
        self._write_cache_descriptors(descriptors=np.concatenate([buffers.rows for buffers in buffers_by_part]))
        self._cache_state[_N_COMMON_FIELDS:] = 0  # Forget each batch row's left padding and sequence length.
        self._cache_state[_CAPACITY_FIELD] = buffers_by_part[0].capacity
        self._cache_state[_WINDOW_FIELD] = min(self._window, max_window)

    def _write_cache_descriptors(self, descriptors: Array) -> None:
        """Write the descriptors of the cache to the end of both tables. Each part has two: its keys and its values."""
        self._append_table[-len(descriptors) :] = descriptors
        # The attention table ends with four descriptors: keys, values, key scales or RoPE keys, and value scales.
        if self._is_quantized:
            self.table[-_MAX_CACHE_BUFFERS:] = descriptors
        elif self.kind.rope_width:  # In latent attention, one buffer serves as both keys and values.
            latents, rope_keys = descriptors
            self.table[-_MAX_CACHE_BUFFERS:] = latents, latents, rope_keys, rope_keys  # The last entry is unused.
        else:
            keys, values = descriptors
            self.table[-_MAX_CACHE_BUFFERS:] = keys, values, values, values  # The last two entries are unused.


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
    the capacity of a ring buffer. `_start_index` is where the first new token goes, and `_oldest_index` is the oldest
    token that is still cached. The cache's state is an int32 array, which the `_*_FIELD` constants index. It has
    five fields for the whole batch, followed by `_FIELDS_PER_ROW` for each batch row. `a.at_least(b)` emits max(a, b).
    """

    def __init__(self, emitter: Emitter) -> None:
        """Read the kernel's arguments, and load the state of the cache."""
        self._emitter = emitter
        self._batch_row, self._first_position, self._n_positions, self._n_kv_heads, input_length = emitter.integers
        self._bounds = StridedArray(emitter, _BOUNDS_DESCRIPTOR, "int32")
        cache_state = StridedArray(emitter, _STATE_DESCRIPTOR, "int32").at()  # The address of the array's first field.
        left_padding_field = self._batch_row * _FIELDS_PER_ROW + _LEFT_PADDING_FIELD
        sequence_length_field = self._batch_row * _FIELDS_PER_ROW + _SEQUENCE_LENGTH_FIELD

        def load(field: Value | int) -> Value:
            return (cache_state + field).load().convert("sext", LONG)

        self._start_index = load(_START_FIELD)
        self._oldest_index = load(_OLDEST_FIELD)
        self._n_fillers = load(_N_FILLERS_FIELD)
        self._capacity = load(_CAPACITY_FIELD)
        self._window = load(_WINDOW_FIELD)
        self._left_padding = load(left_padding_field)
        sequence_length = load(sequence_length_field)  # This includes the new tokens.
        sequence_end_index = self._to_index(input_length)
        self._origin = sequence_end_index - sequence_length  # The index of the sequence's first token.

    def _to_index(self, position: Value) -> Value:
        return self._start_index + position - self._n_fillers

    def store_bounds(self, is_chunked: bool) -> None:
        """Store each query's bounds. A query sees the keys of its window up to itself, but never the left padding."""
        with self._emitter.loop(self._n_positions) as offset:
            position = self._first_position + offset
            index = self._to_index(position)
            chunk_size = window = self._window  # A chunked window starts at a multiple of its size and does not slide.
            n_earlier_keys = (index - self._origin) % chunk_size if is_chunked else window - 1
            # A ring buffer subtracts every token that it drops from `left_padding`. A negative count means no padding.
            padding_end = self._oldest_index + self._left_padding.at_least(0)  # Padding begins at the oldest token.
            first_key = padding_end.at_least(index - n_earlier_keys)
            causal_end = index + 1
            is_filler = position.less_than(self._n_fillers)
            end_key = where(is_filler, 0, causal_end)  # A filler sees no keys.
            for field, value in enumerate((first_key, end_key, self._capacity, self._origin)):
                (self._bounds.at(self._batch_row, position) + field).store(value.convert("trunc", INT))

    def copy_to_cache(self, dtypes_and_widths: tuple[tuple[str, int], ...]) -> None:
        """Copy the task's positions, except for fillers, from each source array to its target buffer in the cache.

        A float32 source is converted to float16. The integers and scales of a quantized source are copied unchanged.
        """
        emitter = self._emitter
        n_sources = len(dtypes_and_widths)
        first_real_position = self._first_position.at_least(self._n_fillers)
        with emitter.loop_between(first_real_position, self._first_position + self._n_positions) as position:
            index = self._to_index(position)
            index_past_end = index - self._capacity  # An index is below twice the capacity, so it wraps only once.
            wrapped_index = where(index.less_than(self._capacity), index, index_past_end)
            for source_descriptor, (dtype, width) in enumerate(dtypes_and_widths, start=_FIRST_SOURCE_DESCRIPTOR):
                target_descriptor = source_descriptor + n_sources  # The targets follow the sources, in the same order.
                load_dtype, store_dtype = _LOAD_STORE_DTYPES[dtype]
                source = StridedArray(emitter, source_descriptor, load_dtype)
                target = StridedArray(emitter, target_descriptor, store_dtype)
                lanes = vector_lanes(width)
                with emitter.loop(self._n_kv_heads) as head, emitter.loop(width, step=lanes) as feature:
                    destination = target.at(self._batch_row, head, wrapped_index) + feature
                    destination.store((source.at(self._batch_row, head, position) + feature).load(lanes))
