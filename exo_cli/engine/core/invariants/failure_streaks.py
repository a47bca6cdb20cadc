"""The invariant that no runner stays ready after five requests in a row (a streak) have failed through its fault."""

from dataclasses import dataclass, field
from datetime import datetime, timedelta

from exo_cli.engine.core.diagnostics import Diagnostic
from exo_cli.engine.core.events import Event, InstanceDeleted, RunnerStatusUpdated, TaskStatusUpdated
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.ids import instance_id_from_runner_id
from exo_cli.engine.core.invariants.findings import Finding, Findings
from exo_cli.engine.core.runners import SERVING
from exo_cli.engine.core.state import State, is_serving
from exo_cli.engine.core.tasks import TaskStatus

FAILING_RUNNER = "failing_runner"
MAX_CONSECUTIVE_FAILURES = 5
STATUS_DELAY = timedelta(seconds=5)
"""Concurrent requests fail together, and may be logged this long before the status of their runner."""


@dataclass(slots=True)
class _Streak:
    """The record indexes of an instance's first consecutive failures. The last one sets `deadline`."""

    runner_id: str
    indexes: list[int] = field(default_factory=list[int])
    deadline: datetime | None = None
    is_reported: bool = False


class FailureStreaks:
    """Tracks each instance's streak of failed requests, and reports its rank 0 if it keeps serving regardless."""

    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self._streaks: dict[str, _Streak] = {}

    def observe(self, state: State, event: Event, index: int, at: datetime | None) -> None:
        """Report the streaks that are past their deadline, then extend or end a streak. `state` precedes the event."""
        # There is usually no streak, so testing `self._streaks` first saves a call on nearly every event.
        if self._streaks and at is not None:
            self.report_due(at)
        if type(event) is TaskStatusUpdated and event.task_status is TaskStatus.FAILED:
            if event.task_id in state.tasks:
                self._add_failure(state, state.tasks[event.task_id].instance_id, event, index, at)
        elif self._streaks:
            instance_id = _find_instance_whose_streak_ends(state, event)
            if instance_id is not None:
                self._end(instance_id, index)

    def install_snapshot(self, state: State) -> None:
        """End the streaks of the instances that do not serve in a snapshot."""
        for instance_id in list(self._streaks):
            if instance_id not in state.instances or not is_serving(state, state.instances[instance_id]):
                self._end(instance_id, state.index)

    def report_due(self, at: datetime | None = None) -> None:
        """Report each streak that has reached the limit and its deadline. Without `at`, deadlines are ignored."""
        for streak in self._streaks.values():
            if streak.is_reported or len(streak.indexes) < MAX_CONSECUTIVE_FAILURES:
                continue
            is_due = at is None or (streak.deadline is not None and streak.deadline < at)
            if is_due:
                self._report(streak)

    def _report(self, streak: _Streak) -> None:
        streak.is_reported = True
        cause = f"runner {streak.runner_id} stayed ready after it failed {len(streak.indexes)} requests in a row"
        diagnostic = Diagnostic(cause, f"exo runners restart {quote(streak.runner_id)}")
        key = FAILING_RUNNER, streak.runner_id
        self._findings.add(Finding.from_diagnostic(key, diagnostic, streak.indexes[-1], events=streak.indexes))

    def _add_failure(
        self, state: State, instance_id: str, event: TaskStatusUpdated, index: int, at: datetime | None
    ) -> None:
        """Add a failed task to its instance's streak, if the instance still serves and its runner was at fault."""
        instance = state.instances.get(instance_id)
        if instance is None or not is_serving(state, instance) or not event.is_runner_fault:
            return
        streak = self._streaks.setdefault(instance_id, _Streak(instance.runner_ids[0]))
        if len(streak.indexes) < MAX_CONSECUTIVE_FAILURES:
            streak.indexes.append(index)
            streak.deadline = None if at is None else at + STATUS_DELAY

    def _end(self, instance_id: str, index: int) -> None:
        if (streak := self._streaks.pop(instance_id, None)) is not None and streak.is_reported:
            self._findings.resolve((FAILING_RUNNER, streak.runner_id), index, [*streak.indexes, index])


def _find_instance_whose_streak_ends(state: State, event: Event) -> str | None:
    """Return the instance whose streak an event ends: its task completed, it was deleted, or it stopped serving."""
    if type(event) is TaskStatusUpdated and event.task_status is TaskStatus.COMPLETE and event.task_id in state.tasks:
        return state.tasks[event.task_id].instance_id
    if type(event) is InstanceDeleted:
        return event.instance_id
    if type(event) is RunnerStatusUpdated and event.runner_status.type not in SERVING:
        return instance_id_from_runner_id(event.runner_id)
    return None
