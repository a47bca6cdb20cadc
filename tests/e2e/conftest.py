"""Fixtures for isolated homes, engine scripts and a shared cache."""

from itertools import count
from pathlib import Path

import pytest

from exo_cli.completion.table import load_command_table
from tests.e2e.cluster import Home

_IDS = count()
_OPEN_HOMES = []


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    """Show the stderr of the newest homes with a failure. A timeout alone rarely explains it."""
    report = yield
    if report.failed:
        report.sections += [(f"stderr in {home.path.name}", home.recent_errors()) for home in _OPEN_HOMES[-3:]]
    return report


@pytest.fixture(scope="session")
def cache(shared_tmp):
    """Cache directory shared by all nodes, so the MLX probe, BLAS setup and model conversion run only once."""
    load_command_table()  # Otherwise the first command that fails generates it, within a test's time limit.
    return shared_tmp / "cache"


@pytest.fixture(scope="session")
def forks():
    return True


@pytest.fixture(scope="module")
def new_home(homes_root, cache, forks):
    """Factory for homes. Their processes are terminated when the test module finishes."""

    def make(name="", **options):
        number = next(_IDS)
        path = homes_root / (name or f"e{number}")
        home = Home(path, homes_root / f"s{number}", options.get("cache", cache), forks=options.get("forks", forks))
        _OPEN_HOMES.append(home)
        return home

    yield make
    while _OPEN_HOMES:
        _OPEN_HOMES.pop().close()


@pytest.fixture(scope="session")
def script(homes_root):
    """Factory that writes a script file for the scripted engine."""

    def write(*lines) -> Path:
        file = homes_root / f"script-{next(_IDS)}.txt"
        file.write_text("\n".join(lines) + "\n")
        return file

    return write
