"""Matmuls and lookups on the weights of an MLX module. Results are float32, and are computed eagerly.

Shapes: I = input features, O = output features.
"""

from collections import defaultdict
from typing import Any

import mlx.core as mx
import mlx.nn
import numpy as np

from exo_kernels.codegen.jit import Array
from exo_kernels.gemm import grouped_matmul
from exo_kernels.gemm.matmul import WeightMatrix, matmul

nn: Any = mlx.nn  # mlx.nn has no type annotations.


class MatmulFuser:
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

    def __init__(self, matrix: WeightMatrix, fuser: MatmulFuser) -> None:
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
