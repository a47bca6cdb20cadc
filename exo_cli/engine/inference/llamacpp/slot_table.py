"""Decide which slot and which saved state serve a request, and what must give way. Nothing here does I/O.

- A *slot* holds one sequence in llama-server's KV cache. An *idle* slot still holds a finished request's sequence.
- A *saved state* is a copy of a slot in RAM. A slot or state *serves* the leading tokens that a prompt can reuse.
- A *claim* (`SlotClaim`) is one request's prompt, KV cache reservation and prefill progress.
- A *trimmable* cache (full attention) can be cut back to any prefix. Sliding windows and recurrent states can continue
  only from their end, or from the one *checkpoint* that the server keeps shortly before the end of each prompt.
  To *rewind* a slot is to return it to that checkpoint.
- A *stop* is a position at which a prefill pauses so that its slot can be saved. It is unrelated to stop sequences.
- *Turn boundaries* are the positions at which later prompts are likely to diverge, such as the system prompt's end.
- A prompt's *branch position* is where it diverges from all sequences in the slots and saved states.
- A *step* is one request of a conversation. A `STEP` state is needed only until the conversation's next step. An
  `ANCHOR` state is kept for other conversations and edits. `INTERVAL` states are evenly spaced within a system prompt.
- A *demoted* state is unlikely to be used again, and is evicted first.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import NamedTuple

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
"""The prefill that a stop must be able to save. Full attention needs a stop only if another request waits for it."""
_SERVER_CHECKPOINT_TOKENS = 4
"""The server takes a checkpoint of its own this far before the end of each prompt."""
_MAX_WAIT_RATIO = 8
"""A request waits for another to prefill at most this many tokens for each that it can then reuse."""
_MAX_INTERVAL_COST = 0.04
"""The copies within a system prompt take at most about this part of its prefill."""
_MAX_STATES = 256
"""Lookups scan all states."""
PREFILL_UNFINISHED = 0
"""The value of `SlotClaim.sent_tokens` until the server has prefilled the prompt that it was last sent."""


class StateKind(Enum):
    """Why a state is saved."""

    STEP = auto()
    """The conversation continues from here, so its next step replaces it."""
    ANCHOR = auto()
    """Other conversations or edits branch off here."""
    INTERVAL = auto()
    """A subagent with other tools may leave the system prompt soon after. It stays in RAM, and is evicted first."""


@dataclass(eq=False, slots=True)
class SavedState:
    """A copy of a slot. If it `is_demoted`, it is expendable: its RAM counts as free for saving an idle slot."""

    entry: PrefixEntry
    data: bytes | memoryview = field(repr=False)
    kind: StateKind = StateKind.STEP
    is_demoted: bool = False


@dataclass(eq=False, slots=True)
class SlotClaim:
    """A request's need for a slot.

    Attributes:
        tokens: The salted prompt. Once the request runs, all that it has put in its slot.
        reserved_tokens: The KV cache that it may fill.
        boundaries: The prompt's turn boundaries, in ascending order.
        starts_turn: Whether the prompt ends with a user's message.
        uses_cache: False for a benchmark, which neither reuses nor leaves a prefix.
        old_prompt: For idle prefill, the prompt that this one rewrites. Such a claim evicts no other conversation.
        stops: The positions at which its prefill has yet to stop, and the kind of state to save at each.
        awaited: The stops at which other requests wait for a copy.
        takes_stops: Whether it has yet to start its prefill, so that other requests can give it a first stop.
        position: How far it has prefilled.
        inherited_tokens: The length of the sequence in its slot, until the server trims that.
        sent_tokens: The length of the last prompt that the server has finished.
        slot_length: How many tokens the server's last request has left in the slot, or None if that is unknown.
    """

    tokens: list[int]
    reserved_tokens: int
    boundaries: Sequence[int] = ()
    starts_turn: bool = False
    uses_cache: bool = True
    old_prompt: list[int] = field(default_factory=list)
    stops: dict[int, StateKind] = field(default_factory=dict)
    awaited: set[int] = field(default_factory=set)
    takes_stops: bool = False
    position: int = 0
    inherited_tokens: int = 0
    sent_tokens: int = PREFILL_UNFINISHED
    slot_length: int | None = None


class Assignment(NamedTuple):
    """The steps before a request may use `slot`, in order. It should then reuse `cached_tokens`."""

    slot: int
    save: dict[int, PrefixEntry]
    erase: list[int]
    restore: SavedState | None
    cached_tokens: int


class CacheShape(NamedTuple):
    """A server's cache.

    Attributes:
        count_bytes: Estimates the size of a saved state from its length.
        copy_speedup: About how many tokens are saved or restored in the time that one is prefilled.
        rewinds_alone: Whether the server aborts if it loads its checkpoint while another slot is in use.
        aborts_on_repeat: Whether the server aborts if a slot or its checkpoint holds exactly the prompt.
        drain_tokens: What a stop costs a split, whose pipeline runs empty, in tokens of prefill.
        checkpoint_spacing: The server takes no checkpoint within this many tokens of its last one.
    """

    n_slots: int
    cache_tokens: int
    is_trimmable: bool
    count_bytes: Callable[[int], int]
    copy_speedup: int
    rewinds_alone: bool = False
    aborts_on_repeat: bool = False
    drain_tokens: int = 0
    checkpoint_spacing: int = 0


class SlotTable:
    """The running claims and idle sequences by slot, and the saved states in eviction order.

    `shape` describes the server's cache. Copying a state is `shape.copy_speedup` times as fast as prefilling it.
    `shape` also flags two bugs of older llama.cpp builds, which the table avoids:
    - `aborts_on_repeat`: the server crashes if it is sent exactly the tokens that a slot or its checkpoint holds.
    - `rewinds_alone`: the server crashes if it rewinds a slot while another slot is in use.
    """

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
        self._last_sent_lengths: dict[int, int] = {}  # The length of the last prompt that each slot was sent.
        self._slot_lengths: dict[int, int | None] = {}  # The `slot_length` of the last claim on each slot.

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

    def has_spare_ram(self, *lengths: int) -> bool:
        """Whether sequences of these lengths can be saved without evicting any but demoted states."""
        return sum(map(self.shape.count_bytes, lengths)) <= self._count_spare_bytes()

    def _count_spare_bytes(self) -> int:
        kept_bytes = sum(len(state.data) for state in self.saved if not state.is_demoted)
        return self.limit_bytes - self.importing_bytes - kept_bytes

    def prepare_idle_prefill(self, claim: SlotClaim) -> bool:
        """Return whether an idle prefill is worthwhile and has room. If so, give up the sequences that it replaces."""
        n_reusable = self.count_reusable(claim)
        replaced_slots = [slot for slot, entry in self.idle.items() if _is_obsolete(entry, claim)]
        others = [entry for slot, entry in self.idle.items() if slot not in replaced_slots]
        unsaved_lengths = [len(entry.tokens) for entry in others if self._has_unsaved_tokens(entry)]
        if claim.boundaries[-1] - n_reusable < MIN_IDLE_PREFILL_TOKENS or not self.has_spare_ram(*unsaved_lengths):
            return False
        for slot in replaced_slots:
            if match_prompt(self.idle[slot], claim.tokens) < max(n_reusable, MIN_PREFIX_TOKENS):
                self.idle[slot] = replace(self.idle[slot], tokens=[], checkpoints={})  # Treat the slot as empty.
        for state in self.saved:
            state.is_demoted |= _is_earlier_step(state, common_prefix_length(state.entry.tokens, claim.old_prompt))
        self.saved.sort(key=lambda state: not state.is_demoted)
        return True

    def count_reusable(self, claim: SlotClaim) -> int:
        """Return the longest prefix of a prompt that an idle slot or a saved state can serve."""
        entries = (*self.idle.values(), *(state.entry for state in self.saved))
        return max((match_prompt(entry, claim.tokens) for entry in entries), default=0)

    def list_exports(self, prompt: list[int] | None) -> list[PrefixEntry]:
        """Return the saved or idle sequence that serves most of a prompt, or without one all, the most useful first."""
        saved = [state.entry for state in reversed(self.saved) if prompt or not state.is_demoted]
        idle = [entry for entry in reversed(self.idle.values()) if self._is_worth_saving(entry)]
        # The copy of an untrimmable slot serves only a prompt that repeats its response exactly.
        entries = idle + saved if self.shape.is_trimmable else saved + idle
        if prompt is None:
            return entries
        copies = [replace(entry, checkpoints={}) for entry in entries]
        index = find_best_entry(copies, prompt, 0, RESTORE_SPEEDUP)
        return [] if index is None else [entries[index]]

    def follow(self, claim: SlotClaim) -> bool:
        """Return whether `claim` should wait for a prefix that another request (the leader) is prefilling.

        If so, also give the leader a stop at which it saves that prefix, for `claim` to restore.
        """
        leaders = [
            other for other in self.running.values() if other.stops or other.takes_stops
        ]  # Only these can pause.
        if not claim.uses_cache or not leaders:
            return False
        already_reusable_tokens = self.count_reusable(claim)
        max_reusable_tokens = len(claim.tokens) - 1  # The last token must always be prefilled, for its logits.
        for leader in leaders:
            shared_tokens = min(common_prefix_length(leader.tokens, claim.tokens), max_reusable_tokens)
            stop = self._choose_leader_stop(leader, shared_tokens)
            if stop is None:
                continue
            served_tokens = min(stop, shared_tokens)  # For a trimmable cache, the stop may lie past the shared prefix.
            if self._is_worth_waiting(leader, stop, gained_tokens=served_tokens - already_reusable_tokens):
                leader.stops.setdefault(stop, StateKind.ANCHOR)
                leader.awaited.add(stop)  # The leader may skip the save at other stops, but never at an awaited one.
                return True
        return False

    def _is_worth_waiting(self, leader: SlotClaim, stop: int, gained_tokens: int) -> bool:
        """Whether to wait until the request `leader` saves a state at `stop`, which would spare `gained_tokens`."""
        wait_tokens = stop - leader.position
        pays_off = gained_tokens >= _MIN_STOP_TOKENS and wait_tokens <= _MAX_WAIT_RATIO * gained_tokens
        is_within_prefill = stop < len(leader.tokens)
        return pays_off and is_within_prefill and self._fits_in_ram(stop)

    def _choose_leader_stop(self, leader: SlotClaim, prefix_end: int) -> int | None:
        """Return where the running request `leader` should save the prefix that a waiting request shares with it.

        This is one of the leader's planned stops, or else `prefix_end` as a new stop. None means that it is too late.
        """
        if not leader.stops:  # It has yet to start. An old server could abort if its slot holds exactly this prefix.
            return prefix_end if prefix_end > leader.position and not self.shape.aborts_on_repeat else None
        next_stop = min(leader.stops)  # The server is already prefilling up to here, so no earlier stop can be added.
        if next_stop > prefix_end:
            # The saved state would be too long, and only a trimmable state can be cut back to the prefix.
            return next_stop if self.shape.is_trimmable else None
        for planned_stop in leader.stops:
            is_close_enough = prefix_end - self._min_stop_gain_tokens < planned_stop <= prefix_end
            if is_close_enough:  # A new stop would gain too few tokens over the planned stop.
                return planned_stop
        return prefix_end

    def assign(self, claim: SlotClaim) -> Assignment:
        """Give `claim` a slot, plan its stops, and return the saves, erasures and restore that must come first.

        Check `has_room` before. The caller performs these operations, and passes each state that it saves to `add`.
        """
        self._forget_unsafe_prefixes(claim)
        slot, state_to_restore, cached_tokens = self._choose_source(claim)
        branch_position = 0 if self.shape.is_trimmable else self._find_branch(claim)
        displaced = self._take_over_slot(claim, slot, state_to_restore)
        displaced_to_save = {slot: displaced} if displaced and self._should_save_displaced(displaced, claim) else {}
        claim.position = cached_tokens
        self.refresh(claim)  # Protects the saved states that this prompt needs from eviction.

        displaced_bytes = sum(self.shape.count_bytes(len(entry.tokens)) for entry in displaced_to_save.values())
        idle_to_save, slots_to_erase = self.clear_idle_slots(pending_bytes=displaced_bytes)
        if displaced and cached_tokens == 0:
            # The server would reuse the old tokens by itself. They may be another account's, or crash an older build.
            slots_to_erase.append(slot)

        if claim.uses_cache:
            claim.stops = self._plan_stops(claim, branch_position)
        reuses_slot_content = state_to_restore is None and cached_tokens > 0
        if self.shape.aborts_on_repeat and reuses_slot_content:
            self._remove_unsafe_stops(claim, slot)
        return Assignment(slot, idle_to_save | displaced_to_save, slots_to_erase, state_to_restore, cached_tokens)

    def _remove_unsafe_stops(self, claim: SlotClaim, slot: int) -> None:
        """Remove the stops from the slot's checkpoint to the end of its last prompt, to avoid `aborts_on_repeat`."""
        # To pause at a stop, a request sends its prompt only up to there, which could be exactly what the slot holds.
        last_prompt_end = self._last_sent_lengths[slot]
        for position in range(last_prompt_end - _SERVER_CHECKPOINT_TOKENS, last_prompt_end + 1):
            claim.stops.pop(position, None)

    def _take_over_slot(self, claim: SlotClaim, slot: int, to_restore: SavedState | None) -> PrefixEntry | None:
        """Mark `slot` as running `claim`, and return the idle sequence that the slot held, if any."""
        idle_sequence = self.idle.pop(slot, None)
        self.running[slot] = claim
        initial_sequence = idle_sequence if to_restore is None else to_restore.entry
        if initial_sequence is not None:  # Its tokens take up KV cache until the server starts on the new prompt.
            claim.inherited_tokens = len(initial_sequence.tokens)
        return idle_sequence

    def _should_save_displaced(self, idle_sequence: PrefixEntry, claim: SlotClaim) -> bool:
        """Whether to save an idle sequence before `claim` overwrites its slot."""
        return not _is_obsolete(idle_sequence, claim) and self._is_worth_saving(idle_sequence)

    def extend(self, claim: SlotClaim, reserved_tokens: int) -> tuple[dict[int, PrefixEntry], list[int]] | None:
        """Grow a claim's KV cache reservation to `reserved_tokens`, and then clear the idle slots.

        Return `(sequences_to_save_by_slot, slots_to_erase)`, or None if the running requests leave no room.
        """
        # The tokens that the slot held when the request started (`inherited_tokens`) may exceed the reservation.
        occupied_tokens = max(claim.reserved_tokens, claim.inherited_tokens)
        if reserved_tokens - occupied_tokens > self.free_tokens:  # The tokens of idle slots count as free.
            return None
        claim.reserved_tokens = reserved_tokens
        return self.clear_idle_slots()

    def release(self, slot: int) -> None:
        """Mark a finished request's slot as idle. Record its reusable tokens, and the length of its last prompt."""
        claim = self.running.pop(slot)
        self._slot_lengths[slot] = claim.slot_length
        if claim.sent_tokens != PREFILL_UNFINISHED:
            self._last_sent_lengths[slot] = claim.sent_tokens  # Lets `assign` recognize a repeat of this prompt.
            tokens = claim.tokens
            server_checkpoint = max(0, claim.sent_tokens - _SERVER_CHECKPOINT_TOKENS)
            before_last_token = len(tokens) - 1  # The last sampled token may not be in the KV cache.
            checkpoints = _as_checkpoints(server_checkpoint, before_last_token)
        else:
            if claim.old_prompt:  # An idle prefill finishes each chunk that it sends, but it may have sent none.
                self._last_sent_lengths[slot] = claim.slot_length or self._last_sent_lengths.get(slot, claim.position)
            else:  # The server was given the prompt up to the next stop, but has prefilled only to `claim.position`.
                self._last_sent_lengths[slot] = min(claim.stops, default=len(claim.tokens))
            tokens = claim.tokens[: claim.position]
            checkpoints = {}
        # The conversation's next prompt is expected to start with the same tokens only up to the last turn boundary.
        stable_length = min(claim.boundaries[-1], len(tokens)) if claim.boundaries else len(tokens)
        reusable_tokens = tokens if claim.uses_cache else []
        self.idle[slot] = PrefixEntry(reusable_tokens, self.shape.is_trimmable, checkpoints, stable_length)

    def add(self, state: SavedState) -> None:
        """Add a saved state, and drop those that it makes redundant. Call `evict` next."""
        self.saved = [old for old in self.saved if not _covers(state, old)]
        state.is_demoted = state.kind is StateKind.INTERVAL
        if state.is_demoted:
            self.saved.insert(0, state)  # First to be evicted.
        else:
            self.saved.append(state)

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

    def _is_rewind_unsafe(self) -> bool:
        """Whether rewinding a slot to its checkpoint would abort the server, because another slot is in use."""
        return self.shape.rewinds_alone and len(self.running) + len(self.idle) > 1

    def _forget_unsafe_prefixes(self, claim: SlotClaim) -> None:
        """Keep `claim` from reusing an idle slot in a way that would crash an older llama-server."""
        is_rewind_unsafe = self._is_rewind_unsafe()
        for slot, entry in self.idle.items():
            if self.shape.aborts_on_repeat and self._may_hold_exact_prompt(slot, claim.tokens):
                self.idle[slot] = replace(entry, tokens=[], checkpoints={})  # Treat the slot as empty.
            elif is_rewind_unsafe:
                # Make the end of the slot's KV cache the only position from which a prompt may continue.
                cache_end = len(entry.tokens) - 1  # The last sampled token may not be in the KV cache.
                self.idle[slot] = replace(entry, checkpoints=_as_checkpoints(cache_end))

    def _may_hold_exact_prompt(self, slot: int, prompt: list[int]) -> bool:
        """Whether an idle slot's KV cache may hold exactly `prompt`: its last prompt, with or without the response."""
        cached = self.idle[slot].tokens[:-1]  # The last sampled token may not be in the KV cache.
        possible_lengths = (self._last_sent_lengths[slot], len(cached), self._slot_lengths[slot])
        return len(prompt) in possible_lengths and prompt[: len(cached)] == cached

    def _choose_source(self, claim: SlotClaim) -> tuple[int, SavedState | None, int]:
        """Return the slot for `claim`, the saved state to restore there or None, and the number of reused tokens."""
        if not claim.uses_cache:
            return self._find_spare_slot(), None, 0
        slot, tokens_from_slot = self._choose_slot(claim)
        state = self._choose_state(claim, slot, tokens_from_slot)
        if state is None:
            return slot, None, tokens_from_slot
        return slot, state, match_prompt(state.entry, claim.tokens)

    def _find_spare_slot(self) -> int:
        """Return an empty slot, or else the slot that has been idle longest."""
        empty_slots = [slot for slot in range(self.shape.n_slots) if slot not in self.running and slot not in self.idle]
        return empty_slots[0] if empty_slots else next(iter(self.idle))  # Slots enter `idle` as they become idle.

    def _choose_slot(self, claim: SlotClaim) -> tuple[int, int]:
        """Return the idle slot that best matches a prompt, or else a spare slot, and how many tokens it serves."""
        spare_slot = self._find_spare_slot()
        tokens_by_slot = {slot: match_prompt(entry, claim.tokens) for slot, entry in self.idle.items()}
        best_slot = max(tokens_by_slot, key=lambda slot: tokens_by_slot[slot], default=spare_slot)
        best_tokens = tokens_by_slot.get(best_slot, 0)
        if best_tokens >= MIN_PREFIX_TOKENS and not self._would_lose_conversation(best_slot, best_tokens):
            return best_slot, best_tokens
        return spare_slot, tokens_by_slot.get(spare_slot, 0)

    def _choose_state(self, claim: SlotClaim, slot: int, tokens_from_slot: int) -> SavedState | None:
        """Return the state to restore into `slot`, or None to reuse the `tokens_from_slot` that are already there."""
        states = [state for state in self.saved if len(state.entry.tokens) <= self.free_tokens]
        tokens_without_restore = tokens_from_slot
        if self._needs_rewind(slot, tokens_from_slot):
            # The server may have skipped the checkpoint, if it was close to that of a stop. So prefer any state that
            # serves about as many tokens, and rate those states as if the slot were empty.
            min_tokens = tokens_from_slot - self.shape.checkpoint_spacing
            states = [state for state in states if match_prompt(state.entry, claim.tokens) >= min_tokens]
            tokens_without_restore = 0
        # A state that does not reach past the slot's prefix usually differs at that token, which is quick to check.
        states = [each for each in states if shares_prefix(each.entry.tokens, claim.tokens, tokens_without_restore + 1)]
        entries = [state.entry for state in states]
        index = find_best_entry(entries, claim.tokens, tokens_without_restore, self.shape.copy_speedup)
        return None if index is None else states[index]

    def _needs_rewind(self, slot: int, reused_tokens: int) -> bool:
        """Whether the server must return to its checkpoint in order to reuse the slot's first `reused_tokens`."""
        if reused_tokens <= 0 or self.shape.is_trimmable:
            return False
        cache_end = len(self.idle[slot].tokens) - 1  # The last sampled token may not be in the KV cache.
        return reused_tokens < cache_end

    def _would_lose_conversation(self, slot: int, cached_tokens: int) -> bool:
        """Whether reusing `cached_tokens` discards over half of an idle sequence that is too large to save in RAM."""
        length = len(self.idle[slot].tokens)
        return 2 * cached_tokens < length and not self._fits_in_ram(length)

    def _find_branch(self, claim: SlotClaim) -> int:
        """Return the most leading tokens that a prompt shares with a known sequence. They may end inside a message."""
        known = [entry.tokens for entry in (*self.idle.values(), *(state.entry for state in self.saved))]
        known += [other.tokens for other in self.running.values()]
        return max((common_prefix_length(tokens, claim.tokens) for tokens in known), default=0)

    def _plan_stops(self, claim: SlotClaim, branch_position: int) -> dict[int, StateKind]:
        """Return the positions at which a prefill pauses to save a state, and the kind of each state.

        These are the candidate stops that are worth their copy, plus evenly spaced stops within a new system prompt.
        """
        stops = dict[int, StateKind]()
        previous_stop = 0
        for position, kind in sorted(self._list_stop_candidates(claim, branch_position).items()):
            already_saved_tokens = max(previous_stop, self._count_saved_tokens(claim.tokens, position))
            gained_tokens = position - already_saved_tokens
            copy_cost_tokens = position // self.shape.copy_speedup  # The copy takes as long as this much prefill.
            is_worth_copy = gained_tokens >= max(self._min_stop_gain_tokens, copy_cost_tokens)
            is_yet_to_prefill = claim.position < position < len(claim.tokens)  # The prefill starts at `claim.position`.
            if is_yet_to_prefill and is_worth_copy and self._can_store(position):
                stops[position] = kind
                previous_stop = position
        interval_stops = dict.fromkeys(self._plan_interval_stops(claim), StateKind.INTERVAL)
        return interval_stops | stops  # A position that is in both keeps its kind from `stops`.

    def _count_saved_tokens(self, prompt: list[int], length: int) -> int:
        """Return how many of a prompt's first `length` tokens the best saved state serves."""
        prefix = prompt[: length + 1]  # Add one token, because `match_prompt` never counts a prompt's last token.
        return max((match_prompt(state.entry, prefix) for state in self.saved), default=0)

    def _list_stop_candidates(self, claim: SlotClaim, branch_position: int) -> dict[int, StateKind]:
        """Return the positions at which a prefill could pause to save a state, and the kind of each state."""
        if self.shape.is_trimmable:
            has_system_prompt = len(claim.boundaries) > 1  # If so, the first boundary is the system prompt's end.
            candidates = {claim.boundaries[0]: StateKind.ANCHOR} if has_system_prompt else {}
            # The longest possible state can be cut back to any other position, so `branch_position` needs no stop.
            last_possible_stop = len(claim.tokens) - 1
            candidates[last_possible_stop] = StateKind.STEP
            return candidates
        candidates = dict.fromkeys((branch_position, *claim.boundaries), StateKind.ANCHOR)
        is_mid_turn = not claim.starts_turn  # For example, the prompt ends with a tool result.
        if claim.boundaries and is_mid_turn:  # Only the conversation's next step will continue from the last boundary.
            candidates[claim.boundaries[-1]] = StateKind.STEP
        return candidates

    def _plan_interval_stops(self, claim: SlotClaim) -> Sequence[int]:
        """Return evenly spaced stops in the part of the system prompt that is still to be prefilled.

        Their states may fill half of the unused RAM, and copying them may add only a small part to the prefill time.
        """
        if self.shape.is_trimmable:  # The state at the end of the system prompt can be cut back to any position.
            return ()

        def is_affordable(stops: range) -> bool:
            system_prompt_end = claim.boundaries[0]
            prefill_tokens = system_prompt_end - claim.position
            copied_tokens = sum(stops)  # The state at position N holds N tokens.
            copy_cost_tokens = copied_tokens // self.shape.copy_speedup  # The copy time, in tokens of prefill.
            copy_cost_tokens += len(stops) * self.shape.drain_tokens
            copy_bytes = sum(map(self.shape.count_bytes, stops))
            unused_bytes = self.limit_bytes - self.saved_bytes
            return 2 * copy_bytes <= unused_bytes and copy_cost_tokens <= _MAX_INTERVAL_COST * prefill_tokens

        return space_checkpoints(claim.position, claim.boundaries, is_affordable)

    def clear_idle_slots(
        self, pending_bytes: int = 0, *, is_forced: bool = False
    ) -> tuple[dict[int, PrefixEntry], list[int]]:
        """Remove idle sequences, because they slow decoding. Return those to save (by slot), and the slots to erase.

        If the spare RAM cannot hold a sequence, the sequence stays in its slot while the KV cache has room, unless
        `is_forced`. `pending_bytes` is the size of other states that the caller is about to save.
        """
        sequences_to_save = dict[int, PrefixEntry]()
        slots_to_erase = list[int]()
        spare_bytes = self._count_spare_bytes() - pending_bytes
        for slot, entry in list(self.idle.items()):
            size_bytes = self.shape.count_bytes(len(entry.tokens))
            needs_saving = self._has_unsaved_tokens(entry)
            exceeds_spare_ram = needs_saving and size_bytes > spare_bytes
            if exceeds_spare_ram and not is_forced and self._has_room_for_idle_sequences():
                continue
            # The sequence must go. Save it even without spare RAM, if evicting other states or using the disk will do.
            if needs_saving and self._can_store(len(entry.tokens)):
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
        return self._has_unsaved_tokens(entry) and self._can_store(len(entry.tokens))

    def _can_store(self, n_tokens: int) -> bool:
        return self._has_disk or self._fits_in_ram(n_tokens)

    def _fits_in_ram(self, n_tokens: int) -> bool:
        return self.shape.count_bytes(n_tokens) <= self.limit_bytes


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


def _as_checkpoints(*positions: int) -> dict[int, int]:
    """Return `PrefixEntry.checkpoints` for these positions. Its values are IDs, which only the MLX engine uses."""
    return dict.fromkeys(positions, 0)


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


def _is_obsolete(entry: PrefixEntry, claim: SlotClaim) -> bool:
    """Whether a claim is the next step of the conversation in `entry`, or rewrites it."""
    is_rewritten = bool(claim.old_prompt) and shares_prefix(entry.tokens, claim.old_prompt, len(claim.old_prompt))
    return is_rewritten or _continues(claim.tokens, entry)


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
