"""Detect a repetition loop: a long stretch of output that is one exact cycle.

Any difference between cycles, such as an advancing number or a changing state, is progress. Correct text can be an
exact cycle too, as a zero matrix is, so only its length makes it a loop. That length is counted in characters, which
gives digits and symbols several times as many tokens as prose.
The verdict depends only on the output, so a resumed response gets it at the same token.
"""

import math

_MIN_CYCLES = 4
_WINDOW_SCALES = (1, 2, 4)
"""Multiples of the limit. A longer window holds enough repeats of a longer cycle."""
_TRUNCATED_WINDOW_DIVISORS = (4, 2, 1)
_CHECKS_PER_LIMIT = 64


class LoopDetector:
    """Finds a cycle that has repeated at least four times, over at least the last `limit_characters` of the output."""

    def __init__(self, limit_characters: float) -> None:
        self._limit = _MIN_CYCLES * math.ceil(limit_characters / _MIN_CYCLES)
        self._tail = ""
        self._unchecked = ""

    def feed(self, text: str) -> None:
        self._unchecked += text

    def check(self) -> bool:
        """Return whether the output ends in a loop. Return False until enough text has arrived since the last check."""
        if len(self._unchecked) < self._limit / _CHECKS_PER_LIMIT:
            return False
        sizes = [scale * self._limit for scale in _WINDOW_SCALES]
        self._tail = (self._tail + self._unchecked)[-max(sizes) :]
        self._unchecked = ""
        return any(_is_periodic(self._tail[-size:]) for size in sizes if size <= len(self._tail))

    def check_truncated(self) -> bool:
        """Return whether output that was cut off ends in a loop, for which a quarter of the limit suffices.

        An agent's token limit may come before ours, and the agent would then have the model continue the loop.
        """
        text = self._tail + self._unchecked
        sizes = [self._limit // divisor for divisor in _TRUNCATED_WINDOW_DIVISORS]
        return any(_is_periodic(text[-size:]) for size in sizes if _MIN_CYCLES <= size <= len(text))


def _is_periodic(text: str) -> bool:
    """Whether `text` is at least `_MIN_CYCLES` repeats of a cycle. Its start then recurs one cycle later."""
    max_period = len(text) // _MIN_CYCLES
    period = text.find(text[:-max_period], 1)
    return period > 0 and text[period:] == text[:-period]
