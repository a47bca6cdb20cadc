"""Reconciliation of this node's runners, downloads and tasks with the cluster state.

Where the state is wrong about this node, the result is a report. Where the node has yet to do what the state asks,
it is an action of the planner.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from math import inf

from exo_cli.engine.core.declaration import PendingReason
from exo_cli.engine.core.events import DeleteReason, DownloadKind, DownloadProgress
from exo_cli.engine.core.failure_causes import PASSING_CAUSES
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.protocol.commands import Command, ReportDownload, ReportRunner, ReportTask
from exo_cli.engine.core.runners import (
    SERVING,
    RunnerFailed,
    RunnerIdle,
    RunnerShutdown,
    RunnerStatus,
    get_fallbacks,
    is_valid_transition,
)
from exo_cli.engine.core.scheduler.pause import find_pause
from exo_cli.engine.core.scheduler.planner import (
    Action,
    CancelDownload,
    LocalRunner,
    LocalState,
    plan_next_action,
)
from exo_cli.engine.core.state import Runner, State
from exo_cli.engine.core.tasks import (
    ACTIVE_TASK_STATUSES,
    CancelTask,
    ConnectToGroup,
    CreateRunner,
    DownloadModel,
    GenerationTask,
    LoadModel,
    Shutdown,
    StartWarmup,
    TaskStatus,
)

FILE_RETRY_SECONDS = 10.0
"""How often a node looks for a model's missing files. An unchanged failure is not logged again."""


@dataclass(frozen=True, slots=True)
class EndTask:
    """Abort a task and write the terminal frame of its stream."""

    task_id: str
    code: str
    error: str


class DownloadTracker:
    """Tracks the progress and retry backoff of downloads.

    One download serves all instances of a model. If none needs it, it is canceled, and its partial files are kept.
    """

    def __init__(self, local: LocalState) -> None:
        self._local = local
        self._max_downloaded_bytes: dict[str, int] = {}
        self._progress: dict[str, DownloadProgress] = {}
        self._cancelled: set[str] = set()

    def handle_progress(self, progress: DownloadProgress, now: float) -> list[ReportDownload]:
        """Record a download's progress and update its backoff. Return a report of any failure or damaged files."""
        model_id = progress.model_id
        previous_max_bytes = self._max_downloaded_bytes.get(model_id, -1)
        self._max_downloaded_bytes[model_id] = max(previous_max_bytes, progress.downloaded_bytes)
        backoff = self._local.download_backoff
        self._local.downloading.discard(model_id)
        if progress.kind == DownloadKind.ONGOING:
            self._local.downloading.add(model_id)  # may be unplanned, if files were missing at load time
            is_retry = backoff.attempts(model_id) > 0
            if is_retry and progress.downloaded_bytes <= previous_max_bytes:
                return []  # The retry has not yet got further than the failed attempt.
        elif progress.kind == DownloadKind.COMPLETED:
            backoff.reset(model_id)
        elif progress.kind == DownloadKind.FAILED and progress.permanent:
            # Even a permanent failure is retried after a while if its cause may go away.
            retry_at = now + FILE_RETRY_SECONDS if progress.cause in PASSING_CAUSES else inf
            backoff.block(model_id, until=retry_at)
        elif progress.kind == DownloadKind.FAILED:
            backoff.record_failure(model_id, now)
        self._progress[model_id] = copy_with(progress, {"damaged_files": ()})
        is_history = progress.kind == DownloadKind.FAILED or progress.damaged_files
        return [ReportDownload(progress=progress)] if is_history else []

    def list_differences(self, state: State, in_flight: Sequence[Command]) -> Iterator[ReportDownload]:
        """Yield a report for each download that the log gets wrong, with one in flight per model at most."""
        local = self._local
        local.unlogged_downloads = {each.progress.model_id for each in in_flight if isinstance(each, ReportDownload)}
        logged_downloads = state.downloads.get(local.node_id, {})
        for model_id in sorted({*logged_downloads, *self._progress} - local.unlogged_downloads):
            logged = logged_downloads.get(model_id)
            progress = self._progress.get(model_id)
            if logged and copy_with(logged, {"damaged_files": ()}) == progress:
                continue
            if progress and progress.kind == DownloadKind.FAILED:
                # The master clears a failure to ask for a retry. If the log has lost it, a retry brings it back.
                local.download_backoff.reset(model_id)
                del self._progress[model_id]
                continue
            if not progress and logged and logged.kind == DownloadKind.ONGOING and model_id not in local.downloading:
                progress = copy_with(logged, {"kind": DownloadKind.PENDING, "damaged_files": ()})
            if progress:
                local.unlogged_downloads.add(model_id)
                yield ReportDownload(progress=progress)

    def cancel_unneeded(self, state: State) -> list[CancelDownload]:
        """Return one cancellation for each active download that no local instance needs."""
        instances = state.instance_components() if self._local.downloading else []
        needed = {instance.model_card.model_id for instance in instances if self._needs_download(state, instance)}
        unneeded = self._local.downloading - needed
        to_cancel = sorted(unneeded - self._cancelled)
        self._cancelled = unneeded
        return [CancelDownload(model_id=model_id) for model_id in to_cancel]

    def _needs_download(self, state: State, instance: Instance) -> bool:
        """Return whether an instance needs this node to keep downloading the instance's model."""
        if (shard := instance.shard_on_node(self._local.node_id)) is None:
            return False
        if (failures := state.failures.get(instance.instance_id)) and failures.terminal:
            return False
        download = state.downloads.get(self._local.node_id, {}).get(instance.model_card.model_id)
        if download is None or download.kind != DownloadKind.ONGOING:
            return True  # The running download has no progress report, so assume that layers are still missing.
        # A download that is fetching layers for another instance may already have all the layers of this shard.
        return not download.has_layers(shard.partial_layers)

    def prune(self, state: State) -> None:
        """Forget the logged downloads of models without instances."""
        placed_models = {instance.model_card.model_id for instance in state.instance_components()}
        for model_id in self._max_downloaded_bytes.keys() - placed_models - self._local.unlogged_downloads:
            self._local.download_backoff.reset(model_id)
            self._progress.pop(model_id, None)
            del self._max_downloaded_bytes[model_id]


