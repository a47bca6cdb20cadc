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
    """Attend to the last `mask_window` positions. Every caller passes the mask and the cache last."""
    *others, mask, layer_cache = (*args, *kwargs.values())
    # A batch has an offset per row, and graph capture hides the size.
    offset = getattr(layer_cache, "offset", 0)
    if isinstance(offset, int):
        length = offset
    elif hasattr(layer_cache, "size"):
        length = layer_cache.size()
    else:
        length = self.mask_window
    if length + x.shape[1] > self.mask_window:
        mask = import_module("mlx_lm.models.base").create_attention_mask(x, layer_cache, self.mask_window, True)
    return inner(x, *others, mask, layer_cache)
