"""The relay: control methods for a command line on another machine, over the sockets between nodes.

A plain method is answered at once; one that tells events becomes a stream, whose frames are kept until they are taken
with `Next`. A stream that nobody asks for any more is cancelled, as soon as one on this machine that nobody reads: a
command asks for nothing while its terminal is stopped.

The local socket that commands talk to: newline-delimited JSON with ids, no nng, a folder that only its user enters.

It knows frames, cancellation and errors; what the methods do is `surface`'s. A method is an async function of its
params and a `tell` for events; its return value is the one result. Closing a connection cancels everything of it.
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
from pathlib import Path
from typing import cast

import trio
from pydantic import ValidationError

from exo_cli.engine.core import limits
from exo_cli.engine.core.errors import ExitCode, ExoError, InternalError, UsageError
from exo_cli.engine.core.lib.json_values import SURROGATE, paired
from exo_cli.engine.core.protocol.messages import HINT_CHARACTERS, Control, ControlReply, Message, Refusal
from exo_cli.engine.rpc import HERE, TELLING
from exo_cli.engine.system.random_ids import fresh_id

Params = dict[str, object]
Tell = Callable[[dict[str, object]], Awaitable[None]]
Method = Callable[[Params, Tell], Awaitable[dict[str, object]]]
LINE_LIMIT_BYTES = limits.MAX_REQUEST_BYTES
SEND_SECONDS = 60.0
_LEADING_ID = re.compile(rb'\s*\{\s*"id"\s*:\s*([0-9]{1,18})\s*,')
_LOG = logging.getLogger(__name__)


class GoneError(trio.BrokenResourceError):
    """Whoever asked is gone, or does not read: there is nobody to answer."""


async def tell_nobody(_event: dict[str, object]) -> None:
    """A `tell` for methods that have nothing to say before their result."""


def error_frame(error: ExoError) -> dict[str, object]:
    """An error as a client gets it."""
    return {
        "code": error.code,
        "message": error.message[: limits.MAX_ERROR_CHARACTERS],
        "hints": [hint[: limits.MAX_ERROR_CHARACTERS] for hint in error.hints],
        "exit": int(error.exit_code),
        "details": error.details,
    }


async def answer(method: Method, params: Params, tell: Tell) -> dict[str, object]:
    """Run a method to its one last frame: `{"result":...}` or `{"error":...}`, whatever it raises but GoneError."""
    try:
        limits.check_structure(params)
        return {"result": await method(params, tell)}
    except ExoError as error:
        return {"error": error_frame(error)}
    except GoneError:
        raise
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        place = ".".join(str(part) for part in first["loc"])
        return {"error": error_frame(UsageError(f"{place}: {first['msg'].lower()}"))}
    except (ValueError, KeyError, TypeError, OverflowError) as error:
        why = next(iter(str(error).splitlines()), type(error).__name__)
        return {"error": error_frame(UsageError(f"the request cannot be used: {why}"))}
    except Exception as error:
        if isinstance(error, OSError) and error.errno == errno.ENAMETOOLONG:
            return {"error": error_frame(UsageError("a name or path in the request is too long", "exo models"))}
        _LOG.exception("a control method failed")
        return {"error": error_frame(InternalError(f"{type(error).__name__}: {error}", "exo node logs"))}


class ControlServer:
    """Serves the methods on a unix socket.

    `connections` counts who is connected, `first_came` is set from the first on, `all_gone` when nobody is left.
    """

    def __init__(self, path: Path, hello: Callable[[], dict[str, object]], methods: dict[str, Method]) -> None:
        """`path` lies in a private folder that exists."""
        self.path = path
        self._hello, self._methods = hello, methods
        self.connections = 0
        self.first_came = trio.Event()
        self.all_gone = trio.Event()

    async def serve(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Accept clients until cancelled; the socket's file goes with it."""
        self.path.unlink(missing_ok=True)
        listener = trio.socket.socket(trio.socket.AF_UNIX, trio.socket.SOCK_STREAM)
        try:
            # Nobody else can enter the folder. A umask instead would hold for all that begins meanwhile, runners too.
            await listener.bind(os.fspath(self.path))
            self.path.chmod(0o600)
            listener.listen(128)
            task_status.started()
            async with trio.open_nursery() as nursery:
                await trio.serve_listeners(self._client, [trio.SocketListener(listener)], handler_nursery=nursery)
        finally:
            listener.close()
            self.path.unlink(missing_ok=True)

    async def _client(self, stream: trio.SocketStream) -> None:
        self.connections += 1
        self.first_came.set()
        try:
            async with stream:
                await _Connection(stream, self._methods).run(self._hello())
        except* (trio.BrokenResourceError, trio.ClosedResourceError):
            pass  # It went away; what it had asked for was cancelled with it.
        except* Exception:
            _LOG.exception("closed a control connection after an unexpected error")
        finally:
            self.connections -= 1
            if self.connections == 0:
                self.all_gone.set()


