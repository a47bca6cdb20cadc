"""MiniMax."""

from exo_cli.engine.core.models import gguf_tensors as tensors
from exo_cli.engine.core.models.config_fields import Config
from exo_cli.engine.core.models.families.record import Architecture, ConfigRules, Family, Rule, SettingLimits
from exo_cli.engine.core.models.gguf_architectures import GgufArchitecture, Target
from exo_cli.engine.core.models.gguf_metadata import SIGMOID_GATING
from exo_cli.engine.core.models.tool_syntax import KEY, NAME, ArgumentSyntax, ToolSyntax, create_invoke_syntax

_TAG = "]<]minimax[>["
"""The token that precedes each tag of a tool call."""
_M3_CALLS = ToolSyntax(
    f"{_TAG}<tool_call>",
    f"{_TAG}</tool_call>",
    "elements",
    (_TAG,),
    header=f'{_TAG}<invoke name="{NAME}">',
    arguments=ArgumentSyntax(f"{_TAG}<{KEY}>", f"{_TAG}</{KEY}>", f"{_TAG}</invoke>"),
)


def _derive_rotary_dim(fields: Config) -> None:
    if "partial_rotary_factor" in fields or "rotary_dim" not in fields:
        fields["rotary_dim"] = int(fields["head_dim"] * fields.get("partial_rotary_factor", 1))


_M2_GGUF = GgufArchitecture(
    "minimax-m2",
    "minimax_m2",
    {
        **tensors.map_experts("block_sparse_moe.switch_mlp", "block_sparse_moe.gate"),
        "exp_probs_b": Target("block_sparse_moe.e_score_correction_bias", is_parameter=True),
    },
    {**tensors.LOCAL_ROUTING, "intermediate_size": "expert_feed_forward_length"},
    required=SIGMOID_GATING,
    has_partial_rope=True,
)

FAMILIES = (
    Family(
        "minimax",
        limits=SettingLimits(
            rules=(
                Rule("layer_types", "full_attention only", lambda kinds, _: "linear_attention" not in kinds),
                Rule("attn_type_list", "1 only", lambda kinds, _: 0 not in kinds),
            )
        ),
        notes={
            "minimax": "Refused with linear attention: mlx-lm implements MiniMax-M2 under this name, not MiniMax-01."
        },
    ),
    Family(
        "minimax_m2",
        {"minimax_m2": Architecture("minimax", supports_tensor_parallel=True)},
        is_verified=True,
        config=ConfigRules(implied={"shared_intermediate_size": 0}, derive=_derive_rotary_dim),
        gguf=(_M2_GGUF,),
        tool_formats={"minimax_m2": create_invoke_syntax("minimax:tool_call")},
    ),
    Family(
        "minimax_m3_vl",
        is_verified=True,
        config=ConfigRules(derive=_derive_rotary_dim),
        limits=SettingLimits(hidden_act=None),
        tool_formats={"minimax_m3": _M3_CALLS},
    ),
)
