"""Moving: what is on a cordoned node becomes ready elsewhere first, and ends there when nobody is answered by it.

The wish is in the log, so whoever is master carries it out, and nothing hangs on who asked. Each step is a command of
the master's own (`MoveInstance`), judged like any other.
"""

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from datetime import datetime

from exo_cli.engine.core.errors import ExitCode, Refused
from exo_cli.engine.core.events import DeleteReason, InstanceCreated, NodeCordoned, NodeUncordoned
from exo_cli.engine.core.placement import Plan, choose, fit_of
from exo_cli.engine.core.placement.eligibility import is_leaving, is_overdue, is_used, replacement_of, serves
from exo_cli.engine.core.placement.memory import has_given_up
from exo_cli.engine.core.protocol.commands import CordonNode, MoveInstance, PlaceInstance, UncordonNode
from exo_cli.engine.core.protocol.views import instance_status
from exo_cli.engine.core.runners import changed
from exo_cli.engine.core.scheduler.instances import Decision, ended
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import OPEN

QUIET_SECONDS = 2.0
"""So long nobody is answered by an instance before it goes: by then every node has heard of the one that is ready."""


# What is decided -----------------------------------------------------------------------------------------------------


def cordoned(state: State, wish: CordonNode) -> Decision:
    """A node is to be left."""
    known = state.cordons.get(wish.node_id)
    if known is None and wish.node_id not in state.nodes:
        return _no_node(wish.node_id)
    if known is not None and wish.ends_after_seconds in (None, known.ends_after_seconds):
        return ()
    return (NodeCordoned(node_id=wish.node_id, ends_after_seconds=wish.ends_after_seconds),)


def uncordoned(state: State, wish: UncordonNode) -> Decision:
    """A node is there for everything again. What is not ready elsewhere yet is not needed there any more."""
    if wish.node_id not in state.cordons:
        return () if wish.node_id in state.nodes else _no_node(wish.node_id)
    others = state.cordons.keys() - {wish.node_id}
    stays = [each for each in on_node(state, wish.node_id) if not others & set(each.node_ids)]
    coming = [other for each in stays if (other := replacement_of(state, each.instance_id))]
    ends = [
        event
        for each in coming
        if not serves(state, each)
        for event in ended(state, each.instance_id, DeleteReason.EVICTED)
    ]
    return (*ends, NodeUncordoned(node_id=wish.node_id))


def _no_node(node_id: str) -> Refused:
    return Refused("not_found", f"no node {node_id!a}", "exo node list", ExitCode.NOT_FOUND)


def moved(state: State, wish: MoveInstance, command_id: str, busy: Collection[str]) -> Decision:
    """The next step of a move: a replacement is placed, or what it replaces ends; nothing while one has to wait."""
    instance = state.instances.get(wish.instance_id)
    if instance is None or not is_leaving(state, instance):
        return ()
    if is_overdue(state, instance, wish.at):
        return ended(state, wish.instance_id, DeleteReason.EVICTED)
    other = replacement_of(state, wish.instance_id)
    if other is None:
        plan = elsewhere(state, instance)
        if isinstance(plan, Refused):
            return plan
        placed = changed(plan.instance(command_id), {"replaces": wish.instance_id})
        return (InstanceCreated(instance=placed),)
    if not serves(state, other) or is_used(state, instance, busy):
        return ()
    return ended(state, wish.instance_id, DeleteReason.MOVED)


def elsewhere(state: State, instance: Instance) -> Plan | Refused:
    """Where an instance could be besides: on as many nodes as it has, else on any number of them."""
    wish = PlaceInstance(
        model_card=instance.model_card,
        strategy=instance.strategy,
        engine=instance.engine,
        min_nodes=len(instance.shards),
        context_tokens=instance.context_tokens,
        keep_alive_seconds=instance.keep_alive_seconds,
        new=True,
    )
    plan = choose(state, wish)
    if not _fits(plan) and wish.min_nodes > 1:
        other = choose(state, changed(wish, {"strategy": None, "min_nodes": 1}))
        plan = other if _fits(other) else plan
    if isinstance(plan, Refused) or not plan.missing_bytes:
        return plan
    return Refused("infeasible", fit_of(plan).lines[0], "exo node list", ExitCode.INFEASIBLE)


def _fits(plan: Plan | Refused) -> bool:
    return isinstance(plan, Plan) and not plan.missing_bytes


# What is left to do --------------------------------------------------------------------------------------------------


def on_node(state: State, node_id: str) -> list[Instance]:
    """The instances with a runner on a node. What has failed for good has none, and nobody waits for it."""
    return [
        each
        for each in state.instances.values()
        if each.shard_on(node_id) is not None and not has_given_up(state, each)
    ]


@dataclass(frozen=True, slots=True)
class Hindrance:
    """Why an instance is still on a cordoned node. `lasts`: nothing that is under way will change it."""

    instance: Instance
    why: str
    lasts: bool = False


def hindrances(state: State, node_id: str) -> list[Hindrance]:
    """Everything that is still on a node."""
    return [_hindrance(state, each) for each in on_node(state, node_id)]


def _hindrance(state: State, instance: Instance) -> Hindrance:
    other = replacement_of(state, instance.instance_id)
    if other is None:
        plan = elsewhere(state, instance)
        if isinstance(plan, Refused):
            return Hindrance(instance, f"there is no room for it elsewhere: {plan.reason}", lasts=True)
        return Hindrance(instance, "is about to be placed elsewhere")
    status, progress = instance_status(state, other)
    where = f"{other.instance_id} on {', '.join(other.node_ids)}"
    if status != "ready":
        return Hindrance(instance, f"waits for {where}: {progress}", lasts=status == "failed")
    name = instance.instance_id
    count = sum(task.instance_id == name and task.task_status in OPEN for task in state.tasks.values())
    chats = f"{count} open {'chat' if count == 1 else 'chats'}" if count else "its last chats"
    return Hindrance(instance, f"waits for {chats}; new ones go to {where}")


class Moves:
    """What a master remembers of them. Another one begins anew, which costs a moment."""

    def __init__(self) -> None:
        """`_quiet`: since when nobody is answered by what may go; `_tried`: where in the log there was no room."""
        self._quiet: dict[str, float] = {}
        self._tried: dict[str, int] = {}

    def due(
        self, state: State, busy: Callable[[], Collection[str]], seconds: float, at: datetime
    ) -> Iterator[MoveInstance]:
        """The steps that can be taken now. `seconds`: of a clock that never steps back; `at`: the master's clock."""
        leaving = [each for each in state.instances.values() if is_leaving(state, each)] if self._may_be(state) else []
        used, quiet = busy() if leaving else (), dict[str, float]()
        self._tried = {each.instance_id: self._tried.get(each.instance_id, -1) for each in leaving}
        for instance in leaving:
            name, other = instance.instance_id, replacement_of(state, instance.instance_id)
            is_due = is_overdue(state, instance, at)
            if other is None and not has_given_up(state, instance) and self._tried[name] != state.index:
                self._tried[name] = state.index
                is_due |= isinstance(elsewhere(state, instance), Plan)
            elif other is not None and serves(state, other) and not is_used(state, instance, used):
                quiet[name] = self._quiet.get(name, seconds)
                is_due |= seconds - quiet[name] >= QUIET_SECONDS
            if is_due:
                yield MoveInstance(instance_id=name, at=at)
        self._quiet = quiet

    def _may_be(self, state: State) -> bool:
        return bool(state.cordons) or any(each.replaces in state.instances for each in state.instances.values())
