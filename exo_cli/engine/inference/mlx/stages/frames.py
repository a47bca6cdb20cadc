"""Pack the arrays that cross a stage boundary into one frame [B, L, W].

A frame has the shape of plain hidden states, so transports, graph capture and the selection of positions need to know
nothing about its contents.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import mlx.core as mx

_AXES_OF_HIDDEN_STATES = (0, 1, 2)


@dataclass(frozen=True, slots=True, eq=False)
class Activation:
    """An array with a fixed number of elements per token, identified by its place in the model.

    In a frame, the array is stored as *rows* [B, L, width], where `width` is the number of elements per token. For
    example, keys [B, n_heads, L, D] have `axes` (0, 2, 1, 3), `token_shape` (n_heads, D) and `width` n_heads * D.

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
        """Move the array's batch and position axes to the front, and flatten the other axes: [B, L, width]."""
        if self.axes == _AXES_OF_HIDDEN_STATES:  # The array is already [B, L, width].
            return array
        rows = array.transpose(self.axes)
        return rows.reshape(*rows.shape[:2], -1)

    def from_rows(self, rows: mx.array) -> mx.array:
        """Restore the array's original shape and order of axes from `rows` [B, L, width]."""
        if self.axes == _AXES_OF_HIDDEN_STATES:  # The original shape is also [B, L, width].
            return rows
        inverse_permutation = [self.axes.index(axis) for axis in range(len(self.axes))]
        return rows.reshape(*rows.shape[:2], *self.token_shape).transpose(inverse_permutation)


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
