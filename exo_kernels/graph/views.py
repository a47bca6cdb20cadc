"""Buffers that may have no address yet, strided views of them, and unevaluated elementwise expressions."""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple, Self

import mlx.core as mx
import numpy as np

from exo_kernels.codegen.jit import Array
from exo_kernels.runtime.operation import numpy_dtype

Shape = tuple[int, ...]


@dataclass(eq=False, slots=True)
class Buffer:
    """The constant `source`, the recurrent state at `state_index`, or otherwise a temporary."""

    size_bytes: int
    source: mx.array | None = None
    state_index: int | None = None
    padding_bytes: int = 0
    """Room after a temporary, which kernels may overwrite."""

    @property
    def is_temporary(self) -> bool:
        return self.source is None and self.state_index is None


class View(NamedTuple):
    """An array in a buffer. `offset` and `strides` count elements."""

    buffer: Buffer
    dtype: mx.Dtype
    shape: Shape
    strides: Shape
    offset: int = 0

    @classmethod
    def allocate(cls, shape: Sequence[int], dtype: mx.Dtype, state_index: int | None = None) -> Self:
        """Return a contiguous view of a new buffer."""
        buffer = Buffer(math.prod(shape) * dtype.size, state_index=state_index)
        return cls(buffer, dtype, tuple(shape), contiguous_strides(tuple(shape)))

    @classmethod
    def of_constant(cls, array: mx.array) -> Self:
        view = cls.allocate(array.shape, array.dtype)
        view.buffer.source = array
        return view

    @property
    def is_contiguous(self) -> bool:
        expected = contiguous_strides(self.shape)
        return all(size == 1 or a == b for size, a, b in zip(self.shape, self.strides, expected, strict=True))

    @property
    def fills_buffer(self) -> bool:
        return math.prod(self.shape) * self.dtype.size == self.buffer.size_bytes and self.is_contiguous

    def to_numpy(self, memory: Array) -> Array:
        """Return the view, given the buffer's memory."""
        size = self.dtype.size
        strides = [stride * size for stride in self.strides]
        return np.ndarray(self.shape, numpy_dtype(self.dtype), memory.data, self.offset * size, strides)

    def broadcast(self, shape: Shape) -> View:
        strides = (0 if size == 1 else stride for size, stride in zip(self.shape, self.strides, strict=True))
        return self._restride(shape, (0,) * (len(shape) - len(self.shape)) + tuple(strides))

    def transpose(self, axes: Sequence[int]) -> View:
        return self._restride(tuple(self.shape[axis] for axis in axes), tuple(self.strides[axis] for axis in axes))

    def slice(self, starts: Sequence[int], shape: Shape, steps: Sequence[int] | None = None) -> View:
        strides = tuple(map(int.__mul__, self.strides, steps)) if steps else self.strides
        return self._restride(shape, strides, sum(map(int.__mul__, self.strides, starts)))

    def narrow(self, axis: int, start: int, size: int) -> View:
        return self._restride(replace_axis(self.shape, axis, size), self.strides, start * self.strides[axis])

    def reshape(self, shape: Shape) -> View:
        """Raises ValueError if the elements would have to move."""
        return self._restride(shape, _reshape_strides(self.shape, self.strides, shape))

    def _restride(self, shape: Shape, strides: Shape, offset: int = 0) -> View:
        return View(self.buffer, self.dtype, shape, strides, self.offset + offset)


class Expression(NamedTuple):
    """An elementwise function of values with this shape. `name` is that of an MLX primitive, or of a float literal."""

    name: str
    dtype: mx.Dtype
    shape: Shape
    operands: tuple[View | Expression, ...] = ()
    size: int = 0
    """The number of functions in the tree."""


Value = View | Expression


def map_views(value: Value, shape: Shape, function: Callable[[View], View]) -> Value:
    """Rearrange a value into `shape`, by rearranging each view that it reads."""
    if isinstance(value, View):
        return function(value)
    operands = tuple(map_views(operand, shape, function) for operand in value.operands)
    return Expression(value.name, value.dtype, shape, operands, value.size)


def list_views(values: Iterable[Value]) -> list[View]:
    """Return the distinct views that the values read, in order."""
    nested = ([value] if isinstance(value, View) else list_views(value.operands) for value in values)
    return list({view: None for views in nested for view in views})


def replace_axis(shape: Shape, axis: int, size: int) -> Shape:
    """Return a shape with another size in one axis."""
    return (*shape[:axis], size, *shape[axis + 1 :])


@lru_cache(maxsize=1024)
def contiguous_strides(shape: Shape) -> Shape:
    """Return the row-major strides, in elements."""
    return tuple(math.prod(shape[axis + 1 :]) for axis in range(len(shape)))


@lru_cache(maxsize=1024)
def _reshape_strides(shape: Shape, strides: Shape, new_shape: Shape) -> Shape:
    """Return the strides that view the same memory as `new_shape`. Raises ValueError if that needs a copy.

    From the last axis, it cuts the new axes out of the old ones, joining old axes that are adjacent in memory.
    """
    old_axes = [(size, stride) for size, stride in zip(shape, strides, strict=True) if size != 1]
    new_strides = []
    # The run is what is left of the old axes taken so far: `run_size` elements that are `run_stride` apart.
    run_size = 1
    run_stride = 1
    for size in reversed(new_shape):
        while run_size % size:  # Extend the run by old axes until the new axis divides it.
            outer_size, outer_stride = old_axes.pop()
            if run_size == 1:  # The run is used up, so a new one can start with any stride.
                run_stride = outer_stride
            elif outer_stride != run_size * run_stride:
                raise ValueError("the axes are not adjacent")
            run_size *= outer_size
        new_strides.append(run_stride)
        run_size //= size
        run_stride *= size
    return tuple(reversed(new_strides))
