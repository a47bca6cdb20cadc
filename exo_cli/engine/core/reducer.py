"""The reducer: applies events to the cluster state.

Validation is the decider's job. The reducer also applies events that should never have been logged, so that replay
exposes stale state. Failure counts are kept in the replicated state so that backoff survives restarts and failover.

Two kinds of failure block an instance's restart. A *terminal* one is not retried. A *held* one awaits the master's
`RecoveryDecided`. A placement's *failed plans* are its earlier instances that the master replaced for a failure.
`declaration_reducer` has the handlers that maintain the desired state.
"""

from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from typing import Any, Final

from exo_cli.engine.core import declaration_reducer
from exo_cli.engine.core.adoption import ServerStatus
from exo_cli.engine.core.declaration_reducer import (
    evict_oldest,
    record_answer,
    record_fault,
    sign_revisions,
    update_instance,
    wake_parked_replicas,
)
from exo_cli.engine.core.events import (
    ConditionCleared,
    ConditionRaised,
    Event,
    InstanceCreated,
    InstanceDeleted,
    InstancesYielding,
    InstanceTerminating,
    KeepAliveChanged,
    MajorityRequired,
    ModelsDeclared,
    NodeCordoned,
    NodeDownloadProgress,
    NodeGatheredInfo,
    NodeJoined,
    NodeRefused,
    NodeTimedOut,
    NodeUncordoned,
    PlacementAdopted,
    PlacementBlocked,
    PlacementDeleted,
    PlacementRestored,
    Record,
    RecoveryAction,
    RecoveryDecided,
    ReplicaEvent,
    RevisionFailed,
    RolloutUpdated,
    RunnerStatusUpdated,
    SuccessorNamed,
    TaskCreated,
    TaskDeleted,
    TaskStatusUpdated,
    TermStarted,
    TopologyEdgeCreated,
    TopologyEdgeDeleted,
    TuningSaved,
    VotersChanged,
)
from exo_cli.engine.core.failure_causes import MEMORY_CAUSES, FailureCause
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.memory_limits import LIMIT_LIFETIME, MAX_MEMORY_LIMITS
from exo_cli.engine.core.observed_speeds import add_sample, drop_expired
from exo_cli.engine.core.protocol.implicit_revisions import IMPLICIT_HANDLERS
from exo_cli.engine.core.runners import (
    SERVING,
    RunnerConnected,
    RunnerConnecting,
    RunnerFailed,
    RunnerIdle,
    RunnerLoaded,
    RunnerReady,
    RunnerRunning,
    RunnerShutdown,
    RunnerShuttingDown,
    RunnerStatus,
    RunnerWarmingUp,
)
from exo_cli.engine.core.state import (
    MAX_OUTCOMES,
    MAX_TUNINGS,
    Cordon,
    Failures,
    Node,
    Outcome,
    Runner,
    State,
    is_serving,
)
from exo_cli.engine.core.tasks import GENERATION_TYPES, Migration, TaskStatus, TextGeneration
from exo_cli.engine.core.topology import edge_key

STABLE_SECONDS = 60.0
FAILURES_MAX = 5
_EXCUSED_CAUSES = {*MEMORY_CAUSES, FailureCause.KV_OVERFLOW, FailureCause.SIGNAL}
"""These do not count against a revision: recovery plans around them, or they come from outside."""


def clear_terminal_failure(state: State, runner_id: str) -> None:
    """Clear the terminal or held failure of a runner that has shut down, so that its instance can restart.

    A runner with such a failure is only shut down deliberately, for example by `exo runners restart`.
    """
    instance = state.instance_of_runner(runner_id)
    if instance is None:
        return
    failure_record = state.failures.get(instance.instance_id)
    if failure_record is not None and failure_record.blocks_restart and failure_record.runner_id == runner_id:
        del state.failures[instance.instance_id]
        if failure_record.terminal:  # The cluster had given up on the instance, so start over with a full retry budget.
            _reset_placement_retries(state, instance)


