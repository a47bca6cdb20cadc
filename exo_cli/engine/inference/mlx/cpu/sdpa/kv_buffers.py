"""Keeps mlx-lm's KV caches in float16, and makes room in them for kernels that write by address.

The caches keep their classes and states, so batching, trimming and saving them are unchanged. A kernel writes only to
buffers that this module allocated, and that have not been shared with a `copy.deepcopy` of the cache since.
"""

import weakref
from functools import cache
from typing import Any

import mlx.core as mx
import numpy as np

from exo_cli.engine.core.placement.runtime_memory import CACHE_GROWTH_TOKENS
from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx.caches.kv_cache import iter_leaf_caches
from exo_cli.engine.inference.mlx.cpu.codegen.jit import Array
from exo_cli.engine.inference.mlx.cpu.codegen.saturation import MAX_FLOAT16, has_saturated
from exo_cli.engine.inference.mlx.cpu.codegen.strided import describe_arrays
from exo_cli.engine.inference.mlx_lm_imports import import_model_module

_CACHE_TYPES = ("KVCache", "BatchKVCache", "RotatingKVCache", "BatchRotatingKVCache", "ChunkedKVCache")


def use_float16_caches(model: Any) -> None:
    """Make the caches that `model` creates store float32 keys and values as float16."""
    _wrap_updates()
    caches = import_model_module("cache")
    make_cache = getattr(model, "make_cache", lambda: [caches.KVCache() for _ in model.layers])

    def make_float16_cache() -> Any:
        layer_caches = make_cache()
        for leaf in iter_leaf_caches(layer_caches):
            leaf.is_float16 = True
        return layer_caches

    model.make_cache = make_float16_cache


@cache
def _wrap_updates() -> None:
    """Patch mlx-lm's caches, once, so that `update_and_fetch` stores float16 where it is wanted."""

    def wrap(update: Any) -> Any:
        def update_and_fetch(self: Any, keys: mx.array, values: mx.array) -> Any:
            self.buffers = None  # MLX may now move or share the arrays, so kernels must not write to them.
            is_float16 = getattr(self, "is_float16", False) if self.keys is None else self.keys.dtype == mx.float16
            if is_float16 and keys.dtype == mx.float32:
                keys = _to_float16(keys)
                values = _to_float16(values)
            return update(self, keys, values)

        return update_and_fetch

    caches = import_model_module("cache")
    for name in _CACHE_TYPES:
        cache_type = getattr(caches, name)
        patches.replace_function(cache_type, "update_and_fetch", wrap(cache_type.update_and_fetch))


def _to_float16(array: mx.array) -> mx.array:
    """Convert to float16, clamping to its range. Set `has_saturated` if that changes a value."""
    if array.dtype == mx.float16:
        return array
    if array.size and mx.abs(array).max() > MAX_FLOAT16:
        has_saturated.value = 1
    return mx.clip(array, -MAX_FLOAT16, MAX_FLOAT16).astype(mx.float16)


class Buffers:
    """A cache's keys and values as kernels see them. Indices from `capacity` wrap around to 0.

    Attributes:
        rows: Their table from `describe_arrays`.
        oldest: The index of the oldest position, from which a row's left padding counts.
        start: The index of the first position that was last reserved.
    """

    def __init__(self, keys: mx.array, values: mx.array) -> None:
        self._keys = weakref.ref(keys)
        self._values = weakref.ref(values)
        self.rows = describe_arrays(np.asarray(keys), np.asarray(values))
        self.capacity = keys.shape[2]
        self._is_shared = False
        self.oldest = self.start = 0

    def __deepcopy__(self, _memo: object) -> None:
        """Mark the buffers as shared, since a copy of the cache has the same arrays. The copy gets None."""
        self._is_shared = True

    def are_owned_by(self, layer_cache: Any) -> bool:
        return not self._is_shared and self._keys() is layer_cache.keys and self._values() is layer_cache.values


