"""Graceful shutdown of a node: what triggers it, and its steps."""

import logging
import os
import signal

import trio

from exo_cli.engine.core.consensus.effects import FactsChanged, StopNode
from exo_cli.engine.core.consensus.replica import Replica
from exo_cli.engine.core.errors import ConflictError, ExoError
from exo_cli.engine.core.scheduler.runner_reconciler import EndTask
from exo_cli.engine.dataplane.requests import RequestManager
from exo_cli.engine.node.event_loop import EventLoop
from exo_cli.engine.node.executor import ActionExecutor

STOP_TIMEOUT_SECONDS = 12.0
STOP_LOG_SECONDS = 1.0
"""How long a stopping node waits for the log, which cannot advance without a master."""
_LOG = logging.getLogger(__name__)


class ShutdownTrigger:
    """Sets `requested` on a signal, a client's request, a fatal error or the end of an on-demand node's use."""

    def __init__(self) -> None:
        self.requested = trio.Event()
        self.fatal_error: ExoError | None = None

    def handle_stop_effect(self, effect: StopNode) -> None:
        """Stop because the replica has found another node with this node's ID."""
        self.fatal_error = self.fatal_error or ConflictError(effect.reason, effect.hint, code="duplicate_id")
        self.requested.set()

    async def watch_signals(self) -> None:
        """Request a graceful stop on a signal, or exit at once if the node is already stopping."""
        with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as signals:
            async for signum in signals:
                if self.requested.is_set():
                    os._exit(128 + signum)  # second signal: exit now; runners exit on EOF
                _LOG.info("stopping on signal %d", signum)
                self.requested.set()


async def shut_down(
    node_name: str,
    event_loop: EventLoop,
    requests: RequestManager,
    executor: ActionExecutor,
    *,
    is_restart: bool = False,
) -> None:
    """Announce the stop, end open streams with an error, stop the runners, and wait until these steps are logged."""
    replica = event_loop.replica
    if replica.is_member:
        with trio.move_on_after(STOP_LOG_SECONDS):  # The queue is full while the disk hangs.
            await event_loop.enqueue(
                FactsChanged(replica.facts.model_copy(update={"is_stopping": True, "is_restarting": is_restart}))
            )
    for task_id in requests.streams.open_ids():
        await requests.abort(EndTask(task_id, "node_stopping", f"node {node_name} is stopping"))
    with trio.move_on_after(STOP_TIMEOUT_SECONDS):
        await executor.shut_down_all()
        with trio.move_on_after(STOP_LOG_SECONDS):
            while not _is_shutdown_logged(replica):
                await event_loop.wait_changed(0.05)


def _is_shutdown_logged(replica: Replica) -> bool:
    """Return whether the state shows this node as stopping or gone, without runners. A master must replicate that."""
    shards = map(replica.state.shard_of_runner, replica.state.runners)
    is_alone = len(replica.state.nodes) == 1  # The runners of deleted instances are then its own too.
    if any(is_alone or (shard is not None and shard.node_id == replica.node_id) for shard in shards):
        return False
    node = replica.state.nodes.get(replica.node_id)
    if node is None or not replica.is_member:
        return True
    must_replicate = replica.is_master and len(replica.state.nodes) > 1
    if must_replicate and replica.progress.replicated_index(trio.current_time()) < replica.state.index:
        return False
    return node.facts.is_stopping
