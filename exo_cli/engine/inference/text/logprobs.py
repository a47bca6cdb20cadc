"""The chances of an answer's tokens, each of which is told with its text.

It knows what was chosen and how much text there is, not how chances are found. Law: each token that is counted has its
chance told once, as soon as its text is told, whatever that turned out to be.
"""

from collections import deque

from exo_cli.engine.core.chunks import Chosen

LEAST = -9999.0
"""JSON has no number for what is impossible."""


class Due:
    """Those of one request."""

    def __init__(self) -> None:
        """Nothing is written yet."""
        self._waiting: deque[tuple[int, Chosen]] = deque()
        self._written = 0

    def wait(self, chosen: Chosen, text: str) -> None:
        """The next token, and the text that it set free."""
        # Without any it is part of a character: that ends one further at least.
        self._waiting.append((self._written + (len(text) or 1), chosen))
        self._written += len(text)

    def free(self, held_characters: int) -> tuple[Chosen, ...]:
        """Of the tokens whose text is told now: all of it is but so much at its end."""
        ready = []
        while self._waiting and self._waiting[0][0] <= self._written - held_characters:
            ready.append(self._waiting.popleft()[1])
        return tuple(ready)

    def rest(self) -> tuple[Chosen, ...]:
        """Of all others: nothing more is said."""
        ready, self._waiting = tuple(chosen for _, chosen in self._waiting), deque()
        return ready
