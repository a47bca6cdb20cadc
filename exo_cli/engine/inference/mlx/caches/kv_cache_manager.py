"""KV cache management for the scheduler: the memory budget, prefix reuse, checkpoints and eviction."""

import itertools
from collections.abc import Callable, Iterable, Sequence
from weakref import WeakKeyDictionary

from exo_cli.engine.core.placement.runtime_memory import MAX_CHECKPOINTS, CacheBudget
from exo_cli.engine.inference.mlx.caches.kv_cache import PromptCache
from exo_cli.engine.inference.mlx.caches.prefix_cache import PrefixIndex, Trim
from exo_cli.engine.inference.mlx.disk_cache.coordinator import DiskCoordinator
from exo_cli.engine.inference.mlx.generation.request import Request
from exo_cli.engine.inference.mlx.model_runner import ModelRunner
from exo_cli.engine.inference.prefixes import (
    BOUNDARY_TOLERANCE_TOKENS,
    MIN_PREFIX_TOKENS,
    RESTORE_SPEEDUP,
    Checkpoints,
    PrefixEntry,
    common_prefix_length,
    space_checkpoints,
)

_MAX_PREFIXES = 512
"""Lookups scan all entries, and Metal limits the number of buffers."""
_MAX_RESTORE_ATTEMPTS = 3


