"""Extract availability signals, the input of incident tracking, from events and snapshots.

A signal depends only on one event and the state before it.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from typing import Any, Final, Literal, NamedTuple

from exo_cli.engine.core.desired_state import describe_pending_reason, desired_instances, placement_instances, spec_of
from exo_cli.engine.core.events import (
    ConditionCleared,
    ConditionRaised,
    DeleteReason,
    DownloadKind,
    DownloadProgress,
    InstanceCreated,
    InstanceDeleted,
    NodeDownloadProgress,
    NodeGatheredInfo,
    NodeJoined,
    NodeRefused,
    NodeTimedOut,
    PlacementBlocked,
    PlacementDeleted,
    PlacementRestored,
    Record,
    RunnerStatusUpdated,
    TaskCreated,
    TaskStatusUpdated,
    TermStarted,
    TopologyEdgeCreated,
    TopologyEdgeDeleted,
)
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.health import CONDITION_TYPES, Condition, ConditionKind
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.units import format_elapsed
from exo_cli.engine.core.links import diagnose_link, find_blocked_hop
from exo_cli.engine.core.placement.command_line import format_place_command
from exo_cli.engine.core.protocol.instance_json import format_rfc3339
from exo_cli.engine.core.runners import SERVING, RunnerFailed, RunnerShutdown
from exo_cli.engine.core.scheduler.model_specs import restore_command, without_node_constraints
from exo_cli.engine.core.state import State, is_serving
from exo_cli.engine.core.tasks import ACTIVE_TASK_STATUSES, GENERATION_TYPES, TaskStatus, TextEmbedding, TextGeneration
from exo_cli.engine.core.topology import Edge, NodeFacts, address_host, edge_key

MAX_ERROR_CHARS = 400
_RANK = re.compile(r"\brank (\d{1,4})\b")
_OUT_OF_MEMORY = re.compile(r"(?i)malloc\]|out of memory|MemoryError|cannot allocate memory")
_OUT_OF_DISK = re.compile(r"(?i)no space left|not enough disk space|disk (is )?full")
_TIMEOUT = re.compile(r"(?i)no progress|stall|timed out|timeout")
_SIGKILL = 9

SignalKind = Literal[
    "snapshot",
    "clock_set_back",
    "node_reported",
    "node_lost",
    "node_refused",
    "link_lost",
    "port_blocked",
    "link_restored",
    "master_changed",
    "cluster_recovered",
    "instance_created",
    "instance_ready",
    "instance_down",
    "instance_retried",
    "instance_deleted",
    "instance_lost",
    "placement_pending",
    "placement_blocked",
    "placement_deleted",
    "runner_failed",
    "files_damaged",
    "download_failed",
    "download_completed",
    "task_failed",
    "task_migrated",
    "condition_raised",
    "condition_cleared",
]


class Signal(NamedTuple):
    """A change in availability. Each kind sets only the fields that apply to it.

    Attributes:
        served_id: The model that requests name, which is the adapter if the instance has one.
        detail: An error message, a reason, or a node's name.
        remedy: The `Hint` that cures a fault whose cause is in `detail`.
        peer_id: The node at the other end of a connection, or the new master.
        endpoints: All hosts that a node listens on, if known. `addresses` has the advertised one.
        path: The location of a local model.
        placement_ids: The placements that still exist after a snapshot or a deletion.
        is_network: The runner failed because it lost its connection to another rank.
        failure_cause: Why a runner or download failed. If the log has none, it is inferred from the message.
        is_repeat: The failure was already reported, by another rank or before a snapshot.
        is_timeout: The runner or download failed because it made no progress.
        task_ids: The requests that were running on the instance.
        files: The damaged files that a download replaces.
        place_commands: The commands that would place a lost instance again: as it was, and on any nodes.
        conditions: As JSON, the condition that was raised or cleared, or all those of a snapshot.
    """

    kind: SignalKind
    node_id: str = ""
    instance_id: str = ""
    model_id: str = ""
    served_id: str = ""
    placement_id: str = ""
    detail: str = ""
    peer_id: str = ""
    path: str = ""
    pause_seconds: float = 0.0
    incarnation: int = 0
    is_network: bool = False
    failure_cause: FailureCause | None = None
    is_repeat: bool = False
    addresses: tuple[str, ...] = ()
    endpoints: tuple[str, ...] = ()
    node_ids: tuple[str, ...] = ()
    instance_ids: tuple[str, ...] = ()
    placement_ids: tuple[str, ...] = ()
    runner_ids: tuple[str, ...] = ()
    task_ids: tuple[str, ...] = ()
    is_timeout: bool = False
    files: tuple[str, ...] = ()
    conditions: tuple[str, ...] = ()
    is_client: bool = False
    remedy: str = ""
    boot_id: str = ""
    is_stopping: bool = False
    is_on_demand: bool = False
    had_clean_stop: bool = False
    place_commands: tuple[str, ...] = ()


def summarize_error(message: str | None) -> str:
    """Shorten an error to its first and last lines. After a crash, the last line of output names the exception."""
    lines = [line.strip() for line in (message or "").strip().splitlines()] or ["no reason given"]
    text = lines[0] if len(lines) == 1 else f"{lines[0]} {lines[-1]}"
    return text if len(text) <= MAX_ERROR_CHARS else f"{text[: MAX_ERROR_CHARS - 3]}..."


def iter_snapshot_signals(state: State) -> Iterator[Signal]:
    """Yield the signals that bring a tracker up to date with a snapshot."""
    placement_ids = tuple(instance.placement_id for instance in desired_instances(state))
    yield Signal(
        "snapshot",
        node_ids=tuple(state.nodes),
        instance_ids=tuple(state.instances),
        placement_ids=placement_ids,
        conditions=tuple(condition.model_dump_json() for condition in state.conditions),
    )
    for node_id, node in state.nodes.items():
        yield _make_node_signal(node_id, node.facts, node.incarnation)
    for instance in state.instances.values():
        yield _make_instance_signal(instance)
        if is_serving(state, instance):
            yield Signal("instance_ready", instance_id=instance.instance_id)
        elif (failures := state.failures.get(instance.instance_id)) is not None:
            # Rebuild the last failure from the summary. It counts as a network error only if all the failures were.
            is_network = failures.network_count == failures.count
            status = RunnerFailed(error_message=failures.last_error, is_network_error=is_network, cause=failures.cause)
            yield _make_failure_signal(state, instance, failures.runner_id, status)._replace(is_repeat=True)
    for pending in state.pending_placements.values():
        yield _make_pending_signal(pending.instance, f"its instance on {', '.join(pending.node_names)} was lost")
    for downloads in state.downloads.values():
        for progress in downloads.values():
            if (signal := _make_download_signal(progress)) is not None:
                yield signal._replace(is_repeat=True)
    for condition in state.conditions:
        yield _make_condition_signal(state, "condition_raised", condition)


def make_clock_signal(state: State, record: Record, previous_at: datetime) -> Signal:
    """Return the signal for a record that is dated before its predecessor. Masters date the records."""
    step = f"from {format_rfc3339(previous_at)} to {format_rfc3339(record.at)}"
    if type(record.event) is TermStarted and record.event.master != state.master:
        amount = format_elapsed((previous_at - record.at).total_seconds())
        cause = f"its clock is {amount} behind that of the last master, {state.master}, so time went {step}"
        return Signal("clock_set_back", record.event.master, detail=cause)
    return Signal("clock_set_back", state.master, detail=f"its clock went {step}")


def _make_condition_signal(state: State, kind: SignalKind, condition: Condition) -> Signal:
    """Return a condition's signal. Its `peer_id` is the master, whose clock timestamps the record."""
    return Signal(kind, condition.node_id, peer_id=state.master, conditions=(condition.model_dump_json(),))


