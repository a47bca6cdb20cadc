"""Fixtures for isolated homes, engine scripts and a shared cache."""

from itertools import count
from pathlib import Path

import pytest

from tests.e2e.cluster import Home

_IDS = count()


@pytest.fixture(scope="session")
def cache(shared_tmp):
    """Cache directory shared by all nodes, so the MLX probe, BLAS setup and model conversion run only once."""
    return shared_tmp / "cache"


@pytest.fixture(scope="session")
def forks():
    return True


@pytest.fixture(scope="module")
def new_home(homes_root, cache, forks):
    """Factory for homes. Their processes are terminated when the test module finishes."""
    created_homes = []

    def make(name="", **options):
        number = next(_IDS)
        path = homes_root / (name or f"e{number}")
        home = Home(path, homes_root / f"s{number}", options.get("cache", cache), forks=options.get("forks", forks))
        created_homes.append(home)
        return home

    yield make
    for home in reversed(created_homes):
        home.close()


@pytest.fixture(scope="session")
def script(homes_root):
    """Factory that writes a script file for the scripted engine."""

    def write(*lines) -> Path:
        file = homes_root / f"script-{next(_IDS)}.txt"
        file.write_text("\n".join(lines) + "\n")
        return file

    return write
