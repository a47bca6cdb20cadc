"""In-process fakes of the node's ports. Each passes the same contract suite as the real adapter."""

import itertools
import signal as signals
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping

import trio

from exo_cli.engine.core import runners
from exo_cli.engine.core.chunks import Usage
from exo_cli.engine.core.runners import RunnerFailed, RunnerShutdown, RunnerStatus
from exo_cli.engine.runner import protocol
from exo_cli.engine.runner.protocol import Assign, Done, Generate, Report, RunnerCommand, StatusReport, Step, StepText

_STATUSES_BY_COMMAND = {
    "Assign": (runners.RunnerIdle(),),
    "Connect": (runners.RunnerConnecting(), runners.RunnerConnected()),
    "Load": (runners.RunnerLoading(layers_loaded=0, total_layers=1), runners.RunnerLoaded()),
    "Warmup": (runners.RunnerWarmingUp(), runners.RunnerReady()),
}


class FakeRunnerHost:
    """A `ports.RunnerHost` that spawns no processes.

    Attributes:
        words: Output of every task, one word per step. None generates forever.
        step_seconds: Delay between steps.
        ignored: Command types that are recorded but not executed. Inject their reports with `FakeRunner.emit`.
        failing: Command types that crash the runner, each with its error message.
        spawn_error: If set, every runner fails to start with this message.
        runners: The most recently started runner for each runner ID.
    """

    def __init__(
        self,
        *,
        words: Iterable[str] | None = ("Paris",),
        step_seconds: float = 0.0,
        ignored: Iterable[str] = (),
        failing: Mapping[str, str] | None = None,
        spawn_error: str | None = None,
    ) -> None:
        self.words = None if words is None else tuple(words)
        self.step_seconds = step_seconds
        self.ignored = set(ignored)
        self.failing = dict(failing or {})
        self.spawn_error = spawn_error
        self.runners: dict[str, FakeRunner] = {}
        self.starts: list[Assign] = []
        self._pids = itertools.count(1_000_000)

    async def run(
        self,
        assign: Assign,
        on_start: Callable[[FakeRunner], None],
        on_report: Callable[[Report], Awaitable[None]],
    ) -> None:
        await trio.lowlevel.checkpoint()
        self.starts.append(assign)
        if self.spawn_error is not None:
            await on_report(StatusReport(status=RunnerFailed(error_message=self.spawn_error)))
            return
        runner = self.runners[assign.runner_id] = FakeRunner(self, assign, next(self._pids))
        await runner.run_until_exit(on_start, on_report)
        await on_report(StatusReport(status=runner.exit_status()))


class FakeRunner:
    """A `ports.RunnerHandle` that records its commands and executes them immediately."""

    stop_seconds = 6.0

    def __init__(self, host: FakeRunnerHost, assign: Assign, pid: int) -> None:
        self.pid = pid
        self.assign = assign
        self.commands: list[RunnerCommand] = []
        self.exited = False
        self._host = host
        self._pending_commands: deque[RunnerCommand] = deque([assign])
        self._pending_reports: deque[Report] = deque()
        self._wakeup = trio.Event()
        self._cancelled: set[str] = set()
        self._phase: str | None = None
        self._exit_status: RunnerStatus | None = None
        self._killed = trio.Event()
        self._reaped = trio.Event()

    async def send(self, command: RunnerCommand) -> None:
        await trio.lowlevel.checkpoint()
        if self.exited:
            raise trio.BrokenResourceError
        self.commands.append(command)
        if isinstance(command, protocol.Stop):
            self._exit_status = self._exit_status or RunnerShutdown()
        self._pending_commands.append(command)
        self._wake()

    def ping(self, *, is_group_compiling: bool = False) -> None:
        """There is no process to judge."""

    def fail(self, error: str, *, is_network_error: bool = False) -> None:
        self.crash(message=error)

    async def stop(self) -> None:
        """Stop the runner. If it ignores Stop, kill it after `stop_seconds` to model shutdown escalation."""
        if not self.exited:
            await self.send(protocol.Stop())
            with trio.move_on_after(self.stop_seconds):
                await self._reaped.wait()
            self.crash()
        await self._reaped.wait()

    def emit(self, *reports: Report) -> None:
        """Inject reports as if the runner process had sent them."""
        for report in reports:
            if isinstance(report, StatusReport):
                self._phase = report.status.type
            self._pending_reports.append(report)
        self._wake()

    def crash(self, signal: int = 9, *, exit_code: int | None = None, message: str | None = None) -> None:
        """Simulate the death of the runner process."""
        if exit_code is None:
            cause = f"killed by signal {signal} ({signals.Signals(signal).name})"
        else:
            cause = f"exited with code {exit_code}"
        self._exit_status = self._exit_status or RunnerFailed(
            error_message=message or cause,
            phase=self._phase,
            signal=None if exit_code is not None else signal,
            exit_code=exit_code,
        )
        self.exited = True
        self._killed.set()

    def exit_status(self) -> RunnerStatus:
        assert self._exit_status is not None, "the runner has not exited"
        return self._exit_status

    async def run_until_exit(
        self, on_start: Callable[[FakeRunner], None], on_report: Callable[[Report], Awaitable[None]]
    ) -> None:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._forward_reports, on_report)
                on_start(self)
                async with trio.open_nursery() as workers:
                    workers.start_soon(self._process_commands, workers)
                    await self._killed.wait()
                    workers.cancel_scope.cancel()
                self._reaped.set()
                self._wake()
        finally:
            self.exited = True
            self._reaped.set()

    def _wake(self) -> None:
        self._wakeup.set()
        self._wakeup = trio.Event()

    async def _forward_reports(self, on_report: Callable[[Report], Awaitable[None]]) -> None:
        while True:
            while self._pending_reports:
                await on_report(self._pending_reports.popleft())
            if self._reaped.is_set():
                return
            await self._wakeup.wait()

    async def _process_commands(self, workers: trio.Nursery) -> None:
        while True:
            while self._pending_commands:
                command = self._pending_commands.popleft()
                if command.type in self._host.failing:
                    self.crash(exit_code=1, message=self._host.failing[command.type])
                elif command.type not in self._host.ignored:
                    self._handle_command(command, workers)
            await self._wakeup.wait()

    def _handle_command(self, command: RunnerCommand, workers: trio.Nursery) -> None:
        match command:
            case Generate():
                workers.start_soon(self._generate, command)
            case protocol.Cancel():
                self._cancelled.add(command.task_id)
            case protocol.Stop():
                self.emit(StatusReport(status=runners.RunnerShuttingDown()))
                self.exited = True
                self._killed.set()
            case _:
                self.emit(*(StatusReport(status=status) for status in _STATUSES_BY_COMMAND[command.type]))

    async def _generate(self, command: Generate) -> None:
        words = itertools.repeat("word") if self._host.words is None else iter(self._host.words)
        tokens = 0
        for word in words:
            if command.task_id in self._cancelled:
                break
            self.emit(Step(texts=(StepText(task_id=command.task_id, text=word, tokens=1),)))
            tokens += 1
            await trio.sleep(self._host.step_seconds)
        reason = "cancelled" if command.task_id in self._cancelled else "stop"
        self.emit(Done(task_id=command.task_id, reason=reason, usage=Usage(tokens=tokens)))
