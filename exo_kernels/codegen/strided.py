"""Strided arrays as kernel arguments.

A task has room for only a few integers, so it holds the address of a table with each array's address and strides.
Pointing the tasks at other buffers, such as those of another KV cache, changes only the table.
"""

from collections.abc import Sequence
from functools import lru_cache

import numpy as np

from exo_kernels.codegen.emitter import Emitter, Pointer, Value
from exo_kernels.codegen.jit import Array, host_features, ir

_AXES = 3


def describe_arrays(*arrays: Array | None) -> Array:
    """Return a table with a row per array: its address, then the byte strides of all axes but the last.

    The last axis must be contiguous. An axis of length 1 gets stride 0, so that it broadcasts. For example, a
    contiguous float32 array [2, 1, 8] fills three entries of its row: address, 32, 0. The row for None is all zeros.
    """
    table = np.zeros((len(arrays), 1 + _AXES), np.int64)
    for row, array in zip(table, arrays, strict=True):
        if array is not None:
            leading_axes = zip(array.shape[:-1], array.strides[:-1], strict=True)
            leading_strides = [stride if size > 1 else 0 for size, stride in leading_axes]
            row[: array.ndim] = array.ctypes.data, *leading_strides  # One address and `ndim - 1` strides.
    return table


class StridedArray:
    """A kernel's view of one array: row `index` of the `describe_arrays` table that is the kernel's first argument."""

    def __init__(self, emitter: Emitter, index: int, dtype: str = "float32") -> None:
        """Emit the loads of the table's row, which holds the array's address and then `_AXES` strides in bytes."""
        table = emitter.pointers[0].cast("int64")
        row_length = 1 + _AXES
        row = table + row_length * index
        array_address = emitter.builder.load(row.ir, typ=ir.PointerType())
        self._bytes = Pointer(emitter.builder, array_address, "int8")
        self._dtype = dtype
        self._strides = [(row + 1 + axis).load() for axis in range(_AXES)]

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
