"""Measure the weights and caches of each layer of a full-size model, without evaluating either.

A *leaf* cache is one layer's cache, or a member of a compound cache. A *custom* cache has a class that the model
defines itself. The layout of a custom cache is unknown, so it is measured by how much it grows between two passes.
"""

from collections import Counter, defaultdict
from typing import Any

import mlx.core as mx
from mlx.utils import tree_flatten

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.core.models.split_report import MeasuredLayer
from exo_cli.engine.inference.mlx.caches.kv_cache import is_recurrent, iter_leaf_caches
from exo_cli.engine.inference.mlx.caches.rank_cache import can_advance
from exo_cli.engine.inference.mlx.stages.dataflow import PROBE_DTYPE, get_dataflow, probing

_GROWTH_TOKENS = 256
"""A custom cache is measured after one and two such chunks. The first fills its window."""
_SHORT_CHUNK_TOKENS = 2
_LayerIndex = int | None
"""The index of the layer that uses a cache, or None if no layer does."""


def measure_layers(model: Any, fields: Config) -> tuple[list[MeasuredLayer], int]:
    """Return the sizes of each layer, and the bytes of all other weights. `fields` is the language model's config."""
    cache_sizes, window_size_sets = _measure_caches(model)
    # Latent attention stores a compressed cache, which it expands to one key and one value per head.
    key_and_value_size = (fields.get("qk_nope_head_dim") or 0) + (fields.get("v_head_dim") or 0)
    has_latent_attention = bool(fields.get("kv_lora_rank"))
    layers = [
        MeasuredLayer(
            weight_bytes=_count_bytes(layer.parameters()),
            # A layer can have several caches. Report a sliding window only if they all have the same window size.
            window=window_size_sets[index].pop() if len(window_size_sets[index]) == 1 else None,
            expanded_size=key_and_value_size if has_latent_attention else 0,
            **cache_sizes[index],  # These are `kv_size`, `conv_size` and `state_size`, where they apply.
        )
        for index, layer in enumerate(model.layers)
    ]
    outer_bytes = _count_bytes(model.parameters()) - sum(layer.weight_bytes for layer in layers)
    return layers, max(0, outer_bytes)  # The difference can be negative if `model.layers` repeats a layer.


def _measure_caches(model: Any) -> tuple[dict[_LayerIndex, Counter[str]], dict[_LayerIndex, set[int | None]]]:
    """Return each layer's cache sizes and its set of attention window sizes, as defaultdicts keyed by layer index.

    `kv_size` counts elements per position. `conv_size` and `state_size` count all elements of a fixed-size state.
    A window size of None is unlimited.
    """
    layer_indexes = get_dataflow(model).cache_owners  # The layer that uses each cache.
    caches, sizes_after_first_pass = _fill_caches(model)  # This runs two forward passes in `PROBE_DTYPE`.
    sizes = defaultdict[_LayerIndex, Counter[str]](Counter)
    windows = defaultdict[_LayerIndex, set[int | None]](set)
    for layer_index, cache, size_after_first_pass in zip(layer_indexes, caches, sizes_after_first_pass, strict=True):
        if is_recurrent(cache):
            for state in _list_arrays(cache.cache):
                # A convolution's state has the dtype of the passes, whereas a recurrent state has a dtype of its own.
                size_field = "conv_size" if state.dtype == PROBE_DTYPE else "state_size"
                sizes[layer_index][size_field] += state.size
        elif _is_custom(cache):  # The model defines this cache class, so only the cache's growth can be measured.
            sizes[layer_index].update(_measure_custom_cache(cache, size_after_first_pass))
            windows[layer_index].add(None)
        elif cache.keys is not None:  # An ordinary KV cache, whose keys are [B, n_heads, n_positions, D].
            n_positions = cache.keys.shape[2]
            sizes[layer_index]["kv_size"] += _count_elements([cache.keys, cache.values]) // n_positions
            windows[layer_index].add(getattr(cache, "max_size", None))
    return sizes, windows


def _fill_caches(model: Any) -> tuple[list[Any], list[int]]:
    """Run two lazy passes. Return the leaf caches, and each one's size after the first pass (0 unless custom)."""
    with probing(model) as cache:
        leaves = list(iter_leaf_caches(cache))
        n_tokens = _GROWTH_TOKENS if any(map(_is_custom, leaves)) else _SHORT_CHUNK_TOKENS
        tokens = mx.zeros((1, n_tokens), mx.int32)
        model(tokens, cache=cache)
        first_pass_sizes = [_count_elements(leaf.state) if _is_custom(leaf) else 0 for leaf in leaves]
        model(tokens, cache=cache)
    return leaves, first_pass_sizes


def _is_custom(leaf: Any) -> bool:
    return not can_advance(leaf)  # `can_advance` recognizes the standard cache classes.


def _measure_custom_cache(cache: Any, size_after_first_pass: int) -> dict[str, int]:
    """Return a cache's elements per token as "kv_size", and its fixed number of elements as "conv_size".

    The cache holds two passes of `_GROWTH_TOKENS` tokens. `MeasuredLayer.conv_size` also covers such fixed state.
    """
    growth_per_pass = max(0, _count_elements(cache.state) - size_after_first_pass)
    growth_per_token = -(-growth_per_pass // _GROWTH_TOKENS)  # Rounded up.
    fixed_size = max(0, size_after_first_pass - growth_per_pass)
    return {"kv_size": growth_per_token, "conv_size": fixed_size}


def _list_arrays(tree: Any) -> list[mx.array]:
    leaves: Any = tree_flatten(tree)
    return [leaf for _, leaf in leaves if isinstance(leaf, mx.array)]


def _count_bytes(tree: Any) -> int:
    return sum(array.nbytes for array in _list_arrays(tree))


def _count_elements(tree: Any) -> int:
    """Count in units of the model's own type, so that an element that is always float32 counts twice."""
    return _count_bytes(tree) // PROBE_DTYPE.size
