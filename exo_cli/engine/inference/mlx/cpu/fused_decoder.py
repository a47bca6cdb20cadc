"""Run a rank's Llama-style decoder layers as one native program, on float16 KV caches.

The model's own loop still calls each layer. All but the last only record their arguments, and the last runs them all.
The caches remain ordinary mlx-lm caches, so batching, forking and trimming are unchanged.
"""

import weakref
from functools import cache, lru_cache
from typing import TYPE_CHECKING, Any

import mlx.core as mx
import numpy as np

from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx.cpu.decoder_kernels import AttentionShape
from exo_cli.engine.inference.mlx.cpu.decoder_program import DecoderProgram, Workspace
from exo_cli.engine.inference.mlx.cpu.jit import LANES, Array, buffer_address, host_features
from exo_cli.engine.inference.mlx_lm_imports import import_model_module

if TYPE_CHECKING:
    from exo_cli.engine.inference.mlx.cpu.all_reduce import SocketAllReduce

_LAYER_TYPES = {
    "mlx_lm.models.llama.TransformerBlock",
    "mlx_lm.models.qwen2.TransformerBlock",
    "mlx_lm.models.qwen3.TransformerBlock",
    "mlx_lm.models.qwen3_moe.Qwen3MoeDecoderLayer",
}
_ROPE_TYPES = {"RoPE", "Llama3RoPE", "YarnRoPE"}
_KV_DTYPES = {mx.float16: "float16", mx.float32: "float32"}
_MAX_PROGRAMS = 12


def fuse_layers(backbone: Any) -> bool:
    """Fuse the backbone's local layers, which must already use the CPU matmul kernels. Return whether that applied."""
    # Placeholders for other ranks' layers are not modules, which are dicts.
    layers: list[Any] = [layer for layer in backbone.get("layers", ()) if isinstance(layer, dict)]
    # Another architecture may reuse a layer class, yet change the hidden states between layers.
    if any(type(layer).__module__ != type(backbone).__module__ for layer in layers):
        return False
    shapes = {_attention_shape(layer) for layer in layers}
    if len(shapes) != 1 or (shape := shapes.pop()) is None or host_features().isdisjoint({"f16c", "neon"}):
        return False
    decoder = FusedDecoder(layers, shape)
    for layer in layers:
        layer.fused_decoder = decoder
        patches.replace_class(layer, _create_fused_subclass(layer.__class__))
    return True


def _attention_shape(layer: Any) -> AttentionShape | None:
    """Return the layer's attention shape, or None if it cannot be fused."""
    if f"{type(layer).__module__}.{type(layer).__name__}" not in _LAYER_TYPES or getattr(layer, "use_sliding", False):
        return None
    attention, rope = layer.self_attn, layer.self_attn.rope
    if hasattr(attention, "mask_window"):
        return None
    if not all(hasattr(attention[f"{name}_proj"], "cpu_matmul") for name in "qkvo"):
        return None
    head_dim = attention.q_proj.cpu_matmul.matrix.rows // attention.n_heads
    if type(rope).__name__ not in _ROPE_TYPES or rope.dims != head_dim or head_dim % (2 * LANES):
        return None
    norm_eps = attention.q_norm.eps if "q_norm" in attention else None
    return AttentionShape(
        attention.n_heads, attention.n_kv_heads, head_dim, attention.scale, norm_eps, rope.traditional
    )


@cache
def _create_fused_subclass(layer_type: Any) -> type:
    def forward(self: Any, x: mx.array, mask: Any = None, cache: Any = None) -> Any:
        return self.fused_decoder.call_layer(self, x, mask, cache)

    return type(layer_type.__name__, (layer_type,), {"__call__": forward, "unfused": layer_type.__call__})


