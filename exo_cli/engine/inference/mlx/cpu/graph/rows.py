"""Kernels that process strided arrays row by row. Shapes are run-time arguments, so a new length compiles nothing.

A *layout* is a shape [..., depth, width], followed by each array's strides in bytes. Its outer axes enumerate the
*rows*. A kernel loops over a row's width, and over its depth for a reduction along another axis.
"""

import math
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, Pointer, Value, jit
from exo_cli.engine.inference.mlx.cpu.codegen.jit import LANES, Array, CompiledKernel, host_features
from exo_cli.engine.inference.mlx.cpu.graph.ranges import Domain, Split
from exo_cli.engine.inference.mlx.cpu.graph.views import Shape, View
from exo_cli.engine.inference.mlx.cpu.runtime.operation import CaptureError
from exo_cli.engine.inference.mlx.cpu.runtime.thread_pool import MAX_TASK_ARGS, build_tasks, pool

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
    """Compile a kernel for `plan_rows`. `emit_row` takes the emitter, each array's row, the depth and the width."""

    @jit(n_arrays + 1, 2)
    def kernel(emitter: Emitter) -> None:
        *arrays, layout = emitter.pointers
        first_row, n_rows = emitter.integers
        # The layout is the shape and then each array's strides, all of them `_AXES` int64 values long.
        fields = [(layout.cast("int64") + index).load() for index in range(_AXES * (n_arrays + 1))]
        shape, *array_strides = (fields[start : start + _AXES] for start in range(0, len(fields), _AXES))
        depth, width = shape[_OUTER_AXES:]
        with emitter.loop(n_rows) as row:
            bases = [array.cast("int8") for array in arrays]
            emit_row(emitter, _locate_rows(bases, shape, array_strides, first_row + row), depth, width)

    return kernel


def _locate_rows(starts: list[Pointer], shape: list[Value], strides: list[list[Value]], number: Value) -> list[Row]:
    """Emit the address of row `number` in each array, given each array's start and strides."""
    for axis in reversed(range(_OUTER_AXES)):  # Unravel the number by a divmod for each axis, innermost first.
        quotient = number // shape[axis] if axis else number.like(0)  # The outermost axis takes all that remains.
        index = number - quotient * shape[axis]
        number = quotient
        starts = [start + index * steps[axis] for start, steps in zip(starts, strides, strict=True)]
    return [Row(start, *steps[_OUTER_AXES:]) for start, steps in zip(starts, strides, strict=True)]


def plan_rows(kernel: Any, arrays: Sequence[Array], layout: Sequence[Shape], split: Split | None = None) -> Array:
    """Return a round of tasks that run a `compile_rows` kernel on `arrays`, which have this `layout`.

    A `split` sets the tasks' ranges. Where it divides rows, the kernel must treat each column alike.
    """
    template, n_tasks = _plan_template(kernel, tuple(layout), pool.thread_count, split)
    template = template.copy()  # The original is cached.
    # The tasks and the layout that they read are views of one array, so the tasks keep the layout alive.
    tasks = template[: n_tasks * (1 + MAX_TASK_ARGS)].reshape(n_tasks, -1)
    stored_layout = template[tasks.size :]
    addresses = [array.ctypes.data for array in (*arrays, stored_layout)]
    tasks[:, 1 : 1 + len(addresses)] = addresses  # Column 0 is the kernel.
    return tasks


def find_row_domain(out: View, unit: int) -> Domain | None:
    """Return the domain of a kernel's output, or None if that is not a whole temporary or has too many axes."""
    if out.buffer.is_temporary and out.fills_buffer and sum(size > 1 for size in out.shape) <= _OUTER_AXES:
        return Domain(math.prod(out.shape), out.shape[-1], unit)
    return None


