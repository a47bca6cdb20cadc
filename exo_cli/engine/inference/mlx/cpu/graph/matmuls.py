"""The weight matmuls and embedding lookups of a program. Matmuls on the same input share their rounds of tasks."""

import itertools
import math
from collections.abc import Sequence
from typing import Any

import mlx.core as mx
import mlx.nn

from exo_cli.engine.inference.mlx.cpu.codegen.jit import Array
from exo_cli.engine.inference.mlx.cpu.gemm import grouped_matmul, matmul
from exo_cli.engine.inference.mlx.cpu.gemm.matmul import WeightMatrix
from exo_cli.engine.inference.mlx.cpu.gemm.panel_format import InputFormat
from exo_cli.engine.inference.mlx.cpu.graph.ranges import Domain, RangeOperation, Split
from exo_cli.engine.inference.mlx.cpu.graph.schedule import Call, Schedule
from exo_cli.engine.inference.mlx.cpu.graph.views import Expression, Value, View
from exo_cli.engine.inference.mlx.cpu.runtime.operation import Operation, Step, apply

nn: Any = mlx.nn  # mlx.nn has no type annotations.
_FLOAT_BYTES = 4


class Projection(Operation):
    """Multiplies x [P, I] by `matrices`, or with indices [P, top_k] by their experts.

    `project` schedules it: it allocates the buffers, and first adds any `_Conversion` that rounds x.
    """

    def __init__(self, *matrices: WeightMatrix) -> None:
        self.matrices = matrices

    def describe(self) -> str:
        return f"Projection {' + '.join(matrix.describe() for matrix in self.matrices)}"

    def plan(self, inputs: Sequence[Array], outputs: Sequence[Array]) -> list[Step]:
        addresses = [array.ctypes.data for array in (*inputs, *outputs)]
        if len(inputs) == 1:  # There are no expert indices.
            positions = len(inputs[0])
            return [*matmul.plan_matmul(self.matrices, positions, *addresses, converts=False)]
        positions, top_k = inputs[1].shape
        return [*grouped_matmul.plan_gather_matmul(self.matrices, positions, top_k, *addresses, converts=False)]


class _Conversion(RangeOperation):
    """Rounds x [P, I] to the matrices' input formats, into its output or else into the padding after x."""

    def __init__(self, matrices: Sequence[WeightMatrix]) -> None:
        self._matrices = matrices
        self.formats = {matrix.input_format for matrix in matrices} - {InputFormat()}  # float32 needs no conversion.

    def describe(self) -> str:
        return f"Conversion to {', '.join(sorted(each.dtype for each in self.formats))}"

    def find_domain(self, inputs: Sequence[View], outputs: Sequence[View]) -> Domain:
        positions, columns = inputs[0].shape
        return Domain(positions * columns, columns, math.lcm(*(each.block_columns for each in self.formats)))

    def plan_ranges(self, inputs: Sequence[Array], outputs: Sequence[Array], split: Split) -> list[Array]:
        positions, columns = inputs[0].shape
        x_address = inputs[0].ctypes.data
        x_bytes = _FLOAT_BYTES * matmul.padded_positions(positions) * columns
        out_address = outputs[0].ctypes.data if outputs else x_address + x_bytes
        rounds, _ = matmul.plan_conversion(self._matrices, positions, x_address, out_address, split.list_bounds())
        [tasks] = rounds  # It has a task for each format and range. Make one round for each format.
        return list(tasks.reshape(len(self.formats), split.n_ranges, -1))


class _Lookup(Operation):
    def __init__(self, matrix: WeightMatrix) -> None:
        self._matrix = matrix

    def describe(self) -> str:
        return f"Lookup {self._matrix.describe()}"

    def plan(self, inputs: Sequence[Array], outputs: Sequence[Array]) -> list[Step]:
        indices = inputs[0].reshape(-1)
        out = outputs[0].reshape(-1, self._matrix.columns)

        def look_up() -> None:
            out[...] = self._matrix.dequantize_rows(indices)

        return [look_up]


def record_matmul(module: Any, x: mx.array, indices: mx.array | None = None) -> mx.array:
    """Record x [..., I] times the matrix, or x [..., 1, I] times the experts that `indices` [...] select."""
    matrix = module.matrix
    if indices is None:
        return apply(Projection(matrix), [x], [((*x.shape[:-1], matrix.rows), mx.float32)])[0]
    shape = (*mx.broadcast_shapes(x.shape[:-2], indices.shape), x.shape[-2], matrix.rows)
    return apply(Projection(matrix), [x, indices], [(shape, mx.float32)])[0]


def record_lookup(module: Any, indices: mx.array) -> mx.array:
    """Record a lookup of the rows at `indices`."""
    return apply(_Lookup(module.matrix), [indices], [((*indices.shape, module.matrix.columns), mx.float32)])[0]


