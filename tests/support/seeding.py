"""A pytest plugin that gives each test the same random numbers in every run, whichever tests run before it.

A forked process draws its seed from its parent. An executed one does not, so it needs a seed of its own: a script calls
`mx.random.seed`, and a chat with a real model passes `--seed`. So does a test that is the first to import MLX or NumPy.
"""

import pytest

from tests.support.random_state import repeat_sampling_seeds, seed_generators


def pytest_configure():
    repeat_sampling_seeds()


@pytest.hookimpl(tryfirst=True)
def pytest_fixture_setup(fixturedef):
    """Seed a shared fixture by its own name, because any test may be the first to use it."""
    if fixturedef.scope != "function":
        seed_generators(fixturedef.argname)


@pytest.fixture(autouse=True)
def _seed_test(request):
    seed_generators(request.node.nodeid)
