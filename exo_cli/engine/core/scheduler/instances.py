"""Instance lifecycle decisions for the decider: turn place, unload, delete and restart commands into events.

A placement is the desired state that successive instances implement. It is pending while it has lost its instance.
"""

from collections.abc import Collection

from exo_cli.engine.core.desired_state import find_declaration, placement_instances, placement_status
from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.events import (
    DeleteReason,
    DownloadKind,
    Event,
    InstanceCreated,
    InstanceDeleted,
    InstanceTerminating,
    KeepAliveChanged,
    ModelsDeclared,
    NodeDownloadProgress,
    PlacementAdopted,
    PlacementDeleted,
    RunnerStatusUpdated,
    TaskStatusUpdated,
)
from exo_cli.engine.core.ids import derive_instance_id, instance_id_from_runner_id
from exo_cli.engine.core.instance import Instance, Placement
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.placement import Plan, check_restart_memory, without_instances
from exo_cli.engine.core.placement.context_length import default_context_plan
from exo_cli.engine.core.placement.eligibility import is_expired, is_idle, prefer_not_draining
from exo_cli.engine.core.placement.evictions import choose_plan_with_evictions, find_blocking_instances
from exo_cli.engine.core.placement.refusal import add_blocking_instances, reject_insufficient_memory, require_fit
from exo_cli.engine.core.placement.replicas import satisfies_command
from exo_cli.engine.core.placement_options import InstanceOptions, option_values
from exo_cli.engine.core.protocol.commands import (
    DeleteInstance,
    ForgetRunner,
    PlaceInstance,
    RestartInstance,
    SetKeepAlive,
    UnloadInstance,
)
from exo_cli.engine.core.runners import RunnerFailed, RunnerShutdown, RunnerShuttingDown
from exo_cli.engine.core.scheduler.hosts import follow_hosts, host_names
from exo_cli.engine.core.scheduler.model_specs import declare_placed, is_misplaced, spec_command
from exo_cli.engine.core.state import State
from exo_cli.engine.core.strategies import AUTO_STRATEGY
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
        return _amendment_events(state, existing, command, command_id)
    if find_retried_placement(state, command, command_id):  # This command has already taken effect.
        return ()
    evicted, plan = plan_with_evictions(state, command, busy)
    if isinstance(plan, Rejection):
        return plan
    evictions = [
        event for instance in evicted for event in deletion_events(state, instance.instance_id, DeleteReason.EVICTED)
    ]
    instance = plan.to_instance(command_id)
    instance = copy_with(instance, {"placement": build_placement(state, command, instance)})
    declaration = declare_placed(without_instances(state, evicted), command, instance, command_id)
    if declaration:  # It takes effect after the evictions.
        for other in evicted:
            declaration = copy_with(declaration, {"rollout": declaration.rollout.without(other.placement_id)})
    retries = _retry_download_events(state, instance)
    return (*evictions, *retries, InstanceCreated(instance=instance, declaration=declaration))


def build_placement(state: State, command: PlaceInstance, instance: Instance) -> Placement:
    """Return the placement of the first instance of a command."""
    is_default_context = command.is_default_context or command.context_tokens is None
    placement = Placement(
        placement_id=instance.instance_id,
        force=command.force,
        reschedule=command.reschedule,
        default_context_tokens=instance.context_tokens if is_default_context else None,
        is_saved=command.is_saved,
        pin=bool(command.pin),
        dropped_drafts=command.dropped_drafts,
        has_float32_cache=command.has_float32_cache,
    )
    return copy_with(placement, read_constraints(state, command))


def read_constraints(state: State, command: PlaceInstance) -> dict[str, object]:
    """Return the fields of `Placement` with which a command limits where replacements may run."""
    return {
        "min_nodes": command.min_nodes,
        "nodes": command.nodes,
        "node_names": host_names(state, command.nodes),
        "layers": command.layers,
        "is_auto": command.strategy == AUTO_STRATEGY,
    }


def has_constraints_of(state: State, instance: Instance, command: PlaceInstance) -> bool:
    """Return whether the replacements of an instance may run just where a command allows."""
    constraints = read_constraints(state, command)
    del constraints["node_names"]  # These are unknown while a node is away.
    return copy_with(instance.placement, constraints) == instance.placement


def _amendment_events(state: State, instance: Instance, command: PlaceInstance, command_id: str) -> tuple[Event, ...]:
    """Return any events that save or pin a reused instance, or raise its minimum context length.

    If exo chose the instance's context length, then a replacement may get a shorter one, but never below this minimum.
    """
    placement = instance.placement
    updates: dict[str, object] = {"is_saved": placement.is_saved or command.is_saved}
    if command.pin is not None:
        updates["pin"] = command.pin
    if placement.default_context_tokens and command.context_tokens and not command.is_default_context:
        updates["min_context_tokens"] = max(command.context_tokens, placement.min_context_tokens)
    updated = copy_with(placement, updates)
    if updated == placement:
        return ()
    adopted = PlacementAdopted(instance_id=instance.instance_id, placement=updated)
    declaration = declare_placed(state, command, copy_with(instance, {"placement": updated}), command_id)
    return (ModelsDeclared(declarations=(declaration,)), adopted) if declaration else (adopted,)


def find_retried_placement(state: State, command: PlaceInstance, command_id: str) -> str | None:
    """Return the ID of the placement that this command already made on the losing side of a partition, if any."""
    placement_id = derive_instance_id(command_id)
    is_known = placement_status(state, placement_id).ended is not DeleteReason.UNKNOWN
    return placement_id if is_known else None


