"""Google's Gemma."""

from collections.abc import Collection

from exo_cli.engine.core.models import gguf_tensors as tensors
from exo_cli.engine.core.models.config_fields import Config, read_size
from exo_cli.engine.core.models.families.common import (
    ANY_GELU,
    DEFAULT_HEAD_DIM,
    NO_ATTENTION_BIAS,
    TANH_GELU,
    TIED_HEAD,
    is_even_layer_below_limit,
)
from exo_cli.engine.core.models.families.record import (
    Architecture,
    CacheLayout,
    ConfigRules,
    EmbeddingModel,
    Family,
    Fields,
    HeadShape,
    MaskedWindow,
    OllamaVariant,
    SettingLimits,
    VisionFamily,
)
from exo_cli.engine.core.models.gguf_architectures import GgufArchitecture, Target, Tensors
from exo_cli.engine.core.models.gguf_metadata import GgufMetadata
from exo_cli.engine.core.models.gguf_vocabulary import SENTENCEPIECE
from exo_cli.engine.core.models.tool_syntax import create_brace_syntax

_FIXED = {"hidden_activation": TANH_GELU, **NO_ATTENTION_BIAS}
_CAUSAL = {"use_bidirectional_attention": (False,)}
_GEMMA3_DEFAULTS = {
    "head_dim": 256,
    "max_position_embeddings": 131072,
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "vocab_size": 262208,
}
_GEMMA3_27B_LAYERS = 62


def _read_gemma3_heads(fields: Fields, _shape: HeadShape, _is_sliding: bool) -> HeadShape:
    """Published configs omit the values that equal the defaults."""
    keys = ("num_attention_heads", "num_key_value_heads", "head_dim")
    return HeadShape(*(read_size(fields, key, default=_GEMMA3_DEFAULTS[key]) for key in keys))


def _read_gemma3_gguf(metadata: GgufMetadata, config: Config, _tensor_names: Collection[str]) -> None:
    # GGUF does not store the query scale. llama.cpp also recognizes the one exception by its depth.
    if config["num_hidden_layers"] == _GEMMA3_27B_LAYERS:
        config["query_pre_attn_scalar"] = config["hidden_size"] // config["num_attention_heads"]
    else:
        config["query_pre_attn_scalar"] = config["head_dim"]
    window = metadata.get_number("attention.sliding_window", 0)
    config["sliding_window"] = window or None
    config["sliding_window_pattern"] = metadata.get_number("attention.sliding_window_pattern", 6) if window else 1


def _decrement_norms(mapping: Tensors) -> Tensors:
    """Gemma scales by one plus a norm's weight, and the converter stores that sum."""
    return {
        name: Target(path, function="decrement") if isinstance(path, str) and path.endswith("norm") else path
        for name, path in mapping.items()
    }


_GEMMA3_GGUF = GgufArchitecture(
    "gemma3",
    "gemma3_text",
    _decrement_norms(
        {
            **tensors.DENSE,
            **tensors.QK_NORMS,
            **tensors.MLP_NORM,
            "ffn_norm": "pre_feedforward_layernorm",
            "post_ffw_norm": "post_feedforward_layernorm",
        }
    ),
    {"rope_local_base_freq": ("rope.freq_base_swa", 10000.0)},
    read_settings=_read_gemma3_gguf,
)


def _merge_gemma4_config(config: Config, fields: Config) -> None:
    if config.get("model_type") == "gemma4_unified":
        fields.setdefault("hidden_size_per_layer_input", 0)


def _derive_gemma4(fields: Config) -> None:
    if "per_layer_config" in fields:
        layer: Config = next(iter(fields["per_layer_config"].values()), {})
        fields["global_head_dim"] = layer.get("head_dim", fields["head_dim"])
        fields["num_global_key_value_heads"] = layer.get("num_key_value_heads")


def _count_gemma4_image_tokens(hidden_size: int) -> int:
    """In E2B and E4B, an image's tokens have causal attention, so they can span batches."""
    return 0 if hidden_size in (1536, 2560) else 1120


