"""The weight matmuls and embedding lookups of a program. Matmuls on the same input run as one operation.

A *task* is one call of a kernel on the thread pool. A *temporary* is a buffer for an intermediate result.
The buffer of a dense matmul's input x has three parts: the float32 values, padding up to whole tiles of positions, and
room for converted copies of x. Those copies serve the kernels that read x as int8 or bfloat16.
"""

import itertools
import math
from collections.abc import Sequence
from typing import Any

import mlx.core as mx
import mlx.nn

from exo_kernels.codegen.jit import FLOAT_BYTES, Array
from exo_kernels.gemm import grouped_matmul, matmul
from exo_kernels.gemm.matmul import WeightMatrix
from exo_kernels.gemm.panel_format import InputFormat
from exo_kernels.graph.ranges import Domain, RangeOperation, Split
from exo_kernels.graph.schedule import Call, Schedule
from exo_kernels.graph.views import Buffer, Expression, Value, View
from exo_kernels.runtime.operation import Operation, Step, apply

nn: Any = mlx.nn  # mlx.nn has no type annotations.


class Projection(Operation):
    """Multiplies x [positions, columns] by weight `matrices`. For MoE layers, a second input selects the experts.

    `project` schedules it: it allocates the buffers, and first adds any `_ActivationConversion` that x needs.
    """

    def __init__(self, *matrices: WeightMatrix) -> None:
        self.matrices = matrices

    def describe(self) -> str:
        return f"Projection {' + '.join(matrix.describe() for matrix in self.matrices)}"

    def plan(self, inputs: Sequence[Array], outputs: Sequence[Array]) -> list[Step]:
        """Return the matmul's thread-pool tasks.

        `converts=False` leaves out the conversion of x to int8 or bfloat16, which `_ActivationConversion` does earlier.
        """
        if len(inputs) == 1:  # A dense layer.
            [x] = inputs
            [out] = outputs
            return [*matmul.plan_matmul(self.matrices, len(x), x.ctypes.data, out.ctypes.data, converts=False)]
        x, expert_indices = inputs
        out, scratch = outputs
        positions, top_k = expert_indices.shape
        addresses = [array.ctypes.data for array in (x, expert_indices, out, scratch)]
        return [*grouped_matmul.plan_gather_matmul(self.matrices, positions, top_k, *addresses, converts=False)]


class _ActivationConversion(RangeOperation):
    """Converts float32 x [positions, columns] to the `formats` that the matrices' kernels read, such as int8."""

    def __init__(self, matrices: Sequence[WeightMatrix]) -> None:
        self._matrices = matrices
        self.formats = {matrix.input_format for matrix in matrices} - {InputFormat()}  # float32 needs no conversion.

    def describe(self) -> str:
        return f"Conversion to {', '.join(sorted(each.dtype for each in self.formats))}"

    def find_domain(self, inputs: Sequence[View], outputs: Sequence[View]) -> Domain:
        positions, columns = inputs[0].shape
        return Domain(positions * columns, columns, math.lcm(*(each.block_columns for each in self.formats)))

    def plan_ranges(self, inputs: Sequence[Array], outputs: Sequence[Array], split: Split) -> list[Array]:
        """Return an array of thread-pool tasks for each format, with one task for each range of elements in `split`.

        The converted copies of x go to the output. If there is no output, they go to the last part of x's own buffer.
        """
        [x] = inputs
        positions, columns = x.shape
        x_address = x.ctypes.data
        if outputs:
            copies_address = outputs[0].ctypes.data
        else:
            copies_address = x_address + FLOAT_BYTES * matmul.padded_positions(positions) * columns
        task_arrays, _ = matmul.plan_conversion(
            self._matrices, positions, x_address, copies_address, bounds=split.list_bounds()
        )
        [all_tasks] = task_arrays  # A single array lists the tasks of one format after another, with a row per task.
        return list(all_tasks.reshape(len(self.formats), split.n_ranges, -1))  # [format, range, fields of a task]


class _Lookup(Operation):
    def __init__(self, matrix: WeightMatrix) -> None:
        self._matrix = matrix

    def describe(self) -> str:
        return f"Lookup {self._matrix.describe()}"

    def plan(self, inputs: Sequence[Array], outputs: Sequence[Array]) -> list[Step]:
        """Return one step: a function that looks up the embeddings of the indices each time the program runs."""
        # These reshapes are views, so `look_up` reads each run's indices and writes to the real output buffer.
        indices = inputs[0].reshape(-1)
        out = outputs[0].reshape(-1, self._matrix.columns)

        def look_up() -> None:
            out[...] = self._matrix.dequantize_rows(indices)

        return [look_up]


def record_matmul(module: Any, x: mx.array, indices: mx.array | None = None) -> mx.array:
    """Record x times a layer's weight matrix in the graph being traced, and return a placeholder for the result.

    A dense layer takes x [..., in_features]. An MoE layer takes x [..., M, in_features] and expert `indices` [...],
    whose leading axes broadcast against each other as in `mx.gather_mm`.
    """
    out_features = module.matrix.rows
    if indices is None:
        inputs = [x]
        out_shape: tuple[int, ...] = (*x.shape[:-1], out_features)
    else:
        inputs = [x, indices]
        out_shape = (*mx.broadcast_shapes(x.shape[:-2], indices.shape), x.shape[-2], out_features)
    [out] = apply(Projection(module.matrix), inputs, outputs=[(out_shape, mx.float32)])
    return out


