"""Causal attention that appends to a float16 or quantized KV cache itself, so that a program can replay it."""

from collections.abc import Sequence
from functools import cache
from typing import Any

import mlx.core as mx
import numpy as np

from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, jit
from exo_cli.engine.inference.mlx.cpu.codegen.jit import INT, LONG, Array, CompiledKernel, buffer_address
from exo_cli.engine.inference.mlx.cpu.codegen.strided import StridedArray, describe_arrays, index_grid, vector_lanes
from exo_cli.engine.inference.mlx.cpu.runtime.operation import Step, apply
from exo_cli.engine.inference.mlx.cpu.runtime.thread_pool import build_tasks
from exo_cli.engine.inference.mlx.cpu.sdpa.attention import AttentionOperation
from exo_cli.engine.inference.mlx.cpu.sdpa.attention_operands import AttentionKind
from exo_cli.engine.inference.mlx.cpu.sdpa.kv_buffers import Buffers, reserve_positions
from exo_cli.engine.inference.mlx.cpu.sdpa.kv_quantization import quantize, rotate

_NO_WINDOW = 1 << 30
_TASK_POSITIONS = 16
_COPY_TYPES = {"float32": ("float32", "float16"), "uint32": ("int32", "int32"), "float16": ("int16", "int16")}
"""By the type of a new array: the types as which it is loaded and stored."""
_START, _OLDEST, _N_FILLERS, _CAPACITY, _WINDOW, _PADDING, _N_POSITIONS = range(7)
"""The fields of the *cursor*, an int32 array that tells the append kernel the state of the cache.

`_START` and `_OLDEST` are the cache indices of the first new position and of the oldest one. *Fillers* are padding
positions in front of the input, which are not stored. The last two fields repeat for each batch row: its left padding,
and its number of positions, the new ones included.
"""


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
    """Append keys and values [B, n_kv_heads, L, D] to a cache, and attend to it from queries [B, H, L, Dk].

    A query sees the last `window` positions up to its own, except for left padding. If `is_latent`, the keys are also
    the values, and `values` are the RoPE keys. If `is_shared`, an earlier layer has just appended these positions.
    If `is_chunked`, windows do not slide, but start at the multiples of their size.
    """
    _, n_kv_heads, _, key_width = keys.shape
    if is_latent:
        rope_width, value_width = values.shape[3], key_width
    else:
        rope_width, value_width = 0, values.shape[3]
    bits = getattr(layer_cache, "level_bits", 0)
    dtype = "int8" if bits else "float16"
    group_size = queries.shape[1] // n_kv_heads
    kind = AttentionKind(group_size, key_width, rope_width, value_width, dtype, scale, softcap, bits=bits)
    if bits:  # `quantize` applies a Hadamard rotation, so the queries need it too.
        key_words, key_scales = quantize(keys, bits)
        value_words, value_scales = quantize(values, bits)
        inputs = [rotate(queries), key_words, value_words, key_scales, value_scales]
    else:
        inputs = [array.astype(mx.float32) for array in (queries, keys, values)]
    if sinks is not None:
        inputs.append(sinks.astype(mx.float32))
    operation = CachedAttention(kind, n_kv_heads, window or _NO_WINDOW, is_shared, is_chunked)
    bounds_spec = (queries.shape[0], queries.shape[2], 4), mx.int32  # [B, L, 4]: each query's `KeyRanges` bounds.
    output_specs = [*operation.output_specs(queries), bounds_spec]
    out = apply(operation, inputs, output_specs, layer_cache)[0]  # The other outputs are scratch.
    if bits:
        out = rotate(out)  # The rotation is its own inverse.
    return out.swapaxes(1, 2)


