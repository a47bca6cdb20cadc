"""KV cache storage for one rank.

Decoding requests are rows of a batch, and the parameter `batch` is a batch's ID. Prefilling requests and cached
prefixes are detached caches, stored by cache ID. Every rank makes the same calls in the same order, so IDs match.

A leaf is a layer's cache, or a member of a compound one. Sliding windows and recurrent states cannot always be trimmed,
so `select_checkpointed` picks them out to be copied. A checkpoint is such a copy for the prefix cache. A snapshot is
such a copy for the rollback of tentative positions, which hold draft tokens that may yet be rejected.
"""

import copy
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import mlx.core as mx
from mlx.utils import tree_flatten, tree_map

from exo_cli.engine.inference.mlx.caches.quantized_cache import get_plain_cache
from exo_cli.engine.inference.mlx.caches.snapshots import SnapshotLog, are_windows
from exo_cli.engine.inference.mlx_lm_imports import import_model_module

PromptCache = list[Any]
"""One mlx-lm cache per stateful layer of the full model."""
NO_CACHE_ID = 0


def iter_leaf_caches(caches: Iterable[Any]) -> Iterator[Any]:
    """Yield each cache, replacing a compound cache with its members."""
    for layer_cache in caches:
        if hasattr(layer_cache, "caches"):
            yield from iter_leaf_caches(layer_cache.caches)
        else:
            yield layer_cache


def is_recurrent(layer_cache: Any) -> bool:
    """Return whether a cache holds the fixed-size state of an SSM or linear attention layer."""
    return isinstance(getattr(layer_cache, "cache", None), list)


def cache_state(cache: PromptCache) -> list[Any]:
    """Return a tree of all arrays in `cache`, for `mx.eval`.

    A model's output need not depend on all of them, e.g. on the offsets of a layer without RoPE. Left unevaluated, such
    an array gains a graph node and a buffer with each step, until Metal's limit on buffers is reached.
    """
    return [layer_cache.state for layer_cache in cache]


def trim_cache(cache: PromptCache, count: int) -> None:
    """Discard the last `count` positions of the full-attention layers."""
    for leaf in filter(keeps_all_positions, iter_leaf_caches(cache)):
        leaf.trim(count)


def keeps_all_positions(layer_cache: Any) -> bool:
    """Return whether a leaf cache is for full attention, and so can be trimmed to any prefix."""
    return type(get_plain_cache(layer_cache)) is import_model_module("cache").KVCache


def select_checkpointed(cache: PromptCache) -> PromptCache:
    """Return the caches that cannot always be rewound by trimming."""
    return [leaf for leaf in iter_leaf_caches(cache) if not keeps_all_positions(leaf)]


def compact_checkpoint(leaves: PromptCache) -> PromptCache:
    """Copy sliding windows and recurrent states, without the rest of the prefill chunk that they keep alive."""
    checkpoint = copy.deepcopy(leaves)
    _compact_recurrent_states(checkpoint)
    _compact_windows(checkpoint)
    mx.eval(cache_state(checkpoint))
    return checkpoint


def _compact_windows(cache: PromptCache) -> None:
    """Drop the positions that a prefill chunk leaves outside each sliding window."""
    for leaf in cache:
        if type(leaf) is import_model_module("cache").RotatingKVCache and not leaf.empty():
            keys, values, offset, n_sink_tokens, window, _ = leaf.state
            n_positions = keys.shape[2]
            if n_positions > window and not n_sink_tokens:  # Keeping only the end would drop the sink tokens.
                keys, values = (mx.contiguous(array[:, :, -window:]) for array in (keys, values))
                write_index = window
                leaf.state = keys, values, offset, n_sink_tokens, window, write_index


