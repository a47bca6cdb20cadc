"""Cordons: which nodes are to be left, and which instances are on their way to others. All of it is in the state.

Idleness: which instances nobody uses, and since when, by the master's clock.

All of it is in the log, so a new master judges as the last one did. Only of a chat of less than a second the log hears
when it is over: `busy` are the instances of whose open chats their nodes tell.
"""

from collections.abc import Collection, Iterable, Iterator
from datetime import datetime

from exo_cli.engine.core.runners import SERVING
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import OPEN


def is_idle(state: State, instance: Instance, busy: Collection[str]) -> bool:
    """Whether it would answer, and has nothing to answer. Somebody waits for what is still coming up."""
    return serves(state, instance) and not is_used(state, instance, busy)


def serves(state: State, instance: Instance) -> bool:
    """Whether it would answer."""
    runners = [state.runners.get(runner_id) for runner_id in instance.runner_ids]
    return all(runner is not None and runner.status.type in SERVING for runner in runners)


def is_used(state: State, instance: Instance, busy: Collection[str]) -> bool:
    """Whether somebody waits for an answer of it."""
    return instance.instance_id in busy or any(
        task.instance_id == instance.instance_id and task.task_status in OPEN for task in state.tasks.values()
    )


def idle_since(state: State, instance: Instance) -> datetime | None:
    """When it was last placed, used or made ready; None where an older log does not say."""
    runners = [state.runners.get(runner_id) for runner_id in instance.runner_ids]
    times = [state.used_at.get(instance.instance_id), *(runner.since for runner in runners if runner is not None)]
    return max((each for each in times if each is not None), default=None)


def is_expired(state: State, instance: Instance, at: datetime, busy: Collection[str]) -> bool:
    """Whether it has been idle for as long as it is kept."""
    if instance.keep_alive_seconds is None or not is_idle(state, instance, busy):
        return False
    since = idle_since(state, instance)
    return since is not None and (at - since).total_seconds() >= instance.keep_alive_seconds


def least_recently_used(state: State, busy: Collection[str]) -> Iterator[Instance]:
    """The idle instances, the one that was used longest ago first."""
    idle = [each for each in state.instances.values() if is_idle(state, each, busy)]
    since = {each.instance_id: idle_since(state, each) for each in idle}
    unknown = [each for each in idle if since[each.instance_id] is None]
    known = [(time, each) for each in idle if (time := since[each.instance_id]) is not None]
    yield from unknown
    yield from (each for _, each in sorted(known, key=lambda pair: pair[0]))


def cordoned(state: State, node_ids: Iterable[str] = ()) -> list[str]:
    """The nodes of the cluster that are cordoned, of these or (without any) of all."""
    named = set(node_ids)
    return [each for each in state.cordons if each in state.nodes and (not named or each in named)]


def said(node_ids: list[str]) -> str:
    """For who wonders why they get nothing: `node a is cordoned`."""
    return f"{'node' if len(node_ids) == 1 else 'nodes'} {', '.join(node_ids)} {_is(node_ids)} cordoned"


def _is(node_ids: list[str]) -> str:
    return "is" if len(node_ids) == 1 else "are"


def replacement_of(state: State, instance_id: str) -> Instance | None:
    """The instance that was placed to stand in for another one."""
    return next((each for each in state.instances.values() if each.replaces == instance_id), None)


def is_leaving(state: State, instance: Instance) -> bool:
    """Whether an instance goes as soon as it can: others are to be asked rather, where there are any."""
    if any(node_id in state.cordons for node_id in instance.node_ids):
        return True
    other = replacement_of(state, instance.instance_id)
    return other is not None and serves(state, other)


def staying(state: State, instances: Iterable[Instance]) -> list[Instance]:
    """Those that do not leave, in the same order; all of them where every one does."""
    every = list(instances)
    return [each for each in every if not is_leaving(state, each)] or every


def is_overdue(state: State, instance: Instance, at: datetime) -> bool:
    """Whether the time is over that somebody gave to what is on one of its nodes."""
    for node_id in instance.node_ids:
        cordon = state.cordons.get(node_id)
        if cordon is None or cordon.ends_after_seconds is None or cordon.since is None:
            continue
        if (at - cordon.since).total_seconds() >= cordon.ends_after_seconds:
            return True
    return False
