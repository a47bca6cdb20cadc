"""Generated kernels that evaluate a fused elementwise expression, and optionally reduce it along one axis.

A kernel visits one *row* at a time. A row spans the last axis (the *width*), and any other reduced axis (the *depth*).
"""

import math
from collections.abc import Sequence
from functools import cache, lru_cache
from typing import NamedTuple

import mlx.core as mx

from exo_kernels.codegen.emitter import Emitter, Pointer, Value, Variable
from exo_kernels.codegen.jit import Array, CompiledKernel
from exo_kernels.graph import views
from exo_kernels.graph.ranges import Domain, RangeOperation, Split
from exo_kernels.graph.rows import (
    Row,
    compile_rows,
    emit_columns,
    find_row_domain,
    join_short_rows,
    plan_rows,
    row_layout,
    vector_lanes,
)
from exo_kernels.graph.scalar_functions import FUNCTIONS, load, round_to, store
from exo_kernels.runtime.operation import Step

REDUCTION_IDENTITIES = {"Add": 0.0, "Multiply": 1.0, "Maximum": -math.inf, "Minimum": math.inf}
_RANGE_COLUMNS = 64
"""Rows are divided at multiples of this, which are whole vectors and whole cache lines."""
_SCALAR = 0
"""The lane count for which `load` returns a scalar instead of a vector."""


class _Formula(NamedTuple):
    """An expression without shapes or buffers. A leaf has the index of an input in place of a name."""

    name: str | int
    dtype: mx.Dtype
    operands: tuple[_Formula, ...] = ()

    @property
    def is_input(self) -> bool:
        return isinstance(self.name, int)

    @property
    def input_index(self) -> int:
        return int(self.name)

    def has_take(self) -> bool:
        return self.name == "Take" or any(operand.has_take() for operand in self.operands)

    def describe(self) -> str:
        if isinstance(self.name, int):
            return f"in{self.name}"
        if not self.operands:
            return self.name
        return f"{self.name}({', '.join(operand.describe() for operand in self.operands)})"


class Elementwise(RangeOperation):
    """Evaluates an expression of `self.inputs` into one strided output.

    With a `reduction` from `REDUCTION_IDENTITIES`, floats are combined along `axis`, where the output has size 1.
    The function "Take" reads its first operand, displaced by the bytes in its second.
    """

    def __init__(self, value: views.Value, reduction: str | None = None, axis: int | None = None) -> None:
        self.inputs = views.list_views([value])
        self._formula = self._to_formula(value)
        self._shape = value.shape
        self._reduction = reduction
        self._axis = axis

    def describe(self) -> str:
        reduction = f" reduce={self._reduction} axis={self._axis}" if self._reduction else ""
        return f"Elementwise {self._formula.describe()}{reduction}"

    def plan(self, inputs: Sequence[Array], outputs: Sequence[Array]) -> list[Step]:
        return [*self.plan_ranges(inputs, outputs, None)]

    def find_domain(self, inputs: Sequence[views.View], outputs: Sequence[views.View]) -> Domain | None:
        """Describe how the output's elements can be divided into ranges for threads. Return None if they cannot be."""
        if self._reduction:
            return None
        if not self._shape or self._shape[-1] % _RANGE_COLUMNS != 0:  # A range is a multiple of this many columns.
            return None
        if self._formula.has_take():  # "Take" is a gather, which may read its input outside the range.
            return None
        return find_row_domain(outputs[0], unit=_RANGE_COLUMNS)

    def plan_ranges(self, inputs: Sequence[Array], outputs: Sequence[Array], split: Split | None) -> list[Array]:
        """Return the rounds of parallel tasks that evaluate the expression. This operation needs only one round.

        `split` says which range of elements each task computes. If `split` is None, `plan_rows` divides the work.
        """
        arrays = [*inputs, *outputs]
        if not self._shape:  # A scalar becomes a row of one element.
            arrays = [array[None] for array in arrays]
        reduces_width = self._axis == len(self._shape) - 1
        reduces_other_axis = self._axis is not None and not reduces_width
        layout = tuple(row_layout(arrays, depth_axis=self._axis if reduces_other_axis else None))  # Shape and strides.
        # `_select_kernel` may join short rows into longer rows, so it also returns the new layout.
        kernel, joined_layout = _select_kernel(self._formula, self._reduction, layout, reduces_width=reduces_width)
        return [plan_rows(kernel, arrays, joined_layout, split)]

    def _to_formula(self, value: views.Value) -> _Formula:
        if isinstance(value, views.View):
            return _Formula(self.inputs.index(value), value.dtype)
        return _Formula(value.name, value.dtype, tuple(map(self._to_formula, value.operands)))


