"""The node's side of runner processes: spawn them, exchange commands and reports, and shut them down.

Each runner is exec'd in its own session, so Ctrl-C stops the node and the node stops its runners. If the node is
killed, a runner exits on stdin EOF. Runner output is untrusted: lines, tails and log files are bounded.

Reports are delivered one at a time and in order. The last is the only terminal status and follows the reaping of the
process. `ProcessHost.run` never leaks a process, zombie or file descriptor.
"""

import fcntl
import os
import signal
import subprocess
import sys
import termios
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import psutil
import trio
from pydantic import ValidationError

from exo_cli.engine.core.errors import BadDataError, ExitCode, FailedError
from exo_cli.engine.core.runners import RunnerFailed, RunnerShutdown, RunnerStatus
from exo_cli.engine.runner.protocol import LIMIT_BYTES, REPORTS, Assign, Order, Report, StatusReport, Stop, encode_order
from exo_cli.engine.runner.watchdog import Patience, Watch
from exo_cli.engine.system.installation import backend_install_command
from exo_cli.engine.system.log_files import RotatingFile

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence


CHUNK_BYTES = 1 << 16
TAIL_LINES = 20
TAIL_LINE_CHARACTERS = 500
LOG_FILE_BYTES = 1 << 20


class OverlongLineError(ValueError):
    """A line exceeded the size limit."""


class Intake:
    """The read end of a child's pipe.

    EOF may never come if a grandchild holds the pipe open. Once the child exits, all its output is already buffered, so
    only those bytes are read.
    """

    def __init__(self, stream: trio.lowlevel.FdStream) -> None:
        """Take ownership of `stream`."""
        self._stream = stream
        self._waiting = trio.CancelScope()
        self._left_bytes: int | None = None

    async def receive(self) -> bytes:
        """Return the next chunk, or empty bytes at the end of the output."""
        if self._left_bytes is None:
            with trio.CancelScope() as self._waiting:
                return await self._stream.receive_some(CHUNK_BYTES)
        return self._rest()

    def child_died(self) -> None:
        """Limit further reads to the bytes now buffered in the pipe."""
        self._left_bytes = _readable_bytes(self._stream.fileno())
        self._waiting.cancel()

    def close(self) -> None:
        """Close the pipe."""
        self._stream.close()

    def _rest(self) -> bytes:
        if not self._left_bytes:
            return b""
        try:
            rest = os.read(self._stream.fileno(), min(self._left_bytes, CHUNK_BYTES))
        except BlockingIOError:
            rest = b""
        self._left_bytes = self._left_bytes - len(rest) if rest else 0
        return rest


def _readable_bytes(fd: int) -> int:
    result = fcntl.ioctl(fd, termios.FIONREAD, bytes(4))
    return int.from_bytes(result, sys.byteorder)


class Lines:
    """A buffer that splits a byte stream into lines."""

    def __init__(self, limit_bytes: int) -> None:
        """Limit an unterminated line to `limit_bytes`."""
        self._limit_bytes = limit_bytes
        self._held = bytearray()

    def feed(self, chunk: bytes) -> "Iterator[bytes]":
        """Append `chunk` and yield the completed lines.

        Raises:
            OverlongLineError: the unterminated line exceeds the limit.
        """
        scan_start = len(self._held)
        self._held += chunk
        start = 0
        while (end := self._held.find(b"\n", max(start, scan_start))) >= 0:
            yield bytes(self._held[start:end])
            start = end + 1
        del self._held[:start]
        if len(self._held) > self._limit_bytes:
            raise OverlongLineError(f"line exceeds {self._limit_bytes} bytes")


