"""Weight matrices, and the thread pool tasks that multiply them.

Shapes: P = positions, I = input features, O = output features, E = experts. Interleaved 4-bit matrices use the int8
kernels. Others use the float kernels for small batches, and dequantize blocks of rows for OpenBLAS in large ones.
"""

import itertools
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import mlx.core as mx
import numpy as np

from exo_cli.engine.inference.mlx.cpu import int8_matmul
from exo_cli.engine.inference.mlx.cpu.int8_matmul import BLOCK_COLUMNS, BLOCK_WORDS, PANEL_ROWS
from exo_cli.engine.inference.mlx.cpu.jit import Array, CompiledKernel, WeightFormat, aligned_zeros, buffer_address
from exo_cli.engine.inference.mlx.cpu.kernels import (
    BLOCK_ROWS,
    COLUMN_MULTIPLE,
    TILE_SIZES,
    compile_blas_matmul,
    compile_matmul,
    select_tile_size,
)
from exo_cli.engine.inference.mlx.cpu.thread_pool import SCRATCH_FLOATS, build_tasks, pool

_MAX_JIT_POSITIONS = 16
"""Up to this many positions, the float kernels are faster than OpenBLAS."""
_MIN_TASK_MULTIPLIES = 1 << 15
_MIN_INT8_SIZE = 512
"""Matrices with fewer rows or columns gain little from int8, and include MoE routers, which are sensitive to it."""
_WEIGHT_SLOTS, _INPUT_SLOT, _OUTPUT_SLOT, _QUANTIZE_SLOTS = slice(1, 4), 4, 5, slice(1, 3)
"""Columns of a task row that hold addresses."""
_TENSOR_NAMES = ("weight", "scales", "biases")


class WeightMatrix:
    """A zero-copy view of a module's weights: [O, I], or [E, O, I] for experts."""

    def __init__(self, module: Any) -> None:
        """Make the module's weights contiguous and record their addresses. It must pass `supports_module`."""
        tensors = {name: mx.contiguous(module[name]) for name in _TENSOR_NAMES if name in module}
        mx.eval(tensors)
        module.update(tensors)
        self._arrays = [_numpy_view(array) for array in tensors.values()]
        bases_and_strides = [(array.ctypes.data, array.strides[-2]) for array in self._arrays]
        self.bases, self.strides = np.transpose([*bases_and_strides, (0, 0), (0, 0)][:3])
        self.rows, self.columns, self._format = module.weight.shape[-2], _input_dims(module), _weight_format(module)
        self.is_interleaved = False

    def enable_int8(self, module: Any) -> None:
        """Interleave the weights in place, if they suit the int8 kernels. No other module may share their memory."""
        is_large = min(self.rows, self.columns) >= _MIN_INT8_SIZE
        if not (is_large and self.rows % PANEL_ROWS == 0 and int8_matmul.supports_format(self._format)):
            return
        for name, array in zip(_TENSOR_NAMES, self._arrays, strict=True):
            int8_matmul.interleave_rows(array)
            # The inverse is lazy, so it takes memory only in a model that reads the weights directly.
            module[name] = module[name].reshape(-1, array.shape[-1], PANEL_ROWS).swapaxes(1, 2).reshape(array.shape)
        self.is_interleaved = True

    def select_kernel(self, positions: int) -> CompiledKernel:
        """Return the matmul kernel for this number of input positions, compiling it on first use."""
        tile_size = select_tile_size(positions)
        if self.is_interleaved:
            return int8_matmul.compile_matmul(self._format, tile_size, int8_matmul.dot_product_feature())
        return (
            compile_matmul(self._format, tile_size)
            if positions <= _MAX_JIT_POSITIONS
            else compile_blas_matmul(self._format)
        )

    def dequantize_rows(self, indices: Array) -> Array:
        """Return the rows at `indices` [N] as float32, [N, I]."""
        panel_rows = PANEL_ROWS if self.is_interleaved else 1
        panel, lane = np.divmod(indices, panel_rows)
        rows = [
            np.ascontiguousarray(array.reshape(-1, array.shape[-1], panel_rows)[panel, :, lane])
            for array in self._arrays
        ]
        out = np.empty((len(indices), self.columns), np.float32)
        addresses = [*map(buffer_address, rows), 0, 0][:3]
        compile_matmul(self._format, 0)(*addresses, None, buffer_address(out), len(indices), self.columns, 0, 0)
        return out


def padded_positions(positions: int) -> int:
    """Round up to whole tiles, which matmul inputs and outputs must have room for."""
    return positions + -positions % select_tile_size(positions)


