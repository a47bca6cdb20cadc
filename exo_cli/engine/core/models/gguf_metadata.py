"""Read the settings in a GGUF header, and keep track of those that have not been read."""

from collections.abc import Collection, Mapping
from typing import Any, cast

from exo_cli.engine.core.models.config_fields import Config

SOFTMAX_GATING = {"expert_gating_func": 1}
SIGMOID_GATING = {"expert_gating_func": 2}
_INERT_KEYS = (
    "vocab_size",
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
_MAX_SIZE = 1 << 40


class UnsupportedGgufError(ValueError):
    """The mlx engine cannot run a GGUF model. The message names the feature."""


class GgufMetadata:
    """The keys of one architecture, without its name. Like llama.cpp, this treats the number zero as unset."""

    def __init__(self, metadata: Mapping[str, object], per_layer_keys: Collection[str] = ()) -> None:
        self._prefix = f"{metadata['general.architecture']}."
        self._values = dict[str, object]()
        for key, value in metadata.items():
            is_unset = value == 0 and value is not False  # False equals 0, but is a value.
            if key.startswith((self._prefix, _ROTATED_WEIGHTS_PREFIX)) and not is_unset:
                self._values[key.removeprefix(self._prefix)] = value
        for key in per_layer_keys:  # Reduce a value per layer to the largest.
            summary = self._values.get(key)
            if isinstance(summary, tuple):  # The header parser keeps only this summary of an array of numbers.
                _length, maximum = summary
                self._values[key] = maximum or None
        # An ordered set. A flag that is off needs no reader.
        self._unread = {key: None for key, value in self._values.items() if value is not False}

    def get(self, key: str) -> object:
        self._unread.pop(key, None)
        return self._values.get(key)

    def get_number(self, key: str, default: float | None = None, *, is_real: bool = False) -> Any:
        """Return a flag or a positive number, or `default` if the key is unset. Without a default, it is required."""
        if (value := self.get(key)) is None:
            if default is None:
                raise UnsupportedGgufError(f"header without {self._prefix}{key}")
            return default
        # Any key may be an int. A float needs `is_real` or a float default, and a flag needs a bool default.
        allowed_types = (int, float) if is_real else (int, type(default))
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
        """Raise UnsupportedGgufError for a setting that nothing has read, unless it has no effect."""
        for key, neutral_value in _FIXED_VALUES.items():  # These are harmless only at their neutral value.
            is_flag_off = self._values.get(key) is False  # `_unread` omits such flags.
            if key in self._unread or is_flag_off:
                self.require(key, neutral_value)  # This also marks it as read.
        if unread := [key for key in self._unread if key not in _INERT_KEYS]:
            raise self.refuse(unread[0])


def flag_all_but_every(interval: int, n_layers: int) -> list[bool]:
    """Return a flag per layer that is false in every `interval`-th one."""
    return [(index + 1) % interval != 0 for index in range(n_layers)]
