"""Runs the indexer of DeepSeek Sparse Attention (DeepSeek V3.2, GLM-5) on the CPU kernels.

Shapes: B = batch size, L = new positions, H = heads, D = features, K = selected positions.
"""

from typing import Any

import mlx.core as mx

from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx.cpu.kv_buffers import reserve_positions
from exo_cli.engine.inference.mlx.kernels import capture, converts_float16, select_keys


def has_sparse_kernels(leaf: Any) -> bool:
    """Return whether an indexer's KV cache `leaf` and this CPU both support float16, as the sparse kernels require."""
    is_capturing_graph = capture.record is not None
    if is_capturing_graph:  # Graph capture has the same two requirements, so they are already met.
        return True
    keys = getattr(leaf, "keys", None)
    will_store_float16 = getattr(leaf, "is_float16", False)  # An empty cache has no keys yet, and only this flag.
    is_float16_cache = will_store_float16 if keys is None else keys.dtype == mx.float16
    return is_float16_cache and converts_float16()


def install_indexer(indexer: Any) -> None:
    """Make an indexer return its selection [B, L, K] for `attend_to_selected`, whenever `has_sparse_kernels`."""
    patches.override_method(indexer, "__call__", _select_keys, innermost=True)


def _select_keys(
    indexer: Any, original: patches.Method, x: mx.array, compressed_queries: mx.array, mask: Any, cache: Any = None
) -> Any:
    """Append the new keys to the indexer's cache, and return the K best positions for each query, [B, L, K].

    This function is patched in for the indexer's `__call__`, and falls back to that `original` method. Only the
    fallback reads `mask`, because the kernels apply the causal mask and the cache's left padding by themselves.
    """
    if not has_sparse_kernels(cache):
        return original(x, compressed_queries, mask, cache)
    batch_size, length, _ = x.shape
    queries = indexer.wq_b(compressed_queries).reshape(batch_size, length, indexer.n_heads, indexer.head_dim)
    queries = queries.swapaxes(1, 2)  # [B, H, L, D]
    keys = indexer.k_norm(indexer.wk(x))[:, None]  # [B, 1, L, D]
    queries = indexer.rope(queries, offset=cache.offset)
    keys = indexer.rope(keys, offset=cache.offset)
    return select_keys(
        queries, keys, indexer.weights_proj(x), cache, reserve=reserve_positions, top_k=indexer.index_topk
    )
