"""Normalize `config.json`, so that mlx-lm, mlx-vlm and the memory model read what transformers would.

transformers 5 renamed keys, moved the RoPE settings into `rope_parameters`, and replaced intervals with lists.
mlx-lm mostly reads the older keys, and silently takes a default for one that is missing. tests/oracle compares the two.
"""

from collections.abc import Mapping
from typing import Any

from exo_cli.engine.core.models.architectures import ARCHITECTURES

Config = dict[str, Any]

FAMILY_ALIASES = {
    **dict.fromkeys(("kimi_k2", "kimi_k25", "joyai_llm_flash"), "deepseek_v3"),
    **dict.fromkeys(("iquestcoder", "xverse", "llava", "idefics3", "smolvlm"), "llama"),
    **dict.fromkeys(("qwen2_vl", "qwen2_5_vl"), "qwen2"),
    "gemma4_unified": "gemma4",
    "mistral3": "mistral",
    "qwen3_vl": "qwen3",
    "qwen3_vl_moe": "qwen3_moe",
    "qwen3_5_moe": "qwen3_5",
}
_RENAMED: Mapping[str, Mapping[str, str]] = {
    "bailing_hybrid": {
        "max_position_embeddings": "model_max_length",
        "moe_shared_expert_intermediate_size": "moe_intermediate_size",
        "n_group": "num_expert_group",
        "norm_topk_prob": "moe_renormalize",
        "num_experts_per_tok": "num_experts_per_token",
    },
    "exaone": {"num_layers": "num_hidden_layers", "layer_norm_epsilon": "rms_norm_eps"},
    "gemma3": {"sliding_window_pattern": "_sliding_window_pattern", "rope_global_base_freq": "rope_theta"},
    "gpt2": {"n_ctx": "n_positions"},
    "gpt_neox": {"rotary_emb_base": "rope_theta", "rotary_pct": "partial_rotary_factor"},
    "internlm3": {"qkv_bias": "attention_bias", "bias": "mlp_bias"},
    "lfm2": {"block_dim": "hidden_size"},
    "mellum": {"num_experts": "num_local_experts"},
    "mimo_v2_flash": {
        "layernorm_epsilon": "rms_norm_eps",
        "swa_head_dim": "head_dim",
        "swa_num_attention_heads": "num_attention_heads",
        "swa_rope_theta": "rope_local_base_freq",
        "swa_v_head_dim": "v_head_dim",
    },
    "modernbert": {"global_rope_theta": "rope_theta", "local_rope_theta": "rope_local_base_freq"},
    "qwen3_moe": {"num_experts": "num_local_experts"},
}
"""By family: the key that mlx-lm or mlx-vlm reads, and the key under which transformers saves that value."""
_DEEPSEEK_ROUTER = {"topk_method": "noaux_tc", "scoring_func": "sigmoid", "moe_layer_freq": 1}
_IMPLIED: Mapping[str, Mapping[str, object]] = {
    "apertus": {"mlp_bias": False, "post_norm": False, "qk_norm": True},
    **{family: {"rope_scaling": None} for family in ("exaone4", "glm4_moe", "llama4")},
    "glm_moe_dsa": _DEEPSEEK_ROUTER,
    "kimi_linear": {"rope_theta": 10000.0, "mla_use_nope": True},
    "longcat_flash": {
        "attention_method": "MLA",
        "zero_expert_type": "identity",
        "mla_scale_q_lora": True,
        "mla_scale_kv_lora": True,
    },
    "mimo_v2_flash": {
        "add_full_attention_sink_bias": False,
        "add_swa_attention_sink_bias": True,
        "n_shared_experts": None,
        "scoring_func": "sigmoid",
        "topk_method": "noaux_tc",
    },
    "minimax_m2": {"shared_intermediate_size": 0},
    "solar_open": {"first_k_dense_replace": 0, "intermediate_size": 0, "partial_rotary_factor": 1.0},
}
"""By family: what mlx-lm requires as a setting, but transformers has built in."""
LAYER_INTERVAL_KEYS = {
    **dict.fromkeys(("cohere2", "gemma3"), "sliding_window_pattern"),
    **dict.fromkeys(("qwen3_5", "qwen3_next"), "full_attention_interval"),
}
"""Families in which mlx-lm gives every n-th layer full attention, whatever `layer_types` says, and the key of n."""
_MAX_LAYERS = 10_000
_NEEDS_HEAD_DIM = {"exaone4", "exaone_moe", "falcon_h1", "glm4_moe", "qwen3_moe"}
_NEEDS_ROPE_PARAMETERS = {"glm_moe_dsa", "ministral3", "qwen3_5"}


def get_text_fields(config: Config) -> Config:
    """Return the part of a config that describes the language model."""
    text: Any = config.get("text_config")
    return text if isinstance(config.get("text_config"), dict) else config


