"""Keeps mlx-lm's KV caches in float16, and makes room in them for kernels that write by address.

The caches keep their classes and states, so batching, trimming and saving them are unchanged. A kernel writes only to
buffers that this module allocated, and that have not been shared with a `copy.deepcopy` of the cache since.
This module records those buffers in an extra attribute of the cache, `buffers`, which mlx-lm's updates reset to None.

A rotating cache is a ring buffer for a sliding window. A cache's *write index* is where its next position goes.
mlx-lm's batched and rotating caches keep the write index in `_idx`. Others use `offset`, the sequence length.
"""

import math
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import mlx.core as mx
import numpy as np

from exo_cli.engine.core.placement.runtime_memory import CACHE_GROWTH_TOKENS
from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx.caches.kv_cache import iter_leaf_caches
from exo_cli.engine.inference.mlx.kernels import MAX_FLOAT16, Array, Buffers, has_saturated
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
    """Patch mlx-lm's caches, once, so that `update_and_fetch` resets `buffers` and keeps float16 caches float16."""

    def wrap(update: Any) -> Any:
        def update_and_fetch(self: Any, keys: mx.array, values: mx.array) -> Any:
            self.buffers = None  # MLX may now move or share the arrays, so kernels must not write to them.
            is_empty = self.keys is None  # An empty cache has no dtype, only the flag that `use_float16_caches` sets.
            is_float16 = getattr(self, "is_float16", False) if is_empty else self.keys.dtype == mx.float16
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


def reserve_positions(layer_cache: Any, key_shape: tuple[int, ...], value_width: int, dtype: mx.Dtype) -> None:
    """Make room in a cache for new keys of `key_shape` [B, H, L, D], and advance the cache as if they were appended.

    In `layer_cache.buffers`, set `oldest` to the oldest position's index, and `start` to where the new positions go.
    """
    buffers = getattr(layer_cache, "buffers", None)
    # If kernels must not write to the cache's arrays, a capacity of 0 forces a reallocation.
    capacity = buffers.capacity if buffers and buffers.are_owned_by(layer_cache) else 0
    n_new = key_shape[2]
    window = getattr(layer_cache, "max_size", None)  # Only a rotating cache has a window.
    write_index = layer_cache._idx if hasattr(layer_cache, "_idx") else layer_cache.offset
    reallocate = partial(_reallocate, layer_cache, key_shape, value_width, dtype)

    if hasattr(layer_cache, "chunk_size"):  # This is the cache of a layer with chunked attention.
        _reserve_in_chunked_cache(layer_cache, write_index, n_new, capacity, reallocate)
    elif window is None or layer_cache.size() + n_new <= window:  # Nothing is dropped, but the buffers may grow.
        if write_index + n_new > capacity:
            new_capacity = _round_up_capacity(write_index + n_new)
            reallocate(kept_spans=[(0, write_index)], capacity=min(new_capacity, window) if window else new_capacity)
        _advance_counters(layer_cache, write_index, n_new)
        layer_cache.buffers.oldest, layer_cache.buffers.start = 0, write_index
    elif n_new == 1 and capacity == window:  # The ring buffer is full, and one token can replace the oldest token.
        _overwrite_oldest(layer_cache, slot=write_index % window, capacity=capacity)
    else:  # The window overflows, and either there are several new tokens or the buffers cannot be used as a ring.
        _unroll_ring(layer_cache, write_index, n_new, reallocate)


def _overwrite_oldest(layer_cache: Any, slot: int, capacity: int) -> None:
    """Reserve `slot` of a full ring buffer for one new position, which replaces the oldest position.

    Kernels need indices that rise from oldest to newest, and take each index modulo the capacity. With a capacity of 4
    and the new position in slot 1, the indices are 2, 3, 4, 5, which stand for the slots 2, 3, 0, 1.
    """
    _advance_counters(layer_cache, write_index=slot, n_new=1, n_dropped=1, is_rotated=True)
    layer_cache.buffers.oldest, layer_cache.buffers.start = slot + 1, slot + capacity


def _reserve_in_chunked_cache(
    layer_cache: Any, n_tokens: int, n_new: int, capacity: int, reallocate: Callable[..., None]
) -> None:
    """Reserve `n_new` positions after the first `n_tokens` of a sequence, in a cache that needs only its last chunk.

    Dropping older positions copies the buffers, so it is deferred until the buffers are full.
    """
    n_stored = n_tokens - layer_cache.start_position  # The positions before `start_position` were dropped earlier.
    if n_stored + n_new > capacity:
        n_dropped = max(0, n_stored - layer_cache.chunk_size)
        n_kept = n_stored - n_dropped
        reallocate(kept_spans=[(n_dropped, n_stored)], capacity=_round_up_capacity(n_kept + n_new))
        layer_cache.start_position += n_dropped
        n_stored = n_kept
    _advance_counters(layer_cache, n_tokens, n_new)
    layer_cache.buffers.oldest, layer_cache.buffers.start = 0, n_stored


