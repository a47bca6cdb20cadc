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
        self._formula = self._strip(value)
        self._shape = value.shape
        self._reduction = reduction
        self._axis = axis

    def describe(self) -> str:
        reduction = f" reduce={self._reduction} axis={self._axis}" if self._reduction else ""
        return f"Elementwise {self._formula.describe()}{reduction}"

    def plan(self, inputs: Sequence[Array], outputs: Sequence[Array]) -> list[Step]:
        return [*self.plan_ranges(inputs, outputs, None)]

    def find_domain(self, inputs: Sequence[views.View], outputs: Sequence[views.View]) -> Domain | None:
        has_whole_units = bool(self._shape) and self._shape[-1] % _RANGE_COLUMNS == 0
        if self._reduction or not has_whole_units or self._formula.has_take():
            return None
        return find_row_domain(outputs[0], _RANGE_COLUMNS)

    def plan_ranges(self, inputs: Sequence[Array], outputs: Sequence[Array], split: Split | None) -> list[Array]:
        arrays = [*inputs, *outputs]
        if not self._shape:  # A scalar becomes a row of one element.
            arrays = [array[None] for array in arrays]
        is_across = self._axis == len(self._shape) - 1  # Whether a reduction runs along the rows.
        layout = row_layout(arrays, None if is_across else self._axis)
        kernel, layout = _select_kernel(self._formula, self._reduction, tuple(layout), is_across=is_across)
        return [plan_rows(kernel, arrays, layout, split)]

    def _strip(self, value: views.Value) -> _Formula:
        if isinstance(value, views.View):
            return _Formula(self.inputs.index(value), value.dtype)
        return _Formula(value.name, value.dtype, tuple(map(self._strip, value.operands)))


def plan_function(name: str, inputs: Sequence[Array], out: Array) -> Array:
    """Return the round of tasks that applies one function to float32 arrays. `out` may be one of them."""
    formula = _Formula(name, mx.float32, tuple(_Formula(index, mx.float32) for index in range(len(inputs))))
    kernel, layout = _select_kernel(formula, None, tuple(row_layout([*inputs, out])), is_across=False)
    return plan_rows(kernel, [*inputs, out], layout)


@lru_cache(maxsize=512)
def _select_kernel(
    formula: _Formula, reduction: str | None, layout: tuple[views.Shape, ...], *, is_across: bool
) -> tuple[CompiledKernel, list[views.Shape]]:
    """Return a kernel, which is vectorized if every row is contiguous or repeats one element, and its layout."""
    joined = list(layout) if is_across else join_short_rows(layout)
    shape, *array_strides = joined
    strides = [axes[-1] for axes in array_strides]
    output_index = len(strides) - 1
    dense_strides = {output_index: formula.dtype.size, **_dense_strides(formula)}
    is_vector = shape[-1] > 1 and all(stride in (0, dense_strides[index]) for index, stride in enumerate(strides))
    repeats = tuple(is_vector and stride == 0 for stride in strides)
    return _compile(formula, reduction, repeats, vector_lanes() if is_vector else 1, is_across=is_across), joined


def _dense_strides(formula: _Formula) -> dict[int, int]:
    """Return the stride at which each input can be loaded as a vector."""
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
    formula: _Formula, reduction: str | None, repeats: tuple[bool, ...], lanes: int, *, is_across: bool
) -> CompiledKernel:
    """Compile a formula. A `reduction` runs across each row if `is_across`, and otherwise along the depth.

    `repeats` tells for each array whether its rows repeat one element. The last array is the output.
    """

    def emit_row(emitter: Emitter, rows: Sequence[Row], depth: Value, width: Value) -> None:
        def evaluate(index: Value, level: Value, count: int) -> Value:
            pointers = [row.at(index) + row.depth_stride * level for row in rows]
            return _emit_formula(emitter, formula, pointers, repeats, count)

        def emit_map(index: Value, count: int) -> None:
            store(rows[-1].at(index), formula.dtype, evaluate(index, index.like(0), count))

        if reduction is None:
            return emit_columns(emitter, width, lanes, emit_map)
        combine = FUNCTIONS[reduction]
        identity = REDUCTION_IDENTITIES[reduction]
        # One total is for whole vectors, and one for the remaining elements.
        totals = {count: Variable(emitter.constant([identity] * count)) for count in (lanes, 1)}

        def accumulate(index: Value, count: int, level: Value | None = None) -> None:
            totals[count].value = combine(totals[count].value, evaluate(index, level or index.like(0), count))

        def emit_column_totals(index: Value, count: int) -> None:
            totals[count].value = emitter.constant([identity] * count)
            with emitter.loop(depth) as level:
                accumulate(index, count, level)
            store(rows[-1].at(index), formula.dtype, totals[count].value)

        emit_columns(emitter, width, lanes, accumulate if is_across else emit_column_totals)
        if is_across:
            total = totals[lanes].value.reduce(combine).broadcast(1)
            store(rows[-1].start, formula.dtype, combine(total, totals[1].value) if lanes > 1 else total)
        return None

    return compile_rows(len(repeats), emit_row)


def _emit_formula(
    emitter: Emitter, formula: _Formula, pointers: Sequence[Pointer], repeats: Sequence[bool], lanes: int
) -> Value:
    """Emit one vector of a formula, whose inputs are at `pointers`. Equal subexpressions are emitted once."""

    def read(leaf: _Formula, displacement: Value | int = 0) -> Value:
        pointer = pointers[int(leaf.name)] + displacement
        if repeats[int(leaf.name)]:
            return load(pointer, leaf.dtype, 1).shuffle([0] * lanes)
        return load(pointer, leaf.dtype, lanes)

    @cache
    def emit(node: _Formula) -> Value:
        if isinstance(node.name, int):
            return read(node)
        if not node.operands:  # A literal.
            return emitter.constant([float(node.name)] * lanes)
        if node.name == "Take":
            source, displacements = node.operands
            return read(source, load(pointers[int(displacements.name)], mx.int64, 0))
        return round_to(FUNCTIONS[node.name](*map(emit, node.operands)), node.dtype)

    return emit(formula)
