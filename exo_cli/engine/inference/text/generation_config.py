"""The sampling defaults that a model recommends, from generation_config.json or a GGUF header.

`max_new_tokens` and `max_length` are ignored, because they would truncate responses that the client did not limit.
"""

from collections.abc import Mapping
from contextlib import suppress

from pydantic import ValidationError

from exo_cli.engine.core.sampling import Sampling

_CONFIG_KEYS = ("temperature", "top_p", "top_k", "min_p", "repetition_penalty", "presence_penalty", "frequency_penalty")
_GGUF_KEYS = {
    "temperature": "temp",
    "top_p": "top_p",
    "top_k": "top_k",
    "min_p": "min_p",
    "repetition_penalty": "penalty_repeat",
    "repetition_context": "penalty_last_n",
}


def parse_generation_config(config: Mapping[str, object]) -> Sampling:
    """Return the defaults in generation_config.json. `do_sample: false` means greedy decoding."""
    values = {name: config.get(name) for name in _CONFIG_KEYS}
    return _keep_valid(values | {"temperature": 0.0} if config.get("do_sample") is False else values)


def parse_gguf_sampling(metadata: Mapping[str, object]) -> Sampling:
    """Return the defaults that llama.cpp's converter copies from generation_config.json."""
    return _keep_valid({name: metadata.get(f"general.sampling.{key}") for name, key in _GGUF_KEYS.items()})


def _keep_valid(values: Mapping[str, object]) -> Sampling:
    """Build a `Sampling` from the values that pass validation, ignoring the others."""
    sampling = Sampling()
    for name, value in values.items():
        with suppress(ValidationError):
            sampling = sampling.with_defaults(Sampling.model_validate({name: value}))
    return sampling
