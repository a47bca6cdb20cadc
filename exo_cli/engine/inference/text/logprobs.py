"""Align logprobs with streamed text: each token's logprob is emitted once, as soon as its text is."""

from collections import deque

from exo_cli.engine.core.chunks import Chosen

LEAST = -9999.0
"""Replaces negative infinity, which JSON cannot represent."""


class Due:
    """Holds one request's logprobs until the output parser releases their text."""

    def __init__(self) -> None:
        self._waiting: deque[tuple[int, Chosen]] = deque()
        self._written = 0

    def wait(self, chosen: Chosen, text: str) -> None:
        """Buffer the logprob of a token that decoded to `text`."""
        # A token without text is part of a character that ends at least one position later.
        self._waiting.append((self._written + (len(text) or 1), chosen))
        self._written += len(text)

    def free(self, held_characters: int) -> tuple[Chosen, ...]:
        """Pop the logprobs of all text except the last `buffered_characters`."""
        ready = []
        while self._waiting and self._waiting[0][0] <= self._written - held_characters:
            ready.append(self._waiting.popleft()[1])
        return tuple(ready)

    def rest(self) -> tuple[Chosen, ...]:
        """Pop all remaining logprobs at the end of the output."""
        ready, self._waiting = tuple(logprob for _, logprob in self._waiting), deque()
        return ready