def row_layout(arrays: Sequence[Array], depth_axis: int | None = None) -> list[Shape]:
    """Return the shape of the first array, then each array's strides when it is broadcast to that shape.

    The `depth_axis` moves to the second place from the end. Without one, an axis of size 1 is inserted there.
    """
    shape = arrays[0].shape
    layout = [shape]
    for array in arrays:
        strides = (0 if size == 1 else stride for size, stride in zip(array.shape, array.strides, strict=True))
        n_missing_axes = len(shape) - array.ndim
        layout.append((0,) * n_missing_axes + tuple(strides))  # A stride of 0 repeats the array along an axis.
    if depth_axis is None:
        depth = [1] + [0] * len(arrays)  # Its size, then each array's stride.
        return [(*axes[:-1], inserted, *axes[-1:]) for axes, inserted in zip(layout, depth, strict=True)]
    return [(*axes[:depth_axis], *axes[depth_axis + 1 : -1], axes[depth_axis], axes[-1]) for axes in layout]


def join_short_rows(layout: Sequence[Shape]) -> list[Shape]:
    """Merge outer axes into rows that are short, for a kernel that treats each column alike."""
    *outer, depth, width = zip(*layout, strict=True)  # Each axis is its size, then every array's stride.
    while outer:
        row_size, *_ = width
        outer_size, *_ = outer[-1]
        is_worth_joining = row_size < _MIN_ROW_ELEMENTS or outer_size == 1
        joined = _join_axes(outer[-1], width) if is_worth_joining else None
        if not joined:
            break
        outer = outer[:-1]
        width = joined
    return list(zip(*outer, depth, width, strict=True))


def _join_axes(outer: Shape, inner: Shape) -> Shape | None:
    """Join two axes, each a size followed by every array's stride, or return None if not adjacent in all arrays."""
    outer_size, *outer_strides = outer
    inner_size, *inner_strides = inner
    if inner_size == 1:
        return outer
    is_adjacent = outer_size == 1 or outer_strides == [stride * inner_size for stride in inner_strides]
    return (outer_size * inner_size, *inner_strides) if is_adjacent else None


@lru_cache(maxsize=512)
def _plan_template(
    kernel: CompiledKernel, layout: tuple[Shape, ...], threads: int, split: Split | None
) -> tuple[Array, int]:
    """Plan a row kernel's tasks, leaving their addresses 0.

    Return one flat array, which holds the tasks and then the layout that they read, and the number of tasks.
    """
    *axes, depth, width = zip(*layout, strict=True)  # Each axis is its size, then every array's stride.
    if split is not None:
        n_columns, *strides = width
        piece_width = math.gcd(n_columns, split.unit)
        if piece_width < n_columns:  # The split divides rows, so their pieces become rows along a new axis.
            axes.append((n_columns // piece_width, *(stride * piece_width for stride in strides)))
            width = piece_width, *strides
    outer = _merge_outer_axes(axes, n_arrays=len(layout) - 1)

    # Divide the rows among the tasks.
    n_rows = math.prod(axis[0] for axis in outer)
    if split is not None:
        row_bounds = split.list_bounds() // width[0]  # From elements to rows.
    else:
        n_elements = math.prod(layout[0])
        most_tasks = min(n_rows, n_elements // _MIN_TASK_ELEMENTS, _TASKS_PER_THREAD * threads)
        n_tasks = max(1, most_tasks) if threads > 1 else 1
        row_bounds = Split(size=n_rows, unit=1, n_ranges=n_tasks).list_bounds()
    null_addresses = [0] * len(layout)  # One for each array, and one for the layout.
    tasks = build_tasks(kernel, *null_addresses, row_bounds[:-1], np.diff(row_bounds))
    stored_layout = np.transpose([*outer, depth, width])
    return np.concatenate([tasks.reshape(-1), stored_layout.reshape(-1)]), len(tasks)


def _merge_outer_axes(axes: Sequence[Shape], n_arrays: int) -> list[Shape]:
    """Return exactly `_OUTER_AXES` axes: join those that are adjacent in memory, and pad with axes of size 1."""
    unit_axis = (1,) + (0,) * n_arrays
    merged = [unit_axis]
    for axis in axes:
        if joined := _join_axes(merged[-1], axis):
            merged[-1] = joined
        else:
            merged.append(axis)
    if len(merged) > _OUTER_AXES:
        raise CaptureError(f"an array has more than {_OUTER_AXES + 1} separate axes")
    return [unit_axis] * (_OUTER_AXES - len(merged)) + merged
