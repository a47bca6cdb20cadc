"""Instance lifecycle decisions for the decider: turn place, unload, delete and restart commands into events."""

from collections.abc import Collection

from exo_cli.engine.core.errors import ExitCode, Refused
from exo_cli.engine.core.events import (
    DeleteReason,
    DownloadKind,
    Event,
    InstanceCreated,
    InstanceDeleted,
    KeepAliveChanged,
    NodeDownloadProgress,
    RunnerStatusUpdated,
    TaskStatusUpdated,
)
from exo_cli.engine.core.ids import instance_id_in
from exo_cli.engine.core.placement import Plan, displaced, in_the_way, plan_for, with_those_in_use, without
from exo_cli.engine.core.placement.eligibility import is_expired, least_recently_used, staying
from exo_cli.engine.core.placement.engines import has_gpu, runs_on, runs_on_cpu
from exo_cli.engine.core.protocol.commands import (
    DeleteInstance,
    ForgetRunner,
    KeepInstance,
    PlaceInstance,
    RestartInstance,
    UnloadInstance,
)
from exo_cli.engine.core.runners import RunnerFailed, RunnerShutdown, RunnerShuttingDown
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import OPEN, TaskStatus

Decision = tuple[Event, ...] | Refused


def unchanged(state: State, wish: PlaceInstance) -> Instance | None:
    """Return an instance that already satisfies the command, unless the command requires a new one."""
    return None if wish.new else next(iter(fitting(state, wish)), None)


def fitting(state: State, wish: PlaceInstance) -> list[Instance]:
    """Return the instances that satisfy the command, ignoring `new` and preferring those not draining."""
    return list(staying(state, [instance for instance in state.instances.values() if _fits(instance, wish)]))


def _fits(instance: Instance, wish: PlaceInstance) -> bool:
    return (
        instance.model_card.model_id == wish.model_card.model_id
        and instance.engine == wish.engine
        and len(instance.shards) >= wish.min_nodes
        and (wish.strategy is None or wish.strategy == instance.strategy)
        and (not wish.nodes or set(instance.node_ids) <= set(wish.nodes))
        and (wish.layers is None or _shares(instance) == dict(zip(wish.nodes, wish.layers, strict=False)))
        and (wish.context_tokens is None or wish.context_tokens <= instance.context_tokens)
    )


def with_engine(state: State, wish: PlaceInstance, *, mlx_supported: bool = True) -> PlaceInstance:
    """Choose the engine for a command that does not specify one, and return the updated command.

    A model that is already placed keeps its engine. An unsplit GGUF model goes to llamacpp, unless mlx can run it and
    llamacpp does not fit or would leave a GPU unused. Everything else goes to mlx.
    """
    with_mlx, with_llamacpp = (wish.model_copy(update={"engine": name}) for name in ("mlx", "llamacpp"))
    for candidate in (with_llamacpp, with_mlx):
        if unchanged(state, candidate):
            return candidate
    is_unsharded_gguf = wish.model_card.source == "gguf" and wish.min_nodes == 1 and not (wish.strategy or wish.layers)
    pool = [node.facts for node_id, node in state.nodes.items() if not wish.nodes or node_id in wish.nodes]
    if not is_unsharded_gguf or not any(runs_on("llamacpp", candidate) for candidate in pool):
        return with_mlx
    if not mlx_supported or not any(runs_on("mlx", candidate) for candidate in pool):
        return with_llamacpp
    plan = planned(state, with_llamacpp)[1]
    if not isinstance(plan, Plan) or plan.missing_bytes:
        return with_mlx
    gpu_needs_mlx = any(
        has_gpu(candidate) and (not runs_on("llamacpp", candidate) or runs_on_cpu("llamacpp", candidate))
        for candidate in pool
    )
    return with_mlx if gpu_needs_mlx and plan.offer.on_cpu(plan.parts[0].node_id) else with_llamacpp


def _shares(instance: Instance) -> dict[str, int]:
    return {shard.node_id: len(shard.layers) for shard in instance.shards}


def placed(state: State, wish: PlaceInstance, command_id: str, busy: Collection[str]) -> Decision:
    """Return the events that place a model, evictions first; none if a matching instance exists."""
    if unchanged(state, wish):
        return ()
    evicted, plan = planned(state, wish, busy)
    if isinstance(plan, Refused):
        return plan
    evictions = [event for instance in evicted for event in ended(state, instance.instance_id, DeleteReason.EVICTED)]
    return (*evictions, InstanceCreated(instance=plan.instance(command_id)))


