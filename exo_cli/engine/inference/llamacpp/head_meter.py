"""Measure whether a default MTP head pays, from the timings that the server sends with each token.

The server cannot turn the head off for a comparison. But it skips a draft when the head is unsure, and such a step
shows what a plain one costs at the same depth and load. Every unknown counts in the head's favor.
"""

import threading
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from itertools import pairwise
from statistics import fmean, median
from typing import NamedTuple

from exo_cli.engine.core.fallbacks import FallbackKind
from exo_cli.engine.inference.fallbacks import report_fallback

_WINDOW_STEPS, _N_WINDOWS = 32, 32
_MIN_PLAIN_STEPS = 3
_MIN_SPEEDUP = 1.05
"""The head also runs in a step without a draft, so it must gain a little over such steps to break even."""


class _Step(NamedTuple):
    milliseconds: float
    n_drafted: float
    n_accepted: float


class HeadMeter:
    """Reports a fallback once the recent decode steps of a server show that its head gains nothing."""

    def __init__(self) -> None:
        self._speedups = deque[float](maxlen=_N_WINDOWS)
        self._lock = threading.Lock()

    def record(self, timings: Sequence[Mapping[str, float]]) -> None:
        """Add the cumulative `timings` of each token of one request. The tokens of one step have the same time."""
        steps = list[_Step]()
        for before, after in pairwise(timings):
            keys = ("predicted_ms", "draft_n", "draft_n_accepted")
            step = _Step(*(after.get(key, 0) - before.get(key, 0) for key in keys))
            if step.milliseconds > 0:
                steps.append(step)
        with self._lock:
            for end in range(_WINDOW_STEPS, len(steps) + 1, _WINDOW_STEPS):
                self._speedups.append(_estimate_speedup(steps[end - _WINDOW_STEPS : end]))
            if len(self._speedups) == _N_WINDOWS and (speedup := fmean(self._speedups)) < _MIN_SPEEDUP:
                cause = f"drafts gave at most {speedup:.2f} times the speed over {_N_WINDOWS * _WINDOW_STEPS} steps"
                report_fallback(FallbackKind.DRAFT_SPEEDUP, cause)


def _estimate_speedup(steps: Sequence[_Step]) -> float:
    """Return the speed of some steps relative to those without a draft. If those are too few, drafts count as free."""
    n_tokens = sum(1 + step.n_accepted for step in steps)
    times_by_length = defaultdict[float, list[float]](list)
    for step in steps:
        times_by_length[step.n_drafted].append(step.milliseconds)
    if len(times_by_length[0]) < _MIN_PLAIN_STEPS:
        return n_tokens / len(steps)
    # Medians leave out the steps that waited for another request's prefill, or for a shader to compile.
    milliseconds = sum(len(times) * median(times) for times in times_by_length.values())
    return n_tokens * median(times_by_length[0]) / milliseconds
