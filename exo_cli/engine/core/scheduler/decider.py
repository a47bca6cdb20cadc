"""The decider: validates a command against the state and returns events or a rejection.

This is the only guard against stale state: a runner report for a deleted instance, from an older attempt or with an
invalid transition never becomes an event. A repeated command gets the same result.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import assert_never

from exo_cli.engine.core.desired_state import absent_replicas, placement_status, spec_of
from exo_cli.engine.core.diagnostics import NO_QUORUM
from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.events import (
    DeleteReason,
    Event,
    NodeDownloadProgress,
    NodeGatheredInfo,
    NodeJoined,
    NodeRefused,
    NodeTimedOut,
    NodeUncordoned,
    PlacementDeleted,
    RunnerStatusUpdated,
    SuccessorNamed,
    TaskCreated,
    TaskDeleted,
    TaskStatusUpdated,
)
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.placement.ledger import find_over_limit
from exo_cli.engine.core.protocol.commands import (
    Command,
    CordonNode,
    DeclareModels,
    DeleteInstance,
    ForgetRunner,
    MergePlacements,
    PlaceInstance,
    PromoteNode,
    ReconfigureInstance,
    ReloadInstance,
    ReportDownload,
    ReportLinks,
    ReportNode,
    ReportNodeLost,
    ReportRefusal,
    ReportRunner,
    ReportTask,
    RestartInstance,
    SaveTuning,
    SetKeepAlive,
    UncordonNode,
)
from exo_cli.engine.core.runners import RunnerShutdown, is_valid_transition
from exo_cli.engine.core.scheduler import (
    declarations,
    drainer,
    instances,
    link_tracker,
    model_commands,
    partition_merge,
    pause,
    reconciler,
    tuning,
)
from exo_cli.engine.core.scheduler.instances import Decision
from exo_cli.engine.core.scheduler.parking import park_replicas
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import ACTIVE_TASK_STATUSES, GenerationTask, TaskStatus
from exo_cli.engine.core.topology import is_significant_change


def reject_no_quorum(unreachable_voters: Sequence[str]) -> Rejection:
    """Build the rejection that a strict cluster returns until it regains its quorum."""
    diagnostic = NO_QUORUM.fill(hosts=", ".join(unreachable_voters))
    return Rejection("unavailable", diagnostic.cause, diagnostic.remedy, ExitCode.UNAVAILABLE)


def decide_promote(state: State, command: PromoteNode) -> Decision:
    """Start a leadership transfer. The target node starts an election when it applies the event."""
    node = state.nodes.get(command.node_id)
    if node is None:
        return Rejection("not_found", f"node {command.node_id!a} not found", "exo node list", ExitCode.NOT_FOUND)
    next_master = state.successor or state.master
    if command.node_id == next_master:
        return ()
    if node.facts.votes is False:
        option = "--client" if node.facts.is_client else "--no-vote"
        reason = f"node {command.node_id} ({node.facts.name}) was started with {option} and cannot become master"
        return Rejection("conflict", reason, "exo node list", ExitCode.CONFLICT)
    return (SuccessorNamed(node_id=command.node_id),)


def decide(state: State, command: Command, command_id: str, busy: Collection[str] = ()) -> Decision:
    """Return the ordered events that a command produces (empty for a no-op), or a rejection.

    `busy` lists the instances whose nodes report running requests, which may not be in the log yet.
    """
    decision = _dispatch(state, command, command_id, busy)
    if isinstance(decision, Rejection):
        return decision
    if isinstance(command, PlaceInstance) and command.force:  # --force permits overcommitting memory.
        return decision
    return instances.check_reservations(state, decision) or decision


def _dispatch(state: State, command: Command, command_id: str, busy: Collection[str]) -> Decision:  # noqa: C901
    match command:
        case PlaceInstance():
            return model_commands.decide_place(state, command, command_id, busy)
        case DeclareModels():
            return declarations.decide_declare(state, command, command_id)
        case DeleteInstance():
            return model_commands.decide_delete(state, command, command_id)
        case SetKeepAlive():
            return instances.decide_keep_alive(state, command)
        case ReconfigureInstance() | ReloadInstance():
            return reconciler.decide_replace(state, command, command_id, busy)
        case SaveTuning():
            return tuning.decide_save(state, command)
        case CordonNode():
            return drainer.decide_cordon(state, command)
        case UncordonNode():
            return drainer.decide_uncordon(state, command)
        case PromoteNode():
            return decide_promote(state, command)
        case MergePlacements():
            return partition_merge.decide_merge(state, command, command_id)
        case RestartInstance():
            return _decide_restart(state, command, command_id)
        case ForgetRunner():
            return instances.decide_forget_runner(state, command)
        case ReportNode():
            return _decide_node_report(state, command)
        case ReportNodeLost():
            return _decide_node_lost(state, command)
        case ReportRunner():
            return _decide_runner_report(state, command)
        case ReportDownload():
            return _decide_download_report(state, command)
        case ReportLinks():
            return link_tracker.decide_link_report(state, command)
        case ReportRefusal():
            return (NodeRefused(node_id=command.node_id, protocol=command.protocol, own_protocol=command.own_protocol),)
        case ReportTask():
            return _decide_task_report(state, command)
        case _:
            assert_never(command)


def _decide_restart(state: State, command: RestartInstance, command_id: str) -> Decision:
    if (pending := placement_status(state, command.instance_id).pending) is not None:
        return reconciler.decide_reschedule_now(state, pending, command_id)
    return instances.decide_restart(state, command)


def _fail_node_tasks(state: State, node_id: str, reason: str) -> list[Event]:
    """Return events that fail and delete the tasks a node admitted as rank 0, since it can no longer report them."""
    events: list[Event] = []
    for task_id, task in state.tasks.items():
        instance = state.instances.get(task.instance_id)
        if instance is None or instance.shards[0].node_id != node_id:
            continue
        if task.task_status in ACTIVE_TASK_STATUSES:
            events.append(TaskStatusUpdated(task_id=task_id, task_status=TaskStatus.FAILED, error_message=reason))
        events.append(TaskDeleted(task_id=task_id))
    return events


def _shut_down_node_runners(state: State, node_id: str) -> list[Event]:
    return [
        instances.runner_shutdown_event(runner_id, runner.attempt)
        for runner_id, runner in state.runners.items()
        if state.node_of_runner(runner_id) == node_id
    ]


def _decide_node_report(state: State, report: ReportNode) -> Decision:
    """Log that a node joined, restarted or changed its facts. Reject a report from an earlier incarnation."""
    logged = state.nodes.get(report.node_id)
    if logged is None or report.incarnation > logged.incarnation:
        return _join_node(state, report)
    if report.incarnation < logged.incarnation:
        reason = f"node {report.node_id} has already joined with a newer incarnation"
        return Rejection("stale", reason, None, ExitCode.CONFLICT)
    if not is_significant_change(logged.facts, report.facts):
        return ()
    gathered = NodeGatheredInfo(node_id=report.node_id, facts=report.facts)
    parked = park_replicas(state) if report.facts.is_on_demand and report.facts.is_stopping else ()
    return (*parked, *link_tracker.stale_edge_events(state, report), gathered)


def _join_node(state: State, report: ReportNode) -> Decision:
    roster = {report.node_id: state.epoch_tag(report.node_id)}
    joined = NodeJoined(node_id=report.node_id, facts=report.facts, incarnation=report.incarnation, roster=roster)
    # The previous incarnation's runners died with it. `NodeJoined` goes last, so that a torn write is retried.
    events = _fail_node_tasks(state, report.node_id, f"node {report.node_id} restarted")
    events += _shut_down_node_runners(state, report.node_id)
    logged = state.nodes.get(report.node_id)
    if report.facts.is_on_demand or (logged and logged.facts.is_on_demand):
        events += _omit_redundant_events([*park_replicas(state)], earlier=events)
    elif logged:
        for instance in find_over_limit(state, report.node_id, report.facts):
            deletion = instances.deletion_events(state, instance.instance_id, DeleteReason.NODE_LOST)
            events += _omit_redundant_events([*deletion], earlier=events)
    return (*events, *link_tracker.stale_edge_events(state, report), joined)


def _decide_node_lost(state: State, report: ReportNodeLost) -> Decision:
    """Remove a node: fail its tasks, shut down its runners, and pause or delete the instances that use it.

    `NodeTimedOut` is the event that removes a node for any reason, and is logged last. If a crash cuts the write short,
    then the node is still a member, so its removal can be decided again.
    """
    if report.node_id not in state.nodes:
        if report.reason == "retired":  # The node was lost earlier. Log that it will not return.
            return (*_retire_node(state, report.node_id), NodeTimedOut(node_id=report.node_id, reason=report.reason))
        return ()
    events = _fail_node_tasks(state, report.node_id, f"node {report.node_id} was lost")
    events += _shut_down_node_runners(state, report.node_id)
    for instance in state.instances.values():
        if report.node_id in instance.node_ids:
            instance_events = _pause_or_delete(state, instance, report)
            events += _omit_redundant_events(instance_events, earlier=events)  # Do not end a task or runner twice.
    if report.reason in {"left", "retired"}:
        events += _retire_node(state, report.node_id)
    is_temporary_stop = report.may_return and state.nodes[report.node_id].facts.is_stopping
    return (*events, NodeTimedOut(node_id=report.node_id, reason="stopped" if is_temporary_stop else report.reason))


def _retire_node(state: State, node_id: str) -> Iterator[Event]:
    """Yield the events that end a departed node's cordon and limits, and forget the paths of requests' models on it."""
    is_cordoned = node_id in state.cordons
    if is_cordoned or any(limit.node_id == node_id for limit in state.memory_limits):
        generation = state.cordon_generation(node_id) + is_cordoned
        yield NodeUncordoned(node_id=node_id, resets_limits=True, generation=generation)
    for view in absent_replicas(state):
        last = view.replica.last_instance
        is_local = last and last.node_ids == (node_id,) and any(card.origin == node_id for card in view.spec.cards)
        if is_local and not view.is_declared:
            yield PlacementDeleted(placement_id=view.placement_id, reason=DeleteReason.NODE_LOST)


def _pause_or_delete(state: State, instance: Instance, report: ReportNodeLost) -> list[Event]:
    """Return the events that pause an instance that has lost a node, or that delete it if it cannot resume."""
    is_restart = state.nodes[report.node_id].facts.is_restarting
    may_wait = spec_of(state, instance).reschedule or is_restart
    if report.may_return and may_wait and not instance.is_terminating:
        return pause.pause_events(state, instance, DeleteReason.NODE_LOST)
    return list(instances.deletion_events(state, instance.instance_id, DeleteReason.NODE_LOST))


def _omit_redundant_events(events: list[Event], earlier: list[Event]) -> list[Event]:
    """Filter out the events that repeat an `earlier` one, or that concern a task that an `earlier` one deletes."""
    deleted_task_ids = {event.task_id for event in earlier if isinstance(event, TaskDeleted)}
    new_events = [event for event in events if event not in earlier]
    return [event for event in new_events if getattr(event, "task_id", None) not in deleted_task_ids]


def _decide_runner_report(state: State, report: ReportRunner) -> Decision:
    """Log a runner's new status. A repeated report is a no-op, and a stale or invalid one is rejected."""
    logged = state.runners.get(report.runner_id)
    if logged is None and isinstance(report.status, RunnerShutdown):  # There is no runner to remove from the state.
        return _reject_stale_report(report, "unknown runner")
    # Each restart of a runner is a new attempt. Only logs from the upstream exo project lack attempt numbers.
    if logged is not None and logged.attempt is not None and report.attempt < logged.attempt:
        return _reject_stale_report(report, f"attempt {report.attempt} is older than {logged.attempt}")
    if rejection := _check_runner_ownership(state, report):
        return rejection
    if logged is not None and logged.attempt == report.attempt:  # A new attempt may start with any status.
        if logged.status == report.status:
            return ()
        if not is_valid_transition(logged.status.type, report.status.type):
            return _reject_stale_report(report, f"{report.status.type} cannot follow {logged.status.type}")
    return (RunnerStatusUpdated(runner_id=report.runner_id, runner_status=report.status, attempt=report.attempt),)