def _make_node_signal(node_id: str, facts: NodeFacts, incarnation: int) -> Signal:
    """Return a "node_reported" signal with a node's name, advertised addresses and endpoints (all that it listens on).

    Ports are dropped, because a node may listen on a different port after each start.
    """
    # An advertised address that has no port is kept whole. An endpoint is always `host:port`.
    addresses = tuple(sorted({address.rpartition(":")[0] or address for address in facts.addresses}))
    signal = Signal("node_reported", node_id, detail=facts.name, incarnation=incarnation, addresses=addresses)
    boot_id = facts.host.boot_id if facts.host else ""
    signal = signal._replace(is_client=facts.is_client, boot_id=boot_id, is_stopping=facts.is_stopping)
    signal = signal._replace(is_on_demand=facts.is_on_demand)
    # The first endpoint is the advertised address. If no network interface has that address, the machine has lost it.
    knows_interfaces = any(endpoint.interface for endpoint in facts.endpoints)
    has_lost_advertised_address = knows_interfaces and not facts.endpoints[0].interface
    if has_lost_advertised_address:
        # Omit the endpoints. They may include the node's next address, which would then not be recognized as new.
        return signal
    return signal._replace(endpoints=tuple(endpoint.address.rpartition(":")[0] for endpoint in facts.endpoints))


