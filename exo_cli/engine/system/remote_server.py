"""A model on another program's server: how to reach it, and the file in which `exo adopt` records that.

A node contacts only the servers that have such a file in its own data directory. No RPC or peer can add one.
"""

import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from io import BufferedReader
from pathlib import Path
from typing import Any, Literal, Self

from pydantic import Field

from exo_cli.engine.core.adoption import MAX_SLOTS, ServerKind, ServerProfile
from exo_cli.engine.core.engines import ADOPTED
from exo_cli.engine.core.errors import NotFoundError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.ids import derive_id
from exo_cli.engine.system.filesystem.files import atomic_write
from exo_cli.engine.system.home.paths import Paths, ensure_private_dir, path_error
from exo_cli.engine.system.json_http import parse_object, send_request

REPLY_SECONDS = 10.0
COMPUTE_SECONDS = 900.0
"""How long a request may be silent. Servers send nothing during a load or a prefill, nor Ollama during a tool call."""
MAX_REPLY_BYTES = 16 << 20


class StatusError(ConnectionError):
    """An HTTP status other than 200. `detail` has the server's words, which may quote a request."""

    def __init__(self, status: int, detail: str) -> None:
        note = ", a redirect, which exo does not follow" if 300 <= status < 400 else ""
        super().__init__(f"HTTP {status}{note}")
        self.status = status
        self.detail = detail


class RemoteServer(ServerProfile):
    """A server, the name of one of its models, and that model's limits there. Requests raise OSError.

    Attributes:
        variant: The program, if it only shares the API of its `kind`.
        digest: What an Ollama tag points to.
        has_fixed_slots: Whether the user chose `n_slots`. Older records do not say.
    """

    url: str
    key: str | None = Field(default=None, repr=False)
    kind: ServerKind = "openai"
    model: str = ""
    context_tokens: int | None = Field(default=None, ge=1, le=1_000_000_000)
    n_slots: int = Field(default=1, ge=1, le=MAX_SLOTS)
    has_fixed_slots: bool = True
    variant: Literal["sglang", "llama-swap"] | None = None
    digest: str | None = None
    is_loaded: bool = True

    @property
    def name(self) -> str:
        return self.variant or self.kind

    @property
    def engine(self) -> str:
        """The `--engine` of its instance."""
        return f"{ADOPTED}:{self.url}#{self.model}"

    @classmethod
    def load(cls, paths: Paths, engine: str) -> Self:
        """Read the record of an engine. Raises NotFoundError if it is missing or damaged."""
        try:
            return cls.model_validate_json(_locate_record(paths, engine).read_bytes())
        except OSError, ValueError:
            hint = Hint("exo adopt URL", "on the node's own machine")
            raise NotFoundError(f"this node has not adopted {engine!a}", hint) from None

    def amend(self, **changes: object) -> Self:
        """Return a changed copy. Raises ValueError if a value is invalid."""
        return self.model_validate(dict(self) | changes)

    def save(self, paths: Paths) -> None:
        path = _locate_record(paths, self.engine)
        ensure_private_dir(path.parent)
        try:
            atomic_write(path, self.model_dump_json().encode(), mode=0o600, fsync=True)
        except OSError as error:
            raise path_error(path, error, "cannot write") from None

    def call(self, route: str, body: Mapping[str, object] | None = None) -> dict[str, Any]:
        with self.request(route, body) as response:
            return parse_object(response.read(MAX_REPLY_BYTES))

    @contextmanager
    def request(
        self,
        route: str,
        body: Mapping[str, object] | None,
        on_connect: Callable[[socket.socket], None] = lambda _: None,
    ) -> Iterator[BufferedReader]:
        """POST `body`, or else GET, and yield the body of a successful response. No proxy or redirect gets the key.

        `on_connect` gets the socket, for hanging up.
        """
        with send_request(
            self.url + route,
            body,
            key=self.key,
            connect_seconds=REPLY_SECONDS,
            read_seconds=REPLY_SECONDS if body is None else COMPUTE_SECONDS,
            on_connect=on_connect,
        ) as response:
            if response.status != 200:
                reply = {}
                with suppress(OSError):
                    reply = parse_object(response.body.read(MAX_REPLY_BYTES))
                raise StatusError(response.status, self.read_error(reply))
            yield response.body

    def read_error(self, reply: Mapping[str, Any]) -> str:
        """Return the message of an error in any server's format, without the key."""
        error = reply.get("error", reply)
        message = str(error.get("message", error.get("detail", "")) if isinstance(error, dict) else error)
        return (message.replace(self.key, "KEY") if self.key else message)[:500]


def _locate_record(paths: Paths, engine: str) -> Path:
    return paths.data / "servers" / f"{derive_id('s', engine)}.json"
