"""Incremental invariant checking, at a cost per event that is independent of the state size."""

import shlex
from array import array
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple, get_args

from exo_cli.engine.core.events import (
    Event,
    InstanceCreated,
    InstanceDeleted,
    KeepAliveChanged,
    NodeCordoned,
    NodeDownloadProgress,
    NodeGatheredInfo,
    NodeJoined,
    NodeTimedOut,
    NodeUncordoned,
    RunnerStatusUpdated,
    TaskCreated,
    TaskDeleted,
    TaskStatusUpdated,
    TermStarted,
    TopologyEdgeCreated,
    TopologyEdgeDeleted,
)
from exo_cli.engine.core.invariants.convergence import (
    COME_AND_GO,
    LINKING,
    RULES,
    Case,
    Links,
    Member,
    Rule,
    Touch,
    broken,
    ghost_by_facts,
)
from exo_cli.engine.core.invariants.findings import Finding, Findings, Key
from exo_cli.engine.core.invariants.safety import HARD, Wrong
from exo_cli.engine.core.runners import RunnerFailed, RunnerShutdown, RunnerShuttingDown
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import runner_of

# A corrupt log may contain any index, but traces store 64-bit integers.
_INDEX_MAX = (1 << 64) - 1
_NOTHING = array("Q")
STORY_KEPT = 128
ENDED_KEPT = 1000
# A late report can revive these entities, so their removal index is recorded.
_COMING_BACK = frozenset({"runner", "node"})


