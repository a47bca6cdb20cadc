"""Checks for system programs that `make env` does not install."""

import os
import shutil

import pytest


def require_programs(*programs: str) -> None:
    """Skip the test if a program is missing, or fail it if EXO_TEST_NEED_ALL is set."""
    for program in programs:
        if shutil.which(program) is None:
            (pytest.fail if os.environ.get("EXO_TEST_NEED_ALL") else pytest.skip)(f"not run: needs {program}")
