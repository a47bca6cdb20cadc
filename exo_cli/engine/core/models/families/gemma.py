"""Google's Gemma."""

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
from exo_cli.engine.core.models.gguf_architectures import GgufArchitecture, Shapes, Target
from exo_cli.engine.core.models.gguf_metadata import GgufMetadata, UnsupportedGgufError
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
_GEMMA2_27B_LAYERS, _GEMMA3_27B_LAYERS = 46, 62
_GEMMA4_KV_TENSORS = ("attn_k", "attn_k_norm", "attn_v")


def _read_gemma3_heads(fields: Fields, _shape: HeadShape, _is_sliding: bool) -> HeadShape:
    """Return the head shape. Published configs omit the values that equal the defaults."""
    keys = ("num_attention_heads", "num_key_value_heads", "head_dim")
    return HeadShape(*(read_size(fields, key, default=_GEMMA3_DEFAULTS[key]) for key in keys))


def _infer_query_scalar(config: Config, n_27b_layers: int) -> int:
    """Return `query_pre_attn_scalar`, which GGUF lacks. Like llama.cpp, recognize the 27B model by its depth."""
    if config["num_hidden_layers"] == n_27b_layers:
        return int(config["hidden_size"] // config["num_attention_heads"])
    return int(config["head_dim"])


def _read_gemma2_gguf(_metadata: GgufMetadata, config: Config, _shapes: Shapes) -> None:
    config["query_pre_attn_scalar"] = _infer_query_scalar(config, _GEMMA2_27B_LAYERS)


def _read_gemma3_gguf(metadata: GgufMetadata, config: Config, _shapes: Shapes) -> None:
    config["query_pre_attn_scalar"] = _infer_query_scalar(config, _GEMMA3_27B_LAYERS)
    window = metadata.get_number("attention.sliding_window", 0)
    config["sliding_window"] = window or None
    config["sliding_window_pattern"] = metadata.get_number("attention.sliding_window_pattern", 6) if window else 1


def _read_gemma4_gguf(metadata: GgufMetadata, config: Config, shapes: Shapes) -> None:
    """Add Gemma 4's sliding and full attention settings. The header's plain keys describe full attention."""
    is_sliding = metadata.get_flags("attention.sliding_window_pattern", [False] * config["num_hidden_layers"])
    config["layer_types"] = ["sliding_attention" if flag else "full_attention" for flag in is_sliding]
    config["global_head_dim"] = config["head_dim"]
    config["head_dim"] = metadata.get_number("attention.key_length_swa")
    metadata.require("attention.value_length_swa", config["head_dim"])
    metadata.require("rope.dimension_count_swa", config["head_dim"])
    config["final_logit_softcapping"] = metadata.get_number("final_logit_softcapping", 0.0) or None
    config["rope_parameters"] = {
        "full_attention": {"rope_type": "proportional", "rope_theta": config.pop("rope_theta")},
        "sliding_attention": {"rope_type": "default", "rope_theta": metadata.get_number("rope.freq_base_swa", 10000.0)},
    }
    config["enable_moe_block"] = "ffn_gate_inp.weight" in shapes
    config["vocab_size_per_layer_input"] = shapes.get("per_layer_token_embd.weight", (0,))[0]  # Its rows, or 0.

    # The last layers have no KV cache. Each reuses that of an earlier layer of its attention type, which must exist.
    n_cached_layers = len(is_sliding) - config["num_kv_shared_layers"]
    if n_cached_layers < 1 or set(is_sliding[:n_cached_layers]) != set(is_sliding):  # A type has no cached layer.
        raise metadata.refuse("attention.shared_kv_layers")
    if tensors.ROPE_FREQS not in shapes:  # It tells which frequencies proportional RoPE rotates.
        raise UnsupportedGgufError(f"model without the tensor {tensors.ROPE_FREQS}")
    _read_gemma4_mlp_width(metadata, config, shapes, n_cached_layers)
    _read_gemma4_kv_heads(metadata, config, shapes, is_sliding[:n_cached_layers])


def _count_rows(shapes: Shapes, layer: int, name: str) -> int:
    return shapes.get(f"blk.{layer}.{name}.weight", (0,))[0]


def _read_gemma4_mlp_width(metadata: GgufMetadata, config: Config, shapes: Shapes, n_cached_layers: int) -> None:
    """Read the MLP width from the tensors. The layers after the first `n_cached_layers` may all be twice as wide."""
    widths = [_count_rows(shapes, layer, "ffn_up") for layer in range(config["num_hidden_layers"])]
    base_width = widths[0]
    is_doubled = widths[-1] != base_width
    later_width = 2 * base_width if is_doubled else base_width
    expected_widths = [base_width if layer < n_cached_layers else later_width for layer in range(len(widths))]
    if widths != expected_widths:
        raise metadata.refuse("feed_forward_length")
    config.update(intermediate_size=base_width, use_double_wide_mlp=is_doubled)


def _read_gemma4_kv_heads(metadata: GgufMetadata, config: Config, shapes: Shapes, is_sliding: list[bool]) -> None:
    """Add the KV head count of full attention to the config, and check the size of each layer's key weights."""
    if False in is_sliding:  # Some layer has full attention, which the config calls "global" attention.
        first_full_layer = is_sliding.index(False)
        has_value_weights = _count_rows(shapes, first_full_layer, "attn_v") > 0
        config["attention_k_eq_v"] = not has_value_weights  # Without value weights, the keys also serve as values.
        n_kv_heads = _count_rows(shapes, first_full_layer, "attn_k") // config["global_head_dim"]
        config["num_global_key_value_heads"] = max(1, n_kv_heads)  # If there are no heads, the check below fails.
    sliding_shape = HeadShape(config["num_attention_heads"], config["num_key_value_heads"], config["head_dim"])
    for layer, is_layer_sliding in enumerate(is_sliding):
        heads = _get_gemma4_head_shape(config, sliding_shape, is_layer_sliding)
        if _count_rows(shapes, layer, "attn_k") != heads.n_kv_heads * heads.head_dim:
            raise metadata.refuse("attention.head_count_kv")


def _is_shared_kv(config: Config, layer: int, name: str) -> bool:
    """Return whether a tensor is an unused KV weight of a layer that shares a cache, as in the first checkpoints."""
    return name in _GEMMA4_KV_TENSORS and layer >= config["num_hidden_layers"] - config["num_kv_shared_layers"]


def _list_gemma4_cuts(config: Config) -> range:
    """Return the layers that can start a pipeline stage.

    A layer without a KV cache attends to the last cache of its attention type, which must be in the same stage.
    """
    layer_types = config["layer_types"]
    n_cached_layers = len(layer_types) - config["num_kv_shared_layers"]
    last_cached_by_type = {kind: layer for layer, kind in enumerate(layer_types[:n_cached_layers])}
    reused_layers = [last_cached_by_type[kind] for kind in layer_types[n_cached_layers:]]
    last_cut = min(reused_layers, default=len(layer_types) - 1)  # The last stage must hold all of them.
    return range(1, last_cut + 1)


_GEMMA2_GGUF = GgufArchitecture(
    "gemma2",
    "gemma2",
    settings={
        "sliding_window": ("attention.sliding_window", 4096),
        "attn_logit_softcapping": ("attn_logit_softcapping", 50.0),
        "final_logit_softcapping": ("final_logit_softcapping", 30.0),
    },
    read_settings=_read_gemma2_gguf,
    has_offset_norms=True,
)
_GEMMA3_GGUF = GgufArchitecture(
    "gemma3",
    "gemma3_text",
    settings={"rope_local_base_freq": ("rope.freq_base_swa", 10000.0)},
    read_settings=_read_gemma3_gguf,
    has_offset_norms=True,
)
_GEMMA4_GGUF = GgufArchitecture(
    "gemma4",
    "gemma4_text",
    {
        **tensors.map_experts("experts.switch_glu", "router.proj"),
        "ffn_gate_inp.scale": Target("router.scale", is_parameter=True),
        "ffn_down_exps.scale": Target("router.per_expert_scale", is_parameter=True),
        "layer_output_scale": Target("layer_scalar", is_parameter=True),
        "attn_qkv": (),  # Its parts differ in size between layers.
    },
    {
        "sliding_window": "attention.sliding_window",
        "num_kv_shared_layers": ("attention.shared_kv_layers", 0),
        "hidden_size_per_layer_input": ("embedding_length_per_layer_input", 0),
        "num_experts": ("expert_count", 0),
        "top_k_experts": ("expert_used_count", 0),
        "moe_intermediate_size": ("expert_feed_forward_length", 0),
    },
    per_layer_keys=("feed_forward_length", "attention.head_count_kv"),
    read_settings=_read_gemma4_gguf,
    is_unused=_is_shared_kv,
    list_cuts=_list_gemma4_cuts,
    rope_tensors=(tensors.ROPE_FREQS,),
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
    """Return the batch size that an image needs, or 0 for E2B and E4B, whose causal image tokens can span batches."""
    return 0 if hidden_size in (1536, 2560) else 1120


def _get_gemma4_head_shape(fields: Fields, shape: HeadShape, is_sliding: bool) -> HeadShape:
    """Return a layer's head shape. `shape` is that of sliding attention, and full attention has its own settings."""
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
        gguf=(_GEMMA2_GGUF,),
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
            read_head_shape=_get_gemma4_head_shape,
        ),
        gguf=(_GEMMA4_GGUF,),
        count_image_batch_tokens=_count_gemma4_image_tokens,
        ollama=OllamaVariant(
            ("gemma4",), "unsloth/gemma-4-E4B-it-GGUF", values={"tokenizer.ggml.model": SENTENCEPIECE}
        ),
        tool_formats={"gemma4": create_brace_syntax("<|tool_call>", "<tool_call|>", '<|"|>')},
    ),
    Family("recurrent_gemma", is_verified=True, limits=SettingLimits(fixed=_FIXED, rules=(DEFAULT_HEAD_DIM,))),
)
