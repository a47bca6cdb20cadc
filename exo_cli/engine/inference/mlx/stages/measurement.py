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
_Owner = int | None
"""The index of the layer that uses a cache, or None if no layer does."""


def measure_layers(model: Any, fields: Config) -> tuple[list[MeasuredLayer], int]:
    """Return the sizes of each layer, and the bytes of all other weights. `fields` is the language model's config."""
    cache_sizes, windows = _measure_caches(model)
    # The size of one head's key and value once latent attention has expanded them.
    expanded_size = (fields.get("qk_nope_head_dim") or 0) + (fields.get("v_head_dim") or 0)
    layers = [
        MeasuredLayer(
            weight_bytes=_count_bytes(layer.parameters()),
            window=windows[index].pop() if len(windows[index]) == 1 else None,  # Only if all of its caches agree.
            expanded_size=expanded_size if fields.get("kv_lora_rank") else 0,
            **cache_sizes[index],
        )
        for index, layer in enumerate(model.layers)
    ]
    outer_bytes = _count_bytes(model.parameters()) - sum(layer.weight_bytes for layer in layers)
    return layers, max(0, outer_bytes)


def _measure_caches(model: Any) -> tuple[defaultdict[_Owner, Counter[str]], defaultdict[_Owner, set[int | None]]]:
    """Return the cache sizes and the attention windows of each layer, both keyed by the layer's index.

    The sizes are element counts, named like the fields of `MeasuredLayer`. A window of None is unlimited.
    """
    layer_of_each_leaf = get_dataflow(model).cache_owners
    leaves, first_pass_sizes = _fill_caches(model)
    sizes = defaultdict[_Owner, Counter[str]](Counter)
    windows = defaultdict[_Owner, set[int | None]](set)
    for layer_index, leaf, first_pass_size in zip(layer_of_each_leaf, leaves, first_pass_sizes, strict=True):
        if is_recurrent(leaf):
            for state in _list_arrays(leaf.cache):
                # A convolution's state has the model's dtype, whereas a recurrent state has a dtype of its own.
                size_field = "conv_size" if state.dtype == PROBE_DTYPE else "state_size"
                sizes[layer_index][size_field] += state.size
        elif _is_custom(leaf):
            sizes[layer_index].update(_measure_custom_cache(leaf, first_pass_size))
            windows[layer_index].add(None)
        elif leaf.keys is not None:  # An ordinary KV cache, whose keys are [B, n_heads, n_positions, D].
            n_positions = leaf.keys.shape[2]
            sizes[layer_index]["kv_size"] += _count_elements([leaf.keys, leaf.values]) // n_positions
            windows[layer_index].add(getattr(leaf, "max_size", None))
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


def _measure_custom_cache(leaf: Any, first_pass_size: int) -> dict[str, int]:
    """Split a cache's size into elements per token and fixed elements, after two passes of `_GROWTH_TOKENS` tokens."""
    growth_per_pass = max(0, _count_elements(leaf.state) - first_pass_size)
    growth_per_token = -(-growth_per_pass // _GROWTH_TOKENS)  # Rounded up.
    fixed_size = max(0, first_pass_size - growth_per_pass)
    # Of the two fields for fixed state, `conv_size` is the one that counts elements of the model's dtype.
    return {"kv_size": growth_per_token, "conv_size": fixed_size}


def _list_arrays(tree: Any) -> list[mx.array]:
    leaves: Any = tree_flatten(tree)
    return [leaf for _, leaf in leaves if isinstance(leaf, mx.array)]


def _count_bytes(tree: Any) -> int:
    return sum(array.nbytes for array in _list_arrays(tree))


def _count_elements(tree: Any) -> int:
    """Count in units of the model's own type, so that an element that is always float32 counts twice."""
    return _count_bytes(tree) // PROBE_DTYPE.size
