"""Tending: this node's own runners, downloads and chats, between what happens here and what the log hears of it.

It turns what the processes say into reports (forwards only, loading and busy/idle only when they last a second), keeps
the table of admitted chats, and asks the planner what to do next. It decides nothing about the cluster.

This node's own reports: each until the log of every node that lives has what came of it.

A master may be lost with the end of its log. What it had answered is handed in again then: a report may come twice to
the log, never not at all.

The downloads of this node, between what happens here and what the log hears of it.

One download serves every instance of a model. It is under way until the master has its end; one that failed is left
alone for a while, and one that nobody needs any more is cancelled and keeps what has come.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from exo_cli.engine.core.consensus.effects import EndTask, JournalEntry
from exo_cli.engine.core.events import By, DeleteReason, DownloadKind, DownloadProgress
from exo_cli.engine.core.protocol.commands import Command, ReportDownload, ReportRunner, ReportTask, Submission
from exo_cli.engine.core.runners import RunnerFailed, RunnerShutdown, RunnerStatus
from exo_cli.engine.core.scheduler.planner import Action, CancelDownload, Local, LocalRunner, plan
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import (
    OPEN,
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


class DownloadReports:
    """Which changes of a download are worth a record."""

    def __init__(self, local: Local) -> None:
        """What is under way and what is backed off stands in `local`, where the planner looks."""
        self._local = local
        self._reached: dict[str, int] = {}
        self._telling: set[str] = set()
        self._cancelled: set[str] = set()

    def changed(self, progress: DownloadProgress, now: float) -> list[ReportDownload]:
        """A download moved, or is over: all is here, it failed, or it was cancelled (and waits for whoever wants it).

        After a failure it has moved only when it is farther than ever before.
        """
        model_id, reached = progress.model_id, self._reached.get(progress.model_id, -1)
        self._reached[model_id] = max(reached, progress.downloaded_bytes)
        is_over = progress.kind != DownloadKind.ONGOING
        if not is_over:
            self._local.downloading.add(model_id)  # also one that nobody planned: files were gone when they were needed
        if not is_over and self._local.downloads.attempts(model_id) and progress.downloaded_bytes <= reached:
            return []
        if not is_over and model_id in self._telling:
            return []  # the master has not taken the last one yet: it gets the next
        self._telling.add(model_id)
        if progress.kind == DownloadKind.COMPLETED:
            self._local.downloads.reset(model_id)
        if progress.kind == DownloadKind.FAILED:
            if progress.permanent:
                self._local.downloads.forbid(model_id)
            else:
                self._local.downloads.record_failure(model_id, now)
        return [ReportDownload(progress=progress)]

    def settled(self, report: ReportDownload) -> None:
        """The master answered a report (it is in the log, or refused)."""
        self._telling.discard(report.progress.model_id)
        if report.progress.kind != DownloadKind.ONGOING:
            self._local.downloading.discard(report.progress.model_id)

    def unwanted(self, state: State) -> list[CancelDownload]:
        """Downloads under way that no instance on this node needs any more, each once."""
        waiting = {each.model_card.model_id for each in state.instances.values() if self._waits(state, each)}
        gone = self._local.downloading - waiting
        fresh, self._cancelled = sorted(gone - self._cancelled), gone
        return [CancelDownload(model_id=model_id) for model_id in fresh]

    def _waits(self, state: State, instance: Instance) -> bool:
        """Whether a download may be for an instance: it is on this node, which had not its layers before that began."""
        if (shard := instance.shard_on(self._local.node_id)) is None:
            return False
        progress = state.downloads.get(self._local.node_id, {}).get(instance.model_card.model_id)
        return progress is None or progress.kind != DownloadKind.ONGOING or not progress.serves(shard.part)

    def forget(self, state: State) -> None:
        """Nothing is held against what is gone: an unwanted model is tried afresh when it is placed again."""
        wanted = {instance.model_card.model_id for instance in state.instances.values()}
        for model_id in self._local.downloads.keys() - wanted:
            self._local.downloads.reset(model_id)
        for model_id in self._reached.keys() - wanted:
            del self._reached[model_id]


KEPT = 1024
"""Of those that count here already. A node that lives and does not follow would have all of them kept."""


class Reports:
    """Reports in the order in which they were made. `postponed`: those that the log could not take."""

    def __init__(self, prefix: str) -> None:
        """Their ids are `prefix-1`, `prefix-2`, ..."""
        self.postponed: list[Submission] = []
        self._prefix, self._count = prefix, 0
        self._made: dict[str, Submission] = {}
        self._index: dict[str, int] = {}
        self._counted: dict[str, None] = {}

    def add(self, command: Command, by: By) -> Submission:
        """A new report."""
        self._count += 1
        submission = Submission(command_id=f"{self._prefix}-{self._count}", by=by, command=command)
        self._made[submission.command_id] = submission
        return submission

    def knows(self, command_id: str) -> bool:
        """Whether it is a report that was not answered yet."""
        return command_id in self._made and command_id not in self._index

    def answered(self, command_id: str, index: int) -> None:
        """It is in the log up to `index` (-1: nowhere)."""
        if command_id in self._made:
            self._index[command_id] = index

    def take_settled(self, state_index: int) -> list[Command]:
        """The answered ones of which this node's state holds everything, each once."""
        due = [each for each, index in self._index.items() if index <= state_index and each not in self._counted]
        self._counted |= dict.fromkeys(due)
        commands = [self._made[each].command for each in due]
        self._forget(list(self._counted)[:-KEPT])
        return commands

    def held(self, index: int) -> None:
        """Every node that lives has the log up to there."""
        self._forget([each for each in self._counted if each in self._index and self._index[each] <= index])

    def doubted(self, after: int) -> list[ReportRunner]:
        """The reports of runners that counted, and may be lost behind `after`: they are to count anew."""
        made = {each: self._made[each].command for each in self._counted if self._index.get(each, -1) > after}
        found = {command_id: each for command_id, each in made.items() if isinstance(each, ReportRunner)}
        for command_id in found:
            del self._counted[command_id]
        return list(found.values())

    def again(self, after: int) -> list[Submission]:
        """What is behind `after` in the log may be lost: all that is to be handed in (again), in order."""
        for command_id in [each for each, index in self._index.items() if index > after]:
            del self._index[command_id]
        return [each for command_id, each in self._made.items() if command_id not in self._index]

    def postpone(self, command_id: str) -> bool:
        """Keep one that the log could not take for another try, in order; False when it is none of them."""
        if command_id in self._made:
            self.postponed.append(self._made[command_id])
        return command_id in self._made

    def take_postponed(self) -> list[Submission]:
        """Those to try again."""
        waiting, self.postponed = self.postponed, []
        return waiting

    def _forget(self, command_ids: Iterable[str]) -> None:
        for command_id in command_ids:
            for table in (self._made, self._index, self._counted):
                table.pop(command_id, None)


