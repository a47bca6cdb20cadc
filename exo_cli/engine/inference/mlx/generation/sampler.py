"""Logits processors, sampling and logprobs.

Logprobs come from the raw logits. Sampling applies biases and penalties, then top-k, top-p and min-p, then temperature.
The RNG key depends only on (seed, position), so other requests cannot affect the result.
"""

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

import mlx.core as mx
import numpy as np

from exo_cli.engine.core.chunks import SampledTokenLogprob, TokenLogprob
from exo_cli.engine.core.limits import MIN_SAMPLING_VALUE
from exo_cli.engine.core.sampling import DEFAULT_SAMPLING, Sampling
from exo_cli.engine.core.tasks import Bias
from exo_cli.engine.inference import SAMPLING_RANGE, check_tokens
from exo_cli.engine.inference.mlx.generation import sampling_ops
from exo_cli.engine.inference.mlx.generation.sampling_ops import Array, localize, namespace, to_mlx
from exo_cli.engine.inference.text.logprobs import MIN_LOGPROB, LogprobBuffer

LogitsProcessor = Callable[[Array], Array]
"""Transforms logits or logprobs of shape [1, V]."""


def make_logits_processors(
    sampling: Sampling, logit_bias: Sequence[Bias], prompt: Sequence[int], output_tokens: Sequence[int]
) -> list[LogitsProcessor]:
    """Build the bias and penalty processors in order, omitting no-ops. They read `output_tokens` as it grows."""
    resolved = sampling.with_defaults(DEFAULT_SAMPLING)
    presence = resolved.presence_penalty or 0.0
    frequency = resolved.frequency_penalty or 0.0
    repetition = max(resolved.repetition_penalty or 1.0, MIN_SAMPLING_VALUE)
    repetition_context = resolved.repetition_context or 1

    def penalize_output_tokens(logits: Array) -> Array:
        biases = {token: -presence - frequency * count for token, count in Counter(output_tokens).items()}
        return _add_to_logits(logits, biases)

    def penalize_repetition(logits: Array) -> Array:
        recent_ids = _recent_token_ids(repetition_context, prompt, output_tokens)
        return _apply_repetition_penalty(logits, repetition, recent_ids)

    processors = list[LogitsProcessor]()
    if logit_bias:
        processors.append(lambda logits: _apply_logit_bias(logits, dict(logit_bias)))
    if presence or frequency:
        processors.append(penalize_output_tokens)
    if repetition != 1:  # Applied last to match llama.cpp.
        processors.append(penalize_repetition)
    return processors


def _recent_token_ids(count: int, prompt: Sequence[int], output_tokens: Sequence[int]) -> list[int]:
    """Return the distinct tokens among the last `count` of the prompt and output."""
    n_from_prompt = max(0, count - len(output_tokens))
    prompt_start = max(0, len(prompt) - n_from_prompt)
    return sorted({*output_tokens[-count:], *prompt[prompt_start:]})


def _apply_logit_bias(logits: Array, biases: dict[int, float]) -> Array:
    check_tokens("logit_bias", biases, logits.shape[-1])
    return _add_to_logits(logits, biases)


def _add_to_logits(logits: Array, biases: dict[int, float]) -> Array:
    if not biases:
        return logits
    xp = namespace(logits)
    out = xp.array(logits)
    out[0, xp.array(list(biases))] += xp.array(list(biases.values()), logits.dtype)
    return out


def _apply_repetition_penalty(logits: Array, penalty: float, token_ids: list[int]) -> Array:
    """Divide the positive logits of `token_ids` by `penalty` and multiply the negative ones."""
    xp = namespace(logits)
    out = xp.array(logits)
    tokens = xp.array(token_ids, xp.int32)
    selected = out[0, tokens]
    out[0, tokens] = xp.where(selected < 0, selected * penalty, selected / penalty)
    return out