def planned(
    state: State, wish: PlaceInstance, busy: Collection[str] = ()
) -> tuple[tuple[Instance, ...], Plan | Refused]:
    """Return the instances to evict and the resulting plan or rejection.

    If the command allows eviction, a minimal set of idle instances is chosen, least recently used first.
    """
    if not wish.evict:
        return (), plan_for(state, wish)
    idle = tuple(least_recently_used(state, busy))
    evicted = in_the_way(state, wish, idle)
    # If evicting every idle instance is not enough, report the shortfall that would remain.
    plan = plan_for(without(state, idle if evicted is None else evicted), wish)
    if isinstance(plan, Refused):
        return (), with_those_in_use(plan, state, wish, idle)
    return evicted or (), plan


def kept(state: State, wish: KeepInstance) -> Decision:
    """Return the event that updates an instance's keep-alive; none if it is unchanged."""
    instance = state.instances.get(wish.instance_id)
    if instance is None:
        return _no_instance(wish.instance_id)
    if instance.keep_alive_seconds == wish.keep_alive_seconds:
        return ()
    return (KeepAliveChanged(instance_id=wish.instance_id, keep_alive_seconds=wish.keep_alive_seconds),)


def unloaded(state: State, wish: UnloadInstance, busy: Collection[str]) -> Decision:
    """Return the events that delete an expired idle instance; none if it has been used since."""
    instance = state.instances.get(wish.instance_id)
    if instance is None or not is_expired(state, instance, wish.at, busy):
        return ()
    return ended(state, wish.instance_id, DeleteReason.IDLE)


def _no_instance(instance_id: str) -> Refused:
    return Refused("not_found", f"instance {instance_id!a} not found", "exo runners", ExitCode.NOT_FOUND)


def deleted(state: State, wish: DeleteInstance) -> Decision:
    """Return the events that delete an instance; none if it is already shutting down."""
    if wish.instance_id in state.instances:
        return ended(state, wish.instance_id, DeleteReason.REQUESTED)
    is_shutting_down = any(instance_id_in(runner_id) == wish.instance_id for runner_id in state.runners)
    return () if is_shutting_down else _no_instance(wish.instance_id)


def ended(state: State, instance_id: str, reason: DeleteReason) -> tuple[Event, ...]:
    """Return the events that cancel an instance's open tasks and then delete it. Runners report their own shutdown."""
    cancelled = [
        TaskStatusUpdated(task_id=task_id, task_status=TaskStatus.CANCELLED)
        for task_id, task in state.tasks.items()
        if task.instance_id == instance_id and task.task_status in OPEN
    ]
    return (*cancelled, InstanceDeleted(instance_id=instance_id, reason=reason))


def restarted(state: State, wish: RestartInstance) -> Decision:
    """Return the events that shut down an instance's runners and retry its failed downloads."""
    instance = state.instances.get(wish.instance_id)
    if instance is None:
        return _no_instance(wish.instance_id)
    if (rejection := displaced(state, instance)) is not None:
        return rejection
    events: list[Event] = []
    for runner_id in instance.runner_ids:
        runner = state.runners.get(runner_id)
        if runner is None:
            continue
        status = RunnerShutdown() if isinstance(runner.status, RunnerFailed) else RunnerShuttingDown()
        if runner.status.type != status.type:
            events.append(RunnerStatusUpdated(runner_id=runner_id, runner_status=status, attempt=runner.attempt))
    for node_id in instance.node_ids:
        progress = state.downloads.get(node_id, {}).get(instance.model_card.model_id)
        if progress is not None and progress.kind == DownloadKind.FAILED:
            reset = {"kind": DownloadKind.PENDING, "error_message": None, "permanent": False}
            events.append(NodeDownloadProgress(download_progress=progress.model_copy(update=reset)))
    return tuple(events)


def forgotten(state: State, wish: ForgetRunner) -> Decision:
    """Return the event that removes a failed or orphaned runner, which cannot report its own shutdown."""
    runner = state.runners.get(wish.runner_id)
    if runner is None:
        return Refused("not_found", f"runner {wish.runner_id!a} not found", "exo runners", ExitCode.NOT_FOUND)
    shard = state.shard_of_runner(wish.runner_id)
    if shard is not None and shard.node_id in state.nodes and not isinstance(runner.status, RunnerFailed):
        return Refused(
            "conflict",
            f"runner {wish.runner_id} is {runner.status.type} on a live node",
            f"exo runners restart {wish.runner_id}",
            ExitCode.CONFLICT,
        )
    return (shutdown(wish.runner_id, runner.attempt),)


def shutdown(runner_id: str, attempt: int | None) -> RunnerStatusUpdated:
    """Build the event that removes a runner from the state."""
    return RunnerStatusUpdated(runner_id=runner_id, runner_status=RunnerShutdown(), attempt=attempt)
