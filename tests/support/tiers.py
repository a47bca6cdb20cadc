"""Split a parameter sweep between test tiers."""

import pytest


def sample(values, *chosen, long=(), rest=pytest.mark.long):
    """Return parameters of which only `chosen` run in the test's own tier.

    Those in `long` run in the long tier, and the others get the mark `rest`.
    """
    assert all(value in values for value in (*chosen, *long)), (chosen, long)

    def select_mark(value):
        if value in chosen:
            return ()
        return pytest.mark.long if value in long else rest

    return [pytest.param(value, marks=select_mark(value)) for value in values]
