"""Logits processors, sampling and logprobs.

Logprobs come from the raw logits. Sampling applies biases and penalties, then top-k, top-p and min-p, then temperature.
The RNG key depends only on (seed, position), so other requests cannot affect the result.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, cast

import mlx.core as mx

from exo_cli.engine.core.chunks import SampledTokenLogprob, TokenLogprob
from exo_cli.engine.core.limits import MIN_SAMPLING_VALUE
from exo_cli.engine.core.sampling import DEFAULT_SAMPLING, Sampling
from exo_cli.engine.core.tasks import Bias
from exo_cli.engine.inference import check_tokens
from exo_cli.engine.inference.mlx import sampling_ops
from exo_cli.engine.inference.text.logprobs import MIN_LOGPROB, LogprobBuffer

LogitsProcessor = Callable[[mx.array], mx.array]
"""Transforms logits or logprobs of shape [1, V]."""


def make_logits_processors(
    sampling: Sampling, logit_bias: Sequence[Bias], prompt: Sequence[int], output_tokens: Sequence[int]
) -> list[LogitsProcessor]:
    """Build the bias and penalty processors in order, omitting no-ops. They read `output_tokens` as it grows."""
    resolved, processors = sampling.with_defaults(DEFAULT_SAMPLING), list[LogitsProcessor]()
    if logit_bias:
        processors.append(lambda logits: _apply_logit_bias(logits, dict(logit_bias)))
    presence, frequency = resolved.presence_penalty or 0.0, resolved.frequency_penalty or 0.0
    if presence or frequency:
        processors.append(
            lambda logits: _add_to_logits(
                logits, {token: -presence - frequency * count for token, count in Counter(output_tokens).items()}
            )
        )
    # Applied last to match llama.cpp.
    if (penalty := max(resolved.repetition_penalty or 1.0, MIN_SAMPLING_VALUE)) != 1:
        context = resolved.repetition_context or 1
        processors.append(
            lambda logits: _apply_repetition_penalty(logits, penalty, _recent_token_ids(context, prompt, output_tokens))
        )
    return processors


def _recent_token_ids(count: int, prompt: Sequence[int], output_tokens: Sequence[int]) -> list[int]:
    prompt_count = max(0, count - len(output_tokens))
    return sorted({*output_tokens[-count:], *prompt[len(prompt) - min(prompt_count, len(prompt)) :]})


def _apply_logit_bias(logits: mx.array, biases: dict[int, float]) -> mx.array:
    check_tokens("logit_bias", biases, logits.shape[-1])
    return _add_to_logits(logits, biases)


def _add_to_logits(logits: mx.array, biases: dict[int, float]) -> mx.array:
    if not biases:
        return logits
    tokens = mx.array([list(biases)])
    bias = mx.array([list(biases.values())], logits.dtype)
    return mx.put_along_axis(logits, tokens, mx.take_along_axis(logits, tokens, axis=-1) + bias, axis=-1)


def _apply_repetition_penalty(logits: mx.array, penalty: float, token_ids: list[int]) -> mx.array:
    """Divide the positive logits of `token_ids` by `penalty` and multiply the negative ones."""
    tokens = mx.array([token_ids])
    selected = mx.take_along_axis(logits, tokens, axis=-1)
    return mx.put_along_axis(logits, tokens, mx.where(selected < 0, selected * penalty, selected / penalty), axis=-1)


class LogprobCollector(LogprobBuffer):
    """Collects one request's logprobs. Call `gather` when sampling and `read` once the token is evaluated."""

    def __init__(self, num_top: int, decode_token: Callable[[int], str]) -> None:
        """Report `num_top` alternatives with each token."""
        super().__init__()
        self._num_top, self._decode_token = num_top, decode_token
        self._gathered: list[mx.array] = []

    def gather(self, logprobs: mx.array, token: mx.array) -> None:
        """Gather the entries of `logprobs` [1, V] for the sampled `token` [1] and the top alternatives."""
        self._gathered = [mx.take_along_axis(logprobs, token[:, None], axis=-1)]
        if top := min(self._num_top, logprobs.shape[-1]):
            top_ids = mx.argpartition(-logprobs, top - 1, axis=-1)[:, :top]
            self._gathered += [top_ids, mx.take_along_axis(logprobs, top_ids, axis=-1)]
        # Evaluate with the token, or this would queue behind the next decode step.
        mx.async_eval(*self._gathered)  # type: ignore[no-untyped-call]  # its stub has no types

    def read(self, token: int) -> SampledTokenLogprob:
        [sampled_logprob], *top_columns = (cast("list[Any]", part.reshape(-1).tolist()) for part in self._gathered)
        top = sorted(zip(*top_columns, strict=True), key=lambda pair: -pair[1]) if top_columns else []
        top_logprobs = tuple(
            TokenLogprob(token=token_id, text=self._decode_token(token_id), logprob=max(value, MIN_LOGPROB))
            for token_id, value in top
        )
        return SampledTokenLogprob(
            token=token, text=self._decode_token(token), logprob=max(sampled_logprob, MIN_LOGPROB), top=top_logprobs
        )


