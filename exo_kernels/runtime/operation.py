"""Native operations, which run at once on MLX arrays or become steps of a captured program."""

import math
import threading
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Any

import mlx.core as mx
import numpy as np

from exo_kernels.codegen.jit import Array, aligned_zeros
from exo_kernels.runtime.thread_pool import pool

Step = Array | Callable[[], None]
"""A round of tasks from `build_tasks`, or a Python function, which interrupts the native program."""
ArraySpec = tuple[Sequence[int], mx.Dtype]
"""A shape and an element type."""


class CaptureError(Exception):
    """A forward pass does something that a program cannot replay."""


class Operation:
    """A computation on buffers with fixed shapes and addresses. One instance serves one call site and shape."""

    accepts_strides = False
    """Whether the inputs need to be contiguous only in their last axis."""
    in_place: Mapping[int, int] = MappingProxyType({})
    """For each output that may share memory with an input, the index of that input."""
    is_collective = False
    """Whether other ranks take part, so that the operation must keep its order and cannot be dropped."""

    def describe(self) -> str:
        """Return the operation's name and settings, for a dump of a program."""
        return type(self).__name__.lstrip("_")

    def plan(self, inputs: Sequence[Array], outputs: Sequence[Array]) -> list[Step]:
        """Return the steps that fill the contiguous `outputs`. The contents of all buffers are still undefined.

        If the steps point to an extra array, keep that array alive in an attribute. The caller keeps this object alive.
        Allocate such an array in each call, because the caller may also plan shallow copies of this object.
        """
        raise NotImplementedError

    def bind(self, cache: Any, n_fillers: int = 0) -> None:
        """Advance the cache given to `apply` and point the planned steps at it. This precedes every run.

        The first `n_fillers` positions are padding up to the planned length, and must not change the cache.
        """

    def finish(self) -> None:
        """Raise an error if a collective operation has failed. This follows every run."""


class _Capture(threading.local):
    record: Callable[[Any, Sequence[mx.array], Sequence[ArraySpec], Any], list[mx.array]] | None = None


capture = _Capture()
"""`capture.record` is set while this thread traces a forward pass, whose arrays have no values."""


def apply(
    operation: Operation, inputs: Sequence[mx.array], outputs: Sequence[ArraySpec], cache: Any = None
) -> list[mx.array]:
    """Run an operation and return its outputs, or during a graph capture record it and return placeholders.

    `outputs` gives their shapes and types; one that the caller ignores serves as scratch space. `cache` is the KV cache
    that the operation advances, if any.
    """
    if capture.record is not None:
        return capture.record(operation, inputs, outputs, cache)
    mx.eval(inputs)  # An error during NumPy's implicit evaluation would abort the process.
    arrays = [numpy_view(array) for array in inputs]
    for index, array in enumerate(arrays):
        if operation.accepts_strides and array.strides[-1:] == (array.itemsize,):
            continue  # Its last axis is contiguous, which is all that this operation needs.
        arrays[index] = np.asarray(array, order="C")
    results = [_allocate(*spec) for spec in outputs]
    steps = operation.plan(arrays, results)
    if cache is not None:
        operation.bind(cache)
    for step in steps:
        if callable(step):
            step()
        else:
            pool.run(step)
    operation.finish()
    return [from_numpy(result, dtype) for result, (_, dtype) in zip(results, outputs, strict=True)]


def numpy_dtype(dtype: mx.Dtype) -> np.dtype[Any]:
    """Return the NumPy type of the same name. NumPy has no bfloat16, so that becomes uint16."""
    return np.dtype("uint16" if dtype == mx.bfloat16 else str(dtype).removeprefix("mlx.core."))


def numpy_view(array: mx.array) -> Array:
    """Return a zero-copy view, with the type that `numpy_dtype` gives."""
    return np.asarray(array.view(mx.uint16) if array.dtype == mx.bfloat16 else array)


def from_numpy(array: Array, dtype: mx.Dtype) -> mx.array:
    """Copy an array whose type is `numpy_dtype(dtype)`."""
    return mx.array(array).view(dtype) if dtype == mx.bfloat16 else mx.array(array)


def _allocate(shape: Sequence[int], dtype: mx.Dtype) -> Array:
    size = math.prod(shape)
    n_floats = (size * dtype.size + 3) // 4  # `aligned_zeros` allocates whole float32 values.
    return aligned_zeros(n_floats).view(numpy_dtype(dtype))[:size].reshape(shape)
