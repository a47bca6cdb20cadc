"""The remaining mixtures of experts, in alphabetical order.

A model's config can come in two styles: with the "published" keys that its authors use, or with the different keys that
the transformers library writes when it saves the model.
"""

import re

from exo_cli.engine.core.models.config_fields import (
    Config,
    as_mapping,
    get_rope_parameters,
    has_rope_per_layer_type,
    list_moe_flags,
    read_size,
)
from exo_cli.engine.core.models.families.common import (
    LONGROPE_NOTE,
    NO_ATTENTION_BIAS,
    is_layer_above_limit,
    read_gguf_rope_by_layer_type,
)
from exo_cli.engine.core.models.families.record import (
    Architecture,
    CacheLayout,
    ConfigRules,
    Family,
    Fields,
    HeadShape,
    MaskedWindow,
    Rule,
    SettingLimits,
)
from exo_cli.engine.core.models.gguf_architectures import GgufArchitecture, Shapes
from exo_cli.engine.core.models.gguf_metadata import GgufMetadata
from exo_cli.engine.core.models.tool_syntax import INDEX, NAME, ToolSyntax, create_key_value_syntax


def _derive_exaone_moe(fields: Config) -> None:
    if is_moe := list_moe_flags(fields):
        fields["is_moe_layer"] = is_moe


def _read_laguna_gguf(metadata: GgufMetadata, config: Config, shapes: Shapes) -> None:
    """Add Laguna's settings by layer. The first of every four has full attention, and rotates only part of a head."""
    layers = range(config["num_hidden_layers"])
    is_sliding = metadata.get_flags("attention.sliding_window_pattern", [layer % 4 != 0 for layer in layers])
    config["layer_types"] = ["sliding_attention" if flag else "full_attention" for flag in is_sliding]
    n_heads = [shapes.get(f"blk.{layer}.attn_gate.weight", (0,))[0] for layer in layers]
    if min(n_heads) == 0 or max(n_heads) != config["num_attention_heads"]:  # Each head must have one gate.
        raise metadata.refuse("attention.head_count")
    config["num_attention_heads_per_layer"] = n_heads
    metadata.require("rope.dimension_count_swa", config["head_dim"])
    read_gguf_rope_by_layer_type(metadata, config, shapes)
    config["rope_parameters"]["full_attention"]["partial_rotary_factor"] = config.pop("partial_rotary_factor")


def _derive_mimo(fields: Config) -> None:
    """Add to a MiMo config whichever keys it lacks: those of transformers, or those that MiMo's authors publish."""
    layer_types = fields.get("layer_types")
    moe_flag_per_layer = list_moe_flags(fields)  # Empty without `mlp_layer_types`, which is a key of transformers.
    if not layer_types:  # The config has the published keys. Add those of transformers.
        layer_type_by_flag = ("full_attention", "sliding_attention")
        fields["layer_types"] = [layer_type_by_flag[flag] for flag in fields["hybrid_layer_pattern"]]
        # The published window size leaves out the query's own position. Store the full size under both keys.
        window_size = fields["sliding_window_size"] + 1
        fields["sliding_window"] = fields["sliding_window_size"] = window_size
    elif moe_flag_per_layer:  # The config has the keys of transformers. Add the published ones.
        fields["hybrid_layer_pattern"] = [int(kind == "sliding_attention") for kind in layer_types]
        fields["moe_layer_freq"] = [int(flag) for flag in moe_flag_per_layer]
        fields["sliding_window_size"] = fields["sliding_window"]
        # transformers always gives the sliding-window (SWA) layers twice as many KV heads as the other layers.
        fields.setdefault("swa_num_key_value_heads", 2 * fields["num_key_value_heads"])
        fields.setdefault("partial_rotary_factor", get_rope_parameters(fields)["partial_rotary_factor"])


def _read_step_heads(fields: Fields, shape: HeadShape, is_sliding: bool) -> HeadShape:
    """Return a Step 3.5 layer's head shape. For sliding layers, `attention_other_setting` overrides the counts."""
    if is_sliding:
        fields = {**fields, **as_mapping(fields.get("attention_other_setting"))}
    n_heads = read_size(fields, "num_attention_heads", default=shape.n_heads)
    n_kv_heads = read_size(fields, "num_attention_groups", default=shape.n_kv_heads)
    return HeadShape(n_heads, n_kv_heads, shape.head_dim)


def _has_step_experts(fields: Fields, index: int) -> bool:
    moe_layers = re.findall(r"\d+", str(fields.get("moe_layers_enum")))
    return str(index) in moe_layers if moe_layers else index > 0


def _derive_step3p7(fields: Config) -> None:
    """Translate the keys that transformers writes into the keys of Step's own configs, which mlx-vlm reads."""
    if mlp_types := fields.get("mlp_layer_types"):
        fields["moe_layers_enum"] = [index for index, kind in enumerate(mlp_types) if kind == "sparse"]
    if n_heads := fields.get("num_sliding_attention_heads"):
        # `attention_other_setting` holds the head counts of the sliding-window layers.
        heads = {"num_attention_heads": n_heads, "num_attention_groups": fields["num_attention_groups"]}
        fields.setdefault("attention_other_setting", heads)
    if has_rope_per_layer_type(fields):
        by_layer = [fields["rope_parameters"][kind] for kind in fields["layer_types"]]
        fields["rope_theta"] = [rope["rope_theta"] for rope in by_layer]
        fields["partial_rotary_factors"] = [rope.get("partial_rotary_factor", 1.0) for rope in by_layer]
        fields["yarn_only_types"] = ["full_attention"]  # Only layers of this type get RoPE scaling, such as YaRN.


