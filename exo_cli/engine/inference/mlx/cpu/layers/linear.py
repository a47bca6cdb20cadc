"""Run MLX linear, expert and embedding layers on the CPU matmul kernels.

Results are float32 and, unlike MLX operations, are computed eagerly.
"""

import threading
from collections import Counter
from functools import cache
from typing import Any

import mlx.core as mx
import mlx.nn
import numpy as np

from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx.cpu.codegen.jit import Array
from exo_cli.engine.inference.mlx.cpu.gemm.grouped_matmul import gather_matmul
from exo_cli.engine.inference.mlx.cpu.gemm.huge_pages import use_huge_pages
from exo_cli.engine.inference.mlx.cpu.gemm.matmul import WeightMatrix, matmul, precompile_kernels, supports_module
from exo_cli.engine.inference.mlx.cpu.runtime.thread_pool import pool
from exo_cli.engine.inference.mlx_lm_imports import import_model_module

nn: Any = mlx.nn  # mlx.nn has no type annotations.


def install_matmul_kernels(model: Any, cores: int, *, int8: bool = False, precompile: bool = True) -> bool:
    """Switch the model's supported modules to the CPU kernels on `cores` threads. Return whether any were switched.

    `int8` rounds the inputs of large matrices: to int8 for quantized weights, and to bfloat16 for bfloat16 weights
    if the CPU can multiply those. With it, a position's result does not depend on the other positions.
    """
    # Deduplicate, because some models reference a module twice.
    modules = {id(module): module for _, module in model.named_modules()}.values()
    supported = [module for module in modules if type(module) in _method_overrides() and supports_module(module)]
    # A module that runs GGUF blocks natively already has its matrix.
    matrices = [getattr(module, "ggml_matrix", None) or WeightMatrix(module) for module in supported]
    fuser = _MatmulFuser()
    pool.set_thread_count(cores)
    use_huge_pages(extent for matrix in matrices for extent in matrix.extents)
    n_modules_by_address = Counter(matrix.bases[0] for matrix in matrices)
    for module, matrix in zip(supported, matrices, strict=True):
        matrix.uses_blas = not int8  # The rounding of BLAS depends on the number of positions.
        weight_address = matrix.bases[0]
        if int8 and n_modules_by_address[weight_address] == 1:  # Shared weights cannot be rearranged in place.
            matrix.interleave(module)
        module.cpu_matmul = ModuleMatmul(matrix, fuser)
        _override_methods(module)
    if precompile and cores > 1:  # Compile in the background, ahead of the first request.
        threading.Thread(target=precompile_kernels, args=[matrices], daemon=True).start()
    return bool(supported)


def _override_methods(module: Any) -> None:
    """Make a module's methods call its `cpu_matmul`."""
    for name, override in _method_overrides()[type(module)].items():
        patches.override_method(module, name, override)
    if hasattr(module, "swapped_columns"):  # Its GGUF weight expects the input features in another order.
        patches.override_method(module, "__call__", _permute_input_features)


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
        """Multiply x [..., I] by the matrix and return [P, O]. Its successors are those that last shared its input."""
        if x is self._x and self._x_array is not None:  # This matrix succeeds the first one that had this input.
            if matrix in self._precomputed:
                return self._precomputed.pop(matrix)
            if matrix not in self._successors:  # Fuse it next time.
                self._successors.append(matrix)
            return matmul((matrix,), self._x_array)[0]

        self._x, self._x_array = x, np.asarray(x.astype(mx.float32)).reshape(-1, matrix.columns)
        # Stop precomputing results that the previous input left unused. `_successors_by_matrix` shares this list.
        self._successors[:] = [successor for successor in self._successors if successor not in self._precomputed]
        # Multiply the new input by this matrix and its successors at once, and keep their results.
        self._successors = self._successors_by_matrix.setdefault(matrix, [])
        fused = (matrix, *self._successors)
        self._precomputed = dict(zip(fused, matmul(fused, self._x_array), strict=True))
        return self._precomputed.pop(matrix)