def record_runner_failure(
    state: State, instance: Instance, runner_id: str, status: RunnerFailed, index: int, at: datetime | None
) -> None:
    """Add a runner's failure to its instance's consecutive failures, and decide whether it blocks a restart.

    A failure with a diagnosed cause is held: restarts wait until the master decides how to recover. Any other failure
    is terminal if a retry would repeat it, or after `FAILURES_MAX` failures in a row, not counting network errors.
    """
    instance_id = instance.instance_id
    if _has_served_stably(state.runners.get(runner_id), at):  # After a stable run, older failures no longer count.
        _reset_placement_retries(state, instance)

    # When one rank crashes, its siblings (the instance's other ranks) fail too. Ignore such a duplicate report,
    # unless it shows that a plain restart would not help.
    previous = state.failures.get(instance_id)
    sibling_failures = _list_sibling_failures(state, instance, runner_id)
    if _is_already_reported(status, sibling_failures) and not _supersedes_sibling_failure(status, previous):
        return

    runner = state.runners.get(runner_id)
    was_serving = status.phase in SERVING or (runner is not None and runner.status.type in SERVING)
    is_excused = status.is_network_error or status.cause in _EXCUSED_CAUSES
    if (was_serving and not is_excused) or status.cause is FailureCause.STALL:  # Other loads soon use up their retries.
        has_tasks = any(task.instance_id == instance_id for task in state.tasks.values())
        record_fault(state, instance, is_in_request=has_tasks or status.phase == "RunnerRunning")
    count, network_count = _count_failures(status, previous, sibling_failures, at)
    is_held = status.cause is not None
    is_out_of_retries = count - network_count >= FAILURES_MAX
    state.failures[instance_id] = Failures(
        count=count,
        last_index=index,
        last_at=at,
        last_error=status.error_message,
        runner_id=runner_id,
        phase=status.phase,
        terminal=not is_held and (bool(status.is_permanent) or is_out_of_retries),
        network_count=network_count or None,  # The state stores zero as None.
        cause=status.cause,
        path=status.path,
        is_held=is_held,
        defect=status.defect,
    )


def _list_sibling_failures(state: State, instance: Instance, runner_id: str) -> list[RunnerFailed]:
    siblings = [state.runners.get(sibling_id) for sibling_id in instance.runner_ids if sibling_id != runner_id]
    return [sibling.status for sibling in siblings if sibling and isinstance(sibling.status, RunnerFailed)]


def _is_already_reported(status: RunnerFailed, sibling_failures: list[RunnerFailed]) -> bool:
    """Return whether another rank of the same instance has reported a failure that accounts for `status`."""
    return any(_explains_failure(sibling_failure, status) for sibling_failure in sibling_failures)


def _explains_failure(earlier: RunnerFailed, later: RunnerFailed) -> bool:
    """Return whether one rank's failure accounts for another's. A network error does not account for a crash."""
    return later.is_network_error or not earlier.is_network_error


def _count_failures(
    status: RunnerFailed, previous: Failures | None, sibling_failures: list[RunnerFailed], at: datetime | None
) -> tuple[int, int]:
    """Return an instance's number of consecutive failures including `status`, and how many were network errors.

    Ranks that fail together count as one failure. That failure is a network error only if none of the ranks crashed.
    """
    n_failures, n_network_errors = _count_earlier_failures(previous, at)
    has_sibling_lost_connection = any(sibling_failure.is_network_error for sibling_failure in sibling_failures)
    if _is_already_reported(status, sibling_failures):  # Another rank's report has already counted this failure.
        n_failures = max(n_failures, 1)  # The total includes `status`, so it cannot be 0.
    elif status.is_network_error:
        n_failures += 1
        n_network_errors += 1
    elif has_sibling_lost_connection and n_network_errors:
        # `status` is a crash that another rank noticed first, so it has been wrongly counted as a network error.
        n_network_errors -= 1
    else:  # `status` is a new crash.
        n_failures += 1
    return n_failures, n_network_errors


