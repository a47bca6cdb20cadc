"""DeepSeek, and Moonshot's Kimi, which builds on it."""

from exo_cli.engine.core.models import gguf_tensors as tensors
from exo_cli.engine.core.models.config_fields import Config
from exo_cli.engine.core.models.families.common import DENSE_LAYERS_FIRST, NO_ATTENTION_BIAS, add_default_rope_scaling
from exo_cli.engine.core.models.families.record import Architecture, CacheLayout, ConfigRules, Family, SettingLimits
from exo_cli.engine.core.models.gguf_architectures import GgufArchitecture, Settings, Shapes, Target, Tensors
from exo_cli.engine.core.models.gguf_metadata import SIGMOID_GATING, SOFTMAX_GATING, GgufMetadata
from exo_cli.engine.core.models.tool_syntax import (
    INDEX,
    KEY,
    NAME,
    POSITION,
    TYPE,
    ArgumentSyntax,
    ToolSyntax,
    create_invoke_syntax,
    create_section_syntax,
)

# Loading joins or splits these if the model holds them in the other form, which would requantize them.
JOINT_KV: Tensors = {"attn_kv_b": Target("self_attn.kv_b_proj", is_float=True)}
SPLIT_KV = {"attn_k_b": "self_attn.embed_q", "attn_v_b": "self_attn.unembed_out"}
_FLOAT_SPLIT_KV: Tensors = {name: Target(path, is_float=True) for name, path in SPLIT_KV.items()}
LATENT_SETTINGS: Settings = {
    **tensors.GROUPED_ROUTING,
    "kv_lora_rank": "attention.kv_lora_rank",
    "qk_rope_head_dim": "rope.dimension_count",
}


def _read_v2_gguf(_metadata: GgufMetadata, config: Config, _shapes: Shapes) -> None:
    config["topk_method"] = "group_limited_greedy" if config["n_group"] > config["topk_group"] else "greedy"


_V2_GGUF = GgufArchitecture(
    "deepseek2",
    "deepseek_v2",
    {**tensors.EXPERTS, **JOINT_KV, **_FLOAT_SPLIT_KV},
    {key: source for key, source in LATENT_SETTINGS.items() if key != "norm_topk_prob"},
    required=SOFTMAX_GATING,
    read_settings=_read_v2_gguf,
)
# Also GLM-4.7-Flash, which computes the same.
_V3_GGUF = GgufArchitecture(
    "deepseek2",
    "deepseek_v3",
    {**tensors.BIASED_EXPERTS, **JOINT_KV, **SPLIT_KV},
    LATENT_SETTINGS,
    required=SIGMOID_GATING,
    marker="exp_probs_b",
)
V32_GGUF = GgufArchitecture(
    "deepseek32",
    "deepseek_v32",
    {**tensors.BIASED_EXPERTS, **JOINT_KV, **SPLIT_KV},
    {
        **LATENT_SETTINGS,
        "index_n_heads": "attention.indexer.head_count",
        "index_head_dim": "attention.indexer.key_length",
        "index_topk": "attention.indexer.top_k",
    },
    required=SIGMOID_GATING,
)

_DEEPSEEK_MARKERS = [
    f"<\uff5ctool {name}\uff5c>".replace(" ", "\u2581")
    for name in ("calls begin", "call begin", "sep", "call end", "calls end")
]
_KIMI_MARKERS = [
    f"<|tool_{name}|>"
    for name in ("calls_section_begin", "call_begin", "call_argument_begin", "call_end", "calls_section_end")
]
_KIMI_K3_CALLS = ToolSyntax(
    "<|open|>tools<|sep|>",
    "<|close|>tools<|sep|>",
    "arguments",
    header=f'<|open|>call tool="{NAME}"$( index="{POSITION}"$)<|sep|>',
    arguments=ArgumentSyntax(
        f'<|open|>argument key="{KEY}"$( type="{TYPE}"$)<|sep|>',
        "<|close|>argument<|sep|>",
        "<|close|>call<|sep|>",
        type_labels=("string", "number", "integer", "boolean", "null", "array", "object"),
        json_block=('<|open|>json$( type="object"$)<|sep|>', "<|close|>json<|sep|>"),
    ),
)
_DSML = "\uff5cDSML\uff5c"


def _derive_kimi_linear(fields: Config) -> None:
    """Build mlx-lm's `linear_attn_config` from the flat keys that transformers saves. Its layers count from 1."""
    layer_types = fields.get("layer_types")
    if layer_types and "linear_head_dim" in fields:
        fields["linear_attn_config"] = {
            "head_dim": fields["linear_head_dim"],
            "num_heads": fields["linear_num_heads"],
            "short_conv_kernel_size": fields["linear_conv_kernel_dim"],
            "kda_layers": [number for number, kind in enumerate(layer_types, 1) if kind == "linear_attention"],
            "full_attn_layers": [number for number, kind in enumerate(layer_types, 1) if kind == "full_attention"],
        }


FAMILIES = (
    Family(
        "deepseek_v2",
        {"deepseek_v2": Architecture("deepseek_v2", supports_tensor_parallel=True)},
        is_verified=True,
        config=ConfigRules(derive=add_default_rope_scaling),
        limits=SettingLimits(fixed={"mlp_bias": (False,)}),
        layout=CacheLayout(mixer="expanded_latent"),
        gguf=(_V2_GGUF,),
    ),
    Family(
        "deepseek_v3",
        {
            "deepseek_v3": Architecture("deepseek_v3", supports_tensor_parallel=True, mtp="layer"),
            "kimi_k2": Architecture("deepseek_v3", supports_tensor_parallel=True),
            "kimi_k25": Architecture("kimi_k25", supports_tensor_parallel=True),
        },
        aliases=("joyai_llm_flash", "kimi_vl"),
        is_verified=True,
        layout=CacheLayout(mixer="latent"),
        gguf=(_V3_GGUF,),
        tool_formats={
            "deepseek_v31": create_section_syntax(_DEEPSEEK_MARKERS),
            "kimi_k2": create_section_syntax(_KIMI_MARKERS, r"(?:functions\.)?(\S+?):\d+", f"functions.{NAME}:{INDEX}"),
        },
        notes={"kimi_k25": "Cannot be split once transformers has saved it again, which renames its layers."},
    ),
    Family(
        "deepseek_v32",
        {"deepseek_v32": Architecture("deepseek_v32", supports_tensor_parallel=True, mtp="layer")},
        is_verified=True,
        limits=SettingLimits(rules=(DENSE_LAYERS_FIRST,)),
        layout=CacheLayout(mixer="sparse_latent"),
        gguf=(V32_GGUF,),
        tool_formats={"deepseek_v32": create_invoke_syntax("function_calls", _DSML, marks_strings=True)},
    ),
    Family(
        "deepseek_v4",
        vlm_reference="mlx-vlm",
        unshrunken_keys=("compress_ratios",),
        tool_formats={"deepseek_v4": create_invoke_syntax("tool_calls", _DSML, marks_strings=True)},
    ),
    Family("deepseek_v41", vlm_keys=("engram_layer_ids",)),
    Family(
        "kimi_linear",
        is_verified=True,
        config=ConfigRules(implied={"rope_theta": 10000.0, "mla_use_nope": True}, derive=_derive_kimi_linear),
        limits=SettingLimits(fixed=NO_ATTENTION_BIAS, rules=(DENSE_LAYERS_FIRST,)),
    ),
    Family(
        "kimi_k3",
        tool_formats={"kimi_k3": _KIMI_K3_CALLS},
    ),
)
