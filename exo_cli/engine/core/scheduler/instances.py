"""The commands that act on an instance at once, such as a load, and the events that create and end one."""

from collections.abc import Collection, Sequence

from exo_cli.engine.core.declaration_reducer import get_declaration
from exo_cli.engine.core.desired_state import (
    find_replica,
    placement_instances,
    placement_status,
    replica_of,
)
from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.events import (
    DeleteReason,
    DownloadKind,
    Event,
    InstanceCreated,
    InstanceDeleted,
    InstanceTerminating,
    KeepAliveChanged,
    NodeDownloadProgress,
    PlacementAdopted,
    PlacementDeleted,
    RunnerStatusUpdated,
    TaskStatusUpdated,
)
from exo_cli.engine.core.ids import derive_instance_id
from exo_cli.engine.core.instance import Instance, Placement
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.model_spec import ModelSpec
from exo_cli.engine.core.placement import Plan, check_restart_memory, choose_plan, without_instances
from exo_cli.engine.core.placement.context_length import default_context_plan
from exo_cli.engine.core.placement.eligibility import is_idle, is_in_use, prefer_not_draining
from exo_cli.engine.core.placement.evictions import choose_plan_with_evictions, find_blocking_instances
from exo_cli.engine.core.placement.ledger import find_overcommitments
from exo_cli.engine.core.placement.refusal import (
    add_blocking_instances,
    reject_insufficient_memory,
    reject_overcommitment,
    require_fit,
)
from exo_cli.engine.core.placement.replicas import satisfies_command
from exo_cli.engine.core.placement.score import is_nearly_as_good
from exo_cli.engine.core.protocol.commands import (
    ForgetRunner,
    PlaceInstance,
    RestartInstance,
    SetKeepAlive,
)
from exo_cli.engine.core.runners import RunnerFailed, RunnerShutdown, RunnerShuttingDown
from exo_cli.engine.core.scheduler.edits import edit_declaration, without_replaced
from exo_cli.engine.core.scheduler.hosts import follow_hosts
from exo_cli.engine.core.scheduler.model_specs import describe_command, has_same_size
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import ACTIVE_TASK_STATUSES, TaskStatus

Decision = tuple[Event, ...] | Rejection


def find_existing_instance(state: State, command: PlaceInstance) -> Instance | None:
    """Return an instance that already satisfies the command, unless the command requires a new one."""
    if command.is_declaring:
        return edit_declaration(state, command).existing
    return None if command.new else next(iter(matching_instances(state, command)), None)


def matching_instances(state: State, command: PlaceInstance) -> list[Instance]:
    """Return the instances that satisfy the command, ignoring its `new` flag.

    Draining instances are omitted, unless every live match is draining. Instances of pending placements come last.
    """
    placed = [instance for instance in state.instances.values() if satisfies_command(instance, command)]
    # `follow_hosts` returns a pending placement's lost instance, updated with the new IDs of hosts that have rejoined.
    replicas = get_declaration(state, command.served_card.model_id).iter_replicas()
    lost = (follow_hosts(state, replica.pending) for _, replica in replicas if replica.pending)
    return [
        *prefer_not_draining(state, placed),
        *(instance for instance in lost if satisfies_command(instance, command)),
    ]


def select_context(state: State, command: PlaceInstance) -> PlaceInstance:
    """Return the command with the default context length filled in.

    The length is chosen to fit the memory that is free after any evictions that the model needs anyway. Return the
    command unchanged if it has a context length, if an instance already satisfies it, or if the model does not fit.
    """
    if command.context_tokens is not None or find_existing_instance(state, command):
        return command
    state = without_replaced(state, command)
    if command.takes_turns:  # The master may find them idle a moment later.
        state = without_instances(state, find_blocking_instances(state, command, busy=()))
    _, plan = choose_plan_with_evictions(state, command)
    if isinstance(plan, Rejection) or plan.missing_bytes:
        return command
    return copy_with(command, {"context_tokens": default_context_plan(plan).context_tokens, "is_default_context": True})


