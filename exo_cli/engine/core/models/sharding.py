"""Decide from config.json how a model can be sharded, so that placement can refuse before any download."""

from collections.abc import Mapping

from exo_cli.engine.core.models.architectures import ARCHITECTURES
from exo_cli.engine.core.models.weight_files import get_text_config, is_known_architecture

MAX_TENSOR_RANKS = 128
_SPLIT_KEYS = ("hidden_size", "num_attention_heads", "linear_num_key_heads", "linear_num_value_heads")
_KV_HEAD_KEYS = ("num_key_value_heads", "num_attention_groups")
_MLP_KEYS = ("intermediate_size", "moe_intermediate_size", "shared_expert_intermediate_size", "share_expert_dim")
_THIRD_PARTY_GROUP_SIZE = 32


def is_splittable(config: Mapping[str, object]) -> bool:
    """Return whether the architecture is known and its layers pass nothing but hidden states to each other."""
    if not is_known_architecture(config):
        return False
    fields, architecture = get_text_config(config), ARCHITECTURES[str(config["model_type"])]
    if any(isinstance(kinds := fields.get(key), list) and "shared" in kinds for key in architecture.shared_layer_lists):
        return False
    return not any(fields.get(key, True) for key in architecture.cross_layer_options)


def tensor_parallel_sizes(config: Mapping[str, object]) -> tuple[int, ...] | None:
    """Return the rank counts that split every layer evenly, or None if the architecture has no tensor parallelism."""
    architecture = ARCHITECTURES.get(str(config.get("model_type")))
    if architecture is None or not architecture.supports_tensor_parallel:
        return None
    fields = get_text_config(config)
    layer_configs = [fields]
    if isinstance(sliding_fields := fields.get("attention_other_setting"), dict):
        layer_configs.append({**fields, **sliding_fields})
    dimensions = [dimension for layer in layer_configs for dimension in _split_dimensions(layer)]
    kv_heads = [_get_size(layer, key) for layer in layer_configs for key in _KV_HEAD_KEYS]
    return tuple(
        ranks
        for ranks in range(2, MAX_TENSOR_RANKS + 1)
        if all(size % (unit * ranks) == 0 for size, unit in dimensions)
        and all(architecture.can_split_kv_heads(count, ranks) for count in kv_heads)
    )


def _split_dimensions(fields: Mapping[str, object]) -> list[tuple[int, int]]:
    """Return (size, indivisible unit) for each dimension that is split. An absent dimension has size 0."""
    head_dim = _get_size(fields, "v_head_dim") or _get_size(fields, "head_dim")
    attention_size = _get_size(fields, "num_attention_heads") * head_dim or _get_size(fields, "hidden_size")
    linear_attention_size = _get_size(fields, "linear_num_value_heads") * _get_size(fields, "linear_value_head_dim")
    mlp_group_size = _max_group_size(fields, "down_proj")
    return [
        *((_get_size(fields, key), 1) for key in _SPLIT_KEYS),
        *((_get_size(fields, key), mlp_group_size) for key in _MLP_KEYS),
        (attention_size, _max_group_size(fields, "o_proj")),
        (linear_attention_size, _max_group_size(fields, "out_proj")),
    ]


def _max_group_size(fields: Mapping[str, object], module: str) -> int:
    """Return the largest quantization group size of the modules with this name, or 1 for an unquantized model."""
    quantization = fields.get("quantization") or fields.get("quantization_config")
    if not isinstance(quantization, dict):
        return 1
    overrides = [value for path, value in quantization.items() if path.endswith(module) and isinstance(value, dict)]
    return max(_get_size(settings, "group_size") for settings in (quantization, *overrides)) or _THIRD_PARTY_GROUP_SIZE


def _get_size(fields: Mapping[str, object], key: str) -> int:
    value = fields.get(key)
    return value if type(value) is int and value > 0 else 0
