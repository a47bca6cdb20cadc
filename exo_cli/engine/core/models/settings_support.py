"""Which architectures are verified against transformers, and which of their settings the MLX engine refuses.

tests/oracle changes each setting of each architecture in turn, and requires transformers' logits or a refusal.
`make docs` generates the support table from this module.
"""

import json
import math
from collections.abc import Callable
from typing import Any, NamedTuple

from exo_cli.engine.core.models.model_config import (
    LAYER_INTERVAL_KEYS,
    Config,
    get_family,
    get_rope_parameters,
    get_text_fields,
    normalize_config,
)


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


VERIFIED_FAMILIES = _names(
    """
    afmoe apertus bailing_hybrid cohere cohere2 dbrx deepseek_v2 deepseek_v3 deepseek_v32 dots1 ernie4_5 ernie4_5_moe
    exaone exaone4 exaone_moe falcon_h1 falcon_mamba gemma gemma2 gemma3 gemma3n gemma4 glm glm4 glm4_moe glm4_moe_lite
    glm_moe_dsa gpt2 gpt_bigcode gpt_neox gpt_oss gptj granite granitemoe granitemoehybrid helium hunyuan_v1_dense
    internlm3 jamba kimi_linear laguna lfm2 lfm2_moe llama llama4 longcat_flash mamba mamba2 mellum mimo_v2_flash
    minicpm3 minimax_m2 minimax_m3_vl ministral3 mistral mistral4 mixtral muse_glimmer nanochat nemotron nemotron_h
    olmo2 olmo3 olmo_hybrid olmoe phi phi3 phimoe qwen2 qwen2_moe qwen3 qwen3_5 qwen3_moe qwen3_next recurrent_gemma
    seed_oss smollm3 solar_open stablelm starcoder2
    """
)
"""Values of `get_family`. Other architectures run as mlx-lm implements them."""
_MASKED_WINDOWS = _names(
    "dots1 gemma2 ministral3 mistral mixtral phi3 phimoe qwen2 qwen2_moe qwen3 qwen3_moe starcoder2"
)


_TANH_GELU = ("gelu_pytorch_tanh", "gelu_new", "gelu_fast")
_OTHER_ACTIVATIONS = _names(
    "apertus gemma gemma2 gemma3 gemma4 gpt_neox minimax_m3_vl nanochat nemotron phi starcoder2"
)
_NO_ATTENTION_BIAS = _names(
    """
    afmoe apertus bailing_hybrid dots1 falcon_h1 gemma gemma2 gemma3 gemma3n gemma4 kimi_linear laguna mellum
    mimo_v2_flash muse_glimmer nanochat qwen3 qwen3_moe recurrent_gemma
    """
)
FIXED_SETTINGS: tuple[tuple[str, tuple[object, ...], frozenset[str]], ...] = (
    ("hidden_act", ("silu", "swish"), VERIFIED_FAMILIES - _OTHER_ACTIVATIONS),
    ("hidden_act", ("gelu", *_TANH_GELU), _names("gemma gpt_neox starcoder2")),
    ("hidden_act", _TANH_GELU, _names("phi")),
    ("hidden_act", ("relu2",), _names("nanochat nemotron")),
    ("hidden_act", ("xielu",), _names("apertus")),
    ("hidden_activation", _TANH_GELU, _names("gemma2 gemma3 gemma3n gemma4 recurrent_gemma")),
    ("hidden_activation", ("silu",), _names("muse_glimmer")),
    ("activation_function", _TANH_GELU, _names("gpt2 gptj")),
    ("activation_function", ("gelu", *_TANH_GELU), _names("gpt_bigcode")),
    ("mamba_hidden_act", ("silu",), _names("nemotron_h")),
    ("mlp_hidden_act", ("relu2",), _names("nemotron_h")),
    ("attention_bias", (False,), _NO_ATTENTION_BIAS),
    ("attention_bias", (True,), _names("gpt_neox gpt_oss phimoe")),
    ("mlp_bias", (False,), _names("deepseek_v2 falcon_h1 minicpm3")),
    ("mamba_proj_bias", (False,), _names("falcon_h1")),
    ("projectors_bias", (False,), _names("falcon_h1")),
    ("use_bias", (False,), _names("ernie4_5_moe nemotron_h")),
    ("use_bias", (True,), _names("starcoder2")),
    ("lm_head_bias", (True,), _names("phimoe")),
    ("qkv_bias", (True,), _names("qwen2_moe")),
    ("qk_layernorm", (False,), _names("phi")),
    ("clip_qkv", (), _names("olmoe")),
    ("norm_topk_prob", (False,), _names("qwen2_moe")),
    ("mlp_only_layers", ([],), _names("qwen2_moe")),
    ("decoder_sparse_step", (1,), _names("qwen2_moe")),
    ("rope_scaling", (), _names("nanochat")),
    ("final_logit_softcapping", (15,), _names("nanochat")),
    ("tie_word_embeddings", (True,), _names("cohere cohere2 gemma gemma2 gemma3n gpt2 lfm2 lfm2_moe")),
    ("attention_in_multiplier", (1,), _names("falcon_h1")),
    ("time_step_limit", ([0, math.inf],), _names("falcon_h1")),
    ("final_logit_softcapping", (), _names("gemma3")),
    ("use_bidirectional_attention", (False,), _names("gemma gemma2 gemma3")),
    ("use_bidirectional_attention", (False, "vision"), _names("gemma4")),
    ("gating", (True, "per-head"), _names("laguna")),
    ("use_expert_bias", (True,), _names("lfm2_moe")),
    ("moe_layers", ([],), _names("llama4_text")),
    ("moe_renormalize", (True,), _names("bailing_hybrid")),
    ("multi_query", (True,), _names("gpt_bigcode")),
    ("scale_attn_by_inverse_layer_idx", (False,), _names("gpt2")),
    ("scale_attn_weights", (True,), _names("gpt2 gpt_bigcode")),
    ("swiglu_alpha", (1.702,), _names("gpt_oss")),
    ("swiglu_limit", (7,), _names("gpt_oss")),
)
"""Settings that mlx-lm does not read: the key, the values that it implements besides null, and the families."""


