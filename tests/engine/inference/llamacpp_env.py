"""The library of the engine llamacpp, which the environment does not have: `make llamacpp` puts it beside it."""

import os
from importlib.util import find_spec
from pathlib import Path

import pytest

FOLDER = Path(__file__).parents[3] / ".venv" / "llamacpp"


def with_llamacpp():
    """The variables of a process that finds the library; where it is not there, the test is not run."""
    if not FOLDER.is_dir() and not find_spec("xllamacpp"):
        (pytest.fail if os.environ.get("EXO_TEST_NEED_ALL") else pytest.skip)("not run: needs make llamacpp")
    return {"PYTHONPATH": str(FOLDER)}