def _count_earlier_failures(previous: Failures | None, at: datetime | None) -> tuple[int, int]:
    """Return how many failures a new one follows in a row, and how many of those were network errors."""
    if previous is None or _has_recovered(previous, at):
        return 0, 0
    return previous.count, previous.network_count or 0


def _supersedes_sibling_failure(status: RunnerFailed, previous: Failures | None) -> bool:
    """Return whether to record a rank's failure although another rank that failed with it has already reported.

    `previous` is the instance's current failure record, if the instance has one.
    """
    if previous is not None and previous.terminal:
        return False  # The instance will not be restarted anyway.
    if previous is not None and previous.is_held and status.cause is None:
        return False  # The master needs a cause to choose a recovery. `previous` has a cause, and `status` has none.
    # A plain restart would not help if the error recurs on every try (`is_permanent`), or if memory ran out.
    return bool(status.is_permanent) or status.cause in MEMORY_CAUSES


def _reset_placement_retries(state: State, instance: Instance) -> None:
    """Clear a placement's failed plans, so that it may use their nodes again and regains all its retries."""
    if instance.failed_plans:
        placement = copy_with(instance.placement, {"failed_plans": ()})
        update_instance(state, instance.instance_id, {"placement": placement})


def _on_recovery_decided(state: State, event: RecoveryDecided, index: int, at: datetime | None) -> None:
    """Store the learned memory limits, and make the held failure restartable or terminal, as the master decided."""
    if event.limits:
        limits_by_key = {limit.key: limit for limit in state.memory_limits}
        for learned in event.limits:
            limits_by_key[learned.key] = copy_with(learned, {"since": at})
        state.memory_limits = tuple(limits_by_key.values())[-MAX_MEMORY_LIMITS:]
    if event.action is RecoveryAction.REPLACE:
        return  # The failure stays held, because the next records delete the instance.
    if (failures := state.failures.get(event.instance_id)) is not None:
        is_terminal = event.action is RecoveryAction.STOP
        state.failures[event.instance_id] = copy_with(failures, {"is_held": False, "terminal": is_terminal})


def _expire_memory_limits(state: State, at: datetime | None) -> None:
    if at is not None:
        limits = state.memory_limits
        state.memory_limits = tuple(limit for limit in limits if not limit.since or at - limit.since < LIMIT_LIFETIME)


def track_recovery(state: State, instance: Instance, status: RunnerStatus, at: datetime | None) -> None:
    """Track how long an instance has been ready or running, and clear its failures after `STABLE_SECONDS`."""
    failures = state.failures.get(instance.instance_id)
    if failures is None or failures.blocks_restart:
        return
    if _has_recovered(failures, at):
        del state.failures[instance.instance_id]
        return
    serving_since = None
    if status.type in SERVING:
        serving_since = failures.serving_since or at
    if serving_since != failures.serving_since:
        state.failures[instance.instance_id] = copy_with(failures, {"serving_since": serving_since})


def _has_recovered(failures: Failures, at: datetime | None) -> bool:
    return _is_stable(failures.serving_since, at)


def _has_served_stably(runner: Runner | None, at: datetime | None) -> bool:
    return runner is not None and runner.status.type in SERVING and _is_stable(runner.since, at)


def _is_stable(since: datetime | None, at: datetime | None) -> bool:
    return since is not None and at is not None and (at - since).total_seconds() >= STABLE_SECONDS


_TASK_RESULT_FIELDS = ("tokens", "seconds", "finish_reason", "error_message")
# Statuses whose fields are unset are interned, so that decoded copies can be freed immediately.
_INTERNED_STATUSES: dict[type[RunnerStatus], RunnerStatus] = {
    kind: kind()
    for kind in (
        RunnerConnecting,
        RunnerConnected,
        RunnerWarmingUp,
        RunnerReady,
        RunnerRunning,
        RunnerShuttingDown,
    )
}


