"""Shared pytest configuration. Isolates every test from the user's directories and environment."""

import itertools
import os
import signal
import tempfile

import hypothesis
import pytest

from exo_cli.engine.system.paths import KERNEL_CACHE_VARIABLE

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


def pytest_configure(config):
    # Background shell jobs ignore SIGINT, and subprocesses would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if not hasattr(config, "workerinput"):
        # All workers and their subprocesses share one cache, so each run compiles each CPU kernel once.
        kernels = tempfile.TemporaryDirectory(prefix="exo-kernels-", ignore_cleanup_errors=True)
        config.add_cleanup(kernels.cleanup)
        os.environ[KERNEL_CACHE_VARIABLE] = kernels.name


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
        if name not in {"EXO_TEST_NEED_ALL", KERNEL_CACHE_VARIABLE}:
            monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("OLLAMA_MODELS", str(home / ".ollama/models"))
    monkeypatch.setenv("EXO_HOME", str(home / "exo"))
    return home