class Rule(NamedTuple):
    """A requirement on a setting that depends on others. `holds` is not asked if it is absent or null."""

    key: str
    requirement: str
    families: frozenset[str]
    holds: Callable[[Any, Config], bool]


def _has_interval(layers: list[object], special: object, interval: int) -> bool:
    return all((kind == special) == (number % interval == 0) for number, kind in enumerate(layers, 1))


RULES = (
    Rule("no_rope_layers", "0 in every fourth layer", _names("llama4"), lambda flags, _: _has_interval(flags, 0, 4)),
    Rule(
        "head_dim",
        "hidden_size / num_attention_heads",
        _names("cohere2 exaone internlm3 mixtral recurrent_gemma"),
        lambda size, fields: size * fields["num_attention_heads"] == fields["hidden_size"],
    ),
    Rule("attention_bias", "false", _names("llama4_text"), lambda has_bias, _: not has_bias),
    Rule("rope_scaling", "other than YaRN", _names("llama4_text"), lambda rope, _: "yarn" not in rope.values()),
    Rule("n_inner", "4 * n_embd", _names("gpt2 gptj"), lambda size, fields: size == 4 * fields["n_embd"]),
    Rule(
        "layer_types",
        "full_attention in every n-th layer",
        frozenset(LAYER_INTERVAL_KEYS),
        lambda kinds, _: _has_interval(kinds, "full_attention", [*kinds, "full_attention"].index("full_attention") + 1),
    ),
    Rule(
        "layer_types",
        "full_attention in every fourth layer",
        _names("llama4"),
        lambda kinds, _: _has_interval(kinds, "full_attention", 4),
    ),
    Rule(
        "layer_types",
        "full_attention every layer_group_size layers",
        _names("bailing_hybrid"),
        lambda kinds, fields: _has_interval(kinds, "full_attention", fields["layer_group_size"]),
    ),
    Rule("layer_types", "full_attention only", _names("minimax"), lambda kinds, _: "linear_attention" not in kinds),
    Rule("attn_type_list", "1 only", _names("minimax"), lambda kinds, _: 0 not in kinds),
    Rule(
        "mlp_layer_types",
        "dense in the first layers only",
        _names("bailing_hybrid deepseek_v32 glm4_moe_lite glm_moe_dsa kimi_linear"),
        lambda kinds, _: kinds == sorted(kinds),
    ),
    Rule("mlp_layer_types", "sparse only", _names("mellum"), lambda kinds, _: "dense" not in kinds),
    Rule(
        "attention_chunk_size",
        "at least max_position_embeddings",
        _names("llama4_text"),
        lambda size, fields: size >= fields.get("max_position_embeddings", 0),
    ),
    Rule(
        "attn_temperature_tuning",
        "false, unless every layer has RoPE",
        _names("llama4_text"),
        lambda is_on, fields: not is_on or all(fields.get("no_rope_layers") or ()),
    ),
)
_LONGROPE = "LongRoPE always uses `long_factor`. transformers uses `short_factor` up to the original context length."
EXCEPTIONS = {
    "bitnet": "Not verified: mlx-lm reads only packed ternary weights, which transformers does not write.",
    "kimi_k25": "Cannot be split once transformers has saved it again, which renames its layers.",
    "llama4": "The QK norm has an epsilon of 1e-6, not `rms_norm_eps`.",
    "minimax": "Refused with linear attention: mlx-lm implements MiniMax-M2 under this name, not MiniMax-01.",
    "muse_spark": "Not verified: mlx-lm runs it only on Metal, and rounds to bfloat16 inside its layers.",
    "nanochat": "Norms have an epsilon of 1e-5, not `rms_norm_eps`.",
    "nemotron_h": "Time steps are clamped to `time_step_limit`. transformers clamps them to `time_step_min`.",
    "olmo": "Refused: mlx-lm reads only the format of the ai2-olmo package.",
    "pixtral": "Not verified: in transformers, this name is a vision encoder. Its language models are `llava`.",
    "step3p5": "Not verified: transformers has no language model of this type on its own.",
    **dict.fromkeys(("minicpm3", "phi3", "phimoe"), _LONGROPE),
}
"""By `model_type`: why an architecture that both libraries have is not verified, or how it differs."""
_UNCORRECTED = _names("llama mistral qwen2 qwen3 qwen3_moe smollm3")


