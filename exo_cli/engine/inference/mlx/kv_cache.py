"""KV cache storage for one rank.

Decoding requests are rows of a batch. Prefilling requests and cached prefixes are detached caches, stored by ID. Every
rank makes the same calls in the same order, so IDs match across ranks. ID 0 means no cache.
"""

import copy
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import mlx.core as mx

from exo_cli.engine.inference.mlx_lm_imports import model_module

Cache = list[Any]
"""One mlx-lm cache per layer of the full model."""


@dataclass(slots=True)
class _Batch:
    """A batched KV cache with `count` rows."""

    cache: Cache = field(default_factory=list)
    count: int = 0


class Rows:
    """The batched and detached KV caches of one rank."""

    def __init__(self, new_cache: Callable[[], Cache]) -> None:
        """Use `new_cache` to create an empty cache for a single request."""
        self._new_cache = new_cache
        self._resting: dict[int, Cache] = {}
        self._beginning: dict[int, list[tuple[Cache, int]]] = {}
        self._batches: defaultdict[int, _Batch] = defaultdict(_Batch)

    def fork(self, number: int, source: int, length: int) -> None:
        """Add a row to the new cache `cache_id`, sharing the first `length` positions of `source` copy-on-write.

        If `source` is 0, the row is empty and `length` is its left padding.
        """
        if source == 0:
            self._beginning.setdefault(number, []).append((self._new_cache(), length))
            return
        clone = copy.deepcopy(self.at_rest(source))
        for layer_cache in clone:
            if layer_cache.is_trimmable():
                layer_cache.trim(layer_cache.size() - length)
        self._beginning.setdefault(number, []).append((clone, 0))

    def put(self, number: int, cache: Cache) -> None:
        """Store an existing cache under `cache_id`."""
        self._resting[number] = cache

    def at_rest(self, number: int) -> Cache:
        """Return a detached cache, first merging any pending forks into it."""
        if number in self._beginning:
            self._resting[number] = _side_by_side(*zip(*self._beginning.pop(number), strict=True))
        return self._resting[number]

    def batch(self, batch: int) -> Cache:
        """Return the KV cache of a decode batch."""
        return self._batches[batch].cache

    def count(self, batch: int) -> int:
        """Return the number of rows in a decode batch."""
        return self._batches[batch].count

    def join(self, number: int, count: int, batch: int) -> None:
        """Move the `count` rows of a detached cache to the end of a batch."""
        incoming, target = self.at_rest(number), self._batches[batch]
        del self._resting[number]
        if target.count == 0:
            # An unbatched cache decodes faster than a batch of one.
            target.cache = incoming
        else:
            target.cache = _as_rows(target.cache, target.count)
            for layer_cache, new in zip(target.cache, _as_rows(incoming, count), strict=True):
                layer_cache.extend(new)
        target.count += count

    def leave(self, row: int, number: int, batch: int) -> None:
        """Remove a row from a batch and store it under `cache_id`, or discard it if that is 0."""
        source = self._batches[batch]
        if number:
            self._resting[number] = source.cache if source.count == 1 else _row(source.cache, row)
        remaining = [index for index in range(source.count) if index != row]
        if len(remaining) > 1:
            for layer_cache in source.cache:
                layer_cache.filter(remaining)
        else:
            source.cache = _row(source.cache, remaining[0]) if remaining else []
        source.count = len(remaining)

    def drop(self, number: int) -> None:
        """Free a detached cache."""
        self._resting.pop(number, None)
        self._beginning.pop(number, None)

    def clear(self) -> None:
        """Free all caches."""
        self._resting, self._beginning = {}, {}
        self._batches.clear()

    def can_join(self) -> bool:
        """Whether the model's caches can be merged into a batch."""
        return all(hasattr(layer_cache, "merge") for layer_cache in self._new_cache())

    def can_begin_together(self) -> bool:
        """Whether prompts can be prefilled together. Sliding-window caches miscount left-padded rows."""
        return all(type(layer_cache) is model_module("cache").KVCache for layer_cache in self._new_cache())

    def trims(self, number: int) -> bool:
        """Whether the cache can be trimmed to a prefix. A sliding window that has advanced cannot."""
        return all(layer_cache.is_trimmable() for layer_cache in self.at_rest(number))

    @property
    def size_bytes(self) -> int:
        """Total size of all caches, counting shared buffers once per cache."""
        batches = (batch.cache for batch in self._batches.values())
        return sum(layer_cache.nbytes for cache in (*batches, *self._resting.values()) for layer_cache in cache)

    def bytes_of(self, number: int) -> int:
        """Return the size of a detached cache."""
        return sum(layer_cache.nbytes for layer_cache in self.at_rest(number))


def _row(cache: Cache, row: int) -> Cache:
    """Extract a row and evaluate it, because a lazy slice would keep the whole batch's buffers alive."""
    extracted = [layer_cache.extract(row) for layer_cache in cache]
    mx.eval([layer_cache.state for layer_cache in extracted])
    return extracted


def _as_rows(cache: Cache, count: int) -> Cache:
    """Wrap a single request's cache as a batch of one; return batched caches unchanged."""
    return [layer_cache.merge([layer_cache]) for layer_cache in cache] if count == 1 else cache


def _side_by_side(caches: Sequence[Cache], later: tuple[int, ...]) -> Cache:
    """Merge caches into a batch, with extra `left_padding` for each row."""
    if len(caches) == 1:
        return caches[0]
    merged = [layer_caches[0].merge(layer_caches) for layer_caches in zip(*caches, strict=True)]
    for layer_cache in merged:
        layer_cache.left_padding += mx.array(later)
        layer_cache.offset -= mx.array(later)
    return merged
