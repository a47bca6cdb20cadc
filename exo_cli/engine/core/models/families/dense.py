"""The remaining families of dense transformers, in alphabetical order."""

from dataclasses import replace

from exo_cli.engine.core.models import gguf_tensors as tensors
from exo_cli.engine.core.models.config_fields import Config
from exo_cli.engine.core.models.families.common import (
    DEFAULT_HEAD_DIM,
    LONGROPE_NOTE,
    NO_ATTENTION_BIAS,
    TANH_GELU,
    TIED_HEAD,
    add_default_rope_scaling,
    read_gguf_rope_by_layer_type,
)
from exo_cli.engine.core.models.families.record import (
    Architecture,
    CacheLayout,
    ConfigRules,
    Family,
    MaskedWindow,
    OllamaVariant,
    SettingLimits,
)
from exo_cli.engine.core.models.gguf_architectures import GgufArchitecture, Shapes, Target
from exo_cli.engine.core.models.gguf_metadata import GgufMetadata, UnsupportedGgufError
from exo_cli.engine.core.models.tool_syntax import (
    INDEX,
    NAME,
    ToolSyntax,
    create_function_syntax,
    create_invoke_syntax,
    create_key_value_syntax,
)


def _derive_exaone4(fields: Config) -> None:
    if layer_types := fields.get("layer_types"):
        pattern = "".join("L" if kind == "sliding_attention" else "G" for kind in layer_types)
        fields["sliding_window_pattern"] = pattern if "L" in pattern else None


def _read_exaone4_gguf(_metadata: GgufMetadata, config: Config, _shapes: Shapes) -> None:
    # transformers reads the config when it loads the tokenizer, and cannot derive these without a sliding window.
    config.setdefault("layer_types", ["full_attention"] * config["num_hidden_layers"])


def _derive_minicpm3(fields: Config) -> None:
    """Adapt a MiniCPM3 config to mlx-lm. Raises ValueError if it has no low-rank query projection."""
    if not fields.get("q_lora_rank"):
        raise ValueError("q_lora_rank must be set")
    add_default_rope_scaling(fields)
    # mlx-lm scales the logits only if the head is untied. So untie it; a tied model's head then loads the embedding.
    fields["tie_word_embeddings"] = False


def _read_phi3_gguf(metadata: GgufMetadata, config: Config, shapes: Shapes) -> None:
    """Add Phi-3's sliding window and LongRoPE settings to the config. LongRoPE needs both of its factor tensors."""
    metadata.require_default_head_size(config)
    config["sliding_window"] = metadata.get_number("attention.sliding_window", 0) or None
    config["original_max_position_embeddings"] = metadata.get_original_context(config)
    has_factors = [name in shapes for name in tensors.LONGROPE_FACTORS.values()]
    has_partial_factors = any(has_factors) and not all(has_factors)
    has_other_scaling = "rope_scaling" in config  # The generic GGUF reader has found linear or YaRN scaling.
    if has_other_scaling or has_partial_factors:
        raise UnsupportedGgufError("RoPE scaling other than LongRoPE")
    if all(has_factors):
        scale = metadata.get_number("rope.scaling.attn_factor", 1.0)
        config["rope_scaling"] = {"type": "longrope", "attention_factor": scale}


_PHI3_GGUF = GgufArchitecture(
    "phi3",
    "phi3",
    read_settings=_read_phi3_gguf,
    has_partial_rope=True,
    rope_tensors=tuple(tensors.LONGROPE_FACTORS.values()),
)
# The converter stores `qk_scale_factor` as the weights of a query norm, and adds a key norm whose weights are ones.
_MUSE_GLIMMER_GGUF = GgufArchitecture(
    "muse-glimmer",
    "muse_glimmer",
    {
        "attn_q_norm": Target("self_attn.qk_scale_factor", is_parameter=True),
        "attn_k_norm": (),
        "output_norm": Target("model.norm"),  # Unlike the layers' norms, it has no offset.
    },
    constants={"has_qk_scale_weights": True},
    is_unused=lambda _config, _layer, name: name == "attn_k_norm",
)

