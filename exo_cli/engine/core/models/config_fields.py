"""Read values from a model's `config.json`, which is untrusted and comes in several styles."""

from collections.abc import Mapping, Sequence
from typing import Any, cast

Config = dict[str, Any]
_MAX_SIZE = 1_000_000


def get_text_fields(config: Config) -> Config:
    """Return the part of a config that describes the language model."""
    text: Any = config.get("text_config")
    return text if isinstance(config.get("text_config"), dict) else config


def read_size(fields: Mapping[str, object], *keys: str, default: int = 0) -> int:
    """Return the value of the first of `keys` that is an integer from 1 to `_MAX_SIZE`, or else `default`."""
    for key in keys:
        size = fields.get(key)
        if type(size) is int and 0 < size <= _MAX_SIZE:
            return size
    return default


def as_sequence(value: object) -> Sequence[object]:
    """Return a list or string, and anything else as an empty sequence."""
    return cast("Sequence[object]", value) if isinstance(value, list | str) else ()


def as_mapping(value: object) -> Mapping[str, object]:
    """Return a JSON object, and anything else as an empty one."""
    return cast("Mapping[str, object]", value) if isinstance(value, dict) else {}


def list_moe_flags(fields: Config) -> list[bool]:
    """Return whether each layer has experts, or nothing if the config has no `mlp_layer_types`."""
    return [kind == "sparse" for kind in fields.get("mlp_layer_types") or ()]


def get_rope_parameters(fields: Config, layer_type: str = "full_attention") -> Config:
    """Return a layer type's RoPE settings, merged from old and new config styles. `rope_type` is always set."""
    parameters = fields.get("rope_parameters") or {}
    if has_rope_per_layer_type(fields):
        parameters = parameters.get(layer_type) or {}
    top_level = {key: fields[key] for key in ("rope_theta", "partial_rotary_factor") if fields.get(key) is not None}
    # As in transformers, `rope_scaling` wins. Model cards tell users to add it for long contexts.
    scaling: Config = {}
    if layer_type == "full_attention":
        scaling = fields.get("rope_scaling") or {}
    # Configs name the type `rope_type` or `type`. The first one that is set wins, and the result has both.
    stated_types = (source.get(key) for source in (scaling, parameters) for key in ("rope_type", "type"))
    rope_type = next(filter(None, stated_types), "default")
    return {**top_level, **parameters, **scaling, "rope_type": rope_type, "type": rope_type}


def has_rope_per_layer_type(fields: Config) -> bool:
    """Return whether `rope_parameters` is keyed by layer type."""
    return any(isinstance(value, dict) for value in (fields.get("rope_parameters") or {}).values())
