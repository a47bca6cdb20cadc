"""Tells a client why it is waiting, whenever a streaming method has had nothing to show for a while."""

from collections.abc import Awaitable, Callable, Collection

import trio

from exo_cli.engine.core.errors import UnavailableError
from exo_cli.engine.core.health import (
    LINK_KINDS,
    ConditionKind,
    Impact,
    affects,
    describe_condition,
    diagnose_condition,
    impact_of,
)
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.system.concurrency import run_with_background

NOTICE_SECONDS = 15.0
MAX_CAUSES = 2


class WaitNotifier[EventT]:
    """Sends a notice after every `NOTICE_SECONDS` of silence. Call `reset` whenever the client sees progress."""

    def __init__(self, emit: rpc.Emit[EventT], build_notice: Callable[[float], EventT]) -> None:
        """`build_notice` takes the seconds of silence. If it raises an error, that ends the wait."""
        self._emit = emit
        self._build_notice = build_notice
        self._is_sending = False
        self.reset()

    def reset(self) -> None:
        self._silent_since = self._last_message_at = trio.current_time()

    async def send(self, event: EventT) -> None:
        """Send an event. Time spent blocked on a slow client does not count as silence."""
        self._is_sending = True
        try:
            await self._emit(event)
        finally:
            self._is_sending = False

    async def run[ResultT](self, operation: Callable[[], Awaitable[ResultT]]) -> ResultT:
        """Return the result of `operation`, and send notices while it runs."""
        results: list[ResultT] = []

        async def run_operation() -> None:
            results.append(await operation())

        await run_with_background(run_operation, self._send_notices)
        return results[0]

    async def _send_notices(self) -> None:
        while True:
            await trio.sleep_until(self._last_message_at + NOTICE_SECONDS)
            if self._is_sending:  # Time spent blocked on a slow client is not silence.
                self.reset()
                continue
            now = trio.current_time()
            if now >= self._last_message_at + NOTICE_SECONDS:  # A reset during the sleep postpones the notice.
                self._last_message_at = now
                await self._emit(self._build_notice(now - self._silent_since))


def format_notice(node: RpcContext, status: str, seconds: float, instances: Collection[Instance]) -> str:
    """Return "STATUS (N s)", followed by likely causes of the wait on this node and the nodes of `instances`."""
    now = trio.current_time()
    membership = node.replica.membership
    peers = {node_id for instance in instances for node_id in instance.node_ids} - {node.node_id}
    causes = [
        f"{node.state.name_of(node_id)} is not responding"
        for node_id in sorted(peers)
        if node_id in node.state.nodes and membership.is_suspect(node_id, now)
    ]
    if not node.replica.is_master and not node.replica.follower.hears_master(now):
        causes.append("this node does not hear a master")
    causes += (
        describe_condition(condition)
        for condition in node.list_conditions()
        if affects(condition, instances, via=node.node_id)
    )
    causes = [cause for cause in dict.fromkeys(causes) if cause not in status]
    return "; ".join([f"{status} ({seconds:.0f} s)", *causes[:MAX_CAUSES]])


def require_enabled(node: RpcContext) -> None:
    """Raise UnavailableError if a health condition keeps this node from applying the event log.

    Its state is then stale, so a request that waits for a change would wait forever.
    """
    if error := disabled_error(node):
        raise error


def disabled_error(node: RpcContext) -> UnavailableError | None:
    """Return the error that `require_enabled` raises, or None if the node applies the event log."""
    local_conditions = [condition for condition in node.list_conditions() if condition.node_id == node.node_id]
    disabling = [condition for condition in local_conditions if impact_of(condition) is Impact.DISABLE]
    if not disabling:
        return None
    blocker = disabling[0]
    causes = [blocker]
    if blocker.kind is ConditionKind.LOG_LAGGING:  # An impaired link, if any, is the root cause, and so comes first.
        bad_links = [condition for condition in local_conditions if condition.kind in LINK_KINDS]
        causes = [*bad_links, blocker]
    hint = Hint("exo status --check", f"first {diagnose_condition(causes[0]).advice}")
    return UnavailableError("; ".join(map(describe_condition, causes)), hint, code="node_impaired")
