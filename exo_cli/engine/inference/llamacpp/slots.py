"""Lease a server's slots to requests, and carry out the saves and restores that the `SlotTable` decides."""

import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace

from exo_cli.engine.inference.fallbacks import log_note
from exo_cli.engine.inference.llamacpp.checkpoints import rewind_checkpoints
from exo_cli.engine.inference.llamacpp.disk_states import DiskStates
from exo_cli.engine.inference.llamacpp.slot_claim import SlotClaim
from exo_cli.engine.inference.llamacpp.slot_files import SlotFileError, SlotFiles
from exo_cli.engine.inference.llamacpp.slot_table import (
    CacheShape,
    SavedState,
    ServerRequest,
    SlotTable,
    StateKind,
    match_prompt,
)
from exo_cli.engine.inference.prefixes import MIN_PREFIX_TOKENS, ExportedPrefix, PrefixEntry, PrefixOffer

_POLL_SECONDS = 0.05
_PERSIST_DELAY_SECONDS = 2.0
"""How long the server must be idle before its slots are copied to disk. Most of an agent's steps follow sooner."""
_CLOSE_SECONDS = 5.0
_HANG_UP_SECONDS = 0.5
"""How long a client's hang-up may take to get here after its next request."""
_UNKNOWN_TOKEN = -1


