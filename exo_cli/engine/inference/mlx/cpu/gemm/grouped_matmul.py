"""Matmul with a stack of experts. The tasks read the routing when they run, so a plan suits any routing.

Shapes: P = positions, E = experts, K = experts per position, I = input features, O = output features. Position p and
its k-th expert form slot p * K + k. One task sorts the slots into a group per expert; each of the others multiplies one
group by some rows of its expert.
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
    n_slots = positions * top_k
    n_experts = matrices[0].experts
    # The scratch buffer holds the sorted slots (int64), the groups, and then x converted to the matrices' formats.
    routing_addresses = scratch_address, scratch_address + 8 * n_slots
    conversion, inputs = plan_conversion(matrices, positions, x_address, scratch_address + routing_bytes(n_slots))
    if not converts:
        conversion = []
    sort = build_tasks(_compile_sort(), indices_address, *routing_addresses, n_slots, n_experts)

    # The cached tasks have only offsets, so add the addresses of this call's buffers.
    tasks_by_matrix = _plan_groups(tuple(matrices), n_slots, top_k, pool.thread_count)
    tasks = np.concatenate(tasks_by_matrix)
    tasks[:, _ROUTING_SLOTS] += routing_addresses
    tasks[:, _INPUT_SLOT] = np.repeat(inputs, [len(matrix_tasks) for matrix_tasks in tasks_by_matrix])
    tasks[:, _OUTPUT_SLOT] += out_address

    first_rounds = [sort, *conversion]
    # Sort and convert in one parallel round, unless they are only two tasks: waking the pool would take longer.
    if sum(map(len, conversion)) >= 2:
        first_rounds = [np.concatenate(first_rounds)]
    return [*first_rounds, tasks[::-1].copy()]  # The pool starts with the last task.


def gather_matmul(matrix: WeightMatrix, x: Array, experts: Array) -> Array:
    """Multiply each position of x [P, I] by the experts that `experts` [P, K] selects. Return [P * K, O]."""
    x = np.ascontiguousarray(x, np.float32)
    experts = np.ascontiguousarray(experts, np.uint32)
    out = np.empty((experts.size, matrix.rows), np.float32)
    positions, top_k = experts.shape
    scratch = aligned_zeros(gather_scratch_bytes((matrix,), positions, top_k) // 4)  # In float32 values.
    addresses = x.ctypes.data, experts.ctypes.data, buffer_address(out), buffer_address(scratch)
    pool.run(*plan_gather_matmul((matrix,), len(x), top_k, *addresses))
    return out


def routing_bytes(slots: int) -> int:
    """Return the size of the sorted slots and the groups, with which the scratch buffer starts."""
    return 8 * slots * (1 + _GROUP_WORDS)


@lru_cache(maxsize=512)
def _plan_groups(matrices: tuple[WeightMatrix, ...], n_slots: int, top_k: int, threads: int) -> list[Array]:
    """Return each matrix's tasks, one per group and block of rows. The caller fills in the buffers' addresses."""
    n_groups = min(n_slots, matrices[0].experts)
    total_rows = sum(matrix.rows for matrix in matrices)
    n_wanted_tasks = _TASKS_PER_THREAD * threads
    max_task_rows = min(_MAX_TASK_ROWS, _ceil_div(total_rows * n_groups, n_wanted_tasks))
    tasks_by_matrix = []
    out_column = 0
    for matrix in matrices:
        # Divide the rows into equal blocks, rounded up to the matrix's alignment.
        n_blocks = _ceil_div(matrix.rows, max_task_rows)
        task_rows = _ceil_div(matrix.rows, n_blocks)
        task_rows += -task_rows % matrix.row_multiple(n_slots)

        # These arrays have one element per task. Offsets are in bytes: groups are int64, and the output float32.
        group, first_row = np.mgrid[:n_groups, : matrix.rows : task_rows].reshape(2, -1)
        group_offset = 8 * _GROUP_WORDS * group
        out_offset = 4 * (out_column + first_row)
        buffers = 0, group_offset, 0, out_offset  # The sorted slots, the group, x and the output.
        weights = matrix.bases[:, None] + matrix.strides[:, None] * first_row  # The matrix, scales and biases.
        descriptor = buffer_address(_get_descriptor(matrix, has_large_groups=n_slots > MAX_JIT_POSITIONS))
        sizes = np.minimum(task_rows, matrix.rows - first_row), top_k, total_rows
        tasks_by_matrix.append(build_tasks(_compile_group_matmul(), *buffers, *weights, descriptor, *sizes))
        out_column += matrix.rows
    return tasks_by_matrix


def _ceil_div(dividend: int, divisor: int) -> int:
    return -(-dividend // divisor)


def _get_descriptor(matrix: WeightMatrix, has_large_groups: bool) -> Array:
    """Return the int64 constants that a matrix's tasks read, cached on the matrix so that their address stays valid."""
    if has_large_groups not in matrix.descriptors:
        few = 4
        many = MAX_JIT_POSITIONS + 1 if has_large_groups else few  # Do not compile a kernel that no group can need.
        kernels = [matrix.select_kernel(positions).trampoline_address for positions in (1, few, many)]
        position_bytes = matrix.input_format.size_bytes(matrix.columns)
        expert_bytes = matrix.rows * matrix.strides  # Of the weights, scales and biases.
        constants = [*kernels, *expert_bytes, matrix.columns, position_bytes]
        matrix.descriptors[has_large_groups] = np.array(constants, np.int64)
    return matrix.descriptors[has_large_groups]


