"""Zhipu's GLM."""

from collections.abc import Collection

from exo_cli.engine.core.models import gguf_tensors as tensors
from exo_cli.engine.core.models.config_fields import Config
from exo_cli.engine.core.models.families.common import DENSE_LAYERS_FIRST
from exo_cli.engine.core.models.families.record import (
    Architecture,
    CacheLayout,
    ConfigRules,
    Family,
    OllamaVariant,
    SettingLimits,
)
from exo_cli.engine.core.models.gguf_architectures import GgufArchitecture, Tensors
from exo_cli.engine.core.models.gguf_metadata import SIGMOID_GATING, GgufMetadata
from exo_cli.engine.core.models.tool_syntax import create_key_value_syntax

_MAX_LAYERS = 10_000
_GLM4_TENSORS: Tensors = {
    **tensors.ATTENTION,
    "ffn_up": "mlp.gate_up_proj",
    "ffn_down": "mlp.down_proj",
    "post_attention_norm": "post_self_attn_layernorm",
    "post_ffw_norm": "post_mlp_layernorm",
}


def _read_glm4_moe_gguf(_metadata: GgufMetadata, config: Config, tensor_names: Collection[str]) -> None:
    config["use_qk_norm"] = "attn_q_norm.weight" in tensor_names


def _derive_indexer_types(fields: Config) -> None:
    """List whether each layer has its own sparse attention indexer (`full`) or reuses a selection (`shared`)."""
    if fields.get("indexer_types"):
        return
    if pattern := fields.get("index_topk_pattern"):
        fields["indexer_types"] = ["shared" if kind in ("S", "shared") else "full" for kind in pattern]
        return
    interval = max(1, fields.get("index_topk_freq", 1))
    first = fields.get("index_skip_topk_offset", 2) - 1
    layers = range(min(fields["num_hidden_layers"], _MAX_LAYERS))
    fields["indexer_types"] = ["shared" if max(0, index - first) % interval else "full" for index in layers]


FAMILIES = (
    Family("glm", {"glm": Architecture("glm", is_baseline=True)}, is_verified=True),
    Family(
        "glm4",
        {"glm4": Architecture("glm4", is_baseline=True)},
        is_verified=True,
        overflows_float16=True,
        gguf=(GgufArchitecture("glm4", "glm4", _GLM4_TENSORS, has_partial_rope=True),),
    ),
    Family(
        "glm4_moe",
        {"glm4_moe": Architecture("glm4_moe", supports_tensor_parallel=True, is_baseline=True, mtp="layer")},
        is_verified=True,
        config=ConfigRules(implied={"rope_scaling": None}, needs_head_dim=True),
        gguf=(
            GgufArchitecture(
                "glm4moe",
                "glm4_moe",
                {**tensors.ATTENTION, **tensors.QK_NORMS, **tensors.MLP_NORM, **tensors.DENSE_THEN_EXPERTS},
                tensors.GROUPED_ROUTING,
                required=SIGMOID_GATING,
                ignored_keys=(tensors.MROPE_SECTIONS,),
                read_settings=_read_glm4_moe_gguf,
                has_partial_rope=True,
            ),
        ),
        tool_formats={"glm": create_key_value_syntax("{}")},
    ),
    Family(
        "glm4_moe_lite",
        {"glm4_moe_lite": Architecture("glm4_moe_lite", supports_tensor_parallel=True, mtp="layer")},
        is_verified=True,
        limits=SettingLimits(rules=(DENSE_LAYERS_FIRST,)),
        layout=CacheLayout(mixer="latent"),
        ollama=OllamaVariant(("glm4moelite",), "unsloth/GLM-4.7-Flash-GGUF", is_private=True),
    ),
    Family(
        "glm_moe_dsa",
        {"glm_moe_dsa": Architecture("glm_moe_dsa", supports_tensor_parallel=True, may_share_state=True, mtp="layer")},
        is_verified=True,
        config=ConfigRules(
            implied={"topk_method": "noaux_tc", "scoring_func": "sigmoid", "moe_layer_freq": 1},
            needs_rope_parameters=True,
            derive=_derive_indexer_types,
        ),
        limits=SettingLimits(rules=(DENSE_LAYERS_FIRST,)),
        layout=CacheLayout(mixer="sparse_latent"),
    ),
    Family("glm5_next", vlm_reference="mlx-vlm"),
)