def get_family(config: Config) -> str:
    """Return the `model_type` of the language model, with one name for all types that share its layers."""
    name = str(get_text_fields(config).get("model_type") or config.get("model_type")).removesuffix("_text")
    return FAMILY_ALIASES.get(name, name)


def normalize_config(config: Mapping[str, object]) -> Config:
    """Return a copy of a config that also has each setting under the key that mlx-lm reads. Idempotent.

    Raises:
        ValueError: A setting has the wrong type, or one that it depends on is missing.
    """
    try:
        normalized: Config = _decode_floats(dict(config))
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    if "model_file" in normalized:  # Remote code defines its own keys.
        return normalized
    fields, family = get_text_fields(normalized), get_family(normalized)
    try:
        if fields is not normalized:
            _merge_outer_fields(normalized, fields)
        fields.update({**_IMPLIED.get(family, {}), **fields})
        _flatten_rope(fields, family)
        renamed = {old: fields[new] for old, new in _RENAMED.get(family, {}).items() if new in fields}
        fields.update(renamed | fields)
        _derive_layer_schedule(fields, family)
        if family in _NEEDS_HEAD_DIM and not fields.get("head_dim"):
            fields["head_dim"] = fields["hidden_size"] // fields["num_attention_heads"]
        _derive_family_fields(fields, family)
    except (TypeError, LookupError, AttributeError, ArithmeticError) as error:
        raise ValueError(f"a setting is missing or has the wrong type: {error}") from error
    return normalized


def get_rope_parameters(fields: Config, layer_type: str = "full_attention") -> Config:
    """Return the RoPE settings of one type of layer, from either style of config. `rope_type` is always set."""
    parameters = fields.get("rope_parameters") or {}
    if has_rope_per_layer_type(fields):
        parameters = parameters.get(layer_type) or {}
    inherited = {key: fields[key] for key in ("rope_theta", "partial_rotary_factor") if fields.get(key) is not None}
    # As in transformers, `rope_scaling` wins. Model cards tell users to add it for long contexts.
    scaling = fields.get("rope_scaling") or {} if layer_type == "full_attention" else {}
    kinds = (source.get(key) for source in (scaling, parameters) for key in ("rope_type", "type"))
    kind = next(filter(None, kinds), "default")
    return {**inherited, **parameters, **scaling, "rope_type": kind, "type": kind}


def has_rope_per_layer_type(fields: Config) -> bool:
    """Return whether `rope_parameters` is keyed by layer type."""
    return any(isinstance(value, dict) for value in (fields.get("rope_parameters") or {}).values())


def _decode_floats(value: Any) -> Any:
    """Copy a config, decoding the form in which transformers stores non-finite numbers."""
    match value:
        case {"__float__": "Infinity" | "-Infinity" | "NaN" as text}:
            return float(text)
        case dict():
            return {key: _decode_floats(item) for key, item in value.items()}
        case list():
            return [_decode_floats(item) for item in value]
        case _:
            return value


def _merge_outer_fields(config: Config, fields: Config) -> None:
    """Share the settings that a multimodal config may have at either level."""
    architecture = ARCHITECTURES.get(str(config.get("model_type")).replace("qwen2_vl", "qwen2_5_vl"))
    for key in config.keys() & (architecture.inherited_options if architecture else ()):
        fields.setdefault(key, config[key])
    if config.get("model_type") == "qwen3_vl_moe":
        fields.update(tie_word_embeddings=False, norm_topk_prob=fields.get("norm_topk_prob", True))
    if config.get("model_type") == "gemma4_unified":
        fields.setdefault("hidden_size_per_layer_input", 0)
    if "vocab_size" in fields:
        config.setdefault("vocab_size", fields["vocab_size"])


def _flatten_rope(fields: Config, family: str) -> None:
    """Write the RoPE settings under their older keys: those of full attention, and the base of sliding attention."""
    if not (fields.get("rope_parameters") or (family in _NEEDS_ROPE_PARAMETERS and "rope_theta" in fields)):
        return
    rope = get_rope_parameters(fields)
    if not has_rope_per_layer_type(fields):
        fields["rope_parameters"] = rope
    elif local_base := get_rope_parameters(fields, "sliding_attention").get("rope_theta"):
        fields["rope_local_base_freq"] = local_base
    shared_keys = ("rope_theta", "partial_rotary_factor")
    if not has_rope_per_layer_type(fields):
        fields.update({key: rope[key] for key in shared_keys if key in rope})
    elif "rope_theta" in rope:
        fields["rope_theta"] = rope["rope_theta"]
    is_scaled = rope["rope_type"] != "default" or "mrope_section" in rope
    fields["rope_scaling"] = (
        {key: value for key, value in rope.items() if key not in shared_keys} if is_scaled else None
    )
    if "original_max_position_embeddings" in rope:
        fields.setdefault("original_max_position_embeddings", rope["original_max_position_embeddings"])