def _is_plain_scaling(scaling: Config, _fields: Config) -> bool:
    return scaling.get("attention_factor") is None and scaling.get("truncate") is not False


FAMILIES = (
    Family("afmoe", is_verified=True, limits=SettingLimits(fixed=NO_ATTENTION_BIAS)),
    Family("dbrx", is_verified=True),
    Family(
        "dots1",
        is_verified=True,
        limits=SettingLimits(fixed=NO_ATTENTION_BIAS),
        masked_window=MaskedWindow(is_layer_above_limit),
    ),
    Family("ernie4_5_moe", is_verified=True, limits=SettingLimits(fixed={"use_bias": (False,)})),
    Family(
        "exaone_moe",
        {"exaone_moe": Architecture("exaone_moe", supports_tensor_parallel=True)},
        is_verified=True,
        config=ConfigRules(needs_head_dim=True, derive=_derive_exaone_moe),
        layout=CacheLayout(window_period=1),
    ),
    Family(
        "laguna",
        is_verified=True,
        limits=SettingLimits(fixed={**NO_ATTENTION_BIAS, "gating": (True, "per-head")}),
        overflows_float16=True,
        gguf=(GgufArchitecture("laguna", "laguna", read_settings=_read_laguna_gguf),),
    ),
    Family(
        "longcat_flash",
        is_verified=True,
        config=ConfigRules(
            implied={
                "attention_method": "MLA",
                "zero_expert_type": "identity",
                "mla_scale_q_lora": True,
                "mla_scale_kv_lora": True,
            }
        ),
        tool_formats={"longcat": create_key_value_syntax("longcat_{}")},
    ),
    Family(
        "mellum",
        is_verified=True,
        config=ConfigRules(renamed={"num_experts": "num_local_experts"}),
        limits=SettingLimits(
            fixed=NO_ATTENTION_BIAS,
            rules=(Rule("mlp_layer_types", "sparse only", lambda kinds, _: "dense" not in kinds),),
        ),
        overflows_float16=True,
        gguf=(GgufArchitecture("mellum", "mellum", read_settings=read_gguf_rope_by_layer_type),),
    ),
    Family(
        "mimo_v2_flash",
        is_verified=True,
        config=ConfigRules(
            implied={
                "add_full_attention_sink_bias": False,
                "add_swa_attention_sink_bias": True,
                "n_shared_experts": None,
                "scoring_func": "sigmoid",
                "topk_method": "noaux_tc",
            },
            renamed={
                "layernorm_epsilon": "rms_norm_eps",
                "swa_head_dim": "head_dim",
                "swa_num_attention_heads": "num_attention_heads",
                "swa_rope_theta": "rope_local_base_freq",
                "swa_v_head_dim": "v_head_dim",
            },
            derive=_derive_mimo,
        ),
        limits=SettingLimits(fixed=NO_ATTENTION_BIAS),
    ),
    Family(
        "muse_spark",
        notes={"muse_spark": "Not verified: mlx-lm runs it only on Metal, and rounds to bfloat16 inside its layers."},
    ),
    Family(
        "olmoe",
        {"olmoe": Architecture("olmoe", is_baseline=True)},
        is_verified=True,
        limits=SettingLimits(fixed={"clip_qkv": ()}),
    ),
    Family(
        "phimoe",
        is_verified=True,
        limits=SettingLimits(fixed={"attention_bias": (True,), "lm_head_bias": (True,)}),
        masked_window=MaskedWindow(),
        notes={"phimoe": LONGROPE_NOTE},
    ),
    Family(
        "solar_open",
        is_verified=True,
        config=ConfigRules(implied={"first_k_dense_replace": 0, "intermediate_size": 0, "partial_rotary_factor": 1.0}),
        tool_formats={
            "solar": ToolSyntax(
                "<|tool_calls|>",
                "",
                "header_json",
                (r"(?:<\|tool_call:(?:end|begin)\|>|[\w\s-])*<\|tool_call:name\|>([^<]+)<\|tool_call:args\|>",),
                header=f"$(<|tool_call:begin|>{INDEX}$)<|tool_call:name|>{NAME}<|tool_call:args|>",
                call_end="<|tool_call:end|>",
            )
        },
    ),
    Family(
        "step3p5",
        {"step3p5": Architecture("step3p5", supports_tensor_parallel=True)},
        layout=CacheLayout(window_period=2, read_head_shape=_read_step_heads, has_experts=_has_step_experts),
        notes={"step3p5": "Not verified: transformers has no language model of this type on its own."},
    ),
    Family(
        "step3p7",
        vlm_reference="transformers",
        config=ConfigRules(
            implied={"use_head_wise_attn_gate": True},
            renamed={
                "num_attention_groups": "num_key_value_heads",
                "moe_num_experts": "n_routed_experts",
                "moe_top_k": "num_experts_per_tok",
            },
            derive=_derive_step3p7,
        ),
        limits=SettingLimits(
            fixed=dict.fromkeys(("attention_bias", "mlp_bias", "tie_word_embeddings"), (False,)),
            rules=(Rule("rope_scaling", "without attention_factor or truncate", _is_plain_scaling),),
        ),
    ),
)