FAMILIES = (
    Family(
        "apertus",
        {"apertus": Architecture("apertus", is_baseline=True)},
        is_verified=True,
        config=ConfigRules(implied={"mlp_bias": False, "post_norm": False, "qk_norm": True}),
        limits=SettingLimits(hidden_act=("xielu",), fixed=NO_ATTENTION_BIAS),
        tool_formats={
            "apertus": ToolSyntax("<|tools_prefix|>", "<|tools_suffix|>", "keyed_json", header=f'{{"{NAME}":')
        },
    ),
    Family(
        "bitnet",
        notes={"bitnet": "Not verified: mlx-lm reads only packed ternary weights, which transformers does not write."},
    ),
    Family(
        "cohere",
        {"cohere": Architecture("cohere", is_baseline=True)},
        is_verified=True,
        limits=SettingLimits(fixed=TIED_HEAD),
    ),
    Family(
        "cohere2",
        {"cohere2": Architecture("cohere2", is_baseline=True)},
        is_verified=True,
        config=ConfigRules(layer_interval_key="sliding_window_pattern"),
        limits=SettingLimits(fixed=TIED_HEAD, rules=(DEFAULT_HEAD_DIM,)),
        layout=CacheLayout(window_period=4),
        tool_formats={
            "cohere": ToolSyntax(
                "<|START_ACTION|>",
                "<|END_ACTION|>",
                header=f'{{$("tool_call_id": "{INDEX}", $)"tool_name": "{NAME}", "parameters":',
            )
        },
    ),
    Family("ernie4_5", {"ernie4_5": Architecture("ernie4_5", is_baseline=True)}, is_verified=True),
    Family(
        "exaone",
        is_verified=True,
        config=ConfigRules(renamed={"num_layers": "num_hidden_layers", "layer_norm_epsilon": "rms_norm_eps"}),
        limits=SettingLimits(rules=(DEFAULT_HEAD_DIM,)),
    ),
    Family(
        "exaone4",
        is_verified=True,
        config=ConfigRules(implied={"rope_scaling": None}, needs_head_dim=True, derive=_derive_exaone4),
        gguf=(GgufArchitecture("exaone4", "exaone4", read_settings=_read_exaone4_gguf),),
    ),
    Family("helium", {"helium": Architecture("helium", is_baseline=True)}, is_verified=True),
    Family(
        "hunyuan_v1_dense",
        {"hunyuan_v1_dense": Architecture("hunyuan_v1_dense", is_baseline=True)},
        is_verified=True,
        tool_formats={"hunyuan": create_key_value_syntax("{}:opensource", f"{NAME}\n$(<tool_sep:opensource>$)")},
    ),
    Family(
        "internlm3",
        {"internlm3": Architecture("internlm3", is_baseline=True)},
        is_verified=True,
        config=ConfigRules(renamed={"qkv_bias": "attention_bias", "bias": "mlp_bias"}),
        limits=SettingLimits(rules=(DEFAULT_HEAD_DIM,)),
    ),
    Family("mimo", {"mimo": Architecture("mimo", is_baseline=True)}),
    Family(
        "minicpm3",
        is_verified=True,
        config=ConfigRules(derive=_derive_minicpm3),
        limits=SettingLimits(fixed={"mlp_bias": (False,)}),
        notes={"minicpm3": LONGROPE_NOTE},
    ),
    Family(
        "muse_glimmer",
        is_verified=True,
        limits=SettingLimits(fixed={"hidden_activation": ("silu",), **NO_ATTENTION_BIAS}),
        layout=CacheLayout(window_period=4),
        gguf=(_MUSE_GLIMMER_GGUF,),
        tool_formats={
            "muse": replace(create_invoke_syntax("function_calls", "atem:"), recipient=f" to={NAME}<|message|>")
        },
    ),
    Family(
        "nemotron",
        {"nemotron": Architecture("nemotron", is_baseline=True)},
        is_verified=True,
        limits=SettingLimits(hidden_act=("relu2",)),
        tool_formats={"nemotron": ToolSyntax("<TOOLCALL>", "</TOOLCALL>")},
    ),
    Family(
        "olmo",
        limits=SettingLimits(is_refused=True),  # Importing mlx-lm's module exits the process.
        notes={"olmo": "Refused: mlx-lm reads only the format of the ai2-olmo package."},
    ),
    Family("olmo2", {"olmo2": Architecture("olmo2", is_baseline=True)}, is_verified=True),
    Family(
        "olmo3",
        {"olmo3": Architecture("olmo3", is_baseline=True)},
        is_verified=True,
        layout=CacheLayout(window_period=4),
        gguf=(GgufArchitecture("olmo2", "olmo3", read_settings=read_gguf_rope_by_layer_type),),
        ollama=OllamaVariant(("olmo3",), "bartowski/allenai_Olmo-3.1-32B-Think-GGUF", is_private=True),
    ),
    Family("phi", is_verified=True, limits=SettingLimits(hidden_act=TANH_GELU, fixed={"qk_layernorm": (False,)})),
    Family(
        "phi3",
        {"phi3": Architecture("phi3", is_baseline=True)},
        is_verified=True,
        masked_window=MaskedWindow(),
        gguf=(_PHI3_GGUF,),
        notes={"phi3": LONGROPE_NOTE},
    ),
    Family(
        "seed_oss",
        {"seed_oss": Architecture("seed_oss", is_baseline=True)},
        is_verified=True,
        tool_formats={"seed": create_function_syntax("seed:tool_call", has_python_values=True)},
    ),
    Family(
        "stablelm",
        {"stablelm": Architecture("stablelm", is_baseline=True)},
        is_verified=True,
    ),
)
