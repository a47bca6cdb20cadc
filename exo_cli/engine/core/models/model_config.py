"""Normalize `config.json`, so that mlx-lm, mlx-vlm and the memory model read what transformers would.

transformers 5 renamed keys, moved the RoPE settings into `rope_parameters`, and replaced intervals with lists.
mlx-lm mostly reads the older keys, and silently takes a default for one that is missing. tests/oracle compares the two.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from exo_cli.engine.core.models.config_fields import (
    Config,
    get_rope_parameters,
    get_text_fields,
    has_rope_per_layer_type,
)
from exo_cli.engine.core.models.families import resolve_family
from exo_cli.engine.core.models.families.record import ConfigRules
from exo_cli.engine.core.models.text_halves import is_text_half, wrap_text_half

__all__ = [
    "Config",
    "get_family",
    "get_rope_parameters",
    "get_text_fields",
    "has_rope_per_layer_type",
    "normalize_config",
]


def get_family(config: Config) -> str:
    """Return the `model_type` of the language model, with one name for all types that share its layers."""
    return resolve_family(config).name


def normalize_config(config: Mapping[str, object]) -> Config:
    """Return a copy of a config that also has each setting under the key that mlx-lm reads. Idempotent.

    A text-only checkpoint (`TYPE_text`) of a multimodal model is restated as `TYPE`, which mlx-lm supports.

    Raises:
        ValueError: A setting has the wrong type, or one that it depends on is missing.
    """
    try:
        normalized: Config = _decode_floats(dict(config))
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    if "model_file" in normalized:  # Remote code defines its own keys.
        return normalized
    fields = get_text_fields(normalized)  # `normalized` itself or its `text_config`. The steps below edit it in place.
    rules = resolve_family(normalized).config
    has_text_config = fields is not normalized
    try:
        if has_text_config:
            _sync_outer_and_text_config(normalized, fields, rules)
        _apply_family_rules(fields, rules)
        if not has_text_config and is_text_half(normalized):
            return normalize_config(wrap_text_half(normalized))
    except (TypeError, LookupError, AttributeError, ArithmeticError) as error:
        raise ValueError(f"a setting is missing or has the wrong type: {error}") from error
    return normalized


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


def _sync_outer_and_text_config(outer_config: Config, text_config: Config, rules: ConfigRules) -> None:
    """Copy settings between a multimodal config and its nested `text_config`. Both are edited in place."""
    if rules.merge_outer:  # This family-specific hook fills in `text_config`, based on `outer_config`.
        rules.merge_outer(outer_config, text_config)
    if "vocab_size" in text_config:
        outer_config.setdefault("vocab_size", text_config["vocab_size"])


def _apply_family_rules(fields: Config, rules: ConfigRules) -> None:
    """Add the settings that mlx-lm expects for a model family to the config `fields`, in place."""
    for key, value in rules.implied.items():  # transformers hard-codes these values, but mlx-lm needs them as settings.
        fields.setdefault(key, value)
    must_build_rope_parameters = rules.needs_rope_parameters and "rope_theta" in fields
    if fields.get("rope_parameters") or must_build_rope_parameters:
        _sync_rope_keys(fields)  # Fills in both `rope_parameters` and the older top-level keys.
    for mlx_key, transformers_key in rules.renamed.items():
        if transformers_key in fields:
            fields.setdefault(mlx_key, fields[transformers_key])
    _derive_layer_schedule(fields, rules)
    if rules.needs_head_dim and not fields.get("head_dim"):
        fields["head_dim"] = fields["hidden_size"] // fields["num_attention_heads"]
    if rules.derive:
        rules.derive(fields)


def _sync_rope_keys(fields: Config) -> None:
    """Copy a config's RoPE settings to the older top-level keys that mlx-lm reads, in place."""
    # These settings are combined from `rope_parameters`, `rope_scaling` and the top-level keys.
    full_attention_rope = get_rope_parameters(fields)
    if has_rope_per_layer_type(fields):
        sliding_rope = get_rope_parameters(fields, "sliding_attention")
        if sliding_rope.get("rope_theta"):  # For sliding attention, mlx-lm reads only the base frequency.
            fields["rope_local_base_freq"] = sliding_rope["rope_theta"]
    else:
        fields["rope_parameters"] = full_attention_rope
    _write_top_level_rope(fields, full_attention_rope)


def _write_top_level_rope(fields: Config, rope: Config) -> None:
    """Write `rope`, the RoPE settings of the full attention layers, to the top-level keys of the config `fields`."""
    if "rope_theta" in rope:
        fields["rope_theta"] = rope["rope_theta"]
    # A top-level `partial_rotary_factor` applies to all layers, which is wrong if each layer type has its own settings.
    if "partial_rotary_factor" in rope and not has_rope_per_layer_type(fields):
        fields["partial_rotary_factor"] = rope["partial_rotary_factor"]
    # All other settings belong under `rope_scaling`. That includes `mrope_section`, which configures multimodal RoPE.
    is_scaled = rope["rope_type"] != "default" or "mrope_section" in rope
    scaling = {key: value for key, value in rope.items() if key not in ("rope_theta", "partial_rotary_factor")}
    fields["rope_scaling"] = scaling if is_scaled else None
    if "original_max_position_embeddings" in rope:
        fields.setdefault("original_max_position_embeddings", rope["original_max_position_embeddings"])


def _derive_layer_schedule(fields: Config, rules: ConfigRules) -> None:
    """Turn per-layer lists into the intervals and counts that mlx-lm reads."""
    layer_types = fields.get("layer_types")
    if rules.layer_interval_key and layer_types:  # With an interval of n, every n-th layer has full attention.
        fields[rules.layer_interval_key] = _count_layers_before("full_attention", layer_types) + 1
    if mlp_types := fields.get("mlp_layer_types"):
        fields["first_k_dense_replace"] = _count_layers_before("sparse", mlp_types)


def _count_layers_before(wanted: str, layer_types: Iterable[str]) -> int:
    """Return the index of the first layer of the type `wanted`, or the number of layers if there is none."""
    return [*layer_types, wanted].index(wanted)
