"""Presets: names that people give to a model, with settings of their own. One small file each, beside the models.

It knows these files and what may be in them; it never looks at the model that a preset names. A preset's name is a
plain one, without a slash or a revision, and a file is either absent or whole.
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
    """`model` (as `exo place` takes it) under a `name`, with at least so much context.

    `sampling`, `logit_bias` and `system` hold for chats that say nothing of them.
    """

    name: AModelName
    model: str = Field(min_length=1, max_length=4096)
    context_tokens: int | None = Field(default=None, ge=1)
    sampling: Sampling = Sampling()
    logit_bias: tuple[Bias, ...] | None = Field(default=None, max_length=1024)
    system: str | None = Field(default=None, max_length=100_000)

    def applied(self, chat: ChatParams) -> ChatParams:
        """A chat with what it leaves open."""
        messages = chat.messages
        if self.system and not chat.raw and not any(each.role in {"system", "developer"} for each in messages):
            messages = (ChatMessage(role="system", content=self.system), *messages)
        own = {
            "messages": messages,
            "sampling": chat.sampling.or_else(self.sampling),
            "logit_bias": chat.logit_bias or self.logit_bias or (),
        }
        return chat.model_copy(update=own)


class Presets:
    """The presets in a folder. Everything here waits for the disk."""

    def __init__(self, folder: Path) -> None:
        """The folder need not be there."""
        self._folder = folder

    def get(self, name: str) -> Preset | None:
        """The preset of that name, if there is one.

        Raises:
            BadDataError: its file is damaged.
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
        """All that are not damaged: one that is keeps nobody from the others."""
        found: list[Preset] = []
        for name in self.names():
            with suppress(BadDataError):
                found += filter(None, [self.get(name)])
        return found

    def names(self) -> list[str]:
        """What they are called, in order."""
        return sorted(file.stem for file in self._folder.glob("*.json") if not plain_name_fault(file.stem))

    def keep(self, preset: Preset) -> None:
        """Write one, in place of any that has its name.

        Raises:
            UsageError: the name is not a plain one.
        """
        if fault := plain_name_fault(preset.name):
            raise UsageError(fault, "exo models add --help")
        number, draft = tempfile.mkstemp(prefix=".", dir=made_folder(self._folder))
        with os.fdopen(number, "w") as stream:
            stream.write(preset.model_dump_json(exclude_none=True, indent=1))
        Path(draft).replace(self._file(preset.name))

    def remove(self, name: str) -> Path:
        """Delete the file of one that is there; which it was."""
        (file := self._file(name)).unlink(missing_ok=True)
        return file

    def _file(self, name: str) -> Path:
        return self._folder / f"{name}.json"


def plain_name_fault(name: str) -> str | None:
    """Why a preset cannot be called that, or None when it can."""
    if fault := model_name_fault(name):
        return fault
    return f"{name!a} cannot be a name of your own: it has a / or an @" if {"/", "@"} & set(name) else None
