"""The settling rules: what must hold of each runner, task, download and node in the state. See the package.

Links: which runners belong on a node, and which tasks name an instance. A state has both only the other way round.

They are what makes the ids that an event touches cheap to name, however large the state is.

Causes: how it came that a settling rule does not hold of something, each in one sentence.

They tell what happened, not how things stand: a finding may be over when it is read. The record since which it holds
stands beside the sentence, so only other ones are named in it.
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
    """What is known of it: the state, the id, the event that broke the rule and its record.

    `event` is None when that was before the log begins. `left_at` tells at which record something left the state.
    """

    state: State
    id: str
    event: Event | None
    index: int
    left_at: Callable[[Key], int | None]

    def at(self, index: int) -> str:
        """The place of another record than that which the finding begins with."""
        return "" if index == self.index else f" at record {index}"


def failed_in(state: State, instance_id: str) -> str | None:
    """A failed runner of an instance that is there."""
    for shard in state.instances[instance_id].shards:
        runner = state.runners.get(shard.runner_id)
        if runner is not None and type(runner.status) is RunnerFailed:
            return shard.runner_id
    return None


def failure_told(place: str, error: str | None) -> str:
    """That something failed, where, and why in a few words."""
    first = next(iter((error or "").strip().splitlines()), "")
    short = first if len(first) <= ERROR_CHARACTERS else f"{first[: ERROR_CHARACTERS - 1]}…"
    return f"failed{place}" + (f" ({short})" if short else "")


def stale_runner(case: Case) -> str:
    """Its instance or its node went, or it came when they had gone."""
    runner = case.state.runners[case.id]
    match case.event:
        case RunnerStatusUpdated():
            return f"runner {case.id} {_came(case, case.event)}"
        case InstanceDeleted():
            how = "its instance was deleted"
        case InstanceCreated():
            how = "its instance was placed anew without it"
        case NodeTimedOut():
            how = "its node was lost"
        case _:
            how = f"its {'instance' if case.state.instance_of_runner(case.id) is None else 'node'} had gone"
    if runner.since_index > case.index:
        return f"runner {case.id} {_reported(case, runner)}, after {how}, and no RunnerShutdown came"
    if isinstance(runner.status, RunnerFailed):
        return f"runner {case.id} {_reported(case, runner)}, {how}, and no RunnerShutdown came"
    return f"runner {case.id} was {runner.status.type} when {how}, and no RunnerShutdown came"


def _reported(case: Case, runner: Runner) -> str:
    place = case.at(runner.since_index)
    if isinstance(runner.status, RunnerFailed):
        return failure_told(place, runner.status.error_message)
    return f"reported {runner.status.type}{place}"


def _came(case: Case, event: RunnerStatusUpdated) -> str:
    kind, state = event.runner_status.type, case.state
    if (ended := case.left_at(("runner", case.id))) is not None:
        return f"had shut down at record {ended}, and a late {kind} brought it back"
    if (shard := state.shard_of_runner(case.id)) is not None:
        return f"reported {kind}{_when_gone(case, shard.node_id)}"
    deleted = state.past_instances.get(instance_id_in(case.id))
    return f"reported {kind}" + (
        ", and no instance has it" if deleted is None else f" after its instance was deleted at record {deleted}"
    )


def _when_gone(case: Case, node_id: str) -> str:
    lost = case.left_at(("node", node_id))
    return ", and its node is no member" if lost is None else f" after its node was lost at record {lost}"


def overdue_runner(case: Case) -> str:
    """Nobody says that it has ended."""
    return f"runner {case.id} was asked to end, and no RunnerShutdown came"


def orphan_task(case: Case) -> str:
    """Whom it waits for."""
    task = case.state.tasks[case.id]
    instance_id = task.instance_id
    what = f"task {case.id} is {task.task_status}"
    if instance_id in case.state.instances:
        runner_id = failed_in(case.state, instance_id)
        runner = case.state.runners[runner_id] if runner_id is not None else None
        return f"{what}, and runner {runner_id} {_reported(case, runner) if runner is not None else 'has failed'}"
    if isinstance(case.event, InstanceDeleted):
        return f"{what}, and nothing ended it when its instance {instance_id} was deleted"
    deleted = case.state.past_instances.get(instance_id)
    if deleted is not None:
        return f"{what}, and its instance {instance_id} was deleted at record {deleted}"
    never = "was never placed" if isinstance(case.event, TaskCreated) else "is gone"
    return f"{what}, and its instance {instance_id} {never}"


def ghost_download(case: Case) -> str:
    """It was told when its node had gone."""
    return f"download {case.id} was reported{_when_gone(case, case.id.partition('/')[0])}"


def ghost_node(case: Case) -> str:
    """It is known by its connections alone."""
    return f"node {case.id} has connections, and {_gone(case)}"


def ghost_by_facts(case: Case) -> str:
    """It is known by its facts alone."""
    return f"node {case.id} sent facts, and {_gone(case)}"


def _gone(case: Case) -> str:
    lost = case.left_at(("node", case.id))
    return "it is gone or never joined" if lost is None else f"it was lost{case.at(lost)}"


class Links:
    """Read off a state once; LINKING keeps them true from then on. The inner dicts are ordered sets."""

    def __init__(self, state: State) -> None:
        """The links of this state."""
        self.runners_on: dict[str, dict[str, None]] = {}
        self.tasks_of: dict[str, dict[str, None]] = {}
        for instance in state.instances.values():
            self._place(instance)
        for task_id, task in state.tasks.items():
            self.tasks_of.setdefault(task.instance_id, {})[task_id] = None

    def placed(self, state: State, event: InstanceCreated) -> None:
        """An instance, perhaps in the place of another."""
        self._remove(state, event.instance.instance_id)
        self._place(event.instance)

    def deleted(self, state: State, event: InstanceDeleted) -> None:
        """An instance is gone."""
        self._remove(state, event.instance_id)

    def begun(self, state: State, event: TaskCreated) -> None:
        """A task, perhaps in the place of another."""
        self._let_go(state, event.task_id)
        self.tasks_of.setdefault(event.task.instance_id, {})[event.task_id] = None

    def ended(self, state: State, event: TaskDeleted) -> None:
        """A task is gone."""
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


# What an event changes in them, which the state is about to take.
LINKING: Final[Mapping[type, Callable[[Links, State, Any], None]]] = {
    InstanceCreated: Links.placed,
    InstanceDeleted: Links.deleted,
    TaskCreated: Links.begun,
    TaskDeleted: Links.ended,
}


Member = NodeJoined | NodeGatheredInfo | NodeTimedOut
Touch = Callable[[Links, State, Any], Iterable[str]]


class Rule(NamedTuple):
    """A settling rule over one sort of thing.

    `touched`: for which ids an event of a type can make it true or false. `at_once`: the event that made it false is
    what no healthy cluster does, so there is no deadline. `why` says how it came to that. `ends`: in a log without
    times the end of the log is the deadline.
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
    """Kind and id of everything in the state that is not as it must be: the full scan."""
    return {(rule.kind, each) for rule in RULES for each in rule.every(state) if not rule.holds(state, each)}


