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
    """The keys of one architecture, without its name. Like llama.cpp, this treats the number zero as unset."""

    def __init__(self, metadata: Mapping[str, object], per_layer_keys: Collection[str] = ()) -> None:
        self._prefix = f"{metadata['general.architecture']}."
        # Also keep the keys that announce Hadamard-rotated weights, so that `check_all_read` refuses such a model.
        kept_prefixes = (self._prefix, _ROTATED_WEIGHTS_PREFIX)
        self._values = dict[str, object]()
        for key, value in metadata.items():
            is_unset = value == 0 and value is not False  # False equals 0, but is a value.
            if key.startswith(kept_prefixes) and not is_unset:
                self._values[key.removeprefix(self._prefix)] = value
        for key in per_layer_keys:  # If such a key has a value for each layer, keep only the largest value.
            setting = self._values.get(key)
            if isinstance(setting, tuple):  # The header parser summarizes an array as (length, maximum).
                _length, maximum = setting
                self._values[key] = maximum or None  # Zero is unset here too. Readers treat None like a missing key.
        # An ordered set of the keys that must be read for the model to be supported. Disabled features need no support.
        self._unread = {key: None for key, value in self._values.items() if value is not False}

    def get(self, key: str) -> object:
        self._unread.pop(key, None)
        return self._values.get(key)

    def get_number(self, key: str, default: float | None = None, *, is_real: bool = False) -> Any:
        """Return the non-negative number or the bool that a key holds, or `default` if the key is unset.

        The value must be an int or have the type of `default`. With `is_real`, it must be an int or a float.
        Raises UnsupportedGgufError if the value is invalid, or if the key is unset and has no default.
        """
        if (value := self.get(key)) is None:
            if default is None:
                raise UnsupportedGgufError(f"header without {self._prefix}{key}")
            return default
        allowed_types: list[type] = [int]
        if is_real or isinstance(default, float):
            allowed_types.append(float)
        elif isinstance(default, bool):
            allowed_types.append(bool)
        is_valid = type(value) in allowed_types and 0 <= cast("float", value) < _MAX_SIZE
        if not is_valid:
            raise self.refuse(key)
        return value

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
            # `_unread` never lists False flags, but False can be unsupported too: `attention.causal` must be True.
            if key in self._unread or self._values.get(key) is False:
                self.require(key, supported_value)  # Raises for any other value, and removes the key from `_unread`.
        if unread := [key for key in self._unread if key not in _KEYS_WITHOUT_EFFECT]:
            raise self.refuse(unread[0])


def flag_all_but_every(interval: int, n_layers: int) -> list[bool]:
    """Return a flag per layer that is false in every `interval`-th one."""
    return [(index + 1) % interval != 0 for index in range(n_layers)]
