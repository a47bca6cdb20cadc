"""Packing a model into fewer bits: what comes out loads, and is nearly what went in."""

import json

import mlx.core as mx
import pytest

from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.quantize import quantize_model
from tests.engine.inference.mlx.test_loader import WIDE, load, weights
from tests.engine.inference.tiny_models import write_model

SIZES = {"hidden_size": 64, "intermediate_size": 128, "moe_intermediate_size": 64}


@pytest.mark.long
@pytest.mark.parametrize(("family", "bits", "error"), [("llama", 4, 0.15), ("qwen3_moe", 8, 0.01)])
def test_a_packed_model_is_nearly_the_same(tmp_path, family, bits, error):
    source = write_model(tmp_path / "m", family, dtype="bfloat16", **SIZES)
    (source / "modeling_evil.py").write_text("raise SystemExit")
    target = quantize_model(source, tmp_path / "packed", bits)
    assert json.loads((target / "config.json").read_text())["quantization"]["bits"] == bits
    assert (target / "tokenizer.json").read_bytes() == (source / "tokenizer.json").read_bytes()
    assert list(target.glob("*.py")) == []
    before, after = (weights(load(folder, precision=WIDE)) for folder in (source, target))
    assert before.keys() == after.keys()
    far = {name: mx.abs(before[name] - after[name]).max() / mx.abs(before[name]).max() for name in before}
    assert max(value.item() for value in far.values()) < error
    assert max(value.item() for value in far.values()) > 0


def test_what_is_packed_is_not_packed_again(tmp_path):
    with pytest.raises(EngineError, match="is packed already"):
        quantize_model(write_model(tmp_path / "m", "llama", packed=True), tmp_path / "packed", 4)