@dataclass(slots=True)
class _BatchCache:
    """A batched KV cache. `rows` has the index in `cache` of each row that is still in the batch.

    Removed rows stay in `cache` until it is next used. Filtering copies the whole batch, so rows that finish in the
    same step share one copy.
    """

    cache: PromptCache = field(default_factory=list)
    rows: list[int] = field(default_factory=list)
    has_removed_rows: bool = False
    log: SnapshotLog = field(default_factory=SnapshotLog)

    @classmethod
    def create(cls, cache: PromptCache, n_rows: int) -> _BatchCache:
        return cls(cache, list(range(n_rows)))


class KVCacheStore:
    """The batched and detached KV caches of one rank."""

    def __init__(self, new_cache: Callable[[], PromptCache], *, allows_padded_prefill: bool = True) -> None:
        """Use `new_cache` to create an empty cache for a single request."""
        self.new_cache = new_cache
        self._allows_padded_prefill = allows_padded_prefill
        self._detached: dict[int, PromptCache] = {}
        self._queued_rows: dict[int, list[tuple[PromptCache, int]]] = {}
        self._batches: defaultdict[int, _BatchCache] = defaultdict(_BatchCache)

    def fork(self, cache_id: int, source: int, length: int) -> None:
        """Queue one row for the cache `cache_id`. The next `get` builds that cache from all of its queued rows.

        The row starts with the first `length` positions of the cache `source`. To queue an empty row instead, pass
        `NO_CACHE_ID` as `source` and the row's left padding as `length`.
        """
        if source == NO_CACHE_ID:
            row = self.new_cache()
            left_padding = length
        else:
            row = copy.deepcopy(self.get(source))  # This is cheap: copied MLX arrays share their buffers.
            for leaf in iter_leaf_caches(row):
                _trim_to_prefix(leaf, length)
            _compact_recurrent_states(row)
            left_padding = 0
        self._queued_rows.setdefault(cache_id, []).append((row, left_padding))

    def save_checkpoint(self, checkpoint_id: int, source: int) -> None:
        """Copy the sliding windows and recurrent states of a detached cache. `drop` frees the copy."""
        self._detached[checkpoint_id] = compact_checkpoint(select_checkpointed(self.get(source)))

    def restore_checkpoint(self, cache_id: int, checkpoint_id: int) -> None:
        """Overwrite a cache's sliding windows and recurrent states with those of a checkpoint.

        `fork` must already have trimmed the cache's other layers to the position at which the checkpoint was saved.
        """
        for leaf, saved in zip(select_checkpointed(self.get(cache_id)), self.get(checkpoint_id), strict=True):
            state_has_setter = type(leaf).state.fset is not None  # DeepSeek V4.1's `state` property is read-only.
            state_lacks_offsets = hasattr(type(leaf), "meta_state")  # mlx-vlm's caches keep offsets in `meta_state`.
            if state_has_setter and not state_lacks_offsets:
                leaf.state = copy.deepcopy(saved.state)
            else:
                vars(leaf).update(copy.deepcopy(vars(saved)))

    def needs_checkpoints(self) -> bool:
        """Whether any layer, on any rank, has a cache that may become untrimmable."""
        return bool(select_checkpointed(self.new_cache()))

    @cached_property
    def recomputes_on_rollback(self) -> bool:
        """Whether `trim` returns to the start of a forward pass, because a layer on some rank is recurrent."""
        return not are_windows(select_checkpointed(self.new_cache()))

    def __contains__(self, cache_id: int) -> bool:
        return cache_id in self._detached

    def put(self, cache_id: int, cache: PromptCache) -> None:
        self._detached[cache_id] = cache

    def get(self, cache_id: int) -> PromptCache:
        """Return a detached cache. If `fork` has queued rows for this ID, first replace the cache with those rows."""
        if cache_id in self._queued_rows:
            row_and_padding_pairs = self._queued_rows.pop(cache_id)
            rows, left_padding = zip(*row_and_padding_pairs, strict=True)
            self._detached[cache_id] = _merge_caches(rows, left_padding)
        return self._detached[cache_id]

    def batch_cache(self, batch: int) -> PromptCache:
        """Return a batch's cache, first filtering out any rows that have been removed."""
        source = self._batches[batch]
        if source.has_removed_rows:
            for layer_cache in source.cache:
                layer_cache.filter(source.rows)
            self._batches[batch] = _BatchCache.create(source.cache, len(source.rows))
        return source.cache

    def batch_size(self, batch: int) -> int:
        return len(self._batches[batch].rows)

    def add_to_batch(self, cache_id: int, count: int, batch: int) -> None:
        """Move the `count` rows of a detached cache to the end of a batch."""
        incoming = self.get(cache_id)
        n_rows = self.batch_size(batch)
        del self._detached[cache_id]
        if n_rows == 0:
            cache = incoming  # An unbatched cache decodes faster than a batch of one.
        else:
            cache = _to_batch_cache(self.batch_cache(batch), n_rows)
            for layer_cache, new in zip(cache, _to_batch_cache(incoming, count), strict=True):
                layer_cache.extend(new)
        self._batches[batch] = _BatchCache.create(cache, n_rows + count)

    def remove_from_batch(self, row: int, cache_id: int, batch: int) -> None:
        """Remove a row from a batch and store it as the cache `cache_id`, or discard it if that is `NO_CACHE_ID`.

        `row` counts only the requests still in the batch. The batch's arrays may also hold rows removed earlier.
        """
        cache = self._batches[batch].cache
        array_indexes = self._batches[batch].rows  # For each request, the index of its row in the arrays.
        removed_index = array_indexes[row]
        kept_indexes = [index for index in array_indexes if index != removed_index]

        # A batch of one request is always stored as an unbatched cache, which decodes faster.
        was_unbatched = not kept_indexes
        if cache_id != NO_CACHE_ID:
            self._detached[cache_id] = cache if was_unbatched else _extract_row(cache, removed_index)
        if was_unbatched:
            del self._batches[batch]
        elif len(kept_indexes) == 1:
            self._batches[batch] = _BatchCache.create(_extract_row(cache, kept_indexes[0]), n_rows=1)
        else:  # The removed row stays in the arrays until the batch is next used.
            self._batches[batch] = _BatchCache(cache, kept_indexes, has_removed_rows=True)

    def prepare_decode(self, batch: int, length: int, n_tentative: int) -> None:
        """Take the snapshots that a rollback needs, before a forward pass of `length` positions.

        After the pass, `trim` may discard the last `n_tentative` positions. This needs a batch of one request.
        """
        batch_cache = self._batches[batch]
        # If no position is tentative, the snapshot log must still free the snapshots of earlier passes.
        if n_tentative or batch_cache.log.snapshots:
            batch_cache.log.record(select_checkpointed(batch_cache.cache), length, n_tentative)

    def trim(self, count: int, batch: int) -> int:
        """Discard the last `count` tentative positions or more, and return the number, which all ranks agree on.

        The number can exceed `count` because a recurrent state can return only to a snapshot.
        """
        batch_cache = self._batches[batch]
        windows_and_states = select_checkpointed(batch_cache.cache)
        n_discarded = batch_cache.log.rewind(windows_and_states, count)
        trim_cache(batch_cache.cache, n_discarded)  # Trim the full-attention layers to match.
        return n_discarded

    def count_snapshots(self) -> int:
        return sum(len(batch.log.snapshots) for batch in self._batches.values())

    def drop(self, cache_id: int) -> None:
        self._detached.pop(cache_id, None)
        self._queued_rows.pop(cache_id, None)

    def clear(self) -> None:
        self._detached = {}
        self._queued_rows = {}
        self._batches.clear()

    def supports_batching(self) -> bool:
        return all(hasattr(layer_cache, "merge") for layer_cache in iter_leaf_caches(self.new_cache()))

    def supports_batched_prefill(self) -> bool:
        """Whether prompts can be prefilled together. Sliding-window caches miscount left-padded rows."""
        return self._allows_padded_prefill and all(map(keeps_all_positions, self.new_cache()))

    def is_trimmable(self, cache_id: int) -> bool:
        """Whether the cache can be trimmed to a prefix. A sliding window that has advanced cannot."""
        return all(map(_can_trim, iter_leaf_caches(self.get(cache_id))))

    @property
    def size_bytes(self) -> int:
        """Total size of all caches, counting shared buffers once per cache."""
        batches = (batch.cache for batch in self._batches.values())
        snapshots = (saved for batch in self._batches.values() for saved in batch.log.snapshots.values())
        return sum(map(_count_bytes, (*batches, *snapshots, *self._detached.values())))

    def cache_bytes(self, cache_id: int) -> int:
        return _count_bytes(self.get(cache_id))


