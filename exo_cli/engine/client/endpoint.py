"""Control endpoints, message framing and connection errors, shared by all clients."""

import json
from collections.abc import Generator
from contextlib import suppress
from dataclasses import dataclass
from typing import cast

from exo_cli.engine.core.errors import (
    AuthError,
    ExitCode,
    ExoError,
    UnavailableError,
    error_class_for_exit_code,
)
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.system.process_status import is_suspended
from exo_cli.engine.system.software.installation import resolve_install_hint

CONNECT_TIMEOUT_SECONDS = 2.0
# This also applies to a handshake: a node that swaps or competes for a core can be silent for several seconds.
RESPONSE_TIMEOUT_SECONDS = 15.0
# A stream can be idle during a long prefill. After this interval, a new handshake checks that the node is alive.
IDLE_PROBE_SECONDS = 5.0
# `place` may first have to hash a large local model.
PLACE_TIMEOUT_SECONDS = 3600.0
MAX_FRAME_BYTES = 64 << 20

ResponseStream = Generator[JsonObject, None, JsonObject]


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A node address (`unix:/path` or `HOST:PORT`) and the flag, variable or file that set it (None: the default)."""

    address: str
    source: str | None = None

    def __str__(self) -> str:
        return f"{self.address} (from {self.source})" if self.source else self.address

    @property
    def socket_path(self) -> str | None:
        """The Unix socket path, or None for a TCP endpoint."""
        return self.address.removeprefix("unix:") if self.address.startswith("unix:") else None


def local_endpoint() -> Endpoint:
    """Return the control socket endpoint of the node that shares this process's home."""
    from exo_cli.engine.system.home.paths import find_paths

    return Endpoint(f"unix:{find_paths().control_socket}")


def default_deadline(method_name: str) -> float:
    """Return the seconds that `call` waits for a result, unless its caller sets a deadline."""
    may_place = method_name in {rpc.place.name, rpc.ensure.name, rpc.apply.name}
    return PLACE_TIMEOUT_SECONDS if may_place else RESPONSE_TIMEOUT_SECONDS


def decode_error(payload: JsonObject) -> ExoError:
    """Convert an error response to the matching ExoError subclass."""
    raw_exit_code = payload.get("exit", 1)
    code = ExitCode(raw_exit_code) if raw_exit_code in set(ExitCode) else ExitCode.FAILED
    error_class = error_class_for_exit_code(code)
    hints = [resolve_install_hint(str(hint)) for hint in payload.get("hints") or ()]
    return error_class(
        str(payload.get("message", "the node gave no reason")),
        *hints,
        code=str(payload.get("code", error_class.code)),
        exit_code=code,
        details=cast("dict[str, object]", payload.get("details") or {}),
    )


def unavailable_error(endpoint: Endpoint, message: str, reason: str) -> UnavailableError:
    """Build an UnavailableError with hints. `reason` is "absent", "hung", "lost" or "foreign" (not an exo node)."""
    hints: tuple[str, ...] = ("exo node logs",)
    if endpoint.source is not None:  # The user chose the endpoint, which may be wrong.
        hints = (endpoint_hint(endpoint.source),)
    elif reason == "absent":
        hints = ("exo node start --detach",)
    elif reason == "hung" and (pid := find_node_pid(endpoint)) is not None:
        if is_suspended(pid):
            message = f"the node is suspended (pid {pid}) and cannot respond"
        hints = (kill_hint(pid), *hints)
    return UnavailableError(
        f"{message} at {endpoint}",
        *hints,
        details={"endpoint": endpoint.address, "source": endpoint.source, "reason": reason},
    )


def foreign_service_error(endpoint: Endpoint) -> UnavailableError:
    """Build the error for a response that is not in the control protocol."""
    return unavailable_error(endpoint, "a service that is not an exo node responded", "foreign")


def endpoint_hint(source: str) -> str:
    """Return the command to suggest when the flag, variable or file `source` holds a bad endpoint."""
    if source.startswith("--"):
        return "exo node list"
    return f"unset {source}" if source.isupper() else "exo config set endpoint"


def connect_error(endpoint: Endpoint, path: str, error: OSError) -> ExoError:
    """Convert a failure to connect to the Unix socket at `path` to an ExoError."""
    if isinstance(error, FileNotFoundError | ConnectionRefusedError | NotADirectoryError):
        return unavailable_error(endpoint, "no node is running", "absent")
    if isinstance(error, PermissionError):
        return AuthError(f"permission denied for {endpoint}", f"ls -l {quote(path)}")
    if isinstance(error, TimeoutError | BlockingIOError):
        return unavailable_error(endpoint, "the node is not responding", "hung")
    return unavailable_error(endpoint, f"cannot reach a node ({error})", "absent")


def encode_frame(message: JsonObject) -> bytes:
    """Encode a control message as one line of JSON."""
    return json.dumps(message).encode() + b"\n"


class FrameDecoder:
    """A sans-IO decoder of the newline-delimited JSON that a node writes to its control socket."""

    def __init__(self, endpoint: Endpoint) -> None:
        """`endpoint` identifies the node in errors."""
        self._endpoint = endpoint
        self._buffer = bytearray()
        self._scanned = 0  # The length of the buffer's prefix that is known to have no newline.

    def feed(self, data: bytes) -> None:
        """Buffer received bytes. Raises UnavailableError if `data` is empty (end of stream)."""
        if not data:
            raise unavailable_error(self._endpoint, "the node closed the connection", "lost")
        self._buffer += data

    def next_frame(self) -> JsonObject | None:
        """Return the next message, or None if it is incomplete. Raises UnavailableError if it is malformed."""
        end = self._buffer.find(b"\n", self._scanned)
        if end < 0:
            self._scanned = len(self._buffer)
            if self._scanned > MAX_FRAME_BYTES:
                raise foreign_service_error(self._endpoint)
            return None
        line = bytes(self._buffer[:end])
        del self._buffer[: end + 1]
        self._scanned = 0
        with suppress(ValueError, RecursionError):
            message = json.loads(line)
            if isinstance(message, dict):
                return cast("JsonObject", message)
        raise foreign_service_error(self._endpoint)


def parse_hello(endpoint: Endpoint, frame: JsonObject) -> rpc.Hello:
    """Return the hello message in a node's first frame. Raises UnavailableError if it has none."""
    hello = frame.get("hello")
    if not isinstance(hello, dict) or "control" not in hello:
        raise foreign_service_error(endpoint)
    return cast("rpc.Hello", hello)


def kill_hint(pid: int) -> str:
    """Return the command that resumes or kills an unresponsive local process, which would not handle SIGTERM."""
    return f"kill -CONT {pid}" if is_suspended(pid) else f"kill -9 {pid}"


def find_node_pid(endpoint: Endpoint) -> int | None:
    """Return the PID in the lock file of the default local node. None for another endpoint, or without a valid file."""
    from exo_cli.engine.system.home.paths import find_paths

    if endpoint.source is not None or endpoint.socket_path is None:
        return None
    try:
        pid = find_paths().lock.read_text().strip()
    except OSError, ValueError:
        return None
    return int(pid) if pid.isdecimal() else None
