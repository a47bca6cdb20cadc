"""Convergence rules for runners, tasks, downloads and nodes, with explanations of their violations.

Explanations describe what happened, because a finding may be resolved by the time it is read. They omit the finding's
own start index, which is displayed next to them.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from exo_cli.engine.core.events import (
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
from exo_cli.engine.core.ids import instance_id_in
from exo_cli.engine.core.invariants.findings import Key
from exo_cli.engine.core.runners import RunnerFailed, RunnerShutdown, RunnerShuttingDown
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.core.state import Runner, State
from exo_cli.engine.core.tasks import GENERATIONS, OPEN

ERROR_CHARACTERS = 120


@dataclass(frozen=True, slots=True)
class Case:
    """The inputs needed to explain a violation by entity `id`.

    `event` at `index` caused it; `event` is None if the violation predates the log. `get_removal_index` returns the
    index at which an entity was removed from the state.
    """

    state: State
    id: str
    event: Event | None
    index: int
    left_at: Callable[[Key], int | None]

    def at(self, index: int) -> str:
        """Return " at record N", or an empty string if the finding itself starts at that record."""
        return "" if index == self.index else f" at record {index}"


def failed_in(state: State, instance_id: str) -> str | None:
    """Return the ID of the first failed runner of an existing instance, if any."""
    for shard in state.instances[instance_id].shards:
        runner = state.runners.get(shard.runner_id)
        if runner is not None and type(runner.status) is RunnerFailed:
            return shard.runner_id
    return None


def failure_told(place: str, error: str | None) -> str:
    """Format a failure with its log location and the truncated first line of its error."""
    first_line = next(iter((error or "").strip().splitlines()), "")
    summary = first_line if len(first_line) <= ERROR_CHARACTERS else f"{first_line[: ERROR_CHARACTERS - 1]}…"
    return f"failed{place}" + (f" ({summary})" if summary else "")


def stale_runner(case: Case) -> str:
    """Explain how a runner came to exist without its instance or node."""
    runner = case.state.runners[case.id]
    match case.event:
        case RunnerStatusUpdated():
            return f"runner {case.id} {_came(case, case.event)}"
        case InstanceDeleted():
            cause = "its instance was deleted"
        case InstanceCreated():
            cause = "its instance was recreated without it"
        case NodeTimedOut():
            cause = "its node was lost"
        case _:
            cause = f"its {'instance' if case.state.instance_of_runner(case.id) is None else 'node'} was removed"
    if runner.since_index > case.index:
        return f"runner {case.id} {_reported(case, runner)}, after {cause}, and no RunnerShutdown followed"
    if isinstance(runner.status, RunnerFailed):
        return f"runner {case.id} {_reported(case, runner)}, {cause}, and no RunnerShutdown followed"
    return f"runner {case.id} was {runner.status.type} when {cause}, and no RunnerShutdown followed"


def _reported(case: Case, runner: Runner) -> str:
    location = case.at(runner.since_index)
    if isinstance(runner.status, RunnerFailed):
        return failure_told(location, runner.status.error_message)
    return f"reported {runner.status.type}{location}"


def _came(case: Case, event: RunnerStatusUpdated) -> str:
    status_type, state = event.runner_status.type, case.state
    if (shutdown_index := case.left_at(("runner", case.id))) is not None:
        return f"had shut down at record {shutdown_index}, and a late {status_type} revived it"
    if (shard := state.shard_of_runner(case.id)) is not None:
        return f"reported {status_type}{_when_gone(case, shard.node_id)}"
    deleted_index = state.past_instances.get(instance_id_in(case.id))
    return f"reported {status_type}" + (
        ", but belongs to no instance"
        if deleted_index is None
        else f" after its instance was deleted at record {deleted_index}"
    )


def _when_gone(case: Case, node_id: str) -> str:
    lost_index = case.left_at(("node", node_id))
    return (
        ", but its node is not a cluster member"
        if lost_index is None
        else f" after its node was lost at record {lost_index}"
    )


def overdue_runner(case: Case) -> str:
    """Explain that a runner never completed its shutdown."""
    return f"runner {case.id} started shutting down, but no RunnerShutdown followed"


def orphan_task(case: Case) -> str:
    """Explain why no runner can complete an open task."""
    task = case.state.tasks[case.id]
    instance_id = task.instance_id
    prefix = f"task {case.id} is {task.task_status}"
    if instance_id in case.state.instances:
        runner_id = failed_in(case.state, instance_id)
        runner = case.state.runners[runner_id] if runner_id is not None else None
        return f"{prefix}, but runner {runner_id} {_reported(case, runner) if runner is not None else 'has failed'}"
    if isinstance(case.event, InstanceDeleted):
        return f"{prefix}, and was left open when its instance {instance_id} was deleted"
    deleted_index = case.state.past_instances.get(instance_id)
    if deleted_index is not None:
        return f"{prefix}, but its instance {instance_id} was deleted at record {deleted_index}"
    cause = "was never placed" if isinstance(case.event, TaskCreated) else "no longer exists"
    return f"{prefix}, but its instance {instance_id} {cause}"


def ghost_download(case: Case) -> str:
    """Explain that a download was reported for a node outside the cluster."""
    return f"download {case.id} was reported{_when_gone(case, case.id.partition('/')[0])}"


def ghost_node(case: Case) -> str:
    """Explain that topology edges reference a node outside the cluster."""
    return f"node {case.id} has connections, but {_gone(case)}"


def ghost_by_facts(case: Case) -> str:
    """Explain that a node outside the cluster reported facts."""
    return f"node {case.id} sent facts, but {_gone(case)}"


def _gone(case: Case) -> str:
    lost_index = case.left_at(("node", case.id))
    return "it left or never joined" if lost_index is None else f"it was lost{case.at(lost_index)}"


class Links:
    """Runner IDs by node and task IDs by instance, for finding affected entities without scanning the state.

    INDEX_UPDATERS keeps the index current. The inner dicts are ordered sets.
    """

    def __init__(self, state: State) -> None:
        """Build the index from a state."""
        self.runners_on: dict[str, dict[str, None]] = {}
        self.tasks_of: dict[str, dict[str, None]] = {}
        for instance in state.instances.values():
            self._place(instance)
        for task_id, task in state.tasks.items():
            self.tasks_of.setdefault(task.instance_id, {})[task_id] = None

    def placed(self, state: State, event: InstanceCreated) -> None:
        """Index an instance's runners, replacing any instance with the same ID."""
        self._remove(state, event.instance.instance_id)
        self._place(event.instance)

    def deleted(self, state: State, event: InstanceDeleted) -> None:
        """Remove an instance's runners from the index."""
        self._remove(state, event.instance_id)

    def begun(self, state: State, event: TaskCreated) -> None:
        """Index a task, replacing any task with the same ID."""
        self._let_go(state, event.task_id)
        self.tasks_of.setdefault(event.task.instance_id, {})[event.task_id] = None

    def ended(self, state: State, event: TaskDeleted) -> None:
        """Remove a task from the index."""
        self._let_go(state, event.task_id)

    def _place(self, instance: Instance) -> None:
        for shard in instance.shards:
            self.runners_on.setdefault(shard.node_id, {})[shard.runner_id] = None

    def _remove(self, state: State, instance_id: str) -> None:
        instance = state.instances.get(instance_id)
        for shard in instance.shards if instance else ():
            _drop(self.runners_on, shard.node_id, shard.runner_id)

    def _let_go(self, state: State, task_id: str) -> None:
        if (task := state.tasks.get(task_id)) is not None:
            _drop(self.tasks_of, task.instance_id, task_id)


