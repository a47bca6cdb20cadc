"""Timeouts for runners, based on the time since their last progress. `stall_detector.py` finds most stalls sooner.

A runner that is suspended, or stuck in a system call or collective, would block its clients forever. Time is counted
in node ticks, so system sleep does not cause a timeout.
"""

import math
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from exo_cli.engine.core.runners import RunnerConnected, RunnerIdle, RunnerLoaded, RunnerReady, RunnerStatus
from exo_cli.engine.runner.protocol import (
    Assign,
    Connect,
    Done,
    Generate,
    Load,
    Memory,
    Ping,
    Pong,
    Report,
    RunnerCommand,
    StatusReport,
    Step,
    Transferred,
    Warmup,
)
from exo_cli.engine.system.gpu.kernel_compiler import MAX_COMPILE_SECONDS
from exo_cli.engine.system.process_activity import read_stall_override

_MIN_COMPILING_PONGS = 2
"""A shorter compilation holds nothing up."""
# For each setup command: the status that completes it, the name of the phase, and its timeout.
_SETUP_PHASES: dict[type[RunnerCommand], tuple[type[RunnerStatus], str, Callable[[StallTimeouts], float]]] = {
    Assign: (RunnerIdle, "starting", lambda timeouts: timeouts.starting),
    Connect: (RunnerConnected, "connecting to its group", lambda timeouts: timeouts.connecting),
    Load: (RunnerLoaded, "loading", lambda timeouts: timeouts.loading),
    Warmup: (RunnerReady, "warming up", lambda timeouts: timeouts.warming_up),
}


@dataclass(frozen=True, slots=True)
class StallTimeouts:
    """Seconds without progress after which a runner is killed, by phase.

    The limits are generous to spare healthy runners: a prefill chunk can take minutes on a slow CPU, and loading may
    involve a conversion or a sleeping disk. Only accepting a request takes no work. While the runner or another rank
    compiles GPU kernels, the time counts only toward `compiling`.
    """

    starting: float = 120.0
    connecting: float = 150.0
    loading: float = 1800.0
    warming_up: float = 900.0
    prefill: float = 600.0
    decoding: float = 180.0
    accepting: float = 60.0
    compiling: float = MAX_COMPILE_SECONDS

    @classmethod
    def from_environment(cls, environ: Mapping[str, str] = os.environ) -> StallTimeouts:
        """Use EXO_STALL_SECONDS for every phase if it is positive (`inf` disables timeouts), else the defaults."""
        seconds = read_stall_override(environ)
        if not seconds:
            return cls()
        return cls(**dict.fromkeys(cls.__slots__, seconds))


@dataclass(frozen=True, slots=True)
class Liveness:
    """What a runner is working on, and its signs of life.

    Attributes:
        phase: Its work, such as "decoding", or None if it has none.
        n_reports: The number of reports that showed progress.
        pong: Its answer to the last Ping, or None if that is outstanding.
    """

    phase: str | None
    is_setting_up: bool
    n_reports: int
    pong: Pong | None


