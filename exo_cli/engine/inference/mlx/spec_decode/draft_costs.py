"""What speculation costs on this device, link and context length, from the times of real decode steps.

A window is one forward pass that verifies a draft. Costs are in plain decode steps. They must be measured: attention
changes its algorithm with the number of queries, CUDA builds a cuDNN plan for each verification, and each position of a
draft reads its own experts.
"""

from collections import deque
from statistics import median_low
from typing import NamedTuple

MAX_DRAFT_TOKENS = 7
_DRAFT_LENGTHS = (1, 3, MAX_DRAFT_TOKENS)
_UNMEASURED_COST = 1.1
_MIN_SAMPLES, _MAX_SAMPLES = 2, 5
"""The first pass of a shape may compile its kernels, so one sample says nothing."""
_EXPIRY_PASSES, _COPY_EXPIRY_PASSES = 1024, 64
"""A draft length that has not been timed for this long gets another chance; the longest sooner during a copy."""
_MAX_CONTEXT_RATIO, _CONTEXT_OFFSET_TOKENS = 1.5, 2048
"""Measurements hold until the context changes by this ratio. The offset stands for the cost of the weights."""


class WindowCost(NamedTuple):
    """The time from starting to verify a draft until its tokens are emitted, and that of the slowest pipeline stage."""

    latency: float
    stage: float


def _median_cost(samples: deque[WindowCost]) -> WindowCost:
    latencies, stages = zip(*samples, strict=True)
    return WindowCost(median_low(latencies), median_low(stages))


def _extrapolate_latencies(measured: dict[int, WindowCost], *, explore: bool) -> dict[int, float]:
    """Estimate each length's latency as one plain step, plus the lowest measured cost per draft token."""
    if measured:
        lowest_per_token = min((cost.latency - 1) / length for length, cost in measured.items())
        latencies = {length: 1 + max(0.0, lowest_per_token) * length for length in _DRAFT_LENGTHS}
    else:
        latencies = {1: _UNMEASURED_COST}  # At first offer only length 1, which risks least.
    if explore and MAX_DRAFT_TOKENS not in measured:
        # Assume that the longest draft is cheap, since a large fixed cost would otherwise keep it from being tried.
        latencies[MAX_DRAFT_TOKENS] = _UNMEASURED_COST
    return latencies


class DraftCosts:
    """The measurements of one instance."""

    def __init__(self) -> None:
        self._measured_context = 1
        self._step_seconds: deque[float] = deque(maxlen=_MAX_SAMPLES)
        self._token_costs: deque[float] = deque(maxlen=_MAX_SAMPLES)
        self._samples_by_length: dict[int, deque[WindowCost]] = {}
        self._last_timed: dict[int, int] = {}
        self._n_passes = 0

    def set_context(self, context_tokens: int) -> None:
        """Forget all measurements if the context has grown or shrunk by more than `_MAX_CONTEXT_RATIO` since them."""
        context = context_tokens + _CONTEXT_OFFSET_TOKENS
        change_ratio = max(context / self._measured_context, self._measured_context / context)
        if change_ratio > _MAX_CONTEXT_RATIO:
            self._measured_context = context
            self._samples_by_length = {}
            self._step_seconds.clear()
            self._token_costs.clear()

    def record_step(self, seconds: float) -> None:
        """Record the time of a plain decode step of a lone request."""
        self._step_seconds.append(seconds)
        self._count_pass()

    def record_window(self, length: int, seconds: float, stage_seconds: float) -> float:
        """Record the time to verify a draft of `length` tokens, while no other request used the model.

        Return the median latency of that length, in plain steps. `stage_seconds` is the slowest pipeline stage's time.
        """
        # A window costs at least one step. Otherwise even rejected drafts would pay, and no step would be timed again.
        step_seconds = min(median_low(self._step_seconds), seconds)
        samples = self._samples_by_length.setdefault(length, deque(maxlen=_MAX_SAMPLES))
        stage_seconds = min(seconds, stage_seconds)  # A stage cannot outlast its window.
        samples.append(WindowCost(latency=seconds / step_seconds, stage=stage_seconds / step_seconds))
        self._last_timed[length] = self._n_passes
        self._count_pass()
        if len(samples) < _MIN_SAMPLES:  # The first pass may include compilation, so cap it at one step per position.
            return min(samples[0].latency, length + 1)
        return median_low(each.latency for each in samples)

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
        self._token_costs.append(seconds / median_low(self._step_seconds))

    def estimate_draft_token(self, prior: float) -> float:
        return median_low(self._token_costs) if len(self._token_costs) >= _MIN_SAMPLES else prior

    def retry_longest(self) -> None:
        """Forget the cost of the longest draft, unless it was timed recently."""
        self._expire(MAX_DRAFT_TOKENS, _COPY_EXPIRY_PASSES)

    def estimate_windows(self, *, explore: bool) -> dict[int, WindowCost]:
        """Return the cost of each draft length that may be tried, or {} until plain steps have been timed."""
        if len(self._step_seconds) < _MIN_SAMPLES:
            return {}
        measured = {
            length: _median_cost(samples)
            for length, samples in self._samples_by_length.items()
            if len(samples) >= _MIN_SAMPLES
        }
        extrapolated = _extrapolate_latencies(measured, explore=explore)
        # Unmeasured lengths borrow a measured stage fraction, since timing each one alone would idle the pipeline.
        stage_fraction = self._stage_fraction
        costs = {length: WindowCost(latency, latency * stage_fraction) for length, latency in extrapolated.items()}
        for length, cost in measured.items():
            # The first two samples may be a compilation and a pause, so use the extrapolation until there is a third.
            is_reliable = len(self._samples_by_length[length]) > _MIN_SAMPLES
            latency = cost.latency if is_reliable else extrapolated[length]
            costs[length] = WindowCost(latency, latency * (cost.stage / cost.latency))
        return costs

    def _count_pass(self) -> None:
        self._n_passes += 1
        for length in _DRAFT_LENGTHS:
            self._expire(length, _EXPIRY_PASSES)

    def _expire(self, length: int, n_passes: int) -> None:
        if self._n_passes - self._last_timed.get(length, 0) >= n_passes:
            self._samples_by_length.pop(length, None)
