"""`servers.toml`, in which the owner of a node declares the servers that it may start.

This file is the only source of such a command. RPCs, peers and the log can only name one of its entries.
"""

import os
import re
import shlex
import stat
import tomllib
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Self

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, ValidationError, model_validator

from exo_cli.engine.core.adoption import MAX_SLOTS
from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.hosting import MAX_SERVERS, SERVER_NAME_PATTERN
from exo_cli.engine.core.ids import ModelName
from exo_cli.engine.core.lib.units import format_bytes, parse_bytes, parse_token_count
from exo_cli.engine.system.filesystem.files import editor_command
from exo_cli.engine.system.filesystem.text import TextError, decode_text
from exo_cli.engine.system.home.paths import path_error

_MAX_FILE_BYTES = 1 << 17
_MACRO = re.compile(r"\$\{([^}]*)\}")
_MACRO_NAMES = ("PORT", "API_KEY", "MODEL_ID")
_ENVIRONMENT_PREFIX = "env."


def _parse_size(value: object) -> int:
    if value in (0, "0"):
        return 0
    if not isinstance(value, str) or (size := parse_bytes(value)) is None:
        raise ValueError('expected a size such as "12GB" or "8GiB", or 0')
    return size


def _split_command(text: object) -> list[str]:
    """Split a command as llama-swap does: like a shell, but over several lines, of which some may be comments."""
    if not isinstance(text, str):
        raise ValueError("expected a command line")
    lines = (line.strip() for line in text.splitlines())
    return shlex.split(" ".join(line.removesuffix("\\") for line in lines if not line.startswith("#")))


def _check_macros(text: str) -> str:
    for name in _MACRO.findall(text):
        if name not in _MACRO_NAMES and not name.startswith(_ENVIRONMENT_PREFIX):
            raise ValueError(f"unknown macro ${{{name}}} (available: {', '.join(_MACRO_NAMES)}, env.NAME)")
    return text


_Size = Annotated[int, BeforeValidator(_parse_size), Field(lt=1 << 60)]
_Text = Annotated[str, Field(pattern=r"^[^\x00]*$"), AfterValidator(_check_macros)]
_Command = Annotated[list[_Text], BeforeValidator(_split_command), Field(min_length=1)]
_TokenCount = Annotated[int, BeforeValidator(parse_token_count), Field(ge=1, le=1_000_000_000)]


class ServerEntry(BaseModel):
    """A table `[servers.NAME]`. docs/guides/hosted-servers.md describes its keys."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)

    command: _Command
    served_as: ModelName = Field(alias="as")
    model: str = ""
    stop: _Command | None = None
    env: dict[Annotated[str, Field(pattern=r"^\w+$")], _Text] = {}
    api_key: Annotated[str, Field(pattern=r"^[!-~]+$")] | None = Field(default=None, alias="api-key", repr=False)
    ram: _Size | None = None
    vram: _Size | None = None
    context: _TokenCount | None = None
    parallel: Annotated[int, Field(ge=1, le=MAX_SLOTS)] | None = None

    @model_validator(mode="after")
    def _check_port(self) -> Self:
        if not any("${PORT}" in text for text in (*self.command, *self.env.values())):
            raise ValueError("the command or env must give the server its port, as ${PORT}")
        return self


class _ServerFile(BaseModel):
    model_config = ConfigDict(extra="forbid")

    servers: dict[Annotated[str, Field(pattern=SERVER_NAME_PATTERN)], ServerEntry] = Field({}, max_length=MAX_SERVERS)


def format_edit_hint(path: Path) -> str:
    """Return the command that opens the file."""
    return f"{editor_command()} {quote(path)}"


def read_server_file(path: Path) -> dict[str, ServerEntry]:
    """Return the entries by name; none if there is no file. Raises ExoError if it is invalid or not private."""
    try:
        with path.open("rb") as file:
            status = os.fstat(file.fileno())
            data = file.read(_MAX_FILE_BYTES + 1)
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise path_error(path, error, "cannot read") from None
    if status.st_uid not in {0, os.geteuid()}:
        raise BadDataError(f"{path} has commands, but belongs to another user", f"ls -l {quote(path)}")
    if status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        raise BadDataError(f"{path} has commands, but other users can change it", f"chmod 600 {quote(path)}")
    if len(data) > _MAX_FILE_BYTES:
        raise BadDataError(f"{path} is larger than {format_bytes(_MAX_FILE_BYTES)}", f"ls -lh {quote(path)}")
    try:
        return _ServerFile.model_validate(tomllib.loads(decode_text(data))).servers
    except ValidationError as error:
        problem = error.errors()[0]
        reason = "unknown key" if problem["type"] == "extra_forbidden" else problem["msg"].removeprefix("Value error, ")
        key = ".".join(part for part in problem["loc"] if isinstance(part, str))
        raise BadDataError(f"{path}: {key}: {reason}", format_edit_hint(path)) from None
    except (TextError, ValueError, RecursionError) as error:
        raise BadDataError(f"{path}: invalid TOML: {error}", format_edit_hint(path)) from None


def mentions_model(path: Path, name: str) -> bool:
    """Return whether a file, which may be invalid, has a model's name as a string."""
    with suppress(OSError), path.open("rb") as file:
        return re.search(rf"[\"']{re.escape(name)}[\"']".encode(), file.read(_MAX_FILE_BYTES)) is not None
    return False


def expand_macros(text: str, values: Mapping[str, str]) -> str:
    """Replace the macros in one word, and a leading `~/`. Raises KeyError with the name of an unset variable."""

    def look_up(match: re.Match[str]) -> str:
        name = match[1]
        return values[name] if name in _MACRO_NAMES else os.environ[name.removeprefix(_ENVIRONMENT_PREFIX)]

    expanded = _MACRO.sub(look_up, text)
    return f"{Path.home()}{expanded[1:]}" if text.startswith("~/") else expanded