class ModuleMatmul:
    """Matmul and embedding lookup on one module's weights, taking and returning MLX arrays."""

    def __init__(self, matrix: WeightMatrix, fuser: _MatmulFuser) -> None:
        self.matrix = matrix
        self._fuser = fuser

    def __call__(self, x: mx.array) -> mx.array:
        """Multiply x [..., I] by the weights and return [..., O]."""
        return mx.array(self._fuser.matmul(self.matrix, x).reshape(*x.shape[:-1], -1))

    def with_weight(self, weight: mx.array) -> "ModuleMatmul":
        """Return the same operations on another weight, such as a LoRA factor. It must suit `supports_module`."""
        module = nn.Module()
        module.weight = weight
        return ModuleMatmul(WeightMatrix(module), self._fuser)

    def gather_matmul(self, x: mx.array, indices: mx.array) -> mx.array:
        """Multiply each position of x [..., 1, I] by the expert that `indices` [...] selects. Return [..., 1, O]."""
        if indices.shape[:-1] != x.shape[:-3]:  # DeepSeek V4.1 has one row of indices for all positions.
            indices = mx.broadcast_to(indices, np.broadcast_shapes(indices.shape, x.shape[:-2]))
        # x is [..., 1, 1, I] if the K experts of a position share its input, and [..., K, 1, I] if each has its own.
        experts_per_row = indices.shape[-1] if x.shape[-3] == 1 else 1
        inputs = mx.broadcast_to(x.astype(mx.float32), (*indices.shape[:-1], *x.shape[-3:]))
        rows = np.asarray(inputs).reshape(-1, self.matrix.columns)
        experts_by_row = np.asarray(indices).reshape(-1, experts_per_row)
        out = gather_matmul(self.matrix, rows, experts_by_row)
        return mx.array(out.reshape(*indices.shape, 1, -1))

    def gather_rows(self, indices: mx.array) -> mx.array:
        """Look up the weight rows (embeddings) at `indices` [...] and return [..., I]."""
        return mx.array(self.matrix.dequantize_rows(np.asarray(indices).reshape(-1)).reshape(*indices.shape, -1))


def _linear_forward(self: Any, _inner: patches.Method, x: mx.array) -> mx.array:
    out: mx.array = self.cpu_matmul(x)
    return out + self.bias if "bias" in self else out


def _permute_input_features(self: Any, inner: patches.Method, x: mx.array) -> mx.array:
    """Reorder x's features to match a GGUF weight's columns, which cannot be moved between quantized blocks."""
    out: mx.array = inner(mx.unflatten(x, -1, (*self.swapped_columns[::-1], -1)).swapaxes(-3, -2).flatten(-3))
    return out


def _row_parallel_forward(self: Any, _inner: patches.Method, x: mx.array) -> mx.array:
    """Apply a linear layer whose input dimension is sharded, summing the partial results across ranks."""
    out = mx.distributed.all_sum(self.cpu_matmul(x), group=self.group)
    return out + self.bias if "bias" in self else out


def _experts_forward(
    self: Any, _inner: patches.Method, x: mx.array, indices: mx.array, sorted_indices: bool = False
) -> mx.array:
    out: mx.array = self.cpu_matmul.gather_matmul(x, indices)
    return out + mx.expand_dims(self.bias[indices], -2) if "bias" in self else out


def _heads_forward(self: Any, inner: patches.Method, x: mx.array, transpose: bool = True) -> mx.array:
    """Apply latent attention's matrix per head to x [B, H or 1, L, I], treating each head as an expert."""
    if not transpose:  # The kernels compute only `x @ W.T`.
        out: mx.array = inner(x, transpose)
        return out
    batch_size, _, length, _ = x.shape
    n_heads = self.cpu_matmul.matrix.experts
    heads = mx.broadcast_to(mx.arange(n_heads, dtype=mx.uint32), (batch_size, length, n_heads))
    inputs = mx.expand_dims(x.swapaxes(1, 2), -2)  # [B, L, H or 1, 1, I]
    out = self.cpu_matmul.gather_matmul(inputs, heads)  # [B, L, H, 1, O]
    return out.squeeze(-2).swapaxes(1, 2)


def _embedding_forward(self: Any, _inner: patches.Method, indices: mx.array) -> mx.array:
    out: mx.array = self.cpu_matmul.gather_rows(indices)
    return out


def _tied_head_forward(self: Any, _inner: patches.Method, x: mx.array) -> mx.array:
    out: mx.array = self.cpu_matmul(x)
    return out


@cache
def _method_overrides() -> dict[type, dict[str, patches.Override]]:
    """Return the replacement methods for each supported module class."""
    switch_layers = import_model_module("switch_layers")
    mla = import_model_module("mla")
    return {
        nn.Linear: {"__call__": _linear_forward},
        nn.QuantizedLinear: {"__call__": _linear_forward},
        nn.ShardedToAllLinear: {"__call__": _row_parallel_forward},
        nn.QuantizedShardedToAllLinear: {"__call__": _row_parallel_forward},
        switch_layers.SwitchLinear: {"__call__": _experts_forward},
        switch_layers.QuantizedSwitchLinear: {"__call__": _experts_forward},
        mla.MultiLinear: {"__call__": _heads_forward},
        mla.QuantizedMultiLinear: {"__call__": _heads_forward},
        nn.Embedding: {"__call__": _embedding_forward, "as_linear": _tied_head_forward},
        nn.QuantizedEmbedding: {"__call__": _embedding_forward, "as_linear": _tied_head_forward},
    }
