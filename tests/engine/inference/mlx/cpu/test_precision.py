"""The default CPU path against the float32 path, on small models. A forward pass that is not captured fails too.

tests/numerics/test_cpu_precision.py has real layer widths.
"""

import json

import pytest

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from exo_cli.engine.inference.mlx.loading.quantize import quantize_model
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


@pytest.mark.numerics
@pytest.mark.parametrize("strategy", ["pipeline", "tensor"])
def test_mixed_widths_are_captured_and_split(tmp_path, strategy):
    sizes = {"hidden_size": 512, "intermediate_size": 1152, "num_hidden_layers": 3, "dtype": "bfloat16"}
    experts = {"moe_intermediate_size": 384, "num_experts_per_tok": 4, "num_experts": 4}  # No ties in routing.
    sources = [
        write_tiny_model(tmp_path / "qwen3_5", "qwen3_5", **sizes),
        write_tiny_model(tmp_path / "qwen3_moe", "qwen3_moe", **sizes, **experts),
    ]
    folders = [quantize_model(source, tmp_path / f"{source.name}-mixed") for source in sources]
    expected, actual = (
        compute_logits(tmp_path, folders, "stored"),
        compute_logits(tmp_path, folders, "auto", strategy, 2),
    )
    for folder in folders:
        settings = json.loads((folder / "config.json").read_text())["quantization"]
        assert len({each["bits"] for path, each in settings.items() if path.endswith(("gate_proj", "up_proj"))}) > 1
        assert measure_errors(actual[folder.name], expected[folder.name][0]).max() < INT8_TOLERANCE
