"""Where llama-server keeps checkpoints of a slot's sliding windows and recurrent states, which it does not report.

The server takes one before each batch that ends within a batch's length of the prompt's end, and it gives the last four
tokens a batch of their own. With `--checkpoint-min-step 0`, a full list loses its oldest checkpoint.
"""

from collections.abc import Sequence
from typing import NamedTuple

TAIL_TOKENS = 4
"""A request's last checkpoint is this far before the end of its prompt."""
CHECKPOINTS_PER_REQUEST = 2
"""Unless other requests share its batches."""


class CheckpointRules(NamedTuple):
    """A server with room for `capacity` checkpoints in each slot. Lists of positions are in ascending order."""

    capacity: int
    batch_tokens: int

    def predict(self, cached_tokens: int, prompt_tokens: int) -> list[int]:
        """Return the positions of the checkpoints that a request adds."""
        batch_starts = {max(cached_tokens, prompt_tokens - length) for length in (self.batch_tokens, TAIL_TOKENS)}
        return sorted(batch_starts - {0})

    def apply_batch(self, positions: Sequence[int], start: int, end: int, prompt_tokens: int) -> list[int]:
        """Return a slot's checkpoints after the server has prefilled a batch of a prompt."""
        if start == 0 or end + self.batch_tokens <= prompt_tokens or self.capacity == 0:
            return list(positions)
        kept = positions[self._count_evicted(positions, n_added=1) :]  # It makes room even to replace one.
        return sorted({*kept, start})

    def list_endangered(self, positions: Sequence[int]) -> Sequence[int]:
        """Return the checkpoints that a slot's next request may evict."""
        return positions[: self._count_evicted(positions, CHECKPOINTS_PER_REQUEST)]

    def _count_evicted(self, positions: Sequence[int], n_added: int) -> int:
        return max(0, len(positions) + n_added - self.capacity)


def find_checkpoint(positions: Sequence[int], limit: int) -> int:
    """Return the last checkpoint at or before `limit`, or 0 if there is none."""
    return max((position for position in positions if position <= limit), default=0)


def rewind_checkpoints(positions: Sequence[int], cached_tokens: int) -> list[int]:
    """Return the checkpoints that a slot keeps when a request reuses `cached_tokens` of it."""
    return [position for position in positions if position <= cached_tokens + 1]  # A window resumes a token early.
