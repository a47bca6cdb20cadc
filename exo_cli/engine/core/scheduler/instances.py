"""Wishes: what follows from what people ask of instances, and from nobody asking for one any more.

The decider's half that knows placement; see there.
"""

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
    """The instance that already satisfies a wish."""
    return None if wish.new else next(iter(fitting(state, wish)), None)


def fitting(state: State, wish: PlaceInstance) -> list[Instance]:
    """All that are as a wish has it, whether or not it asks for another one."""
    return list(staying(state, [each for each in state.instances.values() if _fits(each, wish)]))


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
    """A wish for which nobody has named an engine, with the one that suits.

    A model that is already placed keeps its engine. An unsplit GGUF model goes to llamacpp, unless mlx can run it and
    llamacpp has no room or would leave a GPU unused. Everything else goes to mlx.
    """
    with_mlx, with_llamacpp = (wish.model_copy(update={"engine": name}) for name in ("mlx", "llamacpp"))
    for each in (with_llamacpp, with_mlx):
        if unchanged(state, each):
            return each
    is_whole = wish.model_card.source == "gguf" and wish.min_nodes == 1 and not (wish.strategy or wish.layers)
    pool = [node.facts for node_id, node in state.nodes.items() if not wish.nodes or node_id in wish.nodes]
    if not is_whole or not any(runs_on("llamacpp", each) for each in pool):
        return with_mlx
    if not mlx_supported or not any(runs_on("mlx", each) for each in pool):
        return with_llamacpp
    plan = planned(state, with_llamacpp)[1]
    if not isinstance(plan, Plan) or plan.missing_bytes:
        return with_mlx
    gpu_needs_mlx = any(
        has_gpu(each) and (not runs_on("llamacpp", each) or runs_on_cpu("llamacpp", each)) for each in pool
    )
    return with_mlx if gpu_needs_mlx and plan.offer.on_cpu(plan.parts[0].node_id) else with_llamacpp


def _shares(instance: Instance) -> dict[str, int]:
    return {shard.node_id: len(shard.layers) for shard in instance.shards}


def placed(state: State, wish: PlaceInstance, command_id: str, busy: Collection[str]) -> Decision:
    """A model is placed; what has to go for it goes first."""
    if unchanged(state, wish):
        return ()
    gone, plan = planned(state, wish, busy)
    if isinstance(plan, Refused):
        return plan
    ends = [event for each in gone for event in ended(state, each.instance_id, DeleteReason.EVICTED)]
    return (*ends, InstanceCreated(instance=plan.instance(command_id)))


def planned(
    state: State, wish: PlaceInstance, busy: Collection[str] = ()
) -> tuple[tuple[Instance, ...], Plan | Refused]:
    """The plan for a wish, or why there is none, and the instances that go for it.

    They are as few as will do of those that nobody uses, the least recently used first; none where the wish does not
    allow it.
    """
    if not wish.evict:
        return (), plan_for(state, wish)
    idle = tuple(least_recently_used(state, busy))
    gone = in_the_way(state, wish, idle)
    # Where not even all of them are enough, the refusal tells of what there would be without them.
    plan = plan_for(without(state, idle if gone is None else gone), wish)
    if isinstance(plan, Refused):
        return (), with_those_in_use(plan, state, wish, idle)
    return gone or (), plan


def kept(state: State, wish: KeepInstance) -> Decision:
    """An instance is kept for longer or shorter than before."""
    instance = state.instances.get(wish.instance_id)
    if instance is None:
        return _no_instance(wish.instance_id)
    if instance.keep_alive_seconds == wish.keep_alive_seconds:
        return ()
    return (KeepAliveChanged(instance_id=wish.instance_id, keep_alive_seconds=wish.keep_alive_seconds),)


def unloaded(state: State, wish: UnloadInstance, busy: Collection[str]) -> Decision:
    """An instance that nobody uses ends; nothing happens where somebody does after all."""
    instance = state.instances.get(wish.instance_id)
    if instance is None or not is_expired(state, instance, wish.at, busy):
        return ()
    return ended(state, wish.instance_id, DeleteReason.IDLE)


def _no_instance(instance_id: str) -> Refused:
    return Refused("not_found", f"no instance {instance_id!a}", "exo runners", ExitCode.NOT_FOUND)


def deleted(state: State, wish: DeleteInstance) -> Decision:
    """An instance is taken off."""
    if wish.instance_id in state.instances:
        return ended(state, wish.instance_id, DeleteReason.REQUESTED)
    is_going = any(instance_id_in(runner_id) == wish.instance_id for runner_id in state.runners)
    return () if is_going else _no_instance(wish.instance_id)


def ended(state: State, instance_id: str, reason: DeleteReason) -> tuple[Event, ...]:
    """An instance ends: its open tasks are cancelled first, then it goes. Its runners report their own shutdown."""
    cancelled = [
        TaskStatusUpdated(task_id=task_id, task_status=TaskStatus.CANCELLED)
        for task_id, task in state.tasks.items()
        if task.instance_id == instance_id and task.task_status in OPEN
    ]
    return (*cancelled, InstanceDeleted(instance_id=instance_id, reason=reason))


def restarted(state: State, wish: RestartInstance) -> Decision:
    """All runners of an instance shut down, and what failed to come is asked for again."""
    instance = state.instances.get(wish.instance_id)
    if instance is None:
        return _no_instance(wish.instance_id)
    if (refusal := displaced(state, instance)) is not None:
        return refusal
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
            afresh = {"kind": DownloadKind.PENDING, "error_message": None, "permanent": False}
            events.append(NodeDownloadProgress(download_progress=progress.model_copy(update=afresh)))
    return tuple(events)


def forgotten(state: State, wish: ForgetRunner) -> Decision:
    """A runner that will not report its end has ended."""
    runner = state.runners.get(wish.runner_id)
    if runner is None:
        return Refused("not_found", f"no runner {wish.runner_id!a}", "exo runners", ExitCode.NOT_FOUND)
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
    """A runner leaves the state."""
    return RunnerStatusUpdated(runner_id=runner_id, runner_status=RunnerShutdown(), attempt=attempt)
