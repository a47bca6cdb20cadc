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
        """Return the draft for a new lead window and charge the budget for it, or return [] to decode plainly."""
        length, draft_model = self._plan()
        # Without a draft model in the plan, prompt lookup drafts. If `length` is 0, that draft is empty.
        draft = self._lookup.propose(length) if draft_model is None else self._run_model(draft_model, length)
        self._is_lead_in_flight = bool(draft)
        self._lead_length = len(draft)
        self._lead_start_time = time.perf_counter()
        self._follow_up_lengths.clear()
        if draft:
            self._budget.charge_window(self._estimates_by_length[length])
        elif draft_model is None:
            # To get a draft, the scheduler waited for the latest token instead of starting the next step early. There
            # is no draft after all, so that wait was wasted.
            self._budget.charge_stall()
        return draft

    def propose_window(self, unverified: Sequence[int], n_in_flight: int) -> list[int]:
        """Return the tokens of a follow-up window, to keep an idle pipeline stage busy, or [] if none would pay off.

        `unverified` holds the draft tokens of the `n_in_flight` earlier windows. The new window starts with a guess at
        the next token, and continues with a draft. Prompt lookup predicts both.
        """
        self._update()  # Catch up with the emitted tokens, and refresh the cost estimates.
        self._forget_unstarted_window(n_in_flight)
        # Windows can overlap only if the slowest stage takes less time than the whole forward pass.
        overlapping = {length: cost for length, cost in self._estimates_by_length.items() if cost.stage < cost.latency}
        if self._lead_length not in overlapping:
            return []
        # The prediction starts after the last emitted token, so it is [*unverified tokens, guess, *draft].
        n_unverified = len(unverified)
        draft_start = n_unverified + 1
        predicted = self._lookup.propose(draft_start + MAX_DRAFT_TOKENS)
        agrees_with_earlier_windows = predicted[:n_unverified] == list(unverified)
        lengths = [length for length in overlapping if draft_start + length < self.request.remaining_tokens]
        if not agrees_with_earlier_windows or not lengths:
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
        return predicted[n_unverified : draft_start + length]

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
        if lead_estimate is None:  # The measurements have expired or been reset since the lead window began.
            return
        # The estimate only supplies a price per token here, so it also serves when the window is a follow-up.
        self._budget.charge_recomputation(n_recomputed, lead_estimate, self._lead_length)
        if self._is_lead_in_flight:  # The lead window is always the first to finish.
            self._finish_lead_window(lead_estimate, stage_seconds)
        elif self._follow_up_lengths:
            length = self._follow_up_lengths.pop(0)
            if stage_seconds is not None:  # A follow-up window never runs alone, so its latency is estimated.
                seconds = self.costs.estimate_latency_seconds(stage_seconds)
                self.costs.record_window(length, seconds, stage_seconds)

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
        """Return the draft length (0 to decode plainly), and the model to draft with (None for prompt lookup)."""
        self._update()  # Catch up with the emitted tokens, and refresh the cost estimates.
        # A run of correct lookup predictions counts as extra budget, because a draft is then likely to be accepted.
        has_budget = self._budget.allows_draft(self._lookup.n_correct)
        lookup_speedup, lookup_length = 0.0, 0
        if has_budget:
            lookup_speedup, lookup_length = self._select_length(self._lookup.acceptance_rates(), token_cost=0.0)
        model = self._model
        # A request's first draft with the model needs no budget, because earlier requests may have spent it all.
        if model is not None and (has_budget or not model.has_drafted):
            model_length = self._select_model_length(model, lookup_speedup)
            if model_length > 0:
                return model_length, model
        if lookup_speedup < _MIN_SPEEDUP:
            return 0, None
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
        """Show the proposers the tokens emitted since the last call, and refresh the budget and the cost estimates."""
        n_seen_output_tokens = len(self._lookup.tokens) - len(self.request.prompt)
        new_tokens = self.request.output_tokens[n_seen_output_tokens:]
        for token in new_tokens:  # Each proposer compares the token with its prediction, to learn its acceptance rate.
            self._lookup.append(token)
            if self._model is not None:
                self._model.score(token)
        self._budget.add_allowance(len(new_tokens))
        self.costs.set_context(len(self._lookup.tokens))
        is_copying_text = self._lookup.n_correct >= _VERBATIM_TOKENS
        if is_copying_text and self._budget.has_surplus:
            # Copying gains the most from the longest draft. That length may have been timed while the machine was
            # busy, and so look too slow. Forget any old timing of it, so that it is tried again.
            self.costs.retry_longest()
        self._estimates_by_length = self.costs.estimate_windows(explore=is_copying_text)

    def _select_length(self, rates: list[float], token_cost: float) -> tuple[float, int]:
        """Return the best expected speedup and its draft length, or (0.0, 0) if no length fits the token limit.

        `rates[i]` is the probability that draft token i is accepted, given that the earlier ones are. `token_cost` is
        the proposer's time to draft one token, in plain decode steps.
        """
        expected_tokens = _count_expected_tokens(rates)
        options = [(0.0, 0)]
        for length, window in self._estimates_by_length.items():
            cost = window.latency + length * token_cost  # In plain decode steps, so tokens per cost is the speedup.
            if self._rejection_causes_recomputation:
                # After a rejection, the model computes one position again for each token that the window yielded. A
                # fully accepted window yields `length + 1` tokens and recomputes none, so leave that case out.
                tokens_from_full_acceptance = (length + 1) * prod(rates[:length])
                expected_recomputed = expected_tokens[length] - tokens_from_full_acceptance
                draft_latency = window.latency - 1  # What the `length` drafted positions add to a plain step.
                cost += expected_recomputed * draft_latency / length
            if length < self.request.remaining_tokens:
                options.append((expected_tokens[length] / cost, length))
        return max(options)


def _is_worth_pipelining(cost: WindowCost, p_needed: float, n_in_flight: int) -> bool:
    """Return whether to send another window (a pass that verifies a draft) into the pipeline behind those in flight.

    `p_needed` is the probability that all tokens before the window's draft are accepted. Otherwise it is wasted.
    """
    # The pipeline has room for one window per stage time in a round trip. Further windows would only queue.
    n_stage_times = int(cost.latency / cost.stage + 0.25)  # Adding 0.25 rounds 2.75 up to 3, but 2.7 down to 2.
    max_in_flight = min(MAX_WINDOWS, max(2, n_stage_times))  # Always allow one window behind the first.
    # A needed window delivers its result one stage time after the previous window, instead of a whole latency after.
    expected_gain = p_needed * (cost.latency - cost.stage)
    # A wasted window delays the next forward pass by a fraction of a stage time.
    expected_loss = (1 - p_needed) * cost.stage * _WASTED_WINDOW_DELAY
    return n_in_flight < max_in_flight and expected_gain >= expected_loss


def _count_expected_tokens(rates: Sequence[float]) -> list[float]:
    """Return the tokens that a verification yields on average, for each draft length from 0."""
    return list(accumulate(accumulate(rates, mul), initial=1.0))