def creation_events(state: State, instance: Instance) -> tuple[Event, ...]:
    """Return the events that create an instance. Its failed downloads are first reset."""
    retries = _retry_download_events(state, instance)
    return (*retries, InstanceCreated(instance=_narrow_to_declared_nodes(state, instance)))


def _narrow_to_declared_nodes(state: State, instance: Instance) -> Instance:
    """Undo a drain's widening of a replica's constraints, once it is back on its declared nodes."""
    declaration = find_declaration(state, instance.placement_id)
    if declaration is None or instance.placement_id not in declaration.rollout.replica_ids:
        return instance
    spec = declaration.spec
    if "nodes" not in spec.stated or spec.layers is not None or is_misplaced(state, instance, spec):
        return instance
    constraints = read_constraints(state, spec_command(state, spec))
    return copy_with(instance, {"placement": copy_with(instance.placement, constraints)})


def replacement_command(instance: Instance) -> PlaceInstance:
    """Build the command that places an instance again with the same options and, unless `auto`, as many nodes."""
    auto_placement = instance.placement if instance.placement.is_auto else None
    return PlaceInstance.model_validate(
        {
            **option_values(instance, InstanceOptions),
            "model_card": instance.model_card,
            "strategy": AUTO_STRATEGY if auto_placement else instance.strategy,
            "engine": instance.engine,
            "min_nodes": auto_placement.min_nodes if auto_placement else len(instance.shards),
            "context_tokens": instance.context_tokens,
            "keep_alive_seconds": instance.keep_alive_seconds,
            "dropped_drafts": instance.dropped_drafts,
            "has_float32_cache": instance.has_float32_cache,
            "new": True,
        }
    )


def restore_command(saved: Instance) -> PlaceInstance:
    """Build the command that a saved instance's owner gave, with the engine and files that were chosen for it."""
    placement = saved.placement
    fields = {key: getattr(placement, key) for key in ("min_nodes", "nodes", "layers", "force", "reschedule")}
    if placement.default_context_tokens and not placement.min_context_tokens:
        fields["context_tokens"] = None
    if saved.strategy == "pipeline" and not placement.is_auto:  # The default, which needs no flag.
        fields["strategy"] = None
    return copy_with(
        replacement_command(saved), fields | {"new": False, "is_saved": True, "pin": placement.pin or None}
    )


def without_node_constraints(command: PlaceInstance) -> PlaceInstance:
    """Return a command with all its options but those that need particular nodes, or several."""
    updates: dict[str, object] = {"nodes": (), "layers": None, "min_nodes": 1, "force": False}
    if command.strategy != AUTO_STRATEGY:
        updates["strategy"] = None
    return copy_with(command, updates)


def plan_with_evictions(
    state: State, command: PlaceInstance, busy: Collection[str] = ()
) -> tuple[tuple[Instance, ...], Plan | Rejection]:
    """Return the instances to evict and the resulting plan, or a rejection if the model does not fit.

    If the command allows eviction, a minimal set of idle instances is chosen, least recently used first. If that is not
    enough, the rejection names the instances in use that would also have to be evicted.
    """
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


def decide_keep_alive(state: State, command: SetKeepAlive) -> Decision:
    """Return the event that updates an instance's keep-alive; none if it is unchanged, or has nothing to unload."""
    instance = placement_status(state, command.instance_id).latest_instance
    if instance is None:
        return _reject_unknown_instance(command.instance_id)
    if instance.keep_alive_seconds == command.keep_alive_seconds or instance.is_adopted:
        return ()
    return (KeepAliveChanged(instance_id=instance.instance_id, keep_alive_seconds=command.keep_alive_seconds),)


def decide_unload(state: State, command: UnloadInstance, busy: Collection[str]) -> Decision:
    """Return the events that delete an expired idle instance; none if it has been used since."""
    instance = state.instances.get(command.instance_id)
    if instance is None or not is_expired(state, instance, command.at, busy):
        return ()
    return deletion_events(state, command.instance_id, DeleteReason.IDLE)


def _reject_unknown_instance(instance_id: str) -> Rejection:
    return Rejection("not_found", f"instance {instance_id!a} not found", "exo runners", ExitCode.NOT_FOUND)


def decide_delete(state: State, command: DeleteInstance) -> Decision:
    """Return the events that delete an instance's placement, together with the instances that the placement has now.

    Return no events if the instance is already deleted and still shutting down, and a rejection if it is not found.
    """
    # The named instance may have been replaced since, in which case this finds its replacement.
    latest_instance = placement_status(state, command.instance_id).latest_instance
    saved = {instance.instance_id: instance for instance in state.saved_placements.values()}
    if instance := latest_instance or saved.get(command.instance_id):
        if command.unload and instance.is_adopted:  # No request could bring it back.
            message = f"cannot unload {instance.served_card.model_id}: another server runs it"
            return Rejection("conflict", message, f"exo delete {instance.instance_id}", ExitCode.CONFLICT)
        if command.drain:
            return termination_events(state, instance.placement_id)
        reason = DeleteReason.IDLE if command.unload else DeleteReason.REQUESTED
        return placement_deletion_events(state, instance.placement_id, reason)
    if find_declaration(state, command.instance_id):  # It is a replica that has not been placed yet.
        return (PlacementDeleted(placement_id=command.instance_id),)
    # The runners of a deleted instance stay in the state until they have shut down.
    is_shutting_down = any(instance_id_from_runner_id(runner_id) == command.instance_id for runner_id in state.runners)
    return () if is_shutting_down else _reject_unknown_instance(command.instance_id)


def termination_events(state: State, placement_id: str) -> tuple[Event, ...]:
    """Return the events that leave a placement's instances for the drainer to delete, or end it if it has none."""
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
    return (*task_events, InstanceDeleted(instance_id=instance_id, reason=reason))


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