class CachedAttention(AttentionOperation):
    """Appends to a KV cache and attends to it. Its inputs are the queries, the new keys and values, and any sinks.

    A quantized cache has two *parts*, for the packed integers and for the scales, each with keys and values. The first
    round stores the new positions and computes each query's range of keys (its *bounds*), which is the last output.
    """

    def __init__(
        self,
        kind: AttentionKind,
        n_kv_heads: int,
        window: int = _NO_WINDOW,
        is_shared: bool = False,
        is_chunked: bool = False,
    ) -> None:
        super().__init__(kind, n_kv_heads)
        self._window = window
        self._is_shared = is_shared
        self._is_chunked = is_chunked
        self._dtypes = (mx.uint32, mx.float16) if kind.bits else (mx.float16,)
        self._buffers: list[Buffers] = []

    def describe(self) -> str:
        window_name = "chunk" if self._is_chunked else "window"
        window = "" if self._window == _NO_WINDOW else f" {window_name}={self._window}"
        softcap = f" softcap={self.kind.softcap:g}" if self.kind.softcap else ""
        bits = f" bits={self.kind.bits}" if self.kind.bits else ""
        return f"CachedAttention scale={self.kind.scale:g}{window}{softcap}{bits}"

    def plan(self, inputs: Sequence[Array], outputs: Sequence[Array]) -> list[Step]:
        """Plan the round that appends to the cache, then the attention. `bind` fills in the cache's addresses."""
        queries, *others = inputs
        bounds = outputs[2]
        n_arrays = 2 * len(self._dtypes)  # Keys and values for each part of the cache.
        new_arrays = others[:n_arrays]
        sinks = others[n_arrays:]
        self._shape = new_arrays[0].shape[:3]
        self._widths = [array.shape[3] for array in new_arrays]
        self._buffers = []
        batch_size, n_kv_heads, length = self._shape
        self._cursor = np.zeros(_PADDING + 2 * batch_size, np.int32)
        cache_placeholders = [None] * n_arrays
        self._append_table = describe_arrays(bounds, self._cursor, *new_arrays, *cache_placeholders)
        # A task appends up to `_TASK_POSITIONS` positions of one batch row.
        row, first = index_grid(range(batch_size), range(0, length, _TASK_POSITIONS))
        count = np.minimum(_TASK_POSITIONS, length - first)
        kernel = _compile_append(tuple((array.dtype.name, array.shape[3]) for array in new_arrays), self._is_chunked)
        append = build_tasks(kernel, buffer_address(self._append_table), row, first, count, n_kv_heads, length)
        key_ranges = bounds, None  # The scores have no bias.
        kv_placeholders = [None] * 4  # Keys, values, and two arrays of scales or RoPE keys.
        attention = self.plan_attention(queries, sinks[0] if sinks else None, outputs, key_ranges, *kv_placeholders)
        return [append, *attention]

    def bind(self, cache: Any, n_fillers: int = 0) -> None:
        """Reserve the new positions in the cache, then point the kernels' tables at its buffers and set the cursor."""
        batch_size, n_kv_heads, length = self._shape
        parts = cache.parts if self.kind.bits else (cache,)
        if not self._is_shared:
            for index, part in enumerate(parts):
                key_width, value_width = self._widths[2 * index], self._widths[2 * index + 1]
                key_shape = batch_size, n_kv_heads, length - n_fillers, key_width
                reserve_positions(part, key_shape, value_width, self._dtypes[index])
        first_part = parts[0]  # All parts hold the same positions.
        current_buffers = [part.buffers for part in parts]
        if current_buffers != self._buffers:  # This is another cache, or it has been reallocated.
            self._switch_buffers(current_buffers, max_window=getattr(first_part, "max_size", _NO_WINDOW))
        self._cursor[_START] = first_part.buffers.start
        self._cursor[_OLDEST] = first_part.buffers.oldest
        self._cursor[_N_FILLERS] = n_fillers
        # These two fields alternate, with one pair for each batch row.
        if hasattr(first_part, "left_padding"):
            self._cursor[_PADDING::2] = np.asarray(first_part.left_padding)
        self._cursor[_N_POSITIONS::2] = np.asarray(first_part.offset)

    def _switch_buffers(self, buffers: list[Buffers], max_window: int) -> None:
        """Point both kernel tables at the buffers of a cache's parts, and reset the cursor's fields for that cache."""
        self._buffers = buffers
        rows = np.concatenate([part_buffers.rows for part_buffers in buffers])  # Each part's keys, then its values.
        self._append_table[-len(rows) :] = rows
        # The attention table ends with the keys, the values, and two rows for scales or RoPE keys.
        if self.kind.bits:
            self.table[-4:] = rows
        elif self.kind.rope_width:  # Latent keys are also the values, and the cache's values are the RoPE keys.
            self.table[-4:] = rows[[0, 0, 1, 1]]
        else:
            self.table[-4:] = rows[[0, 1, 1, 1]]
        self._cursor[_PADDING:] = 0
        self._cursor[_CAPACITY] = buffers[0].capacity
        self._cursor[_WINDOW] = min(self._window, max_window)


@cache
def _compile_append(arrays: tuple[tuple[str, int], ...], is_chunked: bool) -> CompiledKernel:
    """Compile a kernel that stores the `KeyRanges` bounds of new positions, then copies them into the cache.

    It takes the table, a batch row, a first position, the number of positions, the number of KV heads and L.
    `arrays` has the type and width of each new array.
    """

    @jit(1, 5)
    def kernel(emitter: Emitter) -> None:
        row, first, count, n_kv_heads, length = emitter.integers
        bounds, cursor = (StridedArray(emitter, index, "int32") for index in range(2))
        start, oldest, n_fillers, capacity, window, padding, n_positions = (
            (cursor.at() + field).load().convert("sext", LONG)
            for field in (_START, _OLDEST, _N_FILLERS, _CAPACITY, _WINDOW, row * 2 + _PADDING, row * 2 + _N_POSITIONS)
        )
        origin = start + length - n_fillers - n_positions  # The cache index of the sequence's first position.
        # Store each query's bounds. It sees back to the start of its window or chunk, but not into the left padding.
        with emitter.loop(count) as offset:
            position = first + offset
            index = start + position - n_fillers
            n_earlier_keys = (index - origin) % window if is_chunked else window - 1
            first_key = (oldest + padding.at_least(0)).at_least(index - n_earlier_keys)
            end = (index + 1).replace(position.less_than(n_fillers), 0)  # A filler sees no keys.
            for field, value in enumerate((first_key, end, capacity, origin)):
                (bounds.at(row, position) + field).store(value.convert("trunc", INT))
        # Copy the positions after the fillers. The table has the bounds, the cursor, the sources, then the targets.
        with emitter.loop_between(first.at_least(n_fillers), first + count) as position:
            index = start + position - n_fillers
            slot = (index - capacity).replace(index.less_than(capacity), index)  # Indices wrap around at `capacity`.
            for table_row, (dtype, width) in enumerate(arrays, start=2):
                load_dtype, store_dtype = _COPY_TYPES[dtype]
                source = StridedArray(emitter, table_row, load_dtype)
                target = StridedArray(emitter, table_row + len(arrays), store_dtype)
                lanes = vector_lanes(width)
                with emitter.loop(n_kv_heads) as head, emitter.loop(width, lanes) as column:
                    (target.at(row, head, slot) + column).store((source.at(row, head, position) + column).load(lanes))

    return kernel
