"""Convert the tensor layouts that transformers saves and mlx-lm's `sanitize` does not know. All arrays stay lazy."""

import re
from collections import defaultdict
from typing import Any

import mlx.core as mx

from exo_cli.engine.core.models.model_config import Config, get_text_fields
from exo_cli.engine.core.models.weight_files import parse_layer_index

Weights = dict[str, mx.array]

_RENAMES: dict[str, dict[str, str | None]] = {
    "kimi_k25": {r"^language_model\.model\.blocks\.": "language_model.model.layers.", r"^model\.mm_projector": None},
    "kimi_linear": {r"block_sparse_moe\.(?=\w+_proj\.)": "mlp."},
    "laguna": {"shared_experts": "shared_expert"},
    **{name: {r"^lm_head\.": "language_model.lm_head."} for name in ("gemma4", "gemma4_unified")},
    "ernie4_5_moe": {r"(\.gate)?\.moe_statics": ""},
    "gpt2": {r"^transformer\.": ""},
    "llama4_text": {r"^lm_head\.": "output."},
    "mimo_v2_flash": {r"\.sinks$": ".attention_sink_bias"},
    **{name: {r"\.mlp\.": ".block_sparse_moe."} for name in ("minimax_m2", "mixtral")},
    "phimoe": {r"\.mlp\.router\.": ".mlp.gate.", r"\.mlp\.": ".block_sparse_moe."},
    "muse_glimmer": {r"^model\.vision_": None},
    "nanochat": {
        r"^model\.embed_tokens": "transformer.wte",
        r"^model\.layers": "transformer.h",
        r"self_attn\.([qkv])_proj": r"attn.c_\1",
        r"self_attn\.o_proj": "attn.c_proj",
        r"\.fc1": ".c_fc",
        r"\.fc2": ".c_proj",
    },
    "olmo_hybrid": {
        r"\.attention_layer_norm": ".input_layernorm",
        "feedforward_layer_norm": "post_attention_layernorm",
    },
}
"""By `model_type`: patterns of stored names, and their replacements. None drops the tensor."""
_EXPERT_TENSOR = re.compile(r"(.+)\.experts\.(?:(\d+)\.(\w+_proj\.\w+)|(gate_up_proj|down_proj))")
_ROUTER_BIAS = "e_score_correction_bias"


def convert_weights(model: Any, config: Config, stored: Weights) -> Weights:
    """Return the parameters of a model that has the normalized `config`, given the tensors of its checkpoint."""
    fields, model_type = get_text_fields(config), config["model_type"]
    weights = dict(stored)
    for pattern, replacement in _RENAMES.get(model_type, {}).items():
        kept = (name for name in weights if replacement is not None or not re.search(pattern, name))
        weights = {re.sub(pattern, replacement or "", name): weights[name] for name in kept}
    _orient_fused_experts(weights, model_type, fields.get("hidden_size"))
    router_biases = {name: value for name, value in weights.items() if name.endswith(_ROUTER_BIAS)}
    if hasattr(type(model), "sanitize"):
        weights = type(model).sanitize(model, weights)
    modules = dict(model.named_modules())
    _stack_experts(weights, modules)
    if model_type == "bailing_hybrid":  # transformers saves both kinds of attention under one kind's name.
        for name in [name for name in weights if ".dense." in name and name.rpartition(".")[0] not in modules]:
            weights[name.replace(".dense.", ".o_proj.")] = weights.pop(name)
    if model_type == "deepseek_v2":
        _join_latent_projections(weights)
    if model_type == "olmo_hybrid":
        _resplit_convolutions(weights, modules)
    if model_type == "gemma3n":  # mlx-lm builds key and value projections even where a layer reuses another's cache.
        for path in (path for path, module in modules.items() if getattr(module, "is_kv_shared_layer", False)):
            for name in (f"{path}.{part}" for part in ("k_norm", "k_proj", "v_proj")):
                weights.setdefault(f"{name}.weight", mx.zeros(modules[name].weight.shape, mx.bfloat16))
    if model_type == "ernie4_5_moe":
        # mlx-lm drops these. One of its conversions has therefore lost them, and keeps the model's zeros.
        for path, module in modules.items():
            if _ROUTER_BIAS in module:
                name = f"{path}.{_ROUTER_BIAS}"
                weights[name] = router_biases.get(name, module[_ROUTER_BIAS]).reshape(-1)
    if config.get("tie_word_embeddings") or fields.get("tie_word_embeddings") or model_type == "minicpm3":
        _tie_head(weights, modules)
    return weights


