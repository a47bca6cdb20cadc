"""The node's side of runner processes: spawn them, exchange commands and reports, and shut them down.

Each runner is exec'd in its own session, so Ctrl-C stops the node and the node stops its runners. If the node is
killed, a runner exits on stdin EOF, or else the next node kills it (`system/runner_processes.py`). Runner output is
untrusted: lines, tails and log files are bounded.

Reports are delivered one at a time and in order. The last is the only terminal status and follows the reaping of the
process. `ProcessHost.run` never leaks a process, zombie or file descriptor.
"""

import fcntl
import os
import re
import signal
import subprocess
import sys
import tempfile
import termios
from collections import deque
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import trio
from pydantic import ValidationError

from exo_cli.engine.core.engines import engine_profile
from exo_cli.engine.core.errors import BadDataError, ExitCode, FailedError
from exo_cli.engine.core.failure_causes import Defect, FailureCause
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.runners import (
    OUTPUT_HEADING_PREFIX,
    OutputSection,
    RunnerFailed,
    RunnerReady,
    RunnerRunning,
    RunnerShutdown,
    RunnerStatus,
    RunnerWarmingUp,
)
from exo_cli.engine.core.scrubbing import summarize_crash
from exo_cli.engine.runner.launch import RUNNER_ARGV, Launch, StandbyRunner, build_environment, open_runner
from exo_cli.engine.runner.native_errors import classify_native_error
from exo_cli.engine.runner.postmortem import EXTERNAL_SIGNALS, Postmortem
from exo_cli.engine.runner.protocol import (
    MAX_REPORT_BYTES,
    REPORT_ADAPTER,
    Assign,
    Generate,
    Load,
    Ping,
    Pong,
    Report,
    RunnerCommand,
    StatusReport,
    Stop,
    encode_command,
)
from exo_cli.engine.runner.server_exit import read_free_vram_bytes, wait_for_server
from exo_cli.engine.runner.watchdog import Liveness, StallTimeouts, Watchdog
from exo_cli.engine.system.filesystem.log_files import RotatingFile
from exo_cli.engine.system.runner_processes import HOME_ID_ENV
from exo_cli.engine.system.software.build import Package
from exo_cli.engine.system.software.installation import backend_install_command

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence


CHUNK_BYTES = 1 << 16
TAIL_LINES = 20
TAIL_LINE_CHARACTERS = 500
LOG_FILE_BYTES = 1 << 20


class OverlongLineError(ValueError):
    """A line exceeded the size limit."""


class PipeReader:
    """The read end of a child's pipe.

    EOF may never come if a grandchild holds the pipe open. Once the child exits, all its output is already buffered, so
    only those bytes are read.
    """

    def __init__(self, stream: trio.lowlevel.FdStream) -> None:
        """Take ownership of `stream`."""
        self._stream = stream
        self._receive_scope = trio.CancelScope()
        self._remaining_bytes: int | None = None

    async def receive(self) -> bytes:
        """Return the next chunk, or empty bytes at the end of the output."""
        is_child_running = self._remaining_bytes is None  # `on_child_exit` sets the count.
        if is_child_running:
            with trio.CancelScope() as self._receive_scope:  # `on_child_exit` cancels this, which skips the return.
                return await self._stream.receive_some(CHUNK_BYTES)
        # The child has exited, before this call or during the wait.
        return self._read_remaining()

    def on_child_exit(self) -> None:
        """Limit further reads to the bytes now buffered in the pipe."""
        self._remaining_bytes = _readable_bytes(self._stream.fileno())
        self._receive_scope.cancel()

    def close(self) -> None:
        self._stream.close()

    def _read_remaining(self) -> bytes:
        """Read the next chunk of the bytes that the pipe held when the child exited, without waiting."""
        if not self._remaining_bytes:
            return b""
        try:
            rest = os.read(self._stream.fileno(), min(self._remaining_bytes, CHUNK_BYTES))
        except BlockingIOError:
            rest = b""
        if rest:
            self._remaining_bytes -= len(rest)
        else:
            self._remaining_bytes = 0
        return rest


