"""Save and load the layers of one rank.

A file is named `KEY.MASK`, where the hexadecimal mask has a bit for each layer cache of the full model that it holds.
If the layers are later divided differently among the ranks, a rank can use any files that together cover its layers.
A key names either a block (a range of tokens in the full-attention layers) or a state (all other layers, whole).
"""

import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import mlx.core as mx
import numpy as np
from mlx.utils import tree_map

from exo_cli.engine.inference.cache_files import CacheFiles
from exo_cli.engine.inference.mlx.caches.kv_cache import cache_state, compact_checkpoint, keeps_all_positions
from exo_cli.engine.inference.mlx.disk_cache.codec import HostArray, decode_tree, encode_tree, to_device, view_on_host
from exo_cli.engine.inference.mlx.disk_cache.keys import is_block, key_positions

Layers = Mapping[int, Any]
"""A rank's layer caches, by their index among the leaf caches of the full model."""
_MAX_WAIT_SECONDS = 2.0  # How long inference waits for a slow disk. What is skipped is saved with a later turn.


def save_layers(files: CacheFiles, layers: Layers, keys: Sequence[str], n_saved: int, history_tag: int) -> None:
    """Write the missing files of a prefix in the background. The first `n_saved` keys are known to be saved.

    A state file gets the layers as they are now, so the layers must be at the end of the prefix.
    The remaining files are skipped after writing `files.limit_bytes` bytes, or if the disk is slow or failing.
    """
    if not files.may_save(history_tag):
        return
    names = [f"{key}.{_layer_mask(layers):x}" for key in keys]
    deadline = time.monotonic() + _MAX_WAIT_SECONDS
    remaining_bytes = files.limit_bytes
    # `touch` picks an LRU timestamp for each name and sets it on existing files. New files get theirs through `write`.
    use_times_ns = files.touch(names)
    entries = list(zip(keys, names, use_times_ns, strict=True))
    for key, name, used_at_ns in entries[n_saved:]:
        if files.contains(name):
            continue
        if remaining_bytes <= 0 or not files.wait_for_room(deadline):
            return
        tree = _select_block(layers, key_positions(key)) if is_block(key) else _select_states(layers)
        byte_chunks = encode_tree(tree)
        remaining_bytes -= sum(chunk.nbytes for chunk in byte_chunks)
        files.write(name, byte_chunks, used_at_ns, history_tag)


def find_files(files: CacheFiles, layers: Layers) -> dict[str, list[str]]:
    """Map each key whose files cover all of `layers` to the names of those files."""
    own_mask = _layer_mask(layers)
    masks_by_key = defaultdict[str, list[int]](list)
    for name in files.list_names():
        key, _, suffix = name.partition(".")
        with suppress(ValueError, IndexError):
            key_positions(key)  # Raises for a file that is not ours.
            masks_by_key[key].append(int(suffix, 16))
    names_by_key = {}
    for key, masks in masks_by_key.items():
        cover = _choose_cover(masks, own_mask)
        if cover is not None:
            names_by_key[key] = [f"{key}.{mask:x}" for mask in cover]
    return names_by_key


def _choose_cover(masks: Sequence[int], own_mask: int) -> list[int] | None:
    """Return masks that together have every layer of `own_mask`, or None. Prefer those that differ least from it."""
    uncovered_mask = own_mask
    cover = []
    for mask in sorted(masks, key=lambda mask: (mask ^ own_mask).bit_count()):
        if mask & uncovered_mask:
            uncovered_mask &= ~mask
            cover.append(mask)
    return None if uncovered_mask else cover


