"""What speculation costs on this device, link and context length, from the times of real decode steps.

A forward pass is either a plain step, which decodes one token, or a window, which verifies a draft. A length is the
number of tokens in a draft. Costs and latencies are in plain steps: a latency of 2 takes as long as two plain steps.
Costs must be measured: attention changes its algorithm with the number of queries, CUDA builds a cuDNN plan for each
verification, and each position of a draft reads its own experts.
"""

from collections import deque
from statistics import median_low
from typing import NamedTuple

MAX_DRAFT_TOKENS = 7
_DRAFT_LENGTHS = (1, 3, MAX_DRAFT_TOKENS)
_OPTIMISTIC_LATENCY = 1.1
_MIN_SAMPLES, _MAX_SAMPLES = 2, 5
"""The first pass of a shape may compile its kernels, so one sample says nothing."""
_MIN_RELIABLE_SAMPLES = 3
_EXPIRY_PASSES, _COPY_EXPIRY_PASSES = 1024, 64
"""A draft length that has not been timed for this long gets another chance; the longest sooner during a copy."""
_MAX_CONTEXT_RATIO, _WEIGHTS_COST_TOKENS = 1.5, 2048
"""Measurements hold until the context changes by this ratio. The cost of the weights counts as extra context tokens."""


class WindowCost(NamedTuple):
    """The time from starting to verify a draft until its tokens are emitted, and that of the slowest pipeline stage."""

    latency: float
    stage: float


def _median_cost(samples: deque[WindowCost]) -> WindowCost:
    latencies, stages = zip(*samples, strict=True)
    return WindowCost(median_low(latencies), median_low(stages))


def _extrapolate_latencies(measured: dict[int, WindowCost], *, explore: bool) -> dict[int, float]:
    """Estimate the latency of each draft length, in plain steps, from the lowest measured cost per draft token.

    With `explore`, the longest draft gets an optimistic latency until it has been measured, so that it is tried.
    """
    if measured:
        # A window costs 1 for the plain step that it replaces, plus some amount for each draft token.
        lowest_per_token = min((cost.latency - 1) / length for length, cost in measured.items())
        latencies = {length: 1 + max(0.0, lowest_per_token) * length for length in _DRAFT_LENGTHS}
    else:
        latencies = {1: _OPTIMISTIC_LATENCY}  # At first offer only length 1, which risks least.
    if explore and MAX_DRAFT_TOKENS not in measured:
        # Extrapolating from short drafts is too pessimistic if much of their cost does not grow with the length.
        latencies[MAX_DRAFT_TOKENS] = _OPTIMISTIC_LATENCY
    return latencies


