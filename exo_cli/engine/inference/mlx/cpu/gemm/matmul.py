"""Weight matrices, and the thread pool tasks that multiply them.

Shapes: P = positions, I = input features, O = output features, E = experts. Matrices that are interleaved into *panels*
of 32 rows use the panel kernel. Others use the row kernels for small batches, and the block kernel or OpenBLAS for
large ones. A *round* is an array of tasks that run in parallel, with one row per task.
"""

import itertools
import math
from collections.abc import Sequence
from functools import lru_cache, partial
from typing import Any

import mlx.core as mx
import numpy as np

from exo_cli.engine.inference.mlx.cpu.codegen import dot_products
from exo_cli.engine.inference.mlx.cpu.codegen.jit import (
    Array,
    CompiledKernel,
    WeightFormat,
    aligned_zeros,
    buffer_address,
)
from exo_cli.engine.inference.mlx.cpu.gemm.block_matmul import compile_block_matmul
from exo_cli.engine.inference.mlx.cpu.gemm.panel_format import (
    PANEL_ROWS,
    RUN_COLUMNS,
    InputFormat,
    Interleaving,
    compile_convert,
    compile_interleave,
    select_input_format,
    select_interleaving,
)
from exo_cli.engine.inference.mlx.cpu.gemm.panel_matmul import compile_panel_matmul
from exo_cli.engine.inference.mlx.cpu.kernels import (
    BLOCK_ROWS,
    COLUMN_MULTIPLE,
    TILE_SIZES,
    compile_blas_matmul,
    compile_matmul,
    select_tile_size,
)
from exo_cli.engine.inference.mlx.cpu.runtime.thread_pool import SCRATCH_FLOATS, build_tasks, pool

MAX_JIT_POSITIONS = 16
"""Up to this many positions, the row kernels are faster than those that dequantize blocks of rows."""
_MIN_TASK_MULTIPLIES, _CONVERSION_TASK_VALUES, _INTERLEAVE_TASK_ROWS = 1 << 15, 1 << 15, 8 * PANEL_ROWS
_MIN_PANELS_PER_THREAD, _MIN_BATCH_POSITIONS, _BATCH_MULTIPLE = 8, 32, 8
_MIN_PANEL_SIZE = 512
"""Matrices with fewer rows or columns gain little from rounded inputs, and include MoE routers, which are sensitive."""
_MIN_EXPERT_PANEL_SIZE = 128
_INPUT_SLOT, _OUTPUT_SLOT, _CONVERSION_SLOTS = 4, 5, slice(1, 3)
"""Columns of a task row that hold addresses: a matmul's input and output, and a conversion's source and target."""
_TENSOR_NAMES = ("weight", "scales", "biases")
_WORD_BYTES = 4
"""The size of a float32, and of a word in a block of converted input."""


