"""Decide which slot and which saved state serve a request, and what must give way. Nothing here does I/O.

- A *slot* holds one sequence in llama-server's KV cache. An *idle* slot still holds a finished request's sequence.
- A *saved state* is a copy of a slot in RAM. A slot or state *serves* the leading tokens that a prompt can reuse.
- A *trimmable* cache (full attention) can be cut back to any prefix. Sliding windows and recurrent states can continue
  only from their end, or from one of the *checkpoints* that the server keeps with the slot and with each copy of it.
- A *stop* is a position at which a prefill ends a request, so that the server takes a checkpoint or the slot can be
  copied. It is unrelated to stop sequences.
- *Turn boundaries* are the positions at which later prompts are likely to diverge, such as the system prompt's end.
- A *step* is one request of a conversation.
- A *demoted* state is unlikely to be used again, and is evicted first.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

from exo_cli.engine.inference.llamacpp.checkpoints import (
    CHECKPOINTS_PER_REQUEST,
    TAIL_TOKENS,
    CheckpointRules,
    find_checkpoint,
)
from exo_cli.engine.inference.llamacpp.slot_claim import SlotClaim
from exo_cli.engine.inference.prefixes import (
    BOUNDARY_TOLERANCE_TOKENS,
    MIN_IDLE_PREFILL_TOKENS,
    MIN_PREFIX_TOKENS,
    RESTORE_SPEEDUP,
    SUPERSEDED_FRACTION,
    PrefixEntry,
    common_prefix_length,
    shares_prefix,
    space_checkpoints,
)

_MIN_STOP_TOKENS, _MIN_TRIMMABLE_STOP_TOKENS = 16, 64
"""The prefill that a stop must be able to save. Full attention stops only for a copy."""
_MAX_WAIT_RATIO = 8
"""A request waits for another to prefill at most this many tokens for each that it can then reuse."""
_MIN_STREAM_GAIN_TOKENS = 64
_MAX_INTERVAL_COST = 0.04
"""The stops within a system prompt take at most about this part of its prefill."""
_MAX_STATES = 256
"""Lookups scan all states."""
MAX_UNSHARED_TOKENS = 255
"""The server takes a prompt from another running request only if that spares it more tokens than this."""


class StateKind(Enum):
    """Why a state is saved."""

    STEP = auto()
    """The conversation continues from here, so a later step replaces it."""
    ANCHOR = auto()
    """Other conversations branch off at its end, such as that of a system prompt."""


@dataclass(eq=False, slots=True)
class SavedState:
    """A copy of a slot. If it `is_demoted`, it is expendable: its RAM counts as free for saving an idle slot."""

    entry: PrefixEntry
    data: bytes | memoryview = field(repr=False)
    kind: StateKind = StateKind.STEP
    is_demoted: bool = False


class Assignment(NamedTuple):
    """The steps before a request may use `slot`, in order. It should then reuse `cached_tokens`."""

    slot: int
    save: dict[int, PrefixEntry]
    erase: list[int]
    restore: SavedState | None
    cached_tokens: int


class ServerRequest(NamedTuple):
    """A claim's next request, whose prompt is its first `end` tokens. Without `uses_cache`, all are prefilled again."""

    end: int
    uses_cache: bool = True


class CacheShape(NamedTuple):
    """A server's cache.

    Attributes:
        count_bytes: Estimates the size of a saved state from its numbers of tokens and of checkpoints.
        copy_speedup: About how many tokens are saved or restored in the time that one is prefilled.
        stop_tokens: What a stop costs, in tokens of prefill.
        has_kv_rows: Whether attention reads only a sequence's own rows. Idle sequences then cost no time, but the
            server lets running requests share a prompt, whatever their accounts.
    """

    n_slots: int
    cache_tokens: int
    is_trimmable: bool
    count_bytes: Callable[[int, int], int]
    copy_speedup: int
    checkpoint_rules: CheckpointRules
    stop_tokens: int = 0
    has_kv_rows: bool = False


class _Source(NamedTuple):
    """A slot for a claim, any state to restore there, and how many tokens the claim can then reuse."""

    slot: int
    state: SavedState | None
    cached_tokens: int


