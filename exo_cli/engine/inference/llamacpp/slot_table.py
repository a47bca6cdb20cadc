"""Decide which slot and which saved state serve a request, and what must give way. Nothing here does I/O.

A slot holds one sequence in the server's KV cache, and a saved state is a copy of a slot. Full attention can continue
from any prefix of either. Sliding windows and recurrent states can continue only from the end, so prefill stops to
save a copy wherever a later prompt is likely to diverge. Those positions are *stops*, and a cache that needs none to
rewind is *trimmable*. An *idle* slot holds a finished request's sequence. A *step* is one request of a conversation.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import NamedTuple

from exo_cli.engine.inference.prefixes import (
    BOUNDARY_TOLERANCE_TOKENS,
    MIN_PREFIX_TOKENS,
    SUPERSEDED_FRACTION,
    PrefixEntry,
    common_prefix_length,
    space_checkpoints,
)

_MIN_STOP_TOKENS, _MIN_TRIMMABLE_STOP_TOKENS = 16, 64
"""The prefill that a stop must be able to save. Without a stop, full attention loses only sharing in parallel."""
_SERVER_CHECKPOINT_TOKENS = 4
"""The server takes a checkpoint of its own this far before the end of each prompt."""
_MAX_WAIT_RATIO = 8
"""A request waits for another to prefill at most this many tokens for each that it can then reuse."""
_MAX_INTERVAL_COST = 0.04
"""The copies within a system prompt take at most about this part of its prefill."""
_MAX_STATES = 256
"""Lookups scan all states."""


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
        tokens: The prompt. Once the request runs, all that it has put in its slot.
        reserved_tokens: The KV cache that it may fill.
        boundaries: The prompt's turn boundaries, in ascending order.
        starts_turn: Whether the prompt ends with a user's message.
        uses_cache: False for a benchmark, which neither reuses nor leaves a prefix.
        stops: The positions at which its prefill has yet to stop, and the kind of state to save at each.
        awaited: The stops at which other requests wait for a copy.
        position: How far it has prefilled.
        inherited_tokens: The length of the sequence in its slot, until the server trims that.
        sent_tokens: The length of the last prompt that the server has finished.
    """

    tokens: list[int]
    reserved_tokens: int
    boundaries: Sequence[int] = ()
    starts_turn: bool = False
    uses_cache: bool = True
    stops: dict[int, StateKind] = field(default_factory=dict)
    awaited: set[int] = field(default_factory=set)
    position: int = 0
    inherited_tokens: int = 0
    sent_tokens: int = 0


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
    """

    n_slots: int
    cache_tokens: int
    is_trimmable: bool
    count_bytes: Callable[[int], int]
    copy_speedup: int
    rewinds_alone: bool = False
    aborts_on_repeat: bool = False


class SlotTable:
    """The running claims and idle sequences by slot, and the saved states in eviction order."""

    def __init__(self, shape: CacheShape, limit_bytes: int, *, has_disk: bool = False) -> None:
        """`limit_bytes` applies to the saved states. With `has_disk`, one that exceeds it is still worth saving."""
        self.shape = shape
        self.limit_bytes = limit_bytes
        self._has_disk = has_disk
        self._min_stop_tokens = _MIN_TRIMMABLE_STOP_TOKENS if shape.is_trimmable else _MIN_STOP_TOKENS
        self.running: dict[int, SlotClaim] = {}
        self.idle: dict[int, PrefixEntry] = {}
        self.saved: list[SavedState] = []
        self._last_prompt_tokens: dict[int, int] = {}  # By slot. The server may have finished a cancelled prompt.

    @property
    def saved_bytes(self) -> int:
        return sum(len(state.data) for state in self.saved)

    @property
    def free_tokens(self) -> int:
        """The KV cache that no running request may fill. Idle sequences give way."""
        committed_tokens = sum(max(claim.reserved_tokens, claim.inherited_tokens) for claim in self.running.values())
        return self.shape.cache_tokens - committed_tokens

    def has_room(self, claim: SlotClaim) -> bool:
        return len(self.running) < self.shape.n_slots and claim.reserved_tokens <= self.free_tokens

    def count_reusable(self, claim: SlotClaim) -> int:
        """Return the longest prefix of a prompt that an idle slot or a saved state can serve."""
        entries = (*self.idle.values(), *(state.entry for state in self.saved))
        return max((match_prompt(entry, claim.tokens) for entry in entries), default=0)

    def follow(self, claim: SlotClaim) -> bool:
        """Return whether `claim` should wait for a prefix that it shares with a running prefill (the leader).

        If so, give the leader a stop at which it saves that prefix. Waiting is worthwhile if it gains enough reusable
        tokens, compared with how many the leader has yet to prefill before the stop.
        """
        if not claim.uses_cache or not any(leader.stops for leader in self.running.values()):
            return False
        reusable_tokens = self.count_reusable(claim)
        for leader in self.running.values():
            if not leader.stops:
                continue
            shared_tokens = min(common_prefix_length(leader.tokens, claim.tokens), len(claim.tokens) - 1)
            stop = self._choose_shared_stop(leader, shared_tokens)
            if stop is None:
                continue
            gained_tokens = min(stop, shared_tokens) - reusable_tokens
            wait_tokens = stop - leader.position
            is_worthwhile = gained_tokens >= self._min_stop_tokens and wait_tokens <= _MAX_WAIT_RATIO * gained_tokens
            if is_worthwhile and stop < len(leader.tokens) and self._fits(stop):
                leader.stops.setdefault(stop, StateKind.ANCHOR)
                leader.awaited.add(stop)
                return True
        return False

    def _choose_shared_stop(self, leader: SlotClaim, shared_tokens: int) -> int | None:
        """Return where `leader` can stop to save a state that serves its first `shared_tokens`, or None."""
        next_stop = min(leader.stops)  # The server is already on its way there, so no earlier stop can be added.
        if next_stop < shared_tokens:
            # Prefer a planned stop just before the end of the shared prefix to a new one.
            nearby = (planned for planned in leader.stops if 0 <= shared_tokens - planned < self._min_stop_tokens)
            return next(nearby, shared_tokens)
        if next_stop == shared_tokens or self.shape.is_trimmable:
            return next_stop
        return None  # A state saved there could not be cut back to the shared prefix.

    def assign(self, claim: SlotClaim) -> Assignment:
        """Give `claim` a slot, plan its stops, and return the saves, erasures and restore that must come first.

        Check `has_room` before. The caller performs these operations, and passes each state that it saves to `add`.
        """
        is_reuse_unsafe = self._hide_unsafe_prefixes(claim)
        slot, state_to_restore, cached_tokens = self._choose_source(claim)
        branch_position = self._find_branch(claim)
        save = self._take_over_slot(claim, slot, state_to_restore)
        self.running[slot] = claim
        claim.position = cached_tokens
        self.refresh(claim)

        pending_bytes = sum(self.shape.count_bytes(len(entry.tokens)) for entry in save.values())
        other_saves, erase = self.clear_idle_slots(pending_bytes)
        if is_reuse_unsafe and not cached_tokens:
            erase.append(slot)  # Otherwise the server might reuse a prefix that the table has hidden.

        if claim.uses_cache:
            claim.stops = self._plan_stops(claim, branch_position)
        reuses_slot = state_to_restore is None and bool(cached_tokens)
        if self.shape.aborts_on_repeat and reuses_slot:
            # A stop near the end of the slot's last prompt could send exactly what the slot or its checkpoint holds.
            last_prompt_end = self._last_prompt_tokens[slot]
            for position in range(last_prompt_end - _SERVER_CHECKPOINT_TOKENS, last_prompt_end + 1):
                claim.stops.pop(position, None)
        return Assignment(slot, other_saves | save, erase, state_to_restore, cached_tokens)

    def _take_over_slot(self, claim: SlotClaim, slot: int, restored: SavedState | None) -> dict[int, PrefixEntry]:
        """Remove a slot's idle sequence, and set `claim.inherited_tokens`. Return the sequence if it must be saved."""
        save = dict[int, PrefixEntry]()
        if (previous := self.idle.pop(slot, None)) is not None:
            claim.inherited_tokens = len(previous.tokens)
            if not _continues(claim.tokens, previous) and self._is_worth_saving(previous):
                save[slot] = previous
        if restored is not None:
            claim.inherited_tokens = len(restored.entry.tokens)
        return save

    def extend(self, claim: SlotClaim, reserved_tokens: int) -> tuple[dict[int, PrefixEntry], list[int]] | None:
        """Grow a reservation. Return the idle slots to save and to erase for it, or None if there is no room."""
        if reserved_tokens - max(claim.reserved_tokens, claim.inherited_tokens) > self.free_tokens:
            return None
        claim.reserved_tokens = reserved_tokens
        return self.clear_idle_slots()

    def release(self, slot: int) -> None:
        """Mark a finished request's slot as idle, and record its tokens and the positions to which it can rewind."""
        claim = self.running.pop(slot)
        if claim.sent_tokens:  # The prefill finished.
            self._last_prompt_tokens[slot] = claim.sent_tokens
            tokens = claim.tokens
            server_checkpoint = max(0, claim.sent_tokens - _SERVER_CHECKPOINT_TOKENS)
            before_last_token = len(tokens) - 1  # The last token may not have been decoded.
            checkpoints = {server_checkpoint: 0, before_last_token: 0}  # The values are IDs, which are unused here.
        else:  # The server was last sent the prompt up to its next stop.
            self._last_prompt_tokens[slot] = min(claim.stops, default=len(claim.tokens))
            tokens = claim.tokens[: claim.position]
            checkpoints = {}
        prompt_length = min(claim.boundaries[-1], len(tokens)) if claim.boundaries else len(tokens)
        self.idle[slot] = PrefixEntry(
            tokens if claim.uses_cache else [], self.shape.is_trimmable, checkpoints, prompt_length
        )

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
        while self.saved_bytes > budget_bytes or len(self.saved) > _MAX_STATES:
            del self.saved[0]

    def refresh(self, claim: SlotClaim) -> None:
        """Reorder the saved states for eviction, given that `claim` is the latest step of its conversation.

        The best states for its turn boundaries and for its end are needed, and are evicted last. Of its other earlier
        steps, the two largest are demoted and evicted first, and the rest are dropped now.
        """
        shared_tokens = {state: common_prefix_length(state.entry.tokens, claim.tokens) for state in self.saved}
        needed = _find_needed_states(shared_tokens, (*claim.boundaries, len(claim.tokens)))
        earlier_steps = [
            state
            for state, length in shared_tokens.items()
            if length >= state.entry.prompt_length and state.kind is StateKind.STEP and state not in needed
        ]
        # Some stay, because this prompt may be a side request, after which the conversation continues from them.
        demoted = sorted(earlier_steps, key=lambda state: len(state.data))[-2:]
        for state in demoted:
            state.is_demoted = True
        for state in needed:
            state.is_demoted = False
        unrelated = [state for state in self.saved if state not in needed and state not in earlier_steps]
        longest_first = sorted(needed, key=lambda state: -len(state.entry.tokens))
        self.saved = [*demoted, *unrelated, *longest_first]

    def _hide_unsafe_prefixes(self, claim: SlotClaim) -> bool:
        """Forget the prefixes of idle slots whose reuse by `claim` would abort the server (see `CacheShape`).

        Return whether any reuse could abort it at present. A slot that is assigned without a reuse must then be erased.
        """
        is_rewind_unsafe = self.shape.rewinds_alone and len(self.running) + len(self.idle) > 1
        for slot, entry in self.idle.items():
            n_decoded = len(entry.tokens) - 1  # The last token may not be in the KV cache.
            # The prompt is a repeat if it is as long as the slot's last one, and starts with all that the slot holds.
            has_same_length = n_decoded <= len(claim.tokens) and len(claim.tokens) == self._last_prompt_tokens[slot]
            is_repeat = has_same_length and common_prefix_length(entry.tokens, claim.tokens) >= n_decoded
            if self.shape.aborts_on_repeat and is_repeat:
                self.idle[slot] = replace(entry, tokens=[], checkpoints={})
            elif is_rewind_unsafe:
                self.idle[slot] = replace(entry, checkpoints={n_decoded: 0})  # Only its end stays usable.
        return self.shape.aborts_on_repeat or is_rewind_unsafe

    def _choose_source(self, claim: SlotClaim) -> tuple[int, SavedState | None, int]:
        """Return the slot for `claim`, the saved state to restore into it or None, and the tokens that it reuses."""
        empty_slots = (slot for slot in range(self.shape.n_slots) if slot not in self.running and slot not in self.idle)
        spare_slot = next(iter((*empty_slots, *self.idle)))  # Without an empty slot, the one that was idle longest.
        if not claim.uses_cache:
            return spare_slot, None, 0
        tokens_by_slot = {slot: match_prompt(entry, claim.tokens) for slot, entry in self.idle.items()}
        slot = max(tokens_by_slot, key=tokens_by_slot.__getitem__, default=spare_slot)  # The longest match.
        cached_tokens = tokens_by_slot.get(slot, 0)
        # Taking over a slot that cannot be saved would trade a whole conversation for a short prefix.
        if cached_tokens < MIN_PREFIX_TOKENS or self._would_lose(slot, cached_tokens):
            slot = spare_slot
            cached_tokens = tokens_by_slot.get(spare_slot, 0)
        state = self._choose_state(claim, slot, cached_tokens)
        if state is None:
            return slot, None, cached_tokens
        return slot, state, match_prompt(state.entry, claim.tokens)

    def _choose_state(self, claim: SlotClaim, slot: int, cached_tokens: int) -> SavedState | None:
        """Return the saved state to restore into `slot`, or None if none beats the `cached_tokens` that it serves."""
        states = [state for state in self.saved if len(state.entry.tokens) <= self.free_tokens]
        tokens_to_beat = cached_tokens
        needs_rewind = cached_tokens > 0 and cached_tokens < len(self.idle[slot].tokens) - 1
        if not self.shape.is_trimmable and needs_rewind:
            # Builds differ in which checkpoint they keep, so a state that serves as much is safer than a rewind.
            states = [state for state in states if match_prompt(state.entry, claim.tokens) >= cached_tokens]
            tokens_to_beat = 0
        entries = [state.entry for state in states]
        index = find_best_entry(entries, claim.tokens, tokens_to_beat, self.shape.copy_speedup)
        return None if index is None else states[index]

    def _would_lose(self, slot: int, cached_tokens: int) -> bool:
        """Whether reusing `cached_tokens` discards over half of an idle sequence that is too large to save in RAM."""
        length = len(self.idle[slot].tokens)
        return 2 * cached_tokens < length and not self._fits(length)

    def _find_branch(self, claim: SlotClaim) -> int:
        """Return the most leading tokens that a prompt shares with a known sequence. They may end inside a message."""
        known = [entry.tokens for entry in (*self.idle.values(), *(state.entry for state in self.saved))]
        known += [other.tokens for other in self.running.values()]
        return max((common_prefix_length(tokens, claim.tokens) for tokens in known), default=0)

    def _plan_stops(self, claim: SlotClaim, branch: int) -> dict[int, StateKind]:
        """Return the positions at which a prefill stops to save a state, and the kind of each.

        A candidate must lie ahead, far enough from the saved states and the previous stop, and fit in RAM or on disk.
        """
        stops = dict[int, StateKind]()
        previous_stop = 0
        for position, kind in sorted(self._list_stop_candidates(claim, branch).items()):
            prefix = claim.tokens[: position + 1]  # One token more, because `match_prompt` never serves the last.
            covered_tokens = max((previous_stop, *(match_prompt(state.entry, prefix) for state in self.saved)))
            copy_cost = position // self.shape.copy_speedup  # In tokens of prefill time.
            is_far_enough = position - covered_tokens >= max(self._min_stop_tokens, copy_cost)
            is_ahead = claim.position < position < len(claim.tokens)
            if is_ahead and is_far_enough and (self._has_disk or self._fits(position)):
                stops[position] = kind
                previous_stop = position
        return dict.fromkeys(self._plan_intervals(claim), StateKind.INTERVAL) | stops

    def _list_stop_candidates(self, claim: SlotClaim, branch: int) -> dict[int, StateKind]:
        if self.shape.is_trimmable:
            # Stop at the end of the system prompt, which is the first of several boundaries, and before the last token.
            candidates = {claim.boundaries[0]: StateKind.ANCHOR} if len(claim.boundaries) > 1 else {}
            candidates[len(claim.tokens) - 1] = StateKind.STEP
            return candidates
        # Stop where the prompt leaves the known sequences, and at each turn boundary.
        candidates = dict.fromkeys((branch, *claim.boundaries), StateKind.ANCHOR)
        if claim.boundaries and not claim.starts_turn:
            candidates[claim.boundaries[-1]] = StateKind.STEP
        return candidates

    def _plan_intervals(self, claim: SlotClaim) -> Sequence[int]:
        """Return evenly spaced stops within a new system prompt, as many as half of the unused RAM holds."""
        if self.shape.is_trimmable:
            return ()

        def is_affordable(positions: range) -> bool:
            system_prompt_end = claim.boundaries[0]
            max_copy_cost = _MAX_INTERVAL_COST * (system_prompt_end - claim.position)  # In tokens of prefill time.
            copy_cost = sum(positions) // self.shape.copy_speedup  # Each copy holds all tokens before its position.
            copy_bytes = sum(map(self.shape.count_bytes, positions))
            unused_bytes = self.limit_bytes - self.saved_bytes
            return 2 * copy_bytes <= unused_bytes and copy_cost <= max_copy_cost

        return space_checkpoints(claim.position, claim.boundaries, is_affordable)

    def clear_idle_slots(
        self, pending_bytes: int = 0, *, is_forced: bool = False
    ) -> tuple[dict[int, PrefixEntry], list[int]]:
        """Remove idle sequences, which slow every step. Return the entries to save by slot, and the slots to erase.

        A sequence whose copy would evict a saved state stays, unless `is_forced` or the KV cache has no room for it.
        `pending_bytes` is the size of other states that the caller is about to save.
        """
        save = dict[int, PrefixEntry]()
        erase = list[int]()
        kept_bytes = sum(len(state.data) for state in self.saved if not state.is_demoted)
        spare_bytes = self.limit_bytes - pending_bytes - kept_bytes
        for slot, entry in list(self.idle.items()):
            size_bytes = self.shape.count_bytes(len(entry.tokens))
            would_evict = self._adds_prefix(entry) and size_bytes > spare_bytes
            must_go = is_forced or self._count_idle_tokens() > self.free_tokens
            if would_evict and not must_go:
                continue
            if self._is_worth_saving(entry):
                save[slot] = entry
                spare_bytes -= size_bytes
            erase.append(slot)
            del self.idle[slot]
        return save, erase

    def _count_idle_tokens(self) -> int:
        return sum(len(entry.tokens) for entry in self.idle.values())

    def _adds_prefix(self, entry: PrefixEntry) -> bool:
        """Whether an entry has enough tokens beyond what the saved states already serve."""
        covered = max((match_prompt(state.entry, entry.tokens) for state in self.saved), default=0)
        return len(entry.tokens) - covered >= MIN_PREFIX_TOKENS

    def _is_worth_saving(self, entry: PrefixEntry) -> bool:
        return self._adds_prefix(entry) and (self._has_disk or self._fits(len(entry.tokens)))

    def _fits(self, n_tokens: int) -> bool:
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


