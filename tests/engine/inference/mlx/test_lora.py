"""Adapters give the logits of PEFT, or of mlx-lm's tuner for its format, on every compute path and when split."""

import re

import mlx.core as mx
import mlx.nn as nn
import numpy as np
import pytest
from mlx.utils import tree_flatten

from exo_cli.engine.core.models.architectures import ARCHITECTURES
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.disk_cache.keys import fingerprint_model
from exo_cli.engine.inference.mlx.loading import loader
from exo_cli.engine.inference.mlx.lora.adapter import Adapter
from exo_cli.engine.inference.mlx.model_runner import StageSpec
from exo_cli.engine.inference.mlx_lm_imports import import_mlx_lm_isolated, import_model_module
from exo_cli.engine.runner.blas import blas_environment
from tests.engine.inference.rank_groups import compute_sharded_logits
from tests.engine.inference.reference_logits import INT8_TOLERANCE
from tests.engine.inference.tiny_models import write_tokenizer
from tests.oracle import cases
from tests.oracle.adapter_cases import create_weights, load_adapter_cases, write_adapter, write_case
from tests.support.checkpoints import write_checkpoint
from tests.support.tiers import sample_first

CASES = load_adapter_cases()
FLOAT32_TOLERANCE, FLOAT16_KV_TOLERANCE = 3e-5, 2e-3


def write_peft_case(folder, name):
    write_tokenizer(write_case(folder, CASES[name])[0])
    return CASES[name]["logits"]


def write_separate_experts_case(folder, _name):
    """Restate the `qwen3_moe` case with a module per expert, as transformers 4 has them. Its gate and up share A."""
    case, weights = CASES["qwen3_moe"], {}
    logits = write_peft_case(folder, "qwen3_moe")
    for name, value in create_weights(case["tensors"]).items():
        if not (match := re.fullmatch(r"(.*experts)(\.base_layer)?(\.lora_[AB]\.weight)", name)):
            weights[name] = value
            continue
        for expert in range(4):
            factor = np.split(value, 4)[expert] if "lora_A" in name else value[:, expert::4]
            halves = [factor, factor] if "lora_A" in name else np.split(factor, 2)
            parts = dict(zip(("gate", "up"), halves, strict=True)) if match[2] else {"down": factor}
            weights |= {f"{match[1]}.{expert}.{key}_proj{match[3]}": part.copy() for key, part in parts.items()}
    write_adapter(folder / "adapter", case["config"], weights)
    return logits


def write_mlx_lm_case(folder, name):
    """Adapt a 4-bit model with mlx-lm's tuner. The dense one is wide enough for the int8 kernels, even if split."""
    model_type, width = ("llama", 1024) if name == "int8" else ("qwen3_moe", 64)
    config = {
        "model_type": model_type, "hidden_size": width, "intermediate_size": width, "num_hidden_layers": 2,
        "num_attention_heads": 2, "num_key_value_heads": 2, "head_dim": width // 2, "vocab_size": 64,
        "rms_norm_eps": 1e-5, "rope_theta": 1e4, "max_position_embeddings": 64, "tie_word_embeddings": True,
        "quantization": {"group_size": 32, "bits": 4},
    }  # fmt: skip
    if model_type == "qwen3_moe":
        config |= {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 64, "norm_topk_prob": True}
        config |= {"decoder_sparse_step": 1, "mlp_only_layers": []}
    mx.random.seed(0)
    module = import_model_module(model_type)
    model = module.Model(module.ModelArgs.from_dict(config))
    nn.quantize(model, 32, 4)
    write_checkpoint(folder / "base", config, dict(tree_flatten(model.parameters())))
    model.freeze()
    tokens, rows = mx.array([cases.TOKENS]), np.subtract(cases.CHUNK_ENDS, 1)
    unadapted = np.array(model(tokens))[0, rows, : cases.N_LOGITS]
    keys = [path for path, each in model.layers[0].named_modules() if "scales" in each]
    parameters = {"rank": 8, "scale": 2.0, "dropout": 0.0, "keys": [*keys, "model.embed_tokens"]}
    import_mlx_lm_isolated("tuner.utils").linear_to_lora_layers(model, 2, parameters)
    weights = {
        key: np.array(mx.random.normal(value.shape) * 0.15 / width**0.25)
        for key, value in tree_flatten(model.trainable_parameters())
    }
    model.load_weights([(key, mx.array(value)) for key, value in weights.items()], strict=False)
    write_adapter(folder / "adapter", {"lora_parameters": parameters}, weights, "adapters.safetensors")
    logits = np.array(model(tokens))[0, rows, : cases.N_LOGITS]
    assert cases.relative_error(unadapted, logits) > 10 * INT8_TOLERANCE
    return logits


