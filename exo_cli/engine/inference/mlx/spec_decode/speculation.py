"""Draft tokens for speculative decoding, from prompt lookup, a draft model or an MTP head.

`DecodeBatch` verifies a draft with the request's own sampler, so drafts affect only speed and rounding. A window is the
input of one such forward pass: a draft and the token before it. A pipeline can have several in flight, in which case
that token is itself a guess (PipeInfer, arXiv:2407.11798).
"""

import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import accumulate, cycle, islice
from math import prod
from operator import mul
from typing import cast

import mlx.core as mx

from exo_cli.engine.inference.mlx.generation.request import Request
from exo_cli.engine.inference.mlx.spec_decode.draft_costs import MAX_DRAFT_TOKENS, DraftCosts, WindowCost
from exo_cli.engine.inference.mlx.spec_decode.draft_model import DraftModel
from exo_cli.engine.inference.mlx.spec_decode.mtp import MtpDrafter

MAX_WINDOWS = 4
_MIN_SPEEDUP = 1.12
"""The expected speedup that justifies a draft. The margin covers errors in the estimates."""
_LEARNING_RATE = 0.08
_LOOKUP_PRIORS = (0.0, 0.1, 0.2, 0.4, 0.55, 0.7, 0.8, 0.85, 0.93)
"""The initial acceptance rate by the length of the matched n-gram. Longer matches share the last entry."""
_MAX_NGRAM_TOKENS = 32
_EDIT_TOKENS = 8
"""After a match of this length ends, the text may resume within as many tokens, as when a name is replaced."""
_RESUMED_MATCH_TOKENS = 6
"""The match length that such a resumption counts as."""
_MODEL_PRIOR = 0.75
_PROBE_INTERVAL_TOKENS = 48
"""How often a draft model that has backed off is tried again."""
_STALL_COST = 0.25
"""The charge for interrupting a lazy runner's lookahead, when the latest token then rules out a draft."""
_STALE_DELAY = 0.125
"""The fraction of a stage by which a stale window delays the next pass. Most of it runs on stages that would idle."""
_VERBATIM_TOKENS = 16
"""After this many correct predictions in a row, the response is taken to be copying text."""
_CREDIT_PER_PREDICTION = 0.125
"""What each correct prediction of the current run adds to the budget, so that a debt does not hold up a long copy."""


@dataclass(frozen=True, slots=True)
class SpeculationConfig:
    """What speculation costs on an instance, and its draft model if it has one."""

    costs: DraftCosts = field(default_factory=DraftCosts)
    draft_model: DraftModel | MtpDrafter | None = None


class PromptLookup:
    """Predicts that the longest repeated suffix of a sequence continues as it did the last time.

    Every prediction is scored, drafted or not, so the acceptance rates stay current while speculation is backed off.
    `n_correct` is the length of the current run of correct predictions.
    """

    def __init__(self, tokens: Sequence[int]) -> None:
        self.tokens = list(tokens)
        # With one character per token, `str.rfind` does the search and no index is needed.
        self._text = "".join(chr(token % sys.maxunicode) for token in tokens)
        self._rates = list(_LOOKUP_PRIORS)
        self.n_correct = self._match_length = self._match_end = self._resume_start = self._resume_deadline = 0
        self._find_match()

    def append(self, token: int) -> None:
        """Score the current prediction and extend the sequence."""
        is_correct = self._match_length > 0 and token == self.tokens[self._match_end]
        self.n_correct = self.n_correct + 1 if is_correct else 0
        self._rates[self._bucket(0)] += _LEARNING_RATE * (is_correct - self._rates[self._bucket(0)])
        self.tokens.append(token)
        self._text += chr(token % sys.maxunicode)
        if is_correct:
            self._match_length, self._match_end = self._match_length + 1, self._match_end + 1
        else:
            if self._match_length >= _EDIT_TOKENS:
                self._resume_start, self._resume_deadline = self._match_end, len(self.tokens) + _EDIT_TOKENS
            self._find_match()
        self._resume_match()

    def acceptance_rates(self, length: int = MAX_DRAFT_TOKENS) -> list[float]:
        """Estimate the probability that each draft token is accepted, given that the earlier ones are."""
        return [self._rates[self._bucket(offset)] for offset in range(length)]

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

    def _resume_match(self) -> None:
        """Prefer the place where the last long match ended, if the latest token occurs there."""
        if len(self.tokens) < self._resume_deadline and self._match_length < _RESUMED_MATCH_TOKENS:
            end = min(self._resume_start + _EDIT_TOKENS, len(self._text) - 1)
            if (index := self._text.find(self._text[-1], self._resume_start, end)) >= 0:
                self._match_length, self._match_end, self._resume_deadline = _RESUMED_MATCH_TOKENS, index + 1, 0