def _readable_bytes(fd: int) -> int:
    result = fcntl.ioctl(fd, termios.FIONREAD, bytes(4))
    return int.from_bytes(result, sys.byteorder)


class LineBuffer:
    """A buffer that splits a byte stream into lines."""

    def __init__(self, limit_bytes: int) -> None:
        """Limit an unterminated line to `limit_bytes`."""
        self._limit_bytes = limit_bytes
        self._buffer = bytearray()

    def feed(self, chunk: bytes) -> Iterator[bytes]:
        """Append `chunk` and yield the completed lines.

        Raises:
            OverlongLineError: the unterminated line exceeds the limit.
        """
        search_from = len(self._buffer)  # The bytes left from earlier chunks have no newline.
        self._buffer += chunk
        line_start = 0
        while (newline := self._buffer.find(b"\n", search_from)) >= 0:
            yield bytes(self._buffer[line_start:newline])
            line_start = search_from = newline + 1
        del self._buffer[:line_start]
        if len(self._buffer) > self._limit_bytes:
            raise OverlongLineError(f"line exceeds {self._limit_bytes} bytes")


class OutputTail:
    """The last lines of a byte stream, truncated and with control characters replaced for display."""

    def __init__(self) -> None:
        self._lines: deque[str] = deque(maxlen=TAIL_LINES)
        self._partial_line = b""

    def feed(self, chunk: bytes) -> None:
        """Append output. A carriage return ends a line too, and blank lines are dropped."""
        *lines, partial_line = (self._partial_line + chunk).replace(b"\r", b"\n").split(b"\n")
        max_line_bytes = 4 * TAIL_LINE_CHARACTERS  # A character has up to four bytes.
        self._partial_line = partial_line[-max_line_bytes:]
        recent_lines = lines[-4 * TAIL_LINES :]  # More than the tail keeps, since blank ones are dropped.
        self._lines.extend(line for line in map(_sanitize_line, recent_lines) if line)

    @property
    def text(self) -> str:
        lines = list(self._lines)
        if partial_line := _sanitize_line(self._partial_line):
            lines.append(partial_line)
        return "\n".join(lines[-TAIL_LINES:])


def _sanitize_line(line: bytes) -> str:
    text = line.decode("utf-8", "replace").expandtabs().rstrip()[:TAIL_LINE_CHARACTERS]
    return "".join(character if character.isprintable() else "\N{REPLACEMENT CHARACTER}" for character in text)


WATCHDOG_INTERVAL_SECONDS = 0.5


@dataclass(frozen=True, slots=True)
class ShutdownTimeouts:
    """How long to wait for a runner to exit after Stop, after SIGTERM and after SIGKILL."""

    stop_seconds: float = 3.0
    terminate_seconds: float = 3.0
    kill_seconds: float = 5.0


