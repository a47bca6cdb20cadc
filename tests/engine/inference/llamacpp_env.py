"""Locate the llama.cpp bindings, which `make llamacpp` installs outside site-packages."""

import os
from importlib.util import find_spec
from pathlib import Path

import pytest

FOLDER = Path(__file__).parents[3] / ".venv" / "llamacpp"


def with_llamacpp():
    """Return environment variables that make the bindings importable, or skip the test if they are missing."""
    if not FOLDER.is_dir() and not find_spec("xllamacpp"):
        (pytest.fail if os.environ.get("EXO_TEST_NEED_ALL") else pytest.skip)("not run: needs make llamacpp")
    return {"PYTHONPATH": str(FOLDER)}