DEBOUNCE_SECONDS = 1.0
STABLE_SECONDS = 60.0


@dataclass(slots=True)
class AdmittedTask:
    """A generation task on this node. `is_owner` is true on rank 0's node, which reports it to the log."""

    task: GenerationTask
    admitted_at: float
    is_owner: bool
    start_reported: bool = False
    aborting: bool = False
    attempts: dict[str, int] = field(default_factory=dict[str, int])


class Reconciler:
    """Tracks local runners and tasks, reports their status and runs the planner. Makes no cluster-wide decisions."""

    def __init__(self, node_id: str) -> None:
        self.local = LocalState(node_id)
        self.admitted_tasks: dict[str, AdmittedTask] = {}
        self.sending_instances: tuple[str, ...] = ()
        self._ready_since: dict[str, float] = {}
        self._attempts: dict[str, int] = {}
        self.downloads = DownloadTracker(self.local)

    # Reports -----------------------------------------------------------------------------------------------------

    def handle_runner_status(self, runner_id: str, attempt: int, status: RunnerStatus, now: float) -> list[Command]:
        """Record a runner's status and return the report of a failure. Ignore other attempts."""
        runner = self.local.runners.get(runner_id)
        if runner is None or runner.attempt != attempt:
            return []
        is_new_status_type = status.type != runner.status_name
        runner.status = status
        if runner.pending_command == "Shutdown":  # A shutdown stays pending through status changes, except a failure.
            if isinstance(status, RunnerFailed):
                runner.pending_command = None  # Ignore the failure, and let the planner repeat the shutdown.
                return []
        elif is_new_status_type:
            runner.pending_command = None  # Any other command has now taken effect.
        if status.type == "RunnerReady":
            self._ready_since.setdefault(runner_id, now)
        elif status.type != "RunnerRunning":
            self._ready_since.pop(runner_id, None)
        if isinstance(status, RunnerIdle):
            runner.ring_endpoint = status.ring_endpoint
        elif isinstance(status, RunnerShutdown):
            del self.local.runners[runner_id]
        elif isinstance(status, RunnerFailed):
            self.local.start_backoff.record_failure(runner.instance.instance_id, now)
            return [ReportRunner(node_id=self.local.node_id, runner_id=runner_id, attempt=attempt, status=status)]
        return []

    def list_differences(self, state: State, in_flight: Sequence[Command], now: float) -> Iterator[Command]:
        """Yield the reports that correct `state`, once those `in_flight` are in it. Call this before planning."""
        local = self.local
        reported = {each.runner_id: each for each in in_flight if isinstance(each, ReportRunner)}
        local.unlogged_runners = set(reported)
        logged_ids = (runner_id for runner_id in state.runners if state.node_of_runner(runner_id) == local.node_id)
        for runner_id in dict.fromkeys((*logged_ids, *reported, *local.runners)):
            logged = reported.get(runner_id) or state.runners.get(runner_id)
            for attempt, status in _compare_runner(local.runners.get(runner_id), logged, state, now):
                local.unlogged_runners.add(runner_id)
                yield ReportRunner(node_id=local.node_id, runner_id=runner_id, attempt=attempt, status=status)

        yield from self.downloads.list_differences(state, in_flight)

        reported_task_ids = {each.task.task_id for each in in_flight if isinstance(each, ReportTask)}
        for task_id in sorted(state.tasks.keys() - self.admitted_tasks.keys() - reported_task_ids):
            task = state.tasks[task_id]
            instance = state.instances.get(task.instance_id)
            if instance and instance.node_ids[0] == local.node_id and isinstance(task, GenerationTask):
                result = {"task_status": TaskStatus.FAILED, "error_message": "the log has lost its result"}
                yield ReportTask(task=copy_with(task, result), begins=False)

    def tick(self, now: float) -> list[Command]:
        """Return a report for each task that has run for a while, and reset the backoff of stable runners."""
        reports: list[Command] = []
        for runner_id, since in self._ready_since.items():
            runner = self.local.runners.get(runner_id)
            if runner and now - since >= STABLE_SECONDS:
                self.local.start_backoff.reset(runner.instance.instance_id)

        for admitted in self.admitted_tasks.values():
            is_unreported = admitted.is_owner and not admitted.start_reported and not admitted.aborting
            if is_unreported and now - admitted.admitted_at >= DEBOUNCE_SECONDS:
                admitted.start_reported = True
                running = admitted.task.model_copy(update={"task_status": TaskStatus.RUNNING})
                reports.append(ReportTask(task=running, ends=False))
        return reports

    # Tasks -------------------------------------------------------------------------------------------------------

    def admit_task(self, task: GenerationTask, is_owner: bool, now: float) -> None:
        self.admitted_tasks.setdefault(task.task_id, AdmittedTask(task, now, is_owner))

    @property
    def busy_instances(self) -> tuple[str, ...]:
        """The instances with running requests for which this node is rank 0, and those that send prefixes."""
        running = {admitted.task.instance_id for admitted in self.admitted_tasks.values() if admitted.is_owner}
        return tuple(sorted(running.union(self.sending_instances)))

    def cancel_task(self, task_id: str) -> list[EndTask]:
        """Mark a task as canceled, and abort it immediately if no runner has received it."""
        admitted = self.admitted_tasks.get(task_id)
        if admitted is None or admitted.task.task_status not in ACTIVE_TASK_STATUSES:
            return []
        admitted.task = admitted.task.model_copy(update={"task_status": TaskStatus.CANCELLED})
        if any(task_id in runner.forwarded for runner in self.local.runners.values()):
            return []
        return self._abort_task(admitted, "cancelled", "cancelled before it started")

    def finish_task(self, task: GenerationTask) -> list[Command]:
        """Stop tracking a task. Return its final report if this node is the task's owner, the node of rank 0."""
        admitted = self.admitted_tasks.pop(task.task_id, None)
        for runner in self.local.runners.values():
            runner.forwarded.discard(task.task_id)
            runner.cancelled.discard(task.task_id)
        if admitted is None or not admitted.is_owner:
            return []
        # A short task ends before its start is reported. The final report then logs both the start and the end.
        return [ReportTask(task=task, begins=not admitted.start_reported)]

    def abort_orphaned_tasks(self, state: State) -> list[EndTask]:
        """Abort the tasks whose instance was deleted or has a failed or stopped runner."""
        aborts: list[EndTask] = []
        for admitted in self.admitted_tasks.values():
            if admitted.aborting or self._continues_through_pause(admitted, state):
                continue
            instance = state.instances.get(admitted.task.instance_id)
            if instance is None:
                aborts += self._abort_task(admitted, *_deleted_instance_error(state, admitted.task.instance_id))
            elif error := self._find_runner_error(admitted, state):
                aborts += self._abort_task(admitted, "runner_failed", error)
        return aborts

    def _continues_through_pause(self, admitted: AdmittedTask, state: State) -> bool:
        """Return whether a task keeps running although a pause has removed its instance or runners from the state."""
        runner = self._find_local_runner(admitted.task.instance_id)
        if runner is None:
            return False
        if runner.follows_through_pause(state):
            return True  # A rank above 0 follows rank 0 during a pause, so rank 0 decides when the task ends.
        pause = find_pause(state, runner.instance)
        # When a partition heals, an intact instance is paused while its nodes rejoin the cluster. Its tasks can finish.
        is_instance_intact = pause is not None and pause.reason is PendingReason.REJOINING
        return is_instance_intact and runner.is_paused(state)  # A runner that has to exit does not count as paused.

    def _find_local_runner(self, instance_id: str) -> LocalRunner | None:
        runners = self.local.runners.values()
        return next((runner for runner in runners if runner.instance.instance_id == instance_id), None)

    def _find_runner_error(self, admitted: AdmittedTask, state: State) -> str | None:
        """Return why one of the instance's runners cannot finish the task, or None if all of them can.

        A restart changes a runner's attempt number. To detect restarts, this method saves the first number that it sees
        for each runner in `admitted.attempts`.
        """
        for runner_id in state.instances[admitted.task.instance_id].runner_ids:
            runner = self.local.runners.get(runner_id) or state.runners.get(runner_id)
            if runner is None:
                return f"runner {runner_id} was shut down"
            status = runner.status
            attempt = runner.attempt
            if isinstance(status, RunnerFailed):
                return f"runner {runner_id} failed: {status.error_message or 'no reason given'}"
            if attempt is not None:
                first_attempt = admitted.attempts.setdefault(runner_id, attempt)
                if attempt != first_attempt:
                    return f"runner {runner_id} was shut down and restarted"
            if status is not None and status.type in {"RunnerShuttingDown", "RunnerShutdown"}:
                return f"runner {runner_id} was shut down"
        return None

    def _abort_task(self, admitted: AdmittedTask, code: str, error: str) -> list[EndTask]:
        admitted.aborting = True
        return [EndTask(admitted.task.task_id, code, error)]

    # Planning ----------------------------------------------------------------------------------------------------

    def plan_actions(self, state: State, now: float) -> Iterator[Action]:
        """Yield planner actions until none remain, marking each as in progress first."""
        self._sync_with_state(state)
        tasks = {task_id: admitted.task for task_id, admitted in self.admitted_tasks.items() if not admitted.aborting}
        while (action := plan_next_action(self.local, state, tasks, now)) is not None:
            self._mark_in_progress(action, state)
            yield action

    def _mark_in_progress(self, action: Action, state: State) -> None:
        """Record an action in the local state, so that the planner does not yield it again."""
        local = self.local
        match action:
            case CreateRunner():
                assert action.runner_id is not None, "CreateRunner must have a runner ID"
                self._add_runner(action.runner_id, state.instances[action.instance_id], state.index)
            case DownloadModel():
                local.downloading.add(action.model_id)
            case ConnectToGroup() | LoadModel() | StartWarmup() | Shutdown():
                runner = local.runners[action.runner_id or ""]
                runner.pending_command = action.type
                if isinstance(action, ConnectToGroup):
                    runner.group_attempts = state.runner_attempts(runner.instance)
            case CancelTask():
                local.runners[action.runner_id].cancelled.add(action.cancelled_task_id)
            case _:  # A generation task is forwarded to the instance's local runners.
                for runner in local.runners.values():
                    if runner.instance.instance_id == action.instance_id:
                        runner.forwarded.add(action.task_id)

    def _add_runner(self, runner_id: str, instance: Instance, log_index: int) -> None:
        """Track a new runner process, with a higher attempt number than any earlier process of that runner had."""
        next_attempt = self._attempts.get(runner_id, -1) + 1
        # `_attempts` is lost when this node restarts. The log index keeps growing, so it serves as a lower bound.
        attempt = max(next_attempt, log_index)
        self._attempts[runner_id] = attempt
        self.local.runners[runner_id] = LocalRunner(runner_id, instance, attempt)

    def _sync_with_state(self, state: State) -> None:
        """Bring this node's records of downloads, pauses, backoffs and attempt numbers up to date with the state."""
        self.downloads.prune(state)
        for deleted_id in self.local.start_backoff.keys() - state.instances.keys():
            self.local.start_backoff.reset(deleted_id)
        for runner_id, runner in self.local.runners.items():
            runner.was_paused |= runner.is_paused(state)
            instance = runner.instance
            # A completed request clears the failures.
            if runner_id in self._ready_since and instance.instance_id not in state.failures:
                self.local.start_backoff.reset(instance.instance_id)
        for exited_id in self._attempts.keys() - self.local.runners.keys():
            if state.instance_of_runner(exited_id) is None:
                del self._attempts[exited_id]


