"""Stall detection for runners, based on the time since their last progress.

A runner that is suspended, or stuck in a system call or collective, would block its clients forever. Time is counted
in node ticks, so system sleep does not cause a timeout.
"""

import os
from collections.abc import Mapping
from dataclasses import dataclass

from exo_cli.engine.core.runners import RunnerConnected, RunnerIdle, RunnerLoaded, RunnerReady, RunnerStatus
from exo_cli.engine.runner.protocol import (
    Assign,
    Connect,
    Done,
    Generate,
    Load,
    Order,
    Report,
    StatusReport,
    Step,
    Warmup,
)

VARIABLE = "EXO_STALL_SECONDS"
# For each setup command: the status that completes it and the name of the phase.
_SETUP: dict[type[Order], tuple[type[RunnerStatus], str]] = {
    Assign: (RunnerIdle, "starting"),
    Connect: (RunnerConnected, "connecting to its group"),
    Load: (RunnerLoaded, "loading"),
    Warmup: (RunnerReady, "warming up"),
}


@dataclass(frozen=True, slots=True)
class Patience:
    """Seconds without progress after which a runner is killed, by phase.

    The limits are generous to spare healthy runners: a prefill chunk can take minutes on a slow CPU, and loading may
    involve a conversion or a sleeping disk. Only accepting a request takes no work.
    """

    starting: float = 120.0
    connecting: float = 150.0
    loading: float = 1800.0
    warming_up: float = 900.0
    prefill: float = 600.0
    decoding: float = 180.0
    taking_up: float = 60.0

    @classmethod
    def of(cls, environ: Mapping[str, str] = os.environ) -> "Patience":
        """Use EXO_STALL_SECONDS for every phase if it is positive (`inf` disables timeouts), else the defaults."""
        try:
            seconds = float(environ.get(VARIABLE, ""))
        except ValueError:
            return cls()
        return cls(*([seconds] * len(cls.__slots__))) if seconds > 0 else cls()


class Watch:
    """A tracker of one runner's outstanding work and the time since its last progress."""

    def __init__(self, patience: Patience) -> None:
        """Start with no outstanding work."""
        self._patience = patience
        self._setup: type[Order] | None = None
        self._tasks: dict[str, None] = {}
        self._writing: set[str] = set()
        self._is_ready = self._takes_up = False
        self._follows = False
        self._silent_seconds = 0.0

    def ordered(self, order: Order) -> None:
        """Record a command sent to the runner."""
        if isinstance(order, Assign):
            shard = order.instance.shard_of(order.runner_id)
            # Other ranks report no steps. If one of them stalls, rank 0 stalls too.
            self._follows = shard is not None and shard.rank > 0
        if type(order) in _SETUP:
            self._setup = type(order)
        elif isinstance(order, Generate):
            # Every ready rank reports RunnerRunning at once, which exposes one that was suspended while idle.
            self._takes_up = self._takes_up or (self._is_ready and not self._tasks)
            self._tasks[order.task_id] = None

    def heard(self, report: Report) -> None:
        """Record a report as progress, except a Done for any task but the oldest, which may only have been queued."""
        if isinstance(report, Done):
            is_first = report.task_id == next(iter(self._tasks), None)
            self._tasks.pop(report.task_id, None)
            self._writing.discard(report.task_id)
            if not is_first:
                return
        self._silent_seconds = 0.0
        if isinstance(report, Step):
            self._writing.update(text.task_id for text in report.texts if text.tokens)
        elif isinstance(report, StatusReport):
            self._is_ready, self._takes_up = isinstance(report.status, RunnerReady), False
            if self._setup and isinstance(report.status, _SETUP[self._setup][0]):
                self._setup = None

    @property
    def follows(self) -> bool:
        """Whether the runner has a task on a nonzero rank, where it reports no steps."""
        return self._follows and bool(self._tasks)

    def passed(self, seconds: float, *, is_stopped: bool = False) -> str | None:
        """Advance the timer and return an error message on timeout. `is_stopped` means suspended by a signal."""
        phase, limit = self._owed(is_stopped=is_stopped)
        if phase is None:
            self._silent_seconds = 0.0
            return None
        self._silent_seconds += seconds
        if self._silent_seconds < limit:
            return None
        return f"no progress for {self._silent_seconds:.0f} s while {phase}"

    def _owed(self, *, is_stopped: bool) -> tuple[str | None, float]:
        if self._setup is not None:
            phase = _SETUP[self._setup][1]
            limits = {
                Assign: self._patience.starting,
                Connect: self._patience.connecting,
                Load: self._patience.loading,
                Warmup: self._patience.warming_up,
            }
            return phase, limits[self._setup]
        if self._tasks and self._takes_up:
            return "accepting a request", self._patience.taking_up
        if self.follows and is_stopped:
            # Time out before rank 0, which is waiting for this rank, gets the blame.
            return "stopped by a signal", self._patience.decoding / 2
        if self.follows or not self._tasks:
            return None, 0.0
        if self._tasks.keys() <= self._writing:
            return "decoding", self._patience.decoding
        return "prefilling", self._patience.prefill
