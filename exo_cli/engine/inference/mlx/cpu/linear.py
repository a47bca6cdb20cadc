"""Run MLX linear, expert and embedding layers on the CPU matmul kernels.

Weights stay in their stored format. Small batches use the JIT kernels; large ones dequantize blocks of rows for
OpenBLAS. Results are float32 and, unlike MLX operations, are computed eagerly.
"""

import itertools
import threading
from collections.abc import Iterable
from functools import cache, lru_cache
from typing import Any

import mlx.core as mx
import mlx.nn
import numpy as np

from exo_cli.engine.inference.mlx.cpu.jit import Array, CompiledKernel, WeightFormat, buffer_address
from exo_cli.engine.inference.mlx.cpu.kernels import (
    BLOCK_ROWS,
    COLUMN_MULTIPLE,
    TILE_SIZES,
    compile_blas_matmul,
    compile_matmul,
    select_tile_size,
)
from exo_cli.engine.inference.mlx.cpu.thread_pool import SCRATCH_FLOATS, build_tasks, pool
from exo_cli.engine.inference.mlx_lm_imports import import_model_module

_MAX_JIT_POSITIONS = 16
"""Up to this many positions, the JIT kernels are faster than OpenBLAS."""
_MIN_TASK_MULTIPLIES, _MAX_TASKS_PER_MATRIX = 1 << 19, 64
"""Bounds on how finely a matmul is split into thread pool tasks."""
_WEIGHT_SLOTS, _INPUT_SLOT, _OUTPUT_SLOT = slice(1, 4), 4, 5
"""Columns of a task row that hold the weight, input and output addresses."""
_CACHE_LINE_BYTES = 64
"""Loads that straddle two cache lines take twice as long."""


class WeightMatrix:
    """A zero-copy view of a module's weights: [O, I], or [E, O, I] for experts."""

    def __init__(self, module: Any) -> None:
        """Make the module's weights contiguous and record their addresses. It must pass `supports_module`."""
        tensors = {name: mx.contiguous(module[name]) for name in ("weight", "scales", "biases") if name in module}
        mx.eval(tensors)
        module.update(tensors)
        self._arrays = [_numpy_view(array) for array in tensors.values()]
        bases_and_strides = [(array.ctypes.data, array.strides[-2]) for array in self._arrays]
        self._bases_and_strides = [*bases_and_strides, (0, 0), (0, 0)][:3]
        self.rows, self.columns, self._format = module.weight.shape[-2], _input_dims(module), _weight_format(module)

    def select_kernel(self, positions: int) -> CompiledKernel:
        """Return the matmul kernel for this number of input positions, compiling it on first use."""
        return (
            compile_matmul(self._format, select_tile_size(positions))
            if positions <= _MAX_JIT_POSITIONS
            else compile_blas_matmul(self._format)
        )

    def row_addresses(self, row: int) -> list[int]:
        """Return the addresses of a row's weights, scales and biases."""
        return [base + stride * row for base, stride in self._bases_and_strides]

    def dequantize_rows(self, first: int, count: int) -> Array:
        """Return `count` rows from row `first` as float32, [count, I]."""
        out = np.empty((count, self.columns), np.float32)
        compile_matmul(self._format, 0)(*self.row_addresses(first), None, out.ctypes.data, count, self.columns, 0, 0)
        return out


