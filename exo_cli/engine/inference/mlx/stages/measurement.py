"""Measure the weights and caches of each layer of a full-size model, without evaluating either."""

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
"""A cache of an unknown class is measured after one and two such chunks. The first fills its window."""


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


def _measure_caches(
    model: Any,
) -> tuple[defaultdict[int | None, Counter[str]], defaultdict[int | None, set[int | None]]]:
    """Return by layer index the size fields of its `MeasuredLayer`, and its KV caches' windows (None if unlimited)."""
    owners = get_dataflow(model).cache_owners
    # Fill the caches with two lazy passes. One of an unknown class (not `can_advance`) is measured by its growth.
    with probing(model) as cache:
        leaves = list(iter_leaf_caches(cache))
        n_tokens = 2 if all(map(can_advance, leaves)) else _GROWTH_TOKENS
        tokens = mx.zeros((1, n_tokens), mx.int32)
        model(tokens, cache=cache)
        first_sizes = [0 if can_advance(leaf) else _count_elements(leaf.state) for leaf in leaves]
        model(tokens, cache=cache)

    sizes = defaultdict[int | None, Counter[str]](Counter)
    windows = defaultdict[int | None, set[int | None]](set)
    for owner, leaf, first_size in zip(owners, leaves, first_sizes, strict=True):
        if is_recurrent(leaf):
            for state in _list_arrays(leaf.cache):
                # A convolution's state has the model's dtype, and a recurrent state has its own.
                size_field = "conv_size" if state.dtype == PROBE_DTYPE else "state_size"
                sizes[owner][size_field] += state.size
        elif not can_advance(leaf):  # An unknown class: what grows counts as KV cache, and the rest as fixed state.
            growth = max(0, _count_elements(leaf.state) - first_size)
            growth_per_token = -(-growth // _GROWTH_TOKENS)  # Rounded up.
            sizes[owner].update(kv_size=growth_per_token, conv_size=max(0, first_size - growth))
            windows[owner].add(None)
        elif leaf.keys is not None:
            n_positions = leaf.keys.shape[2]
            sizes[owner]["kv_size"] += _count_elements([leaf.keys, leaf.values]) // n_positions
            windows[owner].add(getattr(leaf, "max_size", None))
    return sizes, windows


def _list_arrays(tree: Any) -> list[mx.array]:
    leaves: Any = tree_flatten(tree)
    return [leaf for _, leaf in leaves if isinstance(leaf, mx.array)]


def _count_bytes(tree: Any) -> int:
    return sum(array.nbytes for array in _list_arrays(tree))


def _count_elements(tree: Any) -> int:
    """Count in units of the model's own type, so that an element that is always float32 counts twice."""
    return _count_bytes(tree) // PROBE_DTYPE.size
