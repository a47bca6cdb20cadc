"""The decider: what follows from a command in a given state. Events, or a refusal with its reason and a hint.

It is the only place where a wish or a report is turned down, so it is the only place that keeps stale state out:
a report of a runner whose instance is gone, of an older attempt, or against the transition table never becomes an
event. A repeated command gives the same answer.

Ruling: what follows from wishes about who is master. The decider's half about that; see there.
"""

from collections.abc import Collection, Iterator
from typing import assert_never

from exo_cli.engine.core.errors import ExitCode, Refused
from exo_cli.engine.core.events import (
    DeleteReason,
    Event,
    NodeDownloadProgress,
    NodeGatheredInfo,
    NodeJoined,
    NodeTimedOut,
    RunnerStatusUpdated,
    SuccessorNamed,
    TaskCreated,
    TaskDeleted,
    TaskStatusUpdated,
)
from exo_cli.engine.core.protocol.commands import (
    Command,
    CordonNode,
    DeleteInstance,
    ForgetRunner,
    KeepInstance,
    MoveInstance,
    PlaceInstance,
    PromoteNode,
    ReportDownload,
    ReportNode,
    ReportRunner,
    ReportSilence,
    ReportTask,
    RestartInstance,
    UncordonNode,
    UnloadInstance,
)
from exo_cli.engine.core.runners import RunnerShutdown, may_follow
from exo_cli.engine.core.scheduler import drainer, instances
from exo_cli.engine.core.scheduler.instances import Decision
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import OPEN, GenerationTask, TaskStatus
from exo_cli.engine.core.topology import changed_enough


def waiting(silent: list[str]) -> Refused:
    """A strict cluster does nothing before most of its voters are back."""
    why = f"most voters are silent ({', '.join(silent)}): this cluster was founded with --strict, and waits for them"
    return Refused("unavailable", why, "exo node list", ExitCode.UNAVAILABLE)


def promoted(state: State, wish: PromoteNode) -> Decision:
    """A node is to be master next; it sees that in its own log, and stands."""
    node = state.nodes.get(wish.node_id)
    if node is None:
        return Refused("not_found", f"no node {wish.node_id!a}", "exo node list", ExitCode.NOT_FOUND)
    if wish.node_id in (state.successor or state.master, ""):
        return ()
    if node.facts.votes is False:
        why = f"node {wish.node_id} ({node.facts.name}) was started with --no-vote, and is not to be master"
        return Refused("conflict", why, "exo node list", ExitCode.CONFLICT)
    return (SuccessorNamed(node_id=wish.node_id),)


def decide(state: State, command: Command, command_id: str, busy: Collection[str] = ()) -> Decision:
    """Events in order (none: nothing to change), or a refusal.

    `busy`: the instances with open chats, by what their nodes say; the log may not have heard of those yet.
    """
    match command:
        case PlaceInstance():
            return instances.placed(state, command, command_id, busy)
        case DeleteInstance():
            return instances.deleted(state, command)
        case KeepInstance():
            return instances.kept(state, command)
        case UnloadInstance():
            return instances.unloaded(state, command, busy)
        case CordonNode():
            return drainer.cordoned(state, command)
        case UncordonNode():
            return drainer.uncordoned(state, command)
        case MoveInstance():
            return drainer.moved(state, command, command_id, busy)
        case PromoteNode():
            return promoted(state, command)
        case RestartInstance():
            return instances.restarted(state, command)
        case ForgetRunner():
            return instances.forgotten(state, command)
        case ReportNode():
            return _node(state, command)
        case ReportSilence():
            return _silence(state, command)
        case ReportRunner():
            return _runner(state, command)
        case ReportDownload():
            return _download(state, command)
        case ReportTask():
            return _task(state, command)
        case _:
            assert_never(command)


def _orphaned(state: State, node_id: str, why: str) -> list[Event]:
    """The end, on its behalf, of every task that a node had admitted as rank 0: nobody else will report it."""
    events: list[Event] = []
    for task_id, task in state.tasks.items():
        instance = state.instances.get(task.instance_id)
        if instance is None or instance.shards[0].node_id != node_id:
            continue
        if task.task_status in OPEN:
            events.append(TaskStatusUpdated(task_id=task_id, task_status=TaskStatus.FAILED, error_message=why))
        events.append(TaskDeleted(task_id=task_id))
    return events


def _runners_on(state: State, node_id: str) -> list[Event]:
    """Shutdowns, on its behalf, of every runner that a node had."""
    return [
        instances.shutdown(runner_id, runner.attempt)
        for runner_id, runner in state.runners.items()
        if state.node_of_runner(runner_id) == node_id
    ]


