"""Translate GGUF metadata into `config.json`. A key that the translation does not read makes the model unsupported."""

from collections.abc import Collection, Mapping
from typing import Any, cast

from exo_cli.engine.core.models.gguf_architectures import GgufArchitecture
from exo_cli.engine.core.models.model_config import Config

_INERT_KEYS = (
    "vocab_size",
    "attention.layer_norm_epsilon",
    "expert_shared_feed_forward_length",
    "rope.scaling.finetuned",
    "rope.scaling.original_context_length",
)
_FIXED_VALUES = {
    "attention.causal": True,
    "rope.scaling.attn_factor": 1,
    "rope.scaling.yarn_attn_factor": 1,
    "rope.scaling.yarn_ext_factor": 1,
}
_ROTATED_WEIGHTS_PREFIX = "prism.hadamard."
_SOFTMAX, _SIGMOID = 1, 2
_MAX_LAYERS, _MAX_SIZE = 10_000, 1 << 40
_GEMMA3_27B_LAYERS = 62
_PARTIAL_ROPE = ("glm4", "glm4_moe", "qwen3_5", "qwen3_5_moe")


class UnsupportedGgufError(ValueError):
    """The mlx engine cannot run a GGUF model. The message names the feature."""


class _Metadata:
    """The keys of one architecture, without its name. Like llama.cpp, this treats the number zero as unset."""

    def __init__(self, metadata: Mapping[str, object]) -> None:
        self._prefix = f"{metadata['general.architecture']}."
        self._values = {
            key.removeprefix(self._prefix): value
            for key, value in metadata.items()
            if key.startswith((self._prefix, _ROTATED_WEIGHTS_PREFIX)) and (value != 0 or value is False)
        }
        self._unread = {key: None for key, value in self._values.items() if value is not False}

    def get(self, key: str) -> object:
        self._unread.pop(key, None)
        return self._values.get(key)

    def get_number(self, key: str, default: float | None = None, *, is_real: bool = False) -> Any:
        """Return a flag or a positive number, which is an integer unless `is_real` or `default` is a float."""
        if (value := self.get(key)) is None:
            if default is None:
                raise UnsupportedGgufError(f"header without {self._prefix}{key}")
            return default
        types = (int, float) if is_real else (int, type(default))
        if not (type(value) in types and 0 <= cast("float", value) < _MAX_SIZE):
            raise self.refuse(key)
        return value

    def get_flags(self, key: str, default: list[bool]) -> list[bool]:
        """Return a flag for each of the layers that `default` covers."""
        flags = self.get(key) or default
        if not isinstance(flags, list) or len(flags) < len(default):
            raise self.refuse(key)
        return flags[: len(default)]

    def require(self, key: str, value: object) -> None:
        if self.get(key) not in (None, value):
            raise self.refuse(key)

    def refuse(self, key: str) -> UnsupportedGgufError:
        value = self._values.get(key)
        shown = " for each layer" if isinstance(value, list | tuple) else f" = {value!a:.40}"
        return UnsupportedGgufError(f"setting {key!a:.80}{shown}")

    def check_all_read(self) -> None:
        for key, value in _FIXED_VALUES.items():
            self.require(key, value)
        if unread := [key for key in self._unread if key not in _INERT_KEYS]:
            raise self.refuse(unread[0])


