"""KV cache management for the scheduler: the memory budget, prefix reuse, checkpoints and eviction."""

import bisect
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from weakref import WeakKeyDictionary

from exo_cli.engine.core.placement.runtime_memory import MAX_CHECKPOINTS, CacheBudget
from exo_cli.engine.inference.mlx.caches.kv_cache import NO_CACHE_ID, iter_leaf_caches, select_checkpointed
from exo_cli.engine.inference.mlx.caches.prefix_cache import PrefixIndex, Trim
from exo_cli.engine.inference.mlx.disk_cache.coordinator import DiskCoordinator
from exo_cli.engine.inference.mlx.disk_cache.layers import export_layers, import_layers
from exo_cli.engine.inference.mlx.generation.request import Request
from exo_cli.engine.inference.mlx.model_runner import ModelRunner
from exo_cli.engine.inference.prefixes import (
    BOUNDARY_TOLERANCE_TOKENS,
    MIN_IDLE_PREFILL_TOKENS,
    MIN_PREFIX_TOKENS,
    RESTORE_SPEEDUP,
    Checkpoints,
    ExportedPrefix,
    PrefixEntry,
    PrefixOffer,
    common_prefix_length,
    shares_prefix,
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
    rewound. Each request has memory reserved for `MAX_CHECKPOINTS` *regular* checkpoints, mostly at turn boundaries.
    *Optional* checkpoints are evenly spaced within a system prompt, or remain from earlier turns. They are all dropped
    when memory runs short.
    Speculative decoding briefly keeps snapshots of the same layers, so that it can roll back rejected draft tokens.

    Idle ranks do not communicate, so each gets an *eviction plan* to follow if the node withdraws spare memory.
    """

    def __init__(
        self, model_runner: ModelRunner, budget: CacheBudget, available_bytes: Callable[[], int], *, uses_disk: bool
    ) -> None:
        self._model_runner = model_runner
        self._budget = budget
        self._available_bytes = available_bytes
        self._disk = DiskCoordinator(model_runner) if uses_disk else None
        self._spare_bytes: Sequence[int] = ()  # For each rank, the memory that it may use beyond its reservation.
        self._has_new_spare_bytes = False
        self._has_sent_eviction_plan = False
        self.fits_workspace = budget.fits_workspace  # Tells the scheduler if a prefill batch's activations fit.
        self._prefixes = PrefixIndex()
        self._checkpoints_by_request: dict[Request, Checkpoints] = {}  # Has an entry for each running request.
        # Where each request's prefill is going to save regular checkpoints, and optional checkpoints.
        self.checkpoint_positions = WeakKeyDictionary[Request, list[int]]()
        self._optional_positions = WeakKeyDictionary[Request, Sequence[int]]()
        self._allocated_checkpoint_ids: set[int] = set()  # The cache IDs of all saved checkpoints, of both kinds.
        self._optional_checkpoint_ids: set[int] = set()
        self._anchor_checkpoint_ids: set[int] = set()  # Other prompts may branch off here, and not only the next step.
        self._incoming: PrefixOffer | None = None
        # The cache ID and offer of each export, for as long as its sender holds the parts.
        self._outgoing = WeakKeyDictionary[Iterator[bytes], tuple[int, PrefixOffer]]()
        self._cache_ids = itertools.count(1)
        self.supports_batched_prefill = model_runner.kv_caches.supports_batched_prefill()

    def next_cache_id(self) -> int:
        return next(self._cache_ids)

    def set_spare_bytes(self, spare_bytes: Sequence[int]) -> None:
        """Set how much memory each rank may use beyond its reservation, from the next step on."""
        self._spare_bytes = spare_bytes
        self._has_new_spare_bytes = True

    def prepare_idle(self) -> None:
        """If the cache exceeds its reservation, send every rank the order in which to evict on its own while idle."""
        if not self._has_sent_eviction_plan and self._count_excess_bytes(running_lengths=[], spare_bytes=()):
            plan = list(self._prefixes.plan_eviction())
            self._model_runner.broadcast("set_eviction_plan", plan, self._budget.reserved_bytes)
            self._has_sent_eviction_plan = True

    def prepare_step(self) -> None:
        """Before a scheduler step, bring the ranks' caches into agreement and within the current memory limit."""
        if self._has_sent_eviction_plan:  # The ranks were idle, and each may have evicted prefixes on its own.
            self._catch_up_with_idle_evictions()
        if self._has_new_spare_bytes:  # The limit may have fallen.
            self._has_new_spare_bytes = False
            self.evict_prefixes(self._running_lengths())

    def _catch_up_with_idle_evictions(self) -> None:
        """Advance all ranks and the index to the furthest step of the eviction plan that any rank reached."""
        counts_by_rank = self._model_runner.gather("count_evictions")  # A failed rank gives None.
        n_evictions = max(count or 0 for count in counts_by_rank)
        self._model_runner.broadcast("follow_eviction_plan", n_evictions)
        for _ in range(n_evictions):
            self._prefixes.shrink()
        self._allocated_checkpoint_ids = self._used_checkpoints()
        self._has_sent_eviction_plan = False

    def restore_from_disk(self, request: Request) -> None:
        """Load the request's longest saved prefix into memory, if that is faster than prefilling it."""
        if self._disk is None or request.skips_cache:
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
        if self._disk is not None and not request.skips_cache:
            self._disk.save_chunk(request.cache_id, request.tokens, start, request.num_computed_tokens)

    def count_uncached_tokens(self, request: Request) -> int:
        _, cached_length = self._prefixes.find_longest(request.reusable_tokens)
        return len(request.tokens) - cached_length

    def allocate(self, requests: list[Request]) -> None:
        """Allocate one cache for a prefill batch, seeding each request's row from the prefix cache.

        All rows must prefill the same length, so some recompute cached tokens and short prompts are left-padded.
        """
        cache_id = self.next_cache_id()
        prefix_ids, uncached_lengths = list[int](), list[int]()
        for request in requests:
            prefix_id, prefix_length = self._prefixes.find_longest(request.reusable_tokens)
            prefix_ids.append(prefix_id)
            uncached_lengths.append(len(request.tokens) - prefix_length)
        prefill_length = max(uncached_lengths)
        for request, prefix_id in zip(requests, prefix_ids, strict=True):
            request.cache_id = cache_id
            self._add_row(request, prefix_id, prefill_length)
            self._plan_checkpoints(request)
        self.evict_prefixes(self._running_lengths())

    def allocate_history(self, request: Request, end: int, old_prompt: list[int]) -> bool:
        """Allocate a cache to prefill a rewritten history up to position `end`, or return False to skip it.

        The sequences that start with `old_prompt`, which the history replaces, make room for it. No others do.
        """
        source_id, n_cached = self._prefixes.find_longest(request.tokens)
        if end - n_cached < MIN_IDLE_PREFILL_TOKENS:
            return False
        entries = self._prefixes.entries
        replaced_ids = [each for each in entries if shares_prefix(entries[each].tokens, old_prompt, len(old_prompt))]
        if source_id and len(entries[source_id].tokens) == n_cached:  # An interrupted attempt has left it.
            replaced_ids.append(source_id)
        kept = [entry for each, entry in entries.items() if each not in replaced_ids and not entry.is_demoted]
        checkpoint_ids = {saved_id for entry in kept for saved_id in entry.checkpoints.values()}
        if source_id:
            inherited = entries[source_id].checkpoints
            checkpoint_ids |= {saved_id for position, saved_id in inherited.items() if position <= n_cached}
        n_checkpoints = len(checkpoint_ids - self._optional_checkpoint_ids)
        lengths = [len(request.tokens), *(len(entry.tokens) for entry in kept)]
        if len(lengths) > _MAX_PREFIXES or self._budget.excess_bytes(lengths, n_checkpoints, self._spare_bytes):
            return False
        request.cache_id = self.next_cache_id()
        self._add_row(request, source_id, prefill_length=len(request.tokens) - n_cached)
        for cache_id in replaced_ids:
            self._prefixes.demote(cache_id)
        self.evict_prefixes(self._running_lengths())
        return True

    def _add_row(self, request: Request, prefix_id: int, prefill_length: int) -> None:
        """Add the request's row to its batch's cache, leaving exactly `prefill_length` positions to prefill."""
        n_reused = max(0, len(request.tokens) - prefill_length)
        request.num_computed_tokens = n_reused
        # A preempted request may reuse its own output too, but the usage report counts only prompt tokens.
        request.cached_tokens = min(n_reused, len(request.prompt))
        if n_reused:  # Copy the first tokens from the cached prefix.
            self._model_runner.fork(request.cache_id, prefix_id, n_reused)
            self._checkpoints_by_request[request] = self._inherit_checkpoints(request, prefix_id)
        else:  # Without a source cache, `fork` adds an empty row and takes its last argument as the padding.
            left_padding = prefill_length - len(request.tokens)
            self._model_runner.fork(request.cache_id, NO_CACHE_ID, left_padding)
            self._checkpoints_by_request[request] = {}

    def _inherit_checkpoints(self, request: Request, source_id: int) -> Checkpoints:
        """Finish a request's fork of the cached sequence `source_id`. Return the checkpoints in the reused prefix."""
        entry = self._prefixes.entries[source_id]
        n_reused = request.num_computed_tokens
        if not entry.is_trimmable and n_reused < len(entry.tokens):
            # The fork's windows and recurrent states are still those at the end of the sequence, so rewind them.
            # A partial match of an untrimmable entry always ends at a checkpoint.
            self._model_runner.restore_checkpoint(request.cache_id, entry.checkpoints[n_reused])
        self._prefixes.record_copy(source_id, n_reused)  # An entry that was mostly copied becomes the next to evict.
        return {position: checkpoint for position, checkpoint in entry.checkpoints.items() if position <= n_reused}

    def _plan_checkpoints(self, request: Request) -> None:
        """Choose the positions at which the request's prefill saves optional checkpoints and regular checkpoints.

        The scheduler has proposed the prompt's turn boundaries in `checkpoint_positions`. This method revises the list.
        """
        if request not in self.checkpoint_positions:  # The model needs no checkpoints.
            return
        turn_boundaries = self.checkpoint_positions[request]

        def fits_in_half_of_unused_memory(positions: range) -> bool:
            # Leave room for the caches to grow, because running out of memory drops every optional checkpoint.
            return self._has_room_for_checkpoints(2 * len(positions))

        self._optional_positions[request] = space_checkpoints(
            request.num_computed_tokens, turn_boundaries, is_affordable=fits_in_half_of_unused_memory
        )
        self.checkpoint_positions[request] = self._choose_regular_positions(request, turn_boundaries)

    def _choose_regular_positions(self, request: Request, boundaries: list[int]) -> list[int]:
        """Return the positions for a request's regular checkpoints, among its turn boundaries and its branch point."""
        positions = list[int]()

        def add(position: int) -> None:
            is_far_from_others = all(abs(position - other) >= MIN_PREFIX_TOKENS for other in positions)
            if position >= MIN_PREFIX_TOKENS and is_far_from_others:
                bisect.insort(positions, position)

        for boundary in boundaries:
            add(boundary)
        # The prompt diverges from all cached sequences here, as when a document is followed by different questions.
        branch_point = self._prefixes.find_branch(request.tokens)
        n_cached = request.num_computed_tokens
        is_in_new_message = len(positions) > 1 and n_cached <= positions[-2] < branch_point
        if n_cached < branch_point < len(request.tokens) and (len(positions) < MAX_CHECKPOINTS or is_in_new_message):
            add(branch_point)
        while len(positions) > MAX_CHECKPOINTS:
            # The first and last are used most. Without another, a prompt continues from the one before it.
            saved_tokens = {position: position - previous for previous, position in itertools.pairwise(positions[:-1])}
            positions.remove(min(saved_tokens, key=saved_tokens.__getitem__))
        return positions

    def _has_room_for_checkpoints(self, n_checkpoints: int) -> bool:
        return not self._count_excess_bytes(self._running_lengths(), self._spare_bytes, n_checkpoints)

    def list_stops(self, request: Request) -> list[int]:
        """Return the positions at which the request's prefill stops for a checkpoint."""
        return [*self.checkpoint_positions.get(request, ()), *self._optional_positions.get(request, ())]

    def checkpoint_if_due(self, request: Request) -> None:
        """Save a checkpoint if one is planned at the position that the request's prefill has reached.

        A regular checkpoint also writes the prefix to any disk tier. An optional one is skipped if memory is short.
        """
        position = request.num_computed_tokens
        if position in self._checkpoints_by_request[request]:  # The checkpoint already exists.
            return
        if position in self.checkpoint_positions.get(request, ()):  # A regular checkpoint is due.
            self._stay_below_max_checkpoints(request)
            checkpoint_id = self._save_checkpoint(request, position)
            if position < max(self.checkpoint_positions[request]):
                self._anchor_checkpoint_ids.add(checkpoint_id)
            if self._disk is not None and not request.skips_cache:
                self._disk.save(request.cache_id, request.tokens[:position])
        elif position in self._optional_positions.get(request, ()) and self._has_room_for_checkpoints(1):
            checkpoint_id = self._save_checkpoint(request, position)
            self._optional_checkpoint_ids.add(checkpoint_id)

    def _save_checkpoint(self, request: Request, position: int) -> int:
        """Save a checkpoint of the request's cache, which has reached `position`. Return the checkpoint's ID."""
        checkpoint_id = self.next_cache_id()
        self._checkpoints_by_request[request][position] = checkpoint_id
        self.evict_prefixes(self._running_lengths())  # Eviction leaves room for all of `_checkpoints_by_request`.
        self._model_runner.save_checkpoint(checkpoint_id, request.cache_id)
        self._allocated_checkpoint_ids.add(checkpoint_id)
        return checkpoint_id

    def _stay_below_max_checkpoints(self, request: Request) -> None:
        """If the request has `MAX_CHECKPOINTS` regular checkpoints, remove one or make it optional."""
        saved_ids = self._checkpoints_by_request[request]  # Checkpoint IDs by position.
        optional_ids = self._optional_checkpoint_ids
        regular_positions = {position for position in saved_ids if saved_ids[position] not in optional_ids}
        if len(regular_positions) < MAX_CHECKPOINTS:
            return
        position = self._select_replaced_checkpoint(request, regular_positions)
        is_anchor = saved_ids[position] in self._anchor_checkpoint_ids
        # Leave as much memory free as the optional checkpoints take, because running out drops them all.
        if is_anchor and self._has_room_for_checkpoints(len(optional_ids) + 2):
            optional_ids.add(saved_ids[position])
        else:
            del saved_ids[position]

    def _select_replaced_checkpoint(self, request: Request, saved_positions: set[int]) -> int:
        """Return the earliest of `saved_positions` whose checkpoint the request does not need.

        Each planned position that the prefill has passed needs the nearest checkpoint at or before that position. The
        caller must have more saved checkpoints than such positions, so that one checkpoint is left over.
        """
        unneeded = set(saved_positions)
        for planned in self.checkpoint_positions[request]:
            # A checkpoint that was inherited from an earlier request may lie a few tokens past the planned position.
            usable = [saved for saved in saved_positions if saved <= planned + BOUNDARY_TOLERANCE_TOKENS]
            if usable and planned < request.num_computed_tokens:
                unneeded.discard(max(usable))
        return min(unneeded)

    def release(self, request: Request) -> None:
        """Move the request's KV cache, if it still has one, into the prefix cache. That of a benchmark is freed."""
        checkpoints = self._checkpoints_by_request.pop(request, {})
        if request.cache_id and request.skips_cache:
            self._free_caches([request.cache_id])
        elif request.cache_id:
            tokens = request.tokens[: request.num_computed_tokens]
            if self._disk is not None:
                self._disk.save(request.cache_id, tokens, len(request.prompt))
            self._cache_prefix(request.cache_id, tokens, checkpoints, min(len(request.prompt), len(tokens)))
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
        """Copy a prefilled prompt into the prefix cache now, unless that can wait until the request ends."""
        if request.skips_cache:
            return
        checkpoints = self._checkpoints_by_request[request].copy()
        can_rewind_after_decoding = bool(checkpoints) or self._model_runner.kv_caches.is_trimmable(request.cache_id)
        if can_rewind_after_decoding and not self._can_any_reuse_prompt(waiting, prefilling=request):
            return
        copy_id = self.next_cache_id()
        length = request.num_computed_tokens
        self._model_runner.fork(copy_id, request.cache_id, length)
        self._cache_prefix(copy_id, request.tokens[:length], checkpoints, len(request.prompt))

    def _can_any_reuse_prompt(self, waiting: Iterable[Request], prefilling: Request) -> bool:
        return any(self.count_reusable_tokens(request, prefilling) > 0 for request in waiting)

    def can_admit(self, request: Request, others: Iterable[Request]) -> bool:
        """Whether `request` fits alongside `others`, after evicting prefixes. A lone request always fits."""
        lengths = [len(candidate.tokens) for candidate in (request, *others)]
        return len(lengths) == 1 or self.ensure_capacity(lengths)

    def ensure_capacity(self, lengths: list[int]) -> bool:
        """Evict prefixes to let rows of these lengths grow, padded to the longest. Return whether they fit."""
        excess_bytes = self.evict_prefixes([max(lengths)] * len(lengths))
        return excess_bytes == 0 or excess_bytes < self._available_bytes() // 2

    def reserve_draft(self, length: int, n_windows: int = 1) -> bool:
        """Make room for the only running request to grow to `length` tokens with a new draft. Return whether it fits.

        `n_windows` is the number of speculative drafts being verified, including the new draft.
        """
        # Rolling back a draft takes a snapshot, except that some models can simply trim the newest draft off the cache.
        can_trim_newest_draft = not self._model_runner.kv_caches.recomputes_on_rollback
        n_snapshots = n_windows - 1 if can_trim_newest_draft else n_windows
        if n_windows > 1:  # A second or later draft must fit without evicting prefixes.
            excess_bytes = self._count_excess_bytes([length], self._spare_bytes, n_snapshots)
            return excess_bytes == 0
        # The budget is sized for one draft, but cached prefixes may be occupying that memory.
        self.evict_prefixes([length], n_snapshots)
        return True

    def drop(self, request: Request) -> None:
        """Free the request's KV cache without caching its prefix."""
        self._free_caches([request.cache_id])
        request.cache_id = 0
        self.release(request)

    def export_prefixes(self, prompt: list[int] | None) -> Iterator[ExportedPrefix]:
        """See `PortableCache`, as for the next three methods. Steps may run between two items."""
        with self._between_steps():
            if prompt is None:
                entries = reversed(self._prefixes.entries.items())
                wanted = [(cache_id, len(entry.tokens)) for cache_id, entry in entries if not entry.is_demoted]
            else:
                wanted = [self._prefixes.find_longest(prompt)]
        for cache_id, length in wanted:
            with self._between_steps():
                exported = self._export_prefix(cache_id, length)
            if exported:
                yield exported

    def _export_prefix(self, cache_id: int, length: int) -> ExportedPrefix | None:
        """Return a view of the start of a cached sequence and its regular checkpoints, or None if it was evicted."""
        entry = self._prefixes.entries.get(cache_id)
        if entry is None or len(entry.tokens) < length:
            return None
        store = self._model_runner.kv_caches
        checkpoints = {
            position: checkpoint_id
            for position, checkpoint_id in entry.checkpoints.items()
            if position < length and checkpoint_id not in self._optional_checkpoint_ids
        }
        fork_id = self.next_cache_id()
        store.fork(fork_id, cache_id, length)
        if not entry.is_trimmable and length < len(entry.tokens):
            store.restore_checkpoint(fork_id, entry.checkpoints[length])
        cache_ids = [fork_id, *checkpoints.values()]
        leaves = [leaf for each in cache_ids for leaf in iter_leaf_caches(store.get(each))]
        offer = PrefixOffer(
            tokens=entry.tokens[:length],
            prompt_length=min(entry.prompt_length, length),
            size_bytes=sum(map(store.cache_bytes, cache_ids)),
            checkpoints=tuple(checkpoints),
        )
        store.drop(fork_id)
        parts = export_layers(leaves, length)
        self._outgoing[parts] = cache_id, offer
        return ExportedPrefix(offer, parts)

    def holds_prefix(self, offer: PrefixOffer) -> bool:
        with self._between_steps():
            return offer.is_covered_by(self._prefixes.entries.values())

    def begin_import(self, offer: PrefixOffer, *, may_evict: bool) -> bool:
        with self._between_steps():
            self._incoming = offer
            if may_evict:
                self.evict_prefixes(self._running_lengths())
            if self._count_excess_bytes(self._running_lengths(), self._spare_bytes):
                self._incoming = None
            return self._incoming is not None

    def end_import(self, offer: PrefixOffer, parts: list[memoryview]) -> None:
        self._incoming = None
        if not parts:
            return
        store = self._model_runner.kv_caches
        cache_id = self.next_cache_id()
        checkpoints = {position: self.next_cache_id() for position in offer.checkpoints}
        caches = {cache_id: store.new_cache()}
        caches |= {checkpoint_id: select_checkpointed(store.new_cache()) for checkpoint_id in checkpoints.values()}
        leaves = [leaf for cache in caches.values() for leaf in iter_leaf_caches(cache)]
        import_layers(leaves, len(offer.tokens), parts)
        with self._between_steps():
            for each_id, cache in caches.items():
                store.put(each_id, cache)
            self._allocated_checkpoint_ids.update(checkpoints.values())
            self._cache_prefix(cache_id, offer.tokens, checkpoints, offer.prompt_length)

    @contextmanager
    def _between_steps(self) -> Iterator[None]:
        """Allow changes to the index outside a step. They would invalidate the eviction plan of an idle engine."""
        self.prepare_step()
        try:
            yield
        finally:
            if not self._checkpoints_by_request:
                self.prepare_idle()

    def clear(self) -> None:
        """Free all caches, including those of running requests."""
        self._prefixes = PrefixIndex()
        self._checkpoints_by_request = {}
        self._allocated_checkpoint_ids = set()
        self._optional_checkpoint_ids = set()
        self._has_sent_eviction_plan = False
        self._model_runner.clear()

    def _cache_prefix(self, cache_id: int, tokens: list[int], checkpoints: Checkpoints, prompt_length: int) -> None:
        """Add a cache to the prefix index, free the entries that it supersedes, and evict others to stay in budget."""
        entry = PrefixEntry(tokens, self._model_runner.kv_caches.is_trimmable(cache_id), checkpoints, prompt_length)
        self._free_caches(self._prefixes.add(cache_id, entry))
        self.evict_prefixes([])

    def evict_prefixes(self, running_lengths: list[int], n_snapshots: int = 0) -> int:
        """Trim and evict cached prefixes on all ranks, until they fit in memory and number at most `_MAX_PREFIXES`.

        Leave room for running sequences of `running_lengths` and for `n_snapshots` snapshots. Optional checkpoints are
        dropped before any prefix. Return the bytes that still exceed the limit when no prefix is left, or else 0.
        """
        if self._optional_checkpoint_ids and self._count_excess_bytes(running_lengths, self._spare_bytes, n_snapshots):
            self._drop_optional_checkpoints()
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

    def _drop_optional_checkpoints(self) -> None:
        for checkpoints in self._list_checkpoint_owners():
            for position, checkpoint in list(checkpoints.items()):
                if checkpoint in self._optional_checkpoint_ids:
                    del checkpoints[position]

    def _count_excess_bytes(self, running_lengths: list[int], spare_bytes: Sequence[int], n_snapshots: int = 0) -> int:
        """Return by how many bytes the caches exceed the memory limit on the fullest rank, or 0.

        A rank's limit is its reservation plus `spare_bytes[rank]`. `n_snapshots` is the number of snapshots that the
        caller needs room for, including those that already exist.
        """
        prefix_lengths = [len(entry.tokens) for entry in self._prefixes.entries.values()]
        n_checkpoints = len(self._used_checkpoints())
        in_transit = [self._incoming] if self._incoming else []
        for cache_id, offer in self._outgoing.values():
            entry = self._prefixes.entries.get(cache_id)
            if entry is None or len(entry.tokens) < len(offer.tokens):  # Its eviction has freed nothing yet.
                in_transit.append(offer)
        for offer in in_transit:
            prefix_lengths.append(len(offer.tokens))
            n_checkpoints += len(offer.checkpoints)
        n_snapshots = max(n_snapshots, self._model_runner.kv_caches.count_snapshots())
        # A snapshot is as large as a checkpoint, so the budget counts them together.
        return self._budget.excess_bytes(prefix_lengths + running_lengths, n_checkpoints + n_snapshots, spare_bytes)

    def _running_lengths(self) -> list[int]:
        return [len(request.tokens) for request in self._checkpoints_by_request]

    def _list_checkpoint_owners(self) -> list[Checkpoints]:
        prefix_checkpoints = [entry.checkpoints for entry in self._prefixes.entries.values()]
        return [*self._checkpoints_by_request.values(), *prefix_checkpoints]

    def _used_checkpoints(self) -> set[int]:
        return {checkpoint for checkpoints in self._list_checkpoint_owners() for checkpoint in checkpoints.values()}

    def _free_unused_checkpoints(self) -> None:
        unused = self._allocated_checkpoint_ids - self._used_checkpoints()
        self._allocated_checkpoint_ids -= unused
        self._optional_checkpoint_ids &= self._allocated_checkpoint_ids
        self._anchor_checkpoint_ids &= self._allocated_checkpoint_ids
        self._free_caches(sorted(unused))

    def _free_caches(self, cache_ids: Iterable[int]) -> None:
        for cache_id in cache_ids:
            self._model_runner.drop(cache_id)
