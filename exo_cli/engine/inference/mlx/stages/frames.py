"""Pack the arrays that cross a stage boundary into one frame [B, L, W].

A frame has the shape of plain hidden states, so transports, graph capture and the selection of positions need to know
nothing about its contents.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import mlx.core as mx


@dataclass(frozen=True, slots=True, eq=False)
class Activation:
    """An array with a fixed number of elements per token, identified by its place in the model.

    Attributes:
        axes: The permutation that puts its batch and position axes first.
        token_shape: The sizes of the other axes.
        dtype: None if it has the type that the model computes in.
        producer: The layer that returns or stores it, or -1 for the code outside the layers.
    """

    axes: tuple[int, ...]
    token_shape: tuple[int, ...]
    dtype: mx.Dtype | None
    producer: int

    @property
    def width(self) -> int:
        return math.prod(self.token_shape)

    def to_rows(self, array: mx.array) -> mx.array:
        """Reshape the array to [B, L, width]."""
        if self.axes == (0, 1, 2):
            return array
        rows = array.transpose(self.axes)
        return rows.reshape(*rows.shape[:2], -1)

    def from_rows(self, rows: mx.array) -> mx.array:
        """Invert `to_rows`."""
        if self.axes == (0, 1, 2):
            return rows
        inverse = sorted(range(len(self.axes)), key=self.axes.__getitem__)
        return rows.reshape(*rows.shape[:2], *self.token_shape).transpose(inverse)


def pack_frame(activations: Sequence[Activation], arrays: Mapping[Activation, mx.array]) -> mx.array:
    """Concatenate arrays in the widest of their types. Integers, such as token IDs, are exact in float32."""
    parts = [each.to_rows(arrays[each]) for each in activations]
    parts = [part if mx.issubdtype(part.dtype, mx.floating) else part.astype(mx.float32) for part in parts]
    return parts[0] if len(parts) == 1 else mx.concatenate(parts, axis=-1)


def unpack_frame(
    activations: Sequence[Activation], frame: mx.array, compute_dtype: mx.Dtype | None = None
) -> dict[Activation, mx.array]:
    """Split a frame into its activations. Those without a fixed dtype are narrowed to `compute_dtype`, if given."""
    arrays = {}
    start = 0
    for activation in activations:
        end = start + activation.width
        rows = frame if len(activations) == 1 else frame[..., start:end]
        if activation.dtype is not None:
            rows = rows.astype(activation.dtype)
        elif compute_dtype is not None and rows.dtype.size > compute_dtype.size:
            limit = mx.finfo(compute_dtype).max  # A larger value would become infinite in the narrower type.
            rows = mx.clip(rows, -limit, limit).astype(compute_dtype)
        arrays[activation] = activation.from_rows(rows)
        start = end
    return arrays
