"""Maps from GGUF tensor names to MLX modules for common kinds of block. Each model family combines those it needs."""

from collections.abc import Callable
from functools import partial

from exo_cli.engine.core.models.config_fields import Config
from exo_cli.engine.core.models.gguf_architectures import GgufArchitecture, Rows, Settings, Target, Tensors
from exo_cli.engine.core.models.gguf_names import MODEL_TYPES_BY_TENSOR

ROPE_FREQS = "rope_freqs.weight"
LONGROPE_FACTORS = {"long_factor": "rope_factors_long.weight", "short_factor": "rope_factors_short.weight"}
_PLAIN_QKV: Tensors = {f"attn_{name}": f"self_attn.{name}_proj" for name in "qkv"}


def complete_tensors(architecture: GgufArchitecture) -> Tensors:
    """Return an architecture's own entries and those from `MODEL_TYPES_BY_TENSOR`, with the conversions they imply."""
    mapping = dict[str, str | Target | tuple[Target, ...]]()
    for (name, path), owners in MODEL_TYPES_BY_TENSOR.items():
        if (architecture.case or architecture.model_type) in owners.split():
            mapping[name] = path
    if architecture.has_interleaved_qk:
        mapping.update(INTERLEAVED_QK)
    mapping.update(architecture.tensors)
    if all(mapping.get(name) == path for name, path in _PLAIN_QKV.items()):  # Some files fuse these three.
        mapping = {**map_fused_qkv(), **mapping}
    for name, entry in mapping.items():
        if not isinstance(entry, str):
            continue
        if name == "ssm_a":  # Only Mamba-1, which has `ssm_x`, decays each state separately.
            mapping[name] = Target(entry, is_parameter=True, function="log_negated", is_flat="ssm_x" not in mapping)
        elif entry.endswith(("_bias", ".D", ".sinks")):
            mapping[name] = Target(entry, is_parameter=True, is_flat=True)
        elif name in ("ssm_conv1d", "shortconv.conv"):
            mapping[name] = Target(entry, is_float=True, new_axis=2)
        elif name in ("ffn_gate_inp", "ssm_norm"):
            mapping[name] = Target(entry, is_float=True, is_flat=name == "ssm_norm")
        elif architecture.has_offset_norms and entry.endswith("norm"):
            mapping[name] = Target(entry, function="decrement")
    return mapping


def _split(*parts: tuple[str, Callable[[Config], int]]) -> tuple[Target, ...]:
    """Return the targets of a tensor that concatenates modules. Each part is a path and a function for its rows."""
    row_counters = [count_rows for _, count_rows in parts]

    def select_rows(index: int, config: Config) -> list[Rows]:
        start = sum(count_rows(config) for count_rows in row_counters[:index])
        return [Rows(start, size=row_counters[index](config))]

    return tuple(Target(path, partial(select_rows, index)) for index, (path, _) in enumerate(parts))


def _count_head_rows(key: str, copies: int = 1) -> Callable[[Config], int]:
    return lambda config: int(copies * config[key] * config["head_dim"])


def map_fused_qkv(*, has_gate: bool = False) -> Tensors:
    """Map a tensor that holds queries, keys and values. With `has_gate`, each query head is followed by its gate."""
    queries = _count_head_rows("num_attention_heads", 2 if has_gate else 1)
    keys = _count_head_rows("num_key_value_heads")
    return {"attn_qkv": _split(("self_attn.q_proj", queries), ("self_attn.k_proj", keys), ("self_attn.v_proj", keys))}


