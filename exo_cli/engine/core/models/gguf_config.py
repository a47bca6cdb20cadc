"""Translate GGUF metadata into `config.json`. A key that the translation does not read makes the model unsupported."""

from collections.abc import Mapping
from typing import Final

from exo_cli.engine.core.models.config_fields import Config
from exo_cli.engine.core.models.gguf_architectures import GgufArchitecture, Shapes
from exo_cli.engine.core.models.gguf_metadata import GgufMetadata, UnsupportedGgufError, flag_all_but_every

_MAX_LAYERS = 10_000
_REQUIRED: Final = None  # With this default, `get_number` raises if its key is unset.


def build_config(architecture: GgufArchitecture, header_metadata: Mapping[str, object], shapes: Shapes) -> Config:
    """Return a model's config, except for its vocabulary and quantization.

    Raises:
        UnsupportedGgufError: A setting is missing, invalid or not implemented.
    """
    metadata = GgufMetadata(header_metadata, architecture.per_layer_keys)
    hidden = metadata.get_number("embedding_length")
    heads = metadata.get_number("attention.head_count", _REQUIRED if "attn_output" in architecture.tensors else 1)
    n_blocks = metadata.get_number("block_count")  # This includes any multi-token prediction layers, which MLX omits.
    n_layers = n_blocks - metadata.get_number("nextn_predict_layers", 0)
    if not 0 < n_layers <= _MAX_LAYERS:
        raise metadata.refuse("block_count")
    layer_norm_epsilon = metadata.get_number("attention.layer_norm_epsilon", 0.0)
    default_rms_epsilon = layer_norm_epsilon or _REQUIRED
    default_mlp_size = _REQUIRED if architecture.has_dense_mlp else 0
    config: Config = {
        "model_type": architecture.model_type,
        "hidden_size": hidden,
        "num_hidden_layers": n_layers,
        "intermediate_size": metadata.get_number("feed_forward_length", default_mlp_size),
        "num_attention_heads": heads,
        "num_key_value_heads": metadata.get_number("attention.head_count_kv", heads),
        "head_dim": metadata.get_number("attention.key_length", max(1, hidden // heads)),
        # `is_real` allows a value that is not an integer.
        "rms_norm_eps": metadata.get_number("attention.layer_norm_rms_epsilon", default_rms_epsilon, is_real=True),
        "max_position_embeddings": metadata.get_number("context_length"),
        "rope_theta": metadata.get_number("rope.freq_base", 10000.0),
        "tie_word_embeddings": "output.weight" not in shapes,
        "attention_bias": "attn_q.bias" in shapes or "attn_qkv.bias" in shapes,
        "mlp_bias": "ffn_up.bias" in shapes,
        **architecture.constants,
    }

    for key, source in architecture.settings.items():  # A source is a GGUF key, or a key and its default.
        if isinstance(source, str):
            config[key] = metadata.get_number(source, is_real=source.endswith(("epsilon", "scale", "softcapping")))
        else:
            config[key] = metadata.get_number(*source)
    if "mamba_n_heads" in config:
        config["mamba_d_head"] = metadata.get_number("ssm.inner_size") // config["mamba_n_heads"]
    if architecture.layer_types:
        config["layer_types"] = _read_layer_types(metadata, shapes, n_layers, *architecture.layer_types)
        if (n_dense := config.get("first_k_dense_replace")) is not None:
            config["mlp_layer_types"] = ["dense" if layer < n_dense else "sparse" for layer in range(n_layers)]
    if scaling := _read_rope_scaling(metadata, config, architecture):
        config["rope_scaling"] = scaling
    if "kv_lora_rank" in config:
        _read_latent_attention(metadata, config)
    else:
        _configure_standard_attention(metadata, config, architecture)
    for key, value in architecture.required.items():
        if architecture.case and metadata.get(key) is None:
            raise UnsupportedGgufError(f"header without {architecture.name}.{key}")
        metadata.require(key, value)
    for key in architecture.ignored_keys:
        metadata.get(key)  # Marks the key as read.
    if architecture.read_settings:
        architecture.read_settings(metadata, config, shapes)
    metadata.check_all_read()
    return config


def _read_layer_types(metadata: GgufMetadata, shapes: Shapes, n_layers: int, other: str, full: str) -> list[str]:
    """Return each layer's type: `full` for full attention, and `other` for a sliding window or a recurrent block."""
    pattern_key = "attention.sliding_window_pattern"
    if other != "sliding_attention":
        is_other = [f"blk.{layer}.attn_output.weight" not in shapes for layer in range(n_layers)]
    elif isinstance(metadata.get(pattern_key), list):
        is_other = metadata.get_flags(pattern_key, [False] * n_layers)
    else:
        is_other = flag_all_but_every(metadata.get_number(pattern_key, 4), n_layers)
    return [other if flag else full for flag in is_other]


def _configure_standard_attention(metadata: GgufMetadata, config: Config, architecture: GgufArchitecture) -> None:
    """Check the head sizes in the header against `config`, and add `partial_rotary_factor` to `config` if needed."""
    head_dim = config["head_dim"]
    metadata.require("attention.value_length", head_dim)  # Raises if the header states a size other than `head_dim`.
    if architecture.has_fixed_head_size:
        metadata.require_default_head_size(config)
    if architecture.has_partial_rope:  # RoPE may rotate only a part of each head.
        config["partial_rotary_factor"] = metadata.get_number("rope.dimension_count", head_dim) / head_dim
    else:
        metadata.require("rope.dimension_count", head_dim)


def _read_rope_scaling(metadata: GgufMetadata, config: Config, architecture: GgufArchitecture) -> Config | None:
    """Return the config's `rope_scaling`, or None if RoPE is unscaled. Only linear and YaRN scaling are supported."""
    factor = metadata.get_number("rope.scaling.factor", metadata.get_number("rope.scale_linear", 1.0))
    match metadata.get("rope.scaling.type"):
        case "none":
            return None
        case "linear" | None:  # As in llama.cpp, a factor without a type is linear.
            return None if factor == 1 else {"rope_type": "linear", "factor": factor}
        case "yarn":
            return {
                "rope_type": "yarn",
                "factor": factor,
                "original_max_position_embeddings": metadata.get_original_context(config),
                "beta_fast": metadata.get_number("rope.scaling.yarn_beta_fast", 32.0),
                "beta_slow": metadata.get_number("rope.scaling.yarn_beta_slow", 1.0),
                "truncate": metadata.get_number("rope.scaling.yarn_truncate", architecture.truncates_yarn),
            }
        case _:
            raise metadata.refuse("rope.scaling.type")


def _read_latent_attention(metadata: GgufMetadata, config: Config) -> None:
    """Set the head sizes of multi-head latent attention in `config`, and its YaRN `mscale`.

    Files with a split `attn_kv_b` describe one latent KV head, and have the real head sizes under `*_mla` keys.
    """
    head_dim = config.pop("head_dim")  # Separate sizes for keys and values replace it.
    key_dim = metadata.get_number("attention.key_length_mla", default=head_dim)
    config.update(
        num_key_value_heads=config["num_attention_heads"],
        q_lora_rank=metadata.get_number("attention.q_lora_rank", 0) or None,
        qk_nope_head_dim=key_dim - config["qk_rope_head_dim"],
        v_head_dim=metadata.get_number("attention.value_length_mla", metadata.get_number("attention.value_length")),
    )
    # The converter stores a tenth of `mscale_all_dim` and omits `mscale`, which is the same in all published models.
    mscale = 10 * metadata.get_number("rope.scaling.yarn_log_multiplier", 0.0)
    if mscale and "rope_scaling" in config:
        config["rope_scaling"].update(mscale=mscale, mscale_all_dim=mscale)
