"""Matmul with a stack of experts. The tasks read the routing when they run, so a plan suits any routing.

Shapes: P = positions, E = experts, K = experts per position, I = input features, O = output features (weight rows).

A *slot* pairs a position with one of its experts: position p and its k-th expert form slot p * K + k. A *group* is all
slots that use the same expert. A *task* is one kernel call, stored as a row of int64 arguments, and a *round* is an
array of tasks that run in parallel. One task sorts the slots into groups. Each matmul task then multiplies one group by
some rows of its expert.
"""

from collections.abc import Sequence
from functools import cache, lru_cache

import numpy as np

from exo_kernels.codegen.emitter import Emitter, Pointer, Value, Variable, jit
from exo_kernels.codegen.jit import (
    FLOAT_BYTES,
    Array,
    CompiledKernel,
    aligned_zeros,
    buffer_address,
)
from exo_kernels.gemm.matmul import (
    MAX_JIT_POSITIONS,
    WeightMatrix,
    plan_conversion,
    scratch_floats,
)
from exo_kernels.runtime.thread_pool import build_tasks, pool

_GROUP_FIELDS = 3
"""A group is its expert, its start in the sorted slots and its size. Unused groups have size 0."""
_BATCH_POSITIONS, _MAX_TASK_ROWS = 128, 4096
"""A task copies this many inputs and outputs at a time through its thread's scratch buffer."""
_TASKS_PER_THREAD = 16
_SLOTS_ARG, _GROUP_ARG, _INPUT_ARG, _OUTPUT_ARG = 1, 2, 3, 4
"""Columns of a task row that hold addresses."""
_INT64_BYTES = 8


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
    """Return the rounds that multiply float32 x [P, I] by the experts at 32-bit indices [P, K], into [P * K, sum of O].

    The scratch buffer holds the sorted slots, the groups, and then x converted to the matrices' input formats. If
    `converts` is false, the caller must already have stored the converted x there, by running `plan_conversion`.
    """
    n_slots = positions * top_k
    n_experts = matrices[0].experts
    slots_address = scratch_address
    groups_address = scratch_address + _INT64_BYTES * n_slots
    converted_x_address = scratch_address + routing_bytes(n_slots)
    conversion_rounds, input_addresses = plan_conversion(matrices, positions, x_address, converted_x_address)
    if not converts:
        conversion_rounds = []
    sort_round = build_tasks(_compile_sort(), indices_address, slots_address, groups_address, n_slots, n_experts)

    # The cached matmul tasks hold offsets into the buffers. Add this call's addresses to a copy of the tasks.
    tasks_by_matrix = _plan_groups(tuple(matrices), n_slots, top_k, pool.thread_count)
    tasks = np.concatenate(tasks_by_matrix)
    tasks[:, _SLOTS_ARG] += slots_address
    tasks[:, _GROUP_ARG] += groups_address
    tasks[:, _INPUT_ARG] += np.repeat(input_addresses, [len(matrix_tasks) for matrix_tasks in tasks_by_matrix])
    tasks[:, _OUTPUT_ARG] += out_address

    first_rounds = [sort_round, *conversion_rounds]
    n_conversion_tasks = sum(map(len, conversion_rounds))
    if n_conversion_tasks > 1:  # The conversion wakes the pool's threads anyway, so the sort can run alongside it.
        first_rounds = [np.concatenate(first_rounds)]
    return [*first_rounds, tasks[::-1].copy()]  # Reverse the tasks, because the pool runs a round from back to front.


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
    return 8 * slots * (1 + _GROUP_FIELDS)


