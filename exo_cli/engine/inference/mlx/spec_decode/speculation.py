"""Decide when to draft tokens for speculative decoding, how many, and with which proposer.

`DecodeBatch` verifies a draft with the request's own sampler, so drafts affect only speed and rounding. A window is the
input of one such forward pass: a draft and the token before it. A pipeline can have several in flight, in which case
that token is itself a guess (PipeInfer, arXiv:2407.11798).
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from math import prod
from operator import mul

from exo_cli.engine.inference.mlx.generation.request import Request
from exo_cli.engine.inference.mlx.spec_decode.draft_budget import DraftBudget
from exo_cli.engine.inference.mlx.spec_decode.draft_costs import MAX_DRAFT_TOKENS, DraftCosts, WindowCost
from exo_cli.engine.inference.mlx.spec_decode.draft_model import DraftModel
from exo_cli.engine.inference.mlx.spec_decode.mtp import MtpDrafter
from exo_cli.engine.inference.mlx.spec_decode.proposers import ModelProposer, PromptLookup

MAX_WINDOWS = 4
_MIN_SPEEDUP = 1.12
"""The expected speedup that justifies a draft. The margin covers errors in the estimates."""
_STALE_DELAY = 0.125
"""The fraction of a stage by which a stale window delays the next pass. Most of it runs on stages that would idle."""
_VERBATIM_TOKENS = 16
"""After this many correct predictions in a row, the response is taken to be copying text."""


@dataclass(frozen=True, slots=True)
class SpeculationConfig:
    """What the requests of an instance share: measured costs, the draft model if there is one, and the budget."""

    costs: DraftCosts = field(default_factory=DraftCosts)
    draft_model: DraftModel | MtpDrafter | None = None
    budget: DraftBudget = field(default_factory=DraftBudget)


class Drafter:
    """Selects the proposer and length with the best expected speedup for each of one request's drafts.

    `propose` begins the lead window, and `propose_window` adds follow-up windows behind it in a pipeline.
    """

    def __init__(self, request: Request, config: SpeculationConfig, *, recomputes: bool = False) -> None:
        """`recomputes` means that a rejection makes the accepted part of its window run again."""
        self.request = request
        self.costs = config.costs
        self._budget = config.budget
        self._recomputes = recomputes
        self._lookup = PromptLookup(request.prompt + request.output_tokens)
        self._model = None if config.draft_model is None else ModelProposer(config.draft_model, request)
        self._costs_by_length: dict[int, WindowCost] = {}
        self._lead_length = 0
        self._lead_start_time = 0.0  # It is 0 unless the lead window is in flight.
        self._follow_up_lengths: list[int] = []
        self._budget.start_request()

    def is_promising(self) -> bool:
        """Whether the tokens emitted so far justify a draft."""
        length, _ = self._plan()
        return length > 0

    def propose(self) -> list[int]:
        """Return a draft that continues the request's tokens and charge the budget for it, or [] to decode plainly."""
        length, model = self._plan()
        draft = self._lookup.propose(length) if model is None else self._run_model(model, length)
        self._lead_length = len(draft)
        self._lead_start_time = time.perf_counter()
        self._follow_up_lengths.clear()
        if draft:
            self._budget.charge_window(self._costs_by_length[length])
        elif model is None:  # Prompt lookup has no draft, so the caller stalled for the latest token in vain.
            self._budget.charge_stall()
        return draft

    def propose_window(self, unverified: Sequence[int], n_in_flight: int) -> list[int]:
        """Return the tokens of a follow-up window, to keep an idle pipeline stage busy, or [] if none would pay off.

        They are a guess at the token after the `unverified` ones of the `n_in_flight` earlier windows, then a draft.
        """
        self._update()
        is_lead_in_flight = self._lead_start_time != 0
        n_follow_ups = n_in_flight - 1 if is_lead_in_flight else n_in_flight
        del self._follow_up_lengths[n_follow_ups:]  # Forget a window that was never started, for lack of memory.
        # Windows overlap only if a stage takes less than the whole pass, which is unknown until one has run alone.
        overlapping = {length: cost for length, cost in self._costs_by_length.items() if cost.stage < cost.latency}
        # Prompt lookup predicts from the last verified token: the unverified tokens, the guess, and the draft.
        guess_index = len(unverified)
        draft_start = guess_index + 1
        predicted = self._lookup.propose(draft_start + MAX_DRAFT_TOKENS)
        agrees_with_earlier_windows = predicted[:guess_index] == list(unverified)
        if self._lead_length not in overlapping or not agrees_with_earlier_windows:
            return []
        lengths = [length for length in overlapping if draft_start + length < self.request.remaining_tokens]
        if not lengths:
            return []

        # Take the length that yields the most tokens per unit of stage time.
        rates = self._lookup.acceptance_rates(len(predicted))
        expected_tokens = _count_expected_tokens(rates[draft_start:])
        length = max(lengths, key=lambda each: expected_tokens[each] / overlapping[each].stage)
        p_reaches_draft = prod(rates[:draft_start])
        if not _is_worth_pipelining(overlapping[length], p_reaches_draft, n_in_flight):
            return []
        self._budget.charge_pipelined_window(overlapping[length])
        self._follow_up_lengths.append(length)
        return predicted[guess_index : draft_start + length]

    def record_verification(self, n_accepted: int, n_recomputed: int, stage_seconds: float | None) -> None:
        """Update the budget and the measured costs for the oldest window, whose tokens have just been emitted.

        `n_recomputed` counts the accepted positions that the rollback lost. `stage_seconds` is the slowest pipeline
        stage's time, or None if the window shared the model with other work, which makes its time meaningless.
        """
        self._budget.refund_accepted(n_accepted)
        if (cost := self._costs_by_length.get(self._lead_length)) is None:
            return
        self._budget.charge_recomputation(n_recomputed, cost, self._lead_length)
        is_lead_in_flight = self._lead_start_time != 0
        if is_lead_in_flight:  # Then it is the oldest window.
            self._finish_lead_window(cost, stage_seconds)
        elif self._follow_up_lengths:
            length = self._follow_up_lengths.pop(0)
            if stage_seconds is not None:  # A follow-up window never runs alone, so its latency is estimated.
                seconds = self.costs.estimate_latency_seconds(stage_seconds)
                self.costs.record_window(length, seconds, stage_seconds)

    def _finish_lead_window(self, charged_cost: WindowCost, stage_seconds: float | None) -> None:
        """Mark the lead window as finished. If it was timed, record its latency and correct what it was charged."""
        start_time = self._lead_start_time
        self._lead_start_time = 0.0
        if stage_seconds is None:
            return
        seconds = time.perf_counter() - start_time
        if self._follow_up_lengths:  # This rank ran its stage of the later windows before it read the result.
            seconds = min(seconds, self.costs.estimate_latency_seconds(stage_seconds))
        latency = self.costs.record_window(self._lead_length, seconds, stage_seconds)
        self._budget.settle_window(charged_cost, latency)

    def _run_model(self, model: ModelProposer, length: int) -> list[int]:
        """Return the model's draft, and record and charge the time that it took."""
        start_time = time.perf_counter()
        draft = model.propose(self._lookup.tokens, length)
        if draft:
            self.costs.record_draft_token((time.perf_counter() - start_time) / length)
            self._budget.charge_draft_tokens(length, self.costs.estimate_draft_token(model.prior_token_cost))
        return draft

    def _plan(self) -> tuple[int, ModelProposer | None]:
        """Return the draft length (0 to decode plainly), and the model to draft with (None for prompt lookup)."""
        self._update()
        has_budget = self._budget.allows_draft(self._lookup.n_correct)
        lookup_speedup, lookup_length = 0.0, 0
        if has_budget:
            lookup_speedup, lookup_length = self._select_length(self._lookup.acceptance_rates(), token_cost=0.0)
        is_lookup_too_slow = lookup_speedup < _MIN_SPEEDUP
        model = self._model
        # Every request tries the model once even without budget, which other text or prompt lookup may have spent.
        if model is not None and (has_budget or not model.has_drafted) and model.can_continue(self._lookup.tokens):
            token_cost = self.costs.estimate_draft_token(model.prior_token_cost)
            model_speedup, model_length = self._select_length(model.acceptance_rates(), token_cost)
            is_best = model_speedup > max(lookup_speedup, _MIN_SPEEDUP)
            is_probe = model.is_probe_due and is_lookup_too_slow  # An occasional draft updates its acceptance rate.
            if model_length and (is_best or is_probe):
                return model_length, model
        if is_lookup_too_slow:
            return 0, None
        return lookup_length, None

    def _update(self) -> None:
        """Score the predictions for the tokens emitted since the last call, and refresh the costs."""
        new_tokens = self.request.output_tokens[len(self._lookup.tokens) - len(self.request.prompt) :]
        for token in new_tokens:
            self._lookup.append(token)
            if self._model is not None:
                self._model.score(token)
        self._budget.add_allowance(len(new_tokens))
        self.costs.set_context(len(self._lookup.tokens))
        is_copying = self._lookup.n_correct >= _VERBATIM_TOKENS
        if is_copying and self._budget.has_surplus:  # A busy moment may have made every length look too slow.
            self.costs.retry_longest()
        self._costs_by_length = self.costs.estimate_windows(explore=is_copying)

    def _select_length(self, rates: list[float], token_cost: float) -> tuple[float, int]:
        """Return the best expected speedup and its draft length, or (0.0, 0) if no length fits the token limit."""
        expected_tokens = _count_expected_tokens(rates)
        options = [(0.0, 0)]
        for length, (latency, _) in self._costs_by_length.items():
            cost = latency + length * token_cost  # In plain decode steps, so tokens per cost is the speedup.
            if self._recomputes:
                # Every position that yielded a token runs again, unless the whole draft is accepted.
                p_all_accepted = prod(rates[:length])
                n_recomputed = expected_tokens[length] - (length + 1) * p_all_accepted
                draft_latency = latency - 1  # What the `length` drafted positions add to a plain step.
                cost += n_recomputed * draft_latency / length
            if length < self.request.remaining_tokens:
                options.append((expected_tokens[length] / cost, length))
        return max(options)


def _is_worth_pipelining(cost: WindowCost, p_needed: float, n_in_flight: int) -> bool:
    """Return whether to send another window, given the probability that all tokens before it are accepted."""
    # Windows beyond one round trip would only queue. Three quarters of a stage count as a whole one.
    stages_per_round_trip = int(cost.latency / cost.stage + 0.25)
    max_in_flight = min(MAX_WINDOWS, max(2, stages_per_round_trip))
    expected_gain = p_needed * (cost.latency - cost.stage)  # Its result comes a stage later, not a round trip.
    expected_loss = (1 - p_needed) * cost.stage * _STALE_DELAY  # After a rejection, it only delays the next pass.
    return n_in_flight < max_in_flight and expected_gain >= expected_loss


def _count_expected_tokens(rates: Sequence[float]) -> list[float]:
    """Return the tokens that a verification yields on average, for each draft length from 0."""
    return list(accumulate(accumulate(rates, mul), initial=1.0))
