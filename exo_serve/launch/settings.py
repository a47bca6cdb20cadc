"""What `exo launch` tells an agent, and the forms in which an agent takes it."""

import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import cast
from urllib.parse import urlsplit

from exo_cli.api import ConflictError, Hint, JsonObject

LOOPBACK = "127.0.0.1"
TIMEOUT_SECONDS = 6 * 3600
"""A home cluster can take very long over one response. The server reports failures, so agents need not guess."""
TIMEOUT_MS = 1000 * TIMEOUT_SECONDS
_MAX_OUTPUT_TOKENS = 32_000


@dataclass(frozen=True, slots=True)
class Backend:
    """What an agent talks to. `url` has no `/v1`, and `n_parameters` is None if unknown.

    `efforts` are the model's reasoning levels, if it has any, and `default_effort` is the one to start with.
    """

    url: str
    model: str
    context_tokens: int
    has_vision: bool = False
    can_reason: bool = True
    efforts: tuple[str, ...] = ()
    default_effort: str | None = None
    n_parameters: int | None = None
    api_key: str = "exo"  # Agents require one, and must not send the user's real key.

    @property
    def output_tokens(self) -> int:
        """The limit on one response. Agents reserve this much of the context when they decide to compact."""
        return min(_MAX_OUTPUT_TOKENS, max(1, self.context_tokens // 4))

    @property
    def input_tokens(self) -> int:
        return self.context_tokens - self.output_tokens

    @property
    def input_modalities(self) -> list[str]:
        return ["text", "image"] if self.has_vision else ["text"]


@dataclass(frozen=True, slots=True)
class AgentSettings:
    """Variables to set, all arguments, the content of the temporary files that they name, and variables to remove."""

    variables: Mapping[str, str] = field(default_factory=dict[str, str])
    arguments: tuple[str, ...] = ()
    files: Mapping[Path, str] = field(default_factory=dict[Path, str])
    unset_variables: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Agent:
    """A coding agent, or another program to launch.

    Attributes:
        name: The name of its executable.
        configure: Returns the settings for a backend, the user's arguments and a directory for files.
        min_context_tokens: The shortest context that holds its own prompt, a response and a few tool results.
        managed_files: Its administrator's settings.
        routing_keys: A pattern for the keys in those files that select a server.
    """

    name: str
    configure: Callable[[Backend, Sequence[str], Path], AgentSettings]
    install_command: str
    min_context_tokens: int
    managed_files: tuple[str, ...] = ()
    routing_keys: str = ""

    def check_managed_settings(self, root: Path = Path("/")) -> None:
        """Raise ConflictError if a system-wide config file selects the agent's server, which we cannot override."""
        # Matches `key:` or `key =` for a routing key, in JSON, JSON with comments, or TOML.
        assignment = re.compile(rf"""(?:^|[{{,])\s*["']?({self.routing_keys})["']?\s*[:=]""", re.MULTILINE)
        paths = (path for pattern in self.managed_files for path in sorted(root.glob(pattern)))
        for path in paths:
            if not os.access(path, os.R_OK):
                continue
            if match := assignment.search(path.read_text(errors="replace")):
                raise ConflictError(
                    f"{path} sets {match[1]}, so {self.name} is meant to use another server",
                    Hint.advice("ask the administrator of this machine to remove that setting"),
                )


def merge_settings(base: JsonObject, overrides: JsonObject) -> JsonObject:
    """Merge JSON objects recursively."""
    merged = base | overrides
    for key in base.keys() & overrides.keys():
        if isinstance(base[key], dict) and isinstance(overrides[key], dict):
            merged[key] = merge_settings(cast("JsonObject", base[key]), cast("JsonObject", overrides[key]))
    return merged


def bypass_proxies(url: str) -> dict[str, str]:
    """Return variables that exempt the server from the user's HTTP proxy, which would see every prompt."""
    server_host = urlsplit(url).hostname or LOOPBACK
    hosts = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
    if not hosts:
        hosts = server_host
    elif hosts != "*":
        hosts = f"{hosts},{server_host}"
    return {"no_proxy": hosts, "NO_PROXY": hosts}