@lru_cache(maxsize=512)
def _plan_groups(matrices: tuple[WeightMatrix, ...], n_slots: int, top_k: int, threads: int) -> list[Array]:
    """Return each matrix's tasks, one per group and block of rows. The caller adds the buffers' addresses."""
    max_groups = min(n_slots, matrices[0].experts)  # Each group has a different expert and at least one slot.
    out_width = sum(matrix.rows for matrix in matrices)  # The matrices' results lie side by side in the output.
    n_wanted_tasks = _TASKS_PER_THREAD * threads
    max_block_rows = min(_MAX_TASK_ROWS, _ceil_div(out_width * max_groups, n_wanted_tasks))
    tasks_by_matrix = []
    out_column = 0
    for matrix in matrices:
        block_rows = _choose_block_rows(matrix.rows, max_block_rows, alignment=matrix.row_multiple(n_slots))
        block_starts = np.arange(0, matrix.rows, block_rows)
        # These two arrays have one element per task, and list every combination of a group and a block.
        groups = np.repeat(np.arange(max_groups), len(block_starts))
        first_rows = np.tile(block_starts, max_groups)
        descriptor = _get_descriptor(matrix, has_large_groups=n_slots > MAX_JIT_POSITIONS)
        tasks = build_tasks(
            _compile_group_matmul(),
            0,  # The offset in the sorted slots.
            _INT64_BYTES * _GROUP_FIELDS * groups,  # The offset in the table of groups, which the sort task fills.
            0,  # The offset in x.
            FLOAT_BYTES * (out_column + first_rows),  # The offset in the output.
            *matrix.locate_rows(first_rows),  # The addresses of the first expert's weights, scales and biases.
            buffer_address(descriptor),  # The arguments that all of this matrix's tasks share.
            np.minimum(block_rows, matrix.rows - first_rows),  # The number of rows to compute.
            top_k,
            out_width,
        )
        tasks_by_matrix.append(tasks)
        out_column += matrix.rows
    return tasks_by_matrix


def _choose_block_rows(n_rows: int, max_block_rows: int, alignment: int) -> int:
    """Divide `n_rows` evenly into blocks of up to `max_block_rows`. Return the block size, rounded up to align it."""
    n_blocks = _ceil_div(n_rows, max_block_rows)
    block_rows = _ceil_div(n_rows, n_blocks)
    return _ceil_div(block_rows, alignment) * alignment