class FusedDecoder:
    """Collects the calls to a run of layers and executes them together."""

    def __init__(self, layers: list[Any], shape: AttentionShape) -> None:
        self._layers, self._shape = layers, shape
        self._workspace = Workspace(layers, shape, 1)
        self._program = lru_cache(_MAX_PROGRAMS)(self._plan)
        self.all_reduce: SocketAllReduce | None = None
        self._caches: list[Any] = []
        self._buffers: weakref.WeakKeyDictionary[Any, _CacheBuffers] = weakref.WeakKeyDictionary()
        module = import_model_module("cache")
        self._cache_types = module.KVCache, module.BatchKVCache

    def call_layer(self, layer: Any, x: mx.array, mask: Any, layer_cache: Any) -> mx.array:
        """Record a layer's cache and return x unchanged, or for the last layer return the output of all of them."""
        if layer is self._layers[0]:
            self._caches = []
        self._caches.append(layer_cache)
        if layer is not self._layers[-1]:
            return x
        caches, self._caches = self._caches, []
        if (dtype := self._select_kv_dtype(caches)) is not None:
            return self._forward(x, caches, dtype)
        for each_layer, each_cache in zip(self._layers, caches, strict=True):
            x = each_layer.unfused(x, mask, each_cache)
        return x

    def _select_kv_dtype(self, caches: list[Any]) -> mx.Dtype | None:
        """Return the caches' element type, or None unless all are plain caches with the same length and layout."""
        if any(type(each) not in self._cache_types for each in caches):
            return None
        layouts = {
            (mx.float16,) if each.keys is None else (each.keys.dtype, each.keys.shape, each.size()) for each in caches
        }
        dtype = layouts.pop()[0]
        return dtype if not layouts and dtype in _KV_DTYPES else None

    def _plan(self, batch_size: int, length: int, kv_dtype: str) -> DecoderProgram:
        return DecoderProgram(
            self._layers, self._shape, self._workspace, (batch_size, length), kv_dtype, self.all_reduce
        )

    def _forward(self, x: mx.array, caches: list[Any], dtype: mx.Dtype) -> mx.array:
        batch_size, length, _ = x.shape
        positions, first = batch_size * length, caches[0]
        if positions > self._workspace.positions:
            self._program.cache_clear()
            self._workspace = Workspace(self._layers, self._shape, positions)
        hidden = self._workspace.hidden[:positions].reshape(x.shape)
        hidden[:] = np.asarray(x.astype(mx.float32))
        self._workspace.rotation[:positions] = self._rotation(batch_size, length, first.offset)
        start = first.size()
        if first not in self._buffers or not self._buffers[first].extend(caches, length):
            shape = batch_size, self._shape.n_kv_heads, length, self._shape.head_dim
            self._buffers[first] = _CacheBuffers(caches, shape, dtype)
        mx.eval([each.offset for each in caches])
        addresses = self._buffers[first].addresses
        left_padding = np.asarray(getattr(first, "left_padding", [0] * batch_size))
        self._program(batch_size, length, _KV_DTYPES[dtype]).run(addresses, first.keys.shape[2], start, left_padding)
        return mx.array(hidden)

    def _rotation(self, batch_size: int, length: int, offset: Any) -> Array:
        """Return (cosine, sine) pairs, [B * L, D], by rotating the pairs (1, 0) with the model's own RoPE."""
        unit = np.zeros((batch_size, 1, length, self._shape.head_dim), np.float32)
        unit[..., slice(0, None, 2) if self._shape.interleaved_rope else slice(self._shape.head_dim // 2)] = 1
        return np.asarray(self._layers[0].self_attn.rope(mx.array(unit), offset=offset)).reshape(
            batch_size * length, -1
        )


class _CacheBuffers:
    """The buffers of one request's or batch's caches. `addresses` holds those of the keys and values, [N, 2]."""

    def __init__(self, caches: list[Any], shape: tuple[int, ...], dtype: mx.Dtype) -> None:
        """Append zeros through MLX, which grows each buffer, or copies it if a fork shares it."""
        for each in caches:
            old_bytes = each.nbytes
            each.update_and_fetch(mx.zeros(shape, dtype), mx.zeros(shape, dtype))
            each.keys, each.values = mx.contiguous(each.keys), mx.contiguous(each.values)
            if each.nbytes != old_bytes:
                # Evaluating all layers together would hold most of their old and new buffers at once.
                mx.eval(each.keys, each.values)
        arrays = [array for each in caches for array in (each.keys, each.values)]
        mx.eval(arrays)
        self.addresses = np.reshape([buffer_address(np.asarray(array)) for array in arrays], (-1, 2))
        self._arrays, self._end = [weakref.ref(array) for array in arrays], caches[0].size()

    def extend(self, caches: list[Any], length: int) -> bool:
        """Advance the caches without MLX, if they have room and are unchanged since the last step.

        A fork made meanwhile may share the buffers, but it reads only earlier positions and copies before it writes.
        """
        arrays = (array for each in caches for array in (each.keys, each.values))
        if caches[0].size() != self._end or self._end + length > caches[0].keys.shape[2]:
            return False
        if any(reference() is not array for reference, array in zip(self._arrays, arrays, strict=True)):
            return False
        for each in caches:
            each.trim(-length)
        self._end += length
        return True