class _Connection:
    """One client: any number of requests at a time, each with its own id."""

    def __init__(self, stream: trio.SocketStream, methods: dict[str, Method]) -> None:
        self._stream, self._methods = stream, methods
        self._sending = trio.Lock()
        self._unsent = bytearray()
        self._running: dict[int, trio.CancelScope] = {}

    async def run(self, hello: dict[str, object]) -> None:
        """Greet, then obey until the client is gone."""
        await self._send({"hello": hello})
        async with trio.open_nursery() as nursery:
            buffer = bytearray()
            while chunk := await self._stream.receive_some(65536):
                *line_ends, rest = chunk.split(b"\n")
                for line_end in line_ends:
                    self._obey(bytes(buffer) + line_end, nursery)
                    buffer.clear()
                # Discard the rest of an oversized line, so that the client can finish sending and read the error.
                if len(buffer) <= LINE_LIMIT_BYTES:
                    buffer += rest
                elif not _LEADING_ID.match(buffer):
                    break
            nursery.cancel_scope.cancel()

    def _obey(self, line: bytes, nursery: trio.Nursery) -> None:
        if len(line) > LINE_LIMIT_BYTES:
            self._reject(line, limits.TOO_LARGE, nursery)
            return
        try:
            text = line.decode()
            frame = json.loads(text)
            if SURROGATE.search(text):
                frame = paired(frame)
        except (json.JSONDecodeError, UnicodeDecodeError):
            nursery.cancel_scope.cancel()
            return
        except (ValueError, RecursionError) as error:
            violation = limits.TOO_DEEP if isinstance(error, RecursionError) else limits.TOO_MANY_DIGITS
            self._reject(line, violation, nursery)
            return
        if not isinstance(frame, dict):
            nursery.cancel_scope.cancel()
            return
        fields = cast("dict[str, object]", frame)
        number = fields.get("id")
        if not isinstance(number, int):
            nursery.cancel_scope.cancel()
        elif fields.get("cancel") is True:
            if (scope := self._running.get(number)) is not None:
                scope.cancel()
        elif number not in self._running:
            # Known before its task runs: a cancel may stand in the same chunk.
            scope = self._running[number] = trio.CancelScope()
            nursery.start_soon(self._answer, number, fields, scope)

    def _reject(self, line: bytes, violation: str, nursery: trio.Nursery) -> None:
        """Fail a request that cannot be parsed within the limits. Without a leading id, close the connection."""
        if found := _LEADING_ID.match(line):
            frame: Params = {"id": int(found[1]), "error": error_frame(limits.limit_error(violation))}
            nursery.start_soon(self._send, frame)
        else:
            nursery.cancel_scope.cancel()

    async def _answer(self, number: int, fields: Params, scope: trio.CancelScope) -> None:
        async def tell(event: dict[str, object]) -> None:
            await self._send({"id": number, "event": event})

        params = fields.get("params")
        try:
            with scope:
                method = self._methods.get(str(fields.get("method")), _unknown_method)
                last = await answer(method, cast("Params", params) if isinstance(params, dict) else {}, tell)
                await self._send({"id": number, **last})
        except (ValueError, TypeError, RecursionError) as error:
            _LOG.exception("cannot encode a control response")
            failure = InternalError(f"cannot encode the response: {error}", "exo node logs")
            await self._send({"id": number, "error": error_frame(failure)})
        finally:
            self._running.pop(number, None)

    async def _send(self, frame: dict[str, object]) -> None:
        """Write one line. A client that reads nothing for a minute is gone.

        Whoever sends may be out of time in the middle of a line: the rest of it goes out before the next one.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        self._unsent += json.dumps(frame, separators=(",", ":"), default=str).encode() + b"\n"
        try:
            # Nearly always all of it has room; waiting, even for nothing, takes as long as the rest of a token's way.
            self._write()
            if self._unsent:
                await self._flush()
        except OSError as error:
            raise GoneError("the client is gone") from error

    async def _flush(self) -> None:
        async with self._sending:
            with trio.move_on_after(SEND_SECONDS) as waiting:
                while self._unsent:
                    await trio.lowlevel.wait_writable(self._stream.socket)
                    self._write()
            if waiting.cancelled_caught:
                raise GoneError("the client does not read")

    def _write(self) -> None:
        """As much as there is room for."""
        with contextlib.suppress(BlockingIOError):
            del self._unsent[: os.write(self._stream.socket.fileno(), self._unsent)]


async def _unknown_method(_params: Params, _tell: Tell) -> dict[str, object]:
    raise UsageError("this node does not know that request: its version is older or newer", "exo node show")


FRAMES_MAX = 1024
# One is as large as thousands of others, and all that is kept has to fit into one message.
IMAGES_MAX = 1

Frame = dict[str, object]


@dataclass(slots=True)
class _Open:
    scope: trio.CancelScope
    frames: deque[Frame] = field(default_factory=deque[Frame])
    first: int = 0
    is_over: bool = False
    asked_at: float = field(default_factory=trio.current_time)
    news: trio.Event = field(default_factory=trio.Event)
    room: trio.Event = field(default_factory=trio.Event)

    def wake(self) -> None:
        self.news.set()
        self.news = trio.Event()


class Relay:
    """See the module."""

    def __init__(self, nursery: trio.Nursery, methods: dict[str, Method]) -> None:
        """Streams run in the nursery."""
        self._nursery, self._methods = nursery, methods
        self._open: dict[str, _Open] = {}

    async def answer(self, control: Control) -> Message:
        """Answer a request, or open a stream for it."""
        if control.method == "cancel":
            if (opened := self._open.get(str(control.params.get("stream_id")))) is not None:
                opened.scope.cancel()
            return ControlReply(result={})
        if control.method in HERE:
            reason = "a node lets machines in only when it is asked on its own machine"
            return Refusal(code="auth", reason=reason, hint="exo cluster invite", exit_code=ExitCode.AUTH)
        method = self._methods.get(control.method)
        if method is None:
            return Refusal(code="usage", reason=f"this node does not know {control.method!a}", exit_code=2)
        if control.method not in TELLING:
            last = await answer(method, control.params, tell_nobody)
            return ControlReply(result=_plain(last["result"])) if "result" in last else _refusal(_plain(last["error"]))
        stream_id = fresh_id("s")
        opened = self._open[stream_id] = _Open(trio.CancelScope())
        self._nursery.start_soon(self._run, stream_id, opened, method, control.params)
        return ControlReply(stream_id=stream_id)

    async def _run(self, stream_id: str, opened: _Open, method: Method, params: Params) -> None:
        async def tell(event: Frame) -> None:
            while len(opened.frames) >= (IMAGES_MAX if event.get("type") == "image" else FRAMES_MAX):
                opened.room = trio.Event()
                await opened.room.wait()
            opened.frames.append({"event": event})
            opened.wake()

        try:
            with opened.scope:
                opened.frames.append(await answer(method, params, tell))
        finally:
            opened.is_over = True
            opened.wake()
            if opened.scope.cancelled_caught:
                self._open.pop(stream_id, None)

    def knows(self, stream_id: str) -> bool:
        """Whether the stream is kept here."""
        return stream_id in self._open

    async def take(self, stream_id: str, after: int, wait_seconds: float) -> tuple[Frame, ...]:
        """Frames that follow number `after`; waits for news. Everything up to it is let go of."""
        opened = self._open[stream_id]
        opened.asked_at = trio.current_time()
        while opened.frames and opened.first <= after:
            opened.frames.popleft()
            opened.first += 1
        opened.room.set()
        if not opened.frames and not opened.is_over:
            with trio.move_on_after(wait_seconds):
                await opened.news.wait()
        return tuple(opened.frames)

    def drop_left(self) -> None:
        """Cancel streams that nobody has asked for in a while, and forget those that are over."""
        for stream_id, opened in list(self._open.items()):
            if trio.current_time() - opened.asked_at > SEND_SECONDS:
                opened.scope.cancel()
                if opened.is_over:
                    del self._open[stream_id]


def _plain(value: object) -> Frame:
    assert isinstance(value, dict), "results and errors are objects"
    return value


def _refusal(error: Frame) -> Refusal:
    hints = error.get("hints")
    hint = str(hints[0])[:HINT_CHARACTERS] if isinstance(hints, list) and hints else None
    number = error.get("exit")
    return Refusal(
        code=str(error.get("code"))[:64],
        reason=str(error.get("message"))[:2000],
        hint=hint,
        exit_code=number if isinstance(number, int) else 1,
        details=_plain(error.get("details") or {}),
    )
