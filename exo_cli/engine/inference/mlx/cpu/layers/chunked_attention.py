"""Llama 4's forward pass in a form that can be captured as a graph and replayed.

mlx-lm's implementation computes masks and scales from Python integers, which a capture would freeze as constants.
"""

from typing import Any

import mlx.core as mx

from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx.cpu.capture.stand_ins import CausalMask
from exo_cli.engine.inference.mlx.cpu.layers.attention_layers import attend
from exo_cli.engine.inference.mlx.kernels import capture

_GLOBAL_INTERVAL = 4
"""Every fourth layer attends to all positions, and the others to those in the query's own chunk."""


def install_chunked_attention(model: Any) -> None:
    """Override Llama 4's layer loop, and the attention of those layers that have no RoPE, during graph captures."""
    # `innermost=True` replaces just mlx-lm's own method, so that any other override of that method still runs first.
    for module in model.modules():
        if not type(module).__module__.endswith("mlx_lm.models.llama4"):
            continue
        if hasattr(module, "attention_chunk_size"):  # Only `LlamaModel`, which has the layer loop, has this.
            patches.override_method(module, "__call__", _forward_layers, innermost=True)
        elif getattr(module, "attn_temperature_tuning", False) and not module.use_rope:
            patches.override_method(module, "__call__", _attend_with_temperature, innermost=True)


def _forward_layers(self: Any, inner: patches.Method, inputs: mx.array, cache: Any = None) -> Any:
    """During a capture, run the layers with symbolic masks: chunked for most, and plain causal for the global ones."""
    if capture.record is None or cache is None:
        return inner(inputs, cache)
    hidden = self.embed_tokens(inputs)
    chunk_mask = CausalMask(self.attention_chunk_size, is_chunked=True)
    for number, (layer, layer_cache) in enumerate(zip(self.layers, cache, strict=True), 1):
        is_global = number % _GLOBAL_INTERVAL == 0
        hidden = layer(hidden, CausalMask(None) if is_global else chunk_mask, cache=layer_cache)
    return self.norm(hidden)


def _attend_with_temperature(self: Any, inner: patches.Method, x: mx.array, mask: Any = None, cache: Any = None) -> Any:
    """During a capture, attend without RoPE, scaling the queries by the log of their position (arXiv:2501.19399)."""
    if capture.record is None:
        return inner(x, mask, cache)
    batch_size, n_tokens = x.shape[:2]
    queries, keys, values = (
        projection(x).reshape(batch_size, n_tokens, -1, self.head_dim).swapaxes(1, 2)  # [batch, heads, tokens, dim]
        for projection in (self.q_proj, self.k_proj, self.v_proj)
    )
    # Positions count from 1. Those of the padding in front of a prompt are negative, so clamp them.
    positions = mx.maximum(cache.offset + mx.arange(1, n_tokens + 1), 0)
    scales = mx.log(mx.floor(positions / self.floor_scale) + 1.0) * self.attn_scale + 1.0
    out = attend(queries * scales[:, None], keys, values, cache, mask, scale=self.scale)
    return self.o_proj(out.swapaxes(1, 2).reshape(batch_size, n_tokens, -1))
