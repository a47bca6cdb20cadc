"""Align logprobs with streamed text: each token's logprob is emitted once, as soon as its text is."""

from collections import deque

from exo_cli.engine.core.chunks import SampledTokenLogprob

MIN_LOGPROB = -9999.0
"""Replaces negative infinity, which JSON cannot represent."""


class LogprobBuffer:
    """Holds one request's logprobs until the output parser releases their text."""

    def __init__(self) -> None:
        # (offset at which the token's text ends, logprob)
        self._pending: deque[tuple[int, SampledTokenLogprob]] = deque()
        self._text_length = 0

    def push(self, logprob: SampledTokenLogprob, text: str) -> None:
        """Buffer the logprob of a token that decoded to `text`."""
        # A token without text is part of a character that ends at least one position later.
        self._pending.append((self._text_length + (len(text) or 1), logprob))
        self._text_length += len(text)

    def pop_ready(self, buffered_characters: int) -> tuple[SampledTokenLogprob, ...]:
        """Pop the logprobs of the tokens whose text the parser has emitted: all but the last `buffered_characters`."""
        ready = []
        released_length = self._text_length - buffered_characters
        while self._pending:
            text_end, logprob = self._pending[0]
            if text_end > released_length:
                break
            self._pending.popleft()
            ready.append(logprob)
        return tuple(ready)

    def flush(self) -> tuple[SampledTokenLogprob, ...]:
        ready = tuple(logprob for _, logprob in self._pending)
        self._pending = deque()
        return ready