def load_layers(files: CacheFiles, layers: Layers, keys: Sequence[str]) -> bool:
    """Fill the empty caches `layers` from the block and state files that `keys` name.

    Return False if a file is missing or damaged. The caches must then be discarded.
    """
    names_by_key = find_files(files, layers)
    n_tokens = key_positions(keys[-1]).stop  # The keys are in token order, so the last key ends the prefix.
    has_all_files = all(key in names_by_key for key in keys)
    host_kv_by_layer: dict[int, Any] = {}  # Blocks are assembled in host memory first.
    wanted = [(key, name) for key in keys for name in names_by_key.get(key, ())]
    files.touch([name for _, name in wanted])
    for key, name in wanted:
        # `read` deletes a damaged file. Read every file even after a failure, so that no damaged file is left.
        data = files.read(name)
        if data is None or not has_all_files:
            has_all_files = False
            continue
        for index, saved in decode_tree(data):
            if index not in layers:
                continue  # This layer now belongs to another rank.
            if is_block(key):
                host_kv_by_layer[index] = _insert_block(host_kv_by_layer.get(index), saved, key, n_tokens)
            else:
                layers[index].state = to_device(saved)
    # Move the assembled KV arrays to the device, freeing the host's copy layer by layer.
    while has_all_files and host_kv_by_layer:
        index, kv_arrays = host_kv_by_layer.popitem()
        layers[index].keys, layers[index].values = to_device(kv_arrays)
        layers[index].offset = n_tokens
    mx.eval(cache_state(list(layers.values())))
    return has_all_files


def export_layers(leaves: Sequence[Any], n_tokens: int) -> Iterator[bytes]:
    """Return an iterator, for any thread, that copies and encodes one leaf cache at a time, as a block or a state."""
    layers = dict(enumerate(leaves))
    states = [(index, leaf.state) for index, leaf in layers.items() if not keeps_all_positions(leaf)]
    views = view_on_host(_select_block(layers, slice(n_tokens)) + states)
    return (b"".join(encode_tree(view)) for view in views)


def import_layers(leaves: Sequence[Any], n_tokens: int, parts: list[memoryview]) -> None:
    """Fill empty leaf caches with the output of `export_layers`, freeing each part once it is on the device."""
    while parts:
        index, saved = to_device(decode_tree(parts.pop()))
        leaf = leaves[index]
        if keeps_all_positions(leaf):
            leaf.keys, leaf.values = saved
            leaf.offset = n_tokens
        else:
            leaf.state = saved
        mx.eval(saved)


def _insert_block(layer_kv: Any, block_kv: Any, key: str, n_tokens: int) -> Any:
    """Copy a block into `layer_kv` and return `layer_kv`. If that is None, first allocate arrays for `n_tokens`."""
    if layer_kv is None:
        layer_kv = tree_map(partial(_allocate_like, n_tokens), block_kv)
    tree_map(partial(_copy_block, key_positions(key)), layer_kv, block_kv)  # This writes to each array of `layer_kv`.
    return layer_kv


def _layer_mask(layers: Layers) -> int:
    return sum(1 << index for index in layers)


def _select_block(layers: Layers, positions: slice) -> list[tuple[int, Any]]:
    """Return (layer index, keys and values at `positions`) for each full-attention layer that has any."""
    return [
        (index, tree_map(lambda array: array[..., positions, :], (leaf.keys, leaf.values)))
        for index, leaf in layers.items()
        if keeps_all_positions(leaf) and not leaf.empty()
    ]


def _select_states(layers: Layers) -> list[tuple[int, Any]]:
    """Return (layer index, a compact copy of its state) for each sliding-window or recurrent layer."""
    stateful = {index: leaf for index, leaf in layers.items() if not keeps_all_positions(leaf)}
    return list(zip(stateful, cache_state(compact_checkpoint(list(stateful.values()))), strict=True))


def _allocate_like(length: int, block: HostArray) -> HostArray:
    *outer, _, width = block.bits.shape
    return HostArray(np.empty((*outer, length, width), block.bits.dtype), block.dtype)


def _copy_block(positions: slice, target: HostArray, block: HostArray) -> None:
    target.bits[..., positions, :] = block.bits
