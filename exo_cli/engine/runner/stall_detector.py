"""Tells a stalled runner from a slow one, long before the watchdog's timeouts.

Silence alone proves nothing, so each verdict needs other evidence: a suspended process, a process that neither runs
nor answers, unacknowledged ring traffic, work that uses no CPU and no disk, or a decode step that computes for many
times as long as any before it. A rank that waits for another is not blamed. Time is counted in samples, so system
sleep is no stall.
"""

from dataclasses import dataclass

from exo_cli.engine.runner.watchdog import Liveness
from exo_cli.engine.system.process_activity import Activity

SAMPLE_SECONDS = 2.0
SUSPENDED_SECONDS, SUSPENDED_KILL_SECONDS = 6.0, 10.0
UNRESPONSIVE_SECONDS, UNRESPONSIVE_KILL_SECONDS = 12.0, 16.0
UNREACHABLE_SECONDS, UNREACHABLE_KILL_SECONDS = 10.0, 30.0
INACTIVE_SECONDS = 14.0
SPINNING_SECONDS, SPINNING_STEPS = 24.0, 10
IDLE_CPU_SHARE = 0.005
"""The share of a core that a runner's polling and heartbeats stay below."""


@dataclass(frozen=True, slots=True)
class Stall:
    """The evidence of a stall. `peer_rank` is the rank that the runner cannot reach, if that is the cause."""

    evidence: str
    seconds: float
    should_kill: bool = False
    peer_rank: int | None = None