def decide_load(state: State, command: PlaceInstance, command_id: str, busy: Collection[str]) -> Decision:
    """Return the events that load a model, evictions first. If a matching instance exists, reuse it instead."""
    if existing := find_existing_instance(state, command):
        return _raise_min_context(existing, command)
    if find_retried_placement(state, command, command_id):  # This command has already taken effect.
        return ()
    evicted, plan = plan_with_evictions(state, command, busy)
    if isinstance(plan, Rejection):
        return plan
    predecessor = find_predecessor(state, command)
    others = (each for each in evicted if each is not predecessor)
    evictions = [event for each in others for event in deletion_events(state, each.instance_id, DeleteReason.EVICTED)]
    instance = plan.to_instance(command_id)
    placement = build_placement(command, instance, (predecessor or instance).placement_id)
    spec = describe_command(state, command)
    view = find_replica(state, command.replica_id or "")
    if view and (predecessor or view.replica.status != "placed"):
        placement = copy_with(placement, {"is_resized": view.is_declared and not has_same_size(spec, view.spec)})
        spec = view.spec
    absent_id = view.placement_id if view and view.replica.status != "placed" else None
    replaced_id = None
    if predecessor:
        replaced_id = predecessor.instance_id
        placement = copy_with(placement, {"before_trial": predecessor.placement.before_trial})
    replaced: tuple[Event, ...] = ()
    if replaced_id and predecessor in evicted:
        placement = copy_with(placement, {"original_shards": instance.shards})  # As after any replacement in place.
        replaced = deletion_events(state, replaced_id, DeleteReason.MOVED)
    instance = copy_with(instance, {"placement": placement, "replaces": replaced_id})
    return *evictions, *creation_events(state, instance, spec, absent_id), *replaced


def find_predecessor(state: State, command: PlaceInstance) -> Instance | None:
    """Return the instance that a request's command replaces. A pinned one keeps its options."""
    instances = placement_instances(state, command.replica_id) if command.replica_id else []
    return next((each for each in reversed(instances) if each.is_evictable and not each.is_terminating), None)


def build_placement(command: PlaceInstance, instance: Instance, placement_id: str) -> Placement:
    """Return the placement of the instance that a command creates."""
    is_default_context = command.is_default_context or command.context_tokens is None
    return Placement(
        placement_id=placement_id,
        force=command.force,
        default_context_tokens=instance.context_tokens if is_default_context else None,
        pin=bool(command.pin),
        dropped_drafts=command.dropped_drafts,
        has_float32_cache=command.has_float32_cache,
    )


def _raise_min_context(instance: Instance, command: PlaceInstance) -> tuple[Event, ...]:
    """Return the event that keeps a context which exo chose from shrinking below what a request needs."""
    placement = instance.placement
    n_tokens = 0 if command.is_default_context else command.context_tokens or 0
    if not placement.default_context_tokens or n_tokens <= placement.min_context_tokens:
        return ()
    placement = copy_with(placement, {"min_context_tokens": n_tokens})
    return (PlacementAdopted(instance_id=instance.instance_id, placement=placement),)


def find_retried_placement(state: State, command: PlaceInstance, command_id: str) -> str | None:
    """Return the ID of the placement that this command already made on the losing side of a partition, if any."""
    placement_id = derive_instance_id(command_id)
    is_known = placement_status(state, placement_id).ended is not DeleteReason.UNKNOWN
    return placement_id if is_known else None


def creation_events(
    state: State, instance: Instance, spec: ModelSpec | None = None, absent_id: str | None = None
) -> tuple[Event, ...]:
    """Return the events that create an instance, after resetting its failed downloads. A new replica needs a `spec`."""
    return (
        *_retry_download_events(state, instance),
        InstanceCreated(instance=instance, spec=spec, absent_id=absent_id),
    )


def check_reservations(state: State, events: Sequence[Event]) -> Rejection | None:
    """Return a rejection if an instance that the events create would overcommit memory, however it was planned."""
    created = [event.instance for event in events if isinstance(event, InstanceCreated)]
    for instance in created:
        if instance.placement.force:  # --force permits overcommitting memory.
            continue
        deleted = [state.instances[event.instance_id] for event in events if isinstance(event, InstanceDeleted)]
        state_after_deletions = without_instances(state, deleted)
        for overcommitment in find_overcommitments(
            state_after_deletions, instance, is_requested=not instance.is_resumed
        ):
            if instance.is_resumed and not overcommitment.reserved_bytes:
                continue  # It is still loaded, and no other instance has reserved memory in this pool.
            return reject_overcommitment(instance, overcommitment, "exo node list")
    return None


