"""Extract availability signals, the input of incident tracking, from events and snapshots.

A signal depends only on one event and the state before it, so the partitions of a log can be scanned in parallel.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from typing import Any, Final, Literal, NamedTuple

from exo_cli.engine.core.desired_state import describe_pending_reason, desired_instances, placement_instances
from exo_cli.engine.core.events import (
    DeleteReason,
    DownloadKind,
    DownloadProgress,
    InstanceCreated,
    InstanceDeleted,
    NodeDownloadProgress,
    NodeGatheredInfo,
    NodeJoined,
    NodeTimedOut,
    PlacementBlocked,
    PlacementDeleted,
    PlacementRestored,
    RunnerStatusUpdated,
    TaskCreated,
    TaskStatusUpdated,
    TermStarted,
)
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.runners import SERVING, RunnerFailed
from exo_cli.engine.core.state import State, is_serving
from exo_cli.engine.core.tasks import ACTIVE_TASK_STATUSES, GENERATION_TYPES, TaskStatus, TextEmbedding, TextGeneration
from exo_cli.engine.core.topology import NodeFacts

MAX_ERROR_CHARS = 400
# Format 1 logs mark a network error only by its message.
_FORMAT_1_NETWORK_ERROR = re.compile(r"rank \d+ (has lost|cannot join the ring|waited \S+ s for its group)")

SignalKind = Literal[
    "snapshot",
    "node_reported",
    "node_lost",
    "master_changed",
    "instance_created",
    "instance_ready",
    "instance_down",
    "instance_deleted",
    "placement_pending",
    "placement_blocked",
    "placement_deleted",
    "runner_failed",
    "download_failed",
    "download_completed",
    "task_failed",
    "task_migrated",
]


class Signal(NamedTuple):
    """A change in availability. Each kind sets only the fields that apply to it.

    Attributes:
        detail: An error message, a reason, or a node's name.
        path: The location of a local model.
        placement_ids: The placements that still exist after a snapshot or a deletion.
        is_network: The runner failed because it lost its connection to another rank.
        is_repeat: The failure was already reported, by another rank or before a snapshot.
        task_ids: The requests that were running on the instance.
    """

    kind: SignalKind
    node_id: str = ""
    instance_id: str = ""
    model_id: str = ""
    placement_id: str = ""
    detail: str = ""
    path: str = ""
    pause_seconds: float = 0.0
    incarnation: int = 0
    is_network: bool = False
    is_repeat: bool = False
    addresses: tuple[str, ...] = ()
    node_ids: tuple[str, ...] = ()
    instance_ids: tuple[str, ...] = ()
    placement_ids: tuple[str, ...] = ()
    runner_ids: tuple[str, ...] = ()
    task_ids: tuple[str, ...] = ()


SignalSink = Callable[[Signal, int, datetime | None], None]
"""Receives a signal with the index and time of its record."""


def summarize_error(message: str | None) -> str:
    """Shorten an error to its first and last lines. After a crash, the last line of output names the exception."""
    lines = [line.strip() for line in (message or "").strip().splitlines()] or ["no reason given"]
    text = " ".join([lines[0], *lines[1:][-1:]])
    return text if len(text) <= MAX_ERROR_CHARS else f"{text[: MAX_ERROR_CHARS - 3]}..."


def iter_snapshot_signals(state: State) -> Iterator[Signal]:
    """Yield the signals that bring a tracker up to date with a snapshot."""
    placement_ids = tuple(instance.placement_id for instance in desired_instances(state))
    yield Signal(
        "snapshot", node_ids=tuple(state.nodes), instance_ids=tuple(state.instances), placement_ids=placement_ids
    )
    for node_id, node in state.nodes.items():
        yield _make_node_signal(node_id, node.facts, node.incarnation)
    for instance in state.instances.values():
        yield _make_instance_signal(instance)
        if is_serving(state, instance):
            yield Signal("instance_ready", instance_id=instance.instance_id)
        elif (failures := state.failures.get(instance.instance_id)) is not None:
            status = RunnerFailed(
                error_message=failures.last_error, is_network_error=failures.network_count == failures.count
            )
            yield _make_failure_signal(state, instance, failures.runner_id, status)._replace(is_repeat=True)
    for pending in state.pending_placements.values():
        yield _make_pending_signal(pending.instance, f"its instance on {', '.join(pending.node_names)} was lost")
    for downloads in state.downloads.values():
        for progress in downloads.values():
            if (signal := _make_download_signal(progress)) is not None:
                yield signal._replace(is_repeat=True)


def _make_node_signal(node_id: str, facts: NodeFacts, incarnation: int) -> Signal:
    # Ports are ignored, because a node may listen on a different one after each start.
    addresses = tuple(sorted({address.rpartition(":")[0] or address for address in facts.addresses}))
    return Signal("node_reported", node_id, detail=facts.name, incarnation=incarnation, addresses=addresses)


def _make_instance_signal(instance: Instance) -> Signal:
    return Signal(
        "instance_created",
        instance_id=instance.instance_id,
        model_id=instance.model_card.model_id,
        placement_id=instance.placement_id,
        path=instance.model_card.path or "",
        node_ids=instance.node_ids,
        runner_ids=instance.runner_ids,
    )


def _make_pending_signal(instance: Instance, cause: str) -> Signal:
    return _make_instance_signal(instance)._replace(kind="placement_pending", detail=cause)


def _make_failure_signal(state: State, instance: Instance, runner_id: str, status: RunnerFailed) -> Signal:
    runners = (state.runners.get(sibling) for sibling in instance.runner_ids if sibling != runner_id)
    return Signal(
        "runner_failed",
        state.node_of_runner(runner_id) or "",
        instance.instance_id,
        detail=summarize_error(status.error_message),
        is_network=status.is_network_error or bool(_FORMAT_1_NETWORK_ERROR.search(status.error_message or "")),
        is_repeat=any(runner is not None and type(runner.status) is RunnerFailed for runner in runners),
        runner_ids=(runner_id,),
        task_ids=_list_active_requests(state, instance.instance_id),
    )


def _make_download_signal(progress: DownloadProgress) -> Signal | None:
    if progress.kind is DownloadKind.FAILED:
        error = summarize_error(progress.error_message)
        return Signal("download_failed", progress.node_id, model_id=progress.model_id, detail=error)
    if progress.kind is DownloadKind.COMPLETED:
        return Signal("download_completed", progress.node_id, model_id=progress.model_id)
    return None


def _list_active_requests(state: State, instance_id: str) -> tuple[str, ...]:
    return tuple(
        task_id
        for task_id, task in state.tasks.items()
        if task.instance_id == instance_id
        and type(task) in GENERATION_TYPES
        and task.task_status in ACTIVE_TASK_STATUSES
    )


def _on_runner_status(state: State, event: RunnerStatusUpdated) -> Signal | None:
    status, previous = event.runner_status, state.runners.get(event.runner_id)
    was_serving = previous is not None and previous.status.type in SERVING
    if was_serving == (status.type in SERVING) and type(status) is not RunnerFailed:
        return None  # the hot path
    if (instance := state.instance_of_runner(event.runner_id)) is None:
        return None
    if type(status) is RunnerFailed:
        return _make_failure_signal(state, instance, event.runner_id, status)
    if not is_serving(state, instance, ignoring=event.runner_id):
        return None
    instance_id = instance.instance_id
    if was_serving:
        return Signal("instance_down", instance_id=instance_id, task_ids=_list_active_requests(state, instance_id))
    return Signal("instance_ready", instance_id=instance_id)


def _on_instance_deleted(state: State, event: InstanceDeleted) -> Signal:
    task_ids = _list_active_requests(state, event.instance_id)
    signal = Signal("instance_deleted", instance_id=event.instance_id, detail=event.reason.value, task_ids=task_ids)
    instance = state.instances.get(event.instance_id)
    if instance is None or instance.placement is None:
        return signal
    is_rescheduled = event.reason is DeleteReason.NODE_LOST and instance.placement.reschedule
    survives = is_rescheduled or len(placement_instances(state, instance.placement_id)) > 1
    return signal._replace(placement_ids=(instance.placement_id,)) if survives else signal


def _on_placement_blocked(_state: State, event: PlacementBlocked) -> Signal:
    reason = describe_pending_reason(event.reason, event.missing_bytes)
    return Signal("placement_blocked", placement_id=event.placement_id, detail=reason)


def _on_task_created(_state: State, event: TaskCreated) -> Signal | None:
    task = event.task
    if (type(task) is not TextGeneration and type(task) is not TextEmbedding) or (migration := task.migration) is None:
        return None
    return Signal(
        "task_migrated",
        instance_id=migration.instance_id,
        detail=migration.cause.replace("_", " "),
        pause_seconds=migration.pause_seconds,
        task_ids=(migration.task_id,),
    )


def _on_task_status(state: State, event: TaskStatusUpdated) -> Signal | None:
    if event.task_status is not TaskStatus.FAILED:
        return None
    task = state.tasks.get(event.task_id)
    if task is None or type(task) not in GENERATION_TYPES:
        return None
    return Signal("task_failed", instance_id=task.instance_id, task_ids=(event.task_id,))


def _on_node_info(state: State, event: NodeGatheredInfo) -> Signal | None:
    node, facts = state.nodes.get(event.node_id), event.facts
    if node is not None and node.facts.name == facts.name and node.facts.addresses == facts.addresses:
        return None
    return _make_node_signal(event.node_id, facts, node.incarnation if node is not None else 0)


def _on_term_started(state: State, event: TermStarted) -> Signal | None:
    if state.master in {"", event.master}:
        return None
    is_transfer = state.successor == event.master
    reason = "a transfer was requested" if is_transfer else f"the master {state.master} stopped or was unreachable"
    return Signal("master_changed", state.master, detail=reason, node_ids=(event.master,))


SIGNAL_EXTRACTORS: Final[Mapping[type, Callable[[State, Any], Signal | None]]] = {
    RunnerStatusUpdated: _on_runner_status,
    InstanceCreated: lambda _, event: _make_instance_signal(event.instance),
    InstanceDeleted: _on_instance_deleted,
    PlacementBlocked: _on_placement_blocked,
    PlacementRestored: lambda _, event: _make_pending_signal(event.instance, "it was placed during a partition"),
    PlacementDeleted: lambda _, event: Signal(
        "placement_deleted", placement_id=event.placement_id, detail=event.reason.value
    ),
    TaskCreated: _on_task_created,
    TaskStatusUpdated: _on_task_status,
    NodeDownloadProgress: lambda _, event: _make_download_signal(event.download_progress),
    NodeJoined: lambda _, event: _make_node_signal(event.node_id, event.facts, event.incarnation),
    NodeGatheredInfo: _on_node_info,
    NodeTimedOut: lambda _, event: Signal("node_lost", event.node_id, detail=event.reason),
    TermStarted: _on_term_started,
}
"""The extractor for each event type. It takes the state before the event."""
