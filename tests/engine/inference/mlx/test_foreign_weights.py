"""A checkpoint that another library quantized gives right values within its reservation, or is refused."""

import json
import shutil

import mlx.core as mx
import numpy as np
import pytest
from mlx.utils import tree_flatten

from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.loading.loader import model_bytes, open_model, open_model_directory
from exo_cli.engine.inference.mlx.loading.model_check import check_weights
from exo_cli.engine.inference.mlx.model_runner import StageSpec
from exo_cli.engine.store.inventory import card_from_folder
from tests.engine.inference.mlx.test_checkpoint import PUBLISHED_LAYOUTS, load_layers, to_published_layout
from tests.engine.inference.tiny_models import LAYERS
from tests.support.foreign_checkpoints import quantize_folder
from tests.support.tiny_architectures import write_tiny_model

pytestmark = pytest.mark.long
LAYOUTS = {name: replacements for name, (replacements, _) in PUBLISHED_LAYOUTS.items()}
LAYOUTS |= dict.fromkeys(("deepseek_v3", "qwen3_moe"), LAYOUTS["deepseek_v32"])
SIZES = {"intermediate_size": 160, "moe_intermediate_size": 160}  # More than one FP8 block, and not a multiple of it.


def write_checkpoints(tmp_path, architecture, scheme):
    """Return the folders of a quantized model and of its independently dequantized copy."""
    folder = write_tiny_model(tmp_path / "quantized", architecture, **SIZES)
    reference = shutil.copytree(folder, tmp_path / "reference")
    weights = to_published_layout(mx.load(str(folder / "model.safetensors")), LAYOUTS.get(architecture, {}), [])
    weights = {name: np.array(value) for name, value in weights.items()}
    # Kimi K2 Thinking quantizes only its routed experts.
    exact = quantize_folder(
        folder, weights, scheme, ".experts." if scheme[:3] == "int" and "deep" in architecture else ""
    )
    mx.save_safetensors(str(reference / "model.safetensors"), {name: mx.array(value) for name, value in exact.items()})
    return folder, reference


@pytest.mark.parametrize(
    ("architecture", "scheme"),
    [
        *((name, "fp8") for name in ("llama", "qwen3_moe", "minimax_m2", "deepseek_v3")),
        ("deepseek_v3", "fp8 small blocks"),
        ("ministral3", "fp8 per tensor"),
        ("llama", "fp8 exponents"),
        ("llama", "fp8 for vllm"),
        ("llama", "awq"),
        ("deepseek_v3", "int4"),
    ],
)
def test_values_and_size(tmp_path, architecture, scheme):
    folder, reference = write_checkpoints(tmp_path, architecture, scheme)
    check_weights(folder, LAYERS, headers_only=True)
    actual, expected = (load_layers(path, range(LAYERS), float32=True) for path in (folder, reference))
    parameters = dict(tree_flatten(actual.parameters()))
    for name, value in tree_flatten(expected.parameters()):
        assert mx.array_equal(parameters.pop(name), value), name
    assert parameters == {}
    card = card_from_folder(folder, "m", "folder")
    model, _ = open_model(open_model_directory(folder, folder), StageSpec(range(LAYERS), is_first_rank=True))
    layer_bytes = sum(map(model_bytes, model.layers))
    assert card.weight_bytes >= model_bytes(model) >= 0.8 * card.weight_bytes
    assert sum(layer.weight_bytes for layer in card.layout.layers) >= layer_bytes
    assert card.embedding_bytes >= model_bytes(model) - layer_bytes - 2 * card.hidden_size  # The final norm.


@pytest.mark.parametrize(
    ("architecture", "scheme", "reason"),
    [
        ("llama", "gptq", "^'gptq' quantization is not supported$"),
        ("qwen3_moe", "awq", "^'awq' quantization is not supported for architecture 'qwen3_moe'"),
        ("llama", "int4", "^'compressed-tensors' quantization is not supported for architecture 'llama'"),
        ("deepseek_v3", "int8", "^8-bit compressed-tensors quantization is not supported"),
        ("llama", "fp8 unscaled", "weight has 8-bit values in an unsupported format"),
    ],
)
def test_refusal(tmp_path, architecture, scheme, reason):
    folder, _ = write_checkpoints(tmp_path, architecture, scheme)
    with pytest.raises(EngineError, match=reason) as caught:
        check_weights(folder, LAYERS, headers_only=True)
    assert caught.value.code == "unsupported_model"


def test_wrong_block_size_is_refused(tmp_path):
    folder, _ = write_checkpoints(tmp_path, "llama", "fp8 small blocks")
    config = json.loads((folder / "config.json").read_text())
    config["quantization_config"]["weight_block_size"] = [16, 16]
    (folder / "config.json").write_text(json.dumps(config))
    with pytest.raises(EngineError, match="does not match weight_block_size"):
        check_weights(folder, LAYERS, headers_only=False)
