"""Parse a model's parameters, under Ollama's names or exo's *keys*, into the settings of a preset."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, cast

from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.placement_options import EngineOptions, options_of
from exo_cli.engine.core.sampling_options import SAMPLING_OPTIONS

WHOLE_CONTEXT = 1 << 30
"""A token count larger than any context length."""
OLLAMA_NAMES = {key: option.ollama_name for key, option in SAMPLING_OPTIONS.items() if option.ollama_name}
OLLAMA_NAMES["context_tokens"] = "num_ctx"
_ENGINE_PARAMETERS = [key for key in options_of(EngineOptions) if key != "adapter"]  # ADAPTER is an instruction.
TASK_KEYS = ("prompt_template", "json_schema")
"""The settings that `exo chat` and `exo batch` apply to their input. The node only stores them."""
PARAMETERS = ("context_tokens", *SAMPLING_OPTIONS, "stop", "logit_bias", *_ENGINE_PARAMETERS, *TASK_KEYS)
KEYS = {key: key for key in PARAMETERS} | {name: key for key, name in OLLAMA_NAMES.items()}
KEYS["context"] = "context_tokens"
_REPEATABLE = ("stop", "logit_bias", "messages")
_ROLES = ("system", "user", "assistant")


@dataclass(slots=True, kw_only=True)
class Parameters:
    """The `add_preset` parameters that have been set so far."""

    params: dict[str, Any] = field(default_factory=dict[str, Any])
    _implied: dict[str, object] = field(default_factory=dict[str, object])

    def set(self, key: str, value: object, *, is_implied: bool) -> None:
        """Set the parameter `key`, or append to it if it is repeatable.

        `is_implied` marks a sampling value that follows from a different parameter. It overrides any explicit value,
        even a later one: `repeat_last_n 0` implies a repetition penalty of 1.
        """
        if key in _REPEATABLE:
            self.params.setdefault(key, []).append(value)
        elif key in SAMPLING_OPTIONS:
            if is_implied:
                self._implied[key] = value
            self.params.setdefault("sampling", {})[key] = self._implied.get(key, value)
        else:
            self.params[key] = value


def find_parameter(name: str) -> str | None:
    """Return exo's key for a parameter under Ollama's name or its own, or None if a preset cannot hold it."""
    return KEYS.get(name.lower().replace("-", "_"))


def parse_sampling_parameter(key: str, text: str) -> tuple[str, float | None]:
    """Parse a sampling parameter into the name and value of a `Sampling` field. A value of None unsets the field.

    Ollama's special values, such as 0 and -1, are translated, some to a field other than `key`. Raises ValueError.
    """
    from pydantic import ValidationError

    from exo_cli.engine.core.sampling import Sampling

    value = _parse_number(text)
    match key, value:
        case "max_tokens", 0 | -1 | -2:  # no limit
            return key, None
        case "seed", int(seed):  # -1 is a random seed
            return key, None if seed == -1 else seed % 2**32
        case "top_k", -1:  # disabled
            return key, 0
        case "top_p", 0:  # greedy decoding
            return "temperature", 0.0
        case "repetition_context", -1:
            return key, WHOLE_CONTEXT
        case "repetition_context" | "repetition_penalty", 0:  # no penalty
            return "repetition_penalty", 1.0
        case _:
            pass
    try:
        return key, getattr(Sampling.model_validate({key: value}), key)
    except ValidationError as error:
        message = error.errors()[0]["msg"]  # such as "Input should be a valid integer, got ..."
        reason = message.removeprefix("Input ").partition(",")[0]
        raise ValueError(f"{reason}, got {text:.30}") from None


def _parse_number(text: str) -> float:
    """Parse an integer or a float. Raises ValueError, with a correction if the text has a decimal comma."""
    if re.fullmatch(r"[+-]?[0-9]{1,100}", text):
        return int(text)
    if re.fullmatch(r"[+-]?(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][+-]?[0-9]+)?", text):
        return float(text)
    if re.fullmatch(r"[0-9]{1,3},[0-9]{1,2}", text):
        raise ValueError(f"expected a decimal point, as in {text.replace(',', '.')}")
    raise ValueError(f"expected a number, got {text!a:.30}")


def _parse_option(key: str, text: str) -> object:
    """Parse a stop sequence, a logit bias, or a numeric option such as the context length. Raises ValueError."""
    if key == "stop":
        from exo_cli.engine.core.tasks import MAX_STOP_CHARS

        if len(text) > MAX_STOP_CHARS:
            raise ValueError(f"is longer than {MAX_STOP_CHARS} characters")
        return text
    if key == "logit_bias":
        token, _, bias = text.partition("=")
        is_valid = token.isdecimal() and bias != "" and abs(_parse_number(bias)) <= 100
        if not is_valid:
            raise ValueError(f"expected TOKEN=B with B from -100 to 100, got {text!a:.30}")
        return _parse_number(token), _parse_number(bias)
    if key == "context_tokens":
        if re.fullmatch(r"[0-9]{1,9}[kK]", text):
            return 1024 * int(text[:-1])
        n_tokens = _parse_number(text)
        return None if n_tokens in {0, -1} else n_tokens  # Both mean the default context length.
    return _parse_number(text)


def convert_parameters(parameters: Mapping[str, Any]) -> tuple[JsonObject, list[str]]:
    """Convert the parameters of `/api/create` or of a manifest to `add_preset` parameters, and list the ignored names.

    Unknown parameters are ignored. So is `draft`, because an HTTP client could use it to name a path on the server.
    Raises ValueError if a value is invalid.
    """
    collected = Parameters()
    ignored = list[str]()
    for name, values in parameters.items():
        if values is None:
            continue
        key = find_parameter(name)  # For example, Ollama's name "num_ctx" has the key "context_tokens".
        if key is None or key == "draft":
            ignored.append(name)
            continue
        value_list = cast("list[object]", values) if isinstance(values, list) else [values]
        for value in value_list:
            try:
                key_to_set, parsed_value = parse_value(key, name, str(value))
            except ValueError as error:
                raise ValueError(f"{name}: {error}") from None
            # A special value can imply a different setting. For example, `top_p` 0 sets the temperature to 0.
            collected.set(key_to_set, parsed_value, is_implied=key_to_set != key)
    return collected.params, ignored


def parse_value(key: str, name: str, text: str) -> tuple[str, object]:
    """Return the key to set (not always `key`) and the parsed `text`. `name` is a MESSAGE role. Raises ValueError."""
    if key == "message":
        if name.lower() not in _ROLES:
            raise ValueError("expected the role system, user or assistant")
        return "messages", {"role": name.lower(), "content": text}
    if not text and key not in {"system", "template", "prompt_template"}:
        raise ValueError("the value is missing")
    if key in {"system", "template", "from", "adapter", "draft", *TASK_KEYS}:
        return key, text
    if key in SAMPLING_OPTIONS:
        return parse_sampling_parameter(key, text)
    return key, _parse_option(key, text)
