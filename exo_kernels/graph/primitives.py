"""Each supported MLX primitive, other than the elementwise ones, in terms of a `Schedule`.

A rule takes the schedule, the node and its input values. The node's arguments are in the order of MLX's export.
A `Value` is either a `View`, which is a strided array in memory, or an elementwise expression that is not yet computed.
"""

import itertools
import math
from collections.abc import Callable
from functools import reduce
from typing import Any, cast

import mlx.core as mx
import numpy as np

from exo_kernels.graph.matmuls import project_constant
from exo_kernels.graph.nodes import Node
from exo_kernels.graph.schedule import Schedule
from exo_kernels.graph.views import Value, View, map_views
from exo_kernels.runtime.operation import CaptureError

RESHAPES = ("ExpandDims", "Flatten", "Reshape", "Squeeze", "Unflatten")
_REDUCTIONS = {2: "Add", 3: "Multiply", 4: "Minimum", 5: "Maximum"}
_LOGARITHMS = ("Log2", "Log10", "Log")
_SCATTER_ASSIGN, _SLICE_ASSIGN, _ARGMAX = 1, 4, 1
_SLICE_REDUCTIONS = ("Maximum", "Minimum", "Add", "Multiply")
_MAX_SCATTER_INDICES = 32


def _reshape(schedule: Schedule, node: Node, x: Value) -> Value:
    return schedule.reshape(x, node.outputs[0][1])


def _slice(_schedule: Schedule, node: Node, x: Value) -> Value:
    starts, _, steps = node.arguments
    _, shape, _ = node.outputs[0]
    if not math.prod(shape):
        return View.allocate(shape, x.dtype)
    return map_views(x, shape, lambda view: view.slice(starts, shape, steps))


def _split(schedule: Schedule, node: Node, x: Value) -> list[Value]:
    axis = node.arguments[1] % len(x.shape)
    sizes = [shape[axis] for _, shape, _ in node.outputs]
    starts = itertools.accumulate(sizes, initial=0)
    return [schedule.narrow(x, axis, start, size) for start, size in zip(starts, sizes, strict=False)]


def _concatenate(schedule: Schedule, node: Node, *parts: Value) -> Value:
    _, shape, dtype = node.outputs[0]
    out = View.allocate(shape, dtype)
    axis = node.arguments[0]
    start = 0
    for part in parts:
        schedule.store(part, out.narrow(axis, start, part.shape[axis]))
        start += part.shape[axis]
    return out


def _pad(schedule: Schedule, node: Node, x: Value, fill: Value) -> Value:
    """Fill the padded shape with `fill`, then store x inside it."""
    axes, low_padding = node.arguments[:2]
    _, shape, _ = node.outputs[0]
    out = schedule.copy(schedule.broadcast(fill, shape))
    starts = {axis % len(x.shape): start for axis, start in zip(axes, low_padding, strict=True)}
    schedule.store(x, out.slice([starts.get(axis, 0) for axis in range(len(x.shape))], x.shape))
    return out


def _update_slice(schedule: Schedule, node: Node, x: Value, update: Value) -> Value:
    """Return a copy of x in which a slice is replaced by `update`, or combined with it if the mode is a reduction."""
    mode, starts, _, steps = node.arguments
    if mode != _SLICE_ASSIGN:
        old = map_views(x, update.shape, lambda view: view.slice(starts, update.shape, steps))
        update = schedule.apply(_SLICE_REDUCTIONS[mode], x.dtype, old, update)
    out = schedule.copy(x)
    schedule.store(update, out.slice(starts, update.shape, steps))
    return out


def _arange(_schedule: Schedule, node: Node) -> Value:
    start, _, step = node.arguments
    _, shape, dtype = node.outputs[0]
    return View.of_constant(mx.array(start + step * np.arange(shape[0]), dtype))


def _reduce(schedule: Schedule, node: Node, x: Value) -> Value:
    kind, axes = node.arguments
    for axis in reversed(axes):
        x = schedule.reduce(_REDUCTIONS[kind], x, axis)
    return x