class Tail:
    """The last lines of a byte stream, truncated and with control characters replaced for display."""

    def __init__(self) -> None:
        """Create an empty tail."""
        self._lines: deque[str] = deque(maxlen=TAIL_LINES)
        self._open = b""

    def feed(self, chunk: bytes) -> None:
        """Append a chunk of output."""
        *lines, self._open = (self._open + chunk).replace(b"\r", b"\n").split(b"\n")
        self._open = self._open[-4 * TAIL_LINE_CHARACTERS :]
        self._lines.extend(line for line in map(_shown, lines[-4 * TAIL_LINES :]) if line)

    @property
    def text(self) -> str:
        """The retained lines, oldest first."""
        lines = [*self._lines, *([last] if (last := _shown(self._open)) else [])]
        return "\n".join(lines[-TAIL_LINES:])


def _shown(line: bytes) -> str:
    text = line.decode("utf-8", "replace").expandtabs().rstrip()[:TAIL_LINE_CHARACTERS]
    return "".join(character if character.isprintable() else "\N{REPLACEMENT CHARACTER}" for character in text)


# -P keeps the working directory off the child's import path.
CHILD = (sys.executable, "-P", "-m", "exo_cli.engine.runner.child")
_THREAD_VARIABLES = ("OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS", "VECLIB_MAXIMUM_THREADS")
_MESSAGE_CHARACTERS = 4000
WATCH_SECONDS = 0.5
_FROM_OUTSIDE = {signal.SIGKILL, signal.SIGTERM, signal.SIGINT, signal.SIGHUP}


@dataclass(frozen=True, slots=True)
class Ladder:
    """How long to wait for a runner to exit after Stop, after SIGTERM and after SIGKILL."""

    stop_seconds: float = 3.0
    terminate_seconds: float = 3.0
    kill_seconds: float = 5.0


class ProcessHost:
    """A `ports.RunnerHost` that starts runners as child processes."""

    def __init__(
        self,
        log_dir: Path,
        *,
        environment: "Mapping[str, str] | None" = None,
        command: "Sequence[str]" = CHILD,
        ladder: Ladder | None = None,
        patience: Patience | None = None,
    ) -> None:
        """Runners write `<runner id>.log` into `log_dir`; `environment` is added to this process's own."""
        self._log_dir = log_dir
        self._environment = dict(environment or {})
        self._command = tuple(command)
        self._ladder = ladder or Ladder()
        self._patience = patience or Patience.of()

    async def run(
        self, assign: Assign, on_start: "Callable[[Runner], None]", on_report: "Callable[[Report], Awaitable[None]]"
    ) -> None:
        """Spawn a runner, forward its reports until it is reaped, then report its final status."""
        try:
            process = await self._spawn(assign.threads)
        except OSError as error:
            reason = f"cannot start {self._command[0]}: {error.strerror or error}"
            await on_report(StatusReport(status=RunnerFailed(error_message=reason)))
            return
        log = RotatingFile(log_path(self._log_dir, assign.runner_id), LOG_FILE_BYTES)
        runner = Runner(process, log, self._ladder, Watch(self._patience))
        await runner.live(assign, on_start, on_report)
        await on_report(StatusReport(status=runner.ending()))

    async def _spawn(self, threads: int) -> trio.Process:
        # BLAS threads busy-wait, so the assigned count overrides the environment.
        counts = dict.fromkeys(_THREAD_VARIABLES, str(threads))
        return await trio.lowlevel.open_process(
            self._command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            close_fds=True,
            start_new_session=True,
            env={**os.environ, **self._environment, **counts},
        )


def log_path(log_dir: Path, runner_id: str) -> Path:
    """Return the path of a runner's stderr log. The rotated file has the suffix `.1`."""
    return log_dir / f"{runner_id}.log"


