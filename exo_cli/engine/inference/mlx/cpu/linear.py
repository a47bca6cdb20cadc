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

from exo_cli.engine.inference.mlx.cpu.jit import Array, Compiled, Numbers, address
from exo_cli.engine.inference.mlx.cpu.kernels import BLOCK, STEP, TOGETHER, at_once, kernel, wide_kernel
from exo_cli.engine.inference.mlx.cpu.thread_pool import ROOM, here, parts_of
from exo_cli.engine.inference.mlx_lm_imports import model_module

_FEW = 16
"""Up to this many positions, the JIT kernels are faster than OpenBLAS."""
_PART, _PARTS = 1 << 19, 64
"""Bounds on how finely a matmul is split into thread pool tasks."""
_STORED, _SEEN, _MADE = slice(1, 4), 4, 5
"""Columns of a task row that hold the weight, input and output addresses."""
_LINE_BYTES = 64
"""Loads that straddle two cache lines take twice as long."""


class Matrix:
    """A zero-copy view of a module's weights: [O, I], or [E, O, I] for experts."""

    def __init__(self, module: Any) -> None:
        """Make the module's weights contiguous and record their addresses. It must pass `supports_module`."""
        tensors = {name: mx.contiguous(module[name]) for name in ("weight", "scales", "biases") if name in module}
        mx.eval(tensors)
        module.update(tensors)
        self._arrays = [_seen_by_numpy(array) for array in tensors.values()]
        bases_and_strides = [(array.ctypes.data, array.strides[-2]) for array in self._arrays]
        self._places = [*bases_and_strides, (0, 0), (0, 0)][:3]
        self.rows, self.columns, self._numbers = module.weight.shape[-2], _columns(module), _numbers(module)

    def code(self, positions: int) -> Compiled:
        """Return the matmul kernel for this number of input positions, compiling it on first use."""
        return kernel(self._numbers, at_once(positions)) if positions <= _FEW else wide_kernel(self._numbers)

    def at(self, row: int) -> list[int]:
        """Return the addresses of a row's weights, scales and biases."""
        return [base + stride * row for base, stride in self._places]

    def widened(self, first: int, count: int) -> Array:
        """Return `count` rows from row `first` as float32, [count, I]."""
        out = np.empty((count, self.columns), np.float32)
        kernel(self._numbers, 0)(*self.at(first), None, out.ctypes.data, count, self.columns, 0, 0)
        return out


