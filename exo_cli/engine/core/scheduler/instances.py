"""The commands that take effect at once (place, delete and restart), and the events that create and end an instance."""

from collections.abc import Collection, Sequence

from exo_cli.engine.core.declaration import Source
from exo_cli.engine.core.desired_state import (
    find_replica,
    placement_id_of,
    placement_instances,
    placement_status,
    replica_of,
    spec_of,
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
from exo_cli.engine.core.ids import derive_instance_id, instance_id_from_runner_id
from exo_cli.engine.core.instance import Instance, Placement
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.model_spec import ModelSpec
from exo_cli.engine.core.placement import Plan, check_restart_memory, choose_plan, without_instances
from exo_cli.engine.core.placement.command_line import file_values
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
    DeleteInstance,
    ForgetRunner,
    PlaceInstance,
    RestartInstance,
    SetKeepAlive,
)
from exo_cli.engine.core.runners import RunnerFailed, RunnerShutdown, RunnerShuttingDown
from exo_cli.engine.core.scheduler.hosts import follow_hosts
from exo_cli.engine.core.scheduler.model_specs import describe_command, has_same_size, matches_spec, resize_spec
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import ACTIVE_TASK_STATUSES, TaskStatus

Decision = tuple[Event, ...] | Rejection


def find_existing_instance(state: State, command: PlaceInstance) -> Instance | None:
    """Return an instance that already satisfies the command, unless the command requires a new one."""
    return None if command.new else next(iter(matching_instances(state, command)), None)


def matching_instances(state: State, command: PlaceInstance) -> list[Instance]:
    """Return the instances that satisfy the command, ignoring its `new` flag.

    Draining instances are omitted, unless every live match is draining. Instances of pending placements come last.
    """
    placed = [instance for instance in state.instances.values() if satisfies_command(instance, command)]
    # `follow_hosts` returns a pending placement's lost instance, updated with the new IDs of hosts that have rejoined.
    lost = (follow_hosts(state, pending) for pending in state.pending_placements.values())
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
    if command.takes_turns:  # The master may find them idle a moment later.
        state = without_instances(state, find_blocking_instances(state, command, busy=()))
    _, plan = choose_plan_with_evictions(state, command)
    if isinstance(plan, Rejection) or plan.missing_bytes:
        return command
    return copy_with(command, {"context_tokens": default_context_plan(plan).context_tokens, "is_default_context": True})


def decide_place(state: State, command: PlaceInstance, command_id: str, busy: Collection[str]) -> Decision:
    """Return the events that place a model, evictions first. If a matching instance exists, reuse it instead."""
    if existing := find_existing_instance(state, command):
        return _amendment_events(state, existing, command)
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
    spec, source = describe_command(state, command), command.source
    view = find_replica(state, command.replica_id or "")
    if view and (predecessor or view.replica.status != "placed"):
        placement = copy_with(placement, {"is_resized": view.is_declared and not has_same_size(spec, view.spec)})
        spec, source = view.spec, view.group.source
    elif command.new and source is Source.OWNER:
        spec = _find_spec_to_extend(state, instance, spec) or spec
    replaced_id = None
    if predecessor:
        replaced_id = predecessor.instance_id
        placement = copy_with(placement, {"before_trial": predecessor.placement.before_trial})
    replaced: tuple[Event, ...] = ()
    if replaced_id and predecessor in evicted:
        placement = copy_with(placement, {"original_shards": instance.shards})  # As after any replacement in place.
        replaced = deletion_events(state, replaced_id, DeleteReason.MOVED)
    instance = copy_with(instance, {"placement": placement, "replaces": replaced_id})
    return *evictions, *creation_events(state, instance, spec, source), *replaced


def find_predecessor(state: State, command: PlaceInstance) -> Instance | None:
    """Return the instance that a request's command replaces. A pinned one keeps its options."""
    instances = placement_instances(state, command.replica_id) if command.replica_id else []
    return next((each for each in reversed(instances) if each.is_evictable and not each.is_terminating), None)


def _find_spec_to_extend(state: State, instance: Instance, own: ModelSpec) -> ModelSpec | None:
    """Return the declared spec of which `exo place --new` has made a replica, if it states nothing else."""
    declaration = state.declarations.get(own.model_id)
    for spec in declaration.specs if declaration else ():
        has_own_values = file_values(spec, own.stated) == file_values(own) and bool(spec.pin) == bool(own.pin)
        if has_own_values and matches_spec(state, instance, spec):
            return spec
    return None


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