def _make_instance_signal(instance: Instance) -> Signal:
    return Signal(
        "instance_created",
        instance_id=instance.instance_id,
        model_id=instance.model_card.model_id,
        served_id=instance.served_card.model_id,
        placement_id=instance.placement_id,
        path=instance.model_card.path or "",
        node_ids=instance.node_ids,
        runner_ids=instance.runner_ids,
    )


def _make_pending_signal(instance: Instance, cause: str) -> Signal:
    return _make_instance_signal(instance)._replace(kind="placement_pending", detail=cause)


def _make_failure_signal(state: State, instance: Instance, runner_id: str, status: RunnerFailed) -> Signal:
    """Return the signal for a failed runner: "port_blocked" if that explains a network error, else "runner_failed"."""
    message = status.error_message or ""
    node_id = state.node_of_runner(runner_id) or ""
    is_network = bool(status.is_network_error)
    blocked_edge = find_blocked_hop(state, instance) if is_network else None
    if blocked_edge is not None:
        return _make_link_signal("port_blocked", blocked_edge, (instance.instance_id,))

    # In the message, replace each "rank N" with that rank's node.
    node_by_rank = {str(rank): rank_node_id for rank, rank_node_id in enumerate(instance.node_ids)}
    message_with_nodes = _RANK.sub(lambda match: node_by_rank.get(match[1], match[0]), message)
    detail = summarize_error(message_with_nodes)
    # Without a logged cause, infer a memory shortage from the message, or from a likely OOM kill.
    cause = status.cause
    if cause is None and _OUT_OF_MEMORY.search(message):
        cause = FailureCause.HOST_MEMORY
    if cause is None and status.signal == _SIGKILL and _is_low_on_memory(state, node_id):
        cause = FailureCause.HOST_MEMORY
        detail = f"{detail}, while {node_id} was out of memory"
    return Signal(
        "runner_failed",
        node_id,
        instance.instance_id,
        detail=detail,
        peer_id=_find_lost_peer(message, node_id, node_by_rank) if is_network else "",
        is_network=is_network,
        failure_cause=cause,
        is_repeat=_has_failed_sibling(state, instance, runner_id),
        is_timeout=cause is FailureCause.STALL or bool(_TIMEOUT.search(message)),
        runner_ids=(runner_id,),
        task_ids=_list_active_requests(state, instance.instance_id),
    )


def _find_lost_peer(message: str, node_id: str, node_by_rank: Mapping[str, str]) -> str:
    """Return the node that `node_id` lost: the first other rank in the error, or the only other rank, or else ""."""
    candidates = [node_by_rank[rank] for rank in _RANK.findall(message) if rank in node_by_rank]
    if len(node_by_rank) == 2:
        candidates += node_by_rank.values()
    return next((candidate for candidate in candidates if candidate != node_id), "")