class Drafter:
    """Proposes one request's drafts, from the source and of the length with the best expected speedup."""

    def __init__(self, request: Request, config: SpeculationConfig, *, recomputes: bool = False) -> None:
        """`recomputes` means that a rejection makes the accepted part of its window run again."""
        self.request, self.costs, self._model = request, config.costs, config.draft_model
        self._recomputes = recomputes
        self._lookup = PromptLookup(request.prompt + request.output_tokens)
        self._model_rate = _MODEL_PRIOR
        self._model_draft: list[int] = []
        self._next_probe = 0
        self._windows: dict[int, WindowCost] = {}
        self._length, self._start_time = 0, 0.0
        self.costs.start_request()

    def is_promising(self) -> bool:
        """Whether the tokens emitted so far justify a draft."""
        return self._plan()[0] > 0

    def propose(self) -> list[int]:
        """Return a draft that continues the request's tokens, or none if plain decoding should be faster."""
        length, model = self._plan()
        draft = self._lookup.propose(length) if model is None else self._run_model(model, length)
        self._length, self._start_time = len(draft), time.perf_counter()
        self.costs.budget -= self._windows[length].latency - 1 if draft else _STALL_COST * (model is None)
        return draft

    def propose_window(self, unverified: Sequence[int], n_in_flight: int) -> list[int]:
        """Return a window to send behind the `unverified` tokens, if it would keep an idle pipeline stage busy."""
        self._update()
        # A length has no stage time until it has run alone, which the window in flight may be doing now.
        windows = {length: cost for length, cost in self._windows.items() if cost.stage < cost.latency}
        start = len(unverified) + 1
        tokens = self._lookup.propose(start + MAX_DRAFT_TOKENS)
        if self._length not in windows or tokens[: start - 1] != list(unverified):
            return []
        rates = self._lookup.acceptance_rates(len(tokens))
        expected_tokens = _count_expected_tokens(rates[start:])
        lengths = [length for length in windows if start + length < self.request.remaining_tokens]
        if not (length := max(lengths, key=lambda each: expected_tokens[each] / windows[each].stage, default=0)):
            return []
        (latency, stage), p_needed = windows[length], prod(rates[:start])
        # Windows beyond one round trip would only queue.
        depth = min(MAX_WINDOWS, max(2, int(latency / stage + 0.25)))
        if n_in_flight >= depth or p_needed * (latency - stage) < (1 - p_needed) * stage * _STALE_DELAY:
            return []
        self.costs.budget -= stage
        self._start_time = 0.0
        return tokens[start - 1 : start + length]

    def record_verification(self, n_accepted: int, n_recomputed: int, stage_seconds: float | None) -> None:
        """Account for the oldest window, whose tokens have just been emitted.

        `stage_seconds` is None if the window shared the model with other work, which makes its time meaningless.
        """
        self.costs.budget += n_accepted
        if not self._length or (cost := self._windows.get(self._length)) is None:
            return
        self.costs.budget -= n_recomputed * (cost.latency - 1) / self._length
        start_time, self._start_time = self._start_time, 0.0
        if start_time and stage_seconds is not None:
            seconds = time.perf_counter() - start_time
            self.costs.budget += cost.latency - self.costs.record_window(self._length, seconds, stage_seconds)

    def _run_model(self, model: DraftModel | MtpDrafter, length: int) -> list[int]:
        position, start_time = len(self.request.output_tokens), time.perf_counter()

        def sample(logits: mx.array, offset: int) -> int:
            return cast("int", self.request.draft_sampler.sample(logits, position + offset)[0].item())

        self._model_draft = model.propose(self._lookup.tokens, length, sample, len(self.request.prompt))
        if self._model_draft:
            self._next_probe = position + _PROBE_INTERVAL_TOKENS
            self.costs.record_draft_token((time.perf_counter() - start_time) / length)
            self.costs.budget -= length * self.costs.estimate_draft_token(model.token_cost)
        return list(self._model_draft)

    def _plan(self) -> tuple[int, DraftModel | MtpDrafter | None]:
        """Return the draft length, and the model to draft with or None for prompt lookup."""
        self._update()
        has_budget = self.costs.budget + _CREDIT_PER_PREDICTION * self._lookup.n_correct >= 0
        speedup, length = self._select_length(self._lookup.acceptance_rates(), 0.0) if has_budget else (0.0, 0)
        # Every request tries the model once, since a debt may come from other text or from prompt lookup.
        model = self._model if has_budget or not self._next_probe else None
        if model is not None and len(self._lookup.tokens) + MAX_DRAFT_TOKENS <= model.context_tokens:
            is_probe = len(self.request.output_tokens) >= self._next_probe
            rates = [max(self._model_rate, _MODEL_PRIOR * is_probe)] * MAX_DRAFT_TOKENS
            model_speedup, model_length = self._select_length(rates, self.costs.estimate_draft_token(model.token_cost))
            if model_length and (model_speedup > max(speedup, _MIN_SPEEDUP) or (is_probe and speedup < _MIN_SPEEDUP)):
                return model_length, model
        return length if speedup >= _MIN_SPEEDUP else 0, None

    def _update(self) -> None:
        """Score the predictions for the tokens emitted since the last call, and refresh the costs."""
        new_tokens = self.request.output_tokens[len(self._lookup.tokens) - len(self.request.prompt) :]
        for token in new_tokens:
            self._lookup.append(token)
            if self._model_draft:
                is_accepted = token == self._model_draft[0]
                self._model_rate += _LEARNING_RATE * (is_accepted - self._model_rate)
                self._model_draft = self._model_draft[1:] if is_accepted else []
        self.costs.advance(len(self._lookup.tokens), len(new_tokens))
        self._windows = self.costs.estimate_windows(explore=self._lookup.n_correct >= _VERBATIM_TOKENS)

    def _select_length(self, rates: list[float], token_cost: float) -> tuple[float, int]:
        """Return the best expected speedup and its draft length, within the request's token limit."""
        expected_tokens, options = _count_expected_tokens(rates), [(0.0, 0)]
        for length, (latency, _) in self._windows.items():
            cost = latency + length * token_cost
            if self._recomputes:  # The positions that yield a token, except when the whole draft is accepted.
                cost += (expected_tokens[length] - (length + 1) * prod(rates[:length])) * (latency - 1) / length
            if length < self.request.remaining_tokens:
                options.append((expected_tokens[length] / cost, length))
        return max(options)


def _count_expected_tokens(rates: Sequence[float]) -> list[float]:
    """Return the tokens that a verification yields on average, for each draft length from 0."""
    return list(accumulate(accumulate(rates, mul), initial=1.0))