def _deinterleave(path: str, heads_key: str) -> Target:
    """Describe how to convert the query or key projection at `path` from llama.cpp's interleaved RoPE order to MLX's.

    For example, in a head of size 6, the file's rows 0 1 2 3 4 5 are put in the order 0 2 4 1 3 5.
    """

    def select_rows(config: Config) -> list[Rows]:
        n_heads = config[heads_key]
        head_dim = config["head_dim"]
        # The converter will reshape the rows to the shape `grid`, and then swap the last two axes.
        return [Rows(start=0, size=n_heads * head_dim, grid=(n_heads, head_dim // 2, 2))]

    return Target(path, select_rows)


def map_experts(path: str, router: str) -> Tensors:
    """Return the map from the GGUF tensor names of a mixture-of-experts block to the paths of its MLX modules.

    `path` is the experts' module, such as `mlp.switch_mlp`, and `router` is the router's module, such as `mlp.gate`.
    """

    def count_rows(config: Config) -> int:
        return int(config.get("moe_intermediate_size") or config["intermediate_size"])

    separate = {f"ffn_{name}_exps": f"{path}.{name}_proj" for name in ("gate", "up", "down")}
    # Some files concatenate two projections in one tensor. Each module then takes `count_rows(config)` of its rows.
    fused = _split((f"{path}.gate_proj", count_rows), (f"{path}.up_proj", count_rows))
    return {**separate, "ffn_gate_up_exps": fused, "ffn_gate_inp": router}


def _value_head_grid(config: Config) -> tuple[int, int]:
    """llama.cpp tiles the value heads of a gated delta net over its key heads. mlx-lm groups them by key head."""
    return config["linear_num_value_heads"] // config["linear_num_key_heads"], config["linear_num_key_heads"]


def _value_head_rows(config: Config, start: int, head_rows: int) -> list[Rows]:
    return [Rows(start, config["linear_num_value_heads"] * head_rows, (1, *_value_head_grid(config)))]


def _qkv_rows(config: Config) -> list[Rows]:
    n_key_rows = 2 * config["linear_num_key_heads"] * config["linear_key_head_dim"]
    return [Rows(0, n_key_rows), *_value_head_rows(config, n_key_rows, config["linear_value_head_dim"])]


def _gate_rows(config: Config, start: int = 0) -> list[Rows]:
    return _value_head_rows(config, start, config["linear_value_head_dim"])


def _scalar_rows(config: Config, start: int = 0) -> list[Rows]:
    return _value_head_rows(config, start, 1)


def _gate_rows_after_qkv(config: Config) -> list[Rows]:
    return _gate_rows(config, sum(rows.size for rows in _qkv_rows(config)))


def _second_scalar_rows(config: Config) -> list[Rows]:
    return _scalar_rows(config, config["linear_num_value_heads"])


INTERLEAVED_QK: Tensors = {
    "attn_q": _deinterleave("self_attn.q_proj", "num_attention_heads"),
    "attn_k": _deinterleave("self_attn.k_proj", "num_key_value_heads"),
}
"""For a model that has no setting for interleaved RoPE."""
EXPERTS = map_experts("mlp.switch_mlp", "mlp.gate")
BIASED_EXPERTS: Tensors = {**EXPERTS, "exp_probs_b": "mlp.gate.e_score_correction_bias"}
_IN_QKV = Target("linear_attn.in_proj_qkv", _qkv_rows)
_IN_BETA = Target("linear_attn.in_proj_b", _scalar_rows)
GATED_DELTA_NET: Tensors = {
    "attn_qkv": _IN_QKV,
    "attn_gate": Target("linear_attn.in_proj_z", _gate_rows),
    "attn_qkv_gate": (_IN_QKV, Target("linear_attn.in_proj_z", _gate_rows_after_qkv)),
    "ssm_beta": _IN_BETA,
    "ssm_alpha": Target("linear_attn.in_proj_a", _scalar_rows),
    "ssm_beta_alpha": (_IN_BETA, Target("linear_attn.in_proj_a", _second_scalar_rows)),
    "ssm_a": Target("linear_attn.A_log", _scalar_rows, is_parameter=True, function="log_negated"),
    "ssm_dt": Target("linear_attn.dt_bias", _scalar_rows, is_parameter=True),
    "ssm_conv1d": Target("linear_attn.conv1d", _qkv_rows, is_float=True, new_axis=2),
    "ssm_out": Target("linear_attn.out_proj", swapped_columns=_value_head_grid),
}

LOCAL_ROUTING: Settings = {"num_local_experts": "expert_count", "num_experts_per_tok": "expert_used_count"}
GROUPED_ROUTING: Settings = {
    "n_routed_experts": "expert_count",
    "num_experts_per_tok": "expert_used_count",
    "moe_intermediate_size": "expert_feed_forward_length",
    "n_shared_experts": "expert_shared_count",
    "first_k_dense_replace": ("leading_dense_block_count", 0),
    "n_group": ("expert_group_count", 1),
    "topk_group": ("expert_group_used_count", 1),
    "routed_scaling_factor": ("expert_weights_scale", 1.0),
    "norm_topk_prob": ("expert_weights_norm", False),
}
INTERLEAVED_ROPE = {"rope_traditional": True}
MROPE_SECTIONS = "rope.dimension_sections"
"""For text, all sections of a multimodal RoPE are alike."""
