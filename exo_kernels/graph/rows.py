"""Kernels that process strided arrays row by row.

A *layout* is a list of tuples: first a shape [..., depth, width], then each array's strides in bytes. A *row* is one
[depth, width] block, and the *outer axes* enumerate the rows. The depth is 1, except in a kernel that reduces an axis
other than the last. That axis is then the depth. Shapes are run-time arguments, so a new length compiles nothing.
"""

import math
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from exo_kernels.codegen.emitter import Emitter, Pointer, Value, jit
from exo_kernels.codegen.jit import LANES, Array, CompiledKernel, host_features
from exo_kernels.graph.ranges import Domain, Split
from exo_kernels.graph.views import Shape, View
from exo_kernels.runtime.operation import CaptureError
from exo_kernels.runtime.thread_pool import MAX_TASK_ARGS, build_tasks, pool

MAX_ARRAYS = MAX_TASK_ARGS - 3
_OUTER_AXES, _AXES = 4, 6
"""A layout has the axes that enumerate rows, then two that the kernel loops over itself."""
_MIN_TASK_ELEMENTS = 1 << 13
_TASKS_PER_THREAD = 4
_MIN_ROW_ELEMENTS = 256
"""Shorter rows are joined if the kernel allows it. Longer ones stay apart, so that threads can share them."""


class Row(NamedTuple):
    """One array's part of a row, [depth, width]. The strides are in bytes."""

    start: Pointer
    depth_stride: Value
    stride: Value

    def at(self, index: Value) -> Pointer:
        return self.start + self.stride * index


class _Axis(NamedTuple):
    """One axis of a layout: its size, and each array's stride along it."""

    size: int
    strides: tuple[int, ...]


def vector_lanes() -> int:
    """Return the number of float32 values in this CPU's widest vector, and at least `LANES`."""
    return 2 * LANES if "avx512bw" in host_features() else LANES


def emit_columns(emitter: Emitter, width: Value, lanes: int, body: Callable[[Value, int], None]) -> None:
    """Emit `body(index, lanes)` for each whole vector of a row, then with one lane for each remaining element."""
    vector_end = width & -lanes if lanes > 1 else width.like(0)  # `& -lanes` rounds down to a multiple of `lanes`.
    if lanes > 1:
        with emitter.loop_between(width.like(0), vector_end, lanes) as index:
            body(index, lanes)
    with emitter.loop_between(vector_end, width, 1) as index:
        body(index, 1)


def compile_rows(n_arrays: int, emit_row: Callable[[Emitter, Sequence[Row], Value, Value], None]) -> CompiledKernel:
    """Compile a kernel that loops over a range of rows in `n_arrays` arrays. `plan_rows` creates the kernel's tasks.

    `emit_row(emitter, rows, depth, width)` must emit the IR for one row. `rows` locates that row in each array.
    """

    @jit(n_pointers=n_arrays + 1, n_integers=2)
    def kernel(emitter: Emitter) -> None:
        *arrays, layout = emitter.pointers
        first_row, n_rows = emitter.integers
        shape, *array_strides = _load_layout(layout, n_arrays)
        *_outer_sizes, depth, width = shape
        with emitter.loop(n_rows) as row:
            byte_pointers = [array.cast("int8") for array in arrays]
            rows = _locate_rows(byte_pointers, shape, array_strides, first_row + row)
            emit_row(emitter, rows, depth, width)

    return kernel


def _load_layout(pointer: Pointer, n_arrays: int) -> list[list[Value]]:
    """Emit the loads of a layout that is stored as int64 values: the shape, and then each array's strides."""
    values = [(pointer.cast("int64") + index).load() for index in range(_AXES * (1 + n_arrays))]
    return [values[start : start + _AXES] for start in range(0, len(values), _AXES)]


def _locate_rows(starts: list[Pointer], shape: list[Value], strides: list[list[Value]], number: Value) -> list[Row]:
    """Emit the address of row `number` in each array, given each array's start and strides."""
    for axis in reversed(range(_OUTER_AXES)):  # Unravel the number by a divmod for each axis, innermost first.
        quotient = number // shape[axis] if axis else number.like(0)  # The outermost axis takes all that remains.
        index = number - quotient * shape[axis]
        number = quotient
        starts = [start + index * steps[axis] for start, steps in zip(starts, strides, strict=True)]
    return [Row(start, *steps[_OUTER_AXES:]) for start, steps in zip(starts, strides, strict=True)]


