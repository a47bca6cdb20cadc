"""The summary that a launch prints on exit: how long its requests took, and how much of that was wasted.

It only sums what the log has for each task, so it agrees with `exo tasks` and replay.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

import trio

from exo_cli.api import ExoError, format_count, format_latency, rpc
from exo_serve.generation import Generation

if TYPE_CHECKING:
    from exo_cli.api import AsyncClient

_UPDATE_INTERVAL_SECONDS = 30.0
_POLL_SECONDS = 0.05


class Receipt:
    """The logged timings of one launch's requests. Concurrent requests each count in full."""

    def __init__(self) -> None:
        self._n_requests = 0
        # The task IDs of each request that has ended. It has a task for each choice, and another for each migration.
        self._pending = list[Sequence[str]]()
        self._tasks = dict[str, rpc.FinishedTask]()
        self._abandoned_seconds = list[float]()
        self._n_untimed = 0

    @contextmanager
    def count(self, generation: Generation) -> Iterator[None]:
        """Count the generation that runs during the block, however it ends, unless it only counts tokens."""
        if any(choice.get("count_only") for choice in generation.request.choices):
            yield
            return
        try:
            yield
        finally:
            if generation.task_ids:
                self._n_requests += 1
                self._pending.append(generation.task_ids)

    async def update(self, node: AsyncClient, timeout_seconds: float) -> None:
        """Fetch the tasks of the requests that have ended, and give up on those that the node does not log in time."""
        requests = list(self._pending)
        with trio.move_on_after(timeout_seconds), suppress(ExoError):
            await self._fetch_tasks(node, {task_id for task_ids in requests for task_id in task_ids})
        del self._pending[: len(requests)]  # Only now, because the agent's exit cancels a periodic update.
        for task_ids in requests:
            tasks = [self._tasks[task_id] for task_id in task_ids if task_id in self._tasks]
            if len(tasks) < len(task_ids):
                self._n_untimed += 1
            elif tasks[-1]["finish_reason"] == "cancelled":
                self._abandoned_seconds.append(sum(task["seconds"] or 0 for task in tasks))

    async def keep_updated(self, node: AsyncClient) -> None:
        """Fetch timings during the session, so that few are left for its exit, and before the log is archived."""
        while True:
            await trio.sleep(_UPDATE_INTERVAL_SECONDS)
            await self.update(node, _UPDATE_INTERVAL_SECONDS)

    async def _fetch_tasks(self, node: AsyncClient, missing_ids: set[str]) -> None:
        while missing_ids:
            task_ids = list(missing_ids)[: rpc.MAX_FINISHED_TASKS]
            reply = await node.call(rpc.finished_tasks(last=len(task_ids), task_ids=task_ids))
            self._tasks |= {task["task_id"]: task for task in reply["items"]}
            missing_ids -= self._tasks.keys()
            if not reply["items"]:  # A task's end is logged shortly after its response ends.
                await trio.sleep(_POLL_SECONDS)

    def format_lines(self) -> list[str]:
        """Return a line on the time taken, and one for each kind of waste. Without timings, return none."""
        tasks = self._tasks.values()
        if not tasks:
            return []
        total_seconds = sum(task["seconds"] or 0 for task in tasks)
        prefill_seconds = sum(task["prefill_seconds"] or 0 for task in tasks)
        decode_seconds = sum(task["decode_seconds"] or 0 for task in tasks)
        bound = "at least " if self._n_untimed else ""
        lines = [
            f"exo: {format_count(self._n_requests, 'request')} took {bound}{format_latency(total_seconds)} "
            f"(prefill {format_latency(prefill_seconds)}, decode {format_latency(decode_seconds)})"
        ]
        misses = [task["cache_miss"] for task in tasks if "cache_miss" in task]
        has_unmeasured_prefill = any(task["prompt_tokens"] and "measures_misses" not in task for task in tasks)
        is_lower_bound = self._n_untimed > 0 or has_unmeasured_prefill
        if misses:
            lines.append(_format_misses(misses, is_lower_bound=is_lower_bound))
        elif not is_lower_bound:
            lines[0] += ", with no cache misses"
        if self._abandoned_seconds:
            abandoned = format_count(len(self._abandoned_seconds), "abandoned request")
            lines.append(f"exo: {abandoned} cost {format_latency(sum(self._abandoned_seconds))}")
        return lines


def _format_misses(misses: Sequence[rpc.CacheMiss], *, is_lower_bound: bool) -> str:
    """Say what the misses cost, and list their causes as `exo tasks` names them, the costliest first."""
    counts = Counter[str]()
    seconds = defaultdict[str, float](float)
    for miss in misses:
        counts[miss["cause"]] += 1
        seconds[miss["cause"]] += miss.get("lost_seconds", 0)
    causes = [
        f"{cause.replace('_', ' ')} ({format_count(counts[cause], 'request')}, {format_latency(seconds[cause])})"
        for cause in sorted(seconds, key=seconds.__getitem__, reverse=True)
    ]
    tokens = format_count(sum(miss["lost_tokens"] for miss in misses), "token")
    bound = "at least " if is_lower_bound else ""
    return f"exo: cache misses cost {bound}{format_latency(sum(seconds.values()))} and {tokens}: {', '.join(causes)}"
