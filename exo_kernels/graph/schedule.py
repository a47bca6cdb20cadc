"""Build a list of native operations on views. Elementwise functions stay unevaluated until their result is needed."""

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import mlx.core as mx

from exo_kernels.graph.elementwise import Elementwise
from exo_kernels.graph.row_operations import RowOperation, compile_argsort
from exo_kernels.graph.rows import MAX_ARRAYS
from exo_kernels.graph.scalar_functions import FLOAT_TYPES
from exo_kernels.graph.views import (
    Expression,
    Shape,
    Value,
    View,
    list_views,
    map_views,
    replace_axis,
)
from exo_kernels.runtime.operation import CaptureError, Operation

_MAX_EXPRESSION_SIZE = 64
_MAX_SORT_LENGTH = 2048


class Call(NamedTuple):
    """An operation with its arguments, and the index of the leaf cache that it advances."""

    operation: Operation
    inputs: Sequence[View]
    outputs: Sequence[View]
    cache_index: int | None = None


class Schedule:
    """Array functions that append the `calls` which compute their results."""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self._evaluated: dict[int, tuple[Value, View]] = {}

    def latest(self, value: Value) -> Value:
        """Return the view that holds an expression's result if it has been evaluated, or else the value itself."""
        return self._evaluated.get(id(value), (value, value))[1]

    def store(self, value: Value, target: View, reduction: str | None = None, axis: int | None = None) -> View:
        """Schedule the evaluation of a value into `target`, with an optional reduction, and return `target`."""
        if math.prod(value.shape):
            operation = Elementwise(value, reduction, axis)
            self.calls.append(Call(operation, operation.inputs, [target]))
        return target

    def copy(self, value: Value) -> View:
        return self.store(value, View.allocate(value.shape, value.dtype))

    def evaluate(self, value: Value) -> View:
        """Return a view of a value. An expression is computed into a new temporary, only the first time."""
        if isinstance(value, View):
            return value
        if id(value) not in self._evaluated:
            result = self.store(value, target=View.allocate(value.shape, value.dtype))
            self._evaluated[id(value)] = value, result  # Keep `value` alive, so that no other object gets its `id`.
        _expression, result = self._evaluated[id(value)]
        return result

    def contiguous(self, value: Value, *, only_rows: bool = False) -> View:
        """Return a contiguous view, copying if necessary. With `only_rows`, just the last axis must be contiguous."""
        view = self.evaluate(value)
        return view if (only_rows and view.strides[-1:] == (1,)) or view.is_contiguous else self.copy(view)

    def apply(self, name: str, dtype: mx.Dtype, *operands: Value) -> Expression:
        """Return the unevaluated result of an elementwise function on values of one shape.

        If the expression would have too many functions or inputs for one kernel, its operands are evaluated first.
        """
        # An expression's `size` is the number of functions in it, not of elements.
        n_functions = 1 + sum(operand.size for operand in operands if isinstance(operand, Expression))
        if n_functions > _MAX_EXPRESSION_SIZE or _has_too_many_inputs(operands, n_functions):
            operands = tuple(map(self.evaluate, operands))
            n_functions = 1
        return Expression(name, dtype, operands[0].shape, operands, size=n_functions)

    def rearrange(self, value: Value, shape: Shape, function: Callable[[View], View]) -> Value:
        """Apply a layout change to each view that a value reads, or if that fails, to a contiguous copy."""
        try:
            return map_views(value, shape, function)
        except ValueError:  # Only a reshape can fail.
            return function(self.contiguous(value))

    def reshape(self, value: Value, shape: Shape) -> Value:
        if not math.prod(shape):
            return View.allocate(shape, value.dtype)
        return self.rearrange(value, shape, lambda view: view.reshape(shape))

    def broadcast(self, value: Value, shape: Shape) -> Value:
        """Broadcast a value to `shape`."""
        # An unevaluated expression would be computed again for each copy of an element. Evaluate a costly one first.
        if isinstance(value, Expression) and math.prod(shape) > math.prod(value.shape):
            n_functions = value.size  # `size` counts the functions in the expression, not its elements.
            is_literal = n_functions == 0
            is_only_cast = n_functions == 1 and value.name == "AsType"
            if not is_literal and not is_only_cast:
                value = self.evaluate(value)
        return map_views(value, shape, lambda view: view.broadcast(shape))

    def transpose(self, value: Value, axes: Sequence[int]) -> Value:
        return map_views(value, tuple(value.shape[axis] for axis in axes), lambda view: view.transpose(axes))

    def narrow(self, value: Value, axis: int, start: int, size: int) -> Value:
        return map_views(value, replace_axis(value.shape, axis, size), lambda view: view.narrow(axis, start, size))

    def constant(self, number: float, dtype: mx.Dtype, shape: Shape) -> Value:
        """Return a filled array. A float is compiled in. An integer is an input, since it often varies with length."""
        if dtype in FLOAT_TYPES:
            return Expression(repr(float(number)), dtype, shape)
        return View.of_constant(mx.array(number, dtype)).broadcast(shape)

    def reduce(self, reduction: str, value: Value, axis: int) -> Value:
        """Reduce an axis to size 1 with a function such as "Add". Raises CaptureError for non-floats or empty axes."""
        if value.dtype not in FLOAT_TYPES or value.shape[axis] == 0:
            raise CaptureError("only floats are reduced")
        if value.shape[axis] == 1:
            return value
        has_only_literals = not list_views([value])
        if has_only_literals:  # The kernel takes its shape from an input array, so turn the literals into an array.
            value = self.evaluate(value)
        out = View.allocate(replace_axis(value.shape, axis, size=1), value.dtype)
        return self.store(value, target=out, reduction=reduction, axis=axis)

    def argsort(self, value: Value, axis: int) -> Value:
        """Return the indices that sort floats along an axis, which is moved to the end for the row kernel."""
        if value.dtype not in FLOAT_TYPES or value.shape[axis] > _MAX_SORT_LENGTH:
            raise CaptureError("only short rows of floats are sorted")
        axes = list(range(len(value.shape)))
        axes[axis], axes[-1] = axes[-1], axes[axis]
        keys = self.evaluate(self.apply("SortKey", mx.int32, self.transpose(value, axes)))
        order = View.allocate(keys.shape, mx.uint32)
        self.calls.append(Call(RowOperation("ArgSort", compile_argsort()), [keys], [order]))
        return order.transpose(axes)

    def displacement(self, source: View, axis: int, indices: Value) -> Value:
        """Convert indices along an axis of `source` to byte offsets. Negative ones wrap, and others are clamped."""

        def apply_with_constant(name: str, value: Value, number: int) -> Value:
            return self.apply(name, mx.int64, value, self.constant(number, mx.int64, value.shape))

        size = source.shape[axis]
        if indices.dtype != mx.uint32:
            is_negative = apply_with_constant("Less", indices, 0)
            from_end = apply_with_constant("Add", indices, size)
            indices = self.apply("Select", mx.int64, is_negative, from_end, indices)
        indices = apply_with_constant("Minimum", apply_with_constant("Maximum", indices, 0), size - 1)
        return apply_with_constant("Multiply", indices, source.strides[axis] * source.dtype.size)

    def take(self, first: View, displacements: View) -> Expression:
        """Read each element of a view from a displaced address."""
        return self.apply("Take", first.dtype, first, displacements)

    def take_along_axis(self, value: Value, indices: Value, axis: int) -> Value:
        source = self.evaluate(value)
        displacements = self.evaluate(self.displacement(source, axis, indices))
        return self.take(source.narrow(axis, 0, 1).broadcast(indices.shape), displacements)


def _has_too_many_inputs(operands: Sequence[Value], n_functions: int) -> bool:
    """Return whether a new expression on `operands` would have more input arrays than one kernel can take."""
    input_limit = MAX_ARRAYS - 1  # One of the kernel's arrays is its output.
    # The expression is a tree of `n_functions` nodes with up to 3 children each, and its input arrays are leaves.
    max_leaves = 2 * n_functions + 1
    if max_leaves <= input_limit:  # There is no need to walk the tree.
        return False
    input_arrays = list_views(operands)
    return len(input_arrays) > input_limit
