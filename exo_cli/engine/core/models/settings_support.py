"""Which architectures are verified against transformers, and which of their settings the MLX engine refuses.

tests/oracle changes each setting of each architecture in turn, and requires transformers' logits or a refusal.
`make docs` generates the support table from this module.
"""

import json
import math
from collections.abc import Iterator

from exo_cli.engine.core.models.model_config import (
    LAYER_INTERVAL_KEYS,
    Config,
    get_family,
    get_text_fields,
)


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


VERIFIED_FAMILIES = _names(
    """
    afmoe apertus bailing_hybrid cohere cohere2 dbrx deepseek_v2 deepseek_v3 deepseek_v32 dots1 ernie4_5 ernie4_5_moe
    exaone exaone4 exaone_moe falcon_h1 falcon_mamba gemma gemma2 gemma3 gemma4 glm glm4 glm4_moe glm4_moe_lite
    glm_moe_dsa gpt2 gpt_bigcode gpt_neox gpt_oss gptj granite granitemoe granitemoehybrid helium hunyuan_v1_dense
    internlm3 jamba kimi_linear laguna lfm2 lfm2_moe llama llama4 longcat_flash mamba mamba2 mellum mimo_v2_flash
    minicpm3 minimax_m2 minimax_m3_vl ministral3 mistral mistral4 mixtral muse_glimmer muse_spark nanochat nemotron
    nemotron_h olmo2 olmo3 olmo_hybrid olmoe phi phi3 phimoe qwen2 qwen2_moe qwen3 qwen3_5 qwen3_moe qwen3_next
    recurrent_gemma seed_oss smollm3 stablelm starcoder2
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
FIXED_SETTINGS: tuple[tuple[str, tuple[object, ...], frozenset[str]], ...] = (
    ("hidden_act", ("silu", "swish"), VERIFIED_FAMILIES - _OTHER_ACTIVATIONS),
    ("hidden_act", ("gelu", *_TANH_GELU), _names("gemma gpt_neox starcoder2")),
    ("hidden_act", _TANH_GELU, _names("phi")),
    ("hidden_act", ("relu2",), _names("nanochat nemotron")),
    ("hidden_act", ("xielu",), _names("apertus")),
    ("hidden_activation", _TANH_GELU, _names("gemma2 gemma3 gemma4 recurrent_gemma")),
    ("hidden_activation", ("silu",), _names("muse_glimmer")),
    ("activation_function", _TANH_GELU, _names("gpt2 gptj")),
    ("activation_function", ("gelu", *_TANH_GELU), _names("gpt_bigcode")),
    ("mamba_hidden_act", ("silu",), _names("nemotron_h")),
    ("mlp_hidden_act", ("relu2",), _names("nemotron_h")),
    ("attention_bias", (False,), _names("afmoe apertus dots1 falcon_h1 gemma gemma2 gemma3 gemma4 laguna")),
    ("attention_bias", (True,), _names("gpt_neox gpt_oss")),
    ("mlp_bias", (False,), _names("deepseek_v2 falcon_h1")),
    ("mamba_proj_bias", (False,), _names("falcon_h1")),
    ("projectors_bias", (False,), _names("falcon_h1")),
    ("use_bias", (False,), _names("ernie4_5_moe")),
    ("tie_word_embeddings", (True,), _names("cohere cohere2 gemma gemma2 gpt2 lfm2 lfm2_moe")),
    ("attention_in_multiplier", (1,), _names("falcon_h1")),
    ("mamba_n_groups", (1,), _names("falcon_h1")),
    ("time_step_limit", ([0, math.inf],), _names("falcon_h1")),
    ("final_logit_softcapping", (), _names("gemma3")),
    ("use_bidirectional_attention", (False,), _names("gemma gemma2 gemma3")),
    ("use_bidirectional_attention", (False, "vision"), _names("gemma4")),
    ("gating", (True, "per-head"), _names("laguna")),
    ("use_expert_bias", (True,), _names("lfm2_moe")),
    ("multi_query", (True,), _names("gpt_bigcode")),
    ("scale_attn_by_inverse_layer_idx", (False,), _names("gpt2")),
    ("scale_attn_weights", (True,), _names("gpt2 gpt_bigcode")),
    ("swiglu_alpha", (1.702,), _names("gpt_oss")),
    ("swiglu_limit", (7,), _names("gpt_oss")),
)
"""Settings that mlx-lm does not read: the key, the values that it implements besides null, and the families."""
FIXED_HEAD_DIM = _names("cohere2 exaone internlm3")
"""Families in which `head_dim` must be `hidden_size` over the number of heads."""
LISTS_DENSE_LAYERS = _names("exaone_moe laguna mimo_v2_flash minimax_m3_vl")
"""Families in which mlx-lm accepts any `mlp_layer_types`. In the others, the dense layers must come first."""


def is_verified(config: Config) -> bool:
    """Return whether a model's architecture is verified, and not replaced by remote code."""
    return "model_file" not in config and get_family(config) in VERIFIED_FAMILIES


def find_unsupported_setting(config: Config) -> str | None:
    """Return why the MLX engine cannot run a model with this normalized config correctly, or None."""
    if "model_file" in config:
        return None
    fields, model_type = get_text_fields(config), config.get("model_type")
    if model_type == "olmo":  # Importing mlx-lm's module exits the process.
        return "the MLX engine does not support model_type olmo"
    for key, requirement in _check_settings(fields, get_family(config)):
        value = json.dumps(fields.get(key))
        return f"the MLX engine cannot run {model_type} with {key} = {value:.60}: it must be {requirement}"
    return None


def format_values(values: tuple[object, ...]) -> str:
    """Format the values that a fixed setting may have."""
    return " or ".join(map(json.dumps, values or (None,)))


def _check_settings(fields: Config, family: str) -> Iterator[tuple[str, str]]:
    """Yield each key that cannot be honored, and what its value must be."""
    for key, values, families in FIXED_SETTINGS:
        if family in families and fields.get(key) not in (None, *values):
            yield key, format_values(values)
    head_dim = family in FIXED_HEAD_DIM and fields.get("head_dim")
    if head_dim and head_dim * fields["num_attention_heads"] != fields["hidden_size"]:
        yield "head_dim", "hidden_size / num_attention_heads"
    if family in ("gpt2", "gptj") and fields.get("n_inner") not in (None, 4 * fields["n_embd"]):
        yield "n_inner", "4 * n_embd"
    layer_types = fields.get("layer_types") or []
    if layer_types and family in LAYER_INTERVAL_KEYS:
        interval = fields[LAYER_INTERVAL_KEYS[family]]
        if any((kind == "full_attention") == bool(number % interval) for number, kind in enumerate(layer_types, 1)):
            yield "layer_types", "full_attention in every n-th layer"
    if family == "minimax" and "linear_attention" in layer_types:
        yield "layer_types", "full_attention in every layer"
    mlp_types = fields.get("mlp_layer_types") or []
    if family in VERIFIED_FAMILIES - LISTS_DENSE_LAYERS and mlp_types != sorted(mlp_types):
        yield "mlp_layer_types", "dense only in the first layers"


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
