"""Convert a published model with `exo models convert`, and compare its perplexity with mlx-lm's."""

import os
import subprocess
import sys
from functools import cache
from pathlib import Path

import mlx.core as mx
import pytest

from exo_cli.engine.runner.blas import blas_environment


@cache
def convert_model(node, repo):
    """Return the name and the folder of the converted model."""
    item = node.exo("models", "convert", repo)
    path = Path(item["path"])
    dtypes = [tensor.dtype for file in path.glob("*.safetensors") for tensor in mx.load(str(file)).values()]
    assert mx.uint32 in dtypes, "the converted model has no quantized weights"
    return item["model"], path


def check_perplexity(path, tmp_path):
    command = [sys.executable, "-m", "tests.models.perplexity", path]
    output = subprocess.check_output(command, env=os.environ | blas_environment(tmp_path, 1))
    expected, actual = map(float, output.split())
    assert actual == pytest.approx(expected, rel=0.01)