class Stories:
    """The indexes of the events that reference each entity, used to explain findings.

    A trace longer than MAX_TRACE_EVENTS is truncated in the middle. The traces of the last MAX_REMOVED_TRACES removed
    entities are retained so that a revived entity keeps its history.
    """

    def __init__(self) -> None:
        """Start with no traces."""
        self._living: dict[Key, array[int]] = {}
        self._ended: dict[Key, array[int]] = {}
        self._cuts: Counter[Key] = Counter()
        self._left_at: dict[Key, int] = {}

    def add(self, key: Key, index: int) -> None:
        """Append a record index to an entity's trace."""
        trace = self._living.get(key)
        if trace is None:
            trace = self._living[key] = self._ended.pop(key, _NOTHING) or array("Q")
        try:
            trace.append(index)
        except OverflowError:
            trace.append(_INDEX_MAX)
        if len(trace) > STORY_KEPT:
            del trace[STORY_KEPT // 4 : STORY_KEPT // 2]
            self._cuts[key] += 1

    def longest(self) -> tuple[Key, int] | None:
        """Return the entity with the longest trace and its event count, or None if no trace was truncated."""
        if not self._cuts:
            return None
        [(key, truncations)] = self._cuts.most_common(1)
        return key, truncations * (STORY_KEPT // 2 - STORY_KEPT // 4) + len(self.of(key))

    def of(self, key: Key) -> list[int]:
        """Return the indexes of the events that reference an entity, in log order."""
        return list(self._living.get(key) or self._ended.get(key) or ())

    def end(self, keys: Sequence[Key], index: int) -> None:
        """Record that the event at `index` removed these entities. The first key is the event's subject."""
        for key in keys:
            if (trace := self._living.pop(key, None)) is not None:
                self._ended[key] = trace
                if len(self._ended) > ENDED_KEPT:
                    del self._ended[next(iter(self._ended))]
        if keys[0][0] in _COMING_BACK:
            self._left_at.pop(keys[0], None)
            self._left_at[keys[0]] = index
            if len(self._left_at) > ENDED_KEPT:
                del self._left_at[next(iter(self._left_at))]

    def left_at(self, key: Key) -> int | None:
        """Return the index at which a runner or node was last removed, if it is still retained."""
        return self._left_at.get(key)


# Entities referenced by an event, as (entity type, ID)


def _created(event: TaskCreated) -> tuple[Key, ...]:
    runner_id = runner_of(event.task)
    return (("task", event.task_id),) if runner_id is None else (("task", event.task_id), ("runner", runner_id))


def _placed(event: InstanceCreated) -> tuple[Key, ...]:
    instance = event.instance
    return (("instance", instance.instance_id), *(("runner", runner_id) for runner_id in instance.runner_ids))


def _download(event: NodeDownloadProgress) -> tuple[Key, ...]:
    return (("download", event.download_progress.name),)


def _node(event: NodeJoined | NodeGatheredInfo | NodeTimedOut | NodeCordoned | NodeUncordoned) -> tuple[Key, ...]:
    return (("node", event.node_id),)


def _edge(event: TopologyEdgeCreated | TopologyEdgeDeleted) -> tuple[Key, ...]:
    return (("node", event.edge.source), ("node", event.edge.sink))


NAMED: Final[Mapping[type, Callable[[Any], tuple[Key, ...]]]] = {
    RunnerStatusUpdated: lambda event: (("runner", event.runner_id),),
    TaskCreated: _created,
    TaskStatusUpdated: lambda event: (("task", event.task_id),),
    TaskDeleted: lambda event: (("task", event.task_id),),
    NodeDownloadProgress: _download,
    InstanceCreated: _placed,
    InstanceDeleted: lambda event: (("instance", event.instance_id),),
    KeepAliveChanged: lambda event: (("instance", event.instance_id),),
    NodeJoined: _node,
    NodeGatheredInfo: _node,
    NodeTimedOut: _node,
    NodeCordoned: _node,
    NodeUncordoned: _node,
    TopologyEdgeCreated: _edge,
    TopologyEdgeDeleted: _edge,
}


# Entities removed by an event, computed before it is applied


def _left_with_instance(state: State, event: InstanceDeleted) -> tuple[Key, ...]:
    instance = state.instances.get(event.instance_id)
    unstarted_runners = (
        runner_id for runner_id in (instance.runner_ids if instance else ()) if runner_id not in state.runners
    )
    return (("instance", event.instance_id), *(("runner", runner_id) for runner_id in unstarted_runners))


def _left_with_node(state: State, event: NodeTimedOut) -> tuple[Key, ...]:
    downloads = (f"{event.node_id}/{model_id}" for model_id in state.downloads.get(event.node_id, ()))
    return (("node", event.node_id), *(("download", model_id) for model_id in downloads))


def _left_with_status(state: State, event: RunnerStatusUpdated) -> tuple[Key, ...]:
    return (("runner", event.runner_id),) if type(event.runner_status) is RunnerShutdown else ()


LEAVING: Final[Mapping[type, Callable[[State, Any], tuple[Key, ...]]]] = {
    RunnerStatusUpdated: _left_with_status,
    TaskDeleted: lambda state, event: (("task", event.task_id),),
    InstanceDeleted: _left_with_instance,
    NodeTimedOut: _left_with_node,
}


# The master reports on behalf of a silent runner after half this time. Anything still unconverged by then is stuck.
SETTLED = timedelta(seconds=60)
_GHOST, _STALE = "ghost_node", "stale_runner"


class _Looks(NamedTuple):
    """The checker's callbacks for one event type. None means not applicable."""

    named: Callable[[Any], tuple[Key, ...]]
    wrong: Callable[[State, Any], Wrong | None] | None
    rules: tuple[tuple[Rule, Touch], ...]
    follow: Callable[[Links, State, Any], None] | None
    left: Callable[[State, Any], tuple[Key, ...]] | None


_LOOKS: dict[type[Event], _Looks] = {
    kind: _Looks(
        NAMED.get(kind, lambda _: ()),
        HARD.get(kind),
        tuple((rule, rule.touched[kind]) for rule in RULES if kind in rule.touched),
        LINKING.get(kind),
        LEAVING.get(kind),
    )
    for kind in get_args(get_args(Event)[0])
}
# Only these statuses affect a convergence rule or remove a runner.
_TELLING = frozenset({RunnerShuttingDown, RunnerShutdown, RunnerFailed})


def is_routine(state: State, event: RunnerStatusUpdated) -> bool:
    """Return whether a known runner moves between healthy statuses, which needs no convergence check."""
    runner = state.runners.get(event.runner_id)
    return runner is not None and type(runner.status) not in _TELLING and type(event.runner_status) not in _TELLING


@dataclass(slots=True)
class _Breach:
    """A convergence rule violated by one entity.

    `event` caused the violation, or is None if the violation predates the log. `reported` means a finding exists;
    `resolving` means the runner is already shutting down.
    """

    rule: Rule
    id: str
    since_index: int
    event: Event | None
    deadline: datetime | None = None
    said: bool = False
    settled: bool = False

    @property
    def key(self) -> Key:
        return (self.rule.kind, self.id)


# The IDs to recheck for each rule after an event, and the entities the event removes.
Touched = tuple[Sequence[tuple[Rule, Iterable[str]]], Sequence[Key]]
NOTHING: Touched = ((), ())


class Checks:
    """Check invariants while a log is replayed.

    Call `before_apply` and `after_apply` around each event. For a log without timestamps, pass `timed=False` and
    `at=None`.
    """

    def __init__(self, state: State, findings: Findings, *, timed: bool = True) -> None:
        """Start from the log's base state and report to `findings`."""
        self.findings = findings
        self._timed = timed
        self._stories = Stories()
        self._breaches: dict[Key, _Breach] = {}
        self._waiting: deque[_Breach] = deque()
        self._unjoined: set[str] = set()
        self.adopt(state)

    def adopt(self, state: State) -> None:
        """Continue from a snapshot, scanning it in full for preexisting violations."""
        self._links = Links(state)
        self._is_clock_set = False
        violation_keys = broken(state)
        for key, violation in list(self._breaches.items()):
            if key not in violation_keys:
                self._mend(violation, state.index)
        for rule in RULES:
            for kind, entity_id in sorted(violation_keys):
                if kind == rule.kind and (kind, entity_id) not in self._breaches:
                    self._breaches[kind, entity_id] = _Breach(rule, entity_id, state.index, None)
        for node_id in sorted(self._unjoined - state.nodes.keys()):
            self._end_ghost(node_id, state.index)

    @property
    def broken(self) -> set[Key]:
        """The kind and entity ID of every current violation, including those not yet reported."""
        return set(self._breaches)

    def longest_story(self) -> tuple[Key, int] | None:
        """Return the entity with the longest truncated trace and its event count, if any."""
        return self._stories.longest()

    def before(self, state: State, event: Event, index: int, at: datetime | None) -> Touched:
        """Run safety checks against the state before an event, and return the entities to recheck after it."""
        event_type = type(event)
        hooks = _LOOKS[event_type]
        if at is not None:
            if not self._is_clock_set or event_type is TermStarted:
                self._start_clock(at)
            elif self._waiting:
                self.pass_time(state, at)
        for key in hooks.named(event):
            self._stories.add(key, index)
        if hooks.wrong is not None and (violation := hooks.wrong(state, event)) is not None:
            self._judge(violation, index)
        if type(event) is RunnerStatusUpdated and is_routine(state, event):
            return NOTHING
        ids = [
            (rule, ids)
            for rule, get_affected_ids in hooks.rules
            if (ids := get_affected_ids(self._links, state, event))
        ]
        if hooks.follow is not None:
            hooks.follow(self._links, state, event)
        return (ids, hooks.left(state, event)) if hooks.left is not None else (ids, ())

    def after(self, state: State, touched: Touched, event: Event, index: int, at: datetime | None) -> None:
        """Recheck the convergence rules for the affected entities against the state after an event."""
        if at is None and type(event) is RunnerStatusUpdated:
            self._go_on(state, event)
        if touched is NOTHING:
            return
        affected_ids, removed = touched
        for rule, ids in affected_ids:
            for entity_id in ids:
                violation = self._breaches.get((rule.kind, entity_id)) if self._breaches else None
                if rule.holds(state, entity_id):
                    if violation is not None:
                        self._mend(violation, index)
                elif violation is None:
                    self._break(state, _Breach(rule, entity_id, index, event), event, at)
        if at is not None and isinstance(event, Member):
            self._follow_members(state, event, index)
        if removed:
            self._stories.end(removed, index)

    def _judge(self, verdict: Wrong, index: int) -> None:
        trace, (_, entity_id) = self._stories.of(verdict.about), verdict.about
        self.findings.add(
            Finding(verdict.kind, entity_id, index, verdict.why, verdict.remedy, index, trace, verdict.look)
        )

    def pass_time(self, state: State, at: datetime) -> None:
        """Advance the clock to `at` and report violations whose deadline has passed."""
        if self._waiting and self._is_late(self._waiting[0], at):
            self._expire(state, at)

    def end(self, state: State) -> None:
        """Attach traces to active findings at the end of the log. Without timestamps, also report open violations."""
        for violation in self._breaches.values():
            if not (self._timed or violation.said or violation.settled) and violation.rule.ends:
                self._say(state, violation)
            if violation.said:
                self.findings.lasting[violation.key].events = self._stories.of((violation.rule.entity, violation.id))
        for node_id in self._unjoined:
            self.findings.lasting[_GHOST, node_id].events = self._stories.of(("node", node_id))

    def _break(self, state: State, breach: _Breach, event: Event, at: datetime | None) -> None:
        self._breaches[breach.key] = breach
        if breach.rule.at_once(state, event):
            self._say(state, breach)
        elif at is not None:
            breach.deadline = at + SETTLED
            self._waiting.append(breach)

    def _mend(self, breach: _Breach, index: int) -> None:
        del self._breaches[breach.key]
        if breach.said:
            self.findings.end(breach.key, index, self._stories.of((breach.rule.entity, breach.id)))

    def _say(self, state: State, breach: _Breach) -> None:
        breach.said = True
        rule = breach.rule
        why = rule.why(Case(state, breach.id, breach.event, breach.since_index, self._stories.left_at))
        remedy = rule.remedy.replace("{id}", shlex.quote(breach.id))
        self.findings.add(Finding(rule.kind, breach.id, breach.since_index, why, remedy, look=rule.look))

    def _go_on(self, state: State, event: RunnerStatusUpdated) -> None:
        """Report a stale runner unless its next status is RunnerShuttingDown (logs without timestamps only)."""
        violation = self._breaches.get((_STALE, event.runner_id))
        if violation is not None and not violation.said and event.runner_id in state.runners:
            violation.settled = isinstance(event.runner_status, RunnerShuttingDown)
            if not violation.settled:
                self._say(state, violation)

    def _start_clock(self, at: datetime) -> None:
        """Restart all deadlines for a new master, which has its own clock and has had no time to reconcile."""
        self._is_clock_set = True
        self._waiting = deque(violation for violation in self._breaches.values() if not violation.said)
        for violation in self._waiting:
            violation.deadline = at + SETTLED

    def _is_late(self, breach: _Breach, at: datetime) -> bool:
        return breach.deadline is not None and breach.deadline < at

    def _expire(self, state: State, at: datetime) -> None:
        while self._waiting and self._is_late(self._waiting[0], at):
            violation = self._waiting.popleft()
            if not violation.said and self._breaches.get(violation.key) is violation:
                self._say(state, violation)

    def _follow_members(self, state: State, event: Member, index: int) -> None:
        """Report a ghost node when late facts revive a node that has not joined; resolve it on a join or timeout.

        Not used for upstream exo logs, which have no join event and introduce every node through its facts.
        """
        node_id = event.node_id
        if not isinstance(event, NodeGatheredInfo):
            if node_id in self._unjoined:
                self._end_ghost(node_id, index)
        elif state.nodes[node_id].since_index == index:
            self._unjoined.add(node_id)
            why = ghost_by_facts(Case(state, node_id, event, index, self._stories.left_at))
            self.findings.add(Finding(_GHOST, node_id, index, why, COME_AND_GO, look="exo node list"))

    def _end_ghost(self, node_id: str, index: int) -> None:
        self._unjoined.discard(node_id)
        self.findings.end((_GHOST, node_id), index, self._stories.of(("node", node_id)))
