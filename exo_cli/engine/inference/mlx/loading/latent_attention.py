"""Multi-head latent attention (DeepSeek-V2, arXiv:2405.04434) without expanding the cache.

For more than one position, mlx-lm expands the whole latent cache into keys and values for every head. The absorbed form
instead maps the queries into the latent space and the results out of it, so its cost follows the new positions.

exo's CPU kernels implement only the absorbed form. The dense kernels read all keys. In a sparse attention layer, an
*indexer* selects the keys to attend to, and the sparse kernels read only those keys.
"""

import inspect
import math
from typing import Any

import mlx.core as mx

from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx import device

_MEMBERS = {"kv_a_proj_with_mqa", "kv_a_layernorm", "embed_q", "unembed_out", "o_proj"}
_OPTIONAL_MEMBERS = {"q_proj", "q_a_proj", "q_a_layernorm", "q_b_proj", "rope", "indexer"}


def absorb_latent_attention(model: Any, *, has_kernels: bool) -> None:
    """Patch the model's latent attention modules, so that each call can choose the absorbed form.

    With `has_kernels`, the modules use the CPU kernels. So does a module's indexer, if it has one.
    """
    for module in model.modules():
        if type(module).__name__ == "QuantizedMultiLinear" and device.on_gpu():  # mlx-lm and mlx-vlm each have one.
            patches.override_method(module, "__call__", _project_heads_unbatched)
        if not _is_standard_latent_attention(module):
            continue
        # Model families order the arguments after the input differently, so `_forward_best_form` needs their names.
        argument_names = list(inspect.signature(module.__call__).parameters)[1:]
        # Bypass `Module.__setattr__`, which would store a list in the parameter tree.
        vars(module).update(argument_names=argument_names, has_kernels=has_kernels)
        patches.override_method(module, "__call__", _forward_best_form)
        if has_kernels and "indexer" in module:
            from exo_cli.engine.inference.mlx.cpu.layers.sparse_attention import install_indexer

            install_indexer(module.indexer)


def _project_heads_unbatched(_self: Any, inner: patches.Method, x: mx.array, *args: Any, **kwargs: Any) -> Any:
    """Multiply `x` [..., H or 1, L, D] by one quantized matrix per head, with the batch folded into the positions.

    If those matrices have to be broadcast over a batch, CUDA silently uses the first for every head.
    """
    if math.prod(x.shape[:-3]) == 1:
        return inner(x, *args, **kwargs)
    by_head = mx.moveaxis(x, -3, 0)
    out = inner(by_head.reshape(len(by_head), -1, x.shape[-1]), *args, **kwargs)
    return mx.moveaxis(out.reshape(len(out), *by_head.shape[1:-1], -1), 0, -3)


def _is_standard_latent_attention(module: Any) -> bool:
    """Return whether a module has everything that `_forward_absorbed` uses, and no extras such as an output gate."""
    members = set(module)  # An MLX module is a dict of its submodules and parameters.
    has_required_members = members.issuperset(_MEMBERS)
    has_extra_members = not members.issubset(_MEMBERS | _OPTIONAL_MEMBERS)
    return has_required_members and not has_extra_members and hasattr(module, "q_head_dim")


def _forward_best_form(self: Any, inner: patches.Method, x: mx.array, *args: Any, **kwargs: Any) -> Any:
    """Run the absorbed form if the CPU kernels apply or it is cheaper, and otherwise mlx-lm's own `inner`."""
    arguments = dict(zip(self.argument_names, args, strict=False)) | kwargs
    layer_cache = arguments.get("cache")
    length = x.shape[1]
    if _uses_cpu_kernels(self, length, layer_cache) or _is_absorbed_cheaper(self, length, layer_cache):
        return _forward_absorbed(self, x, **arguments)
    return inner(x, **arguments)


def _uses_cpu_kernels(module: Any, length: int, layer_cache: Any) -> bool:
    """Return whether the CPU kernels, dense or sparse, suit a call with `length` new positions."""
    is_sparse_decode_step = length == 1 and hasattr(module, "indexer")
    if is_sparse_decode_step:  # The step needs only a few selected keys, but the dense kernels would read all keys.
        return _uses_sparse_kernels(module, layer_cache)
    return bool(module.has_kernels)


def _uses_sparse_kernels(module: Any, layer_cache: Any) -> bool:
    """Return whether a layer has a sparse attention indexer whose cache the CPU kernels can handle."""
    if not module.has_kernels or not hasattr(module, "indexer") or layer_cache is None:
        return False
    from exo_cli.engine.inference.mlx.cpu.layers.sparse_attention import has_sparse_kernels

    return has_sparse_kernels(layer_cache[1])  # The second cache is the indexer's.


def _is_absorbed_cheaper(module: Any, length: int, layer_cache: Any) -> bool:
    """Return whether the absorbed form takes fewer multiplications per head than expanding the cache."""
    kv_len = length + (0 if layer_cache is None else layer_cache.size())
    rank = module.kv_lora_rank
    expanded_dim = module.qk_nope_head_dim + module.v_head_dim
    # Each cost is a projection, of the new positions or of the whole cache, plus the attention itself.
    absorbed_cost = length * rank * expanded_dim + length * kv_len * 2 * rank
    expanded_cost = kv_len * rank * expanded_dim + length * kv_len * expanded_dim
    return length > 1 and absorbed_cost < expanded_cost  # For one position, mlx-lm's own code already absorbs.


