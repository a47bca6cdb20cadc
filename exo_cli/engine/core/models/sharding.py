"""Decide from config.json how a model can be sharded, so that placement can refuse before any download."""

import math
from collections.abc import Mapping

from exo_cli.engine.core.models.architectures import ARCHITECTURES
from exo_cli.engine.core.models.config_fields import read_size
from exo_cli.engine.core.models.tensor_split import SplitDimension, TensorUnits
from exo_cli.engine.core.models.weight_files import get_text_config

MAX_TENSOR_RANKS = 128
_MLP_KEYS = ("moe_intermediate_size", "intermediate_size", "shared_expert_intermediate_size", "share_expert_dim")
_THIRD_PARTY_GROUP_SIZE = 32


def is_splittable(config: Mapping[str, object]) -> bool:
    """Return whether a model may be pipelined, subject to its split check. That check never runs remote code."""
    return "model_file" not in config


def tensor_parallel_sizes(config: Mapping[str, object]) -> tuple[int, ...] | None:
    """Return the rank counts that give each rank a part of every block, or None without tensor parallelism."""
    if (blocks := _split_dimensions(config)) is None:
        return None
    max_ranks = min((dimension.max_ranks for dimensions in blocks for dimension in dimensions), default=0)
    return tuple(range(2, min(max_ranks, MAX_TENSOR_RANKS) + 1))


def count_tensor_units(config: Mapping[str, object]) -> TensorUnits | None:
    """Return how many equal units each kind of block can be cut into, or None if the model has no tensor parallelism.

    The result also has each block's width, from which placement checks whether a rank's slice suits the fast kernels.
    """
    if (blocks := _split_dimensions(config)) is None:
        return None
    attention, recurrent, mlps = blocks
    # A block can have variants, such as full and sliding attention, so take the gcd, which divides all of them.
    # If the model lacks a kind of block, the list is empty and its gcd is 0.
    attention_width = math.gcd(*(dimension.width for dimension in attention))
    recurrent_width = math.gcd(*(dimension.width for dimension in recurrent))
    main_mlp = mlps[0] if mlps else None  # Any experts are listed before the dense MLP, and hold most of the weights.
    mlp_width = main_mlp.width if main_mlp else 0
    return TensorUnits(
        attention=math.gcd(*(dimension.n_units for dimension in attention)),
        recurrent=math.gcd(*(dimension.n_units for dimension in recurrent)),
        # An MLP has no heads to cut between, so runners cut it at multiples that suit the CPU kernels.
        mlp=main_mlp.align_to_kernels().n_units if main_mlp else 0,
        widths=(attention_width, recurrent_width, mlp_width),
    )


def _split_dimensions(config: Mapping[str, object]) -> tuple[list[SplitDimension], ...] | None:
    """Return the dimensions that tensor parallelism divides, as lists for attention, recurrent blocks and MLPs.

    Return None if the architecture has no tensor parallelism.
    """
    architecture = ARCHITECTURES.get(str(config.get("model_type")))
    if architecture is None or not architecture.supports_tensor_parallel:
        return None
    fields = get_text_config(config)
    attention = [_attention_dimension(fields)]
    sliding_fields = fields.get("attention_other_setting")  # Overrides for the sliding-window layers.
    if isinstance(sliding_fields, dict):
        attention.append(_attention_dimension({**fields, **sliding_fields}))
    recurrent = []
    if n_key_heads := read_size(fields, "linear_num_key_heads"):  # Each key head serves a group of value heads.
        dimension = SplitDimension(
            n_groups=n_key_heads,
            heads_per_group=max(1, read_size(fields, "linear_num_value_heads") // n_key_heads),
            head_size=read_size(fields, "linear_value_head_dim"),
            alignment=_max_quantization_group_size(fields, "out_proj"),
        )
        recurrent.append(dimension)
    mlp_widths = (read_size(fields, key) for key in _MLP_KEYS)  # The first key is for the experts, if there are any.
    mlp_alignment = _max_quantization_group_size(fields, "down_proj")
    mlps = [SplitDimension(width, alignment=mlp_alignment) for width in mlp_widths if width]
    return attention, recurrent, mlps


def _attention_dimension(fields: Mapping[str, object]) -> SplitDimension:
    """Describe the input of attention's output projection: a group per KV head, each with its query heads."""
    n_heads = read_size(fields, "num_attention_heads") or 1
    n_groups = read_size(fields, "num_attention_groups") or read_size(fields, "num_key_value_heads") or n_heads
    if "kv_lora_rank" in fields:  # Each head derives its own keys and values from the latent vector.
        n_groups = n_heads
    head_size = (
        read_size(fields, "v_head_dim") or read_size(fields, "head_dim") or read_size(fields, "hidden_size") // n_heads
    )
    heads_per_group = max(1, n_heads // n_groups)
    return SplitDimension(n_groups, heads_per_group, head_size, _max_quantization_group_size(fields, "o_proj"))


def _max_quantization_group_size(fields: Mapping[str, object], module: str) -> int:
    """Return the largest quantization group size of the modules with this name, or 1 for an unquantized model."""
    quantization = fields.get("quantization") or fields.get("quantization_config")
    if not isinstance(quantization, dict):
        return 1
    overrides = [value for path, value in quantization.items() if path.endswith(module) and isinstance(value, dict)]
    largest = max(read_size(settings, "group_size") for settings in (quantization, *overrides))
    return largest or _THIRD_PARTY_GROUP_SIZE  # Formats other than MLX's may state no group size.