def _can_trim(leaf: Any) -> bool:
    """Return whether a leaf cache holds the keys of all positions so far, and so can be trimmed to any prefix."""
    # Recurrent states and DeepSeek V4's pooling cache have no `keys`. The pooling cache's own `is_trimmable` is of no
    # use, because that cache stays empty on the ranks that do not run its layer.
    if not hasattr(leaf, "keys"):
        return False
    # Llama 4's chunked cache claims to be trimmable even after it has dropped its first positions.
    n_dropped_positions = getattr(leaf, "start_position", 0)
    return bool(leaf.is_trimmable()) and not n_dropped_positions


def _trim_to_prefix(leaf: Any, length: int) -> None:
    """Keep only the first `length` positions of a leaf cache, if it can be trimmed."""
    if _can_trim(leaf):
        leaf.trim(leaf.offset - length)
    if keeps_all_positions(leaf) and not leaf.empty():
        # Trimming only moves the offset. Slice the shared buffers too, or the first write would copy them in full.
        leaf.keys, leaf.values = tree_map(lambda array: array[..., :length, :], (leaf.keys, leaf.values))


def _count_bytes(cache: PromptCache) -> int:
    size_bytes = 0
    for leaf in iter_leaf_caches(cache):
        if getattr(leaf, "keys", ()) is None:
            continue
        if hasattr(leaf, "nbytes"):
            size_bytes += leaf.nbytes
        else:  # A model's own cache class may lack it.
            state: Any = tree_flatten(leaf.state)
            size_bytes += sum(getattr(value, "nbytes", 0) for _, value in state)
    return size_bytes


