"""Lease a server's slots to requests, and carry out the saves and restores that the `SlotTable` decides.

A slot holds one sequence in llama-server's KV cache. A saved state is a copy of a slot in RAM, from which a later
prompt can reuse a prefix. A cache is trimmable if it can be cut back to any prefix (full attention).

A `SlotClaim` is a request's prompt and KV cache reservation. Its `stops` are the positions at which its prefill pauses
so that the slot can be saved. The `StateKind` says what a state is for: `STEP` for the conversation's next request,
`ANCHOR` for other prompts that branch off there, and `INTERVAL` for prompts that share only part of a system prompt.
"""

import threading
import time
from collections.abc import Iterable, Iterator, Mapping

from exo_cli.engine.inference import Cancelled
from exo_cli.engine.inference.fallbacks import log_note
from exo_cli.engine.inference.llamacpp.disk_states import DiskStates
from exo_cli.engine.inference.llamacpp.slot_files import SlotFileError, SlotFiles
from exo_cli.engine.inference.llamacpp.slot_table import PREFILL_UNFINISHED, SavedState, SlotClaim, SlotTable, StateKind
from exo_cli.engine.inference.prefixes import MIN_PREFIX_TOKENS, ExportedPrefix, PrefixEntry, PrefixOffer

_POLL_SECONDS = 0.05
_SLOW_PREFILL_TOKENS_PER_SECOND = 200