class Runner:
    """The supervisor of one runner process. Implements `ports.RunnerHandle`."""

    def __init__(self, process: trio.Process, log: RotatingFile, ladder: Ladder, watch: Watch) -> None:
        """Take ownership of a started process. Call `supervise` next."""
        self.pid = process.pid
        self._process = process
        self._ladder, self._watch = ladder, watch
        self._log = log
        self._stdin, stdout, stderr = process.stdin, process.stdout, process.stderr
        assert isinstance(stdout, trio.lowlevel.FdStream), "started with pipes"
        assert isinstance(stderr, trio.lowlevel.FdStream), "started with pipes"
        self._reports, self._errors = Intake(stdout), Intake(stderr)
        self._tail = Tail()
        self._outbox, self._orders = trio.open_memory_channel[Order](16)
        self._phase: str | None = None
        self._verdict: RunnerStatus | None = None
        self._is_behind = False
        self._ends = trio.Event()
        self._dead = trio.Event()

    async def send(self, order: Order) -> None:
        """Queue a command, which is never partially written. Stop begins the shutdown without waiting for it."""
        if isinstance(order, Stop):
            self._ask_to_end()
        else:
            await self._outbox.send(order)

    async def stop(self) -> None:
        """Send Stop, then SIGTERM, then SIGKILL, until the process is reaped. Idempotent."""
        self._ask_to_end()
        await self._dead.wait()

    async def live(
        self, assign: Assign, on_start: "Callable[[Runner], None]", on_report: "Callable[[Report], Awaitable[None]]"
    ) -> None:
        """Send `assign`, then forward commands and reports until the process is reaped."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._see_out)
                nursery.start_soon(self._hear_errors)
                self._outbox.send_nowait(assign)
                on_start(self)
                await self._hear_reports(on_report)
        finally:
            await self._clean_up()

    def ending(self) -> RunnerStatus:
        """Return the terminal status. The first known cause wins: a stop request, a reported failure or the exit."""
        code = self._process.returncode
        status = self._verdict or RunnerFailed(error_message=_death(code, self._tail.text))
        if not isinstance(status, RunnerFailed):
            return status
        exit_fields = {"signal": -code} if code is not None and code < 0 else {"exit_code": code}
        return status.model_copy(update={"phase": status.phase or self._phase, **exit_fields})

    def _ask_to_end(self) -> None:
        self._verdict = self._verdict or RunnerShutdown()
        self._ends.set()

    async def _see_out(self) -> None:
        """Run the command writer, watchdog and shutdown escalation until the process exits."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._write_orders)
            nursery.start_soon(self._climb, nursery.cancel_scope)
            nursery.start_soon(self._watch_over)
            await self._process.wait()
            nursery.cancel_scope.cancel()
        self._reports.child_died()
        self._errors.child_died()
        self._dead.set()

    async def _write_orders(self) -> None:
        assert self._stdin is not None, "started with pipes"
        with self._orders:
            try:
                async for command in self._orders:
                    self._watch.ordered(command)
                    await self._stdin.send_all(encode_order(command))
            except trio.BrokenResourceError:
                return  # The runner closed stdin. Its exit status explains why, and later sends fail.

    async def _watch_over(self) -> None:
        """Kill the runner if it stalls; a stalled runner would not react to Stop."""
        error: str | None = None
        while error is None:
            await trio.sleep(WATCH_SECONDS)
            # Unread reports may show progress, so do not count time while the node is behind.
            is_paused = self._is_behind or self._ends.is_set()
            is_stopped = self._watch.follows and _is_stopped(self.pid)
            error = None if is_paused else self._watch.passed(WATCH_SECONDS, is_stopped=is_stopped)
        self._verdict = self._verdict or RunnerFailed(error_message=error)
        self._ends.set()
        self._kill()

    async def _climb(self, waiting: trio.CancelScope) -> None:
        await self._ends.wait()
        with trio.move_on_after(self._ladder.stop_seconds):
            if isinstance(self._verdict, RunnerShutdown):
                await self._offer_stop()
            await trio.sleep_forever()
        self._verdict = self._verdict or RunnerFailed(
            error_message="the runner closed its report pipe but did not exit"
        )
        self._process.terminate()
        await trio.sleep(self._ladder.terminate_seconds)
        self._kill()
        await trio.sleep(self._ladder.kill_seconds)
        waiting.cancel()  # The process is stuck in the kernel. Release the waiters anyway.

    async def _offer_stop(self) -> None:
        try:
            await self._outbox.send(Stop())
        except trio.BrokenResourceError:
            return

    async def _hear_reports(self, on_report: "Callable[[Report], Awaitable[None]]") -> None:
        lines = Lines(LIMIT_BYTES)
        while chunk := await self._reports.receive():
            self._is_behind = True
            try:
                for line in lines.feed(chunk):
                    await self._hear(REPORTS.validate_json(line), on_report)
            except (ValidationError, OverlongLineError) as error:
                self._verdict = self._verdict or RunnerFailed(error_message=f"invalid report: {_fault(error)}")
                self._ends.set()
                self._kill()
                return
            self._is_behind = False
        # Discard any line truncated by the exit. A runner that closed its pipe but is still alive must be stopped.
        self._ends.set()

    async def _hear(self, report: Report, on_report: "Callable[[Report], Awaitable[None]]") -> None:
        """Forward a report, deferring a terminal status until the process has exited."""
        self._watch.heard(report)
        if not isinstance(report, StatusReport):
            await on_report(report)
        elif isinstance(report.status, RunnerFailed | RunnerShutdown):
            unexpected = RunnerFailed(error_message="the runner shut down unexpectedly")
            self._verdict = self._verdict or (report.status if isinstance(report.status, RunnerFailed) else unexpected)
            self._ends.set()
        else:
            self._phase = report.status.type
            await on_report(report)

    async def _hear_errors(self) -> None:
        while chunk := await self._errors.receive():
            self._tail.feed(chunk)
            self._log.write(chunk)

    def _kill(self) -> None:
        # The PID cannot be reused before it is reaped. Kill the whole group to avoid orphans.
        if self._process.poll() is None:
            os.killpg(self.pid, signal.SIGKILL)

    async def _clean_up(self) -> None:
        self._kill()
        with trio.move_on_after(self._ladder.kill_seconds, shield=True):
            await self._process.wait()
        self._dead.set()
        self._orders.close()
        self._log.close()
        self._reports.close()
        self._errors.close()
        if self._stdin is not None:
            with trio.CancelScope(shield=True):
                await trio.aclose_forcefully(self._stdin)