class ProcessHost:
    """A `RunnerHost` that starts runners as child processes."""

    def __init__(
        self,
        log_dir: Path,
        *,
        environment: Callable[[], Mapping[str, str]] = dict,
        command: Sequence[str] = RUNNER_ARGV,
        shutdown_timeouts: ShutdownTimeouts | None = None,
        stall_timeouts: StallTimeouts | None = None,
        package: Package | None = None,
        standby: StandbyRunner | None = None,
    ) -> None:
        """Runners write `<runner id>.log` into `log_dir`, and get `environment()` on top of this process's variables.

        `environment()` is called in a thread before each runner starts. The call recreates the cached files that the
        variables point to, in case those files were deleted. `package` is the installed exo package. Once its files
        change on disk, no more runners start, because they would run different code than this process. `standby` may
        supply the first runner.
        """
        self._log_dir = log_dir
        self._package = package
        self._standby = standby
        self._environment = environment
        self._command = tuple(command)
        self._shutdown_timeouts = shutdown_timeouts or ShutdownTimeouts()
        self._stall_timeouts = stall_timeouts or StallTimeouts.from_environment()

    async def run(
        self,
        assign: Assign,
        on_start: Callable[[RunnerSupervisor], None],
        on_report: Callable[[Report], Awaitable[None]],
    ) -> None:
        """Spawn a runner, forward its reports until it is reaped, then report its final status."""
        if self._package and (change := await trio.to_thread.run_sync(self._package.describe_change)):
            reason = f"the exo package has changed, so the node must restart: {change}"
            status = RunnerFailed(error_message=reason, defect=Defect.PACKAGE_CHANGED, is_permanent=True)
            await on_report(StatusReport(status=status))
            return
        shard = assign.instance.shards[0]
        hosts_server = engine_profile(assign.instance.engine).memory == "budget"
        free_vram_bytes = await trio.to_thread.run_sync(read_free_vram_bytes, shard) if hosts_server else 0
        try:
            process = await self._spawn(
                assign, may_use_standby=not hosts_server
            )  # A standby is not marked with its ID.
        except OSError as error:
            reason = f"cannot start {self._command[0]}: {error.strerror or error}"
            cause = classify_native_error(reason).cause or FailureCause.ENGINE_ERROR
            if isinstance(error, FileNotFoundError):
                cause = FailureCause.INSTALLATION
            await on_report(StatusReport(status=RunnerFailed(error_message=reason, cause=cause)))
            return
        log = RotatingFile(log_path(self._log_dir, assign.runner_id), LOG_FILE_BYTES)
        runner = RunnerSupervisor(process, log, self._shutdown_timeouts, Watchdog(self._stall_timeouts))
        await runner.supervise(assign, on_start, on_report)
        if hosts_server:
            variables = await trio.to_thread.run_sync(self._environment)
            await trio.to_thread.run_sync(wait_for_server, variables.get(HOME_ID_ENV, ""), shard, free_vram_bytes)
        with closing(log):
            final_status = await runner.final_status(assign.runner_id)
        await on_report(StatusReport(status=final_status))

    async def _spawn(self, assign: Assign, *, may_use_standby: bool) -> trio.Process:
        variables = await trio.to_thread.run_sync(self._environment, abandon_on_cancel=True)
        environment = build_environment(variables, assign.threads, self._package.build if self._package else None)
        engine, _, _argument = assign.instance.engine.partition(":")
        standby = self._standby if may_use_standby else None
        if standby and (process := await standby.take(Launch(engine, self._command, environment))):
            return process
        return await open_runner(self._command, environment, assign.runner_id)


def log_path(log_dir: Path, runner_id: str) -> Path:
    """Return the path of a runner's stderr log. The rotated file has the suffix `.1`."""
    return log_dir / f"{runner_id}.log"