def record_lookup(module: Any, indices: mx.array) -> mx.array:
    """Record a lookup of the rows at `indices`."""
    return apply(_Lookup(module.matrix), [indices], [((*indices.shape, module.matrix.columns), mx.float32)])[0]


def project(schedule: Schedule, operations: Sequence[Any], x: Value, indices: Value | None = None) -> list[View]:
    """Schedule several `Projection`s of the same x as one matmul, and return one result for each weight matrix.

    For MoE layers, `indices` selects the experts. For dense layers, `indices` is None.
    """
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
    """Schedule the matmul of x [..., columns] with the operation's matrices, and return the result [..., width]."""
    positions = math.prod(x.shape[:-1])
    columns = x.shape[-1]
    x = schedule.evaluate(x)
    can_grow_buffer = x.buffer.is_temporary and x.fills_buffer
    flat_x = (x if can_grow_buffer else schedule.copy(x)).reshape((positions, columns))
    out = View.allocate((*x.shape[:-1], width), mx.float32)
    # Grow both buffers to whole tiles of positions. `input_floats` also counts the room for the converted copies of x.
    _pad_buffer(flat_x.buffer, total_floats=matmul.input_floats(positions, columns))
    _pad_buffer(out.buffer, total_floats=matmul.padded_positions(positions) * width)
    conversion = _ActivationConversion(operation.matrices)
    if conversion.formats:  # The matmul needs converted copies of x. They go into x's own buffer, not to an output.
        schedule.calls.append(Call(conversion, inputs=[flat_x], outputs=[]))
    schedule.calls.append(Call(operation, inputs=[flat_x], outputs=[out]))
    return out


def _pad_buffer(buffer: Buffer, total_floats: int) -> None:
    """Grow a buffer's padding, if needed, until the buffer and its padding hold `total_floats` float32 values."""
    buffer.padding_bytes = max(buffer.padding_bytes, FLOAT_BYTES * total_floats - buffer.size_bytes)


def _flatten_expert_inputs(
    schedule: Schedule, x: Value, indices: Value, out_rows_shape: tuple[int, ...]
) -> tuple[View, View]:
    """Flatten an MoE matmul's inputs to contiguous x [n_rows, columns] and uint32 indices [n_rows, experts_per_row].

    For [B, L] tokens with K experts each, `indices` is [B, L, K] and `out_rows_shape` is [B, L, K, 1].
    """
    token_shape, experts_per_token = out_rows_shape[:-2], out_rows_shape[-2]  # [B, L] and K
    if x.shape[-3:-1] == (1, 1):  # x is [B, L, 1, 1, columns], so a token's K experts share one row.
        rows_per_token, experts_per_row = 1, experts_per_token
    else:  # x is [B, L, K, 1, columns], so each expert has its own row.
        rows_per_token, experts_per_row = experts_per_token, 1
    row_shape = x.shape[-2:]  # [1, columns]
    full_x = schedule.broadcast(x, (*token_shape, rows_per_token, *row_shape))
    full_indices = schedule.broadcast(schedule.reshape(indices, (*indices.shape, 1)), out_rows_shape)
    if full_indices.dtype != mx.uint32:
        full_indices = schedule.apply("AsType", mx.uint32, full_indices)
    n_rows = math.prod(out_rows_shape) // experts_per_row
    flat_x = schedule.contiguous(full_x).reshape((n_rows, x.shape[-1]))
    return flat_x, schedule.contiguous(full_indices).reshape((n_rows, experts_per_row))


def _project_experts(schedule: Schedule, operation: Projection, x: Value, indices: Value, width: int) -> View:
    """Schedule the MoE matmul of x [..., M, columns] with the experts at `indices` [...], giving [..., M, width]."""
    out_rows_shape = (*mx.broadcast_shapes(x.shape[:-2], indices.shape), x.shape[-2])
    flat_x, flat_indices = _flatten_expert_inputs(schedule, x, indices, out_rows_shape)
    positions, top_k = flat_indices.shape
    scratch = View.allocate((grouped_matmul.gather_scratch_bytes(operation.matrices, positions, top_k),), mx.uint8)
    out = View.allocate((*out_rows_shape, width), mx.float32)
    conversion = _ActivationConversion(operation.matrices)
    if conversion.formats:  # Some kernels read x as int8 or bfloat16 instead of float32.
        # The scratch buffer starts with routing tables, which group the rows by expert. The converted x follows them.
        routing_bytes = grouped_matmul.routing_bytes(positions * top_k)
        converted_x = scratch.narrow(axis=0, start=routing_bytes, size=scratch.shape[0] - routing_bytes)
        schedule.calls.append(Call(conversion, [flat_x], [converted_x]))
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