def plan_rows(kernel: Any, arrays: Sequence[Array], layout: Sequence[Shape], split: Split | None = None) -> Array:
    """Return the thread-pool tasks that run a `compile_rows` kernel on `arrays`, which have this `layout`.

    `split`, if given, says which range of elements each task computes. A range may end in the middle of a row only if
    the kernel computes each column independently.
    """
    # The template is one flat array: a table with a line for each task, followed by the layout that the tasks read.
    template, n_tasks = _plan_template(kernel, tuple(layout), pool.thread_count, split)
    storage = template.copy()  # The template is cached, so it must not change.
    table_size = n_tasks * (1 + MAX_TASK_ARGS)  # A task is the kernel's address followed by the arguments.
    tasks = storage[:table_size].reshape(n_tasks, -1)
    stored_layout = storage[table_size:]  # `tasks` is a view of `storage` too, so it keeps this layout alive.
    addresses = [array.ctypes.data for array in (*arrays, stored_layout)]
    tasks[:, 1 : 1 + len(addresses)] = addresses  # These pointers are the first arguments of every task.
    return tasks


def find_row_domain(out: View, unit: int) -> Domain | None:
    """Return the domain of a kernel's output, or None if that is not a whole temporary or has too many axes."""
    if out.buffer.is_temporary and out.fills_buffer and sum(size > 1 for size in out.shape) <= _OUTER_AXES:
        return Domain(math.prod(out.shape), out.shape[-1], unit)
    return None


def row_layout(arrays: Sequence[Array], depth_axis: int | None = None) -> list[Shape]:
    """Return a layout: the shape of the first array, then each array's strides when it is broadcast to that shape.

    `depth_axis` is an axis that the kernel reduces. It moves to just before the last axis, so with `depth_axis=0` the
    shape [A, B, C] becomes [B, A, C]. Without a `depth_axis`, that shape becomes [A, B, 1, C].
    """
    shape = arrays[0].shape
    array_strides: list[Shape] = []
    for array in arrays:
        own_strides = (0 if size == 1 else stride for size, stride in zip(array.shape, array.strides, strict=True))
        n_missing_axes = len(shape) - array.ndim
        array_strides.append((0,) * n_missing_axes + tuple(own_strides))  # A stride of 0 broadcasts along an axis.
    if depth_axis is None:  # Insert an axis of size 1 and stride 0.
        new_shape: Shape = (*shape[:-1], 1, *shape[-1:])
        new_strides: list[Shape] = [(*strides[:-1], 0, *strides[-1:]) for strides in array_strides]
        return [new_shape, *new_strides]
    last_axis = len(shape) - 1
    outer_axes = [axis for axis in range(last_axis) if axis != depth_axis]
    axis_order = [*outer_axes, depth_axis, last_axis]
    return [tuple(values[axis] for axis in axis_order) for values in (shape, *array_strides)]


def join_short_rows(layout: Sequence[Shape]) -> list[Shape]:
    """Return an equivalent layout with fewer and wider rows, for a kernel that computes each column independently.

    While the rows are short, the last outer axis is merged into the width, if the strides allow that. For example, the
    contiguous shape [8, 4, 1, 16] becomes [1, 512]. The depth axis stays separate, because the kernel may reduce it.
    """
    *outer_axes, depth_axis, width_axis = _layout_to_axes(layout)
    while outer_axes:
        is_worth_joining = width_axis.size < _MIN_ROW_ELEMENTS or outer_axes[-1].size == 1
        joined = _join_axes(outer_axes[-1], width_axis) if is_worth_joining else None
        if joined is None:
            break
        outer_axes.pop()
        width_axis = joined
    return _axes_to_layout([*outer_axes, depth_axis, width_axis])


