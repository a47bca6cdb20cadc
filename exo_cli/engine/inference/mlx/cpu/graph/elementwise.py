"""Generated kernels that evaluate a fused elementwise expression, and optionally reduce it along one axis."""

import math
from collections.abc import Sequence
from functools import cache, lru_cache
from typing import NamedTuple

import mlx.core as mx

from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, Pointer, Value, Variable
from exo_cli.engine.inference.mlx.cpu.codegen.jit import Array, CompiledKernel
from exo_cli.engine.inference.mlx.cpu.graph import views
from exo_cli.engine.inference.mlx.cpu.graph.ranges import Domain, RangeOperation, Split
from exo_cli.engine.inference.mlx.cpu.graph.rows import (
    Row,
    compile_rows,
    emit_columns,
    find_row_domain,
    join_short_rows,
    plan_rows,
    row_layout,
    vector_lanes,
)
from exo_cli.engine.inference.mlx.cpu.graph.scalar_functions import FUNCTIONS, load, round_to, store
from exo_cli.engine.inference.mlx.cpu.runtime.operation import Step

REDUCTION_IDENTITIES = {"Add": 0.0, "Multiply": 1.0, "Maximum": -math.inf, "Minimum": math.inf}
_RANGE_COLUMNS = 64
"""Rows are divided at multiples of this, which are whole vectors and whole cache lines."""


class _Formula(NamedTuple):
    """An expression without shapes or buffers. A leaf has the index of an input in place of a name."""

    name: str | int
    dtype: mx.Dtype
    operands: "tuple[_Formula, ...]" = ()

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
        """Return None for a reduction, a gather, or rows that are not multiples of `_RANGE_COLUMNS`: none is split."""
        has_whole_units = bool(self._shape) and self._shape[-1] % _RANGE_COLUMNS == 0
        if self._reduction or not has_whole_units or self._formula.has_take():
            return None
        return find_row_domain(outputs[0], _RANGE_COLUMNS)

    def plan_ranges(self, inputs: Sequence[Array], outputs: Sequence[Array], split: Split | None) -> list[Array]:
        arrays = [*inputs, *outputs]
        if not self._shape:  # A scalar becomes a row of one element.
            arrays = [array[None] for array in arrays]
        # A kernel works on rows of [depth, width]. The last axis is the width, and any other reduced axis the depth.
        reduces_width = self._axis == len(self._shape) - 1
        layout = row_layout(arrays, depth_axis=None if reduces_width else self._axis)
        kernel, layout = _select_kernel(self._formula, self._reduction, tuple(layout), reduces_width=reduces_width)
        return [plan_rows(kernel, arrays, layout, split)]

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
    """Return the kernel for a formula and layout, and the layout to run it with, in which short rows are joined.

    The kernel is vectorized if each array's rows are either contiguous or one repeated element (stride 0).
    """
    joined = list(layout) if reduces_width else join_short_rows(layout)  # Joining would merge separate totals.
    shape, *array_strides = joined
    width = shape[-1]
    column_strides = [strides[-1] for strides in array_strides]  # One for each input, then the output's.
    output_index = len(column_strides) - 1
    dense_strides = {output_index: formula.dtype.size, **_dense_strides(formula)}
    is_vectorized = width > 1 and all(stride in (0, dense_strides[i]) for i, stride in enumerate(column_strides))
    repeats = tuple(is_vectorized and stride == 0 for stride in column_strides)  # These arrays need a broadcast.
    lanes = vector_lanes() if is_vectorized else 1
    return _compile(formula, reduction, repeats, lanes, reduces_width=reduces_width), joined


def _dense_strides(formula: _Formula) -> dict[int, int]:
    """Return, by input index, the stride in bytes that the input must have to be loaded as a vector."""
    if isinstance(formula.name, int):
        return {formula.name: formula.dtype.size}
    strides: dict[int, int] = {}
    for operand in formula.operands:
        strides |= _dense_strides(operand)
    if formula.name == "Take":  # All lanes of a vector must have the same displacement.
        displacements = formula.operands[1]
        strides[int(displacements.name)] = 0
    return strides


@cache
def _compile(
    formula: _Formula, reduction: str | None, repeats: tuple[bool, ...], lanes: int, *, reduces_width: bool
) -> CompiledKernel:
    """Compile a formula. A `reduction` runs over each row's width if `reduces_width`, and else over its depth.

    `repeats` tells for each array whether its rows repeat one element. The last array is the output.
    """

    def emit_row(emitter: Emitter, rows: Sequence[Row], depth: Value, width: Value) -> None:
        row_emitter = _RowEmitter(emitter, formula, repeats, lanes, rows, depth, width)
        if reduction is None:
            row_emitter.emit_map()
        elif reduces_width:
            row_emitter.emit_width_reduction(reduction)
        else:
            row_emitter.emit_depth_reduction(reduction)

    return compile_rows(len(repeats), emit_row)


class _RowEmitter(NamedTuple):
    """Emits a formula over one row [depth, width]. `rows` has each input's part of it, and then the output's."""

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
        combine = FUNCTIONS[reduction]
        totals = self._create_totals(reduction)

        def accumulate(column: Value, n_lanes: int) -> None:
            total = totals[n_lanes]
            total.value = combine(total.value, self._evaluate(column, n_lanes, depth_index=column.like(0)))

        emit_columns(self.emitter, self.width, self.lanes, accumulate)
        row_total = totals[self.lanes].value.reduce(combine).broadcast(1)
        if self.lanes > 1:  # Include the elements after the last whole vector.
            row_total = combine(row_total, totals[1].value)
        store(self.rows[-1].start, self.formula.dtype, row_total)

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
    emitter: Emitter, formula: _Formula, pointers: Sequence[Pointer], repeats: Sequence[bool], lanes: int
) -> Value:
    """Emit one vector of a formula, whose inputs are at `pointers`. Equal subexpressions are emitted once."""

    def read(leaf: _Formula, displacement: Value | int = 0) -> Value:
        pointer = pointers[int(leaf.name)] + displacement
        if repeats[int(leaf.name)]:  # Broadcast its one element.
            return load(pointer, leaf.dtype, 1).shuffle([0] * lanes)
        return load(pointer, leaf.dtype, lanes)

    @cache
    def emit(node: _Formula) -> Value:
        if isinstance(node.name, int):  # An input.
            return read(node)
        if not node.operands:  # A literal.
            return emitter.constant([float(node.name)] * lanes)
        if node.name == "Take":
            source, displacements = node.operands
            displacement = load(pointers[int(displacements.name)], mx.int64, lanes=0)  # A scalar, for all lanes.
            return read(source, displacement)
        return round_to(FUNCTIONS[node.name](*map(emit, node.operands)), node.dtype)

    return emit(formula)