class RunnerSupervisor:
    """The supervisor of one runner process. Implements `RunnerHandle`."""

    def __init__(
        self, process: trio.Process, log: RotatingFile, shutdown_timeouts: ShutdownTimeouts, watchdog: Watchdog
    ) -> None:
        """Take ownership of a started process. Call `supervise` next."""
        self.pid = process.pid
        self._process = process
        self._shutdown_timeouts = shutdown_timeouts
        self._watchdog = watchdog
        self._log = log
        self._stdin = process.stdin
        stdout = process.stdout
        stderr = process.stderr
        assert isinstance(stdout, trio.lowlevel.FdStream), "started with pipes"
        assert isinstance(stderr, trio.lowlevel.FdStream), "started with pipes"
        self._reports = PipeReader(stdout)
        self._stderr = PipeReader(stderr)
        self._tail = OutputTail()
        self._section = OutputSection.STARTUP
        self._logged_section: OutputSection | None = None
        self._postmortem = Postmortem(process.pid)
        self._outbox, self._commands = trio.open_memory_channel[RunnerCommand](16)
        self._status: RunnerStatus | None = None  # The last that was forwarded.
        self._final_status: RunnerStatus | None = None
        self._has_reported_failure = False
        self._is_handling_reports = False
        self._stopping = trio.Event()
        self._exited = trio.Event()

    async def send(self, command: RunnerCommand) -> None:
        """Queue a command, which is never partially written. Stop begins the shutdown without waiting for it."""
        if isinstance(command, Stop):
            self._request_stop()
        else:
            await self._outbox.send(command)

    async def stop(self) -> None:
        """Send Stop, then SIGTERM, then SIGKILL, until the process is reaped. Idempotent."""
        self._request_stop()
        await self._exited.wait()

    def ping(self, *, is_group_compiling: bool = False) -> Liveness | None:
        """Return the runner's current liveness, and send a new Ping if it has answered the last one.

        Return None if the runner is stopping. Also return None while this supervisor is still handling the runner's
        reports, because the liveness would miss any progress in the unread reports.
        """
        self._watchdog.is_group_compiling = is_group_compiling
        if self._is_handling_reports or self._stopping.is_set():
            return None
        self._postmortem.sample()  # Keeps the system's OOM kill counts recent.
        liveness = self._watchdog.liveness
        has_answered_last_ping = liveness.pong is not None
        if has_answered_last_ping:
            with suppress(trio.WouldBlock, trio.BrokenResourceError):  # If the outbox is full or closed, send no Ping.
                self._outbox.send_nowait(Ping())
                # Reset the watchdog's pong to None now, because a stuck runner may keep the Ping from being written.
                self._watchdog.on_command(Ping())
        return liveness

    def fail(self, error: str, *, is_network_error: bool = False) -> None:
        """Kill a stalled runner, and report `error`."""
        if is_network_error:
            self._kill(RunnerFailed(error_message=error, is_network_error=True))
        else:
            self._kill(RunnerFailed(error_message=error, cause=FailureCause.STALL))

    async def supervise(
        self,
        assign: Assign,
        on_start: Callable[[RunnerSupervisor], None],
        on_report: Callable[[Report], Awaitable[None]],
    ) -> None:
        """Send `assign`, then forward commands and reports until the process is reaped."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._wait_for_exit)
                nursery.start_soon(self._read_stderr)
                self._outbox.send_nowait(assign)
                on_start(self)
                await self._read_reports(on_report)
        finally:
            await self._clean_up()

    async def final_status(self, runner_id: str) -> RunnerStatus:
        """Return the terminal status. The first known cause wins: a stop request, a reported failure or the exit.

        The status is replicated, so it has only known phrases of the runner's output, and of an error that may quote a
        request. The runner's log has the rest.
        """
        code = self._process.returncode
        status = self._final_status or _describe_crash(code, self._tail.text)
        if not isinstance(status, RunnerFailed):
            return status
        full_message = message = status.error_message or ""
        if self._final_status is None or (self._has_reported_failure and self._section is OutputSection.SERVING):
            message = summarize_crash(full_message)
        if message != full_message:
            message += f"; see exo runners logs {runner_id}"
            if self._has_reported_failure:
                self._write_log(f"{full_message}\n".encode(errors="replace"))
        last_phase = self._status.type if self._status else None
        status = status.model_copy(update={"error_message": message, "phase": status.phase or last_phase})
        status = await self._postmortem.explain(status, code)
        self._section = OutputSection.EXIT  # Log the cause, which a killed runner cannot do itself.
        self._write_log(f"runner failed: {status.error_message}\n".encode(errors="replace"))
        return status

    def _request_stop(self) -> None:
        self._final_status = self._final_status or RunnerShutdown()
        self._stopping.set()

    async def _wait_for_exit(self) -> None:
        """Run the command writer, watchdog and shutdown escalation until the process exits."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._write_commands)
            nursery.start_soon(self._escalate_shutdown, nursery.cancel_scope)
            nursery.start_soon(self._run_watchdog)
            await self._process.wait()
            nursery.cancel_scope.cancel()
        self._reports.on_child_exit()
        self._stderr.on_child_exit()
        self._exited.set()

    async def _write_commands(self) -> None:
        """Write queued commands to the runner's stdin, showing each to the watchdog first."""
        assert self._stdin is not None, "started with pipes"
        with self._commands:
            try:
                async for command in self._commands:
                    self._watchdog.on_command(command)
                    if isinstance(command, Load):
                        await self._postmortem.record_files(command)
                    elif isinstance(command, Generate):
                        self._section = OutputSection.SERVING
                    await self._stdin.send_all(encode_command(command))
            except trio.BrokenResourceError:
                return  # The runner closed stdin. Its exit status explains why, and later sends fail.

    async def _run_watchdog(self) -> None:
        """Kill the runner if it stalls; a stalled runner would not react to Stop."""
        stall_error: str | None = None
        while stall_error is None:
            await trio.sleep(WATCHDOG_INTERVAL_SECONDS)
            # Unread reports may show progress, so do not count time while the node is behind.
            is_paused = self._is_handling_reports or self._stopping.is_set()
            if not is_paused:
                stall_error = self._watchdog.tick(WATCHDOG_INTERVAL_SECONDS)
        self.fail(stall_error, is_network_error=self._watchdog.is_connecting)

    def _kill(self, status: RunnerFailed) -> None:
        self._final_status = self._final_status or status
        self._stopping.set()
        self._kill_process_group()

    async def _escalate_shutdown(self, wait_scope: trio.CancelScope) -> None:
        """Once the runner is stopping, wait for it to exit, then send SIGTERM, then SIGKILL. Its exit cancels this."""
        await self._stopping.wait()
        with trio.move_on_after(self._shutdown_timeouts.stop_seconds):
            is_stop_requested = isinstance(self._final_status, RunnerShutdown)
            if is_stop_requested:
                with suppress(trio.BrokenResourceError):
                    await self._outbox.send(Stop())
            await trio.sleep_forever()  # Give the runner the rest of `stop_seconds` to exit.
        if self._final_status is None:  # Only the end of the report pipe begins a shutdown without setting a status.
            reason = "the runner closed its report pipe but did not exit"
            self._final_status = RunnerFailed(error_message=reason, cause=FailureCause.STALL)
        self._process.terminate()
        await trio.sleep(self._shutdown_timeouts.terminate_seconds)
        self._kill_process_group()
        await trio.sleep(self._shutdown_timeouts.kill_seconds)
        wait_scope.cancel()  # The process is stuck in the kernel. Release the waiters anyway.

    async def _read_reports(self, on_report: Callable[[Report], Awaitable[None]]) -> None:
        """Parse and forward reports until the pipe ends. An invalid one kills the runner."""
        lines = LineBuffer(MAX_REPORT_BYTES)
        while chunk := await self._reports.receive():
            self._is_handling_reports = True
            try:
                for line in lines.feed(chunk):
                    await self._handle_report(REPORT_ADAPTER.validate_json(line), on_report)
            except (ValidationError, OverlongLineError) as error:
                self._kill(RunnerFailed(error_message=f"invalid report: {_describe_invalid_report(error)}"))
                return
            self._is_handling_reports = False
        # Discard any line truncated by the exit. A runner that closed its pipe but is still alive must be stopped.
        self._stopping.set()

    async def _handle_report(self, report: Report, on_report: Callable[[Report], Awaitable[None]]) -> None:
        """Forward a report to `on_report`, unless it is a Pong or a terminal status.

        A terminal status starts the runner's shutdown. The first such status is saved, to be reported after the exit.
        """
        self._watchdog.on_report(report)
        if isinstance(report, Pong):
            await self._report_compiling(on_report)
        elif not isinstance(report, StatusReport):
            await on_report(report)
        elif isinstance(report.status, RunnerFailed):
            if self._final_status is None:
                self._final_status = report.status
                self._has_reported_failure = True
            self._stopping.set()
        elif isinstance(report.status, RunnerShutdown):
            # If the node asked for the shutdown, the final status is already set.
            self._final_status = self._final_status or RunnerFailed(error_message="the runner shut down unexpectedly")
            self._stopping.set()
        else:
            self._status = report.status
            await on_report(report)

    async def _report_compiling(self, on_report: Callable[[Report], Awaitable[None]]) -> None:
        """Repeat the runner's status if it has begun or ceased to compile kernels, which only its Pongs tell."""
        status, is_compiling = self._status, self._watchdog.is_compiling
        if isinstance(status, RunnerWarmingUp | RunnerReady | RunnerRunning) and status.is_compiling != is_compiling:
            self._status = status.model_copy(update={"is_compiling": is_compiling})
            await on_report(StatusReport(status=self._status))

    async def _read_stderr(self) -> None:
        while chunk := await self._stderr.receive():
            self._tail.feed(chunk)
            self._write_log(chunk)

    def _write_log(self, chunk: bytes) -> None:
        heading = "" if self._section is self._logged_section else f"{self._section}\n"
        # A prompt may contain a runner's log, whose headings must not count.
        if self._log.write(heading.encode() + chunk.replace(OUTPUT_HEADING_PREFIX.encode(), b"--- ")):
            self._logged_section = self._section

    def _kill_process_group(self) -> None:
        # The PID cannot be reused before it is reaped. Kill the whole group to avoid orphans.
        if self._process.poll() is None:
            with suppress(PermissionError):  # On macOS, if the runner has become a zombie since the poll.
                os.killpg(self.pid, signal.SIGKILL)

    async def _clean_up(self) -> None:
        """Kill and reap the process if it is still alive, and close its pipes and log, even when cancelled."""
        self._kill_process_group()
        with trio.move_on_after(self._shutdown_timeouts.kill_seconds, shield=True):
            await self._process.wait()
        self._exited.set()
        self._commands.close()
        self._log.close()
        self._reports.close()
        self._stderr.close()
        if self._stdin is not None:
            with trio.CancelScope(shield=True):
                await trio.aclose_forcefully(self._stdin)


