"""Convergence rules for runners, tasks, downloads and nodes, with explanations of their violations.

Explanations describe what happened, because a finding may be resolved by the time it is read. They omit the finding's
own start index, which is displayed next to them.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from exo_cli.engine.core.events import (
    ConditionCleared,
    ConditionRaised,
    Event,
    InstanceCreated,
    InstanceDeleted,
    NodeDownloadProgress,
    NodeGatheredInfo,
    NodeJoined,
    NodeTimedOut,
    RunnerStatusUpdated,
    TaskCreated,
    TaskDeleted,
    TaskStatusUpdated,
    TopologyEdgeCreated,
    TopologyEdgeDeleted,
)
from exo_cli.engine.core.health import Condition, ConditionKind, describe_condition, diagnose_condition
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.ids import instance_id_from_runner_id
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.invariants.findings import Key
from exo_cli.engine.core.invariants.safety import ORPHAN_TASK_REMEDY
from exo_cli.engine.core.runners import RunnerFailed, RunnerShutdown, RunnerShuttingDown
from exo_cli.engine.core.state import Runner, State
from exo_cli.engine.core.tasks import ACTIVE_TASK_STATUSES, GENERATION_TYPES

MAX_ERROR_CHARS = 120


@dataclass(frozen=True, slots=True)
class ViolationContext:
    """The inputs needed to explain a violation by entity `id`.

    `event` at `index` caused it; `event` is None if the violation predates the log. `get_removal_index` returns the
    index at which an entity was removed from the state.
    """

    state: State
    id: str
    event: Event | None
    index: int
    get_removal_index: Callable[[Key], int | None]

    def format_location(self, index: int) -> str:
        """Return " at record N", or an empty string if the finding itself starts at that record."""
        return "" if index == self.index else f" at record {index}"


def find_failed_runner(state: State, instance_id: str) -> str | None:
    """Return the ID of the first failed runner of an existing instance, if any."""
    for shard in state.instances[instance_id].shards:
        runner = state.runners.get(shard.runner_id)
        if runner is not None and type(runner.status) is RunnerFailed:
            return shard.runner_id
    return None


def format_failure(location: str, error: str | None) -> str:
    """Format a failure with its log location and the truncated first line of its error."""
    first_line = next(iter((error or "").strip().splitlines()), "")
    summary = first_line if len(first_line) <= MAX_ERROR_CHARS else f"{first_line[: MAX_ERROR_CHARS - 1]}…"
    return f"failed{location}" + (f" ({summary})" if summary else "")


def explain_stale_runner(context: ViolationContext) -> str:
    """Explain how a runner came to exist without its instance or node: by a late status, or by outliving them."""
    runner = context.state.runners[context.id]
    match context.event:
        case RunnerStatusUpdated():
            return f"runner {context.id} {_describe_late_status(context, context.event)}"
        case InstanceDeleted():
            cause = "its instance was deleted"
        case InstanceCreated():
            cause = "its instance was recreated without it"
        case NodeTimedOut():
            cause = "its node was lost"
        case _:
            has_instance = context.state.instance_of_runner(context.id) is not None
            cause = "its node was removed" if has_instance else "its instance was removed"

    has_reported_after_cause = runner.since_index > context.index
    if has_reported_after_cause:
        history = f"{_describe_last_status(context, runner)}, after {cause}"
    elif isinstance(runner.status, RunnerFailed):
        history = f"{_describe_last_status(context, runner)}, {cause}"
    else:
        history = f"was {runner.status.type} when {cause}"
    return f"runner {context.id} {history}, and no RunnerShutdown followed"


def _describe_last_status(context: ViolationContext, runner: Runner) -> str:
    location = context.format_location(runner.since_index)
    if isinstance(runner.status, RunnerFailed):
        return format_failure(location, runner.status.error_message)
    return f"reported {runner.status.type}{location}"


def _describe_late_status(context: ViolationContext, event: RunnerStatusUpdated) -> str:
    """Say why a runner should not have sent this status: it had shut down, or its node or instance is gone."""
    status_type = event.runner_status.type
    state = context.state
    if (shutdown_index := context.get_removal_index(("runner", context.id))) is not None:
        return f"had shut down at record {shutdown_index}, and a late {status_type} revived it"
    if (shard := state.shard_of_runner(context.id)) is not None:
        return f"reported {status_type}{_describe_missing_node(context, shard.node_id)}"
    deleted_index = state.past_instances.get(instance_id_from_runner_id(context.id))
    if deleted_index is None:
        return f"reported {status_type}, but belongs to no instance"
    return f"reported {status_type} after its instance was deleted at record {deleted_index}"


def _describe_missing_node(context: ViolationContext, node_id: str) -> str:
    if (lost_index := context.get_removal_index(("node", node_id))) is None:
        return ", but its node is not a cluster member"
    return f" after its node was lost at record {lost_index}"


def explain_overdue_runner(context: ViolationContext) -> str:
    """Explain that a runner never completed its shutdown."""
    return f"runner {context.id} started shutting down, but no RunnerShutdown followed"


def explain_orphan_task(context: ViolationContext) -> str:
    """Explain why no runner can complete an open task."""
    task = context.state.tasks[context.id]
    instance_id = task.instance_id
    prefix = f"task {context.id} is {task.task_status}"
    if instance_id in context.state.instances:  # With its instance present, the cause must be a failed runner.
        runner_id = find_failed_runner(context.state, instance_id)
        status = _describe_last_status(context, context.state.runners[runner_id]) if runner_id else "has failed"
        return f"{prefix}, but runner {runner_id} {status}"
    if isinstance(context.event, InstanceDeleted):
        return f"{prefix}, and was left open when its instance {instance_id} was deleted"
    deleted_index = context.state.past_instances.get(instance_id)
    if deleted_index is not None:
        return f"{prefix}, but its instance {instance_id} was deleted at record {deleted_index}"
    cause = "was never placed" if isinstance(context.event, TaskCreated) else "no longer exists"
    return f"{prefix}, but its instance {instance_id} {cause}"


def explain_ghost_download(context: ViolationContext) -> str:
    """Explain that a download was reported for a node outside the cluster."""
    return f"download {context.id} was reported{_describe_missing_node(context, context.id.partition('/')[0])}"


def explain_ghost_node_edges(context: ViolationContext) -> str:
    """Explain that topology edges reference a node outside the cluster."""
    return f"node {context.id} has connections, but {_describe_node_absence(context)}"


def explain_ghost_node_facts(context: ViolationContext) -> str:
    """Explain that a node outside the cluster reported facts."""
    return f"node {context.id} sent facts, but {_describe_node_absence(context)}"


def _describe_node_absence(context: ViolationContext) -> str:
    lost_index = context.get_removal_index(("node", context.id))
    return "it left or never joined" if lost_index is None else f"it was lost{context.format_location(lost_index)}"


class ReverseIndex:
    """Runner IDs by node and task IDs by instance, for finding affected entities without scanning the state.

    INDEX_UPDATERS keeps the index current. The inner dicts are ordered sets.
    """

    def __init__(self, state: State) -> None:
        self.runners_by_node: dict[str, dict[str, None]] = {}
        self.tasks_by_instance: dict[str, dict[str, None]] = {}
        for instance in state.instances.values():
            self._add_instance(instance)
        for task_id, task in state.tasks.items():
            self.tasks_by_instance.setdefault(task.instance_id, {})[task_id] = None

    def task_ids(self, instance_id: str) -> tuple[str, ...]:
        return tuple(self.tasks_by_instance.get(instance_id, ()))

    def on_instance_created(self, state: State, event: InstanceCreated) -> None:
        self._remove_instance(state, event.instance.instance_id)  # It replaces any instance with the same ID.
        self._add_instance(event.instance)

    def on_instance_deleted(self, state: State, event: InstanceDeleted) -> None:
        self._remove_instance(state, event.instance_id)

    def on_task_created(self, state: State, event: TaskCreated) -> None:
        self._remove_task(state, event.task_id)  # It replaces any task with the same ID.
        self.tasks_by_instance.setdefault(event.task.instance_id, {})[event.task_id] = None

    def on_task_deleted(self, state: State, event: TaskDeleted) -> None:
        self._remove_task(state, event.task_id)

    def _add_instance(self, instance: Instance) -> None:
        for shard in instance.shards:
            self.runners_by_node.setdefault(shard.node_id, {})[shard.runner_id] = None

    def _remove_instance(self, state: State, instance_id: str) -> None:
        instance = state.instances.get(instance_id)
        if instance is None:
            return
        for shard in instance.shards:
            _discard_index_entry(self.runners_by_node, shard.node_id, shard.runner_id)

    def _remove_task(self, state: State, task_id: str) -> None:
        if (task := state.tasks.get(task_id)) is not None:
            _discard_index_entry(self.tasks_by_instance, task.instance_id, task_id)


def _discard_index_entry(index: dict[str, dict[str, None]], key: str, entry: str) -> None:
    entries = index.get(key, {})
    entries.pop(entry, None)
    if not entries:
        index.pop(key, None)


# Called before the event is applied to the state.
INDEX_UPDATERS: Final[Mapping[type, Callable[[ReverseIndex, State, Any], None]]] = {
    InstanceCreated: ReverseIndex.on_instance_created,
    InstanceDeleted: ReverseIndex.on_instance_deleted,
    TaskCreated: ReverseIndex.on_task_created,
    TaskDeleted: ReverseIndex.on_task_deleted,
}


MembershipEvent = NodeJoined | NodeGatheredInfo | NodeTimedOut
AffectedIdsFn = Callable[[ReverseIndex, State, Any], Iterable[str]]


class ConvergenceRule(NamedTuple):
    """A condition that must eventually hold for every entity of one type.

    `affected_ids` gives, per event type, the entities to recheck. `is_immediate` identifies events that no healthy
    cluster produces, which are reported without a deadline. With `report_at_end`, the end of a log without timestamps
    counts as the deadline.
    """

    kind: str
    entity_type: str
    affected_ids: Mapping[type[Event], AffectedIdsFn]
    all_ids: Callable[[State], Iterable[str]]
    holds: Callable[[State, str], bool]
    explain: Callable[[ViolationContext], str]
    remedy: str | Callable[[ViolationContext], str]
    is_immediate: Callable[[State, Event], bool] = lambda _state, _event: False
    report_at_end: bool = True


def scan_violations(state: State) -> set[tuple[str, str]]:
    """Scan the whole state and return the kind and entity ID of every violation."""
    return {
        (rule.kind, entity_id)
        for rule in CONVERGENCE_RULES
        for entity_id in rule.all_ids(state)
        if not rule.holds(state, entity_id)
    }


# IDs affected by an event, computed before it is applied


def _get_added_or_removed_runner(
    reverse_index: ReverseIndex, state: State, event: RunnerStatusUpdated
) -> Iterable[str]:
    stays_in_state = event.runner_id in state.runners and type(event.runner_status) is not RunnerShutdown
    return () if stays_in_state else (event.runner_id,)


def _get_shutting_down_runner(reverse_index: ReverseIndex, state: State, event: RunnerStatusUpdated) -> Iterable[str]:
    runner = state.runners.get(event.runner_id)
    was_shutting_down = runner is not None and type(runner.status) is RunnerShuttingDown
    return (event.runner_id,) if was_shutting_down or type(event.runner_status) is RunnerShuttingDown else ()


def _get_created_instance_runners(reverse_index: ReverseIndex, state: State, event: InstanceCreated) -> Iterable[str]:
    replaced_instance = state.instances.get(event.instance.instance_id)
    return (*event.instance.runner_ids, *(replaced_instance.runner_ids if replaced_instance else ()))


def _get_deleted_instance_runners(reverse_index: ReverseIndex, state: State, event: InstanceDeleted) -> Iterable[str]:
    instance = state.instances.get(event.instance_id)
    return instance.runner_ids if instance else ()


def _get_node_runners(reverse_index: ReverseIndex, state: State, event: MembershipEvent) -> Iterable[str]:
    return tuple(reverse_index.runners_by_node.get(event.node_id, ()))


def _get_tasks_on_failure(reverse_index: ReverseIndex, state: State, event: RunnerStatusUpdated) -> Iterable[str]:
    """Return all task IDs of a runner's instance if the runner's old or new status is "failed", and otherwise none.

    One failed runner blocks every task of its instance, so those tasks must be rechecked both when the runner fails
    and when it recovers. `state` does not include `event` yet, so it has the old status.
    """
    runner = state.runners.get(event.runner_id)
    was_failed = runner is not None and type(runner.status) is RunnerFailed
    becomes_failed = type(event.runner_status) is RunnerFailed
    if (was_failed or becomes_failed) and (instance := state.instance_of_runner(event.runner_id)) is not None:
        return reverse_index.task_ids(instance.instance_id)
    return ()


def _get_affected_task(
    reverse_index: ReverseIndex, state: State, event: TaskCreated | TaskStatusUpdated | TaskDeleted
) -> Iterable[str]:
    return (event.task_id,)


def _get_affected_download(reverse_index: ReverseIndex, state: State, event: NodeDownloadProgress) -> Iterable[str]:
    return (event.download_progress.name,)


def _get_node_downloads(reverse_index: ReverseIndex, state: State, event: MembershipEvent) -> Iterable[str]:
    return tuple(f"{event.node_id}/{model_id}" for model_id in state.downloads.get(event.node_id, ()))


def _get_edge_endpoints(
    reverse_index: ReverseIndex, state: State, event: TopologyEdgeCreated | TopologyEdgeDeleted
) -> Iterable[str]:
    return (event.edge.source, event.edge.sink)


def _get_lost_node_and_neighbors(reverse_index: ReverseIndex, state: State, event: NodeTimedOut) -> Iterable[str]:
    """Return a lost node and its neighbors, since removing its edges may also remove a ghost node."""
    edges = [edge for edge in state.edges.values() if event.node_id in (edge.source, edge.sink)]
    return (event.node_id, *(node_id for edge in edges for node_id in (edge.source, edge.sink)))


def _restrict_to_new_nodes(get_affected_ids: AffectedIdsFn) -> AffectedIdsFn:
    """Wrap `get_affected_ids` so that it returns nothing for an event whose node is already a member."""
    return lambda reverse_index, state, event: (
        () if event.node_id in state.nodes else get_affected_ids(reverse_index, state, event)
    )


_RUNNERS_AFFECTED_BY_PLACEMENT: Mapping[type[Event], AffectedIdsFn] = {
    InstanceCreated: _get_created_instance_runners,
    InstanceDeleted: _get_deleted_instance_runners,
    NodeJoined: _get_node_runners,
    NodeGatheredInfo: _restrict_to_new_nodes(_get_node_runners),
    NodeTimedOut: _get_node_runners,
}


# Rule predicates; each also holds for an entity that is absent from the state


def _has_instance_and_node(state: State, runner_id: str) -> bool:
    if runner_id not in state.runners:
        return True
    shard = state.shard_of_runner(runner_id)
    return shard is not None and shard.node_id in state.nodes


def _is_not_shutting_down(state: State, runner_id: str) -> bool:
    runner = state.runners.get(runner_id)
    if runner is None or type(runner.status) is not RunnerShuttingDown:
        return True
    return not _has_instance_and_node(state, runner_id)  # The `stale_runner` rule reports such a runner instead.


def _can_task_progress(state: State, task_id: str) -> bool:
    """Return False only for an active generation task whose instance is gone or has a failed runner."""
    task = state.tasks.get(task_id)
    if task is None or task.task_status not in ACTIVE_TASK_STATUSES or type(task) not in GENERATION_TYPES:
        return True
    return task.instance_id in state.instances and find_failed_runner(state, task.instance_id) is None


def _download_has_node(state: State, download_id: str) -> bool:
    node_id, _, model_id = download_id.partition("/")
    return node_id in state.nodes or model_id not in state.downloads.get(node_id, {})


def _is_member_or_has_no_edges(state: State, node_id: str) -> bool:
    return node_id in state.nodes or all(node_id not in {edge.source, edge.sink} for edge in state.edges.values())


# Events that no healthy cluster produces, checked after they are applied


def _is_status_without_instance(state: State, event: Event) -> bool:
    return isinstance(event, RunnerStatusUpdated) and state.instance_of_runner(event.runner_id) is None


def _is_task_for_unknown_instance(state: State, event: Event) -> bool:
    if not isinstance(event, TaskCreated):
        return False
    return event.task.instance_id not in state.instances and event.task.instance_id not in state.past_instances


def _build_process_rule(kind: str, condition_kind: ConditionKind) -> ConvergenceRule:
    """Build a rule that a runner violates while its node reports a condition of `condition_kind` about it.

    Such a condition says that the node's processes and the state disagree. Nodes already debounce these reports, so the
    violation is reported without a deadline.
    """

    def find_conditions(state: State) -> dict[str, Condition]:
        return {condition.subject: condition for condition in state.conditions if condition.kind is condition_kind}

    def get_subject(_index: ReverseIndex, _state: State, event: ConditionRaised | ConditionCleared) -> Iterable[str]:
        return (event.condition.subject,) if event.condition.kind is condition_kind else ()

    def format_remedy(context: ViolationContext) -> str:
        return diagnose_condition(find_conditions(context.state)[context.id]).command

    return ConvergenceRule(
        kind=kind,
        entity_type="runner",
        affected_ids={ConditionRaised: get_subject, ConditionCleared: get_subject},
        all_ids=find_conditions,
        holds=lambda state, runner_id: runner_id not in find_conditions(state),
        is_immediate=lambda _state, _event: True,
        explain=lambda context: describe_condition(find_conditions(context.state)[context.id]),
        remedy=format_remedy,
    )


RESTART_NODE_REMEDY = Hint("exo node list", "restart that node: its stale state is removed when it leaves")

CONVERGENCE_RULES = (
    ConvergenceRule(
        kind="stale_runner",
        entity_type="runner",
        affected_ids={RunnerStatusUpdated: _get_added_or_removed_runner, **_RUNNERS_AFFECTED_BY_PLACEMENT},
        all_ids=lambda state: state.runners,
        holds=_has_instance_and_node,
        is_immediate=_is_status_without_instance,
        explain=explain_stale_runner,
        remedy="exo runners forget {id}",
    ),
    ConvergenceRule(
        kind="overdue_runner",
        entity_type="runner",
        affected_ids={RunnerStatusUpdated: _get_shutting_down_runner, **_RUNNERS_AFFECTED_BY_PLACEMENT},
        all_ids=lambda state: state.runners,
        holds=_is_not_shutting_down,
        explain=explain_overdue_runner,
        remedy="exo runners restart {id}",
        report_at_end=False,
    ),
    ConvergenceRule(
        kind="orphan_task",
        entity_type="task",
        affected_ids={
            TaskCreated: _get_affected_task,
            TaskStatusUpdated: _get_affected_task,
            TaskDeleted: _get_affected_task,
            RunnerStatusUpdated: _get_tasks_on_failure,
            InstanceCreated: lambda reverse_index, _, event: reverse_index.task_ids(event.instance.instance_id),
            InstanceDeleted: lambda reverse_index, _, event: reverse_index.task_ids(event.instance_id),
        },
        all_ids=lambda state: state.tasks,
        holds=_can_task_progress,
        is_immediate=_is_task_for_unknown_instance,
        explain=explain_orphan_task,
        remedy=ORPHAN_TASK_REMEDY,
    ),
    ConvergenceRule(
        kind="ghost_download",
        entity_type="download",
        affected_ids={
            NodeDownloadProgress: _get_affected_download,
            NodeJoined: _get_node_downloads,
            NodeGatheredInfo: _restrict_to_new_nodes(_get_node_downloads),
            NodeTimedOut: _get_node_downloads,
        },
        all_ids=lambda state: [f"{node}/{model}" for node, models in state.downloads.items() for model in models],
        holds=_download_has_node,
        explain=explain_ghost_download,
        remedy=RESTART_NODE_REMEDY,
    ),
    ConvergenceRule(
        kind="ghost_node",
        entity_type="node",
        affected_ids={
            TopologyEdgeCreated: _get_edge_endpoints,
            TopologyEdgeDeleted: _get_edge_endpoints,
            NodeJoined: lambda _reverse_index, _state, event: (event.node_id,),
            NodeGatheredInfo: lambda _reverse_index, _state, event: (event.node_id,),
            NodeTimedOut: _get_lost_node_and_neighbors,
        },
        all_ids=lambda state: [node_id for edge in state.edges.values() for node_id in (edge.source, edge.sink)],
        holds=_is_member_or_has_no_edges,
        explain=explain_ghost_node_edges,
        remedy=RESTART_NODE_REMEDY,
    ),
    _build_process_rule("untracked_runner", ConditionKind.RUNNER_UNTRACKED),
    _build_process_rule("missing_runner", ConditionKind.RUNNER_MISSING),
)