def input_floats(positions: int, columns: int) -> int:
    """Return the size of a matmul input buffer: x [P, I], then room for its quantized copy."""
    return padded_positions(positions) * (columns + columns // BLOCK_COLUMNS * BLOCK_WORDS)


def plan_matmul(matrices: Sequence[WeightMatrix], positions: int, x_address: int, out_address: int) -> list[Array]:
    """Return the rounds of tasks that multiply an input buffer by each matrix, concatenated as [P, sum of O]."""
    rounds = [tasks.copy() for tasks in _plan_rounds(tuple(matrices), padded_positions(positions), pool.thread_count)]
    if len(rounds) > 1:  # The first round quantizes x.
        rounds[0][:, _QUANTIZE_SLOTS] += x_address
    rounds[-1][:, _INPUT_SLOT : _OUTPUT_SLOT + 1] += (x_address, out_address)
    return rounds


def matmul(matrices: Sequence[WeightMatrix], x: Array, expert: int = 0) -> list[Array]:
    """Compute `x @ W.T` for each matrix, [P, I] to [P, O]. `expert` selects one matrix of an [E, O, I] stack."""
    buffer = aligned_zeros(input_floats(*x.shape))
    buffer[: x.size] = x.reshape(-1)
    bounds = list(itertools.accumulate((matrix.rows for matrix in matrices), initial=0))
    out = np.empty((padded_positions(len(x)), bounds[-1]), np.float32)
    rounds = plan_matmul(matrices, len(x), buffer_address(buffer), buffer_address(out))
    if expert:
        [matrix] = matrices
        rounds[-1][:, _WEIGHT_SLOTS] += expert * matrix.rows * matrix.strides
    pool.run(*rounds)
    return [out[: len(x), start:end] for start, end in itertools.pairwise(bounds)]


def gather_matmul(matrix: WeightMatrix, x: Array, experts: Array) -> Array:
    """Multiply each position of x [P, I] by the expert that `experts` [P] selects. Return [P, O]."""
    out = np.empty((len(x), matrix.rows), np.float32)
    distinct = set(experts.tolist())
    if len(x) >= 2 * len(distinct):
        for expert in distinct:
            is_routed = experts == expert
            [out[is_routed]] = matmul((matrix,), x[is_routed], expert)
        return out
    # Few positions share an expert, as in decode, so all run separately but in one round.
    buffer = aligned_zeros(len(x) * input_floats(1, matrix.columns)).reshape(len(x), -1)
    buffer[:, : matrix.columns] = x
    rounds = plan_matmul((matrix,), 1, buffer_address(buffer), buffer_address(out))
    rounds = [np.repeat(tasks[:, None], len(x), axis=1) for tasks in rounds]
    position = np.arange(len(x))[:, None]
    if matrix.is_interleaved:
        rounds[0][..., _QUANTIZE_SLOTS] += position * buffer.strides[0]
    rounds[-1][..., _INPUT_SLOT : _OUTPUT_SLOT + 1] += position * (buffer.strides[0], out.strides[0])
    rounds[-1][..., _WEIGHT_SLOTS] += experts[:, None] * (matrix.rows * matrix.strides)
    pool.run(*(tasks.reshape(-1, tasks.shape[-1]) for tasks in rounds))
    return out


@lru_cache(maxsize=2048)
def _plan_rounds(matrices: tuple[WeightMatrix, ...], positions: int, threads: int) -> list[Array]:
    """Plan a matmul with its input and output at address 0."""
    columns, total_rows = matrices[0].columns, sum(matrix.rows for matrix in matrices)
    quantized_address = 4 * positions * columns
    tasks, offset = [], 0
    for matrix in matrices:
        # Align tasks to BLAS blocks; otherwise rounding would depend on the split.
        step = PANEL_ROWS if matrix.is_interleaved or positions <= _MAX_JIT_POSITIONS else BLOCK_ROWS
        bounds = [0]
        while bounds[-1] < matrix.rows:
            # Guided scheduling: long tasks stream memory well, and short ones at the end balance the threads.
            size = max(
                (total_rows - offset - bounds[-1]) // (2 * threads - 1),
                _MIN_TASK_MULTIPLIES // (positions * columns),
                1,
            )
            bounds.append(min(matrix.rows, bounds[-1] + size + -size % step))
        first_rows = np.array(bounds[:-1])
        weights = matrix.bases[:, None] + matrix.strides[:, None] * first_rows
        x, out = quantized_address if matrix.is_interleaved else 0, 4 * (offset + first_rows)
        kernel = matrix.select_kernel(positions)
        tasks.append(build_tasks(kernel, *weights, x, out, np.diff(bounds), columns, positions, total_rows))
        offset += matrix.rows
    multiply = np.concatenate(tasks)[::-1].copy()  # The pool starts with the last task.
    if not any(matrix.is_interleaved for matrix in matrices):
        return [multiply]
    tile_size = select_tile_size(positions)
    sources = 4 * columns * np.arange(0, positions, tile_size)
    targets = quantized_address + sources // BLOCK_COLUMNS * BLOCK_WORDS
    return [build_tasks(int8_matmul.compile_quantize(), sources, targets, columns, tile_size), multiply]


def precompile_kernels(matrices: Sequence[WeightMatrix]) -> None:
    """Compile every kernel that the matrices can need, so that requests do not wait for the JIT."""
    for matrix, positions in itertools.product(matrices, (*TILE_SIZES, _MAX_JIT_POSITIONS + 1)):
        matrix.select_kernel(positions)


def supports_module(module: Any) -> bool:
    """Return whether the CPU kernels support the module's weight shape and quantization."""
    return (
        _input_dims(module) % COLUMN_MULTIPLE == 0
        and _input_dims(module) <= SCRATCH_FLOATS // BLOCK_ROWS
        and getattr(module, "global_scale", None) is None
    )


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