def apply(state: State, record: Record) -> None:
    """Apply a record to the state in place."""
    state.index = record.index
    state.term = record.term
    event = record.event
    if state.speeds and record.at is not None:
        state.speeds = drop_expired(state.speeds, record.at)
    if type(event) in IMPLICIT_HANDLERS:  # Keep the call off the hot path.
        fold_event(state, event, record.index, record.at)
        if isinstance(event, ModelsDeclared) or _is_implicit(event):
            sign_revisions(state, record)
    else:
        _EVENT_HANDLERS[type(event)](state, event, record.index, record.at)
    if record.by.command_id is not None:
        _record_outcome(state, record.by.command_id, record)


def fold_event(state: State, event: Event, index: int, at: datetime | None) -> None:
    """Apply a bare event to the state in place. Upstream exo logs have no terms, origins or timestamps."""
    handlers = IMPLICIT_HANDLERS if _is_implicit(event) else _EVENT_HANDLERS
    handlers[type(event)](state, event, index, at)


def state_after(state: State, events: Iterable[Event]) -> State:
    """Return a copy of the state with some events applied, for planning."""
    state = state.copy()
    for event in events:
        fold_event(state, event, state.index, None)
    return state


def _is_implicit(event: Event) -> bool:
    return isinstance(event, ReplicaEvent) and event.is_implicit


def _on_runner_status_updated(state: State, event: RunnerStatusUpdated, index: int, at: datetime | None) -> None:
    """Store a runner's status, or remove the runner once it has shut down, and update its instance's failures."""
    runner_id = event.runner_id
    status = event.runner_status
    if type(status) is RunnerShutdown:
        state.runners.pop(runner_id, None)
        if state.failures:
            clear_terminal_failure(state, runner_id)  # Lets the instance restart if this runner's failure blocked it.
        return
    if state.failures or type(status) is RunnerFailed:  # This is the hot path, so skip the call in a healthy cluster.
        _update_failures(state, runner_id, status, index, at)

    status_fields = vars(status)
    if server := status_fields.get("server"):
        _update_foreign_instance(state, runner_id, server)
    elif not (status_fields.get("fallbacks") or status_fields.get("cache_format") or status_fields.get("is_compiling")):
        status = _INTERNED_STATUSES.get(type(status), status)  # It carries no data, so interning it saves memory.

    # While the runner's process (`attempt`) stays the same, keep what that process reported earlier.
    previous = state.runners.get(runner_id)
    since_index, since = index, at
    ring_endpoint = device_bytes = None
    if previous is not None and previous.attempt == event.attempt:
        ring_endpoint, device_bytes = previous.ring_endpoint, previous.device_bytes
        if type(previous.status) is type(status):  # A repeated status keeps its start index and time.
            since_index, since = previous.since_index, previous.since
    if type(status) is RunnerIdle:  # Only this status has the address at which the runner listens for other ranks.
        ring_endpoint = status.ring_endpoint
    elif type(status) is RunnerLoaded:  # Only this status has the memory that the runner uses on each GPU.
        device_bytes = status.device_bytes or None
    elif type(status) is RunnerFailed:
        device_bytes = None  # The process has exited, which frees its GPU memory.
    state.runners[runner_id] = Runner(status, event.attempt, since_index, since, ring_endpoint, device_bytes)


def _update_foreign_instance(state: State, runner_id: str, status: ServerStatus) -> None:
    """Give an instance its server's current context, slots and features, which routing and clients read."""
    instance = state.instance_of_runner(runner_id)
    if instance is None or instance.model_card.server is None:
        return
    server = copy_with(instance.model_card.server, status.traits | {"n_slots": status.n_slots})
    card = copy_with(instance.model_card, {"server": server, "context_length": status.context_tokens})
    if card == instance.model_card:
        return
    changes: dict[str, object] = {"model_card": card, "context_tokens": status.context_tokens}
    if instance.has_default_context and not instance.is_adopted:  # Or it would seem to have been shortened.
        changes["placement"] = copy_with(instance.placement, {"default_context_tokens": status.context_tokens})
    update_instance(state, instance.instance_id, changes)


