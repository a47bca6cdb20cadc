"""Rebuild each layer's RoPE from the config. Many of mlx-lm's architectures ignore its scaling."""

import math
from importlib import import_module
from typing import Any

import mlx.core as mx

from exo_cli.engine.core.models.model_config import Config, get_rope_parameters, has_rope_per_layer_type
from exo_cli.engine.core.models.weight_files import LAYER_PATTERN
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import RopeQuirks

_REPLACEABLE = {"RoPE", "YarnRoPE", "SuScaledRoPE", "DeepseekV2YarnRotaryEmbedding"}
_OTHER_BASE_KEYS = {"attn_config", "layer_rope_theta", "swa_rope_theta"}
"""Keys from which mlx-lm takes a layer's base, in place of `rope_theta`."""


def fix_rope(model: Any, fields: Config, quirks: RopeQuirks) -> None:
    """Rebuild each attention module's RoPE from the language model's config `fields`, including its scaling."""
    for path, module in model.named_modules():
        old_rope = module.get("rope")
        class_name = type(old_rope).__name__
        if class_name not in _REPLACEABLE:
            continue
        # Families such as Gemma 3 scale only their full-attention layers, and give sliding layers a plain `RoPE`.
        is_sliding_layer = quirks.scales_only_full_attention and class_name == "RoPE"
        if is_sliding_layer and not has_rope_per_layer_type(fields):  # The config has no settings for sliding layers.
            continue
        parameters = _read_parameters(fields, path, old_rope)
        is_longrope = class_name == "SuScaledRoPE" and parameters["rope_type"] in ("longrope", "su")
        if is_longrope:  # mlx-lm's LongRoPE is kept, and only gets the config's attention factor.
            old_rope._scale = parameters.get("attention_factor") or old_rope._scale
            continue
        is_base_known = bool(parameters["rope_theta"])
        # Dynamic NTK scaling has no effect within `max_position_embeddings`, so the old RoPE is already right there.
        if is_base_known and parameters["rope_type"] != "dynamic":
            dims, traditional = _read_layout(module, fields, parameters, quirks)
            module.rope = _create_rope(dims, traditional, parameters, fields.get("max_position_embeddings"))


def _read_layout(attention: Any, fields: Config, rope_parameters: Config, quirks: RopeQuirks) -> tuple[int, bool]:
    """Return how many dimensions an attention module rotates, and whether it pairs adjacent ones (`traditional`).

    `fields` is the language model's whole config, and `rope_parameters` are the RoPE settings of this layer.
    """
    old_rope = attention.get("rope")
    # RoPE classes store their size as `dims` or `dim`. DeepSeek V2's class stores neither, so the config supplies it.
    dims = getattr(old_rope, "dims", None) or getattr(old_rope, "dim", None) or fields["qk_rope_head_dim"]
    # A family has a default factor only if it rotates part of each head and mlx-lm ignores the config's factor.
    if quirks.default_partial_factor is not None:
        rotated_fraction = rope_parameters.get("partial_rotary_factor", quirks.default_partial_factor)
        dims = int(attention.head_dim * rotated_fraction)
    traditional = getattr(old_rope, "traditional", quirks.is_traditional)
    is_latent_attention = "kv_a_layernorm" in attention
    if is_latent_attention:  # Only latent attention has the setting `rope_interleave`.
        traditional = fields.get("rope_interleave", traditional)
    return dims, traditional


def _read_parameters(fields: Config, path: str, old_rope: Any) -> Config:
    """Return the config's RoPE settings for the attention module at `path`, to which mlx-lm gave `old_rope`."""
    if has_rope_per_layer_type(fields):
        layer_types = fields.get("layer_types")
        layer_match = LAYER_PATTERN.search(f"{path}.")  # Group 1 is the layer's index, which a dot must follow.
        layer_type = layer_types[int(layer_match[1])] if layer_types and layer_match else "full_attention"
        parameters = get_rope_parameters(fields, layer_type)
        parameters.pop("truncate", None)  # transformers reads this only from a flat `rope_parameters`.
    else:
        parameters = get_rope_parameters(fields)
    if fields.keys() & _OTHER_BASE_KEYS or "rope_theta" not in parameters:
        parameters["rope_theta"] = getattr(old_rope, "base", None)  # Keep the base that mlx-lm chose.
    return parameters


def _create_rope(dims: int, traditional: bool, parameters: Config, max_positions: int | None) -> Any:
    """Build a RoPE module with mlx-lm, replacing its YaRN frequencies and scale with those of transformers."""
    base = parameters["rope_theta"]
    parameters = {"original_max_position_embeddings": max_positions, **parameters}
    rope = import_module("mlx_lm.models.rope_utils").initialize_rope(dims, base, traditional, parameters, max_positions)
    if parameters["rope_type"] == "yarn":
        rope._freqs, rope.mscale = _compute_yarn(dims, base, parameters)
    return rope


def _compute_yarn(dims: int, base: float, parameters: Config) -> tuple[mx.array, float]:
    """Return YaRN's periods and input scale (arXiv:2309.00071). mlx-lm lacks `truncate` and `attention_factor`."""
    factor = parameters["factor"]
    context = parameters["original_max_position_embeddings"]

    def find_frequency_index(n_turns: float) -> float:
        """Return the index of the frequency that makes `n_turns` rotations within the original context."""
        return dims / 2 * math.log(context / (2 * math.pi * n_turns), base)

    low = find_frequency_index(parameters.get("beta_fast") or 32)
    high = find_frequency_index(parameters.get("beta_slow") or 1)
    if parameters.get("truncate", True):
        low = math.floor(low)
        high = math.ceil(high)
    low = max(low, 0)
    high = min(high, dims - 1)
    # The ramp runs from 0 (frequency unchanged) at `low` to 1 (divided by `factor`) at `high`.
    ramp_width = high - low if high != low else 0.001
    ramp = mx.clip((mx.arange(dims // 2) - low) / ramp_width, 0, 1)
    periods = base ** (mx.arange(0, dims, 2) / dims) / (1 - ramp + ramp / factor)

    mscale = parameters.get("mscale")
    mscale_all_dim = parameters.get("mscale_all_dim")
    if not (mscale and mscale_all_dim):
        mscale, mscale_all_dim = 1, 0  # This gives the paper's scale, 1 + 0.1 ln(factor).
    log_factor = math.log(max(factor, 1))
    default_scale = (1 + 0.1 * mscale * log_factor) / (1 + 0.1 * mscale_all_dim * log_factor)
    return periods, parameters.get("attention_factor") or default_scale
