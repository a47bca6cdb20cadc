"""Weight matrices, and the thread pool tasks that multiply them.

Shapes: P = positions, I = input features (a matrix's columns), O = output features (its rows), E = experts. A matrix
has up to three *tensors*: its weights, scales and biases.

To *interleave* a matrix is to reorder its bytes into *panels* of 32 rows, so that one SIMD load reads several rows.
Interleaved matrices use the panel kernel, which may need x *converted* from float32 to int8 or bfloat16. Other matrices
use the row kernels for small batches, and the block kernel or OpenBLAS for large batches. An *input buffer* holds
float32 x [P, I], followed by room for the converted copies of x.

A *task* is one kernel call, stored as an int64 row with the kernel's address and arguments. A *round* is an array of
tasks that run in parallel.
"""

import itertools
import math
from collections.abc import Sequence
from functools import lru_cache, partial
from typing import Any

import mlx.core as mx
import numpy as np

from exo_kernels.codegen import dot_products
from exo_kernels.codegen.jit import (
    FLOAT_BYTES,
    Array,
    CompiledKernel,
    WeightFormat,
    aligned_zeros,
    buffer_address,
)
from exo_kernels.gemm.block_matmul import compile_block_matmul
from exo_kernels.gemm.panel_format import (
    PANEL_ROWS,
    RUN_COLUMNS,
    InputFormat,
    Interleaving,
    compile_convert,
    compile_interleave,
    select_input_format,
    select_interleaving,
)
from exo_kernels.gemm.panel_matmul import compile_panel_matmul
from exo_kernels.kernels import (
    BLOCK_ROWS,
    COLUMN_MULTIPLE,
    TILE_SIZES,
    compile_blas_matmul,
    compile_matmul,
    select_tile_size,
)
from exo_kernels.runtime.operation import numpy_view
from exo_kernels.runtime.thread_pool import SCRATCH_FLOATS, build_tasks, pool

MAX_JIT_POSITIONS = 16
"""Up to this many positions, the row kernels are faster than those that dequantize blocks of rows."""
_MIN_TASK_MULTIPLIES, _CONVERSION_TASK_VALUES, _INTERLEAVE_TASK_ROWS = 1 << 15, 1 << 15, 8 * PANEL_ROWS
_TASKS_PER_EXTRA_THREAD, _MIN_TASK_POSITIONS, _MAX_TILE_POSITIONS = 8, 32, 8
_MAX_TASK_POSITIONS = 128
"""A task reads its positions once per panel, so they should stay in the CPU cache."""
_MIN_PANEL_SIZE = 512
"""Matrices with fewer rows or columns gain little from rounded inputs, and include MoE routers, which are sensitive."""
_MIN_EXPERT_PANEL_SIZE = 128
_INPUT_AND_OUTPUT_ARGS, _SOURCE_AND_TARGET_ARGS = slice(4, 6), slice(1, 3)
"""Columns of a task row that hold addresses: a matmul's input and output, and a conversion's source and target."""
_TENSOR_NAMES = ("weight", "scales", "biases")


