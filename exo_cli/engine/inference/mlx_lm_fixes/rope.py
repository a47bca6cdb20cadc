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
    """Replace the RoPE modules of the decoder layers."""
    for path, module in model.named_modules():
        built = module.get("rope")
        class_name = type(built).__name__
        if class_name not in _REPLACEABLE:
            continue
        if class_name == "RoPE" and quirks.scales_only_full_attention and not has_rope_per_layer_type(fields):
            continue
        parameters = _read_parameters(fields, path, built)
        if class_name == "SuScaledRoPE" and parameters["rope_type"] in ("longrope", "su"):
            built._scale = parameters.get("attention_factor") or built._scale
        # Dynamic NTK scaling starts beyond max_position_embeddings.
        elif parameters["rope_theta"] and parameters["rope_type"] != "dynamic":
            dims = getattr(built, "dims", None) or getattr(built, "dim", None) or fields["qk_rope_head_dim"]
            if quirks.default_partial_factor is not None:
                dims = int(module.head_dim * parameters.get("partial_rotary_factor", quirks.default_partial_factor))
            traditional = getattr(built, "traditional", quirks.is_traditional)
            if "kv_a_layernorm" in module:  # Only latent attention has this setting.
                traditional = fields.get("rope_interleave", traditional)
            module.rope = _create_rope(dims, traditional, parameters, fields.get("max_position_embeddings"))


def _read_parameters(fields: Config, path: str, built: Any) -> Config:
    """Return the RoPE settings of the attention module at `path`, to which mlx-lm gave the RoPE `built`."""
    if has_rope_per_layer_type(fields):
        layer_types = fields.get("layer_types")
        layer = LAYER_PATTERN.search(f"{path}.")
        layer_type = layer_types[int(layer[1])] if layer_types and layer else "full_attention"
        parameters = get_rope_parameters(fields, layer_type)
        parameters.pop("truncate", None)  # transformers reads this only from a flat `rope_parameters`.
    else:
        parameters = get_rope_parameters(fields)
    if fields.keys() & _OTHER_BASE_KEYS or "rope_theta" not in parameters:
        parameters["rope_theta"] = getattr(built, "base", None)
    return parameters


def _create_rope(dims: int, traditional: bool, parameters: Config, max_positions: int | None) -> Any:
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
    interpolated = mx.clip((mx.arange(dims // 2) - low) / (high - low or 0.001), 0, 1)
    periods = base ** (mx.arange(0, dims, 2) / dims) / (1 - interpolated + interpolated / factor)
    mscale = parameters.get("mscale")
    mscale_all_dim = parameters.get("mscale_all_dim")
    if not (mscale and mscale_all_dim):
        mscale, mscale_all_dim = 1, 0
    log_factor = math.log(max(factor, 1))
    default_scale = (1 + 0.1 * mscale * log_factor) / (1 + 0.1 * mscale_all_dim * log_factor)
    return periods, parameters.get("attention_factor") or default_scale