def _read_gemma4_heads(fields: Fields, shape: HeadShape, is_sliding: bool) -> HeadShape:
    if is_sliding:
        return shape
    n_kv_heads = shape.n_kv_heads
    if fields.get("attention_k_eq_v"):
        n_kv_heads = read_size(fields, "num_global_key_value_heads", default=n_kv_heads)
    return HeadShape(shape.n_heads, n_kv_heads, read_size(fields, "global_head_dim", default=512))


FAMILIES = (
    Family(
        "gemma",
        {"gemma": Architecture("gemma", is_baseline=True)},
        is_verified=True,
        limits=SettingLimits(hidden_act=ANY_GELU, fixed={**NO_ATTENTION_BIAS, **TIED_HEAD, **_CAUSAL}),
    ),
    Family(
        "gemma2",
        # In a batch, its layers apply one request's attention mask to another.
        {"gemma2": Architecture("gemma2", supports_batching=False, is_baseline=True)},
        is_verified=True,
        limits=SettingLimits(hidden_act=None, fixed={**_FIXED, **TIED_HEAD, **_CAUSAL}),
        masked_window=MaskedWindow(is_even_layer_below_limit),
        layout=CacheLayout(can_quantize=False, is_fused=False),
    ),
    Family(
        "gemma3",
        {
            "gemma3": Architecture(
                "gemma3",
                is_baseline=True,
                vision=VisionFamily("<start_of_image>", 1 << 30, is_bidirectional=True),
                text_defaults=_GEMMA3_DEFAULTS,
            ),
            "gemma3_text": Architecture("gemma3_text", is_baseline=True),
        },
        is_verified=True,
        config=ConfigRules(
            renamed={"sliding_window_pattern": "_sliding_window_pattern", "rope_global_base_freq": "rope_theta"},
            layer_interval_key="sliding_window_pattern",
        ),
        limits=SettingLimits(hidden_act=None, fixed={**_FIXED, "final_logit_softcapping": (), **_CAUSAL}),
        overflows_float16=True,
        layout=CacheLayout(window_period=6, read_head_shape=_read_gemma3_heads),
        gguf=(_GEMMA3_GGUF,),
        ollama=OllamaVariant(
            ("gemma3",),
            "ggml-org/gemma-3-4b-it-GGUF",
            keys=("rope.global.freq_base",),
            missing_keys=("attention.layer_norm_rms_epsilon",),
        ),
        tool_formats={
            "function_gemma": create_brace_syntax("<start_function_call>", "<end_function_call>", "<escape>")
        },
        embeddings={"gemma3_text": EmbeddingModel("gemma3_embedding", has_sliding_windows=True)},
    ),
    Family("gemma3n", is_verified=True, limits=SettingLimits(fixed={**_FIXED, **TIED_HEAD})),
    Family(
        "gemma4",
        {
            "gemma4": Architecture(
                "gemma4", may_share_state=True, vision=VisionFamily("<|image|>", 512 << 20, has_scaled_embeddings=True)
            ),
            "gemma4_text": Architecture("gemma4_text", may_share_state=True),
        },
        aliases=("gemma4_unified",),
        is_verified=True,
        config=ConfigRules(merge_outer=_merge_gemma4_config, derive=_derive_gemma4),
        limits=SettingLimits(hidden_act=None, fixed={**_FIXED, "use_bidirectional_attention": (False, "vision")}),
        layout=CacheLayout(
            window_period=5,
            kv_shared_layers_key="num_kv_shared_layers",
            has_mlp_beside_experts=True,
            read_head_shape=_read_gemma4_heads,
        ),
        count_image_batch_tokens=_count_gemma4_image_tokens,
        ollama=OllamaVariant(
            ("gemma4",), "unsloth/gemma-4-E4B-it-GGUF", values={"tokenizer.ggml.model": SENTENCEPIECE}
        ),
        tool_formats={"gemma4": create_brace_syntax("<|tool_call>", "<tool_call|>", '<|"|>')},
    ),
    Family("recurrent_gemma", is_verified=True, limits=SettingLimits(fixed=_FIXED, rules=(DEFAULT_HEAD_DIM,))),
)
