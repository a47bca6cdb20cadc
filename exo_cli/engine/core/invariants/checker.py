"""Checks: the rules over a log, event by event, at a cost that does not depend on the size of the state.

`before` is called with the state that an event meets, `after` with the one that it leaves.

Stories: the events that name a thing, so that a finding can show how it came about.
"""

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

# A damaged log may have any index; these are kept in 64 bits.
_INDEX_MAX = (1 << 64) - 1
_NOTHING = array("Q")
STORY_KEPT = 128
ENDED_KEPT = 1000
# Of what a late report can bring back it is told when it went.
_COMING_BACK = frozenset({"runner", "node"})


class Stories:
    """Which events name a thing, from its creation on: at most STORY_KEPT of them, the middle goes first.

    Of what has left the state the last ENDED_KEPT are remembered, so that what comes back has its past with it.
    """

    def __init__(self) -> None:
        """Nothing has a story yet."""
        self._living: dict[Key, array[int]] = {}
        self._ended: dict[Key, array[int]] = {}
        self._cuts: Counter[Key] = Counter()
        self._left_at: dict[Key, int] = {}

    def add(self, key: Key, index: int) -> None:
        """An event names it."""
        story = self._living.get(key)
        if story is None:
            story = self._living[key] = self._ended.pop(key, _NOTHING) or array("Q")
        try:
            story.append(index)
        except OverflowError:
            story.append(_INDEX_MAX)
        if len(story) > STORY_KEPT:
            del story[STORY_KEPT // 4 : STORY_KEPT // 2]
            self._cuts[key] += 1

    def longest(self) -> tuple[Key, int] | None:
        """What most events name, of what more than STORY_KEPT do, and how many."""
        if not self._cuts:
            return None
        [(key, cuts)] = self._cuts.most_common(1)
        return key, cuts * (STORY_KEPT // 2 - STORY_KEPT // 4) + len(self.of(key))

    def of(self, key: Key) -> list[int]:
        """The events that name it, in order."""
        return list(self._living.get(key) or self._ended.get(key) or ())

    def end(self, keys: Sequence[Key], index: int) -> None:
        """They left the state with one event, which is about the first of them."""
        for key in keys:
            if (story := self._living.pop(key, None)) is not None:
                self._ended[key] = story
                if len(self._ended) > ENDED_KEPT:
                    del self._ended[next(iter(self._ended))]
        if keys[0][0] in _COMING_BACK:
            self._left_at.pop(keys[0], None)
            self._left_at[keys[0]] = index
            if len(self._left_at) > ENDED_KEPT:
                del self._left_at[next(iter(self._left_at))]

    def left_at(self, key: Key) -> int | None:
        """The record with which a runner or a node left the state the last time, if it did lately."""
        return self._left_at.get(key)


# The things that an event names, each as its sort and its id ---------------------------------------------------------


def _created(event: TaskCreated) -> tuple[Key, ...]:
    runner_id = runner_of(event.task)
    return (("task", event.task_id),) if runner_id is None else (("task", event.task_id), ("runner", runner_id))


def _placed(event: InstanceCreated) -> tuple[Key, ...]:
    instance = event.instance
    return (("instance", instance.instance_id), *(("runner", each) for each in instance.runner_ids))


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


# What leaves the state with an event, asked before it is applied -----------------------------------------------------


def _left_with_instance(state: State, event: InstanceDeleted) -> tuple[Key, ...]:
    instance = state.instances.get(event.instance_id)
    unborn = (each for each in (instance.runner_ids if instance else ()) if each not in state.runners)
    return (("instance", event.instance_id), *(("runner", each) for each in unborn))


def _left_with_node(state: State, event: NodeTimedOut) -> tuple[Key, ...]:
    downloads = (f"{event.node_id}/{each}" for each in state.downloads.get(event.node_id, ()))
    return (("node", event.node_id), *(("download", each) for each in downloads))


def _left_with_status(state: State, event: RunnerStatusUpdated) -> tuple[Key, ...]:
    return (("runner", event.runner_id),) if type(event.runner_status) is RunnerShutdown else ()


LEAVING: Final[Mapping[type, Callable[[State, Any], tuple[Key, ...]]]] = {
    RunnerStatusUpdated: _left_with_status,
    TaskDeleted: lambda state, event: (("task", event.task_id),),
    InstanceDeleted: _left_with_instance,
    NodeTimedOut: _left_with_node,
}


# The master speaks for a runner that was silent for half of this; what is not settled then, nobody settles.
SETTLED = timedelta(seconds=60)
_GHOST, _STALE = "ghost_node", "stale_runner"


class _Looks(NamedTuple):
    """What a type of event is looked at for; None where there is nothing."""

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
# Only these say something that a settling rule, or what leaves the state, is about.
_TELLING = frozenset({RunnerShuttingDown, RunnerShutdown, RunnerFailed})


def is_routine(state: State, event: RunnerStatusUpdated) -> bool:
    """Of very many records: a runner that is there goes on with its work."""
    known = state.runners.get(event.runner_id)
    return known is not None and type(known.status) not in _TELLING and type(event.runner_status) not in _TELLING


@dataclass(slots=True)
class _Breach:
    """A rule that does not hold of something. `said`: it is a finding. `settled`: it is on its way out.

    `event` broke it; None: that was before this log begins.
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


# What to look at after an event: rules with ids, and what left the state.
Touched = tuple[Sequence[tuple[Rule, Iterable[str]]], Sequence[Key]]
NOTHING: Touched = ((), ())


class Checks:
    """See the module. A log without times (`timed` is false) is given with `at` None."""

    def __init__(self, state: State, findings: Findings, *, timed: bool = True) -> None:
        """Begin where the log begins."""
        self.findings = findings
        self._timed = timed
        self._stories = Stories()
        self._breaches: dict[Key, _Breach] = {}
        self._waiting: deque[_Breach] = deque()
        self._unjoined: set[str] = set()
        self.adopt(state)

    def adopt(self, state: State) -> None:
        """Go on from this state, whatever was before: the full scan, once. What is wrong in it began before it."""
        self._links = Links(state)
        self._is_clock_set = False
        now = broken(state)
        for key, breach in list(self._breaches.items()):
            if key not in now:
                self._mend(breach, state.index)
        for rule in RULES:
            for kind, each in sorted(now):
                if kind == rule.kind and (kind, each) not in self._breaches:
                    self._breaches[kind, each] = _Breach(rule, each, state.index, None)
        for node_id in sorted(self._unjoined - state.nodes.keys()):
            self._end_ghost(node_id, state.index)

    @property
    def broken(self) -> set[Key]:
        """Kind and id of everything that is not as it must be now, finding or not yet."""
        return set(self._breaches)

    def longest_story(self) -> tuple[Key, int] | None:
        """What most events are about, and how many."""
        return self._stories.longest()

    def before(self, state: State, event: Event, index: int, at: datetime | None) -> Touched:
        """Judge an event by the state that it meets, and say what to look at when it is applied."""
        kind = type(event)
        looks = _LOOKS[kind]
        if at is not None:
            if not self._is_clock_set or kind is TermStarted:
                self._start_clock(at)
            elif self._waiting:
                self.pass_time(state, at)
        for key in looks.named(event):
            self._stories.add(key, index)
        if looks.wrong is not None and (verdict := looks.wrong(state, event)) is not None:
            self._judge(verdict, index)
        if type(event) is RunnerStatusUpdated and is_routine(state, event):
            return NOTHING
        ids = [(rule, ids) for rule, touched in looks.rules if (ids := touched(self._links, state, event))]
        if looks.follow is not None:
            looks.follow(self._links, state, event)
        return (ids, looks.left(state, event)) if looks.left is not None else (ids, ())

    def after(self, state: State, touched: Touched, event: Event, index: int, at: datetime | None) -> None:
        """Look at what the event touched, in the state that it left."""
        if at is None and type(event) is RunnerStatusUpdated:
            self._go_on(state, event)
        if touched is NOTHING:
            return
        touched_ids, left = touched
        for rule, ids in touched_ids:
            for each in ids:
                breach = self._breaches.get((rule.kind, each)) if self._breaches else None
                if rule.holds(state, each):
                    if breach is not None:
                        self._mend(breach, index)
                elif breach is None:
                    self._break(state, _Breach(rule, each, index, event), event, at)
        if at is not None and isinstance(event, Member):
            self._follow_members(state, event, index)
        if left:
            self._stories.end(left, index)

    def _judge(self, verdict: Wrong, index: int) -> None:
        story, (_, name) = self._stories.of(verdict.about), verdict.about
        self.findings.add(Finding(verdict.kind, name, index, verdict.why, verdict.remedy, index, story, verdict.look))

    def pass_time(self, state: State, at: datetime) -> None:
        """Time has passed without an event."""
        if self._waiting and self._is_late(self._waiting[0], at):
            self._expire(state, at)

    def end(self, state: State) -> None:
        """The log ends here: without times, this is the deadline. The stories of what lasts are told up to here."""
        for breach in self._breaches.values():
            if not (self._timed or breach.said or breach.settled) and breach.rule.ends:
                self._say(state, breach)
            if breach.said:
                self.findings.lasting[breach.key].events = self._stories.of((breach.rule.entity, breach.id))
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
        """Without times: the next status of a stale runner tells whether it is on its way out."""
        breach = self._breaches.get((_STALE, event.runner_id))
        if breach is not None and not breach.said and event.runner_id in state.runners:
            breach.settled = isinstance(event.runner_status, RunnerShuttingDown)
            if not breach.settled:
                self._say(state, breach)

    def _start_clock(self, at: datetime) -> None:
        """A new master begins to wait anew: nobody could settle anything before it, and its clock is another one."""
        self._is_clock_set = True
        self._waiting = deque(breach for breach in self._breaches.values() if not breach.said)
        for breach in self._waiting:
            breach.deadline = at + SETTLED

    def _is_late(self, breach: _Breach, at: datetime) -> bool:
        return breach.deadline is not None and breach.deadline < at

    def _expire(self, state: State, at: datetime) -> None:
        while self._waiting and self._is_late(self._waiting[0], at):
            breach = self._waiting.popleft()
            if not breach.said and self._breaches.get(breach.key) is breach:
                self._say(state, breach)

    def _follow_members(self, state: State, event: Member, index: int) -> None:
        """A node becomes a member by joining; late facts of one that is gone only bring its ghost back.

        The public system's logs, which have no times, know no joining: there this is how a node begins.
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
