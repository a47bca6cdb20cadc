"""A pytest plugin that keeps a few of the selected tests, chosen by a key such as a commit hash: `make test-slice`."""

import hashlib
import signal
import threading
import time

import pytest

N_SWEEP_CASES, N_SUITES = 30, 2
BUDGET_SECONDS = 120
"""How long a worker may run tests. The rest is reported as skipped."""
_DEADLINE_SIGNAL = signal.SIGVTALRM  # pytest-timeout uses SIGALRM.
_DEADLINE = pytest.StashKey[float]()


def pytest_addoption(parser):
    parser.addoption("--slice", required=True, metavar="KEY", help="any text; the same one selects the same tests")


def pytest_ignore_collect(collection_path):
    """Do not import the many test modules that have no `accept` case."""
    if collection_path.match("test_*.py") and "mark.accept" not in collection_path.read_text():
        return True
    return None


def is_acceptance_test(test_id):
    return test_id.startswith("tests/accept/")


def select_slice(test_ids, key):
    """Return some sweep cases, and one test each of some acceptance suites. Every suite is equally likely."""

    def shuffle(names):
        return sorted(names, key=lambda name: hashlib.sha256(f"{key} {name}".encode()).digest())

    sweep_cases, test_by_suite = [], {}
    for test_id in shuffle(test_ids):
        if is_acceptance_test(test_id):
            test_by_suite.setdefault(test_id.partition("::")[0], test_id)
        else:
            sweep_cases.append(test_id)
    return {*sweep_cases[:N_SWEEP_CASES], *(test_by_suite[suite] for suite in shuffle(test_by_suite)[:N_SUITES])}


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    """Choose among the tests that have no prerequisite to install, and are not marked `release_only`."""
    yield
    candidates = [
        item.nodeid
        for item in items
        if not hasattr(item.module, "NEEDS") and not item.get_closest_marker("release_only")
    ]
    selected = select_slice(candidates, config.getoption("slice"))
    config.hook.pytest_deselected(items=[item for item in items if item.nodeid not in selected])
    items[:] = [item for item in items if item.nodeid in selected]
    # A worker starts with each of these, which mostly wait, and one more worker with the sweep cases.
    items.sort(key=lambda item: not is_acceptance_test(item.nodeid))


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_setup(item):
    return (yield from run_within_budget(item))


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_call(item):
    return (yield from run_within_budget(item))


def run_within_budget(item):
    """Wrap a phase of a test, and skip the test once the time is used up."""

    def skip(*_):
        pytest.skip(f"not finished within the slice's {BUDGET_SECONDS} s; the release check runs it")

    deadline = item.config.stash.setdefault(_DEADLINE, time.monotonic() + BUDGET_SECONDS)
    remaining_seconds = deadline - time.monotonic()
    if remaining_seconds <= 0:
        skip()
    signal.signal(_DEADLINE_SIGNAL, skip)
    timer = threading.Timer(remaining_seconds, signal.pthread_kill, (threading.get_ident(), _DEADLINE_SIGNAL))
    timer.start()
    try:
        return (yield)
    finally:
        timer.cancel()
