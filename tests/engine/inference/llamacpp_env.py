"""Locate the llama.cpp bindings, which `make llamacpp` installs outside site-packages."""

import os
from importlib.util import find_spec
from pathlib import Path

import pytest

LLAMACPP_DIR = Path(__file__).parents[3] / ".venv" / "llamacpp"


def require_llamacpp_env():
    """Return environment variables that make the bindings importable, or skip the test if they are missing."""
    if not LLAMACPP_DIR.is_dir() and not find_spec("xllamacpp"):
        (pytest.fail if os.environ.get("EXO_TEST_NEED_ALL") else pytest.skip)("not run: needs make llamacpp")
    return {"PYTHONPATH": str(LLAMACPP_DIR)}
