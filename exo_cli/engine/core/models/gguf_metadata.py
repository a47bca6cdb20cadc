"""Read the settings in a GGUF header, and keep track of those that have not been read."""

from collections.abc import Collection, Mapping
from typing import Any, cast

from exo_cli.engine.core.models.config_fields import Config

SOFTMAX_GATING = {"expert_gating_func": 1}
SIGMOID_GATING = {"expert_gating_func": 2}
_KEYS_WITHOUT_EFFECT = (
    "vocab_size",
    "expert_shared_feed_forward_length",
    "rope.scaling.finetuned",
    "rope.scaling.original_context_length",
)
_ONLY_SUPPORTED_VALUES = {
    "attention.causal": True,
    "rope.scaling.attn_factor": 1,
    "rope.scaling.yarn_attn_factor": 1,
    "rope.scaling.yarn_ext_factor": 1,
}
_ROTATED_WEIGHTS_PREFIX = "prism.hadamard."
_MAX_SIZE = 1 << 40


class UnsupportedGgufError(ValueError):
    """The mlx engine cannot run a GGUF model. The message names the feature."""


class GgufMetadata:
    """The model settings in a GGUF header. Keys lose the architecture prefix: `llama.block_count` is `block_count`.

    As in llama.cpp, the number zero means that a setting is unset. A setting that is never read makes the model
    unsupported, which `check_all_read` reports. `refuse(key)` builds the error for an unsupported setting.
    """

    def __init__(self, metadata: Mapping[str, object], per_layer_keys: Collection[str] = ()) -> None:
        self._prefix = f"{metadata['general.architecture']}."
        self._read_keys = set[str]()
        self._values = dict[str, object]()
        for key, value in metadata.items():
            # Nothing reads the settings of Hadamard-rotated weights, so keeping them makes such a model unsupported.
            is_model_setting = key.startswith((self._prefix, _ROTATED_WEIGHTS_PREFIX))
            is_number_zero = value == 0 and not isinstance(value, bool)
            if is_model_setting and not is_number_zero:
                self._values[key.removeprefix(self._prefix)] = value
        for key in per_layer_keys:  # If such a key has a value for each layer, keep only the largest value.
            setting = self._values.get(key)
            if isinstance(setting, tuple):  # The header parser summarizes an array as (length, maximum).
                _length, maximum = setting
                self._values[key] = maximum or None  # A maximum of zero means unset, for which `get` returns None.

    def get(self, key: str) -> object:
        self._read_keys.add(key)
        return self._values.get(key)

    def get_number(self, key: str, default: float | None = None, *, is_real: bool = False) -> Any:
        """Return a setting that is a number or a bool, or `default` if the setting is unset.

        Raises UnsupportedGgufError if the setting is unset with no default, has the wrong type, or is out of range.
        """
        if (value := self.get(key)) is None:
            if default is None:
                raise UnsupportedGgufError(f"header without {self._prefix}{key}")
            return default
        allowed_types: list[type] = [int]  # An int is valid for every setting.
        if is_real or isinstance(default, float):  # `is_real` declares a float setting even without a default.
            allowed_types.append(float)
        elif isinstance(default, bool):
            allowed_types.append(bool)
        if type(value) in allowed_types and 0 <= cast("float", value) < _MAX_SIZE:
            return value
        raise self.refuse(key)

    def get_flags(self, key: str, default: list[bool]) -> list[bool]:
        """Return a flag for each of the layers that `default` covers."""
        flags = self.get(key) or default
        if not isinstance(flags, list) or len(flags) < len(default):
            raise self.refuse(key)
        return flags[: len(default)]

    def get_original_context(self, config: Config) -> int:
        """Return the context length before RoPE scaling."""
        return int(self.get_number("rope.scaling.original_context_length", config["max_position_embeddings"]))

    def require(self, key: str, value: object) -> None:
        if self.get(key) not in (None, value):
            raise self.refuse(key)

    def refuse(self, key: str) -> UnsupportedGgufError:
        value = self._values.get(key)
        shown = " for each layer" if isinstance(value, list | tuple) else f" = {value!a:.40}"
        return UnsupportedGgufError(f"setting {key!a:.80}{shown}")

    def require_default_head_size(self, config: Config) -> None:
        """Refuse heads that do not divide the hidden size among them, for a model that has no such setting."""
        if config["head_dim"] * config["num_attention_heads"] != config["hidden_size"]:
            raise self.refuse("attention.key_length")

    def check_all_read(self) -> None:
        """Raise UnsupportedGgufError if the header has a setting that affects the model, but that nothing has read."""
        for key, supported_value in _ONLY_SUPPORTED_VALUES.items():
            if key not in self._read_keys:  # If a model family has read the key, that family supports other values too.
                self.require(key, supported_value)  # Raises if the key is set to any other value.
        for key, value in self._values.items():
            is_supported = key in self._read_keys or key in _ONLY_SUPPORTED_VALUES or key in _KEYS_WITHOUT_EFFECT
            if not is_supported and value is not False:  # A feature that is turned off needs no support.
                raise self.refuse(key)


def flag_all_but_every(interval: int, n_layers: int) -> list[bool]:
    """Return a flag per layer that is false in every `interval`-th one."""
    return [(index + 1) % interval != 0 for index in range(n_layers)]
