"""Apply the sliding windows that mlx-lm ignores, as masks over a full cache."""

from collections.abc import Sequence
from importlib import import_module
from typing import Any

import mlx.core as mx

from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx_lm_fixes.layers import override_forward


def mask_windows(model: Any, windows: Sequence[int | None]) -> None:
    """Restrict the attention of each layer that has a window."""
    for layer, window in zip(model.layers, windows, strict=False):
        if window:
            override_forward(layer.self_attn, _attend_in_window, mask_window=window)


def _attend_in_window(self: Any, inner: patches.Method, x: mx.array, *args: Any, **kwargs: Any) -> Any:
    """Run attention, with a sliding-window mask in place of the caller's once the sequence exceeds `mask_window`."""
    *others, mask, layer_cache = (*args, *kwargs.values())  # Every caller passes the mask and the cache last.
    offset = getattr(layer_cache, "offset", 0)
    if isinstance(offset, int):
        n_cached = offset
    elif hasattr(layer_cache, "size"):  # A batch, which has an offset per row.
        n_cached = layer_cache.size()
    else:  # Graph capture hides the size, so always mask.
        n_cached = self.mask_window
    if n_cached + x.shape[1] > self.mask_window:
        base = import_module("mlx_lm.models.base")
        mask = base.create_attention_mask(x, layer_cache, self.mask_window, True)  # True is `return_array`.
    return inner(x, *others, mask, layer_cache)