class LogprobCollector(LogprobBuffer):
    """Collects one request's logprobs. Call `gather` when sampling and `read` once the token is evaluated."""

    def __init__(self, num_top: int, decode_token: Callable[[int], str]) -> None:
        """Report `num_top` alternatives with each token."""
        super().__init__()
        self._num_top = num_top
        self._decode_token = decode_token
        self._gathered: dict[int, list[mx.array]] = {}

    def gather(self, logprobs: mx.array, token: mx.array, position: int = 0) -> None:
        """Store the entries of `logprobs` [1, V] for the sampled `token` [1] and for the top alternatives.

        `position` is the token's index in the response. `read` takes the same `position` to fetch the entries.
        """
        gathered = [mx.take_along_axis(logprobs, token[:, None], axis=-1)]
        if num_top := min(self._num_top, logprobs.shape[-1]):
            top_ids = mx.argpartition(-logprobs, num_top - 1, axis=-1)[:, :num_top]
            gathered += [top_ids, mx.take_along_axis(logprobs, top_ids, axis=-1)]
        self._gathered[position] = gathered
        # Start evaluating now. If `read` started the evaluation, it would queue behind the next decode step.
        mx.async_eval(*gathered)  # type: ignore[no-untyped-call]  # its stub has no types

    def read(self, token: int, position: int = 0) -> SampledTokenLogprob:
        """Return the logprobs that `gather` collected at `position`, with the most likely alternative first."""
        # `gather` stored arrays of shape [1, N]: the token's logprob, then optionally the top IDs and their logprobs.
        rows = [cast("list[Any]", array.tolist())[0] for array in self._gathered.pop(position)]
        [sampled_logprob] = rows[0]
        top: list[tuple[int, float]] = []
        if len(rows) > 1:
            _, top_ids, top_values = rows
            top = sorted(zip(top_ids, top_values, strict=True), key=lambda pair: -pair[1])
        top_logprobs = tuple(
            TokenLogprob(token=token_id, text=self._decode_token(token_id), logprob=max(value, MIN_LOGPROB))
            for token_id, value in top
        )
        return SampledTokenLogprob(
            token=token, text=self._decode_token(token), logprob=max(sampled_logprob, MIN_LOGPROB), top=top_logprobs
        )


_NEG_INF = -float("inf")


class Sampler:
    """Samples tokens for one request. A sampled token that is a key of `replacements` becomes its value."""

    def __init__(
        self,
        sampling: Sampling,
        seed: int,
        processors: Sequence[LogitsProcessor] = (),
        logprob_collector: LogprobCollector | None = None,
    ) -> None:
        """Take temperature and filters from `sampling`. Its seed and penalties are ignored."""
        self.replacements: Mapping[int, int] = {}
        self._seed = seed
        self._processors = processors
        self._logprob_collector = logprob_collector
        sampling = sampling.with_defaults(DEFAULT_SAMPLING)
        temperature = sampling.temperature or 0.0
        self._temperature = temperature if temperature >= MIN_SAMPLING_VALUE else 0.0
        self._top_k = sampling.top_k
        self._filters: list[LogitsProcessor] = []
        top_p = sampling.top_p or 1.0
        self._logit_range = SAMPLING_RANGE * temperature  # A token further below the best cannot be drawn.
        if top_p < 1:
            self._logit_range = max(self._logit_range, SAMPLING_RANGE)  # Its mass must be negligible too.
            self._filters.append(lambda logprobs: _apply_top_p(logprobs, max(top_p, MIN_SAMPLING_VALUE)))
        if min_p := sampling.min_p:
            self._filters.append(lambda logprobs: _apply_min_p(logprobs, min_p))

    @property
    def is_pure_greedy(self) -> bool:
        """Whether sampling is a bare argmax, which can be batched across requests."""
        has_extra_steps = self._processors or self.replacements or self._logprob_collector is not None
        return self._temperature == 0 and not has_extra_steps

    def sample(self, logits: Array, position: int) -> tuple[mx.array, mx.array]:
        """Sample the response's token at `position` from `logits` [1, V]. Return its ID [1] and a check value [1, 1].

        The check value is NaN or infinite if the logits are invalid. The caller must test it.
        """
        logits = localize(logits)  # Converts to NumPy on a CPU, and keeps the MLX array on a GPU.
        xp = namespace(logits)  # `numpy` or `mlx.core`
        if logits.dtype != xp.float32:
            logits = logits.astype(xp.float32)
        with np.errstate(all="ignore"):  # The check value reveals invalid logits, so NumPy need not warn.
            token = self._select_token(logits, position)
            for old_id, new_id in self.replacements.items():
                token = xp.where(token == old_id, new_id, token)
            token = to_mlx(token.astype(xp.uint32))
            if self._logprob_collector is None:
                max_logit = logits.max(axis=-1, keepdims=True)  # A cheap check value.
                return token, to_mlx(max_logit)
            log_normalizer = sampling_ops.logsumexp(logits)  # Logprobs need this, and it also serves as check value.
            self._logprob_collector.gather(to_mlx(logits - log_normalizer), token, position)
            return token, to_mlx(log_normalizer)

    def _select_token(self, logits: Array, position: int) -> Array:
        """Apply the logits processors. Then take the argmax at temperature 0, or else filter and sample."""
        for processor in self._processors:
            logits = localize(processor(logits))
        if self._temperature == 0:
            return logits.argmax(axis=-1)
        vocab_size = logits.shape[-1]
        token_ids = None
        if self._top_k and self._top_k < vocab_size:
            logits, token_ids = _apply_top_k(logits, self._top_k)
        elif isinstance(logits, np.ndarray):  # Spare a CPU the further passes over the whole vocabulary.
            token_ids = np.flatnonzero(~(logits < logits.max() - self._logit_range))  # Unlike `>=`, this keeps NaNs.
            logits = logits.take(token_ids, axis=-1)
        # The filters and the noise need logprobs only up to a constant. Subtracting the maximum avoids underflow.
        logprobs = logits - logits.max(axis=-1, keepdims=True)
        for apply_filter in self._filters:
            logprobs = apply_filter(logprobs)
        # Use the Gumbel-max trick. MLX's sampler uses cumulative sums, where rounding differences between batch sizes
        # change about one token in a hundred.
        scores = logprobs * (1 / self._temperature)
        position_seed = (self._seed << 32) + position
        return sampling_ops.gumbel_argmax(scores, position_seed, vocab_size, token_ids)


