"""RPC servers: the local control socket, and the relay for remote clients.

This module handles framing, cancellation and errors. A method is an async function that takes its params and an `emit`
callback for events, and returns one result.
"""

import contextlib
import errno
import json
import logging
import os
import re
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, cast

import trio
from pydantic import ValidationError

from exo_cli.engine.core import limits
from exo_cli.engine.core.errors import ExitCode, ExoError, InternalError, UsageError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.lib.json_values import SURROGATE_ESCAPE, JsonObject, replace_lone_surrogates
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.messages import (
    MAX_HINT_CHARS,
    ControlRequest,
    ControlResponse,
    ErrorResponse,
    Message,
)
from exo_cli.engine.core.protocol.rpc.keywords import check_keywords
from exo_cli.engine.core.protocol.rpc.validation import validate_params
from exo_cli.engine.system.home.paths import ensure_private_dir
from exo_cli.engine.system.random_ids import random_id

RpcMethod = Callable[[JsonObject, rpc.Emit[JsonObject]], Awaitable[JsonObject]]
SessionOpener = Callable[[dict[str, RpcMethod]], contextlib.AbstractContextManager[dict[str, RpcMethod]]]
"""Spans one connection, and yields the methods that it may call."""
_STREAMING_METHODS = {each.name for each in vars(rpc).values() if isinstance(each, rpc.Method) and each.is_streaming}
LINE_LIMIT_BYTES = limits.MAX_REQUEST_BYTES
CLIENT_STALL_SECONDS = 60.0
_SOCKET_CHECK_SECONDS = 2.0
_LEADING_ID = re.compile(rb'\s*\{\s*"id"\s*:\s*([0-9]{1,18})\s*,')
_RESTART_HINT = Hint("exo node restart", "if exo has changed since the node started")
_LOG = logging.getLogger(__name__)


class ClientGoneError(trio.BrokenResourceError):
    """The client disconnected or stopped reading."""


async def discard_event(_event: object) -> None:
    """Ignore an event; the `emit` callback for callers that need only the result."""


def error_frame(error: ExoError) -> rpc.Failure:
    """Serialize an error for the client. Omit a long hint: a truncated shell command could do something else."""
    return {
        "code": error.code,
        "message": error.message[: limits.MAX_ERROR_CHARACTERS],
        "hints": [hint for hint in error.hints if len(hint) <= limits.MAX_ERROR_CHARACTERS],
        "exit": int(error.exit_code),
        "details": error.details,
    }


def bind[ParamsT, ResultT, EventT](
    method: rpc.Method[..., ParamsT, ResultT, EventT],
    handler: Callable[[ParamsT, rpc.Emit[EventT]], Awaitable[ResultT]],
) -> dict[str, RpcMethod]:
    """Return `{method name: wrapper}`. The wrapper validates the params."""

    async def run(params: JsonObject, emit: rpc.Emit[Any]) -> JsonObject:
        result = await handler(validate_params(method.params, _check_keywords(method.name, params)), emit)
        return cast("JsonObject", result)

    return {method.name: run}


def _check_keywords(name: str, params: JsonObject) -> JsonObject:
    """Run `check_keywords`. A client of this node's build has done so too, so a failure may mean another build."""
    try:
        return check_keywords(name, params)
    except UsageError as error:
        error.hints = (*error.hints, _RESTART_HINT)
        raise


async def invoke_method(method: RpcMethod, params: JsonObject, emit: rpc.Emit[JsonObject]) -> JsonObject:
    """Run a method and return its final frame: `{"result": ...}` or `{"error": ...}`.

    Every exception except ClientGoneError becomes an error frame.
    """
    try:
        limits.check_structure(params)
        return {"result": await method(params, emit)}
    except ClientGoneError:
        raise
    except Exception as error:
        return {"error": error_frame(_to_exo_error(error))}


def _to_exo_error(error: Exception) -> ExoError:
    """Convert a method's exception for the client. Those that bad params typically cause count as usage errors."""
    if isinstance(error, ExoError):
        return error
    if isinstance(error, ValidationError):
        first_error = error.errors(include_url=False)[0]
        field_path = ".".join(str(part) for part in first_error["loc"])
        return UsageError(f"{field_path}: {first_error['msg'].lower()}")
    if isinstance(error, ValueError | KeyError | TypeError | OverflowError):
        lines = str(error).splitlines()
        reason = lines[0] if lines else type(error).__name__
        return UsageError(f"invalid request: {reason}")
    if isinstance(error, OSError) and error.errno == errno.ENAMETOOLONG:
        return UsageError("a name or path in the request is too long", "exo models")
    _LOG.exception("a control method failed")
    return InternalError(f"{type(error).__name__}: {error}", "exo node logs")


