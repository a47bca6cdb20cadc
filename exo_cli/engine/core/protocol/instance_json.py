"""Stable JSON views of runners and instances. Sizes are in bytes, durations in seconds and times in RFC 3339.

A placement is a user's request to run a model, an instance fulfills it, and a runner is the process of one rank.
A placement is pending while it has lost its instance, and paused if the surviving processes stay loaded meanwhile.
"""

from collections.abc import Iterable
from datetime import datetime
from typing import cast

from exo_cli.engine.core.desired_state import describe_pending, desired_instances, spec_of
from exo_cli.engine.core.events import DownloadKind, DownloadProgress
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.health import Condition, ConditionKind, describe_condition
from exo_cli.engine.core.ids import instance_id_from_runner_id
from exo_cli.engine.core.instance import FailedPlan, Instance, Shard, display_value
from exo_cli.engine.core.lib.units import format_count
from exo_cli.engine.core.links import describe_blocked_port, find_blocked_hop
from exo_cli.engine.core.placement_options import InstanceOptions, option_values
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.device_json import reservation_items
from exo_cli.engine.core.protocol.fallback_json import fallback_items
from exo_cli.engine.core.runners import SERVING, RunnerFailed, RunnerLoading
from exo_cli.engine.core.state import Failures, Runner, State, find_compiling_node

_STATUS_DESCRIPTIONS = {
    "RunnerIdle": "has started",
    "RunnerConnecting": "is connecting",
    "RunnerConnected": "is connected",
    "RunnerLoading": "is loading",
    "RunnerLoaded": "has loaded",
    "RunnerWarmingUp": "is warming up",
    "RunnerReady": "is ready",
    "RunnerRunning": "is ready",
    "RunnerShuttingDown": "is shutting down",
    "RunnerShutdown": "has shut down",
    "RunnerFailed": "has failed",
}


def runner_items(state: State) -> list[rpc.Runner]:
    """Return the JSON view of every runner, ordered by instance and rank, with orphaned runners last."""
    items: list[rpc.Runner] = []
    placed_ids: set[str] = set()
    for instance in state.instances.values():
        for runner_id in instance.runner_ids:
            placed_ids.add(runner_id)
            items.append(runner_item(state, runner_id, instance))
    items += [runner_item(state, runner_id, None) for runner_id in state.runners if runner_id not in placed_ids]
    return items


def pending_runner_items(state: State) -> list[rpc.Runner]:
    """Return one placeholder row for each pending placement, without a node or a status."""
    return [
        {
            **runner_item(state, pending.instance.instance_id, pending.instance),
            "since": format_rfc3339(pending.since),
            "error": describe_pending(state, pending),
            "pending_reason": pending.reason.value,
        }
        for pending in state.pending_placements.values()
    ]


def paused_runner_items(state: State) -> list[rpc.Runner]:
    """Return a row for each still-loaded process of a paused placement. A node that restarted or left has none."""
    items: list[rpc.Runner] = []
    for pending in state.pending_placements.values():
        for shard, incarnation in zip(pending.instance.shards, pending.incarnations, strict=False):
            node = state.nodes.get(shard.node_id)
            has_same_process = node is not None and node.incarnation == incarnation
            has_row_already = shard.runner_id in state.runners  # from `runner_items`
            if has_same_process and not has_row_already:
                item = runner_item(state, shard.runner_id, pending.instance)
                items.append({**item, "since": format_rfc3339(pending.since), "process": "paused"})
    return items


def add_process_findings(items: list[rpc.Runner], conditions: Iterable[Condition]) -> None:
    """Edit `items` in place: add a row for each process not in the state, and mark runners that have no process."""
    for condition in conditions:
        error = describe_condition(condition)
        if condition.kind is ConditionKind.RUNNER_UNTRACKED:
            item = runner_item(State(), condition.subject, None)  # a blank row for that runner ID
            since = format_rfc3339(condition.since)
            items.append({**item, "node_id": condition.node_id, "since": since, "error": error, "process": "untracked"})
        elif condition.kind is ConditionKind.RUNNER_MISSING:
            for item in items:
                if item["runner_id"] == condition.subject and item["status"]:  # A placeholder row has no status.
                    item["error"] = error
                    item["process"] = "missing"