def _update_failures(state: State, runner_id: str, status: RunnerStatus, index: int, at: datetime | None) -> None:
    """Record a runner's failure, or let any other status count toward the recovery of the runner's instance."""
    if (instance := state.instance_of_runner(runner_id)) is None:
        return
    if type(status) is RunnerFailed:
        record_runner_failure(state, instance, runner_id, status, index, at)
    else:
        track_recovery(state, instance, status, at)


def _on_instance_terminating(state: State, event: InstanceTerminating, index: int, at: datetime | None) -> None:
    instance = state.instances.get(event.instance_id)
    if instance is not None:
        placement = copy_with(instance.placement, {"is_terminating": True})
        update_instance(state, event.instance_id, {"placement": placement})


def _on_instances_yielding(state: State, event: InstancesYielding, index: int, at: datetime | None) -> None:
    state.yielding = event.instance_ids


def _touch_instance(state: State, instance_id: str, at: datetime | None) -> None:
    if at is not None and instance_id in state.instances:
        state.used_at[instance_id] = at


def _on_tuning_saved(state: State, event: TuningSaved, index: int, at: datetime | None) -> None:
    others = (tuning for tuning in state.tunings if not tuning.has_same_subject(event.tuning))
    state.tunings = (*others, event.tuning)[-MAX_TUNINGS:]


def _on_task_created(state: State, event: TaskCreated, index: int, at: datetime | None) -> None:
    state.tasks[event.task_id] = event.task
    _touch_instance(state, event.task.instance_id, at)


def _on_task_status_updated(state: State, event: TaskStatusUpdated, index: int, at: datetime | None) -> None:
    """Store a task's status, results and speed sample. A completed task can clear its instance's failures."""
    task = state.tasks.get(event.task_id)
    if task is None:
        return
    updates: dict[str, object] = {"task_status": event.task_status}
    if type(task) in GENERATION_TYPES:
        for name in _TASK_RESULT_FIELDS:
            if (value := getattr(event, name)) is not None:
                updates[name] = value
    state.tasks[event.task_id] = copy_with(task, updates)
    if event.timing is not None and event.timing.speed is not None and at is not None:
        state.speeds = add_sample(state.speeds, event.timing.speed, at)
    if (instance := state.instances.get(task.instance_id)) is None:
        return
    if event.task_status is TaskStatus.COMPLETE:
        _clear_failures_after_request(state, instance, getattr(task, "migration", None))
        if event.tokens != 0 or type(task) is not TextGeneration:  # A count of the prompt's tokens is no answer.
            record_answer(state, instance)
    elif event.error_message == "generation_failed" and not event.is_runner_fault:  # A runner reports its own faults.
        record_fault(state, instance, is_in_request=True)


def _clear_failures_after_request(state: State, instance: Instance, migration: Migration | None) -> None:
    """Reset an instance's retries and failures if a completed request shows that the instance works again."""
    failures = state.failures.get(instance.instance_id)
    was_resumed_after_failure = migration is not None and migration.cause == "runner_failed"
    # A network error is recorded without a diagnosed cause.
    was_network_error = failures is not None and failures.cause is None
    if was_resumed_after_failure and not was_network_error:
        return  # Even a runner that keeps crashing completes requests, because they are resumed after each crash.
    _reset_placement_retries(state, instance)
    if failures is None or failures.terminal:
        return
    if is_serving(state, instance):  # Otherwise the instance has failed again since it completed the request.
        del state.failures[instance.instance_id]


def _on_task_deleted(state: State, event: TaskDeleted, index: int, at: datetime | None) -> None:
    if (task := state.tasks.pop(event.task_id, None)) is not None:
        _touch_instance(state, task.instance_id, at)