def _layout_to_axes(layout: Sequence[Shape]) -> list[_Axis]:
    """Regroup a layout, which is a shape followed by each array's strides, into one `_Axis` for each axis."""
    return [_Axis(size, tuple(strides)) for size, *strides in zip(*layout, strict=True)]


def _axes_to_layout(axes: Sequence[_Axis]) -> list[Shape]:
    shape = tuple(axis.size for axis in axes)
    strides_by_array = zip(*(axis.strides for axis in axes), strict=True)
    return [shape, *strides_by_array]


def _join_axes(outer: _Axis, inner: _Axis) -> _Axis | None:
    """Join two axes into one, or return None if they are not adjacent in the memory of every array."""
    if inner.size == 1:
        return outer
    is_adjacent = outer.size == 1 or outer.strides == tuple(stride * inner.size for stride in inner.strides)
    return _Axis(outer.size * inner.size, inner.strides) if is_adjacent else None


@lru_cache(maxsize=512)
def _plan_template(
    kernel: CompiledKernel, layout: tuple[Shape, ...], threads: int, split: Split | None
) -> tuple[Array, int]:
    """Plan a row kernel's tasks with null pointers, which the caller fills in. Each task gets a range of rows.

    Return (template, number of tasks). The template is one flat array: the tasks, followed by the layout.
    """
    axes = _layout_to_axes(layout)
    if split is not None:  # `split` gives each task a range of elements, whose length is a multiple of `split.unit`.
        *outer_axes, depth_axis, width_axis = _narrow_rows(axes, split.unit)  # Now every range consists of whole rows.
        row_bounds = split.list_bounds() // width_axis.size
    else:  # Divide the rows evenly, among as many tasks as are worthwhile.
        *outer_axes, depth_axis, width_axis = axes
        n_rows = math.prod(axis.size for axis in outer_axes)
        n_elements = n_rows * depth_axis.size * width_axis.size
        max_tasks = min(n_rows, n_elements // _MIN_TASK_ELEMENTS, _TASKS_PER_THREAD * threads)
        n_tasks = max(1, max_tasks) if threads > 1 else 1
        row_bounds = np.arange(n_tasks + 1) * n_rows // n_tasks  # Each task's first row, and then `n_rows`.

    n_arrays = len(width_axis.strides)
    stored_layout = np.array(_axes_to_layout([*_merge_outer_axes(outer_axes, n_arrays), depth_axis, width_axis]))
    null_pointers = [0] * (n_arrays + 1)  # One for each array, and one for the stored layout.
    first_rows, row_counts = row_bounds[:-1], np.diff(row_bounds)
    tasks = build_tasks(kernel, *null_pointers, first_rows, row_counts)
    return np.concatenate([tasks.reshape(-1), stored_layout.reshape(-1)]), len(tasks)


def _narrow_rows(axes: list[_Axis], unit: int) -> list[_Axis]:
    """Cut rows into pieces whose width divides `unit`. With a unit of 64, shape [8, 1, 96] becomes [8, 3, 1, 32]."""
    *outer_axes, depth_axis, width_axis = axes
    piece_width = math.gcd(width_axis.size, unit)
    if piece_width >= width_axis.size:
        return axes
    piece_strides = tuple(stride * piece_width for stride in width_axis.strides)
    piece_axis = _Axis(size=width_axis.size // piece_width, strides=piece_strides)
    return [*outer_axes, piece_axis, depth_axis, _Axis(size=piece_width, strides=width_axis.strides)]


def _merge_outer_axes(axes: Sequence[_Axis], n_arrays: int) -> list[_Axis]:
    """Return exactly `_OUTER_AXES` axes: join those that are adjacent in memory, and pad with axes of size 1."""
    unit_axis = _Axis(size=1, strides=(0,) * n_arrays)
    merged = [unit_axis]
    for axis in axes:
        if joined := _join_axes(merged[-1], axis):
            merged[-1] = joined
        else:
            merged.append(axis)
    if len(merged) > _OUTER_AXES:  # The message adds 1 for the array's last axis, which is not an outer axis.
        raise CaptureError(f"an array has more than {_OUTER_AXES + 1} separate axes")
    return [unit_axis] * (_OUTER_AXES - len(merged)) + merged
