"""Measure whether default drafts pay, from the timings that the server sends with each token.

The server cannot turn drafts off for a comparison. But a step has no draft when nothing matches and any head is unsure,
and such a step shows what a plain one costs at the same depth and load. Every unknown counts in the drafts' favor.
"""

import math
import threading
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from itertools import pairwise
from statistics import fmean, median
from typing import NamedTuple

from exo_cli.engine.core.devices import OffloadPlan
from exo_cli.engine.core.fallbacks import FallbackKind
from exo_cli.engine.core.placement.gguf_drafts import MODEL_DRAFT_TOKENS
from exo_cli.engine.inference.fallbacks import report_fallback

_WINDOW_STEPS = 32
_MIN_PLAIN_STEPS = 3


class _Criterion(NamedTuple):
    """Drafts must give `min_speedup` over the last `max_windows`, once there are `min_windows`."""

    min_speedup: float
    min_windows: int
    max_windows: int


_HEAD = _Criterion(1.05, 32, 32)
"""A head also runs in a step without a draft, so it must gain a little over such steps to break even."""
_HEAD_BESIDE_RAM = _Criterion(1.15, 32, 32)
"""This head has also pushed experts off the GPU, which slows every step."""
_LOOKUP = _Criterion(0.95, 64, 1024)
"""Lookup gains in bursts, so a long memory lets an earlier edit pay for a stretch of wrong drafts."""


class _Step(NamedTuple):
    milliseconds: float
    n_tokens: float
    n_drafted: float
    n_accepted: float


class DraftMeter:
    """Reports a fallback once the recent decode steps of a server show that its default drafts do not pay."""

    def __init__(self, plan: OffloadPlan) -> None:
        self._criterion = _LOOKUP
        self._max_draft_tokens = math.inf
        if plan.defaults_to_mtp:
            self._criterion = _HEAD_BESIDE_RAM if plan.cpu_expert_layers else _HEAD
            # A longer draft comes from lookup, which stays if the head is dropped. So it says nothing about the head.
            self._max_draft_tokens = MODEL_DRAFT_TOKENS
        self._speedups = deque[float](maxlen=self._criterion.max_windows)
        self._lock = threading.Lock()

    def record(self, timings: Sequence[Mapping[str, float]]) -> None:
        """Add the cumulative `timings` of each token of one request. The tokens of one step have the same time."""
        steps = list[_Step]()
        step_ends = {timing.get("predicted_ms", 0): timing for timing in timings}
        for before, after in pairwise(step_ends.values()):
            keys = ("predicted_ms", "predicted_n", "draft_n", "draft_n_accepted")
            step = _Step(*(after.get(key, 0) - before.get(key, 0) for key in keys))
            if step.milliseconds > 0 and step.n_drafted <= self._max_draft_tokens:
                steps.append(step)
        with self._lock:
            for end in range(_WINDOW_STEPS, len(steps) + 1, _WINDOW_STEPS):
                self._speedups.append(_estimate_speedup(steps[end - _WINDOW_STEPS : end]))
            n_windows = len(self._speedups)
            if n_windows < self._criterion.min_windows:
                return
            if (speedup := fmean(self._speedups)) < self._criterion.min_speedup:
                cause = f"drafts gave at most {speedup:.2f} times the speed over {n_windows * _WINDOW_STEPS} steps"
                report_fallback(FallbackKind.DRAFT_SPEEDUP, cause)


def _estimate_speedup(steps: Sequence[_Step]) -> float:
    """Return the speed of some steps relative to those without a draft. If those are too few, drafts count as free."""
    n_tokens = sum(step.n_tokens for step in steps)
    times_by_kind = defaultdict[tuple[float, bool], list[float]](list)
    for step in steps:  # After a rejection, a recurrent model computes the accepted tokens again, and gains one more.
        times_by_kind[step.n_drafted, step.n_accepted < step.n_drafted].append(step.milliseconds)
    plain_times = times_by_kind.get((0, False), [])
    if len(plain_times) < _MIN_PLAIN_STEPS:
        return n_tokens / len(steps)
    # Medians leave out the steps that waited for another request's prefill, or for a shader to compile.
    milliseconds = sum(len(times) * median(times) for times in times_by_kind.values())
    return n_tokens * median(plain_times) / milliseconds