def _check_runner_ownership(state: State, report: ReportRunner) -> Rejection | None:
    """Reject a report unless its sender is the member that hosts the runner. Otherwise return None."""
    shard = state.shard_of_runner(report.runner_id)
    if shard is None:  # The runner's instance was deleted, so the runner may only report its shutdown.
        if not isinstance(report.status, RunnerShutdown):
            return _reject_stale_report(report, "its instance was deleted")
    elif shard.node_id != report.node_id:
        return _reject_stale_report(report, f"it belongs to node {shard.node_id}")
    if report.node_id not in state.nodes:
        return _reject_stale_report(report, f"node {report.node_id} is not a member")
    return None


def _reject_stale_report(report: ReportRunner, reason: str) -> Rejection:
    return Rejection("stale", f"{report.status.type} report for runner {report.runner_id} was rejected: {reason}")


def _decide_download_report(state: State, report: ReportDownload) -> Decision:
    progress = report.progress
    if progress.node_id not in state.nodes:
        return Rejection("stale", f"node {progress.node_id} is not a member")
    if state.downloads.get(progress.node_id, {}).get(progress.model_id) == progress:
        return ()
    return (NodeDownloadProgress(download_progress=progress),)


def _decide_task_report(state: State, report: ReportTask) -> Decision:
    """Log that a task begins, ends or both. If its instance was deleted, accept only a report that ends the task."""
    task = report.task
    if task.instance_id not in state.instances:
        if task.instance_id not in state.past_instances:
            return Rejection("stale", f"task {task.task_id} refers to an unknown instance")
        if not report.ends:
            return Rejection("stale", f"task {task.task_id} is running on a deleted instance")
    if (logged_task := state.tasks.get(task.task_id)) is None:
        return _decide_absent_task(report)
    if not report.ends:
        return ()  # The log already shows that the task has begun.
    if logged_task.task_status in ACTIVE_TASK_STATUSES:
        return (_task_end_event(task), TaskDeleted(task_id=task.task_id))
    return (TaskDeleted(task_id=task.task_id),)  # The log already shows that the task has ended.


