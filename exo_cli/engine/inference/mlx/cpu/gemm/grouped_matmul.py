"""Matmul with a stack of experts. The tasks read the routing when they run, so a plan suits any routing.

Shapes: P = positions, K = experts per position, I = input features, O = output features. Position p and its k-th
expert form slot p * K + k. One task sorts the slots into a group per expert; each of the others multiplies one group
by some rows of its expert.
"""

from collections.abc import Sequence
from functools import cache, lru_cache

import numpy as np

from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, Value, Variable, jit
from exo_cli.engine.inference.mlx.cpu.codegen.jit import Array, CompiledKernel, aligned_zeros, buffer_address
from exo_cli.engine.inference.mlx.cpu.gemm.matmul import (
    MAX_JIT_POSITIONS,
    WeightMatrix,
    plan_conversion,
    scratch_floats,
)
from exo_cli.engine.inference.mlx.cpu.runtime.thread_pool import build_tasks, pool

_GROUP_WORDS = 3
"""A group is its expert, its start in the sorted slots and its size. Unused groups have size 0."""
_BATCH_POSITIONS, _MAX_TASK_ROWS = 128, 4096
"""A task copies this many inputs and outputs at a time through its thread's scratch buffer."""
_TASKS_PER_THREAD = 16
_ROUTING_SLOTS, _INPUT_SLOT, _OUTPUT_SLOT = slice(1, 3), 3, 4
"""Columns of a task row that hold addresses."""


def gather_scratch_bytes(matrices: Sequence[WeightMatrix], positions: int, top_k: int) -> int:
    """Return the size of the scratch buffer that `plan_gather_matmul` needs."""
    return routing_bytes(positions * top_k) + 4 * scratch_floats(positions, matrices[0].columns)


def plan_gather_matmul(
    matrices: Sequence[WeightMatrix],
    positions: int,
    top_k: int,
    x_address: int,
    indices_address: int,
    out_address: int,
    scratch_address: int,
    *,
    converts: bool = True,
) -> list[Array]:
    """Return the rounds that multiply float32 x [P, I] by the experts at 32-bit indices [P, K]: [P * K, sum of O].

    Without `converts`, the caller must first run `plan_conversion` into the scratch buffer, after `routing_bytes`.
    """
    slots = positions * top_k
    experts = matrices[0].experts
    routing = scratch_address, scratch_address + 8 * slots
    conversion, inputs = plan_conversion(matrices, positions, x_address, scratch_address + routing_bytes(slots))
    if not converts:
        conversion = []
    sort = build_tasks(_compile_sort(), indices_address, *routing, slots, experts)
    parts = _plan_groups(tuple(matrices), slots, top_k, pool.thread_count)
    tasks = np.concatenate(parts)
    tasks[:, _ROUTING_SLOTS] += routing
    tasks[:, _INPUT_SLOT] = np.repeat(inputs, [len(part) for part in parts])
    tasks[:, _OUTPUT_SLOT] += out_address
    first_rounds = [sort, *conversion]
    # Waking the pool for two tiny tasks would take longer than running them in turn.
    if sum(map(len, conversion)) >= 2:
        first_rounds = [np.concatenate(first_rounds)]
    return [*first_rounds, tasks[::-1].copy()]  # The pool starts with the last task.


