"""How the tensors and metadata of each GGUF architecture map to an mlx-lm model.

The table inverts llama.cpp's convert_hf_to_gguf.py. Each entry needs a case in tests/oracle/generate_gguf.py.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal, NamedTuple

from exo_cli.engine.core.models.model_config import Config


class Rows(NamedTuple):
    """`size` rows of a matrix from `start`. Seen as an array [*grid, -1], they have the last two grid axes swapped."""

    start: int
    size: int
    grid: tuple[int, int, int] = (1, 1, 1)


@dataclass(frozen=True, slots=True)
class Target:
    """The module, or with `is_parameter` the array, that a tensor becomes.

    Attributes:
        rows: Selects and orders the rows of each matrix, or the elements of a vector.
        swapped_columns: Gives (a, b). Each row is seen as an array [a, b, -1], whose first two axes are swapped.
        is_float: Whether the module must not be quantized.
        function: Undoes what the converter did to the values.
        new_axis: The position of an axis of size one that the converter removed.
    """

    path: str
    rows: Callable[[Config], Sequence[Rows]] | None = None
    swapped_columns: Callable[[Config], tuple[int, int]] | None = None
    is_float: bool = False
    is_parameter: bool = False
    function: Literal["decrement", "log_negated"] | None = None
    new_axis: int | None = None


Tensors = Mapping[str, str | Target | tuple[Target, ...]]


@dataclass(frozen=True, slots=True)
class GgufArchitecture:
    """One `model_type` that files of an architecture can hold.

    Attributes:
        tensors: By GGUF name, without `blk.N.` and the suffix. The targets of a layer are relative to that layer.
        settings: By config key, the metadata key without the architecture, and any default.
        constants: Settings that llama.cpp has built in.
        marker: A tensor that tells this model type from the next entry of the architecture.
        prefix: Precedes each parameter name.
        attention_tensors: In a hybrid model, the names that mean something else in a full attention layer.
    """

    model_type: str
    tensors: Tensors
    settings: Mapping[str, str | tuple[str, float]] = field(default_factory=dict)
    constants: Mapping[str, object] = field(default_factory=dict)
    marker: str | None = None
    prefix: str = ""
    attention_tensors: Tensors = field(default_factory=dict)


def _split(*parts: tuple[str, Callable[[Config], int]]) -> tuple[Target, ...]:
    """Return the targets of a tensor that concatenates modules, given each one's path and number of rows."""

    def select(index: int) -> Callable[[Config], list[Rows]]:
        return lambda config: [Rows(sum(count(config) for _, count in parts[:index]), parts[index][1](config))]

    return tuple(Target(path, select(index)) for index, (path, _) in enumerate(parts))


def _count_head_rows(key: str, copies: int = 1) -> Callable[[Config], int]:
    return lambda config: int(copies * config[key] * config["head_dim"])


def _fused_qkv(*, has_gate: bool = False) -> Tensors:
    queries, keys = _count_head_rows("num_attention_heads", 1 + has_gate), _count_head_rows("num_key_value_heads")
    return {"attn_qkv": _split(("self_attn.q_proj", queries), ("self_attn.k_proj", keys), ("self_attn.v_proj", keys))}


