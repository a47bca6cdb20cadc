"""One rank's part of the prefix cache: trimming entries, and moving its layers to and from disk."""

import ctypes
import sys
import traceback
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Literal

import mlx.core as mx
from mlx.utils import tree_map

from exo_cli.engine.core.fallbacks import FallbackKind
from exo_cli.engine.inference.fallbacks import report_fallback
from exo_cli.engine.inference.mlx.caches.kv_cache import (
    KVCacheStore,
    PromptCache,
    is_recurrent,
    iter_leaf_caches,
    keeps_all_positions,
)
from exo_cli.engine.inference.mlx.caches.quantized_cache import QuantizedCache
from exo_cli.engine.inference.mlx.disk_cache.layers import Layers, find_files, load_layers, save_layers

if TYPE_CHECKING:
    from exo_cli.engine.inference.cache_files import CacheFiles

RankMethod = Literal[
    "trim", "set_eviction_plan", "count_evictions", "follow_eviction_plan", "save", "find", "load", "holds"
]
"""The methods of `RankCache` that rank 0 calls on all ranks. Their arguments and results are JSON values."""
Trims = Sequence[Sequence[int]]
"""The fields of each `Trim`."""
_FLUSH_SECONDS = 2.0
_MAX_UNRELEASED_BYTES = 64 << 20
"""A full cache evicts once per request. Releasing memory each time would make the next request fault it in again."""


class RankCache:
    """Executes rank 0's decisions about cached prefixes. `files` is set if the disk tier is enabled.

    An idle group does not communicate, so rank 0 leaves an eviction plan with each rank. A rank that must give memory
    back follows the plan on its own, and all ranks catch up with the furthest before the next request.
    """

    def __init__(self, store: KVCacheStore, get_placeholders: Callable[[], frozenset[int]], rank: int = 0) -> None:
        """`get_placeholders` returns the indexes of the leaf caches that belong to other ranks."""
        self._store = store
        self._get_placeholders = get_placeholders
        self._rank = rank
        self.files: CacheFiles | None = None
        self._plan: deque[Trims] = deque()
        self._n_evictions = self._reserved_bytes = self._unreleased_bytes = 0

    def call(self, method: RankMethod, *args: Any) -> Any:
        return getattr(self, method)(*args)

    def clear(self) -> None:
        """Free all caches, including those of running requests."""
        self._plan = deque()
        self._n_evictions = 0
        self._store.clear()

    # Memory tier

    def trim(self, trims: Trims) -> None:
        self._unreleased_bytes += sum(self._trim_lazily(*trim) for trim in trims)
        self._compact(trims)
        if self._unreleased_bytes > _MAX_UNRELEASED_BYTES:
            self._release_memory()

    def set_eviction_plan(self, plan: Sequence[Trims], reserved_bytes: Sequence[int]) -> None:
        self._plan = deque(plan)
        self._n_evictions = 0
        self._reserved_bytes = reserved_bytes[self._rank]

    def shrink(self, spare_bytes: Sequence[int]) -> None:
        """Run the eviction plan until the caches fit in this rank's reservation plus its entry of `spare_bytes`."""
        if not self._plan:
            return
        excess_bytes = self._store.size_bytes - self._reserved_bytes - spare_bytes[self._rank]
        applied: list[Sequence[int]] = []
        while self._plan and excess_bytes > 0:
            trims = self._plan.popleft()
            applied += trims
            excess_bytes -= sum(self._trim_lazily(*trim) for trim in trims)
            self._n_evictions += 1
        if applied:
            self._compact(applied)
            self._release_memory()

    def count_evictions(self) -> int:
        return self._n_evictions

    def follow_eviction_plan(self, n_evictions: int) -> None:
        """Run the steps that this rank has not yet run among the plan's first `n_evictions`, and discard the plan."""
        trims: list[Sequence[int]] = []
        for _ in range(n_evictions - self._n_evictions):
            trims += self._plan.popleft()
        self.trim(trims)
        self._plan = deque()
        self._n_evictions = 0

    def _trim_lazily(self, cache_id: int, length: int, checkpoint_id: int) -> int:
        """Slice a cache to `length` positions, or drop it if that is 0. Return the bytes freed after `_compact`."""
        size_bytes = self._store.cache_bytes(cache_id)
        if not length:
            self._store.drop(cache_id)
            return size_bytes
        self._store.fork(cache_id, source=cache_id, length=length)  # Replace the cache with a prefix of itself.
        if checkpoint_id:
            self._store.restore_checkpoint(cache_id, checkpoint_id)
        return size_bytes - self._store.cache_bytes(cache_id)

    def _compact(self, trims: Trims) -> None:
        """Copy the trimmed caches into buffers of their own, so that the larger buffers that they slice are freed."""
        lengths = {cache_id: length for cache_id, length, _ in trims}
        for cache_id, length in lengths.items():
            if not length:  # The cache has been freed.
                continue
            for leaf in filter(keeps_all_positions, iter_leaf_caches(self._store.get(cache_id))):
                if not leaf.empty():
                    leaf.keys, leaf.values = tree_map(mx.contiguous, (leaf.keys, leaf.values))
                    mx.eval(leaf.keys, leaf.values)

    def _release_memory(self) -> None:
        self._unreleased_bytes = 0
        mx.clear_cache()
        # glibc keeps freed blocks of up to 32 MiB on its heap.
        if sys.platform == "linux" and (malloc_trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):
            malloc_trim(0)

    # Disk tier

    def save(self, cache_id: int, keys: Sequence[str], n_saved: int) -> None:
        """Start saving a detached cache; see `save_layers`."""
        assert self.files is not None, "the disk tier is enabled on all ranks or none"
        with _report_errors("saving"):
            save_layers(self.files, self._select_layers(self._store.get(cache_id)), keys, n_saved)

    def find(self, keys: Sequence[str] | None = None) -> list[str]:
        """Return those of `keys` (default: all) that this rank can load."""
        assert self.files is not None, "the disk tier is enabled on all ranks or none"
        found = find_files(self.files, self._select_layers(self._store.new_cache()))
        return list(found) if keys is None else [key for key in keys if key in found]

    def load(self, cache_id: int, keys: Sequence[str], length: int) -> None:
        """Load a prefix of `length` tokens from disk as the cache `cache_id`, or do nothing if its files are bad."""
        assert self.files is not None, "the disk tier is enabled on all ranks or none"
        cache = self._store.new_cache()
        with _report_errors("loading"):
            if load_layers(self.files, self._select_layers(cache), keys):
                leaves = list(iter_leaf_caches(cache))
                placeholders = (leaves[index] for index in self._get_placeholders())  # The files do not have these.
                advance_placeholders(placeholders, rows=1, positions=length)
                self._store.put(cache_id, cache)

    def holds(self, cache_id: int) -> bool:
        return cache_id in self._store

    def flush(self) -> None:
        if self.files is not None:
            self.files.flush(_FLUSH_SECONDS)

    def _select_layers(self, cache: PromptCache) -> Layers:
        placeholders = self._get_placeholders()
        return {index: leaf for index, leaf in enumerate(iter_leaf_caches(cache)) if index not in placeholders}


