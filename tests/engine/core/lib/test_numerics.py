"""The comparison that the self-checks share."""

from math import inf, nan

import pytest

from exo_cli.engine.core.lib.numerics import RELATIVE_MAX, RELATIVE_RMS, RMS, STANDARDIZED_RMS, Tolerance, compare

METRICS = pytest.mark.parametrize("metric", [RMS, RELATIVE_RMS, STANDARDIZED_RMS, RELATIVE_MAX], ids=lambda m: m.name)
EXACT = [1.0, 2.0], [1.0, 2.0]


@pytest.mark.parametrize(
    ("metric", "error"), [(RMS, 1.5), (RELATIVE_RMS, 0.3), (STANDARDIZED_RMS, 0.5), (RELATIVE_MAX, 3 / 7)]
)
def test_the_worst_row_is_held_to_the_limit(metric, error):
    rows = [EXACT, ([-4.0, -1.0, -7.0, -7.0], [-1.0, -1.0, -7.0, -7.0]), EXACT]
    assert compare(rows, Tolerance(metric, 1.01 * error)) == (pytest.approx(error), None)
    assert compare(rows, Tolerance(metric, 0.25)).reason == f"{metric.name} is {error:.3g}, above the limit of 0.25"


@METRICS
@pytest.mark.parametrize("allows_masking", [False, True])
@pytest.mark.parametrize(
    ("actual", "expected", "reason"),
    [
        ([1.0, nan], [1.0, 2.0], "the result has a NaN"),
        ([1.0, nan], [1.0, nan], "the reference has a NaN"),
        ([1.0, inf], [1.0, 2.0], "the result has an infinity"),
        ([1.0, 2.0], [1.0, -inf], "the reference has an infinity"),
        ([1.0, inf], [1.0, -inf], "the result has an infinity"),
        ([1.0], [1.0, 2.0], "1 values instead of 2"),
    ],
)
def test_no_limit_accepts_a_row_that_cannot_be_measured(metric, allows_masking, actual, expected, reason):
    assert compare([EXACT, (actual, expected), EXACT], Tolerance(metric, inf, allows_masking)) == (inf, reason)


def test_masked_values_pass_only_if_allowed_and_hide_no_error():
    masked, tolerance = [1.0, -inf], Tolerance(RELATIVE_MAX, 0.1, allows_masking=True)
    assert compare([(masked, masked), ([-inf], [-inf])], tolerance) == (0, None)
    assert compare([([1.5, -inf], masked)], tolerance).error == 0.5
    assert compare([(masked, masked)], Tolerance(RELATIVE_MAX, 0.1)).error == inf


@pytest.mark.parametrize(("metric", "error"), [(RELATIVE_RMS, inf), (STANDARDIZED_RMS, 0), (RELATIVE_MAX, 0)])
def test_a_reference_of_zeros_gives_no_scale(metric, error):
    assert compare([([0.0], [0.0])], Tolerance(metric, 1)).error == error
    assert compare([([1e-9], [0.0])], Tolerance(metric, 1)).error == inf
