"""The summary that a launch prints on exit: how long its requests took, and what cache misses cost and why."""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

import trio

from exo_cli.api import ExoError, format_count, format_latency, rpc

if TYPE_CHECKING:
    from exo_cli.api import AsyncClient

_UPDATE_INTERVAL_SECONDS = 30.0
_POLL_SECONDS = 0.05


class Receipt:
    """The logged timings of one launch's requests. Concurrent requests each count in full."""

    def __init__(self) -> None:
        self._n_requests = 0
        self._pending_ids = set[str]()
        self._n_untimed_tasks = 0
        self._tasks = list[rpc.FinishedTask]()

    def add_request(self, task_ids: Sequence[str]) -> None:
        """Count a request that has ended. It has a task for each choice, and another for each migration."""
        if task_ids:
            self._n_requests += 1
            self._pending_ids.update(task_ids)

    async def update(self, node: AsyncClient, timeout_seconds: float) -> None:
        """Fetch the timings of the pending tasks, and give up on those that the node has not logged in time."""
        missing_ids = set(self._pending_ids)
        with trio.move_on_after(timeout_seconds), suppress(ExoError):
            while missing_ids:
                task_ids = list(missing_ids)[: rpc.MAX_FINISHED_TASKS]
                reply = await node.call(rpc.finished_tasks(last=len(task_ids), task_ids=task_ids))
                self._tasks += reply["items"]
                self._pending_ids -= {task["task_id"] for task in reply["items"]}
                missing_ids &= self._pending_ids
                if not reply["items"]:  # A task's end is logged shortly after its response ends.
                    await trio.sleep(_POLL_SECONDS)
        self._pending_ids -= missing_ids
        self._n_untimed_tasks += len(missing_ids)

    async def keep_updated(self, node: AsyncClient) -> None:
        """Fetch timings during the session, so that few are left for its exit, and before the log is archived."""
        while True:
            await trio.sleep(_UPDATE_INTERVAL_SECONDS)
            await self.update(node, _UPDATE_INTERVAL_SECONDS)

    def format_lines(self) -> list[str]:
        """Return a line on the time taken, and another if the cache missed. Without timings, return none."""
        if not self._tasks:
            return []
        total_seconds = sum(task["seconds"] or 0 for task in self._tasks)
        prefill_seconds = sum(task["prefill_seconds"] or 0 for task in self._tasks)
        decode_seconds = sum(task["decode_seconds"] or 0 for task in self._tasks)
        bound = "at least " if self._n_untimed_tasks else ""
        summary = (
            f"exo: {format_count(self._n_requests, 'request')} took {bound}{format_latency(total_seconds)} "
            f"(prefill {format_latency(prefill_seconds)}, decode {format_latency(decode_seconds)})"
        )
        misses = [task["cache_miss"] for task in self._tasks if "cache_miss" in task]
        if misses:
            return [summary, _format_misses(misses)]
        return [summary if self._n_untimed_tasks else f"{summary}, with no cache misses"]


def _format_misses(misses: Sequence[rpc.CacheMiss]) -> str:
    """Say what the misses cost, and list their causes as `exo tasks` names them, the costliest first."""
    counts = Counter(miss["cause"] for miss in misses)
    seconds = {cause: sum(miss.get("lost_seconds", 0) for miss in misses if miss["cause"] == cause) for cause in counts}
    causes = [
        f"{cause.replace('_', ' ')} ({format_count(counts[cause], 'request')}, {format_latency(seconds[cause])})"
        for cause in sorted(seconds, key=seconds.__getitem__, reverse=True)
    ]
    tokens = format_count(sum(miss["lost_tokens"] for miss in misses), "token")
    return f"exo: cache misses cost {format_latency(sum(seconds.values()))} and {tokens}: {', '.join(causes)}"