class ControlServer:
    """Serves RPC methods as newline-delimited JSON on a Unix socket.

    Closing a connection cancels its requests.
    """

    def __init__(
        self,
        path: Path,
        hello: Callable[[], rpc.Hello],
        methods: dict[str, RpcMethod],
        open_session: SessionOpener = contextlib.nullcontext,
    ) -> None:
        """The parent of `path` must be an existing private directory."""
        self.path = path
        self._hello = hello
        self._methods = methods
        self.connections = 0
        self._open_session = open_session

    async def serve(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Accept clients until cancelled, then remove the socket file. Recreate the file if anyone else deletes it."""
        try:
            async with trio.open_nursery() as clients:
                listener = await self._listen()
                task_status.started()
                while True:  # Each call returns once the socket file has been deleted, with a listener on a new file.
                    listener = await self._accept_until_removed(listener, clients)
        finally:
            self.path.unlink(missing_ok=True)

    async def _listen(self) -> trio.SocketListener:
        self.path.unlink(missing_ok=True)
        with contextlib.ExitStack() as on_error:
            listener = on_error.enter_context(trio.socket.socket(trio.socket.AF_UNIX, trio.socket.SOCK_STREAM))
            # The private directory protects the socket until chmod. A umask would also affect runners spawned
            # meanwhile.
            await listener.bind(os.fspath(self.path))
            self.path.chmod(0o600)
            listener.listen(128)
            on_error.pop_all()
        return trio.SocketListener(listener)

    async def _accept_until_removed(self, listener: trio.SocketListener, clients: trio.Nursery) -> trio.SocketListener:
        """Accept clients until the socket file disappears, then create it again and return the new listener."""
        async with trio.open_nursery() as nursery:
            # Connections run in `clients`, so they outlive this listener.
            nursery.start_soon(partial(trio.serve_listeners, self._serve_client, [listener], handler_nursery=clients))
            new_listener = await self._listen_after_removal()
            nursery.cancel_scope.cancel()
        _LOG.warning("%s was removed, and has been created again", self.path)
        return new_listener

    async def _listen_after_removal(self) -> trio.SocketListener:
        """Wait until the socket file is gone, as after a temp-file cleanup or a logout, and then listen again."""
        while True:
            await trio.sleep(_SOCKET_CHECK_SECONDS)
            with contextlib.suppress(OSError, ExoError):  # Retry at the next check.
                if not self.path.exists():
                    ensure_private_dir(self.path.parent)
                    return await self._listen()

    async def _serve_client(self, stream: trio.SocketStream) -> None:
        self.connections += 1
        try:
            async with stream:
                with self._open_session(self._methods) as methods:
                    await _Connection(stream, methods).run(self._hello())
        except* trio.BrokenResourceError, trio.ClosedResourceError:
            pass  # The client disconnected, which cancelled its requests.
        except* Exception:
            _LOG.exception("closed a control connection after an unexpected error")
        finally:
            self.connections -= 1


class _Connection:
    """A client connection that multiplexes concurrent requests by ID."""

    def __init__(self, stream: trio.SocketStream, methods: dict[str, RpcMethod]) -> None:
        self._stream = stream
        self._methods = methods
        self._send_lock = trio.Lock()
        self._send_buffer = bytearray()
        self._cancel_scopes: dict[int, trio.CancelScope] = {}

    async def run(self, hello: rpc.Hello) -> None:
        """Send the hello frame, then dispatch each line as a request until the client disconnects.

        Once a line exceeds the size limit, the rest of it is read but not buffered, so that the client can finish
        sending. When that line ends, `_dispatch_line` sees that it is too long and replies with an error.
        """
        await self._send({"hello": hello})
        async with trio.open_nursery() as nursery:
            partial_line = bytearray()
            while chunk := await self._stream.receive_some(65536):
                *terminated_pieces, unterminated_piece = chunk.split(b"\n")
                for piece in terminated_pieces:
                    self._dispatch_line(bytes(partial_line) + piece, nursery)
                    partial_line.clear()
                is_over_limit = len(partial_line) > LINE_LIMIT_BYTES
                if not is_over_limit:
                    partial_line += unterminated_piece
                elif not _LEADING_ID.match(partial_line):
                    break  # An error reply needs the request ID from the start of the line, so just disconnect.
            nursery.cancel_scope.cancel()

    def _dispatch_line(self, line: bytes, nursery: trio.Nursery) -> None:
        """Parse a line and dispatch it. If it exceeds a limit, reject it. If it is malformed, close the connection."""
        close_connection = nursery.cancel_scope.cancel
        if len(line) > LINE_LIMIT_BYTES:
            self._reject(line, limits.TOO_LARGE, nursery)
            return
        try:
            text = line.decode()
            frame = json.loads(text)
            if SURROGATE_ESCAPE.search(text):
                frame = replace_lone_surrogates(frame)
        except json.JSONDecodeError, UnicodeDecodeError:
            close_connection()
        except RecursionError:
            self._reject(line, limits.TOO_DEEP, nursery)
        except ValueError:  # Python refuses to parse a very long integer.
            self._reject(line, limits.TOO_MANY_DIGITS, nursery)
        else:
            if isinstance(frame, dict) and isinstance(frame.get("id"), int):
                self._dispatch_frame(frame["id"], frame, nursery)
            else:
                close_connection()

    def _dispatch_frame(self, request_id: int, frame: JsonObject, nursery: trio.Nursery) -> None:
        """Start or cancel a request. A second request with the ID of a running one is ignored."""
        running_scope = self._cancel_scopes.get(request_id)
        if frame.get("cancel") is True:
            if running_scope is not None:
                running_scope.cancel()
        elif running_scope is None:
            # Register before the task starts: the same chunk may contain its cancellation.
            scope = self._cancel_scopes[request_id] = trio.CancelScope()
            nursery.start_soon(self._handle_request, request_id, frame, scope)

    def _reject(self, line: bytes, violation: str, nursery: trio.Nursery) -> None:
        """Fail a request that cannot be parsed within the limits. Without a leading id, close the connection."""
        if id_match := _LEADING_ID.match(line):
            frame: JsonObject = {"id": int(id_match[1]), "error": error_frame(limits.limit_error(violation))}
            nursery.start_soon(self._send, frame)
        else:
            nursery.cancel_scope.cancel()

    async def _handle_request(self, request_id: int, fields: JsonObject, scope: trio.CancelScope) -> None:
        """Run one request in `scope`, and send its events and then its result or error."""

        async def emit(event: JsonObject) -> None:
            await self._send({"id": request_id, "event": event})

        params = fields.get("params")
        try:
            with scope:
                method = self._methods.get(str(fields.get("method")), _unknown_method)
                final_frame = await invoke_method(method, params if isinstance(params, dict) else {}, emit)
                await self._send({"id": request_id, **final_frame})
        except (ValueError, TypeError, RecursionError) as error:
            _LOG.exception("cannot encode a control response")
            failure = InternalError(f"cannot encode the response: {error}", "exo node logs")
            await self._send({"id": request_id, "error": error_frame(failure)})
        finally:
            self._cancel_scopes.pop(request_id, None)

    async def _send(self, frame: JsonObject) -> None:
        """Send one frame. Raises ClientGoneError if the client disconnects or stalls.

        If the sender is cancelled mid-line, the remainder stays buffered and precedes the next frame.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        self._send_buffer += json.dumps(frame, separators=(",", ":"), default=str).encode() + b"\n"
        try:
            # The frame nearly always fits in the socket buffer, and an await would double the per-token overhead.
            self._write_nowait()
            if self._send_buffer:
                await self._flush()
        except OSError as error:
            raise ClientGoneError("the client disconnected") from error

    async def _flush(self) -> None:
        """Write the whole send buffer. Raises ClientGoneError if that takes longer than `CLIENT_STALL_SECONDS`."""
        async with self._send_lock:
            with trio.move_on_after(CLIENT_STALL_SECONDS) as timeout_scope:
                while self._send_buffer:
                    await trio.lowlevel.wait_writable(self._stream.socket)
                    self._write_nowait()
            if timeout_scope.cancelled_caught:
                raise ClientGoneError("the client stopped reading")

    def _write_nowait(self) -> None:
        with contextlib.suppress(BlockingIOError):
            n_written = os.write(self._stream.socket.fileno(), self._send_buffer)
            del self._send_buffer[:n_written]


async def _unknown_method(_params: JsonObject, _emit: rpc.Emit[JsonObject]) -> JsonObject:
    raise UsageError("unknown method", _RESTART_HINT)


_LOCAL_METHODS = {
    rpc.invite.name: ("join codes can only be created on the node's own machine", "exo cluster invite"),
    rpc.reconfigure_node.name: ("a node's options can only be changed on its own machine", "exo node restart --help"),
}
"""The methods that remote clients may not call, with the reason and the hint."""
MAX_BUFFERED_FRAMES = 1024
# An image is as large as thousands of other frames, and the whole buffer must fit in one message.
MAX_BUFFERED_IMAGES = 1


@dataclass(slots=True)
class _RelayedStream:
    scope: trio.CancelScope
    frames: deque[JsonObject] = field(default_factory=deque[JsonObject])
    first_sequence: int = 0
    is_finished: bool = False
    polled_at: float = field(default_factory=trio.current_time)
    updated: trio.Event = field(default_factory=trio.Event)
    drained: trio.Event = field(default_factory=trio.Event)

    def notify(self) -> None:
        self.updated.set()
        self.updated = trio.Event()


class RpcRelay:
    """Serves RPC methods to remote clients over the peer transport.

    A streaming method buffers its frames until the client polls with `Next`. Idle streams get the same timeout as
    stalled local clients, because a suspended CLI process does not poll.
    """

    def __init__(self, nursery: trio.Nursery, methods: dict[str, RpcMethod]) -> None:
        self._nursery = nursery
        self._methods = methods
        self._streams: dict[str, _RelayedStream] = {}

    async def handle_request(self, control: ControlRequest) -> Message:
        """Return a unary method's result, or start a streaming method and return its stream ID. `cancel` stops one."""
        if control.method == "cancel":
            stream = self._streams.get(str(control.params.get("stream_id")))
            if stream is not None:
                stream.scope.cancel()
            return ControlResponse(result={})
        if control.method in _LOCAL_METHODS:
            reason, hint = _LOCAL_METHODS[control.method]
            return ErrorResponse(code="auth", reason=reason, hint=hint, exit_code=ExitCode.AUTH)
        method = self._methods.get(control.method)
        if method is None:
            reason = f"this node does not support the method {control.method!a}"
            return ErrorResponse(code="usage", reason=reason, hint=_RESTART_HINT, exit_code=ExitCode.USAGE)
        if control.method in _STREAMING_METHODS:
            return ControlResponse(stream_id=self._start_stream(method, control.params))
        final_frame = await invoke_method(method, control.params, discard_event)
        if "result" in final_frame:
            return ControlResponse(result=final_frame["result"])
        return _to_rejection(final_frame["error"])

    def _start_stream(self, method: RpcMethod, params: JsonObject) -> str:
        stream_id = random_id("s")
        stream = self._streams[stream_id] = _RelayedStream(trio.CancelScope())
        self._nursery.start_soon(self._run_stream, stream_id, stream, method, params)
        return stream_id

    async def _run_stream(self, stream_id: str, stream: _RelayedStream, method: RpcMethod, params: JsonObject) -> None:
        """Run a streaming method and buffer its frames. While the buffer is full, the method waits for a poll."""

        async def emit(event: JsonObject) -> None:
            capacity = MAX_BUFFERED_IMAGES if event.get("type") == "image" else MAX_BUFFERED_FRAMES
            while len(stream.frames) >= capacity:
                stream.drained = trio.Event()  # The next poll sets it.
                await stream.drained.wait()
            stream.frames.append({"event": event})
            stream.notify()

        try:
            with stream.scope:
                final_frame = await invoke_method(method, params, emit)
                stream.frames.append(final_frame)
        finally:
            stream.is_finished = True
            stream.notify()
            if stream.scope.cancelled_caught:  # Any other stream stays, so that the client can poll its last frames.
                self._streams.pop(stream_id, None)

    def has_stream(self, stream_id: str) -> bool:
        return stream_id in self._streams

    async def poll(self, stream_id: str, after: int, wait_seconds: float) -> tuple[JsonObject, ...]:
        """Discard frames up to sequence number `after` and return the rest, waiting if there are none yet."""
        stream = self._streams[stream_id]
        stream.polled_at = trio.current_time()
        while stream.frames and stream.first_sequence <= after:
            stream.frames.popleft()
            stream.first_sequence += 1
        stream.drained.set()
        if not stream.frames and not stream.is_finished:
            with trio.move_on_after(wait_seconds):
                await stream.updated.wait()
        return tuple(stream.frames)

    def expire_idle_streams(self) -> None:
        for stream_id, stream in list(self._streams.items()):
            if trio.current_time() - stream.polled_at > CLIENT_STALL_SECONDS:
                stream.scope.cancel()
                if stream.is_finished:
                    del self._streams[stream_id]


def _to_rejection(error: rpc.Failure) -> ErrorResponse:
    return ErrorResponse(
        code=error["code"][:64],
        reason=error["message"][:2000],
        hint=next((hint for hint in error["hints"] if len(hint) <= MAX_HINT_CHARS), None),
        exit_code=error["exit"],
        details=error["details"],
    )