def _orient_fused_experts(weights: Weights, model_type: str, hidden_size: int | None) -> None:
    """Transpose unquantized [E, ., .] expert tensors to what the architecture's `sanitize` expects."""
    for prefix in [name.removesuffix("gate_up_proj") for name in weights if name.endswith(".experts.gate_up_proj")]:
        names = f"{prefix}gate_up_proj", f"{prefix}down_proj"
        if model_type == "gpt_oss":
            weights.update({f"{name}.weight": weights.pop(name).swapaxes(1, 2) for name in names})
        elif model_type == "qwen3_vl_moe" and weights[names[0]].shape[2] == weights[names[1]].shape[1] == hidden_size:
            weights.update({name: weights[name].swapaxes(1, 2) for name in names})


def _stack_experts(weights: Weights, modules: dict[str, Any]) -> None:
    """Give each layer's `SwitchGLU` the experts that are still fused or one tensor each."""
    targets = {
        parse_layer_index(path): path for path, module in modules.items() if type(module).__name__ == "SwitchGLU"
    }
    separate = defaultdict[str, dict[int, mx.array]](dict)
    for match in filter(None, map(_EXPERT_TENSOR.fullmatch, list(weights))):
        if (target := targets.get(parse_layer_index(match[0]))) is None:
            continue
        value, (_, expert, parameter, fused) = weights.pop(match[0]), match.groups()
        n_experts = modules[target].down_proj.weight.shape[0]
        if fused == "gate_up_proj":
            half = value.shape[1] // 2
            weights[f"{target}.gate_proj.weight"] = mx.contiguous(value[:n_experts, :half])
            weights[f"{target}.up_proj.weight"] = mx.contiguous(value[:n_experts, half:])
        elif fused:
            weights[f"{target}.down_proj.weight"] = value
        elif int(expert) < n_experts:  # LongCat also stores tensors for its identity experts.
            separate[f"{target}.{parameter}"][int(expert)] = value
    weights.update({name: mx.stack([rows[index] for index in sorted(rows)]) for name, rows in separate.items()})


def _join_latent_projections(weights: Weights) -> None:
    """Restore `kv_b_proj` from the per-head key [H, R, K] and value [H, V, R] projections that GGUF stores."""
    for prefix in [name.removesuffix("embed_q.weight") for name in weights if name.endswith(".embed_q.weight")]:
        keys, values = (weights.pop(f"{prefix}{name}.weight") for name in ("embed_q", "unembed_out"))
        weights[f"{prefix}kv_b_proj.weight"] = mx.concatenate([keys.swapaxes(1, 2), values], axis=1).flatten(0, 1)


def _resplit_convolutions(weights: Weights, modules: dict[str, Any]) -> None:
    """transformers saves a joint convolution in three equal parts, although keys and values differ in size."""
    for prefix in [path.removesuffix("q_conv1d") for path in modules if path.endswith("q_conv1d")]:
        names, size = [f"{prefix}{part}_conv1d.weight" for part in "qkv"], len(modules[f"{prefix}q_conv1d"].weight)
        joint = mx.concatenate([weights[name] for name in names])
        weights.update(zip(names, mx.split(joint, [size, 2 * size]), strict=True))


def _tie_head(weights: Weights, modules: dict[str, Any]) -> None:
    """Use the embedding as the LM head of an architecture that always has one, unless the checkpoint has its own."""
    head = next((path for path in modules if path.rpartition(".")[2] in ("lm_head", "embed_out")), None)
    embedding = next((path for path, module in modules.items() if type(module).__name__ == "Embedding"), None)
    if head is not None and f"{head}.weight" not in weights:
        for key in ("weight", "scales", "biases"):
            if f"{embedding}.{key}" in weights:
                weights[f"{head}.{key}"] = weights[f"{embedding}.{key}"]
