"""The format of a quantized KV cache that the kernels read and write. Importing it does not need LLVM."""

from typing import Protocol

import mlx.core as mx

KV_GROUP_SIZE = 32
"""The features that share a scale."""
EXTREME_LEVELS = {4: (-7.0, -7.5, -8.0, -8.5), 8: (-125.0, -126.0, -127.0, -128.0)}
"""By bits: where a group's feature of largest magnitude may fall. The choice with the least squared error wins."""


class QuantizedArray(Protocol):
    """Rotated keys or values that stand for an array of `shape` [B, H, S, D]."""

    @property
    def shape(self) -> tuple[int, ...]: ...

    @property
    def bits(self) -> int: ...

    @property
    def words(self) -> mx.array:
        """The levels, packed into uint32, [B, H, S, D * bits / 32]."""

    @property
    def scales(self) -> mx.array:
        """float16, [B, H, S, D / KV_GROUP_SIZE]."""


def rotation_size(width: int) -> int:
    """Return how many adjacent features are rotated together: the largest power of two that divides their number."""
    return width & -width
