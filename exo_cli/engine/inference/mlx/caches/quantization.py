"""The format of a quantized KV cache, in MLX operations. `exo_kernels.sdpa.kv_quantization` has kernels for the same.

Keys and values are rotated by a Hadamard matrix, which spreads outlying features over all the others (Ashkboos et al.,
"QuaRot", 2024). Each group of features is then stored as unsigned levels and a float16 scale, and stands for
`scale * (level - 2 ** (bits - 1))`. Attention rotates its queries in the same way, and its results back.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache

import mlx.core as mx
import numpy as np

from exo_cli.engine.core.models.layout import KV_GROUP_SIZE
from exo_cli.engine.inference.mlx.kernels import EXTREME_LEVELS, rotation_size


@dataclass(frozen=True, slots=True, eq=False)
class QuantizedArray:
    """Rotated keys or values that stand for an array [B, H, S, D] of `dtype`. Only attention accepts them.

    Attributes:
        words: The levels, packed into uint32 as MLX packs them, [B, H, S, D * bits / 32].
        scales: float16, [B, H, S, D / KV_GROUP_SIZE].
        buffer: If `words` is the start of a cache's buffer, that whole buffer, [B, H, capacity, D * bits / 32].
    """

    words: mx.array
    scales: mx.array
    dtype: mx.Dtype
    buffer: mx.array | None = None

    @property
    def shape(self) -> tuple[int, ...]:
        return *self.scales.shape[:-1], self.scales.shape[-1] * KV_GROUP_SIZE

    @property
    def bits(self) -> int:
        return 32 * self.words.shape[-1] // self.shape[-1]

    def astype(self, dtype: mx.Dtype) -> QuantizedArray:
        return replace(self, dtype=dtype)

    def pad_to_buffer(self) -> QuantizedArray:
        """Return the whole buffer without copying its words. The positions from S on stand for zeros.

        CUDA cannot multiply by `words`, which has gaps between the heads unless the buffer is full.
        """
        if self.buffer is None:
            return self
        return QuantizedArray(self.buffer, pad_axis(self.scales, self.buffer.shape[2], axis=2), self.dtype)

    def to_affine(self, dtype: mx.Dtype) -> tuple[mx.array, mx.array, mx.array]:
        """Return the words, scales and biases that MLX's quantized operations take."""
        scales = self.scales.astype(dtype)
        return self.words, scales, scales * -(1 << self.bits - 1)

    def dequantize(self, dtype: mx.Dtype) -> mx.array:
        """Return the features, still rotated."""
        return mx.dequantize(*self.to_affine(dtype), group_size=KV_GROUP_SIZE, bits=self.bits)


def pad_axis(x: mx.array, size: int, *, axis: int) -> mx.array:
    """Append zeros to an axis of `x` until it has this size."""
    widths = [(0, 0)] * x.ndim
    widths[axis] = (0, size - x.shape[axis])
    return mx.pad(x, widths)


def rotate(x: mx.array) -> mx.array:
    """Apply the Hadamard rotation, which is its own inverse, to the last axis. The result is float32."""
    size = rotation_size(x.shape[-1])
    return (x.astype(mx.float32).reshape(-1, size) @ _hadamard_matrix(size)).reshape(x.shape)


@cache
def _hadamard_matrix(size: int) -> mx.array:
    matrix = np.full((1, 1), 1 / math.sqrt(size), np.float32)
    while len(matrix) < size:
        matrix = np.block([[matrix, matrix], [matrix, -matrix]])
    return mx.array(matrix)


def quantize(x: mx.array, bits: int) -> tuple[mx.array, mx.array]:
    """Rotate and quantize keys or values [..., D]. Return the levels, packed into uint32 words, and float16 scales."""
    groups = rotate(x).reshape(-1, KV_GROUP_SIZE)
    zero_point = 1 << (bits - 1)
    scales = _choose_scales(groups, EXTREME_LEVELS[bits], zero_point)
    levels = (_round_to_levels(groups, scales, zero_point) + zero_point).astype(mx.uint8)
    packed = levels if bits == 8 else levels[:, ::2] + 16 * levels[:, 1::2]  # 4-bit levels share a byte, low one first.
    return packed.view(mx.uint32).reshape(*x.shape[:-1], -1), scales.reshape(*x.shape[:-1], -1)


def _choose_scales(groups: mx.array, extreme_levels: Sequence[float], zero_point: int) -> mx.array:
    """Return a float16 scale [N, 1] for each group [N, G]: the one of C candidates with the least squared error."""
    lowest = groups.min(axis=-1, keepdims=True)
    highest = groups.max(axis=-1, keepdims=True)
    extremes = mx.where(highest < -lowest, lowest, highest)  # The feature of largest magnitude, with its sign.
    # Each candidate [N, C] puts that feature at one of the extreme levels. One that overflows decodes to NaN.
    candidates = (extremes / mx.array(list(extreme_levels))).astype(mx.float16)
    steps = candidates[..., None]
    dequantized = steps * _round_to_levels(groups[:, None], steps, zero_point)  # [N, C, G]
    errors = mx.square(groups[:, None] - dequantized).sum(axis=-1)
    return mx.take_along_axis(candidates, errors.argmin(axis=-1, keepdims=True), axis=-1)


def _round_to_levels(features: mx.array, scales: mx.array, zero_point: int) -> mx.array:
    return mx.clip(mx.round(features / mx.where(scales == 0, 1, scales)), -zero_point, zero_point - 1)