class WeightMatrix:
    """A zero-copy view of a module's weights: [O, I], or [E, O, I] for experts.

    Attributes:
        bases: The addresses of the weights, scales and biases. An absent tensor has address 0.
        strides: The bytes per row of the same three tensors. An absent tensor has stride 0.
        input_format: The format in which the kernel reads activations.
        descriptors: Constants that `grouped_matmul` caches for its tasks, keyed by its flag `has_large_groups`.
    """

    uses_blas = False
    """OpenBLAS is a quarter faster than the block kernel, but its rounding depends on the number of positions."""

    def __init__(self, module: Any) -> None:
        """Make the module's tensors contiguous and record their addresses. `supports_module(module)` must be true."""
        tensors = {name: mx.contiguous(module[name]) for name in _TENSOR_NAMES if name in module}
        mx.eval(tensors)
        module.update(tensors)
        self._arrays = [numpy_view(array).reshape(-1, array.shape[-1]) for array in tensors.values()]
        self.bases: Array = np.zeros(len(_TENSOR_NAMES), np.int64)
        self.strides: Array = np.zeros(len(_TENSOR_NAMES), np.int64)
        for index, array in enumerate(self._arrays):
            self.bases[index], self.strides[index] = array.ctypes.data, array.shape[-1] * array.itemsize
        self.rows = module.weight.shape[-2]
        self.columns = _input_dims(module)
        self._format = _weight_format(module)
        self.experts = math.prod(module.weight.shape[:-2])
        self.input_format = InputFormat(dtype="float32")
        self.descriptors: dict[bool, Array] = {}
        self._layouts: list[Interleaving] = []  # `interleave` records here how it has reordered each tensor.

    @property
    def is_interleaved(self) -> bool:
        return bool(self._layouts)

    @property
    def extents(self) -> list[range]:
        """The addresses of each tensor."""
        return [range(array.ctypes.data, array.ctypes.data + array.nbytes) for array in self._arrays]

    def describe(self) -> str:
        """Return the shape, the weight format and the layout, for a dump of a program."""
        experts = f"{self.experts}x" if self.experts > 1 else ""
        weights = f"{self._format.bits}-bit {self._format.mode}" if self._format.bits else self._format.dtype
        layout = f"panels, {self.input_format.dtype} input" if self.is_interleaved else "rows"
        return f"{experts}{self.rows}x{self.columns} ({weights}, {layout})"

    def interleave(self, module: Any, *, may_round: bool = True) -> None:
        """Reorder the tensors into panels and switch to the panel kernel, if that kernel suits the matrix and the CPU.

        The tensors are reordered in place, so no other module may share their memory. Without `may_round`, the kernel
        must read float32 activations.
        """
        isa = dot_products.host_instruction_set()
        # The panel kernel works on `PANEL_ROWS` rows and `RUN_COLUMNS` columns at a time, with no remainder.
        fills_whole_panels = self.rows % PANEL_ROWS == 0 and self.columns % RUN_COLUMNS == 0
        if isa is None or not fills_whole_panels:
            return
        if (input_format := self._select_input_format(isa, may_round=may_round)) is None:
            return
        weights, *scales_and_biases = self._arrays
        self._layouts = [select_interleaving(self._format, input_format, weights.itemsize)]
        # Scales and biases are interleaved one whole element at a time.
        self._layouts += [Interleaving(parts=1, words=1, part_bytes=array.itemsize) for array in scales_and_biases]
        self.input_format = input_format
        self._compile_panel_kernel = partial(compile_panel_matmul, self._format, input_format, isa)
        self._interleave_tensors(module)

    def _select_input_format(self, isa: dot_products.InstructionSet, *, may_round: bool) -> InputFormat | None:
        if not may_round:
            return None if self._format.bits else InputFormat("float32")  # Quantized panels need int8 activations.
        min_size = _MIN_PANEL_SIZE if self.experts == 1 else _MIN_EXPERT_PANEL_SIZE
        return select_input_format(self._format, isa) if min(self.rows, self.columns) >= min_size else None

    def _interleave_tensors(self, module: Any) -> None:
        """Reorder each tensor's memory into panels as `_layouts` describes, with one task per block of rows.

        The tasks overwrite the memory behind the module's MLX arrays. So the module gets new, lazy arrays that compute
        the original order from the interleaved memory. A lazy array takes memory only if the model reads it.
        """
        n_rows = self.experts * self.rows
        first_rows = np.arange(0, n_rows, _INTERLEAVE_TASK_ROWS)
        row_counts = np.minimum(_INTERLEAVE_TASK_ROWS, n_rows - first_rows)
        # There are fewer layouts than names if the module has no scales or biases.
        for name, layout, base, row_bytes in zip(_TENSOR_NAMES, self._layouts, self.bases, self.strides, strict=False):
            block_addresses = base + row_bytes * first_rows
            pool.run(build_tasks(compile_interleave(layout), block_addresses, row_counts, row_bytes))
            module[name] = layout.restore(module[name])  # This builds the lazy array. The memory stays interleaved.

    def locate_rows(self, rows: Array) -> list[Array]:
        """Return three arrays with the addresses of these rows: in the weights, in the scales and in the biases."""
        return [base + row_bytes * rows for base, row_bytes in zip(self.bases, self.strides, strict=True)]

    def select_kernel(self, positions: int) -> CompiledKernel:
        """Return the matmul kernel for this number of input positions, compiling it on first use."""
        if self.is_interleaved:
            return self._compile_panel_kernel()
        if positions <= MAX_JIT_POSITIONS:
            return compile_matmul(self._format, select_tile_size(positions))
        if self.uses_blas:
            return compile_blas_matmul(self._format)
        return compile_block_matmul(self._format)

    def select_input_kernel(self) -> CompiledKernel:
        """Return the kernel that converts float32 activations to `input_format`."""
        return compile_convert(self.input_format)

    def row_multiple(self, positions: int) -> int:
        """Return the alignment of a task's rows. With unaligned BLAS blocks, rounding would depend on the split."""
        return BLOCK_ROWS if self.uses_blas and positions > MAX_JIT_POSITIONS else PANEL_ROWS

    def dequantize_rows(self, indices: Array) -> Array:
        """Return the rows at `indices` [N] as float32, [N, I]."""
        # Copy the selected rows of each tensor (weights, scales and biases), in their original byte order.
        if self.is_interleaved:
            layouts_and_arrays = zip(self._layouts, self._arrays, strict=True)
            copies = [layout.take_rows(array, indices) for layout, array in layouts_and_arrays]
        else:
            copies = [array[indices] for array in self._arrays]
        out = np.empty((len(indices), self.columns), np.float32)
        addresses = [buffer_address(copy) for copy in copies]
        addresses += [0] * (len(_TENSOR_NAMES) - len(copies))  # Absent scales or biases have address 0.
        # With a tile size of 0, the matmul kernel only dequantizes, and ignores the three arguments below.
        dequantize = compile_matmul(self._format, 0)
        x, n_positions, out_stride = None, 0, 0
        dequantize(*addresses, x, buffer_address(out), len(indices), self.columns, n_positions, out_stride)
        return out