def multiply(matrices: tuple[Matrix, ...], x: Array, number: int = 0) -> list[Array]:
    """Compute `x @ W.T` for each matrix, [P, I] to [P, O]. `expert` selects one matrix of an [E, O, I] stack."""
    tile_size = at_once(len(x))
    padded_length = -(-len(x) // tile_size) * tile_size
    padded_x = _zeros(padded_length, x.shape[1])
    padded_x[: len(x)] = x
    tasks = _parts(matrices, padded_length).copy()
    if number:
        [matrix] = matrices
        tasks[:, _STORED] += np.subtract(matrix.at(number * matrix.rows), matrix.at(0))
    out = np.empty(padded_length * sum(weight.rows for weight in matrices), np.float32)
    tasks[:, _SEEN] = address(padded_x)
    tasks[:, _MADE] += address(out)
    here.do(tasks)
    ends = itertools.accumulate(padded_length * weight.rows for weight in matrices)
    return [
        out[end - padded_length * weight.rows : end].reshape(padded_length, -1)[: len(x)]
        for weight, end in zip(matrices, ends, strict=True)
    ]


@lru_cache(maxsize=2048)
def _parts(matrices: tuple[Matrix, ...], positions: int) -> Array:
    """Split the matmuls into thread pool tasks. The caller adds the input and output base addresses."""
    tasks, offset = [], 0
    for matrix in matrices:
        # Align tasks to BLAS blocks; otherwise rounding would depend on the split.
        step = 1 if positions <= _FEW else BLOCK
        min_rows = max(_PART // (positions * matrix.columns), -(-matrix.rows // _PARTS))
        first_rows = np.arange(0, matrix.rows, -(-min_rows // step) * step)
        weight_addresses = np.transpose([matrix.at(first) for first in first_rows.tolist()])
        rows = np.diff(first_rows, append=matrix.rows)
        out_offsets = offset + 4 * first_rows
        tasks.append(
            parts_of(
                matrix.code(positions), *weight_addresses, 0, out_offsets, rows, matrix.columns, positions, matrix.rows
            )
        )
        offset += 4 * positions * matrix.rows
    return np.concatenate(tasks)


def prepare(matrices: Iterable[Matrix]) -> None:
    """Compile every kernel that the matrices can need, so that requests do not wait for the JIT."""
    for matrix, positions in itertools.product(matrices, (*TOGETHER, _FEW + 1)):
        matrix.code(positions)


def fits(module: Any) -> bool:
    """Return whether the CPU kernels support the module's weight shape and quantization."""
    return (
        _columns(module) % STEP == 0
        and _columns(module) <= ROOM // BLOCK
        and getattr(module, "global_scale", None) is None
    )


def _columns(module: Any) -> int:
    """Return the number of weights per row, accounting for quantization."""
    return int(module.weight.shape[-1]) * 32 // (module.bits if "scales" in module else 32)


def _numbers(module: Any) -> Numbers:
    is_quantized = "scales" in module
    dtype = str((module.scales if is_quantized else module.weight).dtype).removeprefix("mlx.core.")
    return Numbers(dtype, module.bits, module.group_size, module.mode) if is_quantized else Numbers(dtype)


def _seen_by_numpy(numbers: mx.array) -> Array:
    """Return a zero-copy NumPy view. NumPy has no bfloat16, so that type is viewed as uint16."""
    return np.asarray(numbers.view(mx.uint16) if numbers.dtype == mx.bfloat16 else numbers)


def _zeros(rows: int, columns: int) -> Array:
    """Allocate a zeroed float32 matrix aligned to a cache line."""
    buffer = np.zeros(rows * columns + _LINE_BYTES // 4, np.float32)
    offset = -buffer.ctypes.data % _LINE_BYTES // 4
    return buffer[offset : offset + rows * columns].reshape(rows, columns)


nn: Any = mlx.nn  # mlx.nn has no type annotations.


def hasten(model: Any, cores: int) -> bool:
    """Switch the model's supported modules to the CPU kernels on `cores` threads. Return whether any were switched."""
    # Deduplicate, because some models reference a module twice.
    modules = {id(module): module for _, module in model.named_modules()}.values()
    supported = [module for module in modules if type(module) in _methods() and fits(module)]
    matrices = [Matrix(module) for module in supported]
    fuser = _Asked()
    here.engage(cores)
    for module, matrix in zip(supported, matrices, strict=True):
        module.cpu_matmul = _Product(matrix, fuser)
        module_type: Any = type(module)
        module.__class__ = _hastened(module_type)
    if cores > 1:  # Compile in the background, ahead of the first request.
        threading.Thread(target=prepare, args=[matrices], daemon=True).start()
    return bool(supported)


class _Asked:
    """Fuses consecutive matmuls on the same input, such as the Q, K and V projections.

    The matrices that followed a matrix last time are computed together with it, which gives the thread pool more work
    per round. Inputs are compared by identity, so a model must not modify one in place (`x += y`) between matmuls. No
    mlx-lm model does.
    """

    def __init__(self) -> None:
        self._x: mx.array | None = None
        self._seen: Array | None = None
        self._later: list[Matrix] = []
        self._known: dict[Matrix, list[Matrix]] = {}
        self._made: dict[Matrix, Array] = {}

    def product(self, matrix: Matrix, x: mx.array) -> Array:
        """Multiply x [..., I] by the matrix and return [P, O], using a precomputed result if there is one."""
        if x is not self._x or self._seen is None:
            self._x, self._seen = x, np.asarray(x.astype(mx.float32)).reshape(-1, matrix.columns)
            # Stop precomputing results that went unused.
            self._later[:] = [successor for successor in self._later if successor not in self._made]
            self._later = self._known.setdefault(matrix, [])
            fused = (matrix, *self._later)
            self._made = dict(zip(fused, multiply(fused, self._seen), strict=True))
        elif matrix not in self._made:
            if matrix not in self._later:
                self._later.append(matrix)
            return multiply((matrix,), self._seen)[0]
        return self._made.pop(matrix)

    def product_of_each(self, matrix: Matrix, x: mx.array, which: mx.array) -> Array:
        """Multiply each position of x [..., 1, I] by the expert that `indices` [...] selects. Return [P, O]."""
        inputs = np.asarray(mx.broadcast_to(x.astype(mx.float32), (*which.shape, 1, matrix.columns)))
        inputs, experts = inputs.reshape(-1, matrix.columns), np.asarray(which).reshape(-1)
        out = np.empty((len(inputs), matrix.rows), np.float32)
        for expert in np.unique(experts):
            is_routed = experts == expert
            [out[is_routed]] = multiply((matrix,), inputs[is_routed], int(expert))
        return out


class _Product:
    """Matmul and embedding lookup on one module's weights, taking and returning MLX arrays."""

    def __init__(self, matrix: Matrix, asked: _Asked) -> None:
        self._matrix, self._asked = matrix, asked

    def __call__(self, x: mx.array) -> mx.array:
        """Multiply x [..., I] by the weights and return [..., O]."""
        return mx.array(self._asked.product(self._matrix, x).reshape(*x.shape[:-1], -1))

    def gather_matmul(self, x: mx.array, which: mx.array) -> mx.array:
        """Multiply each position of x [..., 1, I] by the expert that `indices` [...] selects. Return [..., 1, O]."""
        return mx.array(self._asked.product_of_each(self._matrix, x, which).reshape(*which.shape, 1, -1))

    def gather_rows(self, which: mx.array) -> mx.array:
        """Look up the weight rows (embeddings) at `indices` [...] and return [..., I]."""
        rows = [self._matrix.widened(row, 1) for row in np.asarray(which).reshape(-1).tolist()]
        return mx.array(np.concatenate(rows).reshape(*which.shape, -1))


def _linear(self: Any, x: mx.array) -> mx.array:
    out: mx.array = self.cpu_matmul(x)
    return out + self.bias if "bias" in self else out


def _linear_summed(self: Any, x: mx.array) -> mx.array:
    """Apply a linear layer whose input dimension is sharded, summing the partial results across ranks."""
    out = mx.distributed.all_sum(self.cpu_matmul(x), group=self.group)
    return out + self.bias if "bias" in self else out


def _experts(self: Any, x: mx.array, indices: mx.array, sorted_indices: bool = False) -> mx.array:
    out: mx.array = self.cpu_matmul.gather_matmul(x, indices)
    return out + mx.expand_dims(self.bias[indices], -2) if "bias" in self else out


@cache
def _methods() -> dict[type, dict[str, Any]]:
    """Return the replacement methods for each supported module class."""
    switch_layers = model_module("switch_layers")
    embedding_methods = {
        "__call__": lambda self, indices: self.cpu_matmul.gather_rows(indices),
        "as_linear": lambda self, x: self.cpu_matmul(x),
    }
    linear = (nn.Linear, nn.QuantizedLinear, nn.AllToShardedLinear, nn.QuantizedAllToShardedLinear)
    return {
        module_type: methods
        for module_types, methods in (
            (linear, {"__call__": _linear}),
            ((nn.ShardedToAllLinear, nn.QuantizedShardedToAllLinear), {"__call__": _linear_summed}),
            ((switch_layers.SwitchLinear, switch_layers.QuantizedSwitchLinear), {"__call__": _experts}),
            ((nn.Embedding, nn.QuantizedEmbedding), embedding_methods),
        )
        for module_type in module_types
    }


@cache
def _hastened(kind: type) -> type:
    return type(kind.__name__, (kind,), _methods()[kind])
