"""Alibaba's Qwen."""

from collections.abc import Callable
from dataclasses import replace

from exo_cli.engine.core.models import gguf_tensors as tensors
from exo_cli.engine.core.models.config_fields import Config, read_size
from exo_cli.engine.core.models.families.common import (
    NO_ATTENTION_BIAS,
    is_even_layer_below_limit,
    is_layer_above_limit,
)
from exo_cli.engine.core.models.families.record import (
    Architecture,
    Block,
    CacheLayout,
    ConfigRules,
    EmbeddingModel,
    Family,
    Fields,
    MaskedWindow,
    OllamaVariant,
    SettingLimits,
    VisionFamily,
)
from exo_cli.engine.core.models.gguf_architectures import GgufArchitecture, Rows, Settings, Shapes, Target, Tensors
from exo_cli.engine.core.models.gguf_metadata import GgufMetadata, flag_all_but_every

_MAX_KEY_HEADS = 1024
_VISION = VisionFamily(
    "<|image_pad|>", 1 << 30, ("<|vision_start|>", "<|vision_end|>"), has_variable_resolution=True, mrope="interleaved"
)


def _merge_vl_config(config: Config, fields: Config) -> None:
    """Add to a vision model's text config the settings that mlx-lm requires there, but that some models omit."""
    model_type = config.get("model_type")
    if model_type in ("qwen2_vl", "qwen2_5_vl", "qwen3_vl") and "tie_word_embeddings" in config:
        fields.setdefault("tie_word_embeddings", config["tie_word_embeddings"])
    if model_type == "qwen3_vl_moe":
        fields["tie_word_embeddings"] = False
        fields.setdefault("norm_topk_prob", True)


_ROUTING: Settings = {
    "num_experts": "expert_count",
    "num_experts_per_tok": "expert_used_count",
    "moe_intermediate_size": "expert_feed_forward_length",
}
_SHARED_ROUTING: Settings = {**_ROUTING, "shared_expert_intermediate_size": "expert_shared_feed_forward_length"}
_EXPERTS_WITH_SHARED: Tensors = {
    **tensors.EXPERTS,
    "ffn_gate_inp_shexp": Target("mlp.shared_expert_gate", is_float=True, new_axis=0),
}


def _read_qwen3_5_gguf(metadata: GgufMetadata, config: Config, _shapes: Shapes) -> None:
    """Add Qwen3.5's linear attention head size and each layer's attention type to the config."""
    if config["linear_num_key_heads"] > _MAX_KEY_HEADS:
        raise metadata.refuse("ssm.group_count")
    config["linear_value_head_dim"] = metadata.get_number("ssm.inner_size") // config["linear_num_value_heads"]
    default_flags = flag_all_but_every(config["full_attention_interval"], config["num_hidden_layers"])
    is_recurrent = metadata.get_flags("attention.recurrent_layers", default_flags)
    config["layer_types"] = ["linear_attention" if flag else "full_attention" for flag in is_recurrent]


_QWEN3_5_GGUF = GgufArchitecture(
    "qwen35",
    "qwen3_5",
    tensors.GATED_DELTA_NET,
    {
        "linear_conv_kernel_dim": "ssm.conv_kernel",
        "linear_key_head_dim": "ssm.state_size",
        "linear_num_key_heads": "ssm.group_count",
        "linear_num_value_heads": "ssm.time_step_rank",
        "full_attention_interval": ("full_attention_interval", 4),
    },
    ignored_keys=(tensors.MROPE_SECTIONS,),
    read_settings=_read_qwen3_5_gguf,
    has_partial_rope=True,
    prefix="language_model.",
    attention_tensors=tensors.map_fused_qkv(has_gate=True),
)
_QWEN3_5_MOE_GGUF = replace(
    _QWEN3_5_GGUF,
    name="qwen35moe",
    model_type="qwen3_5_moe",
    tensors={**tensors.GATED_DELTA_NET, **_EXPERTS_WITH_SHARED},
    settings={**_QWEN3_5_GGUF.settings, **_SHARED_ROUTING},
    has_dense_mlp=False,
)


