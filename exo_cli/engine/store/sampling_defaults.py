"""A model's sampling defaults: those in its own files, then its maker's recommendations, then exo's.

A file cannot tell modes apart, so values in it that only repeat the maker's general ones yield to those of each mode.

`max_new_tokens` and `max_length` are ignored, because they would truncate responses that the client did not limit.

Each row of `maker_sampling.json` has patterns for catalog names, the maker's document (`source`), where that was read
if at second hand (`via`), and settings by mode. A missing mode has the settings of the one before it. `effort` is the
default reasoning level, which is exo's choice.
"""

import json
import math
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from importlib.resources import files

from pydantic import ValidationError

from exo_cli.engine.core.sampling import DEFAULT_SAMPLING, Sampling
from exo_cli.engine.core.sampling_options import SAMPLING_OPTIONS
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.store.catalogue import load_builtin_catalog

MODES = ("chat", "reasoning", "agent")
"""A response without reasoning, one with reasoning, and one with reasoning and tools."""
_FORMAT_SUFFIX = re.compile(r"(?:[-.](?:gguf|mlx|mtp|dwq|ud|\d+bit|(?:bf|f|fp|mxfp|nvfp)\d+|i?q\d\w*|\d+-of-\d+))+$")
_MAKER_PREFIX = re.compile(r"^(?:[a-z-]+_|meta-|nvidia-)")
_NO_PENALTIES = {"presence_penalty": None, "repetition_penalty": None}


@dataclass(frozen=True, slots=True)
class SamplingDefaults:
    """The settings in a model's files, those that its maker recommends for each mode, and its reasoning level."""

    repository: Sampling = field(default_factory=Sampling)
    maker: Mapping[str, Sampling] = field(default_factory=dict)
    maker_source: str | None = None
    effort: str | None = None

    def resolve(self, params: ChatParams, *, may_reason: bool) -> Sampling:
        """Return a request's sampling settings with every default filled in."""
        sampling = params.sampling.with_defaults(self.repository if params.raw else self._get_own_settings())
        if not params.raw:
            mode = "chat"
            if may_reason and params.think is not False:
                mode = "agent" if params.enabled_tools else "reasoning"
            recommended = self._recommend(mode, sampling)
            if params.enabled_tools:  # A call has to repeat paths and code exactly, with or without reasoning.
                recommended = recommended.model_copy(update={"presence_penalty": None})
            if params.json_schema is not None or params.must_call:  # Structured output has to repeat its syntax.
                recommended = recommended.model_copy(update=_NO_PENALTIES)
            sampling = sampling.with_defaults(recommended)
        return sampling.with_defaults(DEFAULT_SAMPLING)

    def _get_own_settings(self) -> Sampling:
        """Return the repository's settings, without those that the maker gives by mode if they add nothing."""
        if all(settings == self.maker["chat"] for settings in self.maker.values()):
            return self.repository
        values = self.repository.model_dump(exclude_none=True)
        for mode in ("chat", "reasoning"):
            general = self.maker[mode].model_dump(exclude_none=True)
            shared = values.keys() & general.keys()
            if all(math.isclose(values[name], general[name], rel_tol=1e-6) for name in shared):  # GGUF has float32.
                return self.repository.model_copy(update=dict.fromkeys(shared))
        return self.repository

    def _recommend(self, mode: str, chosen: Sampling) -> Sampling:
        """Return the maker's settings that suit those already `chosen`."""
        # Makers give their settings for sampled chats. A penalty would change what greedy decoding returns.
        if not self.maker or chosen.temperature == 0:
            return Sampling()
        # No maker recommends two penalties at once, and llama.cpp would need one request per token for them.
        if chosen.presence_penalty or chosen.frequency_penalty or chosen.repetition_penalty not in {None, 1}:
            return self.maker[mode].model_copy(update=_NO_PENALTIES)
        return self.maker[mode]

    def describe(self, preset: Sampling) -> dict[str, dict[str, str | float]]:
        """Return each setting's `source`, and its value in each mode."""
        settings: dict[str, dict[str, str | float]] = {}
        repository = self._get_own_settings()
        for mode in MODES:
            recommended = self._recommend(mode, preset.with_defaults(repository))
            layers = {"exo": DEFAULT_SAMPLING, "maker": recommended, "repository": repository, "preset": preset}
            for source, sampling in layers.items():
                for name, value in sampling.model_dump(exclude_none=True).items():
                    settings.setdefault(name, {}).update({"source": source, mode: value})
        return settings


def find_sampling_defaults(model_id: str, repository: Sampling) -> SamplingDefaults:
    """Add the maker's settings to those of the `repository`, if the model is a catalog model in any format."""
    stem = _strip_packaging(model_id)
    names = [name for name, entry in load_builtin_catalog().items() if stem in map(_strip_packaging, entry.model_ids)]
    for row in json.loads((files(__package__) / "maker_sampling.json").read_bytes()):
        if any(fnmatchcase(name, pattern) for name in names for pattern in row["models"]):
            row.setdefault("reasoning", row["chat"])
            row.setdefault("agent", row["reasoning"])
            source = f"{row['source']}, via {row['via']}" if "via" in row else row["source"]
            maker = {mode: Sampling(**row[mode]) for mode in MODES}
            return SamplingDefaults(repository, maker, source, row.get("effort"))
    return SamplingDefaults(repository)


def _strip_packaging(model_id: str) -> str:
    """Remove a name's owner, format and revision: `bartowski/Qwen_Qwen3-4B-GGUF:Q8_0` gives `qwen3-4b`."""
    name = re.split("[:@]", model_id.lower())[0].rpartition("/")[2]
    return _MAKER_PREFIX.sub("", _FORMAT_SUFFIX.sub("", name))


def parse_generation_config(config: Mapping[str, object]) -> Sampling:
    """Return the defaults in generation_config.json. `do_sample: false` means greedy decoding."""
    values = {name: config.get(name) for name, option in SAMPLING_OPTIONS.items() if option.in_generation_config}
    return _keep_valid(values | {"temperature": 0.0} if config.get("do_sample") is False else values)


def parse_gguf_sampling(metadata: Mapping[str, object]) -> Sampling:
    """Return the defaults that llama.cpp's converter copies from generation_config.json."""
    keys = {name: option.gguf_key for name, option in SAMPLING_OPTIONS.items() if option.gguf_key}
    return _keep_valid({name: metadata.get(f"general.sampling.{key}") for name, key in keys.items()})


def _keep_valid(values: Mapping[str, object]) -> Sampling:
    """Build a `Sampling` from the values that pass validation, ignoring the others."""
    sampling = Sampling()
    for name, value in values.items():
        with suppress(ValidationError):
            sampling = sampling.with_defaults(Sampling.model_validate({name: value}))
    return sampling