class WeightMatrix:
    """A zero-copy view of a module's weights: [O, I], or [E, O, I] for experts."""

    uses_blas = False
    """OpenBLAS is a quarter faster than the block kernel, but its rounding depends on the number of positions."""

    def __init__(self, module: Any) -> None:
        """Make the module's weights contiguous and record their addresses. It must pass `supports_module`."""
        tensors = {name: mx.contiguous(module[name]) for name in _TENSOR_NAMES if name in module}
        mx.eval(tensors)
        module.update(tensors)
        self._arrays = [_numpy_view(array).reshape(-1, array.shape[-1]) for array in tensors.values()]
        # Each tensor's address and bytes per row. Both stay 0 for absent scales or biases.
        self.bases, self.strides = np.zeros((2, len(_TENSOR_NAMES)), np.int64)
        for index, array in enumerate(self._arrays):
            self.bases[index], self.strides[index] = array.ctypes.data, array.shape[-1] * array.itemsize
        self.rows = module.weight.shape[-2]
        self.columns = _input_dims(module)
        self._format = _weight_format(module)
        self.experts = math.prod(module.weight.shape[:-2])
        self.input_format = InputFormat()
        self.descriptors: dict[bool, Array] = {}  # Constants that the tasks of `grouped_matmul` point to.
        self._layouts: list[Interleaving] = []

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

    def interleave(self, module: Any) -> None:
        """Interleave the weights in place, if they suit the panel kernel. No other module may share their memory."""
        isa = dot_products.host_instruction_set()
        min_size = _MIN_PANEL_SIZE if self.experts == 1 else _MIN_EXPERT_PANEL_SIZE
        is_large = min(self.rows, self.columns) >= min_size
        fills_whole_panels = self.rows % PANEL_ROWS == 0 and self.columns % RUN_COLUMNS == 0
        if isa is None or not is_large or not fills_whole_panels:
            return
        if (input_format := select_input_format(self._format, isa)) is None:
            return
        weights, *scales_and_biases = self._arrays
        self._layouts = [select_interleaving(self._format, input_format, weights.itemsize)]
        self._layouts += [Interleaving(1, 1, array.itemsize) for array in scales_and_biases]
        self.input_format = input_format
        self._compile_panel_kernel = partial(compile_panel_matmul, self._format, input_format, isa)
        self._apply_layouts(module, n_rows=len(weights))

    def _apply_layouts(self, module: Any, n_rows: int) -> None:
        """Rearrange each tensor in place on the thread pool, with one task per block of rows."""
        first_rows = np.arange(0, n_rows, _INTERLEAVE_TASK_ROWS)
        row_counts = np.minimum(_INTERLEAVE_TASK_ROWS, n_rows - first_rows)
        # There are fewer layouts than names if the module has no scales or biases.
        for name, layout, base, stride in zip(_TENSOR_NAMES, self._layouts, self.bases, self.strides, strict=False):
            block_addresses = base + stride * first_rows
            pool.run(build_tasks(compile_interleave(layout), block_addresses, row_counts, stride))
            # The module keeps a lazy array in the original order, which takes memory only if the model reads it.
            module[name] = layout.restore(module[name])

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
        if self.is_interleaved:
            rows = [layout.take_rows(array, indices) for layout, array in zip(self._layouts, self._arrays, strict=True)]
        else:
            rows = [array[indices] for array in self._arrays]
        out = np.empty((len(indices), self.columns), np.float32)
        weights, scales, biases, *_ = *map(buffer_address, rows), 0, 0  # Absent scales or biases have address 0.
        # With a tile size of 0, the matmul kernel only dequantizes. It needs no x (None), and no P or O (0, 0).
        dequantize = compile_matmul(self._format, 0)
        dequantize(weights, scales, biases, None, buffer_address(out), len(indices), self.columns, 0, 0)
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

    Return the rounds (one, or none if all matrices read float32), and the address of each matrix's input. Each format
    gets one task for each range between `bounds`, which are element offsets in x at the boundaries of its blocks.
    """
    n_values = positions * matrices[0].columns
    address_by_format = {InputFormat(): x_address}
    tasks = []
    if bounds is None:
        bounds = np.append(np.arange(0, n_values, _CONVERSION_TASK_VALUES), n_values)
    used_bytes = 0
    for matrix in matrices:
        input_format = matrix.input_format
        if input_format in address_by_format:
            continue
        address_by_format[input_format] = scratch_address + used_bytes
        starts = bounds[:-1]
        sources = x_address + _WORD_BYTES * starts
        first_blocks = starts // input_format.block_columns
        block_bytes = _WORD_BYTES * input_format.block_words
        targets = address_by_format[input_format] + first_blocks * block_bytes
        tasks.append(build_tasks(matrix.select_input_kernel(), sources, targets, np.diff(bounds)))
        used_bytes += input_format.size_bytes(n_values)
    if used_bytes > _WORD_BYTES * scratch_floats(positions, matrices[0].columns):
        raise ValueError("the matrices that share an input have too many formats")
    rounds = [np.concatenate(tasks)] if tasks else []
    return rounds, [address_by_format[matrix.input_format] for matrix in matrices]


def plan_matmul(
    matrices: Sequence[WeightMatrix], positions: int, x_address: int, out_address: int, *, converts: bool = True
) -> list[Array]:
    """Return the rounds of tasks that multiply an input buffer by each matrix, concatenated as [P, sum of O].

    Without `converts`, the caller must already have run `plan_conversion`, with the room after x as its scratch.
    """
    # The last round multiplies. A round that converts x precedes it, unless all matrices read float32.
    cached_rounds = _plan_rounds(tuple(matrices), positions, pool.thread_count)
    if not converts:
        cached_rounds = cached_rounds[-1:]
    # The cached addresses are relative to 0, so add those of the buffers to a copy.
    rounds = [tasks.copy() for tasks in cached_rounds]
    if len(rounds) > 1:
        rounds[0][:, _CONVERSION_SLOTS] += x_address
    rounds[-1][:, _INPUT_SLOT : _OUTPUT_SLOT + 1] += (x_address, out_address)
    return rounds


def matmul(matrices: Sequence[WeightMatrix], x: Array) -> list[Array]:
    """Compute `x @ W.T` for each matrix, [P, I] to [P, O]."""
    buffer = aligned_zeros(input_floats(*x.shape))
    buffer[: x.size] = x.reshape(-1)
    bounds = list(itertools.accumulate((matrix.rows for matrix in matrices), initial=0))
    out = np.empty((padded_positions(len(x)), bounds[-1]), np.float32)
    pool.run(*plan_matmul(matrices, len(x), buffer_address(buffer), buffer_address(out)))
    return [out[: len(x), start:end] for start, end in itertools.pairwise(bounds)]


@lru_cache(maxsize=2048)
def _plan_rounds(matrices: tuple[WeightMatrix, ...], positions: int, threads: int) -> list[Array]:
    """Plan a matmul with its input and output at address 0. Each task has a block of rows and a batch of positions."""
    columns = matrices[0].columns
    total_rows = sum(matrix.rows for matrix in matrices)
    x_bytes = _WORD_BYTES * padded_positions(positions) * columns
    conversion, input_offsets = plan_conversion(matrices, positions, x_address=0, scratch_address=x_bytes)
    batch_bounds = _split_positions(matrices, positions, threads)
    n_batches = len(batch_bounds) - 1
    threads_per_batch = math.ceil(threads / n_batches)
    tasks = []
    out_column = 0
    for matrix, x_offset in zip(matrices, input_offsets, strict=True):
        row_bounds = _split_rows(matrix, positions, columns, threads_per_batch, rows_left=total_rows - out_column)
        # Build one task for each combination of a block of rows and a batch of positions.
        block, batch = np.indices((len(row_bounds) - 1, n_batches)).reshape(2, -1)
        first_rows = np.array(row_bounds)[block]
        first_positions = batch_bounds[batch]
        weight_addresses = matrix.bases[:, None] + matrix.strides[:, None] * first_rows
        source = x_offset + first_positions * matrix.input_format.size_bytes(columns)
        target = _WORD_BYTES * (first_positions * total_rows + out_column + first_rows)
        row_counts = np.diff(row_bounds)[block]
        position_counts = np.diff(batch_bounds)[batch]
        sizes = row_counts, columns, position_counts, total_rows
        tasks.append(build_tasks(matrix.select_kernel(positions), *weight_addresses, source, target, *sizes))
        out_column += matrix.rows
    return [*conversion, np.concatenate(tasks)[::-1].copy()]  # The pool starts with the last task.


def _split_rows(matrix: WeightMatrix, positions: int, columns: int, threads: int, rows_left: int) -> list[int]:
    """Return the bounds of a matrix's blocks of rows. `rows_left` counts its rows and those of the later matrices."""
    bounds = [0]
    while (start := bounds[-1]) < matrix.rows:
        # Guided scheduling: each task takes about half of a thread's share of the remaining rows, or all of them with
        # one thread. Long tasks stream memory well, and short ones at the end balance the threads.
        guided_rows = (rows_left - start) // (2 * threads - 1)
        min_rows = _MIN_TASK_MULTIPLIES // (positions * columns)
        task_rows = max(guided_rows, min_rows, 1)
        task_rows += -task_rows % matrix.row_multiple(positions)  # Round up.
        bounds.append(min(matrix.rows, start + task_rows))
    return bounds


def _split_positions(matrices: Sequence[WeightMatrix], positions: int, threads: int) -> Array:
    """Divide the positions into batches, and return the start of each followed by `positions`."""
    # Several batches are needed only if the matrices have too few panels to balance the threads.
    n_panels = sum(math.ceil(matrix.rows / PANEL_ROWS) for matrix in matrices)
    wanted_tasks = _MIN_PANELS_PER_THREAD * (threads - 1)
    wanted_batches = math.ceil(wanted_tasks / n_panels)
    n_batches = min(wanted_batches, positions // _MIN_BATCH_POSITIONS)
    if n_batches < 2 or any(matrix.uses_blas for matrix in matrices):  # BLAS's rounding depends on the batch size.
        return np.array([0, positions])
    starts = np.arange(n_batches) * positions // n_batches
    aligned_starts = starts - starts % _BATCH_MULTIPLE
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


def _numpy_view(array: mx.array) -> Array:
    """Return a zero-copy NumPy view. NumPy has no bfloat16, so that type is viewed as uint16."""
    return np.asarray(array.view(mx.uint16) if array.dtype == mx.bfloat16 else array)