def plan_with_evictions(
    state: State, command: PlaceInstance, busy: Collection[str] = ()
) -> tuple[tuple[Instance, ...], Plan | Rejection]:
    """Return the instances to evict and the resulting plan, or a rejection if the model does not fit.

    If the command allows eviction, a minimal set of idle instances is chosen, least recently used first. If that is not
    enough, the rejection names the instances in use that would also have to be evicted.
    """
    if predecessor := find_predecessor(state, command):
        return _plan_in_place_of(state, predecessor, command, busy)
    evicted, best_effort = choose_plan_with_evictions(state, command, busy)  # This plan may still be short of memory.
    outcome = require_fit(best_effort, command)  # This rejects such a plan, unless the command has `--force`.
    if command.takes_turns and isinstance(outcome, Plan) and outcome.missing_bytes:
        # A saved `--force` was no consent to overcommit beside the models that have been loaded since.
        neighbors = [each for each in state.instances.values() if {*each.node_ids} & {*outcome.node_ids}]
        evicted = tuple(each for each in neighbors if each.is_evictable)
        if in_use := [each for each in evicted if not is_idle(state, each, busy)]:
            return (), add_blocking_instances(reject_insufficient_memory(outcome), in_use)
        _, outcome = choose_plan_with_evictions(without_instances(state, evicted), copy_with(command, {"evict": False}))
    if not isinstance(outcome, Rejection) or not command.evict:
        return evicted, outcome
    return (), add_blocking_instances(outcome, find_blocking_instances(state, command, busy))


def _plan_in_place_of(
    state: State, predecessor: Instance, command: PlaceInstance, busy: Collection[str]
) -> tuple[tuple[Instance, ...], Plan | Rejection]:
    """Plan an instance beside its predecessor if that is nearly as good. Otherwise evict the predecessor."""
    command = copy_with(command, {"replica_id": None})
    evicted, plan = plan_with_evictions(without_instances(state, [predecessor]), command, busy)
    if isinstance(plan, Rejection):
        return (), plan
    same_nodes = copy_with(command, {"nodes": command.nodes if command.layers else plan.node_ids})
    beside = choose_plan(state, same_nodes) if not evicted else None
    if isinstance(beside, Plan) and not beside.missing_bytes and is_nearly_as_good(beside, plan):
        return (), beside
    if is_in_use(state, predecessor, busy):
        rejection = Rejection("infeasible", f"{predecessor.instance_id} must be reloaded", None, ExitCode.INFEASIBLE)
        return (), add_blocking_instances(rejection, [predecessor])
    return (predecessor, *evicted), plan


def decide_keep_alive(state: State, command: SetKeepAlive) -> Decision:
    """Return the event that updates an instance's keep-alive; none if it is unchanged, or has nothing to unload."""
    instance = placement_status(state, command.instance_id).latest_instance
    if instance is None:
        return reject_unknown_instance(command.instance_id)
    seconds = command.keep_alive_seconds
    if instance.is_adopted or instance.keep_alive_seconds == seconds:
        return ()
    return (KeepAliveChanged(instance_id=instance.instance_id, keep_alive_seconds=seconds),)


def reject_unknown_instance(instance_id: str) -> Rejection:
    """Build the rejection of a command whose instance does not exist."""
    return Rejection("not_found", f"instance {instance_id!a} not found", "exo runners", ExitCode.NOT_FOUND)


def termination_events(state: State, placement_id: str) -> tuple[Event, ...]:
    """Return the events that leave a placement's instances for the reconciler to delete, or end it if it has none."""
    instances = placement_instances(state, placement_id)
    if not instances:
        return (PlacementDeleted(placement_id=placement_id, reason=DeleteReason.DRAINED),)
    return tuple(InstanceTerminating(instance_id=each.instance_id) for each in instances if not each.is_terminating)