def padded_positions(positions: int) -> int:
    """Round up to whole tiles of the row kernels, which matmul inputs and outputs must have room for."""
    return positions + -positions % select_tile_size(positions)


def scratch_floats(positions: int, columns: int) -> int:
    """Return how many floats `plan_conversion` needs to store x in every input format at once."""
    return positions * columns * 5 // 4


def input_floats(positions: int, columns: int) -> int:
    """Return the size of a matmul input buffer: x [P, I], then room for its rounded copies."""
    return padded_positions(positions) * columns + scratch_floats(padded_positions(positions), columns)


def plan_conversion(
    matrices: Sequence[WeightMatrix], positions: int, x_address: int, scratch_address: int, bounds: Array | None = None
) -> tuple[list[Array], list[int]]:
    """Plan the conversion of float32 x [P, I] to each of the matrices' input formats, into the scratch buffer.

    Return the rounds (one, or none if all matrices read float32), and the address of each matrix's input. `bounds` are
    element offsets that split x into one range per task. They must be multiples of each format's `block_columns`.
    Raise ValueError if the converted copies of x would overflow a scratch buffer of `scratch_floats` floats.
    """
    n_values = positions * matrices[0].columns
    address_by_format = {InputFormat(dtype="float32"): x_address}
    tasks = []
    if bounds is None:
        bounds = np.append(np.arange(0, n_values, _CONVERSION_TASK_VALUES), n_values)
    used_bytes = 0
    for matrix in matrices:
        if matrix.input_format in address_by_format:
            continue
        copy_address = scratch_address + used_bytes
        address_by_format[matrix.input_format] = copy_address
        tasks.append(_build_conversion_tasks(matrix, bounds, x_address, copy_address))
        used_bytes += matrix.input_format.size_bytes(n_values)
    if used_bytes > FLOAT_BYTES * scratch_floats(positions, matrices[0].columns):
        raise ValueError("the matrices that share an input have too many formats")
    rounds = [np.concatenate(tasks)] if tasks else []
    return rounds, [address_by_format[matrix.input_format] for matrix in matrices]


def _build_conversion_tasks(matrix: WeightMatrix, bounds: Array, x_address: int, copy_address: int) -> Array:
    """Return the tasks that convert x to the matrix's input format, one for each range of elements between `bounds`."""
    values_per_block = matrix.input_format.block_columns  # The format stores values in blocks of a fixed size.
    block_bytes = matrix.input_format.size_bytes(values_per_block)
    starts = bounds[:-1]
    sources = x_address + FLOAT_BYTES * starts
    targets = copy_address + starts // values_per_block * block_bytes
    return build_tasks(matrix.select_input_kernel(), sources, targets, np.diff(bounds))