def _drop(links: dict[str, dict[str, None]], key: str, entry: str) -> None:
    entries = links.get(key, {})
    entries.pop(entry, None)
    if not entries:
        links.pop(key, None)


# Called before the event is applied to the state.
LINKING: Final[Mapping[type, Callable[[Links, State, Any], None]]] = {
    InstanceCreated: Links.placed,
    InstanceDeleted: Links.deleted,
    TaskCreated: Links.begun,
    TaskDeleted: Links.ended,
}


Member = NodeJoined | NodeGatheredInfo | NodeTimedOut
Touch = Callable[[Links, State, Any], Iterable[str]]


class Rule(NamedTuple):
    """A condition that must eventually hold for every entity of one type.

    `affected_ids` gives, per event type, the entities to recheck. `is_immediate` identifies events that no healthy
    cluster produces, which are reported without a deadline. With `report_at_end`, the end of a log without timestamps
    counts as the deadline.
    """

    kind: str
    entity: str
    touched: Mapping[type[Event], Touch]
    every: Callable[[State], Iterable[str]]
    holds: Callable[[State, str], bool]
    at_once: Callable[[State, Event], bool]
    why: Callable[[Case], str]
    remedy: str
    look: str | None = None
    ends: bool = True


def broken(state: State) -> set[tuple[str, str]]:
    """Scan the whole state and return the kind and entity ID of every violation."""
    return {
        (rule.kind, entity_id) for rule in RULES for entity_id in rule.every(state) if not rule.holds(state, entity_id)
    }


