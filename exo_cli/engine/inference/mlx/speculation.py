"""Draft tokens for speculative decoding, from prompt lookup or a draft model.

`DecodeBatch.speculate` verifies a draft with the request's own sampler, so drafts affect only speed. Draft lengths come
from acceptance rates and fixed cost estimates, never from timings, so that a seeded request is reproducible.
"""

import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, cycle, islice
from operator import mul
from typing import Any, cast

import mlx.core as mx

from exo_cli.engine.core.models.layout import ModelLayout
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.inference.mlx.draft_model import DraftModel
from exo_cli.engine.inference.mlx.request import Request

VerifyCosts = Mapping[int, float]
"""The draft lengths to choose from, and the time to verify each, in decode steps."""
MAX_DRAFT_TOKENS = 7
_MIN_SPEEDUP = 1.12
"""The expected speedup that justifies a draft. The margin covers errors in the estimates."""
_LEARNING_RATE = 0.08
_LOOKUP_PRIORS = (0.0, 0.1, 0.2, 0.4, 0.55, 0.7, 0.8, 0.85, 0.93)
"""The initial acceptance rate by the length of the matched n-gram. Longer matches share the last entry."""
_MAX_NGRAM_TOKENS = 32
_MODEL_PRIOR = 0.75
_PROBE_INTERVAL_TOKENS = 48
"""How often a draft model that has backed off is tried again."""
_BYTES_PER_MULTIPLY = 0.5
"""The weights that a CPU core reads in the time of one multiply-add in attention."""


def estimate_verify_costs(model: Any, *, fast_kernels: bool) -> VerifyCosts:
    """Estimate the verification costs of a model on this device."""
    if not device.on_gpu() and not device.has_cpu_kernels():
        token_cost = 0.8
    elif any("Switch" in type(module).__name__ for module in model.modules()):
        # Each position reads its own experts, and a captured step has little other cost to share.
        token_cost = 0.6 if fast_kernels else 0.5
    elif fast_kernels:
        return {3: 1.3, MAX_DRAFT_TOKENS: 2.0}  # Up to four positions, reading the weights takes most of the time.
    else:
        token_cost = 0.2 if device.on_gpu() else 0.5
    return {length: 1.1 + token_cost * length for length in (1, 3, MAX_DRAFT_TOKENS)}


class CpuAttentionCost:
    """Adjusts verification costs to the context. On a CPU, each position of a draft repeats attention's arithmetic."""

    def __init__(self, layout: ModelLayout) -> None:
        self._weight_bytes = max(1, sum(spec.weight_bytes - spec.inactive_bytes for spec in layout.layers))
        self._layers = Counter(spec.attention for spec in layout.layers if spec.attention)

    def adjust(self, costs: VerifyCosts, context_tokens: int) -> VerifyCosts:
        first = further = 0.0  # The attention of one position, relative to the time for the weights.
        for attention, count in self._layers.items():
            keys = count * min(context_tokens, attention.window or context_tokens) / self._weight_bytes
            # A latent vector serves as both key and value.
            arithmetic = (
                _BYTES_PER_MULTIPLY * attention.n_heads * attention.kv_size * (1 + bool(attention.expanded_size))
            )
            first += keys * max(arithmetic, 2 * attention.n_kv_heads * attention.kv_size)
            further += keys * arithmetic
        return {length: (cost + first + length * further) / (1 + first) for length, cost in costs.items()}


@dataclass(frozen=True, slots=True)
class SpeculationConfig:
    """The target model's verification costs, and its draft model if it has one."""

    costs: VerifyCosts
    draft_model: DraftModel | None = None
    attention_cost: CpuAttentionCost | None = None