def reserve_positions(layer_cache: Any, key_shape: tuple[int, ...], value_width: int, dtype: mx.Dtype) -> None:
    """Advance a plain, rotating or chunked cache, as if keys of `key_shape` [B, H, L, D] had been appended.

    The buffers are reallocated if they are too small or not the cache's own, which counts as a capacity of 0.
    `layer_cache.buffers.start` then tells a kernel where to write.
    """
    buffers = getattr(layer_cache, "buffers", None)
    capacity = buffers.capacity if buffers and buffers.are_owned_by(layer_cache) else 0
    length = key_shape[2]
    window = getattr(layer_cache, "max_size", None)  # Only a rotating cache, which is a ring buffer, has one.
    has_index = hasattr(layer_cache, "_idx")  # Batch and rotating caches write at an index other than their offset.
    is_batch = hasattr(layer_cache, "left_padding")
    write_index = layer_cache._idx if has_index else layer_cache.offset
    n_cached = layer_cache.size()

    # Make room. By default, the new positions follow the cached ones, and none is dropped.
    start = write_index
    oldest = n_dropped = 0
    if hasattr(layer_cache, "chunk_size"):  # A chunked cache's buffers begin at its `start_position`.
        start = write_index - layer_cache.start_position
        if start + length > capacity:  # Keep only the last chunk. Doing so in every step, like mlx-lm, would copy it.
            n_dropped = max(0, start - layer_cache.chunk_size)
            last_chunk = n_dropped, start
            start = start - n_dropped
            _reallocate(layer_cache, key_shape, value_width, dtype, [last_chunk], _round_up_capacity(start + length))
            layer_cache.start_position += n_dropped
    elif window is None or n_cached + length <= window:  # Nothing is dropped, but the buffers may have to grow.
        if write_index + length > capacity:
            capacity = _round_up_capacity(write_index + length)
            if window:
                capacity = min(capacity, window)
            _reallocate(layer_cache, key_shape, value_width, dtype, [(0, write_index)], capacity)
    elif length == 1 and capacity == window:  # The ring buffer is full, so overwrite its oldest position.
        write_index = write_index % window
        n_dropped = 1
        oldest = write_index + 1
        start = write_index + window  # This is after `oldest`, and kernels wrap it around to `write_index`.
    else:  # Like mlx-lm, unroll the ring: keep the last `window - 1` positions in order, followed by the new ones.
        n_stored = max(write_index, n_cached)
        n_dropped = max(0, n_stored - (window - 1))
        spans = _list_ring_spans(write_index, n_stored, n_dropped)
        write_index = start = n_stored - n_dropped
        _reallocate(layer_cache, key_shape, value_width, dtype, spans, write_index + length)

    # Update the counters that mlx-lm's own `update_and_fetch` would.
    if has_index:
        layer_cache._idx = write_index + length
    if is_batch:
        layer_cache.offset = mx.array(np.asarray(layer_cache.offset) + length)
    else:
        layer_cache.offset += length
    if is_batch and window:
        layer_cache.left_padding = mx.array(np.asarray(layer_cache.left_padding) - n_dropped)
        layer_cache._offset = layer_cache._offset + length
        layer_cache.rotated = oldest > 0
    layer_cache.buffers.oldest = oldest
    layer_cache.buffers.start = start


def _list_ring_spans(write_index: int, n_stored: int, n_dropped: int) -> list[tuple[int, int]]:
    """Return the (start, end) spans of a ring buffer's positions, oldest first, without the `n_dropped` oldest."""
    n_older = n_stored - write_index  # The oldest positions lie from `write_index` on, and the newer ones before it.
    n_newer_dropped = max(0, n_dropped - n_older)
    return [(write_index + n_dropped, n_stored), (n_newer_dropped, write_index)]


def _round_up_capacity(n_positions: int) -> int:
    """Round up to a power of two, and beyond `CACHE_GROWTH_TOKENS` to a multiple of that.

    A batch is copied with all its spare room whenever a request joins or leaves it, so short rows get little.
    """
    step = min(CACHE_GROWTH_TOKENS, 1 << (n_positions - 1).bit_length())
    return n_positions + -n_positions % step


def _reallocate(
    layer_cache: Any,
    key_shape: tuple[int, ...],
    value_width: int,
    dtype: mx.Dtype,
    spans: list[tuple[int, int]],
    capacity: int,
) -> None:
    """Give the cache new buffers of `capacity` positions, which start with its old (start, end) index `spans`."""
    _wrap_updates()  # From now on, mlx-lm's own updates must invalidate `buffers`.
    batch_size, n_heads, _, key_width = key_shape
    for name, width in (("keys", key_width), ("values", value_width)):
        old = getattr(layer_cache, name)
        new = mx.empty((batch_size, n_heads, capacity, width), dtype)
        target = _view_as_uint16(new)  # Writing to this NumPy view fills the MLX array in place.
        n_copied = 0
        for first, end in spans:
            if first < end:
                span = old[:, :, first:end]
                destination = slice(n_copied, n_copied + end - first)
                target[:, :, destination] = _view_as_uint16(span if span.dtype == dtype else _to_float16(span))
                n_copied += end - first
        target[:, :, n_copied:] = 0
        setattr(layer_cache, name, new)
    layer_cache.buffers = Buffers(layer_cache.keys, layer_cache.values)


def _view_as_uint16(array: mx.array) -> Array:
    mx.eval(array)  # An error during NumPy's implicit evaluation would abort the process.
    return np.asarray(array).view(np.uint16)
