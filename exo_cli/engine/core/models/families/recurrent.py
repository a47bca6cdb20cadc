"""State space models, and other families with recurrent or convolutional layers."""

import math

from exo_cli.engine.core.models.config_fields import Config, as_sequence
from exo_cli.engine.core.models.families.common import DENSE_LAYERS_FIRST, NO_ATTENTION_BIAS, TIED_HEAD, has_interval
from exo_cli.engine.core.models.families.record import (
    Architecture,
    CacheLayout,
    ConfigRules,
    Family,
    Fields,
    OllamaVariant,
    Rule,
    SettingLimits,
)
from exo_cli.engine.core.models.tool_syntax import KEY, NAME, ArgumentSyntax, ToolSyntax

_NEMOTRON_BLOCKS = {
    "mamba": "M",
    "conv": "M",
    "linear_attention": "M",
    "attention": "*",
    "full_attention": "*",
    "mlp": "-",
    "moe": "E",
}


def _list_nemotron_blocks(fields: Fields) -> list[str]:
    blocks = fields.get("hybrid_override_pattern") or fields.get("layers_block_type") or fields.get("layer_types")
    return [_NEMOTRON_BLOCKS.get(str(block), str(block)) for block in as_sequence(blocks)]


def _derive_bailing(fields: Config) -> None:
    if "linear_head_dim" in fields:
        fields["architectures"] = ["BailingMoeV3ForCausalLM"]
        fields["head_dim"] = fields["linear_head_dim"]


def _derive_granite(fields: Config) -> None:
    older_names = {"linear_attention": "mamba", "full_attention": "attention"}
    fields["layer_types"] = [older_names.get(kind, kind) for kind in fields.get("layer_types") or ()]


def _derive_lfm2(fields: Config) -> None:
    if layer_types := fields.get("layer_types"):
        fields["full_attn_idxs"] = [index for index, kind in enumerate(layer_types) if kind == "full_attention"]


def _derive_mamba2(fields: Config) -> None:
    fields.setdefault("intermediate_size", fields["num_heads"] * fields["head_dim"])


FAMILIES = (
    Family(
        "bailing_hybrid",
        is_verified=True,
        config=ConfigRules(
            renamed={
                "max_position_embeddings": "model_max_length",
                "moe_shared_expert_intermediate_size": "moe_intermediate_size",
                "n_group": "num_expert_group",
                "norm_topk_prob": "moe_renormalize",
                "num_experts_per_tok": "num_experts_per_token",
            },
            derive=_derive_bailing,
        ),
        limits=SettingLimits(
            fixed={**NO_ATTENTION_BIAS, "moe_renormalize": (True,)},
            rules=(
                Rule(
                    "layer_types",
                    "full_attention every layer_group_size layers",
                    lambda kinds, fields: has_interval(kinds, "full_attention", fields["layer_group_size"]),
                ),
                DENSE_LAYERS_FIRST,
            ),
        ),
    ),
    Family(
        "falcon_h1",
        is_verified=True,
        config=ConfigRules(needs_head_dim=True),
        limits=SettingLimits(
            fixed={
                **NO_ATTENTION_BIAS,
                "mlp_bias": (False,),
                "mamba_proj_bias": (False,),
                "projectors_bias": (False,),
                "attention_in_multiplier": (1,),
                "time_step_limit": ([0, math.inf],),
            }
        ),
    ),
    Family("falcon_mamba", is_verified=True),
    Family("granitemoehybrid", is_verified=True, config=ConfigRules(derive=_derive_granite)),
    Family("jamba", is_verified=True),
    Family(
        "lfm2",
        aliases=("lfm2-vl",),
        is_verified=True,
        config=ConfigRules(renamed={"block_dim": "hidden_size"}, derive=_derive_lfm2),
        limits=SettingLimits(fixed=TIED_HEAD),
        ollama=OllamaVariant(("lfm2",), "LiquidAI/LFM2.5-1.2B-Instruct-GGUF", tensors=("output_norm.weight",)),
        tool_formats={
            "pythonic": ToolSyntax(
                "<|tool_call_start|>",
                "<|tool_call_end|>",
                "arguments",
                header=NAME,
                arguments=ArgumentSyntax(f"{KEY}\n=", closing=")", opening="(", separator=",", quotes=('"', "'")),
            )
        },
    ),
    Family("lfm2_moe", is_verified=True, limits=SettingLimits(fixed={**TIED_HEAD, "use_expert_bias": (True,)})),
    Family("mamba", is_verified=True),
    Family("mamba2", is_verified=True, config=ConfigRules(derive=_derive_mamba2)),
    Family(
        "nemotron_h",
        {"nemotron_h": Architecture("nemotron_h", backbone_name="backbone", embedding_name="embeddings")},
        is_verified=True,
        limits=SettingLimits(fixed={"mamba_hidden_act": ("silu",), "mlp_hidden_act": ("relu2",), "use_bias": (False,)}),
        layout=CacheLayout(list_blocks=_list_nemotron_blocks),
        notes={
            "nemotron_h": "Time steps are clamped to `time_step_limit`. transformers clamps them to `time_step_min`."
        },
    ),
    Family("olmo_hybrid", is_verified=True),
)