class PromptLookup:
    """Predicts that the longest repeated suffix of a sequence continues as it did the last time.

    Every prediction is scored, drafted or not, so the acceptance rates stay current while speculation is backed off.
    """

    def __init__(self, tokens: Sequence[int]) -> None:
        self.tokens = list(tokens)
        # With one character per token, `str.rfind` does the search and no index is needed.
        self._text = "".join(chr(token % sys.maxunicode) for token in tokens)
        self._rates = list(_LOOKUP_PRIORS)
        self._find_match()

    def append(self, token: int) -> None:
        """Score the current prediction and extend the sequence."""
        if bucket := self._bucket(0):
            self._rates[bucket] += _LEARNING_RATE * ((token == self.tokens[self._match_end]) - self._rates[bucket])
        self.tokens.append(token)
        self._text += chr(token % sys.maxunicode)
        self._find_match()

    def acceptance_rates(self) -> list[float]:
        """Estimate the probability that each draft token is accepted, given that the earlier ones are."""
        return [self._rates[self._bucket(offset)] for offset in range(MAX_DRAFT_TOKENS)]

    def propose(self, length: int) -> list[int]:
        """Return the tokens after the match, repeating them if they reach the end of the sequence."""
        return list(islice(cycle(self.tokens[self._match_end : self._match_end + length]), length))

    def _bucket(self, offset: int) -> int:
        return min(self._match_length + offset, len(self._rates) - 1)

    def _find_match(self) -> None:
        self._match_length, self._match_end = 0, len(self._text) - 1
        for length in range(1, _MAX_NGRAM_TOKENS + 1):
            if (start := self._text.rfind(self._text[-length:], 0, self._match_end)) < 0:
                break
            self._match_length, self._match_end = length, start + length


class Drafter:
    """Proposes one request's drafts, from the source and of the length with the best expected speedup."""

    def __init__(self, request: Request, config: SpeculationConfig) -> None:
        self.request, self._costs, self._model = request, config.costs, config.draft_model
        if config.attention_cost:
            self._costs = config.attention_cost.adjust(config.costs, len(request.prompt) + len(request.output_tokens))
        self._lookup = PromptLookup(request.prompt + request.output_tokens)
        self._model_rate = _MODEL_PRIOR
        self._model_draft: list[int] = []
        self._next_probe = 0

    def is_promising(self) -> bool:
        """Whether the tokens emitted so far justify a draft."""
        return self._plan()[0] > 0

    def propose(self) -> list[int]:
        """Return a draft that continues the request's tokens, or none if plain decoding should be faster."""
        length, model = self._plan()
        if model is None:
            return self._lookup.propose(length)
        position = len(self.request.output_tokens)

        def sample(logits: mx.array, offset: int) -> int:
            return cast("int", self.request.draft_sampler.sample(logits, position + offset)[0].item())

        self._model_draft = model.propose(self._lookup.tokens, length, sample, len(self.request.prompt))
        if self._model_draft:
            self._next_probe = position + _PROBE_INTERVAL_TOKENS
        return list(self._model_draft)

    def _plan(self) -> tuple[int, DraftModel | None]:
        """Return the draft length, and the model to draft with or None for prompt lookup."""
        self._score_new_tokens()
        speedup, length = self._select_length(self._lookup.acceptance_rates(), 0.0)
        model = self._model
        if model is not None and len(self._lookup.tokens) + MAX_DRAFT_TOKENS <= model.context_tokens:
            is_probe = len(self.request.output_tokens) >= self._next_probe
            rate = max(self._model_rate, _MODEL_PRIOR * is_probe)
            model_speedup, model_length = self._select_length([rate] * MAX_DRAFT_TOKENS, model.token_cost)
            if model_length and (model_speedup > max(speedup, _MIN_SPEEDUP) or (is_probe and speedup < _MIN_SPEEDUP)):
                return model_length, model
        return length if speedup >= _MIN_SPEEDUP else 0, None

    def _score_new_tokens(self) -> None:
        for token in self.request.output_tokens[len(self._lookup.tokens) - len(self.request.prompt) :]:
            self._lookup.append(token)
            if self._model_draft:
                is_accepted = token == self._model_draft[0]
                self._model_rate += _LEARNING_RATE * (is_accepted - self._model_rate)
                self._model_draft = self._model_draft[1:] if is_accepted else []

    def _select_length(self, rates: list[float], token_cost: float) -> tuple[float, int]:
        """Return the best expected speedup and its draft length, within the request's token limit."""
        expected_tokens = list(accumulate(accumulate(rates, mul), initial=1.0))
        options = (
            (expected_tokens[length] / (cost + length * token_cost), length)
            for length, cost in self._costs.items()
            if length < self.request.remaining_tokens
        )
        return max(options, default=(0.0, 0))
