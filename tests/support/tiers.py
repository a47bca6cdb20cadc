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


def sample_first(cases):
    """Return parameters of which only the first runs in the test's own tier. The others run in the long tier.

    A case is a `pytest.param`, a tuple of several arguments, or a single argument.
    """

    def mark_long(case):
        if isinstance(case, type(pytest.param())):
            return pytest.param(*case.values, id=case.id, marks=[*case.marks, pytest.mark.long])
        arguments = case if isinstance(case, tuple) else (case,)
        return pytest.param(*arguments, marks=pytest.mark.long)

    first, *others = cases
    return [first, *map(mark_long, others)]