# Which ids an event touches, asked before it is applied --------------------------------------------------------------


def _runner(links: Links, state: State, event: RunnerStatusUpdated) -> Iterable[str]:
    # Its place is the same as before, unless it comes or goes.
    stays = event.runner_id in state.runners and type(event.runner_status) is not RunnerShutdown
    return () if stays else (event.runner_id,)


def _ending_runner(links: Links, state: State, event: RunnerStatusUpdated) -> Iterable[str]:
    known = state.runners.get(event.runner_id)
    was_ending = known is not None and type(known.status) is RunnerShuttingDown
    return (event.runner_id,) if was_ending or type(event.runner_status) is RunnerShuttingDown else ()


def _placed_runners(links: Links, state: State, event: InstanceCreated) -> Iterable[str]:
    old = state.instances.get(event.instance.instance_id)
    return (*event.instance.runner_ids, *(old.runner_ids if old else ()))


def _deleted_runners(links: Links, state: State, event: InstanceDeleted) -> Iterable[str]:
    gone = state.instances.get(event.instance_id)
    return gone.runner_ids if gone else ()


def _runners_there(links: Links, state: State, event: Member) -> Iterable[str]:
    return tuple(links.runners_on.get(event.node_id, ()))


def _tasks_of_runner(links: Links, state: State, event: RunnerStatusUpdated) -> Iterable[str]:
    known = state.runners.get(event.runner_id)
    had_failed = known is not None and type(known.status) is RunnerFailed
    if not had_failed and type(event.runner_status) is not RunnerFailed:
        return ()
    instance = state.instance_of_runner(event.runner_id)
    return tuple(links.tasks_of.get(instance.instance_id, ())) if instance is not None else ()