def plan_function(name: str, inputs: Sequence[Array], out: Array) -> Array:
    """Return the round of tasks that applies one function to float32 arrays. `out` may be one of them."""
    formula = _Formula(name, mx.float32, tuple(_Formula(index, mx.float32) for index in range(len(inputs))))
    kernel, layout = _select_kernel(formula, None, tuple(row_layout([*inputs, out])), reduces_width=False)
    return plan_rows(kernel, [*inputs, out], layout)


@lru_cache(maxsize=512)
def _select_kernel(
    formula: _Formula, reduction: str | None, layout: tuple[views.Shape, ...], *, reduces_width: bool
) -> tuple[CompiledKernel, list[views.Shape]]:
    """Return a kernel for a formula, and the layout to run the kernel with.

    A layout is a shape, followed by the byte strides of each input and of the output. `reduces_width` says that the
    `reduction` runs along the last axis.
    """
    # Concatenate short rows into longer rows, unless each row must be reduced to a total of its own.
    merged_layout = list(layout) if reduces_width else join_short_rows(layout)
    shape, *array_strides = merged_layout
    last_axis_strides = [strides[-1] for strides in array_strides]
    is_vectorized = shape[-1] > 1 and _can_vectorize(formula, last_axis_strides)
    needs_broadcast = tuple(is_vectorized and stride == 0 for stride in last_axis_strides[:-1])  # Inputs only.
    lanes = vector_lanes() if is_vectorized else 1
    return _compile(formula, reduction, needs_broadcast, lanes, reduces_width=reduces_width), merged_layout


def _can_vectorize(formula: _Formula, last_axis_strides: Sequence[int]) -> bool:
    """Return whether each array's last axis is broadcast (stride 0) or has the byte stride that vectors require."""
    *input_strides, output_stride = last_axis_strides
    required_strides = _find_vector_strides(formula)
    can_load = all(stride in (0, required_strides[index]) for index, stride in enumerate(input_strides))
    can_store = output_stride in (0, formula.dtype.size)
    return can_load and can_store


def _find_vector_strides(formula: _Formula) -> dict[int, int]:
    """Map the index of each input to the byte stride that its last axis must have in a vectorized kernel."""
    if formula.is_input:
        return {formula.input_index: formula.dtype.size}  # The elements must be contiguous.
    strides: dict[int, int] = {}
    for operand in formula.operands:
        strides |= _find_vector_strides(operand)
    if formula.name == "Take":  # A gather. Both of its operands are always plain inputs.
        _source, byte_offsets = formula.operands
        # The kernel loads a whole vector from a single offset, so the offset must not vary along the last axis.
        strides[byte_offsets.input_index] = 0
    return strides


@cache
def _compile(
    formula: _Formula, reduction: str | None, needs_broadcast: tuple[bool, ...], lanes: int, *, reduces_width: bool
) -> CompiledKernel:
    """Compile a kernel that evaluates a formula, and applies any `reduction` along the width or else the depth.

    `needs_broadcast` has a flag for each input, which is True if that input is broadcast along the width.
    """

    def emit_row(emitter: Emitter, row_by_array: Sequence[Row], depth: Value, width: Value) -> None:
        row_emitter = _RowEmitter(emitter, formula, needs_broadcast, lanes, rows=row_by_array, depth=depth, width=width)
        if reduction is None:
            row_emitter.emit_map()
        elif reduces_width:
            row_emitter.emit_width_reduction(reduction)
        else:
            row_emitter.emit_depth_reduction(reduction)

    return compile_rows(n_arrays=len(needs_broadcast) + 1, emit_row=emit_row)  # The inputs, and the output.