def _on_node_download_progress(state: State, event: NodeDownloadProgress, index: int, at: datetime | None) -> None:
    progress = event.download_progress
    state.downloads.setdefault(progress.node_id, {})[progress.model_id] = progress


def _wake_if_lasting(state: State, event: NodeJoined | NodeGatheredInfo, at: datetime | None) -> None:
    node = state.nodes.get(event.node_id)
    if node and node.facts.is_on_demand and not event.facts.is_on_demand:
        wake_parked_replicas(state, at)


def _on_node_joined(state: State, event: NodeJoined, index: int, at: datetime | None) -> None:
    _wake_if_lasting(state, event, at)
    state.nodes[event.node_id] = Node(facts=event.facts, incarnation=event.incarnation, since_index=index)
    state.roster.update(event.roster)
    _expire_memory_limits(state, at)


def _on_node_gathered_info(state: State, event: NodeGatheredInfo, index: int, at: datetime | None) -> None:
    _wake_if_lasting(state, event, at)
    node = state.nodes.get(event.node_id) or Node(facts=event.facts, since_index=index)
    state.nodes[event.node_id] = node.model_copy(update={"facts": event.facts})
    _expire_memory_limits(state, at)


def _on_node_timed_out(state: State, event: NodeTimedOut, index: int, at: datetime | None) -> None:
    """Remove a lost node with its downloads and edges. Separate events remove its runners and instances.

    Its cordon persists, so that a machine returning from maintenance stays unschedulable until it is uncordoned.
    """
    state.nodes.pop(event.node_id, None)
    state.downloads.pop(event.node_id, None)
    if event.reason in {"left", "retired"}:
        state.roster.pop(event.node_id, None)
    if state.successor == event.node_id:
        state.successor = ""
    stale_edges = [key for key, edge in state.edges.items() if event.node_id in (edge.source, edge.sink)]
    for key in stale_edges:
        del state.edges[key]


def _on_node_cordoned(state: State, event: NodeCordoned, index: int, at: datetime | None) -> None:
    state.cordons[event.node_id] = Cordon(since=at, ends_after_seconds=event.ends_after_seconds)
    if event.generation:
        state.cordon_generations[event.node_id] = event.generation


def _on_node_uncordoned(state: State, event: NodeUncordoned, index: int, at: datetime | None) -> None:
    state.cordons.pop(event.node_id, None)
    if event.generation:
        state.cordon_generations[event.node_id] = event.generation
    if event.resets_limits:
        state.memory_limits = tuple(limit for limit in state.memory_limits if limit.node_id != event.node_id)


def _on_condition_raised(state: State, event: ConditionRaised, index: int, at: datetime | None) -> None:
    others = (condition for condition in state.conditions if condition.key != event.condition.key)
    state.conditions = (*others, event.condition)


def _on_condition_cleared(state: State, event: ConditionCleared, index: int, at: datetime | None) -> None:
    state.conditions = tuple(condition for condition in state.conditions if condition.key != event.condition.key)


def _on_edge_created(state: State, event: TopologyEdgeCreated, index: int, at: datetime | None) -> None:
    state.edges[edge_key(event.edge.source, event.edge.sink, event.edge.address)] = event.edge


def _on_edge_deleted(state: State, event: TopologyEdgeDeleted, index: int, at: datetime | None) -> None:
    state.edges.pop(edge_key(event.edge.source, event.edge.sink, event.edge.address), None)


def _on_term_started(state: State, event: TermStarted, index: int, at: datetime | None) -> None:
    state.master = event.master
    state.cluster_id = event.cluster_id
    if event.is_takeover:
        state.voters = (event.master,)
    state.successor = ""


def _on_voters_changed(state: State, event: VotersChanged, index: int, at: datetime | None) -> None:
    state.voters = event.voters