# IDs affected by an event, computed before it is applied


def _runner(links: Links, state: State, event: RunnerStatusUpdated) -> Iterable[str]:
    # A status update affects placement only if it adds or removes the runner.
    is_update = event.runner_id in state.runners and type(event.runner_status) is not RunnerShutdown
    return () if is_update else (event.runner_id,)


def _ending_runner(links: Links, state: State, event: RunnerStatusUpdated) -> Iterable[str]:
    runner = state.runners.get(event.runner_id)
    was_shutting_down = runner is not None and type(runner.status) is RunnerShuttingDown
    return (event.runner_id,) if was_shutting_down or type(event.runner_status) is RunnerShuttingDown else ()


def _placed_runners(links: Links, state: State, event: InstanceCreated) -> Iterable[str]:
    replaced_instance = state.instances.get(event.instance.instance_id)
    return (*event.instance.runner_ids, *(replaced_instance.runner_ids if replaced_instance else ()))


def _deleted_runners(links: Links, state: State, event: InstanceDeleted) -> Iterable[str]:
    instance = state.instances.get(event.instance_id)
    return instance.runner_ids if instance else ()


def _runners_there(links: Links, state: State, event: Member) -> Iterable[str]:
    return tuple(links.runners_on.get(event.node_id, ()))


def _tasks_of_runner(links: Links, state: State, event: RunnerStatusUpdated) -> Iterable[str]:
    runner = state.runners.get(event.runner_id)
    had_failed = runner is not None and type(runner.status) is RunnerFailed
    if not had_failed and type(event.runner_status) is not RunnerFailed:
        return ()
    instance = state.instance_of_runner(event.runner_id)
    return tuple(links.tasks_of.get(instance.instance_id, ())) if instance is not None else ()


def _task(links: Links, state: State, event: TaskCreated | TaskStatusUpdated | TaskDeleted) -> Iterable[str]:
    return (event.task_id,)


def _download(links: Links, state: State, event: NodeDownloadProgress) -> Iterable[str]:
    return (event.download_progress.name,)


def _downloads_there(links: Links, state: State, event: Member) -> Iterable[str]:
    return tuple(f"{event.node_id}/{model_id}" for model_id in state.downloads.get(event.node_id, ()))


def _ends(links: Links, state: State, event: TopologyEdgeCreated | TopologyEdgeDeleted) -> Iterable[str]:
    return (event.edge.source, event.edge.sink)


def _lost(links: Links, state: State, event: NodeTimedOut) -> Iterable[str]:
    """Return a lost node and its neighbors, since removing its edges may also remove a ghost node."""
    edges = [edge for edge in state.edges.values() if event.node_id in (edge.source, edge.sink)]
    return (event.node_id, *(node_id for edge in edges for node_id in (edge.source, edge.sink)))


def _if_new(touch: Touch) -> Touch:
    """Wrap `get_affected_ids` to ignore events from nodes already in the state."""
    return lambda reverse_index, state, event: (
        () if event.node_id in state.nodes else touch(reverse_index, state, event)
    )


_PLACES: Mapping[type[Event], Touch] = {
    InstanceCreated: _placed_runners,
    InstanceDeleted: _deleted_runners,
    NodeJoined: _runners_there,
    NodeGatheredInfo: _if_new(_runners_there),
    NodeTimedOut: _runners_there,
}


# Rule predicates; each also holds for an entity that is absent from the state