def _task(links: Links, state: State, event: TaskCreated | TaskStatusUpdated | TaskDeleted) -> Iterable[str]:
    return (event.task_id,)


def _download(links: Links, state: State, event: NodeDownloadProgress) -> Iterable[str]:
    return (event.download_progress.name,)


def _downloads_there(links: Links, state: State, event: Member) -> Iterable[str]:
    return tuple(f"{event.node_id}/{each}" for each in state.downloads.get(event.node_id, ()))


def _ends(links: Links, state: State, event: TopologyEdgeCreated | TopologyEdgeDeleted) -> Iterable[str]:
    return (event.edge.source, event.edge.sink)


def _lost(links: Links, state: State, event: NodeTimedOut) -> Iterable[str]:
    """Its connections go with it, and so the last trace of another ghost may."""
    edges = [edge for edge in state.edges.values() if event.node_id in (edge.source, edge.sink)]
    return (event.node_id, *(each for edge in edges for each in (edge.source, edge.sink)))


def _if_new(touch: Touch) -> Touch:
    """Facts of a node that is known change nothing."""
    return lambda links, state, event: () if event.node_id in state.nodes else touch(links, state, event)


_PLACES: Mapping[type[Event], Touch] = {
    InstanceCreated: _placed_runners,
    InstanceDeleted: _deleted_runners,
    NodeJoined: _runners_there,
    NodeGatheredInfo: _if_new(_runners_there),
    NodeTimedOut: _runners_there,
}


# Whether one of them is as it must be --------------------------------------------------------------------------------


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


# What no healthy cluster does, judged after the event ----------------------------------------------------------------


def _is_revived(state: State, event: Event) -> bool:
    return isinstance(event, RunnerStatusUpdated) and state.instance_of_runner(event.runner_id) is None


def _is_unheard_of(state: State, event: Event) -> bool:
    if not isinstance(event, TaskCreated):
        return False
    return event.task.instance_id not in state.instances and event.task.instance_id not in state.past_instances


def _never(state: State, event: Event) -> bool:
    return False


COME_AND_GO = "start that node again: all that is known of it goes when it leaves"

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
            InstanceCreated: lambda links, _, event: tuple(links.tasks_of.get(event.instance.instance_id, ())),
            InstanceDeleted: lambda links, _, event: tuple(links.tasks_of.get(event.instance_id, ())),
        },
        every=lambda state: state.tasks,
        holds=_is_worked_on,
        at_once=_is_unheard_of,
        why=orphan_task,
        remedy="restart every node: what nobody works on ends when they begin",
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
            NodeJoined: lambda _links, _state, event: (event.node_id,),
            NodeGatheredInfo: lambda _links, _state, event: (event.node_id,),
            NodeTimedOut: _lost,
        },
        every=lambda state: [each for edge in state.edges.values() for each in (edge.source, edge.sink)],
        holds=_is_a_member,
        at_once=_never,
        why=ghost_node,
        remedy=COME_AND_GO,
        look="exo node list",
    ),
)