def _ceil_div(dividend: int, divisor: int) -> int:
    return -(-dividend // divisor)


def _get_descriptor(matrix: WeightMatrix, has_large_groups: bool) -> Array:
    """Return a matrix's descriptor, an int64 array of the arguments that all of the matrix's tasks share."""
    cache_key = has_large_groups
    if cache_key not in matrix.descriptors:  # The cache also keeps the array alive, as tasks hold only its address.
        kernel_for_one = matrix.select_kernel(positions=1)
        kernel_for_few = matrix.select_kernel(positions=4)
        # Avoid compiling a third kernel if no group can have more than `MAX_JIT_POSITIONS` positions.
        kernel_for_many = matrix.select_kernel(positions=MAX_JIT_POSITIONS + 1) if has_large_groups else kernel_for_few
        entry_points = [kernel.trampoline_address for kernel in (kernel_for_one, kernel_for_few, kernel_for_many)]
        position_bytes = matrix.input_format.size_bytes(matrix.columns)
        expert_strides = [matrix.rows * row_bytes for row_bytes in matrix.strides]  # Of weights, scales and biases.
        descriptor = [*entry_points, *expert_strides, matrix.columns, position_bytes]
        matrix.descriptors[cache_key] = np.array(descriptor, np.int64)
    return matrix.descriptors[cache_key]


@cache
def _compile_sort() -> CompiledKernel:
    """Compile a counting sort of the slots by expert.

    The kernel reads each slot's expert index. It writes the slot numbers in sorted order, and for each group a record
    of `_GROUP_FIELDS` integers: the expert, the group's start in the sorted slots, and the group's size.
    """

    @jit(n_pointers=3, n_integers=2)
    def kernel(emitter: Emitter) -> None:
        indices = emitter.pointers[0].cast("int32")
        sorted_slots = emitter.pointers[1].cast("int64")
        groups = emitter.pointers[2].cast("int64")
        counters = emitter.scratch.cast("int64")  # One per expert.
        n_slots, n_experts = emitter.integers
        zero = emitter.integer(0)

        def count_slot(slot: Value) -> Value:
            """Increment the counter of a slot's expert, and return its previous value."""
            # Clamp the expert index, so that NaN routing scores cannot cause a read outside the weights.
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
        # Store a group for each expert that has slots, and set the expert's counter to the group's start.
        start = Variable(zero)
        n_groups = Variable(zero)
        with emitter.loop(n_experts) as expert:
            count = (counters + expert).load()
            with emitter.when(zero.less_than(count)):
                for word, value in enumerate((expert, start.value, count)):
                    (groups + n_groups.value * _GROUP_FIELDS + word).store(value)
                (counters + expert).store(start.value)
                start.value, n_groups.value = start.value + count, n_groups.value + 1
        # Clear the unused groups, and put each slot in its place.
        used_words = n_groups.value * _GROUP_FIELDS
        total_words = n_slots.at_most(n_experts) * _GROUP_FIELDS
        with emitter.loop_between(used_words, total_words) as index:
            (groups + index).store(zero)
        with emitter.loop(n_slots) as slot:
            (sorted_slots + count_slot(slot)).store(slot)

    return kernel


@cache
def _compile_group_matmul() -> CompiledKernel:
    """Compile a task that gathers a group's inputs, calls the matrix's kernel and scatters the outputs, in batches."""

    @jit(n_pointers=8, n_integers=3)
    def kernel(emitter: Emitter) -> None:
        sorted_slots, group, x, out, weights, scales, biases, descriptor = emitter.pointers
        rows, top_k, out_stride = emitter.integers
        expert, group_start, group_size = _load_int64s(group, count=_GROUP_FIELDS)
        shared_args = _load_int64s(descriptor, count=8)  # `_get_descriptor` stores these.
        kernel_for_one, kernel_for_few, kernel_for_many, *expert_strides, columns, position_bytes = shared_args
        expert_tensors = [
            tensor.cast("int8") + expert * stride
            for tensor, stride in zip((weights, scales, biases), expert_strides, strict=True)
        ]
        # The scratch buffer holds a batch's inputs, its outputs, and then the matmul kernel's own scratch space.
        # Pointers advance in float32 elements. A pointer that is cast to int8 advances in bytes.
        inputs = emitter.scratch.cast("int8")
        outputs = emitter.scratch + columns * _BATCH_POSITIONS  # This leaves room for inputs as large as float32.
        with emitter.loop_between(0, group_size, step=_BATCH_POSITIONS) as batch_start:
            batch_size = (group_size - batch_start).at_most(_BATCH_POSITIONS)
            slots = sorted_slots.cast("int64") + group_start + batch_start
            with emitter.loop(batch_size) as index:  # Gather the inputs.
                target = inputs + index * position_bytes
                position = (slots + index).load() // top_k
                target.copy_from(x.cast("int8") + position * position_bytes, position_bytes)
            matmul = _select_by_size(batch_size, kernel_for_one, kernel_for_few, kernel_for_many)
            matmul_scratch = outputs + rows * _BATCH_POSITIONS
            sizes = rows, columns, batch_size, rows  # The last value is the stride of `outputs` [batch_size, rows].
            emitter.call_task(matmul, matmul_scratch, *expert_tensors, inputs, outputs, *sizes)
            with emitter.loop(batch_size) as index:  # Scatter the outputs.
                slot = (slots + index).load()
                (out + slot * out_stride).copy_from(outputs + index * rows, size_bytes=rows * FLOAT_BYTES)

    return kernel


def _load_int64s(pointer: Pointer, count: int) -> list[Value]:
    return [(pointer.cast("int64") + index).load() for index in range(count)]


def _select_by_size(size: Value, for_one: Value, for_few: Value, for_many: Value) -> Value:
    """Emit `for_one if size <= 1 else for_few if size <= MAX_JIT_POSITIONS else for_many`."""
    # `a.replace(condition, b)` emits `b if condition else a`.
    for_several = for_many.replace(size.less_than(MAX_JIT_POSITIONS + 1), for_few)
    return for_several.replace(size.less_than(2), for_one)
