"""Strided arrays as kernel arguments.

A task holds the address of a table and then those of its arrays. The table has an offset and the strides of each array.
An array that moves between runs, such as a KV cache, has address 0 in the tasks and its real address as the offset.
"""

from collections.abc import Sequence
from functools import lru_cache

import numpy as np

from exo_cli.engine.inference.mlx.cpu.emitter import Emitter, Pointer, Value
from exo_cli.engine.inference.mlx.cpu.jit import Array, buffer_address, host_features

_AXES = 3


def describe_array(array: Array | None, *, is_absolute: bool = False) -> list[int]:
    """Return an array's row of the table. The last axis must be contiguous, and others of length 1 broadcast."""
    if array is None:
        return [0] * (1 + _AXES)
    strides = [stride * (size > 1) for size, stride in zip(array.shape[:-1], array.strides, strict=False)]
    return [array.ctypes.data * is_absolute, *strides, *[0] * (_AXES - len(strides))]


class ArrayTable:
    """Describes arrays to a kernel, whose tasks start with `pointers`. It must outlive the tasks."""

    def __init__(self, *arrays: Array | None) -> None:
        self.rows = np.array([describe_array(array) for array in arrays], np.int64)
        self.pointers = [buffer_address(self.rows), *(0 if array is None else array.ctypes.data for array in arrays)]


class StridedArray:
    """A kernel's view of the array at `index` in its `ArrayTable`."""

    def __init__(self, emitter: Emitter, index: int, dtype: str = "float32") -> None:
        table, *addresses = emitter.pointers
        row = table.cast("int64") + (1 + _AXES) * index
        offset, *self._strides = ((row + field).load() for field in range(1 + _AXES))
        self._bytes, self._dtype = addresses[index].cast("int8") + offset, dtype

    def at(self, *indices: Value | int) -> Pointer:
        """Return the address of the vector at these leading indices."""
        pointer = self._bytes
        for stride, index in zip(self._strides, indices, strict=False):
            pointer += stride * index
        return pointer.cast(self._dtype)


@lru_cache(maxsize=256)
def index_grid(*axes: Sequence[int]) -> Array:
    """Return every combination of indices, [len(axes), N], with the last axis varying fastest."""
    return np.stack(np.meshgrid(*axes, indexing="ij")).reshape(len(axes), -1)


def vector_lanes(*widths: int) -> int:
    """Return the most float32 lanes that fit in a register and divide all `widths`."""
    return int(np.gcd.reduce([16 if "avx512bw" in host_features() else 8, *widths]))
