"""Mistral, Ministral and Mixtral."""

from exo_cli.engine.core.models import gguf_tensors as tensors
from exo_cli.engine.core.models.config_fields import Config
from exo_cli.engine.core.models.families.common import DEFAULT_HEAD_DIM
from exo_cli.engine.core.models.families.deepseek import JOINT_KV, LATENT_SETTINGS, SPLIT_KV
from exo_cli.engine.core.models.families.record import (
    Architecture,
    CacheLayout,
    ConfigRules,
    Family,
    MaskedWindow,
    OllamaVariant,
    SettingLimits,
    VisionFamily,
)
from exo_cli.engine.core.models.gguf_architectures import GgufArchitecture, Shapes
from exo_cli.engine.core.models.gguf_metadata import SOFTMAX_GATING, GgufMetadata
from exo_cli.engine.core.models.tool_syntax import NAME, ToolSyntax


def _read_ministral3_gguf(metadata: GgufMetadata, config: Config, _shapes: Shapes) -> None:
    """Add Ministral 3's attention temperature and YaRN scale settings to the config."""
    config["rope_parameters"] = {
        "llama_4_scaling_beta": metadata.get_number("attention.temperature_scale", 0.0),
        "original_max_position_embeddings": metadata.get_original_context(config),
        "mscale": 1.0,
        "mscale_all_dim": metadata.get_number("rope.scaling.yarn_log_multiplier", 0.0),
    }


def _read_mistral4_gguf(metadata: GgufMetadata, config: Config, _shapes: Shapes) -> None:
    """Add the attention temperature with transformers' default, because the converter omits it."""
    original_context = metadata.get_original_context(config)
    config["rope_parameters"] = {"llama_4_scaling_beta": 0.1, "original_max_position_embeddings": original_context}


_MISTRAL4_GGUF = GgufArchitecture(
    "mistral4",
    "mistral4",
    {**tensors.EXPERTS, **JOINT_KV, **SPLIT_KV},
    LATENT_SETTINGS,
    required=SOFTMAX_GATING,
    read_settings=_read_mistral4_gguf,
)

FAMILIES = (
    Family(
        "mistral",
        {
            "mistral": Architecture("llama", supports_tensor_parallel=True, is_baseline=True),
            "mistral3": Architecture(
                "mistral3", is_baseline=True, vision=VisionFamily("[IMG]", 2 << 30, has_variable_resolution=True)
            ),
        },
        wrappers=("mistral3",),
        is_verified=True,
        masked_window=MaskedWindow(is_native_with_layer_types=True),
        layout=CacheLayout(window_period=1),
        tool_formats={
            "mistral_nemo": ToolSyntax("[TOOL_CALLS]", ""),
            "mistral": ToolSyntax(
                "[TOOL_CALLS]",
                "",
                "list_or_header_json",
                (r"\s*(?:\[TOOL_CALLS\])?([^\s\[]+)\s*(?:\[CALL_ID\]\w*)?\[ARGS\]",),
                header=f"{NAME}[ARGS]",
            ),
        },
    ),
    Family(
        "ministral3",
        {"ministral3": Architecture("ministral3", supports_tensor_parallel=True, is_baseline=True)},
        is_verified=True,
        config=ConfigRules(needs_rope_parameters=True),
        masked_window=MaskedWindow(is_native_with_layer_types=True),
        layout=CacheLayout(window_period=1),
        gguf=(GgufArchitecture("mistral3", "ministral3", tensors.INTERLEAVED_QK, read_settings=_read_ministral3_gguf),),
        ollama=OllamaVariant(
            ("mistral3",),
            "unsloth/Ministral-3-8B-Instruct-2512-GGUF",
            keys=("rope.scaling.beta_fast", "rope.scaling.mscale_all_dim", "rope.scaling_beta"),
        ),
    ),
    Family(
        "mistral4",
        {"mistral4": Architecture("mistral4", supports_tensor_parallel=True)},
        is_verified=True,
        layout=CacheLayout(mixer="latent"),
        overflows_float16=True,
        gguf=(_MISTRAL4_GGUF,),
    ),
    Family(
        "mixtral",
        {"mixtral": Architecture("mixtral", is_baseline=True)},
        is_verified=True,
        limits=SettingLimits(rules=(DEFAULT_HEAD_DIM,)),
        masked_window=MaskedWindow(),
        gguf=(
            GgufArchitecture(
                "llama",
                "mixtral",
                tensors.map_experts("block_sparse_moe.switch_mlp", "block_sparse_moe.gate"),
                tensors.LOCAL_ROUTING,
                constants=tensors.INTERLEAVED_ROPE,
                ignored_keys=("attention.sliding_window",),
                marker="ffn_gate_inp",
            ),
        ),
    ),
    Family(
        "pixtral",
        wrappers=("pixtral",),
        notes={
            "pixtral": "Not verified: in transformers, this name is a vision encoder. Its language models are `llava`."
        },
    ),
)
