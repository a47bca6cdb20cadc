"""The monitors of a simulated node, which report to a real `ConditionBoard`."""

from typing import TYPE_CHECKING

from exo_cli.engine.core.consensus.effects import ConditionsChanged
from exo_cli.engine.core.health import Condition, ConditionKind
from exo_cli.engine.node.conditions import ConditionBoard
from exo_cli.engine.node.link_prober import POLL_SECONDS
from exo_cli.engine.node.log_monitor import HUNG_AFTER_INTERVALS, PROBE_INTERVAL_SECONDS, WRITE_ERROR_SECONDS
from exo_cli.engine.runner.stall_detector import SAMPLE_SECONDS, StallDetector
from exo_cli.engine.runner.watchdog import Liveness
from exo_cli.engine.system.process_activity import Activity
from tests.sim.link_monitor import SimLinkMonitor

if TYPE_CHECKING:
    from tests.sim.node import SimNode


class Monitors:
    """Watches one incarnation of a node. Like real monitors, it keeps running while a write blocks the replica."""

    def __init__(self, node: SimNode) -> None:
        self.node, self.world, self.board = node, node.world, ConditionBoard(node.name)
        self.links, self._next_link_poll_at = SimLinkMonitor(node), self.world.now
        self._next_sample_at = self.world.now
        self._detectors: dict[tuple[str, int], StallDetector] = {}
        self._sent: tuple[Condition, ...] = ()
        self._next_probe_at = self.world.now + PROBE_INTERVAL_SECONDS

    def tick(self) -> None:
        self._check_disk()
        if self.world.now >= self._next_sample_at:
            self._next_sample_at = self.world.now + SAMPLE_SECONDS
            self._check_runners()
        if (self.world.has_impairments or self.world.links) and self.world.now >= self._next_link_poll_at:
            self._next_link_poll_at += POLL_SECONDS * (1 + (self.world.now - self._next_link_poll_at) // POLL_SECONDS)
            self.board.report("links", *self.links.poll())
        self.board.report("host", *map(self.board.build, sorted(self.node.host_faults)))
        if (conditions := self.board.conditions) != self._sent:
            self._sent = conditions
            self.node.deliver(ConditionsChanged(conditions))

    def _check_runners(self) -> None:
        """Behave like `StallMonitor`, with the real detector. Only suspended processes are sampled."""
        executor, previous, self._detectors, conditions = self.node.executor, self._detectors, {}, []
        for process in [each for each in executor.processes.values() if each.is_suspended and not each.has_exited]:
            key = (process.runner_id, process.attempt)
            detector = self._detectors[key] = previous.get(key) or StallDetector(is_split=True, computes_on_cpu=True)
            stall = detector.update(Liveness(None, False, 0, None), Activity(suspension="its process is stopped"))
            if stall and process.instance.instance_id in self.node.replica.state.instances:
                kind = ConditionKind.RUNNER_STALLED
                conditions.append(self.board.build(kind, stall.evidence, subject=process.runner_id))
                if stall.should_kill:
                    cause = f"stalled: {stall.evidence}"
                    executor.report_status(process, "Failed", error_message=cause, phase=process.status)
        self.board.report("stalls", *conditions)

    def _check_disk(self) -> None:
        """Behave like `LogMonitor`."""
        disk, now = self.node.disk, self.world.now
        is_waiting = disk.is_hung and now - self._next_probe_at < HUNG_AFTER_INTERVALS * PROBE_INTERVAL_SECONDS
        if now < self._next_probe_at or is_waiting:
            return
        self._next_probe_at = self._next_probe_at if disk.is_hung else now + PROBE_INTERVAL_SECONDS
        is_unwritable = disk.is_hung or disk.is_read_only or now - disk.failed_at <= WRITE_ERROR_SECONDS
        self.board.report("disk", *[self.board.build(ConditionKind.LOG_UNWRITABLE)] if is_unwritable else [])
