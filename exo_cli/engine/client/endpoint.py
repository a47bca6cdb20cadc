"""Where a node is, what a message to it looks like, and what its absence is called."""

import json
from collections.abc import Generator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

from exo_cli.engine.core.errors import AuthError, ConflictError, ExitCode, ExoError, UnavailableError, kind_of
from exo_cli.engine.system.installation import resolve_install_hint

CONTROL_VERSION = 1
CONNECT_SECONDS = 2.0
ANSWER_SECONDS = 15.0
# A stream may be silent for long (a prompt of thousands of tokens); after this much of it the node is greeted anew.
SILENCE_SECONDS = 5.0
LINE_BYTES = 64 << 20

Message = dict[str, Any]
Answering = Generator[Message, None, Message]


@dataclass(frozen=True, slots=True)
class Endpoint:
    """Where a node is (`unix:/path` or `HOST:PORT`), and who said so (None: it is this home's own socket)."""

    address: str
    source: str | None = None

    def __str__(self) -> str:
        """As an error names it."""
        return f"{self.address} (from {self.source})" if self.source else self.address

    @property
    def socket_path(self) -> str | None:
        """The path of the local socket, when it is one."""
        return self.address.removeprefix("unix:") if self.address.startswith("unix:") else None


def local_endpoint() -> Endpoint:
    """The socket of the node that uses the same folders as this process."""
    from exo_cli.engine.system.paths import find_paths

    return Endpoint(f"unix:{find_paths().control_socket}")


def error_of(written: Message) -> ExoError:
    """The error that a node answered with, as one of ours."""
    number = written.get("exit", 1)
    code = ExitCode(number) if number in set(ExitCode) else ExitCode.FAILED
    kind = kind_of(code)
    hints = [resolve_install_hint(str(hint)) for hint in written.get("hints") or ()]
    return kind(
        str(written.get("message", "the node gave no reason")),
        *hints,
        code=str(written.get("code", kind.code)),
        exit_code=code,
        details=cast("dict[str, object]", written.get("details") or {}),
    )


def unavailable(endpoint: Endpoint, what: str, reason: str) -> UnavailableError:
    """No node, or no more. `reason` is for programs: absent, hung, lost, foreign."""
    hints: tuple[str, ...] = ("exo node logs",)
    if endpoint.source is not None:
        hints = (how_to_unset(endpoint.source),)
    elif reason == "absent":
        hints = ("exo node start --detach",)
    elif reason == "hung" and (pid := _holder()) is not None:
        what = f"the node is suspended (pid {pid}) and cannot answer" if is_suspended(pid) else what
        hints = (how_to_end(pid), *hints)
    return UnavailableError(
        f"{what} at {endpoint}",
        *hints,
        details={"endpoint": endpoint.address, "source": endpoint.source, "reason": reason},
    )


def how_to_unset(source: str) -> str:
    """What helps where an address is wrong that an option, a variable or a file has."""
    if source.startswith("--"):
        return "exo node list"
    return f"unset {source}" if source.isupper() else "exo config set endpoint"


def unreachable(endpoint: Endpoint, path: str, error: OSError) -> ExoError:
    """Why the socket at `path` cannot be connected to."""
    if isinstance(error, FileNotFoundError | ConnectionRefusedError | NotADirectoryError):
        return unavailable(endpoint, "no node is running", "absent")
    if isinstance(error, PermissionError):
        return AuthError(f"no permission to use {endpoint}", f"ls -l {path}")
    if isinstance(error, TimeoutError | BlockingIOError):
        return unavailable(endpoint, "the node does not answer", "hung")
    return unavailable(endpoint, f"no node can be reached ({error})", "absent")


def encode_frame(message: Message) -> bytes:
    """Encode a control message as one line of JSON."""
    return json.dumps(message).encode() + b"\n"


class FrameDecoder:
    """A sans-IO decoder of the newline-delimited JSON that a node writes to its control socket."""

    def __init__(self, endpoint: Endpoint) -> None:
        """`endpoint` identifies the node in errors."""
        self._endpoint = endpoint
        self._buffer = bytearray()
        self._scanned = 0

    def feed(self, data: bytes) -> None:
        """Buffer received bytes. Raises UnavailableError if `data` is empty (end of stream)."""
        if not data:
            raise unavailable(self._endpoint, "the node ended the connection", "lost")
        self._buffer += data

    def next_frame(self) -> Message | None:
        """Return the next message, or None if it is incomplete. Raises UnavailableError if it is malformed."""
        if (end := self._buffer.find(b"\n", self._scanned)) < 0:
            self._scanned = len(self._buffer)
            if self._scanned > LINE_BYTES:
                raise unavailable(self._endpoint, "something that is not an exo node answers", "foreign")
            return None
        line = bytes(self._buffer[:end])
        del self._buffer[: end + 1]
        self._scanned = 0
        return read_line(self._endpoint, line)


def read_line(endpoint: Endpoint, line: bytes) -> Message:
    """A line that a node wrote. Raises UnavailableError: it is no node."""
    try:
        message = json.loads(line)
    except (ValueError, RecursionError):
        message = None
    if not isinstance(message, dict):
        raise unavailable(endpoint, "something that is not an exo node answers", "foreign")
    return cast("Message", message)


def read_hello(endpoint: Endpoint, line: Message) -> Message:
    """The greeting in a node's first line.

    Raises:
        UnavailableError: it is none.
        ConflictError: the node speaks an older or newer version of this protocol.
    """
    hello = line.get("hello")
    if not isinstance(hello, dict) or "control" not in hello:
        raise unavailable(endpoint, "something that is not an exo node answers", "foreign")
    if hello["control"] != CONTROL_VERSION:
        older = "node" if cast("int", hello["control"]) < CONTROL_VERSION else "command"
        raise ConflictError(
            f"the {older} is the older side (control protocol {hello['control']} there, {CONTROL_VERSION} here)",
            "exo node stop",
        )
    return cast("Message", hello)


def how_to_end(pid: int) -> str:
    """What helps with a process of this machine that neither answers nor ends: a plain kill would wait with it."""
    return f"kill -CONT {pid}" if is_suspended(pid) else f"kill -9 {pid}"


def is_suspended(pid: int) -> bool:
    """Whether a process was stopped by a signal (Ctrl-Z, SIGSTOP); not known without /proc."""
    return process_state(pid) in {"T", "t"}


def process_state(pid: int) -> str | None:
    """The letter that the kernel has for what a process does, or None: it is not there, or there is no /proc."""
    try:
        return Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()[0]
    except (OSError, IndexError):
        return None


def _holder() -> int | None:
    """The process that holds this home."""
    from exo_cli.engine.system.paths import find_paths

    try:
        pid = find_paths().lock.read_text().strip()
    except (OSError, ValueError):
        return None
    return int(pid) if pid.isdecimal() else None