def runner_item(state: State, runner_id: str, instance: Instance | None) -> rpc.Runner:
    """Return the JSON view of a runner. An orphaned one has no `instance`."""
    runner = _find_displayed_runner(state, runner_id, instance)
    error, cause = _find_runner_error(state, runner_id, instance)
    item: rpc.Runner = {
        "runner_id": runner_id,
        "instance_id": instance.instance_id if instance else instance_id_from_runner_id(runner_id),
        "node_id": None,
        "model": None,
        "engine": None,
        "strategy": None,
        "rank": None,
        "world_size": None,
        "layers": None,
        "status": runner.status.type if runner else None,
        "since": format_rfc3339(runner.since) if runner else None,
        "error": error,
        "last_error": error,
        "failures": 0,
        "given_up": False,
    }
    if cause:
        item["cause"] = cause.value
    if instance is None:
        return item
    item["model"] = instance.served_card.model_id
    item["engine"] = instance.engine
    item["strategy"] = instance.strategy
    if failures := state.failures.get(instance.instance_id):
        item["failures"] = failures.count
        item["given_up"] = failures.terminal
        if not error and failures.runner_id == runner_id:
            # The runner's previous failure counts as its current error until it serves again.
            item["last_error"] = failures.last_error
            item["error"] = None if _is_serving(runner) else failures.last_error
    if shard := instance.shard_for_runner(runner_id):
        _add_shard_fields(item, state, instance, shard)
    return item


def _add_shard_fields(item: rpc.Runner, state: State, instance: Instance, shard: Shard) -> None:
    item["node_id"] = shard.node_id
    item["rank"] = shard.rank
    item["world_size"] = shard.world_size
    item["layers"] = [shard.start_layer, shard.end_layer]
    if shard.devices:
        item["reservations"] = reservation_items(shard)
    if fallbacks := fallback_items(state, instance, shard):
        item["fallbacks"] = fallbacks


def _is_serving(runner: Runner | None) -> bool:
    return runner is not None and runner.status.type in SERVING


def _find_displayed_runner(state: State, runner_id: str, instance: Instance | None) -> Runner | None:
    """Return the runner whose status to show. While rank 0 runs a request, every serving rank shows its status."""
    runner = state.runners.get(runner_id)
    if instance is None or not _is_serving(runner):
        return runner
    rank0 = state.runners.get(instance.runner_ids[0])
    if rank0 is not None and rank0.status.type == "RunnerRunning":
        return rank0
    return runner


def _find_runner_error(
    state: State, runner_id: str, instance: Instance | None
) -> tuple[str | None, FailureCause | None]:
    """Return the message and cause of a runner's failure, or else of the failed download that it waits for."""
    runner = state.runners.get(runner_id)
    if runner is not None and isinstance(runner.status, RunnerFailed) and runner.status.error_message:
        return runner.status.error_message, runner.status.cause
    if instance is None:
        return None, None
    for progress in state.downloads_of(instance):
        if progress.node_id != state.node_of_runner(runner_id):
            continue
        if error := _download_error(state, progress):
            return error, progress.cause
    return None, None


def instance_items(state: State) -> list[rpc.Instance]:
    """Return the JSON view of every instance and pending placement."""
    return [instance_item(state, instance) for instance in desired_instances(state)]