def _has_failed_sibling(state: State, instance: Instance, runner_id: str) -> bool:
    siblings = (state.runners.get(sibling_id) for sibling_id in instance.runner_ids if sibling_id != runner_id)
    return any(sibling is not None and type(sibling.status) is RunnerFailed for sibling in siblings)


def _is_low_on_memory(state: State, node_id: str) -> bool:
    node = state.nodes.get(node_id)
    return node is not None and node.facts.memory_available_bytes * 16 < node.facts.memory_bytes


def _make_link_signal(kind: SignalKind, edge: Edge, instance_ids: tuple[str, ...] = ()) -> Signal:
    cause, remedy = diagnose_link(edge.model_copy(update={"is_broken": kind == "link_lost"}), edge.source, edge.sink)
    signal = Signal(kind, edge.sink, detail=cause, remedy=remedy, peer_id=edge.source, addresses=(edge.address,))
    return signal._replace(instance_ids=instance_ids)


def _make_download_signal(progress: DownloadProgress) -> Signal | None:
    if progress.kind is DownloadKind.FAILED:
        error = summarize_error(progress.error_message)
        is_disk_full = bool(progress.missing_disk_bytes or _OUT_OF_DISK.search(error))
        signal = Signal("download_failed", progress.node_id, model_id=progress.model_id, detail=error)
        cause = FailureCause.DISK_FULL if is_disk_full else progress.cause
        return signal._replace(failure_cause=cause, is_timeout=bool(_TIMEOUT.search(error)))
    if progress.kind is DownloadKind.COMPLETED:
        return Signal("download_completed", progress.node_id, model_id=progress.model_id)
    return None


def _on_download_progress(_state: State, event: NodeDownloadProgress) -> Signal | None:
    """Signal a download's failure or completion, and any damaged files that it replaces. Otherwise return None."""
    progress = event.download_progress
    signal = _make_download_signal(event.download_progress)
    if not progress.damaged_files:
        return signal
    signal = signal or Signal("files_damaged", progress.node_id, model_id=progress.model_id)
    return signal._replace(files=progress.damaged_files)


def _list_active_requests(state: State, instance_id: str) -> tuple[str, ...]:
    return tuple(
        task_id
        for task_id, task in state.tasks.items()
        if task.instance_id == instance_id
        and type(task) in GENERATION_TYPES
        and task.task_status in ACTIVE_TASK_STATUSES
    )


def _on_runner_status(state: State, event: RunnerStatusUpdated) -> Signal | None:
    """Signal a runner's failure, a retry after the last one, or a change in whether its instance serves."""
    status = event.runner_status
    if type(status) is RunnerShutdown:
        for instance_id, failures in state.failures.items():
            if failures.terminal and failures.runner_id == event.runner_id:  # The cluster does not retry this itself.
                return Signal("instance_retried", instance_id=instance_id)
    previous = state.runners.get(event.runner_id)
    was_serving = previous is not None and previous.status.type in SERVING
    is_now_serving = status.type in SERVING
    if was_serving == is_now_serving and type(status) is not RunnerFailed:
        return None  # The common case: availability is unchanged.
    if (instance := state.instance_of_runner(event.runner_id)) is None:
        return None
    if type(status) is RunnerFailed:
        return _make_failure_signal(state, instance, event.runner_id, status)
    if not is_serving(state, instance, ignoring=event.runner_id):
        return None  # Another runner keeps the instance down either way.
    instance_id = instance.instance_id
    if was_serving:
        return Signal("instance_down", instance_id=instance_id, task_ids=_list_active_requests(state, instance_id))
    return Signal("instance_ready", instance_id=instance_id)