def _unroll_ring(layer_cache: Any, write_index: int, n_new: int, reallocate: Callable[..., None]) -> None:
    """Copy what a rotating cache still needs to new buffers, oldest first, and reserve `n_new` positions at the end."""
    # `size()` reports at most `max_size`. After an earlier unroll, the cache can be longer, up to `write_index`.
    n_stored = max(write_index, layer_cache.size())
    n_kept = min(n_stored, layer_cache.max_size - 1)  # The first new token sees this many earlier tokens.
    n_dropped = n_stored - n_kept
    reallocate(kept_spans=_list_ring_spans(write_index, n_stored, n_dropped), capacity=n_kept + n_new)
    _advance_counters(layer_cache, write_index=n_kept, n_new=n_new, n_dropped=n_dropped)
    layer_cache.buffers.oldest, layer_cache.buffers.start = 0, n_kept


def _advance_counters(
    layer_cache: Any, write_index: int, n_new: int, *, n_dropped: int = 0, is_rotated: bool = False
) -> None:
    """Update a cache's counters as mlx-lm's `update_and_fetch` would after writing `n_new` positions at `write_index`.

    `n_dropped` positions have left the sliding window. `is_rotated` means that the ring buffer has wrapped around.
    """
    is_batch = hasattr(layer_cache, "left_padding")
    if hasattr(layer_cache, "_idx"):
        layer_cache._idx = write_index + n_new
    if is_batch:  # A batched cache has an array with the length of each sequence.
        layer_cache.offset = mx.array(np.asarray(layer_cache.offset) + n_new)
    else:
        layer_cache.offset += n_new
    if is_batch and getattr(layer_cache, "max_size", None):  # Only a rotating cache has a `max_size`.
        layer_cache.left_padding = mx.array(np.asarray(layer_cache.left_padding) - n_dropped)
        layer_cache._offset = layer_cache._offset + n_new  # `_offset` is the sequence length including padding.
        layer_cache.rotated = is_rotated


def _list_ring_spans(write_index: int, n_stored: int, n_dropped: int) -> list[tuple[int, int]]:
    """Return the (start, end) spans of a ring buffer's positions, oldest first, without the `n_dropped` oldest."""
    n_older = n_stored - write_index  # The oldest positions lie from `write_index` on, and the newer ones before it.
    n_newer_dropped = max(0, n_dropped - n_older)
    return [(write_index + n_dropped, n_stored), (n_newer_dropped, write_index)]


def _round_up_capacity(n_positions: int) -> int:
    """Round up to a power of two, or above `CACHE_GROWTH_TOKENS` to a multiple of `CACHE_GROWTH_TOKENS`.

    Small caches grow in small steps, because unused capacity is copied too whenever a request joins or leaves a batch.
    """
    next_power_of_two = 1 << (n_positions - 1).bit_length()
    step = min(CACHE_GROWTH_TOKENS, next_power_of_two)
    return math.ceil(n_positions / step) * step


def _reallocate(
    layer_cache: Any,
    key_shape: tuple[int, ...],
    value_width: int,
    dtype: mx.Dtype,
    kept_spans: list[tuple[int, int]],
    capacity: int,
) -> None:
    """Replace a cache's key and value arrays with new arrays of `capacity` positions, to which kernels may write.

    Each (start, end) range of `kept_spans` is copied from the old arrays, one after the other. The rest is zeroed.
    """
    _wrap_updates()  # Make sure that mlx-lm resets `layer_cache.buffers` if it updates the cache itself later.
    batch_size, n_heads, _, key_width = key_shape
    for name, width in (("keys", key_width), ("values", value_width)):
        old = getattr(layer_cache, name)
        new = mx.empty((batch_size, n_heads, capacity, width), dtype)
        target = _view_as_uint16(new)  # Writing to this NumPy view fills the MLX array in place.
        n_copied = 0
        for start, end in kept_spans:
            if start < end:
                span = old[:, :, start:end]
                destination = slice(n_copied, n_copied + end - start)
                target[:, :, destination] = _view_as_uint16(span if span.dtype == dtype else _to_float16(span))
                n_copied += end - start
        target[:, :, n_copied:] = 0
        setattr(layer_cache, name, new)
    layer_cache.buffers = Buffers(layer_cache.keys, layer_cache.values)


def _view_as_uint16(array: mx.array) -> Array:
    mx.eval(array)  # An error during NumPy's implicit evaluation would abort the process.
    return np.asarray(array).view(np.uint16)
