"""The caches of one rank: what its layers remember of each request.

Those that write are rows of a batch, so that a step reads the weights once for all of them; there may be several
batches. Others are at rest under a number: of prompts that are still being read, and of requests that are over, whose
beginning the next one may share. Every rank goes through the same calls in the same order, so a number means the same
on all of them. It knows caches of mlx_lm, and neither tokens nor layers.
"""

import copy
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import mlx.core as mx

from exo_cli.engine.inference.mlx_lm_imports import model_module

Cache = list[Any]
"""One entry a layer of the whole model."""


@dataclass(slots=True)
class _Batch:
    """`count` rows in one cache."""

    cache: Cache = field(default_factory=list)
    count: int = 0


class Rows:
    """The batches, each under its number, and what is at rest."""

    def __init__(self, new_cache: Callable[[], Cache]) -> None:
        """`new_cache` makes an empty one for a single request."""
        self._new_cache = new_cache
        self._resting: dict[int, Cache] = {}
        self._beginning: dict[int, list[tuple[Cache, int]]] = {}
        self._batches: defaultdict[int, _Batch] = defaultdict(_Batch)

    def fork(self, number: int, source: int, length: int) -> None:
        """Begin a row of `number`, beside those that have just begun there, with the first `length` positions of
        `source`; or, where that is 0, with nothing, and `length` positions later than the others.

        Buffers are shared until one of the two is written to.
        """
        if source == 0:
            self._beginning.setdefault(number, []).append((self._new_cache(), length))
            return
        twin = copy.deepcopy(self.at_rest(source))
        for entry in twin:
            if entry.is_trimmable():
                entry.trim(entry.size() - length)
        self._beginning.setdefault(number, []).append((twin, 0))

    def put(self, number: int, cache: Cache) -> None:
        """Let a cache that was made elsewhere rest under a number."""
        self._resting[number] = cache

    def at_rest(self, number: int) -> Cache:
        """What is there under a number."""
        if number in self._beginning:
            self._resting[number] = _side_by_side(*zip(*self._beginning.pop(number), strict=True))
        return self._resting[number]

    def batch(self, batch: int) -> Cache:
        """What its rows remember."""
        return self._batches[batch].cache

    def count(self, batch: int) -> int:
        """So many rows has it."""
        return self._batches[batch].count

    def join(self, number: int, count: int, batch: int) -> None:
        """Make what is there, `count` rows, the last ones of a batch."""
        newcomers, joined = self.at_rest(number), self._batches[batch]
        del self._resting[number]
        if joined.count == 0:
            # A single row stays as it is: its steps are quicker than those of a batch of one.
            joined.cache = newcomers
        else:
            joined.cache = _as_rows(joined.cache, joined.count)
            for entry, new in zip(joined.cache, _as_rows(newcomers, count), strict=True):
                entry.extend(new)
        joined.count += count

    def leave(self, row: int, number: int, batch: int) -> None:
        """Take a row out of a batch, and keep it under `number` unless that is 0."""
        parted = self._batches[batch]
        if number:
            self._resting[number] = parted.cache if parted.count == 1 else _row(parted.cache, row)
        left = [at for at in range(parted.count) if at != row]
        if len(left) > 1:
            for entry in parted.cache:
                entry.filter(left)
        else:
            parted.cache = _row(parted.cache, left[0]) if left else []
        parted.count = len(left)

    def drop(self, number: int) -> None:
        """Forget what is at rest under a number."""
        self._resting.pop(number, None)
        self._beginning.pop(number, None)

    def clear(self) -> None:
        """Forget everything."""
        self._resting, self._beginning = {}, {}
        self._batches.clear()

    def can_join(self) -> bool:
        """Whether caches of this model can be rows of a batch at all."""
        return all(hasattr(entry, "merge") for entry in self._new_cache())

    def can_begin_together(self) -> bool:
        """Whether several may begin under one number: what has a window would count those that begin later wrongly."""
        return all(type(entry) is model_module("cache").KVCache for entry in self._new_cache())

    def trims(self, number: int) -> bool:
        """Whether a part of it can be shared, or only the whole: a window that has moved on does not come back."""
        return all(entry.is_trimmable() for entry in self.at_rest(number))

    @property
    def size_bytes(self) -> int:
        """What all of it holds; buffers that two share count twice."""
        batches = (batch.cache for batch in self._batches.values())
        return sum(entry.nbytes for cache in (*batches, *self._resting.values()) for entry in cache)

    def bytes_of(self, number: int) -> int:
        """What it holds."""
        return sum(entry.nbytes for entry in self.at_rest(number))


def _row(cache: Cache, row: int) -> Cache:
    """A row by itself. As long as it is not computed, it holds the buffers of the whole batch."""
    alone = [entry.extract(row) for entry in cache]
    mx.eval([entry.state for entry in alone])
    return alone


def _as_rows(cache: Cache, count: int) -> Cache:
    """The cache of a single request as a batch of one."""
    return [entry.merge([entry]) for entry in cache] if count == 1 else cache


def _side_by_side(caches: Sequence[Cache], later: tuple[int, ...]) -> Cache:
    """One cache of several, each of which begins so many positions later than where it ends."""
    if len(caches) == 1:
        return caches[0]
    together = [entries[0].merge(entries) for entries in zip(*caches, strict=True)]
    for entry in together:
        entry.left_padding += mx.array(later)
        entry.offset -= mx.array(later)
    return together
