"""The default CPU path against the float32 path, on the benchmark's models. Writes 17 GB to build/bench-models."""

import functools
import json
import os
from pathlib import Path

import pytest

from bench.random_models import RECIPES, RandomModel
from exo_cli.engine.core.models.architectures import ARCHITECTURES
from tests.engine.inference.precision_worker import compute_logits, measure_errors
from tests.engine.inference.reference_logits import INT8_TOLERANCE

pytestmark = pytest.mark.numerics

MODELS, LAYERS = Path(os.environ.get("BENCH_MODELS", "build/bench-models")).absolute(), 4
ROUTING_TOLERANCE = 0.15
"""For one position of an MoE model, where rounding may select the other of two experts that are nearly tied."""


@pytest.fixture(scope="module")
def float32_logits(tmp_path_factory):
    return functools.cache(lambda folder: compute_logits(tmp_path_factory.mktemp("blas"), [folder], "stored"))


@pytest.mark.parametrize(("strategy", "size"), [("pipeline", 1), ("pipeline", 2), ("tensor", 2)])
@pytest.mark.parametrize("name", RECIPES)
def test_logits_stay_within_the_int8_tolerance(tmp_path, float32_logits, name, strategy, size):
    folder = RandomModel(MODELS, name, LAYERS).folder
    architecture = ARCHITECTURES[json.loads((folder / "config.json").read_text())["model_type"]]
    if strategy == "tensor" and not architecture.supports_tensor_parallel:
        pytest.skip("the architecture has no tensor parallelism")
    expected, _ = float32_logits(folder)[folder.name]
    alone, batched = measure_errors(compute_logits(tmp_path, [folder], "auto", strategy, size)[folder.name], expected)
    limit = ROUTING_TOLERANCE if "num_experts_per_tok" in RECIPES[name].config else INT8_TOLERANCE
    for position_errors in (alone, batched):
        *others, largest = sorted(position_errors.flat)
        assert all(error < INT8_TOLERANCE for error in others)
        assert largest < limit
