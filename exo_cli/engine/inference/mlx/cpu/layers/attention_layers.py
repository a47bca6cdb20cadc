"""Attention for the layers that MLX's own operation cannot express: latent attention and soft caps."""

from typing import Any

import mlx.core as mx

from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx.cpu.kv_buffers import reserve_positions
from exo_cli.engine.inference.mlx.kernels import CaptureError, attention, cached_attention, capture

_CAPPED_MEMBERS = {"q_proj", "k_proj", "v_proj", "o_proj", "rope"}


def attend(
    queries: mx.array,
    keys: mx.array,
    values: mx.array,
    layer_cache: Any,
    mask: Any,
    *,
    scale: float,
    softcap: float = 0.0,
    is_latent: bool = False,
) -> mx.array:
    """Append new keys and values to a layer's cache, if it has one, and return the attention output.

    With `is_latent` (DeepSeek's MLA), `keys` serve as both keys and values, and `values` are the RoPE keys.
    During a graph capture, the append and the attention are recorded as one operation.
    """
    is_capturing_graph = capture.record is not None
    if is_capturing_graph:
        is_mask_from_cache = hasattr(mask, "window")  # A traced cache describes its causal mask by a window size.
        if not is_mask_from_cache:
            raise CaptureError("attention with a mask that is not the cache's own")
        return cached_attention(
            queries,
            keys,
            values,
            layer_cache,
            reserve=reserve_positions,
            scale=scale,
            window=mask.window,
            softcap=softcap,
            is_latent=is_latent,
        )
    if layer_cache is not None:
        keys, values = layer_cache.update_and_fetch(keys, values)
    if is_latent:
        return attention(queries, keys, keys, scale=scale, mask=mask, softcap=softcap, rope_keys=values)
    return attention(queries, keys, values, scale=scale, mask=mask, softcap=softcap, rope_keys=None)


def install_capped_attention(model: Any) -> None:
    """Switch attention modules with logit soft-capping to the kernels. In MLX, they would store all scores."""
    for module in model.modules():
        if set(module) == _CAPPED_MEMBERS and getattr(module, "attn_logit_softcapping", None):
            # Innermost, so that any other override, such as one that adds a sliding window, still runs first.
            patches.override_method(module, "__call__", _forward_capped, innermost=True)


def _forward_capped(self: Any, _inner: patches.Method, x: mx.array, mask: Any = None, cache: Any = None) -> Any:
    """Replace a soft-capped attention module's `__call__`: project, apply RoPE, attend and project back."""
    batch_size, length = x.shape[:2]
    queries, keys, values = (
        projection(x).reshape(batch_size, length, -1, self.head_dim).swapaxes(1, 2)  # [B, heads, L, head_dim]
        for projection in (self.q_proj, self.k_proj, self.v_proj)
    )
    offset = 0 if cache is None else cache.offset
    queries = self.rope(queries, offset=offset)
    keys = self.rope(keys, offset=offset)
    out = attend(queries, keys, values, cache, mask, scale=self.scale, softcap=self.attn_logit_softcapping)
    return self.o_proj(out.swapaxes(1, 2).reshape(batch_size, length, -1))
