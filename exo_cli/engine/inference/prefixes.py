"""A cached token sequence, and how much of it a later prompt can reuse on either engine."""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol, runtime_checkable

from exo_cli.engine.core.lib.frozen import FrozenModel
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.inference import Cancelled

MIN_PREFIX_TOKENS = 8
"""Shorter prefixes are faster to recompute than to copy."""
SUPERSEDED_FRACTION = 0.75
"""An entry is evicted first, and whole, once a request has copied this much of it."""
MAX_GENERATION_SUFFIX_TOKENS = 16
"""How much of a prompt's end a chat template may render differently in the next turn."""
BOUNDARY_TOLERANCE_TOKENS = 4
"""The steps of a conversation may predict the same turn boundary this far apart."""
RESTORE_SPEEDUP = 32
"""About how many tokens load from disk in the time that one is prefilled."""
MIN_IDLE_PREFILL_TOKENS = 32
"""Fewer tokens add next to nothing to the pass that prefills the user's message."""
_MIN_INTERVAL_TOKENS = 1024

Checkpoints = dict[int, int]
"""Checkpoint IDs by position. Sequences with a common prefix share the checkpoints within it."""


@dataclass(frozen=True, slots=True)
class PrefixEntry:
    """A cached sequence. The first `prompt_length` tokens were a prompt, and the rest its response."""

    tokens: list[int]
    is_trimmable: bool
    checkpoints: Checkpoints
    prompt_length: int
    is_demoted: bool = False

    def usable_length(self, limit: int) -> int:
        """Return the longest prefix, up to `limit`, to which the cache can be rewound."""
        if self.is_trimmable or limit == len(self.tokens):
            return limit
        return max((position for position in self.checkpoints if position <= limit), default=0)

    def supersedes(self, old: PrefixEntry) -> bool:
        """Return whether this entry makes `old` redundant, as a later turn or another response to the same prompt."""
        # An entry that cannot be rewound serves only prompts that contain all of its tokens, so `old` stays useful.
        can_rewind = self.is_trimmable or bool(self.checkpoints)
        if not can_rewind or len(self.tokens) < len(old.tokens):
            return False
        # This entry must share the old prompt, except for its end, which a template may render differently next turn.
        stable_prompt_length = old.prompt_length - MAX_GENERATION_SUFFIX_TOKENS
        # It must also share most of the old tokens, and reach the last old checkpoint, which would otherwise be lost.
        most_tokens = math.ceil(SUPERSEDED_FRACTION * len(old.tokens))
        last_checkpoint = max(old.checkpoints, default=0)
        return shares_prefix(self.tokens, old.tokens, max(stable_prompt_length, most_tokens, last_checkpoint))


class PrefixOffer(FrozenModel):
    """A cached sequence that one replica offers to another.

    Attributes:
        checkpoints: The positions of the checkpoints that come with it.
        is_anchor: Whether other conversations branch off at its end.
    """

    tokens: list[int]
    prompt_length: int
    size_bytes: int
    checkpoints: tuple[int, ...] = ()
    is_anchor: bool = False

    def is_covered_by(self, entries: Iterable[PrefixEntry]) -> bool:
        """Return whether one of `entries` serves nearly all of its tokens."""
        served = (entry.usable_length(common_prefix_length(entry.tokens, self.tokens)) for entry in entries)
        return len(self.tokens) - max(served, default=0) < MIN_PREFIX_TOKENS


class ExportedPrefix(NamedTuple):
    """A sequence and its cache, in the format of the engine's saved prefixes. Any thread may iterate over `parts`."""

    offer: PrefixOffer
    parts: Iterable[bytes | memoryview]


class PortableCache(Protocol):
    """A prefix cache that exchanges sequences with other replicas. It receives one at a time."""

    def export_prefixes(self, prompt: list[int] | None) -> Iterator[ExportedPrefix]:
        """Yield the sequence that serves most of `prompt`, if any. Without a prompt, yield all, the latest first."""

    def holds_prefix(self, offer: PrefixOffer) -> bool:
        """Return whether a sequence would add next to nothing to the cache."""

    def begin_import(self, offer: PrefixOffer, *, may_evict: bool) -> bool:
        """Reserve memory for a sequence until `end_import`, and return whether there was room."""

    def end_import(self, offer: PrefixOffer, parts: list[memoryview]) -> None:
        """Release the reservation, and move `parts` into the cache. They are empty if the transfer failed."""


@runtime_checkable
class PortableEngine(Protocol):
    """An optional part of an `Engine` on a single rank, whose prefixes can move to another replica."""

    def get_portable_cache(self) -> tuple[PortableCache, str]:
        """Return the cache and its format: all that determines its content, besides the weights. Raises EngineError."""

    def tokenize_prompt(self, params: ChatParams) -> list[int]:
        """Return the tokens by which a request looks up its prefix."""


@runtime_checkable
class IdlePrefillEngine(Protocol):
    """An optional part of an `Engine`, which prepares its prefix cache for a conversation's next turn."""

    def rewrites_history(self, params: ChatParams, answer: ChatMessage) -> bool:
        """Return whether the template renders a request and its answer differently once a user replies."""

    def hold_ranks(self, is_held: bool) -> None:
        """Keep the other ranks of a split available when the running tasks end, or release them."""

    def prefill_history(self, params: ChatParams, answer: ChatMessage, cancelled: Cancelled) -> int:
        """Prefill a request and its answer as the template renders them before a user's reply, while no task runs.

        Do nothing if another conversation would be evicted, or if the other ranks have been released. Stop soon after
        `cancelled`, and keep what is done. Return the number of tokens prefilled.
        """


def space_checkpoints(start: int, boundaries: Sequence[int], is_affordable: Callable[[range], bool]) -> Sequence[int]:
    """Return evenly spaced checkpoint positions between `start` and the end of the system prompt, possibly none.

    These checkpoints help a later prompt that shares only part of the system prompt, such as one with other tools. The
    spacing doubles until `is_affordable` accepts the positions.

    `boundaries` are the ascending positions at which later prompts may diverge. The first is the system prompt's end.
    """
    has_system_prompt = len(boundaries) > 1  # A lone boundary marks only the end of the prompt, as in a raw prompt.
    system_end = boundaries[0] if has_system_prompt else 0
    interval = _MIN_INTERVAL_TOKENS
    while True:
        # The end of the system prompt gets a checkpoint anyway, so another checkpoint close to it would save little.
        end = system_end - interval // 2
        positions = range(start + interval, end, interval)
        if not positions or is_affordable(positions):
            return positions
        interval *= 2


def shares_prefix(left: list[int], right: list[int], length: int) -> bool:
    """Return whether two sequences start with the same `length` tokens. This is quick if the last of those differ."""
    if min(len(left), len(right)) < length:
        return False
    return length == 0 or (left[length - 1] == right[length - 1] and left[:length] == right[:length])


def common_prefix_length(left: Sequence[object], right: Sequence[object]) -> int:
    """Return the number of leading tokens or characters that two sequences share."""
    low = 0
    high = min(len(left), len(right))
    # Comparing slices is far quicker than a loop over tokens.
    while low < high:
        middle = (low + high + 1) // 2
        if left[low:middle] == right[low:middle]:
            low = middle
        else:
            high = middle - 1
    return low