def _describe_crash(code: int | None, stderr_tail: str) -> RunnerFailed:
    """Describe an exit without a report, with the tail of stderr unless an external signal caused it."""
    if code is None:
        return RunnerFailed(error_message="killed, but the process has not exited")
    signal_number = -code  # The return code is negative if a signal killed the process.
    if signal_number > 0:
        message = f"killed by signal {signal_number} ({_signal_name(signal_number)})"
    else:
        message = f"exited with code {code}"
    if signal_number in EXTERNAL_SIGNALS:
        return RunnerFailed(error_message=message, signal=signal_number)
    return classify_native_error(f"{message}: \n{stderr_tail}" if stderr_tail else message)


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return "unknown"


def _describe_invalid_report(error: ValidationError | OverlongLineError) -> str:
    """Describe a parse error without quoting the line, which may contain a prompt or generated text."""
    if isinstance(error, OverlongLineError):
        return str(error)
    return error.errors(include_url=False, include_context=False, include_input=False)[0]["msg"][:200]


async def run_oneshot(*arguments: str | Path, on_progress: Callable[[int, int], Awaitable[None]]) -> None:
    """Run a one-shot job of the runner program and wait for it. Cancellation terminates the process.

    `on_progress` receives the numbers of each `progress DONE TOTAL` line that the job prints.

    Raises:
        BadDataError: the model is unsupported or MLX is unavailable.
        FailedError: the process died without an error message, usually from running out of memory.
    """
    command = [*RUNNER_ARGV, *map(str, arguments)]
    with tempfile.TemporaryFile() as stderr:
        process = await trio.lowlevel.open_process(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=stderr, start_new_session=True
        )
        assert process.stdout is not None
        try:
            async with process.stdout:
                async for data in process.stdout:
                    # Each line is one atomic write, and only the latest matters.
                    if updates := re.findall(rb"progress (\d+) (\d+)\n", data):
                        done, total = updates[-1]
                        await on_progress(int(done), int(total))
            await process.wait()
        finally:
            process.kill()
            with trio.CancelScope(shield=True):
                await process.wait()
        stderr.seek(0)
        stderr_lines = stderr.read().decode(errors="replace").strip().splitlines()
    _check_oneshot_exit(process.returncode, stderr_lines)


def _check_oneshot_exit(code: int | None, stderr_lines: list[str]) -> None:
    """Raise the error of a failed one-shot job. A job that catches its error prints it last on stderr."""
    message = stderr_lines[-1][:500] if stderr_lines else None
    if message is not None and code == ExitCode.UNAVAILABLE:  # The job found no MLX backend.
        raise BadDataError(message, backend_install_command())
    if message is not None and code == 1:  # The job could not process the model.
        raise BadDataError(message, Hint("exo models search", "models that mlx loads without conversion"))
    if code:
        raise FailedError(f"the model conversion process exited with code {code}", "exo node list")