class SlotTable:
    """The running claims and idle sequences by slot, and the saved states in eviction order."""

    def __init__(self, shape: CacheShape, limit_bytes: int, *, has_disk: bool = False) -> None:
        """`limit_bytes` is the RAM for all saved states. With `has_disk`, a state too large for RAM goes to disk."""
        self.shape = shape
        self.limit_bytes = limit_bytes
        self._has_disk = has_disk
        # A stop is worthwhile only if it spares a later prompt at least this many tokens of prefill.
        self._min_stop_gain_tokens = _MIN_TRIMMABLE_STOP_TOKENS if shape.is_trimmable else _MIN_STOP_TOKENS
        self.running: dict[int, SlotClaim] = {}
        self.idle: dict[int, PrefixEntry] = {}
        self.saved: list[SavedState] = []
        self.importing_bytes = 0  # Reserved for a state that another replica is sending.
        self.exporting: list[SavedState] = []  # These take RAM until they are sent, even if they are evicted.
        self._turn_starts: dict[int, int] = {}  # Of each idle sequence.

    @property
    def saved_bytes(self) -> int:
        return self.importing_bytes + sum(len(state.data) for state in {*self.saved, *self.exporting})

    @property
    def free_tokens(self) -> int:
        """The KV cache that no running request may fill. Idle sequences give way."""
        committed_tokens = sum(max(claim.reserved_tokens, claim.inherited_tokens) for claim in self.running.values())
        return self.shape.cache_tokens - committed_tokens

    def has_room(self, claim: SlotClaim) -> bool:
        return len(self.running) < self.shape.n_slots and claim.reserved_tokens <= self.free_tokens

    def count_bytes(self, entry: PrefixEntry) -> int:
        """Estimate the size of a sequence's copy."""
        return self.shape.count_bytes(len(entry.tokens), len(entry.checkpoints))

    def has_spare_ram(self, entry: PrefixEntry) -> bool:
        """Whether a sequence can be saved without evicting any but demoted states."""
        return self.count_bytes(entry) <= self._count_spare_bytes()

    def _count_spare_bytes(self) -> int:
        kept_bytes = sum(len(state.data) for state in self.saved if not state.is_demoted)
        return self.limit_bytes - self.importing_bytes - kept_bytes

    def prepare_idle_prefill(self, claim: SlotClaim) -> bool:
        """Return whether an idle prefill is worthwhile and has room. If so, give up the sequences that it replaces."""
        n_reusable = self.count_reusable(claim)
        replaced_slots = [slot for slot in self.idle if self._is_replaced(slot, claim)]
        others = [entry for slot, entry in self.idle.items() if slot not in replaced_slots]
        has_slot = len(self.running) + len(others) < self.shape.n_slots
        has_cache = claim.reserved_tokens + sum(len(entry.tokens) for entry in others) <= self.free_tokens
        others_stay = self.shape.has_kv_rows and has_slot and has_cache
        unsaved_bytes = sum(self.count_bytes(entry) for entry in others if self._has_unsaved_tokens(entry))
        has_room = others_stay or unsaved_bytes <= self._count_spare_bytes()
        if claim.boundaries[-1] - n_reusable < MIN_IDLE_PREFILL_TOKENS or not has_room:
            return False
        for slot in replaced_slots:
            if match_prompt(self.idle[slot], claim.tokens) < max(n_reusable, MIN_PREFIX_TOKENS):
                self.idle[slot] = replace(self.idle[slot], tokens=[], checkpoints={})  # Treat the slot as empty.
        return True

    def count_reusable(self, claim: SlotClaim) -> int:
        """Return the longest prefix of a prompt that an idle slot or a saved state can serve."""
        entries = (*self.idle.values(), *(state.entry for state in self.saved))
        return max((match_prompt(entry, claim.tokens) for entry in entries), default=0)

    def list_exports(self, prompt: list[int] | None) -> list[PrefixEntry]:
        """Return the saved or idle sequence that serves most of a prompt, or without one all, the most useful first."""
        saved = [state.entry for state in reversed(self.saved) if prompt or not state.is_demoted]
        idle = [entry for entry in reversed(self.idle.values()) if self._is_worth_saving(entry)]
        entries = idle + saved
        if prompt is None:
            return entries
        index = find_best_entry(entries, prompt, 0, RESTORE_SPEEDUP)
        return [] if index is None else [entries[index]]

    def follow(self, claim: SlotClaim) -> bool:
        """Return whether `claim` should wait for a prefix that another request (the leader) is prefilling.

        If so, also have the leader copy its slot when it holds that prefix, for `claim` to restore.
        """
        leaders = [
            other for other in self.running.values() if other.uses_cache and (other.is_prefilling or other.copies)
        ]
        if not claim.uses_cache or not leaders:
            return False
        reusable_tokens = self.count_reusable(claim)
        max_reusable_tokens = len(claim.tokens) - 1  # The last token must always be prefilled, for its logits.
        for leader in leaders:
            shared_tokens = min(common_prefix_length(leader.tokens, claim.tokens), max_reusable_tokens)
            copy_position = self._choose_copy_position(leader, shared_tokens)
            copy = self._predict_copy(leader, copy_position)
            gained_tokens = match_prompt(copy, claim.tokens) - reusable_tokens
            copy_cost_tokens = 2 * copy_position // self.shape.copy_speedup  # It is saved and restored.
            pays_off = gained_tokens >= max(_MIN_STOP_TOKENS, copy_cost_tokens)
            is_soon = copy_position - leader.position <= _MAX_WAIT_RATIO * gained_tokens
            if pays_off and is_soon and self._fits_in_ram(copy):
                leader.stops.add(copy_position)
                leader.copies.add(copy_position)
                return True
        return False

    def list_better_streams(self, claim: SlotClaim) -> list[SlotClaim]:
        """Return the claims with output whose slots would serve much more of a prompt than any that is free."""
        streams = [other for other in self.running.values() if other.uses_cache and not other.is_prefilling]
        if not claim.uses_cache or not streams:
            return []
        min_tokens = self.count_reusable(claim) + _MIN_STREAM_GAIN_TOKENS
        candidates = (stream for stream in streams if shares_prefix(stream.tokens, claim.tokens, min_tokens))
        describe = partial(SlotClaim.describe_slot, is_trimmable=self.shape.is_trimmable)
        return [stream for stream in candidates if match_prompt(describe(stream), claim.tokens) >= min_tokens]

    def _choose_copy_position(self, leader: SlotClaim, prefix_end: int) -> int:
        """Return the first position at which a running request can stop with its first `prefix_end` tokens."""
        if not leader.is_prefilling:
            return max(leader.copies)
        earliest = leader.request_end or leader.position  # A request that has been sent runs to its end.
        if earliest >= prefix_end:
            return earliest
        first_close = max(earliest, prefix_end - self._min_stop_gain_tokens + 1)
        close_stops = (stop for stop in leader.stops if first_close <= stop <= prefix_end)
        return max(close_stops, default=prefix_end)  # A new stop would gain too few tokens over a close one.

    def _predict_copy(self, claim: SlotClaim, position: int) -> PrefixEntry:
        """Return what a claim's slot will hold when its prefill has reached `position`."""
        rules = self.shape.checkpoint_rules
        positions = claim.checkpoints  # A trimmable slot has none.
        if not self.shape.is_trimmable and position > claim.position:
            positions = sorted({*positions, *rules.predict(claim.position, position)})
        kept = positions[max(0, len(positions) - rules.capacity) :]
        return PrefixEntry(claim.tokens[:position], self.shape.is_trimmable, dict.fromkeys(kept, 0), position)

    def assign(self, claim: SlotClaim) -> Assignment:
        """Give `claim` a slot, plan its stops, and return the saves, erasures and restore that must come first.

        Check `has_room` before. The caller performs these operations, and passes each state that it saves to `add`.
        """
        slot, state, cached_tokens = self._choose_source(claim)
        branch_position = 0 if self.shape.is_trimmable else self._find_branch(claim)
        displaced_to_save = {slot: self.idle[slot]} if self._must_save_displaced(slot, claim) else {}
        displaced = self.idle.pop(slot, None)
        self.running[slot] = claim
        claim.position = cached_tokens
        if initial := state.entry if state else displaced:
            claim.inherited_tokens = len(initial.tokens)  # They take up KV cache until the server starts the prompt.
            claim.checkpoints = sorted(position for position in initial.checkpoints if position <= cached_tokens)
        self.refresh(claim)  # Protects the saved states that this prompt needs from eviction.

        displaced_bytes = sum(map(self.count_bytes, displaced_to_save.values()))
        idle_to_save, slots_to_erase = self._clear_idle_slots(pending_bytes=displaced_bytes)
        if displaced and cached_tokens == 0:
            slots_to_erase.append(slot)  # The server would reuse the old tokens, which may be another account's.
        if claim.uses_cache:
            self._plan_stops(claim, branch_position)
        return Assignment(slot, idle_to_save | displaced_to_save, slots_to_erase, state, cached_tokens)

    def plan_request(self, claim: SlotClaim, max_end: int) -> ServerRequest:
        """Return a claim's next request, which ends at its next stop, and can take nothing from another account's."""
        claim.stops = {stop for stop in claim.stops if stop > claim.position}
        request = ServerRequest(min([max_end, *claim.stops]))
        certain_tokens = claim.position
        if not claim.has_exact_position and not self.shape.is_trimmable:
            certain_tokens = find_checkpoint(claim.checkpoints, claim.position)
        unshared_end = certain_tokens + MAX_UNSHARED_TOKENS
        if self.shape.has_kv_rows and request.end > unshared_end:
            if not self.list_other_accounts(claim):
                claim.is_launching_alone = True
            elif claim.has_images:  # An image cannot be divided.
                request = ServerRequest(max_end, uses_cache=False)
            else:
                request = ServerRequest(unshared_end)
        claim.request_end = request.end
        return request

    def list_other_accounts(self, claim: SlotClaim) -> list[SlotClaim]:
        """Return the running claims of other accounts."""
        return [other for other in self.running.values() if other.cache_salt != claim.cache_salt]

    def is_losing_boundary(self, claim: SlotClaim) -> bool:
        """Whether a claim's next request may evict a checkpoint that its conversation needs, and a copy would pay."""
        endangered = self.shape.checkpoint_rules.list_endangered(claim.checkpoints)
        for boundary in claim.kept_boundaries:
            checkpoint = find_checkpoint(claim.checkpoints, boundary)
            if boundary > claim.position or checkpoint not in endangered:
                continue
            gained_tokens = checkpoint - self._count_saved_tokens(claim.tokens, boundary)
            if self._is_worth_copy(gained_tokens, claim.position):
                return self._can_store(self._predict_copy(claim, claim.position))
        return False

    def extend(self, claim: SlotClaim, reserved_tokens: int) -> tuple[dict[int, PrefixEntry], list[int]] | None:
        """Grow a claim's KV cache reservation to `reserved_tokens`, and then clear the idle slots.

        Return `(sequences_to_save_by_slot, slots_to_erase)`, or None if the running requests leave no room.
        """
        # The tokens that the slot held when the request started (`inherited_tokens`) may exceed the reservation.
        occupied_tokens = max(claim.reserved_tokens, claim.inherited_tokens)
        if reserved_tokens - occupied_tokens > self.free_tokens:  # The tokens of idle slots count as free.
            return None
        claim.reserved_tokens = reserved_tokens
        return self._clear_idle_slots()

    def release(self, slot: int) -> None:
        """Mark a finished request's slot as idle."""
        claim = self.running.pop(slot)
        entry = claim.describe_slot(is_trimmable=self.shape.is_trimmable)
        self.idle[slot] = entry if claim.uses_cache else replace(entry, tokens=[], checkpoints={})
        self._turn_starts[slot] = claim.turn_start

    def add(self, state: SavedState) -> None:
        """Add a saved state, and drop those that it makes redundant. Call `evict` next."""
        self.saved = [*(old for old in self.saved if not _covers(state, old)), state]

    def discard(self, state: SavedState) -> None:
        self.saved = [other for other in self.saved if other is not state]

    def evict(self, incoming_bytes: int = 0) -> None:
        """Drop saved states, in eviction order, until they fit the limit and leave room for `incoming_bytes`."""
        budget_bytes = self.limit_bytes
        if incoming_bytes <= budget_bytes:  # Make no room for a state that could never fit.
            budget_bytes -= incoming_bytes
        self.saved = [state for state in self.saved if len(state.data) <= self.limit_bytes]
        while self.saved and (self.saved_bytes > budget_bytes or len(self.saved) > _MAX_STATES):
            del self.saved[0]

    def refresh(self, claim: SlotClaim) -> None:
        """Reorder the saved states so that those which `claim` needs are evicted last.

        The other states from earlier steps of its conversation are outdated. Demote the latest two, and drop the rest.
        """
        shared_tokens = {state: common_prefix_length(state.entry.tokens, claim.tokens) for state in self.saved}
        needed = _find_needed_states(shared_tokens, prefix_ends=(*claim.boundaries, len(claim.tokens)))
        unneeded = [state for state in self.saved if state not in needed]
        outdated = [state for state in unneeded if _is_earlier_step(state, shared_tokens[state])]
        others = [state for state in unneeded if state not in outdated]

        # This prompt may be a side request (such as for a title), after which the conversation resumes from an earlier
        # step. So keep the latest two steps, which are the largest because a conversation grows.
        kept_outdated = sorted(outdated, key=lambda state: len(state.data))[-2:]
        for state in kept_outdated:
            state.is_demoted = True
        for state in needed:
            state.is_demoted = False
        # More prompts can share a short prefix than a long one, so the shortest state is evicted last.
        needed_longest_first = sorted(needed, key=lambda state: -len(state.entry.tokens))
        self.saved = [*kept_outdated, *others, *needed_longest_first]  # Eviction starts at the front.

    def _choose_source(self, claim: SlotClaim) -> _Source:
        """Return the quickest start for a claim: the idle slot that serves most of it or a spare one, and any state."""
        spare_slot = self._find_spare_slot()
        if not claim.uses_cache:
            return _Source(spare_slot, None, 0)
        tokens_by_slot = {slot: match_prompt(entry, claim.tokens) for slot, entry in self.idle.items()}
        best_slot = max(
            tokens_by_slot, key=lambda slot: (tokens_by_slot[slot], self._is_replaced(slot, claim)), default=spare_slot
        )
        slots = [spare_slot]
        if tokens_by_slot.get(best_slot, 0) >= MIN_PREFIX_TOKENS:
            slots.insert(0, best_slot)
        sources = [self._choose_state(claim, slot, tokens_by_slot.get(slot, 0)) for slot in slots]
        return max(sources, key=lambda source: source.cached_tokens - self._count_cost_tokens(source, claim))

    def _find_spare_slot(self) -> int:
        """Return an empty slot, or else the slot that has been idle longest."""
        empty_slots = [slot for slot in range(self.shape.n_slots) if slot not in self.running and slot not in self.idle]
        empty_slots += [slot for slot, entry in self.idle.items() if not entry.tokens]
        return empty_slots[0] if empty_slots else next(iter(self.idle))  # Slots enter `idle` as they become idle.

    def _choose_state(self, claim: SlotClaim, slot: int, tokens_from_slot: int) -> _Source:
        """Return `slot` with the best state to restore there, or with none to reuse its `tokens_from_slot`."""
        states = [state for state in self.saved if len(state.entry.tokens) <= self.free_tokens]
        # A state that does not reach past the slot's prefix usually differs at that token, which is quick to check.
        states = [state for state in states if shares_prefix(state.entry.tokens, claim.tokens, tokens_from_slot + 1)]
        entries = [state.entry for state in states]
        index = find_best_entry(entries, claim.tokens, tokens_from_slot, self.shape.copy_speedup)
        if index is None:
            return _Source(slot, None, tokens_from_slot)
        return _Source(slot, states[index], match_prompt(entries[index], claim.tokens))

    def _count_cost_tokens(self, source: _Source, claim: SlotClaim) -> int:
        """Return what a source's copies, or the loss of another conversation, cost in tokens of prefill."""
        restore_tokens = len(source.state.entry.tokens) // self.shape.copy_speedup if source.state else 0
        displaced = self.idle.get(source.slot)
        if displaced is None or self._is_replaced(source.slot, claim) or not self._has_unsaved_tokens(displaced):
            return restore_tokens
        if not self._fits_in_ram(displaced):
            return restore_tokens + len(displaced.tokens) - source.cached_tokens
        if self.shape.has_kv_rows:  # It could stay in its slot, instead of being saved and restored.
            return restore_tokens + 2 * len(displaced.tokens) // self.shape.copy_speedup
        return restore_tokens

    def _must_save_displaced(self, slot: int, claim: SlotClaim) -> bool:
        """Whether to save a slot before `claim` overwrites it."""
        return slot in self.idle and not self._is_replaced(slot, claim) and self._is_worth_saving(self.idle[slot])

    def _is_replaced(self, slot: int, claim: SlotClaim) -> bool:
        """Whether a claim is an idle conversation's next step, or a user's message in or after its latest turn."""
        entry = self.idle[slot]
        has_same_history = shares_prefix(entry.tokens, claim.tokens, self._turn_starts[slot])
        return (claim.starts_turn and has_same_history) or _continues(claim.tokens, entry)

    def _find_branch(self, claim: SlotClaim) -> int:
        """Return the most leading tokens that a prompt shares with a known sequence, or 0 if it continues one."""
        continues_slot = any(self._is_replaced(slot, claim) for slot, entry in self.idle.items() if entry.tokens)
        steps = (state.entry for state in self.saved if state.kind is StateKind.STEP)
        if continues_slot or any(_continues(claim.tokens, entry) for entry in steps):
            return 0
        known = [entry.tokens for entry in (*self.idle.values(), *(state.entry for state in self.saved))]
        known += [other.tokens for other in self.running.values()]
        return max((common_prefix_length(tokens, claim.tokens) for tokens in known), default=0)

    def _plan_stops(self, claim: SlotClaim, branch_position: int) -> None:
        """Plan a copy of each new prefix that conversations share, and a checkpoint at each turn boundary."""
        previous_anchor = 0
        for position in sorted({claim.system_end or 0, branch_position}):
            gained_tokens = position - max(previous_anchor, self._count_saved_tokens(claim.tokens, position))
            is_ahead = claim.position < position < len(claim.tokens)
            pays_off = is_ahead and self._is_worth_copy(gained_tokens, position)
            if pays_off and self._can_store(self._predict_copy(claim, position)):
                claim.anchors.add(position)
                previous_anchor = position
        claim.copies |= claim.anchors
        claim.stops |= claim.anchors
        if self.shape.is_trimmable or self.shape.checkpoint_rules.capacity == 0:
            return
        if claim.system_end in claim.anchors:
            claim.stops.update(self._plan_interval_stops(claim))
        for position in claim.boundaries:
            gained_tokens = position - self._predict_reuse(claim, position)
            if position > claim.position and gained_tokens >= _MIN_STOP_TOKENS:
                claim.stops.add(position + TAIL_TOKENS)

    def _predict_reuse(self, claim: SlotClaim, length: int) -> int:
        """Return how many of a claim's first `length` tokens its planned checkpoints and copies will serve."""
        positions = [*claim.checkpoints, *claim.copies]
        start = claim.position
        for end in sorted({*claim.stops, len(claim.tokens)}):
            positions += self.shape.checkpoint_rules.predict(start, end)
            start = end
        return find_checkpoint(positions, length)

    def _is_worth_copy(self, gained_tokens: int, length: int) -> bool:
        """Whether to copy `length` tokens in order to spare a later prompt the prefill of `gained_tokens`."""
        return gained_tokens >= max(self._min_stop_gain_tokens, length // self.shape.copy_speedup)

    def _count_saved_tokens(self, prompt: list[int], length: int) -> int:
        """Return how many of a prompt's first `length` tokens the best saved state serves."""
        prefix = prompt[: length + 1]  # Add one token, because `match_prompt` never counts a prompt's last token.
        return max((match_prompt(state.entry, prefix) for state in self.saved), default=0)

    def _plan_interval_stops(self, claim: SlotClaim) -> Sequence[int]:
        """Return evenly spaced stops in the rest of the system prompt, whose copy then serves parts of it too."""
        rules, system_end = self.shape.checkpoint_rules, claim.boundaries[0]

        def is_affordable(stops: range) -> bool:
            n_checkpoints = len(claim.checkpoints) + CHECKPOINTS_PER_REQUEST * (len(stops) + 1)
            copy_bytes = self.shape.count_bytes(system_end, n_checkpoints)
            fits = n_checkpoints <= rules.capacity and 2 * copy_bytes <= self.limit_bytes - self.saved_bytes
            is_quick = len(stops) * self.shape.stop_tokens <= _MAX_INTERVAL_COST * (system_end - claim.position)
            return fits and is_quick and stops.step >= rules.batch_tokens

        return space_checkpoints(claim.position, claim.boundaries, is_affordable)

    def _clear_idle_slots(self, pending_bytes: int = 0) -> tuple[dict[int, PrefixEntry], list[int]]:
        """Remove the oldest idle sequences until all fit the KV cache. Return those to save, and the slots to erase.

        Without KV rows they slow decoding, so any that the spare RAM can hold goes as well. `pending_bytes` is the size
        of other states that the caller is about to save.
        """
        sequences_to_save = dict[int, PrefixEntry]()
        slots_to_erase = list[int]()
        spare_bytes = self._count_spare_bytes() - pending_bytes
        for slot, entry in list(self.idle.items()):
            has_room = self._has_room_for_idle_sequences()
            if has_room and self.shape.has_kv_rows and entry.tokens:
                continue
            size_bytes = self.count_bytes(entry)
            needs_saving = self._has_unsaved_tokens(entry)
            if has_room and needs_saving and size_bytes > spare_bytes:
                continue
            # The sequence must go. Save it even without spare RAM, if evicting other states or using the disk will do.
            if needs_saving and self._can_store(entry):
                sequences_to_save[slot] = entry
                spare_bytes -= size_bytes
            slots_to_erase.append(slot)
            del self.idle[slot]
        return sequences_to_save, slots_to_erase

    def _has_room_for_idle_sequences(self) -> bool:
        """Whether all idle sequences fit into the part of the KV cache that the running requests leave free."""
        return sum(len(entry.tokens) for entry in self.idle.values()) <= self.free_tokens

    def _has_unsaved_tokens(self, entry: PrefixEntry) -> bool:
        """Whether an entry has enough tokens beyond what the saved states already serve."""
        covered = max((match_prompt(state.entry, entry.tokens) for state in self.saved), default=0)
        return len(entry.tokens) - covered >= MIN_PREFIX_TOKENS

    def _is_worth_saving(self, entry: PrefixEntry) -> bool:
        return self._has_unsaved_tokens(entry) and self._can_store(entry)

    def _can_store(self, entry: PrefixEntry) -> bool:
        return self._has_disk or self._fits_in_ram(entry)

    def _fits_in_ram(self, entry: PrefixEntry) -> bool:
        return self.count_bytes(entry) <= self.limit_bytes


def match_prompt(entry: PrefixEntry, prompt: Sequence[int]) -> int:
    """Return how many tokens of a prompt an entry serves. The last must run again, for its logits."""
    return entry.usable_length(min(common_prefix_length(entry.tokens, prompt), len(prompt) - 1))


def find_best_entry(
    entries: Sequence[PrefixEntry], prompt: Sequence[int], cached_tokens: int, copy_speedup: int
) -> int | None:
    """Return the index of the entry whose restore saves the most prefill, or None if none saves enough.

    `cached_tokens` are reusable without a restore. Restoring `copy_speedup` tokens costs as much as prefilling one.
    """
    gains = [match_prompt(entry, prompt) - cached_tokens - len(entry.tokens) // copy_speedup for entry in entries]
    return gains.index(max(gains)) if max(gains, default=0) >= MIN_PREFIX_TOKENS else None


def _find_needed_states(shared_tokens: dict[SavedState, int], prefix_ends: Sequence[int]) -> set[SavedState]:
    """Return the best state for each prefix `prompt[:end]`, except where no state serves `MIN_PREFIX_TOKENS`.

    `shared_tokens` is the number of leading tokens that each state has in common with the prompt.
    """
    needed = set[SavedState]()
    for end in prefix_ends:
        limit = end + BOUNDARY_TOLERANCE_TOKENS  # Turn boundaries are estimates, so accept a slightly longer state.
        served = {state: state.entry.usable_length(min(shared, limit)) for state, shared in shared_tokens.items()}
        useful_states = [state for state in served if served[state] >= MIN_PREFIX_TOKENS]
        if useful_states:  # The best state serves the most tokens. In a tie, the smallest state wins.
            needed.add(max(useful_states, key=lambda state: (served[state], -len(state.data))))
    return needed


def _is_earlier_step(state: SavedState, shared_tokens: int) -> bool:
    """Whether a new prompt, which shares `shared_tokens` with `state`, comes later in the same conversation."""
    return state.kind is StateKind.STEP and shared_tokens >= state.entry.prompt_length


def _continues(prompt: Sequence[int], entry: PrefixEntry) -> bool:
    """Whether a prompt continues the conversation in `entry` (an earlier prompt and its response), replacing it."""
    shared_tokens = common_prefix_length(entry.tokens, prompt)
    if shared_tokens < entry.prompt_length:  # The new prompt does not start with the earlier prompt.
        return False
    # A longer prompt is taken to be the next step, even if its chat template has rendered the response differently.
    is_next_step = len(prompt) > len(entry.tokens)
    keeps_most_of_entry = shared_tokens >= SUPERSEDED_FRACTION * len(entry.tokens)
    return is_next_step or keeps_most_of_entry


def _covers(new: SavedState, old: SavedState) -> bool:
    """Whether `new` makes `old` redundant: it has the same tokens, or is a trimmable later step of `old`."""
    if new.entry.tokens == old.entry.tokens:
        return True
    return new.entry.is_trimmable and old.kind is StateKind.STEP and new.entry.supersedes(old.entry)
