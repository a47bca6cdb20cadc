"""From logits to a token: greedy, or drawn with a key that depends on the seed and the position alone.

Law: the token at position n of a request with seed s is drawn with the key (s, n), so neither a neighbour nor an
earlier request changes it. It knows no text. Order: how likely each token is, the changes, the filters, the dice.

How likely each token of an answer was, for a request that asks: by the model alone, before any setting counts.

When each is told is in `due`.

What a request adds to the logits, or takes from them, before its next token is chosen: biases and penalties.

It knows tokens as numbers. What depends on earlier tokens reads the lists that it was given, which grow.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, cast

import mlx.core as mx

from exo_cli.engine.core.chunks import Chance, Chosen
from exo_cli.engine.core.limits import MIN_SAMPLING_VALUE
from exo_cli.engine.core.tasks import PLAIN, Bias, Sampling
from exo_cli.engine.inference import check_tokens
from exo_cli.engine.inference.text.logprobs import LEAST, Due

Change = Callable[[mx.array], mx.array]
"""Of logits, or of their logarithms of chances: [1, vocabulary]."""


def changes_for(
    sampling: Sampling, logit_bias: Sequence[Bias], prompt: Sequence[int], written: Sequence[int]
) -> list[Change]:
    """What is to be done for these settings, in order: nothing where they would change nothing."""
    chosen, changes = sampling.or_else(PLAIN), list[Change]()
    if logit_bias:
        changes.append(lambda logits: _biased(logits, dict(logit_bias)))
    presence, frequency = chosen.presence_penalty or 0.0, chosen.frequency_penalty or 0.0
    if presence or frequency:
        changes.append(
            lambda logits: _added(
                logits, {token: -presence - frequency * count for token, count in Counter(written).items()}
            )
        )
    # Last, as llama.cpp does it: the two engines choose alike.
    if (penalty := max(chosen.repetition_penalty or 1.0, MIN_SAMPLING_VALUE)) != 1:
        context = chosen.repetition_context or 1
        changes.append(lambda logits: _less_likely(logits, penalty, _last(context, prompt, written)))
    return changes


def _last(count: int, prompt: Sequence[int], written: Sequence[int]) -> list[int]:
    """Which tokens are among the last so many."""
    before = max(0, count - len(written))
    return sorted({*written[-count:], *prompt[len(prompt) - min(before, len(prompt)) :]})


def _biased(logits: mx.array, amounts: dict[int, float]) -> mx.array:
    check_tokens("logit_bias", amounts, logits.shape[-1])
    return _added(logits, amounts)


def _added(logits: mx.array, amounts: dict[int, float]) -> mx.array:
    if not amounts:
        return logits
    tokens = mx.array([list(amounts)])
    amount = mx.array([list(amounts.values())], logits.dtype)
    return mx.put_along_axis(logits, tokens, mx.take_along_axis(logits, tokens, axis=-1) + amount, axis=-1)


def _less_likely(logits: mx.array, penalty: float, which: list[int]) -> mx.array:
    """A logit above 0 is divided, one below is multiplied: both go down."""
    tokens = mx.array([which])
    found = mx.take_along_axis(logits, tokens, axis=-1)
    return mx.put_along_axis(logits, tokens, mx.where(found < 0, found * penalty, found / penalty), axis=-1)


class Odds(Due):
    """The chances of one request's tokens: `look` when one is picked, `add` when it is known."""

    def __init__(self, top: int, read: Callable[[int], str]) -> None:
        """So many others are told beside each; `read` gives the text of a token."""
        super().__init__()
        self._top, self._read = top, read
        self._seen: list[mx.array] = []

    def look(self, logprobs: mx.array, token: mx.array) -> None:
        """Keep what is needed of `logprobs` [1, vocabulary] for the `token` [1] that was picked."""
        self._seen = [mx.take_along_axis(logprobs, token[:, None], axis=-1)]
        if top := min(self._top, logprobs.shape[-1]):
            likeliest = mx.argpartition(-logprobs, top - 1, axis=-1)[:, :top]
            self._seen += [likeliest, mx.take_along_axis(logprobs, likeliest, axis=-1)]
        # Begun with the token, or it would wait for the step after it.
        mx.async_eval(*self._seen)  # type: ignore[no-untyped-call]  # its stub has no types

    def add(self, token: int, text: str) -> None:
        """The token that was picked, and the text that it set free."""
        [own], *others = (cast("list[Any]", part.reshape(-1).tolist()) for part in self._seen)
        top = sorted(zip(*others, strict=True), key=lambda pair: -pair[1]) if others else []
        chances = tuple(Chance(token=each, text=self._read(each), logprob=max(value, LEAST)) for each, value in top)
        chosen = Chosen(token=token, text=self._read(token), logprob=max(own, LEAST), top=chances)
        self.wait(chosen, text)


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
