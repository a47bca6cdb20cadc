"""Score a prompt during its prefill: the logprob of each token, given the tokens before it.

The prefix cache has no hidden states, so such a prompt is computed from its start. Logits exist for one block of
positions at a time, so memory does not grow with the prompt.
"""

from collections.abc import Callable, Sequence
from functools import lru_cache

import mlx.core as mx

from exo_cli.engine.core.chunks import SampledTokenLogprob, TokenLogprob
from exo_cli.engine.inference import NonFiniteLogitsError, TextDelta
from exo_cli.engine.inference.mlx.generation.sampling_ops import localize, logsumexp, namespace
from exo_cli.engine.inference.mlx.model_runner import LogitsFuture, ModelRunner
from exo_cli.engine.inference.text.logprobs import MIN_LOGPROB

MAX_SCORED_CHUNK_TOKENS = 256
"""Bounds the hidden states that return to rank 0, and the logprobs in one message to the node."""
_BLOCK_POSITIONS = 32
"""Their float32 logits take 32 MiB with a vocabulary of 256,000 tokens."""

DescribeToken = Callable[[int], tuple[str, tuple[int, ...]]]
"""Returns the `text` and `data` of a token's `TokenLogprob`."""


class PromptScorer:
    """Prefills one request's prompt and collects its logprobs, with `num_top` candidates per position."""

    def __init__(self, prompt: Sequence[int], num_top: int, describe_token: DescribeToken) -> None:
        self._prompt = prompt
        self._num_top = num_top
        self._describe_token = lru_cache(maxsize=4096)(describe_token)
        self._pending_entries = [self._build_entry(prompt[0], 0.0, ())]
        self._next_target_index = 1

    @property
    def is_finished(self) -> bool:
        return self._next_target_index == len(self._prompt)

    def prefill(self, model_runner: ModelRunner, cache_id: int, tokens: mx.array, is_last: bool) -> LogitsFuture | None:
        """Prefill the prompt's next chunk [1, L], and score the token that follows each of its positions.

        Return the same as `ModelRunner.prefill`. Raises EngineError for non-finite logits.
        """
        hidden = model_runner.prefill_hidden(cache_id, tokens)  # [L, 1, D]
        # Position i predicts prompt token i + 1, so `_next_target_index` is one past the chunk's first position.
        # No token follows the prompt's last position, so the last chunk has only L - 1 targets.
        targets = self._prompt[self._next_target_index : self._next_target_index + len(hidden)]
        for start in range(0, len(targets), _BLOCK_POSITIONS):
            block = targets[start : start + _BLOCK_POSITIONS]
            self._pending_entries += self._score(model_runner.compute_logits(hidden[start : start + len(block)]), block)
        self._next_target_index += len(targets)
        return (lambda: model_runner.compute_logits(hidden[-1:])) if is_last else None

    def pop_outputs(self) -> list[TextDelta]:
        """Return the logprobs since the last call."""
        ready = tuple(self._pending_entries)
        self._pending_entries = []
        return [TextDelta("", 0, "prompt_logprobs", ready)] if ready else []

    def _score(self, logits: mx.array, targets: Sequence[int]) -> list[SampledTokenLogprob]:
        """Return the logprob of each target token under its row of `logits` [L, V], with the top candidates."""
        rows = localize(logits.astype(mx.float32))
        xp = namespace(rows)  # NumPy or MLX, whichever holds the rows.
        normalizers = logsumexp(rows)
        if not xp.isfinite(normalizers).all():
            raise NonFiniteLogitsError()
        # Each row of `token_ids` has the target, followed by the `num_top` likeliest tokens in any order.
        token_ids = xp.array(list(targets), xp.uint32)[:, None]
        num_top = min(self._num_top, rows.shape[-1])
        if num_top == 1:
            token_ids = xp.concatenate([token_ids, rows.argmax(axis=-1, keepdims=True)], axis=-1)
        elif num_top:
            token_ids = xp.concatenate([token_ids, xp.argpartition(rows, -num_top, axis=-1)[:, -num_top:]], axis=-1)
        logprobs = xp.maximum(xp.take_along_axis(rows, token_ids, axis=-1) - normalizers, MIN_LOGPROB)
        entries = []
        for row_ids, row_logprobs in zip(token_ids.tolist(), logprobs.tolist(), strict=True):
            (target, target_logprob), *candidates = zip(row_ids, row_logprobs, strict=True)
            likeliest_first = sorted(candidates, key=lambda pair: -pair[1])
            entries.append(self._build_entry(target, target_logprob, likeliest_first))
        return entries

    def _build_entry(self, token: int, logprob: float, top: Sequence[tuple[int, float]]) -> SampledTokenLogprob:
        candidates = []
        for candidate, value in top:
            text, data = self._describe_token(candidate)
            candidates.append(TokenLogprob(token=candidate, text=text, logprob=value, data=data))
        text, data = self._describe_token(token)
        return SampledTokenLogprob(token=token, text=text, logprob=logprob, data=data, top=tuple(candidates))
