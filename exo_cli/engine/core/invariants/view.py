"""Decide whether a violation is proven by a log whose earlier records are out of view.

A window of upstream exo's log has no initial state, and a gap hides records until the next snapshot. An entity that the
state lacks may then exist, and one that it has may be gone. A violation counts only if its cause is in view.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from exo_cli.engine.core.events import Event, InstanceDeleted, TaskCreated
from exo_cli.engine.core.ids import instance_id_from_runner_id
from exo_cli.engine.core.invariants.convergence import ViolationContext, find_failed_runner
from exo_cli.engine.core.runners import RunnerFailed, RunnerShuttingDown
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import Task, get_task_runner_id

MAX_RUNNER_OWNERS = 10_000


class PartialView:
    """What the records from index `start` onward show.

    A window starts at 0, since its state has nothing outdated. After a gap, the state has what preceded the gap.
    """

    def __init__(self, state: State, start: int) -> None:
        self.start = start
        self._owners: dict[str, str] = {}  # Instance IDs by runner ID, where the state does not have both.
        for task in state.tasks.values():
            self._observe_task(task)

    def observe(self, state: State, event: Event) -> None:
        """Remember the instance of each runner that an event names. Call before the event is applied."""
        if type(event) is TaskCreated:
            self._observe_task(event.task)
        elif type(event) is InstanceDeleted and (instance := state.instances.get(event.instance_id)) is not None:
            for runner_id in instance.runner_ids:
                self._set_owner(runner_id, event.instance_id)

    def _observe_task(self, task: Task) -> None:
        if (runner_id := get_task_runner_id(task)) is not None:
            self._set_owner(runner_id, task.instance_id)

    def _set_owner(self, runner_id: str, instance_id: str) -> None:
        self._owners[runner_id] = instance_id
        if len(self._owners) > MAX_RUNNER_OWNERS:
            del self._owners[next(iter(self._owners))]

    def find_cause(self, kind: str, context: ViolationContext, *, is_log_end: bool) -> int | None:
        """Return the index of the record in view that caused a violation of the rule `kind`, or None if none did."""
        if kind == "stale_runner":
            index = self._find_runner_cause(context, is_log_end=is_log_end)
        elif kind in _CAUSE_FINDERS:
            index = _CAUSE_FINDERS[kind](context)
        else:
            index = context.index
        return index if index is not None and index >= self.start else None

    def _find_runner_cause(self, context: ViolationContext, *, is_log_end: bool) -> int | None:
        """Return the index at which a runner lost its node or its instance."""
        state = context.state
        if (shard := state.shard_of_runner(context.id)) is not None:
            return context.get_removal_index(("node", shard.node_id))
        runner = state.runners[context.id]
        if type(runner.status) is RunnerShuttingDown and runner.since_index == context.index:
            return None  # It came into view with the status that follows any deletion.
        if context.id in self._owners:
            return state.past_instances.get(self._owners[context.id])
        index = state.past_instances.get(instance_id_from_runner_id(context.id))
        if index is None and is_log_end:
            return _infer_deletion(context)
        return index

    def is_current(self, indexes: Sequence[int]) -> bool:
        """Return whether the state is right about an entity that the records at `indexes` mention."""
        return self.start == 0 or any(index >= self.start for index in indexes)


def _infer_deletion(context: ViolationContext) -> int | None:
    """Return the index of the deletion that explains a runner of an unknown instance, at the end of a log.

    A live instance restarts its failed runners and loads its new ones. So a runner is stale if an unknown instance was
    deleted while it stayed failed, or before it shut down and came back for one last status.
    """
    state = context.state
    runner = state.runners[context.id]
    # Only an instance that the state had leaves an ending.
    deletions = [index for instance_id, index in state.past_instances.items() if instance_id not in state.endings]
    if type(runner.status) is RunnerFailed:
        return min((index for index in deletions if index > runner.since_index), default=None)
    shutdown_index = context.get_removal_index(("runner", context.id))
    if shutdown_index is None or runner.since_index != context.index:
        return None
    return max((index for index in deletions if index < shutdown_index), default=None)


def _find_task_cause(context: ViolationContext) -> int | None:
    """Return the index at which a task's instance was deleted, or one of its runners failed."""
    state = context.state
    instance_id = state.tasks[context.id].instance_id
    if instance_id not in state.instances:
        return state.past_instances.get(instance_id)
    runner_id = find_failed_runner(state, instance_id)
    return None if runner_id is None else state.runners[runner_id].since_index


# A rule that is not listed concerns no absent entity, so the event that broke it is its cause.
_CAUSE_FINDERS: Final[Mapping[str, Callable[[ViolationContext], int | None]]] = {
    "orphan_task": _find_task_cause,
    "ghost_download": lambda context: context.get_removal_index(("node", context.id.partition("/")[0])),
    "ghost_node": lambda context: context.get_removal_index(("node", context.id)),
}
