"""A small sample of `make accept SUITE=cpu_precision`. The workers also fail if a forward pass is not captured."""

import pytest

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from tests.engine.inference.precision_worker import compute_logits, measure_errors
from tests.engine.inference.reference_logits import INT8_TOLERANCE
from tests.support.tiny_architectures import write_tiny_model


@pytest.mark.long
def test_a_split_hybrid_model_stays_within_the_int8_tolerance(tmp_path):
    sizes = {"hidden_size": 512, "intermediate_size": 1024, "num_hidden_layers": 3}
    folders = [write_tiny_model(tmp_path / "m", "qwen3_5", quantized=True, **sizes)]
    expected, _ = compute_logits(tmp_path, folders, "stored")["m"]
    errors = measure_errors(compute_logits(tmp_path, folders, "auto", "tensor", 2)["m"], expected)
    assert 1e-3 < errors.max() < INT8_TOLERANCE