def _find_needed_states(shared_tokens: dict[SavedState, int], positions: Sequence[int]) -> set[SavedState]:
    """Return the best state for each position of a prompt, given how many tokens each state shares with the prompt."""
    needed = set[SavedState]()
    for position in positions:
        limit = position + BOUNDARY_TOLERANCE_TOKENS
        served = {state: state.entry.usable_length(min(length, limit)) for state, length in shared_tokens.items()}
        # The state that serves the most tokens, and of equals the smallest.
        best = max(served, key=lambda state: (served[state], -len(state.data)), default=None)
        if best is not None and served[best] >= MIN_PREFIX_TOKENS:
            needed.add(best)
    return needed


def _continues(prompt: Sequence[int], entry: PrefixEntry) -> bool:
    """Whether a prompt continues an entry's conversation, so that at most the entry's response is discarded."""
    shared = common_prefix_length(entry.tokens, prompt)
    if shared < entry.prompt_length:
        return False
    return len(prompt) > len(entry.tokens) or shared >= SUPERSEDED_FRACTION * len(entry.tokens)


def _covers(new: SavedState, old: SavedState) -> bool:
    """Whether `new` makes `old` redundant: it has the same tokens, or is a trimmable later step of `old`."""
    if new.entry.tokens == old.entry.tokens:
        return True
    return new.entry.is_trimmable and old.kind is StateKind.STEP and new.entry.supersedes(old.entry)
