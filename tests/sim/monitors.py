"""The monitors of a simulated node, which report to a real `ConditionBoard`."""

from typing import TYPE_CHECKING

from exo_cli.engine.core.consensus.effects import ConditionsChanged
from exo_cli.engine.core.health import Condition, ConditionKind
from exo_cli.engine.node.conditions import ConditionBoard
from exo_cli.engine.node.link_prober import POLL_SECONDS
from exo_cli.engine.node.log_monitor import HUNG_AFTER_INTERVALS, PROBE_INTERVAL_SECONDS, WRITE_ERROR_SECONDS
from tests.sim.link_monitor import SimLinkMonitor

if TYPE_CHECKING:
    from tests.sim.node import SimNode


class Monitors:
    """Watches one incarnation of a node. Like real monitors, it keeps running while a write blocks the replica."""

    def __init__(self, node: "SimNode") -> None:
        self.node, self.world, self.board = node, node.world, ConditionBoard(node.name)
        self.links, self._next_link_poll_at = SimLinkMonitor(node), self.world.now
        self._sent: tuple[Condition, ...] = ()
        self._next_probe_at = self.world.now + PROBE_INTERVAL_SECONDS

    def tick(self) -> None:
        self._check_disk()
        if self.world.has_impairments and self.world.now >= self._next_link_poll_at:
            self._next_link_poll_at += POLL_SECONDS * (1 + (self.world.now - self._next_link_poll_at) // POLL_SECONDS)
            self.board.report("links", *self.links.poll())
        self.board.report("host", *map(self.board.build, sorted(self.node.host_faults)))
        if (conditions := self.board.conditions) != self._sent:
            self._sent = conditions
            self.node.deliver(ConditionsChanged(conditions))

    def _check_disk(self) -> None:
        """Behave like `LogMonitor`."""
        disk, now = self.node.disk, self.world.now
        is_waiting = disk.is_hung and now - self._next_probe_at < HUNG_AFTER_INTERVALS * PROBE_INTERVAL_SECONDS
        if now < self._next_probe_at or is_waiting:
            return
        self._next_probe_at = self._next_probe_at if disk.is_hung else now + PROBE_INTERVAL_SECONDS
        is_unwritable = disk.is_hung or disk.is_read_only or now - disk.failed_at <= WRITE_ERROR_SECONDS
        self.board.report("disk", *[self.board.build(ConditionKind.LOG_UNWRITABLE)] if is_unwritable else [])