def _has_its_place(state: State, runner_id: str) -> bool:
    if runner_id not in state.runners:
        return True
    shard = state.shard_of_runner(runner_id)
    return shard is not None and shard.node_id in state.nodes


def _is_not_ending(state: State, runner_id: str) -> bool:
    runner = state.runners.get(runner_id)
    return runner is None or type(runner.status) is not RunnerShuttingDown or not _has_its_place(state, runner_id)


def _is_worked_on(state: State, task_id: str) -> bool:
    task = state.tasks.get(task_id)
    return (
        task is None
        or task.task_status not in OPEN
        or type(task) not in GENERATIONS
        or (task.instance_id in state.instances and failed_in(state, task.instance_id) is None)
    )


def _has_its_node(state: State, download_id: str) -> bool:
    node_id, _, model_id = download_id.partition("/")
    return node_id in state.nodes or model_id not in state.downloads.get(node_id, {})


def _is_a_member(state: State, node_id: str) -> bool:
    return node_id in state.nodes or all(node_id not in {edge.source, edge.sink} for edge in state.edges.values())


# Events that no healthy cluster produces, checked after they are applied


def _is_revived(state: State, event: Event) -> bool:
    return isinstance(event, RunnerStatusUpdated) and state.instance_of_runner(event.runner_id) is None


def _is_unheard_of(state: State, event: Event) -> bool:
    if not isinstance(event, TaskCreated):
        return False
    return event.task.instance_id not in state.instances and event.task.instance_id not in state.past_instances


def _never(state: State, event: Event) -> bool:
    return False


COME_AND_GO = "restart that node: its stale state is removed when it leaves"

RULES = (
    Rule(
        kind="stale_runner",
        entity="runner",
        touched={RunnerStatusUpdated: _runner, **_PLACES},
        every=lambda state: state.runners,
        holds=_has_its_place,
        at_once=_is_revived,
        why=stale_runner,
        remedy="exo runners forget {id}",
    ),
    Rule(
        kind="overdue_runner",
        entity="runner",
        touched={RunnerStatusUpdated: _ending_runner, **_PLACES},
        every=lambda state: state.runners,
        holds=_is_not_ending,
        at_once=_never,
        why=overdue_runner,
        remedy="exo runners restart {id}",
        ends=False,
    ),
    Rule(
        kind="orphan_task",
        entity="task",
        touched={
            TaskCreated: _task,
            TaskStatusUpdated: _task,
            TaskDeleted: _task,
            RunnerStatusUpdated: _tasks_of_runner,
            InstanceCreated: lambda reverse_index, _, event: tuple(
                reverse_index.tasks_of.get(event.instance.instance_id, ())
            ),
            InstanceDeleted: lambda reverse_index, _, event: tuple(reverse_index.tasks_of.get(event.instance_id, ())),
        },
        every=lambda state: state.tasks,
        holds=_is_worked_on,
        at_once=_is_unheard_of,
        why=orphan_task,
        remedy="restart every node: orphaned tasks are closed on startup",
        look="exo node list",
    ),
    Rule(
        kind="ghost_download",
        entity="download",
        touched={
            NodeDownloadProgress: _download,
            NodeJoined: _downloads_there,
            NodeGatheredInfo: _if_new(_downloads_there),
            NodeTimedOut: _downloads_there,
        },
        every=lambda state: [f"{node}/{model}" for node, models in state.downloads.items() for model in models],
        holds=_has_its_node,
        at_once=_never,
        why=ghost_download,
        remedy=COME_AND_GO,
        look="exo node list",
    ),
    Rule(
        kind="ghost_node",
        entity="node",
        touched={
            TopologyEdgeCreated: _ends,
            TopologyEdgeDeleted: _ends,
            NodeJoined: lambda _reverse_index, _state, event: (event.node_id,),
            NodeGatheredInfo: lambda _reverse_index, _state, event: (event.node_id,),
            NodeTimedOut: _lost,
        },
        every=lambda state: [node_id for edge in state.edges.values() for node_id in (edge.source, edge.sink)],
        holds=_is_a_member,
        at_once=_never,
        why=ghost_node,
        remedy=COME_AND_GO,
        look="exo node list",
    ),
)
