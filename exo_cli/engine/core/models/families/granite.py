"""IBM's Granite."""

import math
from dataclasses import replace

from exo_cli.engine.core.models import gguf_tensors as tensors
from exo_cli.engine.core.models.config_fields import Config
from exo_cli.engine.core.models.families.record import Architecture, ConfigRules, Family
from exo_cli.engine.core.models.gguf_architectures import GgufArchitecture, Shapes
from exo_cli.engine.core.models.gguf_metadata import GgufMetadata


def _read_gguf(metadata: GgufMetadata, config: Config, _shapes: Shapes) -> None:
    metadata.require_default_head_size(config)
    config["attention_multiplier"] = metadata.get_number("attention.scale", config["head_dim"] ** -0.5)
    config["logits_scaling"] = metadata.get_number("logit_scale", is_real=True)


def _read_hybrid_gguf(_metadata: GgufMetadata, config: Config, shapes: Shapes) -> None:
    config["has_split_shared_mlp"] = "ffn_up_shexp.weight" in shapes
    config["time_step_limit"] = [0.0, math.inf]


def _derive_hybrid(fields: Config) -> None:
    older_names = {"linear_attention": "mamba", "full_attention": "attention"}
    fields["layer_types"] = [older_names.get(kind, kind) for kind in fields.get("layer_types") or ()]


_DENSE_GGUF = GgufArchitecture(
    "granite",
    "granite",
    tensors.INTERLEAVED_QK,
    {"embedding_multiplier": ("embedding_scale", 1.0), "residual_multiplier": ("residual_scale", 1.0)},
    required={"rope.scaling.finetuned": True},  # For Granite, llama.cpp takes this as the switch for RoPE.
    read_settings=_read_gguf,
)
_MOE_GGUF = replace(
    _DENSE_GGUF,
    name="granitemoe",
    model_type="granitemoe",
    tensors={
        **tensors.INTERLEAVED_QK,
        **tensors.map_experts("block_sparse_moe.switch_mlp", "block_sparse_moe.router.layer"),
    },
    settings={**_DENSE_GGUF.settings, **tensors.LOCAL_ROUTING},
)
_HYBRID_GGUF = GgufArchitecture(
    "granitehybrid",
    "granitemoehybrid",
    {f"ffn_{name}_shexp": f"shared_mlp.{name}_proj" for name in ("gate", "up", "down")},
    read_settings=_read_hybrid_gguf,
)

FAMILIES = (
    Family("granite", {"granite": Architecture("granite", is_baseline=True)}, is_verified=True, gguf=(_DENSE_GGUF,)),
    Family(
        "granitemoe",
        {"granitemoe": Architecture("granitemoe", supports_tensor_parallel=True, is_baseline=True)},
        is_verified=True,
        gguf=(_MOE_GGUF,),
    ),
    Family("granitemoehybrid", is_verified=True, config=ConfigRules(derive=_derive_hybrid), gguf=(_HYBRID_GGUF,)),
)