@contextmanager
def _report_errors(action: str) -> Iterator[None]:
    """Turn a failure of the disk tier, such as running out of memory, into a cache miss."""
    try:
        yield
    except Exception as error:
        traceback.print_exc()
        report_fallback(FallbackKind.SAVED_PREFIXES, f"{action} a prefix failed with {type(error).__name__}")


def can_advance(cache: Any) -> bool:
    """Return whether `advance_placeholders` knows a leaf cache. A model may define a class of its own."""
    return hasattr(cache, "keys") or hasattr(cache, "defer") or is_recurrent(cache)


def _is_plain_cache_with_room(cache: Any, positions: int) -> bool:
    is_allocated = type(cache).__name__ == "KVCache" and cache.offset > 0
    return bool(is_allocated and cache.offset + positions <= cache.keys.shape[2])


def advance_placeholders(caches: Iterable[Any], rows: int, positions: int) -> None:
    """Advance the placeholder caches of other ranks' layers by `positions`, as if those layers had run.

    A placeholder holds no real keys, but the model may derive masks and RoPE offsets from it. `rows` is the batch size.
    """
    for cache in filter(can_advance, caches):
        if hasattr(cache, "defer"):  # During graph capture. Each replay advances the real cache, less its padding.
            cache.defer(lambda real, n_fillers: advance_placeholders([real], rows, positions - n_fillers))
        elif is_recurrent(cache):
            # Rows can be extracted from a batch only if every state exists.
            cache.cache = [mx.zeros((rows, 1)) if state is None else state for state in cache.cache]
            cache.advance(positions)
        elif isinstance(cache, QuantizedCache):
            advance_placeholders(cache.parts, rows, positions)
        elif _is_plain_cache_with_room(cache, positions):
            cache.offset += positions  # Nothing is written, because the contents are never read.
        else:
            dummy_kv = mx.zeros((rows, 1, positions, 1), mx.uint8)
            if hasattr(cache, "maybe_trim_front"):  # A captured Llama 4 does not trim its chunked caches.
                cache.maybe_trim_front()
            cache.update_and_fetch(dummy_kv, dummy_kv)