class DraftCosts:
    """The measurements of one instance."""

    def __init__(self) -> None:
        # A step's work, in tokens, when the samples were taken. It starts at 1 so that `set_context` replaces it.
        self._measured_work = 1
        self._step_samples: deque[float] = deque(maxlen=_MAX_SAMPLES)
        self._draft_token_costs: deque[float] = deque(maxlen=_MAX_SAMPLES)  # The draft model's times, in plain steps.
        self._samples_by_length: dict[int, deque[WindowCost]] = {}  # The latest window costs for each draft length.
        self._n_passes = 0  # The number of plain steps and windows that have been timed.
        self._last_pass_by_length: dict[int, int] = {}  # The value of `_n_passes` when each length was last timed.

    def set_context(self, context_tokens: int) -> None:
        """Forget all measurements if they were taken at a context length that is too far from `context_tokens`."""
        work = context_tokens + _WEIGHTS_COST_TOKENS  # A step reads the weights as well as the context's KV cache.
        change_ratio = max(work / self._measured_work, self._measured_work / work)
        if change_ratio > _MAX_CONTEXT_RATIO:
            self._measured_work = work
            self._samples_by_length = {}
            self._step_samples.clear()
            self._draft_token_costs.clear()

    def record_step(self, seconds: float) -> None:
        """Record the time of a plain decode step of a lone request."""
        self._step_samples.append(seconds)
        self._count_pass()

    def record_window(self, length: int, seconds: float, stage_seconds: float) -> float:
        """Record the time to verify a draft of `length` tokens, while no other request used the model.

        Return that length's estimated latency, in plain steps. `stage_seconds` is the slowest pipeline stage's time.
        """
        # Cap the step time at `seconds`, so that the latency below is at least 1. If a window seemed faster than a
        # plain step, drafting would always look worthwhile, and no plain step would run again to correct the step time.
        step_seconds = min(median_low(self._step_samples), seconds)
        samples = self._samples_by_length.setdefault(length, deque(maxlen=_MAX_SAMPLES))
        stage_seconds = min(seconds, stage_seconds)  # A stage cannot outlast its window.
        samples.append(WindowCost(latency=seconds / step_seconds, stage=stage_seconds / step_seconds))
        self._last_pass_by_length[length] = self._n_passes  # Samples expire if a length is not timed for a while.
        self._count_pass()
        if len(samples) >= _MIN_SAMPLES:
            return median_low(each.latency for each in samples)
        # The first sample may include compilation, so cap it at the cost of decoding the window's tokens one by one.
        return min(samples[0].latency, length + 1)  # A window has the draft's tokens and the token before the draft.

    def estimate_latency_seconds(self, stage_seconds: float) -> float:
        """Return how long a window with this slowest stage would have taken if no other had followed it."""
        return stage_seconds / self._stage_fraction

    @property
    def _stage_fraction(self) -> float:
        """The slowest stage's share of the latency of the longest measured draft. It is 1 without a pipeline."""
        lengths = [length for length, samples in self._samples_by_length.items() if len(samples) >= _MIN_SAMPLES]
        if not lengths:
            return 1.0
        cost = _median_cost(self._samples_by_length[max(lengths)])
        return cost.stage / cost.latency

    def record_draft_token(self, seconds: float) -> None:
        """Record the time that the draft model took per token."""
        self._draft_token_costs.append(seconds / median_low(self._step_samples))

    def estimate_draft_token(self, prior: float) -> float:
        return median_low(self._draft_token_costs) if len(self._draft_token_costs) >= _MIN_SAMPLES else prior

    def retry_longest(self) -> None:
        """Forget the cost of the longest draft, unless it was timed recently."""
        self._expire(MAX_DRAFT_TOKENS, _COPY_EXPIRY_PASSES)

    def estimate_windows(self, *, explore: bool) -> dict[int, WindowCost]:
        """Return the cost of each draft length that may be tried, or {} until plain steps have been timed.

        With `explore`, the longest draft is assumed to be cheap until it has been measured.
        """
        if len(self._step_samples) < _MIN_SAMPLES:
            return {}
        measured = {
            length: _median_cost(samples)
            for length, samples in self._samples_by_length.items()
            if len(samples) >= _MIN_SAMPLES
        }
        # Start with an optimistic cost for every length, extrapolated from the lowest measured cost per draft token.
        optimistic = _extrapolate_latencies(measured, explore=explore)
        stage_fraction = self._stage_fraction  # The slowest pipeline stage's share of a latency.
        costs = {length: WindowCost(latency, stage=latency * stage_fraction) for length, latency in optimistic.items()}

        for length, cost in measured.items():
            # A compilation or a pause can distort the median of very few samples, so such a median is not used.
            has_reliable_median = len(self._samples_by_length[length]) >= _MIN_RELIABLE_SAMPLES
            latency = cost.latency if has_reliable_median else optimistic[length]
            measured_stage_fraction = cost.stage / cost.latency
            costs[length] = WindowCost(latency, stage=latency * measured_stage_fraction)
        return costs

    def _count_pass(self) -> None:
        self._n_passes += 1
        for length in _DRAFT_LENGTHS:
            self._expire(length, _EXPIRY_PASSES)

    def _expire(self, length: int, n_passes: int) -> None:
        if self._n_passes - self._last_pass_by_length.get(length, 0) >= n_passes:
            self._samples_by_length.pop(length, None)
