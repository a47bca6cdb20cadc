"""Quantization of 16-bit models."""

import json

import mlx.core as mx
import pytest

from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.loading.quantize import quantize_model
from tests.engine.inference.mlx.test_loader import FLOAT32, flatten_weights, load_shard
from tests.support.tiny_architectures import write_tiny_model

SIZES = {"hidden_size": 64, "intermediate_size": 128, "moe_intermediate_size": 64}


@pytest.mark.long
@pytest.mark.parametrize(("architecture", "bits", "tolerance"), [("llama", 4, 0.15), ("qwen3_moe", 8, 0.01)])
def test_quantized_weights_are_close_to_original(tmp_path, architecture, bits, tolerance):
    source = write_tiny_model(tmp_path / "m", architecture, narrow=True, dtype="bfloat16", **SIZES)
    (source / "modeling_evil.py").write_text("raise SystemExit")
    progress = []
    target = quantize_model(source, tmp_path / "quantized", bits, lambda *counts: progress.append(counts))
    sizes = [weight.nbytes for weight in mx.load(str(target / "model.safetensors")).values()]
    assert (len(set(progress)), progress[-1]) == (len(sizes), (sum(sizes), sum(sizes)))
    assert json.loads((target / "config.json").read_text())["quantization"]["bits"] == bits
    assert (target / "tokenizer.json").read_bytes() == (source / "tokenizer.json").read_bytes()
    assert list(target.glob("*.py")) == []
    before, after = (flatten_weights(load_shard(folder, precision=FLOAT32)) for folder in (source, target))
    assert before.keys() == after.keys()
    relative_errors = {name: mx.abs(before[name] - after[name]).max() / mx.abs(before[name]).max() for name in before}
    assert max(value.item() for value in relative_errors.values()) < tolerance
    assert max(value.item() for value in relative_errors.values()) > 0


def test_quantized_model_cannot_be_requantized(tmp_path):
    with pytest.raises(EngineError, match="is already quantized"):
        quantize_model(
            write_tiny_model(tmp_path / "m", "llama", narrow=True, quantized=True), tmp_path / "quantized", 4
        )