class SlotPool:
    """Hands out a server's slots, and saves and restores their contents. Thread-safe.

    `files` copies a slot to and from RAM, through the server's slot files. `disk` also keeps those copies on disk.
    Without `files`, the pool only divides the KV cache, and the server chooses slots by itself.
    """

    def __init__(self, table: SlotTable, files: SlotFiles | None, disk: DiskStates | None = None) -> None:
        self._table = table
        self._files = files
        self._disk = disk
        self._reserved_bytes = table.limit_bytes  # `set_spare_bytes` later raises the table's limit above this.
        self._condition = threading.Condition()  # Locks the table, and wakes the waiting requests.
        self._arriving: set[SlotClaim] = set()  # These wait only for the lock.
        self._following: set[SlotClaim] = set()  # These wait for a prefix that another request is prefilling.
        self._claims_in_line: list[SlotClaim] = []
        self._awaiting_empty_cache: set[SlotClaim] = set()
        self._unconfirmed_restores: dict[SlotClaim, SavedState] = {}  # Kept until the server reports its reuse.

    @property
    def chooses_slots(self) -> bool:
        return self._files is not None

    @property
    def allows_chunks(self) -> bool:
        """Whether a prompt can be prefilled in chunks, by sending ever longer prefixes of it."""
        # If the server chose the slot, a short first chunk could make it discard a longer prefix cached in that slot.
        if not self.chooses_slots:
            return False
        # Some servers abort if a chunk happens to equal the tokens that the slot already holds.
        return not self._table.shape.aborts_on_repeat

    @property
    def saved_bytes(self) -> int:
        return self._table.saved_bytes

    def set_spare_bytes(self, spare_bytes: int) -> None:
        """Let the saved states use `spare_bytes` of RAM beyond their reservation, and evict those that exceed it."""
        if self._files is None:  # This pool saves no states.
            return
        self._table.limit_bytes = self._reserved_bytes + spare_bytes
        # Do not wait for a thread that holds the lock to save or restore a slot. That thread evicts when it is done.
        has_lock = self._condition.acquire(timeout=_POLL_SECONDS)
        if has_lock:
            self._table.evict()
            self._condition.release()

    def acquire(self, claim: SlotClaim, cancelled: Cancelled, *, is_resuming: bool = False) -> int | None:
        """Wait for a free slot, load the best cached prefix of the prompt into it, and return it. None if cancelled.

        `is_resuming` marks a response that gave up its slot midway. It goes first, and saves no states during prefill.
        An idle prefill also gets None if it is not worthwhile, or would evict another conversation.
        """
        self._arriving.add(claim)
        with self._condition:
            if not self._wait_for_turn(claim, cancelled, is_resuming=is_resuming):
                return None
            if not claim.old_prompt:
                self._load_from_disk(claim)
            elif not self._table.prepare_idle_prefill(claim):
                return None
            assignment = self._table.assign(claim)
            if is_resuming:
                claim.stops.clear()  # Without stops, the prefill never pauses to save a state.
            try:
                self._save_and_erase(assignment.save, assignment.erase)
                if assignment.restore is not None:
                    self._restore(claim, assignment.slot, assignment.restore, cancelled)
            except BaseException:
                claim.position = 0  # The slot's content is now unknown, so leave no prefix for reuse.
                self.release(assignment.slot)
                raise
            self._table.evict()  # A state loaded from disk may have put the saved states over their RAM limit.
            claim.takes_stops = not is_resuming and claim.uses_cache and not claim.old_prompt
            self._wait_for_arrivals()
            claim.takes_stops = False
            return assignment.slot

    def extend(self, claim: SlotClaim, reserved_tokens: int) -> bool:
        """Grow a running request's KV cache reservation, clearing idle slots for it. False means there is no room."""
        if reserved_tokens <= claim.reserved_tokens:
            return True
        with self._condition:
            clearing = self._table.extend(claim, reserved_tokens)
            if clearing is None:
                return False
            to_save, to_erase = clearing
            self._save_and_erase(to_save, to_erase)
            return True

    def confirm(self, claim: SlotClaim, cached_tokens: int) -> None:
        """Handle the server's report that it has begun a prompt and has reused `cached_tokens` of it.

        Stop counting the slot's previous tokens against the KV cache. Discard a restored state that was not reused.
        """
        claim.inherited_tokens = 0  # The server has now dropped the previous tokens that the prompt does not share.
        restored_state = self._unconfirmed_restores.pop(claim, None)
        expected_tokens = claim.position
        # Some builds report a successful restore and then reuse nothing. Recomputing a few tokens is normal, however.
        tolerance_tokens = MIN_PREFIX_TOKENS
        if restored_state and cached_tokens < expected_tokens - tolerance_tokens:
            with self._condition:
                self._discard(restored_state, f"llama.cpp reused {cached_tokens} of {expected_tokens} tokens")

    def find_stop(self, claim: SlotClaim) -> int | None:
        """Return the next position at which the prefill must pause to save its slot, or None if there is none."""
        # This test needs no lock, because other threads never remove a stop, and add a first one only in `acquire`.
        if not claim.stops:
            return None
        with self._condition:
            return min(claim.stops)

    def reach_stop(self, claim: SlotClaim, slot: int, position: int) -> None:
        """Handle a prefill that has paused at `position`: save its slot if needed, and wake the waiting requests."""
        with self._condition:
            kind = claim.stops.pop(position)
            tokens = claim.tokens[:position]
            claim.position = position
            is_trimmable = self._table.shape.is_trimmable
            should_save = (
                kind is StateKind.ANCHOR  # Other prompts branch off here.
                or not is_trimmable  # The cache cannot be cut back to this position later.
                or position in claim.awaited  # Another request waits for this prefix.
                or (self._disk is not None and self._disk.is_due(tokens, kind))
            )
            if should_save and (not claim.old_prompt or self._table.has_spare_ram(position)):
                self._save(slot, PrefixEntry(tokens, is_trimmable, checkpoints={}, prompt_length=position), kind)
            # `refresh` moves this prompt's states to the end of the eviction order. An interval state does not deserve
            # that protection, because it is only a guess at where another prompt will diverge.
            if kind is not StateKind.INTERVAL:
                self._table.refresh(claim)
            self._arriving |= self._following
            self._condition.notify_all()
            self._wait_for_arrivals()

    def release(self, slot: int) -> None:
        with self._condition:
            self._unconfirmed_restores.pop(self._table.running[slot], None)
            self._table.release(slot)
            self._table.evict()
            self._condition.notify_all()

    def export_prefixes(self, prompt: list[int] | None) -> Iterator[ExportedPrefix]:
        """See `PortableCache`, as for the next three methods. An idle slot is saved first."""
        with self._condition:
            entries = self._table.list_exports(prompt)
        for entry in entries:
            with self._condition:  # Requests may have displaced the entry in the meantime.
                state = next((state for state in self._table.saved if state.entry is entry), None)
                for slot, idle_entry in self._table.idle.items():
                    if idle_entry is entry:
                        state = self._save(slot, entry)
            if state is not None:
                offer = PrefixOffer(
                    tokens=state.entry.tokens,
                    prompt_length=state.entry.prompt_length,
                    size_bytes=len(state.data),
                    is_anchor=state.kind is not StateKind.STEP,
                )
                self._table.exporting.append(state)
                try:
                    yield ExportedPrefix(offer, [state.data])
                finally:
                    self._table.exporting.remove(state)

    def holds_prefix(self, offer: PrefixOffer) -> bool:
        with self._condition:
            return offer.is_covered_by([*self._table.idle.values(), *(state.entry for state in self._table.saved)])

    def begin_import(self, offer: PrefixOffer, *, may_evict: bool) -> bool:
        with self._condition:
            if may_evict:
                self._table.evict(offer.size_bytes)
            if self._table.saved_bytes + offer.size_bytes > self._table.limit_bytes:
                return False
            self._table.importing_bytes = offer.size_bytes
            return True

    def end_import(self, offer: PrefixOffer, parts: list[memoryview]) -> None:
        with self._condition:
            self._table.importing_bytes = 0
            if parts:
                entry = PrefixEntry(offer.tokens, self._table.shape.is_trimmable, {}, offer.prompt_length)
                self._keep(SavedState(entry, parts.pop(), StateKind.ANCHOR if offer.is_anchor else StateKind.STEP))

    def close(self) -> None:
        if self._disk is not None:
            self._disk.close()

    def _wait_for_turn(self, claim: SlotClaim, cancelled: Cancelled, *, is_resuming: bool) -> bool:
        """Wait until `claim` is first in line and the table has room for it. Return False if cancelled."""
        self._mark_arrived(claim)
        while self._table.follow(claim) and not cancelled():
            self._following.add(claim)
            self._condition.wait(_POLL_SECONDS)
            self._following.remove(claim)
            self._mark_arrived(claim)
        # A response that resumes after giving up its slot has already waited in line once, so it goes first.
        place_in_line = 0 if is_resuming else len(self._claims_in_line)
        self._claims_in_line.insert(place_in_line, claim)
        try:
            while not cancelled():
                is_next = self._claims_in_line[0] is claim and self._table.has_room(claim)
                # Check again, because a request that was ahead in line may now be prefilling a shared prefix.
                if is_next and not self._table.follow(claim):
                    return True
                self._condition.wait(_POLL_SECONDS)
            return False
        finally:
            self._claims_in_line.remove(claim)
            self._condition.notify_all()

    def _wait_for_arrivals(self) -> None:
        """Let simultaneous requests, such as choices, load their slots first. Each copy waits for a running step."""
        self._condition.wait_for(lambda: not self._arriving, _POLL_SECONDS)

    def _mark_arrived(self, claim: SlotClaim) -> None:
        if claim in self._arriving:
            self._arriving.remove(claim)
            self._condition.notify_all()

    def _load_from_disk(self, claim: SlotClaim) -> None:
        """Add a state from disk to the table, if one serves more of the prompt than what is in memory."""
        if self._disk is not None and claim.uses_cache:
            disk_state = self._disk.load(claim.tokens, self._table.count_reusable(claim))
            if disk_state:
                self._table.add(disk_state)

    def _save_and_erase(self, save: Mapping[int, PrefixEntry], erase: Iterable[int]) -> None:
        for slot, entry in save.items():
            self._save(slot, entry)
        for slot in erase:
            self._erase(slot)

    def _erase(self, slot: int) -> None:
        if self._files is not None:
            self._files.erase(slot)

    def _save(self, slot: int, entry: PrefixEntry, kind: StateKind = StateKind.STEP) -> SavedState | None:
        """Save a slot, whose tokens `entry` lists, in RAM and on any disk tier. Drop a failed or unusable copy."""
        assert self._files is not None, "without files, the table has no room for states"
        estimated_bytes = self._table.shape.count_bytes(len(entry.tokens))
        self._table.evict(estimated_bytes)  # Make room before the copy.
        try:
            data, n_copied = self._files.save(slot, estimated_bytes)
        except SlotFileError as error:
            log_note("a prefix was not kept", str(error))
            return None
        # After a cancellation, the server may have processed more tokens than `entry` lists.
        has_untrimmable_excess = n_copied > len(entry.tokens) and not entry.is_trimmable
        if n_copied < MIN_PREFIX_TOKENS or has_untrimmable_excess:
            return None
        tokens = entry.tokens[:n_copied]
        prompt_length = min(entry.prompt_length, n_copied)
        copied_entry = PrefixEntry(tokens, entry.is_trimmable, checkpoints={}, prompt_length=prompt_length)
        state = SavedState(copied_entry, data, kind)
        self._keep(state)
        return state

    def _keep(self, state: SavedState) -> None:
        self._table.add(state)
        self._table.evict()  # The real size may still exceed the limit.
        if self._disk is not None:
            self._disk.store(state)

    def _restore(self, claim: SlotClaim, slot: int, state: SavedState, cancelled: Cancelled) -> None:
        """Load a state into `slot`, waiting to empty all other slots if needed. On failure, prefill from position 0."""
        error = self._try_restore(slot, state)
        are_other_slots_used = bool(self._table.idle) or len(self._table.running) > 1
        if error is not None and are_other_slots_used:
            # The state may fit only into an empty KV cache, because older llama.cpp builds also save the tokens that
            # have left a sliding window. So let the other requests finish, clear their slots, and try again.
            if not self._wait_until_alone(claim, cancelled):
                claim.position = 0
                return
            to_save, to_erase = self._table.clear_idle_slots(is_forced=True)
            self._save_and_erase(to_save, to_erase)
            error = self._try_restore(slot, state)
        if error is None:
            self._unconfirmed_restores[claim] = state
        else:
            self._discard(state, error)
            claim.position = 0

    def _try_restore(self, slot: int, state: SavedState) -> str | None:
        """Load a state into a slot. Return None, or the cause of a failure, which leaves the slot empty."""
        assert self._files is not None, "without files, the table has no states"
        try:
            self._files.restore(slot, state.data)
        except SlotFileError as error:
            self._erase(slot)
            return str(error)
        return None

    def _wait_until_alone(self, claim: SlotClaim, cancelled: Cancelled) -> bool:
        """Wait until all other running requests have finished or wait here too. False means cancelled or timed out."""
        # Wait about as long as it would take to prefill the prefix instead.
        deadline = time.monotonic() + claim.position / _SLOW_PREFILL_TOKENS_PER_SECOND
        self._awaiting_empty_cache.add(claim)
        try:
            while not self._awaiting_empty_cache.issuperset(self._table.running.values()):
                if cancelled() or time.monotonic() > deadline:
                    return False
                self._condition.wait(_POLL_SECONDS)
            return True
        finally:
            self._awaiting_empty_cache.remove(claim)

    def _discard(self, state: SavedState, cause: str) -> None:
        log_note("a saved prefix was dropped", cause)
        self._table.discard(state)
        if self._disk is not None:
            self._disk.discard(state)


