"""A request's need for a slot of llama-server, and what the request has put there."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from exo_cli.engine.inference import Cancelled
from exo_cli.engine.inference.prefixes import PrefixEntry


@dataclass(eq=False, slots=True)
class SlotClaim:
    """One response, which takes one or more requests to the server.

    Attributes:
        tokens: The salted prompt, and the output so far.
        reserved_tokens: The KV cache that it may fill.
        boundaries: The prompt's turn boundaries, in ascending order.
        kept_boundaries: The boundaries that must stay reusable, such as those of the next step and the next turn.
        starts_turn: Whether the prompt ends with a user's message.
        uses_cache: False for a benchmark, which neither reuses nor leaves a prefix.
        is_idle: Whether this is an idle prefill, which evicts no other conversation.
        stops: The positions at which its prefill has yet to end a request.
        copies: The positions that a copy of its slot is to include, as soon as the prefill has reached them.
        anchors: Those at which other conversations branch off.
        is_prefilling: Whether it has yet to finish its prompt, so that other requests can still ask for a copy.
        position: How many of `tokens` its slot holds.
        has_exact_position: Whether the slot holds no more than that. A cancelled request may run on for a while.
        checkpoints: The positions of the slot's checkpoints.
        inherited_tokens: The length of the sequence in its slot, until the server trims that.
        request_end: The length of the prompt that the server is working on, or 0 between requests.
        is_launching_alone: Whether that request has yet to start, and counts on no other account being in the server.
    """

    tokens: list[int]
    reserved_tokens: int
    boundaries: Sequence[int] = ()
    kept_boundaries: Sequence[int] = ()
    starts_turn: bool = False
    uses_cache: bool = True
    is_idle: bool = False
    has_images: bool = False
    cache_salt: str = ""
    cancelled: Cancelled = lambda: False
    stops: set[int] = field(default_factory=set, init=False)
    copies: set[int] = field(default_factory=set, init=False)
    anchors: set[int] = field(default_factory=set, init=False)
    is_prefilling: bool = field(default=True, init=False)
    position: int = field(default=0, init=False)
    has_exact_position: bool = field(default=False, init=False)
    checkpoints: list[int] = field(default_factory=list, init=False)
    inherited_tokens: int = field(default=0, init=False)
    request_end: int = field(default=0, init=False)
    is_launching_alone: bool = field(default=False, init=False)

    @property
    def system_end(self) -> int | None:
        """The end of the system prompt. A lone boundary marks only the prompt's end, as in a raw prompt."""
        return self.boundaries[0] if len(self.boundaries) > 1 else None

    @property
    def turn_start(self) -> int:
        """The start of the latest turn, or in the first turn the end of the user's message."""
        return max(1, self.boundaries[1]) if len(self.boundaries) > 1 else len(self.tokens)

    def restart(self, tokens: list[int], reserved_tokens: int) -> SlotClaim:
        """Return a claim of the same response that has no slot yet."""
        return replace(self, tokens=tokens, reserved_tokens=reserved_tokens)

    def describe_slot(self, *, is_trimmable: bool) -> PrefixEntry:
        """Return what the slot holds. The next prompt is expected to share it only up to the last turn boundary."""
        checkpoints = dict.fromkeys((position for position in self.checkpoints if position <= self.position), 0)
        prompt_length = min([self.position, *self.boundaries[-1:]])
        return PrefixEntry(self.tokens[: self.position], is_trimmable, checkpoints, prompt_length)
