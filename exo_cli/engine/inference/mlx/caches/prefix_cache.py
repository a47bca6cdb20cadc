"""The index of the prefix cache's memory tier, on rank 0.

A full-attention cache can be trimmed to any prefix. Sliding windows and recurrent states cannot, so prefill saves them
as checkpoints. A sequence can then be rewound to a checkpoint without holding its full-attention layers twice.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import NamedTuple, cast

from exo_cli.engine.core.placement.runtime_memory import CACHE_GROWTH_TOKENS
from exo_cli.engine.inference.prefixes import (
    MIN_PREFIX_TOKENS,
    SUPERSEDED_FRACTION,
    PrefixEntry,
    common_prefix_length,
    shares_prefix,
)

_TRIM_DIVISOR = 8


class Trim(NamedTuple):
    """Shorten a cache to `length` positions, rewinding it to `checkpoint_id` if that is set. Length 0 frees it."""

    cache_id: int
    length: int = 0
    checkpoint_id: int = 0


class PrefixIndex:
    """Cached sequences by cache ID, in eviction order (LRU). The caller applies each change to the caches.

    An entry is *demoted* once a request has copied most of it, which makes the entry nearly redundant.
    """

    def __init__(self, entries: Iterable[tuple[int, PrefixEntry]] = ()) -> None:
        self.entries = dict(entries)

    def find_longest(self, tokens: list[int]) -> tuple[int, int]:
        """Return (cache ID, length) of the longest usable prefix, or (0, 0) on a miss. Mark a hit as recently used.

        At least one token is left to prefill, because sampling needs its logits.
        """
        best_id = 0
        longest = MIN_PREFIX_TOKENS - 1
        for cache_id, entry in self.entries.items():
            if not shares_prefix(entry.tokens, tokens, longest + 1):
                continue
            shared_length = min(common_prefix_length(entry.tokens, tokens), len(tokens) - 1)
            length = entry.usable_length(shared_length)
            if length > longest:
                best_id = cache_id
                longest = length
        if best_id == 0:
            return 0, 0
        # Reinserting the entry makes it the last to be evicted.
        hit = self.entries.pop(best_id)
        self.entries[best_id] = replace(hit, is_demoted=False)
        return best_id, longest

    def find_branch(self, tokens: list[int]) -> int:
        """Return the longest prefix in common with any entry, usable or not."""
        return max((common_prefix_length(entry.tokens, tokens) for entry in self.entries.values()), default=0)

    def add(self, cache_id: int, entry: PrefixEntry) -> list[int]:
        """Index a cache, and remove and return the IDs that it supersedes."""
        superseded = [old_id for old_id, old in self.entries.items() if entry.supersedes(old)]
        for old_id in superseded:
            del self.entries[old_id]
        self.entries[cache_id] = entry
        return superseded

    def record_copy(self, cache_id: int, length: int) -> None:
        """Demote an entry if a request has copied most of it: it is evicted next, and whole rather than trimmed."""
        if length >= SUPERSEDED_FRACTION * len(self.entries[cache_id].tokens):
            self.demote(cache_id)

    def demote(self, cache_id: int) -> None:
        self.entries = {cache_id: replace(self.entries.pop(cache_id), is_demoted=True), **self.entries}

    def shrink(self) -> Trim:
        """Shorten or remove the first entry in eviction order, and return the `Trim` that does the same to its cache.

        The entry is removed if it is demoted, or if too little of it would remain.
        """
        cache_id, entry = next(iter(self.entries.items()))
        n_tokens_to_cut = max(CACHE_GROWTH_TOKENS, len(entry.tokens) // _TRIM_DIVISOR)
        # For an untrimmable entry, `usable_length` rounds down to the position of a checkpoint.
        length = entry.usable_length(len(entry.tokens) - n_tokens_to_cut)
        if entry.is_demoted or length < MIN_PREFIX_TOKENS:
            del self.entries[cache_id]
            return Trim(cache_id, length=0)  # Frees the cache.
        checkpoints = {position: saved for position, saved in entry.checkpoints.items() if position <= length}
        self.entries[cache_id] = replace(entry, tokens=entry.tokens[:length], checkpoints=checkpoints)
        if entry.is_trimmable:
            return Trim(cache_id, length)
        return Trim(cache_id, length, checkpoint_id=checkpoints[length])

    def plan_eviction(self) -> Iterator[list[Trim]]:
        """Yield the steps that would empty the index, without changing it.

        Each step shortens or frees one cache, and then frees the checkpoints that no entry uses any more.
        """
        # Only the lengths matter, and slicing a range copies nothing.
        index_copy = PrefixIndex(
            (cache_id, replace(entry, tokens=cast("list[int]", range(len(entry.tokens)))))
            for cache_id, entry in self.entries.items()
        )
        n_users = Counter(saved_id for entry in self.entries.values() for saved_id in entry.checkpoints.values())
        while index_copy.entries:
            first_entry = next(iter(index_copy.entries.values()))
            trim = index_copy.shrink()  # Always acts on the first entry.
            cut_off_ids = [saved_id for position, saved_id in first_entry.checkpoints.items() if position > trim.length]
            n_users.subtract(cut_off_ids)
            # A trim to length 0 frees a checkpoint, just as it frees a cache.
            checkpoint_trims = [Trim(saved_id, length=0) for saved_id in cut_off_ids if n_users[saved_id] == 0]
            yield [trim, *checkpoint_trims]
