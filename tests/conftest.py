"""Shared pytest configuration. Isolates every test from the user's directories and environment."""

import itertools
import os
import signal

import hypothesis
import pytest

pytest_plugins = ["tests.support.cli_fixtures"]

_HOME_IDS = itertools.count()

# Generated inputs repeat between runs. --hypothesis-profile=explore draws new ones.
hypothesis.settings.register_profile("explore", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow])
hypothesis.settings.register_profile("repeatable", hypothesis.settings.get_profile("explore"), derandomize=True)
hypothesis.settings.load_profile("repeatable")


def pytest_addoption(parser):
    parser.addoption(
        "--rewrite",
        action="store_true",
        help="regenerate tests/engine/core/consensus/scenarios/*.txt; review the diff afterwards",
    )


def pytest_configure():
    """Restore the SIGINT handler: background shell jobs ignore SIGINT, and subprocesses would inherit that."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_collection_modifyitems(items):
    """Schedule subprocess-heavy tests first so that their waits overlap with other workers' CPU time."""
    subprocess_suites = ("e2e", "inference", "runner")
    items.sort(key=lambda item: set(subprocess_suites).isdisjoint(item.nodeid.split("/")))


@pytest.fixture(scope="session")
def homes_root(tmp_path_factory):
    """Parent directory of the per-test home directories."""
    return tmp_path_factory.mktemp("h")


@pytest.fixture(autouse=True)
def isolated_home(homes_root, monkeypatch):
    """Point HOME and EXO_HOME at a per-test directory, without creating it."""
    home = homes_root / str(next(_HOME_IDS))
    for name in [name for name in os.environ if name.startswith(("EXO_", "XDG_"))]:
        if name != "EXO_TEST_NEED_ALL":
            monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("OLLAMA_MODELS", str(home / ".ollama/models"))
    monkeypatch.setenv("EXO_HOME", str(home / "exo"))
    return home