def _softmax(schedule: Schedule, _node: Node, x: Value) -> Value:
    def reduce_rows(reduction: str, rows: Value) -> Value:
        return schedule.broadcast(schedule.reduce(reduction, rows, len(x.shape) - 1), x.shape)

    shifted = schedule.apply("Subtract", mx.float32, x, reduce_rows("Maximum", x))
    weights = schedule.evaluate(schedule.apply("Exp", mx.float32, shifted))  # Stored, because it is read twice.
    return schedule.apply("Divide", x.dtype, weights, reduce_rows("Add", weights))


def _argsort(schedule: Schedule, node: Node, x: Value) -> Value:
    return schedule.argsort(x, node.arguments[-1])


def _sort(schedule: Schedule, node: Node, x: Value) -> Value:
    return schedule.take_along_axis(x, _argsort(schedule, node, x), node.arguments[-1])


def _arg_reduce(schedule: Schedule, node: Node, x: Value) -> Value:
    """Compute argmin as the first index in ascending order, and argmax as the argmin of -x."""
    kind, axis = node.arguments
    keys = schedule.apply("Negative", x.dtype, x) if kind == _ARGMAX else x
    return schedule.narrow(schedule.argsort(keys, axis), axis, 0, 1)


def _gather(schedule: Schedule, node: Node, x: Value, *indices: Value) -> Value:
    """Gather slices of x. The result has the shape of the indices, followed by that of one slice.

    For example, a gather of rows reads `x[i, j]` at the address of `x[0, j]` plus the byte offset of row i.
    """
    axes, slice_shape = node.arguments
    _name, out_shape, _dtype = node.outputs[0]
    source = schedule.evaluate(x)
    # `displacement` converts the indices for one axis to byte offsets. Their sum is each slice's offset in the source.
    offsets_by_axis = [schedule.displacement(source, axis, index) for axis, index in zip(axes, indices, strict=True)]
    slice_offsets = schedule.evaluate(reduce(lambda a, b: schedule.apply("Add", mx.int64, a, b), offsets_by_axis))
    # Repeat each slice's offset for all elements of that slice.
    element_offsets = slice_offsets.reshape(slice_offsets.shape + (1,) * len(slice_shape)).broadcast(out_shape)
    first_slice = source.slice(starts=[0] * len(slice_shape), shape=tuple(slice_shape))
    # Unlike NumPy's `take`, this one adds a byte offset to the address of each element that it reads.
    return schedule.take(first_slice.broadcast(out_shape), element_offsets)


def _scatter_axis(schedule: Schedule, node: Node, x: Value, indices: Value, updates: Value) -> Value:
    """Scatter a few updates along an axis, by selecting each one wherever the position equals its index."""
    mode, axis = node.arguments
    size = x.shape[axis]
    count = indices.shape[axis]
    if mode != _SCATTER_ASSIGN or count > _MAX_SCATTER_INDICES or indices.dtype != mx.uint32:
        raise CaptureError("only a few unsigned indices are scattered")
    trailing_axes = [1] * len(x.shape[axis + 1 :])
    along_axis = np.arange(size, dtype=np.uint32).reshape(-1, *trailing_axes)  # Shaped to broadcast against x.
    positions = View.of_constant(mx.array(along_axis))
    for slot in range(count):
        index = schedule.broadcast(schedule.narrow(indices, axis, slot, 1), x.shape)
        update = schedule.broadcast(schedule.narrow(updates, axis, slot, 1), x.shape)
        is_target = schedule.apply("Equal", mx.bool_, index, positions.broadcast(x.shape))
        x = schedule.apply("Select", x.dtype, is_target, update, x)
    return x