def _amendment_events(state: State, instance: Instance, command: PlaceInstance) -> tuple[Event, ...]:
    """Return the events that make a reused instance the owner's, pin it, or raise its minimum context length.

    If exo chose the instance's context length, then a replacement may get a shorter one, but never below this minimum.
    """
    placement = instance.placement
    updates = dict[str, object]()
    if placement.default_context_tokens and command.context_tokens and not command.is_default_context:
        updates["min_context_tokens"] = max(command.context_tokens, placement.min_context_tokens)
    spec = None
    if command.source is Source.OWNER:
        if command.pin is not None:
            updates["pin"] = command.pin
        if spec := _find_adopted_spec(state, instance, command):
            updates["is_resized"] = not has_same_size(spec, ModelSpec.of(instance))
    updated = copy_with(placement, updates)
    events = list[Event]()
    if spec and spec.keep_alive_seconds != instance.keep_alive_seconds:
        events.append(KeepAliveChanged(instance_id=instance.instance_id, keep_alive_seconds=spec.keep_alive_seconds))
    if spec or updated != placement:
        source = Source.OWNER if spec else None
        events.append(PlacementAdopted(instance_id=instance.instance_id, placement=updated, spec=spec, source=source))
    return tuple(events)


def _find_adopted_spec(state: State, instance: Instance, command: PlaceInstance) -> ModelSpec | None:
    """Return what the owner declares by placing an instance that a request has shaped, or None for another."""
    view = replica_of(state, instance)
    if view is None or instance.is_adopted:
        return None
    own = describe_command(state, command)
    if view.group.source is Source.REQUEST:
        return copy_with(own, {key: getattr(instance, key) for key in ("model_card", "engine")})
    return resize_spec(view.spec, own) if instance.placement.is_resized else None


def find_retried_placement(state: State, command: PlaceInstance, command_id: str) -> str | None:
    """Return the ID of the placement that this command already made on the losing side of a partition, if any."""
    placement_id = derive_instance_id(command_id)
    is_known = placement_status(state, placement_id).ended is not DeleteReason.UNKNOWN
    return placement_id if is_known else None


def creation_events(
    state: State, instance: Instance, spec: ModelSpec | None = None, source: Source = Source.REQUEST
) -> tuple[Event, ...]:
    """Return the events that create an instance, after resetting its failed downloads. A new replica needs a `spec`."""
    return (*_retry_download_events(state, instance), InstanceCreated(instance=instance, spec=spec, source=source))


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
        return _reject_unknown_instance(command.instance_id)
    seconds = command.keep_alive_seconds
    changes_spec = command.is_declared and spec_of(state, instance).keep_alive_seconds != seconds
    if instance.is_adopted or (instance.keep_alive_seconds == seconds and not changes_spec):
        return ()
    return (KeepAliveChanged(instance_id=instance.instance_id, keep_alive_seconds=seconds, is_declared=changes_spec),)


def _reject_unknown_instance(instance_id: str) -> Rejection:
    return Rejection("not_found", f"instance {instance_id!a} not found", "exo runners", ExitCode.NOT_FOUND)


def decide_delete(state: State, command: DeleteInstance) -> Decision:
    """Return the events that delete an instance's placement, together with the instances that the placement has now.

    Return no events if the instance is already deleted and still shutting down, and a rejection if it is not found.
    """
    # The named instance may have been replaced since, in which case this finds its replacement.
    if instance := placement_status(state, command.instance_id).latest_instance:
        if command.unload and instance.is_adopted:  # No request could bring it back.
            message = f"cannot unload {instance.served_card.model_id}: another server runs it"
            return Rejection("conflict", message, f"exo delete {instance.instance_id}", ExitCode.CONFLICT)
        if command.drain:
            return termination_events(state, instance.placement_id)
        reason = DeleteReason.IDLE if command.unload else DeleteReason.REQUESTED
        return placement_deletion_events(state, instance.placement_id, reason)
    if absent := find_replica(state, placement_id_of(state, command.instance_id)):
        return () if command.unload else (PlacementDeleted(placement_id=absent.placement_id),)
    # The runners of a deleted instance stay in the state until they have shut down.
    is_shutting_down = any(instance_id_from_runner_id(runner_id) == command.instance_id for runner_id in state.runners)
    return () if is_shutting_down else _reject_unknown_instance(command.instance_id)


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
    if reason is not DeleteReason.REQUESTED:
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
        return _reject_unknown_instance(command.instance_id)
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