_NEG_INF = -float("inf")


class Sampler:
    """Samples tokens for one request."""

    def __init__(
        self,
        sampling: Sampling,
        seed: int,
        processors: Sequence[LogitsProcessor] = (),
        logprob_collector: LogprobCollector | None = None,
    ) -> None:
        """Take temperature and filters from `sampling`. Its seed and penalties are ignored."""
        self._seed, self._processors, self._logprob_collector = seed, processors, logprob_collector
        sampling = sampling.with_defaults(DEFAULT_SAMPLING)
        temperature = sampling.temperature or 0.0
        self._temperature = temperature if temperature >= MIN_SAMPLING_VALUE else 0.0
        self._filters: list[LogitsProcessor] = []
        if top_k := sampling.top_k:
            self._filters.append(lambda logprobs: _apply_top_k(logprobs, top_k))
        if (top_p := sampling.top_p or 1.0) < 1:
            self._filters.append(lambda logprobs: _apply_top_p(logprobs, max(top_p, MIN_SAMPLING_VALUE)))
        if min_p := sampling.min_p:
            self._filters.append(lambda logprobs: _apply_min_p(logprobs, min_p))

    @property
    def is_pure_greedy(self) -> bool:
        """Whether sampling is a bare argmax, which can be batched across requests."""
        return self._temperature == 0 and not self._processors and self._logprob_collector is None

    def sample(self, logits: mx.array, position: int) -> tuple[mx.array, mx.array]:
        """Sample from `logits` [1, V]. Return the token [1] and a normalizer that is finite if the logits are valid."""
        logits = logits.astype(mx.float32)
        # max detects non-finite logits as well as logsumexp does, in less time.
        needs_logprobs = self._temperature > 0 or self._logprob_collector is not None
        normalizer = sampling_ops.logsumexp(logits) if needs_logprobs else mx.max(logits, axis=-1, keepdims=True)
        token = self._select_token(logits, normalizer, position)
        if self._logprob_collector is not None:
            self._logprob_collector.gather(logits - normalizer, token)
        return token, normalizer

    def _select_token(self, logits: mx.array, normalizer: mx.array, position: int) -> mx.array:
        for processor in self._processors:
            logits = processor(logits)
        if self._temperature == 0:
            return mx.argmax(logits, axis=-1)
        # Renormalize after processing, or the remaining probabilities could underflow.
        logprobs = logits - (sampling_ops.logsumexp(logits) if self._processors else normalizer)
        for apply_filter in self._filters:
            logprobs = apply_filter(logprobs)
        # Use the Gumbel-max trick. MLX's sampler uses cumulative sums, where rounding differences between batch sizes
        # change about one token in a hundred.
        noise = sampling_ops.gumbel(logprobs.shape, key=mx.random.key((self._seed << 32) + position))
        return mx.argmax(logprobs * (1 / self._temperature) + noise, axis=-1)


def _apply_top_k(logprobs: mx.array, count: int) -> mx.array:
    """Mask all but the `count` most likely tokens, keeping ties."""
    if count >= logprobs.shape[-1]:
        return logprobs
    threshold = mx.min(mx.topk(logprobs, count, axis=-1), axis=-1, keepdims=True)
    return mx.where(logprobs < threshold, _NEG_INF, logprobs)


def _apply_top_p(logprobs: mx.array, top_p: float) -> mx.array:
    """Keep the most likely tokens that cover `top_p` of the mass left by earlier filters."""
    sorted_logprobs = sampling_ops.sort(logprobs)
    probs = sampling_ops.exp(sorted_logprobs)
    mass_above = mx.cumsum(probs, axis=-1, reverse=True, inclusive=False)
    total = mass_above[..., :1] + probs[..., :1]
    dropped = mx.sum(mass_above >= top_p * total, axis=-1, keepdims=True)
    return mx.where(logprobs < mx.take_along_axis(sorted_logprobs, dropped, axis=-1), _NEG_INF, logprobs)


def _apply_min_p(logprobs: mx.array, min_p: float) -> mx.array:
    """Mask tokens whose probability is below `min_p` times the highest."""
    max_logprob = mx.max(logprobs, axis=-1, keepdims=True)
    return mx.where(logprobs < max_logprob + mx.log(mx.array(min_p)), _NEG_INF, logprobs)