LASTING_SECONDS = 1.0
STABLE_SECONDS = 60.0


@dataclass(slots=True)
class Admitted:
    """A chat that this node works on. `is_owner`: this node is rank 0's and owns its history."""

    task: GenerationTask
    since: float
    is_owner: bool
    begun: bool = False
    ending: bool = False
    attempts: dict[str, int] = field(default_factory=dict[str, int])


@dataclass(slots=True)
class _Held:
    """A status that is reported once it has lasted."""

    status: RunnerStatus
    since: float


def failures_in(command: Command, state: State) -> Iterator[JournalEntry]:
    """What a report says that failed, for the journal: the report itself may never come to the log."""
    match command:
        case ReportRunner(status=RunnerFailed() as status):
            instance = state.instance_of_runner(command.runner_id)
            yield JournalEntry(
                "failed",
                {
                    "index": state.index,
                    "id": command.runner_id,
                    "instance": instance.instance_id if instance else "",
                    "attempt": command.attempt,
                    "error": status.error_message or "",
                },
            )
        case ReportDownload(progress=progress) if progress.kind == DownloadKind.FAILED:
            yield JournalEntry(
                "failed", {"index": state.index, "id": progress.name, "error": progress.error_message or ""}
            )
        case _:
            pass


class Tending:
    """What this node does for itself; see the module."""

    def __init__(self, node_id: str) -> None:
        """Nothing runs yet."""
        self.local = Local(node_id)
        self.admitted: dict[str, Admitted] = {}
        self._held: dict[str, _Held] = {}
        self._told: dict[str, str] = {}
        self._ready_since: dict[str, float] = {}
        self._attempts: dict[str, int] = {}
        self.downloads = DownloadReports(self.local)

    # Reports -----------------------------------------------------------------------------------------------------

    def runner_changed(self, runner_id: str, attempt: int, status: RunnerStatus, now: float) -> list[Command]:
        """Note what a process says; the reports that are due at once."""
        runner = self.local.runners.get(runner_id)
        if runner is None or runner.attempt != attempt:
            return []
        before, runner.status = runner.kind, status
        if isinstance(status, RunnerFailed) and runner.asked == "Shutdown":
            runner.asked = None  # who fails while being ended is at no fault; the planner asks again until it is gone
            return []
        if status.type != before and runner.asked != "Shutdown":
            runner.asked = None
        instance_id = runner.instance.instance_id
        if isinstance(status, RunnerFailed):
            self.local.starts.record_failure(instance_id, now)
        if isinstance(status, RunnerShutdown):
            del self.local.runners[runner_id]
            self._told.pop(runner_id, None)
        if status.type == "RunnerReady":
            self._ready_since.setdefault(runner_id, now)
        elif status.type != "RunnerRunning":
            self._ready_since.pop(runner_id, None)
        return self._due(runner_id, attempt, status, now)

    def _due(self, runner_id: str, attempt: int, status: RunnerStatus, now: float) -> list[Command]:
        """Report now, or hold back what must last a second first (work, the rest after it, progress of a load)."""
        told = self._told.get(runner_id)
        pair = (told, status.type)
        if pair in {("RunnerReady", "RunnerReady"), ("RunnerRunning", "RunnerRunning")}:
            self._held.pop(runner_id, None)
            return []
        lasting = pair in {("RunnerLoading", "RunnerLoading"), ("RunnerRunning", "RunnerReady")}
        if lasting or status.type == "RunnerRunning":
            held = self._held.get(runner_id)
            same = held is not None and held.status.type == status.type
            self._held[runner_id] = _Held(status, held.since if same and held else now)
            return []
        self._held.pop(runner_id, None)
        return [self._report(runner_id, attempt, status)]

    def _report(self, runner_id: str, attempt: int, status: RunnerStatus) -> ReportRunner:
        runner = self.local.runners.get(runner_id)
        if runner is not None:
            self._told[runner_id] = status.type
            runner.unsettled += 1
        return ReportRunner(node_id=self.local.node_id, runner_id=runner_id, attempt=attempt, status=status)

    def settled(self, report: ReportRunner | ReportDownload, state: State) -> None:
        """The master answered a report (it is in the log, or refused), and this `state` holds what came of it."""
        if isinstance(report, ReportDownload):
            self.downloads.settled(report)
            return
        runner = self.local.runners.get(report.runner_id)
        if runner is not None and runner.attempt == report.attempt and runner.unsettled:
            runner.unsettled -= 1
            told = state.runners.get(report.runner_id)
            runner.is_unknown = runner.unsettled == 0 and (told is None or told.attempt != runner.attempt)

    def doubted(self, report: ReportRunner) -> None:
        """A report that was settled is handed in again."""
        runner = self.local.runners.get(report.runner_id)
        if runner is not None and runner.attempt == report.attempt:
            runner.unsettled += 1

    def tick(self, now: float) -> list[Command]:
        """What has lasted long enough to be told."""
        reports: list[Command] = []
        for runner_id, held in list(self._held.items()):
            runner = self.local.runners.get(runner_id)
            if runner is None:
                del self._held[runner_id]
            elif now - held.since >= LASTING_SECONDS:
                del self._held[runner_id]
                reports.append(self._report(runner_id, runner.attempt, held.status))
        for runner_id, since in self._ready_since.items():
            if now - since >= STABLE_SECONDS and (runner := self.local.runners.get(runner_id)):
                self.local.starts.reset(runner.instance.instance_id)
        for each in self.admitted.values():
            if each.is_owner and not each.begun and not each.ending and now - each.since >= LASTING_SECONDS:
                each.begun = True
                running = each.task.model_copy(update={"task_status": TaskStatus.RUNNING})
                reports.append(ReportTask(task=running, ends=False))
        return reports

    # Chats -------------------------------------------------------------------------------------------------------

    def admit(self, task: GenerationTask, is_owner: bool, now: float) -> None:
        """A chat for a runner of this node."""
        self.admitted.setdefault(task.task_id, Admitted(task, now, is_owner))

    @property
    def busy(self) -> tuple[str, ...]:
        """The instances that this node answers chats of as rank 0."""
        return tuple(sorted({each.task.instance_id for each in self.admitted.values() if each.is_owner}))

    def cancel(self, task_id: str) -> list[EndTask]:
        """Somebody no longer wants it; what was never forwarded ends at once."""
        each = self.admitted.get(task_id)
        if each is None or each.task.task_status not in OPEN:
            return []
        each.task = each.task.model_copy(update={"task_status": TaskStatus.CANCELLED})
        if any(task_id in runner.forwarded for runner in self.local.runners.values()):
            return []
        return self._end(each, "cancelled", "cancelled before it began")

    def end(self, task: GenerationTask) -> list[Command]:
        """A chat is over; its history, if this node owns it."""
        each = self.admitted.pop(task.task_id, None)
        for runner in self.local.runners.values():
            runner.forwarded.discard(task.task_id)
            runner.cancelled.discard(task.task_id)
        if each is None or not each.is_owner:
            return []
        return [ReportTask(task=task, begins=not each.begun)]

    def stranded(self, state: State) -> list[EndTask]:
        """Chats that cannot go on: their instance is gone, or one of its runners failed or was shut down."""
        ends: list[EndTask] = []
        for each in self.admitted.values():
            if each.ending:
                continue
            instance = state.instances.get(each.task.instance_id)
            if instance is None:
                ends += self._end(each, *_how_it_went(state, each.task.instance_id))
            elif why := self._broken(each, state):
                ends += self._end(each, "runner_failed", why)
        return ends

    def _broken(self, each: Admitted, state: State) -> str | None:
        instance = state.instances[each.task.instance_id]
        for runner_id in instance.runner_ids:
            mine = self.local.runners.get(runner_id)
            told = state.runners.get(runner_id)
            status = mine.status if mine else (told.status if told else None)
            if isinstance(status, RunnerFailed):
                return f"runner {runner_id} failed: {status.error_message or 'no reason given'}"
            if status is None and mine is None:
                return f"runner {runner_id} was shut down"
            attempt = mine.attempt if mine else (told.attempt if told else None)
            if attempt is not None and each.attempts.setdefault(runner_id, attempt) != attempt:
                return f"runner {runner_id} was shut down and began anew"
            if status is not None and status.type in {"RunnerShuttingDown", "RunnerShutdown"}:
                return f"runner {runner_id} was shut down"
        return None

    def _end(self, each: Admitted, code: str, error: str) -> list[EndTask]:
        each.ending = True
        return [EndTask(each.task.task_id, code, error)]

    # Planning ----------------------------------------------------------------------------------------------------

    def actions(self, state: State, now: float) -> Iterator[Action]:
        """What to do next, until nothing is left to do; each action is marked as under way before it is given out."""
        self._forget(state)
        tasks = {task_id: each.task for task_id, each in self.admitted.items() if not each.ending}
        while (action := plan(self.local, state, tasks, now)) is not None:
            self._mark(action, state)
            yield action

    def _mark(self, action: Action, state: State) -> None:
        local = self.local
        match action:
            case CreateRunner():
                assert action.runner_id is not None, "the planner names the runner that it creates"
                instance = state.instances[action.instance_id]
                # Above every attempt before it: those of other lives of this node (it joined since, which is a record),
                # and those of this one, of which the state may not have heard yet.
                attempt = max(0, state.index, self._attempts.get(action.runner_id, -1) + 1)
                self._attempts[action.runner_id] = attempt
                local.runners[action.runner_id] = LocalRunner(action.runner_id, instance, attempt)
            case DownloadModel():
                local.downloading.add(action.model_id)
            case ConnectToGroup() | LoadModel() | StartWarmup() | Shutdown():
                runner = local.runners[action.runner_id or ""]
                runner.asked = action.type
                if isinstance(action, ConnectToGroup):
                    told = {each: state.runners.get(each) for each in runner.instance.runner_ids}
                    runner.group = {each: known.attempt for each, known in told.items() if known is not None}
                known = state.runners.get(runner.runner_id)
                if isinstance(action, Shutdown) and known and known.status.type == "RunnerShuttingDown":
                    # Somebody wants it restarted, and may have mended what no further try could help.
                    local.downloads.reset(runner.instance.model_card.model_id)
            case CancelTask():
                local.runners[action.runner_id].cancelled.add(action.cancelled_task_id)
            case _:
                for runner in local.runners.values():
                    if runner.instance.instance_id == action.instance_id:
                        runner.forwarded.add(action.task_id)

    def _forget(self, state: State) -> None:
        """Nothing is held against what is gone."""
        self.downloads.forget(state)
        for instance_id in self.local.starts.keys() - state.instances.keys():
            self.local.starts.reset(instance_id)
        for runner_id in [each for each in self._attempts if each not in self.local.runners]:
            if state.instance_of_runner(runner_id) is None:
                del self._attempts[runner_id]


def _how_it_went(state: State, instance_id: str) -> tuple[str, str]:
    """What is told of an instance that is gone: a code, and a sentence."""
    ending = state.endings.get(instance_id)
    if ending is None or ending.reason is not DeleteReason.NODE_LOST:
        return "instance_deleted", f"instance {instance_id} was deleted"
    lost = [f"rank {rank} on node {each}" for rank, each in enumerate(ending.node_ids) if each not in state.nodes]
    return "node_lost", f"instance {instance_id} has lost {', '.join(lost) or 'one of its nodes'}"
