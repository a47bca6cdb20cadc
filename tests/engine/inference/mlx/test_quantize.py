"""Quantization of 16-bit models."""

import json

import mlx.core as mx
import pytest

from exo_cli.engine.core.cards import card_from_config
from exo_cli.engine.core.models.gguf_formats import Format
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.loading.mixed_precision import LAYER_BITS_PER_WEIGHT, choose_formats
from exo_cli.engine.inference.mlx.loading.quantize import _quantize_matrix, quantize_model
from exo_cli.engine.inference.mlx_lm_imports import build_model
from tests.engine.inference.mlx.test_loader import FLOAT32, flatten_weights, load_shard
from tests.support.tiers import sample_first
from tests.support.tiny_architectures import ALL_CONFIGS, write_tiny_model

SIZES = {"hidden_size": 64, "intermediate_size": 128, "moe_intermediate_size": 64}


@pytest.mark.long
@pytest.mark.parametrize(
    ("architecture", "bits", "tolerance"), [("llama", 4, 0.15), ("qwen3_moe", 8, 0.01), ("qwen3_moe", None, 0.15)]
)
def test_quantized_weights_are_close_to_original(tmp_path, architecture, bits, tolerance):
    source = write_tiny_model(tmp_path / "m", architecture, narrow=True, dtype="bfloat16", **SIZES)
    (source / "modeling_evil.py").write_text("raise SystemExit")
    progress = []
    target = quantize_model(source, tmp_path / "quantized", bits, lambda *counts: progress.append(counts))
    sizes = [weight.nbytes for weight in mx.load(str(target / "model.safetensors")).values()]
    assert (len(set(progress)), progress[-1]) == (len(sizes), (sum(sizes), sum(sizes)))
    assert json.loads((target / "config.json").read_text())["quantization"]["bits"] == (bits or 4)
    assert (target / "tokenizer.json").read_bytes() == (source / "tokenizer.json").read_bytes()
    assert list(target.glob("*.py")) == []
    before, after = (flatten_weights(load_shard(folder, precision=FLOAT32)) for folder in (source, target))
    assert before.keys() == after.keys()
    relative_errors = {name: mx.abs(before[name] - after[name]).max() / mx.abs(before[name]).max() for name in before}
    assert max(value.item() for value in relative_errors.values()) < tolerance
    assert max(value.item() for value in relative_errors.values()) > 0


@pytest.mark.parametrize("dtype", sample_first([mx.bfloat16, mx.float16, mx.float32]))
@pytest.mark.parametrize("target", [Format(4, 128), Format(5, 128), Format(6, 64), Format(8, 64)], ids=str)
def test_mlx_decodes_fitted_weights_with_less_error_than_its_own(dtype, target):
    weight = mx.random.normal((3, 100, 512), key=mx.random.key(0)).astype(dtype)  # Two chunks.
    weight[0, 0], weight[0, 1] = 0, 1.5

    def measure_error(codes, scales, biases):
        assert scales.dtype == biases.dtype == dtype
        widened = scales.astype(mx.float32), biases.astype(mx.float32)
        return mx.square(mx.dequantize(codes, *widened, target.group_size, target.bits) - weight).mean().item()

    ours = measure_error(*_quantize_matrix(weight, target).values())
    assert ours < measure_error(*mx.quantize(weight, target.group_size, target.bits))


LARGE = {"hidden_size": 2048, "num_attention_heads": 32, "num_key_value_heads": 4, "head_dim": 128, "vocab_size": 9000}


@pytest.mark.parametrize("is_tied", [False, True])
@pytest.mark.parametrize(
    ("architecture", "sizes"),
    [("llama", {"intermediate_size": 8192}), ("qwen3_moe", {"moe_intermediate_size": 768, "num_experts": 128})],
)
def test_small_matrices_get_more_bits_within_the_budget(architecture, sizes, is_tied):
    config = ALL_CONFIGS[architecture] | LARGE | sizes | {"tie_word_embeddings": is_tied, "num_hidden_layers": 12}
    modules = {path: each for path, each in build_model(config).named_modules() if hasattr(each, "to_quantized")}
    formats = choose_formats(modules)
    counts = {path: module.weight.size for path, module in modules.items() if ".layers." in path}
    mean_bits = sum(formats[path].bits_per_weight * count for path, count in counts.items()) / sum(counts.values())
    assert LAYER_BITS_PER_WEIGHT - 0.05 < mean_bits <= LAYER_BITS_PER_WEIGHT
    assert {each.bits for path, each in formats.items() if path.endswith("v_proj")} <= {6, 8}
    assert {each.bits for path, each in formats.items() if path.endswith("mlp.gate")} <= {8}
    assert {each.group_size for path, each in formats.items() if path.endswith("o_proj")} == {64}
    outside = {path: each.bits for path, each in formats.items() if path not in counts}
    assert outside == ({"model.embed_tokens": 6} if is_tied else {"model.embed_tokens": 4, "lm_head": 6})

    quantization = {"bits": 4, "group_size": 64} | {path: {"bits": bits} for path, bits in outside.items()}
    card = card_from_config("m", config | {"quantization": quantization}, 1 << 32)
    assert card.embedding_bytes == 9000 * 2048 * sum(outside.values()) // 8


def test_quantized_model_cannot_be_requantized(tmp_path):
    with pytest.raises(EngineError, match="is already quantized"):
        quantize_model(
            write_tiny_model(tmp_path / "m", "llama", narrow=True, quantized=True), tmp_path / "quantized", 4
        )