def placement_deletion_events(
    state: State, placement_id: str, reason: DeleteReason = DeleteReason.REQUESTED
) -> tuple[Event, ...]:
    """Return the events that delete a placement, with any instances, at a user's request."""
    events: list[Event] = []
    for instance in placement_instances(state, placement_id):
        events += deletion_events(state, instance.instance_id, reason)
    # Deleting an instance also ends its placement, so only one without instances needs its own event.
    return tuple(events) or (PlacementDeleted(placement_id=placement_id, reason=reason),)


def deletion_events(state: State, instance_id: str, reason: DeleteReason) -> tuple[Event, ...]:
    """Return the events that end an instance's active tasks and then delete it. Runners report their own shutdown.

    The tasks are canceled if a user asked for the deletion or the instance has no placement. Otherwise they fail.
    """
    status = TaskStatus.CANCELLED
    error = None
    if not reason.cancels_requests:
        status = TaskStatus.FAILED
        error = reason.value  # hashed with the state, so a code rather than a sentence
    task_events = [
        TaskStatusUpdated(task_id=task_id, task_status=status, error_message=error)
        for task_id, task in state.tasks.items()
        if task.instance_id == instance_id and task.task_status in ACTIVE_TASK_STATUSES
    ]
    view = replica_of(state, state.instances[instance_id]) if reason is DeleteReason.NODE_LOST else None
    awaits_nodes = view is not None and view.is_declared and not view.spec.reschedule
    return (*task_events, InstanceDeleted(instance_id=instance_id, reason=reason, awaits_nodes=awaits_nodes))


def decide_restart(state: State, command: RestartInstance) -> Decision:
    """Return the events that shut down an instance's runners and retry its failed downloads."""
    instance = state.instances.get(command.instance_id)
    if instance is None:
        return reject_unknown_instance(command.instance_id)
    if (rejection := check_restart_memory(state, instance)) is not None:
        return rejection
    events: list[Event] = []
    for runner_id in instance.runner_ids:
        runner = state.runners.get(runner_id)
        if runner is None:
            continue
        # A failed runner cannot report its own shutdown, so it is removed at once.
        status = RunnerShutdown() if isinstance(runner.status, RunnerFailed) else RunnerShuttingDown()
        if runner.status.type != status.type:
            events.append(RunnerStatusUpdated(runner_id=runner_id, runner_status=status, attempt=runner.attempt))
    return (*events, *_retry_download_events(state, instance))


def _retry_download_events(state: State, instance: Instance) -> tuple[Event, ...]:
    """Return the events that reset an instance's failed downloads to pending and clear their errors."""
    reset = {"kind": DownloadKind.PENDING, "error_message": None, "permanent": False, "missing_disk_bytes": 0}
    reset |= {"cause": None, "path": None}
    failed = (progress for progress in state.downloads_of(instance) if progress.kind == DownloadKind.FAILED)
    return tuple(NodeDownloadProgress(download_progress=copy_with(progress, reset)) for progress in failed)


def decide_forget_runner(state: State, command: ForgetRunner) -> Decision:
    """Return the event that removes a failed or orphaned runner, which cannot report its own shutdown."""
    runner = state.runners.get(command.runner_id)
    if runner is None:
        return Rejection("not_found", f"runner {command.runner_id!a} not found", "exo runners", ExitCode.NOT_FOUND)
    shard = state.shard_of_runner(command.runner_id)
    is_orphaned = shard is None or shard.node_id not in state.nodes  # Its instance or its node is gone.
    may_forget = is_orphaned or isinstance(runner.status, RunnerFailed)
    if not may_forget:
        return Rejection(
            "conflict",
            f"runner {command.runner_id} is {runner.status.type} on a live node",
            f"exo runners restart {command.runner_id}",
            ExitCode.CONFLICT,
        )
    return (runner_shutdown_event(command.runner_id, runner.attempt),)


def runner_shutdown_event(runner_id: str, attempt: int | None) -> RunnerStatusUpdated:
    """Build the event that removes a runner from the state."""
    return RunnerStatusUpdated(runner_id=runner_id, runner_status=RunnerShutdown(), attempt=attempt)