def plan_matmul(
    matrices: Sequence[WeightMatrix], positions: int, x_address: int, out_address: int, *, converts: bool = True
) -> list[Array]:
    """Return the rounds that multiply the input buffer at `x_address` by each matrix, and concatenate the outputs.

    The output is [P, sum of O]. If `converts` is false, the rounds do not convert x. The caller must then already have
    run `plan_conversion`, so that the input buffer holds the converted copies of x.
    """
    # The last round multiplies. A round that converts x precedes it, unless all matrices read float32.
    cached_rounds = _plan_rounds(tuple(matrices), positions, pool.thread_count)
    if not converts:
        cached_rounds = cached_rounds[-1:]
    # The cached tasks hold offsets into the buffers. Copy the tasks, and add the buffers' addresses to those arguments.
    rounds = [tasks.copy() for tasks in cached_rounds]
    if len(rounds) > 1:
        conversion_tasks = rounds[0]
        conversion_tasks[:, _SOURCE_AND_TARGET_ARGS] += x_address  # Both are in the input buffer.
    matmul_tasks = rounds[-1]
    matmul_tasks[:, _INPUT_AND_OUTPUT_ARGS] += (x_address, out_address)
    return rounds


def matmul(matrices: Sequence[WeightMatrix], x: Array) -> list[Array]:
    """Compute `x @ W.T` for each matrix, [P, I] to [P, O]. The results are column slices of one array."""
    buffer_size = input_floats(*x.shape)  # Room for x, and for copies of x in the kernels' input formats.
    input_buffer = aligned_zeros(buffer_size)
    input_buffer[: x.size] = x.reshape(-1)
    column_bounds = list(itertools.accumulate((matrix.rows for matrix in matrices), initial=0))
    out = np.empty((padded_positions(len(x)), column_bounds[-1]), np.float32)  # Kernels may write padding positions.
    rounds = plan_matmul(matrices, len(x), buffer_address(input_buffer), buffer_address(out))
    pool.run(*rounds)
    return [out[: len(x), start:end] for start, end in itertools.pairwise(column_bounds)]


@lru_cache(maxsize=2048)
def _plan_rounds(matrices: tuple[WeightMatrix, ...], positions: int, threads: int) -> list[Array]:
    """Return a round of tasks that converts x, if any matrix needs it, and a round that multiplies x by all matrices.

    The plan assumes that the input buffer and the output are both at address 0. The caller adds the real addresses.
    """
    x_bytes = FLOAT_BYTES * padded_positions(positions) * matrices[0].columns  # The converted copies follow x.
    conversion_rounds, input_addresses = plan_conversion(matrices, positions, x_address=0, scratch_address=x_bytes)
    tasks = _plan_matmul_tasks(matrices, input_addresses, positions, threads)
    return [*conversion_rounds, tasks[::-1].copy()]  # Reversed, because the pool runs a round from back to front.


def _plan_matmul_tasks(matrices: Sequence[WeightMatrix], x_addresses: list[int], positions: int, threads: int) -> Array:
    """Return tasks that each multiply some of one matrix's rows by some positions. The output is at address 0."""
    columns = matrices[0].columns
    out_width = sum(matrix.rows for matrix in matrices)  # The matrices' results lie side by side in the output.
    position_bounds = tuple(_split_positions(matrices, positions, threads).tolist())
    tasks = []
    out_column = 0
    for matrix, x_address in zip(matrices, x_addresses, strict=True):
        n_later_rows = out_width - out_column - matrix.rows
        row_bounds = _split_rows(matrix, positions, columns, threads, n_later_rows)
        # These ranges, and the addresses below, are arrays with one element per task.
        first_rows, row_counts, first_positions, lengths = _list_task_ranges(tuple(row_bounds), position_bounds)
        weights, scales, biases = matrix.locate_rows(first_rows)
        x = x_address + first_positions * matrix.input_format.size_bytes(columns)
        out = FLOAT_BYTES * (first_positions * out_width + out_column + first_rows)
        kernel = matrix.select_kernel(positions)
        tasks.append(build_tasks(kernel, weights, scales, biases, x, out, row_counts, columns, lengths, out_width))
        out_column += matrix.rows
    return np.concatenate(tasks)


