"""The JSON view of a finished request, from the events that logged it."""

from collections.abc import Sequence
from datetime import datetime
from typing import cast

from exo_cli.engine.core.cache_misses import CacheMiss
from exo_cli.engine.core.events import TaskStatusUpdated
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.instance_json import format_rfc3339
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import GenerationTask, RequestTiming


def find_model_and_nodes(state: State, instance_id: str) -> tuple[str | None, tuple[str, ...]]:
    """Return the model and the node IDs of a current or recently deleted instance, or None and no nodes."""
    if (instance := state.instances.get(instance_id)) is not None:
        return instance.served_card.model_id, instance.node_ids
    tombstone = state.endings.get(instance_id)
    return (tombstone.model_id, tombstone.node_ids) if tombstone else (None, ())


def finished_task_item(
    task: GenerationTask, end: TaskStatusUpdated, at: datetime | None, model: str | None, hosts: Sequence[str]
) -> rpc.FinishedTask:
    """Return the JSON view of a finished task, from its logged creation and the `end` event logged at time `at`."""
    timing = end.timing
    migration = task.migration
    item: rpc.FinishedTask = {
        "task_id": task.task_id,
        "kind": task.type,
        "status": end.task_status.value,
        "finish_reason": end.finish_reason,
        "error": end.error_message,
        "model": model,
        "instance_id": task.instance_id,
        "hosts": list(hosts),
        "client": task.client,
        "finished_at": format_rfc3339(at),
        "seconds": end.seconds or None,
        "load_seconds": timing.load_seconds if timing else None,
        "queue_seconds": timing.queue_seconds if timing else None,
        "prefill_seconds": timing.prefill_seconds if timing else None,
        "decode_seconds": timing.decode_seconds if timing else None,
        "prompt_tokens": timing.prompt_tokens if timing else task.prompt_tokens,
        "cached_tokens": timing.cached_tokens if timing else None,
        "tokens": end.tokens,
        "tokens_per_second": None,
    }
    if migration is not None:
        item["resumes"] = migration.task_id
        item["pause_seconds"] = migration.pause_seconds
    if task.transfer is not None:
        item["transfer_seconds"] = round(task.transfer.total_seconds, 3)
    if timing is not None:
        _add_derived_timings(item, timing, decode_steps=count_decode_steps(task, end))
        if timing.measures_misses:
            item["measures_misses"] = True
        if timing.loop:
            item["loop"] = timing.loop
    return item


def _add_derived_timings(item: rpc.FinishedTask, timing: RequestTiming, decode_steps: int) -> None:
    """Set the total time, the decode rate and the cost of a cache miss from the phase timings."""
    phase_seconds = (timing.load_seconds, timing.queue_seconds, timing.prefill_seconds, timing.decode_seconds)
    item["seconds"] = round(sum(phase_seconds) + item.get("pause_seconds", 0) + item.get("transfer_seconds", 0), 3)
    if timing.decode_seconds and decode_steps:
        item["tokens_per_second"] = round(decode_steps / timing.decode_seconds, 1)
    if (miss := timing.cache_miss) is not None:
        # The miss cost the share of the prefill that went into computing the lost tokens again.
        prefilled_tokens = max(1, timing.prompt_tokens - timing.cached_tokens)
        lost_share = miss.lost_tokens / prefilled_tokens
        item["cache_miss"] = {**cache_miss_item(miss), "lost_seconds": round(timing.prefill_seconds * lost_share, 3)}


def cache_miss_item(miss: CacheMiss) -> rpc.CacheMiss:
    """Describe a cache miss."""
    return cast("rpc.CacheMiss", miss.model_dump())


def count_decode_steps(task: GenerationTask, end: TaskStatusUpdated) -> int:
    """Count the tokens of the decode phase. Prefill yields the first one, and those that a migration carried over."""
    carried_tokens = task.migration.tokens if task.migration else 0
    return max(0, (end.tokens or 0) - carried_tokens - 1)