class _RowEmitter(NamedTuple):
    """Emits a formula's IR for one block [depth, width]. `rows` locates it in each input and then in the output."""

    emitter: Emitter
    formula: _Formula
    repeats: tuple[bool, ...]
    lanes: int
    rows: Sequence[Row]
    depth: Value
    width: Value

    def emit_map(self) -> None:
        def emit_column(column: Value, n_lanes: int) -> None:
            target = self.rows[-1].at(column)
            store(target, self.formula.dtype, self._evaluate(column, n_lanes, depth_index=column.like(0)))

        emit_columns(self.emitter, self.width, self.lanes, emit_column)

    def emit_width_reduction(self, reduction: str) -> None:
        """Emit code that reduces the formula's values along the width to one total, and stores that total."""
        combine = FUNCTIONS[reduction]
        *_inputs, output = self.rows
        # `emit_columns` visits whole vectors, then the leftover elements one at a time. Each part has its own total.
        totals_by_lanes = self._create_totals(reduction)
        vector_total, leftover_total = totals_by_lanes[self.lanes], totals_by_lanes[1]

        def accumulate(column: Value, n_lanes: int) -> None:
            total = totals_by_lanes[n_lanes]
            depth_index = self.emitter.integer(0)  # A width reduction has a depth of 1.
            total.value = combine(total.value, self._evaluate(column, n_lanes, depth_index))

        emit_columns(self.emitter, self.width, self.lanes, accumulate)
        row_total = vector_total.value.reduce(combine).broadcast(lanes=1)  # A one-lane vector, like `leftover_total`.
        if self.lanes > 1:  # With one lane, there are no leftover elements.
            row_total = combine(row_total, leftover_total.value)
        store(output.start, self.formula.dtype, row_total)

    def emit_depth_reduction(self, reduction: str) -> None:
        combine = FUNCTIONS[reduction]
        totals = self._create_totals(reduction)

        def emit_column(column: Value, n_lanes: int) -> None:
            total = totals[n_lanes]
            total.value = self.emitter.constant([REDUCTION_IDENTITIES[reduction]] * n_lanes)
            with self.emitter.loop(self.depth) as depth_index:
                total.value = combine(total.value, self._evaluate(column, n_lanes, depth_index))
            store(self.rows[-1].at(column), self.formula.dtype, total.value)

        emit_columns(self.emitter, self.width, self.lanes, emit_column)

    def _create_totals(self, reduction: str) -> dict[int, Variable]:
        """Return accumulators by number of lanes: one for whole vectors, and one for the remaining elements."""
        identity = REDUCTION_IDENTITIES[reduction]
        return {n_lanes: Variable(self.emitter.constant([identity] * n_lanes)) for n_lanes in (self.lanes, 1)}

    def _evaluate(self, column: Value, n_lanes: int, depth_index: Value) -> Value:
        pointers = [row.at(column) + row.depth_stride * depth_index for row in self.rows]
        return _emit_formula(self.emitter, self.formula, pointers, self.repeats, n_lanes)


def _emit_formula(
    emitter: Emitter, formula: _Formula, pointers: Sequence[Pointer], needs_broadcast: Sequence[bool], lanes: int
) -> Value:
    """Emit the IR that computes one vector of a formula's values. Equal subexpressions are emitted once.

    Input i is at `pointers[i]`. If `needs_broadcast[i]`, a single element of that input fills all lanes.
    """

    def read(leaf: _Formula, byte_offset: Value | int = 0) -> Value:
        pointer = pointers[leaf.input_index] + byte_offset
        if needs_broadcast[leaf.input_index]:
            one_lane_vector = load(pointer, leaf.dtype, lanes=1)
            return one_lane_vector.shuffle([0] * lanes)
        return load(pointer, leaf.dtype, lanes)

    @cache
    def emit(node: _Formula) -> Value:
        if node.is_input:
            return read(node)
        if not node.operands:  # A literal. Its name is its value as text, such as "0.5".
            return emitter.constant([float(node.name)] * lanes)
        if node.name == "Take":  # A gather. All lanes share one byte offset into the source.
            source, byte_offsets = node.operands
            byte_offset = load(pointers[byte_offsets.input_index], mx.int64, lanes=_SCALAR)
            return read(source, byte_offset)
        return round_to(FUNCTIONS[str(node.name)](*map(emit, node.operands)), node.dtype)

    return emit(formula)
