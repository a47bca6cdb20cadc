"""The memory of a KV cache that kernels write by address. The owner of the cache allocates it."""

import weakref
from collections.abc import Callable
from typing import Any

import mlx.core as mx
import numpy as np

from exo_kernels.codegen.strided import describe_arrays

Reserve = Callable[[Any, tuple[int, ...], int, mx.Dtype], None]
"""`reserve(cache, key_shape, value_width, dtype)` makes room for keys [B, H, L, D], and sets `cache.buffers`."""


class Buffers:
    """A cache's keys and values as kernels see them. Indices from `capacity` wrap around to 0.

    Attributes:
        rows: Two rows for a kernel's table of arrays: the address and strides of the keys, and those of the values.
        oldest: The index of the oldest position, from which a sequence's left padding counts.
        start: The index at which a kernel writes the new positions. A `Reserve` function sets `start` and `oldest`.
    """

    def __init__(self, keys: mx.array, values: mx.array) -> None:
        # The references only identify the arrays, and must not keep them alive after the cache has replaced them.
        self._keys = weakref.ref(keys)
        self._values = weakref.ref(values)
        self.rows = describe_arrays(np.asarray(keys), np.asarray(values))
        self.capacity = keys.shape[2]
        self._is_deep_copied = False
        self.oldest = 0
        self.start = 0

    def __deepcopy__(self, _memo: object) -> None:
        """Mark the buffers as shared, since a copy of the cache has the same arrays. The copy gets None."""
        self._is_deep_copied = True

    def are_owned_by(self, layer_cache: Any) -> bool:
        return not self._is_deep_copied and self._keys() is layer_cache.keys and self._values() is layer_cache.values
