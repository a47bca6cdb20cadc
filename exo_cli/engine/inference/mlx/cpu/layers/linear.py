"""Run MLX linear, expert and embedding layers on the CPU matmul kernels.

Results are float32 and, unlike MLX operations, are computed eagerly.
Shapes: I = input features, O = output features.
"""

import threading
from collections import Counter, defaultdict
from functools import cache
from typing import Any

import mlx.core as mx
import mlx.nn
import numpy as np

from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx.cpu.codegen.jit import Array
from exo_cli.engine.inference.mlx.cpu.gemm import grouped_matmul
from exo_cli.engine.inference.mlx.cpu.gemm.huge_pages import use_huge_pages_in_background, wait_for_huge_pages
from exo_cli.engine.inference.mlx.cpu.gemm.matmul import WeightMatrix, matmul, precompile_kernels, supports_module
from exo_cli.engine.inference.mlx.cpu.runtime.thread_pool import pool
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
    fuser = _MatmulFuser()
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


class _MatmulFuser:
    """Fuses consecutive matmuls on the same input, such as the Q, K and V projections.

    The first matrix to get an input (Q) is the *leader*. The later matrices that get the same input (K and V) are its
    *followers*. The next time that the leader gets an input, its followers are computed in the same call, which gives
    the thread pool more work at once. Inputs are compared by identity, so a model must not modify an input in place
    (`x += y`) between matmuls. No mlx-lm model does.
    """

    def __init__(self) -> None:
        self._input: mx.array | None = None  # The most recent input.
        self._input_rows: Array | None = None  # The same input in NumPy, as float32 [positions, I].
        self._leader: WeightMatrix | None = None  # The first matrix that got this input.
        self._precomputed: dict[WeightMatrix, Array] = {}  # Followers' results for this input, until they are used.
        self._followers_by_leader: defaultdict[WeightMatrix | None, list[WeightMatrix]] = defaultdict(list)

    def matmul(self, matrix: WeightMatrix, x: mx.array) -> Array:
        """Multiply x [..., I] by the matrix and return [positions, O], with the leading axes of x flattened."""
        if x is self._input and self._input_rows is not None:
            return self._multiply_follower(matrix, self._input_rows)
        return self._multiply_leader(matrix, x)

    def _multiply_follower(self, follower: WeightMatrix, input_rows: Array) -> Array:
        """Return a follower's precomputed result. If there is none, compute it now, and fuse the follower next time."""
        if follower in self._precomputed:
            return self._precomputed.pop(follower)
        followers = self._followers_by_leader[self._leader]
        if follower not in followers:
            followers.append(follower)
        return matmul((follower,), input_rows)[0]

    def _multiply_leader(self, leader: WeightMatrix, x: mx.array) -> Array:
        """Multiply a new input by `leader` and its followers. Return the leader's result, and cache the others."""
        self._input, self._input_rows = x, np.asarray(x.astype(mx.float32)).reshape(-1, leader.columns)
        self._drop_unused_followers()  # This prunes the followers of the previous leader.
        self._leader = leader
        fused = (leader, *self._followers_by_leader[leader])
        self._precomputed = dict(zip(fused, matmul(fused, self._input_rows), strict=True))
        return self._precomputed.pop(leader)

    def _drop_unused_followers(self) -> None:
        """Stop fusing the latest leader with each follower whose precomputed result was never asked for."""
        followers = self._followers_by_leader[self._leader]
        self._followers_by_leader[self._leader] = [matrix for matrix in followers if matrix not in self._precomputed]


class ModuleMatmul:
    """Matmul and embedding lookup on one module's weights, taking and returning MLX arrays."""

    def __init__(self, matrix: WeightMatrix, fuser: _MatmulFuser) -> None:
        self.matrix = matrix
        self._fuser = fuser

    def __call__(self, x: mx.array) -> mx.array:
        """Multiply x [..., I] by the weights and return [..., O]."""
        return mx.array(self._fuser.matmul(self.matrix, x).reshape(*x.shape[:-1], -1))

    def with_weight(self, weight: mx.array) -> ModuleMatmul:
        """Return the same operations on another weight, such as a LoRA factor. It must suit `supports_module`."""
        module = nn.Module()
        module.weight = weight
        return ModuleMatmul(WeightMatrix(module), self._fuser)

    def gather_matmul(self, x: mx.array, indices: mx.array) -> mx.array:
        """Multiply each position of x by the K experts that `indices` [..., K] selects. Return [..., K, 1, O].

        x is [..., 1, 1, I] if the K experts of a position share one input, and [..., K, 1, I] if each has its own.
        """
        x, indices = _broadcast_leading_axes(x.astype(mx.float32), indices)
        experts_share_input = x.shape[-3] == 1
        experts_per_input = indices.shape[-1] if experts_share_input else 1
        input_rows = np.asarray(x).reshape(-1, self.matrix.columns)
        experts_by_input = np.asarray(indices).reshape(-1, experts_per_input)
        out = grouped_matmul.gather_matmul(self.matrix, input_rows, experts_by_input)
        return mx.array(out.reshape(*indices.shape, 1, -1))

    def gather_rows(self, indices: mx.array) -> mx.array:
        """Look up the weight rows (embeddings) at `indices` [...] and return [..., I]."""
        return mx.array(self.matrix.dequantize_rows(np.asarray(indices).reshape(-1)).reshape(*indices.shape, -1))


def _broadcast_leading_axes(x: mx.array, indices: mx.array) -> tuple[mx.array, mx.array]:
    """Broadcast x [..., 1 or K, 1, I] and expert `indices` [..., K] so that both have the same leading axes `...`."""
    if indices.shape[:-1] != x.shape[:-3]:  # For example, DeepSeek V4.1 has one row of indices for all positions.
        inputs_shape = x.shape[:-2]  # [..., 1 or K], which lines up with the axes of `indices`.
        indices = mx.broadcast_to(indices, np.broadcast_shapes(indices.shape, inputs_shape))
    leading_shape = indices.shape[:-1]
    return mx.broadcast_to(x, (*leading_shape, *x.shape[-3:])), indices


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
