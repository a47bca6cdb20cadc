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
_WASTED_WINDOW_DELAY = 0.125
"""The fraction of a stage by which a wasted window delays the next pass. Most of it runs on stages that would idle."""
_UNEVEN_STAGE_MARGIN = 0.25
"""A pipeline whose latency is 2.75 times that of its slowest stage counts as three stages deep."""
_NO_DRAFT = (0, None)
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

    A proposer is either prompt lookup or a draft model. A window is one forward pass that verifies a draft. `propose`
    begins the lead window, which continues the emitted tokens. In a pipeline, `propose_window` adds follow-up windows.
    A follow-up window starts before the earlier windows are verified, and is wasted if they reject a token.

    Costs are times, in plain decode steps. A window's cost has a `latency`, from its start to its result, and the time
    of its slowest pipeline `stage`. The budget is the time that speculation may still waste, and all requests of the
    instance share it. Each window is charged to the budget, and each accepted token refunds one step.
    """

    def __init__(self, request: Request, config: SpeculationConfig, *, recomputes: bool = False) -> None:
        """Set `recomputes` for a recurrent target model, which must compute accepted tokens again after a rejection."""
        self.request = request
        self.costs = config.costs
        self._budget = config.budget
        self._rejection_causes_recomputation = recomputes
        self._lookup = PromptLookup(request.prompt + request.output_tokens)
        self._model = None if config.draft_model is None else ModelProposer(config.draft_model, request)
        self._estimates_by_length: dict[int, WindowCost] = {}  # The estimated cost of a window, by its draft length.
        self._is_lead_in_flight = False
        self._lead_length = 0
        self._lead_start_time = 0.0
        self._follow_up_lengths: list[int] = []  # The draft lengths of the follow-up windows in flight, oldest first.
        self._budget.start_request()

    def is_promising(self) -> bool:
        """Whether the tokens emitted so far justify a draft."""
        length, _ = self._plan()
        return length > 0

    def propose(self) -> list[int]:
        """Return a draft that continues the emitted tokens, and charge the budget for it. Return [] for no draft."""
        length, draft_model = self._plan()
        draft: list[int] = []
        if length == 0:  # The scheduler has delayed the next step in the hope of a draft, and that delay was wasted.
            self._budget.charge_stall()
        elif draft_model is None:
            draft = self._lookup.propose(length)
        else:
            draft = self._run_model(draft_model, length)  # The draft is empty if the model is not ready yet.
        self._is_lead_in_flight = bool(draft)
        self._lead_length = len(draft)  # This is either `length` or 0.
        self._lead_start_time = time.perf_counter()
        self._follow_up_lengths.clear()
        if draft:
            self._budget.charge_window(self._estimates_by_length[length])
        return draft

    def propose_window(self, unverified: Sequence[int], n_in_flight: int) -> list[int]:
        """Return the tokens of a follow-up window, to keep an idle pipeline stage busy, or [] if none would pay off.

        `unverified` holds the draft tokens of the `n_in_flight` earlier windows. Prompt lookup supplies the new window:
        a guess at the next token, and then a draft. The window is charged to the budget, and recorded as in flight.
        """
        self._update()  # Catch up with the emitted tokens, and refresh the cost estimates.
        self._forget_unstarted_window(n_in_flight)  # The scheduler may have had no memory for the previous proposal.
        if not self._can_overlap(self._lead_length):
            return []
        # The prediction starts after the last emitted token, so it is [*unverified, guess, *longest possible draft].
        n_unverified = len(unverified)
        n_before_draft = n_unverified + 1
        predicted = self._lookup.propose(n_before_draft + MAX_DRAFT_TOKENS)
        if predicted[:n_unverified] != list(unverified):  # The prediction contradicts the earlier windows.
            return []
        draft_length = self._select_follow_up_length(n_before_draft, n_in_flight)
        if draft_length == 0:
            return []
        self._budget.charge_pipelined_window(self._estimates_by_length[draft_length])
        self._follow_up_lengths.append(draft_length)
        return predicted[n_unverified : n_before_draft + draft_length]

    def _can_overlap(self, draft_length: int) -> bool:
        """Whether windows can run concurrently, because no single pipeline stage takes up a window's whole latency."""
        cost = self._estimates_by_length.get(draft_length)
        return cost is not None and cost.stage < cost.latency

    def _select_follow_up_length(self, n_before_draft: int, n_in_flight: int) -> int:
        """Return the draft length that yields the most tokens per unit of stage time, or 0 if no draft would pay off.

        The draft follows `n_before_draft` other predicted tokens, and is useful only if all of those are accepted.
        """
        costs = self._estimates_by_length
        n_tokens_left = self.request.remaining_tokens - n_before_draft
        lengths = [length for length in costs if length < n_tokens_left and self._can_overlap(length)]
        if not lengths:
            return 0
        rates = self._lookup.acceptance_rates(n_before_draft + MAX_DRAFT_TOKENS)
        expected_tokens_by_length = _count_expected_tokens(rates[n_before_draft:])
        best_length = max(lengths, key=lambda length: expected_tokens_by_length[length] / costs[length].stage)
        p_useful = prod(rates[:n_before_draft])
        return best_length if _is_worth_pipelining(costs[best_length], p_useful, n_in_flight) else 0

    def _forget_unstarted_window(self, n_in_flight: int) -> None:
        """Forget a proposed follow-up window that the scheduler did not start, because it lacked the memory."""
        n_started_follow_ups = n_in_flight - 1 if self._is_lead_in_flight else n_in_flight
        del self._follow_up_lengths[n_started_follow_ups:]

    def record_verification(self, n_accepted: int, n_recomputed: int, stage_seconds: float | None) -> None:
        """Update the budget and the measured costs for the oldest window, whose tokens have just been emitted.

        `n_recomputed` counts the accepted tokens that must be computed again because of a rollback. `stage_seconds` is
        the slowest pipeline stage's time, or None if other work shared the model and distorted the timing.
        """
        self._budget.refund_accepted(n_accepted)
        lead_estimate = self._estimates_by_length.get(self._lead_length)
        if lead_estimate is None:  # The cost measurements have expired, so there is nothing to update.
            return  # The next `propose` resets the record of the windows in flight.
        # Each recomputed token is charged at the cost of one draft token in the lead window.
        self._budget.charge_recomputation(n_recomputed, lead_estimate, self._lead_length)
        if self._is_lead_in_flight:  # The lead window is always the first to finish.
            self._finish_lead_window(lead_estimate, stage_seconds)
        elif self._follow_up_lengths:
            follow_up_length = self._follow_up_lengths.pop(0)
            if stage_seconds is not None:  # A follow-up window never runs alone, so its latency has to be estimated.
                latency_seconds = self.costs.estimate_latency_seconds(stage_seconds)
                self.costs.record_window(follow_up_length, latency_seconds, stage_seconds)

    def _finish_lead_window(self, estimate: WindowCost, stage_seconds: float | None) -> None:
        """Record the lead window's latency, and charge the budget for that latency in place of the `estimate`.

        If `stage_seconds` is None, other work distorted the timing. The window is then only marked as finished.
        """
        self._is_lead_in_flight = False
        if stage_seconds is None:
            return
        seconds = time.perf_counter() - self._lead_start_time
        if self._follow_up_lengths:
            # The elapsed time may be too long, because this rank also worked on the follow-up windows in that time.
            # So cap it at an estimate of how long the lead window would have taken alone.
            seconds = min(seconds, self.costs.estimate_latency_seconds(stage_seconds))
        latency = self.costs.record_window(self._lead_length, seconds, stage_seconds)
        self._budget.settle_window(estimate, latency)

    def _run_model(self, model: ModelProposer, length: int) -> list[int]:
        """Return the model's draft, and record and charge the time that it took."""
        start_time = time.perf_counter()
        draft = model.propose(self._lookup.tokens, length)
        if draft:
            self.costs.record_draft_token((time.perf_counter() - start_time) / length)
            self._budget.charge_draft_tokens(length, self.costs.estimate_draft_token(model.prior_token_cost))
        return draft

    def _plan(self) -> tuple[int, ModelProposer | None]:
        """Return the next draft's length and its draft model (None for prompt lookup). Length 0 means no draft."""
        self._update()  # Catch up with the emitted tokens, and refresh the cost estimates.
        # A run of correct lookup predictions counts as extra budget, because a draft is then likely to be accepted.
        has_budget = self._budget.allows_draft(self._lookup.n_correct)
        lookup_speedup, lookup_length = 0.0, 0
        if has_budget:
            lookup_speedup, lookup_length = self._select_length(self._lookup.acceptance_rates(), token_cost=0.0)
        model = self._model
        # Earlier requests may have spent the shared budget. Each request may still try the draft model once.
        if model is not None and (has_budget or not model.has_drafted):
            model_length = self._select_model_length(model, lookup_speedup)
            if model_length > 0:  # The draft model beats prompt lookup, or is due to be tried again.
                return model_length, model
        if lookup_speedup < _MIN_SPEEDUP:
            return _NO_DRAFT
        return lookup_length, None

    def _select_model_length(self, model: ModelProposer, lookup_speedup: float) -> int:
        """Return how many tokens the draft model should draft, or 0 if it should not be used now."""
        if not model.can_continue(self._lookup.tokens):
            return 0
        token_cost = self.costs.estimate_draft_token(model.prior_token_cost)
        speedup, length = self._select_length(model.acceptance_rates(), token_cost)
        is_fastest = speedup > max(lookup_speedup, _MIN_SPEEDUP)
        # Only drafts update the model's acceptance rate. So probe it now and then, unless prompt lookup is paying off.
        should_probe = model.is_probe_due and lookup_speedup < _MIN_SPEEDUP
        return length if is_fastest or should_probe else 0

    def _update(self) -> None:
        """Catch up with the tokens emitted since the last call, and refresh the budget and the cost estimates."""
        n_seen_output_tokens = len(self._lookup.tokens) - len(self.request.prompt)  # `_lookup` stores all seen tokens.
        new_tokens = self.request.output_tokens[n_seen_output_tokens:]
        for token in new_tokens:  # Each proposer compares the token with its prediction, to learn its acceptance rate.
            self._lookup.append(token)
            if self._model is not None:
                self._model.score(token)
        self._budget.add_allowance(len(new_tokens))  # The budget grows a little with every emitted token.
        self._refresh_cost_estimates()

    def _refresh_cost_estimates(self) -> None:
        """Estimate a window's cost for each draft length, at the current context length."""
        self.costs.set_context(context_tokens=len(self._lookup.tokens))
        # A response that copies earlier text gains the most from the longest draft, so make sure that it gets tried.
        is_copying_text = self._lookup.n_correct >= _VERBATIM_TOKENS  # This counts correct predictions in a row.
        if is_copying_text and self._budget.has_surplus:
            self.costs.retry_longest()  # Forget an old timing of the longest draft, which may have been unusually slow.
        # `explore` assumes that the longest draft is cheap until that draft has been timed.
        self._estimates_by_length = self.costs.estimate_windows(explore=is_copying_text)

    def _select_length(self, rates: list[float], token_cost: float) -> tuple[float, int]:
        """Return the best expected speedup and its draft length, or (0.0, 0) if no length fits the token limit.

        `rates[i]` is the probability that draft token i is accepted, given that the earlier ones are. `token_cost` is
        the proposer's time to draft one token, in plain decode steps.
        """
        expected_tokens = _count_expected_tokens(rates)
        options = [(0.0, 0)]
        for length, estimate in self._estimates_by_length.items():
            cost = estimate.latency + length * token_cost  # In plain decode steps, so tokens per cost is the speedup.
            if self._rejection_causes_recomputation:
                # All the tokens that the window yields must be computed again, unless the whole draft is accepted.
                p_all_accepted = prod(rates[:length])
                expected_recomputed_tokens = expected_tokens[length] - (length + 1) * p_all_accepted
                cost_of_draft_positions = estimate.latency - 1  # A recomputed token costs as much as one such position.
                cost += expected_recomputed_tokens * cost_of_draft_positions / length
            if length < self.request.remaining_tokens:
                options.append((expected_tokens[length] / cost, length))
        return max(options)


def _is_worth_pipelining(cost: WindowCost, p_useful: float, n_in_flight: int) -> bool:
    """Return whether to send another window (a pass that verifies a draft) into the pipeline behind those in flight.

    `cost.latency` is the window's time in the whole pipeline, and `cost.stage` is its time in the slowest stage.
    `p_useful` is the probability that all earlier tokens are accepted, which the window needs in order to be useful.
    """
    pipeline_depth = int(cost.latency / cost.stage + _UNEVEN_STAGE_MARGIN)  # Any further windows would only queue.
    max_in_flight = min(MAX_WINDOWS, max(2, pipeline_depth))  # Always allow one window behind the first.
    # A useful window delivers its result one stage time after the previous window, instead of a whole latency after.
    expected_gain = p_useful * (cost.latency - cost.stage)
    # A wasted window delays the next forward pass by a fraction of a stage time.
    expected_loss = (1 - p_useful) * cost.stage * _WASTED_WINDOW_DELAY
    return n_in_flight < max_in_flight and expected_gain >= expected_loss


def _count_expected_tokens(rates: Sequence[float]) -> list[float]:
    """Return the tokens that a verification yields on average, for each draft length from 0."""
    return list(accumulate(accumulate(rates, mul), initial=1.0))
