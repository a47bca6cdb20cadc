"""Presets: user-defined model aliases with default settings, each stored atomically as one JSON file.

This module never inspects the model that a preset refers to.
"""

import json
import os
import re
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Literal, Self

from pydantic import Field, ValidationError, field_validator

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.errors import BadDataError, UsageError, format_validation_error
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.ids import validate_model_name
from exo_cli.engine.core.lib.frozen import FrozenModel
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.options_model import OptionsModel
from exo_cli.engine.core.placement_options import PresetOptions
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import MAX_SCHEMA_CHARS, MAX_STOP_STRINGS, Bias, ChatMessage, ChatParams, StopString
from exo_cli.engine.system.home.paths import ensure_dir

_MAX_FILE_BYTES = 1 << 20


class PresetMessage(FrozenModel):
    """A message with which every conversation starts, such as one half of a few-shot example."""

    role: Literal["system", "user", "assistant"]
    content: str


class Preset(OptionsModel, FrozenModel, PresetOptions):
    """An alias for `model` (any name that `exo place` accepts) with a minimum context length.

    `sampling`, `logit_bias`, `stop` and `system` are defaults for requests that do not set them, and `messages` follow
    the system prompt. The inherited options apply when the preset is placed. `exo chat` and `exo batch` apply
    `prompt_template` and `json_schema`, which also stands for labels.
    """

    name: str
    model: str = Field(min_length=1, max_length=4096)
    sampling: Sampling = Sampling()
    logit_bias: tuple[Bias, ...] | None = Field(default=None, max_length=1024)
    system: str | None = Field(default=None, max_length=100_000)
    stop: tuple[StopString, ...] | None = Field(default=None, max_length=MAX_STOP_STRINGS)
    messages: tuple[PresetMessage, ...] | None = None
    prompt_template: str | None = Field(default=None, max_length=100_000)
    json_schema: str | None = Field(default=None, max_length=MAX_SCHEMA_CHARS)

    @field_validator("json_schema")
    @classmethod
    def _check_json(cls, text: str | None) -> str | None:
        with suppress(ValueError, RecursionError):
            if text is None or isinstance(json.loads(text), dict):
                return text
        raise ValueError("must be a JSON object")

    @classmethod
    def of_model(cls, card: ModelCard) -> Self | None:
        """Return the read-only preset that is part of an Ollama model. A user's preset overrides it."""
        return cls.model_validate_json(card.preset) if card.preset else None

    @property
    def served_model(self) -> str:
        """The name or path under which an instance of this preset serves requests."""
        return self.adapter or self.model

    def apply_defaults(self, chat: ChatParams, choice_index: int = 0) -> ChatParams:
        """Fill in what a request leaves unset. Choice k gets the preset's `seed + k`, so that the choices differ."""
        defaults = self.sampling
        if defaults.seed is not None:
            defaults = defaults.model_copy(update={"seed": (defaults.seed + choice_index) % 2**32})
        updates = {
            "messages": chat.messages if chat.raw else self._insert_messages(chat.messages),
            "sampling": chat.sampling.with_defaults(defaults),
            "logit_bias": chat.logit_bias or self.logit_bias or (),
            "stop": chat.stop or self.stop or (),
        }
        return chat.model_copy(update=updates)

    def _insert_messages(self, messages: tuple[ChatMessage, ...]) -> tuple[ChatMessage, ...]:
        """Return `messages` with the preset's system prompt and messages inserted after any leading system messages.

        If the request has a system message of its own, the preset's system messages are left out.
        """
        preset_messages = [ChatMessage(role="system", content=self.system)] if self.system else []
        preset_messages += [ChatMessage(role=message.role, content=message.content) for message in self.messages or ()]
        is_system = [message.role in {"system", "developer"} for message in messages]
        if any(is_system):
            preset_messages = [message for message in preset_messages if message.role != "system"]
        system_prompt_end = len(messages) if all(is_system) else is_system.index(False)
        examples = tuple(message for message in preset_messages if message.role != "system")
        if messages[system_prompt_end:][: len(examples)] == examples:  # A preset that copies its Ollama model has them.
            preset_messages = [message for message in preset_messages if message.role == "system"]
        return (*messages[:system_prompt_end], *preset_messages, *messages[system_prompt_end:])