def _matmul(schedule: Schedule, node: Node, a: Value, b: Value) -> Value:
    """Schedule `a @ b` for a [..., M, K] and b [..., K, N]."""
    kernel_result = project_constant(schedule, a, weights=b)  # None unless the matmul kernels can take b as a weight.
    if kernel_result is not None:
        return kernel_result
    # Otherwise multiply elementwise, and then sum over K.
    products_shape = (*a.shape, b.shape[-1])  # [..., M, K, N]
    a_shape = (*a.shape, 1)  # [..., M, K, 1]
    b_shape = (*b.shape[:-2], 1, *b.shape[-2:])  # [..., 1, K, N]
    expanded_a = schedule.broadcast(schedule.reshape(a, a_shape), products_shape)
    b = schedule.evaluate(b)  # Compute b into memory, because its strides decide how to sum.
    expanded_b = schedule.broadcast(schedule.reshape(b, b_shape), products_shape)
    products = schedule.apply("Multiply", mx.float32, expanded_a, expanded_b)
    k_axis, last_axis = len(products_shape) - 2, len(products_shape) - 1
    is_b_contiguous_along_k = cast("View", expanded_b).strides[k_axis] == 1
    if is_b_contiguous_along_k:  # Kernels vectorize along the last axis, so move K there.
        swapped = schedule.transpose(products, [*range(k_axis), last_axis, k_axis])  # [..., M, N, K]
        total = schedule.reduce("Add", swapped, last_axis)
    else:
        total = schedule.reduce("Add", products, k_axis)
    _name, out_shape, _dtype = node.outputs[0]
    total = schedule.reshape(total, out_shape)  # Drop the summed axis.
    return total if a.dtype == mx.float32 else schedule.apply("AsType", a.dtype, total)


def _add_matmul(schedule: Schedule, node: Node, a: Value, b: Value, addend: Value) -> Value:
    if list(node.arguments) != [1, 1]:
        raise CaptureError("addmm is scaled")
    return schedule.apply("Add", addend.dtype, _matmul(schedule, node, a, b), addend)


def _power(schedule: Schedule, _node: Node, x: Value, exponent: Value) -> Value:
    """Raise floats to a power. Literal squares and cubes become multiplications."""
    if not mx.issubdtype(x.dtype, mx.floating):
        raise CaptureError("only floats are raised to a power")
    literal = getattr(exponent, "name", "")  # A float literal is an `Expression` named after its value.
    n_factors = {"2.0": 2, "3.0": 3}.get(literal)
    if n_factors is None:
        return schedule.apply("Power", x.dtype, x, exponent)
    return reduce(lambda a, b: schedule.apply("Multiply", x.dtype, a, b), [x] * n_factors)


def _bitwise(schedule: Schedule, node: Node, x: Value, y: Value) -> Value:
    if x.dtype != mx.bool_:
        raise CaptureError("bitwise functions take only booleans")
    return schedule.apply(("LogicalAnd", "LogicalOr", "NotEqual")[node.arguments[0]], mx.bool_, x, y)


RULES: dict[str, Callable[..., Any]] = {
    **dict.fromkeys(RESHAPES, _reshape),
    **dict.fromkeys(("Copy", "Depends", "Full", "StopGradient"), lambda _, node, *x: list(x[: len(node.outputs)])),
    **dict.fromkeys(("ArgPartition", "ArgSort"), _argsort),
    **dict.fromkeys(("Partition", "Sort"), _sort),
    "AddMM": _add_matmul,
    "Arange": _arange,
    "ArgReduce": _arg_reduce,
    "BitwiseBinary": _bitwise,
    "Broadcast": lambda schedule, node, x: schedule.broadcast(x, node.outputs[0][1]),
    "Concatenate": _concatenate,
    "Gather": _gather,
    "GatherAxis": lambda schedule, node, x, indices: schedule.take_along_axis(x, indices, node.arguments[0]),
    "Log": lambda schedule, node, x: schedule.apply(_LOGARITHMS[node.arguments[0]], x.dtype, x),
    "Matmul": _matmul,
    "Pad": _pad,
    "Power": _power,
    "Reduce": _reduce,
    "ScatterAxis": _scatter_axis,
    "Slice": _slice,
    "SliceUpdate": _update_slice,
    "Softmax": _softmax,
    "Split": _split,
    "Sqrt": lambda schedule, node, x: schedule.apply("Rsqrt" if node.arguments[0] else "Sqrt", x.dtype, x),
    "Transpose": lambda schedule, node, x: schedule.transpose(x, node.arguments[0]),
}
