"""The replica's only way to the decider and to placement.

A rerun of an older recording replaces it, so every decision that depends on a plan or on memory must pass through here.
"""

from collections.abc import Callable, Collection, Iterator
from datetime import datetime

from exo_cli.engine.core.instance import Shard
from exo_cli.engine.core.protocol.commands import Command, MoveInstance, ReconcilePlacement
from exo_cli.engine.core.scheduler.decider import decide
from exo_cli.engine.core.scheduler.drainer import DrainTracker
from exo_cli.engine.core.scheduler.instances import Decision
from exo_cli.engine.core.scheduler.planner import must_unload
from exo_cli.engine.core.scheduler.rescheduler import RescheduleTracker
from exo_cli.engine.core.state import State


class Scheduler:
    """Decides commands, and tracks when a placement must be reconciled or an instance moved."""

    def __init__(self) -> None:
        self._drainer = DrainTracker()
        self._rescheduler = RescheduleTracker()

    def decide(self, state: State, command: Command, command_id: str, busy: Collection[str] = ()) -> Decision:
        """Return a command's events or rejection. After a rejection, the master may ask again with more nodes."""
        return decide(state, command, command_id, busy)

    def due_reconciliations(
        self, state: State, is_reachable: Callable[[str], bool], now: float
    ) -> Iterator[ReconcilePlacement]:
        """Yield the reconciliations that are due. The caller applies each one to `state` before it takes the next."""
        return self._rescheduler.due_commands(state, is_reachable, now)

    def due_moves(
        self, state: State, get_busy: Callable[[], Collection[str]], now: float, at: datetime
    ) -> list[MoveInstance]:
        """Return the steps of drains that are due."""
        return list(self._drainer.due_commands(state, get_busy, now, at))

    def must_unload(self, state: State, shard: Shard) -> bool:
        """Return whether a paused shard on this node must give up its memory."""
        return must_unload(state, shard)

    def step_down(self) -> None:
        """Restart the timers of pending placements."""
        self._rescheduler = RescheduleTracker()