@cache
def _compile_sort() -> CompiledKernel:
    """Compile a counting sort of the slots by expert.

    The task takes each slot's expert index, the outputs for the sorted slots and the groups, P * K and E.
    """

    @jit(3, 2)
    def kernel(emitter: Emitter) -> None:
        indices = emitter.pointers[0].cast("int32")
        n_slots, n_experts = emitter.integers
        zero = emitter.integer(0)
        sorted_slots, groups, counters = (pointer.cast("int64") for pointer in (*emitter.pointers[1:], emitter.scratch))

        def count_slot(slot: Value) -> Value:
            """Increment the counter of a slot's expert, and return its previous value."""
            # Routing scores that are NaN must not lead outside the weights.
            slot_expert = emitter.integer((indices + slot).load()).at_most(n_experts - 1)
            counter = counters + slot_expert
            count = counter.load()
            counter.store(count + 1)
            return count

        # Count each expert's slots.
        with emitter.loop(n_experts) as expert:
            (counters + expert).store(zero)
        with emitter.loop(n_slots) as slot:
            count_slot(slot)
        # Store a group for each expert that has any, and turn its counter into the group's start.
        start = Variable(zero)
        n_groups = Variable(zero)
        with emitter.loop(n_experts) as expert:
            count = (counters + expert).load()
            with emitter.when(zero.less_than(count)):
                for word, value in enumerate((expert, start.value, count)):
                    (groups + n_groups.value * _GROUP_WORDS + word).store(value)
                (counters + expert).store(start.value)
                start.value, n_groups.value = start.value + count, n_groups.value + 1
        # Clear the unused groups, and put each slot in its place.
        used_words = n_groups.value * _GROUP_WORDS
        total_words = n_slots.at_most(n_experts) * _GROUP_WORDS
        with emitter.loop_between(used_words, total_words) as index:
            (groups + index).store(zero)
        with emitter.loop(n_slots) as slot:
            (sorted_slots + count_slot(slot)).store(slot)

    return kernel


@cache
def _compile_group_matmul() -> CompiledKernel:
    """Compile a task that gathers a group's inputs, calls the matrix's kernel and scatters the outputs."""

    @jit(8, 3)
    def kernel(emitter: Emitter) -> None:
        sorted_slots, group, x, out, *tensors, descriptor = emitter.pointers
        rows, top_k, out_stride = emitter.integers
        expert, start, size = ((group.cast("int64") + word).load() for word in range(_GROUP_WORDS))
        constants = ((descriptor.cast("int64") + word).load() for word in range(8))  # See `_get_descriptor`.
        kernel_for_one, kernel_for_few, kernel_for_many, *strides, columns, x_bytes = constants
        weights = [tensor.cast("int8") + expert * stride for tensor, stride in zip(tensors, strides, strict=True)]
        # The scratch buffer holds a batch's inputs, its outputs, and then the matmul kernel's own scratch space.
        inputs = emitter.scratch.cast("int8")
        outputs = emitter.scratch + columns * _BATCH_POSITIONS
        with emitter.loop_between(0, size, _BATCH_POSITIONS) as first:
            count = (size - first).at_most(_BATCH_POSITIONS)
            slots = sorted_slots.cast("int64") + start + first
            with emitter.loop(count) as index:  # Gather the inputs.
                target = inputs + index * x_bytes
                position = (slots + index).load() // top_k
                target.copy_from(x.cast("int8") + position * x_bytes, x_bytes)
            # Select the kernel by the batch's size: `a.replace(condition, b)` is `b if condition else a`.
            kernel_address = kernel_for_many.replace(count.less_than(MAX_JIT_POSITIONS + 1), kernel_for_few)
            kernel_address = kernel_address.replace(count.less_than(2), kernel_for_one)
            scratch = outputs + rows * _BATCH_POSITIONS
            emitter.call_task(kernel_address, scratch, *weights, inputs, outputs, rows, columns, count, rows)
            with emitter.loop(count) as index:  # Scatter the float32 outputs.
                slot = (slots + index).load()
                (out + slot * out_stride).copy_from(outputs + index * rows, rows * 4)

    return kernel
