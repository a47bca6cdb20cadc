"""Run MLX linear, expert and embedding layers on the CPU matmul kernels.

Results are float32 and, unlike MLX operations, are computed eagerly.
Shapes: I = input features, O = output features.
"""

import threading
from collections import Counter
from functools import cache
from typing import Any

import mlx.core as mx
import mlx.nn

from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx.cpu.huge_pages import use_huge_pages_in_background, wait_for_huge_pages
from exo_cli.engine.inference.mlx.kernels import (
    MatmulFuser,
    ModuleMatmul,
    WeightMatrix,
    pool,
    precompile_kernels,
    supports_module,
)
from exo_cli.engine.inference.mlx_lm_imports import import_model_module

nn: Any = mlx.nn  # mlx.nn has no type annotations.


def install_matmul_kernels(
    model: Any, cores: int, *, int8: bool = False, precompile: bool = True, awaits_huge_pages: bool = True
) -> bool:
    """Switch the model's supported modules to the CPU kernels on `cores` threads. Return whether any were switched.

    Matrices are interleaved in place if a faster kernel then applies. `int8` has two effects:

    - The kernels of large matrices round the activations: to int8 for quantized weights, and to bfloat16 for bfloat16
      weights if the CPU can multiply bfloat16.
    - BLAS is not used. Its rounding would make a position's result depend on the number of positions in the batch.

    Without `awaits_huge_pages`, the weights may still be moving to huge pages until `wait_for_huge_pages` returns.
    """
    # Deduplicate, because some models reference a module twice.
    modules = {id(module): module for _, module in model.named_modules()}.values()
    supported = [module for module in modules if type(module) in _method_overrides() and supports_module(module)]
    # A module that runs GGUF blocks natively already has its matrix.
    matrices = [getattr(module, "ggml_matrix", None) or WeightMatrix(module) for module in supported]
    fuser = MatmulFuser()
    pool.set_thread_count(cores)
    weight_addresses = [matrix.bases[0] for matrix in matrices]  # `bases` locates the weight, scales and biases.
    n_modules_by_address = Counter(weight_addresses)
    for module, matrix, weight_address in zip(supported, matrices, weight_addresses, strict=True):
        if n_modules_by_address[weight_address] == 1:  # Shared weights cannot be rearranged in place.
            matrix.interleave(module, may_round=int8)
        matrix.uses_blas = not int8 and not matrix.is_interleaved
        module.cpu_matmul = ModuleMatmul(matrix, fuser)
        _override_methods(module)
    use_huge_pages_in_background(extent for matrix in matrices for extent in matrix.extents)
    if awaits_huge_pages:
        wait_for_huge_pages()
    if precompile and cores > 1:  # Compile in the background, ahead of the first request.
        threading.Thread(target=precompile_kernels, args=[matrices], daemon=True).start()
    return bool(supported)


def _override_methods(module: Any) -> None:
    """Make a module's methods call its `cpu_matmul`."""
    for name, override in _method_overrides()[type(module)].items():
        patches.override_method(module, name, override)
    if hasattr(module, "swapped_columns"):  # Its GGUF weight expects the input features in another order.
        patches.override_method(module, "__call__", _permute_input_features)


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
    products: mx.array = self.cpu_matmul.gather_matmul(inputs, heads)  # [B, L, H, 1, O]
    return products.squeeze(-2).swapaxes(1, 2)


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