class PresetStore:
    """The presets in one directory. All methods block on disk I/O."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    @classmethod
    def in_model_directory(cls, models: Path) -> PresetStore:
        return cls(models / ".presets")

    def get(self, name: str) -> Preset | None:
        """Load a preset by name, ignoring a `:latest` tag. Return None if it does not exist.

        Raises:
            BadDataError: the preset file is corrupt.
        """
        name = name.removesuffix(":latest")
        if validate_preset_name(name) is not None:  # No preset can have an invalid name.
            return None
        file = self._preset_path(name)
        try:
            with file.open("rb") as stream:
                return Preset.model_validate_json(stream.read(_MAX_FILE_BYTES)).model_copy(update={"name": name})
        except FileNotFoundError:
            return None
        except OSError as error:
            raise BadDataError(f"{file}: {error.strerror}", f"ls -l {quote(file)}") from None
        except ValidationError as error:  # The file may be the only copy of a long prompt.
            hint = f"mv -i {quote(file)} {quote(f'{file}.damaged')}"
            raise BadDataError(f"{file}: {format_validation_error(error)}", hint) from None

    def all(self) -> list[Preset]:
        """Load all presets, skipping corrupt files."""
        presets: list[Preset] = []
        for name in self.names():
            with suppress(BadDataError):
                if preset := self.get(name):
                    presets.append(preset)
        return presets

    def names(self) -> list[str]:
        names = (file.stem.replace("--", ":") for file in self._folder.glob("*.json"))
        return sorted(name for name in names if validate_preset_name(name) is None)

    def save(self, preset: Preset) -> None:
        """Write a preset, replacing any with the same name.

        Raises:
            UsageError: the name is invalid, or the preset is too large.
        """
        if error := validate_preset_name(preset.name):
            raise UsageError(error, "exo models add --help")
        content = preset.model_dump_json(exclude_none=True, indent=1).encode()
        if len(content) > _MAX_FILE_BYTES:
            raise UsageError(f"the preset is larger than {format_bytes(_MAX_FILE_BYTES)}", "exo models add --help")
        fd, temporary = tempfile.mkstemp(prefix=".", dir=ensure_dir(self._folder))
        with os.fdopen(fd, "wb") as stream:
            stream.write(content)
        Path(temporary).replace(self._preset_path(preset.name))

    def remove(self, name: str) -> Path:
        """Delete a preset's file and return its path."""
        file = self._preset_path(name)
        file.unlink(missing_ok=True)
        self._placements_path(name).unlink(missing_ok=True)
        return file

    def placement_ids(self, name: str) -> list[str]:
        """Return the IDs of the placements that were created through a preset."""
        with suppress(OSError, ValueError):
            return self._placements_path(name).read_text().split()
        return []

    def record_placement(self, name: str, placement_id: str) -> None:
        """Record that a placement was created through a preset, unless the directory is read-only."""
        with suppress(OSError), self._placements_path(name).open("a") as stream:
            stream.write(f"{placement_id}\n")

    def _placements_path(self, name: str) -> Path:
        return self._preset_path(name).with_suffix(".placements")

    def _preset_path(self, name: str) -> Path:
        return self._folder / f"{name.replace(':', '--')}.json"  # exFAT and SMB do not allow a colon.


def validate_preset_name(name: str) -> str | None:
    """Return an error message, or None if `name` has the form `name[:tag]`."""
    is_tagged = re.fullmatch(r"[^:/@]+:[^:/@]+", name)
    if is_tagged and all(validate_model_name(part) is None for part in name.split(":")):
        return None
    # Otherwise it must be a model name, but without the organization or revision that those may have.
    if error := validate_model_name(name):
        return error.replace("name or org/name[@revision]", "name or name:tag")
    if "/" in name or "@" in name:
        return f"invalid name {name!a}: must not contain / or @"
    return None