def _derive_layer_schedule(fields: Config, family: str) -> None:
    """Turn per-layer lists into the intervals and counts that mlx-lm reads."""
    if (key := LAYER_INTERVAL_KEYS.get(family)) and (layer_types := fields.get("layer_types")):
        fields[key] = [*layer_types, "full_attention"].index("full_attention") + 1
    if mlp_types := fields.get("mlp_layer_types"):
        fields["first_k_dense_replace"] = [*mlp_types, "sparse"].index("sparse")


def _derive_family_fields(fields: Config, family: str) -> None:
    layer_types = fields.get("layer_types") or []
    is_moe = [kind == "sparse" for kind in fields.get("mlp_layer_types") or ()]
    if family in ("deepseek_v2", "minicpm3") and not fields.get("rope_scaling"):  # mlx-lm requires one.
        fields["rope_scaling"] = {"rope_type": "default", "factor": 1}
        if fields.get("rope_parameters"):
            fields["rope_parameters"]["factor"] = 1
    match family:
        case "bailing_hybrid" if "linear_head_dim" in fields:
            fields.update(architectures=["BailingMoeV3ForCausalLM"], head_dim=fields["linear_head_dim"])
        case "exaone4" if layer_types:
            pattern = "".join("L" if kind == "sliding_attention" else "G" for kind in layer_types)
            fields["sliding_window_pattern"] = pattern if "L" in pattern else None
        case "exaone_moe" if is_moe:
            fields["is_moe_layer"] = is_moe
        case "gemma4" if "per_layer_config" in fields:
            layer: Config = next(iter(fields["per_layer_config"].values()), {})
            fields["global_head_dim"] = layer.get("head_dim", fields["head_dim"])
            fields["num_global_key_value_heads"] = layer.get("num_key_value_heads")
        case "glm_moe_dsa" if not fields.get("indexer_types"):
            fields["indexer_types"] = _list_indexer_types(fields)
        case "gpt_bigcode" if not fields.get("n_inner"):
            fields["n_inner"] = 4 * fields["n_embd"]
        case "granitemoehybrid":
            older_names = {"linear_attention": "mamba", "full_attention": "attention"}
            fields["layer_types"] = [older_names.get(kind, kind) for kind in layer_types]
        case "kimi_linear" if layer_types and "linear_head_dim" in fields:
            fields["linear_attn_config"] = {
                "head_dim": fields["linear_head_dim"],
                "num_heads": fields["linear_num_heads"],
                "short_conv_kernel_size": fields["linear_conv_kernel_dim"],
                "kda_layers": [number for number, kind in enumerate(layer_types, 1) if kind == "linear_attention"],
                "full_attn_layers": [number for number, kind in enumerate(layer_types, 1) if kind == "full_attention"],
            }
        case "mimo_v2_flash" if layer_types and is_moe:
            fields["hybrid_layer_pattern"] = [int(kind == "sliding_attention") for kind in layer_types]
            fields["moe_layer_freq"] = list(map(int, is_moe))
            fields["sliding_window_size"] = fields["sliding_window"]
            fields.setdefault("swa_num_key_value_heads", 2 * fields["num_key_value_heads"])
            fields.setdefault("partial_rotary_factor", get_rope_parameters(fields)["partial_rotary_factor"])
        case "mimo_v2_flash" if not layer_types:  # The published window size leaves out the query's own position.
            kinds = ("full_attention", "sliding_attention")
            fields["layer_types"] = [kinds[flag] for flag in fields["hybrid_layer_pattern"]]
            fields["sliding_window"] = fields["sliding_window_size"] = fields["sliding_window_size"] + 1
        case "lfm2" if layer_types:
            fields["full_attn_idxs"] = [index for index, kind in enumerate(layer_types) if kind == "full_attention"]
        case "mamba2":
            fields.setdefault("intermediate_size", fields["num_heads"] * fields["head_dim"])
        case "minicpm3" if not fields.get("q_lora_rank"):
            raise ValueError("q_lora_rank must be set")
        case "minicpm3":  # mlx-lm scales the logits only if the head is untied, so the head gets the embedding.
            fields["tie_word_embeddings"] = False
        case "minimax_m2" | "minimax_m3_vl" if "partial_rotary_factor" in fields or "rotary_dim" not in fields:
            fields["rotary_dim"] = int(fields["head_dim"] * fields.get("partial_rotary_factor", 1))
        case _:
            pass


def _list_indexer_types(fields: Config) -> list[str]:
    """Return whether each layer has its own sparse attention indexer (`full`) or reuses a selection (`shared`)."""
    if pattern := fields.get("index_topk_pattern"):
        return ["shared" if kind in ("S", "shared") else "full" for kind in pattern]
    interval, first = max(1, fields.get("index_topk_freq", 1)), fields.get("index_skip_topk_offset", 2) - 1
    layers = range(min(fields["num_hidden_layers"], _MAX_LAYERS))
    return ["shared" if max(0, index - first) % interval else "full" for index in layers]