def build_config(
    architecture: GgufArchitecture, header_metadata: Mapping[str, object], tensor_names: Collection[str]
) -> Config:
    """Return a model's config, except for its vocabulary and quantization. `tensor_names` have no `blk.N.`.

    Raises:
        UnsupportedGgufError: A setting is missing, invalid or not implemented.
    """
    metadata, model_type = _Metadata(header_metadata), architecture.model_type
    hidden, heads = metadata.get_number("embedding_length"), metadata.get_number("attention.head_count")
    n_layers = metadata.get_number("block_count") - metadata.get_number("nextn_predict_layers", 0)
    if not 0 < n_layers <= _MAX_LAYERS:
        raise metadata.refuse("block_count")
    config: Config = {
        "model_type": model_type,
        "hidden_size": hidden,
        "num_hidden_layers": n_layers,
        "intermediate_size": metadata.get_number(
            "feed_forward_length", 0 if model_type in ("qwen3_moe", "qwen3_5_moe") else None
        ),
        "num_attention_heads": heads,
        "num_key_value_heads": metadata.get_number("attention.head_count_kv", heads),
        "head_dim": metadata.get_number("attention.key_length", max(1, hidden // heads)),
        "rms_norm_eps": metadata.get_number("attention.layer_norm_rms_epsilon", is_real=True),
        "max_position_embeddings": metadata.get_number("context_length"),
        "rope_theta": metadata.get_number("rope.freq_base", 10000.0),
        "tie_word_embeddings": "output.weight" not in tensor_names,
        "attention_bias": "attn_q.bias" in tensor_names or "attn_qkv.bias" in tensor_names,
        "mlp_bias": "ffn_up.bias" in tensor_names,
        **architecture.constants,
    }
    for key, source in architecture.settings.items():
        config[key] = metadata.get_number(source) if isinstance(source, str) else metadata.get_number(*source)
    if scaling := _read_rope_scaling(metadata, config):
        config["rope_scaling"] = scaling
    if "kv_lora_rank" in config:
        _read_latent_attention(metadata, config)
    else:
        metadata.require("attention.value_length", config["head_dim"])
        if model_type in _PARTIAL_ROPE:
            rope_dims = metadata.get_number("rope.dimension_count", config["head_dim"])
            config["partial_rotary_factor"] = rope_dims / config["head_dim"]
        else:
            metadata.require("rope.dimension_count", config["head_dim"])
    _read_family_settings(metadata, config, tensor_names)
    metadata.check_all_read()
    return config


def _read_rope_scaling(metadata: _Metadata, config: Config) -> Config | None:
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
                "original_max_position_embeddings": _read_original_context(metadata, config),
                "beta_fast": metadata.get_number("rope.scaling.yarn_beta_fast", 32.0),
                "beta_slow": metadata.get_number("rope.scaling.yarn_beta_slow", 1.0),
                # Older converters did not store this.
                "truncate": metadata.get_number("rope.scaling.yarn_truncate", config["model_type"] != "gpt_oss"),
            }
        case _:
            raise metadata.refuse("rope.scaling.type")


def _read_original_context(metadata: _Metadata, config: Config) -> int:
    return int(metadata.get_number("rope.scaling.original_context_length", config["max_position_embeddings"]))


def _read_latent_attention(metadata: _Metadata, config: Config) -> None:
    """Files with a split `attn_kv_b` describe one latent KV head, and have the real head sizes under other keys."""
    key_dim = metadata.get_number("attention.key_length_mla", config.pop("head_dim"))
    config.update(
        num_key_value_heads=config["num_attention_heads"],
        q_lora_rank=metadata.get_number("attention.q_lora_rank", 0) or None,
        qk_nope_head_dim=key_dim - config["qk_rope_head_dim"],
        v_head_dim=metadata.get_number("attention.value_length_mla", metadata.get_number("attention.value_length")),
    )
    # The converter stores a tenth of `mscale_all_dim` and omits `mscale`, which is the same in all published models.
    if (mscale := 10 * metadata.get_number("rope.scaling.yarn_log_multiplier", 0.0)) and "rope_scaling" in config:
        config["rope_scaling"].update(mscale=mscale, mscale_all_dim=mscale)


def _read_family_settings(metadata: _Metadata, config: Config, tensor_names: Collection[str]) -> None:
    n_layers = config["num_hidden_layers"]
    match config["model_type"]:
        case "deepseek_v2":
            metadata.require("expert_gating_func", _SOFTMAX)
            config["topk_method"] = "group_limited_greedy" if config["n_group"] > config["topk_group"] else "greedy"
        case "deepseek_v3" | "deepseek_v32":
            metadata.require("expert_gating_func", _SIGMOID)
        case "glm4_moe":
            metadata.require("expert_gating_func", _SIGMOID)
            metadata.get("rope.dimension_sections")  # For text, all sections of a multimodal RoPE are alike.
            config["use_qk_norm"] = "attn_q_norm.weight" in tensor_names
        case "gemma3_text":
            # GGUF does not store the query scale. llama.cpp also recognizes the one exception by its depth.
            is_27b, window = n_layers == _GEMMA3_27B_LAYERS, metadata.get_number("attention.sliding_window", 0)
            scalar = config["hidden_size"] // config["num_attention_heads"] if is_27b else config["head_dim"]
            period = metadata.get_number("attention.sliding_window_pattern", 6) if window else 1
            config.update(query_pre_attn_scalar=scalar, sliding_window=window or None, sliding_window_pattern=period)
        case "llama" | "mixtral":
            metadata.get("attention.sliding_window")  # llama.cpp ignores it too.
        case "ministral3":
            config["rope_parameters"] = {
                "llama_4_scaling_beta": metadata.get_number("attention.temperature_scale", 0.0),
                "original_max_position_embeddings": _read_original_context(metadata, config),
                "mscale": 1.0,
                "mscale_all_dim": metadata.get_number("rope.scaling.yarn_log_multiplier", 0.0),
            }
        case "qwen3_5" | "qwen3_5_moe":
            metadata.get("rope.dimension_sections")
            config["linear_value_head_dim"] = metadata.get_number("ssm.inner_size") // config["linear_num_value_heads"]
            is_recurrent = _flag_all_but_every(config["full_attention_interval"], n_layers)
            flags = metadata.get_flags("attention.recurrent_layers", is_recurrent)
            config["layer_types"] = ["linear_attention" if flag else "full_attention" for flag in flags]
        case "smollm3":
            flags = metadata.get_flags("attention.rope_pattern", _flag_all_but_every(4, n_layers))
            config["no_rope_layers"] = list(map(int, flags))
        case _:
            pass


def _flag_all_but_every(interval: int, n_layers: int) -> list[bool]:
    return [(index + 1) % interval != 0 for index in range(n_layers)]