def _is_stopped(pid: int) -> bool:
    with suppress(psutil.Error):
        return psutil.Process(pid).status() == psutil.STATUS_STOPPED
    return False


def _death(code: int | None, last_words: str) -> str:
    """Describe an unexpected exit, with the tail of stderr unless an external signal caused it."""
    if code is None:
        return "killed, but the process has not exited"
    cause = f"exited with code {code}" if code >= 0 else f"killed by signal {-code} ({_signal_name(-code)})"
    if not last_words or -code in _FROM_OUTSIDE:
        return cause
    return f"{cause}; last output:\n{last_words[-_MESSAGE_CHARACTERS:]}"


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return "unknown"


def _fault(error: ValidationError | OverlongLineError) -> str:
    """Describe a parse error without quoting the line, which may contain a prompt or generated text."""
    if isinstance(error, OverlongLineError):
        return str(error)
    return error.errors(include_url=False, include_context=False, include_input=False)[0]["msg"][:200]


async def run(*arguments: str | Path) -> None:
    """Run a one-shot job of the runner program and wait for it. Cancellation terminates the process.

    Raises:
        BadDataError: the model is unsupported or MLX is unavailable.
        FailedError: the process died without an error message, usually from running out of memory.
    """
    command = [*CHILD, *map(str, arguments)]
    process = await trio.run_process(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, capture_stderr=True, check=False,
        start_new_session=True,
    )  # fmt: skip
    stderr_lines = process.stderr.decode(errors="replace").strip().splitlines()
    if process.returncode == ExitCode.UNAVAILABLE and stderr_lines:
        raise BadDataError(stderr_lines[-1][:500], backend_install_command())
    if process.returncode == 1 and stderr_lines:
        raise BadDataError(stderr_lines[-1][:500], "exo models search  # models that mlx loads without conversion")
    if process.returncode:
        raise FailedError(f"the model conversion process exited with code {process.returncode}", "exo node list")
