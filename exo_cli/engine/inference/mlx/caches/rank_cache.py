"""One rank's part of the prefix cache: trimming entries, and moving its layers to and from disk.

A leaf cache is one layer's cache, or a member of a compound one. Each rank has the leaf caches of the whole model. The
leaves of layers that run on other ranks are *placeholders*: they store no real data, but must count positions, because
the model may derive masks and RoPE offsets from them.
"""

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
    NO_CACHE_ID,
    KVCacheStore,
    PromptCache,
    is_recurrent,
    iter_leaf_caches,
    keeps_all_positions,
)
from exo_cli.engine.inference.mlx.caches.quantized_cache import QuantizedCache
from exo_cli.engine.inference.mlx.cpu.kv_range import check_kv_range
from exo_cli.engine.inference.mlx.device import release_heap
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

    The plan is a list of steps, and each step is a list of trims. A trim is `(cache_id, length, checkpoint_id)`.
    """

    def __init__(self, store: KVCacheStore, get_placeholders: Callable[[], frozenset[int]], rank: int = 0) -> None:
        """`get_placeholders` returns the indexes of the leaf caches whose layers run on other ranks."""
        self._store = store
        self._get_placeholders = get_placeholders
        self._rank = rank
        self.files: CacheFiles | None = None
        self._plan: deque[Trims] = deque()  # The remaining steps of the eviction plan.
        self._n_steps_done = 0
        self._reserved_bytes = 0  # The memory reserved for this rank's caches.
        self._unreleased_bytes = 0  # Memory that trims have freed, but that has not yet been returned to the OS.

    def call(self, method: RankMethod, *args: Any) -> Any:
        return getattr(self, method)(*args)

    def clear(self) -> None:
        """Free all caches, including those of running requests."""
        self._plan = deque()
        self._n_steps_done = 0
        self._store.clear()

    # Memory tier

    def trim(self, trims: Trims) -> None:
        self._unreleased_bytes += sum(self._slice_or_drop(*trim) for trim in trims)
        self._compact(trims)
        if self._unreleased_bytes > _MAX_UNRELEASED_BYTES:
            self._release_memory()

    def set_eviction_plan(self, plan: Sequence[Trims], reserved_bytes: Sequence[int]) -> None:
        self._plan = deque(plan)
        self._n_steps_done = 0
        self._reserved_bytes = reserved_bytes[self._rank]

    def shrink(self, spare_bytes: Sequence[int]) -> None:
        """Run the eviction plan until the caches fit in this rank's reservation plus its entry of `spare_bytes`."""
        if not self._plan:
            return
        excess_bytes = self._store.size_bytes - self._reserved_bytes - spare_bytes[self._rank]
        applied_trims: list[Sequence[int]] = []
        while self._plan and excess_bytes > 0:
            step = self._plan.popleft()
            applied_trims += step
            for cache_id, length, checkpoint_id in step:
                removed_bytes = self._slice_or_drop(cache_id, length, checkpoint_id)
                excess_bytes -= removed_bytes
            self._n_steps_done += 1
        if applied_trims:
            self._compact(applied_trims)
            self._release_memory()

    def count_evictions(self) -> int:
        return self._n_steps_done

    def follow_eviction_plan(self, n_evictions: int) -> None:
        """Catch up with the rank that has done `n_evictions` steps of the eviction plan. Then discard the plan."""
        n_steps_behind = n_evictions - self._n_steps_done
        trims: list[Sequence[int]] = []
        for _ in range(n_steps_behind):
            trims += self._plan.popleft()
        self.trim(trims)
        self._plan = deque()
        self._n_steps_done = 0

    def _slice_or_drop(self, cache_id: int, length: int, checkpoint_id: int) -> int:
        """Slice a cache to `length` positions, or drop it if `length` is 0. Return by how many bytes it shrank.

        A slice keeps the original buffers alive, so the caller must then call `_compact` to free the memory.
        """
        size_bytes = self._store.cache_bytes(cache_id)
        if not length:
            self._store.drop(cache_id)
            return size_bytes
        self._store.fork(cache_id, source=cache_id, length=length)  # Replace the cache with a prefix of itself.
        if checkpoint_id != NO_CACHE_ID:
            # Sliding windows and recurrent states cannot be sliced, so restore the copy that was saved at `length`.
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
        release_heap()

    # Disk tier

    def save(self, cache_id: int, keys: Sequence[str], n_saved: int, history_tag: int) -> None:
        """Start saving a detached cache; see `save_layers`."""
        assert self.files is not None, "the disk tier is enabled on all ranks or none"
        check_kv_range()
        with _report_errors("saving"):
            save_layers(self.files, self._select_layers(self._store.get(cache_id)), keys, n_saved, history_tag)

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
                # The files hold only this rank's layers. The other layers' caches must report the same length.
                leaves = list(iter_leaf_caches(cache))
                placeholders = (leaves[index] for index in self._get_placeholders())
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
    """Advance placeholder caches by `positions`, as if their layers had run here on a batch of `rows` requests."""
    for cache in filter(can_advance, caches):
        is_recording_graph = hasattr(cache, "defer")
        if is_recording_graph:
            # This forward pass is only being recorded for replay, like a CUDA graph. The callback advances the real
            # cache before each replay. A shorter input is padded to `positions`, and the padding must not count.
            cache.defer(lambda real_cache, n_padding: advance_placeholders([real_cache], rows, positions - n_padding))
        elif is_recurrent(cache):
            states = cache.cache  # Fill in missing states, because mlx-lm slices every state when it splits a batch.
            cache.cache = [mx.zeros((rows, 1)) if state is None else state for state in states]
            cache.advance(positions)
        elif isinstance(cache, QuantizedCache):
            advance_placeholders(cache.parts, rows, positions)
        elif _is_plain_cache_with_room(cache, positions):
            cache.offset += positions  # Nothing is written, because the contents are never read.
        else:
            dummy_kv = mx.zeros((rows, 1, positions, 1), mx.uint8)
            if hasattr(cache, "maybe_trim_front"):  # Llama 4's forward pass calls this, but a graph replay does not.
                cache.maybe_trim_front()
            cache.update_and_fetch(dummy_kv, dummy_kv)