class KVCacheManager:
    """Allocates KV caches to requests and reuses prefixes, evicting them when running requests need the memory.

    Cached prefixes stay within `budget` plus the spare (unreserved) memory that the node grants. Concurrent requests
    may exceed that by half of `available_bytes()`, the free memory of the rank that has least.

    A checkpoint is a copy of the sliding windows and recurrent states at one position, to which a prefix can be
    rewound. Each request has memory reserved for `MAX_CHECKPOINTS`, mostly at turn boundaries. Interval checkpoints are
    extra ones, evenly spaced within a system prompt, that exist only while there is memory left over.
    """

    def __init__(
        self, model_runner: ModelRunner, budget: CacheBudget, available_bytes: Callable[[], int], *, uses_disk: bool
    ) -> None:
        self._model_runner = model_runner
        self._budget = budget
        self._available_bytes = available_bytes
        self._disk = DiskCoordinator(model_runner) if uses_disk else None
        self._spare_bytes: Sequence[int] = ()
        self._is_eviction_due = self._has_eviction_plan = False
        self.fits_workspace = budget.fits_workspace
        self._prefixes = PrefixIndex()
        self._running: dict[Request, Checkpoints] = {}
        self.checkpoint_positions = WeakKeyDictionary[Request, list[int]]()
        self._interval_positions = WeakKeyDictionary[Request, Sequence[int]]()
        self._checkpoint_ids: set[int] = set()
        self._interval_ids: set[int] = set()
        self._cache_ids = itertools.count(1)
        self.supports_batched_prefill = model_runner.kv_caches.supports_batched_prefill()

    def next_cache_id(self) -> int:
        return next(self._cache_ids)

    def set_spare_bytes(self, spare_bytes: Sequence[int]) -> None:
        """Set how much memory each rank may use beyond its reservation, from the next step on."""
        self._spare_bytes = spare_bytes
        self._is_eviction_due = True

    def prepare_idle(self) -> None:
        """If the cache exceeds its reservation, send every rank the order in which to evict on its own while idle."""
        if not self._has_eviction_plan and self._count_excess_bytes(running_lengths=[], spare_bytes=()):
            plan = list(self._prefixes.plan_eviction())
            self._model_runner.broadcast("set_eviction_plan", plan, self._budget.reserved_bytes)
            self._has_eviction_plan = True

    def prepare_step(self) -> None:
        """Catch up with what any rank evicted while idle, and give back spare memory that the node has withdrawn."""
        if self._has_eviction_plan:
            self._catch_up_with_idle_evictions()
        if self._is_eviction_due:
            self._is_eviction_due = False
            self.evict_prefixes(self._running_lengths())

    def _catch_up_with_idle_evictions(self) -> None:
        """Advance all ranks and the index to the furthest step of the eviction plan that any rank reached."""
        counts_by_rank = self._model_runner.gather("count_evictions")  # A failed rank gives None.
        n_evictions = max(count or 0 for count in counts_by_rank)
        self._model_runner.broadcast("follow_eviction_plan", n_evictions)
        for _ in range(n_evictions):
            self._prefixes.shrink()
        self._checkpoint_ids = self._used_checkpoints()
        self._has_eviction_plan = False

    def restore_from_disk(self, request: Request) -> None:
        """Load the request's longest saved prefix into memory, if that is faster than prefilling it."""
        if self._disk is None or request.is_benchmark:
            return
        tokens = request.reusable_tokens
        _, cached_length = self._prefixes.find_longest(tokens)
        # Loading also rereads the tokens that are already in memory, so it must add enough to pay for them.
        min_length = cached_length + max(MIN_PREFIX_TOKENS, cached_length // RESTORE_SPEEDUP)
        if min_length >= len(tokens):
            return
        for _ in range(_MAX_RESTORE_ATTEMPTS):  # A failed load deletes its damaged files. A shorter prefix may remain.
            length = self._disk.find_longest(tokens[:-1], min_length)  # The last token must be prefilled.
            if not length:
                return
            self.evict_prefixes([*self._running_lengths(), length])
            cache_id = self.next_cache_id()
            if self._disk.load(cache_id, tokens[:length]):
                self._cache_prefix(cache_id, tokens[:length], checkpoints={}, prompt_length=length)
                return

    def save_chunk(self, request: Request, start: int) -> None:
        """Save to disk what a request has just prefilled from `start` on, alone in its batch."""
        if self._disk is not None and not request.is_benchmark:
            self._disk.save_chunk(request.cache_id, request.tokens, start, request.num_computed_tokens)

    def count_uncached_tokens(self, request: Request) -> int:
        _, cached_length = self._prefixes.find_longest(request.reusable_tokens)
        return len(request.tokens) - cached_length

    def allocate(self, requests: list[Request]) -> None:
        """Allocate one cache for a prefill batch, seeding each row from the prefix cache.

        All rows must prefill the same length, so some recompute cached tokens and short prompts are left-padded.
        """
        cache_id = self.next_cache_id()
        matches = [(request, self._prefixes.find_longest(request.reusable_tokens)) for request in requests]
        prefill_length = max(len(request.tokens) - cached_length for request, (_, cached_length) in matches)
        for request, (source, _) in matches:
            length = len(request.tokens)
            request.cache_id = cache_id
            request.num_computed_tokens = max(0, length - prefill_length)
            request.cached_tokens = min(request.num_computed_tokens, len(request.prompt))
            if request.num_computed_tokens:
                self._model_runner.fork(cache_id, source, request.num_computed_tokens)
                self._running[request] = self._inherit_checkpoints(request, source)
            else:
                left_padding = prefill_length - length
                self._model_runner.fork(cache_id, 0, left_padding)  # Source 0 gives an empty row.
                self._running[request] = {}
            self._plan_checkpoints(request)
        self.evict_prefixes(self._running_lengths())

    def _inherit_checkpoints(self, request: Request, source: int) -> Checkpoints:
        """Return the checkpoints within the prefix forked from `source`. Restore the last if trimming fell short."""
        entry = self._prefixes.entries[source]
        length = request.num_computed_tokens
        if not entry.is_trimmable and length < len(entry.tokens):
            self._model_runner.restore_checkpoint(request.cache_id, entry.checkpoints[length])
        self._prefixes.record_copy(source, length)
        return {position: checkpoint for position, checkpoint in entry.checkpoints.items() if position <= length}

    def _plan_checkpoints(self, request: Request) -> None:
        """Choose the positions at which the request's prefill saves checkpoints, if it was given turn boundaries."""
        if request not in self.checkpoint_positions:
            return
        boundaries = self.checkpoint_positions[request]
        # A new system prompt gets interval checkpoints, as many as half of the unused memory holds.
        self._interval_positions[request] = space_checkpoints(
            request.num_computed_tokens, boundaries, is_affordable=lambda spaced: self._has_room_for(2 * len(spaced))
        )
        candidates = list(boundaries)
        # The prompt diverges from all cached sequences here, as when a document is followed by different questions.
        branch = self._prefixes.find_branch(request.tokens)
        if request.num_computed_tokens < branch < len(request.tokens):
            candidates.append(branch)
        positions = list[int]()
        for position in candidates:
            is_far_from_others = all(abs(position - other) >= MIN_PREFIX_TOKENS for other in (0, *positions))
            if position > 0 and is_far_from_others:
                positions.append(position)
        self.checkpoint_positions[request] = positions[:MAX_CHECKPOINTS]

    def _has_room_for(self, n_checkpoints: int) -> bool:
        return not self._count_excess_bytes(self._running_lengths(), self._spare_bytes, n_checkpoints)

    def list_stops(self, request: Request) -> list[int]:
        """Return the positions at which the request's prefill stops for a checkpoint."""
        return [*self.checkpoint_positions.get(request, ()), *self._interval_positions.get(request, ())]

    def checkpoint_if_due(self, request: Request) -> None:
        """Save a checkpoint if the request's prefill is at a planned position that has none yet."""
        position = request.num_computed_tokens
        checkpoints = self._running[request]
        if position not in self.list_stops(request) or position in checkpoints:
            return
        is_interval = position not in self.checkpoint_positions[request]
        if is_interval:
            if not self._has_room_for(1):  # An interval checkpoint uses only memory that is left over.
                return
        else:
            regular_positions = {at for at, checkpoint in checkpoints.items() if checkpoint not in self._interval_ids}
            if len(regular_positions) == MAX_CHECKPOINTS:  # The request's reservation is full, so replace one.
                del checkpoints[self._select_replaced_checkpoint(request, regular_positions)]
        checkpoint = self.next_cache_id()
        checkpoints[position] = checkpoint  # Listed first, so that the eviction makes room for it.
        self.evict_prefixes(self._running_lengths())
        self._model_runner.save_checkpoint(checkpoint, request.cache_id)
        self._checkpoint_ids.add(checkpoint)
        if is_interval:
            self._interval_ids.add(checkpoint)
        elif self._disk is not None and not request.is_benchmark:
            self._disk.save(request.cache_id, request.tokens[:position])

    def _select_replaced_checkpoint(self, request: Request, saved_positions: set[int]) -> int:
        """Return the position of the earliest checkpoint that serves no planned position that prefill has passed."""
        passed = [planned for planned in self.checkpoint_positions[request] if planned < request.num_computed_tokens]
        needed = set[int]()
        for planned in passed:  # Each is served by the last checkpoint up to there, within a tolerance.
            usable = [saved for saved in saved_positions if saved <= planned + BOUNDARY_TOLERANCE_TOKENS]
            needed.add(max(usable, default=0))
        return min(saved_positions - needed)

    def release(self, request: Request) -> None:
        """Move the request's KV cache, if it still has one, into the prefix cache. That of a benchmark is freed."""
        checkpoints = self._running.pop(request, {})
        if request.cache_id and request.is_benchmark:
            self._free_caches([request.cache_id])
        elif request.cache_id:
            tokens = request.tokens[: request.num_computed_tokens]
            if self._disk is not None:
                self._disk.save(request.cache_id, tokens, len(request.prompt))
            self._cache_prefix(request.cache_id, tokens, checkpoints, len(request.prompt))
        request.cache_id = 0
        self._free_unused_checkpoints()

    def count_reusable_tokens(self, request: Request, prefilling: Request) -> int:
        """Count the prefill tokens that `request` saves by waiting for `prefilling` to finish its prompt."""
        prefix_length = common_prefix_length(request.reusable_tokens, prefilling.tokens)
        if prefix_length < MIN_PREFIX_TOKENS:
            return 0
        cached_length = len(request.tokens) - self.count_uncached_tokens(request)
        return prefix_length - cached_length

    def snapshot_prompt(self, request: Request, waiting: Iterable[Request]) -> None:
        """Cache the prompt now if its KV cache cannot be rewound later or a waiting request shares a prefix."""
        if request.is_benchmark:
            return
        checkpoints = dict(self._running[request])
        can_rewind = bool(checkpoints) or self._model_runner.kv_caches.is_trimmable(request.cache_id)
        if not can_rewind or any(self.count_reusable_tokens(other, prefilling=request) > 0 for other in waiting):
            snapshot_id = self.next_cache_id()
            length = request.num_computed_tokens
            self._model_runner.fork(snapshot_id, request.cache_id, length)
            self._cache_prefix(snapshot_id, request.tokens[:length], checkpoints, len(request.prompt))

    def can_admit(self, request: Request, others: Iterable[Request]) -> bool:
        """Whether `request` fits alongside `others`, after evicting prefixes. A lone request always fits."""
        lengths = [len(candidate.tokens) for candidate in (request, *others)]
        return len(lengths) == 1 or self.ensure_capacity(lengths)

    def ensure_capacity(self, lengths: list[int]) -> bool:
        """Evict prefixes to let rows of these lengths grow, padded to the longest. Return whether they fit."""
        excess_bytes = self.evict_prefixes([max(lengths)] * len(lengths))
        return excess_bytes == 0 or excess_bytes < self._available_bytes() // 2

    def reserve_draft(self, length: int, n_windows: int = 1) -> bool:
        """Return whether a lone request may grow to `length` tokens with `n_windows` speculative drafts in flight."""
        # Rollback takes a snapshot per draft. Unless a layer is recurrent, the first draft needs none.
        has_recurrent_layer = self._model_runner.kv_caches.recomputes_on_rollback
        n_snapshots = n_windows if has_recurrent_layer else n_windows - 1
        if n_windows > 1:  # Further drafts must fit without eviction.
            return not self._count_excess_bytes([length], self._spare_bytes, n_snapshots)
        self.evict_prefixes([length], n_snapshots)  # The reservation covers the first draft, so it always fits.
        return True

    def drop(self, request: Request) -> None:
        """Free the request's KV cache without caching its prefix."""
        self._free_caches([request.cache_id])
        request.cache_id = 0
        self.release(request)

    def import_prefixes(self, prefixes: Iterable[tuple[list[int], PromptCache]]) -> None:
        """Add (tokens, cache) pairs of an unsplit model to the memory tier."""
        for tokens, cache in prefixes:
            cache_id = self.next_cache_id()
            self._model_runner.kv_caches.put(cache_id, cache)
            self._cache_prefix(cache_id, tokens, {}, len(tokens))

    def clear(self) -> None:
        """Free all caches, including those of running requests."""
        self._prefixes = PrefixIndex()
        self._running = {}
        self._checkpoint_ids = set()
        self._interval_ids = set()
        self._has_eviction_plan = False
        self._model_runner.clear()

    def _cache_prefix(self, cache_id: int, tokens: list[int], checkpoints: Checkpoints, prompt_length: int) -> None:
        """Add a cache to the prefix index, free the entries that it supersedes, and evict others to stay in budget."""
        entry = PrefixEntry(tokens, self._model_runner.kv_caches.is_trimmable(cache_id), checkpoints, prompt_length)
        self._free_caches(self._prefixes.add(cache_id, entry))
        self.evict_prefixes([])

    def evict_prefixes(self, running_lengths: list[int], n_snapshots: int = 0) -> int:
        """Trim and evict prefixes until they fit beside the running sequences and `n_snapshots` rollback snapshots.

        Interval checkpoints go first. Return the bytes that still exceed the budget when no prefix is left, or else 0.
        """
        if self._interval_ids and self._count_excess_bytes(running_lengths, self._spare_bytes, n_snapshots):
            self._drop_interval_checkpoints()
        trims: list[Trim] = []
        while True:
            excess_bytes = self._count_excess_bytes(running_lengths, self._spare_bytes, n_snapshots)
            is_within_limits = not excess_bytes and len(self._prefixes.entries) <= _MAX_PREFIXES
            if is_within_limits or not self._prefixes.entries:
                break
            trims.append(self._prefixes.shrink())
        if trims:
            self._model_runner.broadcast("trim", trims)
        self._free_unused_checkpoints()
        return excess_bytes

    def _drop_interval_checkpoints(self) -> None:
        for checkpoints in self._list_checkpoint_owners():
            for position, checkpoint in list(checkpoints.items()):
                if checkpoint in self._interval_ids:
                    del checkpoints[position]

    def _count_excess_bytes(self, running_lengths: list[int], spare_bytes: Sequence[int], n_snapshots: int = 0) -> int:
        """Return by how much all caches exceed the reservation plus `spare_bytes` on the fullest rank, or 0."""
        lengths = [len(entry.tokens) for entry in self._prefixes.entries.values()]
        # A snapshot for rollback is as large as a checkpoint.
        n_copies = len(self._used_checkpoints()) + max(n_snapshots, self._model_runner.kv_caches.count_snapshots())
        return self._budget.excess_bytes(lengths + running_lengths, n_copies, spare_bytes)

    def _running_lengths(self) -> list[int]:
        return [len(request.tokens) for request in self._running]

    def _list_checkpoint_owners(self) -> list[Checkpoints]:
        return [*self._running.values(), *(entry.checkpoints for entry in self._prefixes.entries.values())]

    def _used_checkpoints(self) -> set[int]:
        return {checkpoint for checkpoints in self._list_checkpoint_owners() for checkpoint in checkpoints.values()}

    def _free_unused_checkpoints(self) -> None:
        unused = self._checkpoint_ids - self._used_checkpoints()
        self._checkpoint_ids -= unused
        self._interval_ids &= self._checkpoint_ids
        self._free_caches(sorted(unused))

    def _free_caches(self, cache_ids: Iterable[int]) -> None:
        for cache_id in cache_ids:
            self._model_runner.drop(cache_id)
