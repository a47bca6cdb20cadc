"""Programs that a test needs and that `make env` does not bring."""

import os
import shutil

import pytest


def needs(*programs: str) -> None:
    """Go no further where one is missing: the test is reported as not run, and fails where all are to be there."""
    for program in programs:
        if shutil.which(program) is None:
            (pytest.fail if os.environ.get("EXO_TEST_NEED_ALL") else pytest.skip)(f"not run: needs {program}")