WRITERS = dict.fromkeys(CASES, write_peft_case) | {
    "separate_experts": write_separate_experts_case,
    "int8": write_mlx_lm_case,
    "quantized_experts": write_mlx_lm_case,
}
CAPTURED = ("llama", "patterns", "qwen3_moe", "int8", "quantized_experts")
SWEEP_ONLY = {
    "stored": {"deepseek_v3", "gemma3_text", "glm4_moe", "mixtral", "qwen3", "qwen3_next", "smollm3"},
    "auto": {"llama", "quantized_experts"},
    "mlx": {"int8", "llama"},
}
"""The cases of each mode that CI leaves out, because another one has the same kinds of layers."""
UNSPLIT_LAYERS = {
    name
    for name, case in CASES.items()
    if not ARCHITECTURES[case["base_config"]["model_type"]].supports_tensor_parallel
}


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("size", "strategy", "is_sample"),
    [
        (2, "tensor", True),
        pytest.param(2, "tensor", False, marks=pytest.mark.numerics),
        *(pytest.param(size, "pipeline", False, marks=pytest.mark.numerics) for size in (1, 2)),
    ],
)
def test_logits_match_the_reference(tmp_path, size, strategy, is_sample):
    runs = [(name, "stored") for name in WRITERS if strategy != "tensor" or name not in UNSPLIT_LAYERS]
    runs += [(name, "auto") for name in CAPTURED] + [(name, "mlx") for name in ("llama", "int8", "quantized_experts")]
    if is_sample:
        runs = [(name, mode) for name, mode in runs if name not in SWEEP_ONLY[mode]]
    expected = {f"{name}@{mode}": WRITERS[name](tmp_path / f"{name}@{mode}", name) for name, mode in runs}
    folders = [tmp_path / name for name in expected]
    actual = compute_sharded_logits(
        size, folders, strategy, "tests.engine.inference.adapter_worker", 300, blas_environment(tmp_path, 1)
    )
    errors = {
        name: actual[name] if isinstance(actual[name], str) else cases.relative_error(actual[name], logits)
        for name, logits in expected.items()
    }
    limits = {f"{name}@auto": FLOAT16_KV_TOLERANCE for name in CAPTURED} | {"int8@auto": INT8_TOLERANCE}
    assert not {
        name: error
        for name, error in errors.items()
        if isinstance(error, str) or not error < limits.get(name, FLOAT32_TOLERANCE)
    }


LAYER = "base_model.model.model.layers.1"


@pytest.mark.parametrize(
    ("tensors", "message"),
    sample_first(
        [
            ({f"{LAYER}.mlp.up_proj.lora_B.bias": [48]}, "unsupported tensor model.layers.1.mlp.up_proj.lora_B.bias"),
            ({f"{LAYER}.input_layernorm.weight": [64]}, "unsupported tensor model.layers.1.input_layernorm.weight"),
            ({"base_model.model.lm_head.weight": [70, 64]}, r"lm_head.weight has shape \(70, 64\)"),
            ({f"{LAYER}.mlp.up_proj.lora_B.weight": [50, 4]}, r"up_proj has shape \(50, 64\), but .* \(48, 64\)"),
            ({f"{LAYER}.mlp.up_proj.lora_B.weight": [48, 5]}, "ranks of A and B differ in model.layers.1.mlp.up_proj"),
            ({f"{LAYER}.mlp.other.lora_A.weight": [4, 64]}, "mlp.other needs two matrices"),
            *(
                ({f"{name}.lora_A.weight": [4, 64], f"{name}.lora_B.weight": [48, 4]}, f"{name} is not a linear layer")
                for name in ("model.layers.1.mlp", "model.layers.4.mlp.up_proj", "visual.layers.1.mlp.up_proj")
            ),
        ]
    ),
)
def test_no_tensor_is_ignored(tmp_path, tensors, message):
    base, adapter = write_case(tmp_path, CASES["llama"] | {"tensors": CASES["llama"]["tensors"] | tensors})
    folder = loader.open_model_directory(base, tmp_path)

    def bind(model):
        Adapter(adapter, folder).bind(model)

    with pytest.raises(EngineError, match=message):
        loader.load_model(folder, StageSpec(range(4)), loader.Precision(False, ""), lambda *_: None, bool, bind)


@pytest.mark.parametrize("model_type", sample_first(["llama", "smollm3"]))
def test_peft_adapter_is_refused_for_permuted_heads(tmp_path, model_type):
    """A GGUF conversion keeps llama.cpp's order of rows, for which the adapter's updates would be wrong."""
    _, adapter = write_case(tmp_path, CASES["llama"])
    case = cases.load_cases(model_type)["base"]
    base = cases.write_checkpoint(tmp_path / "permuted", case["config"] | {"rope_traditional": True}, case["tensors"])
    folder = loader.open_model_directory(base, tmp_path)
    with pytest.raises(EngineError, match="permuted"):
        loader.load_model(
            folder,
            StageSpec(range(4)),
            loader.Precision(False, ""),
            lambda *_: None,
            bool,
            Adapter(adapter, folder).bind,
        )


def test_adapter_brings_its_own_tokenizer(tmp_path):
    base, adapter = write_case(tmp_path, CASES["llama"])
    folder = loader.open_model_directory(base, tmp_path)
    assert Adapter(adapter, folder).tokenizer_path == base
    (adapter / "chat_template.jinja").write_text("{{ messages }}")
    with pytest.raises(EngineError, match="own chat template but no complete tokenizer"):
        Adapter(adapter, folder)
    write_tokenizer(adapter)
    assert Adapter(adapter, folder).tokenizer_path == adapter


def test_saved_prefixes_belong_to_one_adapter(tmp_path):
    base, adapter = write_case(tmp_path, CASES["llama"])
    key = fingerprint_model(base, "stored", adapter)
    assert fingerprint_model(base, "stored", adapter) == key != fingerprint_model(base, "stored")
    write_adapter(adapter, CASES["patterns"]["config"], create_weights(CASES["patterns"]["tensors"]))
    assert fingerprint_model(base, "stored", adapter) != key