def _compact_recurrent_states(cache: PromptCache) -> None:
    """Copy states that are slices, which would keep the buffer of a whole batch or prefill chunk alive."""
    recurrent = list(filter(is_recurrent, iter_leaf_caches(cache)))
    for layer_cache in recurrent:
        layer_cache.cache = [None if state is None else mx.contiguous(state) for state in layer_cache.cache]
    mx.eval(cache_state(recurrent))


def _extract_row(cache: PromptCache, row: int) -> PromptCache:
    """Extract a row and evaluate it, because a lazy slice would keep the whole batch's buffers alive."""
    extracted = [layer_cache.extract(row) for layer_cache in cache]
    _compact_recurrent_states(extracted)
    mx.eval(cache_state(extracted))
    return extracted


def _to_batch_cache(cache: PromptCache, count: int) -> PromptCache:
    """Wrap a single request's cache as a batch of one; return batched caches unchanged."""
    return [layer_cache.merge([layer_cache]) for layer_cache in cache] if count == 1 else cache


def _merge_caches(caches: Sequence[PromptCache], left_padding: tuple[int, ...]) -> PromptCache:
    """Merge caches into a batch, with extra `left_padding` for each row."""
    if len(caches) == 1:
        return caches[0]
    rows_by_layer = zip(*caches, strict=True)
    merged = [rows[0].merge(rows) for rows in rows_by_layer]
    for layer_cache, first_row in zip(merged, caches[0], strict=True):
        # This flag is exo's, for float16 storage on the CPU, so mlx-lm's `merge` does not copy it.
        layer_cache.is_float16 = getattr(first_row, "is_float16", False)
        layer_cache.left_padding += mx.array(left_padding)
        layer_cache.offset -= mx.array(left_padding)
    return merged
