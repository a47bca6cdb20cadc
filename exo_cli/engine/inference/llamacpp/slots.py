"""Lease a server's slots to requests, and carry out the saves and restores that the `SlotTable` decides."""

import threading
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress

from exo_cli.engine.inference import Cancelled
from exo_cli.engine.inference.fallbacks import log_note
from exo_cli.engine.inference.llamacpp.disk_states import DiskStates
from exo_cli.engine.inference.llamacpp.slot_files import SlotFileError, SlotFiles
from exo_cli.engine.inference.llamacpp.slot_table import SavedState, SlotClaim, SlotTable, StateKind
from exo_cli.engine.inference.prefixes import MIN_PREFIX_TOKENS, PrefixEntry

_POLL_SECONDS = 0.05
_SLOW_PREFILL_TOKENS_PER_SECOND = 200


class SlotPool:
    """Thread-safe. Without `files`, it only divides the KV cache, and the server chooses slots by itself."""

    def __init__(self, table: SlotTable, files: SlotFiles | None, disk: DiskStates | None = None) -> None:
        self._table = table
        self._files = files
        self._disk = disk
        self._reserved_bytes = table.limit_bytes
        self._changed = threading.Condition()
        self._waiting: list[SlotClaim] = []
        self._blocked: set[SlotClaim] = set()
        self._restored: dict[SlotClaim, SavedState] = {}

    @property
    def chooses_slots(self) -> bool:
        return self._files is not None

    @property
    def allows_chunks(self) -> bool:
        """Whether any prefix of a prompt is safe to send.

        One that ends before what its slot holds would discard the rest, so that must be known. One that ends just
        there makes some servers abort.
        """
        return self.chooses_slots and not self._table.shape.aborts_on_repeat

    @property
    def saved_bytes(self) -> int:
        return self._table.saved_bytes

    def set_spare_bytes(self, spare_bytes: int) -> None:
        """Set the RAM that saved states may borrow. If a copy is under way, its thread frees the excess."""
        if self._files is None:
            return
        self._table.limit_bytes = self._reserved_bytes + spare_bytes
        if self._changed.acquire(timeout=_POLL_SECONDS):
            self._table.evict()
            self._changed.release()

    def acquire(self, claim: SlotClaim, cancelled: Cancelled, *, is_resuming: bool = False) -> int | None:
        """Wait for a slot and fill it with the prompt's best prefix. Return None if cancelled."""
        with self._changed:
            if not self._wait_for_turn(claim, cancelled, is_resuming=is_resuming):
                return None
            if self._disk is not None and claim.uses_cache:
                state = self._disk.load(claim.tokens, self._table.count_reusable(claim))
                if state:
                    self._table.add(state)
            assignment = self._table.assign(claim)
            if is_resuming:
                claim.stops.clear()
            try:
                self._clear(assignment.save, assignment.erase)
                if assignment.restore is not None:
                    self._restore(claim, assignment.slot, assignment.restore, cancelled)
            except BaseException:
                claim.position = 0
                self.release(assignment.slot)
                raise
            self._table.evict()
            return assignment.slot

    def extend(self, claim: SlotClaim, reserved_tokens: int) -> bool:
        """Let a running request fill more of the KV cache. Return False if there is no room."""
        if reserved_tokens <= claim.reserved_tokens:
            return True
        with self._changed:
            steps = self._table.extend(claim, reserved_tokens)
            if steps is None:
                return False
            save, erase = steps
            self._clear(save, erase)
            return True

    def confirm(self, claim: SlotClaim, cached_tokens: int) -> None:
        """Note what the server has reused. Some builds report a successful restore and then reuse nothing."""
        claim.inherited_tokens = 0
        state = self._restored.pop(claim, None)
        if state and cached_tokens < claim.position - MIN_PREFIX_TOKENS:
            with self._changed:
                self._discard(state, f"llama.cpp reused {cached_tokens} of {claim.position} tokens")

    def find_stop(self, claim: SlotClaim) -> int | None:
        """Return the position at which a prefill must stop next."""
        if not claim.stops:  # Only a claim that has stops gains more.
            return None
        with self._changed:
            return min(claim.stops)

    def reach_stop(self, claim: SlotClaim, slot: int, position: int) -> None:
        """Save a slot that holds the first `position` tokens of its prompt, if anything needs that."""
        with self._changed:
            kind = claim.stops.pop(position)
            tokens = claim.tokens[:position]
            claim.position = position
            is_trimmable = self._table.shape.is_trimmable
            is_needed = kind is StateKind.ANCHOR or not is_trimmable or position in claim.awaited
            if is_needed or (self._disk is not None and self._disk.is_due(tokens, kind)):
                self._save(slot, PrefixEntry(tokens, is_trimmable, {}, position), kind)
            if kind is not StateKind.INTERVAL:
                self._table.refresh(claim)
            self._changed.notify_all()

    def release(self, slot: int) -> None:
        with self._changed:
            self._restored.pop(self._table.running[slot], None)
            self._table.release(slot)
            self._table.evict()
            self._changed.notify_all()

    def close(self) -> None:
        if self._disk is not None:
            self._disk.close()

    def _wait_for_turn(self, claim: SlotClaim, cancelled: Cancelled, *, is_resuming: bool) -> bool:
        """Wait for any shared prefix, and then in line for room. A response that has begun goes first."""
        while self._table.follow(claim) and not cancelled():
            self._changed.wait(_POLL_SECONDS)
        self._waiting.insert(0 if is_resuming else len(self._waiting), claim)
        try:
            while not cancelled():
                if self._waiting[0] is claim and self._table.has_room(claim) and not self._table.follow(claim):
                    return True
                self._changed.wait(_POLL_SECONDS)
            return False
        finally:
            self._waiting.remove(claim)
            self._changed.notify_all()

    def _clear(self, save: Mapping[int, PrefixEntry], erase: Iterable[int]) -> None:
        for slot, entry in save.items():
            self._save(slot, entry)
        for slot in erase:
            self._erase(slot)

    def _erase(self, slot: int) -> None:
        if self._files is not None:
            with suppress(SlotFileError):  # The server also clears idle slots when its cache is full.
                self._files.erase(slot)

    def _save(self, slot: int, entry: PrefixEntry, kind: StateKind = StateKind.STEP) -> None:
        """Copy a slot's state into the table and onto any disk tier. A failed or unusable copy is dropped."""
        assert self._files is not None, "without files, the table has no room for states"
        size_bytes = self._table.shape.count_bytes(len(entry.tokens))
        self._table.evict(size_bytes)
        try:
            data, n_tokens = self._files.save(slot, size_bytes)
        except SlotFileError as error:
            log_note("a prefix was not kept", str(error))
            return
        # After a cancellation the server runs on for a few tokens, which only full attention can take back.
        if n_tokens < MIN_PREFIX_TOKENS or (n_tokens > len(entry.tokens) and not entry.is_trimmable):
            return
        saved = PrefixEntry(entry.tokens[:n_tokens], entry.is_trimmable, {}, min(entry.prompt_length, n_tokens))
        state = SavedState(saved, data, kind)
        self._table.add(state)
        self._table.evict()
        if self._disk is not None:
            self._disk.store(state)

    def _restore(self, claim: SlotClaim, slot: int, state: SavedState, cancelled: Cancelled) -> None:
        """Load a state into a claim's slot. If that fails, the claim prefills from the start.

        Builds such as b9222 save expired cells of a sliding window too, which fit only into an empty cache. So a
        failed restore is tried again once the other slots are empty.
        """
        error = self._try_restore(slot, state)
        if error is not None and (self._table.idle or len(self._table.running) > 1):
            if not self._wait_until_alone(claim, cancelled):
                claim.position = 0
                return
            self._clear(*self._table.clear_idle_slots(is_forced=True))
            error = self._try_restore(slot, state)
        if error is None:
            self._restored[claim] = state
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
        """Wait for the other requests to finish, but about as long at most as prefilling would take."""
        deadline = time.monotonic() + claim.position / _SLOW_PREFILL_TOKENS_PER_SECOND
        self._blocked.add(claim)
        try:
            while not self._blocked.issuperset(self._table.running.values()):
                if cancelled() or time.monotonic() > deadline:
                    return False
                self._changed.wait(_POLL_SECONDS)
            return True
        finally:
            self._blocked.remove(claim)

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
        """Hold a slot for the prompt `tokens`, with that much KV cache. Return False if cancelled while waiting.

        A response that outgrows the free cache gives up its slot until there is room, so that others can finish.
        """
        is_resuming = self._slot is not None
        if is_resuming and self._pool.extend(self.claim, reserved_tokens):
            self.claim.tokens = tokens
            return True
        self.close()
        old = self.claim
        start = time.perf_counter()
        self.claim = SlotClaim(tokens, reserved_tokens, old.boundaries, old.starts_turn, old.uses_cache)
        self._slot = self._pool.acquire(self.claim, self._cancelled, is_resuming=is_resuming)
        if not is_resuming:
            self.queue_seconds = time.perf_counter() - start
        return self._slot is not None

    def record_progress(self, cached_tokens: int, processed_tokens: int) -> None:
        self._pool.confirm(self.claim, cached_tokens)
        self.claim.position = processed_tokens
        self.claim.sent_tokens = 0
        if self.cached_tokens is None:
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