@lru_cache(maxsize=64)  # A model repeats a few shapes in every layer.
def _list_task_ranges(row_bounds: tuple[int, ...], batch_bounds: tuple[int, ...]) -> tuple[Array, Array, Array, Array]:
    """Return each task's first row, row count, first position and position count, as four arrays."""
    n_blocks, n_batches = len(row_bounds) - 1, len(batch_bounds) - 1
    # There is one task for each combination of a block of rows and a batch of positions.
    block, batch = np.divmod(np.arange(n_blocks * n_batches), n_batches)
    return (
        np.array(row_bounds)[block],
        np.diff(row_bounds)[block],
        np.array(batch_bounds)[batch],
        np.diff(batch_bounds)[batch],
    )


def _split_rows(matrix: WeightMatrix, positions: int, columns: int, threads: int, n_later_rows: int) -> list[int]:
    """Divide a matrix's rows among tasks. Return each task's first row, followed by `matrix.rows`.

    This is guided scheduling: the first tasks are long, to stream memory well, and the last are short, to balance the
    threads. `n_later_rows` counts the rows of other matrices that the same threads compute after this matrix.
    """
    n_shares = 2 * threads - 1  # Each task takes one share of the remaining rows. With one thread, that is all rows.
    alignment = matrix.row_multiple(positions)
    starts = []
    start = 0
    while start < matrix.rows:
        starts.append(start)
        n_remaining_rows = matrix.rows - start + n_later_rows
        min_rows = _MIN_TASK_MULTIPLIES // (positions * columns)
        task_rows = max(n_remaining_rows // n_shares, min_rows, 1)
        start += math.ceil(task_rows / alignment) * alignment
    return [*starts, matrix.rows]


def _split_positions(matrices: Sequence[WeightMatrix], positions: int, threads: int) -> Array:
    """Divide the positions into ranges if they are many, or if the rows alone give too few tasks. Return the bounds."""
    max_tasks_per_range = sum(math.ceil(matrix.rows / PANEL_ROWS) for matrix in matrices)  # One task per panel of rows.
    wanted_tasks = _TASKS_PER_EXTRA_THREAD * (threads - 1)  # A single thread needs no load balancing.
    wanted_ranges = math.ceil(wanted_tasks / max_tasks_per_range)
    n_ranges = min(wanted_ranges, positions // _MIN_TASK_POSITIONS)
    if all(matrix.is_interleaved for matrix in matrices):
        n_ranges = max(n_ranges, math.ceil(positions / _MAX_TASK_POSITIONS))
    if n_ranges < 2 or any(matrix.uses_blas for matrix in matrices):  # BLAS's rounding would depend on the split.
        return np.array([0, positions])
    starts = np.arange(n_ranges) * positions // n_ranges
    aligned_starts = starts - starts % _MAX_TILE_POSITIONS  # The panel kernel can then compute full tiles of positions.
    return np.append(aligned_starts, positions)


def precompile_kernels(matrices: Sequence[WeightMatrix]) -> None:
    """Compile every kernel that the matrices can need, so that requests do not wait for the JIT."""
    for matrix, positions in itertools.product(matrices, (*TILE_SIZES, MAX_JIT_POSITIONS + 1)):
        matrix.select_kernel(positions)


def supports_module(module: Any) -> bool:
    """Return whether the CPU kernels support the module's weight shape and quantization."""
    if hasattr(module, "ggml_matrix"):  # GGUF weights are loaded straight into the kernels' layout.
        return True
    columns = _input_dims(module)
    is_dense = module.weight.ndim == 2
    # A thread's scratch buffer must hold a block of rows, and for experts also a batch of inputs and one of outputs.
    n_scratch_blocks = 1 if is_dense else 3
    max_columns = SCRATCH_FLOATS // (n_scratch_blocks * BLOCK_ROWS)
    has_global_scale = getattr(module, "global_scale", None) is not None
    return columns % COLUMN_MULTIPLE == 0 and columns <= max_columns and not has_global_scale


def _input_dims(module: Any) -> int:
    """Return the number of weights per row, accounting for quantization."""
    return int(module.weight.shape[-1]) * 32 // (module.bits if "scales" in module else 32)


def _weight_format(module: Any) -> WeightFormat:
    is_quantized = "scales" in module
    dtype = str((module.scales if is_quantized else module.weight).dtype).removeprefix("mlx.core.")
    return WeightFormat(dtype, module.bits, module.group_size, module.mode) if is_quantized else WeightFormat(dtype)
