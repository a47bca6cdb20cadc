"""The conditions that this node's monitors report. A condition is an impairment of a node, link or runner."""

import logging
from collections.abc import Awaitable, Callable

import trio

from exo_cli.engine.core.consensus.effects import ConditionsChanged, Input
from exo_cli.engine.core.health import MAX_DETAIL_CHARS, Condition, ConditionKind

RETRY_SECONDS = 30.0
_LOG = logging.getLogger(__name__)


async def run_monitor(monitor: Callable[[], Awaitable[None]]) -> None:
    """Run a health monitor forever, restarting it after an error, so that its failure never stops the node."""
    while True:
        try:
            await monitor()
        except Exception:
            _LOG.exception("a health monitor failed, and restarts in %g s", RETRY_SECONDS)
        await trio.sleep(RETRY_SECONDS)


class ConditionBoard:
    """Collects conditions from the monitors, each of which replaces its own, and passes changes to the replica."""

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self._by_monitor: dict[str, tuple[Condition, ...]] = {}
        self._sent: tuple[Condition, ...] = ()

    @property
    def conditions(self) -> tuple[Condition, ...]:
        return tuple(condition for conditions in self._by_monitor.values() for condition in conditions)

    def build(
        self,
        kind: ConditionKind,
        detail: str = "",
        *,
        node_id: str | None = None,
        peer_id: str | None = None,
        subject: str = "",
    ) -> Condition:
        """Build a condition that this node observes in `node_id` (default: itself), with `detail` as one short line."""
        one_line = " ".join(detail.split())
        valid_utf8 = one_line.encode(errors="replace").decode()
        return Condition(
            kind=kind,
            node_id=node_id or self._node_id,
            observer_id=self._node_id,
            peer_id=peer_id,
            subject=subject,
            detail=valid_utf8[:MAX_DETAIL_CHARS],
        )

    def report(self, monitor: str, *conditions: Condition) -> None:
        """Replace a monitor's conditions. Call it with none when they have ended."""
        self._by_monitor[monitor] = conditions

    async def flush(self, enqueue: Callable[[Input], Awaitable[None]]) -> None:
        if (conditions := self.conditions) != self._sent:
            self._sent = conditions
            await enqueue(ConditionsChanged(conditions))