def gather_matmul(matrix: WeightMatrix, x: Array, experts: Array) -> Array:
    """Multiply each position of x [P, I] by the experts that `experts` [P, K] selects. Return [P * K, O]."""
    x = np.ascontiguousarray(x, np.float32)
    experts = np.ascontiguousarray(experts, np.uint32)
    out = np.empty((experts.size, matrix.rows), np.float32)
    scratch = aligned_zeros(gather_scratch_bytes((matrix,), *experts.shape) // 4)
    addresses = x.ctypes.data, experts.ctypes.data, buffer_address(out), buffer_address(scratch)
    pool.run(*plan_gather_matmul((matrix,), len(x), experts.shape[1], *addresses))
    return out


def routing_bytes(slots: int) -> int:
    """Return the size of the sorted slots and the groups, with which the scratch buffer starts."""
    return 8 * slots * (1 + _GROUP_WORDS)


@lru_cache(maxsize=512)
def _plan_groups(matrices: tuple[WeightMatrix, ...], slots: int, top_k: int, threads: int) -> list[Array]:
    """Plan each matrix's tasks, with the routing, input and output at address 0."""
    n_groups = min(slots, matrices[0].experts)
    total_rows = sum(matrix.rows for matrix in matrices)
    max_task_rows = min(_MAX_TASK_ROWS, -(-total_rows * n_groups // (_TASKS_PER_THREAD * threads)))
    parts = []
    offset = 0
    for matrix in matrices:
        tasks_per_group = -(-matrix.rows // max_task_rows)
        step = -(-matrix.rows // tasks_per_group)
        step += -step % matrix.row_multiple(slots)
        group, first_row = np.mgrid[:n_groups, : matrix.rows : step].reshape(2, -1)
        group_offset = 8 * _GROUP_WORDS * group
        out_offset = 4 * (offset + first_row)
        buffers = 0, group_offset, 0, out_offset  # The sorted slots, the group, x and the output.
        weights = matrix.bases[:, None] + matrix.strides[:, None] * first_row
        descriptor = buffer_address(_describe(matrix, slots > MAX_JIT_POSITIONS))
        sizes = np.minimum(step, matrix.rows - first_row), top_k, total_rows
        parts.append(build_tasks(_compile_group_matmul(), *buffers, *weights, descriptor, *sizes))
        offset += matrix.rows
    return parts


def _describe(matrix: WeightMatrix, has_large_groups: bool) -> Array:
    """Return the constants of a matrix's tasks, which live as long as it does.

    They are the kernels for one, a few and many positions, the three tensors' expert strides, I and the size of a
    position of x.
    """
    if has_large_groups not in matrix.descriptors:
        few = 4
        many = MAX_JIT_POSITIONS + 1 if has_large_groups else few
        kernels = [matrix.select_kernel(count).trampoline_address for count in (1, few, many)]
        sizes = matrix.columns, matrix.input_format.size_bytes(matrix.columns)
        matrix.descriptors[has_large_groups] = np.array([*kernels, *(matrix.rows * matrix.strides), *sizes], np.int64)
    return matrix.descriptors[has_large_groups]


@cache
def _compile_sort() -> CompiledKernel:
    """Compile a counting sort. The task takes the indices, the sorted slots, the groups, P * K and the expert count."""

    @jit(3, 2)
    def kernel(emitter: Emitter) -> None:
        indices = emitter.pointers[0].cast("int32")
        slots, experts = emitter.integers
        zero = emitter.integer(0)
        order, groups, counters = (pointer.cast("int64") for pointer in (*emitter.pointers[1:], emitter.scratch))

        def advance(slot: Value) -> Value:
            """Increment the counter of a slot's expert, and return its previous value."""
            # Routing scores that are NaN must not lead outside the weights.
            counter = counters + emitter.integer((indices + slot).load()).at_most(experts - 1)
            count = counter.load()
            counter.store(count + 1)
            return count

        # Count each expert's slots.
        with emitter.loop(experts) as expert:
            (counters + expert).store(zero)
        with emitter.loop(slots) as slot:
            advance(slot)
        # Store a group for each expert that has any, and turn its counter into the group's start.
        start = Variable(zero)
        n_groups = Variable(zero)
        with emitter.loop(experts) as expert:
            count = (counters + expert).load()
            with emitter.when(zero.less_than(count)):
                for word, value in enumerate((expert, start.value, count)):
                    (groups + n_groups.value * _GROUP_WORDS + word).store(value)
                (counters + expert).store(start.value)
                start.value, n_groups.value = start.value + count, n_groups.value + 1
        # Clear the unused groups, and put each slot in its place.
        with emitter.loop_between(n_groups.value * _GROUP_WORDS, slots.at_most(experts) * _GROUP_WORDS) as index:
            (groups + index).store(zero)
        with emitter.loop(slots) as slot:
            (order + advance(slot)).store(slot)

    return kernel


@cache
def _compile_group_matmul() -> CompiledKernel:
    """Compile a task that gathers a group's inputs, calls the matrix's kernel and scatters the outputs."""

    @jit(8, 3)
    def kernel(emitter: Emitter) -> None:
        order, group, x, out, *tensors, descriptor = emitter.pointers
        rows, top_k, out_stride = emitter.integers
        expert, start, size = ((group.cast("int64") + word).load() for word in range(_GROUP_WORDS))
        one, few, many, *strides, columns, x_bytes = ((descriptor.cast("int64") + word).load() for word in range(8))
        weights = [tensor.cast("int8") + expert * stride for tensor, stride in zip(tensors, strides, strict=True)]
        inputs = emitter.scratch.cast("int8")
        outputs = emitter.scratch + columns * _BATCH_POSITIONS
        with emitter.loop_between(0, size, _BATCH_POSITIONS) as first:
            count = (size - first).at_most(_BATCH_POSITIONS)
            slots = order.cast("int64") + start + first
            with emitter.loop(count) as index:
                (inputs + index * x_bytes).copy_from(
                    x.cast("int8") + (slots + index).load() // top_k * x_bytes, x_bytes
                )
            kernel_address = many.replace(count.less_than(MAX_JIT_POSITIONS + 1), few)
            kernel_address = kernel_address.replace(count.less_than(2), one)
            scratch = outputs + rows * _BATCH_POSITIONS
            emitter.call_task(kernel_address, scratch, *weights, inputs, outputs, rows, columns, count, rows)
            with emitter.loop(count) as index:
                (out + (slots + index).load() * out_stride).copy_from(outputs + index * rows, rows * 4)

    return kernel