class SlotLease:
    """One request's hold on a slot, through all of its completions.

    `cached_tokens` is what the server reused at first. What the request prefills itself is no cache hit.
    `queue_seconds` is how long it waited for its first slot.
    """

    def __init__(self, pool: SlotPool, claim: SlotClaim, cancelled: Cancelled) -> None:
        self._pool = pool
        self.claim = claim
        self._cancelled = cancelled
        self._slot: int | None = None
        self.cached_tokens: int | None = None
        self.queue_seconds = 0.0

    @property
    def request_fields(self) -> dict[str, int | None]:
        """What a request to the server needs in order to run in this slot."""
        return {"id_slot": self._slot} if self._pool.chooses_slots else {}

    def reserve(self, tokens: list[int], reserved_tokens: int) -> bool:
        """Hold a slot for the prompt `tokens`, with a KV cache of size `reserved_tokens`. False means cancelled."""
        if self._slot is None:
            start = time.perf_counter()
            self._acquire_slot(tokens, reserved_tokens, is_resuming=False)
            self.queue_seconds = time.perf_counter() - start
        elif self._pool.extend(self.claim, reserved_tokens):
            self.claim.tokens = tokens
        else:  # The KV cache has no room to grow. Give the slot back so that other requests can finish, and wait.
            self.close()
            self._acquire_slot(tokens, reserved_tokens, is_resuming=True)
        return self._slot is not None

    def _acquire_slot(self, tokens: list[int], reserved_tokens: int, *, is_resuming: bool) -> None:
        """Start a new claim for the prompt `tokens`, and wait for its slot. `_slot` stays None if cancelled."""
        old = self.claim
        self.claim = SlotClaim(tokens, reserved_tokens, old.boundaries, old.starts_turn, old.uses_cache, old.old_prompt)
        self._slot = self._pool.acquire(self.claim, self._cancelled, is_resuming=is_resuming)

    def record_progress(self, cached_tokens: int, processed_tokens: int) -> None:
        """Record that the server's prefill has reused `cached_tokens` and has reached position `processed_tokens`."""
        self._pool.confirm(self.claim, cached_tokens)  # Discards a restored state that the server failed to reuse.
        self.claim.position = processed_tokens
        self.claim.sent_tokens = PREFILL_UNFINISHED
        is_first_report = self.cached_tokens is None
        if is_first_report:  # Later reports may count this request's own prefill as a cache hit.
            self.cached_tokens = cached_tokens

    def find_stop(self) -> int | None:
        return self._pool.find_stop(self.claim)

    def reach_stop(self, position: int) -> None:
        assert self._slot is not None, "only a request with a slot has stops"
        self._pool.reach_stop(self.claim, self._slot, position)

    def close(self) -> None:
        """Give the slot back. Idempotent."""
        if (slot := self._slot) is not None:
            self._slot = None
            self._pool.release(slot)
