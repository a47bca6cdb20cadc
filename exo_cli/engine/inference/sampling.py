"""From logits to a token: greedy, or drawn with a key that depends on the seed and the position alone.

Law: the token at position n of a request with seed s is drawn with the key (s, n), so neither a neighbour nor an
earlier request changes it. It knows no text. Order: how likely each token is, the changes, the filters, the dice.
"""

from collections.abc import Sequence

import mlx.core as mx

from exo_cli.engine.core.limits import MIN_SAMPLING_VALUE
from exo_cli.engine.core.tasks import PLAIN, Sampling
from exo_cli.engine.inference.adjusting import Change
from exo_cli.engine.inference.odds import Odds

_NEVER = -float("inf")


class Sampler:
    """Picks tokens for one request."""

    def __init__(self, sampling: Sampling, seed: int, changes: Sequence[Change] = (), odds: Odds | None = None) -> None:
        """As `sampling` says, else plainly; its seed and penalties are not looked at. `odds` sees what is picked."""
        self._seed, self._changes, self._odds = seed, changes, odds
        sampling = sampling.or_else(PLAIN)
        temperature = sampling.temperature or 0.0
        self._temperature = temperature if temperature >= MIN_SAMPLING_VALUE else 0.0
        self._filters: list[Change] = []
        if top_k := sampling.top_k:
            self._filters.append(lambda logprobs: _top_k(logprobs, top_k))
        if (top_p := sampling.top_p or 1.0) < 1:
            self._filters.append(lambda logprobs: _top_p(logprobs, max(top_p, MIN_SAMPLING_VALUE)))
        if min_p := sampling.min_p:
            self._filters.append(lambda logprobs: _min_p(logprobs, min_p))

    @property
    def is_plain(self) -> bool:
        """Whether it picks the likeliest and no more: then it can pick for several requests at once."""
        return self._temperature == 0 and not self._changes and self._odds is None

    def pick(self, logits: mx.array, position: int) -> tuple[mx.array, mx.array]:
        """The token [1] for `logits` [1, vocabulary], and a number that is finite if all of them made sense."""
        logits = logits.astype(mx.float32)
        # The likeliest is finite when the sum of all is, and found in a tenth of the time.
        sums_up = self._temperature > 0 or self._odds is not None
        total = (mx.logsumexp if sums_up else mx.max)(logits, axis=-1, keepdims=True)
        token = self._chosen(logits, total, position)
        if self._odds is not None:
            self._odds.look(logits - total, token)
        return token, total

    def _chosen(self, logits: mx.array, total: mx.array, position: int) -> mx.array:
        for changed in self._changes:
            logits = changed(logits)
        if self._temperature == 0:
            return mx.argmax(logits, axis=-1)
        # What is left may have been next to impossible: measured by all, it would be nothing.
        logprobs = logits - (mx.logsumexp(logits, axis=-1, keepdims=True) if self._changes else total)
        for narrowed in self._filters:
            logprobs = narrowed(logprobs)
        # Each token has its own luck (Gumbel). mlx's own choice is by sums over all of them: there the last bits of the
        # logits, which differ beside other requests, give one token in a hundred another neighbour.
        luck = mx.random.gumbel(logprobs.shape, key=mx.random.key((self._seed << 32) + position))
        return mx.argmax(logprobs * (1 / self._temperature) + luck, axis=-1)


def _top_k(logprobs: mx.array, count: int) -> mx.array:
    """Only the `count` likeliest (and those as likely as the last of them)."""
    if count >= logprobs.shape[-1]:
        return logprobs
    least = mx.min(mx.topk(logprobs, count, axis=-1), axis=-1, keepdims=True)
    return mx.where(logprobs < least, _NEVER, logprobs)


def _top_p(logprobs: mx.array, mass: float) -> mx.array:
    """Only the likeliest that together reach `mass` of what the filters before have left."""
    ordered = mx.sort(logprobs, axis=-1)
    chances = mx.exp(ordered)
    above = mx.cumsum(chances, axis=-1, reverse=True, inclusive=False)
    total = above[..., :1] + chances[..., :1]
    dropped = mx.sum(above >= mass * total, axis=-1, keepdims=True)
    return mx.where(logprobs < mx.take_along_axis(ordered, dropped, axis=-1), _NEVER, logprobs)


def _min_p(logprobs: mx.array, share: float) -> mx.array:
    """Only those at least `share` as likely as the likeliest."""
    likeliest = mx.max(logprobs, axis=-1, keepdims=True)
    return mx.where(logprobs < likeliest + mx.log(mx.array(share)), _NEVER, logprobs)
