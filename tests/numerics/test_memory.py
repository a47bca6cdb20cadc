"""A runner stays within its reservation on a long prompt, at the layer widths of published models."""

import json
import os
import subprocess
import sys

import pytest

from bench.random_models import RECIPES, RandomModel
from exo_cli.engine.runner.blas import blas_environment
from tests.engine.inference import long_prompt_worker

pytestmark = [pytest.mark.numerics, pytest.mark.skipif(sys.platform != "linux", reason="measures the CPU kernels")]


@pytest.mark.parametrize("name", RECIPES)
def test_peak_memory_at_16000_tokens(tmp_path, name):
    command = [sys.executable, "-m", long_prompt_worker.__name__, RandomModel(tmp_path, name, 2).folder, "16000"]
    peak, reserved = json.loads(subprocess.check_output(command, env=os.environ | blas_environment(tmp_path, 1)))
    assert peak <= reserved