class StallDetector:
    """Judges one runner process. Call `update` every `SAMPLE_SECONDS`.

    A *report* is a message in which the runner shows progress, such as new tokens. `Liveness.n_reports` counts them.
    `Liveness.pong` is the runner's answer to the last ping, or None if it has not answered. Some engines run the model
    in a separate *server* process, and the pong then says whether that server answers too.
    """

    def __init__(self, *, is_split: bool, computes_on_cpu: bool) -> None:
        """`is_split` means that the model spans several ranks. `computes_on_cpu` is False for a runner on a GPU."""
        self._is_split = is_split
        self._computes_on_cpu = computes_on_cpu
        self._suspended_seconds = 0.0
        self._unresponsive_seconds = 0.0  # Time in which the runner has neither answered pings nor worked.
        self._unreachable_seconds = 0.0  # Time in which a neighboring rank was unreachable, although all nodes were up.
        self._outage_seconds = 0.0  # Time in which a neighboring rank was unreachable during a known outage.
        self._inactive_seconds = 0.0  # Time in which the runner had work, but used no disk and almost no CPU.
        self._inactive_cpu_seconds = 0.0  # The CPU time that the runner used during `_inactive_seconds`.
        self._current_step_seconds = 0.0
        self._longest_step_seconds = 0.0
        self._n_reports_at_last_sample = 0
        self._was_decoding = False

    def update(self, liveness: Liveness, activity: Activity, *, is_group_intact: bool = True) -> Stall | None:
        """Add a sample, and return the first stall found, or None.

        `is_group_intact` means that the instance's other nodes send heartbeats, and that all its ranks are connected.
        """
        stalls = (
            self._check_suspended(activity),
            self._check_unresponsive(liveness, activity),
            self._check_unreachable(liveness, is_group_intact=is_group_intact),
            self._check_inactive(liveness, activity),
            self._check_spinning(liveness, activity),
        )
        self._n_reports_at_last_sample = liveness.n_reports
        self._was_decoding = liveness.phase == "decoding"
        return next(filter(None, stalls), None)

    def _check_suspended(self, activity: Activity) -> Stall | None:
        seconds = self._suspended_seconds + SAMPLE_SECONDS if activity.suspension else 0.0
        self._suspended_seconds = seconds
        if seconds < SUSPENDED_SECONDS:
            return None
        return Stall(activity.suspension, seconds, should_kill=seconds >= SUSPENDED_KILL_SECONDS)

    def _check_unresponsive(self, liveness: Liveness, activity: Activity) -> Stall | None:
        """Detect a runner, or its engine's server, that neither answers pings nor works."""
        is_unresponsive = self._is_unresponsive(liveness, activity)
        seconds = self._unresponsive_seconds + SAMPLE_SECONDS if is_unresponsive else 0.0
        self._unresponsive_seconds = seconds
        if seconds < UNRESPONSIVE_SECONDS:
            return None
        # Never kill during setup: a load may be waiting for a disk to spin up, and a restart would only wait again.
        should_kill = seconds >= UNRESPONSIVE_KILL_SECONDS and not liveness.is_setting_up
        has_answered_ping = liveness.pong is not None  # If the runner itself answers, its server is the silent one.
        subject = "engine's server" if has_answered_ping else "process"
        return Stall(f"its {subject} neither runs nor responds", seconds, should_kill)

    def _is_unresponsive(self, liveness: Liveness, activity: Activity) -> bool:
        """Return whether the runner or its engine's server failed to answer in this sample, without a sign of work."""
        if liveness.pong is None:  # The runner has not answered the last ping.
            # A long native call or a wait for the GPU can keep a healthy runner from answering.
            is_runner_working = activity.cpu_seconds > 0 or activity.is_runnable or activity.has_disk_io
            return not is_runner_working and not self._may_await_device(liveness)
        if liveness.pong.is_server_silent:  # The runner has answered, but says that its engine's server has not.
            # The CPU time includes what the runner uses, so the server counts as working only from a quarter of a core.
            is_server_working = activity.cpu_seconds >= SAMPLE_SECONDS / 4 or activity.has_disk_io
            has_reported_progress = liveness.n_reports != self._n_reports_at_last_sample
            return not is_server_working and not has_reported_progress
        return False

    def _check_unreachable(self, liveness: Liveness, *, is_group_intact: bool) -> Stall | None:
        """Detect a neighboring rank that has not acknowledged the runner's data for too long."""
        pong = liveness.pong
        if pong is None:
            return None
        self._time_unreachable_rank(pong.unreachable_rank, is_known_outage=not is_group_intact)
        if pong.redials:  # The engine replaces a dead connection by itself, so there is no need to kill the runner.
            seconds = self._unreachable_seconds
            should_kill = False
        else:  # Allow for TCP's backoff: after an outage of N seconds, the next retransmission may be N seconds away.
            seconds = self._unreachable_seconds - self._outage_seconds
            should_kill = seconds >= UNREACHABLE_KILL_SECONDS
        if seconds < UNREACHABLE_SECONDS:
            return None
        return Stall("no data gets through", seconds, should_kill, pong.unreachable_rank)

    def _time_unreachable_rank(self, unreachable_rank: int | None, *, is_known_outage: bool) -> None:
        """Count how long a rank was unreachable during a known outage, and how long it has been unreachable since."""
        if unreachable_rank is None:
            self._unreachable_seconds = self._outage_seconds = 0.0
        elif is_known_outage:  # For example, a node's heartbeats have stopped. The runner is not to blame for that.
            self._unreachable_seconds = 0.0
            self._outage_seconds += SAMPLE_SECONDS
        else:
            self._unreachable_seconds += SAMPLE_SECONDS

    def _check_inactive(self, liveness: Liveness, activity: Activity) -> Stall | None:
        """Detect a runner that has work but uses no CPU or disk, as in a deadlock or a hung system call.

        An engine may have reasons to wait, so this stall is only reported. Killing is left to the watchdog's timeouts.
        """
        # Extend the inactive period by this sample, then end the period if there is any sign of life.
        self._inactive_seconds += SAMPLE_SECONDS
        self._inactive_cpu_seconds += activity.cpu_seconds
        # Even an idle runner uses a little CPU. Allow a minimum, so that one early heartbeat does not count as work.
        idle_cpu_allowance_seconds = IDLE_CPU_SHARE * max(self._inactive_seconds, INACTIVE_SECONDS)
        is_computing = self._inactive_cpu_seconds > idle_cpu_allowance_seconds
        has_reported_progress = liveness.n_reports != self._n_reports_at_last_sample
        is_active = is_computing or activity.is_runnable or activity.has_disk_io or has_reported_progress
        has_no_work = liveness.phase is None
        if is_active or has_no_work or self._may_await_rank(liveness) or self._may_await_device(liveness):
            self._inactive_seconds = self._inactive_cpu_seconds = 0.0
        if self._inactive_seconds < INACTIVE_SECONDS:
            return None
        return Stall(f"it uses no CPU or disk while {liveness.phase}", self._inactive_seconds)

    def _check_spinning(self, liveness: Liveness, activity: Activity) -> Stall | None:
        """Detect a decode step that computes far longer than any before it: an endless loop, or polling a hung GPU."""
        self._time_decode_step(liveness, activity)
        if not self._longest_step_seconds:  # There is no finished step to compare with.
            return None
        limit_seconds = max(SPINNING_SECONDS, SPINNING_STEPS * self._longest_step_seconds)
        if self._current_step_seconds < limit_seconds:
            return None
        return Stall("it computes, but decodes no token", self._current_step_seconds)

    def _time_decode_step(self, liveness: Liveness, activity: Activity) -> None:
        """Update the compute time of the current decode step and of the longest finished step."""
        is_compiling = liveness.pong is not None and liveness.pong.is_compiling
        if liveness.phase != "decoding" or is_compiling:
            self._current_step_seconds = 0.0
            return
        has_reported_progress = liveness.n_reports != self._n_reports_at_last_sample
        if has_reported_progress:  # A step has ended during this sample, so the sample still counts toward that step.
            if self._was_decoding:  # Otherwise the finished step was a prefill.
                finished_step_seconds = self._current_step_seconds + SAMPLE_SECONDS
                self._longest_step_seconds = max(self._longest_step_seconds, finished_step_seconds)
            self._current_step_seconds = 0.0
            return
        if self._may_await_rank(liveness):  # The runner must not be blamed for another rank's delay.
            self._current_step_seconds = 0.0
            return
        uses_half_a_core = activity.cpu_seconds >= SAMPLE_SECONDS / 2
        if uses_half_a_core and not activity.has_disk_io:  # A step that uses the disk may be slow rather than stuck.
            self._current_step_seconds += SAMPLE_SECONDS

    def _may_await_rank(self, liveness: Liveness) -> bool:
        """Return whether the runner may be waiting for another rank. In a split, assume so unless it denies that."""
        return self._is_split and (liveness.pong is None or liveness.pong.awaits_ring is not False)

    def _may_await_device(self, liveness: Liveness) -> bool:
        """Return whether the runner may be in a long wait for its GPU. A decode step is too short for one."""
        return not self._computes_on_cpu and liveness.phase not in {None, "decoding"}
