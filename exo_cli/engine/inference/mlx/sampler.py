"""Logits processors, sampling and logprobs.

Logprobs come from the raw logits. Sampling applies biases and penalties, then top-k, top-p and min-p, then temperature.
The RNG key depends only on (seed, position), so other requests cannot affect the result.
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
"""Transforms logits or logprobs of shape [1, V]."""


def changes_for(
    sampling: Sampling, logit_bias: Sequence[Bias], prompt: Sequence[int], written: Sequence[int]
) -> list[Change]:
    """Build the bias and penalty processors in order, omitting no-ops. They read `output_tokens` as it grows."""
    resolved, processors = sampling.or_else(PLAIN), list[Change]()
    if logit_bias:
        processors.append(lambda logits: _biased(logits, dict(logit_bias)))
    presence, frequency = resolved.presence_penalty or 0.0, resolved.frequency_penalty or 0.0
    if presence or frequency:
        processors.append(
            lambda logits: _added(
                logits, {token: -presence - frequency * count for token, count in Counter(written).items()}
            )
        )
    # Applied last to match llama.cpp.
    if (penalty := max(resolved.repetition_penalty or 1.0, MIN_SAMPLING_VALUE)) != 1:
        context = resolved.repetition_context or 1
        processors.append(lambda logits: _less_likely(logits, penalty, _last(context, prompt, written)))
    return processors


def _last(count: int, prompt: Sequence[int], written: Sequence[int]) -> list[int]:
    """Return the distinct IDs among the last `count` tokens."""
    prompt_count = max(0, count - len(written))
    return sorted({*written[-count:], *prompt[len(prompt) - min(prompt_count, len(prompt)) :]})


def _biased(logits: mx.array, amounts: dict[int, float]) -> mx.array:
    check_tokens("logit_bias", amounts, logits.shape[-1])
    return _added(logits, amounts)


def _added(logits: mx.array, amounts: dict[int, float]) -> mx.array:
    if not amounts:
        return logits
    tokens = mx.array([list(amounts)])
    bias = mx.array([list(amounts.values())], logits.dtype)
    return mx.put_along_axis(logits, tokens, mx.take_along_axis(logits, tokens, axis=-1) + bias, axis=-1)


def _less_likely(logits: mx.array, penalty: float, which: list[int]) -> mx.array:
    """Divide the positive logits of `token_ids` by `penalty` and multiply the negative ones."""
    tokens = mx.array([which])
    selected = mx.take_along_axis(logits, tokens, axis=-1)
    return mx.put_along_axis(logits, tokens, mx.where(selected < 0, selected * penalty, selected / penalty), axis=-1)


class Odds(Due):
    """Collects one request's logprobs. Call `gather` when sampling and `add_token` once the token is evaluated."""

    def __init__(self, top: int, read: Callable[[int], str]) -> None:
        """Report `num_top` alternatives with each token."""
        super().__init__()
        self._top, self._read = top, read
        self._seen: list[mx.array] = []

    def look(self, logprobs: mx.array, token: mx.array) -> None:
        """Gather the entries of `logprobs` [1, V] for the sampled `token` [1] and the top alternatives."""
        self._seen = [mx.take_along_axis(logprobs, token[:, None], axis=-1)]
        if top := min(self._top, logprobs.shape[-1]):
            top_ids = mx.argpartition(-logprobs, top - 1, axis=-1)[:, :top]
            self._seen += [top_ids, mx.take_along_axis(logprobs, top_ids, axis=-1)]
        # Evaluate with the token, or this would queue behind the next decode step.
        mx.async_eval(*self._seen)  # type: ignore[no-untyped-call]  # its stub has no types

    def add(self, token: int, text: str) -> None:
        """Buffer the gathered logprobs for a token that decoded to `text`."""
        [sampled_logprob], *top_columns = (cast("list[Any]", part.reshape(-1).tolist()) for part in self._seen)
        top = sorted(zip(*top_columns, strict=True), key=lambda pair: -pair[1]) if top_columns else []
        top_logprobs = tuple(
            Chance(token=token_id, text=self._read(token_id), logprob=max(value, LEAST)) for token_id, value in top
        )
        entry = Chosen(token=token, text=self._read(token), logprob=max(sampled_logprob, LEAST), top=top_logprobs)
        self.wait(entry, text)


_NEVER = -float("inf")


class Sampler:
    """Samples tokens for one request."""

    def __init__(self, sampling: Sampling, seed: int, changes: Sequence[Change] = (), odds: Odds | None = None) -> None:
        """Take temperature and filters from `sampling`. Its seed and penalties are ignored."""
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
        """Whether sampling is a bare argmax, which can be batched across requests."""
        return self._temperature == 0 and not self._changes and self._odds is None

    def pick(self, logits: mx.array, position: int) -> tuple[mx.array, mx.array]:
        """Sample from `logits` [1, V]. Return the token [1] and a normalizer that is finite if the logits are valid."""
        logits = logits.astype(mx.float32)
        # max detects non-finite logits as well as logsumexp does, in a tenth of the time.
        needs_logprobs = self._temperature > 0 or self._odds is not None
        normalizer = (mx.logsumexp if needs_logprobs else mx.max)(logits, axis=-1, keepdims=True)
        token = self._chosen(logits, normalizer, position)
        if self._odds is not None:
            self._odds.look(logits - normalizer, token)
        return token, normalizer

    def _chosen(self, logits: mx.array, total: mx.array, position: int) -> mx.array:
        for processor in self._changes:
            logits = processor(logits)
        if self._temperature == 0:
            return mx.argmax(logits, axis=-1)
        # Renormalize after processing, or the remaining probabilities could underflow.
        logprobs = logits - (mx.logsumexp(logits, axis=-1, keepdims=True) if self._changes else total)
        for apply_filter in self._filters:
            logprobs = apply_filter(logprobs)
        # Use the Gumbel-max trick. MLX's sampler uses cumulative sums, where rounding differences between batch sizes
        # change about one token in a hundred.
        noise = mx.random.gumbel(logprobs.shape, key=mx.random.key((self._seed << 32) + position))
        return mx.argmax(logprobs * (1 / self._temperature) + noise, axis=-1)


def _top_k(logprobs: mx.array, count: int) -> mx.array:
    """Mask all but the `count` most likely tokens, keeping ties."""
    if count >= logprobs.shape[-1]:
        return logprobs
    threshold = mx.min(mx.topk(logprobs, count, axis=-1), axis=-1, keepdims=True)
    return mx.where(logprobs < threshold, _NEVER, logprobs)


def _top_p(logprobs: mx.array, mass: float) -> mx.array:
    """Keep the most likely tokens that cover `top_p` of the mass left by earlier filters."""
    sorted_logprobs = mx.sort(logprobs, axis=-1)
    probs = mx.exp(sorted_logprobs)
    mass_above = mx.cumsum(probs, axis=-1, reverse=True, inclusive=False)
    total = mass_above[..., :1] + probs[..., :1]
    dropped = mx.sum(mass_above >= mass * total, axis=-1, keepdims=True)
    return mx.where(logprobs < mx.take_along_axis(sorted_logprobs, dropped, axis=-1), _NEVER, logprobs)


def _min_p(logprobs: mx.array, share: float) -> mx.array:
    """Mask tokens whose probability is below `min_p` times the highest."""
    max_logprob = mx.max(logprobs, axis=-1, keepdims=True)
    return mx.where(logprobs < max_logprob + mx.log(mx.array(share)), _NEVER, logprobs)