def _decide_absent_task(report: ReportTask) -> Decision:
    """Decide a report about a task that is not in the state, because the task is new or was deleted when it ended."""
    task = report.task
    if not report.begins:
        return Rejection("stale", f"task {task.task_id} has already finished")
    if not report.ends:
        return (TaskCreated(task_id=task.task_id, task=task),)
    # The task both begins and ends in this report, so first log the task as it was when it began.
    running_task = task.model_copy(update={"task_status": TaskStatus.RUNNING, **_EMPTY_RESULT_FIELDS})
    created = TaskCreated(task_id=task.task_id, task=running_task)
    return (created, _task_end_event(task), TaskDeleted(task_id=task.task_id))


def _task_end_event(task: GenerationTask) -> TaskStatusUpdated:
    return TaskStatusUpdated(
        task_id=task.task_id,
        task_status=task.task_status,
        tokens=task.tokens,
        seconds=task.seconds,
        finish_reason=task.finish_reason,
        error_message=task.error_message,
        timing=task.timing,
        is_runner_fault=task.is_runner_fault,
    )


_EMPTY_RESULT_FIELDS = {
    **dict.fromkeys(("tokens", "seconds", "finish_reason", "error_message", "timing")),
    "is_runner_fault": False,
}


def orphan_cleanup_commands(state: State) -> Iterator[tuple[str, Command]]:
    """Yield the ID and a cleanup command for each runner and task whose instance was deleted."""
    for runner_id in state.runners:
        if state.instance_of_runner(runner_id) is None:
            yield runner_id, ForgetRunner(runner_id=runner_id)
    for task_id, task in state.tasks.items():
        if task.instance_id not in state.instances and isinstance(task, GenerationTask):
            # A crash of the master can cut off the records that ended the task.
            is_active = task.task_status in ACTIVE_TASK_STATUSES
            ended = task.model_copy(update={"task_status": TaskStatus.FAILED}) if is_active else task
            yield task_id, ReportTask(task=ended, begins=False)
