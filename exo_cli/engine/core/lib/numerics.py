"""The comparison behind every numerical self-check: batching, pipeline splits, graph capture and the self-test.

It takes lists of floats, because the node runs the self-test without NumPy or MLX.
"""

import math
import operator
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

Row = Sequence[float]


class Metric(NamedTuple):
    """A measure of the error of one finite row, as a function of the actual and the expected values."""

    name: str
    measure: Callable[[Row, Row], float]


class Tolerance(NamedTuple):
    """The largest error that rounding explains. `allows_masking` accepts an infinity that both sides have."""

    metric: Metric
    limit: float
    allows_masking: bool = False


class Comparison(NamedTuple):
    """The error of the worst row, which is never NaN, and the reason for rejecting it, if it is rejected."""

    error: float
    reason: str | None = None


def compare(rows: Iterable[tuple[Row, Row]], tolerance: Tolerance) -> Comparison:
    """Return the worst error among (actual, expected) rows, and a reason if it exceeds the tolerance.

    A NaN, an infinity or a wrong length is an infinite error.
    """
    worst_error = 0.0
    for actual, expected in rows:
        if len(actual) != len(expected):
            return Comparison(math.inf, f"{len(actual)} values instead of {len(expected)}")
        kept_actual, kept_expected = actual, expected
        may_have_non_finite = not math.isfinite(sum(actual) + sum(expected))  # Faster than testing every logit.
        if may_have_non_finite:
            if tolerance.allows_masking:
                kept_actual, kept_expected = _drop_masked(actual, expected)
            if reason := _explain_non_finite(kept_actual, kept_expected):
                return Comparison(math.inf, reason)
        if kept_actual:
            worst_error = max(worst_error, tolerance.metric.measure(kept_actual, kept_expected))
    if worst_error <= tolerance.limit:
        return Comparison(worst_error)
    reason = f"{tolerance.metric.name} is {worst_error:.3g}, above the limit of {tolerance.limit:g}"
    return Comparison(worst_error, reason)


def _explain_non_finite(actual: Row, expected: Row) -> str | None:
    """Say which row has a NaN, or else which has an infinity. Return None if all values are finite."""
    for side, row in (("reference", expected), ("result", actual)):
        if any(map(math.isnan, row)):
            return f"the {side} has a NaN"
    for side, row in (("result", actual), ("reference", expected)):
        if any(map(math.isinf, row)):
            return f"the {side} has an infinity"
    return None


def _drop_masked(actual: Row, expected: Row) -> tuple[Row, Row]:
    """Return both rows without the masked positions, at which they have the same infinity."""
    kept = [index for index, value in enumerate(expected) if math.isfinite(value) or value != actual[index]]
    return [actual[index] for index in kept], [expected[index] for index in kept]


def _rms_error(actual: Row, expected: Row) -> float:
    return math.dist(actual, expected) / math.sqrt(len(expected))


def _relative_rms_error(actual: Row, expected: Row) -> float:
    norm = math.hypot(*expected)
    return math.dist(actual, expected) / norm if norm else math.inf  # Agreement on zeros shows nothing.


def _standardized_rms_error(actual: Row, expected: Row) -> float:
    means = [sum(expected) / len(expected)] * len(expected)
    return _divide(_rms_error(actual, expected), _rms_error(means, expected))


def _relative_max_error(actual: Row, expected: Row) -> float:
    differences = map(operator.sub, actual, expected)
    return _divide(max(map(abs, differences)), max(map(abs, expected)))


def _divide(error: float, scale: float) -> float:
    if error == 0:
        return 0.0
    return error / scale if scale else math.inf


RMS = Metric("the RMS error", _rms_error)
"""For logprobs, which have a unit: nats."""
RELATIVE_RMS = Metric("the relative RMS error", _relative_rms_error)
"""For activations of any scale."""
STANDARDIZED_RMS = Metric("the RMS error in standard deviations", _standardized_rms_error)
"""For logits, whose mean is arbitrary."""
RELATIVE_MAX = Metric("the relative maximum error", _relative_max_error)
"""For a repetition of the same operations, in which no single value may change."""
