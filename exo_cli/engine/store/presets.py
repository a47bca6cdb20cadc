"""Presets: user-defined model aliases with default settings, each stored atomically as one JSON file.

This module never inspects the model that a preset refers to.
"""

import os
import shlex
import tempfile
from contextlib import suppress
from pathlib import Path

from pydantic import Field, ValidationError

from exo_cli.engine.core.errors import BadDataError, UsageError, first_problem
from exo_cli.engine.core.ids import AModelName, model_name_fault
from exo_cli.engine.core.runners import Value
from exo_cli.engine.core.tasks import Bias, ChatMessage, ChatParams, Sampling
from exo_cli.engine.system.paths import made_folder

_FILE_BYTES = 1 << 20


class Preset(Value):
    """An alias for `model` (any name that `exo place` accepts) with a minimum context length.

    `sampling`, `logit_bias` and `system` are defaults for requests that do not set them.
    """

    name: AModelName
    model: str = Field(min_length=1, max_length=4096)
    context_tokens: int | None = Field(default=None, ge=1)
    sampling: Sampling = Sampling()
    logit_bias: tuple[Bias, ...] | None = Field(default=None, max_length=1024)
    system: str | None = Field(default=None, max_length=100_000)

    def applied(self, chat: ChatParams) -> ChatParams:
        """Return the request with its unset parameters filled in from this preset."""
        messages = chat.messages
        if self.system and not chat.raw and not any(message.role in {"system", "developer"} for message in messages):
            messages = (ChatMessage(role="system", content=self.system), *messages)
        updates = {
            "messages": messages,
            "sampling": chat.sampling.or_else(self.sampling),
            "logit_bias": chat.logit_bias or self.logit_bias or (),
        }
        return chat.model_copy(update=updates)


class Presets:
    """The presets in one directory. All methods block on disk I/O."""

    def __init__(self, folder: Path) -> None:
        """Use `folder`, which need not exist yet."""
        self._folder = folder

    def get(self, name: str) -> Preset | None:
        """Load a preset by name, or return None if it does not exist.

        Raises:
            BadDataError: the preset file is corrupt.
        """
        if plain_name_fault(name):
            return None
        file = self._file(name)
        try:
            with file.open("rb") as stream:
                return Preset.model_validate_json(stream.read(_FILE_BYTES)).model_copy(update={"name": name})
        except FileNotFoundError:
            return None
        except (OSError, ValidationError) as error:
            problem = first_problem(error) if isinstance(error, ValidationError) else error.strerror
            raise BadDataError(f"{file}: {problem}", f"rm {shlex.quote(str(file))}") from None

    def all(self) -> list[Preset]:
        """Load all presets, skipping corrupt files."""
        presets: list[Preset] = []
        for name in self.names():
            with suppress(BadDataError):
                presets += filter(None, [self.get(name)])
        return presets

    def names(self) -> list[str]:
        """Return the sorted preset names."""
        return sorted(file.stem for file in self._folder.glob("*.json") if not plain_name_fault(file.stem))

    def keep(self, preset: Preset) -> None:
        """Write a preset, replacing any with the same name.

        Raises:
            UsageError: the name is invalid.
        """
        if error := plain_name_fault(preset.name):
            raise UsageError(error, "exo models add --help")
        fd, temporary = tempfile.mkstemp(prefix=".", dir=made_folder(self._folder))
        with os.fdopen(fd, "w") as stream:
            stream.write(preset.model_dump_json(exclude_none=True, indent=1))
        Path(temporary).replace(self._file(preset.name))

    def remove(self, name: str) -> Path:
        """Delete a preset's file and return its path."""
        (file := self._file(name)).unlink(missing_ok=True)
        return file

    def _file(self, name: str) -> Path:
        return self._folder / f"{name}.json"


def plain_name_fault(name: str) -> str | None:
    """Return an error message if `name` is not a valid preset name, else None."""
    if error := model_name_fault(name):
        return error
    return f"invalid name {name!a}: must not contain / or @" if {"/", "@"} & set(name) else None