def matmul(matrices: tuple[WeightMatrix, ...], x: Array, expert: int = 0) -> list[Array]:
    """Compute `x @ W.T` for each matrix, [P, I] to [P, O]. `expert` selects one matrix of an [E, O, I] stack."""
    tile_size = select_tile_size(len(x))
    padded_length = -(-len(x) // tile_size) * tile_size
    padded_x = _aligned_zeros(padded_length, x.shape[1])
    padded_x[: len(x)] = x
    tasks = _plan_tasks(matrices, padded_length).copy()
    if expert:
        [matrix] = matrices
        tasks[:, _WEIGHT_SLOTS] += np.subtract(matrix.row_addresses(expert * matrix.rows), matrix.row_addresses(0))
    out = np.empty(padded_length * sum(weight.rows for weight in matrices), np.float32)
    tasks[:, _INPUT_SLOT] = buffer_address(padded_x)
    tasks[:, _OUTPUT_SLOT] += buffer_address(out)
    pool.run(tasks)
    ends = itertools.accumulate(padded_length * weight.rows for weight in matrices)
    return [
        out[end - padded_length * weight.rows : end].reshape(padded_length, -1)[: len(x)]
        for weight, end in zip(matrices, ends, strict=True)
    ]


@lru_cache(maxsize=2048)
def _plan_tasks(matrices: tuple[WeightMatrix, ...], positions: int) -> Array:
    """Split the matmuls into thread pool tasks. The caller adds the input and output base addresses."""
    tasks, offset = [], 0
    for matrix in matrices:
        # Align tasks to BLAS blocks; otherwise rounding would depend on the split.
        step = 1 if positions <= _MAX_JIT_POSITIONS else BLOCK_ROWS
        min_rows = max(_MIN_TASK_MULTIPLIES // (positions * matrix.columns), -(-matrix.rows // _MAX_TASKS_PER_MATRIX))
        first_rows = np.arange(0, matrix.rows, -(-min_rows // step) * step)
        weight_addresses = np.transpose([matrix.row_addresses(first) for first in first_rows.tolist()])
        rows = np.diff(first_rows, append=matrix.rows)
        out_offsets = offset + 4 * first_rows
        tasks.append(
            build_tasks(
                matrix.select_kernel(positions),
                *weight_addresses,
                0,
                out_offsets,
                rows,
                matrix.columns,
                positions,
                matrix.rows,
            )
        )
        offset += 4 * positions * matrix.rows
    return np.concatenate(tasks)


def precompile_kernels(matrices: Iterable[WeightMatrix]) -> None:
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


def _aligned_zeros(rows: int, columns: int) -> Array:
    """Allocate a zeroed float32 matrix aligned to a cache line."""
    buffer = np.zeros(rows * columns + _CACHE_LINE_BYTES // 4, np.float32)
    offset = -buffer.ctypes.data % _CACHE_LINE_BYTES // 4
    return buffer[offset : offset + rows * columns].reshape(rows, columns)


nn: Any = mlx.nn  # mlx.nn has no type annotations.


def install_matmul_kernels(model: Any, cores: int) -> bool:
    """Switch the model's supported modules to the CPU kernels on `cores` threads. Return whether any were switched."""
    # Deduplicate, because some models reference a module twice.
    modules = {id(module): module for _, module in model.named_modules()}.values()
    supported = [module for module in modules if type(module) in _method_overrides() and supports_module(module)]
    matrices = [WeightMatrix(module) for module in supported]
    fuser = _MatmulFuser()
    pool.set_thread_count(cores)
    for module, matrix in zip(supported, matrices, strict=True):
        module.cpu_matmul = _ModuleMatmul(matrix, fuser)
        module_type: Any = type(module)
        module.__class__ = _create_kernel_subclass(module_type)
    if cores > 1:  # Compile in the background, ahead of the first request.
        threading.Thread(target=precompile_kernels, args=[matrices], daemon=True).start()
    return bool(supported)


class _MatmulFuser:
    """Fuses consecutive matmuls on the same input, such as the Q, K and V projections.

    The matrices that followed a matrix last time are computed together with it, which gives the thread pool more work
    per round. Inputs are compared by identity, so a model must not modify one in place (`x += y`) between matmuls. No
    mlx-lm model does.
    """

    def __init__(self) -> None:
        self._x: mx.array | None = None
        self._x_array: Array | None = None
        self._successors: list[WeightMatrix] = []
        self._successors_by_matrix: dict[WeightMatrix, list[WeightMatrix]] = {}
        self._precomputed: dict[WeightMatrix, Array] = {}

    def matmul(self, matrix: WeightMatrix, x: mx.array) -> Array:
        """Multiply x [..., I] by the matrix and return [P, O], using a precomputed result if there is one."""
        if x is not self._x or self._x_array is None:
            self._x, self._x_array = x, np.asarray(x.astype(mx.float32)).reshape(-1, matrix.columns)
            # Stop precomputing results that went unused.
            self._successors[:] = [successor for successor in self._successors if successor not in self._precomputed]
            self._successors = self._successors_by_matrix.setdefault(matrix, [])
            fused = (matrix, *self._successors)
            self._precomputed = dict(zip(fused, matmul(fused, self._x_array), strict=True))
        elif matrix not in self._precomputed:
            if matrix not in self._successors:
                self._successors.append(matrix)
            return matmul((matrix,), self._x_array)[0]
        return self._precomputed.pop(matrix)

    def gather_matmul(self, matrix: WeightMatrix, x: mx.array, indices: mx.array) -> Array:
        """Multiply each position of x [..., 1, I] by the expert that `indices` [...] selects. Return [P, O]."""
        inputs = np.asarray(mx.broadcast_to(x.astype(mx.float32), (*indices.shape, 1, matrix.columns)))
        inputs, experts = inputs.reshape(-1, matrix.columns), np.asarray(indices).reshape(-1)
        out = np.empty((len(inputs), matrix.rows), np.float32)
        for expert in np.unique(experts):
            is_routed = experts == expert
            [out[is_routed]] = matmul((matrix,), inputs[is_routed], int(expert))
        return out


class _ModuleMatmul:
    """Matmul and embedding lookup on one module's weights, taking and returning MLX arrays."""

    def __init__(self, matrix: WeightMatrix, fuser: _MatmulFuser) -> None:
        self._matrix, self._fuser = matrix, fuser

    def __call__(self, x: mx.array) -> mx.array:
        """Multiply x [..., I] by the weights and return [..., O]."""
        return mx.array(self._fuser.matmul(self._matrix, x).reshape(*x.shape[:-1], -1))

    def gather_matmul(self, x: mx.array, indices: mx.array) -> mx.array:
        """Multiply each position of x [..., 1, I] by the expert that `indices` [...] selects. Return [..., 1, O]."""
        return mx.array(self._fuser.gather_matmul(self._matrix, x, indices).reshape(*indices.shape, 1, -1))

    def gather_rows(self, indices: mx.array) -> mx.array:
        """Look up the weight rows (embeddings) at `indices` [...] and return [..., I]."""
        rows = [self._matrix.dequantize_rows(row, 1) for row in np.asarray(indices).reshape(-1).tolist()]
        return mx.array(np.concatenate(rows).reshape(*indices.shape, -1))


def _linear_forward(self: Any, x: mx.array) -> mx.array:
    out: mx.array = self.cpu_matmul(x)
    return out + self.bias if "bias" in self else out


def _row_parallel_forward(self: Any, x: mx.array) -> mx.array:
    """Apply a linear layer whose input dimension is sharded, summing the partial results across ranks."""
    out = mx.distributed.all_sum(self.cpu_matmul(x), group=self.group)
    return out + self.bias if "bias" in self else out


def _experts_forward(self: Any, x: mx.array, indices: mx.array, sorted_indices: bool = False) -> mx.array:
    out: mx.array = self.cpu_matmul.gather_matmul(x, indices)
    return out + mx.expand_dims(self.bias[indices], -2) if "bias" in self else out


@cache
def _method_overrides() -> dict[type, dict[str, Any]]:
    """Return the replacement methods for each supported module class."""
    switch_layers = import_model_module("switch_layers")
    embedding_methods = {
        "__call__": lambda self, indices: self.cpu_matmul.gather_rows(indices),
        "as_linear": lambda self, x: self.cpu_matmul(x),
    }
    linear = (nn.Linear, nn.QuantizedLinear, nn.AllToShardedLinear, nn.QuantizedAllToShardedLinear)
    return {
        module_type: methods
        for module_types, methods in (
            (linear, {"__call__": _linear_forward}),
            ((nn.ShardedToAllLinear, nn.QuantizedShardedToAllLinear), {"__call__": _row_parallel_forward}),
            ((switch_layers.SwitchLinear, switch_layers.QuantizedSwitchLinear), {"__call__": _experts_forward}),
            ((nn.Embedding, nn.QuantizedEmbedding), embedding_methods),
        )
        for module_type in module_types
    }


@cache
def _create_kernel_subclass(module_type: type) -> type:
    return type(module_type.__name__, (module_type,), _method_overrides()[module_type])
