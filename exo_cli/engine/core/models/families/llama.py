"""Meta's Llama, and the families that differ from it only in details."""

from exo_cli.engine.core.models import gguf_tensors as tensors
from exo_cli.engine.core.models.config_fields import Config
from exo_cli.engine.core.models.families.common import has_interval
from exo_cli.engine.core.models.families.record import (
    Architecture,
    CacheLayout,
    ConfigRules,
    Family,
    Rule,
    SettingLimits,
    VisionFamily,
)
from exo_cli.engine.core.models.gguf_architectures import GgufArchitecture, Shapes
from exo_cli.engine.core.models.gguf_metadata import GgufMetadata, flag_all_but_every
from exo_cli.engine.core.models.tool_syntax import NAME, ToolSyntax

_LLAMA_DEFAULTS = {
    "hidden_size": 4096,
    "intermediate_size": 11008,
    "num_attention_heads": 32,
    "num_hidden_layers": 32,
    "rms_norm_eps": 1e-6,
    "tie_word_embeddings": False,
}
"""The values that transformers leaves out of a `text_config`."""
_IDEFICS3 = Architecture(
    "llama",
    supports_tensor_parallel=True,
    vision=VisionFamily("<image>", 512 << 20, is_tiled=True),
    text_prefixes=(
        ("model.text_model.", "model."),
        ("language_model.lm_head.", "lm_head."),
        ("language_model.", "model."),
    ),
    text_defaults=_LLAMA_DEFAULTS,
)


def _fill_llava_defaults(config: Config, fields: Config) -> None:
    if config.get("model_type") == "llava":
        for key, value in _LLAMA_DEFAULTS.items():
            fields.setdefault(key, value)


def _read_smollm3_gguf(metadata: GgufMetadata, config: Config, _shapes: Shapes) -> None:
    has_rope = metadata.get_flags("attention.rope_pattern", flag_all_but_every(4, config["num_hidden_layers"]))
    config["no_rope_layers"] = [int(flag) for flag in has_rope]


def _derive_llama4(fields: Config) -> None:
    """Derive the interval of expert layers, which mlx-lm reads, from `moe_layers`, which transformers follows."""
    if (moe_layers := fields.get("moe_layers")) is not None:
        fields["interleave_moe_layer_step"] = min(moe_layers, default=fields["num_hidden_layers"]) + 1


def _has_regular_experts(moe_layers: list[int], fields: Config) -> bool:
    """Return whether `moe_layers` lists exactly every n-th layer."""
    step = fields["interleave_moe_layer_step"]
    if step <= 0:
        return False
    has_right_count = len(moe_layers) == fields["num_hidden_layers"] // step
    # Layers count from 0, so the k-th expert layer has the index k * step - 1.
    return has_right_count and all(layer == k * step - 1 for k, layer in enumerate(moe_layers, start=1))


_LLAMA4_RULES = (
    Rule("moe_layers", "every n-th layer", _has_regular_experts),
    Rule("num_experts_per_tok", "1", lambda count, fields: count == 1 or fields.get("moe_layers") == []),
    Rule("no_rope_layers", "0 in every fourth layer", lambda flags, _: has_interval(flags, 0, 4)),
    Rule(
        "layer_types", "full_attention in every fourth layer", lambda kinds, _: has_interval(kinds, "full_attention", 4)
    ),
)
# In mlx-lm, `llama4_text` is a dense model with plain attention.
_LLAMA4_TEXT_RULES = (
    Rule("moe_layers", "[]", lambda layers, _: layers == []),
    Rule("interleave_moe_layer_step", "0", lambda step, fields: not step or fields.get("moe_layers") == []),
    Rule("attention_bias", "false", lambda has_bias, _: not has_bias),
    Rule("rope_scaling", "other than YaRN", lambda rope, _: "yarn" not in rope.values()),
    Rule(
        "attention_chunk_size",
        "at least max_position_embeddings",
        lambda size, fields: size >= fields.get("max_position_embeddings", 0),
    ),
    Rule(
        "attn_temperature_tuning",
        "false, unless every layer has RoPE",
        lambda is_on, fields: not is_on or all(fields.get("no_rope_layers") or ()),
    ),
)

FAMILIES = (
    Family(
        "llama",
        {
            "llama": Architecture("llama", supports_tensor_parallel=True, is_baseline=True),
            "idefics3": _IDEFICS3,
            "smolvlm": _IDEFICS3,
        },
        aliases=("iquestcoder", "xverse"),
        wrappers=("llava",),
        is_verified=True,
        config=ConfigRules(merge_outer=_fill_llava_defaults),
        layout=CacheLayout(window_period=1),
        gguf=(
            GgufArchitecture(
                "llama",
                "llama",
                constants=tensors.INTERLEAVED_ROPE,
                ignored_keys=("attention.sliding_window",),
                rope_tensors=(tensors.ROPE_FREQS,),
            ),
        ),
        tool_formats={"llama": ToolSyntax("", "", header=f'{{"name": "{NAME}", "parameters":')},
    ),
    Family(
        "llama4",
        is_verified=True,
        config=ConfigRules(implied={"rope_scaling": None}, derive=_derive_llama4),
        limits=SettingLimits(rules=_LLAMA4_RULES, rules_by_type={"llama4_text": _LLAMA4_TEXT_RULES}),
        notes={"llama4": "The QK norm has an epsilon of 1e-6, not `rms_norm_eps`, except in `llama4_text`."},
    ),
    Family(
        "smollm3",
        {"smollm3": Architecture("smollm3", is_baseline=True)},
        is_verified=True,
        gguf=(
            GgufArchitecture(
                "smollm3",
                "smollm3",
                constants=tensors.INTERLEAVED_ROPE,
                read_settings=_read_smollm3_gguf,
            ),
        ),
    ),
)