class SlotPool:
    """Hands out a server's slots, and saves and restores their contents. Thread-safe.

    `files` copies a slot to and from RAM, through the server's slot files. `disk` also keeps those copies on disk.
    """

    def __init__(self, table: SlotTable, files: SlotFiles, disk: DiskStates | None = None) -> None:
        self._table = table
        self._files = files
        self._disk = disk
        self._reserved_bytes = table.limit_bytes  # `set_spare_bytes` later raises the table's limit above this.
        self._condition = threading.Condition()  # Locks the table, and wakes the waiting requests.
        self._arriving: set[SlotClaim] = set()  # These wait only for the lock.
        self._following: set[SlotClaim] = set()  # These wait for a prefix that another request is prefilling.
        self._claims_in_line: list[SlotClaim] = []
        self._persist_timer: threading.Timer | None = None
        self._unconfirmed_restores: dict[SlotClaim, SavedState] = {}  # Kept until the server reports its reuse.

    @property
    def shape(self) -> CacheShape:
        return self._table.shape

    @property
    def saved_bytes(self) -> int:
        return self._table.saved_bytes

    def set_spare_bytes(self, spare_bytes: int) -> None:
        """Let the saved states use `spare_bytes` of RAM beyond their reservation, and evict those that exceed it."""
        self._table.limit_bytes = self._reserved_bytes + spare_bytes
        # Do not wait for a thread that holds the lock to save or restore a slot. That thread evicts when it is done.
        has_lock = self._condition.acquire(timeout=_POLL_SECONDS)
        if has_lock:
            self._table.evict()
            self._condition.release()

    def acquire(self, claim: SlotClaim, *, is_resuming: bool = False) -> int | None:
        """Wait for a free slot, load the best cached prefix of the prompt into it, and return it. None if cancelled.

        `is_resuming` marks a response that gave up its slot midway. It goes first, and its prefill makes no stops.
        An idle prefill also gets None if it is not worthwhile, or would evict another conversation.
        """
        self._arriving.add(claim)
        with self._condition:
            if not self._wait_for_turn(claim, is_resuming=is_resuming):
                return None
            if not claim.is_idle:
                self._load_from_disk(claim)
            elif not self._table.prepare_idle_prefill(claim):
                return None
            assignment = self._table.assign(claim)
            if is_resuming:
                claim.is_prefilling = False
                claim.stops.clear()
                claim.copies.clear()
            try:
                self._save_and_erase(assignment.save, assignment.erase)
                if assignment.restore is not None:
                    self._restore(claim, assignment.slot, assignment.restore)
            except BaseException:
                claim.position = 0  # The slot's content is now unknown, so leave no prefix for reuse.
                self.release(assignment.slot)
                raise
            self._table.evict()  # A state loaded from disk may have put the saved states over their RAM limit.
            self._wait_for_arrivals()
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
        if claim.is_launching_alone:
            with self._condition:
                claim.is_launching_alone = False
                self._condition.notify_all()
        restored_state = self._unconfirmed_restores.pop(claim, None)
        if restored_state is None:
            return
        expected_tokens = match_prompt(restored_state.entry, claim.tokens[: claim.request_end])
        if cached_tokens < expected_tokens - MIN_PREFIX_TOKENS:  # Recomputing a few tokens is normal.
            with self._condition:
                self._discard(restored_state, f"llama.cpp reused {cached_tokens} of {expected_tokens} tokens")

    @contextmanager
    def open_request(self, claim: SlotClaim, slot: int, max_end: int) -> Iterator[ServerRequest]:
        """Make any copy of the slot that is due, and yield the request that the caller must then run on the server."""
        with self._condition:
            self._copy_if_due(claim, slot)
            while any(other.is_launching_alone for other in self._table.list_other_accounts(claim)):
                self._condition.wait(_POLL_SECONDS)
            request = self._table.plan_request(claim, max_end)
        try:
            yield request
        finally:
            claim.request_end = 0
            claim.is_launching_alone = False

    def end_prefill(self, claim: SlotClaim) -> bool:
        """Let a claim's output begin, unless other requests wait for a copy of its slot. Return whether it may."""
        with self._condition:
            claim.is_prefilling = False
            claim.position = claim.request_end
            return not claim.copies

    def _copy_if_due(self, claim: SlotClaim, slot: int) -> None:
        reached = {position for position in claim.copies if position <= claim.position}
        if not reached and not self._table.is_losing_boundary(claim):
            return
        claim.copies -= reached
        entry = claim.describe_slot(is_trimmable=self.shape.is_trimmable)
        kind = StateKind.ANCHOR if claim.position in claim.anchors else StateKind.STEP
        if claim.is_idle and not self._table.has_spare_ram(entry):
            return
        self._save(slot, entry, kind)
        if self._table.is_losing_boundary(claim):  # The copy was not kept, and another would fare no better.
            claim.kept_boundaries = ()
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
            if self._disk is not None:
                self._schedule_persist(_PERSIST_DELAY_SECONDS)

    def _schedule_persist(self, delay_seconds: float) -> threading.Timer:
        if self._persist_timer is not None:
            self._persist_timer.cancel()
        timer = self._persist_timer = threading.Timer(delay_seconds, self._persist_idle_slots)
        timer.daemon = True
        timer.start()
        return timer

    def _persist_idle_slots(self) -> None:
        """Copy the idle conversations that are due to disk, unless that would delay a request."""
        assert self._disk is not None, "only a pool with a disk tier schedules this"
        with self._condition, suppress(ConnectionError):  # The engine reports a lost server.
            for slot, entry in self._table.idle.items():
                if self._table.running or self._arriving or self._claims_in_line:
                    return
                if self._disk.is_due(entry.tokens, StateKind.STEP):
                    self._save(slot, entry)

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
                    checkpoints=tuple(state.entry.checkpoints),
                    is_anchor=state.kind is StateKind.ANCHOR,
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
                checkpoints = dict.fromkeys(offer.checkpoints, 0)
                entry = PrefixEntry(offer.tokens, self.shape.is_trimmable, checkpoints, offer.prompt_length)
                self._keep(SavedState(entry, parts.pop(), StateKind.ANCHOR if offer.is_anchor else StateKind.STEP))

    def close(self) -> None:
        """Finish the copies to disk, for which the server must still run. One that hangs is not waited for."""
        if self._disk is not None:
            self._schedule_persist(0).join(_CLOSE_SECONDS)
            self._disk.close()

    def _wait_for_turn(self, claim: SlotClaim, *, is_resuming: bool) -> bool:
        """Wait until `claim` is first in line and the table has room for it. Return False if cancelled."""
        self._mark_arrived(claim)
        self._wait_for_interrupted_stream(claim)
        while self._table.follow(claim) and not claim.cancelled():
            self._following.add(claim)
            self._condition.wait(_POLL_SECONDS)
            self._following.remove(claim)
            self._mark_arrived(claim)
        # A response that resumes after giving up its slot has already waited in line once, so it goes first.
        place_in_line = 0 if is_resuming else len(self._claims_in_line)
        self._claims_in_line.insert(place_in_line, claim)
        try:
            while not claim.cancelled():
                is_next = self._claims_in_line[0] is claim and self._table.has_room(claim)
                # Check again, because a request that was ahead in line may now be prefilling a shared prefix.
                if is_next and not self._table.follow(claim):
                    return True
                self._condition.wait(_POLL_SECONDS)
            return False
        finally:
            self._claims_in_line.remove(claim)
            self._condition.notify_all()

    def _wait_for_interrupted_stream(self, claim: SlotClaim) -> None:
        """Wait for the slot of a response that a claim may replace, if its client hangs up soon."""
        deadline = time.monotonic() + _HANG_UP_SECONDS
        while (streams := self._table.list_better_streams(claim)) and not claim.cancelled():
            if time.monotonic() >= deadline and not any(stream.cancelled() for stream in streams):
                return
            self._condition.wait(_POLL_SECONDS)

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
            self._files.erase(slot)

    def _save(self, slot: int, entry: PrefixEntry, kind: StateKind = StateKind.STEP) -> SavedState | None:
        """Save a slot, whose tokens `entry` lists, in RAM and on any disk tier. Drop a failed or empty copy."""
        estimated_bytes = self._table.count_bytes(entry)
        self._table.evict(estimated_bytes)  # Make room before the copy.
        try:
            data, n_copied = self._files.save(slot, estimated_bytes)
        except SlotFileError as error:
            log_note("a prefix was not kept", str(error))
            return None
        if n_copied < MIN_PREFIX_TOKENS:
            return None
        # After a cancellation, the server may have processed more tokens than `entry` lists.
        tokens = entry.tokens[:n_copied] + [_UNKNOWN_TOKEN] * (n_copied - len(entry.tokens))
        state = SavedState(replace(entry, tokens=tokens, prompt_length=min(entry.prompt_length, n_copied)), data, kind)
        self._keep(state)
        return state

    def _keep(self, state: SavedState) -> None:
        self._table.add(state)
        self._table.evict()  # The real size may still exceed the limit.
        if self._disk is not None:
            self._disk.store(state)

    def _restore(self, claim: SlotClaim, slot: int, state: SavedState) -> None:
        """Load a state into `slot`. On failure, the claim prefills from position 0."""
        try:
            self._files.restore(slot, state.data)
        except SlotFileError as error:
            self._files.erase(slot)
            self._discard(state, str(error))
            claim.position = 0
            claim.checkpoints = []
        else:
            self._unconfirmed_restores[claim] = state
            claim.has_exact_position = claim.position == len(state.entry.tokens)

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

    def __init__(self, pool: SlotPool, claim: SlotClaim) -> None:
        self._pool = pool
        self.claim = claim
        self._slot: int | None = None
        self.cached_tokens: int | None = None
        self.queue_seconds = 0.0

    @property
    def request_fields(self) -> dict[str, int | None]:
        """What a request to the server needs in order to run in this slot."""
        return {"id_slot": self._slot}

    def reserve(self, tokens: list[int], reserved_tokens: int) -> bool:
        """Hold a slot for the prompt `tokens`, with a KV cache of size `reserved_tokens`. False means cancelled."""
        if self._slot is None:
            start = time.perf_counter()
            self._acquire_slot(tokens, reserved_tokens, is_resuming=False)
            self.queue_seconds = time.perf_counter() - start
        elif self._pool.extend(self.claim, reserved_tokens):
            self._replace_tokens(tokens)
        else:  # The KV cache has no room to grow. Give the slot back so that other requests can finish, and wait.
            self.close()
            self._acquire_slot(tokens, reserved_tokens, is_resuming=True)
        return self._slot is not None

    def _acquire_slot(self, tokens: list[int], reserved_tokens: int, *, is_resuming: bool) -> None:
        """Start a new claim for the prompt `tokens`, and wait for its slot. `_slot` stays None if cancelled."""
        self.claim = self.claim.restart(tokens, reserved_tokens)
        self._slot = self._pool.acquire(self.claim, is_resuming=is_resuming)

    def _replace_tokens(self, tokens: list[int]) -> None:
        """Continue the response with another completion's tokens, which may differ from the slot's near their end."""
        claim = self.claim
        if tokens is not claim.tokens:
            position = match_prompt(claim.describe_slot(is_trimmable=self._pool.shape.is_trimmable), tokens)
            claim.has_exact_position &= position == claim.position
            claim.position = position
            claim.tokens = tokens

    def open_request(self, max_end: int) -> AbstractContextManager[ServerRequest]:
        """See `SlotPool.open_request`."""
        assert self._slot is not None, "only a claim with a slot sends requests"
        return self._pool.open_request(self.claim, self._slot, max_end)

    def record_progress(self, cached_tokens: int, processed_tokens: int) -> None:
        """Record that the server's prefill has reused `cached_tokens` and has reached position `processed_tokens`."""
        claim, shape = self.claim, self._pool.shape
        if processed_tokens == cached_tokens:  # The request has begun.
            claim.checkpoints = rewind_checkpoints(claim.checkpoints, cached_tokens)
        elif not shape.is_trimmable:
            batch = claim.position, processed_tokens
            claim.checkpoints = shape.checkpoint_rules.apply_batch(claim.checkpoints, *batch, claim.request_end)
        self._pool.confirm(claim, cached_tokens)
        claim.position = processed_tokens
        claim.has_exact_position = False
        if self.cached_tokens is None:  # Later reports may count this request's own prefill as a cache hit.
            self.cached_tokens = cached_tokens

    def record_prefill(self, cached_tokens: int) -> None:
        """Like `record_progress`, for all batches of a request that was not streamed."""
        end = self.claim.request_end
        batch_starts = self._pool.shape.checkpoint_rules.predict(cached_tokens, end)
        for position in sorted({cached_tokens, *batch_starts, end}):
            self.record_progress(cached_tokens, position)

    def record_output(self) -> None:
        """Record that the server has sent the claim's last token, which it has yet to put in the slot."""
        self.claim.position = len(self.claim.tokens) - 1

    def record_end(self, n_tokens: int) -> None:
        """Record that a request has ended by itself, and left `n_tokens` in the slot."""
        self.claim.position = min(n_tokens, len(self.claim.tokens))
        self.claim.has_exact_position = n_tokens == self.claim.position

    def end_prefill(self) -> bool:
        """See `SlotPool.end_prefill`."""
        return not self.claim.is_prefilling or self._pool.end_prefill(self.claim)

    def close(self) -> None:
        """Give the slot back. Idempotent."""
        if (slot := self._slot) is not None:
            self._slot = None
            self._pool.release(slot)