def _compare_runner(
    runner: LocalRunner | None, logged: Runner | ReportRunner | None, state: State, now: float
) -> Iterator[tuple[int, RunnerStatus]]:
    """Yield the attempts and statuses that take the log from `logged` to the real `runner`."""
    if logged and isinstance(logged.status, RunnerShutdown):
        logged = None
    if logged and (runner is None or runner.attempt != logged.attempt):
        yield logged.attempt or 0, RunnerShutdown()
        logged = None
    # A failure is reported only once. If the log lacks it, the planner restarts the runner.
    if (
        runner is None
        or runner.status is None
        or isinstance(runner.status, RunnerFailed)
        or not runner.is_placed(state)
    ):
        return
    status = runner.status
    if logged is None:
        if status.type == "RunnerConnecting":  # The other ranks still need its endpoint.
            yield runner.attempt, RunnerIdle(ring_endpoint=runner.ring_endpoint)
    elif logged.status == status or logged.status.type == "RunnerShuttingDown":  # The latter asks for a restart.
        runner.differs_since = inf
        return
    elif not is_valid_transition(logged.status.type, status.type):
        yield runner.attempt, RunnerShutdown()  # A logged status cannot move back, so start over.
    elif get_fallbacks(logged.status) == get_fallbacks(status):
        types = {logged.status.type, status.type}
        is_minor = types <= SERVING or types == {"RunnerLoading"}
        runner.differs_since = min(runner.differs_since, now)
        if is_minor and now - runner.differs_since < DEBOUNCE_SECONDS:
            return
    runner.differs_since = inf
    yield runner.attempt, status


def _deleted_instance_error(state: State, instance_id: str) -> tuple[str, str]:
    """Return the error code and message for a task whose instance was deleted."""
    deletion = state.endings.get(instance_id)
    if deletion is None or deletion.reason is not DeleteReason.NODE_LOST:
        return "instance_deleted", f"instance {instance_id} was deleted"
    lost_ranks = [
        f"rank {rank} on node {node_id}" for rank, node_id in enumerate(deletion.node_ids) if node_id not in state.nodes
    ]
    return "node_lost", f"instance {instance_id} has lost {', '.join(lost_ranks) or 'one of its nodes'}"
