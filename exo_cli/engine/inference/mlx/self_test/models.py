"""Seeded two-layer models, one for each kind of cache.

Head sizes and weight formats are those of published models, and the matrices are large enough for the int8 kernels.
"""

import copy
import json
from pathlib import Path
from typing import Any, cast

import mlx.core as mx
import mlx.nn
import numpy as np
from mlx.utils import tree_flatten
from numpy.typing import NDArray

from exo_cli.engine.core.protocol.self_test import CONTEXT_TOKENS, PLAIN_ARCHITECTURE, VOCAB_SIZE, WINDOW_TOKENS
from exo_cli.engine.inference.mlx_lm_imports import import_model_module
from exo_cli.engine.store.checksums import record_file

nn: Any = mlx.nn  # mlx.nn has no type annotations.

_EXPERTS, _ACTIVE_EXPERTS = 4, 2
_CHOSEN_EXPERT_FEATURE, _ROUTER_SCALE = 6, 0.5
_SLOW_DECAY_A_LOG = -3
_COMMON = {
    "num_hidden_layers": 2,
    "hidden_size": 512,
    "intermediate_size": 512,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "vocab_size": VOCAB_SIZE,
    "max_position_embeddings": CONTEXT_TOKENS,
    "rms_norm_eps": 1e-5,
    "rope_theta": 10000.0,
    "tie_word_embeddings": False,
    "quantization": {"group_size": 64, "bits": 4},
}
CONFIGS: dict[str, dict[str, Any]] = {
    "full": {**_COMMON, "model_type": PLAIN_ARCHITECTURE, "head_dim": 128},
    "quantized": {**_COMMON, "model_type": PLAIN_ARCHITECTURE, "head_dim": 128},
    "window": {
        **_COMMON,
        "model_type": "gpt_oss",
        "num_attention_heads": 8,
        "head_dim": 64,
        "attention_bias": True,
        "sliding_window": WINDOW_TOKENS,
        "layer_types": ["sliding_attention", "full_attention"],
        "intermediate_size": 256,
        "num_local_experts": _EXPERTS,
        "num_experts_per_tok": _ACTIVE_EXPERTS,
        "quantization": {"group_size": 32, "bits": 4, "mode": "mxfp4"},
    },
    "recurrent": {
        **_COMMON,
        "model_type": "qwen3_5",
        "num_attention_heads": 2,
        "head_dim": 256,
        "rope_parameters": {"rope_type": "default", "rope_theta": 10000.0, "partial_rotary_factor": 0.25},
        "full_attention_interval": 2,
        "linear_num_key_heads": 2,
        "linear_num_value_heads": 4,
        "linear_key_head_dim": 128,
        "linear_value_head_dim": 128,
        "linear_conv_kernel_dim": 4,
        "quantization": {"group_size": 64, "bits": 8},
    },
    "latent": {
        **_COMMON,
        "model_type": "deepseek_v3",
        "num_key_value_heads": 4,
        "q_lora_rank": None,
        "kv_lora_rank": 512,
        "qk_rope_head_dim": 64,
        "qk_nope_head_dim": 128,
        "v_head_dim": 128,
        "first_k_dense_replace": 1,
        "moe_intermediate_size": 256,
        "n_routed_experts": _EXPERTS,
        "num_experts_per_tok": _ACTIVE_EXPERTS,
        "n_shared_experts": 1,
        "n_group": 1,
        "topk_group": 1,
        "norm_topk_prob": True,
        "routed_scaling_factor": 1.0,
    },
}


def build_empty_model(config: dict[str, Any]) -> Any:
    """Build mlx-lm's model for a config, unquantized and with placeholder weights."""
    module = import_model_module(config["model_type"])
    model = module.Model(module.ModelArgs.from_dict(copy.deepcopy(config)))
    model.eval()
    return model


def build_model(config: dict[str, Any]) -> Any:
    """Build a quantized bfloat16 model whose logits have a standard deviation of about 1."""
    model = build_empty_model(config)
    rng = np.random.default_rng(0)
    shapes = {name: weight.shape for name, weight in _list_weights(model).items()}
    model.load_weights(
        [(name, mx.array(_draw_weight(name, shape, rng), mx.bfloat16)) for name, shape in shapes.items()]
    )
    nn.quantize(model, **config["quantization"])
    mx.eval(model.parameters())
    return model


def _list_weights(model: Any) -> dict[str, mx.array]:
    return dict(cast("list[tuple[str, mx.array]]", tree_flatten(model.parameters())))


def _draw_weight(name: str, shape: tuple[int, ...], rng: np.random.Generator) -> NDArray[np.float32]:
    """Return random values for the weight `name`, adjusted so that a bug shows in the logits but rounding does not."""
    weight = rng.standard_normal(shape, np.float32)
    if name.endswith("embed_tokens.weight"):
        # Rounding must not change which experts a token gets. So feature i of a token's embedding is large if the token
        # is to use expert i, and 0 otherwise.
        shuffled_indexes = weight[:, :_EXPERTS].argsort()  # Sorting random values gives a permutation for each token.
        is_chosen = shuffled_indexes < _ACTIVE_EXPERTS  # For example, [2, 0, 3, 1] < 2 chooses experts 1 and 3.
        weight[:, :_EXPERTS] = np.where(is_chosen, _CHOSEN_EXPERT_FEATURE, 0)
    elif name.endswith(("mlp.gate.weight", "router.weight")):  # The router scores expert i by feature i alone.
        weight[:] = _ROUTER_SCALE * np.eye(shape[0], shape[1])
    elif name.endswith("A_log"):  # Make the recurrent state decay slowly, so that an error in the state stays visible.
        weight += _SLOW_DECAY_A_LOG
    elif "norm" in name:
        weight[:] = 1 + 0.1 * weight
    elif name.endswith("bias"):
        weight *= 0.02
    elif len(shape) > 1:
        fan_in = shape[1] if "conv1d" in name else shape[-1]  # A convolution is [channels, kernel, 1].
        weight /= np.sqrt(fan_in)
    if name.endswith(("q_proj.weight", "q_norm.weight")):
        weight *= 2  # Sharpen the attention. Nearly uniform attention would hide a single wrong key or value.
    return weight


def write_model(folder: Path, config: dict[str, Any]) -> dict[str, mx.array]:
    """Write a model with its tokenizer to a new directory, and return its weights."""
    folder.mkdir()
    weights = _list_weights(build_model(config))
    file = folder / "model.safetensors"
    mx.save_safetensors(str(file), weights)
    # Put the checksum next to the file, or the model store would keep its own record of this temporary model.
    record_file(file)
    (folder / "config.json").write_text(json.dumps(config))
    _write_tokenizer(folder)
    return weights


def _write_tokenizer(folder: Path) -> None:
    """Write a byte-level tokenizer without merges, padded to `VOCAB_SIZE` with filler tokens. The last one is EOS."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers

    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    pieces = [*alphabet, *(f"t{token}" for token in range(len(alphabet), VOCAB_SIZE))]
    tokenizer = Tokenizer(models.BPE({piece: token for token, piece in enumerate(pieces)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel()
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.save(str(folder / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": pieces[-1]}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