def project(schedule: Schedule, operations: Sequence[Any], x: Value, indices: Value | None = None) -> list[View]:
    """Schedule projections of one input as a single operation, and return each one's result."""
    merged = Projection(*(matrix for operation in operations for matrix in operation.matrices))
    column_bounds = list(itertools.accumulate((matrix.rows for matrix in merged.matrices), initial=0))
    total_width = column_bounds[-1]  # The merged output has the matrices' outputs side by side.
    x = x if x.dtype == mx.float32 else schedule.apply("AsType", mx.float32, x)
    if indices is None:
        out = _project_dense(schedule, merged, x, total_width)
    else:
        out = _project_experts(schedule, merged, x, indices, total_width)
    last_axis = len(out.shape) - 1
    return [out.narrow(last_axis, start, size=end - start) for start, end in itertools.pairwise(column_bounds)]


def _project_dense(schedule: Schedule, operation: Projection, x: Value, width: int) -> View:
    """Schedule a matmul, with the padding that the kernels need after its input and output."""
    positions = math.prod(x.shape[:-1])
    columns = x.shape[-1]
    source = schedule.evaluate(x)
    if not (source.buffer.is_temporary and source.fills_buffer):  # Only a whole temporary can be padded.
        source = schedule.copy(source)
    padding_bytes = _FLOAT_BYTES * matmul.input_floats(positions, columns) - source.buffer.size_bytes
    source.buffer.padding_bytes = max(source.buffer.padding_bytes, padding_bytes)  # Another matmul may need more.
    out = View.allocate((*x.shape[:-1], width), mx.float32)
    out.buffer.padding_bytes = _FLOAT_BYTES * (matmul.padded_positions(positions) - positions) * width
    inputs = [source.reshape((positions, columns))]
    conversion = _Conversion(operation.matrices)
    if conversion.formats:
        schedule.calls.append(Call(conversion, inputs, outputs=[]))  # It writes into the padding after x.
    schedule.calls.append(Call(operation, inputs, [out]))
    return out


def _flatten_expert_inputs(
    schedule: Schedule, x: Value, indices: Value, slot_shape: tuple[int, ...]
) -> tuple[View, View]:
    """Return contiguous x [P, I] and uint32 indices [P, top_k], with an index for each element of `slot_shape`."""
    batch_shape, slots_per_token = slot_shape[:-2], slot_shape[-2]
    experts_share_row = x.shape[-3:-1] == (1, 1)  # Otherwise each row of x has a single expert.
    top_k = slots_per_token if experts_share_row else 1
    x = schedule.broadcast(x, (*batch_shape, slots_per_token // top_k, *x.shape[-2:]))
    indices = schedule.reshape(indices, (*indices.shape, 1))
    indices = schedule.broadcast(indices, slot_shape)
    if indices.dtype != mx.uint32:
        indices = schedule.apply("AsType", mx.uint32, indices)
    positions = math.prod(slot_shape) // top_k
    flat_x = schedule.contiguous(x).reshape((positions, x.shape[-1]))
    return flat_x, schedule.contiguous(indices).reshape((positions, top_k))


def _project_experts(schedule: Schedule, operation: Projection, x: Value, indices: Value, width: int) -> View:
    """Schedule a matmul with the experts at `indices`. Its scratch holds the routing, then the rounded inputs."""
    # A slot is one row of the output: a row of x times one expert.
    slot_shape = (*mx.broadcast_shapes(x.shape[:-2], indices.shape), x.shape[-2])
    flat_x, flat_indices = _flatten_expert_inputs(schedule, x, indices, slot_shape)
    positions, top_k = flat_indices.shape
    scratch = View.allocate((grouped_matmul.gather_scratch_bytes(operation.matrices, positions, top_k),), mx.uint8)
    out = View.allocate((*slot_shape, width), mx.float32)
    conversion = _Conversion(operation.matrices)
    if conversion.formats:
        routing_bytes = grouped_matmul.routing_bytes(positions * top_k)
        after_routing = scratch.narrow(0, routing_bytes, scratch.shape[0] - routing_bytes)
        schedule.calls.append(Call(conversion, [flat_x], [after_routing]))
    schedule.calls.append(Call(operation, [flat_x, flat_indices], [out, scratch]))
    return out


def project_constant(schedule: Schedule, x: Value, weights: Value) -> View | None:
    """Schedule `x @ weights` on the matmul kernels, as MoE routers and LoRA need, and return the result.

    Return None unless x is float32 and `weights` is the transpose of a constant float matrix that the kernels support.
    """
    if isinstance(weights, Expression) and weights.name == "AsType":  # The kernels convert weights themselves.
        weights = weights.operands[0]
    if not isinstance(weights, View) or weights.buffer.source is None or x.dtype != mx.float32:
        return None
    constant = weights.buffer.source
    module = nn.Module()  # The kernels take their matrix from a layer, so wrap it in one.
    module.weight = constant
    is_transposed = weights.shape[-2:] == constant.shape[::-1] and weights.strides[-2:] == (1, weights.shape[-2])
    is_float = mx.issubdtype(constant.dtype, mx.floating)
    if not (is_transposed and is_float and matmul.supports_module(module)):
        return None
    [out] = project(schedule, [Projection(WeightMatrix(module))], x)
    return out