def instance_item(state: State, instance: Instance) -> rpc.Instance:
    """Return the JSON view of an instance, with its status, progress and options. A pending one has no runners."""
    pending = state.pending_placements.get(instance.placement_id)
    status, progress = instance_status(state, instance)
    options = {key: display_value(value) for key, value in option_values(instance, InstanceOptions).items()}
    item: rpc.Instance = {
        "instance_id": instance.instance_id,
        "model": instance.served_card.model_id,
        "status": status,
        "strategy": instance.strategy,
        "engine": instance.engine,
        "context_tokens": instance.context_tokens,
        "keep_alive_seconds": instance.keep_alive_seconds,
        "placement_id": instance.placement_id,
        "reschedule": spec_of(state, instance).reschedule,
        "pending_reason": pending.reason.value if pending else None,
        "runners": [],
        "nodes": [],
        "node_names": [] if pending else list(map(state.name_of, instance.node_ids)),
        "progress": progress,
        "error": _find_instance_error(state, instance),
    }
    if original_tokens := instance.shortened_from_tokens:
        item["shortened_from_tokens"] = original_tokens
    if instance.is_pinned:
        item["pin"] = True
    if instance.is_terminating:
        item["terminating"] = True
    if instance.failed_plans:
        item["replaced_because"] = _describe_failed_plan(state, instance.failed_plans[-1])
    elif instance.dropped_drafts and instance.replaces:
        item["replaced_because"] = f"{instance.dropped_drafts.dropped_source} was turned off"
    if not pending:
        _add_layout_fields(item, instance)
    fallbacks = [fallback for shard in instance.shards for fallback in fallback_items(state, instance, shard)]
    if fallbacks and status == "ready":
        item["fallbacks"] = fallbacks
    if instance.adapter:
        item["base_model"] = instance.model_card.model_id
    return cast("rpc.Instance", {**item, **options})


def _add_layout_fields(item: rpc.Instance, instance: Instance) -> None:
    item["runners"] = list(instance.runner_ids)
    item["nodes"] = list(instance.node_ids)
    if instance.shares:
        item["shares"] = list(instance.shares)
    if reservations := [part for shard in instance.shards for part in reservation_items(shard)]:
        item["reservations"] = reservations


def _find_instance_error(state: State, instance: Instance) -> str | None:
    """Return the error of a failed download, or else the last failure of a runner."""
    for progress in state.downloads_of(instance):
        if error := _download_error(state, progress):
            return error
    failures = state.failures.get(instance.instance_id)
    return failures.last_error if failures else None


def _describe_failed_plan(state: State, failed: FailedPlan) -> str:
    host = state.name_of(failed.node_id)
    memory = {FailureCause.HOST_MEMORY: "RAM", FailureCause.DEVICE_MEMORY: "GPU memory"}.get(failed.cause)
    return f"it ran out of {memory} on {host}" if memory else f"it kept failing on {host}"


def deleting_instance_item(state: State, instance_id: str) -> rpc.Instance:
    """Return the JSON view of a deleted instance whose runners may still be shutting down."""
    runner_ids = [runner_id for runner_id in state.runners if instance_id_from_runner_id(runner_id) == instance_id]
    return {
        "instance_id": instance_id,
        "status": "deleting",
        "progress": f"{format_count(len(runner_ids), 'runner')} shutting down" if runner_ids else "deleted",
        "runners": runner_ids,
    }


def deleting_instance_items(state: State) -> list[rpc.Instance]:
    """Return the JSON view of every deleted instance that still has runners."""
    instance_ids = dict.fromkeys(instance_id_from_runner_id(runner_id) for runner_id in state.runners)
    desired_ids = {instance.instance_id for instance in desired_instances(state)}
    return [
        deleting_instance_item(state, instance_id) for instance_id in instance_ids if instance_id not in desired_ids
    ]


def needed_downloads(state: State, node_id: str) -> dict[str, DownloadProgress]:
    """Return a node's downloads by model, without the entries that deleted instances leave in the state."""
    needed = {card.model_id for instance in state.instances.values() for card in instance.cards_on_node(node_id)}
    return {
        model_id: entry
        for model_id, entry in state.downloads.get(node_id, {}).items()
        if model_id in needed or entry.kind == DownloadKind.ONGOING
    }