def _on_instance_deleted(state: State, event: InstanceDeleted) -> Signal:
    """Signal an instance's deletion, and list its placement in `placement_ids` if the placement survives.

    `node_id` is the node whose forced drain deleted it, if any.
    """
    task_ids = _list_active_requests(state, event.instance_id)
    signal = Signal("instance_deleted", instance_id=event.instance_id, detail=event.reason.value, task_ids=task_ids)
    instance = state.instances.get(event.instance_id)
    if instance is None:
        return signal
    if event.reason is DeleteReason.EVICTED:
        forced_ids = (key for key, cordon in state.cordons.items() if cordon.ends_after_seconds is not None)
        signal = signal._replace(node_id=next((key for key in forced_ids if key in instance.node_ids), ""))
    if instance.is_terminating and event.reason is DeleteReason.NODE_LOST:
        return signal._replace(detail=DeleteReason.DRAINED.value)
    spec = spec_of(state, instance)
    if event.reason is DeleteReason.NODE_LOST and not (spec.reschedule or event.awaits_nodes or instance.is_adopted):
        command = restore_command(state, instance)
        place_commands = format_place_command(command), format_place_command(without_node_constraints(command))
        signal = signal._replace(place_commands=place_commands)
    has_other_instance = len(placement_instances(state, instance.placement_id)) > 1  # `state` precedes the deletion.
    placement_survives = event.leaves_pending(spec) or has_other_instance
    return signal._replace(placement_ids=(instance.placement_id,)) if placement_survives else signal


def _on_placement_blocked(_state: State, event: PlacementBlocked) -> Signal:
    reason = describe_pending_reason(event.reason, event.missing_bytes)
    return Signal("placement_blocked", placement_id=event.placement_id, detail=reason)


def _on_placement_restored(state: State, event: PlacementRestored) -> Signal:
    declaration = state.declarations.get(event.instance.served_card.model_id)
    if declaration is not None and declaration.error_message:
        return _make_pending_signal(event.instance, "it had made room for a version that cannot load")
    return _make_pending_signal(event.instance, "it was placed during a partition")


def _on_task_created(_state: State, event: TaskCreated) -> Signal | None:
    """Signal a request that resumes an interrupted one (a migration). Return None for any other task."""
    task = event.task
    if type(task) is not TextGeneration and type(task) is not TextEmbedding:
        return None
    migration = task.migration
    if migration is None:
        return None
    return Signal(
        "task_migrated",
        instance_id=migration.instance_id,
        detail=migration.cause.replace("_", " "),
        pause_seconds=migration.pause_seconds,
        task_ids=(migration.task_id, event.task_id),
    )


def _on_task_status(state: State, event: TaskStatusUpdated) -> Signal | None:
    if event.task_status is not TaskStatus.FAILED:
        return None
    task = state.tasks.get(event.task_id)
    if task is None or type(task) not in GENERATION_TYPES:
        return None
    return Signal("task_failed", instance_id=task.instance_id, task_ids=(event.task_id,))


def _on_node_joined(state: State, event: NodeJoined) -> Signal:
    signal = _make_node_signal(event.node_id, event.facts, event.incarnation)
    return signal._replace(peer_id=state.master, had_clean_stop=event.facts.had_clean_stop)


def _on_node_timed_out(state: State, event: NodeTimedOut) -> Signal | None:
    node = state.nodes.get(event.node_id)
    if node is not None and node.facts.is_client:
        return None  # a client may come and go
    return Signal("node_lost", event.node_id, detail=event.reason, peer_id=state.master)


def _on_node_info(state: State, event: NodeGatheredInfo) -> Signal | None:
    """Signal a node's clean shutdown, or a change in its name or addresses. Ignore client nodes."""
    if event.facts.is_client:
        return None
    if event.facts.is_stopping and len(state.nodes) > 1:  # Nobody misses a lone node, so only its restart is reported.
        return Signal("node_lost", event.node_id, detail="stopped")
    node = state.nodes.get(event.node_id)
    signal = _make_node_signal(event.node_id, event.facts, node.incarnation if node is not None else 0)
    is_unchanged = node is not None and signal == _make_node_signal(event.node_id, node.facts, node.incarnation)
    return None if is_unchanged else signal


def _on_node_refused(_state: State, event: NodeRefused) -> Signal:
    diagnostic = CONDITION_TYPES[ConditionKind.VERSION_MISMATCH].template.fill(host=event.node_id)
    cause, remedy = diagnostic.add_evidence(f"peer protocol {event.protocol}, not {event.own_protocol}")
    return Signal("node_refused", event.node_id, detail=cause, remedy=remedy)


