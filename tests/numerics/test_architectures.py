"""Every architecture against mlx-lm in each weight format and layout, and a long batched pipeline run."""

import numpy as np
import pytest

from exo_cli.engine.runner.blas import blas_environment
from tests.engine.inference import leak_worker
from tests.engine.inference.rank_groups import compute_sharded_logits
from tests.engine.inference.reference_kernels import find_reference_kernels
from tests.engine.inference.reference_logits import WEIGHT_FORMATS, ReferenceModels, find_mismatches
from tests.engine.inference.tiny_models import CONFIGS
from tests.support.tiny_architectures import ALL_CONFIGS, write_tiny_model

pytestmark = pytest.mark.numerics

STEPS = 1_000
MAX_GROWTH_BYTES = 8 << 10
"""The CPU attention kernel keeps its last mask, which grows by 8 bytes a step."""


@pytest.fixture(scope="module", params=WEIGHT_FORMATS)
def models(request, tmp_path_factory):
    return ReferenceModels(tmp_path_factory.mktemp("models"), request.param)


@pytest.mark.parametrize(("strategy", "size"), [("pipeline", 1), ("pipeline", 2), ("pipeline", 3), ("tensor", 2)])
def test_logits_match_mlx_lm(models, strategy, size):
    assert find_mismatches(models.measure_errors(strategy, size)) == {}


@pytest.mark.parametrize(
    ("names", "kv_bits"),
    [(sorted({*CONFIGS, *ALL_CONFIGS}), 0), (["llama"], 4), (["qwen3_5"], 8)],
    ids=["all", "4", "8"],
)
def test_no_heavy_work_reaches_reference_kernels(tmp_path, names, kv_bits):
    results = find_reference_kernels(tmp_path, names, kv_bits)
    expected = {name: [] for name in names}
    assert {name: operations for name, (operations, _) in results.items()} == expected
    assert {dtype for _, dtypes in results.values() for dtype in dtypes} <= {"float16"}


@pytest.mark.parametrize("name", ["nemotron_h", "step3p5", "deepseek_v32"])
def test_memory_and_graph_stay_flat_in_a_batched_pipeline(tmp_path, name):
    environment = {**blas_environment(tmp_path / "cache", 1), "STEPS_PER_ROUND": str(STEPS // leak_worker.ROUNDS)}
    folder = write_tiny_model(tmp_path / name, name)
    samples = compute_sharded_logits(2, [folder], module=leak_worker.__name__, seconds=3600, env=environment)[name]
    edges, held_bytes = np.moveaxis(samples, -1, 0)
    growth = (held_bytes - held_bytes[0]).max()
    assert edges.max() == 0
    assert growth < MAX_GROWTH_BYTES