def _node(state: State, report: ReportNode) -> Decision:
    known = state.nodes.get(report.node_id)
    if known is not None and known.incarnation > report.incarnation:
        return Refused("stale", f"node {report.node_id} is known with a newer incarnation", None, ExitCode.CONFLICT)
    if known is not None and known.incarnation == report.incarnation:
        if not changed_enough(known.facts, report.facts):
            return ()
        return (NodeGatheredInfo(node_id=report.node_id, facts=report.facts),)
    joined = NodeJoined(node_id=report.node_id, facts=report.facts, incarnation=report.incarnation)
    # The runners of the process before ended with it. The joining is last: what a torn write loses is decided again.
    return (
        *_orphaned(state, report.node_id, f"node {report.node_id} started anew"),
        *_runners_on(state, report.node_id),
        joined,
    )


def _silence(state: State, report: ReportSilence) -> Decision:
    if report.node_id not in state.nodes:
        return ()
    events: list[Event] = _orphaned(state, report.node_id, f"node {report.node_id} was lost")
    events += _runners_on(state, report.node_id)
    ended = {event.task_id for event in events if isinstance(event, TaskDeleted)}
    for instance in state.instances.values():
        if report.node_id in instance.node_ids:
            ending = instances.ended(state, instance.instance_id, DeleteReason.NODE_LOST)
            events += [each for each in ending if getattr(each, "task_id", None) not in ended]
    # The node goes last: what a torn write loses is decided again.
    return (*events, NodeTimedOut(node_id=report.node_id, reason=report.reason))


def _runner(state: State, report: ReportRunner) -> Decision:
    known = state.runners.get(report.runner_id)
    shard = state.shard_of_runner(report.runner_id)
    is_end = isinstance(report.status, RunnerShutdown)
    if known is None and is_end:
        return _stale(report, "it is not in the state")
    if known is not None and known.attempt is not None and report.attempt < known.attempt:
        return _stale(report, f"attempt {report.attempt} is older than {known.attempt}")
    if shard is None and not is_end:
        return _stale(report, "its instance is gone")
    if shard is not None and shard.node_id != report.node_id:
        return _stale(report, f"it belongs to node {shard.node_id}")
    if report.node_id not in state.nodes:
        return _stale(report, f"node {report.node_id} is not a member")
    if known is not None and known.attempt == report.attempt:
        if known.status == report.status:
            return ()
        if not may_follow(known.status.type, report.status.type):
            return _stale(report, f"{report.status.type} cannot follow {known.status.type}")
    return (RunnerStatusUpdated(runner_id=report.runner_id, runner_status=report.status, attempt=report.attempt),)


def _stale(report: ReportRunner, why: str) -> Refused:
    return Refused("stale", f"report {report.status.type} of runner {report.runner_id} is refused: {why}")


def _download(state: State, report: ReportDownload) -> Decision:
    progress = report.progress
    if progress.node_id not in state.nodes:
        return Refused("stale", f"node {progress.node_id} is not a member")
    if state.downloads.get(progress.node_id, {}).get(progress.model_id) == progress:
        return ()
    return (NodeDownloadProgress(download_progress=progress),)


def _task(state: State, report: ReportTask) -> Decision:
    """History of a chat. Late records are accepted for any instance ever seen, but only with their end."""
    task, task_id = report.task, report.task.task_id
    gone = task.instance_id not in state.instances
    if gone and task.instance_id not in state.past_instances:
        return Refused("stale", f"task {task_id} names an instance that was never seen")
    if gone and not report.ends:
        return Refused("stale", f"task {task_id} is open on an instance that is gone")
    known = state.tasks.get(task_id)
    events: list[Event] = []
    if known is None:
        if not report.begins:
            return Refused("stale", f"task {task_id} has ended before")
        began = task.model_copy(update={"task_status": TaskStatus.RUNNING, **_NOT_YET}) if report.ends else task
        events.append(TaskCreated(task_id=task_id, task=began))
    if report.ends:
        if known is None or known.task_status in OPEN:
            events.append(
                TaskStatusUpdated(
                    task_id=task_id,
                    task_status=task.task_status,
                    tokens=task.tokens,
                    seconds=task.seconds,
                    finish_reason=task.finish_reason,
                    error_message=task.error_message,
                )
            )
        events.append(TaskDeleted(task_id=task_id))
    return tuple(events)


_NOT_YET = {"tokens": None, "seconds": None, "finish_reason": None, "error_message": None}


def unsettled(state: State) -> Iterator[tuple[str, Command]]:
    """What is left of instances that are gone, each with what its node should report: runners, cancelled tasks."""
    for runner_id in state.runners:
        if state.instance_of_runner(runner_id) is None:
            yield runner_id, ForgetRunner(runner_id=runner_id)
    for task_id, task in state.tasks.items():
        if task.instance_id not in state.instances and isinstance(task, GenerationTask):
            yield task_id, ReportTask(task=task, begins=False)
