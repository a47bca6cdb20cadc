"""Checks for system programs that `make env` does not install."""

import os
import shutil

import pytest


def skip_for_lack_of(requirement: str) -> None:
    """Skip the test, or fail it if EXO_TEST_NEED_ALL is set."""
    (pytest.fail if os.environ.get("EXO_TEST_NEED_ALL") else pytest.skip)(f"not run: needs {requirement}")


def require_programs(*programs: str) -> None:
    for program in programs:
        if shutil.which(program) is None:
            skip_for_lack_of(program)
