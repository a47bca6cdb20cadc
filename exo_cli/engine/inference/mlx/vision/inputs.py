"""What images add to one forward pass, and how it is applied to an mlx-lm model.

Rank 0 recomputes the inputs for each pass, so KV caches need no extra state. Nothing here needs mlx-vlm.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import mlx.core as mx

SHARED_FIELDS = ("positions", "rope_axes", "is_bidirectional", "deepstack")
"""The fields that other ranks need, in wire order. Each is a 3-D float array, like hidden states."""


@dataclass(slots=True)
class ImageInputs:
    """The image-dependent inputs of a forward pass over tokens [B, L].

    Attributes:
        embeddings: [1, L, D], used instead of the token embeddings where `is_image` [1, L, 1] is set.
        positions: RoPE positions [1, L, 3] by axis, or without `rope_axes`, the first position of each row [B, 1, 1].
        rope_axes: The axis that each RoPE frequency uses, [1, 1, F].
        is_bidirectional: A dummy array if all L tokens attend to each other, and otherwise None.
        deepstack: [N, L, D], added to the outputs of the first N layers (Qwen3-VL).
    """

    embeddings: mx.array | None = None
    is_image: mx.array | None = None
    positions: mx.array | None = None
    rope_axes: mx.array | None = None
    is_bidirectional: mx.array | None = None
    deepstack: mx.array | None = None

    def merge_embeddings(self, text_embeddings: mx.array) -> mx.array:
        """Put the image embeddings in place of those of their placeholder tokens."""
        if self.embeddings is None or self.is_image is None:
            return text_embeddings
        return mx.where(self.is_image, self.embeddings.astype(text_embeddings.dtype), text_embeddings)

    @contextmanager
    def applied_to(self, layers: list[Any], local_layers: range) -> Iterator[None]:
        """Patch the RoPE positions, masks and DeepStack inputs of this rank's layers until the context exits."""
        # Ranks send these fields to each other as arrays. This flag is therefore a dummy array if true, or else None.
        is_bidirectional = self.is_bidirectional is not None
        with ExitStack() as undo:
            for index in local_layers:
                layer = layers[index]
                attention = getattr(layer, "self_attn", None)
                if self.positions is not None and attention is not None:
                    undo.callback(setattr, attention, "rope", attention.rope)
                    attention.rope = _MultimodalRope(attention.rope, self.positions, self.rope_axes)
                image_features = None
                if self.deepstack is not None and index < len(self.deepstack):
                    image_features = self.deepstack[index]
                if image_features is not None or is_bidirectional:
                    undo.callback(layers.__setitem__, index, layer)
                    layers[index] = _ImageLayer(layer, image_features, is_bidirectional=is_bidirectional)
            yield


class _MultimodalRope:
    """Calls a layer's RoPE with explicit positions instead of the cache offset (M-RoPE, from Qwen2-VL)."""

    def __init__(self, rope: Any, positions: mx.array, frequency_coordinates: mx.array | None) -> None:
        self._rope = rope
        self._positions = positions.astype(mx.int32)
        self._frequency_coordinates = frequency_coordinates

    def __call__(self, x: mx.array, **_options: Any) -> Any:
        """Rotate x [B, n_heads, L, D] by the stored positions.

        In a pass with images, B is 1 and a position has three coordinates: time (0), height (1) and width (2).
        `_frequency_coordinates` says which of the three each RoPE frequency uses.
        """
        if self._frequency_coordinates is None:  # The pass has only text, so each row needs only its first position.
            return self._rope(x, offset=self._positions.reshape(-1))
        rows = x.swapaxes(0, 2)  # [L, n_heads, 1, D]. RoPE takes one offset per row, so each token becomes a row.
        # Rotate all features once by each coordinate, and then pick the right version of each feature.
        coordinates = self._positions[0].T  # [3, L]
        by_time, by_height, by_width = (self._rope(rows, offset=mx.contiguous(offsets)) for offsets in coordinates)
        choices = mx.tile(self._frequency_coordinates.reshape(-1), 2)  # A frequency rotates one feature in each half.
        n_unrotated_features = x.shape[-1] - choices.size
        choices = mx.pad(choices, (0, n_unrotated_features))  # [D]
        return mx.where(choices == 1, by_height, mx.where(choices == 2, by_width, by_time)).swapaxes(0, 2)


class _ImageLayer:
    """Wraps a decoder layer to lift its causal mask or to add to its output."""

    def __init__(self, layer: Any, image_features: mx.array | None, *, is_bidirectional: bool) -> None:
        self._layer = layer
        self._image_features = image_features
        self._is_bidirectional = is_bidirectional

    def __call__(self, hidden: mx.array, mask: Any, *args: Any, **kwargs: Any) -> Any:
        """Run the layer, without causal masking if it is bidirectional. Add any image features to its output."""
        if self._is_bidirectional and isinstance(mask, mx.array):
            length, kv_len = mask.shape[-2:]
            key_positions = mx.arange(kv_len)
            query_positions = mx.arange(kv_len - length, kv_len)[:, None]
            mask = mask | (key_positions > query_positions)  # Let each token also attend to the later tokens.
        elif self._is_bidirectional:  # The mask is the string "causal", or already None.
            mask = None
        out = self._layer(hidden, mask, *args, **kwargs)
        return out if self._image_features is None else out + self._image_features.astype(out.dtype)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._layer, name)