def _download_error(state: State, progress: DownloadProgress) -> str | None:
    """Return the message for a failed download, or None if it has not failed."""
    if progress.kind != DownloadKind.FAILED:
        return None
    if progress.cause:  # Only a local model has a cause: its files are missing, unreadable or changed.
        return f"on {state.name_of(progress.node_id)}, {progress.error_message}"
    return f"download on {progress.node_id} failed: {progress.error_message}"


def instance_status(state: State, instance: Instance) -> tuple[str, str]:
    """Return an instance's status (pending, downloading, loading, ready or failed) and a progress message."""
    if (pending := state.pending_placements.get(instance.placement_id)) is not None:
        return "pending", describe_pending(state, pending)
    failures = state.failures.get(instance.instance_id)
    if failures is not None and failures.terminal:
        return "failed", f"{failures.summary}: {_describe_last_error(state, failures)}"
    runners = [state.runners.get(runner_id) for runner_id in instance.runner_ids]
    if all(map(_is_serving, runners)):
        if instance.is_terminating:
            return "ready", "finishing its requests before it is deleted"
        return "ready", f"{len(runners)}/{len(runners)} runners ready"
    if download_status := _find_download_status(state, instance):
        return download_status
    for runner in runners:
        if runner is not None and isinstance(runner.status, RunnerLoading):
            if instance.is_foreign:  # Its count only signals that the load is active.
                return "loading", "waiting for its server"
            return "loading", f"loading layer {runner.status.layers_loaded}/{runner.status.total_layers}"
    if compiling := describe_compiling(state, instance):
        return "loading", compiling
    if blocked_edge := find_blocked_hop(state, instance):
        return "loading", describe_blocked_port(state, blocked_edge)
    if failures is not None:
        return "loading", _describe_restart(state, failures)
    if rank_statuses := _describe_ranks(runners):
        return "loading", rank_statuses
    return "pending", "waiting for runners"


def describe_compiling(state: State, instance: Instance) -> str | None:
    """Say where an instance waits for GPU kernels, or return None if it does not."""
    if (node_id := find_compiling_node(state, instance)) is None:
        return None
    return f"compiling GPU kernels on {state.name_of(node_id)} for the first time, which can take minutes"


def _find_download_status(state: State, instance: Instance) -> tuple[str, str] | None:
    """Return the status and progress message of an instance with an ongoing or failed download, or else None."""
    # Permanent failures sort first, so that they take precedence over downloads in progress.
    for progress in sorted(state.downloads_of(instance), key=lambda download: not download.permanent):
        if progress.kind == DownloadKind.ONGOING:
            percent = 100 * progress.downloaded_bytes // max(1, progress.total_bytes)
            return "downloading", f"downloading {percent} % on {progress.node_id}"
        if error := _download_error(state, progress):
            status = "failed" if progress.permanent else "downloading"
            return status, error
    return None


def _describe_ranks(runners: Iterable[Runner | None]) -> str:
    return ", ".join(
        f"rank {rank} {_STATUS_DESCRIPTIONS[runner.status.type]}"
        for rank, runner in enumerate(runners)
        if runner is not None
    )


def _describe_restart(state: State, failures: Failures) -> str:
    has_failed_repeatedly = failures.n_own > 1  # `n_own` leaves out network errors
    streak = f"; it has {failures.summary}" if has_failed_repeatedly else ""
    return f"restarting after: {_describe_last_error(state, failures)}{streak}"


def _describe_last_error(state: State, failures: Failures) -> str:
    node = state.nodes.get(state.node_of_runner(failures.runner_id) or "")
    return f"{failures.last_error} (on {node.facts.name})" if node else str(failures.last_error)


def format_rfc3339(at: datetime | None) -> str | None:
    """Format a timestamp as RFC 3339 with millisecond precision."""
    return None if at is None else at.isoformat(timespec="milliseconds").replace("+00:00", "Z")