def _mask_below(logprobs: Array, threshold: Array) -> Array:
    return namespace(logprobs).where(logprobs < threshold, _NEG_INF, logprobs)


def _apply_top_k(logprobs: Array, count: int) -> tuple[Array, Array | None]:
    """Keep the `count` most likely tokens and any ties. Return their logprobs and token IDs.

    For an MLX array, the other tokens are masked and the IDs are None. For a NumPy array they are removed, so that
    later filters do not sort the whole vocabulary.
    """
    if isinstance(logprobs, mx.array):
        return _mask_below(logprobs, _find_kth_largest(logprobs, count)), None
    # Two small partitions beat one large one. The k-th largest of a sample is a lower bound, so prefilter with it.
    stride = math.isqrt(logprobs.shape[-1] // count)  # This makes the two partitions about equally large.
    sample = logprobs[:, ::stride]
    candidate_ids = np.flatnonzero(~(logprobs < _find_kth_largest(sample, count)))  # Unlike `>=`, this keeps NaNs.
    logprobs = logprobs[:, candidate_ids]
    kept = np.flatnonzero(~(logprobs < _find_kth_largest(logprobs, count)))
    return logprobs[:, kept], candidate_ids[kept]


def _find_kth_largest(logprobs: Array, count: int) -> Array:
    rank = logprobs.shape[-1] - count
    return namespace(logprobs).partition(logprobs, rank, axis=-1)[:, rank : rank + 1]


def _apply_top_p(logprobs: Array, top_p: float) -> Array:
    """Keep the most likely tokens that cover `top_p` of the mass left by earlier filters."""
    xp = namespace(logprobs)
    ascending = xp.sort(logprobs, axis=-1)
    probs = xp.exp(ascending)
    mass_above = sampling_ops.sum_after(probs)
    total = mass_above[..., :1] + probs[..., :1]  # The least likely token, and all those above it.
    # Drop a token if the likelier ones already cover `top_p`, but always keep the likeliest.
    n_dropped = (mass_above >= top_p * total).sum(axis=-1, keepdims=True)
    first_kept = xp.minimum(n_dropped, logprobs.shape[-1] - 1)
    return _mask_below(logprobs, xp.take_along_axis(ascending, first_kept, axis=-1))


def _apply_min_p(logprobs: Array, min_p: float) -> Array:
    """Mask tokens whose probability is below `min_p` times the highest."""
    return _mask_below(logprobs, logprobs.max(axis=-1, keepdims=True) + math.log(min_p))