class Watchdog:
    """A tracker of one runner's outstanding work and the time since its last progress."""

    def __init__(self, timeouts: StallTimeouts) -> None:
        self._timeouts = timeouts
        self._pending_setup: type[RunnerCommand] | None = None
        self._tasks: dict[str, None] = {}  # An ordered set of task IDs, oldest first.
        self._decoding: set[str] = set()
        self._is_ready = False
        self._is_request_unconfirmed = False  # The runner got a request while idle, and has not yet confirmed it.
        self._may_be_prefilling = False  # A chunk of idle prefill can delay that confirmation.
        self._is_nonzero_rank = self._is_rpc_server = False
        self._silent_seconds = self._compiling_seconds = 0.0
        self._n_compiling_pongs = 0  # In a row, and without progress between them.
        self.is_group_compiling = False
        self._n_reports = 0
        # None means that a Ping is unanswered. No Ping has been sent yet, so start with a blank answer.
        self._pong: Pong | None = Pong()

    @property
    def liveness(self) -> Liveness:
        phase, _ = self._phase_and_timeout()
        if phase is None and self._tasks:
            phase = "following rank 0"
        return Liveness(phase, self._pending_setup is not None, self._n_reports, self._pong)

    @property
    def is_connecting(self) -> bool:
        """Whether the runner waits for the other ranks to connect."""
        return self._pending_setup is Connect

    @property
    def is_compiling(self) -> bool:
        """Whether the runner's work waits for it to compile GPU kernels."""
        return self._n_compiling_pongs >= _MIN_COMPILING_PONGS

    def on_command(self, command: RunnerCommand) -> None:
        """Record what the runner must do in response to a command: a setup phase, a Pong or a task."""
        if isinstance(command, Assign):
            shard = command.instance.shard_for_runner(command.runner_id)
            # Only rank 0 reports steps, so only its steps are timed. If another rank stalls, rank 0 stalls too.
            self._is_nonzero_rank = shard is not None and shard.rank > 0
            self._is_rpc_server = self._is_nonzero_rank and command.instance.uses_rpc
        if type(command) in _SETUP_PHASES:  # This includes Assign.
            self._pending_setup = type(command)
        elif isinstance(command, Ping):
            self._pong = None  # None marks the Ping as unanswered.
        elif isinstance(command, Generate):
            is_idle = self._is_ready and not self._tasks and not self._may_be_prefilling
            if is_idle:  # An idle runner should confirm the request at once, so the short `accepting` timeout applies.
                self._is_request_unconfirmed = True
            self._tasks[command.task_id] = None  # The dict serves as an ordered set.

    def on_report(self, report: Report) -> None:
        """Update the outstanding work, and reset the stall timer if the report shows progress. A Pong does not."""
        if isinstance(report, Pong):
            self._pong = report
            self._n_compiling_pongs = self._n_compiling_pongs + 1 if report.is_compiling else 0
            return
        if isinstance(report, Transferred):  # Its thread runs even if the engine is stuck.
            return
        if isinstance(report, Done):
            is_oldest_task = report.task_id == next(iter(self._tasks), None)
            self._tasks.pop(report.task_id, None)
            self._decoding.discard(report.task_id)
            if not is_oldest_task:  # It may only have been queued, so its end shows no progress.
                return
        self._silent_seconds = self._compiling_seconds = 0.0
        self._n_compiling_pongs = 0
        self._n_reports += 1
        if isinstance(report, Step):  # A task's first token ends its prefill.
            self._decoding.update(text.task_id for text in report.texts if text.tokens)
        elif isinstance(report, StatusReport):
            self._record_status(report.status)
        elif isinstance(report, Memory):
            self._may_be_prefilling = report.idle_prefills > 0

    def _record_status(self, status: RunnerStatus) -> None:
        """Record a runner's new status, and end the pending setup phase if that status completes it."""
        self._is_ready = isinstance(status, RunnerReady)
        self._is_request_unconfirmed = False  # An idle runner confirms a request by reporting a new status.
        if self._pending_setup:
            final_status_class, _phase_name, _get_timeout = _SETUP_PHASES[self._pending_setup]
            if isinstance(status, final_status_class):
                self._pending_setup = None

    def tick(self, seconds: float) -> str | None:
        """Advance the stall timer by `seconds`. Return an error message if the phase has timed out, or else None."""
        phase, limit = self._phase_and_timeout()
        if phase is None:
            self._silent_seconds = self._compiling_seconds = 0.0
            return None
        if self.is_compiling or self.is_group_compiling:
            self._compiling_seconds += seconds
            if self._compiling_seconds < self._timeouts.compiling:
                return None
            return f"no progress for {self._compiling_seconds:.0f} s while compiling GPU kernels"
        self._silent_seconds += seconds
        if self._silent_seconds < limit:
            return None
        return f"no progress for {self._silent_seconds:.0f} s while {phase}"

    def _phase_and_timeout(self) -> tuple[str | None, float]:
        """Return the runner's current work and the seconds that it may be silent, or None and 0 if none is timed."""
        if self._pending_setup is not None:
            _, phase, get_timeout = _SETUP_PHASES[self._pending_setup]
            # An RPC server waits for as long as rank 0 sends weights to the others.
            awaits_rank0 = self._is_rpc_server and self._pending_setup is Load
            return phase, math.inf if awaits_rank0 else get_timeout(self._timeouts)
        if self._tasks and self._is_request_unconfirmed:
            return "accepting a request", self._timeouts.accepting
        if self._is_nonzero_rank or not self._tasks:  # Only rank 0 reports steps that could be timed.
            return None, 0.0
        are_all_decoding = self._tasks.keys() <= self._decoding
        if are_all_decoding:
            return "decoding", self._timeouts.decoding
        return "prefilling", self._timeouts.prefill
