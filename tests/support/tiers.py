"""Split a parameter sweep between test tiers."""

import random
from collections import defaultdict

import pytest

_HIGHER_TIERS = ("slow", "numerics", "explore")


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


def choose_cases(cases, count):
    """Return the indexes of `count` cases, given as their arguments by name, that have the most distinct values."""
    values = [{(name, repr(value)) for name, value in case.items()} for case in cases]
    remaining = random.Random(0).sample(range(len(cases)), len(cases))
    chosen, covered = set(), set()
    while remaining and len(chosen) < count:
        best = max(remaining, key=lambda index: len(values[index] - covered))
        remaining.remove(best)
        chosen.add(best)
        covered |= values[best]
    return chosen


@pytest.hookimpl(tryfirst=True)  # before tests are deselected
def pytest_collection_modifyitems(items):
    """Leave N of the long cases of a test that is marked `sweep(N)` in CI, and mark the others slow."""
    sweeps = defaultdict(list)
    for item in items:
        is_long = item.get_closest_marker("long") and not any(map(item.get_closest_marker, _HIGHER_TIERS))
        if is_long and (marker := item.get_closest_marker("sweep")):
            sweeps[item.parent, item.originalname, marker.args[0]].append(item)
    for (_, _, count), cases in sweeps.items():
        chosen = choose_cases([item.callspec.params for item in cases], count)
        for index, item in enumerate(cases):
            if index not in chosen:
                item.add_marker(pytest.mark.slow)