def _forward_absorbed(module: Any, x: mx.array, mask: Any = None, cache: Any = None, attn_scale: Any = None) -> Any:
    """Attend in the latent space, with the sparse CPU kernels, the dense ones, or MLX's fused attention.

    In a layer with an indexer, `cache` is a pair: the KV cache and the indexer's cache. Only the CPU kernels can run
    without a `cache`. Some models multiply the queries by `attn_scale`, a factor that depends on the position.
    """
    batch_size, length, _ = x.shape
    compressed_queries = module.q_a_layernorm(module.q_a_proj(x)) if "q_a_proj" in module else None
    queries, rope_queries = _project_queries(module, x, compressed_queries, attn_scale)
    latents, rope_keys = mx.split(module.kv_a_proj_with_mqa(x)[:, None], [module.kv_lora_rank], axis=-1)

    # Run the indexer, if any. The sparse kernels take its selection as indexes, and the other two paths as a mask.
    has_indexer = getattr(module, "indexer", None) is not None
    kv_cache, index_cache = (cache[0], cache[1]) if has_indexer and cache is not None else (cache, None)
    uses_sparse_kernels = _uses_sparse_kernels(module, cache)
    uses_dense_kernels = module.has_kernels and not uses_sparse_kernels
    selected_keys: Any = None
    if uses_sparse_kernels:
        no_mask = None  # The indexer's CPU kernel is causal by itself.
        selected_keys = module.indexer(x, compressed_queries, no_mask, cache=index_cache)
    elif has_indexer:
        mask = _mask_unselected_keys(module.indexer, x, compressed_queries, mask, kv_cache, index_cache)

    # Apply RoPE, and map the queries into the latent space.
    if "rope" in module:
        offset = 0 if kv_cache is None else kv_cache.offset
        rope_queries = module.rope(rope_queries, offset)
        rope_keys = module.rope(rope_keys, offset)
    queries = module.embed_q(queries)  # [B, H, L, kv_lora_rank]
    latents = module.kv_a_layernorm(latents)  # [B, 1, L, kv_lora_rank]

    # Attend to the latents, which serve as both keys and values.
    if module.has_kernels:  # The CPU kernels take both parts of the queries as one array.
        queries = mx.concatenate([queries, rope_queries], axis=-1)
    if uses_sparse_kernels:
        from exo_cli.engine.inference.mlx.cpu.kv_buffers import reserve_positions
        from exo_cli.engine.inference.mlx.kernels import attend_to_selected

        out = attend_to_selected(
            queries, latents, rope_keys, selected_keys, caches=cache, reserve=reserve_positions, scale=module.scale
        )
    elif uses_dense_kernels:
        from exo_cli.engine.inference.mlx.cpu.layers.attention_layers import attend

        out = attend(queries, latents, rope_keys, kv_cache, mask, scale=module.scale, is_latent=True)
    else:
        mask = _to_array_mask(mask, length, kv_cache)
        latents, rope_keys = kv_cache.update_and_fetch(latents, rope_keys)
        out = _attend_fused(queries, rope_queries, latents, rope_keys, mask, scale=module.scale)
    return module.o_proj(module.unembed_out(out).swapaxes(1, 2).reshape(batch_size, length, -1))


def _project_queries(module: Any, x: mx.array, compressed_queries: Any, attn_scale: Any) -> list[mx.array]:
    """Return the queries [B, H, L, features] in two parts: the features that get no RoPE, and those that do."""
    batch_size, length, _ = x.shape
    queries = module.q_proj(x) if compressed_queries is None else module.q_b_proj(compressed_queries)
    queries = queries.reshape(batch_size, length, -1, module.q_head_dim).swapaxes(1, 2)
    if attn_scale is not None:
        queries = queries * attn_scale
    return list(mx.split(queries, [module.qk_nope_head_dim], axis=-1))


def _mask_unselected_keys(
    indexer: Any, x: mx.array, compressed_queries: Any, mask: Any, kv_cache: Any, index_cache: Any
) -> Any:
    """Run a sparse attention indexer, and return `mask` restricted to the keys that the indexer selects."""
    length = x.shape[1]
    # `mask` may be the string "causal", which `_to_array_mask` turns into a boolean array.
    selected = indexer(x, compressed_queries, _to_array_mask(mask, length, kv_cache), cache=index_cache)
    if selected is None:  # There are so few keys that the indexer keeps them all.
        return mask
    array_mask = _to_array_mask(mask, length, kv_cache)
    return _select_keys(selected, array_mask, kv_len=length + (kv_cache.size() if kv_cache else 0))


def _attend_fused(queries: Any, rope_queries: Any, latents: Any, rope_keys: Any, mask: Any, *, scale: float) -> Any:
    """Attend from `queries` [B, H, L, R] to `latents` [B, 1, S, R] with MLX's fused attention. Return [B, H, L, R]."""
    batch_size, _, length, _ = queries.shape
    # The scores of the RoPE features enter the fused attention as an additive mask.
    scores = (rope_queries * scale) @ rope_keys.swapaxes(-1, -2)
    scores = mx.where(mask, scores, mx.array(mx.finfo(scores.dtype).min, scores.dtype))
    # As positions of a single head, all queries share one pass over the cache.
    queries, scores = (array.reshape(batch_size, 1, -1, array.shape[-1]) for array in (queries, scores))
    out = mx.fast.scaled_dot_product_attention(queries, latents, latents, scale=scale, mask=scores)
    return out.reshape(batch_size, -1, length, out.shape[-1])


def _to_array_mask(mask: Any, length: int, layer_cache: Any) -> Any:
    return layer_cache.make_mask(length, return_array=True, window_size=None) if isinstance(mask, str) else mask


def _select_keys(selected: mx.array, mask: mx.array | None, kv_len: int) -> mx.array:
    """Restrict a mask to the keys [B, 1, L, K] that a sparse attention indexer selected."""
    is_selected = mx.put_along_axis(mx.zeros((*selected.shape[:-1], kv_len), mx.bool_), selected, mx.array(True), -1)
    return is_selected if mask is None else is_selected & mask