def _on_edge_changed(state: State, event: TopologyEdgeCreated | TopologyEdgeDeleted) -> Signal | None:
    """Return the signal for a link that was lost, blocked or restored, or None if the change does not matter."""
    edge = event.edge
    old_edge = state.edges.get(edge_key(edge.source, edge.sink, edge.address))
    if type(event) is TopologyEdgeDeleted or edge.is_broken:
        # A link that was already broken, or was never measured, cannot be lost.
        was_working = old_edge is not None and not old_edge.is_broken and old_edge.rtt_seconds is not None
        return _make_link_fault_signal(state, "link_lost", edge) if was_working else None
    if edge.blocked_port is not None:
        return _make_link_fault_signal(state, "port_blocked", edge)
    was_usable = old_edge is not None and old_edge.carries_ring
    return None if was_usable else _make_link_signal("link_restored", edge)


def _make_link_fault_signal(state: State, kind: Literal["link_lost", "port_blocked"], edge: Edge) -> Signal | None:
    """Return a signal that lists the instances affected by a faulty link, or None if no instance is affected."""
    affected_ids = tuple(
        instance_id
        for instance_id, instance in state.instances.items()
        if _is_affected_by_link(state, instance, edge, is_lost=kind == "link_lost")
    )
    return _make_link_signal(kind, edge, affected_ids) if affected_ids else None


def _is_affected_by_link(state: State, instance: Instance, edge: Edge, is_lost: bool) -> bool:
    """Return whether a faulty link affects the ring of connections between an instance's ranks.

    `is_lost` is True if the link is down, and False if a firewall only blocks one of the link's ports.
    """
    if edge.source not in instance.node_ids or edge.sink not in instance.node_ids:
        return False
    sink_rank = instance.node_ids.index(edge.sink)
    sink_runner = state.runners.get(instance.runner_ids[sink_rank])
    listen_address = sink_runner.ring_endpoint if sink_runner else None
    ring_uses_link = address_host(listen_address or "") == address_host(edge.address)
    if is_serving(state, instance):
        return ring_uses_link and is_lost  # A firewall does not break established connections.
    return ring_uses_link or not listen_address  # A runner without an address may still choose this link.


def _on_term_started(state: State, event: TermStarted) -> Signal | None:
    if state.is_strict and event.is_takeover:  # Only `exo cluster recover` takes over a strict cluster.
        return Signal(
            "cluster_recovered", event.master, node_ids=tuple(key for key in state.voters if key != event.master)
        )
    if state.master in {"", event.master}:
        return None
    detail = "transfer" if state.successor == event.master else "election"
    return Signal("master_changed", state.master, detail=detail, peer_id=event.master)


SIGNAL_EXTRACTORS: Final[Mapping[type, Callable[[State, Any], Signal | None]]] = {
    RunnerStatusUpdated: _on_runner_status,
    InstanceCreated: lambda _, event: _make_instance_signal(event.instance),
    InstanceDeleted: _on_instance_deleted,
    PlacementBlocked: _on_placement_blocked,
    PlacementRestored: _on_placement_restored,
    PlacementDeleted: lambda _, event: Signal(
        "placement_deleted", placement_id=event.placement_id, detail=event.reason.value
    ),
    TaskCreated: _on_task_created,
    TaskStatusUpdated: _on_task_status,
    NodeDownloadProgress: _on_download_progress,
    NodeJoined: _on_node_joined,
    NodeGatheredInfo: _on_node_info,
    NodeTimedOut: _on_node_timed_out,
    NodeRefused: _on_node_refused,
    TopologyEdgeCreated: _on_edge_changed,
    TopologyEdgeDeleted: _on_edge_changed,
    TermStarted: _on_term_started,
    ConditionRaised: lambda state, event: _make_condition_signal(state, "condition_raised", event.condition),
    ConditionCleared: lambda state, event: _make_condition_signal(state, "condition_cleared", event.condition),
}
"""The extractor for each event type. It takes the state before the event."""
