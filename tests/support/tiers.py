"""Split a parameter sweep between test tiers."""

import pytest


def sample(values, *chosen, rest=pytest.mark.long):
    """Return parameters of which only `chosen` run in the test's own tier. The others get the mark `rest`."""
    assert all(value in values for value in chosen), chosen
    return [pytest.param(value, marks=() if value in chosen else rest) for value in values]
