"""The summary that a launch prints on exit: how long its requests took, and how much of that was wasted.

A request's cache miss is the tokens that its runner prefilled, minus those of its new text.
"""

import json
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

import trio

from exo_cli.api import ExoError, format_count, format_latency, rpc
from exo_serve.generation import Generation
from exo_serve.launch.new_text import NewText, SentText

if TYPE_CHECKING:
    from exo_cli.api import AsyncClient

_UPDATE_INTERVAL_SECONDS = 30.0
_POLL_SECONDS = 0.05
_TOKENIZING_ENGINES = frozenset({"mlx", "llamacpp"})
"""An adopted server would log a failed task for each count, and a plugin might generate instead."""


@dataclass(frozen=True, slots=True)
class _Request:
    """A request that has ended. It has a task for each choice, and another for each migration.

    `new_text` is None unless it is a chat that was answered.
    """

    task_ids: Sequence[str]
    new_text: NewText | None


@dataclass(frozen=True, slots=True)
class _Miss:
    cause: str
    n_tokens: int
    seconds: float


class Receipt:
    """The logged timings of one launch's requests. Concurrent requests each count in full."""

    def __init__(self) -> None:
        self._sent_text = SentText()
        self._n_requests = 0
        self._pending = deque[_Request]()
        self._tasks = dict[str, rpc.FinishedTask]()
        self._misses = list[_Miss]()
        self._abandoned_seconds = list[float]()
        self._n_untimed = 0
        self._n_unmeasured = 0

    @contextmanager
    def count(self, generation: Generation) -> Iterator[None]:
        """Count the generation that runs during the block, however it ends, unless it only counts tokens."""
        request = generation.request
        if any(choice.get("count_only") for choice in request.choices):
            yield
            return
        new_text = self._sent_text.add(request.choices) if request.method is rpc.chat else None
        try:
            yield
        finally:
            usage = generation.results[0].item["usage"] if generation.results else None
            if new_text is not None:
                self._sent_text.finish(new_text, usage)
            if generation.task_ids:
                self._n_requests += 1
                self._pending.append(_Request(generation.task_ids, new_text if usage else None))

    async def update(self, node: AsyncClient, timeout_seconds: float) -> None:
        """Measure the requests that have ended, and give up on those that the node has not logged in time."""
        n_left = len(self._pending)
        with trio.move_on_after(timeout_seconds), suppress(ExoError):
            await self._fetch_tasks(node, {task_id for request in self._pending for task_id in request.task_ids})
            while n_left:
                await self._measure(node, self._pending[0])
                self._pending.popleft()
                n_left -= 1
        for _ in range(n_left):
            request = self._pending.popleft()
            self._n_untimed += not all(task_id in self._tasks for task_id in request.task_ids)
            self._n_unmeasured += 1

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

    async def _measure(self, node: AsyncClient, request: _Request) -> None:
        """Record the time of an abandoned request, or what an answered one prefilled beyond its new text."""
        tasks = [self._tasks[task_id] for task_id in request.task_ids]
        if tasks[-1]["finish_reason"] == "cancelled":
            self._abandoned_seconds.append(sum(task["seconds"] or 0 for task in tasks))
            return
        new = request.new_text
        n_prefilled = sum((task["prompt_tokens"] or 0) - (task["cached_tokens"] or 0) for task in tasks)
        if new is None or new.is_at_least(n_prefilled, prompt_tokens=tasks[-1]["prompt_tokens"] or 0):
            return
        n_new = await _count_tokens(node, new, tasks[-1]["instance_id"])
        if n_new is None:
            self._n_unmeasured += 1
        elif (n_lost := n_prefilled - n_new) > 0:
            prefill_seconds = sum(task["prefill_seconds"] or 0 for task in tasks)
            causes = (task["cache_miss"]["cause"] for task in tasks if "cache_miss" in task)
            self._misses.append(_Miss(next(causes, "other"), n_lost, prefill_seconds * n_lost / n_prefilled))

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
        if self._misses:
            lines.append(_format_misses(self._misses, is_lower_bound=self._n_unmeasured > 0))
        elif not self._n_unmeasured:
            lines[0] += ", with no cache misses"
        if self._abandoned_seconds:
            abandoned = format_count(len(self._abandoned_seconds), "abandoned request")
            lines.append(f"exo: {abandoned} cost {format_latency(sum(self._abandoned_seconds))}")
        return lines


async def _count_tokens(node: AsyncClient, new: NewText, instance_id: str) -> int | None:
    """Return the tokens of new text with its markers, or None if the instance that read it cannot count them now."""
    if not new.is_countable:
        return None
    if not new.parts:
        return new.marker_tokens
    instances = (await node.call(rpc.instances()))["items"]
    if not any(each["instance_id"] == instance_id and _can_tokenize(each) for each in instances):
        return None
    request = rpc.chat(
        model=new.model,
        client="exo launch",
        messages=[{"role": "user", "content": "\n".join(new.parts)}],
        raw=True,
        count_only=True,
        tokenizer_query={"form": "tokens"},
    )
    try:
        async with node.stream(request) as events:
            answer = [event["text"] async for event in events if event["type"] == "chunk"]
        return len(json.loads("".join(answer))["tokens"]) + new.marker_tokens
    except ExoError, ValueError, LookupError, TypeError:  # Another engine's replica may have answered.
        return None


def _can_tokenize(instance: rpc.Instance) -> bool:
    is_serving = instance["status"] == "ready" and not instance.get("terminating")
    return is_serving and instance["engine"].partition(":")[0] in _TOKENIZING_ENGINES


def _format_misses(misses: Sequence[_Miss], *, is_lower_bound: bool) -> str:
    """Say what the misses cost, and list their causes as `exo tasks` names them, the costliest first."""
    counts = Counter(miss.cause for miss in misses)
    seconds = {cause: sum(miss.seconds for miss in misses if miss.cause == cause) for cause in counts}
    causes = [
        f"{cause.replace('_', ' ')} ({format_count(counts[cause], 'request')}, {format_latency(seconds[cause])})"
        for cause in sorted(seconds, key=seconds.__getitem__, reverse=True)
    ]
    tokens = format_count(sum(miss.n_tokens for miss in misses), "token")
    bound = "at least " if is_lower_bound else ""
    return f"exo: cache misses cost {bound}{format_latency(sum(seconds.values()))} and {tokens}: {', '.join(causes)}"