def _on_majority_required(state: State, event: MajorityRequired, index: int, at: datetime | None) -> None:
    state.is_strict = True


def _on_successor_named(state: State, event: SuccessorNamed, index: int, at: datetime | None) -> None:
    state.successor = event.node_id if event.node_id != state.master else ""


# Table dispatch keeps the replay of millions of events fast. A test checks that every event type has a handler.
_EVENT_HANDLERS: Final[Mapping[type, Callable[[State, Any, int, datetime | None], None]]] = {
    InstanceCreated: declaration_reducer.on_instance_created,
    InstanceDeleted: declaration_reducer.on_instance_deleted,
    InstanceTerminating: _on_instance_terminating,
    InstancesYielding: _on_instances_yielding,
    ModelsDeclared: declaration_reducer.on_models_declared,
    RevisionFailed: declaration_reducer.on_revision_failed,
    RolloutUpdated: declaration_reducer.on_rollout_updated,
    TuningSaved: _on_tuning_saved,
    KeepAliveChanged: declaration_reducer.on_keep_alive_changed,
    PlacementAdopted: declaration_reducer.on_placement_adopted,
    PlacementBlocked: declaration_reducer.on_placement_blocked,
    PlacementRestored: declaration_reducer.on_placement_restored,
    PlacementDeleted: declaration_reducer.on_placement_deleted,
    RecoveryDecided: _on_recovery_decided,
    RunnerStatusUpdated: _on_runner_status_updated,
    TaskCreated: _on_task_created,
    TaskStatusUpdated: _on_task_status_updated,
    TaskDeleted: _on_task_deleted,
    NodeDownloadProgress: _on_node_download_progress,
    NodeJoined: _on_node_joined,
    NodeGatheredInfo: _on_node_gathered_info,
    NodeTimedOut: _on_node_timed_out,
    NodeRefused: lambda *_: None,
    NodeCordoned: _on_node_cordoned,
    NodeUncordoned: _on_node_uncordoned,
    ConditionRaised: _on_condition_raised,
    ConditionCleared: _on_condition_cleared,
    TopologyEdgeCreated: _on_edge_created,
    TopologyEdgeDeleted: _on_edge_deleted,
    TermStarted: _on_term_started,
    VotersChanged: _on_voters_changed,
    SuccessorNamed: _on_successor_named,
    MajorityRequired: _on_majority_required,
}


_CHANGE_BY_EVENT: Final[Mapping[type, str]] = {
    InstanceCreated: "created",
    InstanceDeleted: "deleted",
    InstanceTerminating: "deleted",
    PlacementDeleted: "deleted",
    PlacementAdopted: "unchanged",  # An existing instance satisfied a `place`.
}


def _record_outcome(state: State, command_id: str, record: Record) -> None:
    """Store a command's outcome, so that a retry gets the same answer.

    The outcome's `subject` is the ID of the instance or placement that the command acted on, if there is one.
    """
    previous = state.outcomes.pop(command_id, None)  # Reinserting makes it the newest entry.
    if previous is not None and previous.subject is not None:
        # An earlier record of the same command has already named the subject, so only the index advances.
        outcome = Outcome(index=record.index, subject=previous.subject, changed=previous.changed)
    else:
        kind_of_change = _CHANGE_BY_EVENT.get(type(record.event), "changed")  # For example "created" or "deleted".
        outcome = Outcome(index=record.index, subject=_find_subject(record.event), changed=kind_of_change)
    state.outcomes[command_id] = outcome
    evict_oldest(state.outcomes, MAX_OUTCOMES)


def _find_subject(event: Event) -> str | None:
    """Return the ID of the instance or placement that a command's event acted on, if any."""
    if isinstance(event, InstanceCreated):
        return event.instance.instance_id
    if isinstance(event, InstanceDeleted | InstanceTerminating | PlacementAdopted):
        return event.instance_id
    return event.placement_id if isinstance(event, PlacementDeleted) else None