def _deinterleave(path: str, key: str) -> Target:
    """Return the target of a projection whose heads the converter reordered for interleaved RoPE."""
    count = _count_head_rows(key)
    return Target(path, lambda config: [Rows(0, count(config), (config[key], config["head_dim"] // 2, 2))])


def _mlp(path: str, suffix: str = "") -> Tensors:
    return {f"ffn_{name}{suffix}": f"{path}.{name}_proj" for name in ("gate", "up", "down")}


def _experts(path: str, router: str) -> Tensors:
    def count_rows(config: Config) -> int:
        return int(config.get("moe_intermediate_size") or config["intermediate_size"])

    fused = _split((f"{path}.gate_proj", count_rows), (f"{path}.up_proj", count_rows))
    return {**_mlp(path, "_exps"), "ffn_gate_up_exps": fused, "ffn_gate_inp": Target(router, is_float=True)}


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


OUTER_TENSORS = {"token_embd": "model.embed_tokens", "output_norm": "model.norm", "output": "lm_head"}
_BLOCK: Tensors = {
    **OUTER_TENSORS,
    "attn_norm": "input_layernorm",
    "attn_output": "self_attn.o_proj",
    "ffn_norm": "post_attention_layernorm",
}
_QKV: Tensors = {f"attn_{name}": f"self_attn.{name}_proj" for name in "qkv"}
_ATTENTION: Tensors = {**_BLOCK, **_QKV, **_fused_qkv()}
_DENSE: Tensors = {**_ATTENTION, **_mlp("mlp")}
_QK_NORMS: Tensors = {"attn_q_norm": "self_attn.q_norm", "attn_k_norm": "self_attn.k_norm"}
_MLP_NORM: Tensors = {"post_attention_norm": "post_attention_layernorm"}
_EXPERTS = _experts("mlp.switch_mlp", "mlp.gate")
_QWEN_EXPERTS: Tensors = {
    **_EXPERTS,
    **_mlp("mlp.shared_expert", "_shexp"),
    "ffn_gate_inp_shexp": Target("mlp.shared_expert_gate", is_float=True, new_axis=0),
}
_DEEPSEEK_EXPERTS: Tensors = {
    **_mlp("mlp"),
    **_EXPERTS,
    **_mlp("mlp.shared_experts", "_shexp"),
    "exp_probs_b": Target("mlp.gate.e_score_correction_bias", is_parameter=True),
}
_GEMMA3: Tensors = {
    name: Target(path, function="decrement") if isinstance(path, str) and path.endswith("norm") else path
    for name, path in {
        **_DENSE,
        **_QK_NORMS,
        **_MLP_NORM,
        "ffn_norm": "pre_feedforward_layernorm",
        "post_ffw_norm": "post_feedforward_layernorm",
    }.items()
}
_GLM4: Tensors = {
    **_ATTENTION,
    "ffn_up": "mlp.gate_up_proj",
    "ffn_down": "mlp.down_proj",
    "post_attention_norm": "post_self_attn_layernorm",
    "post_ffw_norm": "post_mlp_layernorm",
}
_GPT_OSS: Tensors = {
    **_ATTENTION,
    **_MLP_NORM,
    **_experts("mlp.experts", "mlp.router"),
    "attn_sinks": Target("self_attn.sinks", is_parameter=True),
}
_MINISTRAL3: Tensors = {
    **_BLOCK,
    **_QKV,
    **_mlp("mlp"),
    "attn_q": _deinterleave("self_attn.q_proj", "num_attention_heads"),
    "attn_k": _deinterleave("self_attn.k_proj", "num_key_value_heads"),
}
_GATED_DELTA_NET: Tensors = {
    **_BLOCK,
    **_QKV,
    **_QK_NORMS,
    **_MLP_NORM,
    "attn_qkv": (_IN_QKV := Target("linear_attn.in_proj_qkv", _qkv_rows)),
    "attn_gate": (_IN_Z := Target("linear_attn.in_proj_z", _gate_rows)),
    "attn_qkv_gate": (
        _IN_QKV,
        replace(_IN_Z, rows=lambda config: _gate_rows(config, sum(rows.size for rows in _qkv_rows(config)))),
    ),
    "ssm_beta": (_IN_B := Target("linear_attn.in_proj_b", _scalar_rows)),
    "ssm_alpha": (_IN_A := Target("linear_attn.in_proj_a", _scalar_rows)),
    "ssm_beta_alpha": (
        _IN_B,
        replace(_IN_A, rows=lambda config: _scalar_rows(config, config["linear_num_value_heads"])),
    ),
    "ssm_a": Target("linear_attn.A_log", _scalar_rows, is_parameter=True, function="log_negated"),
    "ssm_dt": Target("linear_attn.dt_bias", _scalar_rows, is_parameter=True),
    "ssm_conv1d": Target("linear_attn.conv1d", _qkv_rows, is_float=True, new_axis=2),
    "ssm_norm": "linear_attn.norm",
    "ssm_out": Target("linear_attn.out_proj", swapped_columns=_value_head_grid),
}
_LATENT_ATTENTION: Tensors = {
    **_BLOCK,
    **_DEEPSEEK_EXPERTS,
    "attn_q": "self_attn.q_proj",
    "attn_q_a": "self_attn.q_a_proj",
    "attn_q_a_norm": "self_attn.q_a_layernorm",
    "attn_q_b": "self_attn.q_b_proj",
    "attn_kv_a_mqa": "self_attn.kv_a_proj_with_mqa",
    "attn_kv_a_norm": "self_attn.kv_a_layernorm",
}
# Loading joins or splits these if the model holds them in the other form, which would requantize them.
_JOINT_KV: Tensors = {"attn_kv_b": Target("self_attn.kv_b_proj", is_float=True)}
_SPLIT_KV = {"attn_k_b": "self_attn.embed_q", "attn_v_b": "self_attn.unembed_out"}
_INDEXER = {
    "indexer.attn_q_b": "self_attn.indexer.wq_b",
    "indexer.attn_k": "self_attn.indexer.wk",
    "indexer.k_norm": "self_attn.indexer.k_norm",
    "indexer.proj": "self_attn.indexer.weights_proj",
}

_ROUTING = {"num_experts": "expert_count", "num_experts_per_tok": "expert_used_count"}
_LOCAL_ROUTING = {"num_local_experts": "expert_count", "num_experts_per_tok": "expert_used_count"}
_QWEN3_ROUTING = {**_ROUTING, "moe_intermediate_size": "expert_feed_forward_length"}
_SHARED_ROUTING = {**_QWEN3_ROUTING, "shared_expert_intermediate_size": "expert_shared_feed_forward_length"}
_DEEPSEEK_ROUTING: Mapping[str, str | tuple[str, float]] = {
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
_LATENT_SETTINGS = {
    **_DEEPSEEK_ROUTING,
    "kv_lora_rank": "attention.kv_lora_rank",
    "qk_rope_head_dim": "rope.dimension_count",
}
_QWEN3_5 = GgufArchitecture(
    "qwen3_5",
    {**_GATED_DELTA_NET, **_mlp("mlp")},
    {
        "linear_conv_kernel_dim": "ssm.conv_kernel",
        "linear_key_head_dim": "ssm.state_size",
        "linear_num_key_heads": "ssm.group_count",
        "linear_num_value_heads": "ssm.time_step_rank",
        "full_attention_interval": ("full_attention_interval", 4),
    },
    prefix="language_model.",
    attention_tensors=_fused_qkv(has_gate=True),
)
_INTERLEAVED = {"rope_traditional": True}

GGUF_ARCHITECTURES: Mapping[str, tuple[GgufArchitecture, ...]] = {
    "deepseek2": (
        # Also GLM-4.7-Flash, which computes the same.
        GgufArchitecture(
            "deepseek_v3", {**_LATENT_ATTENTION, **_JOINT_KV, **_SPLIT_KV}, _LATENT_SETTINGS, marker="exp_probs_b"
        ),
        GgufArchitecture(
            "deepseek_v2",
            {**_LATENT_ATTENTION, **_JOINT_KV, **{name: Target(_SPLIT_KV[name], is_float=True) for name in _SPLIT_KV}},
            {key: source for key, source in _LATENT_SETTINGS.items() if key != "norm_topk_prob"},
        ),
    ),
    "deepseek32": (
        GgufArchitecture(
            "deepseek_v32",
            {**_LATENT_ATTENTION, **_SPLIT_KV, **_INDEXER},
            {
                **_LATENT_SETTINGS,
                "index_n_heads": "attention.indexer.head_count",
                "index_head_dim": "attention.indexer.key_length",
                "index_topk": "attention.indexer.top_k",
            },
        ),
    ),
    "gemma3": (GgufArchitecture("gemma3_text", _GEMMA3, {"rope_local_base_freq": ("rope.freq_base_swa", 10000.0)}),),
    "glm4": (GgufArchitecture("glm4", _GLM4),),
    "glm4moe": (
        GgufArchitecture("glm4_moe", {**_ATTENTION, **_QK_NORMS, **_MLP_NORM, **_DEEPSEEK_EXPERTS}, _DEEPSEEK_ROUTING),
    ),
    "gpt-oss": (
        GgufArchitecture(
            "gpt_oss",
            _GPT_OSS,
            {
                **_LOCAL_ROUTING,
                "intermediate_size": "expert_feed_forward_length",
                "sliding_window": "attention.sliding_window",
            },
        ),
    ),
    "llama": (
        GgufArchitecture(
            "mixtral",
            {**_ATTENTION, **_experts("block_sparse_moe.switch_mlp", "block_sparse_moe.gate")},
            _LOCAL_ROUTING,
            _INTERLEAVED,
            marker="ffn_gate_inp",
        ),
        GgufArchitecture("llama", _DENSE, constants=_INTERLEAVED),
    ),
    "mistral3": (GgufArchitecture("ministral3", _MINISTRAL3),),
    "qwen2": (GgufArchitecture("qwen2", _DENSE),),
    "qwen2moe": (GgufArchitecture("qwen2_moe", {**_ATTENTION, **_QWEN_EXPERTS}, _SHARED_ROUTING),),
    "qwen3": (GgufArchitecture("qwen3", {**_DENSE, **_QK_NORMS}),),
    "qwen35": (_QWEN3_5,),
    "qwen35moe": (
        replace(
            _QWEN3_5,
            model_type="qwen3_5_moe",
            tensors={**_GATED_DELTA_NET, **_QWEN_EXPERTS},
            settings={**_QWEN3_5.settings, **_SHARED_ROUTING},
        ),
    ),
    "qwen3moe": (
        GgufArchitecture(
            "qwen3_moe",
            {**_ATTENTION, **_QK_NORMS, **_EXPERTS},
            _QWEN3_ROUTING,
            {"norm_topk_prob": True, "decoder_sparse_step": 1, "mlp_only_layers": []},
        ),
    ),
    "smollm3": (GgufArchitecture("smollm3", _DENSE, constants=_INTERLEAVED),),
}