def is_verified(config: Config) -> bool:
    """Return whether a model's architecture is verified, and not replaced by remote code."""
    return "model_file" not in config and get_family(config) in VERIFIED_FAMILIES


def may_need_correction(config: Config) -> bool:
    """Return whether mlx-lm alone may compute something else from this stored config than the MLX engine does."""
    if normalize_config(config) != config:
        return True
    fields, family = get_text_fields(config), get_family(config)
    return is_verified(config) and (
        family not in _UNCORRECTED
        or get_rope_parameters(fields)["rope_type"] not in ("default", "llama3" if family == "llama" else None)
        or any(list_masked_windows(fields, family))
    )


def find_unsupported_setting(config: Config) -> str | None:
    """Return why the MLX engine cannot run a model with this normalized config correctly, or None."""
    if "model_file" in config:
        return None
    fields, family, model_type = get_text_fields(config), get_family(config), config.get("model_type")
    if model_type == "olmo":  # Importing mlx-lm's module exits the process.
        return "the MLX engine does not support model_type olmo"
    if model_type == "llama4_text":  # In mlx-lm, this is a dense model with plain attention, unlike llama4.
        family = model_type
    unmet = [
        (key, format_values(values))
        for key, values, families in FIXED_SETTINGS
        if {family, get_family(config)} & families and fields.get(key) not in (None, *values)
    ]
    for key, requirement, families, holds in RULES:
        if family in families and fields.get(key) is not None and not holds(fields[key], fields):
            unmet.append((key, requirement))
    if not unmet:
        return None
    key, requirement = unmet[0]
    return f"{model_type} with {key} = {json.dumps(fields[key]):.60} is not supported: it must be {requirement}"


def format_values(values: tuple[object, ...]) -> str:
    """Format the values that a fixed setting may have."""
    return " or ".join(map(json.dumps, values or (None,)))


def list_masked_windows(fields: Config, family: str) -> list[int | None]:
    """Return each layer's sliding window where mlx-lm ignores it. It is applied as a mask, over a full cache."""
    window, layer_types = fields.get("sliding_window"), fields.get("layer_types")
    if family not in _MASKED_WINDOWS or not window or window >= fields.get("max_position_embeddings", window + 1):
        return []
    if family.startswith("qwen") and not fields.get("use_sliding_window"):
        return []
    layers = range(fields["num_hidden_layers"])
    if layer_types:
        is_sliding = [kind == "sliding_attention" and family not in ("ministral3", "mistral") for kind in layer_types]
    elif family in ("gemma2", "qwen2_moe"):
        is_sliding = [index % 2 == 0 and index < fields.get("max_window_layers", index + 1) for index in layers]
    else:
        first = fields.get("max_window_layers", 28) if family in ("dots1", "qwen2", "qwen3") else 0
        is_sliding = [index >= first for index in layers]
    return [window if flag else None for flag in is_sliding]