def _take_from_key_heads(list_sizes: Callable[[Config], list[int]], *parts: int) -> Callable[[Config], list[Rows]]:
    """Return a function that selects the row ranges of some `parts` of a fused projection, such as Q, K and V.

    The tensor stores all parts of one key head, then all of the next. `list_sizes` gives each part's rows per key head.
    """

    def select_rows(config: Config) -> list[Rows]:
        sizes = list_sizes(config)
        n_heads = config["linear_num_key_heads"]
        head_rows = sum(sizes)
        rows = list[Rows]()
        for part in parts:
            offset = sum(sizes[:part])
            rows += [Rows(head * head_rows + offset, sizes[part]) for head in range(n_heads)]
        return rows

    return select_rows


def _list_beta_alpha_sizes(config: Config) -> list[int]:
    return [config["linear_num_value_heads"] // config["linear_num_key_heads"]] * 2


def _list_qkvz_sizes(config: Config) -> list[int]:
    n_value_rows = _list_beta_alpha_sizes(config)[0] * config["linear_value_head_dim"]
    return [config["linear_key_head_dim"]] * 2 + [n_value_rows] * 2


# Qwen3-Next computes the same as Qwen3.5, and its files divide the input projections as that model does.
# Its value heads are in mlx-lm's order.
_QWEN3_NEXT_GGUF = replace(
    _QWEN3_5_MOE_GGUF,
    name="qwen3next",
    tensors={
        **_EXPERTS_WITH_SHARED,
        "ssm_in": (
            Target("linear_attn.in_proj_qkv", _take_from_key_heads(_list_qkvz_sizes, 0, 1, 2)),
            Target("linear_attn.in_proj_z", _take_from_key_heads(_list_qkvz_sizes, 3)),
        ),
        "ssm_ba": (
            Target("linear_attn.in_proj_b", _take_from_key_heads(_list_beta_alpha_sizes, 0)),
            Target("linear_attn.in_proj_a", _take_from_key_heads(_list_beta_alpha_sizes, 1)),
        ),
        "ssm_dt": "linear_attn.dt_bias",
    },
)


def _amend_qwen4_blocks(fields: Fields, _index: int, mixer: Block, mlp: Block) -> tuple[Block, Block]:
    """Add a layer's two hyper-connections, and any indexer's cache of a raw and a pooled key for each position."""
    streams_size = read_size(fields, "hc_count") * read_size(fields, "hidden_size")
    n_weights = 4 * streams_size * read_size(fields, "hc_lowrank")  # Each has a down and an up projection.
    mixer = replace(mixer, n_weights=mixer.n_weights + n_weights, activation_size=mixer.activation_size + streams_size)
    if attention := mixer.attention:
        kv_size = attention.kv_size + 2 * read_size(fields, "indexer_head_dim") // attention.n_kv_heads
        mixer = replace(mixer, attention=attention.model_copy(update={"kv_size": kv_size}))
    return mixer, mlp


_QWEN4_LAYOUT = CacheLayout(mixer="gated_delta", amend_blocks=_amend_qwen4_blocks)
# `ple_storage` names files outside the checkpoint.
_QWEN4_LIMITS = SettingLimits(fixed={"hidden_act": ("silu", "swish"), "ple_storage": ()})

FAMILIES = (
    Family(
        "qwen2",
        {
            "qwen2": Architecture("qwen2", supports_tensor_parallel=True, is_baseline=True),
            "qwen2_5_vl": Architecture(
                "qwen2_vl",
                supports_tensor_parallel=True,
                vision=_VISION._replace(mrope="chunked", needs_flat_config=True),
            ),
        },
        aliases=("qwen2_vl",),
        is_verified=True,
        config=ConfigRules(merge_outer=_merge_vl_config),
        masked_window=MaskedWindow(is_layer_above_limit, "use_sliding_window"),
    ),
    Family(
        "qwen2_moe",
        {"qwen2_moe": Architecture("qwen2_moe", is_baseline=True)},
        is_verified=True,
        limits=SettingLimits(
            fixed={
                "qkv_bias": (True,),
                "norm_topk_prob": (False,),
                "mlp_only_layers": ([],),
                "decoder_sparse_step": (1,),
            }
        ),
        masked_window=MaskedWindow(is_even_layer_below_limit, "use_sliding_window"),
        gguf=(GgufArchitecture("qwen2moe", "qwen2_moe", _EXPERTS_WITH_SHARED, _SHARED_ROUTING),),
    ),
    Family(
        "qwen3",
        {
            "qwen3": Architecture("qwen3", supports_tensor_parallel=True, is_baseline=True),
            "qwen3_vl": Architecture("qwen3_vl", supports_tensor_parallel=True, vision=_VISION),
        },
        is_verified=True,
        config=ConfigRules(merge_outer=_merge_vl_config),
        limits=SettingLimits(fixed=NO_ATTENTION_BIAS),
        masked_window=MaskedWindow(is_layer_above_limit, "use_sliding_window"),
        embeddings={"qwen3": EmbeddingModel("qwen3_embedding", pooling_mode="lasttoken")},
    ),
    Family(
        "qwen3_moe",
        {"qwen3_moe": Architecture("qwen3_moe", supports_tensor_parallel=True, is_baseline=True)},
        aliases=("qwen3_vl_moe",),
        is_verified=True,
        config=ConfigRules(
            renamed={"num_experts": "num_local_experts"}, needs_head_dim=True, merge_outer=_merge_vl_config
        ),
        limits=SettingLimits(fixed=NO_ATTENTION_BIAS),
        masked_window=MaskedWindow(switch_key="use_sliding_window"),
        gguf=(
            GgufArchitecture(
                "qwen3moe",
                "qwen3_moe",
                tensors.EXPERTS,
                _ROUTING,
                constants={"norm_topk_prob": True, "decoder_sparse_step": 1, "mlp_only_layers": []},
                has_dense_mlp=False,
            ),
        ),
    ),
    Family(
        "qwen3_next",
        {"qwen3_next": Architecture("qwen3_next", mtp="module")},
        is_verified=True,
        config=ConfigRules(layer_interval_key="full_attention_interval"),
        layout=CacheLayout(mixer="gated_delta"),
        gguf=(_QWEN3_NEXT_GGUF,),
        ollama=OllamaVariant(("qwen3next",), "unsloth/Qwen3-Next-80B-A3B-Instruct-GGUF", tensors=("ssm_dt",)),
    ),
    Family(
        "qwen3_5",
        {
            "qwen3_5": Architecture("qwen3_5", supports_tensor_parallel=True, vision=_VISION, mtp="module"),
            "qwen3_5_moe": Architecture("qwen3_5_moe", supports_tensor_parallel=True, vision=_VISION, mtp="module"),
        },
        aliases=("prism_hadamard_qwen35",),
        is_verified=True,
        config=ConfigRules(layer_interval_key="full_attention_interval", needs_rope_parameters=True),
        layout=CacheLayout(mixer="gated_delta"),
        gguf=(_QWEN3_5_GGUF, _QWEN3_5_MOE_GGUF),
        ollama=OllamaVariant(("qwen35", "qwen35moe"), "unsloth/Qwen3.5-9B-GGUF", tensors=("ssm_dt", "mtp.fc.weight")),
    ),
    Family("qwen4_exp", vlm_reference="transformers", limits=_QWEN4_LIMITS, layout=_QWEN4_LAYOUT),
    Family("qwen4", aliases=("qwen4_moe",), vlm_reference="mlx-vlm", limits=_QWEN4_LIMITS, layout=_QWEN4_LAYOUT),
)
